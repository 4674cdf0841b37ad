//! Stores, reads and deletes the offsets of groups, which are the positions of consumers.
//!
//! Invariants
//!  COMMITS-1. A group has one commit in flight, and a read of its offsets waits for that commit.
//!      A commit without a member is in flight only from the end of an adoption on.
//!  COMMITS-2. An offset is reported as missing only if the leader has confirmed that. A consumer
//!      would otherwise jump to the end. Test: `offsets_are_positions` in tests/kafka.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_replication::frontend::{ConsumerFilter, Permission, StreamUse, now_ms};
use cairnlog_replication::{Ack, ConsumerInfo, Lsn, StreamAppend, StreamInfo};
use futures_util::future::join_all;

use super::{Groups, code_of_result};
use crate::broker::Client;
use crate::coordinator::MemberRef;
use crate::names::{signed, stream_of};
use crate::refusal::Refusal;
use crate::topics::{self, summarize_with_consumers};
use crate::wire::ErrorCode;
use crate::wire::messages::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetCommitResponse,
    OffsetCommitResponsePartition, OffsetCommitResponseTopic, OffsetFetchRequest,
    OffsetFetchResponse, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};

const METADATA_BYTES_MAX: usize = 4096;
/// A commit has the appends of this many topics in flight.
const TOPICS_AT_ONCE: usize = 32;
/// The error after which every client asks for its offsets again.
const RETRY_OFFSET_FETCH: ErrorCode = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
/// An unchanged position is written again after this time, which keeps its consumer active.
const REWRITE_MS: u64 = 24 * 3600 * 1000;

/// A partition, with the position of one group.
struct Partition {
    stream: String,
    id: Lsn,
    end: u64,
    position: Option<ConsumerInfo>,
}

impl Partition {
    fn part(&self) -> StreamAppend<'_> {
        StreamAppend::to(&self.stream).identified(self.id)
    }

    /// The append for a commit. `None` if the stream has that position already.
    fn commit<'a>(
        &'a self,
        group: &'a str,
        wanted: &'a OffsetCommitRequestPartition,
    ) -> Result<Option<StreamAppend<'a>>, ErrorCode> {
        let metadata = wanted.committed_metadata.as_deref().unwrap_or_default();
        if metadata.len() > METADATA_BYTES_MAX {
            return Err(ErrorCode::OFFSET_METADATA_TOO_LARGE);
        }
        let next = u64::try_from(wanted.committed_offset).ok().filter(|next| *next <= self.end);
        let next = next.ok_or(ErrorCode::OFFSET_OUT_OF_RANGE)?;
        let is_stored = self.position.as_ref().is_some_and(|position| {
            position.next == next
                && position.metadata == metadata
                && now_ms().saturating_sub(position.time_ms) < REWRITE_MS
        });
        Ok((!is_stored).then(|| self.part().committing_with(group, next, metadata)))
    }
}

/// Turns errors that pass into those of a coordinator, because consumers retry only these.
fn code_for_group(refusal: &Refusal) -> ErrorCode {
    match refusal.code {
        ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => refusal.code,
        ErrorCode::INVALID_CONFIG => ErrorCode::OFFSET_METADATA_TOO_LARGE,
        _ if refusal.is_retriable() => ErrorCode::COORDINATOR_NOT_AVAILABLE,
        code => code,
    }
}

