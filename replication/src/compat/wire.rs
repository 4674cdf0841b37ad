//! The released enums of the client protocol, and their functions in `wire::request_codec`.
//!
//! The enums are exhaustive, so they cannot gain variants. [`Request`] and [`Response`] convert to
//! and from their successors in `wire::messages`, which document and encode each variant.

use bytes::Bytes;
use cairnlog_engine::streams::{StreamPlace, StreamUse};
use cairnlog_engine::{Epoch, Lsn, LsnRange};
use serde::{Deserialize, Serialize};

use crate::layout::{Decoder, Layout, Sink, put};
use crate::protocol::lineages::Lineages;
use crate::protocol::members::MembershipChange;
use crate::protocol::node_id::NodeId;
use crate::wire::frame::{Fault, check_kind};
use crate::wire::json::JsonBody;
use crate::wire::messages::{self, LogRead, StreamsAppend};
use crate::wire::request::{Ack, CopyPart, Failure, Sequence, Visibility, WireRecord};
use crate::wire::streams::{Claim, ClaimOptions, LogLimits, NewLogs, StreamPart, StreamRead};

/// The highest kind for which [`Request`] has a variant.
const REQUEST_KIND_MAX: u32 = 43;

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Append {
        ack: Ack,
        expected_lsn: Option<Lsn>,
        sequence: Option<Sequence>,
        records: Vec<Vec<u8>>,
    },
    Read {
        from: Option<Lsn>,
        to: Option<Lsn>,
        count: Option<u64>,
        min_lsn: Option<Lsn>,
        visibility: Visibility,
        follows: bool,
    },
    NextSequence {
        producer_id: u128,
        ack: Ack,
    },
    WatchLeader,
    Status,
    Lineages(Lineages),
    Copy(CopyPart),
    Promote {
        dry_run: bool,
    },
    ChangeMember(MembershipChange),
    AppendToStreams {
        ack: Ack,
        sequence: Option<Sequence>,
        parts: Vec<StreamPart>,
    },
    Streams(String),
}

/// A response of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    Appended {
        lsns: LsnRange,
        epoch: Epoch,
        ack: Ack,
        replicas: Vec<NodeId>,
    },
    Records(Vec<WireRecord>),
    NextSequence(u64),
    Leader {
        epoch: Epoch,
        node: NodeId,
        address: String,
    },
    Json(String),
    Lineages(Lineages),
    Copied(Option<Bytes>),
    End(Lsn),
    Failed(Failure),
    AppendedToStreams {
        lsns: LsnRange,
        epoch: Epoch,
        ack: Ack,
        replicas: Vec<NodeId>,
        places: Vec<StreamPlace>,
    },
    StreamRefused(String),
}

/// The JSON in a [`Request::Streams`]. Its successor is `wire::json::JsonRequest`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StreamRequest {
    Info {
        stream: String,
    },
    Look {
        stream: String,
        kind: StreamUse,
    },
    CommitLsn {
        uses: Vec<(String, StreamUse)>,
    },
    WatchCommits,
    List {
        #[serde(default)]
        prefix: String,
        #[serde(default)]
        after: Option<String>,
        max: usize,
    },
    LogConsumers,
    Expires,
    Logs,
    Read(StreamRead),
    AddLogs(NewLogs),
    SetLog(LogLimits),
    Claim {
        wanted: ClaimOptions,
        wait_ms: u64,
    },
    KeepClaim(Claim, u64),
    OpenClaims(String),
}

/// Encodes a request as a frame, including the length prefix.
#[must_use]
pub fn encode_request(request: &Request) -> Vec<u8> {
    request.to_current().encode()
}

/// Decodes a request. `frame` excludes the length prefix.
///
/// # Errors
/// See [`Fault`]. Close the lane.
pub fn decode_request(frame: &[u8]) -> Result<Request, Fault> {
    check_kind(&Decoder::new(frame), REQUEST_KIND_MAX)?;
    Request::from_current(messages::Request::decode(frame)?)
}

/// Encodes a response as a frame, including the length prefix. Long strings are truncated.
#[must_use]
pub fn encode_response(response: &Response) -> Vec<u8> {
    response.to_current().encode()
}

/// Decodes a response. `frame` excludes the length prefix. The response's records share the frame's
/// memory.
///
/// # Errors
/// See [`Fault`]. Close the lane.
pub fn decode_response(frame: &Bytes) -> Result<Response, Fault> {
    messages::Response::decode(frame).map(Response::from_current)
}

