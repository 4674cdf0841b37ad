//! Describes and lists groups: DescribeGroups, ConsumerGroupDescribe and ListGroups.
//!
//! The coordinator knows the groups that have members. A group that has only offsets is reported as
//! empty. Topics that the client may not describe are left out.

use std::collections::{BTreeMap, BTreeSet};

use super::Groups;
use super::positions::{groups_with_offsets, has_offsets};
use crate::broker::Client;
use crate::coordinator::{ConsumerDescription, GroupDescription, GroupSummary, TopicPartitions};
use crate::names::stream_of_topic;
use crate::wire::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedAssignment, DescribedConsumer, DescribedConsumerGroup,
    DescribedGroup, DescribedGroupMember, DescribedPartitions, ListGroupsRequest,
    ListGroupsResponse, ListedGroup,
};
use crate::wire::{CONSUMER, ErrorCode, decode_assignment, encode_assignment};

/// The state of a group that has offsets, but no members.
const EMPTY: &str = "Empty";
/// A ConsumerGroupDescribe repeats at most this many subscribed names. Members share them in the
/// coordinator, so their number is not bounded by its memory.
const SUBSCRIBED_NAMES_MAX: usize = 100_000;

fn may_know(client: &Client, topic: &str) -> bool {
    stream_of_topic(topic).is_ok_and(|stream| client.may_describe(&stream))
}

/// Removes the topics that the client may not describe from the assignments. Those of a classic
/// group are its leader's bytes, and stay as they are.
fn hide_topics(client: &Client, group: &mut GroupDescription) {
    for member in group.members.iter_mut().filter(|_| group.subscribed.is_some()) {
        let mut topics = decode_assignment(CONSUMER, &member.assignment);
        topics.retain(|assigned| may_know(client, &assigned.topic));
        member.assignment = encode_assignment(&topics);
    }
}

fn described_assignment(client: &Client, topics: Vec<TopicPartitions>) -> DescribedAssignment {
    let known = topics.into_iter().filter(|topic| may_know(client, &topic.name));
    let described = known.map(|topic| DescribedPartitions {
        topic_id: topic.id,
        topic_name: topic.name.to_string(),
        partitions: topic.indices,
    });
    DescribedAssignment { topic_partitions: described.collect() }
}

/// `names_left` is what the response has left of [`SUBSCRIBED_NAMES_MAX`].
fn described_consumer(
    client: &Client,
    member: ConsumerDescription,
    names_left: &mut usize,
) -> DescribedConsumer {
    let names = member.subscription.names.iter().take(*names_left);
    *names_left -= names.len();
    let names = names.filter(|name| may_know(client, name)).map(ToString::to_string);
    DescribedConsumer {
        subscribed_topic_names: names.collect(),
        subscribed_topic_regex: member.subscription.pattern.clone(),
        member_id: member.member_id,
        instance_id: member.instance_id,
        rack_id: member.rack_id,
        member_epoch: member.epoch,
        client_id: member.client_id,
        client_host: member.client_host,
        assignment: described_assignment(client, member.assignment),
        target_assignment: described_assignment(client, member.target),
        member_type: i8::from(!member.is_classic),
    }
}

impl Groups {
    /// Serves ConsumerGroupDescribe. Classic groups are reported as missing, so that tools ask
    /// DescribeGroups.
    pub(crate) async fn describe_consumers(
        &self,
        client: &Client,
        mut request: ConsumerGroupDescribeRequest,
    ) -> ConsumerGroupDescribeResponse {
        // A repeated name would multiply the size of the response.
        let mut seen = BTreeSet::new();
        request.group_ids.retain(|name| seen.insert(name.clone()));

        let mut names_left = SUBSCRIBED_NAMES_MAX;
        let mut groups = Vec::new();
        for group_id in request.group_ids {
            let found = self.handle(client, &group_id, |coordinator, _| {
                Ok(coordinator.describe_consumers(&group_id))
            });
            let mut group = DescribedConsumerGroup::default();
            match found.await {
                Ok(Some(live)) => {
                    group.group_state = live.state.to_owned();
                    group.group_epoch = live.epoch;
                    group.assignment_epoch = live.epoch;
                    group.assignor_name = live.assignor.name().to_owned();
                    for member in live.members {
                        group.members.push(described_consumer(client, member, &mut names_left));
                    }
                }
                Ok(None) => {
                    group.error_code = ErrorCode::GROUP_ID_NOT_FOUND;
                    group.error_message = Some("no member has the new group protocol".to_owned());
                }
                Err(code) => group.error_code = code,
            }
            groups.push(DescribedConsumerGroup { group_id, ..group });
        }
        ConsumerGroupDescribeResponse { throttle_time_ms: 0, groups }
    }

