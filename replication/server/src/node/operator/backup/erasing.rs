//! Erases dead records from the server's own backup, on request. Only the server has the path and
//! the credentials of that backup.
//!
//! The backup thread first copies the newest records and the newest checkpoint. After that it
//! uploads no dead record again, so a second thread can compact the old objects while the backup
//! goes on.
//!
//! Threads: at most one erasing thread for each log, with a low priority. It ends with the server.
//! Crash: nothing is stored. The operator's next request starts again, on any leader.

use std::sync::Weak;

use cairnlog_backup::{BackupErasure, BackupError, Progress, erase_copied};
use cairnlog_client::wire::erasure::{self as wire, ErasureProgress, ErasureState};
use cairnlog_engine::Lsn;
use cairnlog_engine::disk::set_thread_nice;

use super::ownership::EditStore;
use super::{NICE, ServerBackup};
use crate::node::Log;

/// How far an erasure has come in the server's backup.
#[derive(Clone, Debug)]
enum Stage {
    Working(Progress),
    Finished(Result<BackupErasure, String>),
}

/// One attempt to erase what was dead at `end_lsn`.
#[derive(Clone, Debug)]
pub(super) struct Erasure {
    end_lsn: Lsn,
    /// `None` until the backup thread has started the attempt.
    stage: Option<Stage>,
}

impl ServerBackup {
    /// On the leader: reports on the erasure of the backup, and requests an attempt unless one is
    /// running or has succeeded. `None` if no backup is configured.
    pub(in crate::node::operator) fn erase(&self, end_lsn: Lsn) -> Option<wire::BackupErasure> {
        let url = self.context.config.backup.as_ref()?.to_string();
        let (progress, restorable_from_lsn) = match self.request_erasure(end_lsn) {
            Stage::Working(Progress { done_bytes: done, total_bytes: total }) => (
                ErasureProgress { done, total, ..ErasureProgress::new(ErasureState::Working) },
                None,
            ),
            Stage::Finished(Ok(erasure)) => (erasure.progress(), erasure.restorable_from_lsn()),
            Stage::Finished(Err(reason)) => {
                (ErasureProgress::because(ErasureState::Blocked, reason), None)
            }
        };
        Some(wire::BackupErasure { url, progress, restorable_from_lsn })
    }

    /// Returns the stage to report, and requests a new attempt unless one is pending or has already
    /// erased up to `end_lsn`. An unsuccessful attempt for the same `end_lsn` is reported, and
    /// repeated unless it needs trims, which only a later erasure can see.
    fn request_erasure(&self, end_lsn: Lsn) -> Stage {
        let waiting = Stage::Working(Progress::default());
        let last = &mut self.state.lock().erasure;
        let reported = match last.clone() {
            Some(Erasure { stage: None, .. }) => return waiting,
            Some(Erasure { stage: Some(working @ Stage::Working(_)), .. }) => return working,
            Some(Erasure { end_lsn: last_lsn, stage: Some(finished) }) if last_lsn >= end_lsn => {
                if matches!(finished, Stage::Finished(Ok(BackupErasure::Erased { .. }))) {
                    return finished;
                }
                let needs_trims =
                    matches!(finished, Stage::Finished(Ok(BackupErasure::NeedsTrims(_))));
                if needs_trims && last_lsn == end_lsn {
                    return finished;
                }
                if last_lsn == end_lsn { finished } else { waiting }
            }
            _ => waiting,
        };
        *last = Some(Erasure { end_lsn, stage: None });
        reported
    }

    /// The `end_lsn` of the attempt that waits for the backup thread.
    pub(super) fn requested_erasure(&self) -> Option<Lsn> {
        let state = self.state.lock();
        state.erasure.as_ref().filter(|last| last.stage.is_none()).map(|last| last.end_lsn)
    }

    /// Whether an attempt is requested or running.
    pub(super) fn is_erasing(&self) -> bool {
        let state = self.state.lock();
        state.erasure.as_ref().is_some_and(|last| !matches!(last.stage, Some(Stage::Finished(_))))
    }

    /// Starts the requested attempt, after a copy to `store`. If that copy has failed, so does the
    /// attempt.
    pub(super) fn start_erasure(
        &self,
        log: Weak<Log>,
        store: Result<EditStore, String>,
        end_lsn: Lsn,
    ) {
        self.set_erasure(end_lsn, Stage::Working(Progress::default()));
        let started = store.and_then(|store| {
            let thread = std::thread::Builder::new().name("cairnlog-erase".to_owned());
            thread.spawn(move || run(&log, &store, end_lsn)).map_err(|error| error.to_string())
        });
        if let Err(reason) = started {
            self.set_erasure(end_lsn, Stage::Finished(Err(reason)));
        }
    }

    fn set_erasure(&self, end_lsn: Lsn, stage: Stage) {
        self.state.lock().erasure = Some(Erasure { end_lsn, stage: Some(stage) });
    }
}

/// The erasing thread. It does not keep the log open.
fn run(log: &Weak<Log>, store: &EditStore, end_lsn: Lsn) {
    set_thread_nice(NICE);
    let report = |stage| match log.upgrade().filter(|log| !log.context.is_shutting_down()) {
        Some(log) => {
            log.backup.set_erasure(end_lsn, stage);
            Ok(())
        }
        None => Err(BackupError::Compaction("the server is shutting down".to_owned())),
    };
    // A history that a recovery has undone may have had the records in any log.
    let result = store.delete_forks(u64::MAX).and_then(|()| {
        erase_copied(&*store.of_log, end_lsn, &mut |progress| report(Stage::Working(progress)))
    });
    // After a shutdown, nobody asks for the result.
    let _ = report(Stage::Finished(result.map_err(|error| error.to_string())));
}
