//! Remembers the idempotent Kafka producers that a stream has evicted, for as long as they may
//! retry a batch. A stream is "full", and evicts one, when it has `BATCH_PRODUCERS_MAX` producers.
//!
//! A closed connection does not show whether its producer has ended or will retry. So the append
//! that evicts a producer also logs its batches again, for one of the log's *overflow streams*.
//! These are reserved and have no records. Their tables of producers are replicated, saved and
//! rolled back like all others, also by versions that never look into them. As a leader, such a
//! version refuses an unknown producer until one of the stream's producers has been idle for
//! [`IDLE_MS`].
//!
//! Invariants
//!  OVERFLOW-1. An evicted producer keeps PRODUCED-1 for [`IDLE_MS`] after its newest batch, or for
//!     [`KEPT_MS_MIN`] if its overflow stream is full. Tests: `an_evicted_producer_is_recognized`
//!     and `a_full_overflow_stream_lets_new_producers_wait` in tests/streams.
//!
//! Bounds: [`OVERFLOW_STREAMS`] in a log, each with [`BATCH_PRODUCERS_MAX`] producers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::StreamAppend;
use super::producer_ids::age_ms_max;
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::names::RESERVED_PREFIX;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::{Operation, ProducerBatch};
use crate::streams::table::{
    BATCH_PRODUCERS_MAX, BatchProducers, STREAMS_MAX, Stream, StreamTable,
};

const OVERFLOW_STREAMS: u64 = 100;
/// A producer is idle after 15 minutes without a batch.
const IDLE_MS: u64 = 15 * 60 * 1000;
/// Twice the time after which Kafka's clients repeat a request without a response.
const KEPT_MS_MIN: u64 = 60 * 1000;
/// 2⁶⁴ divided by the golden ratio, which sets the keys of different streams far apart.
const STREAM_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The place of one producer of one stream in the overflow streams. It may be vacant.
pub(super) struct OverflowEntry<'t> {
    /// The producer's id in the overflow stream. It mixes its real id with the id of its stream.
    key: u64,
    producer: u64,
    name: String,
    producers: Option<&'t BatchProducers>,
    now_ms: u64,
}

impl<'t> OverflowEntry<'t> {
    pub(super) fn of(
        table: &'t StreamTable,
        stream_id: Lsn,
        producer: u64,
        now_ms: u64,
    ) -> OverflowEntry<'t> {
        let key = producer.wrapping_add(stream_id.get().wrapping_mul(STREAM_FACTOR));
        let name = format!("{RESERVED_PREFIX}producers/{}", key % OVERFLOW_STREAMS);
        let producers = table.find(&name).ok().and_then(|stream| stream.batch_producers());
        OverflowEntry { key, producer, name, producers, now_ms }
    }

    /// The sequence numbers that `batch` got, if it is one of the saved batches.
    pub(super) fn find(&self, batch: &ProducerBatch) -> Option<Range<u64>> {
        self.unless_idle()?.find(&ProducerBatch { producer: self.key, ..*batch })
    }

    /// The newest saved batch of the producer, with its real id. `None` if it is idle or not saved.
    pub(super) fn newest(&self) -> Option<ProducerBatch> {
        let newest = self.unless_idle()?.newest(self.key)?;
        Some(ProducerBatch { producer: self.producer, ..newest })
    }

    /// Whether the producer is so old that it can have sent a batch, and have been forgotten.
    pub(super) fn may_be_forgotten(&self) -> bool {
        age_ms_max(self.producer, self.now_ms) > self.kept_ms(0)
    }

    /// The producers of the overflow stream, if this one is among them and is not idle. An idle
    /// entry may be out of date: its producer may have returned to its stream, and have been
    /// evicted again, this time as idle and so without being saved.
    fn unless_idle(&self) -> Option<&'t BatchProducers> {
        let active_ms = self.producers?.active_ms(self.key)?;
        self.producers.filter(|_| self.now_ms.saturating_sub(active_ms) <= IDLE_MS)
    }

    /// For how long the overflow stream keeps a producer, after it has got `added_count` others.
    fn kept_ms(&self, added_count: usize) -> u64 {
        let oldest_ms =
            self.producers.and_then(|producers| producers.evicted_ms_after(added_count, self.key));
        // Entries from a clock that was far ahead must not lock producers out.
        oldest_ms.map_or(IDLE_MS, |oldest_ms| self.now_ms.abs_diff(oldest_ms).min(IDLE_MS))
    }
}

/// What the earlier parts of an append have added to the overflow streams, by their names.
#[derive(Default)]
pub(super) struct Saved {
    created: BTreeSet<String>,
    producer_counts: BTreeMap<String, usize>,
}

/// The operations that save the producers which the batches of `part` evict from `stream`.
///
/// # Errors
/// There is no space for such a producer at present.
pub(super) fn save_evicted(
    table: &StreamTable,
    stream: &Stream,
    part: &StreamAppend<'_>,
    saved: &mut Saved,
    now_ms: u64,
) -> Result<Vec<Operation>, StreamError> {
    let mut operations = Vec::new();
    let Some(producers) = stream.batch_producers() else { return Ok(operations) };

    let Saved { created, producer_counts } = saved;
    for evicted in producers.evicted_by_all(part.batches(), stream.next_sequence, now_ms) {
        let Some((oldest, _)) = evicted.batches.first() else { continue };
        let entry = OverflowEntry::of(table, stream.id, oldest.producer, now_ms);
        let added_count = producer_counts.entry(entry.name.clone()).or_default();
        let kept_ms = entry.kept_ms(*added_count);
        if now_ms.saturating_sub(evicted.time_ms) > kept_ms.max(KEPT_MS_MIN) {
            // The evicted producer is idle, or saving it would evict a more recent one.
            continue;
        }
        if table.find(&entry.name).is_err() && created.insert(entry.name.clone()) {
            operations.push(Operation::Create {
                stream: entry.name.clone(),
                time_ms: now_ms,
                settings: StreamSettings::default(),
                branch: None,
            });
        }
        if kept_ms < KEPT_MS_MIN || table.len() + created.len() > STREAMS_MAX {
            return Err(StreamError::TooManyBatchProducers(BATCH_PRODUCERS_MAX));
        }
        *added_count += 1;
        for (batch, first_sequence) in evicted.batches {
            operations.push(Operation::ProduceBatch {
                stream: entry.name.clone(),
                batch: ProducerBatch { producer: entry.key, ..batch },
                first_sequence,
                time_ms: evicted.time_ms,
            });
        }
    }
    Ok(operations)
}
