//! Decides which numbered appends a leader accepts.
//!
//! [`Numbering`] contains the table of all durable records, and the appends that have LSNs but are
//! not durable yet. The log may still refuse those, for example if the disk is full, and assign
//! their LSNs to other records. So an append that overlaps them is neither new nor a duplicate
//! until their outcome is known.
//!
//! The caller checks, appends and admits under one lock. It must settle all refused appends before
//! another numbered one gets LSNs; `OrderedAppender` of the engine does that. Then the log contains
//! every sequence of a producer exactly once, from the first one on.
//!
//! - D1. The LSNs of admitted appends increase. Asserted in `admit`.
//! - D2. Durable appends are applied in the order of their LSNs. Asserted in the table.
//! - D3. The log contains no record of a producer twice, and none is missing between others,
//!   whatever is refused and repeated. Test: `each_record_once`.
//! - D4. A duplicate is reported only with the LSNs of durable records. Test: `each_record_once`.

use std::collections::{HashMap, VecDeque};

use super::table::{ProducerTable, Run, Verdict};

/// The number of an admitted append, for [`Numbering::settle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admitted(u64);

/// The appends of all producers, as their leader knows them.
#[derive(Debug)]
pub(crate) struct Numbering {
    table: ProducerTable,
    /// In the order of their LSNs.
    pending: VecDeque<Pending>,
    /// The number of the first pending append.
    first_number: u64,
    /// The producers with pending appends.
    ahead: HashMap<u128, Ahead>,
}

#[derive(Debug)]
struct Pending {
    run: Run,
    /// Whether the append became durable. `None` while that is unknown.
    is_durable: Option<bool>,
}

#[derive(Clone, Copy, Debug)]
struct Ahead {
    /// The next sequence if all pending appends become durable. If one was refused, no other is
    /// admitted before all are settled.
    next_sequence: u64,
    appends: u64,
}

impl Numbering {
    /// Starts with the table of the whole log.
    pub(crate) fn new(table: ProducerTable) -> Numbering {
        let pending = VecDeque::new();
        let ahead = HashMap::new();
        Numbering { table, pending, first_number: 0, ahead }
    }

    /// The table of all durable records.
    pub(crate) fn table(&self) -> &ProducerTable {
        &self.table
    }

    /// Whether no append is pending.
    pub(crate) fn is_settled(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether no append of this producer is pending.
    pub(crate) fn is_settled_for(&self, producer_id: u128) -> bool {
        !self.ahead.contains_key(&producer_id)
    }

    /// Checks an append of `count` records, at least 1. `None` if the result depends on pending
    /// appends.
    pub(crate) fn check(
        &self,
        producer_id: u128,
        first_sequence: u64,
        count: u64,
    ) -> Option<Verdict> {
        let Some(ahead) = self.ahead.get(&producer_id) else {
            return Some(self.table.check(producer_id, first_sequence, count));
        };
        if first_sequence == ahead.next_sequence {
            return Some(Verdict::New);
        }
        match self.table.check(producer_id, first_sequence, count) {
            known @ (Verdict::Duplicate(_) | Verdict::Scattered | Verdict::Forgotten) => {
                Some(known)
            }
            // Pending appends may still be refused.
            _ => None,
        }
    }

    /// Adds an append that was new and got LSNs.
    pub(crate) fn admit(&mut self, run: Run) -> Admitted {
        let last = self.pending.back().map_or(self.table.end_lsn(), |last| last.run.lsns.end);
        assert!(last <= run.lsns.start && run.lsns.start < run.lsns.end, "D1: {run:?}");
        let count = run.lsns.end.since(run.lsns.start);
        let ahead = self.ahead.entry(run.producer_id);
        let ahead = ahead.or_insert(Ahead { next_sequence: run.first_sequence, appends: 0 });
        assert_eq!(ahead.next_sequence, run.first_sequence, "only new records are admitted");
        ahead.next_sequence = run.first_sequence.saturating_add(count);
        ahead.appends += 1;
        let number = self.first_number + self.pending.len() as u64;
        self.pending.push_back(Pending { run, is_durable: None });
        Admitted(number)
    }

    /// Reports whether an append became durable or was refused.
    pub(crate) fn settle(&mut self, Admitted(number): Admitted, is_durable: bool) {
        let at = number.checked_sub(self.first_number).and_then(|at| usize::try_from(at).ok());
        let pending = at.and_then(|at| self.pending.get_mut(at)).expect("it settles once");
        assert_eq!(pending.is_durable, None, "it settles once");
        pending.is_durable = Some(is_durable);
        while let Some(is_durable) = self.pending.front().and_then(|first| first.is_durable) {
            let Pending { run, .. } = self.pending.pop_front().expect("looked at above");
            self.first_number += 1;
            self.remove_pending(&run);
            if is_durable {
                self.table.apply(run);
            }
        }
    }

    fn remove_pending(&mut self, run: &Run) {
        let ahead = self.ahead.get_mut(&run.producer_id).expect("it was admitted");
        ahead.appends -= 1;
        if ahead.appends == 0 {
            self.ahead.remove(&run.producer_id);
        }
    }
}

#[cfg(test)]
mod tests;
