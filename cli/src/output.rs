//! Standard output for data, standard error for messages.
//!
//! Standard output bypasses the line buffer of `std`, which would split large writes. Errors on
//! standard error are ignored.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use indicatif::{BinaryBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::Value;

use crate::args::Format;
use crate::exit::Failure;

/// Size of the buffer for standard output.
const BUFFER_BYTES: usize = 1 << 20;
/// The progress bar appears after this time.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// Interval between two lines of progress, if standard error is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Prints a message to standard error. Text in it that comes from users, files and servers cannot
/// control the terminal.
pub(crate) fn print_message(message: impl Display) {
    let message = without_controls(&message.to_string());
    // An error on standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "cairnlog: {message}");
}

/// The text with its control characters escaped, except line ends.
pub(crate) fn without_controls(text: &str) -> String {
    let is_plain = |c: char| !c.is_control() || c == '\n';
    text.chars().fold(String::with_capacity(text.len()), |mut plain, c| {
        if is_plain(c) {
            plain.push(c)
        } else {
            plain.extend(c.escape_default())
        }
        plain
    })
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

/// Prints the result of a command.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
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

/// A number of bytes, and its size for people if that is easier to read.
pub(crate) fn readable(bytes: u64) -> String {
    match bytes {
        0..10_000 => bytes.to_string(),
        _ => format!("{bytes} ({})", BinaryBytes(bytes)),
    }
}

/// Whether standard output is a pipe whose reader is gone.
pub(crate) fn reader_is_gone() -> bool {
    has_event(&io::stdout(), PollFlags::ERR)
}

/// Whether this happened to the file. `ERR` and `HUP` mean that the other end of a pipe is gone.
pub(crate) fn has_event(file: &impl AsFd, event: PollFlags) -> bool {
    let mut descriptors = [PollFd::new(file, PollFlags::empty())];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut descriptors, Some(&now)).is_ok_and(|ready| ready > 0)
        && descriptors[0].revents().contains(event)
}

/// Progress on standard error. A terminal gets a bar after 1 s. Clones share the bar.
#[derive(Clone)]
pub(crate) struct Progress {
    /// Hidden for the first second, but counts from the start.
    bar: Option<ProgressBar>,
    /// What a long job does with bytes, in the past tense. Without a terminal, it prints a line
    /// every 10 s.
    job: Option<&'static str>,
    start: Instant,
    printed: Instant,
}

impl Progress {
    /// Counts bytes if `is_bytes`, otherwise records.
    pub(crate) fn new(is_bytes: bool, is_allowed: bool) -> Progress {
        let bar = (is_allowed && io::stderr().is_terminal()).then(|| new_bar(is_bytes));
        Progress { bar, job: None, start: Instant::now(), printed: Instant::now() }
    }

    pub(crate) fn of_job(job: &'static str) -> Progress {
        Progress { job: Some(job), ..Progress::new(true, true) }
    }

    /// Updates the bar, or prints a line if one is due.
    pub(crate) fn show(&mut self, done: u64, total: u64) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
            if bar.is_hidden() && self.start.elapsed() > PROGRESS_DELAY {
                bar.set_draw_target(ProgressDrawTarget::stderr());
            }
        } else if let Some(job) = self.job.filter(|_| self.printed.elapsed() >= LINE_INTERVAL) {
            self.printed = Instant::now();
            let seconds = self.start.elapsed().as_secs().max(1);
            let left = u128::from(total.saturating_sub(done)) * u128::from(seconds);
            print_message(format_args!(
                "{job} {} of {}, {}/s, {} s left",
                BinaryBytes(done),
                BinaryBytes(total),
                BinaryBytes(done / seconds),
                left / u128::from(done.max(1)),
            ));
        }
    }

    /// Removes the bar.
    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn new_bar(is_bytes: bool) -> ProgressBar {
    let template = if is_bytes {
        "{bar:40} {bytes}/{total_bytes}, {binary_bytes_per_sec}, {eta} left"
    } else {
        "{bar:40} {human_pos}/{human_len} records, {eta} left"
    };
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
    let style = ProgressStyle::with_template(template);
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar
}
