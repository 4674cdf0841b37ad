//! How far the log is durable and committed. Appends wait for this progress until they reach their
//! acknowledgement level.

use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;

use crate::protocol::node_id::NodeId;

/// How far the log is durable and committed. It acknowledges an append only while the node leads
/// the same epoch as when it appended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AckProgress {
    /// The epoch that this node leads, if it does.
    pub(crate) led: Option<Epoch>,
    /// Records below it are durable on this node.
    pub(crate) durable_lsn: Lsn,
    /// Records below it are durable on a commit quorum.
    pub(crate) commit_lsn: Lsn,
    /// On a follower: the leader's `commit_lsn`. `None` until the follower hears from a leader.
    pub(crate) told_lsn: Option<Lsn>,
    /// Records below it are committed, and durable on every replica in service.
    pub(crate) all_lsn: Lsn,
    /// When the leader sent the newest heartbeat that a commit quorum answered; see
    /// [`Node::confirmed_ms`].
    ///
    /// [`Node::confirmed_ms`]: crate::protocol::node::Node::confirmed_ms
    pub(crate) confirmed_ms: Option<u64>,
    /// Whether `quorum` and `all` are acknowledged at `local`, because too few followers keep up
    /// and the configuration allows it.
    pub(crate) degraded: bool,
    /// Whether this node alone counts although its operator configured others, so that no record is
    /// on a quorum.
    pub(crate) awaits_members: bool,
    /// On the leader: for each voting replica that has reported its log, the LSN below which it has
    /// all records. Includes this node.
    pub(crate) replicas: Arc<[(NodeId, Lsn)]>,
    /// Whether a record of this epoch is committed. Before that, the leader does not know which
    /// replicas have the records that earlier leaders committed.
    pub(crate) has_committed: bool,
}

impl AckProgress {
    /// Whether all records below an LSN are committed, and the leader knows which replicas have
    /// them.
    pub(crate) fn is_on_quorum(&self, end: Lsn) -> bool {
        self.has_committed
            && !self.awaits_members
            && self.commit_lsn >= end
            && self.durable_lsn >= end
    }

    /// Whether a quorum has confirmed this leader since `requested_ms`, or its lease still holds.
    /// Then no other node can have committed anything newer before that time.
    pub(crate) fn is_confirmed(&self, requested_ms: u64, now_ms: u64, lease_ms: u64) -> bool {
        self.confirmed_ms
            .is_some_and(|sent_ms| sent_ms >= requested_ms || now_ms < sent_ms + lease_ms)
    }

    /// The replicas that have all records below an LSN.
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
