//! Picks the records of some generations out of the batches of a backup. Performs no I/O.
//!
//! A generation is one of the streams that have had a name, in its last known state (`history`). A
//! record is absent if the generation has it but the batches do not. Holes, the records that were
//! removed by key or aborted, are not absent.
//!
//! Invariant EXTRACTION-1. Each record that a generation has is either returned, or lies in one of
//! its absent ranges. Tests: cli/tests/backup/single_streams.rs.
//!
//! Bounds: one batch, and one absent range for each stream and interruption of the batches.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::history::{Generation, UnseenCause};
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::record::BatchBytes;
use crate::streams::batch::{StreamRecord, for_each_record};
use crate::streams::error::StreamError;
use crate::{Lsn, LsnRange};

/// Records that a stream had, and that the batches lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbsentRecords {
    /// Their sequence numbers. The range may include holes.
    pub sequences: Range<u64>,
    /// How many records these are.
    pub count: u64,
    /// The worst thing that has happened to the batches in their place.
    pub cause: UnseenCause,
    /// Whether the stream has no earlier record.
    pub is_at_start: bool,
}

/// Receives the batches of a log in order.
pub struct Extraction<'a> {
    streams: Vec<Extracted<'a>>,
    /// For the id under which records were appended, the indices of the streams that have some.
    indices: HashMap<Lsn, Vec<usize>>,
    interruptions: Interruptions,
}

/// The progress in one stream.
struct Extracted<'a> {
    generation: &'a Generation,
    next_sequence: u64,
    /// A lower bound for the LSN of that record.
    next_lsn_min: Lsn,
    returned_count: u64,
    absent: Vec<AbsentRecords>,
}

/// The ranges of the log so far whose batches were missing, lost or compacted.
#[derive(Default)]
struct Interruptions {
    /// Where the newest interruption of each cause ends.
    end_lsns: BTreeMap<UnseenCause, Lsn>,
    /// The LSN of the newest checkpoint by which any batch so far was compacted.
    horizon_lsn: Lsn,
}

impl<'a> Extraction<'a> {
    /// The results name each generation by its index.
    #[must_use]
    pub fn new(generations: &[&'a Generation]) -> Extraction<'a> {
        let mut streams = Vec::new();
        let mut indices: HashMap<Lsn, Vec<usize>> = HashMap::new();
        for (index, &generation) in generations.iter().enumerate() {
            let stream = &generation.stream;
            for extent in stream.extents() {
                indices.entry(extent.stream_id).or_default().push(index);
            }
            streams.push(Extracted {
                generation,
                next_sequence: stream.first_sequence,
                next_lsn_min: stream.first_lsn,
                returned_count: 0,
                absent: Vec::new(),
            });
        }
        Extraction { streams, indices, interruptions: Interruptions::default() }
    }

    /// The part of the log that has the records. `None` if there are none.
    #[must_use]
    pub fn lsns(&self) -> Option<LsnRange> {
        let generations = self.streams.iter().map(|extracted| extracted.generation);
        generations
            .filter(|generation| !generation.stream.sequences().is_empty())
            .map(|one| one.stream.first_lsn..one.stream.records_end().min(one.end_lsn))
            .reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))
    }

    /// The ids under which the records were appended. Batches without these streams have none.
    pub fn stream_ids(&self) -> impl Iterator<Item = Lsn> {
        self.indices.keys().copied()
    }

    /// Notes that no batches follow up to `end_lsn`.
    pub fn skip(&mut self, end_lsn: Lsn, cause: UnseenCause) {
        self.interruptions.end_lsns.insert(cause, end_lsn);
    }

