//! Removes dead records from a sequence of batches. Performs no I/O. Layout: FORMAT.md,
//! "Compaction".
//!
//! A record is dead if the checkpoint at the horizon, an LSN, no longer needs it; `LivingRecords`
//! has the others. A compacted batch has the position, epoch and time of one original batch. It
//! also covers (replaces) the gap after it: the batches that have no live record.
//!
//! Invariants
//!  COMPACTED-1. Live records keep their LSN, epoch, time, sequence number and bytes.
//!  COMPACTED-2. The output ends at the same position as the input, and no batch grows.
//!  COMPACTED-3. A gap covers no epoch start, no lost range, and no record from the horizon on.
//!
//! Bounds: two batches, and about 50 bytes for each record of one batch.

use super::batch::{
    BatchHeader, HEADER_BYTES, Kind, Lost, ProducerRun, RecordPlace, batch_bytes, finish_at_level,
    record_places, runs, stated_level,
};
use super::bytes::{to_u32, to_u64, to_usize};
use super::living::LivingRecords;
use super::stream_runs::StreamRun;
use super::table::Digest;
use super::version::{Fault, FormatLevel, LEVEL_COMPACTION};
use super::watched::RecordSampler;
use crate::Lsn;

/// The lowest level of a compacted batch.
const LOWEST_LEVEL: FormatLevel = FormatLevel::numbered(LEVEL_COMPACTION);

/// A complete batch.
#[derive(Clone, Debug)]
pub struct OwnedBatch {
    /// Its decoded header.
    pub header: BatchHeader,
    /// Its bytes, with header and padding.
    pub bytes: Vec<u8>,
}

/// Turns consecutive batches of one segment into batches that have only the live records.
#[derive(Debug)]
pub struct BatchCompactor<'a> {
    live: &'a LivingRecords,
    block_bytes: usize,
    /// The newest batch of the output. It is held back, because it may cover the next ones.
    open: Option<OpenBatch>,
    removed_records: u64,
}

#[derive(Debug)]
struct OpenBatch {
    batch: OwnedBatch,
    level: FormatLevel,
    /// Whether `batch.bytes` need a new header.
    is_changed: bool,
}

/// What a record is to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// It belongs to no stream.
    Plain,
    /// It changes streams: for example, it creates, trims or deletes one.
    Operation,
    OfStream {
        stream_id: Lsn,
        sequence: u64,
    },
}

/// One record of a batch, and whether it stays.
#[derive(Clone, Copy, Debug)]
struct Judged {
    place: RecordPlace,
    role: Role,
    is_alive: bool,
}

impl<'a> BatchCompactor<'a> {
    /// Starts at any batch of a log with this block size.
    #[must_use]
    pub fn new(live: &'a LivingRecords, block_bytes: u32) -> BatchCompactor<'a> {
        let block_bytes = to_usize(block_bytes.into());
        BatchCompactor { live, block_bytes, open: None, removed_records: 0 }
    }

    /// The number of records that were removed so far, without those that the input lacked too.
    #[must_use]
    pub fn removed_records(&self) -> u64 {
        self.removed_records
    }

    /// Adds the next batch, which must be intact. Returns an earlier batch if it is now complete.
    ///
    /// # Errors
    /// The lengths of the records do not add up.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<Option<OwnedBatch>, Fault> {
        if !may_compact(header, self.live) {
            return Ok(self.replace_open(OpenBatch::unchanged(header, batch)));
        }
        let records = judge(header, batch, self.live)?;
        let dying = records.iter().filter(|record| !record.is_alive && !record.place.is_removed());
        let dying_count = to_u64(dying.count());
        self.removed_records += dying_count;

        let horizon_lsn = self.live.horizon_lsn();
        if !records.iter().any(|record| record.is_alive)
            && let Some(open) = &mut self.open
            && may_compact(&open.batch.header, self.live)
            && open.batch.header.epoch == header.epoch
        {
            open.cover(header, horizon_lsn);
            return Ok(None);
        }
        if dying_count == 0 {
            return Ok(self.replace_open(OpenBatch::unchanged(header, batch)));
        }
        let mut open = OpenBatch::filtered(header, batch, &records, self.block_bytes);
        open.cover(header, horizon_lsn);
        Ok(self.replace_open(open))
    }

    /// Returns the last batch. The next one that is added begins a new sequence.
    pub fn finish(&mut self) -> Option<OwnedBatch> {
        self.open.take().map(OpenBatch::close)
    }

