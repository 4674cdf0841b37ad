//! A `StreamLog` with a few streams, their consumers and one producer, and its model.

use std::collections::BTreeMap;
use std::sync::Arc;

use arbitrary::Arbitrary;
use cairnlog_engine::Config;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};

use super::{Failed, Subject, record_of};

const NAMES: [&str; 3] = ["orders/eu", "orders/us", "mails"];
const CONSUMERS: [&str; 2] = ["mailer", "indexer"];
const PRODUCER: &str = "shop";
/// Two records of this length fit into one batch, with the operations beside them.
const RECORD_BYTES_MAX: usize = 9 << 10;

#[derive(Arbitrary, Clone, Copy, Debug)]
pub(super) struct Change {
    stream: u8,
    action: Action,
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum Action {
    Create,
    /// Appends two records to a stream that must exist.
    Append {
        bytes: u16,
    },
    /// Appends one record each to this stream and the next one, and creates those that are missing.
    AppendToTwo {
        bytes: u16,
    },
    /// Appends a record as the next request of the producer.
    Produce {
        bytes: u16,
    },
    /// Sends the newest request of the producer again.
    Repeat,
    Commit {
        consumer: u8,
        record: u8,
    },
    Trim {
        record: u8,
    },
    Close,
    Delete,
    Checkpoint,
    DropUnused,
}

impl Change {
    fn name(self) -> &'static str {
        NAMES[usize::from(self.stream) % NAMES.len()]
    }

    fn next_name(self) -> &'static str {
        NAMES[(usize::from(self.stream) + 1) % NAMES.len()]
    }
}

fn consumer_name(consumer: u8) -> &'static str {
    CONSUMERS[usize::from(consumer) % CONSUMERS.len()]
}

