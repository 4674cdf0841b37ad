//! The epochs of the log, and where each of them started.
//!
//! An epoch is the term of one leader. Two replicas compare their [`EpochHistory`] to find where
//! their logs diverge. The history is derived from the log: the segment table lists the epochs, and
//! an open adds those of later batches.
//!
//! Invariants
//!  EPOCHS-1. Epochs and LSNs increase, even in a forged log. Test: `only_growing_epochs`.
//!  EPOCHS-2. No epoch between the oldest and the newest known one is missing. Otherwise an epoch
//!      would seem to last until the start of a later one, and two replicas would conclude that
//!      they diverge there. Exception: an epoch that lies entirely within a lost range may be
//!      missing. Replicas compare batch checksums there instead.
//!      Test: `nothing_is_known_in_front_of_a_gap`.
//!
//! Bounds: [`EPOCHS_MAX`] epochs; the oldest are removed first.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Access, Disk, DiskFile};
use crate::format::epoch::EPOCHS_MAX;
use crate::format::serial::next_serial;
use crate::format::{BatchHeader, Cut, EpochStart, SegmentHeader, to_usize};
use crate::segment::batches::Window;
use crate::segment::parity::{Parity, rebuilt};
use crate::segment::{Extent, open_segment};
use crate::wal::scan::Chain;
use crate::{Epoch, EpochEntry, Lsn};

/// The known epochs of a log.
#[derive(Clone, Debug, Default)]
pub(crate) struct EpochHistory {
    /// The epochs whose start is known, oldest first.
    entries: VecDeque<EpochEntry>,
    /// The newest epoch that may have started where the log is unreadable, or [`Epoch::NONE`]. All
    /// of `entries` are newer.
    newest_unknown: Epoch,
}

impl EpochHistory {
    /// Builds the history from the epochs `listed` in a segment table. Keeps those that started
    /// before the end of `segments` and that `cut` did not discard.
    ///
    /// `first` is the epoch in which the log starts. If the table lists segments but not `first`,
    /// some epochs were unknown when it was written, and `first` is left out (EPOCHS-2).
    pub(crate) fn of_table(
        first: Option<EpochEntry>,
        listed: Vec<EpochEntry>,
        segments: Range<u64>,
        cut: Cut,
    ) -> EpochHistory {
        let mut entries = VecDeque::new();
        if let Some(first) = first
            && (segments.is_empty() || listed.iter().any(|entry| entry.epoch == first.epoch))
        {
            entries.push_back(first);
        }
        for entry in listed {
            let is_in_log = entry.segment < segments.end
                && !cut.voids(entry.segment, entry.offset, entry.epoch);
            if is_in_log && first.is_none_or(|first| first.epoch < entry.epoch) {
                entries.push_back(entry);
            }
        }
        EpochHistory { entries, newest_unknown: Epoch::NONE }
    }

    /// The epoch of the log just before a position; [`Epoch::NONE`] if it is unknown.
    pub(crate) fn epoch_before(&self, segment: u64, offset: u64) -> Epoch {
        let starts_earlier = |e: &&EpochEntry| (e.segment, e.offset) < (segment, offset);
        self.entries.iter().rev().find(starts_earlier).map_or(Epoch::NONE, |entry| entry.epoch)
    }

    /// Where an epoch started, if that is known.
    pub(crate) fn find(&self, epoch: Epoch) -> Option<&EpochEntry> {
        self.entries.iter().rev().find(|entry| entry.epoch == epoch)
    }

    /// The first LSN of a lineage: a history of the log, which a restore, a rollback or a forced
    /// promotion starts. `None` unless the oldest known epoch belongs to another lineage.
    /// [`Lsn::MAX`] if this one has no epoch yet.
    pub(crate) fn start_after_others(&self, lineage_id: u128) -> Option<Lsn> {
        self.entries.front().filter(|oldest| oldest.start.lineage_id != lineage_id)?;
        let first = self.entries.iter().find(|entry| entry.start.lineage_id == lineage_id);
        Some(first.map_or(Lsn::MAX, |entry| entry.lsn))
    }

