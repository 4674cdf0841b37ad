//! Truncates an open log, so that other records can take the place of its end.
//!
//! The order is that of RECOVERY.md, "Truncate": copy the removed records to a fork, record the
//! cut, then let recovery finish it as after a crash. The state in memory is then rebuilt from what
//! recovery found. Appends wait meanwhile.
//!
//! Invariants
//!  U1. Nothing changes before the fork is durable under its name.
//!                                  test `a_power_cut_at_every_operation_of_a_truncation`
//!  U2. After the cut is recorded, only steps follow that an open would also do: a crash does not
//!      change the outcome.
//!                                                                       same test
//!  U3. A reader behind the cut gets an error.
//!      test `readers_after_the_cut_get_an_error`
//!  U4. If the log of a replica ends with a sealed segment, that segment is opened again: the
//!      leader may have continued in it, and may never have had the header of the next one.
//!                   test `a_leader_appends_to_a_segment_sealed_elsewhere` in
//!                   tests/replica/divergence.rs
//!  U5. No reader sees a half-truncated log.
//!                   test `kept_records_stay_readable_during_a_truncation` in
//!                   tests/truncate/beside.rs
//!  U6. An append to streams is kept whole or removed whole.
//!                   test `a_truncation_splits_no_append_to_streams` in tests/streams/truncating.rs
//!
//! Threads: one truncation at a time. Appends and checkpoints wait, and readers wait from when the
//! cut is recorded.
//! Crash: the old log, perhaps with a temporary file, or the truncated one.

use super::open::Opening;
use super::shared::{LogShared, Maintenance, WritingThread};
use crate::directory::files::DirectoryInDoubt;
use crate::directory::superblock::SuperblockStore;
use crate::disk::Access;
use crate::format::batch::{record_places, runs_within};
use crate::format::checkpoint::Kind;
use crate::format::fork::ForkHeader;
use crate::format::stream_runs::whole_appends;
use crate::format::{
    BatchHeader, Cut, CutKind, Restore, Superblock, Truncations, file_name, to_usize,
};
use crate::recovery::read_header;
use crate::segment::Segment;
use crate::segment::batches::{Cursor, ReadMode, ScanEnd, Window};
use crate::segment::fork;
use crate::segment::fork::{ForkReader, Part};
use crate::segment::parity::{Parity, open_segment, rebuilt};
use crate::sync::atomic::Ordering;
use crate::sync::{Arc, MutexGuard, thread};
use crate::wal::scan::Chain;
use crate::{
    AppendError, ChangeError, Config, Epoch, Fault, IoFailure, LogPosition, Lsn, LsnRange,
    OpenError, ReadError, checkpoint,
};

/// Result of a truncation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Truncated {
    /// The removed records; empty if the log already ended there.
    pub given_up: LsnRange,
    /// The file in the log's directory that holds the removed records. `None` if there are none.
    pub fork: Option<String>,
}

impl Truncated {
    /// The log already ended at `lsn`.
    pub(crate) fn nothing(lsn: Lsn) -> Truncated {
        Truncated { given_up: lsn..lsn, fork: None }
    }
}

/// A place to cut the log.
pub(crate) struct CutPoint {
    cut: Cut,
    /// The records to append again if the cut splits a batch.
    pub(crate) restore: Restore,
}

impl CutPoint {
    /// The end of the truncated log.
    fn end_lsn(&self) -> Lsn {
        self.cut.lsn.max(self.restore.end_lsn)
    }
}

/// Lets appends continue when it is dropped.
pub(super) struct Paused<'a>(&'a LogShared);

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.lock_state().paused_by = None;
        self.0.resumed.notify_all();
    }
}

