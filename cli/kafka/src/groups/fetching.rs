//! Reads the offsets of groups: OffsetFetch.
//!
//! Invariants
//!  COMMITS-2. An offset is reported as missing only if the leader has confirmed that. A consumer
//!      would otherwise jump to the end. Test: `offsets_are_positions` in tests/kafka.
//!  COMMITS-4. A position and its pending offsets come from one description. So a consumer that
//!      requires stable offsets never starts before work that a transaction then commits.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_replication::{ConsumerInfo, StreamInfo};

use super::label::Committed;
use super::positions::{GroupStreams, Partition, is_listed, partitions_of, topic_partition};
use super::{Groups, code_of_result};
use crate::broker::Client;
use crate::epochs::{EpochQuery, Epochs, NO_EPOCH};
use crate::names::signed;
use crate::refusal::Refusal;
use crate::wire::ErrorCode;
use crate::wire::messages::{
    OffsetFetchRequest, OffsetFetchRequestTopic, OffsetFetchResponse, OffsetFetchResponseGroup,
    OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};

/// The error after which every client asks for its offsets again.
const RETRY_OFFSET_FETCH: ErrorCode = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
/// From this version of OffsetFetch on, a request has a list of groups.
const GROUP_LIST_VERSION: i16 = 8;
/// A response with all offsets of a group covers at most this many streams that were not created as
/// topics. A worker can have offsets in a million.
const UNLISTED_MAX: usize = 32_768;

impl Groups {
    pub(crate) async fn fetch_offsets(
        &self,
        client: &Client,
        version: i16,
        mut request: OffsetFetchRequest,
    ) -> OffsetFetchResponse {
        if version < GROUP_LIST_VERSION {
            let OffsetFetchResponseGroup { topics, error_code, .. } = self
                .offsets_of(client, request.group_id, request.topics, request.require_stable)
                .await;
            return OffsetFetchResponse { topics, error_code, ..Default::default() };
        }
        // A repeated group would multiply the size of the response.
        let mut seen = BTreeSet::new();
        request.groups.retain(|group| seen.insert(group.group_id.clone()));
        let mut groups = Vec::new();
        for group in request.groups {
            groups.push(
                self.offsets_of(client, group.group_id, group.topics, request.require_stable).await,
            );
        }
        OffsetFetchResponse { groups, ..Default::default() }
    }

    /// The offsets of a group in the wanted partitions, or all that it has.
    async fn offsets_of(
        &self,
        client: &Client,
        group_id: String,
        wanted: Option<Vec<OffsetFetchRequestTopic>>,
        requires_stable: bool,
    ) -> OffsetFetchResponseGroup {
        let group = group_id.as_str();
        drop(self.lock_group(group).await);
        let mut status = self.handle(client, group, |_, _| Ok(())).await;
        let mut topics = Vec::new();
        if wanted.is_none() && status.is_ok() {
            match all_offsets(client, group, requires_stable).await {
                Ok(all) => topics = all,
                Err(refusal) if refusal.is_retriable() => status = Err(RETRY_OFFSET_FETCH),
                Err(refusal) => status = Err(refusal.code),
            }
        }

        let mut seen = BTreeSet::new();
        for topic in wanted.unwrap_or_default() {
            let name = topic.name;
            let mut indices = topic.partition_indexes;
            // A repeated partition would multiply the size of the response.
            indices.retain(|index| seen.insert((name.clone(), *index)));
            let found = match status {
                Ok(()) => partitions_of(client, group, &name, &indices).await,
                Err(code) => indices.iter().map(|_| Err(code)).collect(),
            };
            let epochs = EpochQuery::of(found.iter().flatten().map(|one| &one.info));
            let epochs = epochs.run(client).await;
            let found = found.into_iter().map(|found| match found {
                Ok(partition) if requires_stable && is_pending(&partition.info, group) => {
                    Err(ErrorCode::UNSTABLE_OFFSET_COMMIT)
                }
                found => found,
            });
            let partitions: Vec<_> = indices
                .into_iter()
                .zip(found)
                .map(|(index, found)| offset_of(index, found, &epochs))
                .collect();
            // Clients retry only if the whole request has such an error (COMMITS-2).
            if partitions.iter().any(|one| one.error_code == RETRY_OFFSET_FETCH) {
                status = Err(RETRY_OFFSET_FETCH);
            }
            if !partitions.is_empty() {
                topics.push(OffsetFetchResponseTopic { name, partitions });
            }
        }
        OffsetFetchResponseGroup { group_id, topics, error_code: code_of_result(status) }
    }
}

