//! The state of one member in a group with the new consumer protocol (KIP-848): the partitions that
//! it holds, those that it should get (its target), and its timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::assignors::Assignor;
use super::messages::{Partition, Subscription};
use crate::coordinator::member::Profile;

/// An estimate of what a member allocates beside its profile: the first nodes of its two maps.
const MEMBER_BYTES: usize = 1_024;

/// How far a member has got with a partition that it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The member may have begun to read it, but has not said so.
    Offered,
    Owned,
    /// The member was told in this epoch to give it up.
    Revoking {
        epoch: i32,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Holding {
    /// The epoch in which the member was given the partition.
    pub(super) granted: i32,
    pub(super) stage: Stage,
}

impl Holding {
    pub(super) fn is_revoking(&self) -> bool {
        matches!(self.stage, Stage::Revoking { .. })
    }

    /// The first epoch in which the member knows of the present stage.
    pub(super) fn since(&self) -> i32 {
        match self.stage {
            Stage::Revoking { epoch } => epoch,
            Stage::Offered | Stage::Owned => self.granted,
        }
    }
}

/// The protocol that a member speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Consumer,
    /// A static member of the new protocol that has left, and whose successor has not joined.
    Suspended,
    Classic {
        /// An earlier coordinator may have expelled it, so it must not commit in a transaction.
        may_be_expelled: bool,
    },
}

/// A client that asks to join with the instance id of a member that may still be running. It has to
/// retry until it is known whether that member is alive.
#[derive(Debug)]
pub(super) struct Rival {
    /// A digest of its member id.
    pub(super) id: u64,
    pub(super) asked_ms: u64,
    /// The member has sent a heartbeat since the newcomer first asked.
    pub(super) has_lost: bool,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) protocol: Protocol,
    pub(super) instance_id: Option<String>,
    pub(super) rack_id: Option<String>,
    /// What the member said in its join. `Profile::protocols` is empty unless it is classic.
    pub(super) profile: Profile,
    pub(super) assignor: Option<Assignor>,
    pub(super) subscription: Arc<Subscription>,
    pub(super) epoch: i32,
    /// The epoch that it got at its last join. Requests with earlier ones are refused.
    pub(super) join_epoch: i32,
    pub(super) held: BTreeMap<Partition, Holding>,
    pub(super) target: BTreeSet<Partition>,

    // The following fields are not stored in the group's snapshot.
    /// The number of the coordinator's last change that concerned this member.
    pub(super) change: u64,
    /// When its session last began anew.
    pub(super) seen_ms: u64,
    /// Since when it has held a partition that it has to give up. Its rebalance timeout runs from
    /// then.
    pub(super) blocking_since_ms: Option<u64>,
    /// When an offer was revoked, unless the member has listed its partitions since.
    pub(super) withdrawn_ms: Option<u64>,
    /// The epoch in the last Heartbeat or SyncGroup of a classic member.
    pub(super) confirmed_epoch: i32,
    pub(super) rival: Option<Rival>,
}

impl Member {
    pub(super) fn new(protocol: Protocol, profile: Profile, now_ms: u64) -> Member {
        Member {
            protocol,
            instance_id: None,
            rack_id: None,
            profile,
            assignor: None,
            subscription: Arc::default(),
            epoch: 0,
            join_epoch: 0,
            held: BTreeMap::new(),
            target: BTreeSet::new(),
            change: 0,
            seen_ms: now_ms,
            blocking_since_ms: None,
            withdrawn_ms: None,
            confirmed_epoch: 0,
            rival: None,
        }
    }

    pub(super) fn is_classic(&self) -> bool {
        matches!(self.protocol, Protocol::Classic { .. })
    }

    /// Its memory, without its subscription and its partitions.
    pub(super) fn bytes(&self, id: &str) -> usize {
        let rack_bytes = self.rack_id.as_ref().map_or(0, String::len);
        MEMBER_BYTES + rack_bytes + self.profile.bytes(id, self.instance_id.as_deref())
    }

    /// Whether the member has had this epoch since it joined. Earlier epochs than the current one
    /// are accepted, because the response with a new epoch can get lost.
    pub(super) fn has_had(&self, epoch: i32) -> bool {
        self.protocol != Protocol::Suspended && (self.join_epoch..=self.epoch).contains(&epoch)
    }

    /// The partitions that it may read.
    pub(super) fn assignment(&self) -> impl Iterator<Item = &Partition> {
        let kept = self.held.iter().filter(|(_, holding)| !holding.is_revoking());
        kept.map(|(partition, _)| partition)
    }

    /// Whether it holds a partition that it has to give up.
    pub(super) fn is_blocking(&self) -> bool {
        self.held.iter().any(|(one, holding)| holding.is_revoking() || !self.target.contains(one))
    }

    /// The partitions of its target that it does not hold.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &Partition> {
        self.target.iter().filter(|partition| !self.held.contains_key(*partition))
    }

    pub(super) fn has_acknowledged_all(&self) -> bool {
        self.held.values().all(|holding| holding.stage == Stage::Owned)
    }

    /// Starts the rebalance timeout if the member has to give up a partition, and stops it
    /// otherwise.
    pub(super) fn time_move(&mut self, now_ms: u64) {
        let since_ms = self.blocking_since_ms.unwrap_or(now_ms);
        self.blocking_since_ms = self.is_blocking().then_some(since_ms);
    }

    /// When it is expelled if it does nothing.
    pub(super) fn expiry_ms(&self) -> u64 {
        let session_end_ms = self.seen_ms.saturating_add(self.profile.session_ms);
        let move_end_ms = self.blocking_since_ms.unwrap_or(u64::MAX);
        session_end_ms.min(move_end_ms.saturating_add(self.profile.rebalance_ms))
    }

    /// Whether a commit with this epoch is accepted. With an earlier epoch than its current one,
    /// the member must have held each of the partitions ever since (CONSUMERS-2).
    pub(super) fn may_commit(&self, epoch: i32, partitions: &[Partition]) -> bool {
        let is_held_since =
            |one: &Partition| self.held.get(one).is_some_and(|holding| holding.granted <= epoch);
        self.has_had(epoch) && (epoch == self.epoch || partitions.iter().all(is_held_since))
    }
}
