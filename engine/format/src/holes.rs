//! A packed set of sequence numbers: the holes of a stream, whose records were removed by key or
//! aborted. Layout: FORMAT.md, "Holes". Performs no I/O.
//!
//! The ranges of a set are encoded as varints, in chunks of about 4 KiB. A set is immutable, and a
//! changed set shares the chunks that the change does not touch.
//!
//! Invariants
//!  HOLESET-1. Neither equality nor the encoding depends on how a set is divided into chunks.
//!     Test: `a_set_does_not_depend_on_its_history`.
//!  HOLESET-2. The cost of adding a range near the end does not grow with the set.
//!     Test: `an_abort_after_a_million_others_copies_only_the_newest_chunks`.
//!
//! Bounds: a large set needs up to 1.25 times its encoding. A lookup decodes at most
//! `RANGES_PER_MARK` ranges.

use std::fmt;
use std::iter::from_fn;
use std::ops::Range;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::bytes::{put_varint, take_varint, to_u64};
use super::layout::Decoder;

/// A chunk ends with the range that reaches this length.
const CHUNK_BYTES: usize = 4096;
/// The number of ranges from one [`Mark`] of a chunk to the next.
const RANGES_PER_MARK: usize = 64;
/// A large set has from one to two times this many chunks in [`Chunks::newer`].
const NEWER_CHUNKS_MIN: usize = 16;

/// Ranges of sequence numbers, of which no two touch. A clone copies one pointer.
#[derive(Clone, Default)]
pub struct Holes(Option<Arc<Chunks>>);

#[derive(Debug, Default)]
struct Chunks {
    /// The first chunks of a large set. Sets that differ only after them share this list.
    older: Option<Arc<[PlacedChunk]>>,
    newer: Vec<PlacedChunk>,
    count: u64,
    encoded_bytes: u64,
}

#[derive(Clone, Debug)]
struct PlacedChunk {
    /// How many sequence numbers all earlier chunks have.
    count_before: u64,
    /// The length of their encoding.
    bytes_before: u64,
    chunk: Arc<Chunk>,
}

/// Consecutive ranges of a set.
#[derive(Debug, Default)]
struct Chunk {
    /// From the start of the first range to the end of the last one.
    span: Range<u64>,
    count: u64,
    /// For each range, its distance from the previous one, and its length. The first distance is 0.
    bytes: Vec<u8>,
    marks: Vec<Mark>,
}

/// A place in a chunk at which decoding can begin.
#[derive(Clone, Copy, Debug)]
struct Mark {
    offset: usize,
    previous_end: u64,
    count_before: u64,
}

impl Chunk {
    /// The last mark from which decoding still finds every range that ends after `sequence`.
    fn mark_before(&self, sequence: u64) -> Mark {
        let passed = self.marks.partition_point(|mark| mark.previous_end <= sequence);
        let start = Mark { offset: 0, previous_end: self.span.start, count_before: 0 };
        self.marks[..passed].last().copied().unwrap_or(start)
    }

    fn ranges_at(&self, mark: Mark) -> impl Iterator<Item = Range<u64>> {
        let mut decoder = Decoder::new(&self.bytes[mark.offset..]);
        let mut end = mark.previous_end;
        from_fn(move || {
            let start = end + take_varint(&mut decoder)?;
            end = start + take_varint(&mut decoder)?;
            Some(start..end)
        })
    }

    fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.ranges_at(self.mark_before(0))
    }
}

