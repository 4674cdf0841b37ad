//! One group of Kafka's classic protocol: its states, its timers, and all requests but JoinGroup.
//!
//! A rebalance waits for all members to join (`PreparingRebalance`), and then begins a new
//! generation. One member, the leader, sends the assignments in its SyncGroup
//! (`CompletingRebalance`), which makes the group `Stable`. A `Ticket` stands for a request that
//! waits for its response.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::member::{Member, Profile};
use super::messages::{
    GroupDescription, GroupError, GroupResponse, GroupSummary, JoinedMember, MemberDescription,
    MemberRef, SyncRequest, Ticket,
};

/// The most members of a group.
pub const MEMBERS_MAX: usize = 1_000;
/// Estimates of what is allocated beside strings. A group pays for the first node of each map.
pub(super) const GROUP_BYTES: usize = 4_096;
pub(super) const PENDING_BYTES: usize = 96;

/// What a group needs from its coordinator while it changes.
pub(super) struct Context<'a> {
    pub(super) now_ms: u64,
    /// Until then, members of an earlier coordinator are taken in, and no generation begins.
    pub(super) adoption_end_ms: u64,
    /// How long the first rebalance waits for a further member.
    pub(super) initial_delay_ms: u64,
    /// The memory that the other groups leave for this one.
    pub(super) bytes_max: usize,
    /// The session timeout of the new protocol.
    pub(super) session_ms: u64,
    /// The number that the coordinator will give to this change of a snapshot.
    pub(super) change: u64,
    pub(super) random: u64,
    pub(super) responses: &'a mut VecDeque<(Ticket, GroupResponse)>,
}

