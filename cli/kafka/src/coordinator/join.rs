//! Handles JoinGroup in a group of the classic protocol. The sender is one of these:
//!
//! - A new member. It may first get only its id, and is pending until it joins with that.
//! - A known member, which joins again.
//! - A member of an earlier coordinator, which is adopted.
//! - The successor of a static member: a new process with the same instance id.
//!
//! The sender then waits for the next generation, unless its join changes nothing for the others.
//!
//! Every check comes before the first change, so a refused join leaves its group as it was.

use super::group::{Context, Group, MEMBERS_MAX, PENDING_BYTES, State};
use super::member::{Member, Profile};
use super::messages::{GroupError, GroupResponse, Join, Ticket};

impl Group {
    /// Handles JoinGroup. Unless this returns an error, the group responds to `ticket`, now or
    /// later. `id` is the member id in the request, or a new one if that is empty. `adoptable` says
    /// whether an unknown id is accepted as one from an earlier coordinator.
    pub(super) fn join(
        &mut self,
        ticket: Ticket,
        join: &Join,
        id: &str,
        adoptable: bool,
        context: &mut Context<'_>,
    ) -> Result<(), GroupError> {
        let profile = Profile::from_join(join)?;
        let previous_id = self.identify(join, adoptable)?;
        let previous_id = previous_id.as_deref();
        if previous_id.is_none() && self.members.len() >= MEMBERS_MAX {
            return Err(GroupError::GroupMaxSizeReached);
        }
        self.check_protocols(join, previous_id)?;
        if join.member_id.is_empty() && join.instance_id.is_none() && join.requires_member_id {
            return self.give_id(ticket, id, profile.session_ms, context);
        }

        let previous = previous_id.and_then(|id| self.members.get(id));
        let instance_id = join.instance_id.clone().or_else(|| previous?.instance_id.clone());
        let added_bytes = profile.bytes(id, instance_id.as_deref()) + join.protocol_type.len();
        let mut freed_bytes = self.protocol_type.len();
        if let Some((id, member)) = previous_id.zip(previous) {
            freed_bytes += member.profile.bytes(id, member.instance_id.as_deref());
        } else if self.pending.contains_key(id) {
            freed_bytes += PENDING_BYTES + id.len();
        }
        self.check_memory(added_bytes, freed_bytes, context)?;

        let unchanged = previous.is_some_and(|old| old.profile.protocols == profile.protocols);
        let same_type = self.protocol_type == join.protocol_type;
        self.protocol_type = join.protocol_type.clone();
        let mut member = Member::new(instance_id, profile, context.now_ms);
        let leader_without_rebalance = match previous_id {
            Some(previous_id) if previous_id == id => self.rejoin(id, member, unchanged, context),
            Some(previous_id) => self.replace(previous_id, id, member, join, context),
            None => {
                let was_pending = self.pending.remove(id).is_some();
                member.adopted = !was_pending && !join.member_id.is_empty();
                member.may_be_expelled = member.adopted;
                self.admit(id, member, context);
                None
            }
        };
        match leader_without_rebalance {
            Some(leader) if same_type => {
                self.has_changed |= self.state == State::Stable;
                context.responses.push_back((ticket, self.joined(id, &leader)));
            }
            _ => self.wait_for_generation(ticket, id, context),
        }
        Ok(())
    }

    /// The id of the member whose place the sender takes: its own, or its instance's last.
    fn identify(&self, join: &Join, adoptable: bool) -> Result<Option<String>, GroupError> {
        let instance_id = join.instance_id.as_deref();
        if join.member_id.is_empty() {
            return Ok(instance_id.and_then(|instance| self.instances.get(instance)).cloned());
        }
        self.check_fence(&join.member_id, instance_id)?;
        match self.members.get(&join.member_id) {
            Some(member) => match (member.instance_id.as_deref(), instance_id) {
                (Some(held), Some(sent)) if held != sent => Err(GroupError::UnknownMemberId),
                _ => Ok(Some(join.member_id.clone())),
            },
            None if adoptable || self.pending.contains_key(&join.member_id) => Ok(None),
            None => Err(GroupError::UnknownMemberId),
        }
    }

