//! Recovers a replica that has lost durable records, for example by disk damage.
//!
//! Until it has the records again, the replica makes promises, so that older leaders stay fenced.
//! But it does not campaign, and its votes and acknowledgements do not count. Its summary reports
//! the loss to the other nodes.
//!
//! A leader has every record that was committed before its epoch. If this replica acknowledged
//! records in the leader's own epoch, the leader remembers how many. So this replica has recovered
//! when its log reaches two positions: the end that the leader's log had when it connected, and the
//! last acknowledgement that the leader remembers. Records beyond these were never committed.
//!
//! Invariants
//!
//! - LOSS-1. A replica with data loss does not count. Tests: `data_loss_*`. `Node::begin` asserts
//!   that such a replica starts no epoch.
//! - LOSS-2. The replica counts again only when it has, on disk, all committed records that it
//!   acknowledged. Tests: `data_loss_ends_with_all_acknowledged_records`, and
//!   `no_promise_is_broken` in `tests/cluster.rs`.

use cairnlog_engine::replica::Missing;

use super::action::{Action, Operation};
use super::divergence::Summary;
use super::node::{Node, Role};
use super::quorum::position;

/// The records that a replica has lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataLoss {
    missing: Missing,
    /// Whether the end of the data loss is being written to disk.
    is_ending: bool,
}

impl DataLoss {
    pub(super) fn of(mine: &Summary) -> Option<DataLoss> {
        mine.missing.map(|missing| DataLoss { missing, is_ending: false })
    }
}

impl Node {
    /// What this replica has lost, until it has recovered.
    #[must_use]
    pub fn missing(&self) -> Option<Missing> {
        self.data_loss.map(|data_loss| data_loss.missing)
    }

    /// Ends the data loss if the replica has recovered.
    pub(super) fn check_resync(&mut self) {
        let Some(DataLoss { missing, is_ending: false }) = self.data_loss else { return };
        if self.has_recovered() {
            self.data_loss = Some(DataLoss { missing, is_ending: true });
            self.act(Action::Run(Operation::Refilled));
        }
    }

    fn has_recovered(&self) -> bool {
        let promised = self.promised();
        let Role::Follower { leader: Some(leader) } = self.role else { return false };
        let Some(theirs) = self.summary_of(leader).filter(|_| self.promising.is_none()) else {
            return false;
        };
        let leads = theirs.promised == promised && theirs.end.epoch == promised.epoch;
        let is_of_leader = self.durable.epoch == promised.epoch;
        let follows = promised.leader.node == leader.get() && is_of_leader;
        let own = theirs.shown.get(&self.settings.node);
        let acked = own.filter(|shown| shown.acked_epoch == promised.epoch);
        let acked = acked.map_or((0, 0), |shown| shown.acked);
        let has_all = position(&self.durable) >= position(&theirs.end).max(acked);
        leads && follows && has_all
    }

    /// Result of [`Operation::Refilled`]. `mine` reports no data loss any more.
    pub fn handle_refilled(&mut self, mine: &Summary) {
        self.data_loss = None;
        self.broadcast_summary(mine, false);
    }
}

#[cfg(test)]
mod tests;
