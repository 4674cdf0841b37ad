//! The simulated register. Its content is always correct. It may be slow or unreachable for some
//! nodes, and its responses may be lost.
//!
//! Times are milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Sender;
use std::time::Duration;

use cairnlog_engine::{Epoch, LeaderId, Promise};

use super::{Event, NodeEvent, Work, World};
use crate::driver::{RegisterClient, RegisterState};
use crate::protocol::register::Register as Held;
use crate::protocol::{ActivationResult, EpochGrant, EpochRequest, Members, Node, NodeId};
use crate::sim::Broken;

/// Maximum duration of a request. `SLOW_PER_MILLE` of 1000 take up to `SLOW_MS`.
const USUAL_MS: u64 = 40;
const SLOW_MS: u64 = 3000;
const SLOW_PER_MILLE: u64 = 50;
/// Number of requests in 1000 that are lost, and the same for responses.
const LOST_PER_MILLE: u64 = 60;

/// The register, and which nodes can reach it.
#[derive(Debug, Default)]
pub(super) struct Register {
    /// Number of changes.
    version: u64,
    held: Held,
    /// The node that each epoch was granted to.
    given: BTreeMap<Epoch, NodeId>,
    /// Nodes that cannot reach the register.
    pub(super) cut_off: BTreeSet<NodeId>,
}

/// A request to the register.
#[derive(Debug)]
pub(super) enum Asked {
    /// Reads the register, to request an epoch.
    Read { number: u64, claim: EpochRequest, leader: LeaderId },
    /// Changes the register if it still has this version.
    Take { number: u64, held: Box<Held>, version: u64 },
    /// Marks an epoch as active.
    Activate(Epoch),
}

/// How a node asks the register.
pub(super) struct SimRegister {
    pub(super) leader: LeaderId,
    pub(super) asked: Sender<Asked>,
}

impl RegisterClient for SimRegister {
    fn note_node(&mut self, _: &Node, _: u64) -> bool {
        false
    }

    fn acquire_epoch(&self, number: u64, claim: EpochRequest, _: Promise, _: Duration) {
        // The send fails only if the process has ended.
        let _ = self.asked.send(Asked::Read { number, claim, leader: self.leader });
    }

    fn activate(&self, epoch: Epoch, _: Duration) {
        let _ = self.asked.send(Asked::Activate(epoch));
    }

    fn state(&self) -> (RegisterState, Option<u64>) {
        Default::default()
    }
}

impl Register {
    /// Whether a single node may have committed records.
    pub(super) fn is_alone(&self) -> bool {
        self.held.sets.iter().any(|set| set.len() == 1)
    }
}

impl World {
    /// Without a register, the members change when a leader begins an epoch.
    pub(super) fn note_members(&mut self, id: NodeId) {
        let is_manual = self.register.is_none();
        let live = self.live(id).filter(|live| is_manual && live.node().leads());
        let Some(node) = live.map(|live| live.node()) else { return };
        let members = node.settings.members.clone();
        let has_committed = node.has_committed();
        self.past_members.extend(members.directories.values());
        if has_committed {
            self.recount_lost(&members);
        }
    }

    /// How long a request takes to arrive, and the same for a response.
    fn register_ms(&mut self) -> u64 {
        let is_slow = self.random.per_mille(SLOW_PER_MILLE);
        self.now_ms + self.random.below(if is_slow { SLOW_MS } else { USUAL_MS })
    }

    pub(super) fn ask(&mut self, node: NodeId, life: u64, asked: Asked) {
        let later = self.register_ms();
        self.at(later, Event::Register { node, life, asked });
    }

    /// Handles a request of a process.
    pub(super) fn register(&mut self, id: NodeId, life: u64, asked: Asked) {
        self.log_line(id, || format!("asks the register: {asked:?}"));
        let is_lost = !self.is_healed() && self.random.per_mille(LOST_PER_MILLE);
        let register = self.register.as_mut().expect("only then it is asked");
        let is_lost = is_lost || register.cut_off.contains(&id);
        self.report.faults += u64::from(is_lost);
        let answer = match asked {
            Asked::Read { number, .. } if is_lost => NodeEvent::Taken(number, EpochGrant::Nothing),
            Asked::Read { number, claim, leader } => match register.held.claimed(1, leader, &claim)
            {
                Ok(held) => {
                    let version = register.version;
                    return self.ask(id, life, Asked::Take { number, held: held.into(), version });
                }
                Err(given) => NodeEvent::Taken(number, given),
            },
            Asked::Take { number, held, version } => {
                let mut given = EpochGrant::Nothing;
                if register.version == version {
                    let epoch = held.epoch;
                    let sets = held.sets.clone();
                    self.report.changed += u64::from(sets.members.since == epoch);
                    self.past_members.extend(sets.iter().flat_map(|set| set.directories.values()));
                    register.version = version + 1;
                    register.held = *held;
                    register.given.insert(epoch, id);
                    self.report.given += 1;
                    given = EpochGrant::Yours(epoch, sets);
                }
                // The node may have got the epoch without knowing it.
                NodeEvent::Taken(number, if is_lost { EpochGrant::Nothing } else { given })
            }
            Asked::Activate(epoch) => {
                let active = match register.held.epoch == epoch {
                    _ if is_lost => ActivationResult::Unknown,
                    true => ActivationResult::Noted,
                    false => ActivationResult::Passed,
                };
                if active == ActivationResult::Noted {
                    register.version += 1;
                    register.held = register.held.activated();
                    let members = register.held.sets.members.clone();
                    self.recount_lost(&members);
                }
                NodeEvent::Activated(epoch, active)
            }
        };
        let later = self.register_ms();
        let work = Work::Tell(Box::new(answer));
        self.at(later, Event::Due { node: id, life, work });
    }

    /// New and readmitted directories count from an active epoch on. Then their nodes may lose them
    /// again.
    fn recount_lost(&mut self, members: &Members) {
        let machines = &self.machines;
        let restored = &self.restored;
        // The others may not have noticed yet that a directory is an older copy.
        let is_unnoticed = |id: &NodeId| {
            restored.contains_key(id) && restored.get(id) == members.directories.get(id)
        };
        self.lost.retain(|id| !members.counts(*id, machines[id].incarnation) || is_unnoticed(id));
    }

    /// Whether a directory may promise: it is or was a member.
    pub(super) fn was_member(&self, id: NodeId) -> bool {
        let incarnation = self.machines[&id].incarnation;
        self.past_members.contains(&incarnation) || self.members.counts(id, incarnation)
    }

    /// L2: with a register, a leader got its epoch from it.
    pub(super) fn check_given(&self, id: NodeId, epoch: Epoch) -> Result<(), Broken> {
        match &self.register {
            Some(register) if register.given.get(&epoch) != Some(&id) => {
                Err(Broken(format!("node {id} leads epoch {epoch}, which it was not given")))
            }
            _ => Ok(()),
        }
    }

    /// Disconnects a node from the register, or reconnects all.
    pub(super) fn cut_off_register(&mut self, id: NodeId) {
        let is_over = self.random.per_mille(400);
        if let Some(register) = &mut self.register {
            if is_over {
                register.cut_off.clear();
            } else {
                register.cut_off.insert(id);
            }
        }
    }
}
