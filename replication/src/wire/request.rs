//! The client protocol: requests and responses, with their wire tags and fields. `request_codec`
//! encodes them as frames.
//!
//! In `layout!`, the number before a variant is its tag on the wire, and `as` selects the encoding
//! of a field. An *epoch* is like a Raft term. A *lineage* is one history of the log; a restore or
//! a forced recovery starts a new one.
//!
//! A client and a node share *lanes*: bidirectional QUIC streams that carry frames. The first
//! request on a lane determines what the lane is used for. A lane for appending carries any number
//! of appends, and their responses come in order. Every other request has a lane of its own.
//!
//! | request | responses |
//! | --- | --- |
//! | [`Request::Append`] | one [`Response::Appended`] |
//! | [`Request::AppendToStreams`] | one [`Response::AppendedToStreams`] |
//! | [`Request::Read`] | any number of [`Response::Records`], then [`Response::End`] |
//! | a read of a stream | one [`Response::Json`], then as for [`Request::Read`] |
//! | [`Request::WatchLeader`] | one [`Response::Leader`] for each change of the leader |
//! | [`Request::NextSequence`] | one [`Response::NextSequence`] |
//! | [`Request::Lineages`] | one [`Response::Lineages`] |
//! | [`Request::Copy`] | one [`Response::Copied`] |
//! | all others | one [`Response::Json`] |
//!
//! If a request fails, its last response is [`Response::Failed`] or [`Response::StreamRefused`].
//!
//! Bounds: [`RECORDS_MAX`], [`ADDRESS_BYTES_MAX`], [`TEXT_BYTES_MAX`].

use bytes::Bytes;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::StreamPlace;
use cairnlog_engine::{Lsn, LsnRange};

use super::frame::FRAME_BYTES_MAX;
use super::streams::StreamPart;
use crate::layout::{Checked, Text, UpTo, layout};
use crate::protocol::lineages::Lineages;
use crate::protocol::members::MembershipChange;
use crate::protocol::node_id::NodeId;
#[cfg(doc)]
use crate::wire::streams::{StreamRefusal, StreamRequest};

pub use crate::protocol::message::ADDRESS_BYTES_MAX;

/// Maximum number of records in a request or response.
pub const RECORDS_MAX: usize = 65_536;
/// Maximum number of idempotent appends that one producer may have in flight. The leader remembers
/// the LSNs of this many appends.
pub const APPENDS_IN_FLIGHT_MAX: usize = 1024;
/// Longest text in a response, in bytes.
pub const TEXT_BYTES_MAX: usize = 4096;
/// The longest JSON string: a frame, less 4 bytes each for the message kind and the string's
/// length.
pub(crate) const JSON_BYTES_MAX: usize = FRAME_BYTES_MAX - 8;

