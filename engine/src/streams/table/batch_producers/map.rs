//! Stores the last batches of each Kafka producer of a stream, sorted by producer id and by time,
//! and encodes them for a checkpoint.
//!
//! A thousand partitions can have a million entries, most of them idle. So an entry has no
//! allocation of its own, and is saved without the names of its fields. The derived `Deserialize`
//! of older versions reads such arrays as well as objects.
//!
//! Both orders are sorted queues. Ids grow with time, so most changes are near their ends.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use arrayvec::ArrayVec;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::BATCHES_KEPT;
use crate::Lsn;

/// A full queue grows by its length divided by this number. Doubling would waste a third.
const GROWTH_DIVISOR: usize = 8;

/// What a stream remembers of one producer.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RecentBatches {
    pub(super) epoch: u16,
    pub(super) time_ms: u64,
    /// Oldest first.
    pub(super) batches: ArrayVec<StoredBatch, BATCHES_KEPT>,
    #[serde(skip)]
    pub(super) newest: NewestLsn,
}

/// The LSN of the operation for a producer's newest batch, by which a leader finds idle producers.
/// Checkpoints do not store it, so it is 0 in a loaded table, and all values are equal.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NewestLsn(pub(super) Lsn);

impl PartialEq for NewestLsn {
    fn eq(&self, _: &NewestLsn) -> bool {
        true
    }
}

impl Eq for NewestLsn {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoredBatch {
    pub(super) number: u32,
    pub(super) records: u32,
    #[serde(rename = "first")]
    pub(super) first_sequence: u64,
}

impl Serialize for RecentBatches {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.epoch, self.time_ms, &self.batches).serialize(serializer)
    }
}

impl Serialize for StoredBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.number, self.records, self.first_sequence).serialize(serializer)
    }
}

/// When a producer was last active. Sorts by time first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Activity {
    pub(super) time_ms: u64,
    pub(super) producer: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProducerMap {
    by_id: VecDeque<(u64, RecentBatches)>,
    /// The same producers by their last activity, so that an eviction needs no search.
    by_time: VecDeque<Activity>,
}

impl ProducerMap {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get(&self, producer: u64) -> Option<&RecentBatches> {
        Some(&self.by_id[self.search(producer).ok()?].1)
    }

    /// In the order of their ids.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u64, &RecentBatches)> {
        self.by_id.iter().map(|(id, recent)| (*id, recent))
    }

    /// The least recently active producer is first.
    pub(super) fn by_time(&self) -> &VecDeque<Activity> {
        &self.by_time
    }

    /// Returns the entry that was replaced.
    pub(super) fn insert(&mut self, producer: u64, recent: RecentBatches) -> Option<RecentBatches> {
        let activity = Activity { time_ms: recent.time_ms, producer };
        let before = match self.search(producer) {
            Ok(index) => Some(std::mem::replace(&mut self.by_id[index].1, recent)),
            Err(index) => {
                insert_tightly(&mut self.by_id, index, (producer, recent));
                None
            }
        };
        if let Some(before) = &before {
            self.remove_time(before.time_ms, producer);
        }
        let index = self.by_time.partition_point(|other| *other < activity);
        insert_tightly(&mut self.by_time, index, activity);
        before
    }

    pub(super) fn remove(&mut self, producer: u64) -> Option<RecentBatches> {
        let (_, removed) = self.by_id.remove(self.search(producer).ok()?)?;
        self.remove_time(removed.time_ms, producer);
        Some(removed)
    }

    /// Removes these producers, and frees their memory.
    pub(super) fn remove_all(&mut self, producers: &BTreeSet<u64>) {
        self.by_id.retain(|(id, _)| !producers.contains(id));
        self.by_id.shrink_to_fit();
        self.by_time.retain(|activity| !producers.contains(&activity.producer));
        self.by_time.shrink_to_fit();
    }

    fn remove_time(&mut self, time_ms: u64, producer: u64) {
        let index = self.by_time.binary_search(&Activity { time_ms, producer });
        self.by_time.remove(index.expect("each producer is in both orders"));
    }

    fn search(&self, producer: u64) -> Result<usize, usize> {
        self.by_id.binary_search_by_key(&producer, |(id, _)| *id)
    }
}

fn insert_tightly<T>(queue: &mut VecDeque<T>, index: usize, item: T) {
    if queue.len() == queue.capacity() {
        queue.reserve_exact(1 + queue.len() / GROWTH_DIVISOR);
    }
    queue.insert(index, item);
}

impl<'de> Deserialize<'de> for ProducerMap {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ProducerMap, D::Error> {
        deserializer.deserialize_map(MapVisitor)
    }
}

struct MapVisitor;

impl<'de> Visitor<'de> for MapVisitor {
    type Value = ProducerMap;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("producers by their ids")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<ProducerMap, A::Error> {
        let mut by_id: Vec<(u64, RecentBatches)> = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            by_id.push(entry);
        }
        by_id.shrink_to_fit();
        by_id.sort_unstable_by_key(|(id, _)| *id);
        if by_id.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return Err(de::Error::custom("a producer is listed twice"));
        }
        let mut by_time: Vec<_> = by_id
            .iter()
            .map(|(id, recent)| Activity { time_ms: recent.time_ms, producer: *id })
            .collect();
        by_time.sort_unstable();
        Ok(ProducerMap { by_id: by_id.into(), by_time: by_time.into() })
    }
}
