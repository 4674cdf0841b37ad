//! Converts a running group from Kafka's classic protocol to the new consumer protocol (KIP-848),
//! and back.

use super::classic::{Metadata, partitions_in};
use super::group::{ConsumerGroup, first_epoch};
use super::member::{Holding, Member, Protocol, Stage};
use super::messages::Partition;
use crate::coordinator::group::{Context, Group, State};
use crate::coordinator::member::Member as ClassicMember;
use crate::coordinator::messages::GroupError;
use crate::wire::{CONSUMER, decode_assignment, decode_plain_assignment};

/// With this assignor, librdkafka copies user data into its assignments, but never reads it.
const COOPERATIVE_STICKY: &str = "cooperative-sticky";

impl ConsumerGroup {
    /// The group that continues a classic one, which may be empty.
    pub(in crate::coordinator) fn from_classic(
        name: &str,
        classic: &Group,
        context: &Context<'_>,
    ) -> Result<ConsumerGroup, GroupError> {
        let mut group = ConsumerGroup::new(name, first_epoch(classic.generation, context));
        if classic.members.is_empty() {
            let end_ms = context.adoption_end_ms;
            group.quarantine_end_ms = (context.now_ms < end_ms).then_some(end_ms);
            group.next_target_ms = context.now_ms.saturating_add(context.initial_delay_ms);
            return Ok(group);
        }
        // The type of adopted members is unknown until they join.
        if !classic.protocol_type.is_empty() && classic.protocol_type != CONSUMER {
            return Err(GroupError::NotConvertible);
        }
        // A rebalance erases the assignments.
        if classic.state != State::Stable {
            return Err(GroupError::LoadInProgress);
        }

        let epoch = classic.generation;
        let mut owners = Vec::new();
        for (id, old) in &classic.members {
            let metadata = Metadata::of(&old.profile).ok_or(GroupError::NotConvertible)?;
            let assigned = if classic.protocol_name == COOPERATIVE_STICKY {
                decode_assignment(CONSUMER, &old.assignment)
            } else {
                decode_plain_assignment(&old.assignment).ok_or(GroupError::NotConvertible)?
            };
            let protocol = Protocol::Classic { may_be_expelled: old.may_be_expelled };
            let member = Member {
                instance_id: old.instance_id.clone(),
                subscription: group.shared(metadata.subscription),
                epoch,
                join_epoch: epoch,
                change: context.change,
                ..Member::new(protocol, old.profile.clone(), old.seen_ms)
            };
            group.admit(id, member, None);
            for partition in partitions_in(assigned) {
                // Some assignors give a partition to several members, as for a broadcast.
                if !group.hold(id, &partition, Holding { granted: epoch, stage: Stage::Owned }) {
                    return Err(GroupError::NotConvertible);
                }
                group.member_mut(id).target.insert(partition);
            }
            owners.push((id, metadata.owned));
        }
        // The first round of a cooperative rebalance assigns a moving partition to nobody, while
        // its last owner still has it.
        let revoking = Holding { granted: epoch, stage: Stage::Revoking { epoch } };
        for (id, owned) in owners {
            for partition in owned {
                group.hold(id, &partition, revoking);
            }
        }
        group.restart_if_exhausted(context);
        Ok(group)
    }

    /// Gives the partition to the member `id`. Returns false, and changes nothing, if any member
    /// holds it already.
    pub(super) fn hold(&mut self, id: &str, partition: &Partition, holding: Holding) -> bool {
        let is_free = self.held.insert(partition.clone());
        if is_free {
            self.member_mut(id).held.insert(partition.clone(), holding);
        }
        is_free
    }

    /// The classic group that continues this one. `None` until only classic members are left, and
    /// all have confirmed `common_epoch`, which becomes the generation. With different generations,
    /// cooperative assignors would overlook the partitions of some members.
    pub(in crate::coordinator) fn to_classic(
        &self,
        name: &str,
        context: &mut Context<'_>,
    ) -> Option<Group> {
        let generation = self.common_epoch.filter(|_| self.has_members())?;
        if self.members.values().any(|member| member.confirmed_epoch != generation) {
            return None;
        }
        let mut classic = Group::new(name);
        classic.generation = generation;
        classic.protocol_type = CONSUMER.to_owned();
        classic.is_restored = true;
        for (id, member) in &self.members {
            let instance_id = member.instance_id.clone();
            let new = ClassicMember::new(instance_id, member.profile.clone(), member.seen_ms);
            classic.insert(id, ClassicMember { may_be_expelled: self.may_be_expelled(id), ..new });
        }
        classic.prepare_rebalance(context);
        classic.has_changed = true;
        Some(classic)
    }
}
