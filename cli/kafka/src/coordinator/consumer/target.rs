//! Updates a group's list of topics, and the target of each member: the partitions that it should
//! get. Looking up topics and running the assignor are slow, so the driver (the module `groups`)
//! does each between a `begin_` call and an `end_` call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::assignors::{Assignor, Subscriber, TargetRequest, Targets};
use super::group::{ConsumerGroup, Work};
use super::messages::{Partition, Subscription, TopicName, TopicShape};
use crate::coordinator::group::Context;

/// The pause between two runs of the assignor for one group.
const TARGET_INTERVAL_MS: u64 = 500;

impl ConsumerGroup {
    pub(in crate::coordinator) fn is_lookup_due(&self) -> bool {
        self.lookup.is_due
    }

    /// The subscribed topics, and those of which members still hold partitions.
    fn used_topics(&self) -> BTreeSet<TopicName> {
        let mut names = BTreeSet::new();
        for subscription in self.subscriptions() {
            names.extend(subscription.topics().cloned());
        }
        let mut next = self.held.first();
        while let Some(Partition { topic, .. }) = next {
            names.insert(Arc::clone(topic));
            next = self
                .held
                .range(Partition { topic: Arc::clone(topic), index: i32::MAX }..)
                .find(|other| other.topic != *topic);
        }
        names
    }

    /// Returns the topics to look up.
    pub(in crate::coordinator) fn begin_lookup(&mut self) -> BTreeSet<TopicName> {
        // Members do not wait for a lookup that is only periodic.
        self.lookup = Work { is_due: false, is_running: self.lookup.is_due };
        self.used_topics()
    }

    /// Applies the result of a lookup, and takes the partitions of deleted topics from their
    /// members. `found` has `None` for a topic that does not exist, and lacks one whose lookup has
    /// failed.
    pub(in crate::coordinator) fn end_lookup(
        &mut self,
        found: &BTreeMap<TopicName, Option<TopicShape>>,
        context: &Context<'_>,
    ) {
        self.lookup.is_running = false;
        let mut topics = BTreeMap::new();
        let mut gone = BTreeSet::new();
        for name in self.used_topics() {
            let old = self.topics.get(&name).copied();
            let new = found.get(&name).copied().unwrap_or(old);
            let is_replaced = old.zip(new).is_some_and(|(old, new)| old.id != new.id);
            if is_replaced || found.get(&name) == Some(&None) {
                gone.insert(Arc::clone(&name));
            }
            topics.extend(new.map(|shape| (name, shape)));
        }

        // Clients may never acknowledge the loss of a deleted topic.
        let ids = if gone.is_empty() { Vec::new() } else { self.members.keys().cloned().collect() };
        for id in ids {
            if self.release(&id, |partition, _| gone.contains(&partition.topic)) {
                self.give_next_epoch(&id, context);
            }
            self.member_mut(&id).target.retain(|partition| !gone.contains(&partition.topic));
        }
        if topics != self.topics {
            self.topics = topics;
            self.targeting.is_due = true;
            self.has_changed = true;
        }
        // Memory may have become free.
        self.targeting.is_due |= self.unassigned > 0;
    }

    pub(in crate::coordinator) fn is_target_due(&self) -> bool {
        self.targeting.is_due && self.has_members()
    }

    /// The most requested assignor, or the default.
    pub(super) fn assignor(&self) -> Assignor {
        let votes =
            |assignor| self.members.values().filter(|m| m.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) {
            Assignor::Range
        } else {
            Assignor::Uniform
        }
    }

    /// Returns the input for the assignor, or `None` if no run is due yet. A group that was
    /// converted from a classic one first waits for the lookup of the topics that its members hold.
    pub(in crate::coordinator) fn begin_targets(&mut self, now_ms: u64) -> Option<TargetRequest> {
        if !self.is_target_due()
            || now_ms < self.next_target_ms
            || self.held.iter().any(|partition| !self.topics.contains_key(&partition.topic))
        {
            return None;
        }
        self.targeting = Work { is_due: false, is_running: true };
        self.next_target_ms = now_ms.saturating_add(TARGET_INTERVAL_MS);
        let members = self.members.iter().map(|(id, member)| Subscriber {
            id: id.clone(),
            instance_id: member.instance_id.clone(),
            subscription: Arc::clone(&member.subscription),
            previous: member.target.iter().cloned().collect(),
        });
        Some(TargetRequest {
            assignor: self.assignor(),
            topics: self.topics.iter().map(|(name, one)| (name.clone(), one.partitions)).collect(),
            members: members.collect(),
        })
    }

    /// Installs a result even if the group has changed since its request. Otherwise a steady flow
    /// of joins would starve the group.
    pub(in crate::coordinator) fn end_targets(&mut self, result: Targets, context: &Context<'_>) {
        if !std::mem::take(&mut self.targeting.is_running) {
            // The result is for an earlier group of this name.
            return;
        }
        let mut affordable = self.affordable_partitions(context);
        self.unassigned = result.unassigned;
        let is_valid = |partition: &Partition, subscription: &Subscription| {
            let topic = self.topics.get(&partition.topic);
            topic.is_some_and(|topic| partition.index < topic.partitions)
                && subscription.has(&partition.topic)
        };

        // What stays in a target comes first, so that a lack of memory takes nothing away.
        let mut added = Vec::new();
        for (id, member) in &mut self.members {
            if let Some(target) = result.by_member.get(id) {
                let count = member.target.len();
                member.target.retain(|partition| target.contains(partition));
                self.has_changed |= member.target.len() < count;
                let new = target.difference(&member.target);
                let new = new.filter(|partition| is_valid(partition, &member.subscription));
                added.push((id.clone(), new.cloned().collect::<Vec<_>>()));
            }
            affordable = affordable.saturating_sub(member.target.len());
        }
        for (id, mut partitions) in added {
            self.unassigned += partitions.len().saturating_sub(affordable);
            partitions.truncate(affordable);
            affordable -= partitions.len();
            self.has_changed |= !partitions.is_empty();
            self.member_mut(&id).target.extend(partitions);
        }
    }
}
