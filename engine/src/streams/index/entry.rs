//! The entries of the index, and how they are derived from a batch. Performs no I/O.
//!
//! A stream has one entry for each of its runs in a batch, which are consecutive records of that
//! stream. Adjacent runs count as one.
//!
//! The place of a run is the range of its bytes in the batch. With it, a reader fetches and
//! verifies only the run. For an "unplaced" run, it reads the whole batch.
//!
//! Invariants
//!  ENTRY-1. The checksum of a run covers all that a reader takes from the entry, and no byte of
//!     another run. Test: `a_stale_entry_gives_no_wrong_record`.

use std::ops::Deref;

use crate::format::batch::{BatchHeader, ProducerRun};
use crate::format::bytes::to_u32;
use crate::format::layout::put;
use crate::format::stream_runs::StreamRun;
use crate::streams::batch::Places;
use crate::{Lsn, layout};

/// With more runs than this, one read of the whole batch is cheaper than a read for each.
pub(in crate::streams) const RUNS_MAX: usize = 16;
/// A stream with this many bytes in a batch, and at least half of it, reads the whole batch.
const WHOLE_BATCH_BYTES_MIN: u64 = 8 << 10;

layout! {
    /// Points to a batch with records of a stream. `sequence` is the first of those records.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(in crate::streams) struct Entry {
        pub(in crate::streams) stream_id: u64,
        pub(in crate::streams) sequence: u64,
        /// The first LSN of the batch.
        pub(in crate::streams) lsn: u64,
        /// The byte offset of the batch in its segment.
        pub(in crate::streams) offset: u64,
    }
}

layout! {
    /// Where a run is in its batch.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub(in crate::streams) struct RunPlace {
        /// The number of records before the run.
        pub(in crate::streams) first_record: u32,
        /// 0 if it is unknown.
        pub(in crate::streams) record_count: u32,
        /// The offset of the first length prefix in the batch.
        pub(in crate::streams) start: u32,
        /// The length of the records with their prefixes. 0 if the whole batch has to be read.
        pub(in crate::streams) length: u32,
        pub(in crate::streams) checksum: u32,
    }
}

layout! {
    /// What the index stores. All runs of a stream in one batch have the same `entry`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(in crate::streams) struct RunEntry {
        pub(in crate::streams) entry: Entry,
        pub(in crate::streams) run: RunPlace,
    }
}

impl From<Entry> for RunEntry {
    fn from(entry: Entry) -> RunEntry {
        RunEntry { entry, run: RunPlace::default() }
    }
}

impl RunPlace {
    /// Makes readers read the whole batch.
    pub(super) fn unplaced(record_count: u32) -> RunPlace {
        RunPlace { record_count, ..RunPlace::default() }
    }

    /// The checksum of this run, if it has `bytes` and begins with the record `sequence` (ENTRY-1).
    pub(in crate::streams) fn checksum_of(
        &self,
        header: &BatchHeader,
        stream_id: u64,
        sequence: u64,
        bytes: &[u8],
    ) -> u32 {
        let lsn = header.base_lsn.get() + u64::from(self.first_record);
        let count = u64::from(self.record_count);
        let mut identity = [0_u8; 48];
        let mut rest = &mut identity[..];
        for field in [stream_id, sequence, lsn, count, header.epoch.get(), header.time_ms] {
            put(&field, &mut rest);
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&identity);
        hasher.update(bytes);
        hasher.finalize()
    }
}

/// What a search returns: a batch, with all runs that one stream has in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::streams) struct BatchEntry {
    pub(in crate::streams) entry: Entry,
    /// Never empty.
    pub(in crate::streams) runs: Vec<RunPlace>,
}

impl Deref for BatchEntry {
    type Target = Entry;
    fn deref(&self) -> &Entry {
        &self.entry
    }
}

impl BatchEntry {
    /// Makes readers read the whole batch, in which a stream begins with the record `sequence`.
    pub(in crate::streams) fn whole(stream_id: Lsn, sequence: u64, batch: &BatchHeader) -> Self {
        let stream_id = stream_id.get();
        let lsn = batch.base_lsn.get();
        let entry = Entry { stream_id, sequence, lsn, offset: batch.offset };
        BatchEntry { entry, runs: vec![RunPlace::default()] }
    }

    /// Whether the runs can be read without the rest of the batch.
    pub(in crate::streams) fn has_places(&self) -> bool {
        self.runs.iter().all(|run| run.length > 0)
    }

    /// The sequence number after the stream's records in the batch, if it is known.
    pub(in crate::streams) fn end_sequence(&self) -> Option<u64> {
        let count: u64 = self.runs.iter().map(|run| u64::from(run.record_count)).sum();
        self.sequence.checked_add(count).filter(|_| count > 0)
    }

