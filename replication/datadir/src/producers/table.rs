//! Records which producer appended which records, up to an LSN.
//!
//! [`ProducerTable`] detects retried appends. It is determined by the runs in a log alone: two
//! nodes that applied the same runs have equal tables. It does not know what is durable or
//! committed. The caller decides up to where it applies runs.
//!
//! A log that was written without such a table may have gaps or repetitions in the sequence numbers
//! of a producer. Then the table forgets everything before the newest run of that producer.
//!
//! Invariants
//!  PRODUCERS-1. Runs are applied once each, in the order of their LSNs. Asserted in `apply`.
//!  PRODUCERS-2. For remembered records, a check gives the same result as a search through the
//!      whole log. Test: `it_equals_a_search_of_the_log`.
//!  PRODUCERS-3. A producer with at most `APPENDS_IN_FLIGHT_MAX` appends in flight can retry any of
//!      them and is recognized, because each append adds at most one stretch. Test:
//!      `a_full_window_is_remembered`.
//!  PRODUCERS-4. A producer is forgotten only if there are too many producers, not if others have
//!      too many stretches. So a producer with a single append can retry it after a change of
//!      leader. Test: `a_producer_with_one_append_is_remembered`.
//!
//! Bounds: [`Limits`]. The least recently used producers are forgotten first.

use std::collections::{BTreeMap, HashMap};

use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::message::APPENDS_IN_FLIGHT_MAX;

use super::forgotten::Forgotten;
use super::history::{History, Stretch, Truncated, Verdict};

/// The maximum size of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The number of producers.
    pub producers: usize,
    /// The maximum number of stretches of one producer. A stretch is a series of its records with
    /// consecutive LSNs.
    pub stretches_each: usize,
    /// The maximum number of stretches of all producers together, 16 bytes each.
    pub stretches: usize,
}

impl Default for Limits {
    /// 16,384 producers in about 20 MiB. Every short-lived program that appends counts as one
    /// producer.
    fn default() -> Limits {
        Limits { producers: 1 << 14, stretches_each: APPENDS_IN_FLIGHT_MAX, stretches: 1 << 20 }
    }
}

/// Records of one producer with consecutive sequence numbers and LSNs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The id of the producer.
    pub producer_id: u128,
    /// The sequence number of the first record.
    pub first_sequence: u64,
    /// The LSNs; not empty.
    pub lsns: LsnRange,
}

/// The newest records of all producers, up to an LSN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerTable {
    limits: Limits,
    end_lsn: Lsn,
    producers: HashMap<u128, History>,
    /// All producer ids in least-recently-used order, keyed by the LSN after their last record.
    by_age: BTreeMap<Lsn, u128>,
    /// The producers with more than one stretch, keyed like `by_age`.
    with_several_stretches: BTreeMap<Lsn, u128>,
    /// The number of stretches of all producers.
    stretches: usize,
    forgotten: Forgotten,
}

impl ProducerTable {
    /// The table of an empty log that starts at an LSN. Producers of trimmed records are unknown.
    #[must_use]
    pub fn new(limits: Limits, first_lsn: Lsn) -> ProducerTable {
        assert!(limits.producers > 0 && limits.stretches >= limits.stretches_each);
        assert!(limits.stretches_each > 0, "every producer needs a stretch");
        ProducerTable {
            limits,
            end_lsn: first_lsn,
            producers: HashMap::new(),
            by_age: BTreeMap::new(),
            with_several_stretches: BTreeMap::new(),
            stretches: 0,
            forgotten: Forgotten::default(),
        }
    }

    /// An empty table, to be filled with [`ProducerTable::restore`].
    pub(super) fn with_forgotten(limits: Limits, forgotten: Forgotten) -> ProducerTable {
        ProducerTable { forgotten, ..ProducerTable::new(limits, Lsn::FIRST) }
    }