/// Describes partitions of a topic that the client may read.
async fn partitions_of(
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
    let summarize = move |info: StreamInfo| Partition {
        position: info.consumers.into_iter().find(|consumer| *consumer.name == *group),
        stream: info.name,
        id: info.id,
        end: info.sequences.end,
    };
    let found =
        summarize_with_consumers(client, &streams, StreamUse::Look, filter, summarize).await;
    found.into_iter().map(|found| found.map_err(|refusal| code_for_group(&refusal))).collect()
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

async fn store(client: &Client, parts: &[StreamAppend<'_>]) -> Result<(), ErrorCode> {
    let Some(first) = parts.first() else { return Ok(()) };
    let stored = client.streams().append(parts, Ack::Quorum).await;
    stored.map(drop).map_err(|error| {
        let stream = first.stream_name().unwrap_or_default();
        code_for_group(&client.broker.refusal_of_change(stream, error))
    })
}

/// Stores the offsets in one topic with one append. Returns the error code of each partition.
async fn commit_topic(
    client: &Client,
    group: &str,
    topic: &OffsetCommitRequestTopic,
) -> Vec<ErrorCode> {
    let indices: Vec<i32> = topic.partitions.iter().map(|one| one.partition_index).collect();
    let found = partitions_of(client, group, &topic.name, &indices).await;
    // Of several offsets for one partition, the last one counts.
    let mut parts = BTreeMap::new();
    let mut checked = Vec::new();
    for (wanted, partition) in topic.partitions.iter().zip(&found) {
        let part =
            partition.as_ref().map_err(|code| *code).and_then(|one| one.commit(group, wanted));
        checked.push(part.map(|part| drop(parts.insert(wanted.partition_index, part))));
    }
    let parts: Vec<_> = parts.into_values().flatten().collect();
    let stored = store(client, &parts).await;
    checked.into_iter().map(|checked| code_of_result(checked.and(stored))).collect()
}

impl Groups {
    /// Runs in a task of its own, so that the end of its connection cannot let the next commit
    /// overtake it (COMMITS-1).
    pub(crate) async fn commit(
        self: Arc<Self>,
        client: Client,
        request: OffsetCommitRequest,
    ) -> OffsetCommitResponse {
        let group = request.group_id.as_str();
        let member = MemberRef {
            group,
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id_or_member_epoch,
        };
        let _turn = if member.member_id.is_empty() {
            self.take_turn_after_adoption(group).await
        } else {
            self.take_turn(group).await
        };
        let allowed = self
            .handle(&client, group, |coordinator, now| coordinator.handle_commit(member, now))
            .await;

        let commit = async |topic: &OffsetCommitRequestTopic| {
            let codes = match allowed {
                Ok(()) => commit_topic(&client, group, topic).await,
                Err(code) => vec![code; topic.partitions.len()],
            };
            let partitions = topic.partitions.iter().zip(codes).map(|(partition, error_code)| {
                OffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code,
                }
            });
            OffsetCommitResponseTopic { name: topic.name.clone(), partitions: partitions.collect() }
        };
        // The appends of several topics share a write to the disk.
        let mut topics = Vec::new();
        for chunk in request.topics.chunks(TOPICS_AT_ONCE) {
            let mut commits = Vec::new();
            for topic in chunk {
                commits.push(commit(topic));
            }
            topics.extend(join_all(commits).await);
        }
        OffsetCommitResponse { throttle_time_ms: 0, topics }
    }

    pub(crate) async fn fetch_offsets(
        &self,
        client: &Client,
        request: OffsetFetchRequest,
    ) -> OffsetFetchResponse {
        let group = request.group_id.as_str();
        drop(self.take_turn(group).await);
        let mut status = self.handle(client, group, |_, _| Ok(())).await;
        let wants_all = request.topics.is_none();
        let mut wanted = Vec::new();
        match request.topics {
            Some(topics) => {
                wanted.extend(topics.into_iter().map(|one| (one.name, one.partition_indexes)))
            }
            None if status.is_ok() => {
                status = readable_topics(client).await.map(|all| wanted = all)
            }
            None => {}
        }

        let mut topics = Vec::new();
        let mut seen = BTreeSet::new();
        for (name, mut indices) in wanted {
            // A repeated partition would multiply the size of the answer.
            indices.retain(|index| seen.insert((name.clone(), *index)));
            let found = match status {
                Ok(()) => partitions_of(client, group, &name, &indices).await,
                Err(code) => indices.iter().map(|_| Err(code)).collect(),
            };
            let mut partitions: Vec<_> = indices.into_iter().zip(found).map(offset_of).collect();
            // Clients retry only if the whole request has such an error (COMMITS-2).
            if partitions.iter().any(|one| one.error_code == RETRY_OFFSET_FETCH) {
                status = Err(RETRY_OFFSET_FETCH);
            }
            partitions.retain(|partition| !wants_all || partition.committed_offset >= 0);
            if !partitions.is_empty() {
                topics.push(OffsetFetchResponseTopic { name, partitions });
            }
        }
        OffsetFetchResponse { throttle_time_ms: 0, topics, error_code: code_of_result(status) }
    }

    pub(crate) async fn delete(
        &self,
        client: &Client,
        request: DeleteGroupsRequest,
    ) -> DeleteGroupsResponse {
        let mut results = Vec::new();
        // Each name costs a search through all topics, so a repeated one is answered once.
        for group_id in BTreeSet::from_iter(request.groups_names) {
            let error_code = code_of_result(self.delete_offsets(client, &group_id).await);
            results.push(DeletableGroupResult { group_id, error_code });
        }
        DeleteGroupsResponse { throttle_time_ms: 0, results }
    }

    async fn delete_offsets(&self, client: &Client, group: &str) -> Result<(), ErrorCode> {
        let _turn = self.take_turn_after_adoption(group).await;
        self.handle(client, group, |coordinator, now| coordinator.check_empty(group, now)).await?;
        let mut result = Err(ErrorCode::GROUP_ID_NOT_FOUND);
        for (topic, indices) in readable_topics(client).await? {
            let found = partitions_of(client, group, &topic, &indices).await;
            let mut parts = Vec::new();
            for partition in &found {
                match partition {
                    Ok(partition) if partition.position.is_some() => {
                        parts.push(partition.part().removing_consumer(group));
                        result = Ok(());
                    }
                    Ok(_) | Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {}
                    Err(code) => return Err(*code),
                }
            }
            store(client, &parts).await?;
        }
        result
    }
}

/// A partition that does not exist has no offset.
fn offset_of(
    (partition_index, found): (i32, Result<Partition, ErrorCode>),
) -> OffsetFetchResponsePartition {
    let (error_code, position) = match found {
        Ok(partition) => (ErrorCode::NONE, partition.position),
        Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => (ErrorCode::NONE, None),
        Err(ErrorCode::COORDINATOR_NOT_AVAILABLE) => (RETRY_OFFSET_FETCH, None),
        Err(code) => (code, None),
    };
    OffsetFetchResponsePartition {
        partition_index,
        committed_offset: position.as_ref().map_or(-1, |position| signed(position.next)),
        committed_leader_epoch: -1,
        metadata: Some(position.map(|position| position.metadata).unwrap_or_default()),
        error_code,
    }
}
