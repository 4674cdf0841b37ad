//! Serves OffsetCommit and TxnOffsetCommit, with which a group stores how far it has read.
//!
//! The coordinator first checks the member. Each offset is then stored in the stream of its
//! partition, as the position of a consumer with the name of the group. `label` adds what a
//! position cannot express, and `eviction` makes room for new groups.
//!
//! Invariants
//!  COMMITS-1. A group has one commit in flight, or only those of transactions. A read of its
//!      offsets waits for them.
//!      A commit without a generation first waits until a new coordinator has stopped adopting the
//!      members of its predecessor, because only then is a group known to be empty.
//!  COMMITS-5. In log 1, offsets are stored only under the leader that has checked their member,
//!      because the next one may have given its partitions away.
//!  COMMITS-3. An offset that is negative or beyond the end does not move the position, so a native
//!      consumer skips nothing. Test: `any_offset_comes_back` in tests/kafka.
//!  COMMITS-6. An offset from before a possible loss of records keeps its leader epoch, so that the
//!      next consumer checks it. Test: `epochs_end_where_records_were_lost` in tests/kafka.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_replication::{Ack, ClientError, Epoch};
use cairnlog_server::frontend::{InTransaction, now_ms};
use futures_util::future::join_all;

use super::label::Committed;
use super::positions::{Partition, code_for_group, partitions_of};
use super::{Groups, code_of_result, markers};
use crate::broker::Client;
use crate::coordinator::{self, MemberRef, TopicName};
use crate::epochs::{EpochQuery, Epochs};
use crate::producers::permitted_transaction;
use crate::wire::ErrorCode;
use crate::wire::messages::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
};

/// The longest text that a client may store with an offset.
const METADATA_BYTES_MAX: usize = 4096;
/// A commit has the appends of this many topics in flight.
const TOPICS_AT_ONCE: usize = 32;
/// An unchanged position is written again after this time, which keeps its consumer active.
const REWRITE_MS: u64 = 24 * 3600 * 1000;
/// A position that `eviction` may delete is written again sooner, because the oldest ones go first.
const REWRITE_EVICTABLE_MS: u64 = 60_000;

/// A position to store.
struct NewPosition<'a> {
    partition: &'a Partition,
    next: u64,
    metadata: String,
    /// Whether the stream has that position already.
    is_stored: bool,
}

/// A commit that the coordinator has allowed.
#[derive(Clone, Copy)]
struct Allowed<'a> {
    /// The epoch in which its member was checked.
    epoch: Epoch,
    /// The transaction that the offsets join.
    transaction: Option<&'a InTransaction>,
}

/// The position that stands for a committed offset. `is_new_evictable` applies if the group has no
/// position in the partition yet. `only_markers_follow` comes from [`offsets_before_markers`].
fn position_for<'a>(
    partition: &'a Partition,
    wanted: &OffsetCommitRequestPartition,
    is_new_evictable: bool,
    only_markers_follow: &BTreeSet<(&str, u64)>,
    epochs: &Epochs,
) -> Result<NewPosition<'a>, ErrorCode> {
    let metadata = wanted.committed_metadata.as_deref().unwrap_or_default();
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(ErrorCode::OFFSET_METADATA_TOO_LARGE);
    }
    let offset = wanted.committed_offset;
    let position = partition.position.as_ref();
    let end = partition.info.sequences.end;
    let unmoved = position.map_or(partition.info.sequences.start, |position| position.next);
    let next = match u64::try_from(offset) {
        Ok(next) if only_markers_follow.contains(&(partition.info.name.as_str(), next)) => end,
        Ok(next) if next <= end => next,
        // COMMITS-3.
        _ => unmoved,
    };
    let is_evictable = position.map_or(is_new_evictable, |one| Committed::of(one).is_evictable);
    // COMMITS-6.
    let doubtful_epoch = match epochs.check(&partition.info, wanted.committed_leader_epoch) {
        Err(ErrorCode::FENCED_LEADER_EPOCH) => Some(wanted.committed_leader_epoch),
        // A later epoch than the log's is from another cluster.
        Ok(_) | Err(ErrorCode::UNKNOWN_LEADER_EPOCH) => None,
        Err(_) => return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE),
    };
    let metadata = Committed { offset, metadata, is_evictable, doubtful_epoch }.encode(next);

    let rewrite_ms = if is_evictable { REWRITE_EVICTABLE_MS } else { REWRITE_MS };
    let is_stored = position.is_some_and(|position| {
        // Even the same position overtakes an offset that is pending in a transaction.
        !partition.info.pending_consumers.contains(&position.name)
            && position.next == next
            && position.metadata == metadata
            && now_ms().saturating_sub(position.time_ms) < rewrite_ms
    });
    Ok(NewPosition { partition, next, metadata, is_stored })
}

