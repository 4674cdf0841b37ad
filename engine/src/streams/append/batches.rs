//! Checks the batches of producers that number their records, and recognizes their retries.
//!
//! Kafka's idempotent producers send such batches. A stream remembers the last batches of each
//! producer. A full stream evicts producers to make room for new ones, and `overflow` remembers
//! their batches.
//!
//! Here a batch is a group of records that a producer has numbered, not a batch of the WAL. A part
//! is the portion of an append that goes to one stream.

use std::collections::HashMap;

use super::overflow::OverflowEntry;
use super::{Change, StreamAppend, StreamPlace};
use crate::Lsn;
use crate::format::version::LEVEL_10;
use crate::log::shared::LogShared;
use crate::streams::error::StreamError;
use crate::streams::operation::ProducerBatch;
use crate::streams::shared::LiveTable;
use crate::streams::table::{BatchProducers, Stream, StreamTable};

/// A new leader can forget no producer for 15 minutes, and then needs a few rounds for it
/// (IDLE-PRODUCERS-1). Until then it cannot tell whether those that fill its log have ended.
const LIMIT_DELAY_MS: u64 = 20 * 60 * 1000;
/// However many producers the other logs have, a log may have its equal share of the limit divided
/// by this number. So a busy log, or one without a leader, does not lock the others out.
const RESERVED_SHARE_DIVISOR: usize = 8;

impl<'a> StreamAppend<'a> {
    /// Declares that the next `batch.records` records of this part are a batch of an idempotent
    /// producer. The batches of a part cover all its records.
    ///
    /// A batch is stored only if it continues its producer's previous one. If the append is one
    /// batch, and that is among the producer's last five, nothing is written, and the result has
    /// the sequence numbers of the first attempt. In any other append, a repeated one is refused.
    pub fn with_batch(self, batch: ProducerBatch) -> StreamAppend<'a> {
        self.with_change(Change::ProduceBatch(batch))
    }

    /// False if the part has only records, and their batches.
    pub(super) fn may_change_settings(&self) -> bool {
        self.changes.iter().any(|change| !matches!(change, Change::ProduceBatch(_)))
    }

    pub(super) fn batches(&self) -> impl Iterator<Item = &ProducerBatch> + Clone {
        self.changes.iter().filter_map(|change| match change {
            Change::ProduceBatch(batch) => Some(batch),
            _ => None,
        })
    }
}

