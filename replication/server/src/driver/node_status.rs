//! The state of the protocol on this node, as the event loop publishes it. `status_source` computes
//! it. `crate::node` bases its decisions on it, and copies a part into the status that operators
//! see.
//!
//! The register is the epoch store, which decides which node leads.

use std::collections::BTreeMap;
use std::time::Instant;

use cairnlog_client::status::report::FollowerStatus;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::anti_entropy::Mismatch;
use cairnlog_protocol::lineages::Conflict;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::view::RoleKind;

use super::voters::{SecondCopy, Voters};

/// After this many missed heartbeats, the leader counts as lost.
pub(crate) const MISSED_HEARTBEATS: u32 = 25;
/// A replica is *in sync* if it has all records that the leader had less than this long ago.
pub const IN_SYNC_MS: u64 = 1000;

/// The state of the register, according to the last requests to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegisterState {
    /// Why the register does not respond, if it does not.
    pub(crate) failure: Option<String>,
    /// The newest members according to the register, if they exclude this node. Otherwise empty.
    pub(crate) newest: Vec<NodeId>,
}

/// The status of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStatus {
    /// When the status was published. `None`: never.
    pub(crate) at: Option<Instant>,
    /// The role of the node.
    pub(crate) role: RoleKind,
    /// The current leader, if known.
    pub(crate) leader: Option<NodeId>,
    /// The highest epoch that this node has promised.
    pub(crate) epoch: Epoch,
    /// The node to which `epoch` is promised; 0 for none.
    pub(crate) promised_to: u64,
    /// How long the leader has been silent: the time since its last heartbeat, minus the planned
    /// pause between the heartbeats of an idle log. `None` before the first heartbeat.
    pub(crate) heard_ms: Option<u64>,
    /// Time since this node stopped leading. `None` on a leader, and if it has never led.
    pub(crate) led_ms: Option<u64>,
    /// The position of the log's end in bytes, from which the lags below are counted.
    pub(crate) end_bytes: u64,
    /// On the leader: its followers.
    pub(crate) followers: BTreeMap<NodeId, FollowerStatus>,
    /// On a leader: the lag of each connected node that is not a member, by its ID.
    pub(crate) learners_behind_bytes: BTreeMap<u64, u64>,
    /// For the same nodes: as [`FollowerStatus::catch_up_ms`].
    pub(crate) learners_catch_up_ms: BTreeMap<u64, Option<u64>>,
    /// For the same nodes: how long the oldest record that they lack has waited, at most since the
    /// present transfer of the log to them began.
    pub(crate) learners_behind_ms: BTreeMap<u64, u64>,
    /// On a leader: the voters that the log should have.
    pub(crate) voters: Option<Voters>,
    /// On a leader that is the only member, although it should not be: the best other replica.
    pub(crate) second_copy: Option<SecondCopy>,
    /// Whether acknowledged records may be on fewer nodes than requested, because too few followers
    /// keep up or this leader awaits voters.
    pub(crate) degraded: bool,
    /// Whether the node leads, and has committed a record of its epoch.
    pub(crate) has_committed: bool,
    /// Whether the node leads alone, without its partner in a cluster of two.
    pub(crate) is_alone: bool,
    /// See [`AckProgress::lacks_majority`](super::ack_progress::AckProgress::lacks_majority).
    pub(crate) lacks_majority: bool,
    /// The voters that the cluster should have.
    pub(crate) intended_voters: Vec<NodeId>,
    /// Those of `intended_voters` that have not joined yet.
    pub(crate) awaited: Vec<NodeId>,
    /// The connected nodes.
    pub(crate) connected: Vec<NodeId>,
    /// Connected nodes with another log or lineage.
    pub(crate) foreign: Vec<NodeId>,
    /// Whether the cluster has members.
    pub(crate) is_formed: bool,
    /// The members, whose number sets the size of quorums. Some may be in `awaited`.
    pub(crate) members: Vec<NodeId>,
    /// The members that cannot vote because their directory is new or has lost records. Only this
    /// node and connected peers are listed.
    pub(crate) lacking: Vec<NodeId>,
    /// The id of each voter's directory.
    pub(crate) directories: BTreeMap<NodeId, u128>,
    /// Sealed segments whose digests differ between replicas.
    pub(crate) mismatches: Vec<Mismatch>,
    /// Set after data loss: records below this LSN were durable in this directory, and some of them
    /// are lost.
    pub(crate) missing_lsn: Option<Lsn>,
    /// Set during the first catch-up after a start: the `commit_lsn` that a leader first reported
    /// to this process, until this log reaches it.
    pub(crate) lacks_lsn: Option<Lsn>,
    /// Why this node has stopped, if another lineage continues its log.
    pub(crate) conflict: Option<Conflict>,
    /// Why the log refused records. `None` as soon as a record becomes durable again, or there is
    /// free space.
    pub(crate) refused: Option<String>,
    /// The followers whose full disks make this leader refuse records.
    pub(crate) full_nodes: Vec<NodeId>,
    /// Whether this leader holds records that it cannot commit until `full_nodes` have space.
    pub(crate) is_ahead_of_capacity: bool,
    /// Whether too many followers are full for a successor to commit records without this node.
    pub(crate) are_followers_full: bool,
    /// Whether the disk has stopped responding to writes.
    pub(crate) is_disk_stalled: bool,
    /// The state of the register of epochs, which may explain why no node leads.
    pub(crate) register: RegisterState,
    /// Whether an operator chooses the leader.
    pub(crate) is_manual: bool,
    /// Why this node's last campaign failed. `None` if it has known a leader
    /// since.
    pub(crate) election_failure: Option<String>,
    /// The latency of the last request that marked an epoch as active in the register, in
    /// milliseconds. `None` if unknown.
    pub(crate) register_ms: Option<u64>,
}

