//! Fits the help that clap has rendered to the width of a terminal. Pipes and man pages keep the
//! original lines.
//!
//! clap's own wrapping breaks each line separately. That leaves stubs in the descriptions of
//! commands, which have fixed line breaks, and cuts examples in two.

use console::{Term, measure_text_width, strip_ansi_codes};

/// Longer lines are hard to read, even on a wide terminal.
const COLUMNS_MAX: usize = 100;
/// The width of a terminal that does not report one.
const COLUMNS_DEFAULT: usize = 80;
/// A narrower right column of a table continues below the left column.
const TEXT_COLUMNS_MIN: usize = 24;
const EXAMPLE_HEADINGS: [&str; 3] = ["Get started:", "Example:", "Examples:"];
const EXAMPLE_COMMENT: &str = "  # ";
const USAGE_HEADING: &str = "Usage: ";

/// The width to which help is wrapped. `None` if the output is not a terminal.
pub(super) fn columns_of(output: &Term) -> Option<usize> {
    if !output.is_term() {
        return None;
    }
    let reported = output.size_checked().map(|(_rows, columns)| usize::from(columns));
    let columns = reported.or_else(|| std::env::var("COLUMNS").ok()?.parse().ok());
    Some(columns.filter(|columns| *columns > 0).unwrap_or(COLUMNS_DEFAULT).min(COLUMNS_MAX))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    /// The text before the usage. Only its paragraphs have several lines.
    Description,
    Examples,
    /// The usage, the commands and the flags.
    Reference,
}

/// A paragraph, a list item or a table row, on one line and with its colors.
struct Block {
    text: String,
    /// The start of each further line. `None` if the block must not be wrapped.
    hanging: Option<String>,
}

/// Wraps `help`, which may have colors. Examples of commands and overlong words can exceed
/// `columns`.
pub(super) fn to_columns(help: &str, columns: usize) -> String {
    let mut blocks: Vec<Block> = Vec::new();
    let mut section = Section::Description;
    for line in help.lines() {
        let plain = strip_ansi_codes(line);
        section = section_of(&plain, section);
        if section == Section::Description
            && let Some(block) = blocks.last_mut()
            && continues(block, &plain)
        {
            block.text.push(' ');
            block.text.push_str(line.trim_start());
        } else {
            let hanging = hanging_of(&plain, section, columns);
            blocks.push(Block { text: line.to_owned(), hanging });
        }
    }
    blocks.iter().map(|block| fill(block, columns) + "\n").collect()
}

fn section_of(line: &str, previous: Section) -> Section {
    let ends_examples = previous == Section::Examples && !line.is_empty() && indent_of(line) == 0;
    if EXAMPLE_HEADINGS.contains(&line) {
        Section::Examples
    } else if ends_examples || line.starts_with(USAGE_HEADING) {
        Section::Reference
    } else {
        previous
    }
}

/// Whether `line` is the next line of the same paragraph or list item.
fn continues(block: &Block, line: &str) -> bool {
    let is_aligned = block.hanging.as_ref().is_some_and(|start| start.len() == indent_of(line));
    let begins_list = block.text.ends_with(':') && after_list_marker(line).is_some();
    is_aligned && !begins_list && !line.trim().is_empty()
}

/// The start of the lines that continue `line`.
fn hanging_of(line: &str, section: Section, columns: usize) -> Option<String> {
    let content = line.trim_start();
    if content.is_empty() {
        return None;
    }
    if section == Section::Examples {
        return line.starts_with(EXAMPLE_COMMENT).then(|| EXAMPLE_COMMENT.to_owned());
    }
    let right_column = match content.split_once("  ") {
        Some((_, right)) => Some(right),
        // In clap's list of possible values, one space follows the longest name.
        None if section == Section::Reference && content.starts_with("- ") => {
            content.split_once(": ").map(|(_, right)| right)
        }
        None => None,
    };
    let text = right_column.or(content.strip_prefix(USAGE_HEADING)).or(after_list_marker(content));
    let text = text.unwrap_or(content).trim_start();
    let mut width = measure_text_width(line) - measure_text_width(text);
    if width + TEXT_COLUMNS_MIN > columns {
        width = width.min(indent_of(line) + 4);
    }
    Some(" ".repeat(width))
}

/// The text after `- ` or a number such as `1. `, if the line is a list item.
fn after_list_marker(line: &str) -> Option<&str> {
    let (marker, text) = line.trim_start().split_once(' ')?;
    let is_number = marker.strip_suffix('.').is_some_and(|number| number.parse::<u8>().is_ok());
    (marker == "-" || is_number).then_some(text)
}

fn indent_of(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// Breaks a block at spaces.
fn fill(block: &Block, columns: usize) -> String {
    let Some(hanging) = &block.hanging else { return block.text.clone() };
    let mut text = String::new();
    let mut column = 0;
    for word in block.text.split_inclusive(' ') {
        let width = measure_text_width(word.trim_end());
        if width > 0 && column > hanging.len() && column + width > columns {
            text.truncate(text.trim_end().len());
            text.push('\n');
            text.push_str(hanging);
            column = hanging.len();
        }
        text.push_str(word);
        column += measure_text_width(word);
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::*;
    use crate::args::{Args, overview, short_help};

    #[test]
    fn paragraphs_flow_and_lists_and_examples_keep_their_lines() {
        let help = "\
If the first record is corrupt, the exit code is
1. Steps:
1. Stop all nodes, and run the command on one
   of them.
2. Start it.

Usage: cairnlog x
       cairnlog y

Options:
  --dir  Directory of the log, which must exist

Example:
  # Print all records of the stream with this name
  cairnlog read --dir my-log --stream orders/eu
";
        let expected = "\
If the first record is corrupt, the exit
code is 1. Steps:
1. Stop all nodes, and run the command
   on one of them.
2. Start it.

Usage: cairnlog x
       cairnlog y

Options:
  --dir  Directory of the log, which
         must exist

Example:
  # Print all records of the stream with
  # this name
  cairnlog read --dir my-log --stream orders/eu
";
        assert_eq!(to_columns(help, 40), expected);
    }

    fn assert_fits(help: &str) {
        let words = |text: &str| -> Vec<String> {
            text.split_whitespace().filter(|word| *word != "#").map(str::to_owned).collect()
        };
        let plain = strip_ansi_codes(help);
        for columns in [1, 60, 80, COLUMNS_MAX] {
            let wrapped = to_columns(help, columns);
            let wrapped = strip_ansi_codes(&wrapped);
            assert_eq!(words(&wrapped), words(&plain));
            let mut section = Section::Description;
            for line in wrapped.lines().filter(|_| columns > 1) {
                section = section_of(line, section);
                let is_exempt = section == Section::Examples || !line.trim().contains(' ');
                assert!(is_exempt || line.chars().count() <= columns, "{columns}: {line}");
            }
        }
    }

    fn assert_all_fit(command: &mut Command) {
        assert_fits(&command.render_help().ansi().to_string());
        assert_fits(&command.render_long_help().ansi().to_string());
        command.get_subcommands_mut().for_each(assert_all_fit);
    }

    #[test]
    fn every_help_fits_and_keeps_its_words() {
        for root in [Args::command(), short_help::shorten(Args::command(), "cairnlog")] {
            assert_all_fit(&mut overview::with_groups(root));
        }
    }
}
