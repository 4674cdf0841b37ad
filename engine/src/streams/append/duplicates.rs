//! Detects the retry of an idempotent append. Each part of such an append carries a *request*: the
//! name, epoch and sequence number of its producer.
//!
//! This check precedes the conditions of the append, because the first attempt may have changed
//! what they test: it has advanced the stream, and may have closed it.

use super::{Change, StreamAppend, StreamPlace};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::table::{RequestStatus, StoredRequest, StreamTable};

/// Returns the position of each part if this append is already stored, and `None` if the append is
/// new or has no producer.
///
/// # Errors
/// A request is fenced or out of order, or only some parts of the append are duplicates.
pub(super) fn find_duplicate(
    table: &StreamTable,
    parts: &[StreamAppend<'_>],
    now_ms: u64,
) -> Result<Option<Vec<StreamPlace>>, StreamError> {
    if parts.iter().all(|part| part.request().is_none()) {
        return Ok(None);
    }

    let mut positions = Vec::new();
    let mut has_new_request = false;
    let mut last_duplicate = None;
    for part in parts {
        check_request_count(part)?;

        let name = part.stream_name().unwrap_or_default();
        let Some(request) = part.request() else {
            positions.push(end_of_stream(table, name));
            continue;
        };
        if part.stream.is_some() && !finds_or_creates_stream(table, name, part) {
            // Let the planner report the missing stream. An error about the request number would
            // mislead, because the stream and this producer may be in another log.
            return Ok(None);
        }

        match table.check_request(name, request, now_ms)? {
            RequestStatus::New => has_new_request = true,
            RequestStatus::Duplicate { newest } => {
                positions.push(position_of_request(table, name, &newest));
                last_duplicate = Some((request, newest.number));
            }
        }
    }

    let Some((request, newest_number)) = last_duplicate else {
        return Ok(None);
    };
    if has_new_request {
        // Some parts are new and others are duplicates. Appends are atomic, so this is not a retry:
        // the client has reused a request number from a different append.
        return Err(StreamError::Number {
            producer: request.producer.to_string(),
            number: request.number,
            expected: newest_number + 1,
        });
    }
    Ok(Some(positions))
}

/// Checks that a part with records has exactly one request, and any other part at most one.
/// Otherwise the response to a retry could not report the sequence numbers of all records.
fn check_request_count(part: &StreamAppend<'_>) -> Result<(), StreamError> {
    let requests =
        part.changes.iter().filter(|change| matches!(change, Change::Produce(_))).count();
    if requests > 1 || (requests == 0 && part.record_count() > 0) {
        return Err(StreamError::setting(
            "by_producer",
            "the producer sequence number is missing or repeated for a stream in this idempotent \
             append. Specify exactly one number for each stream that you append to",
        ));
    }
    Ok(())
}

/// Whether this log has the stream of a part, or the part may create the stream here.
fn finds_or_creates_stream(table: &StreamTable, name: &str, part: &StreamAppend<'_>) -> bool {
    match table.find(name) {
        Ok(_) => true,
        Err(error) => error.is_absent_stream() && part.creation().is_some(),
    }
}

/// The position of a part without records: the current end of its stream.
fn end_of_stream(table: &StreamTable, name: &str) -> StreamPlace {
    match table.find(name) {
        Ok(stream) => StreamPlace::empty_at(stream.next_sequence, stream.last_lsn),
        Err(_) => StreamPlace::default(),
    }
}

/// The position of the records of a stored request.
fn position_of_request(table: &StreamTable, name: &str, request: &StoredRequest) -> StreamPlace {
    // The table knows the LSN of the request's last record only as long as that record is the
    // newest one of the stream.
    let last_lsn = match table.find(name) {
        Ok(stream) if stream.next_sequence == request.end_sequence => stream.last_lsn,
        _ => Lsn::NONE,
    };
    StreamPlace::new(request.first_sequence..request.end_sequence, last_lsn, Some(request.number))
}
