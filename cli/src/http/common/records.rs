//! Reads the records of a stream for an answer, piece by piece.
//!
//! Bounds: a piece has as many bytes as the caller wants, or one longer record. It holds `memory`
//! until it is sent. While memory is scarce, it has at most [`PART_BYTES`] of a record that the
//! caller takes in parts.

use std::borrow::Cow;
use std::io::Write;
use std::ops::ControlFlow;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cairnlog_replication::{NodeStreams, StreamInfo, StreamPart, StreamRecords, StreamWatch};

use super::answer::Refusal;
use super::memory::{Held, Memory, SHORT_BYTES};
use super::offset::Offset;
use super::until;

/// Bytes of one part of a long record. Each part costs another read of the record, but a slow
/// client holds only this much.
const PART_BYTES: usize = 1 << 20;
/// [`RecordReader::length`] reads this much at once. Other reads come between.
const COUNTED_BYTES: usize = 4 << 20;

/// How the records of a stream are joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::http) enum Form {
    /// The elements of a JSON array.
    Json,
    /// One behind the other.
    Plain,
    /// JSON objects with number, time and body, the latter as text or in base64.
    Numbered { is_base64: bool },
}

/// What a reader wants at most, besides the number of the last record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::http) struct Limits {
    /// Records before this time.
    pub(in crate::http) until_ms: Option<u64>,
    /// Bytes of the records, with [`NUMBERED_BYTES`] for each.
    pub(in crate::http) bytes: Option<u64>,
    /// The longest record.
    pub(in crate::http) record_bytes: Option<usize>,
}

/// Bytes that number and time of a record count.
pub(in crate::http) const NUMBERED_BYTES: usize = 8;

/// See the module documentation.
pub(in crate::http) struct RecordReader {
    pub(in crate::http) streams: NodeStreams,
    pub(in crate::http) info: StreamInfo,
    pub(in crate::http) form: Form,
    /// Where the next piece begins.
    pub(in crate::http) next: Offset,
    /// So many bytes of the next record were in earlier pieces.
    pub(in crate::http) sent: usize,
    /// Takes long records in parts while memory is scarce.
    pub(in crate::http) takes_parts: bool,
    pub(in crate::http) memory: Memory,
    pub(in crate::http) open: Option<StreamRecords>,
    pub(in crate::http) watch: Option<Arc<StreamWatch>>,
    pub(in crate::http) limits: Limits,
    /// The longest record so far that was too long for a piece.
    longest: usize,
    /// It has been at the end of the stream.
    pub(in crate::http) has_all: bool,
    /// The last piece did not reach the end, so the next one may be longer.
    pub(in crate::http) is_behind: bool,
}

/// Some records, joined.
#[derive(Debug, Default)]
pub(in crate::http) struct Piece {
    pub(in crate::http) bytes: Vec<u8>,
    pub(in crate::http) records: usize,
    /// Their bytes, as [`Limits::bytes`] counts them.
    pub(in crate::http) counted: u64,
    /// The time of the last one.
    pub(in crate::http) last_ms: u64,
    /// The next record is beyond the limits.
    pub(in crate::http) is_limited: bool,
    /// The length of the next record, if it is over the limit.
    pub(in crate::http) too_long: Option<usize>,
    /// The place behind them, and what is there.
    pub(in crate::http) next: Offset,
    pub(in crate::http) end: StreamPart,
    pub(in crate::http) held: Held,
}

/// A piece while records are added.
struct Joining {
    piece: Piece,
    next: Offset,
    sent: usize,
    /// Length of a record that was left out.
    left_out: usize,
}

impl RecordReader {
    pub(in crate::http) fn new(
        streams: &NodeStreams,
        info: &StreamInfo,
        memory: &Memory,
        next: Offset,
    ) -> RecordReader {
        let form = if info.settings.is_json() { Form::Json } else { Form::Plain };
        let is_behind = next.sequence < info.sequences.end && info.bytes > SHORT_BYTES as u64;
        let streams = streams.clone();
        let info = info.clone();
        let memory = memory.clone();
        RecordReader {
            streams,
            info,
            form,
            next,
            sent: 0,
            takes_parts: false,
            memory,
            open: None,
            watch: None,
            limits: Limits::default(),
            longest: 0,
            has_all: false,
            is_behind,
        }
    }

    /// Length of the records before the number `end` as one answer.
    pub(in crate::http) async fn length(&self, end: u64) -> Result<usize, Refusal> {
        let first = self.next.sequence;
        let mut length = 0;
        let mut place = (first, None);
        while place.0 < end {
            let from = place.0;
            let read = self.streams.read_on(&self.info, place, 0, move |bytes, record| {
                *bytes += record.3.len();
                until(*bytes >= COUNTED_BYTES || record.0 + 1 >= end)
            });
            let (bytes, part, open) = read.await?;
            if part.next_sequence == from {
                return Err(missing());
            }
            place = (part.next_sequence, open);
            length = length + bytes;
        }
        // An array has a comma between two records, and brackets.
        let marks = if self.form == Form::Json { end - first + 1 } else { 0 };
        Ok(length + usize::try_from(marks).unwrap_or(usize::MAX))
    }