impl LogShared {
    /// Removes every record from `lsn` on, and changes the superblock with `change` in the same
    /// write. Does nothing if the log ends there. `may_split`: the first removed record may be in
    /// the middle of a batch.
    pub(crate) fn truncate_with(
        &self,
        lsn: Lsn,
        may_split: bool,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<Truncated, ChangeError> {
        let _alone = self.stop_changes()?;
        self.mend_around(lsn)?;
        let maintenance = self.lock_idle()?;
        let end_lsn = self.progress.durable_lsn();
        self.check_truncation(&maintenance, lsn, end_lsn)?;
        if lsn == end_lsn {
            return Ok(Truncated::nothing(lsn));
        }
        let mut place = self.find_place(lsn).map_err(ChangeError::Unreadable)?;
        if !may_split && place.cut.lsn != lsn {
            let Cut { segment, offset, .. } = place.cut;
            return Err(ChangeError::NoSuchPlace { segment, offset });
        }
        // U6. The log may have to end earlier, where this was not checked.
        let lsn = place.end_lsn();
        self.check_truncation(&maintenance, lsn, end_lsn)?;
        if place.restore.end_lsn > Lsn::NONE {
            place.restore.epoch = self.free_fork_epoch(lsn, place.restore.epoch)?;
        }
        self.cut_at(maintenance, &place, lsn, change)
    }

    /// Removes everything after the end of a batch, in a log that does not lead.
    pub(crate) fn truncate_to(
        self: &Arc<LogShared>,
        kept: LogPosition,
    ) -> Result<Truncated, ChangeError> {
        let _alone = self.stop_changes()?;
        self.check_poison()?;
        let (end, leads) = {
            let state = self.lock_state();
            (state.writer.durable, state.writer.leads())
        };
        // U4.
        let is_sealed = self.segments.last().is_some_and(|last| last.is_sealed());
        if kept == end && (leads || !is_sealed) {
            return Ok(Truncated::nothing(kept.lsn));
        }
        self.mend_around(kept.lsn)?;
        let maintenance = self.lock_idle()?;
        let lsn = kept.lsn.max(Lsn::FIRST);
        self.check_truncation(&maintenance, lsn, end.lsn)?;
        let commit_lsn = self.commit_lsn();
        // If no record is removed, it does not matter that more records are committed than this
        // replica has.
        if lsn < commit_lsn.min(end.lsn) {
            return Err(ChangeError::Committed { lsn, commit_lsn });
        }
        let mut segment = kept.segment;
        let mut offset = kept.offset;
        if leads || !(kept == end || self.holds(kept).map_err(ChangeError::Unreadable)?) {
            return Err(ChangeError::NoSuchPlace { segment, offset });
        }
        let first_segment = maintenance.superblock.current().first_segment;
        if segment < first_segment {
            // If the log starts elsewhere, not even the header of the first segment is kept.
            segment = first_segment;
            offset = 0;
        }
        let is_lost = self.before_loss.is_some_and(|(lost_end, _)| lost_end == end);
        // A repair marks lost records with the epoch after the promised one.
        let epoch = if is_lost { self.epoch().next() } else { self.epoch() };
        let cut = Cut { lsn, segment, offset, epoch, kind: CutKind::Suffix };
        let truncated =
            self.cut_at(maintenance, &CutPoint { cut, restore: Restore::default() }, lsn, |_| ());
        match truncated {
            // The leader may have started the next segment, so that this one is not needed.
            Err(ChangeError::Unreadable(_)) if kept == end => Ok(Truncated::nothing(lsn)),
            truncated => truncated,
        }
    }

    /// Removes the state that came with a snapshot, in one change of the superblock together with
    /// `change`. The caller has found that the log will never reach the LSN of that state. No
    /// record is removed.
    pub(crate) fn give_up_state(
        &self,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), ChangeError> {
        let _alone = self.stop_changes()?;
        let maintenance = self.lock_idle()?;
        let end = self.lock_state().writer.durable;
        let first_segment = maintenance.superblock.current().first_segment;
        let (segment, offset) = (end.segment, end.offset).max((first_segment, 0));
        let cut = Cut { lsn: end.lsn, segment, offset, epoch: self.epoch(), kind: CutKind::Suffix };
        let place = CutPoint { cut, restore: Restore::default() };
        let cut = self.cut_at(maintenance, &place, end.lsn, |superblock| {
            superblock.beginning.state_lsn = Lsn::NONE;
            change(superblock);
        });
        cut.map(drop)
    }

    /// Carries out a truncation that was checked before. `change` is applied to the superblock with
    /// it.
    fn cut_at(
        &self,
        mut maintenance: MutexGuard<'_, Maintenance>,
        place: &CutPoint,
        lsn: Lsn,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<Truncated, ChangeError> {
        let end_lsn = self.progress.durable_lsn();
        self.check_kept(place).map_err(ChangeError::Unreadable)?;
        let fork = self.write_fork(&maintenance, place, lsn..end_lsn)?;
        self.check_poison()?;
        let recorded = maintenance.superblock.change(|superblock| {
            superblock.cut = place.cut;
            superblock.restore = place.restore;
            let count = superblock.truncations.count + 1;
            superblock.truncations = Truncations { count, last_lsn: lsn };
            change(superblock);
        });
        recorded.map_err(|failure| self.not_changed(failure))?;
        let _truncating = self.progress.begin_truncation();
        self.tail_cache.truncate(place.cut.lsn);
        self.progress.truncate(lsn, place.cut.lsn);
        for segment in self.segments.all() {
            if segment.number() > place.cut.segment {
                segment.release();
            }
        }
        self.lock_state().writer.release();
        self.take_from_disk(&mut maintenance).map_err(|error| self.not_finished(error))?;
        maintenance.consumers_pending = true;
        drop(maintenance);
        self.finish_truncation().map_err(|error| self.not_finished(error))?;
        self.threads.background.raise();
        Ok(Truncated { given_up: lsn..end_lsn, fork })
    }

    /// If the kept part of the segment of the cut is damaged, repairs the segment with its parity,
    /// which the truncation removes. The following check shows whether that succeeded.
    pub(super) fn mend_around(&self, lsn: Lsn) -> Result<(), ChangeError> {
        // After a snapshot was installed, the log has no segment.
        let Some(first) = self.segments.first() else { return Ok(()) };
        let first_lsn = first.header.base_lsn;
        let before = Lsn::new(lsn.get().saturating_sub(1)).max(first_lsn);
        let has_parity = |segment: &Arc<Segment>| segment.is_sealed();
        if (first_lsn..=self.progress.durable_lsn()).contains(&lsn)
            && let Some(segment) = self.segments.find(before).filter(has_parity)
            && !self.find_place(lsn).is_ok_and(|place| self.check_kept(&place).is_ok())
        {
            self.scrub_segment(&segment);
        }
        // The log continues in this segment. If that has to wait for room, nothing has changed yet.
        let packed = self.segments.find(before).filter(|segment| segment.packed_bytes().is_some());
        let Some(segment) = packed else { return Ok(()) };
        let Err(failure) = self.unpack(&segment) else { return Ok(()) };
        if !failure.is_full() {
            self.scrub_segment(&segment);
            if self.scrub.fault_of(segment.number()).is_some() {
                // The damage may be in the part that is removed. The following check shows that,
                // and recovery then writes only the kept part to a plain file.
                return Ok(());
            }
        }
        Err(ChangeError::NotTruncated(failure))
    }

    /// Checks that recovery will find the kept part of the segment: up to the cut, and to the end
    /// of the batch that the cut splits.
    fn check_kept(&self, place: &CutPoint) -> Result<(), ReadError> {
        let number = place.cut.segment;
        if place.cut.offset == 0 {
            return Ok(());
        }
        let missing = ReadError::Missing { segment: number, lsn: place.cut.lsn };
        let segment = self.segments.get(number).ok_or(missing)?;
        let failed = |error| ReadError::Io(IoFailure::new("read", &file_name(number), error));
        let file = open_segment(&*self.disk, number, Access::Read).map_err(failed)?;
        let mut chain = Chain::at_segment(&segment.header, Cut::default());
        let header = read_header(&*file, chain.block_bytes).map_err(failed)?;
        let mut window = Window::new(file, true);
        let mut fault = header.as_ref().err().copied();
        let reached_lsn = place.cut.lsn.max(place.restore.end_lsn);
        while fault.is_none() && (chain.offset < place.cut.offset || chain.lsn < reached_lsn) {
            match window.next_batch(&chain).map_err(failed)? {
                Ok((header, _)) => chain.advance(&header),
                Err(ScanEnd::Fault(found)) => fault = Some(found),
                Err(ScanEnd::Full) => fault = Some(Fault::Short),
            }
        }
        fault.map_or(Ok(()), |fault| Err(chain.damage(fault).into()))
    }

    /// Makes appends, checkpoints and other truncations wait until the returned value is dropped.
    pub(crate) fn stop_changes(&self) -> Result<impl Sized, ChangeError> {
        self.check_process().map_err(ChangeError::Poisoned)?;
        let guard = self.poison_on_panic();
        let no_checkpoint = self.checkpoints.turn.lock();
        let turn = self.take_turn();
        Ok((self.pause_appends()?, turn, no_checkpoint, guard))
    }

    /// Locks the background work, after the last thread that wrote has stopped.
    pub(crate) fn lock_idle(&self) -> Result<MutexGuard<'_, Maintenance>, ChangeError> {
        let maintenance = self.lock_maintenance_in_time().map_err(ChangeError::Poisoned)?;
        while self.lock_state().driver != WritingThread::None {
            thread::yield_now();
        }
        self.check_poison()?;
        Ok(maintenance)
    }

    /// Makes all appending threads wait, and waits until everything appended is durable or has
    /// failed.
    fn pause_appends(&self) -> Result<Paused<'_>, ChangeError> {
        let mut state = self.lock_state();
        while state.paused_by.is_some() {
            state.wait(&self.resumed);
        }
        if state.closed {
            return Err(ChangeError::Closed);
        }
        state.paused_by = Some(thread::current().id());
        let paused = Paused(self);
        while let Some(commit) = state.writer.last_commit().map(Arc::clone) {
            // If there is no room, records of other threads are refused, and those threads get the
            // error.
            if let Err(AppendError::Poisoned(failure)) = self.drive_or_wait(state, &commit) {
                return Err(ChangeError::Poisoned(failure));
            }
            state = self.lock_state();
        }
        drop(state);
        Ok(paused)
    }

