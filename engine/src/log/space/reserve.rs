//! Creates the reserve, and lends its space when the disk is full.
//!
//! A truncation saves the records that it removes in the reserve. Rewriting a segment and writing a
//! checkpoint delete the reserve, to use its space for a while.
//!
//! Invariants
//!  RESERVE-1. The reserve is deleted under the maintenance lock. Otherwise a segment that is being
//!      prepared could take its space, and packing could never free the disk. Test:
//!      `the_reserve_is_not_lent_during_maintenance`.
//!  RESERVE-2. A log with streams reserves enough to compact a segment of which half lives, even
//!      before compaction is on. Test: `half_living_segments_are_compacted_on_a_full_disk`.
//!  RESERVE-3. That larger reserve never keeps a log of less than two segments from getting its
//!      next one. Test: `a_short_log_gives_up_the_larger_reserve`.

use std::io;

use super::SpaceManager;
use crate::Config;
use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::directory::files::remove_if_exists;
use crate::disk::Access;
use crate::error::is_full;
use crate::log::maintenance::Maintenance;
use crate::segment::fork;
use crate::segment_lengths::SegmentLengths;
use crate::sync::atomic::Ordering;

/// A log with at most this many segments has nothing to pack.
const NEW_LOG_SEGMENTS_MAX: usize = 2;
/// The pause after an attempt to enlarge the reserve has failed.
const GROWTH_RETRY_MS: u64 = 1000;
/// A reserve stays while it is at most this many times as long as the log needs.
const EXCESS_FACTOR_MAX: u64 = 3;

/// What the holder of the maintenance lock knows about the reserve.
#[derive(Debug)]
pub(crate) struct ReserveState {
    /// The reserve still has to be created.
    is_pending: bool,
    /// The length that the reserve was given; 0 before the first attempt.
    bytes: u64,
    /// When the reserve may be enlarged again after a failure, on the clock of `Disk::elapsed_ms`.
    next_growth_ms: u64,
}

impl ReserveState {
    pub(in crate::log) fn new(config: &Config) -> ReserveState {
        ReserveState { is_pending: config.fork_reserve_bytes > 0, bytes: 0, next_growth_ms: 0 }
    }
}

impl Config {
    /// The reserve that holds the living half of a segment, with its index and parity.
    pub(in crate::log) fn compaction_reserve_bytes(&self) -> u64 {
        match self.fork_reserve_bytes {
            0 => 0,
            bytes => bytes.max(self.segment_bytes / 8 * 5),
        }
    }
}

impl SpaceManager {
    /// Creates the reserve if it may be missing, and enlarges it if the log has outgrown it.
    pub(in crate::log) fn maintain_reserve(&self, maintenance: &mut Maintenance) {
        if self.is_reserve_in_use() {
            return;
        }
        let bytes = self.reserve_bytes();
        // A failure is tolerable. Without the reserve, a later truncation needs free disk space to
        // save the records that it removes.
        if std::mem::take(&mut maintenance.reserve.is_pending) {
            let _ = fork::ensure_reserve(&*self.disk, bytes);
            maintenance.reserve.bytes = bytes;
            if self.config.follows_demand() {
                // It may be left from a time when the log was longer.
                maintenance.reserve.bytes = bytes.max(self.present_reserve_bytes().unwrap_or(0));
            }
            return;
        }

        // Space that is freed on a full disk is for the next segment first.
        let may_grow =
            !self.is_full() && self.disk.elapsed_ms() >= maintenance.reserve.next_growth_ms;
        if bytes > maintenance.reserve.bytes && may_grow {
            match fork::ensure_reserve(&*self.disk, bytes) {
                Ok(()) => maintenance.reserve.bytes = bytes,
                Err(_) => {
                    maintenance.reserve.next_growth_ms = self.disk.elapsed_ms() + GROWTH_RETRY_MS;
                }
            }
        }
    }

