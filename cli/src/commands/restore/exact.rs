//! `restore --topic` and `--keep-offsets`: copies streams with their offsets and consumers.
//!
//! An *item* is a topic or one stream. One append creates it, and one completes it. In between,
//! its streams are *unfinished*: their content type is [`RESTORING_TYPE`], with the offset that the
//! copy has reached. Kafka's clients wait meanwhile, and nothing expires or is cleaned.
//!
//! Invariants
//!  EXACT-1. A run deletes no record that a client has appended. It replaces only empty streams,
//!      and unfinished ones that end at the noted offset. Test: `an_unfinished_topic_is_replaced`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairnlog_engine::streams::Command;
use cairnlog_engine::streams::server::TOPIC_NOTE;
use cairnlog_kafka::{RESTORING_TYPE, Topic};
use cairnlog_replication::{
    Client, ClientError, ConsumerInfo, NewRecord, Outcome, StreamAppend, StreamError, StreamInfo,
    StreamSettings, TimestampMode,
};
use serde_json::json;

use super::confirming::{ask_nodes, check_space};
use super::records::{change_to, copy_in_batches, send, settings_for_copy, without_keys};
use super::selection::Selected;
use super::space_watch::SpaceWatch;
use super::spool::{Spool, SpooledRecord};
use crate::args::{Cluster, RestoreArgs};
use crate::commands::status::Reached;
use crate::commands::{connecting, facts};
use crate::exit::Failure;
use crate::output::print_message;

/// The maximum number of consumers whose offsets one append commits.
const COMMITS_MAX: usize = 32;
/// The maximum number of attempts to replace a topic that clients keep creating.
const REPLACEMENTS_MAX: usize = 20;
/// Marks that a run with several items has copied all records. The mark and the number of streams
/// are appended to the content type of the last stream.
const FILLED: &str = "; filled=";

/// Refuses early what [`copy`] would refuse, before the records are read from the backup.
pub(super) fn check(
    streams: &[Selected],
    args: &RestoreArgs,
    cluster: &Cluster,
) -> Result<(), Failure> {
    if let Some(stream) = streams.iter().find(|one| one.info.settings.has_type(RESTORING_TYPE)) {
        let name = &stream.info.name;
        let text =
            format!("the backup has an unfinished restore of {name:?}: use another --to-time");
        return Err(Failure::no(text));
    }
    connecting::run(async {
        let destination = Destination { client: connecting::connect(cluster).await?, args };
        if destination.left_to_complete(streams).await?.is_none() {
            destination.check(streams, destination.item_length(streams)).await?;
        }
        destination.client.close().await;
        Ok(())
    })
}

pub(super) fn copy(
    streams: &[Selected],
    spool: &mut Spool,
    args: &RestoreArgs,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let nodes = ask_nodes(cluster, spool)?;
    connecting::run(async {
        let destination = Destination { client: connecting::connect(cluster).await?, args };
        destination.copy(nodes, streams, spool).await?;
        destination.client.close().await;
        Ok(())
    })?;
    spool.clear_progress();

    let infos = streams.iter().map(|stream| &stream.info);
    let records: u64 = infos.clone().map(StreamInfo::kept_records).sum();
    let consumers: BTreeSet<_> =
        infos.flat_map(|info| &info.consumers).map(|one| &one.name).collect();
    let report = match &args.topic {
        Some(topic) => json!({
            "topic": args.new_prefix.as_ref().unwrap_or(topic),
            "partitions": streams.len(),
            "records": records,
            "groups": consumers.len(),
        }),
        None => json!({"streams": streams.len(), "records": records, "consumers": consumers.len()}),
    };
    facts::print(&report, args.directory.format)
}

/// The servers that get the copies.
struct Destination<'a> {
    client: Client,
    args: &'a RestoreArgs,
}