layout! {
    /// How durable a record must be before its append is acknowledged. Each level includes the
    /// ones before it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Ack: u8 {
        /// In the leader's memory. Survives no failure.
        0 => Buffered,
        /// Durable on the leader. Survives a crash of the leader if it returns before another node
        /// takes over.
        1 => Local,
        /// Durable on a majority of the replicas. Survives the loss of the others.
        2 => Quorum,
        /// Durable on every replica in service, and on at least a majority.
        3 => All,
    }

    /// The position of a producer. Its records have sequence numbers, so that a retried append
    /// stores nothing twice.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Sequence {
        /// The id of the producer.
        pub producer_id: u128,
        /// The number of its first record in this request. Numbers start at 0 and have no gaps.
        pub first: u64,
    }

    /// Which records a reader sees.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Visibility: u8 {
        /// Committed records, which are never rolled back.
        0 => Committed,
        /// All committed records: every record whose append was acknowledged at `quorum` before
        /// this read began. Only the leader can serve the read.
        2 => Linearizable,
        /// Records that are durable on the node that serves the read. They may be truncated if
        /// another node takes over.
        1 => Durable,
    }

    /// A part of a log, for a backup.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum CopyPart: u8 {
        /// The identity of the log and what it contains, as JSON.
        0 => State,
        /// The batches after a position.
        1 => Pieces(LogPosition),
        /// The newest checkpoint: LSN and time (8 bytes each), then its content.
        2 => Checkpoint,
        /// Up to 1 MiB of the bytes of [`CopyPart::Checkpoint`].
        3 => CheckpointPart {
            /// The checkpoint whose copy has begun. In the first request, 0 for the newest
            /// checkpoint, or 1 for that at the horizon of compaction.
            lsn: Lsn,
            /// The offset of the first byte.
            from: u64,
        },
    }

    /// A request of a client.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Request: u32 {
        /// Appends records atomically.
        33 => Append {
            /// When to respond.
            ack: Ack,
            /// Append only if the first record gets this LSN.
            expected_lsn: Option<Lsn>,
            /// The producer, if the append may be retried.
            sequence: Option<Sequence>,
            /// The records.
            records: Vec<Vec<u8>> as UpTo<RECORDS_MAX, Checked>,
        },
        /// Reads records.
        34 => Read {
            /// The first LSN; `None` for the oldest record kept.
            from: Option<Lsn>,
            /// The LSN to stop before.
            to: Option<Lsn>,
            /// Maximum number of records to send.
            count: Option<u64>,
            /// Wait until this node has all records before this LSN, to read one's own writes from
            /// another node.
            min_lsn: Option<Lsn>,
            /// Which records to send.
            visibility: Visibility,
            /// Wait for new records at the end.
            follows: bool,
        },
        /// Asks for the next sequence number of a producer.
        37 => NextSequence {
            /// The producer.
            producer_id: u128,
            /// Respond after all its appended records have reached this level.
            ack: Ack,
        },
        /// Reports the leader, and every change of node or epoch.
        38 => WatchLeader,
        /// Asks for the node's status.
        35 => Status,
        /// Exchanges what the client and the node know of the log's lineages.
        40 => Lineages(Lineages),
        /// Asks for a part of the log as it is on disk.
        41 => Copy(CopyPart),
        /// Makes this node the leader.
        36 => Promote {
            /// Only report what would happen.
            dry_run: bool,
        },
        /// Adds or removes a voting member. Only a leader does this.
        39 => ChangeMember(MembershipChange),
        /// Appends to streams atomically. Since version 7.
        42 => AppendToStreams {
            /// When to respond.
            ack: Ack,
            /// The producer, if the append may be retried. The append uses one sequence number,
            /// however many records it has.
            sequence: Option<Sequence>,
            /// The records for each stream.
            parts: Vec<StreamPart> as UpTo<RECORDS_MAX>,
        },
        /// A request about streams: a [`StreamRequest`] as JSON. Since version 7.
        43 => Streams(String as Text<JSON_BYTES_MAX>),
    }

    /// One record.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct WireRecord {
        /// The LSN.
        pub lsn: Lsn,
        /// The epoch in which it was appended.
        pub epoch: Epoch,
        /// When the record was appended, in milliseconds since 1970.
        pub time_ms: u64,
        /// The content. It shares a buffer of about 512 KiB with the other records of its response,
        /// so copy it if you keep it for long.
        pub data: Bytes as Checked,
    }

    /// A response of a node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Response: u32 {
        /// The records are in the log.
        65 => Appended {
            /// Their LSNs.
            lsns: LsnRange,
            /// The epoch of the leader.
            epoch: Epoch,
            /// The level reached: the requested one, or a lower one if the server degrades.
            ack: Ack,
            /// The replicas that are known to have the records; empty for `buffered`.
            replicas: Vec<NodeId> as UpTo<{ usize::MAX }>,
        },
        /// Some records; more follow.
        66 => Records(Vec<WireRecord> as UpTo<RECORDS_MAX>),
        /// The next sequence number of a producer; 0 if the log has no record from that producer.
        70 => NextSequence(u64),
        /// The leader, as far as the responding node knows.
        71 => Leader {
            /// The epoch.
            epoch: Epoch,
            /// The node.
            node: NodeId,
            /// Its address for clients.
            address: String as Text<ADDRESS_BYTES_MAX>,
        },
        /// A JSON document.
        67 => Json(String as Text<JSON_BYTES_MAX>),
        /// The log of the node, and its lineages.
        72 => Lineages(Lineages),
        /// The part of the log; `None` if the node does not have it.
        73 => Copied(Option<Bytes> as Option<Checked>),
        /// The end of the records. The next one will have this LSN.
        68 => End(Lsn),
        /// The request failed, or its outcome is unknown.
        69 => Failed(Failure),
        /// The append to streams is in the log.
        74 => AppendedToStreams {
            /// The LSNs of its records, including those that change streams.
            lsns: LsnRange,
            /// The epoch of the leader.
            epoch: Epoch,
            /// As for [`Response::Appended`].
            ack: Ack,
            /// As for [`Response::Appended`].
            replicas: Vec<NodeId> as UpTo<{ usize::MAX }>,
            /// For each part, the position of its records in the stream.
            places: Vec<StreamPlace> as UpTo<{ usize::MAX }, StreamPlaceLayout>,
        },
        /// A stream has rejected the request. Nothing was done, and a retry does not help. Contains
        /// a [`StreamRefusal`] as JSON.
        75 => StreamRefused(String as Text<JSON_BYTES_MAX>),
    }

    /// What a client can do after a failure.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Outcome: u8 {
        /// Nothing was done. Retry, here or elsewhere.
        0 => Retryable,
        /// Nothing was done, and a retry does not help.
        1 => Final,
        /// The request may have been carried out, or may still be.
        2 => Unknown,
    }

    /// The reason for a failure.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Reason: u8 {
        /// This node is not the leader. Contains the leader's number and address, if they are
        /// known.
        0 => NotLeading(Option<(NodeId, String)> as Option<(NodeId, Text<ADDRESS_BYTES_MAX>)>),
        /// The next record would get this LSN, not the expected one.
        1 => Unexpected(Lsn),
        /// The producer is unknown and its sequence number is not 0, or the append is a retry that
        /// is too old for its LSNs to be remembered.
        2 => UnknownProducer,
        /// The producer's sequence numbers have a gap: the log expects this number next. The
        /// missing records were never sent, or were lost. Records acknowledged at `quorum` are lost
        /// only if an operator let a node continue without the others.
        9 => Gap(u64),
        /// The record was trimmed, or does not exist yet. Contains the range of records that the
        /// node has.
        3 => OutOfRange(LsnRange),
        /// The node stores a different log, with this id. The client raises this error itself; no
        /// node sends it.
        10 => AnotherLog(u128),
        /// The request is invalid.
        4 => Invalid,
        /// The node's storage has failed or is full.
        5 => Storage,
        /// The node cannot handle the request at the moment, for example because it has no log yet
        /// or no memory left.
        6 => Busy,
        /// The request timed out.
        7 => TimedOut,
        /// The node is shutting down.
        8 => ShuttingDown,
    }

    /// Why a request failed.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Failure {
        /// What the client can do.
        pub outcome: Outcome,
        /// The reason.
        pub reason: Reason,
        /// A human-readable explanation.
        pub text: String as Text<TEXT_BYTES_MAX>,
    }
}

/// Ends the text of each final error that lasts only until a node is upgraded. The text identifies
/// these errors, because older nodes send them without a [`Reason`] of their own, and could not
/// decode a new one. `ClientError::needs_upgrade` tests for it.
pub(crate) const UPGRADE_ADVICE: &str = ": upgrade it";

/// The encoding of a [`StreamPlace`]: the range of sequence numbers, the LSN of the newest record,
/// and the number of the request.
struct StreamPlaceLayout;

/// The wire value of `StreamPlace::request` if that field is `None`.
const NO_REQUEST: u64 = u64::MAX;

layout! {
    impl Layout<StreamPlace> for StreamPlaceLayout as (u64, u64, Lsn, u64) {
        |position| {
            let sequences = &position.sequences;
            let request = position.request.unwrap_or(NO_REQUEST);
            (sequences.start, sequences.end, position.last_lsn, request)
        },
        |(start, end, last_lsn, request)| {
            let request = (request != NO_REQUEST).then_some(request);
            Ok(StreamPlace::new(start..end, last_lsn, request))
        }
    }
}
