//! The coordinator of Kafka's groups: a state machine without I/O, clock or randomness.
//!
//! A group has the classic protocol (`group`), whose subscriptions and assignments the coordinator
//! does not read, or the new one (`consumer`). An empty group takes the protocol of its next
//! member. Of an emptied group, only the name is kept, so that the group can be deleted.
//!
//! A new coordinator restores groups from the snapshots of its predecessor. Other classic groups
//! may still have running members. So for its first seconds, it adopts any member whose id an
//! earlier coordinator of this cluster has given out.
//!
//! The driver, which is the module `groups`, passes in requests and the time. A join or a sync
//! waits for other members. The driver gives it a number, the [`Ticket`], and later gets its
//! response from [`Coordinator::poll_response`].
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

mod any_group;
mod consumer;
mod consumer_groups;
mod fields;
mod group;
mod join;
mod member;
mod messages;
mod patterns;
mod re2;
#[cfg(test)]
mod simulation_tests;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use any_group::{Advanced, AnyGroup};
pub use consumer::{
    Assignor, ConsumerDescription, ConsumerGroupDescription, GROUP_PARTITIONS_MAX, Heartbeat,
    HeartbeatOutcome, JOIN_EPOCH, MEMBER_PARTITIONS_MAX, MEMBER_TOPICS_MAX, Partition,
    SUSPEND_EPOCH, Subscription, TargetRequest, Targets, TopicName, TopicPartitions, TopicShape,
    WAITING_INTERVAL_MS,
};
pub use consumer_groups::{Found, Lookup, PatternState};
pub use group::MEMBERS_MAX;
use group::{Context, Group, State};
pub use messages::*;
use patterns::Patterns;
pub use patterns::{Matches, PATTERNS_MAX, compile_pattern};

/// The limit for the name of a consumer, under which a group commits.
pub const NAME_BYTES_MAX: usize = 1024;
/// The names of this many emptied groups are kept.
const EMPTIED_GROUPS_MAX: usize = 1000;

/// A group, with what was found after its last change.
#[derive(Debug)]
struct Entry {
    group: AnyGroup,
    bytes: usize,
    /// Nothing is due before this. Heartbeats only postpone, so they need not update it.
    due_ms: u64,
}

