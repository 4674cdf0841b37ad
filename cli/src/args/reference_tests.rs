//! The part of `cli/docs/reference.md` that lists every command and flag, rendered from the clap
//! definitions.
//!
//! Invariants
//!  REFERENCE-1. The page matches the definitions. Test: `the_reference_matches_the_flags`.

use std::collections::BTreeMap;
use std::fmt::Write;

use clap::{Arg, Command, CommandFactory};

use super::Args;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference.md");
/// The generated part begins here and ends with the page.
const HEADLINE: &str = "\n## Commands\n";
/// Set this variable to write the generated part instead of comparing it.
const WRITE: &str = "CAIRNLOG_WRITE_REFERENCE";

/// REFERENCE-1.
#[test]
fn the_reference_matches_the_flags() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (by_hand, _) = page.split_once(HEADLINE).expect("the page has the headline");
    let expected = format!("{by_hand}{HEADLINE}{}", commands());
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(PAGE, expected).unwrap();
        return;
    }
    assert!(
        page == expected,
        "cli/docs/reference.md does not match the flags. Write it again with\n\
         {WRITE}=1 cargo test -p cairnlog --bin cairnlog the_reference"
    );
}

/// A flag that at least this many commands share is listed once, in the table of common flags.
const COMMON_COMMANDS_MIN: usize = 4;

/// All commands, in the order of `--help`.
fn commands() -> String {
    let mut root = Args::command();
    root.build();
    let serve = rows(root.find_subcommand("serve").expect("a command"));
    let listed = listed(&root);
    let common = common_rows(&listed);
    // The common row may say more than the row of a command.
    let is_common = |row: &&String| {
        common.iter().any(|common| common.starts_with(row.trim_end_matches([' ', '|', '\n'])))
    };
    let mut text = "\nStart a server, which most examples on this page use:\n".to_owned();
    write_examples(&mut text, &root);
    text.push_str("\n### Common flags\n");
    write_table(&mut text, common.iter());
    for command in listed {
        let name = command.get_bin_name().unwrap_or_default();
        let about = command.get_long_about().or(command.get_about()).map(ToString::to_string);
        // Writing to a string does not fail.
        let _ = write!(text, "\n### {name}\n\n{}\n", markdown(&about.unwrap_or_default()));
        write_examples(&mut text, command);
        let mut rows = rows(command);
        if command.get_name() == "config" {
            rows.retain(|row| !serve.contains(row));
            text.push_str("\nIn addition to the flags of `cairnlog serve`:\n");
        }
        let (shared, own): (Vec<_>, Vec<_>) = rows.iter().partition(is_common);
        if !own.is_empty() {
            write_table(&mut text, own.into_iter());
        }
        if !shared.is_empty() {
            let name = |row: &&String| row.split([' ', '`']).nth(2).unwrap_or_default().to_owned();
            let names: Vec<String> = shared.iter().map(name).collect();
            let _ = write!(text, "\n[Common flags](#common-flags): `{}`\n", names.join("`, `"));
        }
    }
    text
}

/// The rows of the table of common flags. If a flag has several texts, the most frequent one wins.
fn common_rows(commands: &[&Command]) -> Vec<String> {
    let mut all: Vec<String> = commands.iter().flat_map(|command| rows(command)).collect();
    all.sort_unstable();
    let mut common: BTreeMap<Option<&str>, (usize, &String)> = BTreeMap::new();
    for same in all.chunk_by(|a, b| a == b).filter(|same| same.len() >= COMMON_COMMANDS_MIN) {
        let row = common.entry(same[0].split('|').nth(1)).or_insert((0, &same[0]));
        *row = (*row).max((same.len(), &same[0]));
    }
    common.into_values().map(|(_, row)| row.clone()).collect()
}