    /// Updates the history with the next batch of the log. An epoch start adds an entry. If an
    /// ordinary batch belongs to a newer epoch, the start of that epoch was lost, and the history
    /// is cleared. The epoch of a lost range is ignored, because a repair wrote that batch later.
    pub(crate) fn note(&mut self, header: &BatchHeader, batch: &[u8]) {
        let Some(start) = EpochStart::decode(header, batch) else {
            if !header.is_lost_range() && header.epoch > self.last() {
                self.forget_through(header.epoch);
            }
            return;
        };

        let BatchHeader { epoch, base_lsn: lsn, segment, offset, .. } = *header;
        // Ignore an epoch start that goes backwards (EPOCHS-1).
        if epoch <= self.last() || self.entries.back().is_some_and(|last| last.lsn > lsn) {
            return;
        }
        self.entries.push_back(EpochEntry { epoch, lsn, segment, offset, start });
        if self.entries.len() > EPOCHS_MAX {
            self.entries.pop_front();
        }
    }

    /// Adds the epochs that start in a segment, and calls `progress` after each batch. Returns
    /// false if the segment is unreadable, even with parity. In that case, all epochs up to the end
    /// of the segment become unknown.
    pub(crate) fn read_segment(
        &mut self,
        disk: &dyn Disk,
        header: &SegmentHeader,
        extent: &Extent,
        progress: &dyn Fn(),
    ) -> bool {
        if extent.last_epoch <= self.last() {
            return true;
        }
        if let Ok(file) = open_segment(disk, header.segment, Access::Read) {
            let before_scan = self.clone();
            if self.scan_epoch_starts(header, extent, &file, progress).is_ok() {
                return true;
            }
            if let Ok(parity) = Parity::open_sealed(disk, header, extent.end_lsn) {
                *self = before_scan;
                if self.scan_epoch_starts(header, extent, &rebuilt(file, parity), progress).is_ok()
                {
                    return true;
                }
            }
        }
        self.forget_through(extent.last_epoch);
        false
    }

    /// Like [`EpochHistory::read_segment`], but reads a copy of the segment.
    pub(crate) fn read_copy(
        &mut self,
        file: &Arc<dyn DiskFile>,
        header: &SegmentHeader,
        extent: &Extent,
        progress: &dyn Fn(),
    ) {
        if self.scan_epoch_starts(header, extent, file, progress).is_err() {
            self.forget_through(extent.last_epoch);
        }
    }