impl Context<'_> {
    /// Responds to the request, if there is one.
    pub(super) fn refuse(&mut self, ticket: Option<Ticket>, error: GroupError) {
        if let Some(ticket) = ticket {
            self.responses.push_back((ticket, GroupResponse::Refused(error)));
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Empty,
    PreparingRebalance,
    CompletingRebalance,
    Stable,
}

impl State {
    fn name(self) -> &'static str {
        match self {
            State::Empty => "Empty",
            State::PreparingRebalance => "PreparingRebalance",
            State::CompletingRebalance => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Group {
    name_bytes: usize,
    pub(super) state: State,
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    /// Empty while a rebalance is prepared.
    pub(super) protocol_name: String,
    pub(super) leader: Option<String>,
    pub(super) members: BTreeMap<String, Member>,
    /// The member id of each static member, by instance id.
    pub(super) instances: BTreeMap<String, String>,
    /// Ids that were given out and have not joined, with their expiry.
    pub(super) pending: BTreeMap<String, u64>,
    /// When the wait for joins, or for syncs, began.
    phase_start_ms: u64,
    /// Until when the first rebalance waits for further members.
    pub(super) delay_end_ms: Option<u64>,
    /// It comes from a snapshot, so all members of the earlier coordinator are known.
    pub(super) is_restored: bool,
    /// Its snapshot may have changed, and the coordinator has not noted that yet.
    pub(super) has_changed: bool,
}

impl Group {
    pub(super) fn new(name: &str) -> Group {
        Group { name_bytes: name.len(), ..Group::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        let mut bytes = GROUP_BYTES + self.name_bytes + self.protocol_type.len();
        for (id, member) in &self.members {
            bytes += member.profile.bytes(id, member.instance_id.as_deref());
            bytes += member.assignment.len();
        }
        bytes + self.pending.keys().map(|id| PENDING_BYTES + id.len()).sum::<usize>()
    }

    pub(super) fn check_memory(
        &self,
        added: usize,
        freed: usize,
        context: &Context<'_>,
    ) -> Result<(), GroupError> {
        if self.bytes().saturating_add(added).saturating_sub(freed) > context.bytes_max {
            return Err(GroupError::NoMemory);
        }
        Ok(())
    }

    pub(super) fn knows(&self, id: &str) -> bool {
        self.members.contains_key(id) || self.pending.contains_key(id)
    }

    /// Fails if the instance id belongs to another member, which has replaced the sender.
    pub(super) fn check_fence(&self, id: &str, instance: Option<&str>) -> Result<(), GroupError> {
        match instance.and_then(|instance| self.instances.get(instance)) {
            Some(holder) if holder != id => Err(GroupError::FencedInstanceId),
            _ => Ok(()),
        }
    }

    pub(super) fn insert(&mut self, id: &str, member: Member) {
        if let Some(instance) = &member.instance_id {
            self.instances.insert(instance.clone(), id.to_owned());
        }
        self.members.insert(id.to_owned(), member);
    }

    /// Takes a member out, and refuses its waiting requests with `error`.
    pub(super) fn take(
        &mut self,
        id: &str,
        error: GroupError,
        context: &mut Context<'_>,
    ) -> Option<Member> {
        let mut member = self.members.remove(id)?;
        context.refuse(member.waiting_join.take(), error);
        context.refuse(member.waiting_sync.take(), error);
        if let Some(instance) = &member.instance_id {
            self.instances.remove(instance);
        }
        Some(member)
    }

    fn remove(&mut self, id: &str, context: &mut Context<'_>) {
        self.take(id, GroupError::UnknownMemberId, context);
        self.leader.take_if(|leader| leader == id);
        self.prepare_rebalance(context);
        if self.members.is_empty() {
            self.state = State::Empty;
            self.protocol_type = String::new();
            self.delay_end_ms = None;
        }
    }

    fn remove_where(&mut self, context: &mut Context<'_>, gone: impl Fn(&Member) -> bool) {
        let found = self.members.iter().filter(|(_, member)| gone(member));
        let ids: Vec<String> = found.map(|(id, _)| id.clone()).collect();
        for id in ids {
            self.remove(&id, context);
        }
    }

    /// Takes in a member of an earlier coordinator, of which only the ids are known.
    pub(super) fn adopt(
        &mut self,
        sender: MemberRef<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), GroupError> {
        self.check_fence(sender.member_id, sender.instance_id)?;
        if self.members.len() >= MEMBERS_MAX {
            return Err(GroupError::GroupMaxSizeReached);
        }
        let profile = Profile::assumed(sender.member_id);
        self.check_memory(profile.bytes(sender.member_id, sender.instance_id), 0, context)?;
        let member = Member::new(sender.instance_id.map(str::to_owned), profile, context.now_ms);
        self.insert(sender.member_id, Member { adopted: true, may_be_expelled: true, ..member });
        self.prepare_rebalance(context);
        Ok(())
    }

    /// Checks the sender's ids and generation, and renews its session.
    pub(super) fn hear(&mut self, sender: MemberRef<'_>, now_ms: u64) -> Result<State, GroupError> {
        self.check_fence(sender.member_id, sender.instance_id)?;
        let member = self.members.get_mut(sender.member_id).ok_or(GroupError::UnknownMemberId)?;
        if member.adopted {
            self.generation = self.generation.max(sender.generation);
        } else if sender.generation != self.generation {
            return Err(GroupError::IllegalGeneration);
        }
        member.seen_ms = member.seen_ms.max(now_ms);
        Ok(self.state)
    }

    pub(super) fn leave(
        &mut self,
        sender: MemberRef<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), GroupError> {
        let id = match sender.instance_id.and_then(|instance| self.instances.get(instance)) {
            Some(holder) if sender.member_id.is_empty() => holder.clone(),
            _ => sender.member_id.to_owned(),
        };
        self.check_fence(&id, sender.instance_id)?;
        if self.members.contains_key(&id) {
            self.remove(&id, context);
        } else if self.pending.remove(&id).is_none() {
            return Err(GroupError::UnknownMemberId);
        }
        Ok(())
    }

    /// Handles SyncGroup, whose response waits for the leader's assignments. Unless this returns an
    /// error, the group responds to `ticket`, now or later.
    pub(super) fn sync(
        &mut self,
        ticket: Ticket,
        sync: &SyncRequest<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), GroupError> {
        let id = sync.member.member_id;
        if self.hear(sync.member, context.now_ms)? == State::PreparingRebalance {
            return Err(GroupError::RebalanceInProgress);
        }
        if sync.protocol_type.is_some_and(|sent| sent != self.protocol_type)
            || sync.protocol_name.is_some_and(|sent| sent != self.protocol_name)
        {
            return Err(GroupError::InconsistentProtocol);
        }
        if self.state == State::CompletingRebalance && self.leader.as_deref() == Some(id) {
            self.assign(&sync.assignments, context)?;
        }
        let member = self.members.get_mut(id).ok_or(GroupError::UnknownMemberId)?;
        member.owes_sync = false;
        context.refuse(member.waiting_sync.replace(ticket), GroupError::RebalanceInProgress);
        if self.state == State::Stable {
            self.complete_syncs(context);
        }
        Ok(())
    }

    /// Stores the leader's assignments, which makes the group stable. Starts another rebalance if
    /// they do not fit into the memory.
    fn assign(
        &mut self,
        assignments: &[(String, Bytes)],
        context: &mut Context<'_>,
    ) -> Result<(), GroupError> {
        let mut kept = BTreeMap::new();
        for (id, assignment) in assignments {
            if self.members.contains_key(id) {
                kept.insert(id, assignment);
            }
        }
        let added = kept.values().map(|assignment| assignment.len()).sum();
        if let Err(error) = self.check_memory(added, 0, context) {
            self.prepare_rebalance(context);
            return Err(error);
        }
        for (id, member) in &mut self.members {
            if let Some(assignment) = kept.get(id) {
                member.assignment = Bytes::copy_from_slice(assignment);
            }
        }
        self.state = State::Stable;
        self.has_changed = true;
        Ok(())
    }

    fn complete_syncs(&mut self, context: &mut Context<'_>) {
        for member in self.members.values_mut() {
            if let Some(ticket) = member.waiting_sync.take() {
                member.seen_ms = context.now_ms;
                let response = GroupResponse::Synced {
                    protocol_type: self.protocol_type.clone(),
                    protocol_name: self.protocol_name.clone(),
                    assignment: member.assignment.clone(),
                };
                context.responses.push_back((ticket, response));
            }
        }
    }

    pub(super) fn prepare_rebalance(&mut self, context: &mut Context<'_>) {
        if self.state == State::PreparingRebalance {
            return;
        }
        self.has_changed |= self.state == State::Stable;
        self.state = State::PreparingRebalance;
        self.phase_start_ms = context.now_ms;
        self.protocol_name = String::new();
        for member in self.members.values_mut() {
            member.assignment = Bytes::new();
            member.owes_sync = false;
            if member.waiting_sync.is_some() {
                member.seen_ms = context.now_ms;
                context.refuse(member.waiting_sync.take(), GroupError::RebalanceInProgress);
            }
        }
    }

    /// When the wait for joins, or for syncs, times out: after the longest rebalance timeout.
    fn phase_end_ms(&self) -> u64 {
        let timeouts = self.members.values().map(|member| member.profile.rebalance_ms);
        self.phase_start_ms.saturating_add(timeouts.max().unwrap_or(0))
    }

    /// When the state changes if no request comes.
    fn phase_due_ms(&self, adoption_end_ms: u64) -> Option<u64> {
        let end_ms = self.phase_end_ms();
        if self.state != State::PreparingRebalance {
            return self.members.values().any(|member| member.owes_sync).then_some(end_ms);
        }
        let all_joined = self.pending.is_empty()
            && self.members.values().all(|member| member.waiting_join.is_some());
        let due_ms = if all_joined { self.delay_end_ms.unwrap_or(0).min(end_ms) } else { end_ms };
        Some(due_ms.max(adoption_end_ms))
    }

    /// Does what is due, and returns a time before which nothing more is.
    pub(super) fn advance(&mut self, context: &mut Context<'_>) -> u64 {
        let now_ms = context.now_ms;
        self.pending.retain(|_, expiry_ms| *expiry_ms > now_ms);
        self.remove_where(context, |member| member.expiry_ms().is_some_and(|ms| ms <= now_ms));
        if self.phase_due_ms(context.adoption_end_ms).is_some_and(|ms| ms <= now_ms) {
            if self.state == State::PreparingRebalance {
                self.begin_generation(context);
            } else {
                self.remove_where(context, |member| member.owes_sync);
            }
        }
        let sessions = self.members.values().filter_map(Member::expiry_ms);
        let expiries = sessions.chain(self.pending.values().copied());
        expiries.chain(self.phase_due_ms(context.adoption_end_ms)).min().unwrap_or(u64::MAX)
    }

    /// Ends the wait for joins: removes the members that have not joined, chooses leader and
    /// protocol, and responds to the joins.
    fn begin_generation(&mut self, context: &mut Context<'_>) {
        // A static member stays until its session ends, if there is metadata to assign it by.
        self.remove_where(context, |member| {
            member.waiting_join.is_none()
                && (member.instance_id.is_none() || member.profile.protocols.is_empty())
        });
        self.phase_start_ms = context.now_ms;
        self.delay_end_ms = None;
        let joined = |id: &&String| self.members.get(*id).is_some_and(|m| m.waiting_join.is_some());
        let Some(leader) = self.leader.iter().chain(self.members.keys()).find(joined).cloned()
        else {
            return;
        };
        self.protocol_name = self.vote(&leader).unwrap_or_default().to_owned();
        // Negative generations mean "none" to clients.
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.state = State::CompletingRebalance;
        let mut waiting = Vec::new();
        for (id, member) in &mut self.members {
            member.adopted = false;
            member.owes_sync = true;
            if let Some(ticket) = member.waiting_join.take() {
                member.seen_ms = context.now_ms;
                waiting.push((ticket, id.clone()));
            }
        }
        for (ticket, id) in waiting {
            context.responses.push_back((ticket, self.joined(&id, &leader)));
        }
        self.leader = Some(leader);
    }

    /// Each member votes for its first protocol that all support. The leader's order breaks ties.
    pub(super) fn vote(&self, leader: &str) -> Option<&str> {
        let mut votes: Vec<(&str, usize)> = Vec::new();
        for (name, _) in &self.members.get(leader)?.profile.protocols {
            if self.members.values().all(|member| member.profile.metadata(name).is_some()) {
                votes.push((name, 0));
            }
        }
        for member in self.members.values() {
            for (name, _) in &member.profile.protocols {
                if let Some((_, count)) = votes.iter_mut().find(|(common, _)| common == name) {
                    *count += 1;
                    break;
                }
            }
        }
        votes.into_iter().rev().max_by_key(|(_, count)| *count).map(|(name, _)| name)
    }

    fn metadata(&self, member: &Member) -> Bytes {
        member.profile.metadata(&self.protocol_name).cloned().unwrap_or_default()
    }

    /// The response to a join in the current generation.
    pub(super) fn joined(&self, id: &str, leader: &str) -> GroupResponse {
        let mut members = Vec::new();
        if id == leader {
            members.extend(self.members.iter().map(|(id, member)| JoinedMember {
                member_id: id.clone(),
                instance_id: member.instance_id.clone(),
                metadata: self.metadata(member),
            }));
        }
        GroupResponse::Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone(),
            leader: leader.to_owned(),
            member_id: id.to_owned(),
            members,
            skip_assignment: id == leader && self.state == State::Stable,
        }
    }

    pub(super) fn describe(&self) -> GroupDescription {
        let stable = self.state == State::Stable;
        let members = self.members.iter().map(|(id, member)| MemberDescription {
            member_id: id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.profile.client_id.clone(),
            client_host: member.profile.client_host.clone(),
            metadata: if stable { self.metadata(member) } else { Bytes::new() },
            assignment: member.assignment.clone(),
        });
        GroupDescription {
            state: self.state.name(),
            protocol_type: self.protocol_type.clone(),
            protocol_name: if stable { self.protocol_name.clone() } else { String::new() },
            subscribed: None,
            members: members.collect(),
        }
    }

    pub(super) fn summary(&self, name: &str) -> GroupSummary {
        GroupSummary {
            name: name.to_owned(),
            state: self.state.name(),
            protocol_type: self.protocol_type.clone(),
            is_classic: true,
        }
    }
}