impl Holes {
    /// The empty set, for streams that store none.
    #[inline]
    pub fn none() -> &'static Holes {
        static NONE: Holes = Holes(None);
        &NONE
    }

    /// Whether there is no hole.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The number of sequence numbers in the set.
    #[inline]
    pub fn count(&self) -> u64 {
        self.0.as_ref().map_or(0, |chunks| chunks.count)
    }

    /// The length of what [`Holes::encode`] writes.
    #[inline]
    pub fn encoded_bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |chunks| chunks.encoded_bytes)
    }

    /// From the start of the first range to the end of the last one. `0..0` for the empty set.
    pub fn span(&self) -> Range<u64> {
        match (self.chunks().next(), self.chunks().next_back()) {
            (Some(first), Some(last)) => first.chunk.span.start..last.chunk.span.end,
            _ => 0..0,
        }
    }

    /// Whether a sequence number is in a hole.
    #[inline]
    pub fn contains(&self, sequence: u64) -> bool {
        self.next_kept(sequence) != sequence
    }

    /// The first sequence number from `sequence` on that is not in the set.
    #[inline]
    pub fn next_kept(&self, sequence: u64) -> u64 {
        if self.is_empty() {
            return sequence;
        }
        let hole = self.ranges_from(sequence).next();
        hole.filter(|hole| hole.start == sequence).map_or(sequence, |hole| hole.end)
    }

    /// Whether the set has all of these sequence numbers. That is true of an empty range.
    #[inline]
    pub fn covers(&self, sequences: &Range<u64>) -> bool {
        self.next_kept(sequences.start) >= sequences.end
    }

    /// How many of these sequence numbers are in the set.
    #[inline]
    pub fn count_in(&self, sequences: &Range<u64>) -> u64 {
        self.count_before(sequences.end).saturating_sub(self.count_before(sequences.start))
    }

    /// The ranges in ascending order, without the sequence numbers before `sequence`.
    pub fn ranges_from(&self, sequence: u64) -> impl Iterator<Item = Range<u64>> {
        self.chunks_from(sequence)
            .flat_map(move |placed| placed.chunk.ranges_at(placed.chunk.mark_before(sequence)))
            .filter(move |range| range.end > sequence)
            .map(move |range| range.start.max(sequence)..range.end)
    }

    /// The sequence numbers that are in either set. Decodes `other`, and the chunks it touches.
    pub fn union(&self, other: &Holes) -> Holes {
        let mut builder = HolesBuilder::default();
        if let Some(chunks) = &self.0 {
            builder.closed = chunks.older_if_before(other.span().start);
        }
        let mut added = other.ranges_from(0).peekable();
        let end = self.span().end;
        for PlacedChunk { chunk, .. } in self.chunks_from(builder.closed.end()) {
            // The last chunk also takes the added ranges after it, which avoids many small chunks.
            let reach = if chunk.span.end == end { u64::MAX } else { chunk.span.end };
            let Some(first_added) = added.peek().filter(|next| next.start <= reach) else {
                builder.push_chunk(chunk);
                continue;
            };
            let mark = builder.push_start_of(chunk, first_added.start);
            for range in chunk.ranges_at(mark) {
                builder.extend(from_fn(|| added.next_if(|next| next.start <= range.start)));
                builder.push(range);
            }
            builder.extend(from_fn(|| added.next_if(|next| next.start <= reach)));
        }
        builder.extend(added);
        builder.finish()
    }

    /// The part of the set that lies within `sequences`.
    pub fn within(&self, sequences: &Range<u64>) -> Holes {
        let Range { start, end } = *sequences;
        let is_inside = |span: &Range<u64>| start <= span.start && span.end <= end;
        if is_inside(&self.span()) {
            return self.clone();
        }
        let mut builder = HolesBuilder::default();
        for PlacedChunk { chunk, .. } in self.chunks_from(start) {
            if is_inside(&chunk.span) {
                builder.push_chunk(chunk);
            } else if chunk.span.start < end {
                builder.extend(chunk.ranges().map(|one| one.start.max(start)..one.end.min(end)));
            }
        }
        builder.finish()
    }

    /// Appends the lengths of the runs from 0 on, alternately kept and removed, as varints.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for piece in self.encoded_pieces() {
            out.extend_from_slice(&piece);
        }
    }

    /// What [`Holes::encode`] writes, in pieces of about 4 KiB.
    pub fn encoded_pieces(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut previous_end = 0;
        self.chunks().map(move |PlacedChunk { chunk, .. }| {
            let mut piece = Vec::new();
            put_varint(chunk.span.start - previous_end, &mut piece);
            piece.extend_from_slice(&chunk.bytes[1..]);
            previous_end = chunk.span.end;
            piece
        })
    }

    /// Reverses [`Holes::encode`]. `None` if the bytes are malformed.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<Holes> {
        let mut decoder = Decoder::new(bytes);
        let holes = Holes::from_runs(from_fn(|| take_varint(&mut decoder)))?;
        (holes.encoded_bytes() == to_u64(bytes.len())).then_some(holes)
    }

    /// Builds a set from the lengths of runs from 0 on, alternately kept and removed. `None` if a
    /// run after the first one is empty, the last run is kept, or the sum overflows.
    fn from_runs(mut runs: impl Iterator<Item = u64>) -> Option<Holes> {
        let mut builder = HolesBuilder::default();
        let mut end = 0_u64;
        while let Some(kept) = runs.next() {
            let removed = runs.next()?;
            if removed == 0 || (kept == 0 && end > 0) {
                return None;
            }
            let start = end.checked_add(kept)?;
            end = start.checked_add(removed)?;
            builder.push(start..end);
        }
        Some(builder.finish())
    }

    /// How many sequence numbers of the set are below `sequence`.
    fn count_before(&self, sequence: u64) -> u64 {
        let Some(placed) = self.chunks_from(sequence).next() else { return self.count() };
        let mark = placed.chunk.mark_before(sequence);
        let ranges = placed.chunk.ranges_at(mark).take_while(|range| range.start < sequence);
        let after_mark: u64 = ranges.map(|range| range.end.min(sequence) - range.start).sum();
        placed.count_before + mark.count_before + after_mark
    }

    fn chunks(&self) -> impl DoubleEndedIterator<Item = &PlacedChunk> {
        self.chunks_from(0)
    }

    /// The chunks that end after `sequence`.
    fn chunks_from(&self, sequence: u64) -> impl DoubleEndedIterator<Item = &PlacedChunk> {
        let (older, newer) = match &self.0 {
            Some(chunks) => (chunks.older(), chunks.newer.as_slice()),
            None => Default::default(),
        };
        let is_passed = |placed: &PlacedChunk| placed.chunk.span.end <= sequence;
        let older = &older[older.partition_point(is_passed)..];
        let newer = &newer[newer.partition_point(is_passed)..];
        older.iter().chain(newer)
    }
}

