//! The epochs of the log, and where each of them started.
//!
//! Owns [`EpochHistory`], which two replicas compare to find where their logs diverge. It follows
//! from the log: the engine's checkpoint lists the epochs, and open adds those of later batches.
//!
//! Invariants
//!  O1. Epochs and LSNs increase, even in a forged log.
//!      test `only_growing_epochs`
//!  O2. No epoch between the oldest and the newest known one is missing. Otherwise an epoch would
//!      seem to last until the start of a later one, and two replicas would take that for the place
//!      where they diverge. An epoch that started and ended in records that a repair gave up may be
//!      missing: there the checksums tell the logs apart.
//!                                                      test `nothing_is_known_in_front_of_a_gap`
//!
//! Bounds: [`EPOCHS_MAX`]; the oldest are removed first.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Access, Disk, DiskFile};
use crate::format::epoch::EPOCHS_MAX;
use crate::format::{BatchHeader, Cut, EpochStart, SegmentHeader, to_usize};
use crate::segment::Extent;
use crate::segment::batches::Window;
use crate::segment::parity::{Parity, open_segment, rebuilt};
use crate::wal::scan::Chain;
use crate::{Epoch, EpochEntry, Lsn};

#[derive(Clone, Debug, Default)]
pub(crate) struct EpochHistory {
    started: VecDeque<EpochEntry>,
    /// The newest epoch that may have started where the log is unreadable; 0 if there is none. All
    /// of `started` are newer.
    unknown: Epoch,
}

impl EpochHistory {
    /// The epochs of a table that started before the end of `segments`, without those that `cut`
    /// made void. The log starts in epoch `first`. If a table lists segments but not `first`, some
    /// epochs were unknown when it was written, and `first` is left out.
    pub(crate) fn of_table(
        first: Option<EpochEntry>,
        listed: Vec<EpochEntry>,
        segments: Range<u64>,
        cut: Cut,
    ) -> EpochHistory {
        let end_segment = segments.end;
        let is_listed = |first: &EpochEntry| listed.iter().any(|e| e.epoch == first.epoch);
        let goes_on_with = first.filter(|first| segments.is_empty() || is_listed(first));
        let is_known =
            |e: &EpochEntry| e.segment < end_segment && !cut.voids(e.segment, e.offset, e.epoch);
        let follows = |e: &EpochEntry| first.is_none_or(|first| first.epoch < e.epoch);
        let listed = listed.into_iter().filter(|e| is_known(e) && follows(e));
        let started = goes_on_with.into_iter().chain(listed).collect();
        EpochHistory { started, unknown: Epoch::NONE }
    }

    /// The epoch of the log just before a place; 0 if it is unknown.
    pub(crate) fn at_place(&self, segment: u64, offset: u64) -> Epoch {
        let before = |e: &&EpochEntry| (e.segment, e.offset) < (segment, offset);
        self.started.iter().rev().find(before).map_or(Epoch::NONE, |started| started.epoch)
    }

    /// Where an epoch started, if that is known.
    pub(crate) fn find(&self, epoch: Epoch) -> Option<&EpochEntry> {
        self.started.iter().rev().find(|started| started.epoch == epoch)
    }

    /// Adds a batch that continues the log. A newer epoch without an epoch start shows that its
    /// start was lost. A lost range shows nothing, because it was written long after its epoch.
    pub(crate) fn note(&mut self, header: &BatchHeader, batch: &[u8]) {
        let Some(start) = EpochStart::decode(header, batch) else {
            if header.lost.is_none() && header.epoch > self.last() {
                self.lose(header.epoch);
            }
            return;
        };
        let BatchHeader { epoch, base_lsn: lsn, segment, offset, .. } = *header;
        let is_older = epoch <= self.last();
        if is_older || self.started.back().is_some_and(|last| last.lsn > lsn) {
            return;
        }
        self.started.push_back(EpochEntry { epoch, lsn, segment, offset, start });
        if self.started.len() > EPOCHS_MAX {
            self.started.pop_front();
        }
    }

