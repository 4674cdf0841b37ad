//! Forks: new streams that begin with the records of a source stream. The log calls them branches.

use std::ops::ControlFlow;

use axum::http::{HeaderMap, StatusCode};
use cairnlog_replication::frontend::{NodeStreams, Permission, ReadCursor, RecordView, StreamUse};
use cairnlog_replication::{
    BranchInfo, ClientError, StreamAppend, StreamError, StreamInfo, StreamSettings,
};

use super::headers::{self, content_type_of};
use super::offset::Start;
use super::{PATH_PREFIX, stream_name};
use crate::http::common::request::header;
use crate::http::common::{Context, Refusal};

/// The source of a fork, and where the fork leaves it.
pub(super) struct Fork {
    source: StreamInfo,
    /// The number of the first record that the fork does not inherit. `None` if the request leaves
    /// that open: the fork then inherits all that the source has at the creation.
    sequence: Option<u64>,
    /// If the fork leaves the source inside of that record, the bytes before that point. They
    /// become the first own record of the fork.
    partial_record: Vec<u8>,
}

impl Fork {
    /// The fork that the headers of a PUT specify, if any.
    pub(super) async fn requested_by(
        context: &Context<'_>,
        headers: &HeaderMap,
    ) -> Result<Option<Fork>, Refusal> {
        let offset = header(headers, "stream-fork-offset")?;
        let sub_offset = headers::number(headers, "stream-fork-sub-offset")?;
        let Some(path) = header(headers, "stream-forked-from")? else {
            if offset.is_some() || sub_offset.is_some() {
                return Err(Refusal::bad_request("stream-fork-offset needs stream-forked-from"));
            }
            return Ok(None);
        };

        let source = look_up_source(context, path).await?;
        let start = match offset {
            Some(offset) => sequence_at(context.streams, &source, offset).await?,
            None => source.sequences.end,
        };
        let sub_offset = sub_offset.unwrap_or(0);
        let point = advance(context.streams, &source, start, sub_offset).await?;

        let has_explicit_point = offset.is_some() || sub_offset > 0;
        Ok(Some(Fork {
            source,
            sequence: has_explicit_point.then_some(point.sequence),
            partial_record: point.partial_record,
        }))
    }

    pub(super) fn source_name(&self) -> &str {
        &self.source.name
    }

    /// Completes the `requested` settings. A fork has the content type of its source, and also its
    /// expiry unless the request specifies one.
    pub(super) fn inherit(&self, requested: StreamSettings) -> Result<StreamSettings, Refusal> {
        let source = &self.source.settings;
        let content_type = content_type_of(source);
        if requested.content_type.as_ref().is_some_and(|requested| !source.has_type(requested)) {
            let message = format!("the source of the fork has the content type {content_type}");
            return Err(Refusal::new(StatusCode::CONFLICT, message));
        }

        let settings = requested.content_type(content_type);
        if settings.expire_at_ms.is_some() || settings.expire_idle_seconds.is_some() {
            return Ok(settings);
        }
        Ok(settings
            .expire_at_ms(source.expire_at_ms)
            .expire_idle_seconds(source.expire_idle_seconds))
    }

    /// Turns the creation of a stream into the creation of this fork.
    pub(super) fn apply_to<'a>(&'a self, create: StreamAppend<'a>) -> StreamAppend<'a> {
        let create = create
            .branching(&self.source.name, self.sequence)
            .branching_exactly(self.source.id, self.partial_record.len() as u64);
        if self.partial_record.is_empty() { create } else { create.record(&self.partial_record) }
    }

    /// Whether an existing stream with this `branch` is the requested fork.
    pub(super) fn matches(&self, branch: &BranchInfo) -> bool {
        if branch.source_id != self.source.id {
            return false;
        }
        let Some(sequence) = self.sequence else { return true };
        branch.next_sequence == sequence && branch.copied_bytes == self.partial_record.len() as u64
    }
}

/// Describes the stream at the `path` from `Stream-Forked-From`.
async fn look_up_source(context: &Context<'_>, path: &str) -> Result<StreamInfo, Refusal> {
    let Some(name) = stream_name(path) else {
        return Err(Refusal::bad_request(format!(
            "stream-forked-from: {path:?} is no path like {PATH_PREFIX}NAME"
        )));
    };
    context.permissions.check(Permission::Read, &name)?;

    match context.streams.look(&name, StreamUse::Look).await {
        Ok(source) => Ok(source),
        Err(ClientError::Stream(error @ StreamError::LeftToBranches(_))) => {
            Err(Refusal::new(StatusCode::CONFLICT, error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

/// The number of the record after the `offset` from `Stream-Fork-Offset`.
async fn sequence_at(
    streams: &NodeStreams,
    source: &StreamInfo,
    offset: &str,
) -> Result<u64, Refusal> {
    match Start::parse(offset.trim()) {
        Some(Start::Now) => Ok(source.sequences.end),
        Some(Start::Beginning) => Ok(source.sequences.start),
        Some(Start::At(offset)) => {
            let is_trimmed = offset.sequence() < source.sequences.start;
            if is_trimmed || offset.verify(streams, source).await?.is_none() {
                let message = "stream-fork-offset: the source does not have this offset";
                return Err(Refusal::bad_request(message));
            }
            Ok(offset.sequence())
        }
        None => Err(Refusal::bad_request("stream-fork-offset: it is none that this server gave")),
    }
}

/// A point in a stream that may be inside of a record.
struct Point {
    /// The record in which or before which the point is.
    sequence: u64,
    /// The bytes of that record before the point.
    partial_record: Vec<u8>,
}

impl Point {
    fn before(sequence: u64) -> Point {
        Point { sequence, partial_record: Vec::new() }
    }
}

/// The point that is `sub_offset` past the start of the record `start`. The sub-offset counts the
/// records of a JSON stream, and the bytes of any other stream.
async fn advance(
    streams: &NodeStreams,
    source: &StreamInfo,
    start: u64,
    sub_offset: u64,
) -> Result<Point, Refusal> {
    if source.settings.is_json() || sub_offset == 0 {
        return within(source, Point::before(start.saturating_add(sub_offset)));
    }

    let search = ByteSearch { point: Point::before(start), remaining_bytes: sub_offset };
    let mut cursor = ReadCursor::at(start);
    let (search, _) = streams.read_records(source, &mut cursor, search, ByteSearch::pass).await?;
    if search.remaining_bytes > 0 {
        return Err(beyond_the_end());
    }
    within(source, search.point)
}

fn within(source: &StreamInfo, point: Point) -> Result<Point, Refusal> {
    if point.sequence > source.sequences.end { Err(beyond_the_end()) } else { Ok(point) }
}

fn beyond_the_end() -> Refusal {
    Refusal::bad_request("stream-fork-sub-offset: it is behind the end of the source")
}

/// Moves a point forward by a number of bytes, record by record.
struct ByteSearch {
    point: Point,
    remaining_bytes: u64,
}

impl ByteSearch {
    fn pass(&mut self, record: RecordView<'_>) -> ControlFlow<()> {
        let remaining_bytes = usize::try_from(self.remaining_bytes).unwrap_or(usize::MAX);
        if remaining_bytes < record.bytes.len() {
            self.point.partial_record = record.bytes[..remaining_bytes].to_vec();
            self.remaining_bytes = 0;
        } else {
            self.point.sequence = record.sequence + 1;
            self.remaining_bytes -= record.bytes.len() as u64;
        }
        if self.remaining_bytes == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
