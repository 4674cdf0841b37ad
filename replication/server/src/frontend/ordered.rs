//! [`OrderedWriter`]: stores the pipelined appends of one client in order, and without a gap.
//!
//! A [`Piece`] is one append of the client. The writer joins consecutive pieces into a group, and
//! stores each group as one append. A record's envelope has its key, headers and timestamp. A
//! command is a record that fences or trims the stream.
//!
//! Invariants
//!  ORDERED-1. No piece is stored after an earlier one has failed: one append is in flight, and the
//!      writer ends at its first error. Test: `nothing_is_stored_behind_a_refused_frame` in
//!      cli/tests/http/s2/sessions.rs.
//!  ORDERED-2. Joining changes no result: a piece is stored if it would have been stored alone, and
//!      gets the same kind of receipt. Tests: `joined_frames_get_their_own_times` there, and
//!      `pieces_are_joined_only_if_their_conditions_agree`.
//!
//! Bounds: a group has about [`GROUP_BYTES_MAX`], and as much may wait behind it.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::pin::Pin;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::options::Ack;
use cairnlog_client::wire::request::Outcome;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{Envelope, StreamAppend, StreamInfo};

use super::{MemoryBudget, MemoryExhausted, NodeStreams, PartReceipt, Reservation, Tail};

const GROUP_BYTES_MAX: usize = 2 << 20;

/// The records of one append of a client, with its conditions, for an [`OrderedWriter`].
#[derive(Debug)]
pub struct Piece {
    /// The envelope and the body of each record.
    bytes: Vec<u8>,
    lengths: Vec<RecordLengths>,
    kind: Kind,
    /// The timestamp of the first record, and the highest of all. A missing one counts as 0.
    first_timestamp: u64,
    highest_timestamp: u64,
    expected_sequence: Option<u64>,
    fencing_token: Option<String>,
    _reservation: Reservation,
}

#[derive(Clone, Copy, Debug)]
struct RecordLengths {
    envelope_bytes: usize,
    body_bytes: usize,
}

/// Decides which pieces can be joined. The leader reports the stream times of the first and the
/// last record of an append. Those between follow from them, if all records or none have a
/// timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    WithoutTimestamps,
    WithTimestamps,
    /// Only some records have a timestamp, or there is a command, which may change the outcome of
    /// the next piece.
    Alone,
}

impl Kind {
    /// An invalid envelope can be of any kind: the leader refuses its group, whose pieces are then
    /// sent one by one.
    fn of(envelope: &Envelope<'_>) -> Kind {
        if envelope.command().is_some() {
            Kind::Alone
        } else if envelope.timestamp().is_some() {
            Kind::WithTimestamps
        } else {
            Kind::WithoutTimestamps
        }
    }
}

impl Piece {
    /// Copies the records and commands of `append`, and nothing else of it. The copy counts against
    /// `memory` until the piece is stored or dropped.
    ///
    /// # Errors
    /// The memory did not become free within 10 s.
    pub async fn with_records_of(
        append: &StreamAppend<'_>,
        memory: &MemoryBudget,
    ) -> Result<Piece, MemoryExhausted> {
        let bodies = append.record_bytes();
        let stored_bytes = append.stored_bytes();
        let reservation = memory.reserve_counted(memory_bytes(stored_bytes, bodies.len())).await?;
        let mut bytes = Vec::with_capacity(stored_bytes);
        let mut lengths = Vec::with_capacity(bodies.len());
        let first = Envelope::of_valid(append.envelope_bytes(0));
        let mut kind = Kind::of(&first);
        let mut highest_timestamp = 0;
        for (index, body) in bodies.iter().enumerate() {
            let envelope = append.envelope_bytes(index);
            let decoded = Envelope::of_valid(envelope);
            if Kind::of(&decoded) != kind {
                kind = Kind::Alone;
            }
            highest_timestamp = highest_timestamp.max(decoded.timestamp().unwrap_or(0));
            bytes.extend_from_slice(envelope);
            bytes.extend_from_slice(body);
            lengths.push(RecordLengths { envelope_bytes: envelope.len(), body_bytes: body.len() });
        }
        Ok(Piece {
            bytes,
            lengths,
            kind,
            first_timestamp: first.timestamp().unwrap_or(0),
            highest_timestamp,
            expected_sequence: None,
            fencing_token: None,
            _reservation: reservation,
        })
    }

