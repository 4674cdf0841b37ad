//! ConsumerGroupHeartbeat: how a member of the new protocol joins, takes and gives up partitions,
//! and leaves.
//!
//! A response tells the member which partitions it should have. A later request lists those that it
//! has: that accepts an offered partition, or releases a revoked one. The parent module shows these
//! stages.
//!
//! Every check comes before the first change, so a refused request leaves its group as it was.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::group::ConsumerGroup;
use super::member::{Holding, Member, Protocol, Stage};
use super::messages::{
    Heartbeat, HeartbeatOutcome, JOIN_EPOCH, MEMBER_TOPICS_MAX, Partition, SUSPEND_EPOCH,
    Subscription, TopicPartitions, WAITING_INTERVAL_MS,
};
use crate::coordinator::group::Context;
use crate::coordinator::member::{Profile, REBALANCE_MS_MIN};
use crate::coordinator::messages::GroupError;

/// The time between two heartbeats of a member. Two such intervals fit into the quarantine of a
/// group, in which forgotten members learn that they have to stop.
const INTERVAL_MS: i32 = 3_000;
/// How long a member may take to give up a partition that it has never acknowledged.
const WITHDRAWAL_MS: u64 = 10_000;

/// `old` with the changes that a request has. `None` if there are none.
fn changed_subscription(old: &Subscription, request: &Heartbeat) -> Option<Subscription> {
    let names = request.topics.as_ref().unwrap_or(&old.names);
    let pattern = request.pattern.as_ref().or(old.pattern.as_ref());
    let pattern = pattern.filter(|pattern| !pattern.is_empty());
    // The matches of a former pattern stay until those of the new one are known.
    let count = if pattern.is_some() { MEMBER_TOPICS_MAX.saturating_sub(names.len()) } else { 0 };
    let matches = request.matches.as_ref().unwrap_or(&old.matches).iter().take(count);

    let has_same_names = request.topics.is_none() || *names == old.names;
    if has_same_names && pattern == old.pattern.as_ref() && matches.clone().eq(&old.matches) {
        return None;
    }
    Some(Subscription {
        names: names.clone(),
        pattern: pattern.cloned(),
        matches: matches.cloned().collect(),
    })
}

/// Whether the member seems to have missed the offer of a partition that was revoked since. It then
/// sees no change in its assignment, and never confirms the release. It has to join again, or it
/// would get nothing until its rebalance timeout.
fn has_missed_offer(member: &Member, request: &Heartbeat, now_ms: u64) -> bool {
    request.listed.is_none()
        && member.withdrawn_ms.is_some_and(|since_ms| now_ms >= since_ms + WITHDRAWAL_MS)
        && member.held.values().any(Holding::is_revoking)
}

impl ConsumerGroup {
    /// Handles a heartbeat, with which a member joins, stays or leaves. `id` is the member id in
    /// the request, or a new one if that is empty.
    pub(in crate::coordinator) fn heartbeat(
        &mut self,
        id: &str,
        request: &Heartbeat,
        context: &Context<'_>,
    ) -> Result<HeartbeatOutcome, GroupError> {
        let known = self.members.get(id);
        if known.is_some_and(Member::is_classic) {
            return Err(GroupError::UnknownMemberId);
        }
        match known {
            _ if request.epoch == JOIN_EPOCH => self.join(id, request, context)?,
            None => return Err(self.error_for_unknown_member(request.instance_id.as_deref())),
            Some(_) if request.epoch < JOIN_EPOCH => return Ok(self.depart(id, request, context)),
            Some(member) if has_missed_offer(member, request, context.now_ms) => {
                return Err(GroupError::FencedMemberEpoch);
            }
            Some(member) if member.has_had(request.epoch) => self.update(id, request, context)?,
            Some(_) => return Err(GroupError::FencedMemberEpoch),
        }

        let has_released = self.acknowledge(id, request, context);
        let has_moved = self.reconcile(id, self.epoch + 1, context);
        if has_released || has_moved {
            self.give_next_epoch(id, context);
        }
        self.hear(id, context.now_ms);
        Ok(self.outcome(id, request))
    }

    fn join(
        &mut self,
        id: &str,
        request: &Heartbeat,
        context: &Context<'_>,
    ) -> Result<(), GroupError> {
        let previous_id = match self.members.get(id) {
            Some(known) if known.instance_id == request.instance_id => Some(id.to_owned()),
            Some(_) => return Err(GroupError::FencedInstanceId),
            None => self.predecessor(id, request.instance_id.as_deref(), context.now_ms)?,
        };
        let previous_id = previous_id.as_deref();
        let matches = previous_id.map(|id| self.members[id].subscription.matches.clone());
        let old = Subscription { matches: matches.unwrap_or_default(), ..Subscription::default() };
        let subscription = self.shared(changed_subscription(&old, request).unwrap_or(old));
        let profile = Profile {
            client_id: request.client_id.clone(),
            client_host: request.client_host.clone(),
            session_ms: context.session_ms,
            rebalance_ms: request.rebalance_ms.unwrap_or_default().max(REBALANCE_MS_MIN),
            protocols: Vec::new(),
        };
        let member = Member {
            instance_id: request.instance_id.clone(),
            rack_id: request.rack_id.clone(),
            assignor: request.assignor,
            subscription,
            ..Member::new(Protocol::Consumer, profile, context.now_ms)
        };
        self.check_memory(previous_id, member.bytes(id), &member.subscription, context)?;

        self.admit(id, member, previous_id);
        let epoch = self.give_next_epoch(id, context);
        let member = self.member_mut(id);
        member.join_epoch = epoch;
        // A join frees nothing: it may be a delayed copy, while the member works.
        for holding in member.held.values_mut() {
            *holding = Holding { granted: epoch, stage: Stage::Offered };
        }
        Ok(())
    }

