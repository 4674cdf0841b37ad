//! The assignors, which decide in a group of the new protocol who should read each partition. They
//! are pure functions from subscriptions, topics and previous targets to new targets. The target of
//! a member is the set of partitions that it should get.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::messages::{
    GROUP_PARTITIONS_MAX, MEMBER_PARTITIONS_MAX, Partition, Subscription, TopicName,
};

/// The limit for the passes of `Plan::balance`. Equal subscriptions are balanced after one. Only
/// long chains of overlapping ones need many.
const PASSES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignor {
    /// Moves as few partitions as it can, until no subscriber of a partition has two fewer than its
    /// owner.
    Uniform,
    /// Gives out contiguous ranges of each topic. Topics with equal sizes and subscribers stay
    /// co-partitioned.
    Range,
}

impl Assignor {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Assignor> {
        [Assignor::Uniform, Assignor::Range].into_iter().find(|one| one.name() == name)
    }
}

#[derive(Debug)]
pub(super) struct Subscriber {
    pub(super) id: String,
    pub(super) instance_id: Option<String>,
    pub(super) subscription: Arc<Subscription>,
    /// Its target before this run.
    pub(super) previous: Vec<Partition>,
}

/// A copy of what an assignor needs, so that it can run while the group goes on.
#[derive(Debug)]
pub struct TargetRequest {
    pub(super) assignor: Assignor,
    /// The number of partitions of each topic.
    pub(super) topics: BTreeMap<TopicName, i32>,
    pub(super) members: Vec<Subscriber>,
}

#[derive(Debug)]
pub struct Targets {
    pub(super) by_member: BTreeMap<String, BTreeSet<Partition>>,
    /// How many partitions the limits for a member and for a group have left out.
    pub(super) unassigned: usize,
}

impl TargetRequest {
    pub fn assign(mut self) -> Targets {
        // A static member keeps its position when it restarts with another member id.
        self.members.sort_by(|a, b| (&a.instance_id, &a.id).cmp(&(&b.instance_id, &b.id)));
        let mut plan = Plan::new(&self);
        match self.assignor {
            Assignor::Uniform => {
                plan.keep_previous(&self);
                plan.give_out_rest();
                for _ in 0..PASSES_MAX {
                    if !plan.balance() {
                        break;
                    }
                }
            }
            Assignor::Range => plan.give_out_ranges(),
        }

        let subscribed: usize = plan.topics.iter().map(|topic| topic.indices().len()).sum();
        let mut by_member = BTreeMap::new();
        for (member, share) in self.members.iter().zip(&plan.shares) {
            let named = share.iter().map(|slot| Partition {
                topic: Arc::clone(plan.topics[slot.topic].name),
                index: slot.index,
            });
            by_member.insert(member.id.clone(), named.collect());
        }
        Targets { by_member, unassigned: subscribed - plan.given }
    }
}

/// A partition, with the position of its topic in the plan. Slots sort by `index` first, so that
/// the last ones of a member, which it gives away, come from all of its topics.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    index: i32,
    topic: usize,
}

struct SubscribedTopic<'a> {
    name: &'a TopicName,
    partitions: i32,
    /// The classes of its subscribers.
    classes: Vec<usize>,
}

impl SubscribedTopic<'_> {
    fn indices(&self) -> std::ops::Range<i32> {
        0..self.partitions
    }
}

/// A member with the size of its share. The least loaded one comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    partitions: usize,
    member: usize,
}

/// Targets in the making. Members with the same subscription form a class, so that finding the
/// least loaded subscriber takes a step for each class, and not for each member.
struct Plan<'a> {
    /// Sorted by name.
    topics: Vec<SubscribedTopic<'a>>,
    classes: Vec<BTreeSet<Load>>,
    class_of_member: Vec<usize>,
    /// The partitions that each member has got so far.
    shares: Vec<BTreeSet<Slot>>,
    /// The number of partitions in all shares.
    given: usize,
}

