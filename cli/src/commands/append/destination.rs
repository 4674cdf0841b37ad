//! The stream or topic that gets the lines: checks it, creates it with `--create`, and chooses the
//! partition of each record.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::StreamLog;
use cairnlog_kafka::{AmbiguousName, Topic, partition_for_key, topic_stream};
use cairnlog_replication::{
    Ack, Client, ClientError, StreamAppend, StreamError, StreamInfo, StreamSettings,
};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::json::ParsedRecord;
use super::transfer::Transfer;
use crate::args::InputFormat;
use crate::commands::partitions::{Partition, resolve, shows_no_stream, unknown_topic};
use crate::commands::similar;
use crate::commands::streams::{GLANCE_TIMEOUT, PAGE_STREAMS, is_absent};
use crate::exit::Failure;
use crate::output::print_message;

/// Where streams are looked up: in a local log, or on servers.
#[derive(Clone, Copy)]
pub(super) enum Catalog<'a> {
    Log(&'a StreamLog),
    Servers { runtime: &'a Runtime, client: &'a Client },
}

impl Catalog<'_> {
    fn info(self, stream: &str) -> Result<StreamInfo, ClientError> {
        match self {
            Catalog::Log(log) => log.info(stream).map_err(ClientError::Stream),
            Catalog::Servers { runtime, client } => runtime.block_on(client.stream_info(stream)),
        }
    }

    /// `None` if there is no such stream.
    fn find(self, stream: &str) -> Result<Option<StreamInfo>, Failure> {
        match self.info(stream) {
            Err(error) if shows_no_stream(&error, stream) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    /// `None` if the time limit is exceeded.
    fn info_within(
        self,
        stream: &str,
        limit: Option<Duration>,
    ) -> Option<Result<StreamInfo, ClientError>> {
        let (Catalog::Servers { runtime, client }, Some(limit)) = (self, limit) else {
            return Some(self.info(stream));
        };
        runtime.block_on(async { timeout(limit, client.stream_info(stream)).await.ok() })
    }

    /// Describes another stream for an optional hint. `None` unless that is possible at once.
    fn glance_at(self, stream: &str) -> Option<StreamInfo> {
        self.info_within(stream, Some(GLANCE_TIMEOUT))?.ok()
    }

    /// The first names with this prefix. Empty after an error, because they only serve a hint.
    fn names(self, prefix: &str) -> Vec<String> {
        let page = match self {
            Catalog::Log(log) => log.list(prefix, None, PAGE_STREAMS).ok(),
            Catalog::Servers { runtime, client } => {
                // A listing needs all logs, and the append must not wait for one that is down.
                let listed = client.list_streams(prefix, None, PAGE_STREAMS);
                runtime.block_on(async { timeout(GLANCE_TIMEOUT, listed).await.ok()?.ok() })
            }
        };
        page.into_iter().flatten().map(|info| info.name).collect()
    }
}

/// One stream, or the partitions of a topic.
pub(super) struct Destination {
    streams: Vec<String>,
    /// Selects the partition for the records without a key. It changes with each batch.
    turn: usize,
    /// Set if the stream is partition 0 of a larger topic, and the user has not asked for that.
    ambiguous: Option<AmbiguousName>,
}

impl Destination {
    /// Creates the stream `name` with `--create`, and else checks that it is open. With `--topic`,
    /// `name` is partition 0. Call this before reading, so that a mistake consumes no input.
    pub(super) fn prepare(
        transfer: &mut Transfer<'_>,
        name: &str,
        catalog: Catalog<'_>,
        append: impl FnOnce(&[StreamAppend<'_>]) -> Result<(), ClientError>,
    ) -> Result<Destination, Failure> {
        let args = transfer.args;
        let named = resolve(name, |stream| catalog.find(stream))?;
        let name = named.stream.as_str();
        let creation = [StreamAppend::to(name).creating(StreamSettings::default())];
        // A description needs a quorum, which an append with a lower level does not wait for.
        // Records with keys do wait, because the stream may be a topic.
        let may_have_keys = args.key.is_some() || args.input_format == InputFormat::Json;
        let may_lack_quorum =
            args.create && !may_have_keys && args.ack.is_some_and(|ack| ack < Ack::Quorum);
        let Some(described) = catalog.info_within(name, may_lack_quorum.then_some(GLANCE_TIMEOUT))
        else {
            append(&creation).map_err(creation_failure)?;
            return Ok(Destination::of(vec![name.to_owned()]));
        };
        let info = match (described, &args.topic) {
            (Err(error), Some(topic)) if is_absent(&error) => return Err(unknown_topic(topic)),
            (Err(error @ ClientError::Stream(_)), None) if args.create => {
                append(&creation).map_err(creation_failure)?;
                if is_absent(&error) {
                    report_creation(name, catalog);
                }
                return Ok(Destination::of(vec![name.to_owned()]));
            }
            (Err(error), None) if is_absent(&error) => {
                return Err(match topic_named(name, catalog) {
                    Some(_) => Failure::no(format!(
                        "there is no stream {name:?}, but a topic: use --topic {name}"
                    )),
                    None if matches!(error, ClientError::Stream(StreamError::Unknown(_))) => {
                        Failure::from(error).with_note("create it first, or add --create")
                    }
                    None => error.into(),
                });
            }
            (info, _) => info?,
        };
        if info.is_closed {
            let next_sequence = info.sequences.end;
            return Err(StreamError::Closed { name: info.name, next_sequence }.into());
        }
        // A JSON stream rejects a badly encoded line with its own message, so no warning is needed.
        transfer.input.checks_encoding &= !info.settings.is_json();

        let Some(topic) = &args.topic else {
            let ambiguous = named.ambiguity(&info);
            let destination = Destination { ambiguous, ..Destination::of(vec![name.to_owned()]) };
            if args.key.is_some() {
                destination.check_takes_keys()?;
            }
            remark_on_partition(info, catalog);
            return Ok(destination);
        };
        let found = Topic::of(&info);
        if found.is_restoring() {
            let text = format!("the restore of the topic {topic} has not finished: wait for it");
            return Err(Failure::no(text));
        }
        Ok(Destination::of(found.streams()))
    }

    fn of(streams: Vec<String>) -> Destination {
        // Begin at a partition that depends on the time, or each short run would use the same one.
        let turn = usize::try_from(now_ms() % streams.len() as u64).unwrap_or(0);
        Destination { streams, turn, ambiguous: None }
    }

    /// The stream, or partition 0 of the topic, under the name with which the log stores it.
    pub(super) fn first_stream(&self) -> &str {
        &self.streams[0]
    }

    /// Whether records with keys are accepted. They are not if the name also stands for a topic
    /// with several partitions, because they would all go to partition 0.
    pub(super) fn takes_keys(&self) -> bool {
        self.ambiguous.is_none()
    }

    /// Fails if one of these records has a key, and `takes_keys` is false.
    pub(super) fn check_keys_of(&self, records: &[ParsedRecord]) -> Result<(), Failure> {
        let has_keys = records.iter().any(|record| record.key().is_some());
        if has_keys { self.check_takes_keys() } else { Ok(()) }
    }

    fn check_takes_keys(&self) -> Result<(), Failure> {
        let Some(ambiguous) = &self.ambiguous else { return Ok(()) };
        let advice =
            format!("where the key selects the partition, use --topic {}", ambiguous.topic);
        Err(ambiguous.refusal(&advice).into())
    }

    /// The parts of the atomic append that stores these records.
    pub(super) fn parts<'a>(&'a mut self, records: &'a [ParsedRecord]) -> Vec<StreamAppend<'a>> {
        self.turn = (self.turn + 1) % self.streams.len();
        let partitions = u32::try_from(self.streams.len()).expect("a topic has few partitions");
        let mut parts: BTreeMap<usize, StreamAppend<'a>> = BTreeMap::new();
        for record in records {
            let index =
                record.key().map_or(self.turn, |key| partition_for_key(key, partitions) as usize);
            let part = parts.remove(&index);
            let part = part.unwrap_or_else(|| StreamAppend::to(&self.streams[index]));
            parts.insert(index, part.whole(record.to_new_record()));
        }
        parts.into_values().collect()
    }
}

/// A server ignores the creation if the token does not allow it, so the stream stays absent.
fn creation_failure(error: ClientError) -> Failure {
    if is_absent(&error) {
        return format!("{error}; to create it, the token needs --manage").into();
    }
    error.into()
}

/// Partition 0 of the topic with this name, if that is another stream than `name`.
fn topic_named(name: &str, catalog: Catalog<'_>) -> Option<String> {
    topic_stream(name).ok().filter(|stream| stream != name && catalog.glance_at(stream).is_some())
}

fn report_creation(name: &str, catalog: Catalog<'_>) {
    let parent = name.rfind('/').map_or("", |slash| &name[..=slash]);
    let remark = if let Some(stream) = topic_named(name, catalog) {
        format!(". It is not the topic {name}, which is stored in {stream:?}: use --topic for that")
    } else if let Some(other) = similar::closest(name, catalog.names(parent)) {
        format!(". A stream with a similar name exists: {other:?}")
    } else {
        String::new()
    };
    print_message(format_args!("created the stream {name:?}{remark}"));
}

/// Warns if the stream is one of several partitions of a topic.
fn remark_on_partition(info: StreamInfo, catalog: Catalog<'_>) {
    let name = info.name.clone();
    let look_up = |first: &str| if first == name { Some(info) } else { catalog.glance_at(first) };
    if let Some(Partition { topic, index }) = Partition::among_several(&name, look_up) {
        print_message(format_args!(
            "{name:?} is partition {index} of the topic {topic}, and gets all records, whatever \
             their keys: use --topic {topic} to choose partitions by key"
        ));
    }
}
