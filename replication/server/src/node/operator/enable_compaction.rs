//! Turns compaction on for a log whose leader has the setting `compact = true`, and for a log that
//! compacts by default, once that may have garbage.
//!
//! The leader appends one operation. After a refusal, it tries again every [`RETRY_INTERVAL`], and
//! reports the reason.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_client::wire::request::{Ack, Failure, Outcome};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{CompactionStatus, StreamAppend};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::driver::storage::Storage;
use crate::events::{Event, EventKind};
use crate::node::{Log, NodeContext};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of equal refusals before a warning. The nodes of a cluster seldom start together.
const REFUSALS_BEFORE_WARNING: u32 = 6;

/// Starts the task, if the log is to have compaction.
pub(in crate::node) fn spawn(log: &Arc<Log>) {
    if log.compaction_switch.is_asked_for() || log.compaction_switch.is_default() {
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
            result = log.compaction_switch.turn_on_if_needed(&log) => result,
        };
        // Other failures are those of every append, and are reported as such.
        let refusal = result.err().filter(|failure| failure.outcome == Outcome::Final);
        let refusal = refusal.map(|failure| failure.text);
        let previous =
            std::mem::replace(&mut *log.compaction_switch.refusal.lock(), refusal.clone());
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

/// Decides whether a leader turns compaction on by itself.
pub(in crate::node) struct CompactionSwitch {
    context: Arc<NodeContext>,
    storage: Arc<Storage>,
    /// Why this leader cannot turn compaction on, although its settings ask for it.
    refusal: Mutex<Option<String>>,
    /// The `end_lsn` of the last request with `--skip-backup`.
    pub(super) skips_backup_lsn: Mutex<Option<Lsn>>,
}

impl CompactionSwitch {
    pub(in crate::node) fn new(
        context: Arc<NodeContext>,
        storage: Arc<Storage>,
    ) -> CompactionSwitch {
        CompactionSwitch {
            context,
            storage,
            refusal: Mutex::default(),
            skips_backup_lsn: Mutex::default(),
        }
    }

    pub(super) fn refusal(&self) -> Option<String> {
        self.refusal.lock().clone()
    }

    fn is_asked_for(&self) -> bool {
        self.context.config.engine.compact == Some(true)
    }

    fn is_default(&self) -> bool {
        self.context.config.engine.compacts_by_default(self.storage.identity().lineage_id)
    }

    /// What operators see. For them, a log that compacts by default has compaction from its start.
    pub(super) fn reported_status(
        &self,
        streams: Option<&ReplicaStreams>,
    ) -> Option<CompactionStatus> {
        let mut status = streams.map(ReplicaStreams::compaction);
        if self.is_default() && self.refusal.lock().is_none() {
            status.get_or_insert_default().is_on = true;
        }
        status
    }

    /// Appends the operation that turns compaction on, if this node leads a log without it.
    async fn turn_on_if_needed(&self, log: &Arc<Log>) -> Result<(), Failure> {
        let is_needed = match log.streams.get() {
            Some(streams) => {
                streams.lacks_compaction() && (self.is_asked_for() || streams.may_have_garbage())
            }
            // An additional log begins with the list of logs.
            None => self.is_asked_for() && log.number() == 1 && !log.has_streams(),
        };
        if !is_needed || !log.leads() {
            return Ok(());
        }
        log.append_operation(StreamAppend::to_log().compacting(), Ack::Local).await
    }
}
