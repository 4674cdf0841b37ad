//! The requests of clients and the responses of nodes, with their encoding as frames.
//!
//! A new request is a variant of [`Request`], or of [`JsonRequest`] if it carries no records, and
//! an arm in `server/session.rs`. In `layout!`, the number before a variant is the kind of its
//! frame, and `as` selects the encoding of a field. The kinds of requests, responses and node
//! messages do not overlap, so a frame sent on the wrong lane is refused.
//!
//! The first request on a lane determines what the lane is used for. A lane for appending carries
//! any number of appends, and their responses come in order. Every other request has a lane of its
//! own.
//!
//! | request | responses |
//! | --- | --- |
//! | [`Request::Append`] | one [`Response::Appended`] |
//! | [`Request::AppendToStreams`] | one [`Response::AppendedToStreams`] |
//! | a read of the log | any number of [`Response::Records`], then [`Response::End`] |
//! | a read of a stream | one [`Response::Json`], then as for a read of the log |
//! | [`Request::WatchLeader`] | one [`Response::Leader`] for each change of the leader |
//! | [`Request::NextSequence`] | one [`Response::NextSequence`] |
//! | [`Request::Lineages`] | one [`Response::Lineages`] |
//! | a copy for a backup | one [`Response::Copied`] |
//! | all others | one [`Response::Json`] |
//!
//! If a request fails, its last response is [`Response::Failed`] or [`Response::StreamRefused`].
//!
//! Invariants
//!  CODEC-1. Every message survives a round trip, except that long strings are truncated.
//!      Tests: `every_message_comes_back`, `texts_are_cut`.
//!  CODEC-2. No input causes a panic, and every decoded message encodes to the same bytes.
//!      Tests: `any_bytes`, and fuzzing.
//!  CODEC-3. A record that was changed in transit is detected. Test: `records_are_checked`.
//!  CODEC-4. Nodes and clients of the last release understand every frame.
//!      Tests: `request_bytes_stay`, `every_kind_has_golden_bytes`.
//!
//! Bounds: [`FRAME_BYTES_MAX`](super::frame::FRAME_BYTES_MAX) bytes, [`RECORDS_MAX`] records.

use bytes::Bytes;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamPlace;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::layout::{Checked, Decoder, Text, UpTo, layout};
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::members::MembershipChange;
use cairnlog_protocol::node_id::NodeId;

use super::frame::{Fault, begin, check_kind, finish};
use super::json::{JsonBody, JsonRequest};
use super::request::{
    ADDRESS_BYTES_MAX, Ack, CopyPart, Failure, JSON_BYTES_MAX, RECORDS_MAX, Sequence, Visibility,
    WireRecord,
};
use super::streams::StreamPart;

/// The highest kind of a request that is not the first on its lane. Higher kinds select the format
/// of all responses on a lane, so only its first request has one.
const SUBSEQUENT_KIND_MAX: u32 = 43;

layout! {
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
        /// Reads the bodies of records, up to the first gap.
        34 => Read(LogRead),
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
        /// Makes this node the leader.
        36 => Promote {
            /// Only report what would happen.
            dry_run: bool,
        },
        /// Adds or removes a voting member. Only a leader does this.
        39 => ChangeMember(MembershipChange),
        /// Appends to streams atomically.
        42 => AppendToStreams(StreamsAppend),
        /// A [`JsonRequest`]. Most are about streams.
        43 => Streams(JsonBody),
        /// An append to streams whose response has the time; see `timed`.
        44 => TimedAppend(StreamsAppend),
        /// Reads records with their envelopes, and a marker for each gap; see `gaps`.
        48 => ReadWithGaps(LogRead),
        /// Asks for a part of the log as it is on disk.
        49 => CopyUpTo {
            /// The highest format level that the client can copy.
            level_max: u8,
            /// The part of the log.
            part: CopyPart,
        },
    }

    /// Which records of the log to read.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct LogRead {
        /// The first LSN; `None` for the oldest record kept.
        pub from: Option<Lsn>,
        /// The LSN to stop before.
        pub to: Option<Lsn>,
        /// Maximum number of records to send.
        pub count: Option<u64>,
        /// Wait until this node has all records before this LSN, to read one's own writes from
        /// another node.
        pub min_lsn: Option<Lsn>,
        /// Which records to send.
        pub visibility: Visibility,
        /// Wait for new records at the end.
        pub follows: bool,
    }

    /// An atomic append to streams.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StreamsAppend {
        /// When to respond.
        pub ack: Ack,
        /// The producer, if the append may be retried. The append uses one sequence number,
        /// however many records it has.
        pub sequence: Option<Sequence>,
        /// The records for each stream.
        pub parts: Vec<StreamPart> as UpTo<RECORDS_MAX>,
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
        /// a [`StreamRefusal`](super::streams::StreamRefusal) as JSON.
        75 => StreamRefused(String as Text<JSON_BYTES_MAX>),
    }
}

impl Request {
    pub(crate) fn json(request: JsonRequest) -> Request {
        Request::Streams(JsonBody::new(request))
    }

    /// Encodes the request as a frame, including the length prefix.
    ///
    /// Never fails: a request over the limits becomes a frame that every node refuses.
    pub fn encode(&self) -> Vec<u8> {
        finish(begin(self, 0))
    }

    /// Decodes a request. `frame` excludes the length prefix.
    ///
    /// # Errors
    /// See [`Fault`]. Close the connection. Unsupported JSON is no fault, because it gets a
    /// response: see [`JsonBody`].
    pub fn decode(frame: &[u8]) -> Result<Request, Fault> {
        let mut decoder = Decoder::new(frame);
        let request = decoder.take()?;
        if let Request::AppendToStreams(append) | Request::TimedAppend(append) = &request
            && append.parts.iter().map(|part| part.records.len()).sum::<usize>() > RECORDS_MAX
        {
            return Err(Fault::Field);
        }
        decoder.end()?;
        Ok(request)
    }

    /// Decodes a request that is not the first one on its lane.
    pub fn decode_subsequent(frame: &[u8]) -> Result<Request, Fault> {
        check_kind(&Decoder::new(frame), SUBSEQUENT_KIND_MAX)?;
        Request::decode(frame)
    }
}

impl Response {
    /// Encodes the response as a frame, including the length prefix. Long strings are truncated.
    ///
    /// Never fails: a response over the limits becomes a frame that every client refuses.
    pub fn encode(&self) -> Vec<u8> {
        finish(begin(self, 0))
    }

    /// Decodes a response. `frame` excludes the length prefix. The response's records share the
    /// frame's memory.
    ///
    /// # Errors
    /// See [`Fault`]. Close the lane.
    pub fn decode(frame: &Bytes) -> Result<Response, Fault> {
        let mut decoder = Decoder::new(frame);
        decoder.owner = Some(frame);
        let response = decoder.take()?;
        decoder.end()?;
        Ok(response)
    }
}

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

#[cfg(test)]
mod tests;
