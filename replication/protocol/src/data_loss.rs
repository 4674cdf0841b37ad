//! Recovers a replica that has lost durable records, for example by disk damage.
//!
//! Until it has fetched the records again, the replica still makes promises, so that older leaders
//! stay fenced. But it does not campaign, and its votes and acknowledgements do not count. Its
//! summary reports the loss to the other nodes.
//!
//! A leader has every record that was committed before its epoch. If this replica acknowledged
//! records in the leader's own epoch, the leader remembers up to which position. So this replica
//! has recovered when its log reaches two positions: the end that the leader's log had when it
//! connected, and the last acknowledgement that the leader remembers. Records beyond these were
//! never committed.
//!
//! A promise is a replica's stored vote: the newest epoch that it accepts, and that epoch's leader.
//! A summary is what a replica reports to its peers about itself and its log.
//!
//! Invariants
//!
//! - LOSS-1. A replica with data loss does not count. Tests: `data_loss_*`. `Node::begin` asserts
//!   that such a replica starts no epoch.
//! - LOSS-2. The replica counts again only when all committed records that it acknowledged are back
//!   on its disk. Tests: `data_loss_ends_with_all_acknowledged_records`, and `no_promise_is_broken`
//!   in `tests/cluster.rs`.

use cairnlog_engine::replica::Missing;

use super::action::{Action, Operation};
use super::divergence::Summary;
use super::node::{Node, Role};
use super::segment_offset::SegmentOffset;

/// The records that a replica has lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataLoss {
    missing: Missing,
    /// Whether the replica has recovered, and the data-loss flag is being cleared on disk.
    is_clearing_flag: bool,
}

impl DataLoss {
    /// The data loss that this replica's summary reports, if any.
    pub(super) fn of(own_summary: &Summary) -> Option<DataLoss> {
        own_summary.missing.map(|missing| DataLoss { missing, is_clearing_flag: false })
    }
}

impl Node {
    /// The records that this replica has lost. `None` if it has lost none, or has recovered.
    #[must_use]
    pub fn missing(&self) -> Option<Missing> {
        self.data_loss.map(|data_loss| data_loss.missing)
    }

    /// Starts to clear the data-loss flag if the replica has recovered.
    pub(super) fn check_recovery(&mut self) {
        let Some(DataLoss { missing, is_clearing_flag: false }) = self.data_loss else { return };
        if self.has_recovered() {
            self.data_loss = Some(DataLoss { missing, is_clearing_flag: true });
            self.act(Action::Run(Operation::Refilled));
        }
    }

    /// Whether this replica has, on disk, every record that it may have acknowledged (LOSS-2).
    fn has_recovered(&self) -> bool {
        let Role::Follower { leader: Some(leader) } = self.role else { return false };
        let Some(promised) = self.settled_promise() else { return false };
        let Some(leader_summary) = self.summary_of(leader) else { return false };

        // Positions are comparable only if both logs end in the leader's current epoch.
        let is_summary_of_epoch =
            leader_summary.promised == promised && leader_summary.end.epoch == promised.epoch;
        let follows_in_epoch =
            promised.leader.node == leader.get() && self.durable.epoch == promised.epoch;
        if !is_summary_of_epoch || !follows_in_epoch {
            return false;
        }

        let acked = match leader_summary.histories.get(&self.settings.node) {
            Some(history) if history.acked_epoch == promised.epoch => history.acked,
            _ => SegmentOffset::START,
        };
        SegmentOffset::of(&self.durable) >= SegmentOffset::of(&leader_summary.end).max(acked)
    }

    /// Result of [`Operation::Refilled`]. `own_summary` reports no data loss any more.
    pub fn handle_refilled(&mut self, own_summary: &Summary) {
        self.data_loss = None;
        self.broadcast_summary(own_summary);
    }
}

#[cfg(test)]
mod tests;
