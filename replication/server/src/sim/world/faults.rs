//! Injects the faults of a run, and ends them.
//!
//! Nodes are killed, lose power during an operation, pause, are disconnected, or lose heartbeats.
//! Disks are slow, full, wiped, damaged, or restored from an older copy. An operator promotes a
//! node, even if another one leads, or removes and adds one.
//!
//! Data loss is limited to few enough nodes that every record stored on a quorum survives.

use cairnlog_engine::sim::PowerCut;
use cairnlog_protocol::members::MembershipChange;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::view::RoleKind;
use tokio::sync::oneshot;

use super::connections::IDLE_TIMEOUT_MS;
use super::machine::Machine;
use super::{Event, FAULTS_END_MS, LULL_WITHOUT_FAULTS_MS, NodeEvent, World};
use crate::sim::Broken;
use crate::sim::network::Direction;

/// With automatic elections: the share of faults that are promotions by an operator.
const PROMOTIONS_PER_MILLE: u64 = 40;
/// With a register and more than three nodes: the share of faults that change the members.
const MEMBERSHIP_CHANGES_PER_MILLE: u64 = 60;
/// The share of faults that also disconnect a node from the register, or reconnect all.
const REGISTER_FAULTS_PER_MILLE: u64 = 100;
/// The share of cut links that are cut in both directions.
const BOTH_DIRECTIONS_PER_MILLE: u64 = 600;
const PAUSE_MS_MAX: u64 = 1500;

/// The share of pauses, isolations and bad disks that hit the leader, if there is one.
const LEADER_PER_MILLE: u64 = 700;
/// A disk is slow or full for at most this time.
const DISK_TROUBLE_MS_MAX: u64 = 4000;
/// For this share, the limit is so long that another node must lead.
const LONG_TROUBLE_PER_MILLE: u64 = 300;
const LONG_TROUBLE_MS_MAX: u64 = 12_000;
/// A full disk has at most this much free space.
const FREE_BYTES_MAX: u64 = 200 << 10;
/// If older copies are enabled: the share of lost directories that are restored from one.
const OLDER_COPY_PER_MILLE: u64 = 700;

/// The power fails within this many operations of the disk.
const POWER_CUT_OPERATIONS_MAX: u64 = 12;
const DOWNTIME_MS_MAX: u64 = 1500;
/// If logs are trimmed or compacted: the share of crashed nodes that stay down until the others
/// have removed what they need, and the bounds of that additional time.
const LONG_DOWNTIME_PER_MILLE: u64 = 300;
const LONG_DOWNTIME_MS_MIN: u64 = 2000;
const LONG_DOWNTIME_MS_MAX: u64 = 8000;

/// After the faults have ended, the operator looks for a leader at this interval.
const HEAL_INTERVAL_MS: u64 = 1000;
/// At this time, the operator promotes a node even if another one leads.
const LAST_PROMOTION_MS: u64 = FAULTS_END_MS + 3 * HEAL_INTERVAL_MS;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    CutPower,
    /// C10: all nodes lose power at the same time.
    CutAllPower,
    CutLink,
    /// Cuts all links of a node, usually the leader.
    Isolate,
    HealNetwork,
    Pause,
    LoseHeartbeats,
    SlowDisk,
    FullDisk,
    LoseDirectory,
    DamageSegment,
    DamageTail,
}

/// Each fault with its relative frequency.
const FAULTS: [(Fault, u64); 13] = [
    (Fault::Kill, 2),
    (Fault::CutPower, 4),
    (Fault::CutAllPower, 1),
    (Fault::CutLink, 5),
    (Fault::Isolate, 1),
    (Fault::HealNetwork, 3),
    (Fault::Pause, 3),
    (Fault::LoseHeartbeats, 2),
    (Fault::SlowDisk, 1),
    (Fault::FullDisk, 2),
    (Fault::LoseDirectory, 1),
    (Fault::DamageSegment, 3),
    (Fault::DamageTail, 1),
];

/// The faults that change neither the content nor the size of a disk.
const TRANSIENT_FAULTS: [(Fault, u64); 7] = [
    (Fault::Kill, 2),
    (Fault::CutPower, 3),
    (Fault::CutAllPower, 1),
    (Fault::Isolate, 2),
    (Fault::HealNetwork, 4),
    (Fault::Pause, 2),
    (Fault::SlowDisk, 1),
];
/// The share of these faults that are promotions instead.
const TRANSIENT_PROMOTIONS_PER_MILLE: u64 = 400;

