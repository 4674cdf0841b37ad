//! Detects that the old cluster still runs although this node cannot reach it: its leader keeps
//! writing to the backup.

use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_backup::recovery::{Folders, LastWrite};
use cairnlog_datadir::wall_clock::now_ms;

use crate::output::print_message;

/// With the default interval, an idle leader saves its manifest within this time.
const WAIT_MS_MAX: u64 = 13_000;
const POLL_PAUSE: Duration = Duration::from_secs(1);

/// The last write to each folder of the backup when the command began. A later write shows that a
/// server still runs.
pub(super) struct Writers(Vec<Option<LastWrite>>);

impl Writers {
    pub(super) fn find(folders: &Folders) -> Writers {
        Writers((0..=folders.count()).map(|number| folders.last_write(number)).collect())
    }

    /// Whether any folder was written since `self` was taken.
    pub(super) fn have_written(&self, folders: &Folders) -> bool {
        let now = Writers::find(folders);
        self.0.iter().zip(now.0).any(|(before, now)| now.is_some() && now != *before)
    }

    /// Like [`Writers::have_written`], but first waits for a write that may be due.
    pub(super) fn await_write(&self, folders: &Folders) -> bool {
        let running = self.0.iter().flatten().filter(|last| last.pause_ms > 0);
        let due_ms = running.map(|last| last.at_ms.saturating_add(WAIT_MS_MAX)).max();
        let wait_ms = due_ms.unwrap_or(0).saturating_sub(now_ms()).min(WAIT_MS_MAX);
        if wait_ms > 0 {
            let seconds = wait_ms.div_ceil(1000);
            print_message(format_args!("watching for {seconds} s whether a server still backs up"));
        }
        let deadline = Instant::now() + Duration::from_millis(wait_ms);
        while !self.have_written(folders) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            sleep(left.min(POLL_PAUSE));
        }
        true
    }
}
