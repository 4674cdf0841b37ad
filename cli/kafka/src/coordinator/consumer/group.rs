//! The state of one group with the new consumer protocol (KIP-848): its members, epochs and timers,
//! and the moves of partitions between members.
//!
//! A member holds a partition from its grant until it confirms the release. Its target is the set
//! of partitions that the assignor wants it to hold. A static member has an instance id, which a
//! restarted process uses to take its place.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use super::member::{Holding, Member, Protocol, Rival, Stage};
use super::messages::{Partition, Subscription, TopicName, TopicShape};
use crate::coordinator::group::{Context, GROUP_BYTES, MEMBERS_MAX};
use crate::coordinator::messages::{GroupError, MemberRef};

/// At this epoch, the group forgets its members and starts again. librdkafka reads a member id up
/// to the first byte of the epoch, so that byte must be 0, and epochs must stay below 2^24. The
/// margin is for one request, which can take an epoch for each member.
pub(super) const EPOCH_MAX: i32 = (1 << 24) - 2_000;
/// A new group picks its first epoch below this, which leaves room up to `EPOCH_MAX`.
const FIRST_EPOCH_MAX: i32 = 1 << 23;
/// The least number of epochs to pick from, for a classic group whose generation is near or above
/// `FIRST_EPOCH_MAX`. It is small, so that each conversion uses up only a few epochs.
const FIRST_EPOCHS_MIN: i32 = 1 << 12;
/// A newcomer that wants the instance id of a member (a `Rival`) has given up if it has not
/// repeated its join for this long.
const RIVAL_MS: u64 = 10_000;
/// The length of a quarantine: after a group has forgotten its members, it grants no partition for
/// two heartbeat intervals, in which the reachable ones learn that they have to stop reading.
pub(super) const QUARANTINE_MS: u64 = 6_000;
/// Estimates of what is allocated beside strings. A partition is in a target, is held by a member,
/// and is in the group's set. A subscribed name pays for its entry among the group's topics.
const CONSUMER_GROUP_BYTES: usize = GROUP_BYTES + 2_048;
const PARTITION_BYTES: usize = 160;
const SUBSCRIPTION_BYTES: usize = 512;
const TOPIC_BYTES: usize = 160;

/// The state of a slow job that the driver (the module `groups`) does for a group: a lookup of its
/// topics, or a run of its assignor.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Work {
    pub(super) is_due: bool,
    pub(super) is_running: bool,
}

impl Work {
    pub(super) fn is_open(self) -> bool {
        self.is_due || self.is_running
    }
}

#[derive(Debug, Default)]
pub(in crate::coordinator) struct ConsumerGroup {
    name_bytes: usize,
    /// The last epoch that a member has taken.
    pub(super) epoch: i32,
    /// Those of the subscribed or held topics that a lookup has found.
    pub(super) topics: BTreeMap<TopicName, TopicShape>,
    pub(super) members: BTreeMap<String, Member>,
    /// What all members hold.
    pub(super) held: BTreeSet<Partition>,
    /// Until then, forgotten members may still read, so nothing is granted.
    pub(super) quarantine_end_ms: Option<u64>,
    /// While the group returns to the classic protocol: the epoch that all members have to reach.
    pub(super) common_epoch: Option<i32>,

    // The following fields are not stored in the group's snapshot.
    /// The lookup of the ids and sizes of its topics.
    pub(super) lookup: Work,
    /// The run of its assignor.
    pub(super) targeting: Work,
    /// No target is computed before this.
    pub(super) next_target_ms: u64,
    /// How many partitions a limit has left out of the targets.
    pub(in crate::coordinator) unassigned: usize,
    /// Its snapshot has changed, and the coordinator has not noted that yet.
    pub(in crate::coordinator) has_changed: bool,
    /// Its memory, as [`ConsumerGroup::advance`] last counted it. This saves a count for each
    /// heartbeat.
    pub(in crate::coordinator) counted_bytes: usize,
    /// No timer is due before this.
    due_ms: u64,
}

/// The first epoch of a new group: a random number from `generation` on, so that a member that
/// returns to a forgotten group does not get one of its old epochs again. The generation alone will
/// not do: a group can adopt it from one of its members.
pub(super) fn first_epoch(generation: i32, context: &Context<'_>) -> i32 {
    let choices = u64::from(
        FIRST_EPOCH_MAX.saturating_sub(generation.max(0)).max(FIRST_EPOCHS_MIN).unsigned_abs(),
    );
    generation.saturating_add(i32::try_from(context.random % choices).expect("it has 23 bits"))
}

