//! The open batch: collects records in the writer's buffer, and encodes the batch when it closes.
//!
//! A run (`ProducerRun`) marks consecutive records of a batch as belonging to one producer, stream
//! or append. The runs are stored after the records.
//!
//! `Config::batch_bytes_max` counts the bytes that bundles expand to, so that it also bounds the
//! memory of readers. All else counts the stored bytes.

use std::sync::Arc;

use super::Writer;
use crate::Lsn;
use crate::disk::{Appendable, Pool};
use crate::format::batch::{
    HEADER_BYTES, Kind, RECORD_PREFIX_BYTES, batch_bytes, bundle_prefix, finish_at_level,
    record_prefix,
};
use crate::format::bytes::to_u32;
use crate::format::stream_runs::{StreamRun, is_stream_run, resolve_stream_id};
use crate::format::{BatchHeader, EpochStart, ProducerRun, to_usize};
use crate::wal::commit::Commit;
use crate::wal::payload::Payload;
use crate::wal::steps::{ActiveSegment, DiscardedBatch, NoSegment, Push};

/// No batch starts in the last eighth of a buffer. Otherwise the end of the buffer would often
/// split a group of appends into two writes, and the tail cache would hold mostly unused memory.
const BUFFER_TAIL_DIVISOR: usize = 8;
/// The payload limit for a batch in which the records of a stream are mixed with others. A single
/// append may exceed it. The limit is small because a reader of one stream must read whole batches.
const MIXED_BATCH_BYTES_MAX: usize = 64 << 10;
/// A record can belong to three runs: one each for its producer, its stream and its append. So only
/// the last three runs of a batch can be continued.
const RUNS_PER_RECORD_MAX: usize = 3;

/// To which streams some records belong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Streams {
    #[default]
    None,
    /// All records belong to the stream with this id.
    One(Lsn),
    /// Records of several streams, operations on streams, or also records of no stream.
    Mixed,
}

impl Streams {
    /// Classifies an append of `record_count` records by its runs.
    fn of(runs: &[ProducerRun], record_count: u32) -> Streams {
        let mut streams = Streams::None;
        for run in runs.iter().filter(|run| is_stream_run(run)) {
            if let Some(StreamRun::Records { stream_id, .. }) = StreamRun::of(run)
                && run.record_count == record_count
            {
                return Streams::One(stream_id);
            }
            streams = Streams::Mixed;
        }
        streams
    }

    fn with(self, other: Streams) -> Streams {
        if self == other { self } else { Streams::Mixed }
    }
}

/// The batch that accepts records. Their bytes are in the writer's buffer.
#[derive(Default)]
pub(super) struct OpenBatch {
    pub(super) record_count: u32,
    runs: Vec<ProducerRun>,
    streams: Streams,
    has_bundles: bool,
    /// By how much the payload grows when its bundles are expanded.
    expansion_bytes: usize,
    /// The earliest time that the batch may get, even if the clock steps back before it closes.
    time_ms_min: u64,
    /// The batch holds records whose appender does not wait for the commit.
    has_buffered_records: bool,
    /// Number of threads that wait for the batch and could write it.
    pub(super) waiters: u32,
    pub(super) commit: Arc<Commit>,
}

impl OpenBatch {
    /// Adds the runs of the next records, the first of which gets the LSN `first_lsn`. A run that
    /// continues an earlier one is merged into it.
    fn add_runs(&mut self, runs: &[ProducerRun], first_lsn: Lsn) {
        for run in runs {
            let mut run = resolve_stream_id(*run, first_lsn);
            run.first_record += self.record_count;

            let mut last_runs = self.runs.iter_mut().rev().take(RUNS_PER_RECORD_MAX);
            match last_runs.find(|earlier| is_continued_by(earlier, &run)) {
                Some(earlier) => earlier.record_count += run.record_count,
                None => self.runs.push(run),
            }
        }
    }
}

/// Whether `next` directly follows `earlier`, both in the batch and in its producer's sequence.
fn is_continued_by(earlier: &ProducerRun, next: &ProducerRun) -> bool {
    earlier.producer_id == next.producer_id
        && earlier.end_sequence() == next.first_sequence
        && earlier.first_record + earlier.record_count == next.first_record
}

