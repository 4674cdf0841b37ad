//! The calls of the coordinator that only groups of the new protocol (KIP-848) need.
//!
//! Besides heartbeats, such a group needs slow work: its topics are looked up, its patterns
//! matched, and its partitions assigned. The coordinator has no I/O, so it hands that work to its
//! driver (`groups`), which returns the results.

use std::collections::{BTreeMap, BTreeSet};

use super::any_group::AnyGroup;
use super::consumer::{
    ConsumerGroup, ConsumerGroupDescription, Heartbeat, HeartbeatOutcome, JOIN_EPOCH,
    TargetRequest, Targets, TopicName, TopicShape,
};
use super::group::Context;
use super::messages::GroupError;
use super::patterns::{Matches, pattern_bytes};
use super::{Coordinator, check_name};

/// How often the topics of all groups are looked up, and all patterns are matched.
const LOOKUP_INTERVAL_MS: u64 = 5_000;

/// The topics that the driver has to look up.
#[derive(Debug, Default)]
pub struct Lookup {
    pub topics: BTreeSet<TopicName>,
    groups: Vec<String>,
}

/// The result of a [`Lookup`]: `None` if a leader has confirmed that a topic does not exist. It
/// lacks the topics whose lookup has failed, which changes nothing.
pub type Found = BTreeMap<TopicName, Option<TopicShape>>;

/// What the coordinator knows about the pattern of a member.
#[derive(Debug)]
pub enum PatternState {
    /// The member has no pattern.
    None,
    /// No member has used it, so it may be invalid.
    New,
    /// The topics have not been listed for it yet.
    Unmatched,
    Matched(Matches),
}

impl Coordinator {
    /// Handles ConsumerGroupHeartbeat, and registers its pattern (a regular expression for topics)
    /// if that is new. Converts a classic group if a member of the new protocol joins it.
    pub fn handle_consumer_heartbeat(
        &mut self,
        request: &Heartbeat,
        now_ms: u64,
    ) -> Result<HeartbeatOutcome, GroupError> {
        let name = request.group.as_str();
        check_name(name)?;
        let id = match request.member_id.as_str() {
            "" => self.new_consumer_id(),
            id => id.to_owned(),
        };
        let new_pattern = request.pattern.as_deref();
        let new_pattern = new_pattern.filter(|one| !one.is_empty() && !self.patterns.has(one));
        if let Some(pattern) = new_pattern {
            if self.patterns.is_full() {
                return Err(GroupError::TooManyPatterns);
            }
            if pattern_bytes(pattern) > self.free_bytes() {
                return Err(GroupError::NoMemory);
            }
            self.patterns.add(pattern);
        }

        let result = self.change(name, now_ms, |group, context| match group {
            AnyGroup::Consumer(group) => group.heartbeat(&id, request, context),
            AnyGroup::Classic(_) if request.epoch != JOIN_EPOCH => Err(GroupError::UnknownMemberId),
            AnyGroup::Classic(classic) => {
                let mut converted = ConsumerGroup::from_classic(name, classic, context)?;
                let outcome = converted.heartbeat(&id, request, context)?;
                *group = AnyGroup::Consumer(converted);
                Ok(outcome)
            }
        });
        if let Some(pattern) = new_pattern {
            match result {
                Ok(_) => self.next_matching_ms = now_ms,
                Err(_) => self.patterns.retain(|other| other != pattern),
            }
        }
        result
    }

    /// What is known of the sender's pattern: the one in the request, or else its last one.
    pub fn pattern_state(&self, request: &Heartbeat) -> PatternState {
        let group = self.consumer_group(&request.group).filter(|_| request.epoch != JOIN_EPOCH);
        let last = || group?.pattern_of(&request.member_id);
        match request.pattern.as_deref().or_else(last) {
            None | Some("") => PatternState::None,
            Some(pattern) if !self.patterns.has(pattern) => PatternState::New,
            Some(pattern) => self
                .patterns
                .matches(pattern)
                .map_or(PatternState::Unmatched, PatternState::Matched),
        }
    }

    /// The members of a group, with their assignments. `None` for a classic group, and for one
    /// without members.
    pub fn describe_consumers(&self, group: &str) -> Option<ConsumerGroupDescription> {
        let group = self.consumer_group(group).filter(|group| group.has_members())?;
        Some(group.describe_consumers())
    }

    pub fn has_consumer_groups(&self) -> bool {
        !self.consumer_groups.is_empty()
    }

    /// How many subscribed partitions no member has, because a member or a group has reached its
    /// limit of partitions.
    pub fn unassigned_partitions(&self) -> usize {
        let groups = self.consumer_groups.iter().filter_map(|name| self.consumer_group(name));
        groups.map(|group| group.unassigned).sum()
    }

    /// Whether [`Coordinator::begin_lookup`] may have work.
    pub fn wants_lookup(&self, now_ms: u64) -> bool {
        !self.due_lookups.is_empty()
            || (self.has_consumer_groups() && now_ms >= self.next_lookup_ms)
    }

