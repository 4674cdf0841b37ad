//! Reports usage errors, with the usage of the command and, for a near miss, a suggestion.

use std::io::Write;
use std::path::Path;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, Error};
use console::Term;

use super::location::parse_address;
use super::variables::add_variable_tip;
use super::{Args, wrap};
use crate::output::escape_for_terminal;

/// The start of an ANSI sequence that sets a color.
const COLOR_START: &str = "\x1b[";

/// Command names that users know from other tools, each with its Cairnlog equivalent.
const COMMAND_SYNONYMS: [(&str, &str); 9] = [
    ("cat", "read"),
    ("check", "verify"),
    ("info", "inspect"),
    ("ls", "inspect"),
    ("run", "serve"),
    ("start", "serve"),
    ("tail", "read --follow"),
    ("version", "--version"),
    ("write", "append"),
];

/// Flag names that users know from other tools, each with its Cairnlog equivalent.
const FLAG_SYNONYMS: [(&str, &str); 8] = [
    ("addr", "--server"),
    ("data-dir", "--dir"),
    ("host", "--server"),
    ("json", "--format json"),
    ("limit", "--count"),
    ("path", "--dir"),
    ("tail", "--follow"),
    ("verbose", "--log-level debug"),
];

/// Prints an error, or the help that was asked for, and ends the process.
pub(super) fn exit(error: Error) -> ! {
    // Help is not an error, even if it is printed because the subcommand is missing.
    if !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        exit_with_help(&error)
    }
    let arguments = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let code = error.exit_code();
    let text = explain(error, &arguments.collect::<Vec<_>>());
    // The text quotes arguments. Its colors must remain.
    let parts: Vec<String> = text.split(COLOR_START).map(escape_for_terminal).collect();
    anstream::eprint!("{}", parts.join(COLOR_START));
    std::process::exit(code)
}

fn exit_with_help(help: &Error) -> ! {
    let output = if help.use_stderr() { Term::stderr() } else { Term::stdout() };
    let columns = wrap::columns_of(&output).filter(|_| help.kind() != ErrorKind::DisplayVersion);
    let Some(columns) = columns else { help.exit() };
    let text = wrap::to_columns(&help.render().ansi().to_string(), columns);
    // Like clap, ignore a terminal that has closed.
    let _ = if help.use_stderr() {
        anstream::stderr().write_all(text.as_bytes())
    } else {
        anstream::stdout().write_all(text.as_bytes())
    };
    std::process::exit(help.exit_code())
}

