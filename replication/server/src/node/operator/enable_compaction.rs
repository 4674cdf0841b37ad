//! Turns compaction on for a log whose leader has the setting `compact = true`, and for a log that
//! compacts by default, once that may have garbage.
//!
//! The leader appends one operation, which raises the format level. So it must wait until every
//! other node has connected with a version that supports compaction: see `Log::fulfill`. Meanwhile
//! it tries again every [`RETRY_INTERVAL`], and reports the reason.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::streams::{CompactionStatus, ReplicaStreams, StreamAppend};
use tokio::time::sleep;

use crate::events::{Event, EventKind};
use crate::node::Log;
use crate::wire::request::{Ack, Failure, Outcome};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of equal refusals before a warning. The nodes of a cluster seldom start together.
const REFUSALS_BEFORE_WARNING: u32 = 6;

/// Starts the task, if the log is to have compaction.
pub(in crate::node) fn spawn(log: &Arc<Log>) {
    if log.is_asked_to_compact() || log.compacts_by_default() {
        tokio::spawn(run(Arc::downgrade(log)));
    }
}

/// Runs until the server ends, because a failover may roll the operation back.
async fn run(log: Weak<Log>) {
    let mut equal_refusals: u32 = 0;
    while let Some(log) = log.upgrade() {
        let mut ending = log.context.ending.subscribe();
        let result = tokio::select! {
            biased;
            _ = ending.wait_for(|ending| *ending) => return,
            result = log.enable_compaction() => result,
        };
        // Other failures are those of every append, and are reported as such.
        let refusal = result.err().filter(|failure| failure.outcome == Outcome::Final);
        let refusal = refusal.map(|failure| failure.text);
        let previous = std::mem::replace(&mut *log.compaction_refusal.lock(), refusal.clone());
        equal_refusals = if refusal == previous { equal_refusals.saturating_add(1) } else { 1 };
        if let Some(reason) = refusal
            && equal_refusals == REFUSALS_BEFORE_WARNING
        {
            let text = format!("cannot turn compaction on: {reason}");
            log.context.event_sink.emit(Event::new(EventKind::Warning).text("reason", text));
        }
        drop(log);
        sleep(RETRY_INTERVAL).await;
    }
}

impl Log {
    fn is_asked_to_compact(&self) -> bool {
        self.context.config.engine.compact == Some(true)
    }

    fn compacts_by_default(&self) -> bool {
        self.context.config.engine.compacts_by_default(self.storage.identity().lineage_id)
    }

    /// What operators see. For them, a log that compacts by default has compaction from its start.
    pub(super) fn reported_compaction(&self) -> Option<CompactionStatus> {
        let mut status = self.streams.get().map(ReplicaStreams::compaction);
        if self.compacts_by_default() && self.compaction_refusal.lock().is_none() {
            status.get_or_insert_default().is_on = true;
        }
        status
    }

    /// The lineage of log 1, which tells how the cluster was created. `None` until log 1 is open.
    pub(super) fn first_log_lineage_id(&self) -> Option<u128> {
        if self.number() <= 1 {
            return Some(self.storage.identity().lineage_id);
        }
        let first_node = self.context.sibling(1)?;
        first_node.log().map(|first_log| first_log.storage.identity().lineage_id)
    }

    /// Appends the operation that turns compaction on, if this node leads a log without it.
    async fn enable_compaction(self: &Arc<Self>) -> Result<(), Failure> {
        let is_needed = match self.streams.get() {
            Some(streams) => {
                streams.lacks_compaction()
                    && (self.is_asked_to_compact() || streams.may_have_garbage())
            }
            // An additional log begins with the list of logs.
            None => self.is_asked_to_compact() && self.number() == 1 && !self.has_streams(),
        };
        if !is_needed || !self.leads() {
            return Ok(());
        }
        self.append_operation(StreamAppend::to_log().compacting(), Ack::Local).await
    }
}
