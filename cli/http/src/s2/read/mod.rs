//! Handles reads in the S2 API: returns the records of one stream with their sequence numbers and
//! timestamps, as one response (`once`), as server-sent events (`events`), or in a `session`.
//!
//! Invariants
//!  S2READ-1. A read that finds records returns at least one, or is refused.
//!      Test: `a_long_record_names_the_other_door` in tests/http/s2/mod.rs.
//!  S2READ-2. A read that specifies no format changes no byte: it ends before a binary record, and
//!      is refused if it starts there. Test: `a_read_ends_before_a_binary_record` in
//!      tests/http/s2/binary.rs.
//!
//! Bounds: a response or an event contains one batch. While memory is scarce, a batch is limited to
//! [`SMALL_BATCH_BYTES`], or to a single record if that record is longer.

mod events;
mod live;
mod once;
pub(super) mod query;
mod session;
mod tail;

use axum::http::StatusCode;
use axum::http::request::Parts;
use cairnlog_server::frontend::{MemoryBudget, Operation, StreamUse};
use serde_json::json;

use self::query::Query;
use self::tail::StreamEnd;
use super::BATCH_BYTES_MAX;
use super::protobuf::RecordEncoder;
use super::records::Format;
use super::request::{is_session, wants_events, wants_protobuf};
use super::streams::OnDemand;
use super::whole::RECORD_OVERHEAD_BYTES;
use crate::common::codec;
use crate::common::stable::Isolation;
use crate::common::{Context, HttpError, Reply, response};

/// The longest record that fits into a batch, with the metered size of its headers.
const RECORD_BYTES_MAX: usize = BATCH_BYTES_MAX - RECORD_OVERHEAD_BYTES;
/// The encoded size at which a batch is considered full. It leaves a margin because the reader
/// always adds one last record if that record is small enough to be exempt from the memory budget.
const FULL_BATCH_BYTES: usize = BATCH_BYTES_MAX - 2 * MemoryBudget::UNCOUNTED_BYTES_MAX;
/// The size limit for a batch while memory is scarce. The kernel buffers this much even for a
/// client that reads nothing.
const SMALL_BATCH_BYTES: usize = 64 << 10;

pub(super) async fn get(context: &Context<'_>, name: &str, head: &Parts) -> Reply {
    let query = Query::parse(&head.uri)?;
    let format = Format::of(&head.headers)?;
    let wants_events = wants_events(&head.headers)?;
    context.permissions.check_operation(Operation::Read, name)?;

    let info = OnDemand::for_read(&head.headers).describe(context, name, StreamUse::Read).await?;
    if is_session(&head.headers) {
        let mut response = session::respond(context, &info, &query, head).await?;
        query.isolation.report(&info, &mut response);
        Ok(response)
    } else if wants_events {
        let isolation = query.isolation;
        let mut response = events::respond(context, &info, query, format, &head.headers).await?;
        isolation.report(&info, &mut response);
        Ok(response)
    } else if wants_protobuf(&head.headers) {
        once::respond(context, info, &query, RecordEncoder, codec::preferred(&head.headers)).await
    } else {
        once::respond(context, info, &query, format, codec::preferred(&head.headers)).await
    }
}

/// Responds with the tail of a stream: its next sequence number, and the time of its last record.
pub(super) async fn get_tail(context: &Context<'_>, name: &str, head: &Parts) -> Reply {
    context.permissions.check_operation(Operation::CheckTail, name)?;
    let info = OnDemand::for_read(&head.headers).describe(context, name, StreamUse::Look).await?;
    let end = StreamEnd::of(context.streams, &info, Isolation::of_query(&head.uri)).await?;
    Ok(response::json(StatusCode::OK, json!(end).to_string()))
}

/// The error for a read without a format whose next record is not text (S2READ-2).
fn record_is_binary(sequence: u64) -> HttpError {
    let message = format!(
        "the record at offset {sequence} has bytes that are not UTF-8, which a JSON string cannot \
         carry: read from seq_num={sequence} with the header `s2-format: base64`"
    );
    let json = json!({"code": "invalid", "message": message, "seq_num": sequence});
    HttpError::invalid(message).with_json(json)
}

/// The error for a read whose next record, of length `bytes`, does not fit into a batch (S2READ-1).
fn record_too_long(stream: &str, sequence: u64, bytes: usize) -> HttpError {
    let next_sequence = sequence + 1;
    let message = format!(
        "record {sequence} has {bytes} bytes, and exceeds this route's limit of \
         {RECORD_BYTES_MAX}: read it at /v1/stream/{stream}, or skip it with \
         seq_num={next_sequence}"
    );
    let json = json!({"code": "invalid", "message": message, "next_seq_num": next_sequence});
    HttpError::invalid(message).with_json(json)
}
