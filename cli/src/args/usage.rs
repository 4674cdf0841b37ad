//! Reports usage errors, with the usage of the command and, for a near miss, a suggestion.

use std::io::Write;
use std::path::Path;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory, Error};
use console::Term;

use super::guesses::{self, has_flag};
use super::location::parse_address;
use super::variables::add_variable_tip;
use super::{Args, wrap};
use crate::output::escape_for_terminal;

/// The start of an ANSI sequence that sets a color.
const COLOR_START: &str = "\x1b[";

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
    let mut rest = arguments;
    while let Some(inner) = rest.first().and_then(|word| command.find_subcommand(word)) {
        command = inner.clone();
        rest = &rest[1..];
    }
    let mut error = add_variable_tip(error.format(&mut command));
    if let Some(tip) = tip(&error, &command, rest) {
        // Drop clap's own suggestion, which may be a similar word with a different meaning.
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedValue);
        if error.remove(ContextKind::SuggestedArg).is_some() {
            // clap has added that flag to the usage.
            error.remove(ContextKind::Usage);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    }
    if error.get(ContextKind::Usage).is_none() {
        let usage = ContextValue::StyledStr(command.render_usage());
        error.insert(ContextKind::Usage, usage);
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

/// What the user probably meant to type. `arguments` are those after the name of the command.
fn tip(error: &Error, command: &Command, arguments: &[String]) -> Option<String> {
    // A command with a positional argument takes a wrong verb for that, and refuses a later word.
    let verb = arguments.first().map(String::as_str).filter(|word| !word.starts_with('-'));
    let mut words = refused_word(error).into_iter().chain(verb);
    if let Some(tip) = words.find_map(|word| guesses::tip_for(word, command, name_of(command))) {
        return Some(tip);
    }
    if let Some(word) = context_word(error, ContextKind::InvalidSubcommand) {
        return tip_for_subcommand(word, error, command, arguments);
    }
    if error.kind() == ErrorKind::MissingRequiredArgument
        && let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg)
        && missing.iter().any(|flag| flag.starts_with("--server "))
    {
        return Some("use '--server ADDR' or 'export CAIRNLOG_SERVER=ADDR'".to_owned());
    }
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }

    let word = context_word(error, ContextKind::InvalidArg)?;
    if let Some(name) = word.strip_prefix("--") {
        tip_for_long_flag(name, error, command)
    } else if let Some(letter) = word.strip_prefix('-') {
        suggest_long_flags(letter, command)
    } else {
        tip_for_value(word, command, arguments)
    }
}

/// The word or flag that the error is about. Of two flags in conflict, it is the one that does not
/// work with `--topic`.
fn refused_word(error: &Error) -> Option<&str> {
    // A known flag is followed by the name of its value.
    let flag = |kind| context_word(error, kind).and_then(|text| text.split(' ').next());
    match error.kind() {
        ErrorKind::InvalidSubcommand => context_word(error, ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => context_word(error, ContextKind::InvalidArg),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => flag(ContextKind::InvalidArg),
        ErrorKind::ArgumentConflict => {
            match (flag(ContextKind::InvalidArg)?, flag(ContextKind::PriorArg)?) {
                ("--topic", other) | (other, "--topic") => Some(other),
                _ => None,
            }
        }
        _ => None,
    }
}

fn tip_for_subcommand(
    word: &str,
    error: &Error,
    command: &Command,
    arguments: &[String],
) -> Option<String> {
    if error.get(ContextKind::SuggestedSubcommand).is_some() {
        return None;
    }
    let mut subcommands = command.get_subcommands().map(Command::get_name);
    if let Some(subcommand) = subcommands.find(|subcommand| is_typo(word, subcommand)) {
        return Some(format!("use '{} {subcommand}'", name_of(command)));
    }
    // Any other word is more likely a guessed verb than a directory.
    if is_location(word) { suggest_flag_for_value(word, command, arguments) } else { None }
}

fn tip_for_long_flag(name: &str, error: &Error, command: &Command) -> Option<String> {
    if let Some(verb) = command.find_subcommand(name) {
        return Some(format!("use '{}'", name_of(verb)));
    }
    let mut positionals = command.get_positionals().filter_map(Arg::get_value_names).flatten();
    if let Some(value) =
        positionals.find(|value| name == "name" || value.eq_ignore_ascii_case(name))
    {
        return Some(format!("omit '--{name}': {value} needs no flag"));
    }
    if error.get(ContextKind::SuggestedArg).is_some() {
        return None;
    }
    let mut longs = command.get_arguments().filter_map(Arg::get_long);
    if let Some(long) = longs.find(|long| is_typo(name, long)) {
        return Some(format!("use '--{long}'"));
    }
    let needs_command = command.is_subcommand_required_set();
    needs_command.then(|| format!("flags come last: use '{} COMMAND FLAGS'", name_of(command)))
}

/// The tip for a word without a flag, where the command accepts none.
fn tip_for_value(value: &str, command: &Command, arguments: &[String]) -> Option<String> {
    if value.contains('=') && has_flag(command, "--set") {
        return Some(format!("use '--set {value}'"));
    }
    match name_of(command) {
        "cairnlog append" if !is_location(value) => Some(guesses::WRITING.to_owned()),
        "cairnlog read" if !is_location(value) => {
            let is_named = is_given("--topic", arguments) || is_given("--stream", arguments);
            (!is_named).then(|| format!("use '--topic {value}' or '--stream {value}'"))
        }
        "cairnlog restore" => {
            Some("use '--from URL' for the backup, with '--topic NAME' or '--dir DIR'".to_owned())
        }
        _ => suggest_flag_for_value(value, command, arguments),
    }
}

/// Whether the word is an address, or an existing file or directory.
fn is_location(word: &str) -> bool {
    parse_address(word).is_ok() || Path::new(word).exists()
}

fn is_given(flag: &str, arguments: &[String]) -> bool {
    arguments.iter().any(|word| word.split('=').next() == Some(flag))
}

fn context_word(error: &Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind)? {
        ContextValue::String(word) => Some(word),
        _ => None,
    }
}

