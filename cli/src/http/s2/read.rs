//! Reads records with their numbers and times, once or as events.
//!
//! Invariants
//!  E1. Events end in the normal way only if no record can follow: the client would take the end
//!      for the end of the stream.
//!                                                                          test
//!                                                                          `a_stopping_node_says_so`
//!                                                                          in tests/s2.rs
//!  E2. An answer to a read that finds records has one at least.
//!      test `a_long_record_names_the_other_door`
//!  E3. An `EventSource` that connects again continues behind a record that is too long, and never
//!      in another stream of the same name.
//!      tests `events_continue_behind_a_long_record`, `events_belong_to_one_stream` in tests/s2.rs
//!  E4. The records and the tail of a response are those of one look at the stream.
//!          test `a_read_describes_one_state` in tests/s2/responses.rs
//!
//! Bounds: [`RECORDS_MAX`] records and [`BATCH_BYTES_MAX`] in an answer or event. While memory is
//! scarce, [`SCARCE_BYTES`] or one longer record.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::header::ACCEPT;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri};
use bytes::Bytes;
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{StreamInfo, StreamUse};
use futures_util::stream;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::{
    Answer, BATCH_BYTES_MAX, Call, Fields, Format, RECORDS_MAX, json_answer, look, position,
    tail_of, tail_time,
};
use crate::http::access::{Right, Rights};
use crate::http::common::{
    ATTEMPTS_MAX, Form, Limits, NUMBERED_BYTES, Offset, Piece, RecordReader, Refusal, SHORT_BYTES,
    empty, events_of, header, quiet_max,
};

/// The longest record in an answer.
const RECORD_BYTES_MAX: usize = BATCH_BYTES_MAX - NUMBERED_BYTES;
/// About so many bytes of JSON are read at once. The last record may be shorter than
/// [`SHORT_BYTES`], and is added anyway.
const ANSWER_BYTES: usize = BATCH_BYTES_MAX - 2 * SHORT_BYTES;
/// The same while memory is scarce. The kernel takes so much for a client that reads nothing.
const SCARCE_BYTES: usize = 64 << 10;
pub(super) const FRONT: &str = "{\"records\":[";
/// The longest time that an answer waits for records. Many proxies give up after 50 or 60 s.
pub(super) const WAIT_MAX: u64 = 30;
/// The longest time, in seconds, for which events go on without a record. Without `wait`, they do
/// not end.
const EVENTS_WAIT_MAX: u64 = 24 * 3600;
/// Without records, events have a ping after this time. Some clients give up after 20 s without
/// one.
pub(super) const PING: Duration = Duration::from_secs(10);

/// Where a read begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    Number(u64),
    Time(u64),
    /// So many records before the end.
    Tail(u64),
}

/// The query of a read.
#[derive(Debug)]
struct Query {
    start: Start,
    clamp: bool,
    /// Most records, and most bytes.
    count: Option<u64>,
    bytes: Option<u64>,
    /// Only records before this time.
    until_ms: Option<u64>,
    /// Seconds to wait for records.
    wait: Option<u64>,
}

impl Query {
    fn parse(uri: &Uri) -> Result<Query, Refusal> {
        let mut fields = Fields::of(uri);
        let starts = [
            fields.number("seq_num")?.map(Start::Number),
            fields.number("timestamp")?.map(Start::Time),
            fields.number("tail_offset")?.map(Start::Tail),
        ];
        let mut starts = starts.into_iter().flatten();
        let start = starts.next().unwrap_or(Start::Tail(0));
        let until_ms = fields.number("until")?;
        if starts.next().is_some() {
            return Err(Refusal::invalid("use one of seq_num, timestamp and tail_offset"));
        }
        if let (Start::Time(time), Some(until)) = (start, until_ms)
            && time >= until
        {
            return Err(Refusal::invalid(format!(
                "timestamp: {time} is not before until, {until}"
            )));
        }
        let clamp = fields.text("clamp").is_some_and(|value| value == "true");
        let count = fields.number("count")?;
        let bytes = fields.number("bytes")?;
        let wait = fields.number("wait")?;
        fields.end()?;
        Ok(Query { start, clamp, count, bytes, until_ms, wait })
    }

