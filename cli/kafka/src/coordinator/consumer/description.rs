//! Describes a consumer group, for ConsumerGroupDescribe and in the form of a classic group.

use std::sync::Arc;

use bytes::Bytes;

use super::classic::classic_assignment;
use super::group::ConsumerGroup;
use super::member::{Member, Protocol};
use super::messages::{ConsumerDescription, ConsumerGroupDescription, SUSPEND_EPOCH};
use crate::coordinator::messages::{GroupDescription, GroupSummary, MemberDescription};
use crate::wire::CONSUMER;

impl ConsumerGroup {
    /// Kafka's name for the state of the group: the assignors have work, partitions are moving, or
    /// neither.
    fn state(&self) -> &'static str {
        let is_moving = |member: &Member| member.is_blocking() || member.awaited().next().is_some();
        if !self.has_members() {
            "Empty"
        } else if self.lookup.is_open() || self.targeting.is_open() {
            "Assigning"
        } else if self.members.values().any(is_moving) {
            "Reconciling"
        } else {
            "Stable"
        }
    }

    pub(in crate::coordinator) fn summary(&self, name: &str) -> GroupSummary {
        GroupSummary {
            name: name.to_owned(),
            state: self.state(),
            protocol_type: CONSUMER.to_owned(),
            is_classic: false,
        }
    }

    /// With assignments as classic consumers encode them, so that all tools for classic groups can
    /// show this one. Metadata would repeat a shared subscription for each member.
    pub(in crate::coordinator) fn describe(&self) -> GroupDescription {
        let members = self.members.iter().map(|(id, member)| MemberDescription {
            member_id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.profile.client_id.clone(),
            client_host: member.profile.client_host.clone(),
            metadata: Bytes::new(),
            assignment: classic_assignment(member),
        });
        GroupDescription {
            state: self.state(),
            protocol_type: CONSUMER.to_owned(),
            protocol_name: self.assignor().name().to_owned(),
            subscribed: Some(self.subscriptions().flat_map(|one| one.topics()).cloned().collect()),
            members: members.collect(),
        }
    }

    pub(in crate::coordinator) fn describe_consumers(&self) -> ConsumerGroupDescription {
        let members = self.members.iter().map(|(id, member)| ConsumerDescription {
            member_id: id.clone(),
            instance_id: member.instance_id.clone(),
            rack_id: member.rack_id.clone(),
            epoch: if member.protocol == Protocol::Suspended {
                SUSPEND_EPOCH
            } else {
                member.epoch
            },
            client_id: member.profile.client_id.clone(),
            client_host: member.profile.client_host.clone(),
            is_classic: member.is_classic(),
            subscription: Arc::clone(&member.subscription),
            assignment: self.by_topic(member.assignment()),
            target: self.by_topic(&member.target),
        });
        ConsumerGroupDescription {
            state: self.state(),
            epoch: self.epoch,
            assignor: self.assignor(),
            members: members.collect(),
        }
    }

    pub(in crate::coordinator) fn pattern_of(&self, id: &str) -> Option<&str> {
        self.members.get(id)?.subscription.pattern.as_deref()
    }
}
