//! Reads several streams of one log together, in the order of the log's batches. A batch that has
//! records of many of them is read and parsed once.
//!
//! The oldest unread records come first, so no stream can starve the others.
//!
//! Invariants
//!  WHOLEBUNDLE-1. A visitor gets a bundle only if it would otherwise get each of its records.
//!     Test: `a_bundle_is_offered_only_if_each_record_is_read`.
//!
//! Bounds: memory for one batch, one expanded bundle, and the index entries of each reader.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::StreamRecords;
use super::lookup::BatchPieces;
use super::replays::ReplayMeter;
use super::runs::{is_cached, need_most_of_batch};
use crate::Lsn;
use crate::format::lsn_map::{LsnMap, LsnSet};
use crate::streams::batch::{Piece, StreamBundle, StreamRecord, for_each_piece};
use crate::streams::error::StreamError;
use crate::streams::index::{Entry, RUNS_MAX};

/// How [`read_merged`] continues after a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStep {
    /// Read on.
    Continue,
    /// Read no more of this record's stream.
    EndStream,
    /// Read nothing more.
    EndAll,
}

/// Gets what [`read_merged_batches`] reads. `reader` is the index of a reader, and `ends_batch`
/// says whether its next record needs another batch.
#[doc(hidden)]
pub trait MergeVisitor {
    /// Gets the next record of a reader.
    fn visit_record(&mut self, reader: usize, record: &StreamRecord, ends_batch: bool)
    -> MergeStep;

    /// Is offered the next records of a reader as they are stored, compressed. After `None`, these
    /// records go to `visit_record`.
    fn visit_bundle(
        &mut self,
        _reader: usize,
        _bundle: &StreamBundle,
        _ends_batch: bool,
    ) -> Option<MergeStep> {
        None
    }
}

/// A visitor that is a function of records.
struct RecordVisitor<F>(F);

impl<F: FnMut(usize, &StreamRecord) -> MergeStep> MergeVisitor for RecordVisitor<F> {
    fn visit_record(&mut self, reader: usize, record: &StreamRecord, _: bool) -> MergeStep {
        self.0(reader, record)
    }
}

/// One batch, with the records of the wanted streams that no reader has taken yet.
struct SplitBatch {
    lsn: u64,
    end_lsn: Lsn,
    pieces: LsnMap<VecDeque<Piece>>,
}

/// Passes the committed records of `readers`, which belong to one log, to `visit`, together with
/// the index of their reader. Returns the readers that have failed, by their index.
pub fn read_merged(
    mut readers: Vec<StreamRecords>,
    visit: impl FnMut(usize, &StreamRecord) -> MergeStep,
) -> Vec<(usize, StreamError)> {
    read_merged_batches(&mut readers, &mut RecordVisitor(visit))
}

/// Like [`read_merged`], for a visitor that needs the ends of batches, or accepts bundles.
pub fn read_merged_batches(
    readers: &mut [StreamRecords],
    visitor: &mut impl MergeVisitor,
) -> Vec<(usize, StreamError)> {
    let mut wanted = LsnSet::default();
    wanted.reserve(readers.len());
    wanted.extend(readers.iter().flat_map(|reader| &reader.extents).map(|extent| extent.stream_id));
    let mut queue = BinaryHeap::with_capacity(readers.len());
    for (index, reader) in readers.iter_mut().enumerate() {
        queue.push(Reverse((reader.next_batch_lsn(), index)));
    }

    let mut errors = Vec::new();
    let mut shared = None;
    let mut meter = Some(ReplayMeter::default());
    while let Some(Reverse((lsn, first))) = queue.pop() {
        let mut group = vec![first];
        while let Some(&Reverse((next_lsn, index))) = queue.peek()
            && next_lsn == lsn
        {
            group.push(index);
            queue.pop();
        }
        let is_shared = is_worth_sharing(readers, &group, Lsn::new(lsn));
        for index in group {
            let reader = &mut readers[index];
            reader.meter = meter.take();
            if is_shared {
                reader.take_shared_batch(&mut shared, &wanted);
            }
            match reader.visit_batch(index, visitor) {
                Ok(MergeStep::Continue) => queue.push(Reverse((reader.next_batch_lsn(), index))),
                Ok(MergeStep::EndStream) => {}
                Ok(MergeStep::EndAll) => return errors,
                Err(error) => errors.push((index, error)),
            }
            // What is left would keep its batch in memory.
            reader.buffer.clear();
            meter = reader.meter.take();
        }
    }
    errors
}

/// Whether the readers in `group` should share one read of the whole batch at `lsn`. Otherwise each
/// reads only its runs: the ranges of that batch with the records of its stream.
fn is_worth_sharing(readers: &[StreamRecords], group: &[usize], lsn: Lsn) -> bool {
    let &[first, _, ..] = group else { return false };
    let view = readers[first].streams.view();
    let entries: Vec<_> =
        group.iter().filter_map(|index| readers[*index].entries.front()).collect();
    entries.iter().map(|entry| entry.runs.len()).sum::<usize>() > RUNS_MAX
        || entries.iter().any(|entry| !entry.has_places())
        || is_cached(&view, lsn)
        || need_most_of_batch(&view, &entries)
}

impl StreamRecords {
    /// Where the batch with the next record begins. If the index does not tell, the result is 0,
    /// and the next read finds out why.
    pub(super) fn next_batch_lsn(&mut self) -> u64 {
        if self.entries.is_empty()
            && let Ok(Some(end)) = self.unread_end()
        {
            let _ = self.search_entries(end);
        }
        self.entries.front().map_or(0, |entry| entry.lsn)
    }

