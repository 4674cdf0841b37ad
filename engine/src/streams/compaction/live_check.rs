//! Checks that a log has every record that is alive in a checkpoint. Checksums cannot show that: a
//! compacted batch that lacks a live record is intact. Performs no I/O on the log.
//!
//! A hole is a range of sequence numbers whose records were removed by key or aborted, and so may
//! be absent. A branch inherits records of another stream, which stay under the id of that origin.
//!
//! Bounds: about 100 bytes and the name for each stream that has records. Holes stay packed.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

use crate::Lsn;
use crate::error::ReadError;
use crate::format::batch::BatchHeader;
use crate::format::entries::expand;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::streams::batch::{malformed_records, places_in};
use crate::streams::table::{Holes, StreamTable};

/// Records that a stream has according to a checkpoint, and that the log lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingRecords {
    /// The name of the stream. If branches share the records, the name of one of them.
    pub stream: String,
    /// The first range that is missing. Later records may be missing too.
    pub sequences: Range<u64>,
    /// The missing records were not before this LSN.
    pub lsn: Lsn,
}

/// Live records that were appended to one stream.
#[derive(Debug)]
struct Expected {
    origin_id: Lsn,
    name: Arc<str>,
    /// The records that were not seen yet.
    unseen: Range<u64>,
    /// These records need not be seen.
    holes: Holes,
    /// A lower bound for the LSN of the first unseen record.
    lsn_min: Lsn,
    missing: Option<Box<MissingRecords>>,
}

impl Expected {
    /// Stops expecting the records before `sequence`, because the log has passed their place.
    /// Reports those that were not seen as missing, but only if the check has had every batch
    /// that could hold them: it has had all batches from `complete_from_lsn` on.
    fn skip_to(&mut self, sequence: u64, complete_from_lsn: Lsn) {
        if self.unseen.start < sequence
            && !self.holes.covers(&(self.unseen.start..sequence))
            && self.lsn_min >= complete_from_lsn
            && self.missing.is_none()
        {
            let stream = self.name.to_string();
            let start = self.holes.next_kept(self.unseen.start);
            let next_hole = self.holes.ranges_from(start).next();
            let sequences = start..next_hole.map_or(sequence, |hole| hole.start.min(sequence));
            self.missing = Some(Box::new(MissingRecords { stream, sequences, lsn: self.lsn_min }));
        }
        self.unseen.start = self.unseen.start.max(sequence);
    }
}

/// Is given the batches of a log in order, and finds the live records that they lack.
#[derive(Debug)]
pub struct LivingCheck {
    checkpoint_lsn: Lsn,
    /// Sorted by stream and sequence number. No two overlap.
    expected: Vec<Expected>,
    /// The same for the own records of streams with holes, which a branch may expect too.
    sparse: Vec<Expected>,
    /// The end of the last batch.
    end_lsn: Lsn,
    /// The check has had every batch from this LSN on. An earlier one was dropped, lost or damaged.
    complete_from_lsn: Lsn,
}

impl LivingCheck {
    /// Reads the content of a checkpoint, which must not be before the horizon of compaction.
    /// `None` if it has no streams.
    ///
    /// # Errors
    /// `checkpoint` fails, or the table of streams is damaged.
    pub fn new(checkpoint: &mut dyn Read) -> io::Result<Option<LivingCheck>> {
        let mut expected: Vec<Expected> = Vec::new();
        let mut sparse: Vec<Expected> = Vec::new();
        let table = StreamTable::read_with(checkpoint, |_, stream| {
            let mut start = stream.first_sequence;
            for extent in stream.extents().filter(|_| !stream.is_left_to_branches()) {
                let end = extent.end_sequence.min(stream.next_sequence);
                if start < end {
                    let holes = stream.holes().within(&(start..end));
                    let list = if holes.is_empty() { &mut expected } else { &mut sparse };
                    list.push(Expected {
                        origin_id: extent.stream_id,
                        name: Arc::clone(&stream.name),
                        unseen: start..end,
                        holes,
                        lsn_min: stream.first_lsn.max(extent.stream_id),
                        missing: None,
                    });
                    start = end;
                }
            }
            Ok(())
        })?;
        sparse.sort_by_key(|range| range.origin_id);
        expected.sort_by_key(|range| (range.origin_id, range.unseen.start));
        expected.dedup_by(|next, earlier| {
            let overlaps =
                next.origin_id == earlier.origin_id && next.unseen.start < earlier.unseen.end;
            if overlaps {
                earlier.unseen.end = earlier.unseen.end.max(next.unseen.end);
            }
            overlaps
        });
        Ok(table.map(|table| LivingCheck {
            checkpoint_lsn: table.end_lsn(),
            expected,
            sparse,
            end_lsn: Lsn::FIRST,
            complete_from_lsn: Lsn::NONE,
        }))
    }

    /// Adds the next intact batch. Batches may be left out, because retention has dropped them or
    /// they are damaged: records that may have been in those are not reported.
    ///
    /// # Errors
    /// The lengths of the records do not add up.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), ReadError> {
        if header.is_lost_range() || self.end_lsn >= self.checkpoint_lsn {
            return Ok(());
        }
        if header.base_lsn > self.end_lsn {
            self.complete_from_lsn = header.base_lsn;
        }
        self.end_lsn = header.end_lsn();

        let places = if header.has_bundles {
            let expanded =
                expand(header, batch).map_err(|fault| malformed_records(header, fault))?;
            places_in(&expanded.header, &expanded.bytes)?
        } else {
            places_in(header, batch)?
        };
        for run in stream_runs(header, batch) {
            let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(&run) else {
                continue;
            };
            let first_lsn = header.base_lsn.plus(run.first_record.into());
            let run_places = places.iter().skip(run.first_record as usize);
            for (index, place) in (0..run.record_count.into()).zip(run_places) {
                if !place.is_removed() {
                    let sequence = first_sequence.saturating_add(index);
                    self.add_record(stream_id, sequence, first_lsn.plus(index));
                }
            }
        }
        Ok(())
    }

    /// Marks a stored record as seen. The expected records before it that were not seen are
    /// missing.
    fn add_record(&mut self, origin_id: Lsn, sequence: u64, lsn: Lsn) {
        for list in [&mut self.expected, &mut self.sparse] {
            let index = list.partition_point(|range| {
                (range.origin_id, range.unseen.end) <= (origin_id, sequence)
            });
            if let Some(range) = list.get_mut(index)
                && range.origin_id == origin_id
                && range.unseen.contains(&sequence)
            {
                range.skip_to(sequence, self.complete_from_lsn);
                range.unseen.start = sequence + 1;
                range.lsn_min = lsn.next();
            }
        }
    }

    /// The records that are missing, with at most one range for each part of a stream.
    #[must_use]
    pub fn finish(mut self) -> Vec<MissingRecords> {
        self.expected.append(&mut self.sparse);
        if self.end_lsn >= self.checkpoint_lsn {
            for range in &mut self.expected {
                range.skip_to(range.unseen.end, self.complete_from_lsn);
            }
        }
        self.expected.into_iter().filter_map(|range| range.missing.map(|found| *found)).collect()
    }
}
