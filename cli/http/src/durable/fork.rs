//! Forks of the Durable Streams protocol: new streams that begin with the records of a source
//! stream. This module turns the `Stream-Fork*` headers of a PUT into a fork point.
//!
//! The storage layer calls such a stream a branch. It is unrelated to the storage layer's own
//! forks, which hold records that were truncated from a log.

use std::ops::ControlFlow;

use axum::http::{HeaderMap, StatusCode};
use cairnlog_replication::{ClientError, StreamAppend, StreamError, StreamInfo, StreamSettings};
use cairnlog_server::frontend::{NodeStreams, Permission, ReadCursor, RecordView, StreamUse};

use super::headers::{self, content_type_of};
use super::messages::is_message;
use super::offset::Start;
use super::{PATH_PREFIX, stream_name};
use crate::common::request::header;
use crate::common::{Context, HttpError};

/// The source of a fork, and the point at which the fork diverges from the source.
pub(super) struct Fork {
    source: StreamInfo,
    /// The sequence number of the first record that the fork does not inherit. `None` if the
    /// request specifies no fork point: the fork then inherits all records that the source contains
    /// when the fork is created.
    fork_sequence: Option<u64>,
    /// If the fork point is in the middle of that record, the bytes of the record before the fork
    /// point. These bytes are copied into the fork as its first own record.
    partial_record: Vec<u8>,
}

impl Fork {
    /// The fork that the headers of a PUT specify, if any.
    pub(super) async fn from_headers(
        context: &Context<'_>,
        headers: &HeaderMap,
    ) -> Result<Option<Fork>, HttpError> {
        let offset = header(headers, "stream-fork-offset")?;
        let sub_offset = headers::number(headers, "stream-fork-sub-offset")?;
        let Some(path) = header(headers, "stream-forked-from")? else {
            if offset.is_some() || sub_offset.is_some() {
                return Err(HttpError::bad_request(
                    "the request has stream-fork-offset or stream-fork-sub-offset, but no source \
                     stream: add the header stream-forked-from",
                ));
            }
            return Ok(None);
        };

        let source = look_up_source(context, path).await?;
        let start = match offset {
            Some(offset) => sequence_at(context.streams, &source, offset).await?,
            None => source.sequences.end,
        };
        let sub_offset = sub_offset.unwrap_or(0);
        let point = apply_sub_offset(context.streams, &source, start, sub_offset).await?;

        let has_explicit_point = offset.is_some() || sub_offset > 0;
        Ok(Some(Fork {
            source,
            fork_sequence: has_explicit_point.then_some(point.sequence),
            partial_record: point.partial_record,
        }))
    }

    pub(super) fn source_name(&self) -> &str {
        &self.source.name
    }

    /// Fills in the `requested` settings from the source. A fork always inherits the content type,
    /// and inherits the expiry unless the request specifies an expiry.
    pub(super) fn inherit_settings(
        &self,
        requested: StreamSettings,
    ) -> Result<StreamSettings, HttpError> {
        let source = &self.source.settings;
        let content_type = content_type_of(source);
        if requested.content_type.as_ref().is_some_and(|requested| !source.has_type(requested)) {
            let message = format!(
                "cannot fork the stream with a different content type: omit the content-type \
                 header, or set it to the source stream's type, {content_type}"
            );
            return Err(HttpError::new(StatusCode::CONFLICT, message));
        }

        let settings = requested.content_type(content_type);
        if settings.expire_at_ms.is_some() || settings.expire_idle_seconds.is_some() {
            return Ok(settings);
        }
        Ok(settings
            .expire_at_ms(source.expire_at_ms)
            .expire_idle_seconds(source.expire_idle_seconds))
    }

    /// Extends `create`, a request to create a stream, so that it creates this fork.
    pub(super) fn apply_to<'a>(&'a self, create: StreamAppend<'a>) -> StreamAppend<'a> {
        // The second call adds to the first: it requires the source to still have this id, and
        // records how many bytes were copied from the partial record.
        let create = create
            .branching(&self.source.name, self.fork_sequence)
            .branching_exactly(self.source.id, self.partial_record.len() as u64);
        if self.partial_record.is_empty() { create } else { create.record(&self.partial_record) }
    }

    /// Whether the `existing` stream is the requested fork.
    pub(super) fn matches(&self, existing: &StreamInfo) -> bool {
        let Some(branch) = &existing.branch else { return false };
        // An id is unique only within a log. A fork is always in the log of its source.
        if existing.log != self.source.log || branch.source_id != self.source.id {
            return false;
        }
        // A request without a fork point matches any fork of the same source.
        let Some(sequence) = self.fork_sequence else { return true };
        branch.next_sequence == sequence && branch.copied_bytes == self.partial_record.len() as u64
    }
}