impl Writer {
    /// Adds records and their runs to the open batch, atomically. The record indexes in `runs` are
    /// relative to `records`. The caller has checked the size limits of records and batches.
    pub(crate) fn push<R: Payload>(&mut self, records: &[R], runs: &[ProducerRun]) -> Push {
        // An upper bound: it assumes that no run is merged into an earlier one.
        let stored_bytes = payload_bytes(records);
        let added_bytes = stored_bytes + runs.len() * ProducerRun::BYTES;
        let payload = self.open_payload_bytes() + added_bytes;
        let length = self.batch_bytes(payload);
        if self.is_backlogged(length) {
            return Push::Backlogged;
        }

        let record_count = records.iter().map(Payload::record_count).sum();
        let expansion_bytes = expanded_bytes(records) - stored_bytes;
        let mut streams = Streams::of(runs, record_count);
        if let Some(open) = &self.open {
            if payload + open.expansion_bytes + expansion_bytes > self.config.batch_bytes_max {
                return Push::Full;
            }
            streams = streams.with(open.streams);
            let is_too_mixed = streams == Streams::Mixed && payload > MIXED_BATCH_BYTES_MAX;
            // `length` covers the whole batch, including the `open_bytes` already in the buffer.
            if is_too_mixed || self.buffer.room() < length - self.buffer.open_bytes() {
                return Push::Full;
            }
        } else {
            self.open_batch(length);
        }

        let first_lsn = self.end_lsn();
        let open = self.open.as_mut().expect("a batch is open");
        for record in records {
            let has_envelope = !record.envelope().is_empty();
            if record.bundle_size().is_some() {
                open.has_bundles = true;
                self.buffer.push(&bundle_prefix(record.length()));
            } else {
                self.buffer.push(&record_prefix(record.length(), has_envelope));
            }
            if has_envelope {
                self.buffer.push(record.envelope());
            }
            open.time_ms_min = open.time_ms_min.max(record.batch_ms_min());
            for slice in record.slices() {
                self.buffer.push(slice);
            }
        }
        open.add_runs(runs, first_lsn);
        open.streams = streams;
        open.record_count += record_count;
        open.expansion_bytes += expansion_bytes;
        Push::Pushed(first_lsn)
    }

    /// The commit of the open batch. Call it only right after records were pushed.
    pub(crate) fn open_commit(&self) -> &Arc<Commit> {
        &self.open.as_ref().expect("records were just pushed").commit
    }

    /// Counts another thread that waits for the open batch and could write it.
    pub(crate) fn add_waiter(&mut self) {
        self.open.as_mut().expect("records were just pushed").waiters += 1;
    }

    /// Marks the open batch as containing buffered records, whose appender does not wait for the
    /// commit. Returns whether the batch had no such records before.
    pub(crate) fn mark_buffered(&mut self) -> bool {
        let Some(open) = &mut self.open else { return false };
        !std::mem::replace(&mut open.has_buffered_records, true)
    }

    /// Closes the open batch, if there is one, and assigns its position, so that the next batch can
    /// be opened. After an error the batch is still open.
    pub(crate) fn close(&mut self, now_ms: u64) -> Result<(), NoSegment> {
        let Some(open) = &self.open else { return Ok(()) };
        let now_ms = now_ms.max(open.time_ms_min);
        let payload = self.open_payload_bytes();
        let length = self.batch_bytes(payload);
        self.queue_epoch_start(now_ms)?;
        let target = self.assign(length, now_ms)?;

        let open = self.open.take().expect("a batch is open");
        for run in &open.runs {
            self.buffer.push(&run.encode());
        }
        self.buffer.pad_to(length);
        let mut header = self.batch_header(Kind::Records, &target);
        header.record_count = open.record_count;
        header.has_bundles = open.has_bundles;
        header.producer_run_count = to_u32(open.runs.len());
        finish_at_level(self.level, self.buffer.open_mut(), payload, &mut header);
        let bytes = self.buffer.freeze();
        open.commit.set_time_ms(header.time_ms);

        let assigned = self.queue_batch(&target, &header, bytes);
        assigned.commit = Some(open.commit);
        assigned.waiters = open.waiters;
        assigned.has_buffered_records = open.has_buffered_records;
        Ok(())
    }