    /// With `Some`, the piece is stored only if its first record gets this sequence number.
    #[must_use]
    pub fn expecting(self, expected_sequence: Option<u64>) -> Piece {
        Piece { expected_sequence, ..self }
    }

    /// With `Some`, the piece is stored only if the stream has this fencing token.
    #[must_use]
    pub fn with_fencing_token(self, fencing_token: Option<String>) -> Piece {
        Piece { fencing_token, ..self }
    }

    fn memory_bytes(&self) -> usize {
        memory_bytes(self.bytes.len(), self.lengths.len())
    }

    /// The encoded envelope and the body of each record.
    fn records(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.bytes.as_slice();
        self.lengths.iter().map(move |lengths| {
            let (envelope, later) = rest.split_at(lengths.envelope_bytes);
            let (body, later) = later.split_at(lengths.body_bytes);
            rest = later;
            (envelope, body)
        })
    }

    /// Whether this piece can join a group that begins with `first`, and has `records` so far.
    fn can_join(&self, first: &Piece, records: u64) -> bool {
        let next_sequence = first.expected_sequence.and_then(|first| first.checked_add(records));
        self.kind == first.kind
            && self.kind != Kind::Alone
            && self.fencing_token == first.fencing_token
            && (self.expected_sequence.is_none() || self.expected_sequence == next_sequence)
    }
}

/// The memory that a piece occupies.
fn memory_bytes(stored_bytes: usize, records: usize) -> usize {
    size_of::<Piece>() + stored_bytes + records * size_of::<RecordLengths>()
}

/// Where a [`Piece`] was stored. A time is `None` if it is not known.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PieceReceipt {
    /// The sequence numbers of the records.
    pub sequences: Range<u64>,
    /// The [stream time](Envelope::stream_time_ms) of the first record.
    pub first_stream_time_ms: Option<u64>,
    /// The stream time of the last record.
    pub last_stream_time_ms: Option<u64>,
    /// The end of the stream at the commit. Later pieces may have been stored with this one.
    pub tail: Tail,
}

/// An append in flight. It hands its pieces back, so that they can be retried.
type GroupAppend = Pin<Box<dyn Future<Output = (Vec<Piece>, GroupResult)> + Send>>;
type GroupResult = Result<Vec<PieceReceipt>, ClientError>;

/// Appends to one stream for a client that does not wait for its acknowledgements.
///
/// [`push`](Self::push) pieces while the writer [has capacity](Self::has_room), and await
/// [`next_receipts`](Self::next_receipts) meanwhile. The pieces that arrive during one append are
/// joined into the next one. The writer checks no permissions.
pub struct OrderedWriter {
    streams: NodeStreams,
    name: String,
    id: Lsn,
    ack: Ack,
    waiting: VecDeque<Piece>,
    waiting_bytes: usize,
    /// How many of the first waiting pieces were refused as a group, and are now sent one by one.
    pieces_to_retry: usize,
    in_flight: Option<GroupAppend>,
    has_failed: bool,
}

impl fmt::Debug for OrderedWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderedWriter").field("name", &self.name).finish_non_exhaustive()
    }
}

impl OrderedWriter {
    /// A writer for the stream that `info` describes, and for no later stream of the same name.
    #[must_use]
    pub fn new(streams: &NodeStreams, info: &StreamInfo, ack: Ack) -> OrderedWriter {
        OrderedWriter {
            streams: streams.clone(),
            name: info.name.clone(),
            id: info.id,
            ack,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            pieces_to_retry: 0,
            in_flight: None,
            has_failed: false,
        }
    }

