//! The committed positions of the consumers of one stream, or of the whole log.
//!
//! A consumer *commits* by storing its position, as with an offset commit in Kafka.
//!
//! Consumers that have been idle for [`CONSUMER_IDLE_MS`] should stay until there are
//! `CONSUMERS_MAX` consumers. But the table evicts all idle ones whenever it applies a commit. So
//! below that number, the leader renews them: it commits their positions again in the same append.
//! See [`Positions::idle_to_renew`].
//!
//! Bounds: [`CONSUMERS_MAX`] consumers for each stream, and for the log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::info::{ConsumerFilter, ConsumerInfo};
use crate::streams::error::StreamError;

/// The maximum number of consumers of a stream, and of the log.
pub(super) const CONSUMERS_MAX: usize = 1000;
/// One append renews at most this many idle consumers, so that the append fits into a segment of
/// the minimum size.
const RENEWALS_MAX: usize = 500;
const METADATA_BYTES_MAX: usize = 4096;
/// Begins the label that the front end for Kafka's clients may put before a client's metadata.
pub const KAFKA_LABEL: &str = "[cairnlog.kafka";
/// Metadata with such a label may be this much longer.
const LABEL_BYTES_MAX: usize = 64;
/// The limit for all consumers of a stream, which keeps its entry in a checkpoint readable.
const METADATA_TOTAL_BYTES_MAX: usize = 256 << 10;
/// A consumer is idle after 30 days without a commit.
const CONSUMER_IDLE_MS: u64 = 30 * 24 * 3600 * 1000;

/// The position of a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Position {
    /// The first record that the consumer has not processed.
    pub(in crate::streams) next: u64,
    /// The time of the commit, in milliseconds since 1970.
    pub(in crate::streams) time_ms: u64,
    #[serde(default, skip_serializing_if = "PositionMetadata::is_empty")]
    pub(in crate::streams) metadata: PositionMetadata,
}

/// A text that a consumer keeps with its position. Most have none, so it takes one pointer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(in crate::streams) struct PositionMetadata(Option<Arc<String>>);

impl PositionMetadata {
    pub(in crate::streams) fn text(&self) -> &str {
        self.0.as_deref().map_or("", String::as_str)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl From<String> for PositionMetadata {
    fn from(text: String) -> PositionMetadata {
        PositionMetadata((!text.is_empty()).then(|| Arc::new(text)))
    }
}

impl From<PositionMetadata> for String {
    fn from(metadata: PositionMetadata) -> String {
        metadata.text().to_owned()
    }
}

impl Position {
    /// The number of retained records that the consumer has not processed.
    pub(in crate::streams) fn lag(&self, retained: &Range<u64>) -> u64 {
        retained.end.saturating_sub(self.next.max(retained.start))
    }

    /// The last moment at which the consumer is not idle.
    fn active_until_ms(&self) -> u64 {
        self.time_ms.saturating_add(CONSUMER_IDLE_MS)
    }

    fn is_idle(&self, now_ms: u64) -> bool {
        self.active_until_ms() < now_ms
    }
}

/// The name of a consumer. It is shared, because a million streams can have the same consumer.
pub(super) type ConsumerName = Arc<String>;

/// Recently used names of consumers, sorted. The cache is emptied when it is full.
#[derive(Debug, Default)]
pub(super) struct NameCache(Vec<ConsumerName>);

impl NameCache {
    /// Returns the shared copy of a name.
    pub(super) fn intern(&mut self, name: &str) -> ConsumerName {
        let mut index = match self.0.binary_search_by(|cached| cached.as_str().cmp(name)) {
            Ok(index) => return Arc::clone(&self.0[index]),
            Err(index) => index,
        };
        if self.0.len() == CONSUMERS_MAX {
            self.0.clear();
            index = 0;
        }
        let name = ConsumerName::new(name.to_owned());
        self.0.insert(index, Arc::clone(&name));
        name
    }
}

/// A consumer with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::streams) struct ConsumerEntry {
    pub(in crate::streams) name: ConsumerName,
    pub(in crate::streams) position: Position,
}

/// The idle consumers that an append commits again.
pub(in crate::streams) struct Renewal<'a> {
    pub(in crate::streams) consumers: Vec<&'a ConsumerEntry>,
    /// The timestamp for the commits. It is backdated if that is needed to keep the idle consumers
    /// that do not fit into this append from being evicted.
    pub(in crate::streams) time_ms: u64,
}

