//! Leader-side deduplication of idempotent appends, including those that are still in flight.
//!
//! An append in flight has LSNs, but is not durable yet. The log may still refuse it, for example
//! if the disk is full, and assign its LSNs to other records. So an append that overlaps it is
//! neither new nor a duplicate until it is settled: known to be durable or refused.
//!
//! The caller must call [`Deduplicator::check`], append to the log, and call
//! [`Deduplicator::admit`] as one atomic step. After a refusal, it must settle all appends in
//! flight before the next append gets LSNs. These two rules keep each producer's sequence free of
//! gaps and duplicates.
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

/// Identifies an admitted append in [`Deduplicator::settle`]. Appends are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admitted(u64);

/// Decides whether an idempotent append is new or a retry, from the producer table and the appends
/// in flight.
#[derive(Debug)]
pub struct Deduplicator {
    table: ProducerTable,
    /// The appends in flight, in the order of their LSNs.
    in_flight: VecDeque<InFlightAppend>,
    /// The number of appends that were removed from `in_flight`. This is also the [`Admitted`]
    /// number of the append at the front of `in_flight`.
    settled_count: u64,
    /// A summary of `in_flight` for each producer that has appends in it, by producer id.
    in_flight_by_producer: HashMap<u128, ProducerInFlight>,
}

#[derive(Debug)]
struct InFlightAppend {
    run: Run,
    /// Whether the append became durable; `None` while that is unknown. Results may arrive in any
    /// order, and are applied in the order of the log.
    is_durable: Option<bool>,
}

/// The appends in flight of one producer.
#[derive(Clone, Copy, Debug)]
struct ProducerInFlight {
    /// The next sequence number if all of these appends become durable.
    next_sequence: u64,
    appends: u64,
}

impl Deduplicator {
    /// `table` must cover the entire log.
    pub fn new(table: ProducerTable) -> Deduplicator {
        Deduplicator {
            table,
            in_flight: VecDeque::new(),
            settled_count: 0,
            in_flight_by_producer: HashMap::new(),
        }
    }

    /// The table of all settled appends that became durable.
    pub fn table(&self) -> &ProducerTable {
        &self.table
    }

    /// Whether no append is in flight.
    pub fn is_settled(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether no append of this producer is in flight.
    pub fn is_settled_for(&self, producer_id: u128) -> bool {
        !self.in_flight_by_producer.contains_key(&producer_id)
    }

    /// Checks an append of `count` records, at least 1. `None` if the result depends on appends in
    /// flight.
    pub fn check(&self, producer_id: u128, first_sequence: u64, count: u64) -> Option<Verdict> {
        let Some(in_flight) = self.in_flight_by_producer.get(&producer_id) else {
            return Some(self.table.check(producer_id, first_sequence, count));
        };
        if first_sequence == in_flight.next_sequence {
            return Some(Verdict::New);
        }
        match self.table.check(producer_id, first_sequence, count) {
            // The append repeats durable records: at consecutive LSNs (`Duplicate`), at
            // non-consecutive LSNs (`Scattered`), or at LSNs that the table no longer stores
            // (`Forgotten`). The appends in flight cannot change these verdicts.
            verdict @ (Verdict::Duplicate(_) | Verdict::Scattered | Verdict::Forgotten) => {
                Some(verdict)
            }
            // `New`, `Partial`, `Gap` and `Unknown` may change once the appends in flight settle.
            _ => None,
        }
    }

    /// Starts to track an append that `check` reported as new, and that the log has assigned LSNs.
    pub fn admit(&mut self, run: Run) -> Admitted {
        let end_lsn = self.in_flight.back().map_or(self.table.end_lsn(), |last| last.run.lsns.end);
        assert!(end_lsn <= run.lsns.start && run.lsns.start < run.lsns.end, "NUMBERING-1: {run:?}");

        let in_flight = self
            .in_flight_by_producer
            .entry(run.producer_id)
            .or_insert(ProducerInFlight { next_sequence: run.first_sequence, appends: 0 });
        assert_eq!(in_flight.next_sequence, run.first_sequence, "only new records are admitted");
        let count = run.lsns.end.since(run.lsns.start);
        in_flight.next_sequence = run.first_sequence.saturating_add(count);
        in_flight.appends += 1;

        let admitted = Admitted(self.settled_count + self.in_flight.len() as u64);
        self.in_flight.push_back(InFlightAppend { run, is_durable: None });
        admitted
    }

    /// Reports whether an append became durable or was refused. Call it once for each append.
    pub fn settle(&mut self, admitted: Admitted, is_durable: bool) {
        let index = admitted.0.checked_sub(self.settled_count).expect("an append is settled once");
        let append =
            &mut self.in_flight[usize::try_from(index).expect("a queue index fits in usize")];
        assert_eq!(append.is_durable, None, "an append is settled once");
        append.is_durable = Some(is_durable);

        while let Some(is_durable) = self.in_flight.front().and_then(|first| first.is_durable) {
            let InFlightAppend { run, .. } = self.in_flight.pop_front().expect("front() was Some");
            self.settled_count += 1;
            self.decrement_in_flight(run.producer_id);
            if is_durable {
                self.table.apply(run);
            }
        }
    }

    fn decrement_in_flight(&mut self, producer_id: u128) {
        let in_flight =
            self.in_flight_by_producer.get_mut(&producer_id).expect("the append was admitted");
        in_flight.appends -= 1;
        if in_flight.appends == 0 {
            self.in_flight_by_producer.remove(&producer_id);
        }
    }
}

#[cfg(test)]
mod tests;
