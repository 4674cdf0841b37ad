//! Shows the progress of a long command on standard error.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{BinaryBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output::print_message;

/// The progress bar appears after this time.
const BAR_DELAY: Duration = Duration::from_secs(1);
/// Time between two lines of progress, if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of a command. Clones share the bar.
#[derive(Clone)]
pub(crate) struct Progress {
    /// `None` if standard error is not a terminal. The bar is hidden for [`BAR_DELAY`], but
    /// tracks progress from the start.
    bar: Option<ProgressBar>,
    /// Without a terminal, progress is printed as lines that start with this word, such as
    /// "copied". `None` disables those lines.
    verb: Option<&'static str>,
    started_at: Instant,
    last_line_at: Instant,
}

impl Progress {
    /// Shows nothing.
    pub(crate) fn hidden() -> Progress {
        Progress { bar: None, verb: None, started_at: Instant::now(), last_line_at: Instant::now() }
    }

    /// Shows a bar that counts bytes, if standard error is a terminal.
    pub(crate) fn of_bytes() -> Progress {
        Progress::with_bar("{bar:40} {bytes}/{total_bytes}, {binary_bytes_per_sec}, {eta} left")
    }

    /// Shows a bar that counts records, if standard error is a terminal.
    pub(crate) fn of_records() -> Progress {
        Progress::with_bar("{bar:40} {human_pos}/{human_len} records, {eta} left")
    }

    /// Shows a bar that counts segments, if standard error is a terminal.
    pub(crate) fn of_segments() -> Progress {
        Progress::with_bar("{bar:40} {human_pos}/{human_len} segments, {eta} left")
    }

    /// Shows a bar that counts bytes. Without a terminal, prints a line that begins with `verb`
    /// every [`LINE_INTERVAL`].
    pub(crate) fn of_job(verb: &'static str) -> Progress {
        Progress { verb: Some(verb), ..Progress::of_bytes() }
    }

    fn with_bar(template: &str) -> Progress {
        if !io::stderr().is_terminal() {
            return Progress::hidden();
        }
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Progress { bar: Some(bar), ..Progress::hidden() }
    }

    /// Updates the bar, or prints a line if one is due.
    pub(crate) fn show(&mut self, done: u64, total: u64) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
            if bar.is_hidden() && self.started_at.elapsed() > BAR_DELAY {
                bar.set_draw_target(ProgressDrawTarget::stderr());
            }
        } else if let Some(verb) = self.verb
            && self.last_line_at.elapsed() >= LINE_INTERVAL
        {
            self.last_line_at = Instant::now();
            self.print_line(verb, done, total);
        }
    }

    fn print_line(&self, verb: &str, done_bytes: u64, total_bytes: u64) {
        // Both divisors are at least 1, to avoid a division by zero.
        let seconds = self.started_at.elapsed().as_secs().max(1);
        let remaining_bytes = u128::from(total_bytes.saturating_sub(done_bytes));
        let seconds_left = remaining_bytes * u128::from(seconds) / u128::from(done_bytes.max(1));
        print_message(format_args!(
            "{verb} {} of {}, {}/s, {seconds_left} s left",
            BinaryBytes(done_bytes),
            BinaryBytes(total_bytes),
            BinaryBytes(done_bytes / seconds),
        ));
    }

    /// Removes the bar.
    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
