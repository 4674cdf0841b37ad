//! The idempotent producers of one stream.
//!
//! A producer numbers its requests 0, 1, 2 ... in each of its epochs. The stream keeps the newest
//! request of each producer. That is enough to recognize a retry, a gap, and a fenced producer.
//!
//! Bounds: [`PRODUCERS_MAX`] producers. At that limit, a new producer evicts one that was idle for
//! [`PRODUCER_IDLE_MS`], or is refused.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::streams::error::StreamError;

/// The maximum number of producers of a stream.
const PRODUCERS_MAX: usize = 1000;
/// A producer is idle after 7 days without a request.
const PRODUCER_IDLE_MS: u64 = 7 * 24 * 3600 * 1000;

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

/// Each producer's newest request, keyed by producer name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Producers(BTreeMap<String, StoredRequest>);

impl Producers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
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
        let newest = self.0.get(&*request.producer);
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

        if newest.is_none() && self.is_full() && self.eviction_candidate(now_ms).is_none() {
            return Err(StreamError::TooManyProducers(PRODUCERS_MAX));
        }
        Ok(RequestStatus::New)
    }

    /// Stores the newest request of a producer. A new producer may evict an idle one.
    pub(super) fn insert(&mut self, producer: &str, request: StoredRequest) {
        if !self.0.contains_key(producer)
            && self.is_full()
            && let Some(idle_producer) = self.eviction_candidate(request.time_ms)
        {
            self.0.remove(&idle_producer);
        }
        self.0.insert(producer.to_owned(), request);
    }

    fn is_full(&self) -> bool {
        self.0.len() >= PRODUCERS_MAX
    }

    /// The name of the least recently active producer, if that producer is idle.
    fn eviction_candidate(&self, now_ms: u64) -> Option<String> {
        let (name, request) = self.0.iter().min_by_key(|(_, request)| request.time_ms)?;
        let is_idle = request.time_ms.saturating_add(PRODUCER_IDLE_MS) < now_ms;
        is_idle.then(|| name.clone())
    }
}
