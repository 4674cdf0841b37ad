//! Messages between nodes, with their type numbers and fields on the wire. Where Raft has an
//! equivalent, the description starts with Raft's name. `wire::frame` puts them into frames.
//!
//! "Durable before" lists what must be on the sender's disk before the message may be sent.
//!
//! A summary describes a replica: its ids, its promise (stored vote), and its log's epochs and end.
//! A flow is one transfer of the log to one peer. The register is the store that grants epochs.

use std::collections::BTreeSet;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LogPosition, Promise, SealedDigest};

use super::anti_entropy::checkpoint::{CheckpointPart, CheckpointRequest};
use super::anti_entropy::{DIGESTS_MAX, PART_BYTES_MAX};
use super::divergence::Summary;
use super::gaps::GapMessage;
use super::lease::LeaderLease;
use super::lineages::Lineages;
use super::members::MEMBERS_MAX;
use super::node_id::NodeId;
use super::room::RoomReport;
use super::segment_offset::SegmentOffset;
use super::snapshot_install::Offer;
use crate::layout::{CheckedRest, Rest, Text, UpTo, layout};

/// Longest address of a node in a message, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 256;
/// Maximum number of idempotent appends that one producer may have in flight. The leader remembers
/// the LSNs of this many appends.
pub const APPENDS_IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of facts in [`Message::About`].
pub const FACTS_MAX: usize = 64;
/// The encoding of a name and its value.
type Fact = (Text<256>, Text<256>);