    fn check_truncation(
        &self,
        maintenance: &Maintenance,
        lsn: Lsn,
        durable_lsn: Lsn,
    ) -> Result<(), ChangeError> {
        if lsn > durable_lsn {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }
        let first_lsn = maintenance.superblock.current().first_lsn;
        if lsn < first_lsn {
            return Err(ChangeError::Trimmed { lsn, first_lsn });
        }
        let removed = maintenance.checkpoints.iter().take_while(|checkpoint| **checkpoint > lsn);
        // If no record is removed, no checkpoint is removed either. If the log has its first
        // record, the state can be rebuilt without checkpoints.
        let Some(oldest_lsn) = removed.clone().last().copied() else { return Ok(()) };
        if lsn == durable_lsn || first_lsn == Lsn::FIRST {
            return Ok(());
        }
        // A checkpoint may be damaged since it was taken; only reading it shows that.
        let kept = &maintenance.checkpoints[removed.count()..];
        // Records are missing after an older state, which a power cut may have brought back.
        let kept = &kept[..kept.partition_point(|checkpoint| *checkpoint >= first_lsn)];
        let progress = || self.note_maintained();
        match checkpoint::newest(&*self.disk, Kind::State, kept, self.log_id, &progress) {
            (Some(_), _) => Ok(()),
            (None, _) => Err(ChangeError::BeforeCheckpoints { lsn, oldest_lsn }),
        }
    }