/// Looks up the source stream. `path` is the value of `Stream-Forked-From`.
async fn look_up_source(context: &Context<'_>, path: &str) -> Result<StreamInfo, HttpError> {
    let Some(name) = stream_name(path) else {
        return Err(HttpError::bad_request(format!(
            "stream-forked-from: {path:?} is not a path of the form {PATH_PREFIX}NAME"
        )));
    };
    context.permissions.check(Permission::Read, &name)?;

    match context.streams.look(&name, StreamUse::Look).await {
        Ok(source) => Ok(source),
        // The source was deleted, and its records are kept only for its existing forks.
        Err(ClientError::Stream(error @ StreamError::LeftToBranches(_))) => {
            Err(HttpError::new(StatusCode::CONFLICT, error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Converts `offset`, the value of `Stream-Fork-Offset`, to the next record's sequence number.
async fn sequence_at(
    streams: &NodeStreams,
    source: &StreamInfo,
    offset: &str,
) -> Result<u64, HttpError> {
    match Start::parse(offset.trim()) {
        Some(Start::Now) => Ok(source.sequences.end),
        Some(Start::Beginning) => Ok(source.sequences.start),
        Some(Start::At(offset)) => {
            // `verify` returns `None` if the offset does not belong to the source.
            let is_trimmed = offset.sequence() < source.sequences.start;
            if is_trimmed || offset.verify(streams, source).await?.is_none() {
                let message = format!(
                    "stream-fork-offset: the source stream does not contain the offset {offset}"
                );
                return Err(HttpError::bad_request(message));
            }
            Ok(offset.sequence())
        }
        None => Err(HttpError::bad_request(format!(
            "stream-fork-offset: {offset:?} was not issued by this server"
        ))),
    }
}

/// A position in a stream, which may be in the middle of a record.
struct Point {
    /// The sequence number of the record that contains or follows the point.
    sequence: u64,
    /// The bytes of that record before the point.
    partial_record: Vec<u8>,
}

impl Point {
    fn before(sequence: u64) -> Point {
        Point { sequence, partial_record: Vec::new() }
    }
}

/// Returns the point `sub_offset` past the start of record `start`. The sub-offset counts messages
/// in a JSON stream, and bytes in any other stream.
async fn apply_sub_offset(
    streams: &NodeStreams,
    source: &StreamInfo,
    start: u64,
    sub_offset: u64,
) -> Result<Point, HttpError> {
    if sub_offset == 0 {
        return check_in_bounds(source, Point::before(start));
    }
    let counts_messages = source.settings.is_json();
    // A stream has at most as many messages as records, so this refusal needs no read.
    if counts_messages && sub_offset > source.sequences.end.saturating_sub(start) {
        return Err(past_the_end_error());
    }

    let search = Search { point: Point::before(start), remaining: sub_offset, counts_messages };
    let mut cursor = ReadCursor::at(start);
    let (search, _) =
        streams.read_records(source, &mut cursor, search, Search::consume_record).await?;
    if search.remaining > 0 {
        return Err(past_the_end_error());
    }
    check_in_bounds(source, search.point)
}

/// Returns `point`, or fails if it is past the end of `source`.
fn check_in_bounds(source: &StreamInfo, point: Point) -> Result<Point, HttpError> {
    if point.sequence > source.sequences.end { Err(past_the_end_error()) } else { Ok(point) }
}

fn past_the_end_error() -> HttpError {
    HttpError::bad_request("stream-fork-sub-offset: the value is past the end of the source stream")
}

/// Moves a point forward by a sub-offset, record by record.
struct Search {
    point: Point,
    /// What is left of the sub-offset.
    remaining: u64,
    /// Whether the sub-offset counts messages instead of bytes.
    counts_messages: bool,
}

impl Search {
    /// Moves the point past `record`, or into it if fewer bytes remain. Breaks once nothing
    /// remains.
    fn consume_record(&mut self, record: RecordView<'_>) -> ControlFlow<()> {
        let size =
            if self.counts_messages { usize::from(is_message(record)) } else { record.bytes.len() };
        let remaining = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        if remaining < size {
            self.point.partial_record = record.bytes[..remaining].to_vec();
            self.remaining = 0;
        } else {
            self.point.sequence = record.sequence + 1;
            self.remaining -= size as u64;
        }
        if self.remaining == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
