//! The last step of an erasure, which removes deleted records from every file of the directory.
//! Compaction has removed them from the batches of the log. This module removes the other copies,
//! and records that none are left. `stale_bytes` clears the unused parts of the files that stay.
//!
//! Such copies can be in spares (files of dropped segments, kept for reuse), forks (records that a
//! truncation has removed), parity, and the checkpoints before the horizon, which is the LSN of the
//! checkpoint by which the log was compacted.
//!
//! Invariants
//!  ERASING-1. While an erasure is pending, no file becomes a spare, and no spare is reused.
//!  ERASING-2. The erased LSN is stored only after all removals and zeros are durable. Test:
//!      `a_power_cut_at_every_operation_of_an_erasure`.
//!
//! Crash: the erased LSN keeps its old value, so the next open repeats the erasure.

mod stale_bytes;

use std::io;
use std::time::Duration;

use super::horizon::remove_state_before;
use super::shared::LogShared;
use crate::directory::file_names::{Name, SEGMENT_REPAIR_SUFFIX, TEMPORARY_SUFFIX, classify};
use crate::directory::files::remove_if_exists;
use crate::error::ReadError;
use crate::segment::fork::{ForkError, ForkReader};
use crate::{Epoch, Log, Lsn};

impl Log {
    /// The current time by which records expire, in milliseconds since 1970. It is meant for the
    /// node that assigns their timestamps. With
    /// [`Config::guards_time`](crate::Config::guards_time), it follows a forward jump of the wall
    /// clock by at most an hour. A downtime counts as such a jump.
    #[must_use]
    pub fn trusted_time_ms(&self) -> u64 {
        let maintenance = self.shared().maintenance.lock();
        maintenance.trusted_clock.now_ms(self.shared(), &maintenance.superblock)
    }

    /// The first record that is at most this old, or else the end of the log. `None` if the wall
    /// clock is so far ahead of [`Log::trusted_time_ms`] that the two give different results.
    ///
    /// # Errors
    /// As for [`Log::lsn_at_time`].
    pub fn lsn_at_age(&self, age: Duration) -> Result<Option<Lsn>, ReadError> {
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let now_ms = self.shared().clock.now_ms();
        let trusted_ms = self.trusted_time_ms();
        let lsn = self.lsn_at_time(now_ms.saturating_sub(age_ms))?;
        let is_trusted =
            trusted_ms >= now_ms || self.lsn_at_time(trusted_ms.saturating_sub(age_ms))? >= lsn;
        Ok(is_trusted.then_some(lsn))
    }
}

impl LogShared {
    /// Ends the active segment if it has records below `end_lsn`, so that it can be compacted. Does
    /// nothing if no next segment is ready, because the log could then take no deletion.
    pub(crate) fn end_segment_before(&self, end_lsn: Lsn) {
        let Some(last) = self.reads.segments().last().filter(|last| last.header.base_lsn < end_lsn)
        else {
            return;
        };
        self.state.lock().writer.end_segment(last.number());
    }

    /// Removes what is left of dead records outside the batches of the log, and stores `end_lsn` as
    /// erased. The segments with records below it must have been compacted.
    pub(crate) fn finish_erasure(&self, end_lsn: Lsn) -> io::Result<()> {
        // A file goes from spare to prepared, active and sealed. These steps follow that order, so
        // a file that moves on meanwhile is not missed.
        self.remove_leftovers()?;
        self.clear_after_end()?;
        self.clear_between_batches()?;

        let mut maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        // ERASING-2. Retention may have deleted files meanwhile.
        self.health.sync_directory()?;
        let stored = maintenance.superblock.change_with_compaction(|_, state| {
            state.erased_lsn = state.erased_lsn.max(end_lsn);
        });
        stored
            .map_err(|failure| io::Error::other(self.health.handle_superblock_failure(failure)))?;
        self.compaction.refresh(&maintenance.superblock);
        Ok(())
    }

