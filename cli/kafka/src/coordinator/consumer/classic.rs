//! Serves members of the classic protocol in a group that has the new one, as while an application
//! is upgraded.
//!
//! Their generation is their epoch. A JoinGroup does what a heartbeat of the new protocol does, and
//! a Heartbeat only tells them when to send one. None of them leads, and no request waits.
//!
//! When only classic members are left, the group returns to the classic protocol. All members must
//! first join again to reach one epoch, the common epoch, which becomes its generation.

use std::collections::BTreeSet;

use super::group::ConsumerGroup;
use super::member::{Member, Protocol, Stage};
use super::messages::{MEMBER_TOPICS_MAX, Partition, Subscription};
use crate::coordinator::group::Context;
use crate::coordinator::member::Profile;
use crate::coordinator::messages::{GroupError, GroupResponse, Join, MemberRef, SyncRequest};
use crate::wire::{AssignedTopic, CONSUMER, ClassicSubscription, encode_assignment};

/// What a classic member has said about its topics, in the metadata of its preferred protocol.
pub(super) struct Metadata {
    pub(super) subscription: Subscription,
    /// The partitions that it still reads.
    pub(super) owned: BTreeSet<Partition>,
    /// The generation in which it has got `owned`. Older clients do not say.
    generation: Option<i32>,
}

impl Metadata {
    pub(super) fn of(profile: &Profile) -> Option<Metadata> {
        let (_, bytes) = profile.protocols.first()?;
        let ClassicSubscription { topics, owned, generation } = ClassicSubscription::decode(bytes)?;
        if topics.len() > MEMBER_TOPICS_MAX {
            return None;
        }
        let names = topics.into_iter().map(Into::into).collect();
        let subscription = Subscription { names, ..Subscription::default() };
        Some(Metadata { subscription, owned: partitions_in(owned), generation })
    }
}

pub(super) fn partitions_in(topics: Vec<AssignedTopic>) -> BTreeSet<Partition> {
    let mut all = BTreeSet::new();
    for AssignedTopic { topic, partitions } in topics {
        let first = Partition { topic: topic.into(), index: 0 };
        all.extend(partitions.into_iter().map(|index| Partition { index, ..first.clone() }));
    }
    all
}

/// The assignment of a member as a classic leader would have encoded it.
pub(super) fn classic_assignment(member: &Member) -> bytes::Bytes {
    let mut topics: Vec<AssignedTopic> = Vec::new();
    for Partition { topic, index } in member.assignment() {
        match topics.last_mut().filter(|last| *last.topic == **topic) {
            Some(last) => last.partitions.push(*index),
            None => {
                topics.push(AssignedTopic { topic: topic.to_string(), partitions: vec![*index] })
            }
        }
    }
    encode_assignment(&topics)
}

fn preferred_protocol(member: &Member) -> String {
    member.profile.protocols.first().map(|(name, _)| name.clone()).unwrap_or_default()
}

impl ConsumerGroup {
    /// Handles JoinGroup, and returns its response at once. `id` is the id in the request, or a new
    /// one if that is empty.
    pub(in crate::coordinator) fn join_classic(
        &mut self,
        id: &str,
        join: &Join,
        context: &Context<'_>,
    ) -> Result<GroupResponse, GroupError> {
        let profile = Profile::from_join(join)?;
        let metadata = Metadata::of(&profile).filter(|_| join.protocol_type == CONSUMER);
        let Metadata { subscription, owned, generation } =
            metadata.ok_or(GroupError::InconsistentProtocol)?;
        let mut member = Member {
            instance_id: join.instance_id.clone(),
            subscription: self.shared(subscription),
            ..Member::new(Protocol::Classic { may_be_expelled: false }, profile, context.now_ms)
        };
        let previous_id = if join.member_id.is_empty() {
            // Each attempt has a new member id, so the instance id must stand for the newcomer.
            self.predecessor("", join.instance_id.as_deref(), context.now_ms).map_err(|error| {
                match error {
                    GroupError::UnreleasedInstanceId => GroupError::FencedInstanceId,
                    error => error,
                }
            })?
        } else {
            let known = self.classic_member(id, join.instance_id.as_deref())?;
            member.instance_id.clone_from(&known.instance_id);
            member.protocol = known.protocol;
            member.epoch = known.epoch;
            member.blocking_since_ms = known.blocking_since_ms;
            Some(id.to_owned())
        };
        let previous_id = previous_id.as_deref();
        self.check_protocols(&member.profile, previous_id)?;
        self.check_memory(previous_id, member.bytes(id), &member.subscription, context)?;

        self.admit(id, member, previous_id);
        self.note_change(id, context);
        // A member that has the common epoch keeps its partitions: without a new epoch, its late
        // commits for a lost partition could not be refused.
        if self.common_epoch != Some(self.members[id].epoch) {
            self.move_classic(id, &owned, generation, context);
        }
        let member = self.member_mut(id);
        // As in a classic group, a join ends the earlier generations.
        member.join_epoch = member.epoch;
        self.hear_classic(id, context.now_ms);

        let member = &self.members[id];
        Ok(GroupResponse::Joined {
            generation: member.epoch,
            protocol_type: CONSUMER.to_owned(),
            protocol_name: preferred_protocol(member),
            leader: String::new(),
            member_id: id.to_owned(),
            members: Vec::new(),
            skip_assignment: false,
        })
    }