/// Renders a usage error with ANSI colors, adding the usage line and a suggestion.
fn explain(error: Error, arguments: &[String]) -> String {
    let mut command = Args::command();
    command.build();
    // Descend to the innermost subcommand that the user typed.
    let mut words = arguments.iter();
    while let Some(inner) = words.next().and_then(|word| command.find_subcommand(word)) {
        command = inner.clone();
    }
    let mut error = add_variable_tip(error.format(&mut command));
    if error.get(ContextKind::Usage).is_none() {
        let usage = ContextValue::StyledStr(command.render_usage());
        error.insert(ContextKind::Usage, usage);
    }
    if let Some(tip) = tip(&error, &command, arguments) {
        // Drop clap's own suggestion, which may be a similar word with a different meaning.
        error.remove(ContextKind::SuggestedSubcommand);
        let tip = StyledStr::from(format!("use '{tip}'"));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    let text = error.render().ansi().to_string();
    // clap suggests a bare `--help`. Prefix the subcommand, so that the user gets the right help.
    let name = name_of(&command);
    match text.rsplit_once("--help") {
        Some((front, end)) => format!("{front}{name} --help{end}"),
        None => text,
    }
}

/// The command as it is typed, for example `cairnlog backup list`.
fn name_of(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// What the user probably meant to type.
fn tip(error: &Error, command: &Command, arguments: &[String]) -> Option<String> {
    if let Some(word) = context_word(error, ContextKind::InvalidSubcommand) {
        return tip_for_subcommand(word, error, command, arguments);
    }
    if error.kind() == ErrorKind::MissingRequiredArgument
        && let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg)
        && missing.iter().any(|flag| flag.starts_with("--server "))
    {
        // The caller adds the outer quotes.
        return Some("--server ADDR' or 'export CAIRNLOG_SERVER=ADDR".to_owned());
    }
    let has_suggestion = error.get(ContextKind::SuggestedArg).is_some();
    if error.kind() != ErrorKind::UnknownArgument || has_suggestion {
        return None;
    }

    let word = context_word(error, ContextKind::InvalidArg)?;
    if let Some(name) = word.strip_prefix("--") {
        tip_for_long_flag(name, command)
    } else if let Some(letter) = word.strip_prefix('-') {
        suggest_long_flags(letter, command)
    } else if let Some(flag) = suggest_flag_for_value(word, command, arguments) {
        Some(flag)
    } else if name_of(command) == "cairnlog append" {
        Some("echo TEXT | cairnlog append --dir DIR".to_owned())
    } else {
        None
    }
}

fn tip_for_subcommand(
    word: &str,
    error: &Error,
    command: &Command,
    arguments: &[String],
) -> Option<String> {
    let name = name_of(command);
    if name == "cairnlog"
        && let Some(subcommand) = translate(&COMMAND_SYNONYMS, word)
    {
        return Some(format!("{name} {subcommand}"));
    }
    if error.get(ContextKind::SuggestedSubcommand).is_some() {
        return None;
    }
    let mut subcommands = command.get_subcommands().map(Command::get_name);
    match subcommands.find(|subcommand| is_typo(word, subcommand)) {
        Some(subcommand) => Some(format!("{name} {subcommand}")),
        None => suggest_flag_for_value(word, command, arguments),
    }
}

fn tip_for_long_flag(name: &str, command: &Command) -> Option<String> {
    if let Some(flag) = translate(&FLAG_SYNONYMS, name)
        && has_flag(command, flag)
    {
        return Some(flag.to_owned());
    }
    let mut longs = command.get_arguments().filter_map(|arg| arg.get_long());
    longs.find(|long| is_typo(name, long)).map(|long| format!("--{long}"))
}

fn context_word(error: &Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind)? {
        ContextValue::String(word) => Some(word),
        _ => None,
    }
}