    /// Drops the open batch, if there is one. Its records were not written, and their LSNs are
    /// assigned again.
    pub(crate) fn discard_open(&mut self) -> Option<DiscardedBatch> {
        let OpenBatch { commit, has_buffered_records, .. } = self.open.take()?;
        self.buffer.discard();
        Some(DiscardedBatch { commit, has_buffered_records })
    }

    /// Queues the epoch start, unless this epoch already has one. It precedes the first batch of
    /// records of the epoch.
    pub(super) fn queue_epoch_start(&mut self, now_ms: u64) -> Result<(), NoSegment> {
        let Some(epoch_start) = self.epoch_start else { return Ok(()) };
        let length = self.batch_bytes(EpochStart::BYTES);
        let target = self.assign(length, now_ms)?;

        let mut buffer = Appendable::alone(length);
        buffer.pad_to(HEADER_BYTES);
        buffer.push(&epoch_start.encode());
        buffer.pad_to(length);
        let mut header = self.batch_header(Kind::EpochStart, &target);
        finish_at_level(self.level, buffer.open_mut(), EpochStart::BYTES, &mut header);

        self.queue_batch(&target, &header, buffer.freeze());
        self.epoch_start = None;
        Ok(())
    }

    /// The pool of the buffers in which batches are opened.
    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Gives up the current buffer. No batch fits into its replacement, so the next batch takes
    /// another one from the pool.
    pub(crate) fn return_buffer(&mut self) {
        assert!(self.open.is_none(), "no batch is open");
        self.buffer = Appendable::alone(1);
    }

    /// Opens a batch in a buffer that has at least `length` free bytes.
    fn open_batch(&mut self, length: usize) {
        assert_eq!(self.buffer.open_bytes(), 0, "no batch is open");
        if self.buffer.room() < length.max(self.pool.buffer_bytes() / BUFFER_TAIL_DIVISOR) {
            self.buffer = self.pool.appendable(length);
        }
        self.buffer.pad_to(HEADER_BYTES);
        self.open = Some(OpenBatch::default());
    }

    /// The length that the open batch would have if it were closed now; 0 if no batch is open.
    pub(super) fn open_batch_bytes(&self) -> usize {
        if self.open.is_some() { self.batch_bytes(self.open_payload_bytes()) } else { 0 }
    }

    /// Length of the records and runs of the open batch; 0 if no batch is open.
    fn open_payload_bytes(&self) -> usize {
        let Some(open) = &self.open else { return 0 };
        self.buffer.open_bytes() - HEADER_BYTES + open.runs.len() * ProducerRun::BYTES
    }

    /// Length of a batch with this payload, including its header and padding.
    fn batch_bytes(&self, payload: usize) -> usize {
        batch_bytes(payload, to_usize(self.config.block_bytes.into()))
    }

    /// The header of the next batch, without its counts, lengths and checksums.
    fn batch_header(&self, kind: Kind, target: &ActiveSegment) -> BatchHeader {
        let commit_lsn = match self.commit_lsn {
            // A batch can only declare records before itself as committed.
            Some(commit_lsn) => commit_lsn.min(self.end.lsn),
            None => self.durable.lsn,
        };
        BatchHeader {
            segment: target.number,
            offset: target.offset,
            epoch: self.epoch,
            durable_lsn: self.durable.lsn,
            commit_lsn,
            ..self.chain().batch_header(kind)
        }
    }
}

/// The encoded size of the records in a batch, including their length prefixes.
pub(crate) fn payload_bytes<R: Payload>(records: &[R]) -> usize {
    records.iter().map(|record| RECORD_PREFIX_BYTES + record.length()).sum()
}

/// Like [`payload_bytes`], but a bundle counts with the size of its records if that is greater.
pub(crate) fn expanded_bytes<R: Payload>(records: &[R]) -> usize {
    let bytes_of = |record: &R| {
        let stored_bytes = RECORD_PREFIX_BYTES + record.length();
        let size = record.bundle_size();
        size.map_or(stored_bytes, |size| stored_bytes.max(size.expanded_bytes as usize))
    };
    records.iter().map(bytes_of).sum()
}
