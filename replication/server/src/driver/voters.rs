//! What a leader knows about the voters that its log should have. `status_source` collects it, and
//! `crate::survival` derives from it which failures the log survives.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_protocol::node_id::NodeId;

/// The voters of a log, and the timeouts after which the others continue without one.
#[derive(Clone, Debug)]
pub(crate) struct Voters {
    pub(crate) leader: NodeId,
    /// All other nodes that vote, or should. Standbys and removed nodes are not listed.
    pub(crate) others: BTreeMap<NodeId, Voter>,
    /// The number of present members, from which the quorum follows.
    pub(crate) member_count: usize,
    /// How long the followers wait for a silent leader.
    pub(crate) election_timeout_ms: u64,
    /// If one of two replicas may continue alone: how long it waits for the other.
    pub(crate) alone_after_ms: Option<u64>,
}

/// A node that votes, or should.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voter {
    pub(crate) state: VoterState,
    /// The round trip of heartbeats, rounded down to whole heartbeat intervals.
    pub(crate) round_trip_ms: u64,
    /// For how long it has lacked a record or ignored heartbeats, on its present connection.
    pub(crate) late_ms: u64,
}

/// Whether a quorum could count on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterState {
    /// A quorum can count on it. It would reach the present end of the log in `drain_ms`.
    Counts {
        drain_ms: u64,
    },
    /// Its rate is unknown: it has stored nothing since it fell behind, or since it began to
    /// receive the log.
    Unmeasured,
    /// It has stored nothing for so long that the level `all` does not wait for it.
    OutOfService,
    /// Its disk has no space for another segment.
    Full,
    /// It is no member yet, or its directory is new or has lost records.
    Learner,
    /// It is connected, but does not respond to heartbeats.
    Silent,
    Disconnected,
}

/// For a leader that is the only member: the end of the most complete other replica, and how far
/// that is behind the leader.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SecondCopy {
    pub(crate) end_lsn: Lsn,
    pub(crate) behind_bytes: u64,
    pub(crate) behind_ms: u64,
}