/// The positions of consumers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::streams) struct Positions {
    /// Sorted by name. A slice needs less memory than a map. Readers copy a stream often, so copies
    /// share the slice.
    entries: Arc<[ConsumerEntry]>,
    /// The earliest time of a position, or 0 if there is none. It saves each commit a search for
    /// idle consumers.
    oldest_ms: u64,
}

impl Positions {
    fn of(entries: Vec<ConsumerEntry>) -> Positions {
        Positions { oldest_ms: oldest_ms_of(&entries), entries: entries.into() }
    }

    pub(in crate::streams) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(in crate::streams) fn iter(&self) -> impl Iterator<Item = &ConsumerEntry> {
        self.entries.iter()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Position> {
        let index = self.binary_search(name).ok()?;
        Some(&self.entries[index].position)
    }

    pub(super) fn select(&self, filter: &ConsumerFilter) -> &[ConsumerEntry] {
        match filter {
            ConsumerFilter::All => &self.entries[..],
            ConsumerFilter::None => &[],
            ConsumerFilter::Named(name) => match self.binary_search(name) {
                Ok(index) => &self.entries[index..=index],
                Err(_) => &[],
            },
        }
    }

    /// Describes the consumers. `retained` is the range of sequence numbers that are still stored.
    pub(super) fn describe(
        &self,
        retained: &Range<u64>,
        filter: &ConsumerFilter,
    ) -> Vec<ConsumerInfo> {
        self.select(filter)
            .iter()
            .map(|consumer| ConsumerInfo {
                name: consumer.name.to_string(),
                next: consumer.position.next,
                lag: consumer.position.lag(retained),
                time_ms: consumer.position.time_ms,
                metadata: consumer.position.metadata.text().to_owned(),
            })
            .collect()
    }

    /// Stores a position, or removes the consumer if `position` is `None`. Returns the previous
    /// position.
    pub(super) fn set(
        &mut self,
        name: &ConsumerName,
        position: Option<Position>,
    ) -> Option<Position> {
        match (self.binary_search(name), position) {
            (Ok(index), Some(position)) => {
                let time_ms = position.time_ms;
                let entries = Arc::make_mut(&mut self.entries);
                let before = std::mem::replace(&mut entries[index].position, position);
                if before.time_ms.min(time_ms) <= self.oldest_ms {
                    self.oldest_ms = oldest_ms_of(entries);
                }
                Some(before)
            }
            (Ok(index), None) => Some(self.edit(|entries| entries.remove(index)).position),
            (Err(index), Some(position)) => {
                let entry = ConsumerEntry { name: Arc::clone(name), position };
                self.edit(|entries| entries.insert(index, entry));
                None
            }
            (Err(_), None) => None,
        }
    }

    /// Replaces each name with its shared copy.
    pub(super) fn intern_names(&mut self, cache: &mut NameCache) {
        if self.is_empty() {
            // All empty slices share one allocation, which `make_mut` would copy.
            return;
        }
        for consumer in Arc::make_mut(&mut self.entries) {
            consumer.name = cache.intern(&consumer.name);
        }
    }

    pub(super) fn has_idle(&self, now_ms: u64) -> bool {
        !self.is_empty() && self.oldest_ms.saturating_add(CONSUMER_IDLE_MS) < now_ms
    }

    pub(super) fn remove_idle(&mut self, now_ms: u64) {
        self.edit(|entries| entries.retain(|consumer| !consumer.position.is_idle(now_ms)));
    }

    /// The idle consumers to renew along with a commit by `committer`, oldest first and at most
    /// [`RENEWALS_MAX`]. The list is empty at the limit of [`CONSUMERS_MAX`], so that the commit
    /// evicts the idle consumers and frees capacity.
    pub(in crate::streams) fn idle_to_renew(&self, committer: &str, now_ms: u64) -> Renewal<'_> {
        if self.entries.len() >= CONSUMERS_MAX || !self.has_idle(now_ms) {
            return Renewal { consumers: Vec::new(), time_ms: now_ms };
        }

        let mut consumers: Vec<&ConsumerEntry> = self
            .iter()
            .filter(|other| other.name.as_str() != committer && other.position.is_idle(now_ms))
            .collect();
        consumers.sort_by_key(|consumer| consumer.position.time_ms);

        // If there are more idle consumers than one append can renew, the commits are backdated to
        // a time at which the omitted consumers were not yet idle. Applying the commits then evicts
        // none of them.
        let time_ms = match consumers.get(RENEWALS_MAX) {
            Some(first_omitted) => first_omitted.position.active_until_ms(),
            None => now_ms,
        };
        consumers.truncate(RENEWALS_MAX);
        Renewal { consumers, time_ms }
    }

