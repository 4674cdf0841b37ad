//! The idempotent producers of one stream.
//!
//! A producer numbers its requests 0, 1, 2 ... in each of its epochs. The stream keeps the newest
//! request of each producer. That is enough to recognize a retry, a gap, and a fenced producer.
//!
//! Bounds: [`PRODUCERS_MAX`] producers. At that limit, a new producer evicts one that was idle for
//! [`PRODUCER_IDLE_MS`], or is refused.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::streams::error::StreamError;

/// The maximum number of producers of a stream.
const PRODUCERS_MAX: usize = 1000;
/// A producer is idle after 7 days without a request.
const PRODUCER_IDLE_MS: u64 = 7 * 24 * 3600 * 1000;
/// A reserved producer, whose request records that a size limit also applies to older records: see
/// `late_limit`. No client can use a name with a control character.
pub(super) const LIMIT_PRODUCER: &str = "\tretain_bytes";

/// Identifies one append by an idempotent producer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Request<'a> {
    pub(in crate::streams) producer: Cow<'a, str>,
    pub(in crate::streams) epoch: u64,
    pub(in crate::streams) number: u64,
}

/// A request that the stream has stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct StoredRequest {
    pub(super) epoch: u64,
    pub(in crate::streams) number: u64,
    /// The sequence number of the first record of the request.
    #[serde(rename = "first")]
    pub(in crate::streams) first_sequence: u64,
    /// The sequence number after the last record of the request.
    #[serde(rename = "end")]
    pub(in crate::streams) end_sequence: u64,
    pub(super) time_ms: u64,
}

/// The result of checking a valid request.
pub(in crate::streams) enum RequestStatus {
    /// The request is the next one of its producer.
    New,
    /// The request is a retry. `newest` is the producer's latest stored request, which may be later
    /// than the retried one.
    Duplicate { newest: StoredRequest },
}

/// The entries that one request has replaced, for a rollback.
#[derive(Debug)]
pub(super) struct ReplacedRequest {
    producer: String,
    before: Option<StoredRequest>,
    evicted: Option<(String, StoredRequest)>,
}

/// Each producer's newest request, keyed by producer name. Readers copy a stream often, so copies
/// share the map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Producers(Option<Arc<BTreeMap<String, StoredRequest>>>);

impl Producers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Decides whether a request is new or a duplicate.
    ///
    /// # Errors
    /// The producer is fenced, earlier requests are missing, or there are too many producers.
    pub(super) fn check(
        &self,
        request: &Request<'_>,
        now_ms: u64,
    ) -> Result<RequestStatus, StreamError> {
        let newest = self.get(&request.producer);
        let expected = match newest {
            Some(newest) if request.epoch < newest.epoch => {
                let producer = request.producer.to_string();
                return Err(StreamError::Fenced { producer, epoch: newest.epoch });
            }
            Some(newest) if request.epoch == newest.epoch => {
                if request.number <= newest.number {
                    return Ok(RequestStatus::Duplicate { newest: newest.clone() });
                }
                newest.number + 1
            }
            // A new epoch or a new producer begins at 0.
            Some(_) | None => 0,
        };
        if request.number != expected {
            let producer = request.producer.to_string();
            return Err(StreamError::Number { producer, number: request.number, expected });
        }

        if newest.is_none()
            && self.is_full_of_clients()
            && self.eviction_candidate(now_ms).is_none()
        {
            return Err(StreamError::TooManyProducers(PRODUCERS_MAX));
        }
        Ok(RequestStatus::New)
    }

    /// Stores the newest request of a producer. A new producer may evict an idle one.
    pub(super) fn insert(&mut self, producer: &str, request: StoredRequest) -> ReplacedRequest {
        let needs_space = self.is_full() && self.get(producer).is_none();
        let idle = if needs_space { self.eviction_candidate(request.time_ms) } else { None };
        let map = Arc::make_mut(self.0.get_or_insert_default());
        let evicted = idle.and_then(|name| map.remove_entry(&name));
        let before = map.insert(producer.to_owned(), request);
        ReplacedRequest { producer: producer.to_owned(), before, evicted }
    }

    /// Rolls back the newest [`Producers::insert`].
    pub(super) fn revert(&mut self, replaced: ReplacedRequest) {
        let ReplacedRequest { producer, before, evicted } = replaced;
        let map = Arc::make_mut(self.0.get_or_insert_default());
        map.remove(&producer);
        map.extend(before.map(|before| (producer, before)));
        map.extend(evicted);
        if map.is_empty() {
            self.0 = None;
        }
    }

    /// Whether clients alone reach the limit, without [`LIMIT_PRODUCER`]. Evictions use `is_full`
    /// instead, because all versions must decide them alike.
    fn is_full_of_clients(&self) -> bool {
        let own = usize::from(self.get(LIMIT_PRODUCER).is_some());
        self.0.as_ref().is_some_and(|map| map.len() - own >= PRODUCERS_MAX)
    }

    fn is_full(&self) -> bool {
        self.0.as_ref().is_some_and(|map| map.len() >= PRODUCERS_MAX)
    }

    pub(super) fn get(&self, producer: &str) -> Option<&StoredRequest> {
        self.0.as_ref()?.get(producer)
    }

    fn entries(&self) -> impl Iterator<Item = (&String, &StoredRequest)> {
        self.0.iter().flat_map(|map| map.iter())
    }

    /// The name of the least recently active producer, if that producer is idle.
    fn eviction_candidate(&self, now_ms: u64) -> Option<String> {
        let (name, request) = self.entries().min_by_key(|(_, request)| request.time_ms)?;
        let is_idle = request.time_ms.saturating_add(PRODUCER_IDLE_MS) < now_ms;
        is_idle.then(|| name.clone())
    }
}

impl Serialize for Producers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.entries())
    }
}

impl<'de> Deserialize<'de> for Producers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Producers, D::Error> {
        let map = BTreeMap::deserialize(deserializer)?;
        Ok(Producers((!map.is_empty()).then(|| Arc::new(map))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_restores_an_evicted_producer() {
        let request = |time_ms| StoredRequest {
            epoch: 0,
            number: 0,
            first_sequence: 0,
            end_sequence: 1,
            time_ms,
        };
        let mut producers = Producers::default();
        for time_ms in 0..1000_u64 {
            producers.insert(&time_ms.to_string(), request(time_ms));
        }
        let before = producers.clone();
        assert_eq!(producers.0.as_ref().map(Arc::strong_count), Some(2));
        let replaced = producers.insert("new", request(PRODUCER_IDLE_MS + 1));
        assert_eq!(producers.get("0"), None);
        producers.revert(replaced);
        assert_eq!(producers, before);
    }
}