impl World {
    /// Injects a fault or lets an operator act, and schedules the next one.
    pub(super) fn inject_fault(&mut self) -> Result<(), Broken> {
        if self.is_healed() {
            return Ok(());
        }
        let next_ms = self.now_ms + 1 + self.random.below(self.fault_interval_ms_max);
        self.schedule(next_ms, Event::Fault);
        if self.is_in_lull(LULL_WITHOUT_FAULTS_MS) {
            return self.let_log_become_idle();
        }

        let ids = self.node_ids();
        let id = self.random.pick(&ids);
        let is_promotion = match &self.register {
            Some(_) => self.random.per_mille(PROMOTIONS_PER_MILLE),
            None => self.leader().is_none() || self.random.per_mille(self.promotions_per_mille),
        };
        if is_promotion {
            return self.promote(id);
        }
        if self.register.is_some()
            && self.standby.is_none()
            && ids.len() > 3
            && self.random.per_mille(MEMBERSHIP_CHANGES_PER_MILLE)
        {
            return self.change_members(id);
        }

        if self.omits_fault_during_absence() {
            return Ok(());
        }
        self.report.faults += 1;
        let fault = self.random.pick_weighted(&FAULTS);
        self.trace(id, || format!("has the fault {fault:?}"));
        if self.random.per_mille(REGISTER_FAULTS_PER_MILLE) {
            self.disturb_register(id);
        }
        self.apply_fault(id, fault);
        Ok(())
    }

    /// Injects a fault after which the node has its disk as before, or promotes a node.
    pub(super) fn inject_transient_fault(&mut self) -> Result<(), Broken> {
        let id = self.random.pick(&self.node_ids());
        if self.random.per_mille(TRANSIENT_PROMOTIONS_PER_MILLE) {
            return self.promote(id);
        }
        let fault = self.random.pick_weighted(&TRANSIENT_FAULTS);
        self.trace(id, || format!("has the fault {fault:?}"));
        self.apply_fault(id, fault);
        Ok(())
    }

    /// Only a log that has a leader and connected nodes becomes idle.
    fn let_log_become_idle(&mut self) -> Result<(), Broken> {
        self.network.heal();
        if self.register.is_some() || self.leader().is_some() {
            return Ok(());
        }
        let id = self.random.pick(&self.node_ids());
        self.promote(id)
    }

    fn apply_fault(&mut self, id: NodeId, fault: Fault) {
        let ids = self.node_ids();
        match fault {
            Fault::Kill => self.kill(id),
            Fault::CutPower => self.cut_power(id),
            Fault::CutAllPower => {
                for id in ids {
                    self.cut_power(id);
                }
            }
            Fault::CutLink => {
                let direction = Direction { from: id, to: self.random.pick(&ids) };
                self.network.cut(direction);
                if self.random.per_mille(BOTH_DIRECTIONS_PER_MILLE) {
                    self.network.cut(direction.reversed());
                }
            }
            Fault::Isolate => {
                let id = self.prefer_leader(id);
                self.partition(id, &ids);
            }
            Fault::HealNetwork => self.network.heal(),
            Fault::Pause => {
                let id = self.prefer_leader(id);
                let until_ms = self.now_ms + self.random.below(PAUSE_MS_MAX);
                if let Some(process) = self.process_mut(id) {
                    process.paused_until_ms = until_ms;
                }
            }
            Fault::LoseHeartbeats => {
                for to in ids {
                    self.network.mute(Direction { from: id, to });
                }
            }
            Fault::SlowDisk => {
                let id = self.prefer_leader(id);
                let until_ms = self.now_ms + self.pick_disk_trouble_ms();
                if let Some(process) = self.process_mut(id) {
                    process.disk_slow_until_ms = until_ms;
                }
            }
            Fault::FullDisk => {
                let id = self.prefer_leader(id);
                self.fill_disk(id);
            }
            Fault::LoseDirectory => self.lose_directory(id),
            Fault::DamageSegment => self.damage_segment(id),
            Fault::DamageTail => self.damage_tail(id),
        }
    }

