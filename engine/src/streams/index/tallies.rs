//! Counts the bytes of the stream records in each range of the log. The index keeps these counts,
//! because it sees each batch once.
//!
//! A tally is the count for one range. A run is an entry of a batch that labels consecutive records
//! with their stream or producer; its bytes are overhead, and do not count.

use std::collections::VecDeque;

use super::file::IndexFile;
use crate::format::batch::{BatchHeader, ProducerRun, RECORD_PREFIX_BYTES};
use crate::format::bytes::to_u64;
use crate::{Lsn, LsnRange};

/// The byte count in an index file overstates the size of the stream records, because it includes
/// runs and a share of the operation records. This is roughly the largest excess per record.
const OVERHEAD_BYTES_MAX: u64 = 128;

/// Most appends have one run for their stream, and one for their producer.
pub(super) const RUN_BYTES_PER_ENTRY: u64 = 2 * ProducerRun::BYTES as u64;

/// What an index file counts for a batch whose stream records have `record_bytes` together.
pub(super) fn with_overhead(record_bytes: u64, record_count: u32, entry_count: usize) -> u64 {
    let prefix_bytes = u64::from(record_count) * to_u64(RECORD_PREFIX_BYTES);
    record_bytes + prefix_bytes + to_u64(entry_count) * RUN_BYTES_PER_ENTRY
}

/// The total size of the stream records in one range of the log.
#[derive(Debug)]
struct Tally {
    lsns: LsnRange,
    /// The segment that contains the range. `None` if the count comes from an index file.
    segment: Option<u64>,
    bytes: u64,
}

impl Tally {
    /// Estimates the bytes of the records that a file covers, without their prefixes and runs.
    fn of_file(file: &IndexFile) -> Tally {
        let lsns = file.start_lsn..file.end.lsn;
        let prefix_bytes = lsns.end.since(lsns.start).saturating_mul(to_u64(RECORD_PREFIX_BYTES));
        let run_bytes = file.entries.saturating_mul(RUN_BYTES_PER_ENTRY);
        let bytes = file.bytes.saturating_sub(prefix_bytes).saturating_sub(run_bytes);
        Tally { lsns, segment: None, bytes }
    }
}

/// The byte counts for all batches that the index covers.
#[derive(Debug, Default)]
pub(in crate::streams) struct Tallies {
    /// Oldest first. The log drops whole segments, so each segment has its own tally.
    tallies: VecDeque<Tally>,
    has_bundles: bool,
}

impl Tallies {
    /// Whether a bundle was ever counted. The counts may then exceed the length of the segments.
    pub(in crate::streams) fn has_bundles(&self) -> bool {
        self.has_bundles
    }

    /// Adds the range of the next file, when the index is opened.
    pub(super) fn add_file(&mut self, file: &IndexFile) {
        self.has_bundles |= file.has_bundles;
        self.tallies.push_back(Tally::of_file(file));
    }

    /// Adds the next batch. `bytes` is the total size of its stream records.
    pub(super) fn add_batch(&mut self, header: &BatchHeader, bytes: u64) {
        self.has_bundles |= header.has_bundles;
        let segment = Some(header.segment);
        match self.tallies.back_mut() {
            Some(tally) if tally.segment == segment && tally.lsns.end >= header.base_lsn => {
                tally.lsns.end = header.end_lsn();
                tally.bytes += bytes;
            }
            _ => {
                let lsns = header.base_lsn..header.end_lsn();
                self.tallies.push_back(Tally { lsns, segment, bytes });
            }
        }
    }

    /// Adds the counts of a range that was indexed again, except where counts already exist.
    pub(super) fn fill_from(&mut self, rebuilt: Tallies) {
        self.has_bundles |= rebuilt.has_bundles;
        for tally in rebuilt.tallies {
            // If the range had a damaged file, the tallies of that file are still here.
            let position = self.tallies.partition_point(|other| other.lsns.end <= tally.lsns.start);
            if self.tallies.get(position).is_none_or(|next| next.lsns.start >= tally.lsns.end) {
                self.tallies.insert(position, tally);
            }
        }
    }

    /// Drops the counts that lie entirely below `first_lsn`.
    pub(super) fn drop_before(&mut self, first_lsn: Lsn) {
        let dropped = self.tallies.partition_point(|tally| tally.lsns.end <= first_lsn);
        self.tallies.drain(..dropped);
    }

    /// Whether the newest count comes from batches, and not from a file.
    pub(super) fn ends_with_batches(&self) -> bool {
        self.tallies.back().is_some_and(|tally| tally.segment.is_some())
    }

    /// The total size of the stream records in some segments, including deleted streams. This is an
    /// estimate for the files that existed when the index was opened.
    pub(in crate::streams) fn bytes_in(&self, lsns: &LsnRange) -> u64 {
        let first = self.tallies.partition_point(|tally| tally.lsns.end <= lsns.start);
        let bytes_from = |lsn, tally: &Tally| prorate_from(lsn, &tally.lsns, tally.bytes);
        self.tallies
            .range(first..)
            .take_while(|tally| tally.lsns.start < lsns.end)
            .map(|tally| bytes_from(lsns.start, tally) - bytes_from(lsns.end, tally))
            .fold(0, u64::saturating_add)
    }

    /// An upper bound for the error of [`Tallies::bytes_in`]. See [`OVERHEAD_BYTES_MAX`].
    pub(in crate::streams) fn uncertain_bytes_from(&self, first_lsn: Lsn) -> u64 {
        let mut records = 0_u64;
        for tally in self.tallies.iter().filter(|tally| tally.segment.is_none()) {
            records += prorate_from(first_lsn, &tally.lsns, tally.lsns.end.since(tally.lsns.start));
        }
        records.saturating_mul(OVERHEAD_BYTES_MAX)
    }
}

/// The share of `bytes`, spread evenly over `lsns`, that is at or after `first_lsn`.
pub(in crate::streams) fn prorate_from(first_lsn: Lsn, lsns: &LsnRange, bytes: u64) -> u64 {
    if first_lsn <= lsns.start {
        return bytes;
    }
    if first_lsn >= lsns.end {
        return 0;
    }
    let all_records = u128::from(lsns.end.since(lsns.start));
    let later_records = u128::from(lsns.end.since(first_lsn));
    u64::try_from(u128::from(bytes) * later_records / all_records).unwrap_or(bytes)
}
