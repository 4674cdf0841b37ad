//! Packs old segments to save disk space, and makes them plain again before a truncation or a
//! downgrade. Packing changes no segment number, LSN or offset.
//!
//! A segment is ready for packing if it is sealed, has its digest, is followed by a committed
//! record, and is not the newest sealed segment. While space is short, packing computes the digest
//! itself, and does not wait for compaction.
//!
//! Invariants
//!  PACKING-1. The superblock records that there may be packed segments before the first one is
//!      renamed into place. Test: `a_power_cut_at_every_operation_of_packing`.
//!  PACKING-2. A new file is renamed into place only after it has been read back, and the old
//!      file's parity is kept until that rename is durable. Test:
//!      `a_power_cut_at_every_operation_of_packing`.
//!  PACKING-3. The superblock keeps its flag for packed segments until no packed segment is left.
//!      Test: `an_interrupted_unpack_can_be_repeated`.
//!
//! Bounds: those of `segment::rewriter`; the pace of the scrub.
//! Threads: the holder of the scrub's turn.
//! Crash: leaves the old or the new file, and possibly temporary files that the next open removes.

use std::collections::BTreeSet;
use std::io;

use zstd::bulk::Compressor;

use super::Outcome;
use super::replacing::interrupted;
use crate::disk::{Aligned, DiskFile};
use crate::error::{is_full, none_if_missing_or_damaged};
use crate::format::packed::{FRAME_BYTES, LEVEL};
use crate::format::{file_name, to_u64};
use crate::jobs::Job;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::segment::parity::rebuilt;
use crate::segment::rewriter::{Storage, rewrite};
use crate::sync::Arc;
use crate::sync::atomic::Ordering;
use crate::{Archive, ChangeError, IoFailure, Log, Lsn, Replica};

/// A segment that could not be packed is retried after this delay.
const RETRY_DELAY_MS: u64 = 60_000;

/// Packing by default waits for an undo window of at most this length. During a longer one, the
/// saved space is worth a second rewrite.
const AWAITED_UNDO_SECONDS_MAX: u64 = 600;
/// After the undo window, it waits at most this long for compaction to take up a segment.
const COMPACTION_START_SECONDS: u64 = 10;

/// The savings estimate samples one in this many frames (compression blocks of 64 KiB).
const SAMPLE_INTERVAL_FRAMES: usize = 16;