impl PartialEq for Holes {
    fn eq(&self, other: &Holes) -> bool {
        self.count() == other.count() && self.ranges_from(0).eq(other.ranges_from(0))
    }
}

impl Eq for Holes {}

impl fmt::Debug for Holes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.ranges_from(0)).finish()
    }
}

/// In JSON, a set is an array with the numbers of [`Holes::encode`].
impl Serialize for Holes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut previous_end = 0;
        serializer.collect_seq(self.ranges_from(0).flat_map(|range| {
            let kept = range.start - previous_end;
            previous_end = range.end;
            [kept, range.end - range.start]
        }))
    }
}

impl<'de> Deserialize<'de> for Holes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Holes, D::Error> {
        let runs = Vec::<u64>::deserialize(deserializer)?;
        Holes::from_runs(runs.into_iter()).ok_or_else(|| D::Error::custom("malformed ranges"))
    }
}

/// Takes ranges as [`HolesBuilder::push`] does.
impl FromIterator<Range<u64>> for Holes {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Holes {
        let mut builder = HolesBuilder::default();
        builder.extend(ranges);
        builder.finish()
    }
}

/// Packs ascending ranges into a set.
#[derive(Debug, Default)]
pub struct HolesBuilder {
    closed: Chunks,
    open: Chunk,
    open_ranges: usize,
    /// The last range, which the next one may extend.
    pending: Option<Range<u64>>,
}

impl HolesBuilder {
    /// Adds a range that does not begin before an earlier one. It may be empty, or overlap others.
    pub fn push(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        if let Some(pending) = &mut self.pending
            && range.start <= pending.end
        {
            pending.end = pending.end.max(range.end);
            return;
        }
        self.pack_pending();
        self.pending = Some(range);
    }

    /// The length of the encoding so far, within 30 bytes.
    #[inline]
    pub fn encoded_bytes(&self) -> u64 {
        self.closed.encoded_bytes + to_u64(self.open.bytes.len())
    }

    /// The holes that were pushed.
    pub fn finish(mut self) -> Holes {
        self.pack_pending();
        if self.encoded_bytes() == 0 {
            return Holes::default();
        }
        self.close_chunk();
        self.closed.shorten_newer();
        self.closed.newer.shrink_to_fit();
        Holes(Some(Arc::new(self.closed)))
    }

    fn extend(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        for range in ranges {
            self.push(range);
        }
    }