fn subscription_bytes(subscription: &Subscription) -> usize {
    let names = subscription.names.iter().chain(&subscription.matches);
    let pattern_bytes = subscription.pattern.as_ref().map_or(0, String::len);
    SUBSCRIPTION_BYTES
        + pattern_bytes
        + names.map(|name| TOPIC_BYTES + 2 * name.len()).sum::<usize>()
}

impl ConsumerGroup {
    pub(super) fn new(name: &str, epoch: i32) -> ConsumerGroup {
        ConsumerGroup { name_bytes: name.len(), epoch, ..ConsumerGroup::default() }
    }

    pub(in crate::coordinator) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Whether the coordinator must keep the group. An empty one is kept only if its quarantine
    /// ends after the adoption period, during which every new group is in quarantine anyway.
    pub(in crate::coordinator) fn is_needed(&self, context: &Context<'_>) -> bool {
        self.has_members() || self.quarantine_end_ms > Some(context.adoption_end_ms)
    }

    /// Each of the different subscriptions.
    pub(in crate::coordinator) fn subscriptions(&self) -> impl Iterator<Item = &Arc<Subscription>> {
        let mut seen = BTreeSet::new();
        let all = self.members.values().map(|member| &member.subscription);
        all.filter(move |subscription| seen.insert(Arc::as_ptr(subscription)))
    }

    /// The copy of this subscription that members have, or else a new one.
    pub(super) fn shared(&self, subscription: Subscription) -> Arc<Subscription> {
        let known = self.subscriptions().find(|known| ***known == subscription);
        known.cloned().unwrap_or_else(|| Arc::new(subscription))
    }

    /// How many partitions its memory covers.
    fn counted_partitions(&self) -> usize {
        let targeted: usize = self.members.values().map(|member| member.target.len()).sum();
        targeted.max(self.held.len())
    }

    pub(in crate::coordinator) fn bytes(&self) -> usize {
        let mut bytes = CONSUMER_GROUP_BYTES + 3 * self.name_bytes;
        bytes += self.members.iter().map(|(id, member)| member.bytes(id)).sum::<usize>();
        bytes += self.subscriptions().map(|one| subscription_bytes(one)).sum::<usize>();
        bytes + PARTITION_BYTES * self.counted_partitions()
    }

    /// How many partitions the targets, or the members, may have together.
    pub(super) fn affordable_partitions(&self, context: &Context<'_>) -> usize {
        self.counted_partitions() + context.bytes_max.saturating_sub(self.bytes()) / PARTITION_BYTES
    }

    /// Checks the memory for a member with these bytes and this subscription, which replaces
    /// `previous_id` if that is given.
    pub(super) fn check_memory(
        &self,
        previous_id: Option<&str>,
        member_bytes: usize,
        subscription: &Arc<Subscription>,
        context: &Context<'_>,
    ) -> Result<(), GroupError> {
        let users = |wanted: &Arc<Subscription>| {
            self.members.values().filter(|one| Arc::ptr_eq(&one.subscription, wanted)).count()
        };
        let mut bytes = self.bytes() + member_bytes;
        if users(subscription) == 0 {
            bytes += subscription_bytes(subscription);
        }
        if let Some((id, previous)) = previous_id.and_then(|id| self.members.get_key_value(id)) {
            bytes -= previous.bytes(id);
            let old = &previous.subscription;
            if users(old) == 1 && !Arc::ptr_eq(old, subscription) {
                bytes -= subscription_bytes(old);
            }
        }
        if bytes > context.bytes_max { Err(GroupError::NoMemory) } else { Ok(()) }
    }

    /// The id of the member that has this instance id.
    pub(super) fn holder_of(&self, instance_id: Option<&str>) -> Option<&String> {
        let instance_id = instance_id?;
        let mut members = self.members.iter();
        members.find(|(_, one)| one.instance_id.as_deref() == Some(instance_id)).map(|(id, _)| id)
    }

    /// The error for a sender that is no member.
    pub(super) fn error_for_unknown_member(&self, instance_id: Option<&str>) -> GroupError {
        match self.holder_of(instance_id) {
            Some(_) => GroupError::FencedInstanceId,
            None => GroupError::UnknownMemberId,
        }
    }