/// Whether the words differ by one wrong, missing or extra letter, or by one transposition. clap
/// detects such typos only in longer words.
fn is_typo(word: &str, known: &str) -> bool {
    strsim::damerau_levenshtein(word, known) == 1
}

/// Suggests the long flags that begin with `letter`. The only short flags are `-h` and `-V`.
fn suggest_long_flags(letter: &str, command: &Command) -> Option<String> {
    let longs = command.get_arguments().filter_map(|arg| arg.get_long());
    let matching: Vec<String> =
        longs.filter(|long| long.starts_with(letter)).map(|long| format!("--{long}")).collect();
    (!matching.is_empty()).then(|| format!("use '{}'", matching.join("' or '")))
}

/// Suggests a flag for a value that was given as a positional argument.
fn suggest_flag_for_value(value: &str, command: &Command, arguments: &[String]) -> Option<String> {
    let flags: &[&str] = if parse_address(value).is_ok() {
        &["--server", "--listen"]
    } else if Path::new(value).is_file() {
        &["--input", "--config"]
    } else if value.parse::<u64>().is_ok() {
        &[]
    } else {
        &["--dir"]
    };
    let flag = flags.iter().find(|flag| has_flag(command, flag))?;
    // A command accepts only one of --dir and --server.
    let has_location = ["--dir", "--server"].contains(flag)
        && (is_given("--dir", arguments) || is_given("--server", arguments));
    (!is_given(flag, arguments) && !has_location).then(|| format!("use '{flag} {value}'"))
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
            (&["read", "fruit"], "use '--topic fruit' or '--stream fruit'"),
            (&["read", "--dir", "x", "fruit"], "'--stream fruit'"),
            (&["verify", "mylog"], "use '--dir mylog'"),
            (&["backup", "."], "use '--dir .'"),
            (&["read", "127.0.0.1:7400"], "use '--server 127.0.0.1:7400'"),
            (&["status", "127.0.0.1:7400"], "use '--server 127.0.0.1:7400'"),
            (&["serve", manifest], &format!("use '--config {manifest}'")),
            (&["append", "--dir", "x", manifest], &format!("use '--input {manifest}'")),
            (&["append", "--dir", "x", "hello"], "use 'echo TEXT | cairnlog append --topic NAME'"),
            (&["read", "--dri", "x"], "use '--dir'"),
            (&["read", "--directory", "x"], "'--dir'"),
            (&["read", "--path", "x"], "use '--dir'"),
            (&["status", "--json"], "use '--format json'"),
            (&["read", "-f"], "use '--from' or '--format' or '--follow'"),
            (&["tail"], "use 'cairnlog read --follow "),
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
        for line in ["verify --dir x y", "promote 2", "demo x", "backup now"] {
            let text = explained(&line.split(' ').collect::<Vec<_>>());
            assert!(!text.contains("tip: "), "{line}: {text}");
        }
    }

    const WORKS: &str = "";

    /// What a new user may type, and a part of the only tip. The test adds `--server`.
    const FIRST_GUESSES: &[(&str, &str)] = &[
        // Create a topic.
        ("topic create t --partitions 3", WORKS),
        ("topics create t --config retention.ms=86400000", WORKS),
        ("create topic t", "'cairnlog topic create'"),
        ("topic add t", "'cairnlog topic create'"),
        ("topics --create --topic t", "'cairnlog topic create'"),
        ("topic create --topic t", "omit '--topic'"),
        ("topic create --name t", "omit '--name'"),
        ("topic create t --retention 7d", "'--keep-for DURATION'"),
        ("topic create t --replication-factor 3", "every node has every topic"),
        ("topic create t --compact", "'--set cleanup.policy=compact'"),
        ("topic create t --bootstrap-server a:1", "'--server'"),
        ("stream create t --partitions 3", "'cairnlog topic create TOPIC --partitions"),
        ("--brokers a:1 topic create t", "flags come last"),
        // Write.
        ("append --topic t", WORKS),
        ("produce t", "cairnlog append --topic NAME"),
        ("write t", "cairnlog append --topic NAME"),
        ("topic produce t", "cairnlog append --topic NAME"),
        ("stream append t", "'--stream NAME'"),
        ("append t", "cairnlog append --topic NAME"),
        ("append --topic t --value x", "'echo TEXT"),
        ("append --topic t --create", "'cairnlog topic create TOPIC'"),
        // Read.
        ("read --topic t", WORKS),
        ("consume t", "'cairnlog read --topic NAME'"),
        ("topic consume t", "'cairnlog read --topic NAME'"),
        ("read t", "'--topic t'"),
        ("read --topic t --from-beginning", "begins at the oldest record"),
        ("read --topic t --from start", "begins at the oldest record"),
        ("read --from 0 --topic t", "'--stream NAME --from OFFSET'"),
        ("read --topic t --partition 0", "'--stream'"),
        ("read --topic t --group g", "'cairnlog work"),
        ("read --topic t --consumer g", "'cairnlog work"),
        ("read --topic t --max-messages 3", "'--count'"),
        // Follow.
        ("read --topic t --follow", WORKS),
        ("read --topic t --tail 10", WORKS),
        ("tail -f t", "'cairnlog read --follow"),
        ("follow t", "'cairnlog read --follow"),
        ("topic tail t", "'cairnlog read --follow"),
        ("read --topic t --tail", "'--follow'"),
        ("read --topic t -f", "'--follow'"),
        // See the lag of a group.
        ("groups ls", WORKS),
        ("group describe g", WORKS),
        ("lag g", "'cairnlog group describe GROUP'"),
        ("group lag g", "'cairnlog group describe GROUP'"),
        ("group offsets g", "'cairnlog group describe GROUP'"),
        ("group show g", "'cairnlog group describe'"),
        ("consumer-groups --list", "'cairnlog group list'"),
        ("group describe --group g", "omit '--group'"),
        // Reset it.
        ("group reset g --to earliest", WORKS),
        ("group set g --to 0", WORKS),
        ("group reset-offsets g --to-earliest", "'--to start'"),
        ("group reset g --to-latest", "'--to end'"),
        ("group reset g --to-offset 5", "'--to OFFSET'"),
        ("group seek g earliest", "'--to start'"),
        ("group rewind g", "'cairnlog group seek'"),
        ("reset g", "'cairnlog group seek"),
        // Change the retention.
        ("topic alter t --config retention.ms=86400000", WORKS),
        ("topic update t", "'cairnlog topic set'"),
        ("topic retention t 7d", "'cairnlog topic set TOPIC --keep-for"),
        ("topic alter t --retention 7d", "'--keep-for DURATION'"),
        ("topic set t --retention-bytes 1GB", "'--keep-bytes BYTES'"),
        ("topic set t retention.ms=86400000", "'--set retention.ms=86400000'"),
        ("topic alter t --partitions 6", "'cairnlog topic grow"),
        ("config set retention 7d", "'cairnlog topic set'"),
        // Bring back a deleted topic.
        ("topic delete t --confirm", "unless you add '--dry-run'"),
        ("restore --topic t --from my-backup", WORKS),
        ("topic undelete t", "'cairnlog restore --topic NAME --from URL'"),
        ("topic restore t", "'cairnlog restore --topic NAME --from URL'"),
        ("undelete t", "'cairnlog restore --topic NAME --from URL'"),
        ("restore t", "'--topic NAME'"),
        ("backup restore t", "'cairnlog restore"),
        // Look around.
        ("stream ls", WORKS),
        ("stream describe s", WORKS),
        ("token delete a", WORKS),
        ("backup status", "'cairnlog backup list"),
        ("backup describe", "'cairnlog backup list'"),
        ("cluster health", "'cairnlog status'"),
        ("config get dir", "'cairnlog config --config FILE'"),
        ("quota describe", "'cairnlog quota list'"),
        ("token set a --read a/", "'cairnlog token grant'"),
        ("token describe a", "'cairnlog token list'"),
    ];

    #[test]
    fn a_first_guess_works_or_its_tip_names_the_right_command() {
        for &(guess, tip) in FIRST_GUESSES {
            let arguments: Vec<&str> = guess.split(' ').chain(["--server", "a:1"]).collect();
            if tip == WORKS {
                let all = std::iter::once("cairnlog").chain(arguments);
                let matches = Args::command().try_get_matches_from(all);
                let args = matches.and_then(|matches| Args::from_arg_matches(&matches));
                assert!(args.is_ok(), "{guess}: {args:?}");
            } else {
                let text = explained(&arguments);
                let tips: Vec<&str> = text.lines().filter(|line| line.contains("tip: ")).collect();
                assert!(tips.len() == 1 && tips[0].contains(tip), "{guess}: {text}");
            }
        }
    }
}
