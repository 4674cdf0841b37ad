//! The producers of one stream that number their records, as those of Kafka do.
//!
//! Such a producer has several batches in flight, so the stream remembers where the last
//! [`BATCHES_KEPT`] were stored. They are kept apart from named producers, because clients take a
//! new id at each start, and would use up the space of the others.
//!
//! Invariants
//!  PRODUCED-1. A batch is stored once, and only directly after its producer's previous one.
//!     Test: `a_batch_is_stored_once_and_in_order` in tests/streams.
//!
//! Bounds: [`PRODUCERS_MAX`] producers. At that limit, a new producer evicts the least recently
//! active one, which the leader may save: see `append::overflow`. `forgetting` has the limit
//! for all streams together.

mod map;

use std::ops::Range;
use std::sync::Arc;

use arrayvec::ArrayVec;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::map::{NewestLsn, ProducerMap, RecentBatches, StoredBatch};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::operation::ProducerBatch;

pub(in crate::streams) const PRODUCERS_MAX: usize = 1000;
const BATCHES_KEPT: usize = 5;
/// The numbers of a producer's records start again at 0 after 2³¹ - 1.
const NUMBER_MASK: u32 = (1 << 31) - 1;

impl ProducerBatch {
    /// The number with which the producer's next batch begins.
    fn next_number(&self) -> u32 {
        self.number.wrapping_add(self.records) & NUMBER_MASK
    }

    /// Checks that this batch may be stored after `previous`, the newest one of its producer.
    pub(in crate::streams) fn check_follows(
        &self,
        previous: Option<&ProducerBatch>,
    ) -> Result<(), StreamError> {
        let expected = match previous {
            Some(previous) if self.epoch < previous.epoch => {
                let producer = self.producer.to_string();
                return Err(StreamError::Fenced { producer, epoch: previous.epoch.into() });
            }
            Some(previous) if self.epoch == previous.epoch => previous.next_number(),
            Some(_) | None => 0,
        };
        if self.number != expected {
            return Err(StreamError::Number {
                producer: self.producer.to_string(),
                number: self.number.into(),
                expected: expected.into(),
            });
        }
        Ok(())
    }
}

/// The producer that a stream evicts next.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::streams) struct Evicted {
    /// The time of its newest batch.
    pub(in crate::streams) time_ms: u64,
    /// Its batches with their first sequence numbers, oldest first.
    pub(in crate::streams) batches: Vec<(ProducerBatch, u64)>,
}

/// The entries that one batch has replaced, for a rollback.
#[derive(Debug)]
pub(super) struct Replaced {
    producer: u64,
    before: Option<RecentBatches>,
    evicted: Option<(u64, RecentBatches)>,
}

impl Replaced {
    /// By how many producers the stream has grown.
    pub(super) fn added_count(&self) -> usize {
        usize::from(self.before.is_none() && self.evicted.is_none())
    }
}

/// The producers of a stream. Readers copy a stream often, so copies share them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::streams) struct BatchProducers(Option<Arc<ProducerMap>>);

