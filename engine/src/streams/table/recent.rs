//! Remembers which streams have changed last, so that a reader of many streams need not describe
//! all of them again.
//!
//! Bounds: [`CHANGES_MAX`] ids, and none while no reader holds a `ChangeMark`.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::Lsn;

const CHANGES_MAX: usize = 16_384;

/// A position in the sequence of changes of one table. A reader keeps it, to ask later which
/// streams have changed since.
#[derive(Clone, Debug)]
pub struct ChangeMark {
    table: Arc<()>,
    count: u64,
    /// The log's retention removes records without changing the table.
    first_lsn: Lsn,
}

/// The newest changes of a table. A rollback is a change too.
#[derive(Debug, Default)]
pub(in crate::streams) struct RecentChanges {
    /// Identifies the table. Each of its marks has a clone.
    table: Arc<()>,
    count: u64,
    ids: VecDeque<Lsn>,
}

impl RecentChanges {
    pub(super) fn add(&mut self, id: Lsn) {
        self.count += 1;
        if Arc::strong_count(&self.table) == 1 {
            self.ids = VecDeque::new();
            return;
        }
        if self.ids.len() == CHANGES_MAX {
            self.ids.pop_front();
        }
        self.ids.push_back(id);
    }

    /// The present moment, in a log that begins at `first_lsn`.
    pub(in crate::streams) fn mark(&self, first_lsn: Lsn) -> ChangeMark {
        ChangeMark { table: Arc::clone(&self.table), count: self.count, first_lsn }
    }

    /// The ids of the streams that have changed since `mark`, with repeats. `None` if unknown.
    pub(in crate::streams) fn since(&self, mark: &ChangeMark, first_lsn: Lsn) -> Option<Vec<Lsn>> {
        if !Arc::ptr_eq(&mark.table, &self.table) || mark.first_lsn != first_lsn {
            return None;
        }
        let count = usize::try_from(self.count - mark.count).ok()?;
        let start = self.ids.len().checked_sub(count)?;
        Some(self.ids.range(start..).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_known_completely_or_not_at_all() {
        let mut changes = RecentChanges::default();
        changes.add(Lsn::new(5));
        assert!(changes.ids.is_empty(), "no reader holds a mark");
        let mark = changes.mark(Lsn::FIRST);
        assert_eq!(changes.since(&mark, Lsn::FIRST), Some(Vec::new()));
        changes.add(Lsn::new(7));
        assert_eq!(changes.since(&mark, Lsn::FIRST), Some(vec![Lsn::new(7)]));

        assert_eq!(changes.since(&mark, Lsn::new(9)), None, "retention has dropped records");
        assert_eq!(RecentChanges::default().since(&mark, Lsn::FIRST), None, "another table");
        for _ in 0..CHANGES_MAX {
            changes.add(Lsn::new(8));
        }
        assert_eq!(changes.since(&mark, Lsn::FIRST), None);
    }
}