    /// The number of the first record.
    async fn begin(&self, call: &Call<'_>, info: &StreamInfo) -> Result<u64, Refusal> {
        let range = &info.sequences;
        Ok(match self.start {
            Start::Number(number) if number > range.end && !self.clamp => {
                return Err(at_end(&tail_of(call.streams, info).await?));
            }
            // If the first ones were removed, the numbers of the others show it.
            Start::Number(number) => number.clamp(range.start, range.end),
            Start::Time(time_ms) => {
                let number = call.streams.sequence_at_time(info, time_ms).await?;
                // A reader that waits would get records from before its time.
                if number == range.end && time_ms > now_ms() && !self.clamp {
                    return Err(at_end(&tail_of(call.streams, info).await?));
                }
                number
            }
            Start::Tail(records) => range.end.saturating_sub(records).max(range.start),
        })
    }
}

pub(super) async fn tail(call: &Call<'_>, name: &str) -> Answer {
    let info = look(call, name, Right::Read, StreamUse::Look).await?;
    let json = json!({"tail": tail_of(call.streams, &info).await?});
    json_answer(StatusCode::OK, json.to_string())
}

pub(super) fn wants_events(headers: &HeaderMap) -> Result<bool, Refusal> {
    let kinds = header(headers, ACCEPT.as_str())?;
    Ok(kinds.is_some_and(|kinds| kinds.to_ascii_lowercase().contains("text/event-stream")))
}

pub(super) async fn records(call: &Call<'_>, name: &str, head: &Parts) -> Answer {
    let mut query = Query::parse(&head.uri)?;
    let format = Format::of(&head.headers)?;
    let wants_events = wants_events(&head.headers)?;
    let info = look(call, name, Right::Read, StreamUse::Read).await?;
    if !wants_events {
        return once(call, info, &query, format).await;
    }
    let known = header(&head.headers, "last-event-id")?.filter(|id| !id.is_empty());
    let mut sent = (0, 0);
    if let Some(id) = known {
        let numbers: Option<Vec<u64>> = id.split(',').map(|number| number.parse().ok()).collect();
        let Some([last, records, bytes, stream]) = numbers.as_deref() else {
            let text = format!("last-event-id: {id:?} is none that this server gave");
            return Err(Refusal::invalid(text));
        };
        if *stream != info.id.get() {
            let text = format!(
                "the stream of the event {id} was deleted, and {name:?} is a new one: read from seq_num=0"
            );
            return Err(Refusal::new(StatusCode::GONE, text).coded("stream_not_found"));
        }
        query.start = Start::Number(last.saturating_add(1));
        sent = (*records, *bytes);
    }
    let from = query.begin(call, &info).await?;
    let reader = EventReader::new(call, &info, from, (query, format, sent));
    if known.is_some() && (reader.is_spent() || info.is_closed && from == info.sequences.end) {
        // After a 200, browsers would ask again for ever.
        return Ok(empty(StatusCode::NO_CONTENT));
    }
    Ok(events_of(stream::unfold(reader, |mut reader| async {
        let event = reader.next_event().await?;
        Some((event, reader))
    })))
}

/// There is no record yet.
fn at_end(tail: &Value) -> Refusal {
    Refusal::new(StatusCode::RANGE_NOT_SATISFIABLE, "").telling(json!({"tail": tail}))
}

/// Reads records from this number on. `bytes`: the limit of the client.
fn reader_of(
    call: &Call<'_>,
    info: &StreamInfo,
    from: u64,
    (format, until_ms, bytes): (Format, Option<u64>, Option<u64>),
) -> RecordReader {
    let mut reader = RecordReader::new(call.streams, info, call.answers, Offset::at(from));
    reader.form = Form::Numbered { is_base64: format == Format::Base64 };
    reader.limits = Limits { until_ms, bytes, record_bytes: Some(RECORD_BYTES_MAX) };
    reader
}

/// The next records, at most `count`, behind `front`. E2.
async fn read(
    reader: &mut RecordReader,
    front: &'static str,
    (count, bytes): (u64, usize),
) -> Result<Piece, Refusal> {
    let from = reader.next.sequence;
    let bytes = if reader.memory.is_scarce() { bytes.min(SCARCE_BYTES) } else { bytes };
    let piece = reader.piece(front, from.saturating_add(count), bytes).await?;
    let Some(bytes) = piece.too_long else { return Ok(piece) };
    let text = format!(
        "record {from} has {bytes} bytes, and this route returns at most {RECORD_BYTES_MAX}: read it at /v1/stream/{}, and go \
         on here with seq_num={}",
        reader.info.name,
        from + 1
    );
    let json = json!({"code": "invalid", "message": text, "next_seq_num": from + 1});
    Err(Refusal::invalid(text).telling(json))
}