impl<'a> Plan<'a> {
    fn new(request: &'a TargetRequest) -> Plan<'a> {
        let mut class_by_subscription = BTreeMap::new();
        let mut classes: Vec<BTreeSet<Load>> = Vec::new();
        let mut class_of_member = Vec::new();
        let mut topics = BTreeMap::new();
        for (member, Subscriber { subscription, .. }) in request.members.iter().enumerate() {
            let class =
                *class_by_subscription.entry(Arc::as_ptr(subscription)).or_insert(classes.len());
            if class == classes.len() {
                classes.push(BTreeSet::new());
                let found =
                    subscription.topics().filter_map(|name| request.topics.get_key_value(name));
                for (name, &partitions) in found {
                    let new = SubscribedTopic { name, partitions, classes: Vec::new() };
                    topics.entry(name).or_insert(new).classes.push(class);
                }
            }
            classes[class].insert(Load { partitions: 0, member });
            class_of_member.push(class);
        }
        let shares = vec![BTreeSet::new(); request.members.len()];
        Plan { topics: topics.into_values().collect(), classes, class_of_member, shares, given: 0 }
    }

    fn load_of(&self, member: usize) -> Load {
        Load { partitions: self.shares[member].len(), member }
    }

    fn change_share(&mut self, member: usize, change: impl FnOnce(&mut BTreeSet<Slot>) -> bool) {
        let before = self.load_of(member);
        change(&mut self.shares[member]);
        let after = self.load_of(member);
        let class = &mut self.classes[self.class_of_member[member]];
        class.remove(&before);
        class.insert(after);
        self.given = self.given + after.partitions - before.partitions;
    }

    /// Adds a partition to the share of a member. Returns false if a limit prevents that.
    fn give(&mut self, member: usize, slot: Slot) -> bool {
        let fits =
            self.given < GROUP_PARTITIONS_MAX && self.shares[member].len() < MEMBER_PARTITIONS_MAX;
        if fits {
            self.change_share(member, |share| share.insert(slot));
        }
        fits
    }

    fn least_loaded(&self, topic: usize) -> Load {
        let classes = self.topics[topic].classes.iter();
        let least = classes.filter_map(|class| self.classes[*class].first()).min();
        *least.expect("each topic of a plan has a subscriber")
    }

    /// Gives each member those partitions of its previous target that exist and that it still
    /// wants.
    fn keep_previous(&mut self, request: &TargetRequest) {
        let mut kept = BTreeSet::new();
        for (member, subscriber) in request.members.iter().enumerate() {
            for Partition { topic: name, index } in &subscriber.previous {
                if let Ok(topic) = self.topics.binary_search_by_key(&name, |topic| topic.name)
                    && self.topics[topic].indices().contains(index)
                    && subscriber.subscription.has(name)
                    && kept.insert(Slot { index: *index, topic })
                {
                    self.give(member, Slot { index: *index, topic });
                }
            }
        }
    }

    /// Gives each remaining partition to the least loaded subscriber of its topic.
    fn give_out_rest(&mut self) {
        let kept: BTreeSet<Slot> = self.shares.iter().flatten().copied().collect();
        // Topics with few subscribers come first, because they leave the least choice.
        let mut order: Vec<usize> = (0..self.topics.len()).collect();
        order.sort_by_cached_key(|topic| {
            let classes = self.topics[*topic].classes.iter();
            classes.map(|class| self.classes[*class].len()).sum::<usize>()
        });
        for topic in order {
            for slot in self.topics[topic].indices().map(|index| Slot { index, topic }) {
                if !kept.contains(&slot) && !self.give(self.least_loaded(topic).member, slot) {
                    break;
                }
            }
        }
    }

    /// One pass that moves partitions to subscribers that have at least two fewer than the owner.
    /// It considers each partition once, starting with the most loaded member. Returns whether any
    /// has moved.
    fn balance(&mut self) -> bool {
        let mut unconsidered = self.shares.clone();
        let mut donors: BTreeSet<Load> = self.classes.iter().flatten().copied().collect();
        let mut has_moved = false;
        while let Some(donor) = donors.pop_last() {
            let Some(slot) = unconsidered[donor.member].pop_last() else { continue };
            let receiver = self.least_loaded(slot.topic);
            if receiver.partitions + 2 <= donor.partitions {
                self.change_share(donor.member, |share| share.remove(&slot));
                self.change_share(receiver.member, |share| share.insert(slot));
                if donors.remove(&receiver) {
                    donors.insert(self.load_of(receiver.member));
                }
                has_moved = true;
            }
            donors.insert(self.load_of(donor.member));
        }
        has_moved
    }

    fn give_out_ranges(&mut self) {
        for topic in 0..self.topics.len() {
            let classes = self.topics[topic].classes.iter();
            let loads = classes.flat_map(|class| &self.classes[*class]);
            let subscribers: BTreeSet<usize> = loads.map(|load| load.member).collect();
            let mut indices = self.topics[topic].indices();
            for (position, member) in subscribers.iter().enumerate() {
                let count = indices.len().div_ceil(subscribers.len() - position);
                for index in indices.by_ref().take(count) {
                    self.give(*member, Slot { index, topic });
                }
            }
        }
    }
}