impl NodeStatus {
    /// Why this leader refuses records, if the disks of its followers are the cause.
    pub(crate) fn quorum_refusal(&self) -> Option<String> {
        (!self.full_nodes.is_empty()).then(|| {
            let nodes = list_of(&self.full_nodes);
            format!("the disk is full: no quorum can store records without space on {nodes}")
        })
    }

    /// Why acknowledged records are on fewer nodes than requested, if they are.
    pub(crate) fn degraded_because(&self) -> Option<&'static str> {
        if !self.degraded {
            return None;
        }
        let reason = if self.lacks_majority {
            self.explain_lacking_majority()
        } else if self.is_alone {
            "the other node is unavailable: records are stored on this node only"
        } else if self.awaited.is_empty() {
            "too few followers are in sync: appends that request ack level `quorum` or `all` are \
             acknowledged after only the leader's fsync"
        } else if self.members.len() > 1 {
            "not all nodes are voters yet: records have fewer copies until the others are started, \
             and have replicated the log"
        } else if self.is_manual {
            "this node is the only voter, and manual coordination adds no others: appends are \
             acknowledged after only the leader's fsync. Restart all nodes with `coordination = \
             \"quorum\"`, and keep that setting until they are voters"
        } else {
            "this node is the only voter until a majority of the nodes in `peer` has the log: \
             appends that request ack level `quorum` or `all` are acknowledged after only the \
             leader's fsync"
        };
        Some(reason)
    }

    /// Why the first node of a new lineage refuses appends, and both ways to end that.
    pub(crate) fn explain_lacking_majority(&self) -> &'static str {
        if self.is_manual {
            "after a recovery, restore or rollback, appends at ack level `quorum` or `all` are \
             refused while this node is the only voter. Start the other node, and run `cairnlog \
             member add` for it. To continue alone, restart with only this node in `peer`"
        } else {
            "after a recovery, restore or rollback, appends at ack level `quorum` or `all` are \
             refused until a majority of the nodes in `peer` has the log. Start the other nodes. \
             To continue alone, restart with only this node in `peer`"
        }
    }

    /// The members that have joined, which operators see as the members.
    pub(crate) fn joined_members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|node| !self.awaited.contains(node))
    }
}

/// Formats nodes for a message: "node 2", or "nodes 2, 3".
pub(crate) fn list_of(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", numbers.join(", "))
}
