//! Reconstructs what a stored append did. A leader needs this to respond to a retry as it would
//! have responded to the first attempt.
//!
//! A part is what the append did to one stream. A run is an entry of a batch that labels
//! consecutive records: as records of one stream, as operations, or as one atomic append.

use super::{Change, StreamAppend, StreamPlace};
use crate::error::ReadError;
use crate::format::batch::{ProducerRun, RecordPlace};
use crate::format::entries::expand;
use crate::format::envelope::{Envelope, StreamTime};
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::read::Records;
use crate::record::BatchBytes;
use crate::streams::batch::{malformed_records, places_in};
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::replica_streams::ReplicaStreams;
use crate::{Lsn, LsnRange};

/// # For servers
///
/// These methods may change in any release.
impl StreamAppend<'_> {
    /// Infers the stream's end at the time when this part was stored, using only the part's own
    /// conditions and changes. For parts without records. The result is exact if the part expects a
    /// sequence number, and a lower bound otherwise.
    #[must_use]
    pub fn proven_place(&self) -> StreamPlace {
        if self.stream.is_none() {
            return StreamPlace::default();
        }
        // The stream had reached each sequence number that an accepted change refers to.
        let referenced_sequences = self.changes.iter().filter_map(|change| match change {
            Change::Commit(_, next) => *next,
            Change::Advance(_, next) | Change::CommitWith(_, next, _) => Some(*next),
            Change::CommitFrom(_, range) => Some(range.start.max(range.end)),
            Change::Trim { first_sequence, .. } => Some(*first_sequence),
            _ => None,
        });
        let tail = self.expected.or(referenced_sequences.max()).unwrap_or(0);
        StreamPlace::empty_at(tail, Lsn::NONE)
    }
}

impl ReplicaStreams {
    /// Where a stream ended just before the record at `lsn` was appended. The result is an empty
    /// position, as for a part without records.
    ///
    /// `None` if the stream was deleted since, or if its first record at or after `lsn` was trimmed
    /// or is not committed yet.
    ///
    /// # Errors
    /// The log or the index of streams cannot be read.
    pub fn tail_before(&self, name: &str, lsn: Lsn) -> Result<Option<StreamPlace>, StreamError> {
        let Ok(stream) = self.streams.readable_stream(name) else {
            return Ok(None);
        };
        if stream.id >= lsn {
            // This is a later stream of the same name.
            return Ok(None);
        }
        if stream.last_lsn < lsn {
            return Ok(Some(StreamPlace::empty_at(stream.next_sequence, stream.last_lsn)));
        }

        let tail = self.streams.sequence_at(&stream, lsn)?;
        if tail == stream.next_sequence {
            // The stream has a record at or after `lsn`, but the search missed it because the index
            // covers only committed records.
            return Ok(None);
        }
        let Some(last_sequence) = tail.checked_sub(1) else {
            return Ok(Some(StreamPlace::default()));
        };
        let last_lsn = self.streams.lsn_of_record(&stream, last_sequence)?;
        Ok(last_lsn.map(|last_lsn| StreamPlace::empty_at(tail, last_lsn)))
    }

    /// Reads the stored append whose first record is at `lsn`. `record_counts` gives the number of
    /// records in each of its parts. Returns the LSNs of the append and the position of each part.
    ///
    /// # Errors
    /// The record cannot be read. [`ReadError::OutOfRange`] if retention or compaction has removed
    /// records of the append.
    pub fn places_at(
        &self,
        lsn: Lsn,
        record_counts: &[u32],
    ) -> Result<(LsnRange, Vec<StreamPlace>), StreamError> {
        let mut records = Records::with_cold(self.streams.view(), lsn..Lsn::MAX)?;
        let Some((mut header, mut batch)) = records.next_batch()? else {
            return Err(ReadError::OutOfRange { lsn, range: self.streams.view().range() }.into());
        };
        if header.has_bundles {
            let expanded =
                expand(&header, &batch).map_err(|fault| malformed_records(&header, fault))?;
            header = expanded.header;
            batch = BatchBytes::Read(expanded.bytes.into());
        }
        let (append_runs, content_runs): (Vec<_>, Vec<_>) = stream_runs(&header, &batch)
            .into_iter()
            .partition(|run| StreamRun::of(run) == Some(StreamRun::Append));

        // The index of the next record in the batch.
        let mut index = u32::try_from(lsn.since(header.base_lsn)).unwrap_or(u32::MAX);
        // An append of a single record has no run of its own.
        let append_records = run_covering(&append_runs, index).map_or(1, |run| run.record_count);

        let places = places_in(&header, &batch)?;
        if header.is_compacted() && !is_whole(&places, &content_runs, index, append_records) {
            // The numbers of removed records are unknown.
            let range = header.end_lsn()..self.streams.view().end_lsn();
            return Err(ReadError::OutOfRange { lsn, range }.into());
        }
        let time_at = |index: u32| match places.get(index as usize) {
            Some(place) => Envelope::of_valid(&batch[place.envelope()]).stream_time(),
            None => StreamTime::ARRIVAL,
        };

        let mut positions = Vec::new();
        for &count in record_counts {
            if count == 0 {
                positions.push(StreamPlace::default());
                continue;
            }
            // Skip the operations that precede the records of this part.
            while let Some(run) = run_covering(&content_runs, index)
                && StreamRun::of(run) == Some(StreamRun::Operations)
            {
                index += 1;
            }

            let first_lsn = header.base_lsn.plus(index.into());
            // Records that belong to no stream are numbered by their LSNs.
            let first = sequence_in_batch(&content_runs, index).unwrap_or(first_lsn.get());
            let last_lsn = first_lsn.plus(u64::from(count) - 1);
            positions.push(StreamPlace {
                times: [time_at(index), time_at(index.saturating_add(count - 1))],
                ..StreamPlace::new(first..first + u64::from(count), last_lsn, None)
            });
            index += count;
        }
        Ok((lsn..lsn.plus(append_records.into()), positions))
    }

    /// When a stream was created, in milliseconds since 1970, if this record creates one.
    #[must_use]
    pub fn created_ms(record: &[u8]) -> Option<u64> {
        match Operation::decode(record) {
            Ok(Operation::Create { time_ms, .. }) => Some(time_ms),
            _ => None,
        }
    }
}

/// Whether the append of `count` records from index `first` on has survived compaction: some record
/// is still stored, and only operations were removed.
fn is_whole(places: &[RecordPlace], runs: &[ProducerRun], first: u32, count: u32) -> bool {
    let is_stored = |index: u32| places.get(index as usize).is_some_and(|p| !p.is_removed());
    let is_operation =
        |index| run_covering(runs, index).and_then(StreamRun::of) == Some(StreamRun::Operations);
    let mut indices = first..first.saturating_add(count);
    indices.clone().any(is_stored) && indices.all(|index| is_stored(index) || is_operation(index))
}

/// The run that covers the record with this index in its batch. `runs` is sorted.
fn run_covering(runs: &[ProducerRun], index: u32) -> Option<&ProducerRun> {
    let started = runs.partition_point(|run| run.first_record <= index);
    runs[..started].last().filter(|run| index - run.first_record < run.record_count)
}

/// The sequence number of the record with this index in its batch, if it belongs to a stream.
fn sequence_in_batch(runs: &[ProducerRun], index: u32) -> Option<u64> {
    let run = run_covering(runs, index)?;
    let StreamRun::Records { first_sequence, .. } = StreamRun::of(run)? else {
        return None;
    };
    Some(first_sequence + u64::from(index - run.first_record))
}