impl BatchProducers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the limit is reached, so that producers may have been forgotten.
    pub(in crate::streams) fn is_full(&self) -> bool {
        self.len() >= PRODUCERS_MAX
    }

    /// The sequence numbers that `batch` got, if it is one of its producer's last batches.
    pub(in crate::streams) fn find(&self, batch: &ProducerBatch) -> Option<Range<u64>> {
        let recent = self.get(batch.producer).filter(|recent| recent.epoch == batch.epoch)?;
        let is_same = |stored: &&StoredBatch| {
            stored.number == batch.number && stored.records == batch.records
        };
        let first = recent.batches.iter().find(is_same)?.first_sequence;
        Some(first..first.saturating_add(batch.records.into()))
    }

    /// The newest batch of a producer.
    pub(in crate::streams) fn newest(&self, producer: u64) -> Option<ProducerBatch> {
        let recent = self.get(producer)?;
        let StoredBatch { number, records, .. } = *recent.batches.last()?;
        Some(ProducerBatch { producer, epoch: recent.epoch, number, records })
    }

    /// The time of the newest batch of a producer.
    pub(in crate::streams) fn active_ms(&self, producer: u64) -> Option<u64> {
        self.get(producer).map(|recent| recent.time_ms)
    }

    /// The producers without a batch from `lsn` on, the least recently active first.
    pub(in crate::streams) fn idle_since(&self, lsn: Lsn) -> impl Iterator<Item = u64> {
        let by_time = self.0.iter().flat_map(|map| map.by_time());
        by_time.map(|activity| activity.producer).filter(move |id| self.is_idle_since(*id, lsn))
    }

    /// Whether the producer with the earliest or the latest time has no batch from `lsn` on. The
    /// latest time can be that of a clock which was ahead.
    pub(in crate::streams) fn shows_idle_since(&self, lsn: Lsn) -> bool {
        let Some(map) = &self.0 else { return false };
        let mut ends = map.by_time().front().into_iter().chain(map.by_time().back());
        ends.any(|activity| self.is_idle_since(activity.producer, lsn))
    }

    fn is_idle_since(&self, producer: u64, lsn: Lsn) -> bool {
        self.get(producer).is_some_and(|recent| recent.newest.0 < lsn)
    }

    /// The producers that these batches would evict, in order.
    pub(in crate::streams) fn evicted_by_all<'a>(
        &self,
        batches: impl Iterator<Item = &'a ProducerBatch> + Clone,
        mut first_sequence: u64,
        time_ms: u64,
    ) -> Vec<Evicted> {
        let mut ids = batches.clone().map(|batch| batch.producer);
        let unknown = ids.clone().filter(|id| self.get(*id).is_none()).count();
        if self.len() + unknown <= PRODUCERS_MAX {
            return Vec::new();
        }
        if let Some(first) = ids.next()
            && ids.all(|id| id == first)
        {
            // The usual case needs no copy of the map.
            return self.evicted_by(first).into_iter().collect();
        }
        let mut copy = self.clone();
        let mut evicted = Vec::new();
        for batch in batches {
            evicted.extend(copy.evicted_by(batch.producer));
            copy.insert(Lsn::NONE, batch, first_sequence, time_ms);
            first_sequence += u64::from(batch.records);
        }
        evicted
    }

    /// The time of the newest batch of the producer that `newcomer` would evict, if `earlier_count`
    /// other new producers came first.
    pub(in crate::streams) fn evicted_ms_after(
        &self,
        earlier_count: usize,
        newcomer: u64,
    ) -> Option<u64> {
        let evicted_before = (self.len() + earlier_count).checked_sub(PRODUCERS_MAX)?;
        let by_time = self.0.as_ref().filter(|_| self.get(newcomer).is_none())?.by_time();
        by_time.get(evicted_before).or(by_time.back()).map(|activity| activity.time_ms)
    }

    /// The producer that a batch of `newcomer` would evict.
    fn evicted_by(&self, newcomer: u64) -> Option<Evicted> {
        let producer = self.id_evicted_by(newcomer)?;
        let recent = self.get(producer)?;
        let batches = recent.batches.iter().map(|stored| {
            let batch = ProducerBatch::new(producer, recent.epoch, stored.number, stored.records);
            (batch, stored.first_sequence)
        });
        Some(Evicted { time_ms: recent.time_ms, batches: batches.collect() })
    }

    fn id_evicted_by(&self, newcomer: u64) -> Option<u64> {
        if !self.is_full() || self.get(newcomer).is_some() {
            return None;
        }
        self.0.as_ref()?.by_time().front().map(|activity| activity.producer)
    }

    /// Remembers a batch, whose operation is at `lsn`. At the limit, a new producer evicts the
    /// least recently active one.
    pub(super) fn insert(
        &mut self,
        lsn: Lsn,
        batch: &ProducerBatch,
        first_sequence: u64,
        time_ms: u64,
    ) -> Replaced {
        let oldest = self.id_evicted_by(batch.producer);
        let mut batches = match self.get(batch.producer) {
            Some(recent) if recent.epoch == batch.epoch => recent.batches.clone(),
            _ => ArrayVec::new(),
        };
        if batches.is_full() {
            batches.remove(0);
        }
        batches.push(StoredBatch { number: batch.number, records: batch.records, first_sequence });

        let map = Arc::make_mut(self.0.get_or_insert_default());
        let evicted = oldest.and_then(|id| Some((id, map.remove(id)?)));
        let recent = RecentBatches { epoch: batch.epoch, time_ms, batches, newest: NewestLsn(lsn) };
        Replaced { producer: batch.producer, before: map.insert(batch.producer, recent), evicted }
    }

    /// Rolls back the newest [`BatchProducers::insert`].
    pub(super) fn revert(&mut self, replaced: Replaced) {
        let map = Arc::make_mut(self.0.get_or_insert_default());
        map.remove(replaced.producer);
        if let Some(before) = replaced.before {
            map.insert(replaced.producer, before);
        }
        if let Some((producer, evicted)) = replaced.evicted {
            map.insert(producer, evicted);
        }
        if map.len() == 0 {
            self.0 = None;
        }
    }

    /// Removes these producers. Ignores unknown ones.
    pub(super) fn forget(&mut self, producers: &[u64]) {
        let Some(map) = self.0.as_mut().map(Arc::make_mut) else { return };
        map.remove_all(&producers.iter().copied().collect());
        if map.len() == 0 {
            self.0 = None;
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |map| map.len())
    }

    fn get(&self, producer: u64) -> Option<&RecentBatches> {
        self.0.as_ref()?.get(producer)
    }
}

