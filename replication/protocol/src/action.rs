//! What a node requests from its driver, and the events that it reports.
//!
//! The driver is the event loop that connects the node to disk and network. It carries out actions
//! in order, and reports their results to the node.
//!
//! A promise is a replica's stored vote for the leader of an epoch. A flow is the transfer of one
//! node's log to a peer. A gap is a range of batches that compaction has removed, and the horizon
//! is the LSN of the checkpoint that covers them (see `gaps`). A lineage is one history of a log. A
//! fork file saves records that are truncated.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LogPosition, LogStart, Promise};

use super::lineages::{Conflict, Lineages};
use super::message::Message;
use super::node_id::NodeId;
use super::rollback_detection::ClusterState;
use super::segment_offset::SegmentOffset;

/// A task for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all of them are messages")]
pub enum Action {
    /// Sends a message.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Changes the log. Operations run in the order of their actions.
    Run(Operation),
    /// Reads the log, or stores the cluster state or the lineages.
    LookUp(Lookup),
    /// Makes the log reject clients' appends from now on.
    StopLeading,
    /// Publishes a new `commit_lsn`.
    Commit(Lsn),
    /// Reports an event.
    Notice(Notice),
}

/// An operation on the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Makes a promise durable, together with all records that were appended before the promise.
    /// Result: [`Node::handle_promised`](super::node::Node::handle_promised).
    Promise(Promise),
    /// Truncates the log at a position. Result:
    /// [`Node::handle_truncated`](super::node::Node::handle_truncated).
    Truncate {
        /// Number of the operation, returned with its result.
        number: u64,
        /// The new end of the log.
        at: LogPosition,
    },
    /// Appends a part of another replica's log: whole segment headers and batches.
    /// [`Node::handle_durable`](super::node::Node::handle_durable) reports when it is durable.
    Append(Vec<u8>),
    /// Writes a chunk of another replica's checkpoint. The last chunk makes the checkpoint durable.
    /// Result: [`Node::handle_chunk_written`](super::node::Node::handle_chunk_written).
    WriteChunk(SnapshotChunk),
    /// Removes the chunks of an unfinished checkpoint. The node needs no result.
    DiscardCheckpoint,
    /// Installs the received checkpoint and starts the log at another position. Records that the
    /// other log may lack go to a fork file. Result:
    /// [`Node::handle_truncated`](super::node::Node::handle_truncated).
    InstallSnapshot {
        /// Number of the operation, returned with its result.
        number: u64,
        /// Where the log starts.
        beginning: LogStart,
        /// Where both logs diverge. If that is unknown (`None`), all records above `commit_lsn` go
        /// to the fork file.
        kept: Option<SegmentOffset>,
        /// The LSN of the checkpoint.
        state_lsn: Lsn,
    },
    /// Installs the received checkpoint, if there is one, and then reports this log's horizon.
    /// Unlike `InstallSnapshot`, it keeps the log's records. Result:
    /// [`Node::handle_own_horizon`](super::node::Node::handle_own_horizon).
    Horizon {
        /// Number of the operation, returned with its result.
        number: u64,
        /// The LSN of the checkpoint to install; `None` to change nothing.
        received_lsn: Option<Lsn>,
    },
    /// Starts the epoch that was promised to this replica. Result:
    /// [`Node::handle_began`](super::node::Node::handle_began) or
    /// [`Node::handle_not_begun`](super::node::Node::handle_not_begun).
    Begin(Promise),
    /// Clears the data-loss flag on disk, because the replica has fetched the lost records
    /// again. Result: [`Node::handle_refilled`](super::node::Node::handle_refilled).
    Refilled,
}

/// Whether the log carried out an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation is complete.
    Completed,
    /// The log refused the operation, and remains usable.
    Refused,
}

/// A chunk of another replica's checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// Number of the operation, returned with its result.
    pub number: u64,
    /// The LSN of the checkpoint.
    pub state_lsn: Lsn,
    /// Offset of the chunk in the checkpoint. Offset 0 starts a new checkpoint and discards an
    /// unfinished one.
    pub offset: u64,
    /// The content.
    pub bytes: Vec<u8>,
    /// Whether this is the last chunk.
    pub is_last: bool,
}

