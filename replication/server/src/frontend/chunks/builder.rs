//! Fills one chunk with records, and decides where it ends. Performs no I/O.
//!
//! A chunk is the next records of a stream, encoded for one client. A hole is a range of sequence
//! numbers whose records were removed. A record's envelope is its key, headers and timestamp.

use std::ops::ControlFlow;

use cairnlog_protocol::history::UNKNOWN_LINEAGE;

use super::{Chunk, ChunkRequest, Cutoff, Encoder, LastRecord, ReadLimits};
use crate::frontend::RecordView;
use crate::frontend::memory::{MemoryBudget, Reservation};

/// A chunk ends after this many bytes of skipped records, so that other reads can run in between.
const SKIPPED_BYTES_MAX: usize = 1 << 20;

/// Everything that decides which records go into a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct ChunkPlan {
    pub(super) request: ChunkRequest,
    pub(super) limits: ReadLimits,
    pub(super) first_sequence: u64,
    /// The bytes of the first record that earlier chunks have delivered.
    pub(super) delivered_bytes: usize,
    /// The memory that is reserved for the chunk.
    pub(super) capacity_bytes: usize,
    /// Whether a first record that exceeds the capacity is split instead of left out.
    pub(super) may_split: bool,
}

/// Why a [`ChunkBuilder`] stopped: what happened to the last record that it was offered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    /// The chunk contains every offered record in full.
    Complete,
    /// The record is beyond the reader's limits.
    Limited,
    /// The encoder does not accept the record.
    Refused,
    /// The chunk has a part of the record. `delivered_bytes` includes the earlier parts.
    Split { delivered_bytes: usize },
    /// The record was left out, because its remaining `bytes` exceed the capacity.
    LeftOut { bytes: usize },
    /// The record was left out, because the chunk would need `bytes` with it, which are not free.
    LacksMemory { bytes: usize },
    /// Earlier chunks have delivered a part of a record, which has been removed since.
    SplitRecordRemoved,
}

/// A chunk while records are added to it.
#[derive(Debug)]
pub(super) struct ChunkBuilder<E> {
    encoder: E,
    plan: ChunkPlan,
    memory: MemoryBudget,
    chunk: Chunk,
    stop_reason: StopReason,
    /// The stored size of the records that the encoder has skipped.
    skipped_bytes: usize,
}

impl<E: Encoder> ChunkBuilder<E> {
    pub(super) fn new(
        encoder: E,
        plan: ChunkPlan,
        memory: MemoryBudget,
        reservation: Reservation,
    ) -> ChunkBuilder<E> {
        let chunk = Chunk {
            bytes: plan.request.header.to_vec(),
            records: 0,
            metered_bytes: 0,
            next_sequence: plan.first_sequence,
            last_record: None,
            is_at_end: false,
            is_closed: false,
            cutoff: None,
            reservation,
        };
        ChunkBuilder {
            encoder,
            plan,
            memory,
            chunk,
            stop_reason: StopReason::Complete,
            skipped_bytes: 0,
        }
    }

