//! Finds and changes the offsets of a group. The log stores each as the position of a consumer that
//! has the name of the group, in the stream of the partition.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;
use std::sync::Arc;

use cairnlog_replication::{Ack, ConsumerInfo, StreamAppend, StreamInfo};
use cairnlog_server::frontend::{
    ConsumedStreams, ConsumerFilter, Permission, Requester, StreamUse, TOPIC_NOTE,
};

use crate::broker::Client;
use crate::names::{partition_of_stream, stream_of, topic_of_stream};
use crate::refusal::Refusal;
use crate::restoring::unless_restoring;
use crate::topics::{self, summarize_with_consumers};
use crate::wire::ErrorCode;

/// One append moves a consumer in this many streams, which fits into the smallest segment.
const MOVES_MAX: usize = 200;

/// A partition, with the position of one group.
pub(super) struct Partition {
    /// The description of its stream, with the list of consumers emptied.
    pub(super) info: StreamInfo,
    pub(super) position: Option<ConsumerInfo>,
}

impl Partition {
    /// An empty part of an append to this stream. It is refused if another stream has taken the
    /// name.
    pub(super) fn part(&self) -> StreamAppend<'_> {
        StreamAppend::to(&self.info.name).identified(self.info.id)
    }
}

/// The streams in which a group has a position, and that the client may read.
pub(crate) struct GroupStreams<'a> {
    client: &'a Client,
    pages: ConsumedStreams,
}

impl<'a> GroupStreams<'a> {
    pub(crate) async fn find(client: &'a Client, group: &str) -> Result<Self, Refusal> {
        let pages = client.streams().consumed_streams(ConsumerFilter::Named(group.into())).await?;
        Ok(GroupStreams { client, pages })
    }

    /// The descriptions of the next streams, each with the group as its only consumer. `None` after
    /// the last page.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<StreamInfo>>, Refusal> {
        let Some(mut page) = self.pages.next_page().await? else { return Ok(None) };
        page.retain(|info| self.client.may(Permission::Read, &info.name));
        Ok(Some(page))
    }
}

/// The topic and the partition as which Kafka's clients can name a stream.
pub(crate) fn topic_partition(stream: &str) -> Option<(String, i32)> {
    let (first, index) = partition_of_stream(stream);
    Some((topic_of_stream(first)?, index))
}

/// Whether a stream was created as a partition of a topic.
pub(crate) fn is_listed(info: &StreamInfo) -> bool {
    info.options.notes.contains_key(TOPIC_NOTE)
        || topic_partition(&info.name).is_some_and(|(_, index)| index > 0)
}

/// Whether the group has an offset in a partition that the client may read.
pub(super) async fn has_offsets(client: &Client, group: &str) -> Result<bool, ErrorCode> {
    let code_of = |refusal: Refusal| code_for_group(&refusal);
    let mut pages = GroupStreams::find(client, group).await.map_err(code_of)?;
    while let Some(page) = pages.next_page().await.map_err(code_of)? {
        if page.iter().any(|info| topic_partition(&info.name).is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The error code for a response about offsets. The log refuses a consumer's metadata as an invalid
/// setting.
pub(super) fn code_for_group(refusal: &Refusal) -> ErrorCode {
    match refusal.code {
        ErrorCode::INVALID_CONFIG => ErrorCode::OFFSET_METADATA_TOO_LARGE,
        _ => refusal.code_of_coordinator(),
    }
}

/// Describes partitions of a topic that the client may read.
pub(super) async fn partitions_of(
    client: &Client,
    group: &str,
    topic: &str,
    indices: &[i32],
) -> Vec<Result<Partition, ErrorCode>> {
    let readable = |index: &i32| {
        let stream = stream_of(topic, *index)?;
        client.check(Permission::Read, &stream)?;
        Ok(stream)
    };
    let streams: Vec<_> = indices.iter().map(readable).collect();
    let group: Arc<str> = group.into();
    let filter = ConsumerFilter::Named(Arc::clone(&group));
    let summarize = move |info: StreamInfo| {
        unless_restoring(info).map(|mut info| {
            let mut consumers = std::mem::take(&mut info.consumers).into_iter();
            Partition { info, position: consumers.find(|consumer| *consumer.name == *group) }
        })
    };
    let found =
        summarize_with_consumers(client, &streams, StreamUse::Look, filter, summarize).await;
    let found = found.into_iter().map(|found| found.and_then(identity));
    found.map(|found| found.map_err(|refusal| code_for_group(&refusal))).collect()
}

/// The listed topics that the client may read, with the indices of their partitions.
async fn readable_topics(client: &Client) -> Result<Vec<(String, Vec<i32>)>, ErrorCode> {
    let all = topics::list(client).await.map_err(|refusal| code_for_group(&refusal))?;
    let readable = all.into_iter().filter(|(_, topic)| client.may(Permission::Read, &topic.stream));
    Ok(readable.map(|(name, topic)| (name, (0..topic.partitions).collect())).collect())
}

/// The consumers of the listed topics that the client may read.
pub(super) async fn groups_with_offsets(client: &Client) -> Result<BTreeSet<String>, ErrorCode> {
    let names_in = |info: StreamInfo| -> Vec<String> {
        info.consumers.into_iter().map(|consumer| consumer.name).collect()
    };
    let mut groups = BTreeSet::new();
    for (topic, indices) in readable_topics(client).await? {
        // A partition can have a megabyte of names.
        for indices in indices.chunks(16) {
            let streams: Vec<_> = indices.iter().map(|index| stream_of(&topic, *index)).collect();
            let all = ConsumerFilter::All;
            let found = summarize_with_consumers(client, &streams, StreamUse::Look, all, names_in);
            for names in found.await {
                match names {
                    Ok(names) => groups.extend(names),
                    Err(refusal) if refusal.code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => {}
                    Err(refusal) => return Err(code_for_group(&refusal)),
                }
            }
        }
    }
    Ok(groups)
}

/// Appends changes of positions. The server logs deleted ones with the identity of this client.
pub(super) async fn store(client: &Client, parts: &[StreamAppend<'_>]) -> Result<(), Refusal> {
    store_as(Some(client.requester()), client, parts).await
}

/// Like `store`, in the name of `requester`. Without one, the change is the server's own, and is
/// not logged.
pub(super) async fn store_as(
    requester: Option<Requester>,
    client: &Client,
    parts: &[StreamAppend<'_>],
) -> Result<(), Refusal> {
    let Some(first) = parts.first() else { return Ok(()) };
    let stored = client.streams().with_requester(requester).append(parts, Ack::Quorum).await;
    let stream = first.stream_name().unwrap_or_default();
    stored.map(drop).map_err(|error| client.broker.refusal_of_change(stream, error))
}

/// Stores the position of a group in each stream, or deletes it for `None`. This is not atomic.
pub(crate) async fn move_consumer(
    client: &Client,
    group: &str,
    moves: &[(StreamInfo, Option<u64>)],
) -> Result<(), Refusal> {
    let mut parts_by_log: BTreeMap<u32, Vec<StreamAppend<'_>>> = BTreeMap::new();
    for (info, next) in moves {
        let part = StreamAppend::to(&info.name).identified(info.id);
        parts_by_log.entry(info.log).or_default().push(match next {
            Some(next) => part.committing(group, *next),
            None => part.removing_consumer(group),
        });
    }
    for parts in parts_by_log.values() {
        for parts in parts.chunks(MOVES_MAX) {
            store(client, parts).await?;
        }
    }
    Ok(())
}