    fn replace_open(&mut self, next: OpenBatch) -> Option<OwnedBatch> {
        self.open.replace(next).map(OpenBatch::close)
    }
}

impl OpenBatch {
    fn unchanged(header: &BatchHeader, batch: &[u8]) -> OpenBatch {
        let level = stated_level(batch);
        let batch = OwnedBatch { header: header.clone(), bytes: batch.to_vec() };
        OpenBatch { batch, level, is_changed: false }
    }

    /// The batch without its dead records, and without the runs that nobody needs any more.
    fn filtered(
        header: &BatchHeader,
        batch: &[u8],
        records: &[Judged],
        block_bytes: usize,
    ) -> OpenBatch {
        let has_live = records.iter().any(|record| record.is_alive);
        let records = if has_live { records } else { &[] };
        let mut bytes = vec![0; HEADER_BYTES];
        for record in records {
            let place = if record.is_alive { record.place } else { RecordPlace::REMOVED };
            bytes.extend_from_slice(&place.prefix());
            bytes.extend_from_slice(&batch[place.stored()]);
        }
        let kept_runs = if has_live { needed_runs(header, batch, records) } else { Vec::new() };
        for run in &kept_runs {
            bytes.extend_from_slice(&run.encode());
        }

        let payload_bytes = bytes.len() - HEADER_BYTES;
        bytes.resize(batch_bytes(payload_bytes, block_bytes), 0);
        let header = BatchHeader {
            record_count: to_u32(records.len()),
            producer_run_count: to_u32(kept_runs.len()),
            payload_bytes: to_u32(payload_bytes),
            ..header.clone()
        };
        OpenBatch {
            batch: OwnedBatch { header, bytes },
            level: stated_level(batch),
            is_changed: true,
        }
    }

    /// Makes this a compacted batch that ends where `last` ends.
    fn cover(&mut self, last: &BatchHeader, horizon_lsn: Lsn) {
        let header = &mut self.batch.header;
        let horizon_lsn = horizon_lsn.max(header.horizon_lsn()).max(last.horizon_lsn());
        let end =
            Lost { end_lsn: last.end_lsn(), end_offset: last.end_offset(), link: last.link() };
        header.make_compacted(end, last.last_time_ms(), horizon_lsn);
        self.is_changed = true;
    }

    fn close(mut self) -> OwnedBatch {
        if self.is_changed {
            let OwnedBatch { header, bytes } = &mut self.batch;
            let payload_bytes = to_usize(header.payload_bytes.into());
            finish_at_level(self.level.join(LOWEST_LEVEL), bytes, payload_bytes, header);
        }
        self.batch
    }
}

/// Whether records may be removed from a batch (COMPACTED-3).
fn may_compact(header: &BatchHeader, live: &LivingRecords) -> bool {
    matches!(header.kind, Kind::Records | Kind::Compacted) && header.end_lsn() <= live.horizon_lsn()
}

/// Decides for each record of a batch whether it stays.
fn judge(header: &BatchHeader, batch: &[u8], live: &LivingRecords) -> Result<Vec<Judged>, Fault> {
    let mut records: Vec<Judged> = record_places(header, batch)?
        .into_iter()
        .map(|place| Judged { place, role: Role::Plain, is_alive: true })
        .collect();
    for run in runs(header, batch) {
        for (index, record) in (0..).zip(&mut records[indices_of(&run)]) {
            match StreamRun::of(&run) {
                Some(StreamRun::Records { stream_id, first_sequence }) => {
                    let sequence = first_sequence.saturating_add(index);
                    record.role = Role::OfStream { stream_id, sequence };
                }
                Some(StreamRun::Operations) => record.role = Role::Operation,
                Some(StreamRun::Append) | None => {}
            }
        }
    }
    for (index, record) in (0..).zip(&mut records) {
        let is_needed = match record.role {
            Role::Plain => true,
            // The checkpoint has the effect of all operations, so they can go. Only the one that
            // created an existing stream stays, because its time is the stream's time of creation.
            Role::Operation => live.has_stream(header.base_lsn.plus(index)),
            Role::OfStream { stream_id, sequence } => live.has_record(stream_id, sequence),
        };
        record.is_alive = is_needed && !record.place.is_removed();
    }
    Ok(records)
}