    /// Makes sure that some protocol stays common to all members, so that a vote has a winner.
    fn check_protocols(&self, join: &Join, previous_id: Option<&str>) -> Result<(), GroupError> {
        let mut others = Vec::new();
        for (id, member) in &self.members {
            if Some(id.as_str()) != previous_id && !member.profile.protocols.is_empty() {
                others.push(&member.profile);
            }
        }
        let common = |name: &str| others.iter().all(|other| other.metadata(name).is_some());
        let type_fits = others.is_empty() || join.protocol_type == self.protocol_type;
        if type_fits && join.protocols.iter().any(|(name, _)| common(name)) {
            return Ok(());
        }
        Err(GroupError::InconsistentProtocol)
    }

    /// Responds only with the id, with which the member has to join again.
    fn give_id(
        &mut self,
        ticket: Ticket,
        id: &str,
        session_ms: u64,
        context: &mut Context<'_>,
    ) -> Result<(), GroupError> {
        self.check_memory(PENDING_BYTES + id.len(), 0, context)?;
        // Abandoned ids must not lock clients out. One that loses its id asks for another.
        if self.pending.len() >= MEMBERS_MAX {
            let first = self.pending.iter().min_by_key(|(_, expiry_ms)| **expiry_ms);
            if let Some(first) = first.map(|(id, _)| id.clone()) {
                self.pending.remove(&first);
            }
        }
        self.pending.insert(id.to_owned(), context.now_ms.saturating_add(session_ms));
        context
            .responses
            .push_back((ticket, GroupResponse::MemberIdRequired { member_id: id.to_owned() }));
        Ok(())
    }

    /// Adds a member. The first ones of a group wait a moment for others that start with them.
    fn admit(&mut self, id: &str, member: Member, context: &Context<'_>) {
        if !member.adopted && (self.state == State::Empty || self.delay_end_ms.is_some()) {
            self.delay_end_ms = Some(context.now_ms.saturating_add(context.initial_delay_ms));
        }
        self.insert(id, member);
    }

    /// Updates a known member. `unchanged` says that it offers the same protocols and metadata.
    /// Returns the id of the leader for an immediate response, or `None` if a rebalance is needed.
    fn rejoin(
        &mut self,
        id: &str,
        member: Member,
        unchanged: bool,
        context: &mut Context<'_>,
    ) -> Option<String> {
        let old = self.take(id, GroupError::RebalanceInProgress, context)?;
        let Member { assignment, owes_sync, adopted, may_be_expelled, .. } = old;
        self.insert(id, Member { assignment, owes_sync, adopted, may_be_expelled, ..member });
        match self.state {
            State::CompletingRebalance if unchanged => self.leader.clone(),
            // A leader joins again to assign anew, for example when a topic has grown.
            State::Stable if unchanged => self.leader.clone().filter(|leader| leader != id),
            _ => None,
        }
    }

    /// Gives a static member's place to its successor. Returns the id of the leader for an
    /// immediate response, or `None` if a rebalance is needed. A leader's successor should learn
    /// that it leads, because only a leader notices new partitions. But a client that cannot skip
    /// the assignment gets the old leader's id, since its assignments would be ignored.
    fn replace(
        &mut self,
        previous_id: &str,
        id: &str,
        member: Member,
        join: &Join,
        context: &mut Context<'_>,
    ) -> Option<String> {
        let old = self.take(previous_id, GroupError::FencedInstanceId, context)?;
        self.insert(id, Member { assignment: old.assignment, ..member });
        let previous_leader = self.leader.clone();
        if previous_leader.as_deref() == Some(previous_id) {
            self.leader = Some(id.to_owned());
        }
        let known_leader =
            if join.can_skip_assignment { self.leader.clone() } else { previous_leader };
        // Before the group is stable, the leader may be assigning to the previous id.
        let stays = self.state == State::Stable
            && self.vote(self.leader.as_deref()?) == Some(self.protocol_name.as_str());
        known_leader.filter(|_| stays)
    }

    /// Starts a rebalance, at whose end the join gets its response.
    fn wait_for_generation(&mut self, ticket: Ticket, id: &str, context: &mut Context<'_>) {
        self.prepare_rebalance(context);
        self.leader.get_or_insert_with(|| id.to_owned());
        match self.members.get_mut(id) {
            Some(member) => member.waiting_join = Some(ticket),
            None => context.refuse(Some(ticket), GroupError::UnknownMemberId),
        }
    }
}