fn record(step: u64, bytes: u16) -> Vec<u8> {
    record_of(step, usize::from(bytes) % RECORD_BYTES_MAX)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Stream {
    /// The sequence number of the first record kept.
    first: u64,
    /// The checksums of the records from `first` on.
    records: Vec<u32>,
    is_closed: bool,
    consumers: BTreeMap<String, u64>,
    /// The number of requests of the producer.
    requests: u64,
}

impl Stream {
    fn end(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    /// A sequence number of the stream, its end, or the one after that.
    fn some_sequence(&self, record: u8) -> u64 {
        self.first + u64::from(record) % (self.end() - self.first + 2)
    }

    fn append(&mut self, record: &[u8]) -> Option<()> {
        (!self.is_closed).then(|| self.records.push(crc32fast::hash(record)))
    }
}

type Model = BTreeMap<&'static str, Stream>;

pub(super) struct Streams(StreamLog);

impl Streams {
    /// The stream as the log has it. The log does not report the requests of a producer.
    fn read(&self, name: &str, requests: u64) -> Result<Stream, StreamError> {
        let info = self.0.info(name)?;
        let consumers = info.consumers.into_iter().map(|consumer| (consumer.name, consumer.next));
        let mut stream = Stream {
            first: info.sequences.start,
            records: Vec::new(),
            is_closed: info.is_closed,
            consumers: consumers.collect(),
            requests,
        };
        let mut records = self.0.read(name, stream.first)?;
        while let Some(record) = records.next_record()? {
            assert_eq!(record.sequence, stream.end(), "C1: a gap or a repetition in {name}");
            stream.records.push(crc32fast::hash(record.record.bytes()));
        }
        assert_eq!(stream.end(), info.sequences.end, "C1: records of {name} are missing");
        Ok(stream)
    }
}

impl Subject for Streams {
    type Change = Change;
    type Model = Model;

    fn open(disk: Arc<dyn Disk>, config: Config) -> Result<Streams, String> {
        StreamLog::open_on(disk, config).map(Streams).map_err(|error| error.to_string())
    }

    fn predict(model: &Model, change: &Change, step: u64) -> Option<Model> {
        let mut model = model.clone();
        let name = change.name();
        match change.action {
            Action::Create if model.contains_key(name) => return None,
            Action::Create => drop(model.insert(name, Stream::default())),
            Action::Append { bytes } => {
                let stream = model.get_mut(name)?;
                stream.append(&record(step, bytes))?;
                stream.append(&record(step, bytes / 2))?;
            }
            Action::AppendToTwo { bytes } => {
                model.entry(name).or_default().append(&record(step, bytes))?;
                model.entry(change.next_name()).or_default().append(&record(step, bytes))?;
            }
            Action::Produce { bytes } => {
                let stream = model.get_mut(name)?;
                stream.append(&record(step, bytes))?;
                stream.requests += 1;
            }
            Action::Commit { consumer, record } => {
                let stream = model.get_mut(name)?;
                let next =
                    Some(stream.some_sequence(record)).filter(|next| *next <= stream.end())?;
                stream.consumers.insert(consumer_name(consumer).to_owned(), next);
            }
            Action::Trim { record } => {
                let stream = model.get_mut(name)?;
                let first = stream.some_sequence(record);
                let trimmed = usize::try_from(first - stream.first).expect("a few records");
                stream.records = stream.records.get(trimmed..)?.to_vec();
                stream.first = first;
            }
            Action::Close => {
                model.get_mut(name).filter(|stream| !stream.is_closed)?.is_closed = true
            }
            Action::Delete => drop(model.remove(name)?),
            Action::Repeat | Action::Checkpoint | Action::DropUnused => {}
        }
        Some(model)
    }

    fn change(&self, model: &Model, change: &Change, step: u64) -> Result<(), Failed> {
        let log = &self.0;
        let name = change.name();
        let known = model.get(name).cloned().unwrap_or_default();
        let produce = |record: &[u8], request| {
            let append = StreamAppend::to(name).record(record).by_producer(PRODUCER, 0, request);
            log.append_all(&[append]).map(drop)
        };
        let changed = match change.action {
            Action::Create => log.create(name, StreamSettings::default()),
            Action::Append { bytes } => log
                .append(name, &[record(step, bytes), record(step, bytes / 2)])
                .map(|sequences| assert_eq!(sequences, known.end()..known.end() + 2, "C1")),
            Action::AppendToTwo { bytes } => {
                let record = record(step, bytes);
                let appends = [name, change.next_name()].map(|name| {
                    StreamAppend::to(name).creating(StreamSettings::default()).record(&record)
                });
                log.append_all(&appends).map(drop)
            }
            Action::Produce { bytes } => produce(&record(step, bytes), known.requests),
            Action::Repeat if known.requests == 0 => Ok(()),
            Action::Repeat => produce(b"C5: a duplicate", known.requests - 1),
            Action::Commit { consumer, record } => {
                log.commit(name, consumer_name(consumer), known.some_sequence(record))
            }
            Action::Trim { record } => log.trim(name, known.some_sequence(record)),
            Action::Close => log.close_stream(name),
            Action::Delete => log.delete(name),
            Action::Checkpoint => log.checkpoint(),
            Action::DropUnused => log.drop_unused().map(drop),
        };
        changed.map_err(|error| match error {
            StreamError::Append(error) => Failed::of_append(&error),
            StreamError::Change(ChangeError::NotTaken(_) | ChangeError::Full(_)) => Failed::NoSpace,
            error if error.is_refusal() => Failed::Refused(error.to_string()),
            error => Failed::Storage(error.to_string()),
        })
    }

    fn is_in(&self, model: &Model) -> Result<bool, String> {
        let listed = self.0.list("", None, NAMES.len() + 1).map_err(|error| error.to_string())?;
        if !listed.iter().map(|info| info.name.as_str()).eq(model.keys().copied()) {
            return Ok(false);
        }
        for (name, known) in model {
            if self.read(name, known.requests).map_err(|error| error.to_string())? != *known {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn close(self) -> Result<(), String> {
        self.0.close().map_err(|error| error.to_string())
    }
}