/// Disk work that does not change the log's records, and need not wait for an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Looks up the log position at a segment and offset, if a batch ends there. Result:
    /// [`Node::handle_position`](super::node::Node::handle_position), or
    /// [`Node::handle_gap_found`](super::node::Node::handle_gap_found) inside a gap. If the peer
    /// is far behind a tiered log, the result may be that of [`Lookup::Checkpoint`] instead.
    Position {
        /// The replica that needs the log from there.
        peer: NodeId,
        /// Number of the lookup, returned with its result.
        number: u64,
        /// Where the peer's log diverges from this one.
        at: SegmentOffset,
    },
    /// Looks up this log's position at `at` for a peer that cannot, because `at` lies in a gap of
    /// the peer's log. Result:
    /// [`Node::handle_own_position`](super::node::Node::handle_own_position).
    PositionForSender {
        /// The replica that is about to send its log.
        peer: NodeId,
        /// Number of the peer's request.
        number: u64,
        /// Where both logs diverge.
        at: SegmentOffset,
    },
    /// Checks the position that a peer has reported for an offset in a gap of this log. Result:
    /// [`Node::handle_position`](super::node::Node::handle_position).
    InGap {
        /// The replica that needs the log from there.
        peer: NodeId,
        /// Number of the [`Lookup::Position`] that found the gap.
        number: u64,
        /// Where both logs diverge.
        at: SegmentOffset,
        /// What the peer has reported.
        position: LogPosition,
    },
    /// Opens a checkpoint at or after the horizon of compaction. Result:
    /// [`Node::handle_horizon_checkpoint`](super::node::Node::handle_horizon_checkpoint).
    HorizonCheckpoint {
        /// The replica that needs the checkpoint.
        peer: NodeId,
        /// Number of the flow. [`Lookup::Chunk`] refers to the checkpoint by this number.
        flow: u64,
    },
    /// Reads the log and sends it as [`Message::Batches`]. Result:
    /// [`Node::handle_sent`](super::node::Node::handle_sent).
    Read(ReadRequest),
    /// Looks up where this log starts, and its newest checkpoint. Result:
    /// [`Node::handle_checkpoint_found`](super::node::Node::handle_checkpoint_found).
    Checkpoint {
        /// The replica that needs the checkpoint.
        peer: NodeId,
        /// Number of the lookup, returned with its result. [`Lookup::Chunk`] refers to the
        /// checkpoint by this number.
        number: u64,
    },
    /// Reads a chunk of the checkpoint that was found. Result:
    /// [`Node::handle_chunk_read`](super::node::Node::handle_chunk_read).
    Chunk {
        /// The receiver.
        peer: NodeId,
        /// The number under which the checkpoint was found.
        flow: u64,
        /// Offset of the chunk in the checkpoint.
        offset: u64,
    },
    /// Stores the members and their history. Result:
    /// [`Node::handle_state_saved`](super::node::Node::handle_state_saved).
    SaveState(ClusterState),
    /// Stores what is known of the log's lineages. It has no result: if the disk refuses the
    /// write, peers send the lineages again after a restart.
    SaveLineages(Lineages),
}

/// A part of the log that a peer needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    /// The receiver.
    pub peer: NodeId,
    /// Number of the flow.
    pub flow: u64,
    /// Where to read.
    pub from: LogPosition,
    /// Maximum number of bytes to read. A single batch may exceed it.
    pub bytes_max: u64,
    /// The `commit_lsn` to send with the bytes.
    pub commit_lsn: Lsn,
}

/// An event that may be of interest to operators or callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// This node started to lead the epoch.
    Leads(Epoch),
    /// This node stopped leading the epoch.
    StoppedLeading(Epoch),
    /// This node follows another leader.
    Follows(NodeId, Epoch),
    /// This node campaigned for the epoch and failed.
    DidNotLead(Epoch, Reason),
    /// A peer needs records that this log has trimmed, and there is no checkpoint to install yet.
    TooFarBehind(NodeId),
    /// A peer's data directory was restored from an older copy, so the peer is no longer a voter.
    RolledBack(NodeId),
    /// A peer violated the protocol.
    Misbehaves(NodeId),
    /// A peer has another log, or another lineage.
    ForeignLog(NodeId),
    /// Another lineage continues this log, so the node has stopped. `None` reports that the
    /// conflict is resolved.
    Lineage(Option<Conflict>),
}

/// Why a candidate did not become leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The candidate got too few votes in time.
    TooFewPromises,
    /// A voter has promised this epoch to another node, or a later epoch.
    Fenced(Promise),
    /// The candidate had enough votes, but could not fetch the records that it lacked, or did not
    /// start the epoch in time.
    NotFetched,
    /// This voter has newer records, and the candidate cannot find where both logs diverge.
    TooFarBehind(NodeId),
    /// The log did not start the epoch: it is full, or has a later promise.
    NotBegun,
    /// This replica is not a member, or its directory has lost data.
    NoMember,
    /// A voter knows a newer set of members than the epoch store (the register) did when it granted
    /// the epoch.
    OldMembers,
    /// Another lineage continues this log.
    Lineage,
}

/// A slice of the log that was sent: whole segment headers and batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentPiece {
    /// The position after the slice.
    pub end: LogPosition,
    /// The length of the slice.
    pub bytes: u64,
}