    /// The first place after the record before `lsn`, or the start of the batch that holds both.
    pub(crate) fn find_place(&self, lsn: Lsn) -> Result<CutPoint, ReadError> {
        let epoch = self.epoch();
        // Without the `maintenance` lock, segments may be dropped meanwhile.
        let range = self.front().lsn..self.progress.durable_lsn();
        let trimmed = || ReadError::OutOfRange { lsn, range: range.clone() };
        let first = self.segments.first().ok_or_else(trimmed)?;
        let before = Lsn::new(lsn.get().saturating_sub(1)).max(first.header.base_lsn);
        let segment = self.segments.find(before).ok_or_else(trimmed)?;
        let start = u64::from(segment.header.block_bytes);
        let number = segment.number();
        let mut place = CutPoint {
            cut: Cut { lsn, segment: number, offset: start, epoch, kind: CutKind::Suffix },
            restore: Restore::default(),
        };
        if lsn == segment.header.base_lsn {
            return Ok(place);
        }
        let index = self.segments.index(&segment, &*self.disk);
        let index =
            index.map_err(|error| IoFailure::new("read", &file_name(segment.number()), error));
        let index = index.map_err(ReadError::Io)?;
        let mut cursor =
            Cursor::near(&*self.disk, &segment, ReadMode::InProcess, index.as_deref(), before)?;
        loop {
            let offset = cursor.chain.offset;
            let (header, batch) = cursor.next(&*self.disk)?;
            if header.end_lsn() == lsn {
                place.cut.offset = cursor.chain.offset;
                return Ok(place);
            }
            if header.end_lsn() > lsn {
                if header.lost.is_some() {
                    return Err(ReadError::Lost { range: header.base_lsn..header.end_lsn() });
                }
                place.cut.lsn = header.base_lsn;
                place.cut.offset = offset;
                let end_lsn = whole_appends(&header, &batch, lsn);
                if end_lsn > header.base_lsn {
                    place.restore = Restore { end_lsn, epoch };
                }
                return Ok(place);
            }
        }
    }