    /// Fills the buffer from `shared`, after replacing that with this reader's next batch. If that
    /// fails, the reader reads the batch itself, and reports the error.
    fn take_shared_batch(&mut self, shared: &mut Option<SplitBatch>, wanted: &LsnSet) {
        let Some(entry) = self.entries.front().map(|next| next.entry) else { return };
        if entry.lsn >= self.streams.committed_lsn().get() {
            return;
        }
        if shared.as_ref().is_none_or(|batch| batch.lsn != entry.lsn) {
            *shared = self.split_batch(&entry, wanted);
        }
        if let Some(batch) = shared
            && let Some(pieces) = batch.pieces.remove(&self.current_extent().stream_id)
        {
            self.entries.pop_front();
            self.fill_buffer_from(&entry, BatchPieces { pieces, end_lsn: batch.end_lsn });
        }
    }

    /// Reads the batch of `entry`, and groups the records of the `wanted` streams by stream id.
    fn split_batch(&self, entry: &Entry, wanted: &LsnSet) -> Option<SplitBatch> {
        let (header, batch) = self.streams.read_batch(entry.into()).ok()?;
        // Consecutive records of a stream are collected first, to save a lookup for each record.
        let mut runs: Vec<(Lsn, VecDeque<Piece>)> = Vec::new();
        let select = |id| wanted.contains(&id).then_some(id);
        let collected = for_each_piece(&header, &batch, select, |&id, piece| {
            match runs.last_mut() {
                Some((last_id, run)) if *last_id == id => run.push_back(piece),
                _ => runs.push((id, VecDeque::from([piece]))),
            }
            Ok(())
        });
        collected.ok()?;

        let mut pieces: LsnMap<VecDeque<Piece>> = LsnMap::default();
        pieces.reserve(runs.len().min(wanted.len()));
        for (id, mut run) in runs {
            pieces.entry(id).and_modify(|earlier| earlier.append(&mut run)).or_insert(run);
        }
        Some(SplitBatch { lsn: entry.lsn, end_lsn: header.end_lsn(), pieces })
    }

    /// Visits the next record, and the later ones of its batch. `reader` is the own index.
    fn visit_batch(
        &mut self,
        reader: usize,
        visitor: &mut impl MergeVisitor,
    ) -> Result<MergeStep, StreamError> {
        while self.has_next_piece()? {
            let mut step = match self.offer_bundle(reader, visitor) {
                Some(step) => step,
                None => {
                    let Some(record) = self.next_record()? else { break };
                    visitor.visit_record(reader, &record, self.buffer.is_empty())
                }
            };
            if step == MergeStep::Continue {
                step = self.visit_consecutive(reader, visitor);
            }
            if step != MergeStep::Continue {
                return Ok(step);
            }
            if !self.skip_holes()? {
                break;
            }
            if !self.seek_in_buffer() && self.buffer.is_empty() {
                return Ok(step);
            }
        }
        Ok(MergeStep::EndStream)
    }

    /// Brings the next record or its bundle to the front of the buffer, with the checks of
    /// [`StreamRecords::next_record`]. Returns false at the end.
    fn has_next_piece(&mut self) -> Result<bool, StreamError> {
        if self.has_failed {
            return Ok(false);
        }
        let found = match self.check_not_removed().and_then(|()| self.load_piece()) {
            Ok(false) => self.check_end_is_known().map(|()| false),
            found => found,
        };
        self.has_failed = found.is_err();
        found
    }

    /// Offers the bundle at the front of the buffer, if this reader would return all its records
    /// (WHOLEBUNDLE-1). `None` if the reader has not moved.
    fn offer_bundle(
        &mut self,
        reader: usize,
        visitor: &mut impl MergeVisitor,
    ) -> Option<MergeStep> {
        let Piece::Bundle(bundle) = self.buffer.front()? else { return None };
        let end_sequence =
            self.stop_sequence.min(self.open_sequence).min(self.current_extent().end_sequence);
        let is_whole = bundle.sequences.start == self.next_sequence
            && bundle.sequences.end <= end_sequence
            && bundle.bundle().head.is_complete();
        if !is_whole {
            return None;
        }
        let step = visitor.visit_bundle(reader, bundle, self.buffer.len() == 1)?;
        let next_sequence = bundle.sequences.end;
        self.next_lsn_min = bundle.lsns.end;
        self.buffer.pop_front();
        self.advance_to(next_sequence);
        Some(step)
    }

    /// Visits the records at the front of the buffer that directly follow the last one, and so need
    /// none of the checks of [`StreamRecords::next_record`]: no hole, and no end of an extent.
    fn visit_consecutive(&mut self, reader: usize, visitor: &mut impl MergeVisitor) -> MergeStep {
        let end_sequence = self.stop_sequence.min(self.current_extent().end_sequence - 1);
        let mut step = MergeStep::Continue;
        let mut count = 0;
        for (piece, sequence) in self.buffer.iter().zip(self.next_sequence..end_sequence) {
            let Piece::Record(record) = piece else { break };
            if record.sequence != sequence || step != MergeStep::Continue {
                break;
            }
            count += 1;
            self.next_sequence = sequence + 1;
            self.next_lsn_min = record.record.lsn.next();
            step = visitor.visit_record(reader, record, count == self.buffer.len());
        }
        self.buffer.drain(..count);
        step
    }
}