    /// Offers the next record of the stream. Returns `Break` when the chunk accepts no more
    /// records.
    pub(super) fn add(&mut self, record: RecordView<'_>) -> ControlFlow<()> {
        if self.chunk.last_record.is_none() {
            if self.plan.delivered_bytes > 0 && record.sequence != self.plan.first_sequence {
                self.stop_reason = StopReason::SplitRecordRemoved;
                return ControlFlow::Break(());
            }
            // Move past a hole, even if this chunk does not complete the record.
            self.chunk.next_sequence = record.sequence;
        }

        let limits = self.plan.limits;
        let stream_time_ms = record.stream_time_ms();
        let is_too_old = limits.from_stream_time_ms.is_some_and(|from_ms| stream_time_ms < from_ms);
        if is_too_old || self.encoder.skips(record) {
            self.skipped_bytes += record.envelope.encoded().len() + record.bytes.len();
            return self.move_past(record);
        }

        let metered_bytes = self.chunk.metered_bytes + self.encoder.metered_bytes(record);
        if limits.until_ms.is_some_and(|until_ms| record.time_ms >= until_ms)
            || limits.until_stream_time_ms.is_some_and(|until_ms| stream_time_ms >= until_ms)
            || limits.metered_bytes.is_some_and(|limit| metered_bytes > limit)
        {
            self.stop_reason = StopReason::Limited;
            return ControlFlow::Break(());
        }

        let is_first = self.chunk.records == 0;
        let delivered_bytes = if is_first { self.plan.delivered_bytes } else { 0 };
        let content = record.bytes.get(delivered_bytes..).unwrap_or_default();
        let may_split = is_first && self.plan.may_split;
        // Only a body can be split, so an envelope is no reason for a split.
        let bytes = content.len() + if may_split { 0 } else { self.encoder.envelope_bytes(record) };
        if !self.has_capacity_for(bytes) {
            if may_split {
                let part = &content[..self.plan.capacity_bytes];
                self.write(RecordView { bytes: part, ..record });
                self.stop_reason =
                    StopReason::Split { delivered_bytes: delivered_bytes + part.len() };
            } else {
                self.stop_reason = StopReason::LeftOut { bytes };
            }
            return ControlFlow::Break(());
        }
        if !self.encoder.accepts(record) {
            self.stop_reason = StopReason::Refused;
            return ControlFlow::Break(());
        }
        if bytes > MemoryBudget::UNCOUNTED_BYTES_MAX
            && let Some(encoded_bytes) = self.encoder.encoded_bytes_max(record)
        {
            let bytes = self.chunk.bytes.len() + encoded_bytes;
            if !self.memory.try_grow(&mut self.chunk.reservation, bytes) {
                self.stop_reason = StopReason::LacksMemory { bytes };
                return ControlFlow::Break(());
            }
        }

        self.write(RecordView { bytes: content, ..record });
        self.chunk.metered_bytes = metered_bytes;
        self.move_past(record)
    }