    /// Replaces a reserve that is much longer than a trimmed log needs.
    pub(in crate::log) fn fit_reserve(&self, maintenance: &mut Maintenance, demand_bytes: u64) {
        let bytes_max = self.reserve_bytes().max(demand_bytes).saturating_mul(EXCESS_FACTOR_MAX);
        if maintenance.reserve.bytes > bytes_max
            && remove_if_exists(&*self.disk, RESERVE_FILE_NAME).is_ok()
        {
            maintenance.reserve.is_pending = true;
            self.maintain_reserve(maintenance);
        }
    }

    fn present_reserve_bytes(&self) -> io::Result<u64> {
        self.disk.open(RESERVE_FILE_NAME, Access::Read)?.len()
    }

    /// Creates the reserve before a new segment can use up its space. On a full disk, packing frees
    /// space, but needs the reserve to do so.
    pub(in crate::log) fn make_reserve_for_packing(&self) -> io::Result<()> {
        let awaits_compaction = self.reserves_for_compaction();
        if !awaits_compaction && self.is_full() {
            // Without a reserve, there is nothing to shorten.
            let _ = self.shorten_reserve();
        }

        let frees_with_reserve = self.config.packs() || self.is_freed_by_checkpoints();
        let wants_reserve =
            awaits_compaction || (frees_with_reserve && self.config.fork_reserve_bytes > 0);
        let needs_reserve = self.compaction.shrinks_segments(&self.config)
            && self.config.fork_reserve_bytes > 0
            && self.reads.segments().len() > NEW_LOG_SEGMENTS_MAX;
        if needs_reserve {
            if self.is_reserve_in_use() {
                // The free space is the released reserve, which a new segment must not consume.
                return Err(io::ErrorKind::StorageFull.into());
            }
            fork::ensure_reserve(&*self.disk, self.reserve_bytes())?;
        } else if wants_reserve && self.is_reserve_in_use() {
            // RESERVE-2. The reserve has to fit again when its loan ends.
            if self.free_disk_bytes() < self.reserve_bytes() + self.config.segment_bytes {
                return Err(io::ErrorKind::StorageFull.into());
            }
        } else if wants_reserve {
            // A shorter segment may still fit after a failure.
            let _ = fork::ensure_reserve(&*self.disk, self.reserve_bytes());
        }
        Ok(())
    }

    /// Whether only a checkpoint can free a full disk, as in a [`StateLog`](crate::StateLog). It
    /// may need the reserve too.
    fn is_freed_by_checkpoints(&self) -> bool {
        self.config.trim_needs_checkpoint
            && !self.config.is_replica
            && !self.superblock.has_streams()
    }

    /// Gives back the space that was reserved for compaction (RESERVE-3).
    fn shorten_reserve(&self) -> io::Result<()> {
        if self.present_reserve_bytes()? <= self.config.fork_reserve_bytes {
            return Ok(());
        }
        self.disk.remove(RESERVE_FILE_NAME)?;
        fork::ensure_reserve(&*self.disk, self.reserve_bytes())
    }

    /// Whether compaction may be the only way to free this disk once it is full (RESERVE-2).
    fn reserves_for_compaction(&self) -> bool {
        // A size limit frees the disk by itself, and may have been chosen to just fit onto it.
        let is_limited = self.config.retain_bytes.is_some() && !self.compaction.is_on();
        if is_limited || !self.superblock.has_streams() || self.config.fork_reserve_bytes == 0 {
            return false;
        }
        self.reads.segment_file_bytes() / 2 >= self.config.segment_bytes
    }

    /// Deletes the reserve, and keeps maintenance from using its space until `until_ms`, on the
    /// clock of `Disk::elapsed_ms`.
    pub(crate) fn lend_reserve(
        &self,
        maintenance: &mut Maintenance,
        until_ms: u64,
    ) -> io::Result<()> {
        self.reserve_in_use_until_ms.fetch_max(until_ms, Ordering::SeqCst);
        maintenance.reserve.is_pending = self.config.fork_reserve_bytes > 0;
        remove_if_exists(&*self.disk, RESERVE_FILE_NAME)
    }