    /// Deletes the files that the log does not need, and that may have dead records or names.
    fn remove_leftovers(&self) -> io::Result<()> {
        // With these three locks, no thread is writing a checkpoint, a segment, parity or a fork.
        let _no_checkpoint = self.checkpoints.lock();
        let _no_scrub = self.scrub_lock.lock_first().map_err(io::Error::other)?;
        let mut maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        if self.horizon.is_catching_up() {
            // The earlier checkpoints are still needed (CATCH-UP-2).
            return Err(io::Error::other("this replica has begun to catch up with another one"));
        }
        let names = self.disk.names()?;

        remove_state_before(self, &mut maintenance, self.horizon.lsn())?;
        self.pool.remove_spares(&mut maintenance)?;
        let first_segment = maintenance.superblock.current().first_segment;
        for name in names.iter().filter(|name| self.is_leftover(name, first_segment)) {
            remove_if_exists(&*self.disk, name)?;
        }
        Ok(())
    }

    /// Whether a file should be gone already, but its removal has failed.
    fn is_leftover(&self, name: &str, first_segment: u64) -> bool {
        let final_name = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name);
        match classify(final_name) {
            Name::Transfer(lsn) => lsn < self.horizon.lsn(),
            // The index has removed its own leftovers, and another thread may be writing it.
            Name::StreamIndex(..) => false,
            // `copies_before` reports the file of a segment repair, so it is no leftover.
            _ if classify(name) == Name::Temporary => !name.ends_with(SEGMENT_REPAIR_SUFFIX),
            Name::Spare(_) => true,
            Name::Segment(number) => number < first_segment,
            // Parity can rebuild a part of the file that it was computed from.
            Name::Parity(number) => self
                .reads
                .segments()
                .get(number)
                .is_none_or(|segment| segment.packed_bytes().is_some()),
            _ => false,
        }
    }

    /// The names of the forks and replaced files that may have records below `end_lsn`.
    pub(crate) fn copies_before(&self, end_lsn: Lsn) -> io::Result<Vec<String>> {
        let mut names = self.disk.names()?;
        names.retain(|name| match classify(name) {
            Name::Fork(lsn, epoch) => lsn < end_lsn || !self.is_fork_later(lsn, epoch, end_lsn),
            Name::Replaced => true,
            // A repair that is under way may have fetched them from a replica that has not erased.
            _ => name.ends_with(SEGMENT_REPAIR_SUFFIX),
        });
        names.sort_unstable();
        Ok(names)
    }

    /// Whether all records of a fork were certainly appended after those below `end_lsn`.
    ///
    /// The LSN in its name does not prove that, so this reads its first batch, which may begin
    /// earlier. It also compares epochs: after a second truncation, the log uses the LSNs before
    /// the fork again, in a later epoch.
    fn is_fork_later(&self, lsn: Lsn, epoch: Epoch, end_lsn: Lsn) -> bool {
        let epochs = self.epochs.lock().list();
        let started_before = epochs.iter().rfind(|started| started.lsn < end_lsn);
        let Some(epoch_min) = started_before.or(epochs.first()).map(|started| started.epoch) else {
            return false;
        };
        let first_batch =
            ForkReader::open_on(&*self.disk, lsn, epoch).and_then(|mut fork| fork.next_batch());
        match first_batch {
            Ok(Some((first, _))) => first.base_lsn >= end_lsn && first.epoch >= epoch_min,
            Ok(None) => true,
            Err(ForkError::Io(failure)) => failure.source.kind() == io::ErrorKind::NotFound,
            Err(_) => false,
        }
    }

    /// Durably deletes the files of [`LogShared::copies_before`].
    pub(crate) fn delete_copies_before(&self, end_lsn: Lsn) -> io::Result<()> {
        let maintenance = self.maintenance.lock_for_change().map_err(io::Error::other)?;
        if maintenance.superblock.current().cut.is_pending() {
            return Err(io::Error::other(
                "a truncation is in progress, and may need its fork file",
            ));
        }
        for name in self.copies_before(end_lsn)? {
            remove_if_exists(&*self.disk, &name)?;
        }
        self.health.sync_directory()
    }
}