    /// The id of the member that a newcomer replaces because it has the same instance id, if any.
    /// While that member may still run, the newcomer is told to retry, and is refused once the
    /// member sends a heartbeat. A classic member is replaced at once, because it never reports
    /// that it stops.
    pub(super) fn predecessor(
        &mut self,
        newcomer: &str,
        instance_id: Option<&str>,
        now_ms: u64,
    ) -> Result<Option<String>, GroupError> {
        let Some(id) = self.holder_of(instance_id).cloned() else {
            let is_full = self.members.len() >= MEMBERS_MAX;
            return if is_full { Err(GroupError::GroupMaxSizeReached) } else { Ok(None) };
        };
        let holder = self.member_mut(&id);
        if holder.protocol != Protocol::Consumer {
            return Ok(Some(id));
        }
        let mut digest = DefaultHasher::new();
        newcomer.hash(&mut digest);
        let is_same =
            |rival: &Rival| rival.id == digest.finish() && now_ms < rival.asked_ms + RIVAL_MS;
        match holder.rival.take().filter(is_same) {
            Some(Rival { has_lost: true, .. }) => Err(GroupError::UnreleasedInstanceId),
            _ => {
                holder.rival =
                    Some(Rival { id: digest.finish(), asked_ms: now_ms, has_lost: false });
                Err(GroupError::LoadInProgress)
            }
        }
    }

    /// Adds a member, which takes over the partitions and the target of `previous_id`.
    pub(super) fn admit(&mut self, id: &str, mut member: Member, previous_id: Option<&str>) {
        let previous = previous_id.and_then(|id| self.members.remove(id));
        let is_same = previous.as_ref().is_some_and(|previous| {
            previous_id == Some(id)
                && Arc::ptr_eq(&previous.subscription, &member.subscription)
                && previous.assignor == member.assignor
        });
        if let Some(previous) = previous {
            member.held = previous.held;
            member.target = previous.target;
        }
        self.members.insert(id.to_owned(), member);
        self.due_ms = 0;
        self.has_changed = true;
        if !is_same {
            self.note_subscription(id);
        }
    }

    /// Requests the work that follows from a new subscription of this member.
    pub(super) fn note_subscription(&mut self, id: &str) {
        let mut topics = self.members[id].subscription.topics();
        self.lookup.is_due |= topics.any(|topic| !self.topics.contains_key(topic));
        self.targeting.is_due = true;
    }

    pub(super) fn remove(&mut self, id: &str) {
        let Some(member) = self.members.remove(id) else { return };
        for partition in member.held.keys() {
            self.held.remove(partition);
        }
        self.targeting.is_due = true;
        self.has_changed = true;
    }

    pub(super) fn member_mut(&mut self, id: &str) -> &mut Member {
        self.members.get_mut(id).expect("the caller has found the member")
    }

    /// Makes the next response to a member wait until its present state is stored.
    pub(super) fn note_change(&mut self, id: &str, context: &Context<'_>) {
        self.member_mut(id).change = context.change;
        self.has_changed = true;
    }

    /// Gives a member the next epoch.
    pub(super) fn give_next_epoch(&mut self, id: &str, context: &Context<'_>) -> i32 {
        self.epoch += 1;
        self.common_epoch = None;
        self.member_mut(id).epoch = self.epoch;
        self.note_change(id, context);
        self.epoch
    }

    /// Frees the partitions of a member for which `is_gone` holds. Returns whether there were any.
    pub(super) fn release(
        &mut self,
        id: &str,
        is_gone: impl Fn(&Partition, &Holding) -> bool,
    ) -> bool {
        let member = self.members.get_mut(id).expect("the caller has found the member");
        let count = member.held.len();
        member.held.retain(|partition, holding| {
            let is_gone = is_gone(partition, holding);
            if is_gone {
                self.held.remove(partition);
            }
            !is_gone
        });
        let has_released = member.held.len() < count;
        if has_released {
            member.blocking_since_ms = None;
        }
        has_released
    }

    /// Revokes what a member must give up, or else grants what it can get. The member must then
    /// take `epoch`, if the result says that anything has moved.
    pub(super) fn reconcile(&mut self, id: &str, epoch: i32, context: &Context<'_>) -> bool {
        let member = self.member_mut(id);
        let mut has_revoked = false;
        for (partition, holding) in &mut member.held {
            let must_go = match holding.stage {
                Stage::Owned => !member.target.contains(partition),
                // While its callback runs, a member does not list the partition yet, which would
                // look like a release. But it may never list one of an unsubscribed topic.
                Stage::Offered => !member.subscription.has(&partition.topic),
                Stage::Revoking { .. } => false,
            };
            if must_go {
                if holding.stage == Stage::Offered {
                    member.withdrawn_ms = Some(context.now_ms);
                }
                holding.stage = Stage::Revoking { epoch };
                has_revoked = true;
            }
        }
        if member.held.values().any(Holding::is_revoking) {
            return has_revoked;
        }

        let stage = if member.is_classic() { Stage::Owned } else { Stage::Offered };
        let granted = self.grantable(id, context);
        for partition in &granted {
            self.held.insert(partition.clone());
            self.member_mut(id).held.insert(partition.clone(), Holding { granted: epoch, stage });
        }
        !granted.is_empty()
    }