    /// The wanted records in an intact batch, each with the index of its generation.
    ///
    /// # Errors
    /// The batch is malformed.
    pub fn add(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Result<Vec<(usize, StreamRecord)>, StreamError> {
        if header.is_lost_range() {
            self.skip(header.end_lsn(), UnseenCause::Lost);
        } else if header.is_compacted() {
            self.skip(header.end_lsn(), UnseenCause::Compacted);
            self.interruptions.horizon_lsn =
                self.interruptions.horizon_lsn.max(header.horizon_lsn());
        }
        let Extraction { streams, indices, interruptions } = self;
        let has_wanted = stream_runs(header, batch).iter().any(|run| match StreamRun::of(run) {
            Some(StreamRun::Records { stream_id, .. }) => indices.contains_key(&stream_id),
            _ => false,
        });
        if !has_wanted {
            return Ok(Vec::new());
        }

        let mut found = Vec::new();
        let select = |origin_id: Lsn| indices.get(&origin_id).map(|wanting| (origin_id, wanting));
        let batch = BatchBytes::Read(batch.into());
        for_each_record(header, &batch, select, |(origin_id, wanting), record| {
            for &index in wanting {
                if streams[index].accept(origin_id, &record, interruptions) {
                    found.push((index, record.clone()));
                }
            }
        })?;
        Ok(found)
    }

    /// The absent records of each generation. Call it after the last batch.
    #[must_use]
    pub fn finish(self) -> Vec<Vec<AbsentRecords>> {
        let mut absent = Vec::new();
        for mut extracted in self.streams {
            let stream = &extracted.generation.stream;
            extracted.advance_to(stream.next_sequence, &self.interruptions);
            let absent_count: u64 = extracted.absent.iter().map(|absent| absent.count).sum();
            let sequences = stream.sequences();
            debug_assert_eq!(
                extracted.returned_count + absent_count + stream.holes().count_in(&sequences),
                sequences.end - sequences.start,
                "EXTRACTION-1"
            );
            absent.push(extracted.absent);
        }
        absent
    }
}

impl Extracted<'_> {
    /// Whether this is the next record of the stream. If so, moves past it.
    fn accept(
        &mut self,
        origin_id: Lsn,
        record: &StreamRecord,
        interruptions: &Interruptions,
    ) -> bool {
        let stream = &self.generation.stream;
        let sequence = record.sequence;
        let is_wanted = (self.next_sequence..stream.next_sequence).contains(&sequence)
            && stream.origin_id_of(sequence) == origin_id
            && !stream.holes().contains(sequence);
        if is_wanted {
            self.advance_to(sequence, interruptions);
            self.next_sequence = sequence + 1;
            self.returned_count += 1;
            self.next_lsn_min = record.record.lsn.next();
        }
        is_wanted
    }

    /// Notes the records from the position up to `sequence` as absent.
    fn advance_to(&mut self, sequence: u64, interruptions: &Interruptions) {
        let stream = &self.generation.stream;
        let start = stream.holes().next_kept(self.next_sequence);
        if start >= sequence {
            return;
        }
        let sequences = start..stream.before_hole(sequence);
        self.absent.push(AbsentRecords {
            count: sequences.end - sequences.start - stream.holes().count_in(&sequences),
            sequences,
            cause: self.cause_of_absence(interruptions),
            is_at_start: self.next_sequence == stream.first_sequence,
        });
    }

    /// The worst interruption since the last returned record that can explain why the next is
    /// absent.
    fn cause_of_absence(&self, interruptions: &Interruptions) -> UnseenCause {
        // Compaction by an earlier checkpoint has kept every record of the generation.
        let may_be_compacted = interruptions.horizon_lsn > self.generation.end_lsn;
        let mut causes = interruptions.end_lsns.iter().rev();
        let worst = causes.find(|(cause, end_lsn)| {
            **end_lsn > self.next_lsn_min && (may_be_compacted || **cause != UnseenCause::Compacted)
        });
        let unseen_cause = self.generation.unseen.as_ref().map(|unseen| unseen.cause);
        worst.map(|(cause, _)| *cause).or(unseen_cause).unwrap_or(UnseenCause::Lost)
    }
}