    /// Frees what a member no longer owns, reconciles the rest, and gives it a new epoch.
    fn move_classic(
        &mut self,
        id: &str,
        owned: &BTreeSet<Partition>,
        generation: Option<i32>,
        context: &Context<'_>,
    ) {
        self.release(id, |partition, holding| {
            !owned.contains(partition) && generation.is_none_or(|sent| sent >= holding.since())
        });
        let member = self.member_mut(id);
        member.target.retain(|partition| member.subscription.has(&partition.topic));
        // It can have inherited these from a member of the new protocol.
        for holding in member.held.values_mut().filter(|one| one.stage == Stage::Offered) {
            holding.stage = Stage::Owned;
        }
        let epoch = self.common_epoch.unwrap_or_else(|| self.give_next_epoch(id, context));
        self.member_mut(id).epoch = epoch;
        self.reconcile(id, epoch, context);
    }

    /// Checks that a joining member offers a protocol (an assignor) that all other classic members
    /// have. They need one to form a classic group again.
    fn check_protocols(&self, new: &Profile, previous_id: Option<&str>) -> Result<(), GroupError> {
        let is_common = |name: &str| {
            self.members.iter().all(|(id, other)| {
                !other.is_classic()
                    || Some(id.as_str()) == previous_id
                    || other.profile.metadata(name).is_some()
            })
        };
        let has_common = new.protocols.iter().any(|(name, _)| is_common(name));
        if has_common { Ok(()) } else { Err(GroupError::InconsistentProtocol) }
    }

    fn classic_member(&self, id: &str, instance_id: Option<&str>) -> Result<&Member, GroupError> {
        let member = self.members.get(id).filter(|member| member.is_classic());
        member.ok_or_else(|| self.error_for_unknown_member(instance_id))
    }

    /// Renews the session of a classic member. Stops its rebalance timeout once it has the common
    /// epoch, because the group then waits for nothing else from it.
    fn hear_classic(&mut self, id: &str, now_ms: u64) {
        if self.common_epoch == Some(self.members[id].epoch) {
            self.member_mut(id).blocking_since_ms = None;
        }
        self.hear(id, now_ms);
    }

    /// Checks the sender of a Heartbeat or a SyncGroup, and renews its session.
    fn confirm(&mut self, sender: MemberRef<'_>, now_ms: u64) -> Result<&Member, GroupError> {
        let id = sender.member_id;
        if !self.classic_member(id, sender.instance_id)?.has_had(sender.generation) {
            return Err(GroupError::IllegalGeneration);
        }
        self.member_mut(id).confirmed_epoch = sender.generation;
        self.hear_classic(id, now_ms);
        let member = &self.members[id];
        if sender.generation == member.epoch {
            Ok(member)
        } else {
            Err(GroupError::RebalanceInProgress)
        }
    }

    pub(in crate::coordinator) fn sync_classic(
        &mut self,
        sync: &SyncRequest<'_>,
        now_ms: u64,
    ) -> Result<GroupResponse, GroupError> {
        let member = self.confirm(sync.member, now_ms)?;
        let protocol_name = preferred_protocol(member);
        if sync.protocol_type.is_some_and(|sent| sent != CONSUMER)
            || sync.protocol_name.is_some_and(|sent| member.profile.metadata(sent).is_none())
        {
            return Err(GroupError::InconsistentProtocol);
        }
        Ok(GroupResponse::Synced {
            protocol_type: CONSUMER.to_owned(),
            // The last generation of a classic group may have chosen another one.
            protocol_name: sync.protocol_name.map_or(protocol_name, str::to_owned),
            assignment: classic_assignment(member),
        })
    }

    /// Handles Heartbeat. `RebalanceInProgress` tells the member to join again, so that it gives up
    /// or takes partitions, or reaches the common epoch.
    pub(in crate::coordinator) fn heartbeat_classic(
        &mut self,
        sender: MemberRef<'_>,
        context: &Context<'_>,
    ) -> Result<(), GroupError> {
        let is_blocking = self.confirm(sender, context.now_ms)?.is_blocking();
        let must_join = match self.common_epoch {
            Some(epoch) => sender.generation != epoch,
            None => is_blocking || !self.grantable(sender.member_id, context).is_empty(),
        };
        if must_join { Err(GroupError::RebalanceInProgress) } else { Ok(()) }
    }
}