    /// Serves DescribeGroups.
    pub(crate) async fn describe(
        &self,
        client: &Client,
        mut request: DescribeGroupsRequest,
    ) -> DescribeGroupsResponse {
        // A repeated name would multiply the size of the response.
        let mut seen = BTreeSet::new();
        request.groups.retain(|name| seen.insert(name.clone()));

        let mut groups = Vec::new();
        for group_id in request.groups {
            let mut group = DescribedGroup::default();
            match self
                .handle(client, &group_id, |coordinator, _| Ok(coordinator.describe(&group_id)))
                .await
            {
                Ok(Some(mut live)) => {
                    hide_topics(client, &mut live);
                    group.group_state = live.state.to_owned();
                    group.protocol_type = live.protocol_type;
                    group.protocol_data = live.protocol_name;
                    group.members.extend(live.members.into_iter().map(|member| {
                        DescribedGroupMember {
                            member_id: member.member_id,
                            group_instance_id: member.instance_id,
                            client_id: member.client_id,
                            client_host: member.client_host,
                            member_metadata: member.metadata,
                            member_assignment: member.assignment,
                        }
                    }));
                }
                Ok(None) => match has_offsets(client, &group_id).await {
                    Ok(true) => {
                        group.group_state = EMPTY.to_owned();
                        group.protocol_type = CONSUMER.to_owned();
                    }
                    Ok(false) => group.group_state = "Dead".to_owned(),
                    Err(code) => group.error_code = code,
                },
                Err(code) => group.error_code = code,
            }
            groups.push(DescribedGroup { group_id, ..group });
        }
        DescribeGroupsResponse { throttle_time_ms: 0, groups }
    }

    /// Serves ListGroups. Clients ask every broker, and merge the lists. So only the coordinator
    /// lists anything.
    pub(crate) async fn list(
        &self,
        client: &Client,
        request: ListGroupsRequest,
    ) -> ListGroupsResponse {
        let listed = async {
            client.check_cluster().map_err(|refusal| refusal.code)?;
            let mut groups = BTreeMap::new();
            if client.view_with_leader().await.has_other_coordinator() {
                return Ok(groups);
            }
            let Ok(live) = self.with_lease(|term, _| term.coordinator.list()).await else {
                return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE);
            };
            for name in groups_with_offsets(client).await? {
                let protocol_type = CONSUMER.to_owned();
                groups.insert(
                    name.clone(),
                    GroupSummary { name, state: EMPTY, protocol_type, is_classic: true },
                );
            }
            groups.extend(live.into_iter().map(|one| (one.name.clone(), one)));
            Ok(groups)
        };
        let groups = match listed.await {
            Ok(groups) => groups,
            Err(error_code) => return ListGroupsResponse { error_code, ..Default::default() },
        };

        let passes = |filter: &[String], value: &str| {
            filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
        };
        let groups = groups.into_values().map(|group| ListedGroup {
            group_id: group.name,
            protocol_type: group.protocol_type,
            group_state: group.state.to_owned(),
            group_type: if group.is_classic { "classic" } else { CONSUMER }.to_owned(),
        });
        let groups = groups.filter(|group| {
            passes(&request.states_filter, &group.group_state)
                && passes(&request.types_filter, &group.group_type)
                && client.may_use_group(&group.group_id)
        });
        ListGroupsResponse { groups: groups.collect(), ..Default::default() }
    }
}
