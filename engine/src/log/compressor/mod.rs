//! [`Compressor`] owns the rewriting of sealed segments. It packs (compresses) them to save disk
//! space, makes them plain again before a truncation or a downgrade, and removes dead records for
//! compaction (`compacting`). Packing changes no segment number, LSN or offset.
//!
//! A plain segment is one that is not packed. `PackingQueue` says which segment is ready to be
//! packed next, and `RateLimiter` how fast it may be read. `Compressor` may also call
//! `SpaceManager`, `SegmentPool` and `Scrubber`.
//!
//! Invariants
//!  PACKING-1. The superblock records that there may be packed segments before the first one is
//!      renamed into place. Test: `a_power_cut_at_every_operation_of_packing`.
//!  PACKING-2. A new file is renamed into place only after it has been read back, and the old
//!      file's parity is kept until that rename is durable. Test:
//!      `a_power_cut_at_every_operation_of_packing`.
//!
//! Bounds: those of `segment::rewriter`; the pace of the scrub.
//! Threads: the holder of the scrub lock.
//! Crash: leaves the old or the new file, and possibly temporary files that the next open removes.

mod bundles;
mod compacting;

use std::io;

use self::bundles::packed_bytes_of_bundles;
use super::horizon::Horizon;
use super::known_damage::KnownDamage;
use super::maintenance::MaintenanceLock;
use super::packing_queue::PackingQueue;
use super::parts::BaseParts;
use super::rate_limiter::{RateLimiter, interrupted};
use super::read_state::ReadState;
use super::scrub_lock::ScrubLock;
use super::scrubber::{Cause, Scrubber};
use super::segment_pool::SegmentPool;
use super::signals::ThreadSignals;
use super::space::{Claim, Purpose, SpaceManager};
use super::superblock_cache::SuperblockCache;
use crate::directory::files::Target;
use crate::disk::{Aligned, Disk};
use crate::error::{fault_of, is_full, none_if_missing_or_damaged};
use crate::format::packed::{FRAME_BYTES, LEVEL};
use crate::format::version::LEVEL_10;
use crate::format::{file_name, to_u64};
use crate::jobs::{Job, Jobs};
use crate::segment::Segment;
use crate::segment::parity::rebuilt;
use crate::segment::rewriter::Storage;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Arc, Mutex};
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::{Archive, ChangeError, Config, IoFailure};

/// The savings estimate samples one in this many frames (compression blocks of 64 KiB).
const SAMPLE_INTERVAL_FRAMES: usize = 16;

/// How fast a segment is rewritten.
#[derive(Clone, Copy)]
enum Speed {
    Paced,
    /// Without pauses, and without an interruption.
    Full,
}

/// What packing saves, from samples of one segment.
#[derive(Clone, Copy)]
struct Savings {
    segment: u64,
    segment_bytes: u64,
    saved_bytes: u64,
}

impl Savings {
    /// Extrapolates the savings to other segments whose total length is `bytes`.
    fn of(self, bytes: u64) -> u64 {
        let saved =
            u128::from(bytes) * u128::from(self.saved_bytes) / u128::from(self.segment_bytes);
        u64::try_from(saved).unwrap_or(bytes)
    }
}

/// Packs, unpacks and compacts sealed segments.
pub(crate) struct Compressor {
    estimate: Mutex<Option<Savings>>,
    is_estimate_due: AtomicBool,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    superblock: Arc<SuperblockCache>,
    reads: Arc<ReadState>,
    replication_buffer: Arc<ReplicationBuffer>,
    jobs: Arc<Jobs>,
    maintenance: Arc<MaintenanceLock>,
    horizon: Arc<Horizon>,
    threads: Arc<ThreadSignals>,
    scrub_lock: Arc<ScrubLock>,
    damage: Arc<KnownDamage>,
    space: Arc<SpaceManager>,
    packing: Arc<PackingQueue>,
    pool: Arc<SegmentPool>,
    rate_limiter: Arc<RateLimiter>,
    scrubber: Arc<Scrubber>,
}