/// Returns the position of the records if the append is the retry of a stored batch, and `None` if
/// its batches are new, or it has none. `slots` has the slot of each part's stream, if that exists.
///
/// # Errors
/// A batch is fenced or out of order.
pub(super) fn find_duplicate_batch(
    table: &StreamTable,
    parts: &[StreamAppend<'_>],
    slots: &[Option<u32>],
    now_ms: u64,
) -> Result<Option<StreamPlace>, StreamError> {
    let has_request = parts.iter().any(|part| part.request().is_some());
    for (part, &slot) in parts.iter().zip(slots) {
        if part.batches().next().is_none() {
            continue;
        }
        let covered: u64 = part.batches().map(|batch| u64::from(batch.records)).sum();
        let is_valid = !has_request
            && covered == part.record_count() as u64
            && part.batches().all(|batch| batch.records > 0);
        if !is_valid {
            let reason = "the batches must cover all records of their part, none of them may be \
                          empty, and the append may have no named producer";
            return Err(StreamError::setting("with_batch", reason));
        }
        if let Some(position) = check_part(table, part, slot, parts.len() == 1, now_ms)? {
            return Ok(Some(position));
        }
    }
    Ok(None)
}

/// Refuses to let a stream remember a further producer while the node is at its limit. Below level
/// 10 and for a new leader there is no such limit, because no producer could be forgotten.
pub(super) fn check_space_for_producers(
    live: &LiveTable,
    parts: &[StreamAppend<'_>],
    shared: &LogShared,
) -> Result<(), StreamError> {
    let table = &live.table;
    let producers_max = shared.config.kafka_producers_max;
    if live.node_producer_count() < producers_max
        || table.batch_producer_count() < producers_max / table.log_count() / RESERVED_SHARE_DIVISOR
        || shared.superblock.level().number() < LEVEL_10
        || live.led_for_ms(shared) < LIMIT_DELAY_MS
    {
        return Ok(());
    }
    for part in parts {
        let stream = part.stream_name().and_then(|name| table.find(name).ok());
        let producers = stream.and_then(Stream::batch_producers);
        let is_known =
            |batch: &ProducerBatch| producers.and_then(|all| all.newest(batch.producer)).is_some();
        if !part.batches().all(is_known) {
            return Err(StreamError::TooManyBatchProducers(producers_max));
        }
    }
    Ok(())
}

/// Like [`find_duplicate_batch`], for one part. Only a part that `is_alone` can be a retry.
fn check_part(
    table: &StreamTable,
    part: &StreamAppend<'_>,
    slot: Option<u32>,
    is_alone: bool,
    now_ms: u64,
) -> Result<Option<StreamPlace>, StreamError> {
    let name = part.stream_name().unwrap_or_default();
    let stream = match table.find_at(slot, name) {
        Ok(stream) if part.stream_id.is_none_or(|id| id == stream.id) => Some(stream),
        Err(error) if error.is_absent_stream() && part.creation().is_some() => None,
        // The planner reports that the stream is missing.
        _ => return Ok(None),
    };
    let no_producers = BatchProducers::default();
    let producers = stream.and_then(|stream| stream.batch_producers()).unwrap_or(&no_producers);
    let forgotten_end = stream.map_or(0, Stream::forgotten_end);
    // Only a stream that was full has evicted producers. It stays full until it forgets some.
    let overflow_of = |batch: &ProducerBatch| {
        let stream = stream.filter(|_| producers.is_full() || forgotten_end > 0)?;
        Some(OverflowEntry::of(table, stream.id, batch.producer, now_ms))
    };
    // A producer that was evicted and has returned may retry a batch from before the eviction,
    // which only the overflow has.
    let find_in_overflow = |batch: &ProducerBatch| match producers.newest(batch.producer) {
        Some(newest) if newest.epoch != batch.epoch => None,
        Some(newest) if batch.check_follows(Some(&newest)).is_ok() => None,
        _ => overflow_of(batch)?.find(batch),
    };

    let mut batches = part.batches();
    if let (Some(batch), None, Some(stream)) = (batches.next(), batches.next(), stream)
        && let Some(sequences) = producers.find(batch).or_else(|| find_in_overflow(batch))
    {
        if !is_alone {
            let reason = "a repeated batch must be alone in its append";
            return Err(StreamError::setting("with_batch", reason));
        }
        let is_newest = sequences.end == stream.next_sequence;
        let last_lsn = if is_newest { stream.last_lsn } else { Lsn::NONE };
        return Ok(Some(StreamPlace::new(sequences, last_lsn, None)));
    }

    // Most parts have one producer, and need no map.
    let mut last: Option<ProducerBatch> = None;
    let mut newest_of_others = HashMap::new();
    for batch in part.batches() {
        let previous = match last.replace(*batch) {
            Some(other) if other.producer != batch.producer => {
                newest_of_others.insert(other.producer, other);
                newest_of_others.get(&batch.producer).copied()
            }
            own => own,
        };
        let previous = previous.or_else(|| producers.newest(batch.producer));
        let previous = previous.or_else(|| overflow_of(batch)?.newest());
        if previous.is_none() {
            let may_be_forgotten = batch.producer < forgotten_end
                || overflow_of(batch).is_some_and(|entry| entry.may_be_forgotten());
            // Accept any sequence number if the stream may have forgotten the producer, or was
            // deleted recently. The producer cannot know that it should start its numbers again.
            if may_be_forgotten || table.was_deleted_recently(name) {
                continue;
            }
        }
        batch.check_follows(previous.as_ref())?;
    }
    Ok(None)
}