/// Writes each example of a command as a code block. Its comment becomes the sentence before it.
fn write_examples(text: &mut String, command: &Command) {
    let Some(help) = command.get_after_help().map(ToString::to_string) else { return };
    let (_heading, examples) = help.split_once('\n').expect("examples follow a heading");
    for example in examples.split("\n\n") {
        let mut code = String::new();
        for line in example.lines() {
            let line = line.strip_prefix("  ").expect("examples are indented");
            match line.strip_prefix("# ") {
                Some(comment) => text.extend(["\n", comment, ":\n"]),
                None => code.extend([line, "\n"]),
            }
        }
        text.extend(["\n```sh\n", &code, "```\n"]);
    }
}

/// Only the texts in `examples` are run by a test, so a description must not contain a command.
#[test]
fn descriptions_have_no_examples() {
    let root = Args::command();
    for command in listed(&root) {
        let about = command.get_long_about().map(ToString::to_string).unwrap_or_default();
        let is_example = |line: &str| line.starts_with("  ") && line.contains("  cairnlog ");
        assert!(!about.lines().any(is_example), "{about}");
    }
}

/// A command's subcommands, each followed by its own.
fn listed(command: &Command) -> Vec<&Command> {
    let subcommands = command.get_subcommands().filter(|command| command.get_name() != "help");
    subcommands.flat_map(|command| [vec![command], listed(command)].concat()).collect()
}

fn write_table<'a>(text: &mut String, rows: impl Iterator<Item = &'a String>) {
    text.push_str("\n| flag | environment | default | meaning |\n| --- | --- | --- | --- |\n");
    text.extend(rows.map(String::as_str));
}

/// A help text as Markdown: lines with an indentation of two spaces become a text block, unless
/// they continue a list item.
fn markdown(help: &str) -> String {
    let mut text = String::new();
    let mut is_code = false;
    let mut is_list_item = false;
    for line in help.trim_end().lines() {
        if !line.starts_with(' ') {
            is_list_item = line.starts_with("- ");
        }
        let code = line.strip_prefix("  ").filter(|code| !code.starts_with(' ') && !is_list_item);
        if code.is_some() != is_code {
            text.push_str(if is_code { "```\n" } else { "\n```text\n" });
            is_code = !is_code;
        }
        text.push_str(code.unwrap_or(line));
        text.push('\n');
    }
    text.push_str(if is_code { "```" } else { "" });
    text.trim_end().to_owned()
}

fn rows(command: &Command) -> Vec<String> {
    let is_listed = |arg: &&Arg| !matches!(arg.get_id().as_str(), "help" | "version");
    command.get_arguments().filter(is_listed).map(row).collect()
}

fn row(arg: &Arg) -> String {
    let takes_value = arg.get_action().takes_values();
    let value = arg.get_value_names().unwrap_or_default().join(" ");
    let flag = match arg.get_long() {
        Some(long) if takes_value => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
        None => value,
    };
    let environment = arg.get_env().map(|name| format!("`{}`", name.to_string_lossy()));
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    // Defaults that depend on other flags are in the text.
    let (mut help, mut default) = match help.rsplit_once(" [default: ") {
        Some((help, default)) => (help.to_owned(), default.trim_end_matches(']').to_owned()),
        None => (help, String::new()),
    };
    if !help.ends_with(['.', '-']) {
        help.push('.');
    }
    if takes_value {
        for value in arg.get_default_values() {
            default = format!("`{}`", value.to_string_lossy());
        }
        let mut names = Vec::new();
        for value in arg.get_possible_values() {
            let name = format!("`{}`", value.get_name());
            match value.get_help() {
                Some(meaning) => help.extend(["<br>", &name, ": ", &meaning.to_string()]),
                None => names.push(name),
            }
        }
        if !names.is_empty() {
            let _ = write!(help, " Values: {}.", names.join(", "));
        }
    }
    let help = help.replace("\n\n", "<br>").replace('\n', " ").replace('|', "\\|");
    format!("| `{flag}` | {} | {default} | {help} |\n", environment.unwrap_or_default())
}
