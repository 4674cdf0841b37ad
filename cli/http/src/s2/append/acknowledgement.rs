//! The response to a successful append in the S2 API. An append has one part for each of its
//! streams, and the response has one acknowledgement for each part.
//!
//! Nothing here may fail: the append is already stored, and an error would make the client send it
//! again.
//!
//! The JSON is serialized directly. A `serde_json::Value` would cost about 20 allocations for each
//! part.

use cairnlog_server::frontend::{PartReceipt, Receipt, now_ms};
use serde::Serialize;

use crate::s2::protobuf;
use crate::s2::records::{Position, position};

/// Enough for an acknowledgement whose sequence numbers have up to 16 digits, and a separator.
const ACKNOWLEDGEMENT_BYTES: usize = 192;

/// The positions of the records of one part, and the tail (the end) of its stream at the commit.
/// A part without records has only the tail.
#[derive(Serialize)]
struct Acknowledgement {
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<Position>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<Position>,
    tail: Position,
}

impl Acknowledgement {
    /// The timestamps are those that readers get (stream times). If the receipt lacks one, new
    /// records are reported with `time_ms`, and a part without records with 0.
    fn of(part: &PartReceipt, time_ms: u64) -> Acknowledgement {
        if part.sequences.is_empty() {
            let tail = position(part.tail.next_sequence, part.tail.stream_time_ms.unwrap_or(0));
            return Acknowledgement { end: None, start: None, tail };
        }
        let start = position(part.sequences.start, part.first_stream_time_ms.unwrap_or(time_ms));
        let end = position(part.sequences.end, part.tail.stream_time_ms.unwrap_or(time_ms));
        Acknowledgement { end: Some(end), start: Some(start), tail: end }
    }
}

/// Returns the acknowledgement of the only part of an append.
pub(super) fn for_one_stream(receipt: &Receipt) -> Vec<u8> {
    to_json(&acknowledgements(receipt).next(), ACKNOWLEDGEMENT_BYTES)
}

/// Like [`for_one_stream`], as protobuf.
pub(super) fn as_protobuf(receipt: &Receipt) -> Vec<u8> {
    let encode = |Acknowledgement { start, end, tail }| protobuf::append_ack(start, end, tail);
    acknowledgements(receipt).next().map(encode).unwrap_or_default()
}

/// Returns a list with the acknowledgement of each part.
pub(super) fn for_several_streams(receipt: &Receipt) -> Vec<u8> {
    let list: Vec<Acknowledgement> = acknowledgements(receipt).collect();
    to_json(&list, list.len() * ACKNOWLEDGEMENT_BYTES)
}

/// If the receipt lacks a timestamp, new records are reported with this node's current time.
fn acknowledgements(receipt: &Receipt) -> impl Iterator<Item = Acknowledgement> {
    let time_ms = receipt.time_ms.unwrap_or_else(now_ms);
    receipt.parts.iter().map(move |part| Acknowledgement::of(part, time_ms))
}

fn to_json(value: &impl Serialize, capacity_bytes: usize) -> Vec<u8> {
    let mut json = Vec::with_capacity(capacity_bytes);
    // Writing numbers to a vector cannot fail.
    let _ = serde_json::to_writer(&mut json, value);
    json
}
