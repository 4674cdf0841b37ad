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
//!  COMPACTED-4. A dead record stays only in a bundle that would not fit without it, which
//!      [`BatchCompactor::unremoved`] reports. Test: `a_bundle_that_does_not_fit_stays`.
//!
//! Bounds: three batches, about 50 bytes for each record of one batch, and one expanded bundle.

use std::ops::Range;

use super::batch::{
    BatchHeader, HEADER_BYTES, Kind, Lost, ProducerRun, RecordPlace, batch_bytes, bundle_prefix,
    finish_at_level, runs, stated_level,
};
use super::bytes::{to_u32, to_u64, to_usize};
use super::entries::{Content, Entries, Entry, entries, stored_lengths};
use super::living::{LiveRange, LivingRecords};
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
    unremoved: Vec<LiveRange>,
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
    /// Whether the batch still has the record.
    is_stored: bool,
    role: Role,
    is_alive: bool,
}

impl Judged {
    fn is_dying(&self) -> bool {
        self.is_stored && !self.is_alive
    }
}

/// A bundle that is longer without its dead records than with them.
struct GrownBundle {
    /// Where the old bundle is in the new batch, with its length prefix.
    place: Range<usize>,
    /// The new bundle, with its length prefix.
    entry: Vec<u8>,
    /// The indices of its records in the batch.
    records: Range<usize>,
}