    /// The partitions of a member's target that it can get now: nobody holds them (CONSUMERS-1),
    /// and memory allows it. None during a quarantine.
    pub(super) fn grantable(&self, id: &str, context: &Context<'_>) -> Vec<Partition> {
        if self.quarantine_end_ms.is_some_and(|end_ms| context.now_ms < end_ms) {
            return Vec::new();
        }
        let mut free: Vec<Partition> =
            self.members[id].awaited().filter(|one| !self.held.contains(*one)).cloned().collect();
        if !free.is_empty() {
            free.truncate(self.affordable_partitions(context) - self.held.len());
        }
        free
    }

    /// Renews the session of a member, and runs its rebalance timeout while it holds a partition
    /// that it has to give up. A rival for its instance id has now lost.
    pub(super) fn hear(&mut self, id: &str, now_ms: u64) {
        let member = self.member_mut(id);
        member.seen_ms = member.seen_ms.max(now_ms);
        member.time_move(now_ms);
        if let Some(rival) = &mut member.rival {
            rival.has_lost = true;
        }
        self.due_ms = self.due_ms.min(self.members[id].expiry_ms());
    }

    /// LeaveGroup, with which operators also remove members of the new protocol.
    pub(in crate::coordinator) fn leave(
        &mut self,
        sender: MemberRef<'_>,
    ) -> Result<(), GroupError> {
        let id = match self.holder_of(sender.instance_id) {
            Some(holder) if sender.member_id.is_empty() => holder.clone(),
            _ if self.members.contains_key(sender.member_id) => sender.member_id.to_owned(),
            _ => return Err(self.error_for_unknown_member(sender.instance_id)),
        };
        self.remove(&id);
        Ok(())
    }

    pub(in crate::coordinator) fn check_commit(
        &self,
        sender: MemberRef<'_>,
        partitions: &[Partition],
    ) -> Result<(), GroupError> {
        match self.members.get(sender.member_id) {
            None => Err(self.error_for_unknown_member(sender.instance_id)),
            Some(member) if member.may_commit(sender.generation, partitions) => Ok(()),
            Some(member) if member.is_classic() => Err(GroupError::IllegalGeneration),
            Some(_) => Err(GroupError::StaleMemberEpoch),
        }
    }

    /// Whether this is a classic member that was adopted from an earlier coordinator, which may
    /// have expelled it.
    pub(in crate::coordinator) fn may_be_expelled(&self, id: &str) -> bool {
        let adopted = Protocol::Classic { may_be_expelled: true };
        self.members.get(id).is_some_and(|member| member.protocol == adopted)
    }

    /// Forgets all members when the epochs run out.
    pub(super) fn restart_if_exhausted(&mut self, context: &Context<'_>) {
        if self.epoch >= EPOCH_MAX {
            *self = ConsumerGroup {
                name_bytes: self.name_bytes,
                epoch: first_epoch(0, context),
                quarantine_end_ms: Some(context.now_ms.saturating_add(QUARANTINE_MS)),
                has_changed: true,
                ..ConsumerGroup::default()
            };
        }
    }

    /// Does what is due, and returns a time before which nothing more is.
    pub(in crate::coordinator) fn advance(&mut self, context: &Context<'_>) -> u64 {
        let now_ms = context.now_ms;
        if !self.has_changed && now_ms < self.due_ms {
            return self.due_ms;
        }
        self.restart_if_exhausted(context);
        self.has_changed |= self.quarantine_end_ms.take_if(|end_ms| *end_ms <= now_ms).is_some();
        let expired = self.members.iter().filter(|(_, member)| member.expiry_ms() <= now_ms);
        for id in expired.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.remove(&id);
        }
        let has_only_classic = self.has_members() && self.members.values().all(Member::is_classic);
        if has_only_classic && self.common_epoch.is_none() && self.quarantine_end_ms.is_none() {
            self.epoch += 1;
            self.common_epoch = Some(self.epoch);
            self.has_changed = true;
        }

        self.counted_bytes = self.bytes();
        let expiries = self.members.values().map(Member::expiry_ms);
        self.due_ms = expiries.chain(self.quarantine_end_ms).min().unwrap_or(u64::MAX);
        self.due_ms
    }
}
