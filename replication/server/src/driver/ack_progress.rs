//! How far the log is durable and committed. Each append watches this progress until its records
//! reach the requested acknowledgement level.

use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;

/// How far the log is durable and committed. An append is acknowledged only while the node still
/// leads the epoch in which it accepted the append.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AckProgress {
    /// The epoch that this node leads, if it does.
    pub(crate) led: Option<Epoch>,
    /// Records below this LSN are durable on this node.
    pub(crate) durable_lsn: Lsn,
    /// Records below this LSN are durable on a commit quorum.
    pub(crate) commit_lsn: Lsn,
    /// On a follower: the leader's `commit_lsn`. `None` until a leader has reported one.
    pub(crate) leader_commit_lsn: Option<Lsn>,
    /// Records below this LSN are committed, and durable on every replica that keeps up with the
    /// leader. The ack level `all` waits for it.
    pub(crate) all_lsn: Lsn,
    /// When the leader sent the newest heartbeat to which a commit quorum responded; see
    /// [`Node::confirmed_ms`].
    ///
    /// [`Node::confirmed_ms`]: cairnlog_protocol::node::Node::confirmed_ms
    pub(crate) confirmed_ms: Option<u64>,
    /// Whether appends at the levels `quorum` and `all` are acknowledged at level `local`, because
    /// too few followers keep up and the configuration allows it.
    pub(crate) degraded: bool,
    /// Whether this node is still the only voter although its operator has configured more nodes.
    /// Until they join, no record is considered to be on a quorum.
    pub(crate) awaits_members: bool,
    /// Whether this node has begun a new lineage, and is still its only voter although it has other
    /// replicas. It commits on its own disk, so it refuses appends at `quorum` and `all`.
    pub(crate) lacks_majority: bool,
    /// On the leader: for each voter that has reported its log, the LSN below which that voter
    /// stores all records. Includes this node.
    pub(crate) replicas: Arc<[(NodeId, Lsn)]>,
    /// Whether a record of this epoch is committed. Before that, the leader does not know which
    /// replicas have the records that earlier leaders committed.
    pub(crate) has_committed: bool,
}

impl AckProgress {
    /// Whether all records below `end` are committed, and the leader knows which replicas have
    /// them.
    pub(crate) fn is_on_quorum(&self, end: Lsn) -> bool {
        self.has_committed
            && !self.awaits_members
            && self.commit_lsn >= end
            && self.durable_lsn >= end
    }

    /// Whether `commit_lsn` is current enough for a linearizable read that was requested at
    /// `requested_ms`: no other node can have committed newer records by then. That holds if a
    /// quorum has acknowledged a heartbeat that was sent after the request, or if the leader still
    /// holds its lease.
    pub(crate) fn is_confirmed(&self, requested_ms: u64, now_ms: u64, lease_ms: u64) -> bool {
        let Some(confirmed_ms) = self.confirmed_ms else { return false };
        confirmed_ms >= requested_ms || now_ms < confirmed_ms + lease_ms
    }

    /// The replicas that store all records below `end`.
    pub(crate) fn having(&self, end: Lsn) -> Vec<NodeId> {
        self.replicas.iter().filter(|(_, lsn)| *lsn >= end).map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client repeats an append that an earlier leader committed. The followers have not reported
    /// their logs yet.
    #[test]
    fn earlier_commits_are_acked_after_a_commit_of_this_epoch() {
        let lsn = Lsn::new(7);
        let progress = |has_committed| AckProgress {
            durable_lsn: lsn,
            commit_lsn: lsn,
            has_committed,
            ..AckProgress::default()
        };
        assert!(!progress(false).is_on_quorum(lsn));
        assert!(progress(true).is_on_quorum(lsn) && !progress(true).is_on_quorum(Lsn::new(8)));
    }
}