async fn once(call: &Call<'_>, mut info: StreamInfo, query: &Query, format: Format) -> Answer {
    let from = query.begin(call, &info).await?;
    let wait = Duration::from_secs(query.wait.unwrap_or(0).min(WAIT_MAX));
    if from == info.sequences.end && query.count != Some(0) {
        // 416 would tell this reader that it has missed nothing.
        let were_removed = matches!(query.start, Start::Number(number) if number < from);
        if !wait.is_zero() {
            info = wait_for_records(call, info, from, wait).await?;
        } else if !were_removed {
            return Err(at_end(&tail_of(call.streams, &info).await?));
        }
    }
    for _ in 1..ATTEMPTS_MAX {
        match answer_from(call, &info, from, query, format).await {
            // The first records were trimmed since the look.
            Err(refusal) if refusal.status == StatusCode::GONE => {
                info = call.streams.look_again(&info, StreamUse::Look).await?;
            }
            answer => return answer,
        }
    }
    answer_from(call, &info, from, query, format).await
}

/// Describes the stream when it has records from this number on or is closed, or after `wait`.
async fn wait_for_records(
    call: &Call<'_>,
    mut info: StreamInfo,
    from: u64,
    wait: Duration,
) -> Result<StreamInfo, Refusal> {
    let deadline = Instant::now() + wait;
    let watch = call.streams.watch(&info);
    loop {
        // Before the look, so that no record comes between them unnoticed.
        let changed = watch.changed();
        info = call.streams.look_again(&info, StreamUse::Read).await?;
        let has_records = info.sequences.end > from.max(info.sequences.start);
        let now = Instant::now();
        if has_records || info.is_closed || now >= deadline {
            return Ok(info);
        }
        let _ = timeout_at(deadline.min(now + quiet_max(&info)), changed).await;
    }
}

/// The records from a number on, and the tail, as `info` describes the stream. E4.
async fn answer_from(
    call: &Call<'_>,
    info: &StreamInfo,
    from: u64,
    query: &Query,
    format: Format,
) -> Answer {
    let from = from.max(info.sequences.start);
    let wanted = query.count.unwrap_or(u64::MAX).min(RECORDS_MAX as u64);
    let count = wanted.min(info.sequences.end.saturating_sub(from));
    let mut piece = Piece { bytes: FRONT.into(), ..Piece::default() };
    if count > 0 {
        let mut reader = reader_of(call, info, from, (format, query.until_ms, query.bytes));
        piece = read(&mut reader, FRONT, (count, ANSWER_BYTES)).await?;
        if piece.records == 0 && !piece.is_limited {
            return Err(Refusal::later("this node does not have the records yet"));
        }
    }
    call.rights.check(Right::Read, &info.name)?;
    let tail = match piece.records > 0 && piece.next.sequence == info.sequences.end {
        true => position(info.sequences.end, piece.last_ms),
        false => tail_of(call.streams, info).await?,
    };
    piece.bytes.extend_from_slice(format!("],\"tail\":{tail}}}").as_bytes());
    json_answer(StatusCode::OK, piece.into_bytes())
}

/// Sends records as they come.
struct EventReader {
    rights: Rights,
    records: RecordReader,
    query: Query,
    /// Records and bytes so far, also on earlier connections.
    sent: (u64, u64),
    /// The events end if no record comes for this time.
    wait: Option<Duration>,
    /// When the last records were sent.
    last: Instant,
    /// The time of the record before the next one; 0 if that is unknown.
    last_ms: u64,
    has_ended: bool,
}

impl EventReader {
    fn new(
        call: &Call<'_>,
        info: &StreamInfo,
        from: u64,
        (query, format, sent): (Query, Format, (u64, u64)),
    ) -> EventReader {
        let is_bounded = query.count.or(query.bytes).or(query.until_ms).is_some();
        // As S2 has it: with a limit, the end of the stream ends the events too.
        let wait = query.wait.or(is_bounded.then_some(0));
        let wait = wait.map(|seconds| Duration::from_secs(seconds.min(EVENTS_WAIT_MAX)));
        EventReader {
            rights: call.rights.clone(),
            records: reader_of(call, info, from, (format, query.until_ms, None)),
            query,
            sent,
            wait,
            last: Instant::now(),
            last_ms: 0,
            has_ended: false,
        }
    }

    /// Records and bytes that are left of the client's limits.
    fn left(&self) -> (u64, Option<u64>) {
        let (records, bytes) = self.sent;
        let count = self.query.count.map_or(u64::MAX, |count| count.saturating_sub(records));
        (count, self.query.bytes.map(|most| most.saturating_sub(bytes)))
    }

