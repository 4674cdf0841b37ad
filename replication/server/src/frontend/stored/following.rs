//! Keeps the stored tokens of a node's policy up to date.
//!
//! Every node asks the leader of log 1, also a standby and a witness. So a node without a leader
//! accepts only the tokens of its file, whatever its replica has.
//!
//! Before its first list counts, a node suspends or resumes all tokens if its directory has the
//! mark for that. A suspension needs the mark only if the log has lost its end, which leaves no
//! trace in it. A leader with that mark refuses to list the tokens for other nodes.
//!
//! A node also lists at format level 9: the level may have risen while it was cut off, and a final
//! refusal of a valid token would end a Kafka client.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_datadir::token_marks;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{ConsumerFilter, STORED_TOKENS_PREFIX};
use cairnlog_protocol::history::lineage_digest;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::NO_STAMP;
use crate::events::{Event, EventKind};
use crate::frontend::NodeStreams;
use crate::frontend::access::AccessPolicy;
use crate::frontend::tokens::table::StoredTable;
use crate::ticks;

const LIST_INTERVAL: Duration = Duration::from_millis(500);
/// A follower that lags waits up to 1 s for its replica, once for the notes and once for the
/// lineage.
const LIST_TIMEOUT: Duration = Duration::from_millis(2500);
/// For at most this time after its start, a node is not ready because it has no list.
const LOADING_TIME_MAX: Duration = Duration::from_secs(5);
/// The pause between the attempts in that time.
const LOADING_PAUSE: Duration = Duration::from_millis(20);

/// What a node has to do about the tokens before it accepts any.
#[derive(Clone, Copy)]
enum Duty {
    Suspend,
    /// Resume them, if log 1 still has this lineage.
    Resume {
        lineage_id: u128,
    },
}

impl NodeStreams {
    /// Starts the task that keeps the stored tokens of `policy` up to date until the server ends.
    /// Without a token file, it only suspends or resumes them, because the file may come back.
    ///
    /// # Panics
    /// If it is called outside of a Tokio runtime.
    pub fn follow_tokens(&self, policy: &AccessPolicy) {
        let Ok(process) = self.process() else { return };
        let is_from_snapshot = process.node.context.config.is_from_snapshot;
        let table = policy.token_file().map(|file| Arc::clone(&file.stored));
        let mut loading_until = Instant::now();
        if table.is_some() {
            loading_until += LOADING_TIME_MAX;
            process.stored_tokens.lock().loading_until = Some(loading_until.into_std());
        }
        let streams = self.clone();
        tokio::spawn(async move {
            streams.fulfil_token_duty(table.is_some(), is_from_snapshot, loading_until).await;
            let Some(table) = table else { return };
            table.open();
            streams.list_tokens_regularly(&table, loading_until).await;
        });
    }

    /// Makes `policy` include every change of the stored tokens that was acknowledged before.
    ///
    /// # Errors
    /// The leader of log 1 does not respond.
    pub async fn refresh_tokens(&self, policy: &AccessPolicy) -> Result<(), ClientError> {
        match policy.token_file() {
            Some(file) => self.refresh_token_table(&file.stored).await,
            None => Ok(()),
        }
    }

    async fn refresh_token_table(&self, table: &StoredTable) -> Result<(), ClientError> {
        let requested = Instant::now();
        let list = async {
            if table.is_unavailable() {
                // The replica may come from a leader that has yet to suspend the tokens.
                let log = self.first_log();
                let consumers = ConsumerFilter::None;
                log.list_page(Lsn::MAX, STORED_TOKENS_PREFIX, None, 1, &consumers).await?;
            }
            self.stored_tokens().await
        };
        let Ok(listed) = timeout(LIST_TIMEOUT, Box::pin(list)).await else {
            return Err(ClientError::retryable("the leader of log 1 has not listed the tokens"));
        };
        table.replace(listed?, requested);
        if !table.is_closed() {
            self.process()?.stored_tokens.lock().suspended = table.suspended_count() as u64;
        }
        Ok(())
    }

    async fn list_tokens_regularly(&self, table: &StoredTable, loading_until: Instant) {
        let mut has_list = false;
        loop {
            has_list |= self.refresh_token_table(table).await.is_ok();
            table.report_age();
            match self.process() {
                Ok(process) if has_list => process.stored_tokens.lock().loading_until = None,
                Ok(_) => {}
                Err(_) => return,
            }
            if !has_list && Instant::now() < loading_until {
                sleep(LOADING_PAUSE).await;
            } else {
                sleep_until(ticks::next(LIST_INTERVAL)).await;
            }
        }
    }

    /// Returns when nothing is left to do, or the server has ended. `is_ordered` demands a
    /// suspension whatever the marks say.
    async fn fulfil_token_duty(&self, has_file: bool, is_ordered: bool, loading_until: Instant) {
        let Ok(process) = self.process() else { return };
        let directory = process.node.context.config.directory.clone();
        drop(process);

        let marked = directory.clone();
        let found = spawn_blocking(move || find_duty(&marked, is_ordered)).await;
        let Some(duty) = found.unwrap_or(Some(Duty::Suspend)) else { return };
        let mut may_warn = has_file;
        while let Err(error) = Box::pin(self.try_token_duty(duty, has_file)).await {
            if self.process().is_err() {
                return;
            }
            let is_loading = Instant::now() < loading_until;
            if !is_loading && may_warn {
                may_warn = false;
                self.warn_of_tokens(format!(
                    "this node accepts no stored token until log 1 accepts appends: {error}"
                ));
            }
            sleep(if is_loading { LOADING_PAUSE } else { LIST_INTERVAL }).await;
        }
        if let Ok(Err(error)) = spawn_blocking(move || token_marks::remove(&directory)).await {
            self.warn_of_tokens(format!(
                "the next start will suspend or resume the stored tokens again: {error}"
            ));
        }
    }

    async fn try_token_duty(&self, duty: Duty, has_file: bool) -> Result<(), ClientError> {
        let stored_count = self.token_notes().await?.len();
        if has_file {
            // The node refuses all of them until its duty is done, which may take long.
            self.process()?.stored_tokens.lock().suspended = stored_count as u64;
        }
        let (stamp, outcome) = match duty {
            Duty::Suspend => (NO_STAMP, "suspended, because the log may have lost a revocation"),
            Duty::Resume { lineage_id } => {
                let stamp = self.present_stamp().await?;
                if stamp != lineage_digest(lineage_id) {
                    return Ok(());
                }
                (stamp, "resumed, as `recover --resume-tokens` has requested")
            }
        };
        let count = self.stamp_tokens(stamp).await?.len();
        if count > 0 {
            self.warn_of_tokens(format!("{count} stored tokens were {outcome}"));
        }
        Ok(())
    }

    fn warn_of_tokens(&self, reason: String) {
        if let Ok(process) = self.process() {
            let event = Event::new(EventKind::Warning).text("reason", reason);
            process.node.context.event_sink.emit(event);
        }
    }
}

/// In doubt, the tokens are suspended. This blocks on the disk.
fn find_duty(directory: &Path, is_ordered: bool) -> Option<Duty> {
    if is_ordered {
        // The mark lets the duty outlast a restart, and keeps the list from witnesses.
        let _ = token_marks::request_suspension(directory);
        return Some(Duty::Suspend);
    }
    if token_marks::requests_suspension(directory).unwrap_or(true) {
        return Some(Duty::Suspend);
    }
    token_marks::resumed_lineage(directory).map(|lineage_id| Duty::Resume { lineage_id })
}