    /// Cuts the links between a node and others, in both directions.
    pub(super) fn partition(&mut self, node: NodeId, others: &[NodeId]) {
        for other in others {
            let direction = Direction { from: node, to: *other };
            self.network.cut(direction);
            self.network.cut(direction.reversed());
        }
    }

    /// Usually returns the leader instead of the given node, so that a fault forces a failover.
    fn prefer_leader(&mut self, id: NodeId) -> NodeId {
        match self.leader() {
            Some(leader) if self.random.per_mille(LEADER_PER_MILLE) => leader,
            _ => id,
        }
    }

    fn pick_disk_trouble_ms(&mut self) -> u64 {
        let is_long = self.random.per_mille(LONG_TROUBLE_PER_MILLE);
        self.random.below(if is_long { LONG_TROUBLE_MS_MAX } else { DISK_TROUBLE_MS_MAX })
    }

    /// Limits the free space of a disk for a while.
    fn fill_disk(&mut self, id: NodeId) {
        let free_bytes = self.random.below(FREE_BYTES_MAX);
        let machine = self.machine_mut(id);
        machine.is_full = true;
        machine.was_full = true;
        machine.disk.set_free_bytes(Some(free_bytes));
        let end_ms = self.now_ms + 100 + self.pick_disk_trouble_ms();
        self.schedule(end_ms, Event::FreeSpace { node: id });
    }

    pub(super) fn free_space(&mut self, id: NodeId) {
        let machine = self.machine_mut(id);
        machine.is_full = false;
        machine.disk.set_free_bytes(None);
    }

    /// Replaces the directory of a node by an empty one or, if enabled, by an older copy. Does
    /// nothing if too many nodes would lack data.
    pub(super) fn lose_directory(&mut self, id: NodeId) {
        let permanent_members = self.machines.len() - usize::from(self.removable.is_some());
        let lost_max = (permanent_members - 1) / 2;
        let is_one_too_many = self.lost.len() + usize::from(!self.lost.contains(&id)) > lost_max;
        if is_one_too_many || !self.may_lose_data(id) {
            return;
        }

        let incarnation = self.machines[&id].incarnation;
        let seed = self.random.number();
        // Only intact directories are copied. The others may have trimmed what a damaged one needs.
        let uses_older_copy = self.may_restore_older_copies
            && self.random.per_mille(OLDER_COPY_PER_MILLE)
            && !self.damaged_segments.contains_key(&id)
            && !self.tail_losses.contains_key(&id);
        if uses_older_copy {
            if !self.swap_with_older_copy(id, seed) {
                return;
            }
        } else {
            *self.machine_mut(id) = Machine::new(seed, self.log_settings);
            self.restored.remove(&id);
        }

        self.checker.handle_lost_directory(incarnation);
        self.lost.insert(id);
        self.ever_lost_data.insert(id);
        self.damaged_segments.remove(&id);
        self.tail_losses.remove(&id);
        self.handle_crash(id);
    }

    /// Copies a node's disk, and restores the disk from the previous copy. Returns false, and
    /// leaves the node running, if there was no previous copy.
    fn swap_with_older_copy(&mut self, id: NodeId, seed: u64) -> bool {
        let memberships = self.processes().map(|(_, process)| &process.node().settings.members);
        let newest_membership = memberships.max_by_key(|members| members.since);
        let known_incarnation =
            newest_membership.and_then(|members| members.directories.get(&id)).copied();

        let machine = self.machine_mut(id);
        let copy = machine.disk.after(PowerCut::KeepingAll);
        let Some(older_copy) = machine.older_copy.replace(copy) else { return false };
        // The node must not repeat the random numbers that it drew after the copy was made.
        older_copy.set_seed(seed);
        machine.disk = older_copy;
        machine.process = None;
        let incarnation = known_incarnation.unwrap_or(machine.incarnation);
        self.restored.insert(id, incarnation);
        true
    }

    /// Removes or adds a member. It is the same node during the whole run.
    fn change_members(&mut self, id: NodeId) -> Result<(), Broken> {
        let are_others_complete = self.incomplete_nodes_with(id) == 1 && self.lost.is_empty();
        if self.removable.is_none() && are_others_complete {
            self.removable = Some(id);
        }
        let (Some(node), Some(leader)) = (self.removable, self.leader()) else { return Ok(()) };
        let change = MembershipChange { node, counts: self.random.per_mille(500) };
        self.trace(leader, || format!("gets the request {change:?}"));
        self.send_to_loop(leader, NodeEvent::ChangeMembers(change))
    }

