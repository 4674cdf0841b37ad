//! Each way to read or search a log, as a value whose results two logs can compare.

use std::time::{Duration, Instant};

use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::streams::server::{MergeStep, read_merged};
use cairnlog_engine::streams::{StreamError, StreamInfo, StreamRecord, is_operation};
use cairnlog_engine::{Lsn, RecordRef};

use super::node::Node;
use super::twins::{PLAIN, PREFIX};

/// Enough for a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(super) enum Query {
    Info {
        stream: String,
    },
    Read {
        stream: String,
        sequence: u64,
        records_max: usize,
    },
    SequenceAt {
        stream: String,
        lsn: Lsn,
    },
    SequenceAtTime {
        stream: String,
        time_ms: u64,
    },
    SequenceAtTimestamp {
        stream: String,
        timestamp: u64,
    },
    LsnBefore {
        stream: String,
        sequence: u64,
    },
    TrimPointBefore {
        stream: String,
        sequence: u64,
    },
    /// All records of all streams.
    Merged,
    Prefix {
        from_lsn: Lsn,
        records_max: usize,
    },
    /// The records of the whole log that belong to no stream.
    Plain,
    /// Includes dead records, so a prune changes the result.
    Log {
        from_lsn: Lsn,
        records_max: usize,
    },
    /// A prune may change the result.
    LsnAtTime {
        time_ms: u64,
    },
}

fn all_streams(node: &Node) -> Vec<StreamInfo> {
    node.streams.list("", None, 1000).unwrap().0
}

/// Queries about every `stride`-th record of each stream of a log without cold records.
pub(super) fn queries_of(node: &Node, stride: usize) -> Vec<Query> {
    let from_start = Query::Prefix { from_lsn: Lsn::NONE, records_max: usize::MAX };
    let mut queries = vec![Query::Merged, Query::Plain, from_start];
    for StreamInfo { name, sequences, .. } in all_streams(node) {
        let stream = || name.clone();
        let read = |sequence, records_max| Query::Read { stream: stream(), sequence, records_max };
        queries.extend([Query::Info { stream: stream() }, read(sequences.start, usize::MAX)]);
        // These include the offsets in holes.
        for sequence in sequences.clone().step_by(stride) {
            queries.push(read(sequence, 2));
            queries.push(Query::TrimPointBefore { stream: stream(), sequence });
        }
        for next in node.streams.read(&name, sequences.start).unwrap().step_by(stride) {
            let StreamRecord { sequence, record, .. } = next.unwrap();
            queries.push(Query::LsnBefore { stream: stream(), sequence: sequence + 1 });
            queries.push(Query::Prefix { from_lsn: record.lsn, records_max: 2 });
            // Every other search aims just after its record.
            let after = sequence % 2;
            let timestamp = record.stream_time_ms() + after;
            queries.extend([
                Query::SequenceAt { stream: stream(), lsn: record.lsn.plus(after) },
                Query::SequenceAtTime { stream: stream(), time_ms: record.time_ms + after },
                Query::SequenceAtTimestamp { stream: stream(), timestamp },
            ]);
        }
    }
    queries
}

/// The queries about every `stride`-th record of the log whose results a prune may change.
pub(super) fn unpruned_queries_of(node: &Node, stride: usize) -> Vec<Query> {
    let mut queries = vec![Query::Log { from_lsn: Lsn::FIRST, records_max: usize::MAX }];
    for record in node.log().iter(..).unwrap().step_by(stride).map(Result::unwrap) {
        queries.push(Query::Log { from_lsn: record.lsn, records_max: 2 });
        queries.push(Query::LsnAtTime { time_ms: record.time_ms + record.lsn.get() % 2 });
    }
    queries
}

fn describe(record: RecordRef<'_>) -> String {
    // A trim stores a lower bound of an LSN, which a tiered log does not look up.
    let body = if is_operation(record.bytes()) { &[] } else { record.bytes() };
    let times = [record.time_ms, record.stream_time_ms()];
    let key = record.envelope().key();
    format!("{} {times:?} {key:?} {:08x}", record.lsn, crc32fast::hash(body))
}

fn describe_in_stream(next: &StreamRecord) -> String {
    format!("{} {}", next.sequence, describe(next.record.borrowed()))
}

impl Query {
    /// The lines of the result. With `Load`, repeats each call that has begun a download.
    pub(super) fn ask(&self, node: &Node, access: ColdAccess) -> Result<Vec<String>, StreamError> {
        let asker = Asker { node, retries: access == ColdAccess::Load };
        with_cold_access(access, || asker.answer(self))
    }
}

struct Asker<'a> {
    node: &'a Node,
    retries: bool,
}

