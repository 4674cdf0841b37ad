//! Which workers have which records: a state machine of the leader, without I/O, clock and
//! randomness.
//!
//! Each consumer has queues of streams that may have work, one for each folder that its workers
//! name. A queue only finds work sooner: the table of streams decides. Commits check positions, so
//! what is forgotten here costs time, and no result.
//!
//! Invariants
//!  C1. While a worker has records of a stream, no other one gets some.
//!      test `a_stream_has_one_worker`
//!  C2. No stream waits for ever: what is left of one goes to the end of the queue.
//!      test `every_stream_has_its_turn`
//!  C3. Records whose time ran out come back one by one: one of them cannot hold up the others for
//!      ever.
//!                                                                                       test
//!                                                                                       `a_bad_record_is_alone`
//!  C4. Only the holder of a claim renews or releases it.
//!                                               test `a_late_worker_cannot_touch_the_next_claim`
//!  C5. A leader that accepts the claims of another one continues as that one would.
//!                                                                  test `passed_claims_continue`
//!
//! Bounds: [`ENTRIES_MAX`]. Beyond it, the queues are made again when they are needed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use crate::wire::claims::PassedClaim;
use crate::wire::streams::{Claim, ClaimOptions};

/// Streams in all queues. Each takes about 60 bytes. An empty queue counts as [`QUEUE_ENTRIES`].
const ENTRIES_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };
const QUEUE_ENTRIES: usize = 16;
/// The table is looked through until a queue has this many streams, but in one claim only so many
/// times if there is work.
const FOUND_MIN: usize = 256;
const LOOKS_MAX: usize = 8;

/// See the module documentation.
#[derive(Debug, Default)]
pub(in crate::node) struct Claims {
    consumers: HashMap<String, Consumer>,
    /// The epoch and the number of claims in it make each holder unique.
    epoch: u64,
    given_count: u64,
}

#[derive(Debug, Default)]
struct Consumer {
    /// By the start of the names, and whether that is the whole name.
    queues: HashMap<(String, bool), Queue>,
    /// The last claim of each stream, until it is committed.
    given: HashMap<Arc<str>, Given>,
}

/// Streams that may have work, in the order in which workers get them.
#[derive(Debug, Default)]
struct Queue {
    streams: VecDeque<Arc<str>>,
    known: HashSet<Arc<str>>,
    /// The table was looked through up to this name, or to its end.
    looked: Option<Arc<str>>,
    has_all: bool,
    /// It has to be looked through once more.
    again: bool,
}

#[derive(Debug, Default)]
struct Given {
    claim: Claim,
    /// The worker has the records until then. `None`: no longer.
    ends_ms: Option<u64>,
    length_ms: u64,
    /// Records before this number were in a claim whose time ran out.
    failed_to: u64,
}

impl Queue {
    fn add(&mut self, stream: &Arc<str>) {
        if self.known.insert(Arc::clone(stream)) {
            self.streams.push_back(Arc::clone(stream));
        }
    }
}

impl Consumer {
    fn entries(&self) -> usize {
        let queued = self.queues.values().map(|queue| queue.streams.len() + QUEUE_ENTRIES);
        self.given.len() + queued.sum::<usize>()
    }

    /// Notes that a stream may have work. One that a worker has comes back when that ends, unless
    /// another one has its name now.
    fn add(&mut self, stream: &Arc<str>, has_id: impl Fn(&str) -> bool) {
        let is_given = |given: &Given| given.ends_ms.is_some() && has_id(&given.claim.id);
        if self.given.get(stream).is_some_and(is_given) {
            return;
        }
        for ((prefix, is_stream), queue) in &mut self.queues {
            if stream.starts_with(&**prefix) && (!is_stream || stream.len() == prefix.len()) {
                queue.add(stream);
            }
        }
    }
}

impl Claims {
    /// The most claims that a leader accepts from the one before.
    pub(in crate::node) const PASSED_MAX: usize = ENTRIES_MAX;