/// The committed offsets, with their streams, after which only the markers of erasures follow:
/// commands that take an offset, but that no application sees. Such an offset is stored as the end
/// of its stream, so that the group has no lag.
async fn offsets_before_markers<'a>(
    client: &Client,
    topic: &OffsetCommitRequestTopic,
    found: &'a [Result<Partition, ErrorCode>],
    allowed: Allowed<'_>,
) -> BTreeSet<(&'a str, u64)> {
    // An erasure leaves a hole. As in Kafka, the marker of a transaction may count as lag.
    let mut near_holes = Vec::new();
    for (wanted, partition) in topic.partitions.iter().zip(found) {
        if let Ok(Partition { info, .. }) = partition
            && allowed.transaction.is_none()
            && info.removed_records > 0
            && let Ok(offset) = u64::try_from(wanted.committed_offset)
            && info.sequences.contains(&offset)
            && info.sequences.end - offset <= markers::LAG_MAX
        {
            near_holes.push((info, offset));
        }
    }
    markers::finished(client, &near_holes).await
}

/// The result of [`store_offsets`].
struct Attempt {
    /// Whether each offset is valid.
    checked: Vec<Result<(), ErrorCode>>,
    /// Whether the valid ones are stored.
    stored: Result<(), ClientError>,
}

/// Stores the valid offsets of a topic with one append. `found` has the partition of each offset.
async fn store_offsets(
    client: &Client,
    group: &str,
    topic: &OffsetCommitRequestTopic,
    found: &[Result<Partition, ErrorCode>],
    is_new_evictable: bool,
    allowed: Allowed<'_>,
) -> Attempt {
    let only_markers_follow = offsets_before_markers(client, topic, found, allowed).await;
    let epochs = EpochQuery::of(found.iter().flatten().map(|one| &one.info));
    let epochs = epochs.run(client).await;

    // Of several offsets for one partition, the last one counts.
    let mut positions = BTreeMap::new();
    let mut checked = Vec::new();
    for (wanted, partition) in topic.partitions.iter().zip(found) {
        let position = match partition {
            Ok(partition) => {
                position_for(partition, wanted, is_new_evictable, &only_markers_follow, &epochs)
            }
            Err(code) => Err(*code),
        };
        match position {
            Ok(position) => {
                positions.insert(wanted.partition_index, position);
                checked.push(Ok(()));
            }
            Err(code) => checked.push(Err(code)),
        }
    }

    let mut parts = Vec::new();
    for one in positions.values() {
        let part = one.partition.part().committing_with(group, one.next, &one.metadata);
        match allowed.transaction {
            Some(transaction) => parts.push(part.in_transaction(transaction)),
            None if one.is_stored => {}
            None => parts.push(part),
        }
    }
    if parts.is_empty() {
        return Attempt { checked, stored: Ok(()) };
    }
    // COMMITS-5.
    let stored = if positions.values().all(|one| one.partition.info.log <= 1) {
        client.streams().append_as_leader(allowed.epoch, parts).await
    } else {
        client.streams().append(&parts, Ack::Quorum).await.map(drop)
    };
    Attempt { checked, stored }
}

impl Groups {
    /// Stores the offsets in one topic with one append. Returns the error code of each partition.
    async fn commit_topic(
        &self,
        client: &Client,
        group: &str,
        topic: &OffsetCommitRequestTopic,
        allowed: Allowed<'_>,
    ) -> Vec<ErrorCode> {
        let indices: Vec<i32> = topic.partitions.iter().map(|one| one.partition_index).collect();
        let found = partitions_of(client, group, &topic.name, &indices).await;
        if allowed.transaction.is_some()
            && let Err(refusal) =
                found.iter().flatten().try_for_each(|one| client.broker.check_first_log(&one.info))
        {
            return vec![refusal.code; indices.len()];
        }
        let entered = streams_without_position(&found);
        let _permit = if entered.is_empty() { None } else { self.newcomers.acquire().await.ok() };
        let is_new_evictable = match self.make_space(client, &topic.name, &entered).await {
            Ok(is_evictable) => is_evictable,
            Err(code) => return vec![code; indices.len()],
        };

        let Attempt { checked, stored } =
            store_offsets(client, group, topic, &found, is_new_evictable, allowed).await;
        let stream = found.iter().flatten().next().map_or("", |one| one.info.name.as_str());
        let stored =
            stored.map_err(|error| code_for_group(&client.broker.refusal_of_change(stream, error)));
        checked.into_iter().map(|checked| code_of_result(checked.and(stored))).collect()
    }