    /// The length that the reserve should have. While the segments are short, the length of the log
    /// suffices: a truncation cannot remove more, and no segment to pack is longer.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        if self.reserves_for_compaction() {
            return self.config.compaction_reserve_bytes();
        }
        let lengths = SegmentLengths::of(&self.config);
        let last_bytes = match self.reads.segments().last() {
            Some(last) if self.config.follows_demand() => last.header.segment_bytes,
            Some(last) => lengths.bytes(last.number()),
            None => lengths.bytes(1),
        };
        if last_bytes >= self.config.segment_bytes {
            return self.config.fork_reserve_bytes;
        }
        let log_bytes = self.reads.segments().bytes().max(last_bytes);
        self.config.fork_reserve_bytes.min(log_bytes)
    }

    /// Whether the reserve was released to make space for packing a segment or writing a
    /// checkpoint. It must not be recreated meanwhile.
    pub(in crate::log) fn is_reserve_in_use(&self) -> bool {
        self.disk.elapsed_ms() < self.reserve_in_use_until_ms.load(Ordering::SeqCst)
    }

    /// Runs a replacement that frees space, but first needs some for the new file. If the disk is
    /// full, deletes the reserve and tries again. Maintenance recreates the reserve from the space
    /// that the old file frees.
    pub(crate) fn with_reserve_if_full(
        &self,
        replace: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        match replace() {
            Err(error) if is_full(&error) && self.config.fork_reserve_bytes > 0 => {
                let mut maintenance =
                    self.maintenance.lock_with_timeout().map_err(io::Error::other)?;
                let lent = self.lend_reserve(&mut maintenance, u64::MAX);
                drop(maintenance);
                let replaced = lent.and_then(|()| replace());
                self.reserve_in_use_until_ms.store(0, Ordering::SeqCst);
                replaced
            }
            replaced => replaced,
        }
    }

    /// Lets maintenance recreate the reserve, which a failed checkpoint may have deleted.
    pub(in crate::log) fn end_reserve_loan(&self, maintenance: &mut Maintenance) {
        maintenance.reserve.is_pending = self.config.fork_reserve_bytes > 0;
        let _ = self.reserve_in_use_until_ms.fetch_update(
            Ordering::SeqCst,
            Ordering::SeqCst,
            // `u64::MAX` means that a segment is being compressed in that space. Leave that value
            // unchanged.
            |until_ms| (until_ms < u64::MAX).then_some(0),
        );
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::format::version::LEVEL_STREAMS;
    use crate::sync::Arc;
    use crate::{Config, Log};

    /// RESERVE-2.
    #[test]
    fn no_segment_takes_the_lent_reserve_before_compaction_is_on() {
        let disk = SimDisk::new(1);
        let config = Config::with_segment_bytes(256 << 10);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
        while log.stats().segments < 4 {
            log.append(&[7; 4000]).unwrap();
        }
        log.shared.raise_level(LEVEL_STREAMS).unwrap();
        log.shared.space.lend_reserve(&mut log.shared.maintenance.lock(), u64::MAX).unwrap();
        disk.report_space();
        for (free_bytes, fits) in [(300 << 10, false), (500 << 10, true)] {
            disk.set_free_bytes(Some(free_bytes));
            assert_eq!(log.shared.space.make_reserve_for_packing().is_ok(), fits, "{free_bytes}");
        }
    }

    /// RESERVE-1.
    #[test]
    fn the_reserve_is_not_lent_during_maintenance() {
        let disk = SimDisk::new(1);
        let mut config = Config::with_segment_bytes(256 << 10);
        config.pack = true;
        config.scrub_bytes_per_second = 0;
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
        while log.stats().segments < 4 {
            log.append(&[7; 4000]).unwrap();
        }
        log.shared.background_jobs.scrub_all();
        disk.set_free_bytes(Some(0));

        let has_reserve = || disk.files().iter().any(|name| name == RESERVE_FILE_NAME);
        thread::scope(|scope| {
            let maintenance = log.shared.maintenance.lock();
            scope.spawn(|| log.shared.compressor.pack_next_segment());
            thread::sleep(Duration::from_millis(300));
            assert!(has_reserve(), "a new segment could take its space now");
            drop(maintenance);
        });
        assert_eq!(log.archive().packed, 1, "{:?}", log.archive());
        log.shared.run_maintenance();
        assert!(has_reserve());
    }
}