    /// The epoch for the name of a fork: the first one, from `epoch` on, that no fork of this LSN
    /// has. A replica may be cut more than once at the same place and in the same epoch.
    fn free_fork_epoch(&self, lsn: Lsn, mut epoch: Epoch) -> Result<Epoch, ChangeError> {
        let taken = ForkReader::list_on(&*self.disk).map_err(ChangeError::NotTruncated)?;
        while taken.contains(&(lsn, epoch)) {
            epoch = epoch.next();
        }
        Ok(epoch)
    }

    /// Copies the records behind a cut to a fork. Returns `None` if there are none.
    pub(crate) fn write_fork(
        &self,
        maintenance: &Maintenance,
        place: &CutPoint,
        given_up: LsnRange,
    ) -> Result<Option<String>, ChangeError> {
        let mut parts = Vec::new();
        for segment in self.segments.all() {
            let number = segment.number();
            let start = match number.cmp(&place.cut.segment) {
                std::cmp::Ordering::Less => continue,
                std::cmp::Ordering::Equal => place.cut.offset,
                std::cmp::Ordering::Greater => u64::from(segment.header.block_bytes),
            };
            let name = file_name(number);
            let file = open_segment(&*self.disk, number, Access::Read);
            let file = file
                .map_err(|error| ChangeError::NotTruncated(IoFailure::new("open", &name, error)))?;
            let bytes = segment.header.segment_bytes;
            // Use the parity now: it is removed with the segment.
            let file = match Parity::open(&*self.disk, self.log_id, number, bytes) {
                Ok(parity) if segment.has_parity() => rebuilt(file, parity),
                _ => file,
            };
            parts.push(Part { file, offsets: start..segment.extent().end_offset });
        }
        let bytes = parts.iter().map(|part| part.offsets.end - part.offsets.start).sum();
        if bytes == 0 {
            return Ok(None);
        }
        let bytes_max = self.config.fork_bytes_max;
        if bytes > bytes_max {
            return Err(ChangeError::ForkTooLarge { bytes, bytes_max });
        }
        let superblock = maintenance.superblock.current();
        let epoch = match place.restore {
            // The superblock will name the fork.
            Restore { end_lsn, epoch } if end_lsn > Lsn::NONE => epoch,
            _ => self.free_fork_epoch(given_up.start, place.cut.epoch)?,
        };
        let header = ForkHeader {
            log_id: self.log_id,
            lineage_id: superblock.lineage_id,
            incarnation: superblock.incarnation,
            lsn: given_up.start,
            end_lsn: given_up.end,
            epoch,
            segment: place.cut.segment,
            offset: place.cut.offset,
            time_ms: self.now_ms(),
            content_bytes: 0,
            content_checksum: 0,
            block_bytes: superblock.block_bytes,
        };
        let written = fork::write(&*self.disk, header, &parts, &|| self.note_maintained());
        let name = written.map_err(|error| {
            let in_doubt = error.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>());
            let failure = IoFailure::new("write", "a fork", error);
            if in_doubt { self.poisoned_by(failure) } else { ChangeError::NotTruncated(failure) }
        })?;
        if place.restore.end_lsn > Lsn::NONE {
            // Recovery relies on the fork from now on.
            fork::first_batch(&*self.disk, self.log_id, place.restore)
                .map_err(ChangeError::NotTruncated)?;
        }
        Ok(Some(name))
    }

    /// Recovers as after a crash, and continues from there.
    pub(crate) fn take_from_disk(&self, maintenance: &mut Maintenance) -> Result<(), OpenError> {
        let disk = Arc::clone(&self.disk);
        // The log was whole when it was opened: do not discard damage that appeared since then.
        // Readers report a segment that is missing now.
        let config = Config { gives_up_damage: false, is_only_copy: false, ..self.config.clone() };
        let superblock = SuperblockStore::open(&*self.disk)?;
        let commit_lsn = self.commit_lsn().min(self.progress.durable_lsn());
        let nonce = self.nonce;
        let mut opening = Opening { disk, config, superblock, nonce, commit_lsn };
        let (found, _) = opening.recover(false, 0)?;
        self.note_maintained();
        let cleaned = opening.clean_up(&found)?;
        let writer = opening.writer(&found, Arc::clone(&self.replication_buffer));
        let epoch = opening.superblock.current().promised_epoch;
        let epochs = found.epochs.clone();
        let (segments, renewed) = opening.maintenance(found, cleaned)?;
        let clock_checked_ms = maintenance.clock_checked_ms;
        let self_test_pending = maintenance.self_test_pending;
        let damaged_checkpoints = std::mem::take(&mut maintenance.damaged_checkpoints);
        *maintenance =
            Maintenance { clock_checked_ms, self_test_pending, damaged_checkpoints, ..renewed };
        self.set_front(maintenance);
        self.segments.handle_truncated(segments);
        self.scrub.forget_from(self.segments.sealed_end());
        self.set_epoch(epoch);
        *self.epochs.lock() = epochs;
        let mut state = self.lock_state();
        if let Some(AppendError::Poisoned(failure)) = &state.writer.poison {
            // Keep a failure that happened meanwhile: the old writer is about to be replaced.
            return Err(failure.clone().into());
        }
        state.writer = writer;
        Ok(())
    }

    /// Appends the kept records of a split batch again, and records that the cut is finished. Has
    /// no effect if it already is.
    pub(crate) fn finish_truncation(&self) -> Result<(), OpenError> {
        let (cut, restore) = {
            let maintenance = self.lock_maintenance();
            let superblock = maintenance.superblock.current();
            (superblock.cut, superblock.restore)
        };
        if !cut.is_pending() {
            return Ok(());
        }
        let (header, bytes) = fork::first_batch(&*self.disk, self.log_id, restore)?;
        self.append_again(&header, &bytes, restore.end_lsn)?;
        if self.config.is_replica {
            // It led for these records only.
            self.lock_state().writer.stop_leading();
        }
        let mut maintenance = self.lock_maintenance();
        maintenance.superblock.change(|superblock| {
            superblock.cut = Cut::default();
            superblock.restore = Restore::default();
        })?;
        Ok(())
    }

    /// Appends the records of a batch below `end_lsn` that the log does not have, with their
    /// streams, producers and time.
    pub(crate) fn append_again(
        &self,
        header: &BatchHeader,
        bytes: &[u8],
        end_lsn: Lsn,
    ) -> Result<(), IoFailure> {
        let places = record_places(header, bytes).map_err(|fault| {
            let error = std::io::Error::new(std::io::ErrorKind::InvalidData, fault.to_string());
            IoFailure::new("restore from", "a fork", error)
        })?;
        // An earlier attempt may have appended some of them.
        let at = to_usize(self.lock_state().writer.end_lsn().since(header.base_lsn));
        let kept = to_usize(end_lsn.since(header.base_lsn)).min(places.len());
        if at >= kept {
            return Ok(());
        }
        let records: Vec<_> = places[at..kept].iter().map(|place| &bytes[place.clone()]).collect();
        let runs = runs_within(header, bytes, at..kept);
        self.restored_ms.store(header.time_ms, Ordering::Relaxed);
        let appended = self.append_in_turn(&records, &runs);
        self.restored_ms.store(0, Ordering::Relaxed);
        appended.map(drop).map_err(|error| match error {
            AppendError::Full(failure)
            | AppendError::InDoubt(failure)
            | AppendError::NoSegment(failure)
            | AppendError::Poisoned(failure) => failure,
            other => {
                let error = std::io::Error::other(other.to_string());
                IoFailure::new("append", "what was restored", error)
            }
        })
    }

    /// The error of a truncation that the next open finishes.
    pub(crate) fn not_finished(&self, error: OpenError) -> ChangeError {
        self.poisoned_by(error.into_failure("truncate", &self.disk.describe()))
    }
}
