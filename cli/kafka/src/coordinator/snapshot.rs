//! A stable classic group as bytes, from which the next coordinator continues it. engine/FORMAT.md
//! has the layout.

use bytes::Bytes;

use super::fields::{Reader, Writer};
use super::group::{Group, State};
use super::member::Member;

const VERSION: u64 = 1;

/// `None` unless the group is stable.
pub(super) fn encode(name: &str, group: &Group) -> Option<Vec<u8>> {
    if group.state != State::Stable {
        return None;
    }
    let mut writer = Writer::default();
    writer.number(VERSION);
    writer.field(name);
    writer.number(u64::try_from(group.generation).ok()?);
    writer.field(&group.protocol_type);
    writer.field(&group.protocol_name);
    writer.field(group.leader.as_ref()?);
    writer.count(group.members.len());
    for (id, member) in &group.members {
        writer.field(id);
        writer.optional(member.instance_id.as_deref());
        writer.profile(&member.profile);
        writer.field(&member.assignment);
    }
    // Older versions ignore the rest.
    for (id, _) in group.members.iter().filter(|(_, member)| member.may_be_expelled) {
        writer.field(id);
    }
    Some(writer.bytes)
}

/// The name and the group, whose sessions begin at `now_ms`. `None` if the bytes are invalid, or
/// of another version.
pub(super) fn decode(bytes: &[u8], now_ms: u64) -> Option<(String, Group)> {
    let mut reader = Reader::new(bytes);
    if reader.number()? != VERSION {
        return None;
    }
    let name = reader.text()?;
    let mut group = Group::new(&name);
    group.state = State::Stable;
    group.is_restored = true;
    group.generation = i32::try_from(reader.number()?).ok()?;
    group.protocol_type = reader.text()?;
    group.protocol_name = reader.text()?;
    let leader = reader.text()?;
    for _ in 0..reader.number()? {
        let id = reader.text()?;
        let member = Member::new(reader.optional().ok()?, reader.profile()?, now_ms);
        group.insert(&id, Member { assignment: Bytes::from(reader.field()?), ..member });
    }
    while !reader.is_at_end() {
        group.members.get_mut(&reader.text()?)?.may_be_expelled = true;
    }
    if !group.members.contains_key(&leader) {
        return None;
    }
    group.leader = Some(leader);
    Some((name, group))
}