/// Gives `sampler` the live records of an intact batch. Leaves out those that belong to no stream,
/// because they never die.
pub fn sample_live(
    header: &BatchHeader,
    batch: &[u8],
    live: &LivingRecords,
    sampler: &mut RecordSampler,
) -> Result<(), Fault> {
    if !may_compact(header, live) {
        return Ok(());
    }
    let records = judge(header, batch, live)?;
    // Each record also counts with its share of the header, the lengths and the runs.
    let stored_bytes: usize = records.iter().map(|record| record.place.stored().len()).sum();
    let used_bytes = HEADER_BYTES + to_usize(header.payload_bytes.into());
    let share_bytes = used_bytes.saturating_sub(stored_bytes) / records.len().max(1);
    for (index, record) in (0..).zip(&records).filter(|(_, record)| record.is_alive) {
        let bytes = to_u64(record.place.stored().len() + share_bytes);
        match record.role {
            Role::Plain => {}
            Role::Operation => sampler.add_creation(header.base_lsn.plus(index), bytes),
            Role::OfStream { stream_id, sequence } => {
                sampler.add_record(stream_id, sequence, bytes);
            }
        }
    }
    Ok(())
}

/// The runs that stay in a compacted batch: those with a live record, and all runs of an atomic
/// append that has lost only operations. A leader reads such an append to respond to its retry.
fn needed_runs(header: &BatchHeader, batch: &[u8], records: &[Judged]) -> Vec<ProducerRun> {
    let mut is_described: Vec<bool> = records.iter().map(|record| record.is_alive).collect();
    for run in runs(header, batch).filter(|run| StreamRun::of(run) == Some(StreamRun::Append)) {
        let append = &records[indices_of(&run)];
        let is_whole = append.iter().any(|record| record.is_alive)
            && append.iter().all(|record| record.is_alive || record.role == Role::Operation);
        if is_whole {
            is_described[indices_of(&run)].fill(true);
        }
    }
    runs(header, batch).filter(|run| is_described[indices_of(run)].contains(&true)).collect()
}

/// The indices of the records of a run in its batch.
fn indices_of(run: &ProducerRun) -> std::ops::Range<usize> {
    let start = to_usize(run.first_record.into());
    start..start + to_usize(run.record_count.into())
}

/// A hash over the live records of a sequence of batches. It is the same before and after a
/// compaction (COMPACTED-1), and so detects a record that changed in memory.
#[derive(Debug)]
pub struct LivingDigest<'a> {
    live: &'a LivingRecords,
    hasher: blake3::Hasher,
}

impl<'a> LivingDigest<'a> {
    /// Starts with no record.
    #[must_use]
    pub fn new(live: &'a LivingRecords) -> LivingDigest<'a> {
        LivingDigest { live, hasher: blake3::Hasher::new() }
    }

    /// Adds the next batch, which must be intact.
    ///
    /// # Errors
    /// The lengths of the records do not add up.
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), Fault> {
        if !may_compact(header, self.live) {
            self.hasher.update(batch);
            return Ok(());
        }
        let mut bytes = Vec::new();
        for (index, record) in (0..).zip(judge(header, batch, self.live)?) {
            if !record.is_alive {
                continue;
            }
            let (stream_id, sequence) = match record.role {
                Role::OfStream { stream_id, sequence } => (stream_id.get(), sequence),
                Role::Operation => (0, 1),
                Role::Plain => (0, 0),
            };
            let lsn = header.base_lsn.plus(index).get();
            for number in [lsn, header.epoch.get(), header.time_ms, stream_id, sequence] {
                bytes.extend_from_slice(&number.to_le_bytes());
            }
            bytes.extend_from_slice(&record.place.prefix());
            bytes.extend_from_slice(&batch[record.place.stored()]);
        }
        self.hasher.update(&bytes);
        Ok(())
    }

    /// The hash of the records so far.
    #[must_use]
    pub fn finish(&self) -> Digest {
        *self.hasher.finalize().as_bytes()
    }
}

/// Builds a compacted batch without records, which takes a copy of the log that ends inside a gap
/// to the end of that gap. `start` is the header of that copy's next batch, and `gap` is the
/// compacted batch that covers this position in the original.
pub fn rest_of_gap(start: BatchHeader, gap: &BatchHeader, block_bytes: u32) -> OwnedBatch {
    // Times must not decrease, and no batch of the copy is later than the last one of the gap.
    let header = BatchHeader { epoch: gap.epoch, time_ms: gap.last_time_ms(), ..start };
    let batch = OwnedBatch { header, bytes: vec![0; to_usize(block_bytes.into())] };
    let mut open = OpenBatch { batch, level: LOWEST_LEVEL, is_changed: true };
    open.cover(gap, gap.horizon_lsn());
    open.close()
}
