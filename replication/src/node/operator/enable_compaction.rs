//! Turns compaction on for a log whose leader has the setting `compact = true`.
//!
//! The leader appends one operation, which raises the format level. So it must wait until every
//! other node has connected with a version that supports compaction: see `Log::fulfill`. Meanwhile
//! it tries again every [`RETRY_INTERVAL`], and reports the reason.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::streams::StreamAppend;
use tokio::time::sleep;

use crate::events::{Event, EventKind};
use crate::node::Log;
use crate::wire::request::{Ack, Failure, Outcome};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of equal refusals before a warning. The nodes of a cluster seldom start together.
const REFUSALS_BEFORE_WARNING: u32 = 6;

/// Starts the task, if the settings ask for compaction.
pub(in crate::node) fn spawn(log: &Arc<Log>) {
    if log.site.config.engine.compact == Some(true) {
        tokio::spawn(run(Arc::downgrade(log)));
    }
}

/// Runs until the server ends, because a failover may roll the operation back.
async fn run(log: Weak<Log>) {
    let mut equal_refusals: u32 = 0;
    while let Some(log) = log.upgrade() {
        let mut ending = log.site.ending.subscribe();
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
            let text = format!("`compact` is set, but has no effect: {reason}");
            log.site.event_sink.emit(Event::new(EventKind::Warning).text("reason", text));
        }
        drop(log);
        sleep(RETRY_INTERVAL).await;
    }
}

impl Log {
    /// Appends the operation that turns compaction on, if this node leads a log without it.
    async fn enable_compaction(self: &Arc<Self>) -> Result<(), Failure> {
        let is_needed = match self.streams.get() {
            Some(streams) => streams.needs_compaction_turned_on(),
            // An additional log begins with the list of logs.
            None => self.number() == 1 && !self.has_streams(),
        };
        if !is_needed || !self.leads() {
            return Ok(());
        }
        self.append_operation(StreamAppend::to_log().compacting(), Ack::Local).await
    }
}