impl Compressor {
    pub(super) fn new(
        parts: &BaseParts,
        space: &Arc<SpaceManager>,
        packing: &Arc<PackingQueue>,
        pool: &Arc<SegmentPool>,
        rate_limiter: &Arc<RateLimiter>,
        scrubber: &Arc<Scrubber>,
    ) -> Compressor {
        Compressor {
            estimate: Mutex::new(None),
            is_estimate_due: AtomicBool::new(false),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            superblock: Arc::clone(&parts.superblock),
            reads: Arc::clone(&parts.reads),
            replication_buffer: Arc::clone(&parts.replication_buffer),
            jobs: Arc::clone(&parts.jobs),
            maintenance: Arc::clone(&parts.maintenance),
            horizon: Arc::clone(&parts.horizon),
            threads: Arc::clone(&parts.threads),
            scrub_lock: Arc::clone(&parts.scrub_lock),
            damage: Arc::clone(&parts.damage),
            space: Arc::clone(space),
            packing: Arc::clone(packing),
            pool: Arc::clone(pool),
            rate_limiter: Arc::clone(rate_limiter),
            scrubber: Arc::clone(scrubber),
        }
    }

    /// Updates the status of the packing job in `Log::jobs`, if packing is on. The job counts as
    /// having completed a round when no segment waits.
    pub(super) fn report_packing(&self) {
        if !self.config.packs() {
            return;
        }
        self.jobs.set_pause(Job::Packing, self.rate_limiter.scrub_cycle_ms_max());
        match self.packing.oldest_error() {
            None if self.packing.backlog() > 0 => {
                self.jobs.record_wait(Job::Packing);
            }
            error => self.jobs.record_round(Job::Packing, &error.map_or(Ok(()), Err)),
        }
    }

    /// Packs the compacted segments that are sealed, without pauses.
    pub(crate) fn pack_compacted_segments(&self) -> Result<(), ChangeError> {
        self.pack_all_at_once(self.packing.plain_compacted_segments())
    }

    /// Packs all sealed segments without pauses, ready or not.
    pub(crate) fn pack_sealed_segments(&self) -> Result<(), ChangeError> {
        self.pack_all_at_once(self.reads.segments().plain_in(0..u64::MAX).collect())
    }

    fn pack_all_at_once(&self, segments: Vec<Arc<Segment>>) -> Result<(), ChangeError> {
        for segment in segments {
            if self.damage.fault_of(segment.number()).is_some() {
                continue;
            }
            let pack = || {
                let _lock = self.scrub_lock.lock_first().map_err(io::Error::other)?;
                self.pack_if_worthwhile(&segment, Speed::Full)
            };
            let packed = pack().or_else(|error| {
                let is_repaired = fault_of(&error).is_some()
                    && self.scrubber.examine_after(&segment, &error) == Cause::RepairedDamage;
                if is_repaired { pack() } else { Err(error) }
            });
            let failed = |error| IoFailure::new("pack", &file_name(segment.number()), error);
            packed.map_err(|error| ChangeError::NotTaken(failed(error)))?;
        }
        Ok(())
    }

    /// Packs the oldest segment that is ready. Returns false if there is none, or if it was
    /// interrupted.
    pub(super) fn pack_next_segment(&self) -> bool {
        let Some(segment) = self.packing.next_segment() else { return false };

        let packed = self.pack(&segment);
        match &packed {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return false,
            Err(error) if is_full(error) => self.packing.record_lack_of_space(),
            Err(error) => match self.scrubber.examine_after(&segment, error) {
                // Corruption shows in `Log::damage`, and is not also a failure of packing.
                Cause::Damage | Cause::RepairedDamage => return true,
                Cause::Unknown => return false,
                Cause::Other => {}
            },
            Ok(()) => self.pool.record_packed_segment(),
        }
        self.packing.record_attempt(segment.number(), packed);
        true
    }

    /// The newest segment that is ready, unless the current estimate was made from it.
    fn segment_to_estimate(&self) -> Option<Arc<Segment>> {
        let estimated = self.estimate.lock().map(|savings| savings.segment);
        let newest = self.reads.segments().last_plain_before(self.packing.ready_end());
        newest.filter(|segment| estimated != Some(segment.number()))
    }

    /// Estimates what packing saves, from the newest segment that is ready. Writes nothing.
    fn estimate_packing(&self) -> io::Result<()> {
        let Some(segment) = self.segment_to_estimate() else { return Ok(()) };
        let saved_bytes = self.estimate_saved_bytes(&segment)?;
        let segment_bytes = segment.header.segment_bytes;
        *self.estimate.lock() =
            Some(Savings { segment: segment.number(), segment_bytes, saved_bytes });
        Ok(())
    }