    /// Adds a chunk that no later range touches. Shares it without a copy, unless its ranges touch
    /// the pending one or fit into the open chunk.
    fn push_chunk(&mut self, chunk: &Arc<Chunk>) {
        let fits = self.open.bytes.len() + chunk.bytes.len() < CHUNK_BYTES;
        if self.pending.as_ref().is_some_and(|pending| fits || pending.end >= chunk.span.start) {
            self.extend(chunk.ranges());
        } else {
            self.pack_pending();
            self.close_chunk();
            self.closed.push(Arc::clone(chunk));
        }
    }

    /// Copies the ranges of `chunk` up to its last mark before `sequence` without decoding them,
    /// unless a range is pending. Returns the mark from which the caller must push the others.
    fn push_start_of(&mut self, chunk: &Chunk, sequence: u64) -> Mark {
        let passed = chunk.marks.partition_point(|mark| mark.previous_end < sequence);
        if passed == 0 || self.pending.is_some() {
            return chunk.mark_before(0);
        }
        let mark = chunk.marks[passed - 1];
        self.open = Chunk {
            span: chunk.span.start..mark.previous_end,
            count: mark.count_before,
            bytes: chunk.bytes[..mark.offset].to_vec(),
            // The next range adds `mark` again.
            marks: chunk.marks[..passed - 1].to_vec(),
        };
        self.open_ranges = passed * RANGES_PER_MARK;
        mark
    }

    /// Encodes the pending range into the open chunk, and closes that chunk if it is full.
    fn pack_pending(&mut self) {
        let Some(range) = self.pending.take() else { return };
        let open = &mut self.open;
        if self.open_ranges == 0 {
            open.span = range.start..range.start;
        } else if self.open_ranges == (open.marks.len() + 1) * RANGES_PER_MARK {
            let offset = open.bytes.len();
            open.marks.push(Mark { offset, previous_end: open.span.end, count_before: open.count });
        }
        put_varint(range.start - open.span.end, &mut open.bytes);
        put_varint(range.end - range.start, &mut open.bytes);
        open.span.end = range.end;
        open.count += range.end - range.start;
        self.open_ranges += 1;
        if open.bytes.len() >= CHUNK_BYTES {
            self.close_chunk();
        }
    }

    fn close_chunk(&mut self) {
        if self.open_ranges > 0 {
            let mut chunk = std::mem::take(&mut self.open);
            chunk.bytes.shrink_to_fit();
            chunk.marks.shrink_to_fit();
            self.closed.push(Arc::new(chunk));
            self.open_ranges = 0;
        }
    }
}

impl Chunks {
    fn older(&self) -> &[PlacedChunk] {
        self.older.as_deref().unwrap_or_default()
    }

    /// The end of the last range, or 0.
    fn end(&self) -> u64 {
        self.newer.last().or(self.older().last()).map_or(0, |placed| placed.chunk.span.end)
    }

    /// The older chunks alone, if a range from `sequence` on does not touch them. Otherwise none.
    fn older_if_before(&self, sequence: u64) -> Chunks {
        let is_before = self.older().last().is_some_and(|last| last.chunk.span.end < sequence);
        match self.newer.first() {
            Some(next) if is_before => Chunks {
                older: self.older.clone(),
                newer: Vec::new(),
                count: next.count_before,
                encoded_bytes: next.bytes_before,
            },
            _ => Chunks::default(),
        }
    }

    /// Moves chunks from a long `newer` to a copy of `older`. A set that grows at its end needs
    /// that copy once for each [`NEWER_CHUNKS_MIN`] chunks.
    fn shorten_newer(&mut self) {
        if self.newer.len() > 2 * NEWER_CHUNKS_MIN {
            let kept = self.newer.split_off(self.newer.len() - NEWER_CHUNKS_MIN);
            self.older = Some(self.older().iter().chain(&self.newer).cloned().collect());
            self.newer = kept;
        }
    }

    fn push(&mut self, chunk: Arc<Chunk>) {
        let count_before = self.count;
        let bytes_before = self.encoded_bytes;
        // In the encoding, this distance replaces the first byte of the chunk.
        let distance = chunk.span.start - self.end();
        self.encoded_bytes += to_u64(chunk.bytes.len()) + u64::from(distance.max(1).ilog2() / 7);
        self.count += chunk.count;
        self.newer.push(PlacedChunk { count_before, bytes_before, chunk });
    }
}

#[cfg(test)]
mod tests;