    /// Claims from now on belong to this epoch.
    pub(in crate::node) fn begin_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.given_count = 0;
    }

    /// Gives the next records to a worker. `find` returns streams with work behind this name, and
    /// the last name that it has looked at, unless there are no others. `look` claims up to so many
    /// records of a stream, if it has some.
    pub(in crate::node) fn take<E>(
        &mut self,
        wanted: &ClaimOptions,
        now_ms: u64,
        find: impl Fn(Option<&str>) -> (Vec<Arc<str>>, Option<Arc<str>>),
        look: impl Fn(&str, u64) -> Result<Option<Claim>, E>,
    ) -> Result<Option<Claim>, E> {
        if self.consumers.values().map(Consumer::entries).sum::<usize>() > ENTRIES_MAX {
            self.forget();
        }
        let consumer = self.consumers.entry(wanted.consumer.clone()).or_default();
        let queue = consumer.queues.entry((wanted.prefix.clone(), wanted.is_stream)).or_default();
        let mut looks = 0;
        loop {
            while !queue.has_all
                && (queue.streams.is_empty()
                    || looks < LOOKS_MAX && queue.streams.len() < FOUND_MIN)
            {
                looks += 1;
                let (found, last) = find(queue.looked.as_deref());
                found.iter().for_each(|stream| queue.add(stream));
                queue.has_all = last.is_none() && !std::mem::take(&mut queue.again);
                queue.looked = last;
            }
            let Some(stream) = queue.streams.pop_front() else { return Ok(None) };
            queue.known.remove(&stream);
            let given = consumer.given.entry(Arc::clone(&stream)).or_default();
            let limit = if given.failed_to > 0 { 1 } else { wanted.limit };
            let Some(mut claim) = look(&stream, limit).inspect_err(|_| queue.add(&stream))? else {
                consumer.given.remove(&stream);
                continue;
            };
            let known = given.claim.from..given.claim.to;
            if given.claim.id != claim.id {
                *given = Given::default();
            } else if given.ends_ms.is_some() && known.contains(&claim.from) {
                continue;
            }
            let is_same = claim.from == given.claim.from && claim.first == given.claim.first;
            let has_failed = claim.first < given.failed_to;
            claim.attempt = 1 + if is_same { given.claim.attempt } else { has_failed.into() };
            claim.has_failed_alone = is_same && given.claim.has_failed_alone;
            self.given_count += 1;
            claim.holder = Some(format!("{}-{}", self.epoch, self.given_count));
            given.claim = claim.clone();
            given.length_ms = wanted.seconds.saturating_mul(1000);
            given.ends_ms = Some(now_ms.saturating_add(given.length_ms));
            return Ok(Some(claim));
        }
    }

    /// Renews a claim for `length_ms`, or releases it with 0. Returns whether the worker still
    /// holds it. A leader that knows no claim of the stream accepts the one of the worker.
    pub(in crate::node) fn keep(&mut self, claim: &Claim, length_ms: u64, now_ms: u64) -> bool {
        let consumer = self.consumers.entry(claim.consumer.clone()).or_default();
        let stream = Arc::from(&*claim.stream);
        let given = consumer.given.entry(Arc::clone(&stream)).or_default();
        let is_same_stream = given.claim.id == claim.id;
        if let (Some(holder), Some(asker)) = (&given.claim.holder, &claim.holder)
            && is_same_stream
            && holder != asker
        {
            return false;
        }
        let mut is_running = given.ends_ms.is_some();
        // The range is all that tells claims without a holder apart.
        if given.claim.to != claim.to || !is_same_stream {
            if is_running {
                return false;
            }
            let first = claim.first.max(claim.from);
            given.claim = Claim { attempt: 1, has_failed_alone: false, first, ..claim.clone() };
            is_running = true;
        }
        given.length_ms = length_ms;
        if length_ms > 0 {
            given.ends_ms = Some(now_ms.saturating_add(length_ms));
            return true;
        }
        given.ends_ms = None;
        // A release is no failed attempt. A client may retry it, and then it counts once.
        if is_running {
            given.claim.attempt = given.claim.attempt.saturating_sub(1);
        }
        consumer.add(&stream, |_| true);
        true
    }

    /// Up to `count` claims after the first `skip`, for the next leader. Their order stays the same
    /// as long as nothing changes.
    pub(in crate::node) fn pass(&self, skip: usize, count: usize, now_ms: u64) -> Vec<PassedClaim> {
        let all = self.consumers.iter().flat_map(|(name, consumer)| {
            consumer.given.iter().map(move |(stream, given)| (name, stream, given))
        });
        let passed = all.skip(skip).take(count).map(|(consumer, stream, given)| {
            let consumer = consumer.clone();
            let claim = Claim { consumer, stream: stream.to_string(), ..given.claim.clone() };
            PassedClaim {
                held: claim.into(),
                left_ms: given.ends_ms.map(|ends_ms| ends_ms.saturating_sub(now_ms)),
                length_ms: given.length_ms,
                failed_to: given.failed_to,
            }
        });
        passed.collect()
    }

    /// Continues the claims of the leader before.
    pub(in crate::node) fn accept(&mut self, passed: Vec<PassedClaim>, now_ms: u64) {
        for PassedClaim { held, left_ms, length_ms, failed_to } in passed {
            let claim = Claim::from(held);
            let ends_ms = left_ms.map(|left_ms| now_ms.saturating_add(left_ms));
            let consumer = self.consumers.entry(claim.consumer.clone()).or_default();
            let stream = Arc::from(&*claim.stream);
            consumer.given.insert(stream, Given { claim, ends_ms, length_ms, failed_to });
        }
    }

    /// Whether there is nothing to pass to another leader.
    pub(in crate::node) fn is_empty(&self) -> bool {
        self.consumers.values().all(|consumer| consumer.given.is_empty())
    }

    /// The stream has new records. `has_id`: whether it is the one of a claim with this id.
    pub(in crate::node) fn note_records(
        &mut self,
        stream: &Arc<str>,
        has_id: impl Fn(&str) -> bool,
    ) {
        self.consumers.values_mut().for_each(|consumer| consumer.add(stream, &has_id));
    }

    /// A consumer has processed the records before `next`. If these are a part of a claim, that
    /// renews its time.
    pub(in crate::node) fn note_commit(
        &mut self,
        stream: &str,
        consumer: &str,
        next: u64,
        now_ms: u64,
    ) {
        let Some(consumer) = self.consumers.get_mut(consumer) else { return };
        if let Some(given) = consumer.given.get_mut(stream) {
            if given.ends_ms.is_some() && (given.claim.from..given.claim.to).contains(&next) {
                if next > given.claim.from {
                    given.claim.from = next;
                    given.claim.first = given.claim.first.max(next);
                    given.claim.attempt = 1;
                    given.claim.has_failed_alone = false;
                    given.ends_ms = Some(now_ms.saturating_add(given.length_ms));
                }
                return;
            }
            given.ends_ms = None;
            if given.failed_to <= next {
                consumer.given.remove(stream);
            }
        }
        consumer.add(&Arc::from(stream), |_| true);
    }

    /// Ends the claims whose time has run out.
    pub(in crate::node) fn end_late(&mut self, now_ms: u64) {
        for consumer in self.consumers.values_mut() {
            let mut late = Vec::new();
            for (stream, given) in &mut consumer.given {
                if given.ends_ms.is_some_and(|ends_ms| ends_ms <= now_ms) {
                    given.ends_ms = None;
                    given.failed_to = given.failed_to.max(given.claim.to);
                    let records = given.claim.to.saturating_sub(given.claim.first);
                    given.claim.has_failed_alone |= records == 1;
                    late.push(Arc::clone(stream));
                }
            }
            late.iter().for_each(|stream| consumer.add(stream, |_| true));
        }
    }

    /// Streams may have got work that was not noted: the table is looked through again, behind what
    /// is in the queues.
    pub(in crate::node) fn look_again(&mut self) {
        for queue in self.consumers.values_mut().flat_map(|consumer| consumer.queues.values_mut()) {
            queue.again = !std::mem::take(&mut queue.has_all);
        }
    }

    /// Forgets all but what workers have.
    fn forget(&mut self) {
        for consumer in self.consumers.values_mut() {
            consumer.queues.clear();
            consumer.given.retain(|_, given| given.ends_ms.is_some());
        }
        self.consumers.retain(|_, consumer| !consumer.given.is_empty());
    }

    /// The claims of a stream, each with the time that is left.
    pub(in crate::node) fn of_stream(&self, stream: &str, now_ms: u64) -> Vec<(Claim, u64)> {
        let given = self.consumers.values().filter_map(|consumer| consumer.given.get(stream));
        let open = |given: &Given| Some((given.claim.clone(), given.ends_ms?.checked_sub(now_ms)?));
        given.filter_map(open).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    /// Streams, each with the position of the consumer and its end.
    #[derive(Default)]
    struct World {
        claims: RefCell<Claims>,
        streams: RefCell<BTreeMap<String, (u64, u64)>>,
    }

    impl World {
        fn append(&self, stream: &str, count: u64) {
            self.streams.borrow_mut().entry(stream.to_owned()).or_default().1 += count;
            self.claims.borrow_mut().note_records(&Arc::from(stream), |id| id == "1");
        }

        fn claim(&self, now_ms: u64) -> Option<Claim> {
            let streams = self.streams.borrow();
            let find = |after: Option<&str>| {
                let behind = |name: &&String| after.is_none_or(|after| ***name > *after);
                let next = streams.keys().find(behind).map(|name| Arc::from(&**name));
                (next.iter().cloned().collect(), next)
            };
            let look = |stream: &str, limit| {
                let (from, end) = streams[stream];
                let to = end.min(from + limit);
                let stream = stream.to_owned();
                let id = "1".to_owned();
                let claim = Claim { stream, id, from, first: from, to, ..Claim::default() };
                Ok::<_, ()>(Some(claim).filter(|claim| claim.to > from))
            };
            let wanted = ClaimOptions::of_folder("c", "");
            let mut claims = self.claims.borrow_mut();
            claims.end_late(now_ms);
            claims.take(&wanted, now_ms, find, look).unwrap()
        }

        fn commit(&self, claim: &Claim, to: u64, now_ms: u64) {
            self.streams.borrow_mut().get_mut(&claim.stream).unwrap().0 = to;
            self.claims.borrow_mut().note_commit(&claim.stream, "c", to, now_ms);
        }

        fn keep(&self, claim: &Claim, length_ms: u64, now_ms: u64) -> bool {
            let claim = Claim { consumer: "c".to_owned(), ..claim.clone() };
            self.claims.borrow_mut().keep(&claim, length_ms, now_ms)
        }
    }

    fn shown(claim: Option<Claim>) -> Option<(String, u64, u64, u32)> {
        claim.map(|claim| (claim.stream, claim.from, claim.to, claim.attempt))
    }

    fn some(stream: &str, from: u64, to: u64, attempt: u32) -> Option<(String, u64, u64, u32)> {
        Some((stream.to_owned(), from, to, attempt))
    }

    /// C1.
    #[test]
    fn a_stream_has_one_worker() {
        let world = World::default();
        world.append("a", 3);
        let claim = world.claim(0).unwrap();
        world.append("a", 2);
        assert_eq!(world.claim(1), None);
        // A commit of a part renews the time.
        world.commit(&claim, 1, 29_000);
        assert_eq!(world.claim(31_000), None);
        world.commit(&claim, 3, 32_000);
        assert_eq!(shown(world.claim(32_000)), some("a", 3, 5, 1));
    }

    #[test]
    fn a_claim_is_kept_or_given_back() {
        let world = World::default();
        world.append("a", 2);
        let claim = world.claim(0).unwrap();
        assert!(world.keep(&claim, 60_000, 20_000));
        assert_eq!(world.claim(79_999), None);
        assert!(world.keep(&claim, 0, 79_999));
        let next = world.claim(79_999);
        assert_eq!(shown(next.clone()), some("a", 0, 2, 1), "that was no failed attempt");
        let late = world.claim(120_000).unwrap();
        assert_eq!((late.to, late.attempt), (1, 2));
        assert!(!world.keep(&next.unwrap(), 1000, 120_000), "another worker has them");
        // A new leader knows nothing.
        *world.claims.borrow_mut() = Claims::default();
        assert!(world.keep(&late, 1000, 0));
        assert_eq!(world.claim(999), None);
        assert!(world.claim(1000).is_some());
    }

    /// C4.
    #[test]
    fn a_late_worker_cannot_touch_the_next_claim() {
        let world = World::default();
        world.append("a", 1);
        let late = world.claim(0).unwrap();
        let next = world.claim(30_000).unwrap();
        assert_eq!((late.from, late.to), (next.from, next.to));
        assert!(!world.keep(&late, 60_000, 31_000));
        assert!(!world.keep(&late, 0, 31_000));
        assert_eq!(world.claim(31_000), None);
        // A worker of an older version knows no holder.
        assert!(world.keep(&Claim { holder: None, ..next.clone() }, 1000, 32_000));
        assert!(!world.keep(&late, 0, 32_000));
        // A retried release does not take back the attempt of the late worker.
        assert!(world.keep(&next, 0, 32_000) && world.keep(&next, 0, 32_000));
        assert_eq!(shown(world.claim(32_000)), some("a", 0, 1, 2));
    }

    /// C5.
    #[test]
    fn passed_claims_continue() {
        let world = World::default();
        world.append("failed", 3);
        let expired = world.claim(0).unwrap();
        world.append("held", 2);
        let held = world.claim(20_000).unwrap();
        world.claims.borrow_mut().end_late(40_000);

        // The next leader has another clock.
        let former = world.claims.take();
        world.claims.borrow_mut().begin_epoch(2);
        for skip in 0..3 {
            world.claims.borrow_mut().accept(former.pass(skip, 1, 40_000), 500);
        }
        let again = world.claim(500).unwrap();
        assert_eq!(shown(Some(again.clone())), some("failed", 0, 1, 2));
        assert_ne!(again.holder, expired.holder);
        assert_eq!(world.claim(10_499), None);
        assert!(world.keep(&held, 100, 10_499));
        assert_eq!(shown(world.claim(10_599)), some("held", 0, 1, 2));
    }

    #[test]
    fn a_claim_tells_whether_its_record_has_failed_alone() {
        let world = World::default();
        world.append("a", 2);
        let claims = [0, 30_000, 60_000].map(|now_ms| world.claim(now_ms).unwrap());
        assert_eq!(claims.each_ref().map(|claim| claim.has_failed_alone), [false, false, true]);
        world.commit(&claims[2], 1, 60_000);
        assert!(!world.claim(60_000).unwrap().has_failed_alone);
    }

    /// C2.
    #[test]
    fn every_stream_has_its_turn() {
        let world = World::default();
        (0..5).for_each(|n| world.append(&n.to_string(), 1));
        let mut seen = Vec::new();
        for now_ms in 0..10 {
            let claim = world.claim(now_ms).unwrap();
            world.claims.borrow_mut().look_again();
            // This one has more records all the time.
            world.append("0", 1);
            world.commit(&claim, claim.to, now_ms);
            seen.push(claim.stream);
        }
        assert_eq!(seen[..5], ["0", "1", "2", "3", "4"]);
        assert!(seen[5..].iter().all(|stream| stream == "0"), "{seen:?}");
    }

    /// C3.
    #[test]
    fn a_bad_record_is_alone() {
        let world = World::default();
        world.append("a", 4);
        let mut now_ms = 0;
        let mut seen = Vec::new();
        while let Some(claim) = world.claim(now_ms) {
            // Record 1 ends each worker, three times alone.
            if !(claim.from..claim.to).contains(&1) || claim.attempt > 3 {
                world.commit(&claim, claim.to, now_ms);
            }
            seen.push((claim.from, claim.to, claim.attempt));
            now_ms += 30_000;
        }
        assert_eq!(
            seen,
            [(0, 4, 1), (0, 1, 2), (1, 2, 2), (1, 2, 3), (1, 2, 4), (2, 3, 2), (3, 4, 2)]
        );
        world.append("a", 5);
        assert_eq!(shown(world.claim(now_ms)), some("a", 4, 9, 1));
    }

    #[test]
    fn many_consumers_take_little_memory() {
        let mut claims = Claims::default();
        for now_ms in 0..(ENTRIES_MAX / QUEUE_ENTRIES + 10) as u64 {
            let wanted = ClaimOptions::of_folder(&now_ms.to_string(), "");
            let none =
                claims.take(&wanted, now_ms, |_| (Vec::new(), None), |_, _| Ok::<_, ()>(None));
            assert_eq!(none, Ok(None));
        }
        assert!(claims.consumers.len() < 100, "{}", claims.consumers.len());
    }
}
