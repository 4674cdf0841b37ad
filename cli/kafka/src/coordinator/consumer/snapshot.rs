//! Encodes and decodes the snapshot of a group of the new protocol. The next coordinator continues
//! the group from it, even while partitions move between members. engine/FORMAT.md has the layout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::assignors::Assignor;
use super::group::{ConsumerGroup, EPOCH_MAX, QUARANTINE_MS};
use super::member::{Holding, Member, Protocol, Stage};
use super::messages::{Partition, Subscription, TopicName, TopicShape};
use crate::PARTITIONS_MAX;
use crate::coordinator::fields::{Reader, Writer};

const VERSION: u64 = 2;
/// The protocol of a member is stored as its index in this list.
const PROTOCOLS: [Protocol; 4] = [
    Protocol::Consumer,
    Protocol::Suspended,
    Protocol::Classic { may_be_expelled: false },
    Protocol::Classic { may_be_expelled: true },
];
const OFFERED: u64 = 0;
const OWNED: u64 = 1;
const REVOKING: u64 = 2;

pub(in crate::coordinator) fn encode(name: &str, group: &ConsumerGroup) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.number(VERSION);
    writer.field(name);
    writer.integer(group.epoch);
    writer.flag(group.common_epoch.is_some());
    writer.flag(group.quarantine_end_ms.is_some());
    writer.count(group.topics.len());
    for (name, topic) in &group.topics {
        writer.field(&**name);
        writer.field(&topic.id);
        writer.integer(topic.partitions);
    }

    let mut positions = BTreeMap::new();
    writer.count(group.subscriptions().count());
    for (position, subscription) in group.subscriptions().enumerate() {
        positions.insert(Arc::as_ptr(subscription), position);
        put_names(&mut writer, &subscription.names);
        writer.optional(subscription.pattern.as_deref());
        put_names(&mut writer, &subscription.matches);
    }
    writer.count(group.members.len());
    for (id, member) in &group.members {
        writer.field(id);
        writer.count(positions[&Arc::as_ptr(&member.subscription)]);
        put_member(&mut writer, member);
    }
    writer.bytes
}

fn put_names(writer: &mut Writer, names: &BTreeSet<TopicName>) {
    writer.count(names.len());
    for name in names {
        writer.field(&**name);
    }
}

fn put_member(writer: &mut Writer, member: &Member) {
    writer.count(PROTOCOLS.iter().take_while(|other| **other != member.protocol).count());
    writer.optional(member.instance_id.as_deref());
    writer.profile(&member.profile);
    writer.optional(member.rack_id.as_deref());
    writer.optional(member.assignor.map(Assignor::name));
    writer.integer(member.join_epoch);
    writer.integer(member.epoch);

    let mut last = None;
    writer.count(member.target.len());
    for partition in &member.target {
        put_partition(writer, partition, &mut last);
    }
    writer.count(member.held.len());
    for (partition, holding) in &member.held {
        put_partition(writer, partition, &mut last);
        writer.integer(holding.granted);
        match holding.stage {
            Stage::Offered => writer.number(OFFERED),
            Stage::Owned => writer.number(OWNED),
            Stage::Revoking { epoch } => {
                writer.number(REVOKING);
                writer.integer(epoch);
            }
        }
    }
}

/// The name of the topic is left out if the member's last partition has it too.
fn put_partition<'a>(writer: &mut Writer, partition: &'a Partition, last: &mut Option<&'a str>) {
    let topic = Some(&*partition.topic);
    writer.optional(topic.filter(|_| topic != *last));
    writer.integer(partition.index);
    *last = topic;
}

