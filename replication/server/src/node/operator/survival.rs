//! Fills the part of a leader's status that says which failures the log would survive.
//! `crate::survival` calculates it. This file collects the inputs: the epoch store, the witness,
//! the connections of the peers, the acknowledgements and the backup.

use cairnlog_client::status::report::{Status, Survival};

use crate::driver::node_status::NodeStatus;
use crate::node::{Log, NodeContext};
use crate::survival::{Cluster, EpochStore, Records, Witness};

impl Log {
    /// Which failures the log survives now. `None` unless this node leads. `status` must already
    /// have its LSNs, `at_risk_records`, `backup` and `tiering`.
    pub(super) fn survival(&self, protocol: &NodeStatus, status: &Status) -> Option<Survival> {
        let voters = protocol.voters.as_ref()?;
        let witness = self.context.config.witness;
        let witness =
            witness.map(|node| Witness { node, is_connected: self.context.is_connected(node) });
        let acknowledged_lsn = status.commit_lsn.max(self.appends.unreplicated_ack_lsn());
        let records = Records {
            // The loss of a disk costs no cold record.
            first_lsn: status.local_lsn(),
            acknowledged_lsn: acknowledged_lsn.min(status.end_lsn),
            safe_lsn: status.end_lsn.saturating_sub(status.at_risk_records?),
            backup_lsn: status
                .backup
                .as_ref()
                .map_or(Some(0), |backup| self.backup.restorable_lsn(backup)),
        };
        let store = self.context.epoch_store(protocol);
        let cuts = self.context.peers.cuts();
        let cluster = Cluster { voters, store, witness, cuts: &cuts };
        let critical_zones = cluster.critical_zones(&self.context.peers.zones());
        // Records that a prune has dropped from the backup, but the log still has, would also be
        // lost with the cluster.
        let start_lsn = self.backup.start_lsn().min(records.backup_lsn.unwrap_or(0));
        let pruned = start_lsn.saturating_sub(records.first_lsn);
        // Only the backup has the cold records, so those that it cannot restore count as lost.
        let restorable_lsn = records.backup_lsn.unwrap_or(0).max(status.first_lsn);
        let lacking = pruned + records.first_lsn.saturating_sub(restorable_lsn);
        let survival = cluster.survival(records);
        let lost_with_cluster = survival.lost_with_cluster.map(|lost| lost.saturating_add(lacking));
        Some(Survival { critical_zones, lost_with_cluster, ..survival })
    }
}

impl NodeContext {
    /// The state of the epoch store, which decides whether a failover could happen now.
    fn epoch_store(&self, protocol: &NodeStatus) -> EpochStore {
        let latency_ms = match protocol.register_ms {
            Some(latency_ms) => latency_ms,
            None if protocol.register.failure.is_some() => return EpochStore::Failing,
            None => return EpochStore::Unavailable,
        };
        // Until the first commit, an election may also need the votes of earlier members. A new
        // member gets its vote in the store some seconds after it is a member of the log.
        if !protocol.has_committed || self.are_voters_changing() {
            return EpochStore::Unavailable;
        }
        let Some(store) = self.quorum_store() else {
            return EpochStore::External { latency_ms };
        };
        let Some(group) = store.group() else { return EpochStore::Unavailable };

        let voter_count = group.nodes.len();
        let mut connected = group.nodes;
        connected.retain(|node| *node == self.config.node || self.is_connected(*node));
        EpochStore::OnNodes {
            latency_ms,
            voter_count,
            connected,
            leader: group.leader,
            election_ms: group.election_ms,
        }
    }
}
