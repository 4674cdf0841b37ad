//! Deletes the offsets of groups.
//!
//! DeleteGroups deletes all offsets of a group that has no members. OffsetDelete deletes those of
//! some partitions, unless the group has subscribed to their topic.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_server::frontend::Permission;

use super::positions::{
    GroupStreams, code_for_group, has_offsets, move_consumer, partitions_of, store, topic_partition,
};
use super::{Groups, code_of_result};
use crate::broker::Client;
use crate::coordinator::GroupDescription;
use crate::names::stream_of;
use crate::refusal::Refusal;
use crate::wire::messages::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, OffsetDeleteRequest,
    OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use crate::wire::{ErrorCode, decode_subscription};

/// The topics to which the members of a group have subscribed. While the group runs, only its
/// offsets in other streams may be deleted: by OffsetDelete, and by `cairnlog group delete`.
#[derive(Default)]
pub(crate) struct Subscriptions(BTreeSet<String>);

impl Subscriptions {
    /// `None` if the members are no consumers, or are rebalancing. No offset may be deleted then.
    pub(crate) fn of(group: &GroupDescription) -> Option<Subscriptions> {
        if let Some(topics) = &group.subscribed {
            return Some(Subscriptions(topics.iter().map(ToString::to_string).collect()));
        }
        let mut topics = BTreeSet::new();
        for member in &group.members {
            topics.extend(decode_subscription(&group.protocol_type, &member.metadata)?);
        }
        Some(Subscriptions(topics))
    }

    /// The subscribed topic of which `stream` is a partition.
    pub(crate) fn topic_with(&self, stream: &str) -> Option<String> {
        topic_partition(stream).map(|(topic, _)| topic).filter(|topic| self.0.contains(topic))
    }
}

impl Groups {
    /// Serves DeleteGroups.
    pub(crate) async fn delete(
        &self,
        client: &Client,
        request: DeleteGroupsRequest,
    ) -> DeleteGroupsResponse {
        let mut results = Vec::new();
        for group_id in BTreeSet::from_iter(request.groups_names) {
            let error_code = code_of_result(self.delete_group(client, &group_id).await);
            results.push(DeletableGroupResult { group_id, error_code });
        }
        DeleteGroupsResponse { throttle_time_ms: 0, results }
    }

    async fn delete_group(&self, client: &Client, group: &str) -> Result<(), ErrorCode> {
        let _guard = self.lock_group_after_adoption(group).await;
        let forgotten = self.handle(client, group, |coordinator, now| {
            coordinator.check_empty(group, now)?;
            Ok(coordinator.forget_emptied(group))
        });
        let had_members = forgotten.await?;
        match delete_everywhere(client, group).await {
            Ok(0) if !had_members => Err(ErrorCode::GROUP_ID_NOT_FOUND),
            Ok(_) => Ok(()),
            Err(refusal) => Err(code_for_group(&refusal)),
        }
    }

    /// Serves OffsetDelete.
    pub(crate) async fn delete_offsets(
        &self,
        client: &Client,
        request: OffsetDeleteRequest,
    ) -> OffsetDeleteResponse {
        let group = request.group_id.as_str();
        let _guard = self.lock_group_after_adoption(group).await;
        let subscribed = match self.subscribed_topics(client, group).await {
            Ok(subscribed) => subscribed,
            // Each partition reports the missing permission instead.
            Err(ErrorCode::GROUP_ID_NOT_FOUND | ErrorCode::NON_EMPTY_GROUP)
                if may_read_no_topic(client, &request) =>
            {
                Subscriptions::default()
            }
            Err(error_code) => return OffsetDeleteResponse { error_code, ..Default::default() },
        };
        let mut topics = Vec::new();
        for topic in request.topics {
            let indices: Vec<i32> =
                topic.partitions.iter().map(|one| one.partition_index).collect();
            let mut found = partitions_of(client, group, &topic.name, &indices).await;
            for partition in &mut found {
                let stream = partition.as_ref().map(|one| one.info.name.as_str());
                if stream.is_ok_and(|stream| subscribed.topic_with(stream).is_some()) {
                    *partition = Err(ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC);
                }
            }
            let mut parts = BTreeMap::new();
            for partition in found.iter().flatten().filter(|one| one.position.is_some()) {
                parts.insert(&partition.info.name, partition.part().removing_consumer(group));
            }
            let parts: Vec<_> = parts.into_values().collect();
            let stored = store(client, &parts).await.map_err(|refusal| code_for_group(&refusal));

            let mut partitions = Vec::new();
            for (partition_index, found) in indices.into_iter().zip(&found) {
                let error_code = match found {
                    Ok(_) => code_of_result(stored),
                    Err(code) => *code,
                };
                partitions.push(OffsetDeleteResponsePartition { partition_index, error_code });
            }
            topics.push(OffsetDeleteResponseTopic { name: topic.name, partitions });
        }
        OffsetDeleteResponse { topics, ..Default::default() }
    }

    /// The topics to which the members of an existing group have subscribed.
    async fn subscribed_topics(
        &self,
        client: &Client,
        group: &str,
    ) -> Result<Subscriptions, ErrorCode> {
        match self.handle(client, group, |coordinator, _| Ok(coordinator.describe(group))).await? {
            Some(live) => Subscriptions::of(&live).ok_or(ErrorCode::NON_EMPTY_GROUP),
            None => {
                let exists = has_offsets(client, group).await?;
                if exists {
                    Ok(Subscriptions::default())
                } else {
                    Err(ErrorCode::GROUP_ID_NOT_FOUND)
                }
            }
        }
    }
}

/// Whether the request names topics, and the client may read none of their partitions.
fn may_read_no_topic(client: &Client, request: &OffsetDeleteRequest) -> bool {
    let mut streams = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().filter_map(|one| stream_of(&topic.name, one.partition_index).ok())
    });
    !request.topics.is_empty() && streams.all(|stream| !client.may(Permission::Read, &stream))
}

/// Deletes a group's offsets in the partitions that the client may read. Returns their number.
async fn delete_everywhere(client: &Client, group: &str) -> Result<usize, Refusal> {
    let mut count = 0;
    let mut pages = GroupStreams::find(client, group).await?;
    while let Some(mut page) = pages.next_page().await? {
        page.retain(|info| topic_partition(&info.name).is_some());
        let moves: Vec<_> = page.into_iter().map(|info| (info, None)).collect();
        move_consumer(client, group, &moves).await?;
        count += moves.len();
    }
    Ok(count)
}