    /// Estimates how many bytes packing saves, from a sample of the segment.
    fn estimate_saved_bytes(&self, segment: &Arc<Segment>) -> io::Result<u64> {
        let file = self.scrubber.open_privately(segment)?;
        let used_bytes = segment.extent().end_offset;
        if self.superblock.level().number() >= LEVEL_10
            && let Some(index) = self.reads.segments().index(segment, &*self.disk)?
            && let Some(packed_bytes) = packed_bytes_of_bundles(&*file, &index, used_bytes)?
        {
            // A reader takes single bundles from a plain file, so that may have more unused space.
            let plain_bytes = segment.header.segment_bytes;
            let saved_bytes = plain_bytes.saturating_sub(packed_bytes);
            return Ok(if saved_bytes >= plain_bytes / 4 { saved_bytes } else { 0 });
        }

        let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
        let mut packed_bytes = 0;
        let mut sampled_bytes = 0;
        let mut plain = Aligned::zeroed(FRAME_BYTES);
        for offset in (0..used_bytes).step_by(SAMPLE_INTERVAL_FRAMES * FRAME_BYTES) {
            file.read_direct_at(&mut plain, offset)?;
            sampled_bytes += to_u64(FRAME_BYTES);
            packed_bytes += to_u64(compressor.compress(&plain)?.len());
            self.scrub_lock.report_progress();
            if self.threads.is_stopping() {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        // `max(1)` avoids a division by zero if nothing was sampled.
        let estimated_bytes = used_bytes * packed_bytes / sampled_bytes.max(1);
        Ok(segment.header.segment_bytes.saturating_sub(estimated_bytes))
    }

    /// Claims the space of the packed file. `None` if another thread has packed the segment, or if
    /// that would save less than a tenth of its length. Such a segment is excluded from packing.
    fn claim_if_worthwhile(&self, segment: &Arc<Segment>) -> io::Result<Option<Claim>> {
        if segment.packed_bytes().is_some() {
            return Ok(None);
        }
        let plain_bytes = segment.header.segment_bytes;
        let expected_bytes = if segment.extent().is_compacted() {
            plain_bytes - segment.unused_bytes()
        } else {
            // The exclusion is not persisted. Without the cheap estimate, every restart would
            // compress the whole segment only to discard the result.
            let saved_bytes = self.estimate_saved_bytes(segment)?;
            if !saves_enough(plain_bytes, saved_bytes) {
                self.reads.segments().exclude_from_packing(segment);
                return Ok(None);
            }
            plain_bytes - saved_bytes
        };
        Ok(Some(self.space.claim(Purpose::Rewrite, expected_bytes)))
    }

    /// Packs a segment, if that is worthwhile: at the pace of the scrub, or at full speed if it is
    /// compacted. If the segment lacks its digest (the hash of its records), it gets it from the
    /// same pass where possible, and otherwise from a scrub before.
    fn pack(&self, segment: &Arc<Segment>) -> io::Result<()> {
        let is_compacted = || segment.extent().is_compacted();
        let lacks_digest = || segment.digest().is_none() && !is_compacted();
        if lacks_digest() && !self.packing.can_protect_by_packing(segment) {
            self.scrubber.try_scrub_segment(segment)?;
            if lacks_digest() {
                // The segment is damaged or dropped, or the scrub thread has to end.
                return Err(interrupted());
            }
        }
        let _lock = self.scrub_lock.lock_after_others().map_err(io::Error::other)?;
        self.pack_if_worthwhile(segment, if is_compacted() { Speed::Full } else { Speed::Paced })?;
        if lacks_digest() {
            self.scrubber.adopt_packed_digest(segment)?;
        }
        Ok(())
    }

    /// Replaces the file of a segment by a packed one, unless that saves too little. The caller
    /// holds the scrub lock.
    fn pack_if_worthwhile(&self, segment: &Arc<Segment>, speed: Speed) -> io::Result<()> {
        let Some(claim) = self.claim_if_worthwhile(segment)? else { return Ok(()) };
        let file = self.scrubber.open_privately(segment)?;
        let paced = self.rate_limiter.paced(segment, &*file);
        let progress = |bytes| match speed {
            Speed::Paced => paced.report(bytes),
            Speed::Full => self.scrubber.report_rewrite_progress(),
        };
        let source = Arc::clone(&file);
        self.scrubber.replace_file(claim.target(), segment, source, Storage::Packed, &progress)
    }

    /// Makes a packed segment plain again.
    pub(crate) fn unpack(&self, segment: &Arc<Segment>) -> Result<(), IoFailure> {
        let _lock = self.scrub_lock.lock_first()?;
        // A replica may compact a segment before the next one is committed. It must be able to
        // continue that segment, also on a full disk.
        let claim = segment
            .extent()
            .is_compacted()
            .then(|| self.space.claim(Purpose::Rewrite, segment.header.segment_bytes));
        let unpack = || {
            let mut file = self.scrubber.open_privately(segment)?;
            if let Some(parity) = none_if_missing_or_damaged(segment.parity(&*self.disk))? {
                file = rebuilt(file, parity);
            }
            self.scrubber.replace_file(
                claim.as_ref().map_or_else(|| Target::free_space(&*self.disk), Claim::target),
                segment,
                file,
                Storage::Plain,
                &|_| self.scrubber.report_rewrite_progress(),
            )
        };
        unpack().map_err(|error| IoFailure::new("unpack", &file_name(segment.number()), error))
    }

    /// The statistics on packing that `Log::archive` returns.
    pub(super) fn archive(&self) -> Archive {
        let segments = &self.reads.segments();
        let ready_end = self.packing.ready_end();
        let waiting = to_u64(segments.count_plain_before(ready_end));
        let estimate = *self.estimate.lock();
        let error = self.packing.oldest_error();
        let could_save_bytes = match estimate {
            Some(savings) => Some(savings.of(segments.plain_bytes_before(ready_end))),
            None => (waiting == 0).then_some(0),
        };

        let totals = segments.totals();
        Archive {
            segments: totals.segments,
            packed: totals.packed,
            bytes: totals.packed_file_bytes,
            plain_bytes: totals.packed_plain_bytes,
            compacted_saved_bytes: totals.compacted_saved_bytes,
            waiting,
            could_save_bytes,
            error,
        }
    }

    /// Asks the scrub thread to estimate again what packing would save, unless the current estimate
    /// is from the newest segment that is ready.
    pub(super) fn schedule_estimate(&self) {
        self.is_estimate_due.store(self.segment_to_estimate().is_some(), Ordering::Relaxed);
    }

    pub(super) fn is_estimate_due(&self) -> bool {
        self.is_estimate_due.load(Ordering::Relaxed)
    }

    pub(super) fn renew_estimate_if_due(&self) {
        if self.is_estimate_due.swap(false, Ordering::Relaxed) {
            // After an error, the previous estimate stays.
            let _ = self.estimate_packing();
        }
    }
}

/// Whether packing is worth a rewrite, and the slower reads afterwards.
fn saves_enough(plain_bytes: u64, saved_bytes: u64) -> bool {
    saved_bytes >= plain_bytes / 10
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::Config;
    use crate::Log;
    use crate::directory::file_names::RESERVE_FILE_NAME;
    use crate::disk::sim::{OperationKind, SimDisk};

    /// A log that packs by default, and whose first segment is ready for it.
    fn packable_log(disk: &SimDisk) -> Log {
        let mut config = Config::with_segment_bytes(256 << 10);
        config.packs_by_default = true;
        config.undo_seconds = Some(60);
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("the disk is new");
        while log.stats().segments < 4 {
            log.append(&[7; 4000]).expect("the disk has space");
        }
        log.shared.background_jobs.scrub_all();
        log
    }

    #[test]
    fn packing_by_default_borrows_the_reserve_of_a_full_disk() {
        let disk = SimDisk::new(1);
        let log = packable_log(&disk);
        disk.set_free_bytes(Some(0));
        assert!(log.shared.compressor.pack_next_segment());
        assert_eq!((log.archive().packed, log.archive().error), (1, None));
        log.shared.run_maintenance();
        assert!(disk.files().iter().any(|name| name == RESERVE_FILE_NAME));
    }

    #[test]
    fn packing_does_not_wait_for_the_undo_window() {
        let log = packable_log(&SimDisk::new(1));
        log.shared.compaction.is_on.store(true, Ordering::Release);
        assert!(log.shared.packing.next_segment().is_some());
    }

    #[test]
    fn a_segment_is_read_once_for_its_parity_and_for_packing() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(256 << 10);
        config.packs_by_default = true;
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
        while log.stats().segments < 8 {
            log.append(&[7; 4000]).unwrap();
        }
        log.shared.seal_now().unwrap();
        let segments = log.shared.reads.segments().all();
        let is_left_to_packing = |index: usize| log.shared.packing.will_pack_soon(&segments[index]);
        assert!(is_left_to_packing(0) && !is_left_to_packing(4));

        assert!(log.shared.compressor.pack_next_segment());
        assert!(segments[0].packed_bytes().is_some() && segments[0].digest().is_some());
        assert!(log.stats().scrubbed_bytes < 3 * (256 << 10), "one read, and the reading back");
        assert_eq!(log.shared.reads.segments().unprotected_count(), 6);

        for _ in 0..5 {
            assert!(log.shared.compressor.pack_next_segment());
        }
        assert!(is_left_to_packing(6), "the next segment will make it ready");
        disk.pass_ms(1000);
        assert!(!is_left_to_packing(6), "the appends have ended");
        log.scrub().unwrap();
        assert!(log.damage().is_empty());
    }

    #[test]
    fn the_estimate_follows_the_lengths_of_the_segments() {
        let mut config = Config::with_segment_bytes(4 << 20);
        config.starts_small = Some(true);
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        while log.stats().segments < 7 {
            log.append(&[7; 20_000]).unwrap();
        }
        log.append(&[7]).unwrap();
        log.shared.seal_now().unwrap();
        log.shared.compressor.estimate_packing().unwrap();

        let archive = log.archive();
        let waiting = log.shared.reads.segments().all().into_iter().take(5);
        let waiting_bytes: u64 = waiting.map(|segment| segment.header.segment_bytes).sum();
        assert_eq!(archive.waiting, 5);
        let expected = waiting_bytes / 10 * 9..waiting_bytes;
        assert!(expected.contains(&archive.could_save_bytes.unwrap()), "{archive:?} {expected:?}");
    }

    #[test]
    fn packing_has_to_save_a_tenth() {
        for (saved_bytes, expected) in [(0, false), (99, false), (100, true), (1000, true)] {
            assert_eq!(saves_enough(1000, saved_bytes), expected, "{saved_bytes}");
        }
    }

    #[test]
    fn all_sealed_segments_are_packed_on_request() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(256 << 10);
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config.clone()).unwrap();
        while log.stats().segments < 4 {
            log.append(&[7; 4000]).unwrap();
        }
        let record_count = log.iter(..).unwrap().count();
        log.shared.seal_now().unwrap();
        log.shared.compressor.pack_sealed_segments().unwrap();
        assert_eq!(log.archive().packed, 3);
        log.close().unwrap();