    /// Serves OffsetCommit. Runs in a task of its own, so that the end of its connection cannot let
    /// the next commit overtake it (COMMITS-1).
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
        let _guard = if member.generation < 0 {
            self.lock_group_after_adoption(group).await
        } else {
            self.lock_group(group).await
        };
        let allowed = async {
            client.check_group(group).map_err(|refusal| refusal.code)?;
            let (epoch, _) = self.term_of(&client)?;
            let partitions = partitions_in(&request.topics);
            self.handle(&client, group, |coordinator, now| {
                coordinator.handle_commit(member, &partitions, now)
            })
            .await?;
            Ok(Allowed { epoch, transaction: None })
        };
        let topics = self.commit_topics(&client, group, &request.topics, allowed.await).await;
        OffsetCommitResponse { throttle_time_ms: 0, topics }
    }

    /// Like [`Groups::commit`], for offsets that join a transaction.
    pub(crate) async fn commit_in_transaction(
        self: Arc<Self>,
        client: Client,
        request: TxnOffsetCommitRequest,
    ) -> TxnOffsetCommitResponse {
        let group = request.group_id.as_str();
        let member = MemberRef {
            group,
            member_id: &request.member_id,
            instance_id: request.group_instance_id.as_deref(),
            generation: request.generation_id,
        };
        let transaction = permitted_transaction(
            &client,
            &request.transactional_id,
            request.producer_id,
            request.producer_epoch,
        );
        let wanted: Vec<_> = request.topics.into_iter().map(plain_topic).collect();
        let partitions = partitions_in(&wanted);
        let _guard = self.lock_group_shared(group).await;
        let allowed = async {
            let transaction = transaction.as_ref().map_err(|refusal| refusal.code)?;
            let (epoch, _) = self.term_of(&client)?;
            self.handle(&client, group, |coordinator, now| {
                coordinator.handle_transactional_commit(member, &partitions, now)
            })
            .await?;
            Ok(Allowed { epoch, transaction: Some(transaction) })
        };
        let topics = self.commit_topics(&client, group, &wanted, allowed.await).await;
        TxnOffsetCommitResponse { throttle_time_ms: 0, topics }
    }

    /// Stores the offsets of all topics. If the commit was not allowed, each partition gets that
    /// error.
    async fn commit_topics(
        &self,
        client: &Client,
        group: &str,
        wanted: &[OffsetCommitRequestTopic],
        allowed: Result<Allowed<'_>, ErrorCode>,
    ) -> Vec<OffsetCommitResponseTopic> {
        let commit = async |topic: &OffsetCommitRequestTopic| {
            let codes = match allowed {
                Ok(allowed) => self.commit_topic(client, group, topic, allowed).await,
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
        for chunk in wanted.chunks(TOPICS_AT_ONCE) {
            let mut commits = Vec::new();
            for topic in chunk {
                commits.push(commit(topic));
            }
            topics.extend(join_all(commits).await);
        }
        topics
    }
}

fn partitions_in(topics: &[OffsetCommitRequestTopic]) -> Vec<coordinator::Partition> {
    let mut partitions = Vec::new();
    for topic in topics {
        let name = TopicName::from(topic.name.as_str());
        for wanted in &topic.partitions {
            let index = wanted.partition_index;
            partitions.push(coordinator::Partition { topic: Arc::clone(&name), index });
        }
    }
    partitions
}

/// The partitions in which the group is new.
fn streams_without_position(found: &[Result<Partition, ErrorCode>]) -> BTreeSet<String> {
    let partitions = found.iter().flatten().filter(|one| one.position.is_none());
    partitions.map(|one| one.info.name.clone()).collect()
}

/// The offsets of a transaction, in the type of an ordinary commit.
fn plain_topic(topic: TxnOffsetCommitRequestTopic) -> OffsetCommitRequestTopic {
    let partitions = topic.partitions.into_iter().map(|partition| OffsetCommitRequestPartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        committed_metadata: partition.committed_metadata,
        ..Default::default()
    });
    OffsetCommitRequestTopic { name: topic.name, partitions: partitions.collect() }
}
