//! Reacts when tiering begins or ends. The backup learns of either only from a checkpoint, which an
//! idle log would not take for a long time. So this asks for one, and then for its copy.

use cairnlog_engine::Lsn;

use crate::events::{Event, EventKind};
use crate::node::Log;
use crate::node::operator::end_tiering;

/// Follows the committed tiering of a log.
#[derive(Default)]
pub(super) struct TieringWatch {
    /// The LSN of the operation `tier` at the last update, if the log was tiered.
    tiering_lsn: Option<Lsn>,
    /// The LSN that a checkpoint has yet to reach.
    unsaved_lsn: Option<Lsn>,
}

impl TieringWatch {
    /// Returns whether a checkpoint is needed. May wait for the disk.
    pub(super) fn update(&mut self, log: &Log) -> bool {
        let tiering_lsn = log.engine().tiering().map(|tiering| tiering.lsn);
        if tiering_lsn != self.tiering_lsn {
            self.tiering_lsn = tiering_lsn;
            self.unsaved_lsn = Some(tiering_lsn.map_or_else(|| log.committed_lsn(), Lsn::next));
            if tiering_lsn.is_some() && !end_tiering::is_pending(log) {
                warn_of_ignored_limits(log);
            }
        }
        let Some(unsaved_lsn) = self.unsaved_lsn else { return false };
        if log.engine().checkpoints().iter().all(|lsn| *lsn < unsaved_lsn) {
            return true;
        }
        self.unsaved_lsn = None;
        log.backup.request_checkpoint();
        false
    }
}

fn warn_of_ignored_limits(log: &Log) {
    let engine = &log.context.config.engine;
    if engine.retain_bytes.is_some() || engine.retain_seconds.is_some() {
        let reason = "`retain_bytes` and `retain_seconds` are ignored, because the log is tiered: \
                      remove them, and give the topics a retention. `retain_disk_bytes` limits the \
                      disk, and deletes no record";
        log.context.event_sink.emit(Event::new(EventKind::Warning).text("reason", reason));
    }
}
