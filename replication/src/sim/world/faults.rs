//! Injects the faults of a run, and ends them.
//!
//! Nodes are killed, lose power during an operation, pause, are disconnected, or lose heartbeats.
//! Disks are slow, full, wiped, damaged, or restored from an older copy. An operator promotes a
//! node, even if another one leads, or removes and adds one.
//!
//! So few nodes lose their data that every record on a quorum survives.

use cairnlog_engine::disk::sim::PowerCut;
use tokio::sync::oneshot;

use super::{Event, FAULTS_MS, GIVE_UP_MS, Machine, NodeEvent, World};
use crate::protocol::{MembershipChange, NodeId, RoleKind};
use crate::sim::Broken;

/// If nodes campaign by themselves: number of faults in 1000 that are promotions by an operator.
const PROMOTED_PER_MILLE: u64 = 40;
/// Number of faults in 1000 that also disconnect a node from the register, or reconnect all.
const CUT_OFF_PER_MILLE: u64 = 100;
/// Number of slow or full disks in 1000 that stay so for long.
const LASTS_PER_MILLE: u64 = 300;
/// Number of slow or full disks in 1000 that are the leader's, if there is one.
const LEADERS_PER_MILLE: u64 = 700;
/// With a register and more than three nodes: number of faults in 1000 that are changes of the
/// members.
const CHANGED_PER_MILLE: u64 = 60;

impl World {
    /// Injects a fault, or promotes a node.
    pub(super) fn fault(&mut self) -> Result<(), Broken> {
        if self.is_healed() {
            return Ok(());
        }
        let later = self.now_ms + 1 + self.random.below(self.fault_ms_max);
        self.at(later, Event::Fault);
        let ids = self.ids();
        let id = self.random.pick(&ids);
        let is_leaderless = self.leader().is_none();
        let is_promotion = match &self.register {
            Some(_) => self.random.per_mille(PROMOTED_PER_MILLE),
            None => is_leaderless || self.random.per_mille(self.stand_per_mille),
        };
        if is_promotion {
            return self.campaign(id);
        }
        if self.register.is_some() && ids.len() > 3 && self.random.per_mille(CHANGED_PER_MILLE) {
            return self.change_members(id);
        }
        self.report.faults += 1;
        let fault = self.random.below(28);
        self.log_line(id, || format!("has fault {fault}"));
        if self.random.per_mille(CUT_OFF_PER_MILLE) {
            self.cut_off_register(id);
        }
        match fault {
            0 | 1 => self.kill(id),
            2..=5 => self.cut_power(id),
            // C10: all nodes lose power at the same time.
            6 => ids.into_iter().for_each(|id| self.cut_power(id)),
            7..=12 => {
                let other = self.random.pick(&ids);
                let both = self.random.per_mille(600);
                self.network.cut(id, other);
                if both {
                    self.network.cut(other, id);
                }
            }
            13..=15 => self.network.heal(),
            16..=18 => {
                let until_ms = self.now_ms + self.random.below(1500);
                if let Some(live) = self.live(id) {
                    live.paused_ms = until_ms;
                }
            }
            19 | 20 => {
                for other in ids {
                    self.network.mute(id, other);
                }
            }
            21 => {
                let id = self.pick_disk(id);
                let until_ms = self.now_ms + self.trouble_ms();
                if let Some(live) = self.live(id) {
                    live.slow_ms = until_ms;
                }
            }
            22 => {
                let id = self.pick_disk(id);
                self.fill(id);
            }
            23 => self.lose(id),
            27 => self.rot_at_end(id),
            _ => self.rot(id),
        }
        Ok(())
    }

    /// Picks a node whose disk becomes slow or full. Mostly the leader, which then should hand
    /// over.
    fn pick_disk(&mut self, id: NodeId) -> NodeId {
        let is_leaders = self.random.per_mille(LEADERS_PER_MILLE);
        self.leader().filter(|_| is_leaders).unwrap_or(id)
    }

    /// How long a disk is slow or full. Sometimes so long that another node must lead.
    fn trouble_ms(&mut self) -> u64 {
        let lasts = self.random.per_mille(LASTS_PER_MILLE);
        self.random.below(if lasts { 12_000 } else { 4000 })
    }

    /// Limits the free space of a disk for a while.
    fn fill(&mut self, id: NodeId) {
        let bytes = self.random.below(200 << 10);
        let later = self.now_ms + 100 + self.trouble_ms();
        let Some(machine) = self.machines.get_mut(&id) else { return };
        machine.is_full = true;
        machine.disk.set_free_bytes(Some(bytes));
        self.at(later, Event::MakeRoom { node: id });
    }