impl Asker<'_> {
    fn call<T>(&self, mut call: impl FnMut() -> Result<T, StreamError>) -> Result<T, StreamError> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match call() {
                Err(error) if self.retries && error.is_cold_miss() && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                result => return result,
            }
        }
    }

    fn answer(&self, query: &Query) -> Result<Vec<String>, StreamError> {
        let streams = &self.node.streams;
        let line = match query {
            Query::Info { stream } => format!("{:?}", streams.info(stream).0?),
            Query::Read { stream, sequence, records_max } => {
                return self.read(stream, *sequence, *records_max);
            }
            // A search may end anywhere in a hole, so its result is the record that follows.
            Query::SequenceAt { stream, lsn } => {
                return self.read(stream, self.call(|| streams.sequence_at(stream, *lsn))?, 1);
            }
            Query::SequenceAtTime { stream, time_ms } => {
                let sequence = self.call(|| streams.sequence_at_time(stream, *time_ms))?;
                return self.read(stream, sequence, 1);
            }
            Query::SequenceAtTimestamp { stream, timestamp } => {
                let sequence = self.call(|| streams.sequence_at_timestamp(stream, *timestamp))?;
                return self.read(stream, sequence, 1);
            }
            Query::LsnBefore { stream, sequence } => {
                format!("{:?}", self.call(|| streams.lsn_before(stream, *sequence))?)
            }
            Query::TrimPointBefore { stream, sequence } => {
                self.call(|| streams.trim_point_before(stream, *sequence))?.to_string()
            }
            Query::Merged => return self.call(|| self.read_all_merged()),
            Query::Prefix { from_lsn, records_max } => {
                return self.read_prefix(*from_lsn, *records_max);
            }
            Query::Plain => {
                return self.read_log(self.node.log().oldest_lsn(), usize::MAX, PLAIN);
            }
            Query::Log { from_lsn, records_max } => {
                return self.read_log(*from_lsn, *records_max, "");
            }
            Query::LsnAtTime { time_ms } => {
                self.call(|| Ok(self.node.log().lsn_at_time(*time_ms)?))?.to_string()
            }
        };
        Ok(vec![line])
    }

    fn read(
        &self,
        stream: &str,
        mut sequence: u64,
        records_max: usize,
    ) -> Result<Vec<String>, StreamError> {
        let mut lines = Vec::new();
        // An error ends a reader, so each attempt has a new one.
        self.call(|| {
            let mut records = self.node.streams.read(stream, sequence)?;
            while lines.len() < records_max
                && let Some(next) = records.next_record()?
            {
                sequence = next.sequence + 1;
                lines.push(describe_in_stream(&next));
            }
            Ok(())
        })?;
        Ok(lines)
    }

    fn read_all_merged(&self) -> Result<Vec<String>, StreamError> {
        let mut readers = Vec::new();
        for info in all_streams(self.node) {
            readers.push(self.node.streams.read(&info.name, info.sequences.start)?);
        }
        let mut lines = vec![Vec::new(); readers.len()];
        let mut errors = read_merged(readers, |reader, next| {
            lines[reader].push(format!("{reader} {}", describe_in_stream(next)));
            MergeStep::Continue
        });
        match errors.pop() {
            Some((_, error)) => Err(error),
            None => Ok(lines.concat()),
        }
    }

    fn read_prefix(&self, mut lsn: Lsn, records_max: usize) -> Result<Vec<String>, StreamError> {
        let streams = &self.node.streams;
        let limits = (records_max.min(50), 1 << 20);
        let mut lines = Vec::new();
        while lines.len() < records_max && lsn < streams.committed_lsn() {
            let (page, next_lsn) = self.call(|| streams.read_folder(PREFIX, lsn, limits))?;
            assert!(next_lsn > lsn, "the read does not advance from LSN {lsn}");
            for (stream, next) in &page {
                lines.push(format!("{stream} {}", describe_in_stream(next)));
            }
            lsn = next_lsn;
        }
        lines.truncate(records_max);
        Ok(lines)
    }

    /// Reads the records of the whole log that begin with `start`.
    fn read_log(
        &self,
        mut from_lsn: Lsn,
        records_max: usize,
        start: &str,
    ) -> Result<Vec<String>, StreamError> {
        let mut lines = Vec::new();
        self.call(|| {
            let mut records = self.node.log().iter(from_lsn..)?.skipping_removed();
            while lines.len() < records_max
                && let Some(record) = records.next_record()?
            {
                from_lsn = record.lsn.next();
                if record.bytes().starts_with(start.as_bytes()) {
                    lines.push(describe(record));
                }
            }
            Ok(())
        })?;
        Ok(lines)
    }
}