    /// Reads batch headers until it finds the start of the segment's last epoch. Only batches
    /// without records are verified, because only epoch starts matter.
    fn scan_epoch_starts(
        &mut self,
        header: &SegmentHeader,
        extent: &Extent,
        file: &Arc<dyn DiskFile>,
        progress: &dyn Fn(),
    ) -> io::Result<()> {
        let chain = Chain::at_segment(header, Cut::default());
        let mut window = Window::direct(Arc::clone(file));
        let mut offset = chain.offset;
        while offset < extent.end_offset && self.last() < extent.last_epoch {
            // A range of one byte checks only the block at `offset`.
            let batch = window.recognize(&chain, offset, offset + 1)?;
            let batch = batch.ok_or(io::ErrorKind::InvalidData)?;
            let bytes = if batch.record_count == 0 {
                window.get(offset, to_usize(u64::from(batch.length)))?
            } else {
                &[]
            };
            if batch.record_count == 0 && !batch.body_is_whole(bytes) {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.note(&batch, bytes);
            // Advance by at least one block, whatever the header says.
            offset = batch.end_offset().max(offset + u64::from(chain.block_bytes));
            progress();
        }
        Ok(())
    }

    /// Records that epochs up to `epoch` may have started where the log is unreadable. Forgets all
    /// known epochs, because the history must not have gaps (EPOCHS-2).
    pub(crate) fn forget_through(&mut self, epoch: Epoch) {
        self.newest_unknown = self.last().max(epoch);
        self.entries.clear();
    }

    /// Merges in the older epochs from `found`, the result of a later scan that could read more of
    /// the log. The entries already known are kept, because some may be newer than that scan.
    pub(crate) fn complete(&mut self, found: EpochHistory) {
        let Some(oldest) = self.entries.front() else {
            if found.last() >= self.newest_unknown {
                *self = found;
            }
            return;
        };
        let Some(overlap_index) = found.entries.iter().position(|entry| entry == oldest) else {
            return;
        };

        self.newest_unknown = found.newest_unknown;
        let free_slots = EPOCHS_MAX.saturating_sub(self.entries.len());
        for entry in found.entries.range(..overlap_index).rev().take(free_slots) {
            self.entries.push_front(*entry);
        }
    }

    /// Whether older epochs are missing from the history because part of the log was unreadable.
    pub(crate) fn has_gap(&self) -> bool {
        self.newest_unknown > Epoch::NONE
    }

    /// Whether a log with this first LSN may contain epochs before the known ones.
    ///
    /// Returns false if many epochs are known: older ones were probably evicted, and are not worth
    /// reading the log again. Half of [`EPOCHS_MAX`] counts as many, because a table omits the
    /// epochs that started after it.
    pub(crate) fn may_have_older(&self, first_lsn: Lsn) -> bool {
        let reaches_log_start = self.entries.front().is_some_and(|oldest| oldest.lsn <= first_lsn);
        !reaches_log_start && self.entries.len() < EPOCHS_MAX / 2
    }

    /// Removes epochs that ended before `first_lsn` and before the first segment. The last epoch
    /// before that segment stays, because the log starts in it.
    pub(crate) fn trim(&mut self, first_lsn: Lsn, first_segment: u64) {
        while let Some(first) = self.entries.front()
            && let Some(next) = self.entries.get(1)
            && first.segment.max(next.segment) < first_segment
            && next.lsn <= first_lsn
        {
            self.entries.pop_front();
        }
    }

    /// The newest epoch, even if its start is unknown.
    pub(crate) fn last(&self) -> Epoch {
        self.entries.back().map_or(self.newest_unknown, |last| last.epoch)
    }

    /// The newest epoch whose start is known.
    pub(crate) fn newest(&self) -> Option<&EpochEntry> {
        self.entries.back()
    }

    /// The serial for the next epoch of a lineage. It is that of the last epoch, if this process
    /// has seen that epoch's leader at work, and otherwise a new one.
    pub(crate) fn serial_after(&self, witnessed: Epoch, lineage_id: u128, now_ms: u64) -> u32 {
        if let Some(last) = self.entries.back()
            && last.epoch == witnessed
            && last.start.lineage_id == lineage_id
            && let Some(serial) = last.start.serial()
        {
            return serial;
        }
        next_serial(self.entries.iter().rev().find_map(|entry| entry.start.serial()), now_ms)
    }

    /// All known epochs, oldest first.
    pub(crate) fn list(&self) -> Vec<EpochEntry> {
        self.entries.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{HEADER_BYTES, Kind, Lost};

    fn batch(epoch: u64, lsn: u64) -> (BatchHeader, Vec<u8>) {
        let header = BatchHeader {
            kind: Kind::EpochStart,
            log_id: 1,
            segment: 1,
            offset: 4096 * lsn,
            base_lsn: Lsn::new(lsn),
            record_count: 0,
            length: 4096,
            payload_bytes: 48,
            producer_run_count: 0,
            epoch: Epoch::new(epoch),
            durable_lsn: Lsn::FIRST,
            commit_lsn: Lsn::FIRST,
            time_ms: 0,
            prev_checksum: 0,
            body_checksum: 0,
            checksum: 0,
            lost: None,
            has_bundles: false,
        };
        (header, vec![0; HEADER_BYTES + 48])
    }

    fn epochs(history: &EpochHistory) -> Vec<u64> {
        history.list().iter().map(|started| started.epoch.get()).collect()
    }

    /// An epoch may start and end without a record, even at the start of the log.
    #[test]
    fn an_epoch_whose_start_is_kept_is_known() {
        let mut history = EpochHistory::default();
        for (epoch, lsn) in [(1, 1), (2, 1), (3, 5)] {
            let (header, bytes) = batch(epoch, lsn);
            history.note(&header, &bytes);
        }
        history.trim(Lsn::new(1), 1);
        assert_eq!(epochs(&history), [1, 2, 3], "nothing was trimmed");
        history.trim(Lsn::new(1), 2);
        assert_eq!(epochs(&history), [2, 3], "the first record is of epoch 2");
    }

    #[test]
    fn only_growing_epochs() {
        let mut history = EpochHistory::default();
        for (epoch, lsn) in [(1, 1), (3, 5), (3, 6), (2, 7), (4, 4), (5, 9), (7, 9)] {
            let (header, bytes) = batch(epoch, lsn);
            history.note(&header, &bytes);
        }
        assert_eq!(epochs(&history), [1, 3, 5, 7]);
        history.trim(Lsn::new(8), 2);
        assert_eq!(epochs(&history), [3, 5, 7], "record 8 is of epoch 3");
        let cut = Cut {
            lsn: Lsn::new(9),
            segment: 1,
            offset: 4096 * 9,
            epoch: Epoch::new(6),
            kind: crate::format::superblock::CutKind::Suffix,
        };
        let left = EpochHistory::of_table(None, history.list(), 1..2, cut);
        assert_eq!(epochs(&left), [3, 7]);
        let first = history.find(Epoch::new(3)).copied();
        assert_eq!(first.map(|started| started.lsn), Some(Lsn::new(5)));
        let behind_a_trim = EpochHistory::of_table(first, history.list(), 1..1, Cut::default());
        assert_eq!(epochs(&behind_a_trim), [3]);
    }

    /// EPOCHS-2.
    #[test]
    fn nothing_is_known_in_front_of_a_gap() {
        let note = |history: &mut EpochHistory, epoch, lsn| {
            let (header, bytes) = batch(epoch, lsn);
            history.note(&header, &bytes);
        };
        let mut history = EpochHistory::default();
        note(&mut history, 1, 1);
        note(&mut history, 2, 5);
        let first = history.find(Epoch::new(2)).copied();
        let (mut header, bytes) = batch(2, 6);
        header.kind = Kind::Records;
        header.record_count = 1;
        history.note(&header, &bytes);
        assert_eq!(epochs(&history), [1, 2], "it goes on with the epoch");
        header.epoch = Epoch::new(4);
        history.note(&header, &bytes);
        assert_eq!((epochs(&history), history.last()), (vec![], Epoch::new(4)));
        note(&mut history, 3, 7);
        note(&mut history, 4, 7);
        assert!(epochs(&history).is_empty(), "whose start may be another");
        note(&mut history, 5, 8);
        assert_eq!(epochs(&history), [5]);
        // The table of such a history, in a log that knows its first epoch.
        let reopened = EpochHistory::of_table(first, history.list(), 1..2, Cut::default());
        assert_eq!(epochs(&reopened), [5]);
        let reopened = EpochHistory::of_table(first, Vec::new(), 1..2, Cut::default());
        assert!(epochs(&reopened).is_empty());
        header.lost = Some(Lost { end_lsn: Lsn::new(9), end_offset: 4096 * 9, link: 0 });
        // A repair uses a future epoch for a lost range.
        header.epoch = Epoch::new(6);
        history.note(&header, &bytes);
        assert_eq!((epochs(&history), history.last()), (vec![5], Epoch::new(5)));
        note(&mut history, 6, 9);
        assert_eq!(epochs(&history), [5, 6]);
    }

    /// If it looked for epochs that were removed over the limit, every open of such a log would
    /// read it from the start.
    #[test]
    fn epochs_that_were_let_go_are_not_looked_for() {
        let mut history = EpochHistory::default();
        let starts = u64::try_from(EPOCHS_MAX).unwrap() + 5;
        for epoch in 1..=starts {
            let (mut header, bytes) = batch(epoch, epoch);
            header.segment = epoch.div_ceil(8192);
            history.note(&header, &bytes);
        }
        let all = history.list();
        assert_eq!((all.len(), all[0].epoch), (EPOCHS_MAX, Epoch::new(6)));
        let listed = |segments| EpochHistory::of_table(None, all.clone(), segments, Cut::default());
        let table = listed(1..8);
        assert!(table.list().len() < EPOCHS_MAX && !table.may_have_older(Lsn::FIRST));
        let few = listed(1..2);
        assert!(few.may_have_older(Lsn::FIRST) && !few.may_have_older(Lsn::new(6)));
        assert!(EpochHistory::default().may_have_older(Lsn::FIRST));
    }

    #[test]
    fn what_was_mended_is_known_again() {
        let history = |lost: u64, starts: &[(u64, u64)]| {
            let mut history = EpochHistory::default();
            history.forget_through(Epoch::new(lost));
            for (epoch, lsn) in starts {
                let (header, bytes) = batch(*epoch, *lsn);
                history.note(&header, &bytes);
            }
            history
        };
        let after = |mut known: EpochHistory, found: EpochHistory| {
            known.complete(found);
            (epochs(&known), known.has_gap())
        };
        let all = history(0, &[(1, 1), (2, 5), (4, 5), (6, 9)]);
        assert_eq!(after(history(4, &[(6, 9)]), all.clone()), (vec![1, 2, 4, 6], false));
        let grown = history(4, &[(6, 9), (7, 9)]);
        assert_eq!(after(grown, all.clone()), (vec![1, 2, 4, 6, 7], false), "meanwhile");
        let less = history(2, &[(4, 5), (6, 9)]);
        assert_eq!(after(history(4, &[(6, 9)]), less), (vec![4, 6], true), "there is more");
        assert_eq!(after(history(6, &[]), all.clone()), (vec![1, 2, 4, 6], false));
        assert_eq!(after(history(7, &[]), all.clone()), (vec![], true), "that is older");
        assert_eq!(after(history(4, &[(6, 8)]), all), (vec![6], true), "another log");
    }
}
