//! A group of either protocol, as the coordinator keeps it: Kafka's classic protocol, in which a
//! member assigns the partitions, or the new consumer protocol (KIP-848), in which the server does.

use super::consumer::{self, ConsumerGroup};
use super::group::{Context, Group};
use super::messages::{GroupDescription, GroupSummary};
use super::snapshot;

#[derive(Debug)]
pub(super) enum AnyGroup {
    Classic(Group),
    Consumer(ConsumerGroup),
}

impl AnyGroup {
    /// The name and the group in a snapshot of any version.
    pub(super) fn decode(bytes: &[u8], session_ms: u64, now_ms: u64) -> Option<(String, AnyGroup)> {
        if let Some((name, group)) = snapshot::decode(bytes, now_ms) {
            return Some((name, AnyGroup::Classic(group)));
        }
        let (name, group) = consumer::snapshot::decode(bytes, session_ms, now_ms)?;
        Some((name, AnyGroup::Consumer(group)))
    }

    pub(super) fn encode(&self, name: &str) -> Option<Vec<u8>> {
        match self {
            AnyGroup::Classic(group) => snapshot::encode(name, group),
            AnyGroup::Consumer(group) => Some(consumer::snapshot::encode(name, group)),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            AnyGroup::Classic(group) => group.bytes(),
            AnyGroup::Consumer(group) => group.bytes(),
        }
    }

    pub(super) fn has_members(&self) -> bool {
        match self {
            AnyGroup::Classic(group) => !group.members.is_empty(),
            AnyGroup::Consumer(group) => group.has_members(),
        }
    }

    /// Whether the member was adopted from an earlier coordinator, which may have expelled it. Such
    /// a member must not commit in a transaction.
    pub(super) fn may_be_expelled(&self, id: &str) -> bool {
        match self {
            AnyGroup::Classic(group) => group.members[id].may_be_expelled,
            AnyGroup::Consumer(group) => group.may_be_expelled(id),
        }
    }

    /// Runs the timers that are due. A group of the new protocol becomes a classic one here, once
    /// it has only classic members and they are ready. Call it after each change.
    pub(super) fn advance(&mut self, name: &str, context: &mut Context<'_>) -> Advanced {
        match self {
            AnyGroup::Classic(group) => Advanced {
                due_ms: group.advance(context),
                bytes: group.bytes(),
                has_changed: std::mem::take(&mut group.has_changed),
                is_needed: !group.members.is_empty() || !group.pending.is_empty(),
            },
            AnyGroup::Consumer(group) => {
                let due_ms = group.advance(context);
                if let Some(classic) = group.to_classic(name, context) {
                    *self = AnyGroup::Classic(classic);
                    return self.advance(name, context);
                }
                Advanced {
                    due_ms,
                    bytes: group.counted_bytes,
                    has_changed: std::mem::take(&mut group.has_changed),
                    is_needed: group.is_needed(context),
                }
            }
        }
    }

    pub(super) fn describe(&self) -> GroupDescription {
        match self {
            AnyGroup::Classic(group) => group.describe(),
            AnyGroup::Consumer(group) => group.describe(),
        }
    }

    pub(super) fn summary(&self, name: &str) -> GroupSummary {
        match self {
            AnyGroup::Classic(group) => group.summary(name),
            AnyGroup::Consumer(group) => group.summary(name),
        }
    }
}

/// The result of [`AnyGroup::advance`].
pub(super) struct Advanced {
    /// Nothing more is due before this.
    pub(super) due_ms: u64,
    pub(super) bytes: usize,
    /// Whether its snapshot may have changed.
    pub(super) has_changed: bool,
    /// If not, the coordinator forgets it.
    pub(super) is_needed: bool,
}