/// Looks up a word in [`COMMAND_SYNONYMS`] or [`FLAG_SYNONYMS`].
fn translate(table: &[(&str, &'static str)], word: &str) -> Option<&'static str> {
    table.iter().find(|(foreign, _)| *foreign == word).map(|(_, translation)| *translation)
}

/// Whether the words differ by one wrong, missing or extra letter, or by one transposition. clap
/// detects such typos only in longer words.
fn is_typo(word: &str, known: &str) -> bool {
    strsim::damerau_levenshtein(word, known) == 1
}

/// Whether the command accepts `flag`, which may include a value, as in `--format json`.
fn has_flag(command: &Command, flag: &str) -> bool {
    let name = flag.split(' ').next().unwrap_or_default().trim_start_matches("--");
    command.get_arguments().any(|arg| arg.get_long() == Some(name))
}

/// Suggests the long flags that begin with `letter`. The only short flags are `-h` and `-V`.
fn suggest_long_flags(letter: &str, command: &Command) -> Option<String> {
    let longs = command.get_arguments().filter_map(|arg| arg.get_long());
    let matching: Vec<String> =
        longs.filter(|long| long.starts_with(letter)).map(|long| format!("--{long}")).collect();
    // The caller adds the outer quotes.
    (!matching.is_empty()).then(|| matching.join("' or '"))
}

/// Suggests a flag for a value that was given as a positional argument.
fn suggest_flag_for_value(value: &str, command: &Command, arguments: &[String]) -> Option<String> {
    let flags: &[&str] = if parse_address(value).is_ok() {
        &["--server", "--listen"]
    } else if Path::new(value).is_file() {
        &["--input", "--config"]
    } else if value.parse::<u64>().is_ok() {
        &[]
    } else if name_of(command) == "cairnlog read" && !Path::new(value).is_dir() {
        &["--stream"]
    } else {
        &["--dir"]
    };
    let is_given = |flag: &str| arguments.iter().any(|word| word.split('=').next() == Some(flag));
    let flag = flags.iter().find(|flag| has_flag(command, flag))?;
    // A command accepts only one of --dir and --server.
    let has_location =
        ["--dir", "--server"].contains(flag) && (is_given("--dir") || is_given("--server"));
    (!is_given(flag) && !has_location).then(|| format!("{flag} {value}"))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    fn explained(arguments: &[&str]) -> String {
        let arguments: Vec<String> = arguments.iter().map(|&word| word.to_owned()).collect();
        let all = std::iter::once("cairnlog").chain(arguments.iter().map(String::as_str));
        let matches = Args::command().try_get_matches_from(all);
        let args = matches.and_then(|matches| Args::from_arg_matches(&matches));
        anstream::adapter::strip_str(&explain(args.unwrap_err(), &arguments)).to_string()
    }

    #[test]
    fn an_error_shows_the_usage_of_its_command() {
        for (arguments, usage) in [
            (&["append"][..], "cairnlog append"),
            (&["append", "--dir", "x", "--ack", "quorum"], "cairnlog append"),
            (&["read", "x"], "cairnlog read"),
            (&["read", "--dir"], "cairnlog read"),
            (&["read", "--dir", "x", "--from", "first"], "cairnlog read"),
            (&["verify"], "cairnlog verify"),
            (&["member", "3", "add"], "cairnlog member"),
            (&["backup", "list"], "cairnlog backup list"),
            (&["cert", "create", "3"], "cairnlog cert create"),
            (&["reed"], "cairnlog"),
        ] {
            let text = explained(arguments);
            assert!(text.contains(&format!("\n\nUsage: {usage} ")), "{arguments:?}: {text}");
            let end = format!("\n\nFor more information, try '{usage} --help'.\n");
            assert!(text.ends_with(&end), "{arguments:?}: {text}");
        }
    }

    #[test]
    fn a_near_miss_gets_a_tip() {
        let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        for (arguments, tip) in [
            (&["read", "."][..], "use '--dir .'"),
            (&["read", "fruit"], "use '--stream fruit'"),
            (&["read", "--dir", "x", "fruit"], "use '--stream fruit'"),
            (&["verify", "mylog"], "use '--dir mylog'"),
            (&["backup", "mylog"], "use '--dir mylog'"),
            (&["read", "127.0.0.1:7400"], "use '--server 127.0.0.1:7400'"),
            (&["status", "127.0.0.1:7400"], "use '--server 127.0.0.1:7400'"),
            (&["serve", manifest], &format!("use '--config {manifest}'")),
            (&["append", "--dir", "x", manifest], &format!("use '--input {manifest}'")),
            (&["append", "--dir", "x", "hello"], "use 'echo TEXT | cairnlog append --dir DIR'"),
            (&["read", "--dri", "x"], "use '--dir'"),
            (&["read", "--directory", "x"], "'--dir'"),
            (&["read", "--path", "x"], "use '--dir'"),
            (&["status", "--json"], "use '--format json'"),
            (&["read", "-f"], "use '--from' or '--format' or '--follow'"),
            (&["tail"], "use 'cairnlog read --follow'"),
            (&["version"], "use 'cairnlog --version'"),
            (&["reed"], "'read'"),
            (&["handover"], "'export CAIRNLOG_SERVER=ADDR'"),
            (&["member", "add", "4"], "'export CAIRNLOG_SERVER=ADDR'"),
            (&["backup", "lst"], "'list'"),
            (&["cert", "craete"], "'create'"),
        ] {
            let text = explained(arguments);
            let tips: Vec<&str> = text.lines().filter(|line| line.starts_with("  tip: ")).collect();
            assert!(tips.len() == 1 && tips[0].contains(tip), "{arguments:?}: {text}");
        }
        for arguments in [&["verify", "--dir", "x", "y"][..], &["promote", "2"], &["demo", "x"]] {
            let text = explained(arguments);
            assert!(!text.contains("tip: "), "{arguments:?}: {text}");
        }
    }
}