    /// Adds the epochs that start in a segment. If it is unreadable, even with parity, no epoch
    /// before its end is known, and the answer is false. Calls `progress` after each batch.
    pub(crate) fn read(
        &mut self,
        disk: &dyn Disk,
        (header, extent): (&SegmentHeader, &Extent),
        progress: &dyn Fn(),
    ) -> bool {
        if extent.last_epoch <= self.last() {
            return true;
        }
        let before = self.clone();
        let file = open_segment(disk, header.segment, Access::Read);
        let mut is_read =
            file.as_ref().is_ok_and(|file| self.walk((header, extent), file, progress).is_ok());
        if !is_read
            && let Ok(file) = file
            && let Ok(parity) = Parity::with(disk, header, extent.end_lsn)
        {
            *self = before;
            is_read = self.walk((header, extent), &rebuilt(file, parity), progress).is_ok();
        }
        if !is_read {
            self.lose(extent.last_epoch);
        }
        is_read
    }

    /// Reads from header to header, up to the last epoch. Only the content of epoch starts matters.
    fn walk(
        &mut self,
        (header, extent): (&SegmentHeader, &Extent),
        file: &Arc<dyn DiskFile>,
        progress: &dyn Fn(),
    ) -> io::Result<()> {
        let chain = Chain::at_segment(header, Cut::default());
        let mut window = Window::new(Arc::clone(file), true);
        let mut offset = chain.offset;
        while offset < extent.end_offset && self.last() < extent.last_epoch {
            let batch = window.recognize(&chain, offset, offset + 1)?;
            let batch = batch.ok_or(io::ErrorKind::InvalidData)?;
            let bytes = match batch.record_count {
                0 => window.get(offset, to_usize(u64::from(batch.length)))?,
                _ => &[],
            };
            if batch.record_count == 0 && !batch.body_is_whole(bytes) {
                return Err(io::ErrorKind::InvalidData.into());
            }
            self.note(&batch, bytes);
            offset = batch.end_offset().max(offset + u64::from(chain.block_bytes));
            progress();
        }
        Ok(())
    }

    /// Notes that epochs up to this one may have started where the log is unreadable.
    pub(crate) fn lose(&mut self, epoch: Epoch) {
        self.unknown = self.last().max(epoch);
        self.started.clear();
    }

    /// Adds older epochs from a second look at the log, in which more of it was readable. Known
    /// epochs stay, because newer ones may have been added since.
    pub(crate) fn complete(&mut self, found: EpochHistory) {
        let Some(first) = self.started.front() else {
            if found.last() >= self.unknown {
                *self = found;
            }
            return;
        };
        let Some(at) = found.started.iter().position(|started| started == first) else { return };
        self.unknown = found.unknown;
        let room = EPOCHS_MAX.saturating_sub(self.started.len());
        for started in found.started.range(..at).rev().take(room) {
            self.started.push_front(*started);
        }
    }

    /// Whether epochs before the known ones are unreadable.
    pub(crate) fn has_gap(&self) -> bool {
        self.unknown > Epoch::NONE
    }

    /// Whether a log with this first LSN may show epochs before the known ones. If many are known,
    /// the answer is no: older ones were probably evicted, and are not worth reading the log again.
    /// Half of [`EPOCHS_MAX`] counts as many, because a table omits epochs that started after it.
    pub(crate) fn may_have_older(&self, first_lsn: Lsn) -> bool {
        let goes_back = self.started.front().is_some_and(|oldest| oldest.lsn <= first_lsn);
        !goes_back && self.started.len() < EPOCHS_MAX / 2
    }

    /// Removes epochs that ended before `first_lsn` and before the first segment. The last epoch
    /// before that segment stays, because the log starts in it.
    pub(crate) fn trim(&mut self, first_lsn: Lsn, first_segment: u64) {
        while let (Some(first), Some(next)) = (self.started.front(), self.started.get(1))
            && first.segment.max(next.segment) < first_segment
            && next.lsn <= first_lsn
        {
            self.started.pop_front();
        }
    }

    /// The newest epoch, even if its start is unknown.
    pub(crate) fn last(&self) -> Epoch {
        self.started.back().map_or(self.unknown, |last| last.epoch)
    }

    /// All known epochs, oldest first.
    pub(crate) fn list(&self) -> Vec<EpochEntry> {
        self.started.iter().copied().collect()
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

    /// O2.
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
            history.lose(Epoch::new(lost));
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