    /// The timestamp for a commit whose append has no space for renewals. Below `CONSUMERS_MAX`, it
    /// is backdated to when no consumer was idle yet, so that the commit evicts none.
    pub(in crate::streams) fn time_without_renewals(&self, now_ms: u64) -> u64 {
        if self.entries.len() < CONSUMERS_MAX && self.has_idle(now_ms) {
            self.oldest_ms + CONSUMER_IDLE_MS
        } else {
            now_ms
        }
    }

    /// Whether there is capacity for the consumer `name`. `pending` is the number of earlier
    /// commits in the same append, each of which may add a consumer.
    pub(super) fn has_capacity(&self, name: &str, now_ms: u64, pending: usize) -> bool {
        if self.entries.len() + pending < CONSUMERS_MAX || self.get(name).is_some() {
            return true;
        }
        // Idle consumers do not count, because a commit evicts them unless they are renewed.
        let active = self.iter().filter(|consumer| !consumer.position.is_idle(now_ms)).count();
        active + pending < CONSUMERS_MAX
    }

    /// Checks that the consumer `name` may keep `metadata`. `pending` is the number of earlier
    /// commits in the same append, each of which may add metadata.
    pub(super) fn check_metadata(
        &self,
        name: &str,
        metadata: &str,
        pending: usize,
    ) -> Result<(), StreamError> {
        if metadata.is_empty() {
            return Ok(());
        }
        let bytes = metadata.len();
        let others = self.iter().filter(|other| other.name.as_str() != name);
        let other_bytes: usize = others.map(|other| other.position.metadata.text().len()).sum();
        let label_bytes = if metadata.starts_with(KAFKA_LABEL) { LABEL_BYTES_MAX } else { 0 };
        let reason = if bytes > METADATA_BYTES_MAX + label_bytes {
            format!("{bytes} bytes exceed the limit of {METADATA_BYTES_MAX} bytes")
        } else if other_bytes + pending * METADATA_BYTES_MAX + bytes > METADATA_TOTAL_BYTES_MAX {
            format!("the stream's consumers exceed their limit of {METADATA_TOTAL_BYTES_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(StreamError::setting("metadata", reason))
    }

    fn binary_search(&self, name: &str) -> Result<usize, usize> {
        self.entries.binary_search_by(|consumer| consumer.name.as_str().cmp(name))
    }

    /// Makes a change that adds or removes entries.
    fn edit<T>(&mut self, change: impl FnOnce(&mut Vec<ConsumerEntry>) -> T) -> T {
        let mut entries = self.entries.to_vec();
        let result = change(&mut entries);
        *self = Positions::of(entries);
        result
    }
}

fn oldest_ms_of(entries: &[ConsumerEntry]) -> u64 {
    entries.iter().map(|consumer| consumer.position.time_ms).min().unwrap_or(0)
}

/// Checkpoints store the positions as a map by name.
impl Serialize for Positions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter().map(|entry| (entry.name.as_str(), &entry.position)))
    }
}

impl<'de> Deserialize<'de> for Positions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Positions, D::Error> {
        let entries = BTreeMap::<String, Position>::deserialize(deserializer)?
            .into_iter()
            .map(|(name, position)| ConsumerEntry { name: ConsumerName::new(name), position })
            .collect();
        Ok(Positions::of(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(positions: &mut Positions, name: &str, time_ms: u64) {
        let position = Position { next: 0, time_ms, metadata: PositionMetadata::default() };
        positions.set(&Arc::new(name.to_owned()), Some(position));
    }

    #[test]
    fn copies_share_positions_until_a_commit() {
        let mut positions = Positions::default();
        commit(&mut positions, "a", 10);
        commit(&mut positions, "b", 20);
        let copy = positions.clone();
        assert!(Arc::ptr_eq(&copy.entries, &positions.entries));

        commit(&mut positions, "a", 30);
        assert!(copy.has_idle(CONSUMER_IDLE_MS + 11));
        assert!(!positions.has_idle(CONSUMER_IDLE_MS + 20));
        assert!(positions.has_idle(CONSUMER_IDLE_MS + 21));
        commit(&mut positions, "a", 10);
        assert_eq!(positions, copy);
    }
}