    /// Makes `record` the last one of the chunk. Returns `Break` if the chunk is full.
    fn move_past(&mut self, record: RecordView<'_>) -> ControlFlow<()> {
        let RecordView { sequence, lsn, time_ms, .. } = record;
        let stream_time_ms = record.stream_time_ms();
        self.chunk.next_sequence = sequence + 1;
        // The reader fills in the lineage, once for the whole chunk.
        self.chunk.last_record =
            Some(LastRecord { writer: UNKNOWN_LINEAGE, lsn, time_ms, stream_time_ms });

        if self.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// The chunk, and why it ends.
    pub(super) fn build(mut self) -> (Chunk, StopReason) {
        if self.stop_reason == StopReason::Limited {
            self.chunk.cutoff = Some(Cutoff::Limit);
        }
        if self.stop_reason == StopReason::Refused && self.chunk.last_record.is_none() {
            self.chunk.cutoff = Some(Cutoff::Unencodable);
        }
        (self.chunk, self.stop_reason)
    }

    /// Whether a record of this length fits into the reserved memory. One that is too small to be
    /// counted against the memory budget always fits.
    fn has_capacity_for(&self, bytes: usize) -> bool {
        // The capacity was chosen to fit the first record alone, so the header of the chunk is not
        // counted for that record.
        let used_bytes = if self.chunk.records == 0 { 0 } else { self.chunk.bytes.len() };
        bytes <= MemoryBudget::UNCOUNTED_BYTES_MAX || used_bytes + bytes <= self.plan.capacity_bytes
    }

    fn write(&mut self, record: RecordView<'_>) {
        if self.chunk.records > 0 {
            self.chunk.bytes.extend_from_slice(self.encoder.separator());
        }
        self.encoder.encode(record, &mut self.chunk.bytes);
        self.chunk.records += 1;
    }

    fn is_full(&self) -> bool {
        let request = &self.plan.request;
        self.chunk.bytes.len() >= request.target_bytes
            || self.chunk.next_sequence >= request.end_sequence
            || self.chunk.records >= request.records_max
            || self.skipped_bytes >= SKIPPED_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;

    use super::*;

    const CAPACITY: usize = 2 * MemoryBudget::UNCOUNTED_BYTES_MAX;

    #[derive(Clone, PartialEq, Eq, Hash)]
    struct Commas;

    impl Encoder for Commas {
        fn encode(&self, record: RecordView<'_>, output: &mut Vec<u8>) {
            output.extend_from_slice(record.bytes);
        }

        fn skips(&self, record: RecordView<'_>) -> bool {
            record.bytes.starts_with(b"#")
        }

        fn separator(&self) -> &[u8] {
            b","
        }
    }

    fn plan() -> ChunkPlan {
        ChunkPlan {
            request: ChunkRequest::new(CAPACITY),
            limits: ReadLimits::default(),
            first_sequence: 0,
            delivered_bytes: 0,
            capacity_bytes: CAPACITY,
            may_split: false,
        }
    }

    /// Offers records whose times are their numbers.
    fn build(plan: ChunkPlan, records: &[&[u8]]) -> (Chunk, StopReason) {
        build_from(0, plan, records)
    }

    fn build_from(first: u64, plan: ChunkPlan, records: &[&[u8]]) -> (Chunk, StopReason) {
        let mut builder =
            ChunkBuilder::new(Commas, plan, MemoryBudget::default(), Reservation::default());
        for (sequence, &bytes) in (first..).zip(records) {
            let lsn = Lsn::new(sequence + 1);
            if builder
                .add(RecordView {
                    sequence,
                    lsn,
                    time_ms: sequence,
                    bytes,
                    envelope: cairnlog_client::Envelope::default(),
                    epoch: cairnlog_engine::answers::Epoch::NONE,
                })
                .is_break()
            {
                break;
            }
        }
        builder.build()
    }

    #[test]
    fn a_chunk_ends_where_it_is_requested_to() {
        let by_length = ChunkRequest::new(4).with_header(b"[");
        let by_number = ChunkRequest::new(CAPACITY).with_header(b"[").with_end_sequence(2);
        let by_count = ChunkRequest::new(CAPACITY).with_header(b"[").with_records_max(2);
        for request in [by_length, by_number, by_count] {
            let (chunk, stop_reason) = build(ChunkPlan { request, ..plan() }, &[b"a", b"b", b"c"]);
            assert_eq!(chunk.bytes, b"[a,b");
            assert_eq!(chunk.next_sequence, 2);
            assert_eq!(stop_reason, StopReason::Complete);
        }
    }

    #[test]
    fn skipped_records_advance_a_chunk_and_get_no_separator() {
        let (chunk, _) = build(plan(), &[b"#", b"a", b"#", b"b", b"#"]);
        assert_eq!((&chunk.bytes[..], chunk.records, chunk.next_sequence), (&b"a,b"[..], 2, 5));

        let long = vec![b'#'; SKIPPED_BYTES_MAX / 2];
        let (chunk, stop_reason) = build(plan(), &[&long, &long, b"a"]);
        assert_eq!((chunk.records, chunk.next_sequence, stop_reason), (0, 2, StopReason::Complete));
        assert_eq!(chunk.last_record.map(|last| last.lsn), Some(Lsn::new(2)));
    }

    #[test]
    fn limits_leave_records_out() {
        let by_time = ReadLimits { until_ms: Some(2), ..ReadLimits::default() };
        let by_bytes = ReadLimits { metered_bytes: Some(2), ..ReadLimits::default() };
        for limits in [by_time, by_bytes] {
            let (chunk, _) = build(ChunkPlan { limits, ..plan() }, &[b"a", b"b", b"c"]);
            assert_eq!(chunk.bytes, b"a,b");
            assert_eq!(chunk.cutoff, Some(Cutoff::Limit));
        }
    }

    #[test]
    fn no_other_record_continues_a_split_one() {
        let long = vec![b'x'; CAPACITY + 3];
        let (chunk, _) = build_from(5, ChunkPlan { may_split: true, ..plan() }, &[&long]);
        assert_eq!(chunk.next_sequence, 5);

        let resumed = ChunkPlan { first_sequence: 5, delivered_bytes: CAPACITY, ..plan() };
        assert_eq!(build_from(5, resumed, &[&long]).0.bytes, b"xxx");
        let (chunk, stop_reason) = build_from(6, resumed, &[&long]);
        assert_eq!((chunk.records, stop_reason), (0, StopReason::SplitRecordRemoved));
    }

    #[test]
    fn only_a_first_record_is_split() {
        let long = vec![b'x'; CAPACITY + 3];
        let splitting = ChunkPlan { may_split: true, ..plan() };
        assert_eq!(build(plan(), &[&long]).1, StopReason::LeftOut { bytes: long.len() });
        assert_eq!(build(splitting, &[b"a", &long]).1, StopReason::LeftOut { bytes: long.len() });

        let (chunk, stop_reason) = build(splitting, &[&long]);
        assert_eq!(chunk.next_sequence, 0);
        assert_eq!(stop_reason, StopReason::Split { delivered_bytes: CAPACITY });

        let (chunk, _) = build(ChunkPlan { delivered_bytes: CAPACITY, ..plan() }, &[&long, b"a"]);
        assert_eq!(chunk.bytes, b"xxx,a");
    }
}