    pub(super) fn make_room(&mut self, id: NodeId) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        machine.is_full = false;
        machine.disk.set_free_bytes(None);
    }

    /// Replaces the directory of a node by an empty one or, if enabled, by an older copy. If there
    /// is no older copy yet, it only makes one. Does nothing if too many nodes have lost data.
    fn lose(&mut self, id: NodeId) {
        let lost_max = (self.machines.len() - usize::from(self.removable.is_some()) - 1) / 2;
        let is_too_many = !self.lost.contains(&id) && self.lost.len() >= lost_max;
        if is_too_many || self.count_incomplete(id) > self.machines.len() / 2 {
            return;
        }
        let seed = self.random.number();
        // Restore only intact directories. The others may have trimmed what a damaged one needs.
        let is_whole = !self.rotten.contains_key(&id);
        let puts_back = self.has_older_copies && self.random.per_mille(700) && is_whole;
        let known = self.lives().map(|(_, live)| &live.node().settings.members);
        let newest = known.max_by_key(|set| set.since);
        let named = newest.and_then(|set| set.directories.get(&id)).copied();
        let Some(machine) = self.machines.get_mut(&id) else { return };
        let incarnation = machine.incarnation;
        if puts_back {
            let copy = machine.disk.after(PowerCut::KeepingAll);
            let Some(older) = machine.older.replace(copy) else { return };
            // Its random numbers must differ from those of the first time.
            older.set_seed(seed);
            machine.disk = older;
            machine.live = None;
            self.restored.insert(id, named.unwrap_or(incarnation));
        } else {
            *machine = Machine::new(seed, self.kept);
            self.restored.remove(&id);
        }
        self.checker.handle_lost(incarnation);
        self.lost.insert(id);
        self.rotten.remove(&id);
        self.lacking.remove(&id);
        self.after_crash(id);
    }

    /// Removes or adds a member. It is the same node during the whole run.
    fn change_members(&mut self, id: NodeId) -> Result<(), Broken> {
        let is_whole = self.count_incomplete(id) == 1 && self.lost.is_empty();
        if self.removable.is_none() && is_whole {
            self.removable = Some(id);
        }
        let (Some(node), Some(leader)) = (self.removable, self.leader()) else { return Ok(()) };
        let counts = self.random.per_mille(500);
        self.log_line(leader, || format!("is to have node {node} count: {counts}"));
        self.tell(leader, NodeEvent::Wish(MembershipChange { node, counts }))
    }

    /// A node that leads, or still believes so.
    fn leader(&self) -> Option<NodeId> {
        self.lives().find(|(_, live)| live.node().leads()).map(|(id, _)| id)
    }

    /// Promotes a node. The operator does not wait for the result.
    pub(super) fn campaign(&mut self, id: NodeId) -> Result<(), Broken> {
        self.tell(id, NodeEvent::Stand(oneshot::channel().0))
    }

    /// Kills the process of a node. Its writes survive.
    fn kill(&mut self, id: NodeId) {
        self.note_first_segment(id);
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if let Some(live) = machine.live.take() {
            machine.disk.kill_process();
            drop(live);
        }
        self.after_crash(id);
    }

    /// Cuts the power of a node during one of its next operations.
    pub(super) fn cut_power(&mut self, id: NodeId) {
        let within = 1 + self.random.below(12);
        let seed = self.random.number();
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if let Some(mut live) = machine.live.take() {
            machine.disk.cut_at(machine.disk.operations() + within);
            while let Some(operation) = live.queue.pop_front() {
                if live.run(operation).is_err() {
                    break;
                }
            }
            while let Some(job) = live.jobs.pop_front() {
                live.mender.run(&live.storage, job);
            }
            machine.first_segment =
                machine.first_segment.max(live.storage.replica().first_segment());
            drop(live);
            machine.disk.restart(seed);
        }
        self.after_crash(id);
    }

    fn after_crash(&mut self, id: NodeId) {
        for other in self.ids() {
            self.network.disconnect(id, other);
            let later = self.now_ms + self.random.below(GIVE_UP_MS);
            self.at(later, Event::GiveUp { node: other, peer: id });
        }
        let mut later = self.now_ms + 50 + self.random.below(1500);
        if self.kept.retain_bytes.is_some() && self.random.per_mille(300) {
            // Long enough that the others trim what it needs.
            later += 2000 + self.random.below(6000);
        }
        self.at(later, Event::Start { node: id });
    }

    /// Ends all faults: starts all nodes, and makes sure that one leads.
    pub(super) fn heal(&mut self) -> Result<(), Broken> {
        self.network.heal();
        if let Some(register) = &mut self.register {
            register.cut_off.clear();
        }
        let ids = self.ids();
        for id in ids.clone() {
            self.make_room(id);
            self.start(id)?;
            for other in ids.clone() {
                self.at(self.now_ms + 2 * GIVE_UP_MS, Event::GiveUp { node: id, peer: other });
            }
        }
        // A candidate may need several attempts, because it must first fetch many records.
        let is_led = self
            .lives()
            .any(|(_, live)| matches!(live.node().role(), RoleKind::Leader | RoleKind::Candidate));
        if self.register.is_none() && (!is_led || self.now_ms == FAULTS_MS + 3000) {
            let counts = ids.into_iter().filter(|id| !self.lost.contains(id));
            let counts: Vec<NodeId> = counts.collect();
            let id = self.random.pick(&counts);
            self.campaign(id)?;
        }
        self.at(self.now_ms + 1000, Event::Heal);
        Ok(())
    }
}