impl Log {
    /// Statistics on the space that packing saves, or would save; see
    /// [`Config::pack`](crate::Config::pack).
    #[must_use]
    pub fn archive(&self) -> Archive {
        let scrub = &self.shared.scrub;
        let segments = &self.shared.reads.segments();
        let waiting = to_u64(self.shared.count_waiting_before(self.shared.packing_end()));
        let estimate = *scrub.estimate.lock();
        let error = self.shared.packing_error();
        let could_save_bytes = match estimate {
            Some((_, saved)) => Some(saved * waiting),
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

    /// Makes all packed segments plain, so that versions without packing can open the log again.
    /// The log must have been opened without [`Config::pack`](crate::Config::pack). If the log is
    /// closed or fails meanwhile, call this again.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if the disk has no free space for a plain segment, if a segment is
    /// damaged, or if the log is compacted.
    pub fn unpack(&self) -> Result<(), ChangeError> {
        if self.shared.horizon.lsn() > Lsn::NONE {
            let error = io::Error::other("the log is compacted, so no older version can open it");
            return Err(ChangeError::NotTaken(IoFailure::new("unpack", "the segments", error)));
        }
        for segment in
            self.shared.reads.segments().all().iter().filter(|s| s.packed_bytes().is_some())
        {
            self.shared.unpack(segment).map_err(ChangeError::NotTaken)?;
        }
        self.shared.maintenance.change_superblock(|store| store.set_packing(false))
    }
}

impl Replica {
    /// Packs every sealed segment without pauses, even if packing is off or its records are not
    /// committed. A segment stays plain if packing would save less than a tenth of it.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if a segment cannot be rewritten.
    #[doc(hidden)]
    pub fn pack_sealed_segments(&self) -> Result<(), ChangeError> {
        let shared = &self.log().shared;
        let _turn = shared.take_turn();
        shared.pack_sealed_segments()
    }
}

impl LogShared {
    /// How many segments with numbers below `end` are ready for packing.
    fn count_waiting_before(&self, end: u64) -> usize {
        if self.is_space_short() {
            self.reads.segments().count_plain_before(end)
        } else {
            self.reads.segments().count_packable_before(end)
        }
    }

    /// The numbers of the segments that will be packed although nothing more is appended.
    pub(crate) fn segments_awaiting_packing(&self) -> BTreeSet<u64> {
        if !self.is_scrubbing() {
            return BTreeSet::new();
        }
        let mut segments = self.plain_compacted_segments();
        if self.config.packs() {
            let end =
                self.reads.segments().last().map_or(0, |last| last.number().saturating_sub(1));
            segments.extend(
                self.reads.segments().unsealed().into_iter().filter(|one| one.number() < end),
            );
            segments.extend(self.reads.segments().plain_before(end));
        }
        let now_ms = self.disk.elapsed_ms();
        segments.retain(|segment| !self.is_packing_postponed(segment, now_ms));
        segments.iter().map(|segment| segment.number()).collect()
    }

    /// Why the oldest segment that could not be packed has failed.
    fn packing_error(&self) -> Option<String> {
        let errors = self.scrub.pack_errors.lock();
        let error =
            errors.iter().find(|(segment, (_, error))| self.is_packing_problem(**segment, error));
        error.map(|(segment, (_, error))| format!("segment {segment}: {error}"))
    }

    /// Whether a failure still matters. Compaction may have replaced the file since, and optional
    /// packing just waits for space.
    fn is_packing_problem(&self, number: u64, error: &io::Error) -> bool {
        self.reads.segments().get(number).is_some_and(|segment| {
            let waits_for_space = is_full(error) && self.is_packing_optional(&segment);
            segment.packed_bytes().is_none() && !waits_for_space
        })
    }

    /// Whether a segment is packed only by default.
    fn is_packing_optional(&self, segment: &Segment) -> bool {
        !self.config.pack && !segment.extent().is_compacted()
    }

    /// Reports the state of packing, if it is on. A round is complete when no segment waits.
    pub(crate) fn report_packing(&self) {
        if !self.config.packs() {
            return;
        }
        self.jobs.set_pause(Job::Packing, self.scrub_cycle_ms_max());
        match self.packing_error() {
            None if self.scrub.waiting.load(Ordering::Relaxed) > 0 => {
                self.jobs.record_wait(Job::Packing);
            }
            error => self.jobs.record_round(Job::Packing, &error.map_or(Ok(()), Err)),
        }
    }

    /// The number of the first segment that is too new for packing: the newest sealed one, or an
    /// older one that no committed record follows.
    fn packing_end(&self) -> u64 {
        let committed_lsn = self.reads.commit_lsn();
        let Some(newest_sealed) = self.reads.segments().newest_sealed() else { return 0 };
        let too_new = self.reads.segments().first_after(|segment| {
            segment.number() < newest_sealed.number() && segment.extent().end_lsn < committed_lsn
        });
        too_new.map_or(0, |segment| segment.number())
    }

    /// Whether packing a segment has to wait, because of a recent failure or of known damage.
    fn is_packing_postponed(&self, segment: &Segment, now_ms: u64) -> bool {
        // A disk-full error postpones all segments, because another attempt would only use up the
        // space that a checkpoint needs. But a compacted segment may fit where others do not.
        let is_optional = self.is_packing_optional(segment);
        let failed_recently =
            self.scrub.pack_errors.lock().iter().any(|(number, (failed_ms, error))| {
                now_ms.saturating_sub(*failed_ms) < RETRY_DELAY_MS
                    && (*number == segment.number() || is_full(error))
                    && (is_optional || self.is_packing_problem(*number, error))
            });
        failed_recently || self.scrub.fault_of(segment.number()).is_some()
    }

    /// The sealed segments that came compacted from another replica or a backup, and are still
    /// plain. They are packed even if packing is off: their gaps would take their full length.
    fn plain_compacted_segments(&self) -> Vec<Arc<Segment>> {
        if self.horizon.lsn() == Lsn::NONE {
            return Vec::new();
        }
        self.reads.segments().plain_compacted()
    }

    /// Seals the complete segments, and packs the compacted ones without pauses.
    pub(crate) fn pack_compacted_segments(&self) -> Result<(), ChangeError> {
        self.seal_now()?;
        self.pack_all_at_once(self.plain_compacted_segments())
    }

    /// Seals the complete segments, and packs all sealed ones without pauses, ready or not.
    fn pack_sealed_segments(&self) -> Result<(), ChangeError> {
        self.seal_now()?;
        self.pack_all_at_once(self.reads.segments().plain_before(u64::MAX).collect())
    }

    fn pack_all_at_once(&self, segments: Vec<Arc<Segment>>) -> Result<(), ChangeError> {
        for segment in segments {
            if self.scrub.fault_of(segment.number()).is_some() {
                continue;
            }
            let pack = || {
                let _turn = self.take_scrub_turn().map_err(io::Error::other)?;
                self.pack_at_once(&segment)
            };
            let failed = |error| IoFailure::new("pack", &file_name(segment.number()), error);
            pack().map_err(|error| ChangeError::NotTaken(failed(error)))?;
        }
        Ok(())
    }

    /// Packs a segment without pauses, if that is worthwhile. The caller holds the scrub's turn.
    fn pack_at_once(&self, segment: &Arc<Segment>) -> io::Result<()> {
        if !self.is_worth_packing(segment)? {
            return Ok(());
        }
        let file = self.open_for_scrub(segment)?;
        let progress = |_| self.report_rewrite_progress();
        self.with_reserve_if_full(|| {
            self.replace_file(segment, Arc::clone(&file), Storage::Packed, &progress)
        })
    }

    /// The oldest segment that is ready for packing and not postponed. If packing is off, only a
    /// compacted one.
    pub(super) fn next_segment_to_pack(&self) -> Option<Arc<Segment>> {
        self.health.check().ok()?;
        if self.jobs.is_paused(Job::Packing) {
            return None;
        }
        let now_ms = self.disk.elapsed_ms();
        let mut compacted = self.plain_compacted_segments().into_iter();
        let next = compacted.find(|segment| !self.is_packing_postponed(segment, now_ms));
        if next.is_some() || !self.config.packs() {
            return next;
        }

        let end = self.packing_end();
        self.scrub.waiting.store(to_u64(self.count_waiting_before(end)), Ordering::Relaxed);
        if self.is_space_short() {
            let mut segments = self.reads.segments().plain_before(end);
            return segments.find(|segment| !self.is_packing_postponed(segment, now_ms));
        }
        self.reads
            .segments()
            .packable_before(end)
            .take_while(|segment| !self.awaits_undo_window(segment))
            .filter(|segment| !self.is_left_to_compaction(segment))
            .find(|segment| !self.is_packing_postponed(segment, now_ms))
    }

    /// Whether compaction may soon rewrite a segment, so that packing by default would be wasted.
    fn awaits_undo_window(&self, segment: &Segment) -> bool {
        let Some(undo_seconds) = self.config.undo_seconds else { return false };
        let extent = segment.extent();
        let age_ms = self.clock.now_ms().abs_diff(extent.last_time_ms);
        self.compaction.is_on()
            && self.config.compact != Some(false)
            && extent.end_lsn.get() > self.compaction.visited_lsn.load(Ordering::SeqCst)
            && self.is_packing_optional(segment)
            && undo_seconds <= AWAITED_UNDO_SECONDS_MAX
            && age_ms < (undo_seconds + COMPACTION_START_SECONDS) * 1000
    }

    /// Packs the oldest segment that is ready. Returns false if there is none, or if it was
    /// interrupted.
    pub(crate) fn pack_next_segment(&self) -> bool {
        let Some(segment) = self.next_segment_to_pack() else { return false };

        let packed = self.pack(&segment);
        match &packed {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return false,
            Err(error) if is_full(error) => self.record_lack_of_room(),
            // The segment may have damage that parity can repair.
            Err(_) => self.scrub_segment(&segment),
            Ok(()) => self.record_packed_segment(),
        }
        let mut errors = self.scrub.pack_errors.lock();
        match packed {
            Ok(()) => errors.remove(&segment.number()),
            Err(error) => errors.insert(segment.number(), (self.disk.elapsed_ms(), error)),
        };
        errors.retain(|number, _| self.reads.segments().get(*number).is_some());
        true
    }

    /// The newest segment that is ready, unless the current estimate was made from it.
    pub(super) fn segment_to_estimate(&self) -> Option<Arc<Segment>> {
        let estimated = self.scrub.estimate.lock().map(|(number, _)| number);
        let newest = self.reads.segments().last_packable_before(self.packing_end());
        newest.filter(|segment| estimated != Some(segment.number()))
    }

    /// Estimates what packing saves, from the newest segment that is ready. Writes nothing.
    pub(super) fn estimate_packing(&self) -> io::Result<()> {
        let Some(segment) = self.segment_to_estimate() else { return Ok(()) };
        let saved = self.estimate_saved_bytes(&segment)?;
        *self.scrub.estimate.lock() = Some((segment.number(), saved));
        Ok(())
    }

    /// Estimates how many bytes packing saves, by compressing a sample of the segment.
    fn estimate_saved_bytes(&self, segment: &Arc<Segment>) -> io::Result<u64> {
        let file = self.open_for_scrub(segment)?;
        let used_bytes = segment.extent().end_offset;
        let mut compressor = Compressor::new(LEVEL)?;
        let mut packed_bytes = 0;
        let mut sampled_bytes = 0;
        let mut plain = Aligned::zeroed(FRAME_BYTES);
        for offset in (0..used_bytes).step_by(SAMPLE_INTERVAL_FRAMES * FRAME_BYTES) {
            file.read_direct_at(&mut plain, offset)?;
            sampled_bytes += to_u64(FRAME_BYTES);
            packed_bytes += to_u64(compressor.compress(&plain)?.len());
            self.report_scrub_progress();
            if self.threads.is_stopping() {
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        // `max(1)` avoids a division by zero if nothing was sampled.
        let estimated_bytes = used_bytes * packed_bytes / sampled_bytes.max(1);
        Ok(segment.header.segment_bytes.saturating_sub(estimated_bytes))
    }

    /// False if another thread has packed the segment, or if that would save less than a tenth of
    /// its length. Such a segment is excluded from packing.
    fn is_worth_packing(&self, segment: &Arc<Segment>) -> io::Result<bool> {
        if segment.packed_bytes().is_some() {
            return Ok(false);
        }
        // The exclusion is not persisted. Without the cheap estimate, every restart would compress
        // the whole segment only to discard the result.
        let saves_enough = segment.extent().is_compacted()
            || self.estimate_saved_bytes(segment)? >= segment.header.segment_bytes / 10;
        if !saves_enough {
            self.reads.segments().exclude_from_packing(segment);
        }
        Ok(saves_enough)
    }

    /// Packs a segment at the pace of the scrub, if that is worthwhile.
    fn pack(&self, segment: &Arc<Segment>) -> io::Result<()> {
        let lacks_digest = || segment.digest().is_none() && !segment.extent().is_compacted();
        if lacks_digest() {
            self.try_scrub_segment(segment)?;
        }
        if lacks_digest() {
            // The segment is damaged or dropped, or the scrub thread has to end.
            return Err(interrupted());
        }

        let _turn = self.take_turn_after_others().map_err(io::Error::other)?;
        if segment.extent().is_compacted() {
            return self.pack_at_once(segment);
        }
        if !self.is_worth_packing(segment)? {
            return Ok(());
        }

        let file = self.open_for_scrub(segment)?;
        let paced = self.paced(segment, &*file);
        let progress = |bytes| paced.report(bytes);
        self.with_reserve_if_full(|| {
            self.replace_file(segment, Arc::clone(&file), Storage::Packed, &progress)
        })
    }

    /// Makes a packed segment plain again.
    pub(crate) fn unpack(&self, segment: &Arc<Segment>) -> Result<(), IoFailure> {
        let _turn = self.take_scrub_turn()?;
        let unpack = || {
            let mut file = self.open_for_scrub(segment)?;
            if let Some(parity) = none_if_missing_or_damaged(segment.parity(&*self.disk))? {
                file = rebuilt(file, parity);
            }
            self.replace_file(segment, file, Storage::Plain, &|_| self.report_rewrite_progress())
        };
        unpack().map_err(|error| IoFailure::new("unpack", &file_name(segment.number()), error))
    }

    /// Rewrites a packed segment from a view that rebuilds its damaged units.
    pub(super) fn repair_packed(
        &self,
        segment: &Arc<Segment>,
        rebuilt: Arc<dyn DiskFile>,
        damaged_units: u64,
    ) -> io::Result<Outcome> {
        self.counters.lock().units_damaged += damaged_units;
        self.replace_file(segment, rebuilt, Storage::Packed, &|_| self.report_rewrite_progress())?;
        self.counters.lock().units_mended += damaged_units;
        Ok(Outcome::Intact)
    }

    /// The progress callback of a rewrite that is not paced, and is never interrupted.
    pub(crate) fn report_rewrite_progress(&self) -> io::Result<()> {
        self.report_scrub_progress();
        Ok(())
    }

    /// Rewrites a sealed segment to a new file, packed or plain, and renames that file into place.
    /// Does nothing if the log drops the segment meanwhile. The caller holds the scrub's turn.
    fn replace_file(
        &self,
        segment: &Arc<Segment>,
        source: Arc<dyn DiskFile>,
        storage: Storage,
        progress: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let is_packed = storage == Storage::Packed;
        let rewritten = rewrite(&*self.disk, segment, source, storage, progress)?;
        let bytes = rewritten.file.len()?;
        let saves_too_little =
            bytes > segment.header.segment_bytes / 10 * 9 && !segment.extent().is_compacted();
        if is_packed && segment.packed_bytes().is_none() && saves_too_little {
            self.reads.segments().exclude_from_packing(segment);
            return Ok(());
        }

        let mut maintenance = self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
        self.install_file(&mut maintenance, segment, rewritten).map(drop)
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;
    use crate::Config;
    use crate::directory::file_names::RESERVE_FILE_NAME;
    use crate::disk::sim::SimDisk;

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
        log.shared.scrub_all();
        log
    }

    #[test]
    fn packing_by_default_borrows_the_reserve_of_a_full_disk() {
        let disk = SimDisk::new(1);
        let log = packable_log(&disk);
        disk.set_free_bytes(Some(0));
        assert!(log.shared.pack_next_segment());
        assert_eq!((log.archive().packed, log.archive().error), (1, None));
        log.shared.run_maintenance();
        assert!(disk.files().iter().any(|name| name == RESERVE_FILE_NAME));
    }

    #[test]
    fn packing_by_default_gives_compaction_a_short_undo_window() {
        let disk = SimDisk::new(1);
        let log = packable_log(&disk);
        assert!(log.shared.next_segment_to_pack().is_some());
        log.shared.compaction.is_on.store(true, Ordering::Release);
        assert!(log.shared.next_segment_to_pack().is_none());
        let is_space_short = &log.shared.scrub.pressure.is_space_short;
        is_space_short.store(true, Ordering::Release);
        assert!(log.shared.next_segment_to_pack().is_some());
        is_space_short.store(false, Ordering::Release);

        let visited_lsn = &log.shared.compaction.visited_lsn;
        visited_lsn.store(log.durable_lsn().get(), Ordering::SeqCst);
        assert!(log.shared.next_segment_to_pack().is_some());
        visited_lsn.store(0, Ordering::SeqCst);
        disk.pass_ms(70_000);
        assert!(log.shared.next_segment_to_pack().is_some());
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
        log.shared.pack_sealed_segments().unwrap();
        assert_eq!(log.archive().packed, 3);
        log.close().unwrap();

        let (log, _) = Log::open_on(Arc::new(disk), config).unwrap();
        log.scrub().unwrap();
        assert!(log.damage().is_empty());
        assert_eq!(log.iter(..).unwrap().map(Result::unwrap).count(), record_count);
    }

    #[test]
    fn a_failure_ends_when_the_file_is_replaced() {
        let log = packable_log(&SimDisk::new(1));
        log.shared.scrub.pack_errors.lock().insert(1, (0, io::Error::other("it failed")));
        assert!(log.archive().error.is_some());
        log.shared.pack(&log.shared.reads.segments().get(1).unwrap()).unwrap();
        assert_eq!(log.archive().error, None);
    }
}