    /// Whether less than 2 MiB are waiting. If not, stop reading from the client.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.waiting_bytes < GROUP_BYTES_MAX
    }

    /// Queues a piece. After an error, the piece is dropped.
    pub fn push(&mut self, piece: Piece) {
        if !self.has_failed {
            self.waiting_bytes += piece.memory_bytes();
            self.waiting.push_back(piece);
        }
    }

    /// Whether no piece is waiting or in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.waiting.is_empty()
    }

    /// Stores the oldest pieces, and returns a receipt for each. The list is empty if the writer is
    /// idle. No append is in flight when this returns. If the future is dropped, the next call
    /// continues the same append, so it can be used in `select!`.
    ///
    /// # Errors
    /// The oldest piece has failed. The writer has dropped all pieces. If the
    /// [outcome](ClientError::outcome) is unknown, some of the oldest may have been stored.
    pub async fn next_receipts(&mut self) -> Result<Vec<PieceReceipt>, ClientError> {
        loop {
            if self.in_flight.is_none() && !self.waiting.is_empty() {
                self.in_flight = Some(self.start_append());
            }
            let Some(in_flight) = &mut self.in_flight else { return Ok(Vec::new()) };
            let (group, result) = in_flight.await;
            self.in_flight = None;

            match result {
                Ok(receipts) => return Ok(receipts),
                // Nothing was stored. The pieces before the one at fault can still succeed.
                Err(error) if group.len() > 1 && error.outcome() == Outcome::Final => {
                    self.pieces_to_retry = group.len();
                    self.put_back(group);
                }
                Err(error) => {
                    self.fail();
                    return Err(error);
                }
            }
        }
    }

    fn fail(&mut self) {
        self.has_failed = true;
        self.waiting = VecDeque::new();
        self.waiting_bytes = 0;
    }

    fn put_back(&mut self, group: Vec<Piece>) {
        for piece in group.into_iter().rev() {
            self.waiting_bytes += piece.memory_bytes();
            self.waiting.push_front(piece);
        }
    }

    fn take_group(&mut self) -> Vec<Piece> {
        let count = if self.pieces_to_retry > 0 { 1 } else { group_length(&self.waiting) };
        self.pieces_to_retry = self.pieces_to_retry.saturating_sub(1);
        let group: Vec<Piece> = self.waiting.drain(..count).collect();
        self.waiting_bytes -= group.iter().map(Piece::memory_bytes).sum::<usize>();
        if self.waiting.is_empty() {
            // An idle writer holds no buffer.
            self.waiting.shrink_to_fit();
        }
        group
    }

    fn start_append(&mut self) -> GroupAppend {
        let group = self.take_group();
        let streams = self.streams.clone();
        let name = self.name.clone();
        let id = self.id;
        let ack = self.ack;
        Box::pin(async move {
            let append = join(StreamAppend::to(&name).identified(id), &group);
            let result = streams.append_with_receipt(&[append], ack).await.map(|receipt| {
                receipt.parts.iter().flat_map(|part| split_receipt(part, &group)).collect()
            });
            (group, result)
        })
    }
}

/// How many of the oldest pieces can be stored as one append.
fn group_length(waiting: &VecDeque<Piece>) -> usize {
    let Some(first) = waiting.front() else { return 0 };
    let mut records = 0;
    let mut bytes = 0;
    for (index, piece) in waiting.iter().enumerate() {
        bytes += piece.memory_bytes();
        if index > 0 && (bytes > GROUP_BYTES_MAX || !piece.can_join(first, records)) {
            return index;
        }
        records += piece.lengths.len() as u64;
    }
    waiting.len()
}

/// Adds the records of a group to `append`, with the conditions of its first piece. They imply the
/// conditions of the others.
fn join<'a>(mut append: StreamAppend<'a>, group: &'a [Piece]) -> StreamAppend<'a> {
    let Some(first) = group.first() else { return append };
    if let Some(sequence) = first.expected_sequence {
        append = append.expecting(sequence);
    }
    if let Some(token) = &first.fencing_token {
        append = append.with_fencing_token(token);
    }
    for (encoded, body) in group.iter().flat_map(Piece::records) {
        // Only a piece that is alone can have a command.
        if first.kind == Kind::Alone
            && let Ok(envelope) = Envelope::decode(encoded)
            && let Some(command) = envelope.command()
        {
            append = append.command(command, envelope.timestamp());
        } else {
            append.push_record(Cow::Borrowed(encoded), body);
        }
    }
    append
}