/// The name and the group, whose timers begin at `now_ms`. `None` if the bytes are invalid, or of
/// another version. Members of the new protocol get the session timeout `session_ms`.
pub(in crate::coordinator) fn decode(
    bytes: &[u8],
    session_ms: u64,
    now_ms: u64,
) -> Option<(String, ConsumerGroup)> {
    let mut reader = GroupReader { fields: Reader::new(bytes), names: BTreeSet::new() };
    if reader.fields.number()? != VERSION {
        return None;
    }
    let name = reader.fields.text()?;
    let epoch = reader.fields.integer().filter(|epoch| (0..=EPOCH_MAX).contains(epoch))?;
    let mut group = ConsumerGroup::new(&name, epoch);
    group.common_epoch = reader.fields.flag()?.then_some(epoch);
    group.quarantine_end_ms = reader.fields.flag()?.then(|| now_ms.saturating_add(QUARANTINE_MS));
    for _ in 0..reader.fields.number()? {
        let name = reader.name()?;
        let id = reader.fields.field()?.try_into().ok()?;
        let partitions = reader.fields.integer().filter(|n| (1..=PARTITIONS_MAX).contains(n))?;
        group.topics.insert(name, TopicShape { id, partitions });
    }

    let mut subscriptions = Vec::new();
    for _ in 0..reader.fields.number()? {
        subscriptions.push(Arc::new(Subscription {
            names: reader.names()?,
            pattern: reader.fields.optional().ok()?,
            matches: reader.names()?,
        }));
    }
    for _ in 0..reader.fields.number()? {
        let id = reader.fields.text()?;
        let subscription = Arc::clone(subscriptions.get(reader.fields.count()?)?);
        let mut member = Member { subscription, ..reader.member(now_ms)? };
        if !member.is_classic() {
            member.profile.session_ms = session_ms;
        }
        let is_valid = (member.is_classic() || group.common_epoch.is_none())
            && !group.members.contains_key(&id)
            && member.held.keys().all(|partition| group.held.insert(partition.clone()));
        if !is_valid {
            return None;
        }
        group.admit(&id, member, None);
    }
    group.has_changed = false;
    reader.fields.is_at_end().then_some((name, group))
}

struct GroupReader<'a> {
    fields: Reader<'a>,
    /// So that the group has one copy of each name.
    names: BTreeSet<TopicName>,
}

impl GroupReader<'_> {
    fn shared(&mut self, name: &str) -> TopicName {
        let name = self.names.get(name).cloned().unwrap_or_else(|| name.into());
        self.names.insert(Arc::clone(&name));
        name
    }

    fn name(&mut self) -> Option<TopicName> {
        let name = self.fields.text()?;
        Some(self.shared(&name))
    }

    fn names(&mut self) -> Option<BTreeSet<TopicName>> {
        (0..self.fields.number()?).map(|_| self.name()).collect()
    }

    fn partition(&mut self, last: &mut Option<TopicName>) -> Option<Partition> {
        if let Some(name) = self.fields.optional().ok()? {
            *last = Some(self.shared(&name));
        }
        Some(Partition { topic: last.clone()?, index: self.fields.integer()? })
    }

    fn member(&mut self, now_ms: u64) -> Option<Member> {
        let protocol = *PROTOCOLS.get(self.fields.count()?)?;
        let instance_id = self.fields.optional().ok()?;
        let mut member = Member::new(protocol, self.fields.profile()?, now_ms);
        member.instance_id = instance_id;
        member.rack_id = self.fields.optional().ok()?;
        member.assignor = self.fields.optional().ok()?.and_then(|name| Assignor::named(&name));
        member.join_epoch = self.fields.integer()?;
        member.epoch = self.fields.integer()?;

        let mut last = None;
        for _ in 0..self.fields.number()? {
            member.target.insert(self.partition(&mut last)?);
        }
        for _ in 0..self.fields.number()? {
            let partition = self.partition(&mut last)?;
            let granted = self.fields.integer()?;
            let stage = match self.fields.number()? {
                OFFERED => Stage::Offered,
                OWNED => Stage::Owned,
                REVOKING => Stage::Revoking { epoch: self.fields.integer()? },
                _ => return None,
            };
            member.held.insert(partition, Holding { granted, stage });
        }
        Some(member)
    }
}