    /// The LSN after the stream's records in the batch, if it is known.
    pub(in crate::streams) fn end_lsn(&self) -> Option<u64> {
        let last = self.runs.last().filter(|_| self.has_places())?;
        self.lsn.checked_add(u64::from(last.first_record) + u64::from(last.record_count))
    }

    pub(super) fn run_entries(&self) -> impl Iterator<Item = RunEntry> {
        self.runs.iter().map(|&run| RunEntry { entry: self.entry, run })
    }
}

/// Adds the next run of a stream to `batches`. Returns false if that would exceed `batches_max`.
pub(super) fn push_run(batches: &mut Vec<BatchEntry>, next: RunEntry, batches_max: usize) -> bool {
    if let Some(last) = batches.last_mut().filter(|last| last.entry == next.entry) {
        last.runs.push(next.run);
        return true;
    }
    let has_space = batches.len() < batches_max;
    if has_space {
        batches.push(BatchEntry { entry: next.entry, runs: vec![next.run] });
    }
    has_space
}

/// The entries for an intact batch with these runs, sorted by stream.
pub(in crate::streams) fn entries_of(
    header: &BatchHeader,
    batch: &[u8],
    runs: &[ProducerRun],
) -> Vec<RunEntry> {
    let joined = joined_runs(header, runs);
    let needs_places = match joined.as_slice() {
        [] => false,
        [only] if only.run.record_count == header.record_count => {
            !fills_batch(header, header.payload_bytes.into())
        }
        _ => true,
    };
    let all_places = if needs_places { Places::by_lengths(header, batch).ok() } else { None };

    let mut entries = Vec::with_capacity(joined.len());
    for own in joined.chunk_by(|one, next| one.entry.stream_id == next.entry.stream_id) {
        let entry = own[0].entry;
        let places = own.iter().filter_map(|next| place_in(all_places.as_ref()?, next.run));
        let length: u64 = places.clone().map(|run| u64::from(run.length)).sum();
        let is_placed = places.clone().count() == own.len();
        if header.is_compacted() || !are_consecutive(own) {
            // Runs between these may be gone, so their counts do not tell where the records end.
            entries.push(RunEntry::from(entry));
        } else if !is_placed || own.len() > RUNS_MAX || fills_batch(header, length) {
            let count = own.iter().map(|next| next.run.record_count).fold(0, u32::saturating_add);
            entries.push(RunEntry { entry, run: RunPlace::unplaced(count) });
        } else {
            for (next, mut run) in own.iter().zip(places) {
                let bytes = &batch[run.start as usize..][..run.length as usize];
                run.checksum = run.checksum_of(header, entry.stream_id, next.entry.sequence, bytes);
                entries.push(RunEntry { entry, run });
            }
        }
    }
    entries
}

/// The runs of streams, sorted by stream. Each still has its own sequence number, and no place.
fn joined_runs(header: &BatchHeader, runs: &[ProducerRun]) -> Vec<RunEntry> {
    let mut joined: Vec<RunEntry> = Vec::new();
    for run in runs {
        let Some(StreamRun::Records { stream_id, first_sequence }) = StreamRun::of(run) else {
            continue;
        };
        if let Some(last) = joined.last_mut()
            && last.entry.stream_id == stream_id.get()
            && last.run.first_record + last.run.record_count == run.first_record
            && last.entry.sequence.checked_add(last.run.record_count.into()) == Some(first_sequence)
        {
            last.run.record_count += run.record_count;
            continue;
        }
        let entry = Entry {
            stream_id: stream_id.get(),
            sequence: first_sequence,
            lsn: header.base_lsn.get(),
            offset: header.offset,
        };
        let unplaced = RunPlace::unplaced(run.record_count);
        joined
            .push(RunEntry { entry, run: RunPlace { first_record: run.first_record, ..unplaced } });
    }
    joined.sort_unstable_by_key(|next| (next.entry.stream_id, next.run.first_record));
    joined
}

/// Whether the sequence numbers of these runs of one stream follow each other without a gap.
fn are_consecutive(runs: &[RunEntry]) -> bool {
    runs.windows(2).all(|pair| {
        let end = pair[0].entry.sequence.checked_add(pair[0].run.record_count.into());
        end == Some(pair[1].entry.sequence)
    })
}

/// Adds the start and the length to a run.
fn place_in(places: &Places<'_>, run: RunPlace) -> Option<RunPlace> {
    let bytes = places.bytes_of(&(run.first_record..run.first_record + run.record_count))?;
    Some(RunPlace { start: to_u32(bytes.start), length: to_u32(bytes.len()), ..run })
}

/// Whether a stream with this many bytes in a batch should read the whole batch, and not its runs.
fn fills_batch(header: &BatchHeader, bytes: u64) -> bool {
    bytes >= WHOLE_BATCH_BYTES_MIN && 2 * bytes >= u64::from(header.length)
}