/// Derives the receipt of each piece from that of its group.
///
/// The stream time of a record is the highest timestamp so far, but at least the time of the record
/// before the group, and at most the leader's clock. The receipt lacks these two bounds. Clamping
/// to the stream times of the group's first and last record has the same effect.
fn split_receipt(part: &PartReceipt, group: &[Piece]) -> Vec<PieceReceipt> {
    let bounds = part.first_stream_time_ms.zip(part.tail.stream_time_ms);
    let stream_time = |timestamp: u64| bounds.map(|(low, high)| timestamp.max(low).min(high));

    let mut receipts = Vec::with_capacity(group.len());
    let mut start = part.sequences.start;
    let mut highest = 0;
    for piece in group {
        let highest_at_first = highest.max(piece.first_timestamp);
        highest = highest.max(piece.highest_timestamp);
        let end = start + piece.lengths.len() as u64;
        receipts.push(PieceReceipt {
            sequences: start..end,
            first_stream_time_ms: if start == part.sequences.start {
                part.first_stream_time_ms
            } else {
                stream_time(highest_at_first)
            },
            last_stream_time_ms: if end == part.sequences.end {
                part.tail.stream_time_ms
            } else {
                stream_time(highest)
            },
            tail: part.tail,
        });
        start = end;
    }
    receipts
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::streams::{Command, NewRecord};

    use super::*;

    async fn piece(append: StreamAppend<'_>) -> Piece {
        Piece::with_records_of(&append, &MemoryBudget::default()).await.unwrap()
    }

    async fn plain() -> Piece {
        piece(StreamAppend::to("a").record("x").record("y")).await
    }

    async fn timed(timestamps: &[u64]) -> Piece {
        let records = timestamps.iter().map(|timestamp| NewRecord::new("x").timestamp(*timestamp));
        piece(records.fold(StreamAppend::to("a"), StreamAppend::whole)).await
    }

    /// ORDERED-2.
    #[tokio::test]
    async fn pieces_are_joined_only_if_their_conditions_agree() {
        let joins = |first: Piece, second: Piece| group_length(&[first, second].into()) == 2;
        let at = async |sequence| plain().await.expecting(Some(sequence));
        let fenced = async |token: &str| plain().await.with_fencing_token(Some(token.to_owned()));
        let fence = async || piece(StreamAppend::to("a").command(Command::Fence("t"), None)).await;
        let long = vec![0; GROUP_BYTES_MAX];

        assert!(joins(plain().await, plain().await));
        assert!(joins(at(5).await, at(7).await));
        assert!(joins(at(5).await, plain().await));
        assert!(joins(fenced("t").await, fenced("t").await));
        assert!(joins(timed(&[1]).await, timed(&[2]).await));
        assert!(!joins(at(5).await, at(6).await));
        assert!(!joins(plain().await, at(2).await));
        assert!(!joins(plain().await, fenced("t").await));
        assert!(!joins(plain().await, timed(&[2]).await));
        assert!(!joins(fence().await, fence().await));
        assert!(!joins(plain().await, piece(StreamAppend::to("a").record(&long)).await));
    }

    #[tokio::test]
    async fn the_times_of_a_piece_stay_between_those_of_its_group() {
        let group = [timed(&[3, 20]).await, timed(&[15, 30]).await, timed(&[99, 40]).await];
        let tail =
            Tail { next_sequence: 8, last_lsn: Lsn::NONE, time_ms: None, stream_time_ms: Some(50) };
        let part = PartReceipt { sequences: 2..8, first_stream_time_ms: Some(10), tail };
        let found: Vec<_> = split_receipt(&part, &group)
            .into_iter()
            .map(|piece| (piece.sequences, piece.first_stream_time_ms, piece.last_stream_time_ms))
            .collect();
        let expected =
            [(2..4, Some(10), Some(20)), (4..6, Some(20), Some(30)), (6..8, Some(50), Some(50))];
        assert_eq!(found, expected);
    }
}