/// All groups, for as long as this node leads.
#[derive(Debug)]
pub struct Coordinator {
    settings: Settings,
    /// Members of an earlier coordinator are adopted until this time.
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
    /// See [`Coordinator::changes`].
    changes: u64,
    /// The names of the groups of the new protocol, and of those that wait for the driver.
    consumer_groups: BTreeSet<String>,
    due_lookups: BTreeSet<String>,
    due_targets: BTreeSet<String>,
    next_lookup_ms: u64,
    next_matching_ms: u64,
    patterns: Patterns,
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
            consumer_groups: BTreeSet::new(),
            due_lookups: BTreeSet::new(),
            due_targets: BTreeSet::new(),
            next_lookup_ms: now_ms,
            next_matching_ms: now_ms,
            patterns: Patterns::default(),
        }
    }

    /// Continues a group from the last snapshot of the previous coordinator, before any request.
    /// Returns its name, unless the snapshot is invalid or does not fit.
    pub fn restore(&mut self, snapshot: &[u8], now_ms: u64) -> Option<String> {
        let (name, restored) = AnyGroup::decode(snapshot, self.settings.session_ms, now_ms)?;
        if restored.bytes() > self.free_bytes() || self.groups.contains_key(&name) {
            return None;
        }
        self.change(&name, now_ms, |group, _| *group = restored);
        for pattern in self.patterns_of(&name) {
            self.patterns.add(&pattern);
        }
        Some(name)
    }

    /// What the next coordinator needs to continue the group. A classic group must be stable.
    pub fn snapshot(&self, group: &str) -> Option<Vec<u8>> {
        self.groups.get(group)?.group.encode(group)
    }

    /// How often a snapshot has appeared, changed or vanished.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The groups that have had such a change since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// Handles JoinGroup. The response comes from `poll_response`, now or after a later call.
    pub fn handle_join(&mut self, ticket: Ticket, join: Join, now_ms: u64) {
        let adoptable = self.is_adoptable(&join.group, &join.member_id, now_ms);
        let id = if join.member_id.is_empty() {
            self.new_id(join.session_timeout_ms)
        } else {
            join.member_id.clone()
        };
        let result = check_name(&join.group).and_then(|()| {
            self.change(&join.group, now_ms, |group, context| match group {
                AnyGroup::Classic(group) => group.join(ticket, &join, &id, adoptable, context),
                AnyGroup::Consumer(group) => {
                    let joined = group.join_classic(&id, &join, context)?;
                    context.responses.push_back((ticket, joined));
                    Ok(())
                }
            })
        });
        if let Err(error) = result {
            self.responses.push_back((ticket, GroupResponse::Refused(error)));
        }
    }

    /// Handles SyncGroup. The response comes from `poll_response`, now or after a later call.
    pub fn handle_sync(&mut self, ticket: Ticket, sync: SyncRequest<'_>, now_ms: u64) {
        let result = check_name(sync.member.group).and_then(|()| {
            self.adopt(sync.member, now_ms)?;
            self.change(sync.member.group, now_ms, |group, context| match group {
                AnyGroup::Classic(group) => group.sync(ticket, &sync, context),
                AnyGroup::Consumer(group) => {
                    let synced = group.sync_classic(&sync, now_ms)?;
                    context.responses.push_back((ticket, synced));
                    Ok(())
                }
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
        let outcome = self.change_consumers(member.group, now_ms, |group, context| {
            group.heartbeat_classic(member, context)
        });
        if let Some(result) = outcome {
            return result;
        }
        match self.hear(member, now_ms)? {
            State::PreparingRebalance => Err(GroupError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Handles LeaveGroup. Ignores the generation. An instance id without a member id removes that
    /// static member.
    pub fn handle_leave(&mut self, member: MemberRef<'_>, now_ms: u64) -> Result<(), GroupError> {
        check_name(member.group)?;
        let result = self.change(member.group, now_ms, |group, context| match group {
            AnyGroup::Classic(group) => group.leave(member, context),
            AnyGroup::Consumer(group) => group.leave(member),
        });
        match result {
            Err(GroupError::UnknownMemberId)
                if self.is_adoptable(member.group, member.member_id, now_ms) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Says whether the commit may be stored. A commit without a generation needs an empty group.
    pub fn handle_commit(
        &mut self,
        member: MemberRef<'_>,
        partitions: &[Partition],
        now_ms: u64,
    ) -> Result<(), GroupError> {
        if self.is_standalone(member, now_ms)? {
            return Ok(());
        }
        if member.generation < 0 && member.member_id.is_empty() {
            return Err(GroupError::UnknownMemberId);
        }
        if let Some(group) = self.consumer_group(member.group) {
            return group.check_commit(member, partitions);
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
        partitions: &[Partition],
        now_ms: u64,
    ) -> Result<(), GroupError> {
        if sender.generation < 0 && sender.member_id.is_empty() && sender.instance_id.is_none() {
            return check_name(sender.group);
        }
        if self.is_standalone(sender, now_ms)? {
            return check_name(sender.group);
        }
        match self.consumer_group(sender.group).map(|group| group.check_commit(sender, partitions))
        {
            // The other error would be fatal for Java's producer.
            Some(Err(GroupError::StaleMemberEpoch)) => return Err(GroupError::IllegalGeneration),
            Some(result) => result?,
            None => drop(self.hear(sender, now_ms)?),
        }
        if self.groups[sender.group].group.may_be_expelled(sender.member_id) {
            self.handle_leave(sender, now_ms)?;
            return Err(GroupError::UnknownMemberId);
        }
        Ok(())
    }

    /// Whether a commit comes from a consumer that assigns its partitions itself, in an empty
    /// group. Such a consumer has no generation, but it may send a member id or an instance id.
    fn is_standalone(&self, sender: MemberRef<'_>, now_ms: u64) -> Result<bool, GroupError> {
        if sender.generation >= 0 {
            return Ok(false);
        }
        match self.check_empty(sender.group, now_ms) {
            Ok(()) => Ok(true),
            Err(GroupError::NonEmptyGroup) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether members of an earlier coordinator may still turn up.
    pub fn is_adopting(&self, now_ms: u64) -> bool {
        now_ms < self.adoption_end_ms
    }

    /// Fails unless the group is known to have no members. During adoption, a group may only look
    /// empty.
    pub fn check_empty(&self, group: &str, now_ms: u64) -> Result<(), GroupError> {
        if self.is_adopting(now_ms) {
            return Err(GroupError::LoadInProgress);
        }
        match self.groups.get(group) {
            Some(entry) if entry.group.has_members() => Err(GroupError::NonEmptyGroup),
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

    /// The next response to a join or a sync. Any `handle_*` call can make responses ready, also
    /// for other tickets.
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

    /// For a classic group: adopts the sender if it may be, checks it, and renews its session.
    fn hear(&mut self, sender: MemberRef<'_>, now_ms: u64) -> Result<State, GroupError> {
        check_name(sender.group)?;
        self.adopt(sender, now_ms)?;
        match self.groups.get_mut(sender.group).map(|entry| &mut entry.group) {
            Some(AnyGroup::Classic(group)) => group.hear(sender, now_ms),
            Some(AnyGroup::Consumer(_)) | None => Err(GroupError::UnknownMemberId),
        }
    }

    /// Adopts the sender, if it is unknown and may be adopted.
    fn adopt(&mut self, sender: MemberRef<'_>, now_ms: u64) -> Result<(), GroupError> {
        if !self.is_adoptable(sender.group, sender.member_id, now_ms) {
            return Ok(());
        }
        self.change(sender.group, now_ms, |group, context| match group {
            AnyGroup::Classic(group) if !group.knows(sender.member_id) => {
                group.adopt(sender, context)
            }
            _ => Ok(()),
        })
    }

    /// Applies `action` to a group, which is an empty classic one if unknown, and then does what is
    /// due in it.
    fn change<T>(
        &mut self,
        name: &str,
        now_ms: u64,
        action: impl FnOnce(&mut AnyGroup, &mut Context<'_>) -> T,
    ) -> T {
        let mut group = match self.groups.remove(name) {
            Some(entry) => {
                self.bytes -= entry.bytes;
                entry.group
            }
            None => AnyGroup::Classic(Group::new(name)),
        };
        let is_restored = matches!(&group, AnyGroup::Classic(group) if group.is_restored);
        let mut context = Context {
            now_ms,
            adoption_end_ms: if is_restored { 0 } else { self.adoption_end_ms },
            initial_delay_ms: self.settings.initial_delay_ms,
            session_ms: self.settings.session_ms,
            bytes_max: self.free_bytes(),
            change: self.changes + 1,
            random: scramble(self.settings.id_seed ^ scramble(!self.changes)),
            responses: &mut self.responses,
        };
        let had_members = group.has_members();
        let result = action(&mut group, &mut context);
        let Advanced { due_ms, bytes, has_changed, is_needed } = group.advance(name, &mut context);
        if has_changed {
            self.changed.insert(name.to_owned());
            self.changes += 1;
        }
        if had_members && !group.has_members() {
            self.forget_emptied(name);
            if self.emptied.len() == EMPTIED_GROUPS_MAX {
                self.emptied.pop_front();
            }
            self.emptied.push_back(name.to_owned());
        }
        if is_needed {
            self.bytes += bytes;
            self.due_ms = self.due_ms.min(due_ms);
            self.groups.insert(name.to_owned(), Entry { group, bytes, due_ms });
        }
        self.index_consumers(name);
        result
    }

    fn free_bytes(&self) -> usize {
        self.settings.memory_bytes_max.saturating_sub(self.bytes + self.patterns.bytes)
    }

    /// Whether an unknown member with this id would be taken for one of an earlier coordinator.
    fn is_adoptable(&self, group: &str, member_id: &str, now_ms: u64) -> bool {
        let Some((prefix, _)) = member_id.split_once('-') else { return false };
        let is_ours = prefix == self.settings.id_prefix
            || self.settings.earlier_id_prefixes.iter().any(|earlier| earlier == prefix);
        let knows_all_members = match self.groups.get(group).map(|entry| &entry.group) {
            Some(AnyGroup::Classic(group)) => group.is_restored,
            // Its quarantine lets forgotten members stop.
            Some(AnyGroup::Consumer(_)) => true,
            None => false,
        };
        self.is_adopting(now_ms) && is_ours && !knows_all_members
    }

    /// A new id for a classic member. It ends with the session timeout, so that a coordinator that
    /// adopts the member knows that timeout.
    fn new_id(&mut self, session_ms: i32) -> String {
        let number = self.new_number();
        format!("{}-{number:016x}.{session_ms}", self.settings.id_prefix)
    }

    /// A new id for a member of the new protocol. It lacks the prefix, because such members are
    /// never adopted.
    fn new_consumer_id(&mut self) -> String {
        format!("{:016x}", self.new_number())
    }

    fn new_number(&mut self) -> u64 {
        self.ids_given = self.ids_given.wrapping_add(1);
        scramble(self.settings.id_seed ^ scramble(self.ids_given))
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
