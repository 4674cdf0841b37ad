//! The request of a simulated client for one append.

use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{NewRecord, ProducerBatch, StreamAppend, StreamSettings};
use cairnlog_format::bundle::NewBundle;

use crate::admission::{Append, Content};
use crate::sim::keyed::{DESCRIPTIONS, KeyedChange};
use crate::sim::record::{Condition, LIMITED_STREAMS, RecordHeader, SCRATCH_STREAMS};
use crate::sim::transactional::Call;

/// The stream to which writers append under the condition of a sequence number.
pub(super) const JOBS: &str = "jobs";
/// The stream to which workers append one result for each job.
pub(super) const RESULTS: &str = "results";
/// The consumer of [`JOBS`] that the workers share.
const WORKERS: &str = "workers";
/// The scratch streams whose records have a key and a timestamp.
pub(super) const STREAMS_WITH_ENVELOPES: [&str; 2] = ["s3", "s4"];
/// The scratch stream in which each append is the batch of a new producer.
const STREAM_WITH_BATCHES: &str = "s2";
/// The key of every record in [`STREAMS_WITH_ENVELOPES`].
pub(super) const KEY: &[u8] = b"key";

/// One attempt of an append.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) ack: Ack,
    pub(super) change: Change,
    /// `None` if the append is not idempotent.
    pub(super) sequence: Option<Sequence>,
    /// Exactly one, except for [`Change::Log`], a bundle, and the changes that add no record.
    pub(super) records: Vec<Vec<u8>>,
    /// The same records as a bundle. Only a [`Change::Stream`] can have one.
    pub(super) bundle: Option<NewBundle>,
    /// Where the response goes. `None` for a client that does not wait for it.
    pub(super) reply_to: Option<Attempt>,
    /// What had been acknowledged when the request was sent. No response may contradict that.
    pub(super) known: Acknowledged,
    /// Whether all earlier records of the producer were acknowledged at `quorum` or `all`.
    pub(super) follows_committed: bool,
}

/// What an append changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Adds records that belong to no stream.
    Log {
        expected_lsn: Option<Lsn>,
    },
    /// Adds a record to a stream, and creates the stream if necessary.
    Stream(&'static str),
    /// Like [`Change::Stream`]. If the stream is created, it gets this limit.
    LimitedStream(&'static str, Limit),
    SetLimit(&'static str, Limit),
    DeleteStream(&'static str),
    /// Changes a stream with keys, and adds the record that describes the change.
    Keyed(KeyedChange),
    Transactional(Call),
    /// Turns compaction on, and erases what was dead at this LSN, which may be 0.
    Erase(Lsn),
    /// Makes the log tiered. Its oldest record has this LSN.
    Tier(Lsn),
    /// Adds a job if it gets this sequence number.
    Job(u64),
    /// Adds the result of a job, and commits the position after that job.
    Result(u64),
}

/// The setting that removes records of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    None,
    AgeSeconds(u64),
    Bytes(u64),
    IdleSeconds(u64),
}

impl Limit {
    fn settings(self) -> StreamSettings {
        let settings = StreamSettings::default();
        match self {
            Limit::None => settings,
            Limit::AgeSeconds(seconds) => settings.retain_seconds(seconds),
            Limit::Bytes(bytes) => settings.retain_bytes(bytes),
            Limit::IdleSeconds(seconds) => settings.expire_idle_seconds(seconds),
        }
    }
}

/// Identifies the lane in which a producer has sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    /// The index of the producer among the clients.
    pub(super) client: usize,
    /// Counts the lanes of that producer.
    pub(super) lane: u64,
    /// Counts the appends of that producer.
    pub(super) append: u64,
}

/// How many jobs and results were acknowledged at `quorum` or `all`, to any client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Acknowledged {
    pub(super) jobs: u64,
    pub(super) results: u64,
}

impl Change {
    /// The condition that the records of this change carry.
    pub(super) fn condition(self) -> Condition {
        match self {
            Change::Log { expected_lsn: Some(lsn) } => Condition::Lsn(lsn),
            Change::Keyed(_) => Condition::Keyed,
            Change::Job(job) => Condition::Job(job),
            Change::Result(job) => Condition::Result(job),
            Change::Stream(stream) => {
                let index = SCRATCH_STREAMS.iter().position(|name| *name == stream);
                Condition::InStream(index.expect("clients pick one of these streams"))
            }
            Change::LimitedStream(stream, _) => {
                let index = LIMITED_STREAMS.iter().position(|name| *name == stream);
                Condition::InLimitedStream(index.expect("clients pick one of these streams"))
            }
            Change::Log { .. }
            | Change::SetLimit(..)
            | Change::DeleteStream(_)
            | Change::Transactional(_)
            | Change::Erase(_)
            | Change::Tier(_) => Condition::None,
        }
    }
}

