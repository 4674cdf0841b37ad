//! The table of producers of a leader, with the idempotent appends that are in flight.
//!
//! An append in flight has LSNs, but is not durable yet. The log may still refuse it, for example
//! if the disk is full, and assign its LSNs to other records. So an append that overlaps it is
//! neither new nor a duplicate until it is *settled*: known to be durable or refused.
//!
//! The caller must call [`Numbering::check`], append to the log, and call [`Numbering::admit`] as
//! one atomic step. After a refusal, it must settle all appends in flight before another one gets
//! LSNs. Then the log contains every sequence number of a producer exactly once, from the first one
//! on.
//!
//! Terms
//! - *Table of producers*: the latest sequence numbers of each producer, by which retried appends
//!   are detected.
//! - *Run*: records of one producer whose sequence numbers and LSNs are both consecutive.
//!
//! Invariants
//!  NUMBERING-1. The LSNs of admitted appends increase. Asserted in `admit`.
//!  NUMBERING-2. The log contains no record of a producer twice, and none is missing between
//!      others, whatever is refused and retried. Test: `each_record_once`.
//!  NUMBERING-3. A duplicate is reported only with the LSNs of durable records. Test:
//!      `each_record_once`.

use std::collections::{HashMap, VecDeque};

use super::history::Verdict;
use super::table::{ProducerTable, Run};

/// Identifies an admitted append in [`Numbering::settle`]. Appends are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Admitted(u64);

/// The appends of all producers, as their leader knows them.
#[derive(Debug)]
pub(crate) struct Numbering {
    table: ProducerTable,
    /// The appends in flight, in the order of their LSNs.
    pending: VecDeque<Pending>,
    /// The number of appends that were removed from `pending`. This is also the [`Admitted`] number
    /// of the append at the front of `pending`.
    settled_count: u64,
    /// The producers with appends in flight.
    in_flight: HashMap<u128, InFlight>,
}

#[derive(Debug)]
struct Pending {
    run: Run,
    /// Whether the append became durable; `None` while that is unknown. Results may arrive in any
    /// order, and are applied in the order of the log.
    is_durable: Option<bool>,
}

/// The appends in flight of one producer.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    /// The next sequence number if all of them become durable.
    next_sequence: u64,
    appends: u64,
}

impl Numbering {
    /// Starts with the table of the whole log.
    pub(crate) fn new(table: ProducerTable) -> Numbering {
        Numbering { table, pending: VecDeque::new(), settled_count: 0, in_flight: HashMap::new() }
    }

    /// The table of all settled appends that became durable.
    pub(crate) fn table(&self) -> &ProducerTable {
        &self.table
    }

    /// Whether no append is in flight.
    pub(crate) fn is_settled(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether no append of this producer is in flight.
    pub(crate) fn is_settled_for(&self, producer_id: u128) -> bool {
        !self.in_flight.contains_key(&producer_id)
    }

    /// Checks an append of `count` records, at least 1. `None` if the result depends on appends in
    /// flight.
    pub(crate) fn check(
        &self,
        producer_id: u128,
        first_sequence: u64,
        count: u64,
    ) -> Option<Verdict> {
        let Some(in_flight) = self.in_flight.get(&producer_id) else {
            return Some(self.table.check(producer_id, first_sequence, count));
        };
        if first_sequence == in_flight.next_sequence {
            return Some(Verdict::New);
        }
        match self.table.check(producer_id, first_sequence, count) {
            // These verdicts concern durable records only, so the appends in flight cannot change
            // them.
            verdict @ (Verdict::Duplicate(_) | Verdict::Scattered | Verdict::Forgotten) => {
                Some(verdict)
            }
            _ => None,
        }
    }

    /// Adds an append that was new and got LSNs.
    pub(crate) fn admit(&mut self, run: Run) -> Admitted {
        let end_lsn = self.pending.back().map_or(self.table.end_lsn(), |last| last.run.lsns.end);
        assert!(end_lsn <= run.lsns.start && run.lsns.start < run.lsns.end, "NUMBERING-1: {run:?}");

        let first = InFlight { next_sequence: run.first_sequence, appends: 0 };
        let in_flight = self.in_flight.entry(run.producer_id).or_insert(first);
        assert_eq!(in_flight.next_sequence, run.first_sequence, "only new records are admitted");
        let count = run.lsns.end.since(run.lsns.start);
        in_flight.next_sequence = run.first_sequence.saturating_add(count);
        in_flight.appends += 1;

        let admitted = Admitted(self.settled_count + self.pending.len() as u64);
        self.pending.push_back(Pending { run, is_durable: None });
        admitted
    }

    /// Reports whether an append became durable or was refused. Call it once for each append.
    pub(crate) fn settle(&mut self, admitted: Admitted, is_durable: bool) {
        let index = admitted.0.checked_sub(self.settled_count).expect("an append is settled once");
        let pending = &mut self.pending[usize::try_from(index).expect("it is in the queue")];
        assert_eq!(pending.is_durable, None, "an append is settled once");
        pending.is_durable = Some(is_durable);

        while let Some(is_durable) = self.pending.front().and_then(|first| first.is_durable) {
            let Pending { run, .. } = self.pending.pop_front().expect("it has a first append");
            self.settled_count += 1;
            self.decrement_in_flight(run.producer_id);
            if is_durable {
                self.table.apply(run);
            }
        }
    }

    fn decrement_in_flight(&mut self, producer_id: u128) {
        let in_flight = self.in_flight.get_mut(&producer_id).expect("the append was admitted");
        in_flight.appends -= 1;
        if in_flight.appends == 0 {
            self.in_flight.remove(&producer_id);
        }
    }
}

#[cfg(test)]
mod tests;