    /// Reads about so many bytes of the records before the number `end`. They come behind `front`.
    pub(in crate::http) async fn piece(
        &mut self,
        front: &'static str,
        end: u64,
        bytes: usize,
    ) -> Result<Piece, Refusal> {
        loop {
            let in_parts = self.takes_parts && self.memory.is_scarce();
            let record_bytes_max = if in_parts { PART_BYTES } else { usize::MAX };
            let room = bytes.max(self.longest.min(record_bytes_max));
            let held = self.memory.hold(room).await?;
            let piece = Piece { bytes: front.as_bytes().to_vec(), held, ..Piece::default() };
            let joining = Joining { piece, next: self.next, sent: self.sent, left_out: 0 };
            let lineage = self.streams.lineage(self.info.log);
            let form = self.form;
            let limits = self.limits;
            let place = (self.next.sequence, self.open.take());
            let read = self.streams.read_on(&self.info, place, joining, move |joining, record| {
                let (sequence, last_lsn, time_ms, content) = record;
                let Joining { piece, next, sent, left_out } = joining;
                let counted = piece.counted + (content.len() + NUMBERED_BYTES) as u64;
                if limits.until_ms.is_some_and(|until| time_ms >= until)
                    || limits.bytes.is_some_and(|most| counted > most)
                {
                    piece.is_limited = true;
                    return ControlFlow::Break(());
                }
                let content = content.get(*sent..).unwrap_or_default();
                let before = if piece.records > 0 { piece.bytes.len() } else { 0 };
                let is_long = content.len() > SHORT_BYTES && before + content.len() > room;
                if is_long && (piece.records > 0 || room < record_bytes_max) {
                    *left_out = content.len();
                    return ControlFlow::Break(());
                }
                if form != Form::Plain && piece.records > 0 {
                    piece.bytes.push(b',');
                }
                piece.records += 1;
                if is_long {
                    piece.bytes.extend_from_slice(&content[..room]);
                    *sent += room;
                    return ControlFlow::Break(());
                }
                match form {
                    Form::Json | Form::Plain => piece.bytes.extend_from_slice(content),
                    Form::Numbered { is_base64 } => {
                        write_numbered(&mut piece.bytes, (sequence, time_ms), content, is_base64);
                    }
                }
                piece.counted = counted;
                piece.last_ms = time_ms;
                *sent = 0;
                *next = Offset::new(lineage, sequence + 1, last_lsn);
                until(piece.bytes.len() >= bytes || next.sequence >= end)
            });
            let (Joining { mut piece, next, sent, left_out }, part, open) = read.await?;
            self.next = next;
            self.sent = sent;
            if left_out == 0 {
                // The rest of a record is read again.
                self.open = open.filter(|_| sent == 0 && !piece.is_limited);
                if part.is_at_end {
                    // What comes later may be short.
                    self.longest = 0;
                }
            } else {
                let most = self.limits.record_bytes.unwrap_or(usize::MAX);
                self.longest = self.longest.max(left_out).min(most);
                if piece.records == 0 {
                    if left_out <= most {
                        continue;
                    }
                    piece.too_long = Some(left_out);
                }
            }
            piece.next = next;
            piece.end = part;
            self.is_behind = !part.is_at_end;
            self.has_all = self.has_all || part.is_at_end;
            return Ok(piece);
        }
    }
}

/// The node has fewer records than the stream.
pub(in crate::http) fn missing() -> Refusal {
    Refusal::later("this node does not have the records yet")
}

impl Piece {
    /// The bytes. They hold their memory until they are dropped.
    pub(in crate::http) fn into_bytes(self) -> Bytes {
        self.held.with(self.bytes)
    }
}

/// Writes a record as JSON. In text, bytes that are none become `\u{fffd}`.
pub(in crate::http) fn write_numbered(
    json: &mut Vec<u8>,
    (sequence, time_ms): (u64, u64),
    content: &[u8],
    is_base64: bool,
) {
    let body = match is_base64 {
        true => Cow::Owned(BASE64_STANDARD.encode(content)),
        false => String::from_utf8_lossy(content),
    };
    // Writing to a vector cannot fail.
    let _ = write!(json, "{{\"seq_num\":{sequence},\"timestamp\":{time_ms},\"body\":");
    let _ = serde_json::to_writer(&mut *json, &body);
    json.push(b'}');
}
