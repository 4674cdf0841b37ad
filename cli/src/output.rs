//! Standard output for data, standard error for messages.
//!
//! Standard output bypasses the line buffer of `std`, which would split large writes. Errors on
//! standard error are ignored.
//!
//! Invariants
//!  OUTPUT-1. A closed pipe ends only a command that prints records or pages. Any other command
//!      finishes its work, and keeps its exit code. Tests: tests/commands/closed_output.rs.

pub(crate) mod human;
mod table;

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;

use indicatif::BinaryBytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::Value;

use crate::args::Format;
use crate::exit::{Exit, Failure};
pub(crate) use table::{Columns, table};

/// Size of the buffer for standard output.
const BUFFER_BYTES: usize = 1 << 20;

/// Prints a message to standard error. Control characters are escaped, so that text from users,
/// files and servers cannot control the terminal.
pub(crate) fn print_message(message: impl Display) {
    let message = escape_for_terminal(&escape_controls(&message.to_string()));
    // An error on standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "cairnlog: {message}");
}

/// The text with its control characters escaped, except newlines.
pub(crate) fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && c != '\n' {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Escapes the characters that control a terminal or reorder its text, except newlines and tabs.
/// The escapes are those of JSON and TOML, so a text in these formats keeps its meaning.
pub(crate) fn escape_for_terminal(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if (c.is_control() && !matches!(c, '\n' | '\t')) || is_bidirectional_control(c) {
            let escape = format!("\\u{:04x}", u32::from(c));
            escaped.push_str(&escape);
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Whether the character has the Unicode property `Bidi_Control`.
fn is_bidirectional_control(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Standard output, unbuffered.
pub(crate) fn raw_stdout() -> Result<File, Failure> {
    let descriptor = io::stdout().as_fd().try_clone_to_owned();
    descriptor.map(File::from).map_err(Failure::output)
}

/// Buffered standard output. Flush it at the end, or errors go unnoticed.
pub(crate) fn stdout() -> Result<BufWriter<File>, Failure> {
    Ok(BufWriter::with_capacity(BUFFER_BYTES, raw_stdout()?))
}

/// Whether a person reads standard output. Scripts depend on the exact text in pipes and files.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Prints the result of a command, and ignores a closed pipe (OUTPUT-1).
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    match print_or_end(text) {
        Err(failure) if failure.exit == Exit::Done => Ok(()),
        result => result,
    }
}

/// Prints a text without whose reader the command must not go on: a closed pipe is a failure with
/// the exit code 0. Only a terminal gets the text [escaped](escape_for_terminal).
pub(crate) fn print_or_end(text: &str) -> Result<(), Failure> {
    if is_terminal() { print_unescaped(&escape_for_terminal(text)) } else { print_unescaped(text) }
}

/// Prints a text that may control the terminal.
pub(crate) fn print_unescaped(text: &str) -> Result<(), Failure> {
    let written = raw_stdout()?.write_all(text.as_bytes());
    written.map_err(Failure::output)
}

/// Prints the result of a command in the format that the user has chosen.
pub(crate) fn print_as(format: Format, text: &str, json: &Value) -> Result<(), Failure> {
    if format == Format::Json { print_json(json) } else { print(text) }
}

/// Prints the result of a command as JSON, on one line.
pub(crate) fn print_json(value: &Value) -> Result<(), Failure> {
    print(&format!("{value}\n"))
}

/// Formats a byte count, adding binary units if the number is large.
pub(crate) fn format_bytes(bytes: u64) -> String {
    match bytes {
        0..10_000 => bytes.to_string(),
        _ => format!("{bytes} ({})", BinaryBytes(bytes)),
    }
}

/// Whether standard output is a pipe whose read end has been closed.
pub(crate) fn is_stdout_closed() -> bool {
    let closed = if cfg!(target_os = "linux") { PollFlags::ERR } else { PollFlags::HUP };
    has_event(&io::stdout(), PollFlags::OUT, closed)
}

/// Whether `poll` reports `event`, without blocking. `ERR` and `HUP` mean that the other end of a
/// pipe is closed. macOS reports them only if the `direction` of the pipe is requested.
pub(crate) fn has_event(file: &impl AsFd, direction: PollFlags, event: PollFlags) -> bool {
    let mut descriptors = [PollFd::new(file, direction)];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut descriptors, Some(&no_wait)).is_ok_and(|ready| ready > 0)
        && descriptors[0].revents().contains(event)
}
