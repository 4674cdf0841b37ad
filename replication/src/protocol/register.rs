//! The content of the register: which node leads which epoch, and the sets that must vote.
//! `coordination` stores it.
//!
//! Invariants
//!
//! - R1. Every set that may have committed records since the last active epoch must vote for the
//!   next epoch. Test: `every_set_since_the_last_active_epoch_must_vote`.
//! - R2. Only a member of the newest set gets epochs or names another set. So of two disconnected
//!   replicas, only one continues. Test: `a_removed_member_changes_nothing`.
//! - R3. An older copy of the register, or a wrong one, does not restore old members: the newer set
//!   of the requesting node wins. Test: `a_newer_set_replaces_that_of_the_register`.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;

use super::failover::{EpochGrant, EpochRequest};
use super::members::{Members, Sets};
use super::node_id::NodeId;

/// Maximum number of earlier sets. When it is reached, the members cannot change before an epoch is
/// active.
const SETS_MAX: usize = 4;

/// The present leader, its epoch, and the members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Register {
    /// The id of the cluster's history; 0 if the register is empty.
    pub lineage_id: u128,
    /// The newest granted epoch.
    pub epoch: Epoch,
    /// The process that got it; the default value before there is one.
    pub leader: LeaderId,
    /// Whether a batch of this epoch is committed.
    pub is_active: bool,
    /// The sets that must vote for this epoch.
    pub sets: Sets,
}

impl Register {
    /// The new content when a process requests an epoch. The request is denied if the process is
    /// not a member, or if the register has granted a later epoch than it knows. In the second
    /// case, a process that insists still gets an epoch. Exception: it wants to change the members,
    /// and another process got the later epoch.
    ///
    /// # Errors
    /// The answer for the requester if the register does not change.
    pub fn claimed(
        &self,
        lineage_id: u128,
        leader: LeaderId,
        claim: &EpochRequest,
    ) -> Result<Register, EpochGrant> {
        let is_late = claim.wanted.is_some() && self.leader != leader;
        if self.epoch > claim.above && (!claim.insists || is_late) {
            // The register may have granted this epoch to the same process, which did not get the
            // answer.
            let is_own = self.leader == leader && !self.is_active;
            let own = || EpochGrant::Yours(self.epoch, self.sets.clone());
            return Err(if is_own { own() } else { EpochGrant::Anothers(self.epoch) });
        }
        let taken = self.taken(lineage_id, leader, claim);
        // Ensures R2.
        if counts(&taken.sets.members, leader) {
            Ok(taken)
        } else {
            Err(EpochGrant::Anothers(self.epoch))
        }
    }

    /// The new content when the next epoch is granted.
    pub(crate) fn taken(
        &self,
        lineage_id: u128,
        leader: LeaderId,
        claim: &EpochRequest,
    ) -> Register {
        let epoch = self.epoch.max(claim.above).next();
        let mut sets = self.sets.clone();
        if sets.members.is_empty() {
            sets.members = claim.members.clone();
        }
        if self.is_active {
            sets.earlier.clear();
        }
        if claim.members.since > sets.members.since {
            // Ensures R3.
            let older = std::mem::replace(&mut sets.members, claim.members.clone());
            sets.earlier.push(older);
        }
        sets.lose(&claim.members);
        let may_change = counts(&sets.members, leader) && sets.earlier.len() < SETS_MAX;
        if let Some(directories) = claim.wanted.clone().filter(|_| may_change) {
            let mut members = Members { since: epoch, directories, ..Members::default() };
            members.lose(&sets.members);
            sets.earlier.push(std::mem::replace(&mut sets.members, members));
        }
        Register { lineage_id, epoch, leader, is_active: false, sets }
    }

    /// The new content when the epoch is active. Earlier sets no longer matter.
    #[must_use]
    pub fn activated(&self) -> Register {
        let sets = Sets::of(self.sets.members.clone());
        Register { is_active: true, sets, ..self.clone() }
    }
}

fn counts(members: &Members, leader: LeaderId) -> bool {
    NodeId::new(leader.node).is_some_and(|node| members.counts(node, leader.incarnation))
}

#[cfg(test)]
mod tests;