impl Serialize for BatchProducers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().flat_map(|map| map.entries()))
    }
}

impl<'de> Deserialize<'de> for BatchProducers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<BatchProducers, D::Error> {
        let map = ProducerMap::deserialize(deserializer)?;
        Ok(BatchProducers((map.len() > 0).then(|| Arc::new(map))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(producer: u64, number: u32, records: u32) -> ProducerBatch {
        ProducerBatch { producer, epoch: 0, number, records }
    }

    #[test]
    fn numbers_wrap_around() {
        let last = batch(1, NUMBER_MASK - 1, 5);
        assert_eq!(batch(1, 3, 1).check_follows(Some(&last)), Ok(()));
        batch(1, 0, 1).check_follows(Some(&last)).unwrap_err();
    }

    #[test]
    fn the_least_recently_active_producer_makes_room() {
        let mut producers = BatchProducers::default();
        for id in 0..1000 {
            producers.insert(Lsn::FIRST, &batch(id, 0, 1), id, 1 + id);
        }
        // The first batch evicts the producer of the second one.
        let evicted = producers.evicted_by_all([batch(5000, 0, 1), batch(0, 1, 1)].iter(), 0, 2000);
        let expected = |id| Evicted { time_ms: 1 + id, batches: vec![(batch(id, 0, 1), id)] };
        assert_eq!(evicted, [expected(0), expected(1)]);

        let before = producers.clone();
        let replaced = producers.insert(Lsn::FIRST, &batch(5000, 0, 1), 1000, 2000);
        assert_eq!((producers.newest(0), producers.len()), (None, 1000));
        producers.revert(replaced);
        assert_eq!(producers, before);
    }

    #[test]
    fn only_the_last_batches_are_kept() {
        let mut producers = BatchProducers::default();
        for number in 0..7 {
            producers.insert(Lsn::FIRST, &batch(1, number, 1), (100 + number).into(), 1);
        }
        assert_eq!(producers.find(&batch(1, 1, 1)), None);
        assert_eq!(producers.find(&batch(1, 2, 1)), Some(102..103));
        assert_eq!(producers.newest(1), Some(batch(1, 6, 1)));
    }

    #[test]
    fn producers_are_saved_as_arrays_and_also_read_as_objects() {
        let mut producers = BatchProducers::default();
        producers.insert(Lsn::FIRST, &batch(10, 0, 2), 30, 1000);
        producers.insert(Lsn::FIRST, &batch(9, 0, 1), 32, 1001);
        producers.insert(Lsn::FIRST, &batch(10, 2, 4), 33, 1002);
        let arrays = r#"{"9":[0,1001,[[0,1,32]]],"10":[0,1002,[[0,2,30],[2,4,33]]]}"#;
        let objects = r#"{
            "10": {"epoch": 0, "time_ms": 1002, "batches": [
                {"number": 0, "records": 2, "first": 30}, {"number": 2, "records": 4, "first": 33}
            ]},
            "9": {"epoch": 0, "time_ms": 1001, "batches": [{"number": 0, "records": 1, "first": 32}]}
        }"#;
        assert_eq!(serde_json::to_string(&producers).unwrap(), arrays);
        for json in [arrays, objects] {
            assert_eq!(serde_json::from_str::<BatchProducers>(json).unwrap(), producers);
        }
    }

    #[test]
    fn a_producer_that_is_saved_twice_is_refused() {
        let json = r#"{"9":[0,1001,[[0,1,32]]],"9":[0,1002,[[0,2,30]]]}"#;
        let error = serde_json::from_str::<BatchProducers>(json).unwrap_err();
        assert!(error.to_string().contains("a producer is listed twice"), "{error}");
    }
}