impl Request {
    fn to_current(&self) -> messages::Request {
        match self.clone() {
            Request::Append { ack, expected_lsn, sequence, records } => {
                messages::Request::Append { ack, expected_lsn, sequence, records }
            }
            Request::Read { from, to, count, min_lsn, visibility, follows } => {
                messages::Request::Read(LogRead { from, to, count, min_lsn, visibility, follows })
            }
            Request::NextSequence { producer_id, ack } => {
                messages::Request::NextSequence { producer_id, ack }
            }
            Request::WatchLeader => messages::Request::WatchLeader,
            Request::Status => messages::Request::Status,
            Request::Lineages(lineages) => messages::Request::Lineages(lineages),
            Request::Copy(part) => messages::Request::Copy(part),
            Request::Promote { dry_run } => messages::Request::Promote { dry_run },
            Request::ChangeMember(change) => messages::Request::ChangeMember(change),
            Request::AppendToStreams { ack, sequence, parts } => {
                messages::Request::AppendToStreams(StreamsAppend { ack, sequence, parts })
            }
            Request::Streams(text) => messages::Request::Streams(JsonBody::parse(text)),
        }
    }

    fn from_current(request: messages::Request) -> Result<Request, Fault> {
        Ok(match request {
            messages::Request::Append { ack, expected_lsn, sequence, records } => {
                Request::Append { ack, expected_lsn, sequence, records }
            }
            messages::Request::Read(LogRead { from, to, count, min_lsn, visibility, follows }) => {
                Request::Read { from, to, count, min_lsn, visibility, follows }
            }
            messages::Request::NextSequence { producer_id, ack } => {
                Request::NextSequence { producer_id, ack }
            }
            messages::Request::WatchLeader => Request::WatchLeader,
            messages::Request::Status => Request::Status,
            messages::Request::Lineages(lineages) => Request::Lineages(lineages),
            messages::Request::Copy(part) => Request::Copy(part),
            messages::Request::Promote { dry_run } => Request::Promote { dry_run },
            messages::Request::ChangeMember(change) => Request::ChangeMember(change),
            messages::Request::AppendToStreams(StreamsAppend { ack, sequence, parts }) => {
                Request::AppendToStreams { ack, sequence, parts }
            }
            messages::Request::Streams(body) => Request::Streams(body.into_text()),
            // The callers have refused the newer kinds by their number.
            _ => return Err(Fault::Field),
        })
    }
}

impl Layout for Request {
    const BYTES_MIN: usize = messages::Request::BYTES_MIN;

    fn put(request: &Request, out: &mut impl Sink) {
        put(&request.to_current(), out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Request, Fault> {
        check_kind(from, REQUEST_KIND_MAX)?;
        Request::from_current(from.take()?)
    }
}

impl Response {
    fn to_current(&self) -> messages::Response {
        match self.clone() {
            Response::Appended { lsns, epoch, ack, replicas } => {
                messages::Response::Appended { lsns, epoch, ack, replicas }
            }
            Response::Records(records) => messages::Response::Records(records),
            Response::NextSequence(sequence) => messages::Response::NextSequence(sequence),
            Response::Leader { epoch, node, address } => {
                messages::Response::Leader { epoch, node, address }
            }
            Response::Json(text) => messages::Response::Json(text),
            Response::Lineages(lineages) => messages::Response::Lineages(lineages),
            Response::Copied(part) => messages::Response::Copied(part),
            Response::End(lsn) => messages::Response::End(lsn),
            Response::Failed(failure) => messages::Response::Failed(failure),
            Response::AppendedToStreams { lsns, epoch, ack, replicas, places } => {
                messages::Response::AppendedToStreams { lsns, epoch, ack, replicas, places }
            }
            Response::StreamRefused(text) => messages::Response::StreamRefused(text),
        }
    }

    fn from_current(response: messages::Response) -> Response {
        match response {
            messages::Response::Appended { lsns, epoch, ack, replicas } => {
                Response::Appended { lsns, epoch, ack, replicas }
            }
            messages::Response::Records(records) => Response::Records(records),
            messages::Response::NextSequence(sequence) => Response::NextSequence(sequence),
            messages::Response::Leader { epoch, node, address } => {
                Response::Leader { epoch, node, address }
            }
            messages::Response::Json(text) => Response::Json(text),
            messages::Response::Lineages(lineages) => Response::Lineages(lineages),
            messages::Response::Copied(part) => Response::Copied(part),
            messages::Response::End(lsn) => Response::End(lsn),
            messages::Response::Failed(failure) => Response::Failed(failure),
            messages::Response::AppendedToStreams { lsns, epoch, ack, replicas, places } => {
                Response::AppendedToStreams { lsns, epoch, ack, replicas, places }
            }
            messages::Response::StreamRefused(text) => Response::StreamRefused(text),
        }
    }
}

impl Layout for Response {
    const BYTES_MIN: usize = messages::Response::BYTES_MIN;

    fn put(response: &Response, out: &mut impl Sink) {
        put(&response.to_current(), out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Response, Fault> {
        from.take().map(Response::from_current)
    }
}