impl<'a> BatchCompactor<'a> {
    /// Starts at any batch of a log with this block size.
    #[must_use]
    pub fn new(live: &'a LivingRecords, block_bytes: u32) -> BatchCompactor<'a> {
        let block_bytes = to_usize(block_bytes.into());
        BatchCompactor { live, block_bytes, open: None, removed_records: 0, unremoved: Vec::new() }
    }

    /// The number of records that were removed so far, without those that the input lacked too.
    #[must_use]
    pub fn removed_records(&self) -> u64 {
        self.removed_records
    }

    /// All records of each bundle that has kept dead records (COMPACTED-4). A caller that has to
    /// remove every dead record has failed unless this is empty.
    #[must_use]
    pub fn unremoved(&self) -> &[LiveRange] {
        &self.unremoved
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
        let horizon_lsn = self.live.horizon_lsn();
        if !records.iter().any(|record| record.is_alive)
            && let Some(open) = &mut self.open
            && may_compact(&open.batch.header, self.live)
            && open.batch.header.epoch == header.epoch
        {
            open.cover(header, horizon_lsn);
            self.removed_records += count_dying(&records);
            return Ok(None);
        }
        let Some(filtered) = self.filter(header, batch, &records)? else {
            return Ok(self.replace_open(OpenBatch::unchanged(header, batch)));
        };
        let mut open = OpenBatch { batch: filtered, level: stated_level(batch), is_changed: true };
        open.cover(header, horizon_lsn);
        Ok(self.replace_open(open))
    }

    /// The batch without its dead records, and without the runs that nobody needs any more. `None`
    /// if it loses no record.
    fn filter(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        records: &[Judged],
    ) -> Result<Option<OwnedBatch>, Fault> {
        let mut removed_count = count_dying(records);
        if removed_count == 0 {
            return Ok(None);
        }
        let has_live = records.iter().any(|record| record.is_alive);
        let mut bytes = vec![0; HEADER_BYTES];
        let grown =
            if has_live { put_entries(header, batch, records, &mut bytes)? } else { Vec::new() };
        let kept_runs = if has_live { needed_runs(header, batch, records) } else { Vec::new() };
        for run in &kept_runs {
            bytes.extend_from_slice(&run.encode());
        }

        // These bundles share the space that all else leaves. The last one comes first, so that the
        // places of the others stay valid.
        for bundle in grown.into_iter().rev() {
            let length = bytes.len() - bundle.place.len() + bundle.entry.len();
            if length <= to_usize(header.length.into()) {
                bytes.splice(bundle.place, bundle.entry);
            } else {
                let records = &records[bundle.records];
                removed_count -= count_dying(records);
                self.unremoved.push(range_of_bundle(records)?);
            }
        }
        if removed_count == 0 {
            return Ok(None);
        }
        self.removed_records += removed_count;

        let payload_bytes = bytes.len() - HEADER_BYTES;
        bytes.resize(batch_bytes(payload_bytes, self.block_bytes), 0);
        let header = BatchHeader {
            record_count: if has_live { header.record_count } else { 0 },
            producer_run_count: to_u32(kept_runs.len()),
            payload_bytes: to_u32(payload_bytes),
            has_bundles: has_live && header.has_bundles,
            ..header.clone()
        };
        Ok(Some(OwnedBatch { header, bytes }))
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

fn count_dying(records: &[Judged]) -> u64 {
    to_u64(records.iter().filter(|record| record.is_dying()).count())
}

/// Appends the entries of a batch without their dead records. A bundle that would grow is appended
/// unchanged, and returned.
fn put_entries(
    header: &BatchHeader,
    batch: &[u8],
    records: &[Judged],
    out: &mut Vec<u8>,
) -> Result<Vec<GrownBundle>, Fault> {
    let mut grown = Vec::new();
    for entry in entries(header, batch) {
        let entry = entry?;
        let own = &records[indices_in(&entry)];
        let old = &batch[entry.bytes.clone()];
        match entry.content {
            _ if !own.iter().any(Judged::is_dying) => out.extend_from_slice(old),
            Content::Record(_) => out.extend_from_slice(&RecordPlace::REMOVED.prefix()),
            Content::Bundle(bundle) => {
                let stays: Vec<bool> = own.iter().map(|record| record.is_alive).collect();
                let stored = bundle.keep_only(&stays)?;
                let new = [&bundle_prefix(stored.len())[..], &stored].concat();
                if new.len() <= old.len() {
                    out.extend_from_slice(&new);
                } else {
                    let place = out.len()..out.len() + old.len();
                    grown.push(GrownBundle { place, entry: new, records: indices_in(&entry) });
                    out.extend_from_slice(old);
                }
            }
        }
    }
    Ok(grown)
}

/// The stream and the sequence numbers of the records of one bundle.
fn range_of_bundle(records: &[Judged]) -> Result<LiveRange, Fault> {
    let Role::OfStream { stream_id, sequence } = records[0].role else { return Err(Fault::Bundle) };
    let end_sequence = sequence.saturating_add(to_u64(records.len()));
    Ok(LiveRange { stream_id, first_sequence: sequence, end_sequence })
}

/// Decides for each record of a batch whether it stays.
fn judge(header: &BatchHeader, batch: &[u8], live: &LivingRecords) -> Result<Vec<Judged>, Fault> {
    let unjudged = |is_stored| Judged { is_stored, role: Role::Plain, is_alive: true };
    let mut records = Vec::new();
    let mut entries = Entries::new(header);
    while let Some(entry) = entries.next_in(batch)? {
        match entry.content {
            Content::Record(place) => records.push(unjudged(!place.is_removed())),
            Content::Bundle(bundle) => {
                records.extend(bundle.kept_records()?.into_iter().map(unjudged));
            }
        }
    }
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
        record.is_alive = is_needed && record.is_stored;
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
    let lengths = stored_lengths(header, batch)?;
    let stored_bytes: usize = lengths.iter().sum();
    let used_bytes = HEADER_BYTES + to_usize(header.payload_bytes.into());
    let share_bytes = used_bytes.saturating_sub(stored_bytes) / records.len().max(1);
    for (index, record) in (0..).zip(&records).filter(|(_, record)| record.is_alive) {
        let bytes = to_u64(lengths[to_usize(index)] + share_bytes);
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
fn indices_of(run: &ProducerRun) -> Range<usize> {
    let start = to_usize(run.first_record.into());
    start..start + to_usize(run.record_count.into())
}

/// The indices of the records of an entry in its batch.
fn indices_in(entry: &Entry<'_>) -> Range<usize> {
    let records = entry.records();
    to_usize(records.start.into())..to_usize(records.end.into())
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
        let records = judge(header, batch, self.live)?;
        let mut bytes = Vec::new();
        for entry in entries(header, batch) {
            let entry = entry?;
            let own = &records[indices_in(&entry)];
            let first_lsn = header.base_lsn.plus(entry.first_record.into());
            if own.iter().all(|record| record.is_alive) {
                // Compaction copies such an entry, so a bundle need not be expanded.
                put_identity(header, first_lsn, own[0].role, &mut bytes);
                bytes.extend_from_slice(&batch[entry.bytes]);
            } else if let Content::Bundle(bundle) = entry.content
                && own.iter().any(|record| record.is_alive)
            {
                let expanded = bundle.expand()?;
                for (index, (record, place)) in (0..).zip(own.iter().zip(&expanded.places)) {
                    if record.is_alive {
                        put_identity(header, first_lsn.plus(index), record.role, &mut bytes);
                        bytes.extend_from_slice(&place.prefix());
                        bytes.extend_from_slice(&expanded.bytes[place.stored()]);
                    }
                }
                self.hasher.update(&bytes);
                bytes.clear();
            }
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

/// Appends what a live record has to keep besides its bytes (COMPACTED-1).
fn put_identity(header: &BatchHeader, lsn: Lsn, role: Role, out: &mut Vec<u8>) {
    let (stream_id, sequence) = match role {
        Role::OfStream { stream_id, sequence } => (stream_id.get(), sequence),
        Role::Operation => (0, 1),
        Role::Plain => (0, 0),
    };
    for number in [lsn.get(), header.epoch.get(), header.time_ms, stream_id, sequence] {
        out.extend_from_slice(&number.to_le_bytes());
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