impl Request {
    /// A request of a client that does not wait for the response.
    pub(super) fn without_records(ack: Ack, change: Change) -> Request {
        Request {
            ack,
            change,
            sequence: None,
            records: Vec::new(),
            bundle: None,
            reply_to: None,
            known: Acknowledged::default(),
            follows_committed: false,
        }
    }

    /// The parts of an append to streams; none for an append to the log. The part with the record
    /// comes first.
    pub(super) fn parts(&self) -> Vec<StreamAppend<'_>> {
        if let (Change::Stream(stream), Some(bundle)) = (self.change, &self.bundle) {
            // A part that may create its stream would be stored as ordinary records.
            let mut part = StreamAppend::to(stream);
            part.push_bundle(bundle);
            return vec![part];
        }
        let with_records = |stream| {
            StreamAppend::to(stream).creating(StreamSettings::default()).records(&self.records)
        };
        match self.change {
            Change::Log { .. } => Vec::new(),
            Change::Stream(stream) if STREAMS_WITH_ENVELOPES.contains(&stream) => {
                let part = StreamAppend::to(stream).creating(StreamSettings::default());
                vec![self.records.iter().fold(part, |part, body| part.whole(whole_record(body)))]
            }
            Change::Stream(STREAM_WITH_BATCHES) => {
                let producer = self.record_numbers().next().expect("the request has a record");
                let batch = ProducerBatch::new(producer, 0, 0, 1);
                vec![with_records(STREAM_WITH_BATCHES).with_batch(batch)]
            }
            Change::Stream(stream) => vec![with_records(stream)],
            Change::LimitedStream(stream, limit) => {
                vec![StreamAppend::to(stream).creating(limit.settings()).records(&self.records)]
            }
            Change::SetLimit(stream, limit) => {
                vec![StreamAppend::to(stream).setting(limit.settings())]
            }
            Change::DeleteStream(stream) => vec![StreamAppend::to(stream).deleting()],
            Change::Keyed(change) => {
                vec![with_records(DESCRIPTIONS), change.part(&self.records[0])]
            }
            Change::Transactional(call) => call.parts(&self.records),
            Change::Erase(Lsn::NONE) => vec![StreamAppend::to_log().compacting()],
            Change::Erase(end_lsn) => vec![StreamAppend::to_log().erasing(end_lsn)],
            Change::Tier(oldest_lsn) => vec![StreamAppend::to_log().tiering(oldest_lsn)],
            Change::Job(job) => vec![with_records(JOBS).expecting(job)],
            Change::Result(job) => {
                let commit = StreamAppend::to(JOBS).committing_from(WORKERS, job..job + 1);
                vec![with_records(RESULTS), commit]
            }
        }
    }

    /// The request as the admitter takes it. `parts` are its [`Request::parts`].
    pub(super) fn as_append<'a>(&'a self, parts: &'a [StreamAppend<'a>]) -> Append<'a> {
        let content = match self.change {
            Change::Log { expected_lsn } => {
                Content::Records { records: &self.records, expected_lsn }
            }
            _ => Content::Streams(parts),
        };
        let bytes = self.records.iter().map(Vec::len).sum();
        Append { ack: self.ack, sequence: self.sequence, content, bytes }
    }

    /// The unique numbers of the records.
    pub(super) fn record_numbers(&self) -> impl Iterator<Item = u64> {
        self.records.iter().filter_map(|record| Some(RecordHeader::decode(record)?.number))
    }
}

/// A record with a key, and with a timestamp that is unrelated to those of its neighbors: none, in
/// the past, or in the future.
fn whole_record(body: &[u8]) -> NewRecord<'_> {
    let record = NewRecord::new(body).key(KEY);
    let arbitrary = u64::from(crc32fast::hash(body));
    match arbitrary % 3 {
        0 => record,
        1 => record.timestamp(arbitrary % 100_000),
        _ => record.timestamp(u64::MAX - arbitrary),
    }
}
