//! The fields `streams` and `compaction` of a status, and their conversion from the engine's types.
//!
//! A record is dead if it was deleted, expired or trimmed, but is still on the disk.

use cairnlog_engine::streams::{CompactionStatus, CompactionWait, StreamsSummary};
use serde::{Deserialize, Serialize};

/// The value of [`StreamsStatus::expiry_paused_because`].
const EXPIRY_PAUSED: &str = "the log was restored, rolled back or recovered. Run `cairnlog stream \
                             resume-expiry` to let streams and their records expire again. This \
                             also resumes `retain_seconds`. It first counts the records that are \
                             due";

/// Totals over the streams of a log, and the names of those that need attention.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamsStatus {
    /// The number of streams.
    pub streams: u64,
    /// The approximate size of their records.
    pub bytes: u64,
    /// The size of the deleted records that are still on the disk.
    pub dead_bytes: u64,
    /// The stream with the oldest record.
    pub oldest: Option<String>,
    /// What prevents the deletion of the oldest segment, if much of the log is dead.
    pub held_back_because: Option<String>,
    /// The number of consumers, of streams and of the whole log.
    pub consumers: u64,
    /// Their total lag, in records.
    pub lag: u64,
    /// The ten consumers with the greatest lag.
    pub slowest_consumers: Vec<SlowConsumer>,
    /// Settings of the log that remove records which a stream would keep, for up to ten streams.
    pub overruled: Vec<String>,
    /// Why streams and their records do not expire, and how to resume expiry.
    pub expiry_paused_because: Option<String>,
    /// The age limit with which the log was opened.
    pub log_retain_seconds: Option<u64>,
    /// How long cleaning by key has been working through the streams that are due. 0 if none is.
    pub cleaning_wait_ms: u64,
    /// The number of open transactions.
    pub open_transactions: u64,
    /// The open transaction that began first.
    pub oldest_transaction: Option<TransactionStatus>,
    /// The size of the holes that aborts have left, and that open transactions could leave.
    pub abort_hole_bytes: u64,
    /// The limit for that size. Version 0.1.5 has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort_hole_bytes_max: Option<u64>,
    /// The Kafka producers that all logs of this node remember. Version 0.1.5 does not count them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_producers: Option<u64>,
    /// The limit for that number. There is none below format level 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_producers_max: Option<u64>,
}

/// A consumer and its lag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowConsumer {
    /// `None` for a consumer of the whole log.
    pub stream: Option<String>,
    /// The name of the consumer.
    pub consumer: String,
    /// The number of records that it has not processed.
    pub lag: u64,
}

/// An open transaction. A client that may not read all streams sees only its age.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionStatus {
    /// The transactional id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The time since the transaction began.
    pub age_ms: u64,
    /// Some of the consumers that have not passed its records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting: Option<Vec<String>>,
}

/// The compaction of a log on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionProgress {
    /// Whether compaction was turned on for the log.
    #[serde(rename = "on")]
    pub is_on: bool,
    /// Records below this LSN may have been removed. 0 until the first compaction.
    pub horizon_lsn: u64,
    /// What was dead at this LSN is to be erased. 0 if no erasure was requested.
    pub erase_lsn: u64,
    /// What was dead at this LSN is erased on this node.
    pub erased_lsn: u64,
    /// The number of segments that the current round has finished.
    pub segments_done: u64,
    /// The number of segments in the current round; 0 between two rounds.
    pub segments_total: u64,
    /// The number of segments that wait, in the current round or behind it.
    pub backlog_segments: u64,
    /// Whether that number has grown although compaction works, and has stayed so for a minute.
    pub falls_behind: bool,
    /// The number of segment files that were rewritten since the log was opened.
    pub segments_compacted: u64,
    /// The length of these new files.
    pub written_bytes: u64,
    /// How much shorter they are than the old ones.
    pub freed_bytes: u64,
    /// The name of what keeps compaction from going on.
    pub waits_for: Option<String>,
    /// The same as a sentence, with its details.
    pub waits_because: Option<String>,
}

impl From<StreamsSummary> for StreamsStatus {
    fn from(summary: StreamsSummary) -> StreamsStatus {
        let mut slowest_consumers = Vec::new();
        for (stream, consumer, lag) in summary.slowest {
            slowest_consumers.push(SlowConsumer { stream, consumer, lag });
        }
        let oldest_transaction = summary.oldest_transaction.map(|oldest| TransactionStatus {
            id: Some(oldest.id),
            age_ms: oldest.age_ms,
            waiting: Some(oldest.waiting),
        });
        StreamsStatus {
            streams: summary.streams,
            bytes: summary.bytes,
            dead_bytes: summary.dead_bytes,
            oldest: summary.oldest,
            held_back_because: summary.held_back,
            consumers: summary.consumers,
            lag: summary.lag,
            slowest_consumers,
            overruled: summary.overruled,
            expiry_paused_because: summary.expiry_paused.then(|| EXPIRY_PAUSED.to_owned()),
            log_retain_seconds: summary.log_retain_seconds,
            cleaning_wait_ms: summary.cleaning_wait_ms,
            open_transactions: summary.open_transactions as u64,
            oldest_transaction,
            abort_hole_bytes: summary.abort_hole_bytes,
            abort_hole_bytes_max: Some(summary.abort_hole_bytes_max),
            kafka_producers: Some(summary.kafka_producers as u64),
            kafka_producers_max: summary.kafka_producers_max.map(|count| count as u64),
        }
    }
}

impl From<CompactionStatus> for CompactionProgress {
    fn from(compaction: CompactionStatus) -> CompactionProgress {
        let wait = compaction.waits_for.as_ref();
        CompactionProgress {
            is_on: compaction.is_on,
            horizon_lsn: compaction.horizon_lsn.get(),
            erase_lsn: compaction.erase_lsn.get(),
            erased_lsn: compaction.erased_lsn.get(),
            segments_done: compaction.segments_done,
            segments_total: compaction.segments_total,
            backlog_segments: compaction.backlog_segments,
            falls_behind: compaction.falls_behind,
            segments_compacted: compaction.segments_compacted,
            written_bytes: compaction.written_bytes,
            freed_bytes: compaction.freed_bytes,
            waits_for: wait.map(CompactionWait::name).map(str::to_owned),
            waits_because: wait.map(ToString::to_string),
        }
    }
}