        let (log, _) = Log::open_on(Arc::new(disk), config).unwrap();
        log.scrub().unwrap();
        assert!(log.damage().is_empty());
        assert_eq!(log.iter(..).unwrap().map(Result::unwrap).count(), record_count);
    }

    /// Zeroes so many bytes among the first records of the first segment.
    fn zero(disk: &SimDisk, bytes: usize) {
        let mut content = disk.read_file(&file_name(1));
        content[8192..][..bytes].fill(0);
        disk.write_file(&file_name(1), &content);
    }

    #[test]
    fn corruption_that_parity_repairs_is_no_failure_of_packing() {
        let disk = SimDisk::new(1);
        let log = packable_log(&disk);
        zero(&disk, 4096);
        assert!(log.shared.compressor.pack_next_segment());
        assert_eq!((log.stats().units_mended, log.archive().error), (1, None));
        assert!(log.shared.compressor.pack_next_segment());
        assert!(log.shared.reads.segments().get(1).unwrap().packed_bytes().is_some());
    }

    #[test]
    fn packing_reports_corruption_also_if_the_scrub_fails() {
        for (bytes, scrub_fails) in [(100_000, false), (4096, true)] {
            let disk = SimDisk::new(1);
            let log = packable_log(&disk);
            zero(&disk, bytes);
            if scrub_fails {
                // The first new file is the packed one, and the second the repaired one.
                disk.fail_nth(OperationKind::Create, 2, io::ErrorKind::StorageFull);
            }
            assert!(log.shared.compressor.pack_next_segment());
            assert_eq!((log.damage().len(), log.archive().error), (1, None), "{bytes}");
        }
    }

    #[test]
    fn packing_on_request_repairs_or_reports_corruption() {
        for (bytes, is_repairable) in [(4096, true), (100_000, false)] {
            let disk = SimDisk::new(1);
            let log = packable_log(&disk);
            zero(&disk, bytes);
            assert_eq!(log.shared.compressor.pack_sealed_segments().is_ok(), is_repairable);
            assert_eq!(log.damage().is_empty(), is_repairable);
        }
    }

    #[test]
    fn a_failure_ends_when_the_file_is_replaced() {
        let log = packable_log(&SimDisk::new(1));
        log.shared.packing.record_attempt(1, Err(io::Error::other("it failed")));
        assert!(log.archive().error.is_some());
        log.shared.compressor.pack(&log.shared.reads.segments().get(1).unwrap()).unwrap();
        assert_eq!(log.archive().error, None);
    }
}