layout! {
    /// A message from one node to another.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Message: u32 {
        /// The sender's summary. Each side of a new connection sends it right after
        /// [`Message::Here`].
        ///
        /// Durable before: the log and the promise of the summary.
        1 => Hello {
            /// Whether the receiver must respond with its own summary.
            wants_summary: bool,
            /// The state of the sender's replica.
            summary: Summary,
        },
        /// The sender's log id and its address for clients. Each side of a new connection sends it
        /// before [`Message::Hello`]. The connection layer handles it, not the node.
        28 => Here {
            /// 0 if the sender has no log yet.
            log_id: u128,
            /// `host:port`; empty if the node was not given its own address.
            address: String as Text<ADDRESS_BYTES_MAX>,
        },
        /// Metadata about the sender, as name-value pairs. It is sent before [`Message::Here`], and
        /// only between nodes that support this message. Unknown names are ignored. The connection
        /// layer handles it, not the node.
        31 => About(Vec<(String, String)> as UpTo<FACTS_MAX, Fact>),
        /// The sender's wall clock. The connection layer handles it, not the node.
        32 => Clock {
            /// Milliseconds since the Unix epoch.
            time_ms: u64,
        },
        /// Bootstrap: the sender has no log yet. A node that has a log responds with
        /// [`Message::Hello`].
        13 => Empty {
            /// The nodes of the new cluster, as the operator configured them.
            configured: BTreeSet<NodeId> as UpTo<MEMBERS_MAX>,
        },
        /// Bootstrap: the sender founds (creates) the cluster. The receiver, which has no log yet,
        /// creates a log with these ids.
        14 => Found {
            /// The id of the log.
            log_id: u128,
            /// The id of the log's lineage.
            lineage_id: u128,
        },
        /// RequestVote: the receiver should promise this epoch to the sender, and send its summary.
        ///
        /// Durable before: the candidate's own promise.
        2 => RequestVote(Promise),
        /// The response to [`Message::RequestVote`]. If `promised` is the requested promise,
        /// this is a vote.
        ///
        /// Durable before: the promise, and all records of the summary.
        3 => Vote {
            /// The sender's highest promise: the requested promise if the vote is granted,
            /// otherwise the conflicting promise.
            promised: Promise,
            /// The last leader from which the sender received a heartbeat, and for how many more
            /// milliseconds it may hold a lease.
            leader_lease: Option<LeaderLease> as Lease,
            /// The state of the sender's log, which accepts no more batches of earlier epochs.
            summary: Summary,
        },
        /// A candidate requests the records that it lacks, up to the end of the log that the
        /// receiver reported in its vote.
        4 => Fetch {
            /// The promise that the receiver gave to this candidate.
            promised: Promise,
            /// Where both logs diverge.
            from: SegmentOffset,
        },
        /// AppendEntries, first probe: batches follow from this position. The receiver truncates
        /// its log at the position.
        ///
        /// Durable before: everything before the position.
        5 => StartFlow {
            /// Number of the flow. It identifies stale messages from an older flow.
            flow: u64,
            /// The epoch in which the flow is sent, and its leader.
            promised: Promise,
            /// Where the flow starts.
            at: LogPosition,
        },
        /// InstallSnapshot: the sender has trimmed the records that the receiver needs next. The
        /// receiver starts its log where the sender's log starts, with the sender's checkpoint.
        /// Batches follow from there.
        ///
        /// Durable before: everything before that position. All of it is committed, and so is the
        /// content of the checkpoint.
        17 => InstallSnapshot {
            /// Number of the flow.
            flow: u64,
            /// The epoch in which the flow is sent, and its leader.
            promised: Promise,
            /// Where the log starts, and the checkpoint.
            offer: Offer,
        },
        /// Requests the next chunk of the snapshot (checkpoint).
        ///
        /// Written before: everything before the offset.
        18 => RequestChunk {
            /// Number of the flow.
            flow: u64,
            /// Offset of the chunk in the checkpoint.
            offset: u64,
        },
        /// A chunk of the snapshot (checkpoint). It has a checksum on the wire.
        19 => Chunk {
            /// Number of the flow.
            flow: u64,
            /// Offset of the chunk in the checkpoint.
            offset: u64,
            /// The content.
            bytes: Vec<u8> as CheckedRest,
        },
        /// A step in sending a compacted part of the log.
        35 => Gap(GapMessage),
        /// The flow can start: the sender's log ends where the flow starts.
        ///
        /// Durable before: the promise that came with the flow, the truncation or the installed
        /// checkpoint, and everything before the position.
        6 => Ready {
            /// Number of the flow.
            flow: u64,
        },
        /// The flow cannot start or continue. The sender's log does not contain its position,
        /// must not be truncated there, or did not accept the data.
        7 => Unready {
            /// Number of the flow.
            flow: u64,
        },
        /// AppendEntries: a part of the log, byte for byte.
        8 => Batches {
            /// Number of the flow.
            flow: u64,
            /// The position before these bytes.
            after: SegmentOffset,
            /// The position after these bytes.
            end: LogPosition,
            /// The sender's `commit_lsn`.
            commit_lsn: Lsn,
            /// Whole segment headers and batches.
            bytes: Vec<u8> as Rest<{ usize::MAX }>,
        },
        /// The response to [`Message::Batches`]: how much of the flow is durable.
        ///
        /// Durable before: everything before the position.
        9 => Ack {
            /// Number of the flow.
            flow: u64,
            /// The `end` of the last `Batches` message whose bytes are durable.
            durable: LogPosition,
        },
        /// The heartbeat of a leader.
        10 => Heartbeat {
            /// The leader's epoch.
            promised: Promise,
            /// The leader's `commit_lsn`.
            commit_lsn: Lsn,
            /// Number of the heartbeat in this epoch.
            sequence: u64,
            /// The position up to which each member has acknowledged the log. The receivers
            /// remember these positions, see [`rollback_detection`](super::rollback_detection).
            acked: Vec<(NodeId, SegmentOffset)> as UpTo<MEMBERS_MAX>,
        },
        /// The heartbeat response.
        ///
        /// Durable before: the promise to this leader.
        11 => Heard {
            /// Epoch of the heartbeat.
            epoch: Epoch,
            /// Number of the heartbeat.
            sequence: u64,
        },
        /// The log is idle, so the leader offers to skip the heartbeats that would follow this one
        /// for a while. It is sent only to nodes that support this message.
        33 => Pause {
            /// Epoch of the heartbeat.
            epoch: Epoch,
            /// Number of the heartbeat.
            sequence: u64,
        },
        /// The response to [`Message::Pause`]: the sender waits longer for the next heartbeat.
        34 => Paused {
            /// Epoch of the heartbeat.
            epoch: Epoch,
            /// Number of the heartbeat.
            sequence: u64,
        },
        /// Requests the receiver's summary again, because its last summary suggested that it has
        /// lost data. That summary may merely have been stale, overtaken by newer reports from
        /// other nodes. Also sent after a failed repair, to learn where the receiver's log starts.
        15 => Question {
            /// Number of the request.
            number: u64,
        },
        /// The response to [`Message::Question`]: the summary at that time.
        ///
        /// Durable before: the log and the promise of the summary.
        16 => Answer {
            /// Number of the request.
            number: u64,
            /// The state of the sender's replica.
            summary: Summary,
        },
        /// Anti-entropy: requests digests of sealed segments. The node ignores this message and the
        /// next three, because [`AntiEntropy`](super::anti_entropy::AntiEntropy) handles them.
        20 => AskDigests {
            /// The first segment.
            from: u64,
        },
        /// Anti-entropy: digests of sealed segments whose records are all committed on the sender.
        21 => Digests {
            /// The first segment that was requested.
            from: u64,
            /// The known digests in the order of their segments. If there are too many, only the
            /// first ones.
            digests: Vec<SealedDigest> as UpTo<DIGESTS_MAX>,
        },
        /// Anti-entropy: requests a part of a sealed segment that is damaged on the sender.
        22 => AskRange {
            /// Number of the request. 0 requests no data, but that the leader seals the segment.
            number: u64,
            /// Where the part starts. Offset 0 is before the segment header.
            at: LogPosition,
            /// Where the part ends: an offset in the same segment.
            to: u64,
            /// The number of leading bytes of the range that the sender has already received.
            skip: u64,
        },
        /// Anti-entropy: the response to [`Message::AskRange`], or a part of it.
        ///
        /// Durable before: all of its content.
        23 => Range {
            /// Number of the request.
            number: u64,
            /// Length of the whole response. 0 if the sender's log does not contain the position,
            /// or cannot be read there.
            total: u64,
            /// The bytes after those that the receiver already has.
            bytes: Vec<u8> as Rest<PART_BYTES_MAX>,
        },
        /// PreVote: checks whether the receiver's election timeout has expired too.
        /// [`Failover`](super::failover::Failover) handles this message and its response.
        24 => PreVote {
            /// Number of the request.
            number: u64,
        },
        /// The PreVote response.
        25 => PreVoteAnswer {
            /// Number of the request.
            number: u64,
            /// Whether the sender's election timeout has expired, or will expire within one
            /// heartbeat interval. Always false unless the sender is a voting follower.
            misses: bool,
            /// The durable end of the sender's log. A node with more records campaigns first.
            end: LogPosition,
        },
        /// What the sender knows of the log's lineages, if there are several. Also sent between
        /// nodes of different lineages.
        30 => Lineages {
            /// The lineage of the sender.
            lineage_id: u128,
            /// The lineages that the sender knows.
            lineages: Lineages,
        },
        /// TimeoutNow: the leader is ready to hand over, and the receiver should campaign at once.
        /// If a follower sends it to its leader, it asks for a handover to that follower; a leader
        /// before 0.1.6 ignores this. [`Failover`](super::failover::Failover) handles it.
        29 => HandOver,
        /// A request between the nodes that host the register. `coordination::quorum` handles it
        /// and its response.
        26 => ControlRequest {
            /// Number of the request.
            number: u64,
            /// The request, as `coordination::quorum` encodes it.
            bytes: Vec<u8> as Rest<{ usize::MAX }>,
        },
        /// The response to [`Message::ControlRequest`].
        27 => ControlResponse {
            /// Number of the request.
            number: u64,
            /// The response, as `coordination::quorum` encodes it.
            bytes: Vec<u8> as Rest<{ usize::MAX }>,
        },
        /// A response with a higher term: the sender has promised a later epoch, or this epoch to
        /// another leader.
        ///
        /// Durable before: the promise.
        12 => Fenced(Promise),
        /// Anti-entropy: requests a part of a checkpoint, which the compacted log of the sender
        /// needs and cannot rebuild.
        36 => AskCheckpoint(CheckpointRequest),
        /// Anti-entropy: the response to [`Message::AskCheckpoint`].
        ///
        /// Durable before: the checkpoint. Its content is committed.
        37 => Checkpoint(CheckpointPart),
        /// How far the sender can store the log. It is sent before [`Message::Hello`], and after
        /// each change. The event loop handles it, not the node.
        41 => RoomReport(RoomReport),
    }
}

