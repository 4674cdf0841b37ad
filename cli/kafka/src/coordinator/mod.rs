//! The coordinator of Kafka's classic group protocol: a state machine without I/O, clock or
//! randomness. It never reads subscriptions or assignments. Of an emptied group, it keeps only the
//! name, so that the group can be deleted.
//!
//! COORDINATOR-1. Each ticket gets exactly one response. Test: `groups_survive_faults`.
//!
//! COORDINATOR-2. The members of a generation agree on leader and protocol, and each gets what
//! the leader assigned to it. Test: `groups_survive_faults`.
//!
//! COORDINATOR-3. Once a generation has begun, no commit of an older one is accepted.
//! Test: `commits_follow_the_generation`.
//!
//! COORDINATOR-4. No generation begins during adoption, and the next is above any that an adopted
//! member sent, except that 1 follows `i32::MAX`. Test: `adopted_members_commit_and_join_again`.
//!
//! COORDINATOR-5. All groups together stay within `memory_bytes_max`, and keep no part of a
//! request's frame. Tests: `memory_is_bounded`, `frames_are_not_kept`.
//!
//! COORDINATOR-6. Each change of a group's snapshot is reported. Test: `groups_survive_faults`.
//!
//! COORDINATOR-7. A restored group has no adoption.
//! Test: `a_restored_group_goes_on_and_adopts_nobody`.

mod group;
mod join;
mod member;
mod messages;
#[cfg(test)]
mod simulation_tests;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use group::{Context, Group, State};
pub use messages::*;

/// The limit for the name of a consumer, under which a group commits.
pub const NAME_BYTES_MAX: usize = 1024;
/// The names of this many emptied groups are kept.
const EMPTIED_GROUPS_MAX: usize = 1000;

/// A group, with what was found after its last change.
#[derive(Debug)]
struct Entry {
    group: Group,
    bytes: usize,
    /// Nothing is due before this. Heartbeats only postpone, so they need not update it.
    due_ms: u64,
}

/// All groups, for as long as this node leads.
#[derive(Debug)]
pub struct Coordinator {
    settings: Settings,
    adoption_end_ms: u64,
    ids_given: u64,
    groups: BTreeMap<String, Entry>,
    /// The groups that have lost their last member, oldest first.
    emptied: VecDeque<String>,
    bytes: usize,
    /// Nothing is due in any group before this.
    due_ms: u64,
    responses: VecDeque<(Ticket, GroupResponse)>,
    /// The groups whose snapshots have changed since the driver has asked.
    changed: BTreeSet<String>,
    changes: u64,
}

impl Coordinator {
    pub fn new(settings: Settings, now_ms: u64) -> Coordinator {
        Coordinator {
            adoption_end_ms: now_ms.saturating_add(settings.adoption_ms),
            settings,
            ids_given: 0,
            groups: BTreeMap::new(),
            emptied: VecDeque::new(),
            bytes: 0,
            due_ms: u64::MAX,
            responses: VecDeque::new(),
            changed: BTreeSet::new(),
            changes: 0,
        }
    }

    /// Continues a group from the last snapshot of the previous coordinator, before any request.
    /// Returns its name, unless the snapshot is invalid or does not fit.
    pub fn restore(&mut self, snapshot: &[u8], now_ms: u64) -> Option<String> {
        let (name, restored) = snapshot::decode(snapshot, now_ms)?;
        let fits = self.bytes + restored.bytes() <= self.settings.memory_bytes_max;
        if !fits || self.groups.contains_key(&name) {
            return None;
        }
        self.change(&name, now_ms, |group, _| *group = restored);
        Some(name)
    }

    /// What the next coordinator needs to continue the group. `None` unless it is stable.
    pub fn snapshot(&self, group: &str) -> Option<Vec<u8>> {
        snapshot::encode(group, &self.groups.get(group)?.group)
    }