impl Destination<'_> {
    /// The number of streams in each item.
    fn item_length(&self, streams: &[Selected]) -> usize {
        if self.args.topic.is_some() { streams.len() } else { 1 }
    }

    /// Creates all items, fills them, and then completes them.
    async fn copy(
        &self,
        nodes: Vec<Reached>,
        streams: &[Selected],
        spool: &mut Spool,
    ) -> Result<(), Failure> {
        let item_length = self.item_length(streams);
        if let Some(remaining) = self.left_to_complete(streams).await? {
            print_message("an interrupted run has copied all records: completing its streams");
            return self.complete(remaining, item_length).await;
        }
        self.check(streams, item_length).await?;
        let mut watch = check_space(&self.client, nodes, streams, spool).await?;

        // The servers refuse an option before any record is copied.
        for (index, item) in streams.chunks(item_length).enumerate() {
            let created = self.create(item).await;
            created.map_err(|failure| if index == 0 { failure } else { unfinished(failure) })?;
        }
        for item in streams.chunks(item_length) {
            let is_topic = item[0].info.options.notes.contains_key(TOPIC_NOTE);
            for stream in item {
                let filling = Filling::new(&self.client, stream, is_topic);
                if let Err(failure) = filling.run(spool, &mut watch).await {
                    return Err(self.give_up(streams, &mut watch, failure).await);
                }
            }
        }
        // Until now, a repeated run can replace every item. From now on, it completes the rest.
        if streams.len() > item_length
            && let Some(last) = streams.last()
        {
            let end = last.info.sequences.end;
            let filled = format!("{}{FILLED}{}", unfinished_type(end), streams.len());
            let settings = unfinished_settings(&last.info, end).content_type(filled);
            let parts = [part_for(last).setting(settings)];
            send(&self.client, &parts).await.map_err(|error| unfinished(error.into()))?;
        }
        self.complete(streams, item_length).await
    }

    /// After a failed copy: deletes the unfinished streams if they take space that other streams
    /// need. Returns `failure` with a note on what remains.
    async fn give_up(
        &self,
        streams: &[Selected],
        watch: &mut SpaceWatch<'_>,
        failure: Failure,
    ) -> Failure {
        if !watch.detect_lack_of_space().await {
            return unfinished(failure);
        }
        for item in streams.chunks(self.item_length(streams)) {
            if self.clear(item).await.is_err() {
                return unfinished(failure);
            }
        }
        failure.with_note("the unfinished copy was deleted")
    }

    /// If an interrupted run has copied all records and completed some streams, returns the others.
    /// `None` if the copy must start from the beginning.
    async fn left_to_complete<'s>(
        &self,
        streams: &'s [Selected],
    ) -> Result<Option<&'s [Selected]>, Failure> {
        let filled = format!("{FILLED}{}", streams.len());
        let mut completed = streams.len();
        for (index, stream) in streams.iter().enumerate().rev() {
            let Some(info) = self.look_up(&stream.new_name).await? else { return Ok(None) };
            let content_type = info.settings.content_type.as_deref().unwrap_or_default();
            if index + 1 == streams.len() && !content_type.ends_with(&filled) {
                return Ok(None);
            }
            if info.settings.has_type(RESTORING_TYPE) {
                // Streams are completed in order, so another run has left this one.
                if index + 1 != completed {
                    return Ok(None);
                }
                completed = index;
            }
        }
        Ok((completed > 0).then_some(&streams[completed..]))
    }

    async fn look_up(&self, name: &str) -> Result<Option<StreamInfo>, Failure> {
        use StreamError::{Deleted, Expired, Unknown};

        match self.client.stream_info(name).await {
            Err(ClientError::Stream(Unknown(_) | Deleted(_) | Expired(_))) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    async fn complete(&self, streams: &[Selected], item_length: usize) -> Result<(), Failure> {
        for item in streams.chunks(item_length) {
            let parts: Vec<_> = item.iter().map(completion_of).collect();
            send(&self.client, &parts).await.map_err(|error| unfinished(error.into()))?;
        }
        Ok(())
    }

    /// Fails if a destination has records that must stay, or would be replaced without `--confirm`.
    /// Changes nothing.
    async fn check(&self, streams: &[Selected], item_length: usize) -> Result<(), Failure> {
        let mut empty = None;
        for item in streams.chunks(item_length) {
            let existing = self.replaceable(item).await?;
            empty = empty.or(existing.into_iter().find(|info| !is_untouched_copy(info)));
        }
        match empty {
            Some(info) if !self.args.confirm => Err(Failure::no(format!(
                "nothing was copied: {} already exists, but never had a record, and would be \
                 replaced. Stop its consumers first, or they continue at their present offsets. To \
                 proceed, add --confirm",
                self.subject(&info.name)
            ))),
            _ => Ok(()),
        }
    }

    /// The streams that are in the place of an item. Fails if one of them must stay (EXACT-1).
    async fn replaceable(&self, item: &[Selected]) -> Result<Vec<StreamInfo>, Failure> {
        let mut names: BTreeSet<String> = item.iter().map(|one| one.new_name.clone()).collect();
        let mut existing = Vec::new();
        while let Some(name) = names.pop_first() {
            let Some(info) = self.look_up(&name).await? else { continue };
            if info.sequences.end > 0 && !is_untouched_copy(&info) {
                return Err(self.occupied(&info));
            }
            if self.args.topic.is_some() {
                // The present topic may have more partitions.
                names.extend(Topic::of(&info).streams().into_iter().skip(1));
            }
            existing.push(info);
        }
        Ok(existing)
    }

    /// A stream of the destination, as the user has named it: with `--topic`, by its topic.
    fn subject(&self, stream: &str) -> String {
        match &self.args.topic {
            Some(topic) => {
                format!(
                    "the destination topic {:?}",
                    self.args.new_prefix.as_ref().unwrap_or(topic)
                )
            }
            None => format!("the destination stream {stream:?}"),
        }
    }

    fn occupied(&self, info: &StreamInfo) -> Failure {
        let state = if info.settings.has_type(RESTORING_TYPE) {
            "is an unfinished copy to which a client has appended"
        } else {
            "already exists"
        };
        let subject = self.subject(&info.name);
        let failure = Failure::no(format!("{subject} {state}: choose another name with --as"));
        if self.args.topic.is_none() {
            return failure;
        }
        failure.with_note("to bring back a single partition, use --stream with --keep-offsets")
    }

    /// Creates the unfinished streams of an item.
    async fn create(&self, item: &[Selected]) -> Result<(), Failure> {
        let parts: Vec<_> = item.iter().map(creation_of).collect();
        for _ in 0..REPLACEMENTS_MAX {
            match send(&self.client, &parts).await {
                Err(ClientError::Stream(StreamError::Exists(_))) => self.clear(item).await?,
                result => return result.map_err(Failure::from),
            }
        }
        let subject = self.subject(&item[0].new_name);
        Err(Failure::no(format!("clients keep creating {subject}: stop them")))
    }

    /// Deletes the streams that are in the place of an item.
    async fn clear(&self, item: &[Selected]) -> Result<(), Failure> {
        let existing = self.replaceable(item).await?;
        let mut parts = Vec::new();
        for info in &existing {
            if !self.args.confirm && !is_untouched_copy(info) {
                let text = format!(
                    "a client has just created {}: add --confirm",
                    self.subject(&info.name)
                );
                return Err(Failure::no(text));
            }
            let part = StreamAppend::to(&info.name).identified(info.id);
            parts.push(part.expecting(info.sequences.end).deleting());
        }
        if !parts.is_empty() {
            send(&self.client, &parts).await?;
        }
        Ok(())
    }
}

fn unfinished(failure: Failure) -> Failure {
    failure.with_note("the copy is unfinished: run the command again, or delete the copy")
}

fn unfinished_type(next_sequence: u64) -> String {
    format!("{RESTORING_TYPE}; next={next_sequence}")
}

/// Whether a stream is unfinished, and has only records of the backup.
fn is_untouched_copy(info: &StreamInfo) -> bool {
    let content_type = info.settings.content_type.as_deref().unwrap_or_default();
    content_type.split(FILLED).next() == Some(unfinished_type(info.sequences.end).as_str())
}

/// The settings of an unfinished stream that ends at `next_sequence`. The size limit applies from
/// the start, so that it counts every record.
fn unfinished_settings(original: &StreamInfo, next_sequence: u64) -> StreamSettings {
    StreamSettings::default()
        .content_type(unfinished_type(next_sequence))
        .retain_bytes(original.settings.retain_bytes)
}

/// The append that creates the unfinished stream, at the first offset of the original.
fn creation_of(stream: &Selected) -> StreamAppend<'_> {
    let info = &stream.info;
    let mut settings = unfinished_settings(info, info.sequences.start);
    if info.options.keys.is_some() {
        // Whether a log accepts compaction by key depends on the retention, so the creation tries
        // both. `Filling` clears them before it copies records.
        settings.retain_seconds = info.settings.retain_seconds;
    }
    // Another mode would refuse records that are older than the mode, or drop their timestamps.
    let options = change_to(&info.options).timestamps(TimestampMode::ClientPrefer);
    StreamAppend::to(&stream.new_name)
        .creating_new(settings)
        .configuring(options.delete_empty_seconds(None))
        .skipping_to(info.sequences.start)
}

