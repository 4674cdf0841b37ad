//! Makes one last copy to the backup when a server shuts down, and reports what the backup still
//! lacks.
//!
//! It begins when the server has stopped acknowledging records. A leader that has handed over makes
//! one too, because its successor may stop before it leads. So does a leader that has stepped down
//! because its followers have stopped first.
//!
//! Invariants, with their tests in tests/backup_server/stopping.rs
//!  LASTCOPY-1. After an orderly stop of all nodes, the backup has every acknowledged record, or an
//!      event says how many it lacks.
//!  LASTCOPY-2. A shutdown waits for the store for at most [`TIME_LIMIT`], for all logs together.

use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use cairnlog_backup::{BackupError, Copied, Copier};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{BackupThread, ServerBackup, StepInput};
use crate::events::{Event, EventKind};
use crate::node::Log;

/// Less than the 10 s after which Docker kills a container by default.
const TIME_LIMIT: Duration = Duration::from_secs(8);
/// The number of attempts after errors that may pass, and the pause between them.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Asks the backup thread for the last copy, and takes its result or the reason of its failure.
pub(super) type LastCopyRequest = oneshot::Sender<Result<Copied, String>>;

/// The logs with a backup of a server that is shutting down. They stay readable for their backup
/// threads until this is dropped.
pub(crate) struct LastCopies {
    logs: Vec<StoppingLog>,
}

struct StoppingLog {
    log: Arc<Log>,
    /// Whether this node was the leader when the shutdown began.
    has_led: bool,
}

impl LastCopies {
    /// Keeps the logs readable for the last copy, and notes which of them this node leads. Call it
    /// before the logs hand over.
    pub(crate) fn plan(logs: impl Iterator<Item = Arc<Log>>) -> LastCopies {
        let mut planned = Vec::new();
        for log in logs.filter(|log| log.context.config.backup.is_some()) {
            log.backup.state.lock().is_stop_planned = true;
            planned.push(StoppingLog { has_led: log.leads(), log });
        }
        LastCopies { logs: planned }
    }

    /// Makes the last copies, all at the same time, and reports what the backups still lack.
    /// Returns whether they lack nothing.
    pub(crate) async fn make(self) -> bool {
        let deadline = Instant::now() + TIME_LIMIT;
        let mut pending = Vec::new();
        for StoppingLog { log, has_led } in &self.logs {
            if *has_led || log.backup.has_begun_newest_epoch() {
                let (request, response) = oneshot::channel();
                log.backup.state.lock().last_copy_request = Some(request);
                pending.push((log, response));
            }
        }
        let mut is_complete = true;
        for (log, response) in pending {
            let lack = match timeout_at(deadline, response).await {
                Ok(Ok(Ok(copied))) => log.backup.lack_after_last_copy(copied),
                Ok(Ok(Err(reason))) => log.backup.lack_after_failed_copy(&reason),
                Ok(Err(_)) => log.backup.lack_after_failed_copy("an internal error has stopped it"),
                Err(_) => {
                    let reason = format!("it has not ended within {} s", TIME_LIMIT.as_secs());
                    log.backup.lack_after_failed_copy(&reason)
                }
            };
            if let Some(reason) = lack {
                is_complete = false;
                let event = Event::new(EventKind::BackupFails).text("reason", reason);
                log.context.event_sink.emit(event);
            }
        }
        is_complete
    }
}

impl Drop for LastCopies {
    fn drop(&mut self) {
        for StoppingLog { log, .. } in &self.logs {
            log.backup.state.lock().is_stop_planned = false;
        }
    }
}

impl BackupThread {
    /// Runs a last step as the leader, with retries, and sends its result to `request`.
    pub(super) fn make_last_copy(mut self, request: LastCopyRequest) {
        self.is_stopping = true;
        if let Some(log) = self.source.open_log() {
            log.backup.commit_what_needs_no_other_node();
        }
        let input = StepInput { leads: true, with_checkpoint: false };
        let mut result = self.step(input);
        for _ in 1..ATTEMPTS_MAX {
            // These errors may be temporary. `Missing` is, if this log waits for the backup of log
            // 1, which another thread is just creating.
            let may_pass = matches!(
                result,
                Err(BackupError::Store(_) | BackupError::Busy | BackupError::Missing)
            );
            if !may_pass {
                break;
            }
            sleep(RETRY_PAUSE);
            result = self.step(input);
        }
        if let Some(log) = self.source.open_log() {
            if let Ok(copied) = &result {
                log.backup.state.lock().copied = *copied;
            }
            self.watcher.note_extent(&log, true);
        }
        // The shutdown may have stopped waiting.
        let _ = request.send(result.map_err(|error| self.describe_failure(&error)));
    }

    /// The text of the error. Rewords two errors whose usual text would blame another server on a
    /// copy of this disk, if a lease that has not expired or a change of leader explains them.
    fn describe_failure(&self, error: &BackupError) -> String {
        let awaits_expiry = self.copier.as_ref().is_some_and(Copier::awaits_expiry);
        let is_deposed = self.source.open_log().is_some_and(|log| !log.replica().leads());
        match error {
            BackupError::AnotherWriter if awaits_expiry => {
                "the lease of the backup's last writer has not expired yet".to_owned()
            }
            BackupError::Diverged(_) if is_deposed => {
                "this node no longer leads, and the backup has other records than its log"
                    .to_owned()
            }
            error => error.to_string(),
        }
    }
}

impl ServerBackup {
    /// Whether this process was the last leader, as far as its log shows.
    fn has_begun_newest_epoch(&self) -> bool {
        let nonce = self.storage.identity().nonce;
        self.storage
            .replica()
            .log()
            .epochs()
            .last()
            .is_some_and(|newest| newest.start.is_of_process(nonce))
    }

    /// Syncs the records that were acknowledged before they were durable. On the only voter, that
    /// commits them, which the event loop can no longer record.
    fn commit_what_needs_no_other_node(&self) {
        let replica = self.storage.replica();
        let is_synced = replica.log().sync().is_ok();
        let members = self.handle.status().members;
        let is_only_voter = members.len() == 1 && members.contains(&self.context.config.node);
        if is_synced && is_only_voter && replica.leads() {
            replica.set_commit_lsn(replica.log().durable_lsn());
        }
    }

    /// A message if the backup lacks records although the last copy has succeeded. Only committed
    /// records are copied, but weaker ack levels acknowledge others too.
    fn lack_after_last_copy(&self, copied: Copied) -> Option<String> {
        let end_lsn = self.storage.replica().log().end_lsn();
        (end_lsn > copied.end_lsn && self.has_begun_newest_epoch()).then(|| {
            format!(
                "the server stops, and the backup lacks {} records from LSN {} on, which are not \
                 on a majority of the nodes",
                end_lsn.since(copied.end_lsn),
                copied.end_lsn
            )
        })
    }

    /// A message if the backup may lack records because the last copy has failed.
    fn lack_after_failed_copy(&self, failure: &str) -> Option<String> {
        let copied_lsn = self.state.lock().copied.end_lsn;
        let first_lsn = copied_lsn.max(self.storage.replica().log().first_lsn());
        let end_lsn = self.storage.replica().log().end_lsn();
        (end_lsn > first_lsn).then(|| {
            // The failed copy, or the next leader, may have stored some of them.
            format!(
                "the server stops, and the backup lacks up to {} records from LSN {first_lsn} on, \
                 because the last copy has failed: {failure}",
                end_lsn.since(first_lsn)
            )
        })
    }
}