    /// A node that leads, or still believes so.
    fn leader(&self) -> Option<NodeId> {
        self.processes().find(|(_, process)| process.node().leads()).map(|(id, _)| id)
    }

    /// An operator promotes a node, and does not wait for the result.
    pub(super) fn promote(&mut self, id: NodeId) -> Result<(), Broken> {
        let (response, _) = oneshot::channel();
        self.send_to_loop(id, NodeEvent::Promote { older_nodes: Vec::new(), response })
    }

    /// Kills the process of a node. Its writes survive.
    pub(super) fn kill(&mut self, id: NodeId) {
        let machine = self.machine_mut(id);
        machine.update_first_segment();
        if machine.process.is_some() {
            machine.disk.kill_process();
            machine.process = None;
        }
        self.handle_crash(id);
    }

    /// Cuts the power of a node during one of its next operations.
    pub(super) fn cut_power(&mut self, id: NodeId) {
        let operations = 1 + self.random.below(POWER_CUT_OPERATIONS_MAX);
        let seed = self.random.number();
        let machine = self.machine_mut(id);
        if let Some(process) = &mut machine.process {
            machine.disk.cut_at(machine.disk.operations() + operations);
            // The queued jobs run until the power fails.
            while let Some(job) = process.disk_queue.pop_front() {
                if process.run_disk_job(job).is_err() {
                    break;
                }
            }
            while let Some(job) = process.repair_jobs.pop_front() {
                process.repairer.run(&process.storage, job);
            }
            machine.update_first_segment();
            machine.process = None;
            machine.disk.restart(seed);
        }
        self.handle_crash(id);
    }

    /// Ends the connections of a node that is down, and schedules its start.
    fn handle_crash(&mut self, id: NodeId) {
        for peer in self.node_ids() {
            self.network.disconnect(Direction { from: id, to: peer });
            let notice_ms = self.now_ms + self.random.below(IDLE_TIMEOUT_MS);
            self.schedule(notice_ms, Event::CloseIfStale { node: peer, peer: id });
        }
        let mut start_ms = self.now_ms + 50 + self.random.below(DOWNTIME_MS_MAX);
        if (self.log_settings.retain_bytes.is_some() || self.compacts())
            && self.random.per_mille(LONG_DOWNTIME_PER_MILLE)
        {
            start_ms += LONG_DOWNTIME_MS_MIN
                + self.random.below(LONG_DOWNTIME_MS_MAX - LONG_DOWNTIME_MS_MIN);
        }
        self.schedule(start_ms, Event::Start { node: id });
    }

    /// Connects and starts all nodes. Only fixed disks stay full.
    pub(super) fn end_faults(&mut self) -> Result<(), Broken> {
        self.network.heal();
        if let Some(register) = &mut self.register {
            register.reconnect_all();
        }
        for node in self.node_ids() {
            if self.space.is_none() {
                self.free_space(node);
            } else if let Some(process) = self.process_mut(node) {
                process.disk_slow_until_ms = 0;
            }
            self.start(node)?;
            for peer in self.node_ids() {
                let timeout_ms = self.now_ms + 2 * IDLE_TIMEOUT_MS;
                self.schedule(timeout_ms, Event::CloseIfStale { node, peer });
            }
        }
        Ok(())
    }

    /// Ends all faults, and makes sure that there is a leader. Reschedules itself.
    pub(super) fn heal(&mut self) -> Result<(), Broken> {
        self.end_faults()?;

        // Do not interrupt a candidate: it may need a long time to fetch its missing records.
        let has_leader_or_candidate = self.processes().any(|(_, process)| {
            matches!(process.node().role(), RoleKind::Leader | RoleKind::Candidate)
        });
        let needs_promotion = !has_leader_or_candidate || self.now_ms == LAST_PROMOTION_MS;
        if self.register.is_none() && needs_promotion {
            let mut voters = self.node_ids();
            voters.retain(|id| !self.lost.contains(id) && self.standby != Some(*id));
            let id = self.random.pick(&voters);
            self.promote(id)?;
        }
        self.schedule(self.now_ms + HEAL_INTERVAL_MS, Event::Heal);
        Ok(())
    }
}
