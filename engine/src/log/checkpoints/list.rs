//! The checkpoints that a log has, and which of them it needs. No I/O, clock or lock.

use crate::Lsn;

/// The LSNs of the application's checkpoints. The maintenance lock guards them, but only
/// `Checkpoints` can read or change them.
#[derive(Debug)]
pub(in crate::log) struct CheckpointList {
    /// Newest first.
    pub(super) lsns: Vec<Lsn>,
    /// Those that were found damaged, and cannot be restored.
    pub(super) damaged: Vec<Lsn>,
}

impl CheckpointList {
    /// `lsns` has the newest one first.
    pub(in crate::log) fn new(lsns: Vec<Lsn>) -> CheckpointList {
        CheckpointList { lsns, damaged: Vec::new() }
    }

    /// Takes over what was known about damage before a truncation.
    pub(in crate::log) fn inherit(&mut self, earlier: &CheckpointList) {
        self.damaged.clone_from(&earlier.damaged);
    }

    /// The checkpoints that are not known to be damaged, newest first.
    pub(super) fn intact(&self) -> impl Iterator<Item = Lsn> {
        self.lsns.iter().copied().filter(|lsn| !self.damaged.contains(lsn))
    }

    /// Adds an intact checkpoint, in place of any other at its LSN.
    pub(super) fn insert(&mut self, lsn: Lsn) {
        self.remove(lsn);
        let index = self.lsns.partition_point(|known| *known > lsn);
        self.lsns.insert(index, lsn);
    }

    pub(super) fn remove(&mut self, lsn: Lsn) {
        self.lsns.retain(|known| *known != lsn);
        self.damaged.retain(|known| *known != lsn);
    }

    pub(super) fn remove_before(&mut self, lsn: Lsn) {
        self.lsns.retain(|known| *known >= lsn);
        self.damaged.retain(|known| *known >= lsn);
    }

    /// The checkpoints to keep so that the log can be rolled back as far as `undo_lsn`: the newest
    /// one at or before that LSN, and the one after that (CHECKPOINTS-5).
    pub(super) fn for_undo(&self, undo_lsn: Lsn) -> Vec<Lsn> {
        let newer_count = self.lsns.partition_point(|lsn| *lsn > undo_lsn);
        let start = newer_count.saturating_sub(1);
        let end = (newer_count + 1).min(self.lsns.len());
        self.lsns[start..end].to_vec()
    }

    /// The first LSN that is needed to restore from the `kept_count` newest checkpoints, or from
    /// the newest one at or before `active_lsn`, the start of a replica's active segment
    /// (CHECKPOINTS-4). `Lsn::MAX` if there are no checkpoints.
    pub(super) fn first_needed_lsn(&self, kept_count: usize, active_lsn: Option<Lsn>) -> Lsn {
        let newest = self.intact().take(kept_count);
        let before_active_segment =
            active_lsn.and_then(|active_lsn| self.intact().find(|lsn| *lsn <= active_lsn));
        match newest.chain(before_active_segment).min() {
            Some(oldest_lsn) => oldest_lsn,
            None if self.lsns.is_empty() => Lsn::MAX,
            // All checkpoints are damaged, so the state is rebuilt from the first record.
            None => Lsn::NONE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lsns(numbers: &[u64]) -> Vec<Lsn> {
        numbers.iter().copied().map(Lsn::new).collect()
    }

    #[test]
    fn the_oldest_kept_checkpoint_decides_what_is_needed() {
        for (all, damaged, active_lsn, needed_lsn) in [
            (lsns(&[]), lsns(&[]), None, Lsn::MAX),
            (lsns(&[30, 20, 10]), lsns(&[]), None, Lsn::new(20)),
            (lsns(&[30, 20, 10]), lsns(&[30]), None, Lsn::new(10)),
            (lsns(&[30, 20, 10]), lsns(&[]), Some(Lsn::new(15)), Lsn::new(10)),
            (lsns(&[30]), lsns(&[30]), None, Lsn::NONE),
        ] {
            let list = CheckpointList { lsns: all, damaged };
            assert_eq!(list.first_needed_lsn(2, active_lsn), needed_lsn, "{list:?}");
        }
    }

    #[test]
    fn a_rollback_keeps_the_checkpoints_around_its_limit() {
        let list = CheckpointList::new(lsns(&[30, 20, 10]));
        for (undo_lsn, kept) in
            [(35, lsns(&[30])), (25, lsns(&[30, 20])), (10, lsns(&[20, 10])), (5, lsns(&[10]))]
        {
            assert_eq!(list.for_undo(Lsn::new(undo_lsn)), kept, "{undo_lsn}");
        }
    }
}
