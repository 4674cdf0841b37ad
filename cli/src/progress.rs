//! Shows the progress of a long command on standard error.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{BinaryBytes, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output::print_message;

/// The progress bar appears after this time.
const BAR_DELAY: Duration = Duration::from_secs(1);
/// Time between two lines of progress, if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// A restore prints its first line after this time, because an operator plans by it.
const RESTORE_LINE_DELAY: Duration = Duration::from_secs(3);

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
    next_line_at: Instant,
    /// The count of the last call of `show`.
    done: u64,
    /// When the count was last 0 or went back. The rate is measured from then, because a command
    /// may prepare first, or begin again.
    counted_since: Instant,
}

impl Progress {
    /// Shows nothing.
    pub(crate) fn hidden() -> Progress {
        let started_at = Instant::now();
        let next_line_at = started_at + LINE_INTERVAL;
        Progress {
            bar: None,
            verb: None,
            started_at,
            next_line_at,
            done: 0,
            counted_since: started_at,
        }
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

    /// Like [`Progress::of_job`], with the first line after [`RESTORE_LINE_DELAY`].
    pub(crate) fn of_restore(verb: &'static str) -> Progress {
        Progress { next_line_at: Instant::now() + RESTORE_LINE_DELAY, ..Progress::of_job(verb) }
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
        if done == 0 || done < self.done {
            self.counted_since = Instant::now();
            self.bar.iter().for_each(ProgressBar::reset_eta);
        }
        self.done = done;
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
            if bar.is_hidden() && self.started_at.elapsed() > BAR_DELAY {
                bar.set_draw_target(ProgressDrawTarget::stderr());
            }
        } else if let Some(verb) = self.verb
            && Instant::now() >= self.next_line_at
        {
            self.next_line_at = Instant::now() + LINE_INTERVAL;
            print_message(line(verb, done, total, self.counted_since.elapsed()));
        }
    }

    /// Removes the bar.
    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// A line of progress. It has the rate and the time left as soon as they are known.
fn line(verb: &str, done_bytes: u64, total_bytes: u64, elapsed: Duration) -> String {
    let share = format!("{verb} {} of {}", BinaryBytes(done_bytes), BinaryBytes(total_bytes));
    if done_bytes == 0 {
        return share;
    }
    let seconds = elapsed.as_secs().max(1);
    let remaining_bytes = u128::from(total_bytes.saturating_sub(done_bytes));
    let seconds_left = remaining_bytes * u128::from(seconds) / u128::from(done_bytes);
    format!("{share}, {}/s, {seconds_left} s left", BinaryBytes(done_bytes / seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_leaves_out_a_preparation_and_an_earlier_attempt() {
        let mut progress = Progress::hidden();
        for (done, begins_anew) in [(0, true), (5, false), (9, false), (2, true)] {
            std::thread::sleep(Duration::from_millis(2));
            let before = progress.counted_since;
            progress.show(done, 10);
            assert_eq!(progress.counted_since > before, begins_anew, "{done}");
        }
    }

    #[test]
    fn a_line_has_the_time_left_once_it_is_known() {
        let after_4_s = |done_bytes| line("restored", done_bytes, 40 << 20, Duration::from_secs(4));
        assert_eq!(after_4_s(0), "restored 0 B of 40.00 MiB");
        assert_eq!(after_4_s(8 << 20), "restored 8.00 MiB of 40.00 MiB, 2.00 MiB/s, 16 s left");
    }
}
