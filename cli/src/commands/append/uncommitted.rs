//! Keeps the list of the batches that servers have acknowledged, but may still lose. No I/O.
//!
//! Invariants
//!  UNCOMMITTED-1. A line counts as committed only after all earlier lines.
//!                 Test: `lines_are_committed_in_order`.
//!
//! Bounds: about [`BATCHES_MAX`] batches. Older ones are merged, which makes a loss less exact.
//!
//! Units: lines are counted from 0, and from 1 in messages.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

use cairnlog_engine::answers::Epoch;

/// About 10 MiB of memory.
const BATCHES_MAX: usize = if cfg!(test) { 4 } else { 1 << 16 };

/// Acknowledged lines. `A` identifies their append.
#[derive(Clone, Debug)]
pub(super) struct Batch<A> {
    /// Includes the lines that were skipped.
    lines: Range<u64>,
    records: u64,
    /// Whether the batch stands for several appends, of which `appended` is the last.
    is_merged: bool,
    epoch: Epoch,
    pub(super) appended: A,
}

#[derive(Clone, Debug)]
pub(super) struct Uncommitted<A> {
    batches: VecDeque<Batch<A>>,
    /// The line after the last batch.
    next_line: u64,
}

/// Some of the uncommitted lines.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) lines: Range<u64>,
    pub(super) records: u64,
    /// Whether the user can resume at `lines.start`: the selection has all acknowledged lines from
    /// there on, and no merged batch, of which a part may be stored.
    pub(super) is_exact: bool,
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lines.end - self.lines.start {
            1 => write!(f, "line {}", self.lines.end),
            _ => write!(f, "lines {} to {}", self.lines.start + 1, self.lines.end),
        }
    }
}

impl<A> Uncommitted<A> {
    pub(super) fn new() -> Uncommitted<A> {
        Uncommitted { batches: VecDeque::new(), next_line: 0 }
    }

    pub(super) fn batches(&self) -> &VecDeque<Batch<A>> {
        &self.batches
    }

    /// The lines before this one are committed, or were skipped.
    pub(super) fn first_line(&self) -> u64 {
        self.batches.front().map_or(self.next_line, |batch| batch.lines.start)
    }

    /// Adds the lines up to `next_line`, which a leader has acknowledged in `epoch`.
    pub(super) fn add(&mut self, next_line: u64, records: u64, epoch: Epoch, appended: A) {
        let lines = self.next_line..next_line;
        self.next_line = next_line;
        self.batches.push_back(Batch { lines, records, is_merged: false, epoch, appended });
        if self.batches.len() > BATCHES_MAX {
            self.merge_oldest();
        }
    }

    /// Adds the lines up to `next_line`, which an earlier run has sent. Call it first.
    pub(super) fn add_earlier_run(&mut self, next_line: u64, appended: A) {
        self.next_line = next_line;
        let lines = 0..next_line;
        let epoch = Epoch::NONE;
        self.batches.push_back(Batch { lines, records: 0, is_merged: true, epoch, appended });
    }

    /// Advances past the lines up to `next_line`, which need no commit of their own.
    pub(super) fn skip_to(&mut self, next_line: u64) {
        self.next_line = next_line;
        if let Some(last) = self.batches.back_mut() {
            last.lines.end = next_line;
        }
    }

    /// Merges two batches of one epoch. If the second one is committed, so is the first.
    fn merge_oldest(&mut self) {
        let mut indexes = 1..self.batches.len();
        let is_mergeable =
            |index: &usize| self.batches[index - 1].epoch == self.batches[*index].epoch;
        let Some(index) = indexes.find(is_mergeable) else { return };
        let Some(first) = self.batches.remove(index - 1) else { return };
        let second = &mut self.batches[index - 1];
        second.lines.start = first.lines.start;
        second.records += first.records;
        second.is_merged = true;
    }

    /// Removes the batches that are committed. `checked` is an earlier copy of `self`, and all its
    /// batches are committed except those at the indexes `lost`.
    pub(super) fn remove_committed(&mut self, checked: &Uncommitted<A>, lost: &[usize]) {
        let end = checked.select(lost).map_or(checked.next_line, |loss| loss.lines.start);
        while self.batches.front().is_some_and(|batch| batch.lines.end <= end) {
            self.batches.pop_front();
        }
    }

    /// The lines of the batches at these ascending indexes. `None` if there are none.
    pub(super) fn select(&self, indexes: &[usize]) -> Option<Selection> {
        let (&first, &last) = indexes.first().zip(indexes.last())?;
        let batches = indexes.iter().map(|&index| &self.batches[index]);
        Some(Selection {
            lines: self.batches[first].lines.start..self.batches[last].lines.end,
            records: batches.clone().map(|batch| batch.records).sum(),
            is_exact: first + indexes.len() == self.batches.len()
                && batches.clone().all(|batch| !batch.is_merged),
        })
    }

    pub(super) fn select_all(&self) -> Option<Selection> {
        self.select(&Vec::from_iter(0..self.batches.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Batches of two lines, one for each of these epochs.
    fn of_epochs(epochs: &[u64]) -> Uncommitted<()> {
        let mut uncommitted = Uncommitted::new();
        for (number, &epoch) in (1..).zip(epochs) {
            uncommitted.add(2 * number, 2, Epoch::new(epoch), ());
        }
        uncommitted
    }

    #[test]
    fn lines_are_committed_in_order() {
        let mut uncommitted = of_epochs(&[1, 1, 2]);
        let checked = uncommitted.clone();
        uncommitted.add(8, 2, Epoch::new(2), ());
        uncommitted.skip_to(9);
        uncommitted.remove_committed(&checked, &[1]);
        assert_eq!(uncommitted.first_line(), 2);
        uncommitted.remove_committed(&checked, &[]);
        assert_eq!(uncommitted.first_line(), 6, "the last batch was not checked");
        uncommitted.remove_committed(&uncommitted.clone(), &[]);
        assert_eq!(uncommitted.first_line(), 9);
    }

    #[test]
    fn a_loss_names_its_lines() {
        let uncommitted = of_epochs(&[1, 1, 2]);
        let last = uncommitted.select(&[1, 2]).unwrap();
        assert_eq!(last, Selection { lines: 2..6, records: 4, is_exact: true });
        assert_eq!(last.to_string(), "lines 3 to 6");
        assert!(!uncommitted.select(&[1]).unwrap().is_exact, "later lines are stored");
    }

    #[test]
    fn only_batches_of_one_epoch_are_merged() {
        let uncommitted = of_epochs(&[1, 2, 2, 2, 2, 2]);
        let lines: Vec<_> = uncommitted.batches.iter().map(|batch| batch.lines.clone()).collect();
        assert_eq!(lines, [0..2, 2..8, 8..10, 10..12]);
        let all = Selection { lines: 0..12, records: 12, is_exact: false };
        assert_eq!(uncommitted.select_all(), Some(all));
    }
}
