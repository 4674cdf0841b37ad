//! Tests a leader whose producers repeat appends, and whose disk is sometimes full.

use cairnlog_engine::{Lsn, LsnRange};

use super::*;
use crate::producers::table::Limits;
use crate::random::Random;

/// A log like that of the engine: if an append is refused, all pending ones after it are too, and
/// no new one is accepted until all of them are settled.
struct Log {
    numbering: Deduplicator,
    durable: Vec<Run>,
    pending: VecDeque<(Admitted, Run)>,
    /// This many pending appends are durable, because a later one is.
    known_durable: usize,
    /// Index of the first refused append.
    refused: Option<usize>,
    end: u64,
}

impl Log {
    fn new() -> Log {
        let table = ProducerTable::new(Limits::default(), Lsn::FIRST);
        let durable = Vec::new();
        let pending = VecDeque::new();
        let numbering = Deduplicator::new(table);
        Log { numbering, durable, pending, known_durable: 0, refused: None, end: 1 }
    }

    /// Sends a new or repeated append.
    fn send(&mut self, producer_id: u128, first_sequence: u64, count: u64) -> Option<Verdict> {
        let verdict = self.numbering.check(producer_id, first_sequence, count);
        if self.numbering.is_settled() {
            assert_ne!(verdict, None, "all appends are settled");
            self.refused = None;
        }
        if verdict == Some(Verdict::New) && self.refused.is_none() {
            let lsns = Lsn::new(self.end)..Lsn::new(self.end + count);
            self.end += count;
            let run = Run { producer_id, first_sequence, lsns };
            self.pending.push_back((self.numbering.admit(run.clone()), run));
        }
        verdict
    }

    /// Refuses the last pending appends. Other records may get their LSNs.
    fn refuse(&mut self, appends: usize, others: u64) {
        let first = self.pending.len().saturating_sub(appends).max(self.known_durable);
        if let Some((_, run)) = self.pending.get(first)
            && self.refused.is_none()
        {
            self.refused = Some(first);
            self.end = run.lsns.start.get() + others;
        }
    }

    /// Settles one append, mostly the first.
    fn settle(&mut self, random: &mut Random) {
        let Some(last) = self.pending.len().checked_sub(1) else { return };
        let at = if random.per_mille(800) { 0 } else { random.below(last as u64 + 1) };
        let at = usize::try_from(at).expect("small");
        let (admitted, run) = self.pending.remove(at).expect("it is there");
        let is_durable = self.refused.is_none_or(|refused| at < refused);
        if let Some(refused) = &mut self.refused
            && at < *refused
        {
            *refused -= 1;
        }
        if at < self.known_durable {
            self.known_durable -= 1;
        } else if is_durable {
            self.known_durable = at;
        }
        self.numbering.settle(admitted, is_durable);
        if is_durable {
            self.durable.push(run);
        }
    }

    fn place(&self, producer_id: u128, sequence: u64) -> Option<Lsn> {
        let runs = self.durable.iter().filter(|run| run.producer_id == producer_id);
        let place = |run: &Run| {
            let into = sequence.checked_sub(run.first_sequence)?;
            let lsn = run.lsns.start.plus(into);
            (lsn < run.lsns.end).then_some(lsn)
        };
        let places: Vec<Lsn> = runs.filter_map(place).collect();
        assert!(places.len() <= 1, "NUMBERING-2: {sequence} of {producer_id} is at {places:?}");
        places.first().copied()
    }
}

#[test]
fn each_record_once() {
    let mut duplicates = 0;
    let mut refusals = 0;
    for seed in 0..400 {
        let mut random = Random::new(seed);
        let mut log = Log::new();
        for _ in 0..300 {
            let producer_id = u128::from(random.below(3));
            match random.below(10) {
                0..=4 => {
                    let durable =
                        log.numbering.table().last(producer_id).map_or(0, |(next, _)| next);
                    let first = (durable + random.below(6)).saturating_sub(random.below(6));
                    let count = 1 + random.below(3);
                    if let Some(Verdict::Duplicate(lsns)) = log.send(producer_id, first, count) {
                        duplicates += 1;
                        let places = (first..first + count).map(|s| log.place(producer_id, s));
                        let lsns = lsns.start.get()..lsns.end.get();
                        assert!(
                            places.eq(lsns.map(|lsn| Some(Lsn::new(lsn)))),
                            "NUMBERING-3, seed {seed}"
                        );
                    }
                }
                5..=8 => log.settle(&mut random),
                _ if random.per_mille(300) => {
                    refusals += 1;
                    log.refuse(usize::try_from(random.below(4)).expect("small"), random.below(3));
                }
                _ => {}
            }
        }
        while !log.pending.is_empty() {
            log.settle(&mut random);
        }
        assert!(log.numbering.is_settled());
        for producer_id in 0..3 {
            assert!(log.numbering.is_settled_for(producer_id));
            let next = log.numbering.table().last(producer_id).map_or(0, |(next, _)| next);
            for sequence in 0..next {
                assert!(
                    log.place(producer_id, sequence).is_some(),
                    "NUMBERING-2: {sequence} is missing"
                );
            }
            assert_eq!(log.place(producer_id, next), None);
        }
    }
    assert!(duplicates > 1000 && refusals > 1000, "{duplicates} {refusals}");
}

fn lsns(start: u64, end: u64) -> LsnRange {
    Lsn::new(start)..Lsn::new(end)
}

#[test]
fn pending_appends_are_no_duplicates() {
    let mut numbering = Log::new().numbering;
    assert_eq!(numbering.check(1, 0, 2), Some(Verdict::New));
    let run = Run { producer_id: 1, first_sequence: 0, lsns: lsns(1, 3) };
    let first = numbering.admit(run.clone());
    assert_eq!(numbering.check(1, 0, 2), None, "it may still be refused");
    assert_eq!(numbering.check(1, 2, 1), Some(Verdict::New), "it follows the pending append");
    assert_eq!(numbering.check(1, 3, 1), None, "records before it may still arrive");
    assert_eq!(numbering.check(2, 3, 1), Some(Verdict::Gap(0)));
    let run_2 = Run { producer_id: 1, first_sequence: 2, lsns: lsns(3, 4) };
    let second = numbering.admit(run_2);
    // It is refused, and other records get its LSNs.
    numbering.settle(second, false);
    assert_eq!(numbering.check(1, 0, 2), None);
    numbering.settle(first, false);
    assert_eq!(numbering.check(1, 0, 2), Some(Verdict::New));
    assert_eq!(numbering.check(1, 2, 1), Some(Verdict::Gap(0)));
    let again = numbering.admit(Run { lsns: lsns(2, 4), ..run });
    numbering.settle(again, true);
    assert_eq!(numbering.check(1, 0, 2), Some(Verdict::Duplicate(lsns(2, 4))));
    assert_eq!(numbering.check(1, 3, 1), Some(Verdict::Gap(2)));
}