    /// How often a snapshot has appeared, changed or vanished.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The groups that have had such a change since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// The response comes from `poll_response`, now or after a later call.
    pub fn handle_join(&mut self, ticket: Ticket, join: Join, now_ms: u64) {
        let adoptable = self.is_adoptable(&join.group, &join.member_id, now_ms);
        let id = if join.member_id.is_empty() {
            self.new_id(join.session_timeout_ms)
        } else {
            join.member_id.clone()
        };
        let result = check_name(&join.group).and_then(|()| {
            self.change(&join.group, now_ms, |group, context| {
                group.join(ticket, &join, &id, adoptable, context)
            })
        });
        if let Err(error) = result {
            self.responses.push_back((ticket, GroupResponse::Refused(error)));
        }
    }

    /// The response comes from `poll_response`, now or after a later call.
    pub fn handle_sync(&mut self, ticket: Ticket, sync: SyncRequest<'_>, now_ms: u64) {
        let result = self.hear(sync.member, now_ms).and_then(|_| {
            self.change(sync.member.group, now_ms, |group, context| {
                group.sync(ticket, &sync, context)
            })
        });
        if let Err(error) = result {
            self.responses.push_back((ticket, GroupResponse::Refused(error)));
        }
    }

    pub fn handle_heartbeat(
        &mut self,
        member: MemberRef<'_>,
        now_ms: u64,
    ) -> Result<(), GroupError> {
        match self.hear(member, now_ms)? {
            State::PreparingRebalance => Err(GroupError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Ignores the generation. An instance id without a member id removes that static member.
    pub fn handle_leave(&mut self, member: MemberRef<'_>, now_ms: u64) -> Result<(), GroupError> {
        check_name(member.group)?;
        match self.change(member.group, now_ms, |group, context| group.leave(member, context)) {
            Err(GroupError::UnknownMemberId)
                if self.is_adoptable(member.group, member.member_id, now_ms) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Says whether the commit may be stored. A commit without a member needs an empty group.
    pub fn handle_commit(&mut self, member: MemberRef<'_>, now_ms: u64) -> Result<(), GroupError> {
        if member.generation < 0 && member.member_id.is_empty() {
            return match self.check_empty(member.group, now_ms) {
                Err(GroupError::NonEmptyGroup) => Err(GroupError::UnknownMemberId),
                result => result,
            };
        }
        match self.hear(member, now_ms)? {
            State::CompletingRebalance => Err(GroupError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Says whether offsets may join a transaction. As in Kafka, a rebalance does not prevent that,
    /// and a request without a member always passes.
    ///
    /// A member that was ever adopted is removed instead, so that it drops its fetched records.
    pub fn handle_transactional_commit(
        &mut self,
        sender: MemberRef<'_>,
        now_ms: u64,
    ) -> Result<(), GroupError> {
        if sender.generation < 0 && sender.member_id.is_empty() && sender.instance_id.is_none() {
            return check_name(sender.group);
        }
        self.hear(sender, now_ms)?;
        if self.groups[sender.group].group.members[sender.member_id].may_be_expelled {
            self.handle_leave(sender, now_ms)?;
            return Err(GroupError::UnknownMemberId);
        }
        Ok(())
    }

    pub fn is_adopting(&self, now_ms: u64) -> bool {
        now_ms < self.adoption_end_ms
    }

    /// During adoption, a group may only look empty.
    pub fn check_empty(&self, group: &str, now_ms: u64) -> Result<(), GroupError> {
        if self.is_adopting(now_ms) {
            return Err(GroupError::LoadInProgress);
        }
        match self.groups.get(group) {
            Some(entry) if !entry.group.members.is_empty() => Err(GroupError::NonEmptyGroup),
            _ => Ok(()),
        }
    }

    /// Forgets that a group has had members. Returns whether that was known.
    pub(crate) fn forget_emptied(&mut self, group: &str) -> bool {
        let index = self.emptied.iter().position(|name| name == group);
        index.and_then(|index| self.emptied.remove(index)).is_some()
    }

    /// Ends sessions and waits that are due.
    pub fn handle_time(&mut self, now_ms: u64) {
        if now_ms < self.due_ms {
            return;
        }
        self.due_ms = u64::MAX;
        let mut due = Vec::new();
        for (name, entry) in &self.groups {
            if entry.due_ms <= now_ms {
                due.push(name.clone());
            } else {
                self.due_ms = self.due_ms.min(entry.due_ms);
            }
        }
        for name in due {
            self.change(&name, now_ms, |_, _| ());
        }
    }

    /// Any `handle_*` call can make responses ready, also for other tickets.
    pub fn poll_response(&mut self) -> Option<(Ticket, GroupResponse)> {
        self.responses.pop_front()
    }

    pub fn describe(&self, group: &str) -> Option<GroupDescription> {
        self.groups.get(group).map(|entry| entry.group.describe())
    }

    /// All groups, ordered by name.
    pub fn list(&self) -> Vec<GroupSummary> {
        self.groups.iter().map(|(name, entry)| entry.group.summary(name)).collect()
    }

    /// Adopts the sender if it may be, checks it, and renews its session.
    fn hear(&mut self, sender: MemberRef<'_>, now_ms: u64) -> Result<State, GroupError> {
        check_name(sender.group)?;
        if self.is_adoptable(sender.group, sender.member_id, now_ms)
            && !self.groups.get(sender.group).is_some_and(|e| e.group.knows(sender.member_id))
        {
            self.change(sender.group, now_ms, |group, context| group.adopt(sender, context))?;
        }
        let entry = self.groups.get_mut(sender.group).ok_or(GroupError::UnknownMemberId)?;
        entry.group.hear(sender, now_ms)
    }

    /// Applies `action` to a group, which is empty if unknown, and then does what is due in it.
    fn change<T>(
        &mut self,
        name: &str,
        now_ms: u64,
        action: impl FnOnce(&mut Group, &mut Context<'_>) -> T,
    ) -> T {
        let mut group = match self.groups.remove(name) {
            Some(entry) => {
                self.bytes -= entry.bytes;
                entry.group
            }
            None => Group::new(name),
        };
        let mut context = Context {
            now_ms,
            adoption_end_ms: if group.is_restored { 0 } else { self.adoption_end_ms },
            initial_delay_ms: self.settings.initial_delay_ms,
            bytes_max: self.settings.memory_bytes_max.saturating_sub(self.bytes),
            responses: &mut self.responses,
        };
        let had_members = !group.members.is_empty();
        let result = action(&mut group, &mut context);
        let due_ms = group.advance(&mut context);
        if std::mem::take(&mut group.has_changed) {
            self.changed.insert(name.to_owned());
            self.changes += 1;
        }
        if had_members && group.members.is_empty() {
            self.forget_emptied(name);
            if self.emptied.len() == EMPTIED_GROUPS_MAX {
                self.emptied.pop_front();
            }
            self.emptied.push_back(name.to_owned());
        }
        if !group.members.is_empty() || !group.pending.is_empty() {
            let bytes = group.bytes();
            self.bytes += bytes;
            self.due_ms = self.due_ms.min(due_ms);
            self.groups.insert(name.to_owned(), Entry { group, bytes, due_ms });
        }
        result
    }

    fn is_adoptable(&self, group: &str, member_id: &str, now_ms: u64) -> bool {
        let Some((prefix, _)) = member_id.split_once('-') else { return false };
        let is_ours = prefix == self.settings.id_prefix
            || self.settings.earlier_id_prefixes.iter().any(|earlier| earlier == prefix);
        let is_restored = self.groups.get(group).is_some_and(|entry| entry.group.is_restored);
        self.is_adopting(now_ms) && is_ours && !is_restored
    }

    /// An id ends with the session timeout, for the coordinator that may adopt the member.
    fn new_id(&mut self, session_ms: i32) -> String {
        self.ids_given = self.ids_given.wrapping_add(1);
        let number = scramble(self.settings.id_seed ^ scramble(self.ids_given));
        format!("{}-{number:016x}.{session_ms}", self.settings.id_prefix)
    }
}

fn check_name(group: &str) -> Result<(), GroupError> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&group.len()) && !group.contains(char::is_control);
    if is_valid { Ok(()) } else { Err(GroupError::InvalidGroupId) }
}

/// The mixing function of SplitMix64. It is a bijection, so a coordinator repeats no id.
fn scramble(mut number: u64) -> u64 {
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