/// Whether the group has an offset for this stream in a transaction that is still open.
fn is_pending(info: &StreamInfo, group: &str) -> bool {
    info.pending_consumers.iter().any(|consumer| consumer == group)
}

async fn all_offsets(
    client: &Client,
    group: &str,
    requires_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopic>, Refusal> {
    let mut topics: BTreeMap<String, Vec<OffsetFetchResponsePartition>> = BTreeMap::new();
    let mut unlisted = 0;
    let mut pages = GroupStreams::find(client, group).await?;
    while let Some(page) = pages.next_page().await? {
        let epochs = EpochQuery::of(&page).run(client).await;
        for info in page {
            let Some((topic, index)) = topic_partition(&info.name) else { continue };
            let is_listed = is_listed(&info);
            unlisted += usize::from(!is_listed);
            if is_listed || unlisted <= UNLISTED_MAX {
                let offset = if requires_stable && is_pending(&info, group) {
                    without_offset(index, ErrorCode::UNSTABLE_OFFSET_COMMIT)
                } else {
                    let found = fetched(index, &info, info.consumers.first(), &epochs);
                    found.map_err(|code| Refusal::new(code, "the log has no leader"))?
                };
                topics.entry(topic).or_default().push(offset);
            }
        }
    }
    let topics = topics.into_iter();
    Ok(topics.map(|(name, partitions)| OffsetFetchResponseTopic { name, partitions }).collect())
}

/// The response for one partition. One that does not exist gets no offset, and no error.
fn offset_of(
    index: i32,
    found: Result<Partition, ErrorCode>,
    epochs: &Epochs,
) -> OffsetFetchResponsePartition {
    match found {
        Ok(Partition { info, position }) => fetched(index, &info, position.as_ref(), epochs)
            .unwrap_or_else(|_| without_offset(index, RETRY_OFFSET_FETCH)),
        Err(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => without_offset(index, ErrorCode::NONE),
        Err(ErrorCode::COORDINATOR_NOT_AVAILABLE) => without_offset(index, RETRY_OFFSET_FETCH),
        Err(code) => without_offset(index, code),
    }
}

fn fetched(
    partition_index: i32,
    info: &StreamInfo,
    position: Option<&ConsumerInfo>,
    epochs: &Epochs,
) -> Result<OffsetFetchResponsePartition, ErrorCode> {
    let Some(committed) = position.map(Committed::of) else {
        return Ok(without_offset(partition_index, ErrorCode::NONE));
    };
    // The position is in the log of its records, so it has lost what they have lost.
    let is_in_log = (0..=signed(info.sequences.end)).contains(&committed.offset);
    let epoch = if is_in_log { epochs.newest(info)? } else { NO_EPOCH };
    Ok(OffsetFetchResponsePartition {
        partition_index,
        committed_offset: committed.offset,
        committed_leader_epoch: committed.doubtful_epoch.unwrap_or(epoch),
        metadata: Some(committed.metadata.to_owned()),
        error_code: ErrorCode::NONE,
    })
}

fn without_offset(partition_index: i32, error_code: ErrorCode) -> OffsetFetchResponsePartition {
    OffsetFetchResponsePartition {
        partition_index,
        committed_offset: -1,
        committed_leader_epoch: NO_EPOCH,
        metadata: Some(String::new()),
        error_code,
    }
}
