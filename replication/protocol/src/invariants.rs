//! Assertions that several handlers share. A broken invariant stops the node before the action
//! reaches the disk or a peer.
//!
//! Each assertion in `protocol` can fail only through a bug in this node, regardless of which
//! messages arrive and in what order. Input that violates the protocol is ignored or reported, and
//! never asserted on.
//!
//! A promise is a node's stored vote for the leader of an epoch; it is settled while no later one
//! is being written. A flow is the transfer of one node's log to a peer.

use super::message::Message;
use super::node::Node;
use super::node_id::NodeId;

impl Node {
    /// Asserts what must hold before a message leaves the node.
    pub(super) fn assert_may_send(&self, to: NodeId, message: &Message) {
        match message {
            // A node votes with its durable promise, even while it writes a later one.
            Message::Vote { promised, .. } | Message::StartFlow { promised, .. } => {
                assert_eq!(*promised, self.durable_promise(), "NODE-1: a sent promise is durable");
            }
            // Candidates and leaders end their role when they start to write a later promise.
            Message::RequestVote(promised)
            | Message::Heartbeat { promised, .. }
            | Message::Fenced(promised) => {
                assert_eq!(
                    Some(*promised),
                    self.settled_promise(),
                    "NODE-1: a sent promise is durable, and the newest one"
                );
            }
            Message::Heard { epoch, .. } => {
                assert!(
                    self.settled_promise().is_some_and(|promised| {
                        promised.epoch == *epoch && promised.leader.node == to.get()
                    }),
                    "LEASE-1: only the leader with the durable promise gets a lease"
                );
            }
            Message::Ready { flow } | Message::Ack { flow, .. } => {
                let inbound = self.inbound.as_ref().expect("INBOUND-2: a flow is being received");
                assert!(inbound.is_flow(to, *flow), "INBOUND-2: the flow is the current one");
                assert!(inbound.is_receiving(), "SNAPSHOT-2: the log ends within the flow");
                // A new promise ends the flow.
                assert_eq!(
                    inbound.promised(),
                    self.promised(),
                    "NODE-1: nothing of an earlier epoch is acknowledged"
                );
            }
            _ => {}
        }
    }

    /// Asserts what must hold while the node campaigns or starts to lead. Neither condition can
    /// arise unnoticed during a campaign: data loss is detected only at startup, and a conflict
    /// between lineages aborts the campaign at once.
    pub(super) fn assert_may_lead(&self) {
        assert!(self.data_loss.is_none(), "LOSS-1: a replica with data loss does not lead");
        assert!(self.lineage_conflict().is_none(), "LINEAGE-1: a stopped lineage has no leader");
    }
}
