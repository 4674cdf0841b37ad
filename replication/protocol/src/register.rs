//! Decides the requests to the register, the store that grants each epoch to one node. The register
//! holds the newest epoch, its leader, and the sets that must vote. `coordination` stores it.
//!
//! A set is one version of the membership. An epoch is active once its leader has committed a
//! batch, and has recorded that here. This file only computes the next content of the register.
//!
//! Invariants
//!
//! - REGISTER-1. Every set that may have committed records since the last active epoch must vote
//!   for the next epoch. Test: `every_set_since_the_last_active_epoch_must_vote`.
//! - REGISTER-2. Only a member of the newest set can get an epoch or change the members. So of two
//!   disconnected replicas, only one continues. Test: `a_removed_member_changes_nothing`.
//! - REGISTER-3. An older copy of the register, or a wrong one, does not restore old members: the
//!   newer set of the requesting node wins. Test: `a_newer_set_replaces_that_of_the_register`.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LeaderId;

use super::grant::{EpochGrant, EpochRequest};
use super::members::{Members, Sets};
use super::node_id::NodeId;

/// Maximum number of earlier sets. At this limit, the members cannot change until an epoch becomes
/// active.
const EARLIER_SETS_MAX: usize = 4;

/// The current leader, its epoch, and the members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Register {
    /// The id of the log's lineage; 0 if the register is empty.
    pub lineage_id: u128,
    /// The newest granted epoch.
    pub epoch: Epoch,
    /// The process that got the epoch; the default value before there is one.
    pub leader: LeaderId,
    /// Whether a batch of this epoch is committed.
    pub is_active: bool,
    /// The sets that must vote for this epoch.
    pub sets: Sets,
}

impl Register {
    /// Returns the register after granting an epoch. The request is denied in two cases:
    ///
    /// - The process is not a member of the newest set.
    /// - The register has granted a later epoch than the process knows. `request.insists` overrides
    ///   this, unless the request changes the members and the later epoch went to another process.
    ///
    /// # Errors
    /// `Err` means that the register stays unchanged, and holds the response for the requester: a
    /// denial, or the repetition of an earlier grant.
    pub fn claimed(
        &self,
        lineage_id: u128,
        leader: LeaderId,
        request: &EpochRequest,
    ) -> Result<Register, EpochGrant> {
        let is_outdated_change = request.wanted.is_some() && self.leader != leader;
        let may_overtake = request.insists && !is_outdated_change;
        if self.epoch > request.above && !may_overtake {
            // If this process already owns the epoch, the response to its earlier request was
            // probably lost. Repeat the grant, leaving the register unchanged.
            if self.leader == leader && !self.is_active {
                return Err(EpochGrant::Granted(self.epoch, self.sets.clone()));
            }
            return Err(EpochGrant::Denied(self.epoch));
        }

        let granted = self.taken(lineage_id, leader, request);
        // Only a member of the newest set gets an epoch (REGISTER-2).
        if counts(&granted.sets.members, leader) {
            Ok(granted)
        } else {
            Err(EpochGrant::Denied(self.epoch))
        }
    }

    /// The register after granting the next epoch to `leader`, with the requested change of members
    /// if that is allowed. Skips the checks of [`Register::claimed`].
    pub fn taken(&self, lineage_id: u128, leader: LeaderId, request: &EpochRequest) -> Register {
        let epoch = self.epoch.max(request.above).next();
        let mut sets = self.sets.clone();
        if sets.members.is_empty() {
            sets.members = request.members.clone();
        }
        // The leader of an active epoch has every record that the earlier sets committed.
        if self.is_active {
            sets.earlier.clear();
        }
        if request.members.since > sets.members.since {
            // The requester knows a newer set, so the register was restored from a backup, or is
            // the wrong register (REGISTER-3).
            let older = std::mem::replace(&mut sets.members, request.members.clone());
            sets.earlier.push(older);
        }
        sets.adopt_losses(&request.members);
        let may_change = counts(&sets.members, leader) && sets.earlier.len() < EARLIER_SETS_MAX;
        // A request is repeated if its response is lost. Ignore a change that is already made, so
        // that repetitions do not fill `earlier` up to `EARLIER_SETS_MAX`.
        let wanted = request.wanted.clone().filter(|wanted| *wanted != sets.members.directories);
        if may_change && let Some(directories) = wanted {
            let mut members = Members { since: epoch, directories, ..Members::default() };
            members.adopt_losses(&sets.members);
            let older = std::mem::replace(&mut sets.members, members);
            sets.earlier.push(older);
        }

        let previous = &self.sets.members;
        assert!(
            previous.is_empty() || sets.iter().any(|set| set.directories == previous.directories),
            "REGISTER-1: the set of the previous epoch votes for the next one"
        );
        Register { lineage_id, epoch, leader, is_active: false, sets }
    }

    /// Returns the register with its epoch marked as active, and the earlier sets dropped.
    #[must_use]
    pub fn activated(&self) -> Register {
        let sets = Sets::of(self.sets.members.clone());
        Register { is_active: true, sets, ..self.clone() }
    }
}

/// Whether the directory of this process counts in the set.
fn counts(members: &Members, leader: LeaderId) -> bool {
    NodeId::new(leader.node).is_some_and(|node| members.counts(node, leader.incarnation))
}

#[cfg(test)]
mod tests;