    /// Applies a known member's changes of its subscription, assignor and rebalance timeout.
    fn update(
        &mut self,
        id: &str,
        request: &Heartbeat,
        context: &Context<'_>,
    ) -> Result<(), GroupError> {
        let member = &self.members[id];
        let changed = changed_subscription(&member.subscription, request);
        let assignor = request.assignor.or(member.assignor);
        let rebalance_ms = request.rebalance_ms.unwrap_or(member.profile.rebalance_ms);
        let rebalance_ms = rebalance_ms.max(REBALANCE_MS_MIN);
        if changed.is_none()
            && assignor == member.assignor
            && rebalance_ms == member.profile.rebalance_ms
        {
            return Ok(());
        }

        let subscription =
            changed.map_or_else(|| Arc::clone(&member.subscription), |new| self.shared(new));
        if let Err(error) = self.check_memory(Some(id), member.bytes(id), &subscription, context) {
            // Further matches can wait, and must not hold up a release.
            let is_own_change = request.topics.is_some() || request.pattern.is_some();
            return if is_own_change { Err(error) } else { Ok(()) };
        }
        let member = self.member_mut(id);
        member.target.retain(|partition| subscription.has(&partition.topic));
        member.subscription = subscription;
        member.assignor = assignor;
        member.profile.rebalance_ms = rebalance_ms;
        self.note_subscription(id);
        self.note_change(id, context);
        Ok(())
    }

    /// Removes a member that leaves. A static member that will return is only suspended, and keeps
    /// its partitions for its successor.
    fn depart(&mut self, id: &str, request: &Heartbeat, context: &Context<'_>) -> HeartbeatOutcome {
        if request.epoch == SUSPEND_EPOCH && self.members[id].instance_id.is_some() {
            self.release(id, |_, holding| holding.is_revoking());
            self.give_next_epoch(id, context);
            let member = self.member_mut(id);
            member.protocol = Protocol::Suspended;
            member.seen_ms = context.now_ms;
            member.blocking_since_ms = None;
        } else {
            self.remove(id);
        }
        HeartbeatOutcome {
            member_id: id.to_owned(),
            epoch: request.epoch,
            interval_ms: 0,
            assignment: None,
            change: context.change,
        }
    }

    /// Applies the partitions that a request lists as its own: a listed offer is accepted, and a
    /// revoked partition that is not listed is released. Returns whether any was released.
    fn acknowledge(&mut self, id: &str, request: &Heartbeat, context: &Context<'_>) -> bool {
        let Some(listed) = &request.listed else { return false };
        let is_listed = |one: &Partition| {
            self.topics.get(&one.topic).is_some_and(|topic| listed.contains(&(topic.id, one.index)))
        };

        let member = self.members.get_mut(id).expect("the caller has found the member");
        member.withdrawn_ms.take_if(|_| request.epoch == member.epoch);
        let mut has_taken = false;
        let mut released = BTreeSet::new();
        for (partition, holding) in &mut member.held {
            // An older list may come from an abandoned connection.
            if request.epoch < holding.since() {
                continue;
            }
            if holding.stage == Stage::Offered && is_listed(partition) {
                holding.stage = Stage::Owned;
                has_taken = true;
            } else if holding.is_revoking() && !is_listed(partition) {
                released.insert(partition.clone());
            }
        }
        // A member need not repeat its list to the next coordinator.
        if has_taken {
            self.note_change(id, context);
        }
        self.release(id, |partition, _| released.contains(partition))
    }

    /// Builds the response. It has the assignment, unless the member is known to have that already.
    fn outcome(&self, id: &str, request: &Heartbeat) -> HeartbeatOutcome {
        let member = &self.members[id];
        let knows_assignment = request.epoch == member.epoch
            && request.listed.is_none()
            && member.has_acknowledged_all();
        let is_waiting =
            self.lookup.is_open() || self.targeting.is_open() || member.awaited().next().is_some();
        HeartbeatOutcome {
            member_id: id.to_owned(),
            epoch: member.epoch,
            interval_ms: if is_waiting { WAITING_INTERVAL_MS } else { INTERVAL_MS },
            assignment: (!knows_assignment).then(|| self.by_topic(member.assignment())),
            change: member.change,
        }
    }

    /// Groups sorted partitions by topic. It omits the topics that no lookup has found yet.
    pub(super) fn by_topic<'a>(
        &self,
        partitions: impl IntoIterator<Item = &'a Partition>,
    ) -> Vec<TopicPartitions> {
        let mut topics: Vec<TopicPartitions> = Vec::new();
        for Partition { topic: name, index } in partitions {
            if let Some(last) = topics.last_mut().filter(|last| last.name == *name) {
                last.indices.push(*index);
            } else if let Some(topic) = self.topics.get(name) {
                let name = Arc::clone(name);
                topics.push(TopicPartitions { id: topic.id, name, indices: vec![*index] });
            }
        }
        topics
    }
}