    fn is_spent(&self) -> bool {
        matches!(self.left(), (0, _) | (_, Some(0)))
    }

    async fn next_event(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }
        match self.find_event().await {
            Ok(event) => Some(event),
            Err(failure) => {
                self.has_ended = true;
                let error = in_event(failure.to_json());
                let next = error["next_seq_num"].as_u64();
                let id = next.map_or_else(String::new, |next| self.id_before(next));
                Some(format!("event: error\ndata: {error}\n{id}\n").into())
            }
        }
    }

    async fn find_event(&mut self) -> Result<Bytes, Refusal> {
        if self.is_spent() {
            return Ok(self.end());
        }
        let (count, bytes) = self.left();
        let from = self.records.next.sequence;
        self.records.limits.bytes = bytes;
        let ping = Instant::now() + PING.min(quiet_max(&self.records.info));
        let ends = self.wait.map(|wait| self.last + wait);
        let until = ends.map_or(ping, |ends| ends.min(ping));
        let is_scarce = self.records.has_all || self.records.memory.is_scarce();
        let bytes = if is_scarce { SCARCE_BYTES } else { ANSWER_BYTES };
        let end = from.saturating_add(count.min(RECORDS_MAX as u64));
        let wanted = ("event: batch\ndata: {\"records\":[", end, bytes);
        let mut next = self.records.next_text(("batch", until), wanted, write_batch).await?;
        if next.is_none() && ends.is_some_and(|ends| Instant::now() >= ends) {
            // Records may have come while the client took the last event.
            self.records.has_all = false;
            next = self.records.next_text(("batch", until), wanted, write_batch).await?;
        }
        self.rights.check(Right::Read, &self.records.info.name)?;
        let piece = next.unwrap_or_default();
        if piece.records > 0 {
            self.last = Instant::now();
            self.last_ms = piece.last_ms;
            self.sent = (self.sent.0 + piece.records as u64, self.sent.1 + piece.counted);
            let id = self.id_before(piece.next.sequence);
            return self.records.join(piece, &format!("{id}\n")).await;
        }
        if piece.too_long.is_some() {
            read(&mut self.records, "", (count, bytes)).await?;
        }
        let is_late = ends.is_some_and(|ends| Instant::now() >= ends);
        if is_late || piece.is_limited || piece.end.is_closed {
            return Ok(self.end());
        }
        self.ping().await
    }

    /// The line with the id of an event. A client that has it continues with the record `next`.
    fn id_before(&self, next: u64) -> String {
        let last = next.saturating_sub(1);
        let (records, bytes) = self.sent;
        format!("id: {last},{records},{bytes},{}\n", self.records.info.id.get())
    }

    /// It also keeps the stream from expiring.
    async fn ping(&mut self) -> Result<Bytes, Refusal> {
        let RecordReader { streams, info, next, .. } = &self.records;
        let now = streams.look_again(info, StreamUse::Read).await?;
        // The tail is that of the last read: a client may continue from it.
        if self.last_ms == 0 && now.sequences.end == next.sequence {
            self.last_ms = tail_time(streams, &now).await?;
        }
        let ping = json!({"timestamp": now_ms(), "tail": position(next.sequence, self.last_ms)});
        Ok(format!("event: ping\ndata: {ping}\n\n").into())
    }

    fn end(&mut self) -> Bytes {
        self.has_ended = true;
        Bytes::from_static(b"data: [DONE]\n\n")
    }
}

/// Ends the data of an event.
fn write_batch(piece: &mut Piece) {
    let tail = match piece.end.is_at_end {
        true => format!(",\"tail\":{}", position(piece.next.sequence, piece.last_ms)),
        false => String::new(),
    };
    piece.bytes.extend_from_slice(format!("]{tail}}}\n").as_bytes());
}

/// The answer 503 as an event: after a normal end, clients of S2 would not come back.
pub(in crate::http) async fn refusal_event(refusal: Body) -> Body {
    let text = to_bytes(refusal, SHORT_BYTES).await.unwrap_or_default();
    let json = serde_json::from_slice(&text).unwrap_or_else(|_| json!({"code": "unavailable"}));
    Body::from(format!("event: error\ndata: {}\n\n", in_event(json)))
}

/// A failure as the data of an event. Clients come back after `server_draining`.
pub(super) fn in_event(mut json: Value) -> Value {
    if json["code"] == "unavailable" {
        json["code"] = "server_draining".into();
    }
    json
}