/// An append that only an unfinished stream accepts.
fn part_for(stream: &Selected) -> StreamAppend<'_> {
    StreamAppend::to(&stream.new_name).of_type(RESTORING_TYPE)
}

/// The append that gives an unfinished stream the settings and options of the original. It does not
/// check the end: records that a client has appended after the restored ones do no harm.
fn completion_of(stream: &Selected) -> StreamAppend<'_> {
    let part = part_for(stream)
        .setting(settings_for_copy(&stream.info))
        .configuring(change_to(&stream.info.options));
    if stream.info.is_closed { part.closing() } else { part }
}

/// Gives an unfinished stream its records and consumers.
struct Filling<'a> {
    client: &'a Client,
    stream: &'a Selected,
    /// The most recently active ones come first. Each append also commits the offsets of the first
    /// [`COMMITS_MAX`], so that their workers never get a record that they have processed.
    consumers: Vec<&'a ConsumerInfo>,
    next_sequence: u64,
    /// Whether a record without a timestamp gets its old stream time as one. That is the timestamp
    /// that Kafka's clients have seen.
    dates_records: bool,
}

impl<'a> Filling<'a> {
    fn new(client: &'a Client, stream: &'a Selected, dates_records: bool) -> Filling<'a> {
        let mut consumers = Vec::from_iter(&stream.info.consumers);
        consumers.sort_by_key(|consumer| Reverse(consumer.time_ms));
        let next_sequence = stream.info.sequences.start;
        Filling { client, stream, consumers, next_sequence, dates_records }
    }

    async fn run(mut self, spool: &mut Spool, watch: &mut SpaceWatch<'_>) -> Result<(), Failure> {
        let Selected { index, info, lacks_newest, .. } = self.stream;
        if info.options.keys.is_some() {
            let part = part_for(self.stream).setting(unfinished_settings(info, self.next_sequence));
            send(self.client, &[without_keys(part)]).await?;
        }
        copy_in_batches(spool.read(*index), watch, async |batch| self.append(batch).await).await?;
        if *lacks_newest {
            self.append_marker().await?;
        }
        if self.next_sequence != info.sequences.end {
            let name = &info.name;
            let offset = self.next_sequence;
            return Err(format!("cannot read {name:?} from offset {offset} on in --dir").into());
        }

        // Commit the consumers that the appends have not moved, or that have metadata.
        let moved = if info.sequences.is_empty() { 0 } else { COMMITS_MAX };
        let mut remaining = Vec::new();
        for (index, consumer) in self.consumers.iter().enumerate().rev() {
            if index >= moved || !consumer.metadata.is_empty() {
                remaining.push(*consumer);
            }
        }
        for consumers in remaining.chunks(COMMITS_MAX) {
            match self.commit(consumers).await {
                // Near its limits for consumers and metadata, a stream accepts only single commits.
                Err(error) if error.outcome() == Outcome::Final => {
                    for consumer in consumers.chunks(1) {
                        self.commit(consumer).await?;
                    }
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn append(&mut self, batch: &[SpooledRecord]) -> Result<(), ClientError> {
        let mut part = part_for(self.stream);
        let mut next = self.next_sequence;
        for record in batch {
            let sequence = record.sequence;
            part = part.leaving_hole(sequence - next);
            next = sequence + 1;
            let envelope = record.envelope();
            let old_time = self.dates_records.then_some(record.stream_time_ms);
            let timestamp = envelope.timestamp().or(old_time);
            if let Some(command) = envelope.command() {
                // A trim removes nothing, because the original begins at or after its point.
                part = part.command(command, timestamp);
            } else if let Some(copy) = NewRecord::copy_of(envelope, &record.body) {
                part = part.whole(match timestamp {
                    Some(timestamp) => copy.timestamp(timestamp),
                    None => copy,
                });
            }
        }
        self.advance_to(next, part).await
    }

    /// Fills the last offset if the copy lacks the newest record. A stream cannot end with a hole,
    /// so a trim without an effect goes there. New records then do not get the offsets of lost or
    /// aborted ones.
    async fn append_marker(&mut self) -> Result<(), ClientError> {
        let end = self.stream.info.sequences.end;
        let part = part_for(self.stream).leaving_hole(end - 1 - self.next_sequence);
        self.advance_to(end, part.command(Command::Trim(0), Some(0))).await
    }

    /// Sends a part whose records end before the offset `end`.
    async fn advance_to(&mut self, end: u64, part: StreamAppend<'_>) -> Result<(), ClientError> {
        let info = &self.stream.info;
        let start = self.next_sequence;
        let mut part = part.expecting(start).setting(unfinished_settings(info, end));
        for consumer in self.consumers.iter().take(COMMITS_MAX) {
            if consumer.next > start || start == info.sequences.start {
                part = part.committing(&consumer.name, consumer.next.min(end));
            }
        }
        send(self.client, &[part]).await?;
        self.next_sequence = end;
        Ok(())
    }

    async fn commit(&self, consumers: &[&ConsumerInfo]) -> Result<(), ClientError> {
        let mut part = part_for(self.stream);
        for consumer in consumers {
            part = part.committing_with(&consumer.name, consumer.next, &consumer.metadata);
        }
        send(self.client, &[part]).await
    }
}