    /// Returns the topics to look up: periodically those of all groups, and otherwise those of the
    /// groups that wait for a lookup. The driver must end each lookup before it begins the next, so
    /// that an older result never replaces a newer one.
    pub fn begin_lookup(&mut self, now_ms: u64) -> Option<Lookup> {
        if !self.wants_lookup(now_ms) {
            return None;
        }
        let mut lookup = Lookup::default();
        if now_ms >= self.next_lookup_ms {
            self.next_lookup_ms = now_ms.saturating_add(LOOKUP_INTERVAL_MS);
            lookup.groups = self.consumer_groups.iter().cloned().collect();
        } else {
            lookup.groups = self.due_lookups.iter().cloned().collect();
        }
        for name in &lookup.groups {
            let topics = self.change_consumers(name, now_ms, |group, _| group.begin_lookup());
            lookup.topics.extend(topics.unwrap_or_default());
        }
        Some(lookup)
    }

    pub fn end_lookup(&mut self, lookup: &Lookup, found: &Found, now_ms: u64) {
        for name in &lookup.groups {
            self.change_consumers(name, now_ms, |group, context| group.end_lookup(found, context));
        }
    }

    /// Whether [`Coordinator::begin_matching`] has work.
    pub fn wants_matching(&self, now_ms: u64) -> bool {
        self.patterns.bytes > 0 && now_ms >= self.next_matching_ms
    }

    /// Forgets the patterns that no member has, and returns the others.
    pub fn begin_matching(&mut self, now_ms: u64) -> Option<Vec<String>> {
        if !self.wants_matching(now_ms) {
            return None;
        }
        self.next_matching_ms = now_ms.saturating_add(LOOKUP_INTERVAL_MS);
        let groups = self.consumer_groups.iter();
        let used: BTreeSet<String> = groups.flat_map(|group| self.patterns_of(group)).collect();
        self.patterns.retain(|pattern| used.contains(pattern));
        Some(self.patterns.names().cloned().collect())
    }

    /// Stores the topics that match each pattern. Fails if those of a pattern do not fit into the
    /// memory, but still stores the others.
    pub fn end_matching(&mut self, found: BTreeMap<String, Matches>) -> Result<(), GroupError> {
        let mut result = Ok(());
        for (pattern, matches) in found {
            let bytes_max = self.patterns.bytes + self.free_bytes();
            if !self.patterns.update(&pattern, matches, bytes_max) {
                result = Err(GroupError::NoMemory);
            }
        }
        result
    }

    /// The groups for which [`Coordinator::begin_targets`] may have work.
    pub fn due_targets(&self) -> &BTreeSet<String> {
        &self.due_targets
    }

    /// The input for the group's assignor, which computes the partitions that each member should
    /// get (its target). `None` if no run is due.
    pub fn begin_targets(&mut self, group: &str, now_ms: u64) -> Option<TargetRequest> {
        self.change_consumers(group, now_ms, |group, _| group.begin_targets(now_ms))?
    }

    pub fn end_targets(&mut self, group: &str, targets: Targets, now_ms: u64) {
        self.change_consumers(group, now_ms, |group, context| group.end_targets(targets, context));
    }

    pub(super) fn consumer_group(&self, name: &str) -> Option<&ConsumerGroup> {
        match &self.groups.get(name)?.group {
            AnyGroup::Consumer(group) => Some(group),
            AnyGroup::Classic(_) => None,
        }
    }

    /// Like [`Coordinator::change`], but `None` unless the group has the new protocol.
    pub(super) fn change_consumers<T>(
        &mut self,
        name: &str,
        now_ms: u64,
        action: impl FnOnce(&mut ConsumerGroup, &Context<'_>) -> T,
    ) -> Option<T> {
        self.consumer_group(name)?;
        self.change(name, now_ms, |group, context| match group {
            AnyGroup::Consumer(group) => Some(action(group, context)),
            AnyGroup::Classic(_) => None,
        })
    }

    /// Enters a group into the sets by which its work is found, or takes it out.
    pub(super) fn index_consumers(&mut self, name: &str) {
        let group = self.consumer_group(name);
        let is_consumer_group = group.is_some();
        let is_lookup_due = group.is_some_and(ConsumerGroup::is_lookup_due);
        let is_target_due = group.is_some_and(ConsumerGroup::is_target_due);
        let keep = |names: &mut BTreeSet<String>, belongs: bool| {
            if !belongs {
                names.remove(name);
            } else if !names.contains(name) {
                names.insert(name.to_owned());
            }
        };
        keep(&mut self.consumer_groups, is_consumer_group);
        keep(&mut self.due_lookups, is_lookup_due);
        keep(&mut self.due_targets, is_target_due);
    }

    pub(super) fn patterns_of(&self, group: &str) -> Vec<String> {
        let subscriptions = self.consumer_group(group).into_iter().flat_map(|g| g.subscriptions());
        subscriptions.filter_map(|subscription| subscription.pattern.clone()).collect()
    }
}