    /// All runs below this LSN were applied.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        self.end_lsn
    }

    /// The number of producers in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Whether the table has no producers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    pub(super) fn contains(&self, producer_id: u128) -> bool {
        self.producers.contains_key(&producer_id)
    }

    /// Whether the log may contain records of a producer that the table has forgotten.
    pub fn may_have_forgotten(&self, producer_id: u128) -> bool {
        !self.contains(producer_id) && self.forgotten.may_contain(producer_id)
    }

    /// The sequence number after a producer's last record, and the LSN of that record.
    #[must_use]
    pub fn last(&self, producer_id: u128) -> Option<(u64, LsnRange)> {
        let history = self.producers.get(&producer_id)?;
        let last_lsn = Lsn::new(history.end_lsn.get() - 1);
        Some((history.next_sequence, last_lsn..history.end_lsn))
    }

    /// Checks an append of `count` records from this sequence number on.
    #[must_use]
    pub fn check(&self, producer_id: u128, first_sequence: u64, count: u64) -> Verdict {
        match self.producers.get(&producer_id) {
            Some(history) => history.check(first_sequence, count),
            None if first_sequence == 0 => Verdict::New,
            // The producer has never appended, so it must start at sequence number 0.
            None if !self.forgotten.may_contain(producer_id) => Verdict::Gap(0),
            None => Verdict::Unknown,
        }
    }

    /// Declares that there are no further runs below this LSN.
    pub fn advance(&mut self, end_lsn: Lsn) {
        self.end_lsn = self.end_lsn.max(end_lsn);
    }

    /// Applies the next run of the log.
    pub fn apply(&mut self, run: Run) {
        let Run { producer_id, first_sequence, lsns } = run;
        assert!(self.end_lsn <= lsns.start && lsns.start < lsns.end, "PRODUCERS-1: {lsns:?}");
        self.end_lsn = lsns.end;
        let count = lsns.end.since(lsns.start);
        // No record can follow the last possible sequence number. Servers refuse such appends.
        let Some(next_sequence) = first_sequence.checked_add(count) else { return };

        let history = self.producers.entry(producer_id).or_default();
        if !history.stretches.is_empty() {
            self.by_age.remove(&history.end_lsn);
            self.with_several_stretches.remove(&history.end_lsn);
        }

        if history.next_sequence != first_sequence {
            // A gap or a repetition: the earlier sequence numbers no longer identify records, so
            // drop them.
            self.stretches -= history.stretches.len();
            history.stretches.clear();
        }
        if history.stretches.is_empty() || history.end_lsn != lsns.start {
            history.stretches.push_back(Stretch { first_sequence, lsn: lsns.start });
            self.stretches += 1;
        }
        if history.stretches.len() > self.limits.stretches_each {
            history.stretches.pop_front();
            self.stretches -= 1;
        }
        history.next_sequence = next_sequence;
        history.end_lsn = lsns.end;

        self.by_age.insert(lsns.end, producer_id);
        if history.stretches.len() > 1 {
            self.with_several_stretches.insert(lsns.end, producer_id);
        }
        self.enforce_limits();
    }

    /// The table as it would be after truncating the log at `end_lsn`. A producer whose remaining
    /// records are no longer remembered counts as forgotten.
    pub(crate) fn cut_back(&self, end_lsn: Lsn) -> ProducerTable {
        let mut table = ProducerTable::with_forgotten(self.limits, self.forgotten.clone());
        let mut kept = Vec::new();
        for (producer_id, history) in self.histories() {
            match history.truncated(end_lsn) {
                Truncated::Kept(history) => kept.push((producer_id, history)),
                Truncated::Nothing => {}
                Truncated::Forgotten => table.forgotten.insert(producer_id),
            }
        }
        kept.sort_unstable_by_key(|(_, history)| history.end_lsn);
        for (producer_id, history) in kept {
            table.restore(producer_id, history);
        }
        table.advance(end_lsn);
        table
    }

    /// All producers, least recently used first.
    pub(super) fn histories(&self) -> impl Iterator<Item = (u128, &History)> {
        self.by_age.values().map(|id| (*id, &self.producers[id]))
    }

    pub(super) fn forgotten(&self) -> &Forgotten {
        &self.forgotten
    }

    /// Adds a producer whose history is valid, and ends later than those of all others.
    pub(super) fn restore(&mut self, producer_id: u128, history: History) {
        self.stretches += history.stretches.len();
        self.end_lsn = history.end_lsn;
        self.by_age.insert(history.end_lsn, producer_id);
        if history.stretches.len() > 1 {
            self.with_several_stretches.insert(history.end_lsn, producer_id);
        }
        let replaced = self.producers.insert(producer_id, history);
        assert!(replaced.is_none(), "a producer has one entry");
        self.enforce_limits();
    }

    /// Forgets the least recently used producers while there are too many. While there are too many
    /// stretches, drops the older half of the stretches of the least recently used producer that
    /// has more than one.
    fn enforce_limits(&mut self) {
        while self.producers.len() > self.limits.producers {
            let (end_lsn, oldest_id) =
                self.by_age.pop_first().expect("every producer is listed by its age");
            self.with_several_stretches.remove(&end_lsn);
            let oldest =
                self.producers.remove(&oldest_id).expect("listed producers are in the table");
            self.stretches -= oldest.stretches.len();
            self.forgotten.insert(oldest_id);
        }
        while self.stretches > self.limits.stretches {
            let Some(oldest) = self.with_several_stretches.first_entry() else { break };
            let history =
                self.producers.get_mut(oldest.get()).expect("listed producers are in the table");
            let half = history.stretches.len() / 2;
            history.stretches.drain(..half);
            self.stretches -= half;
            if history.stretches.len() == 1 {
                oldest.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests;