impl Message {
    /// The promise that the message carries, if any. The receiver may learn of a later epoch from
    /// it.
    pub(super) fn promise_of_sender(&self) -> Option<Promise> {
        match self {
            Message::Hello { summary, .. } => Some(summary.promised),
            Message::RequestVote(promised)
            | Message::Vote { promised, .. }
            | Message::StartFlow { promised, .. }
            | Message::InstallSnapshot { promised, .. }
            | Message::Heartbeat { promised, .. }
            | Message::Fenced(promised) => Some(*promised),
            _ => None,
        }
    }

    /// Whether the message only shows that a node is alive. It is sent as a datagram, because it
    /// must not wait for other data, and the next one replaces it if it is lost.
    pub fn is_datagram(&self) -> bool {
        use Message::{Heard, Heartbeat, Pause, Paused};
        matches!(self, Heartbeat { .. } | Heard { .. } | Pause { .. } | Paused { .. })
    }

    /// Whether [`Failover`](super::failover::Failover) handles this message.
    pub fn is_for_failover(&self) -> bool {
        matches!(self, Message::PreVote { .. } | Message::PreVoteAnswer { .. } | Message::HandOver)
    }

    /// Whether `coordination::quorum` handles this message.
    pub fn is_for_register(&self) -> bool {
        matches!(self, Message::ControlRequest { .. } | Message::ControlResponse { .. })
    }

    /// Whether [`AntiEntropy`](super::anti_entropy::AntiEntropy) handles this message.
    pub fn is_for_anti_entropy(&self) -> bool {
        use Message::{AskCheckpoint, AskDigests, AskRange, Checkpoint, Digests, Range};
        matches!(self, AskDigests { .. } | Digests { .. } | AskRange { .. } | Range { .. })
            || matches!(self, AskCheckpoint(_) | Checkpoint(_))
    }
}

/// The encoding of a lease in a vote: the leader (0 if it is unknown), then the remaining time.
/// Both are 0 if no lease is left.
struct Lease;

layout! {
    impl Layout<Option<LeaderLease>> for Lease as (u64, u64) {
        |lease| match lease {
            Some(lease) => (lease.leader.map_or(0, NodeId::get), lease.lease_ms),
            None => (0, 0),
        },
        |encoded| match encoded {
            (0, 0) => Ok(None),
            (_, 0) => Err(Malformed::Field),
            (leader, lease_ms) => Ok(Some(LeaderLease { leader: NodeId::new(leader), lease_ms })),
        }
    }
}
