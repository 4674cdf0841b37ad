//! Fills disks that never grow again, and checks that a deletion always leads to free space.
//!
//! A run has several *fillings*. In each, clients append until they are refused, nobody looks for a
//! while, and an operator deletes the largest stream and compacts, as the manual says. Nodes crash,
//! pause and change the leader at any of these steps. `disks` has the sizes, and `load` the
//! clients.
//!
//! Invariants. Each step takes at most [`STEP_MS_MAX`] from the end of the faults.
//!  SIM-SPACE-1. Appends are stored until a disk is full.
//!  SIM-SPACE-2. The deletion is committed, also while a minority of the nodes is down.
//!  SIM-SPACE-3. Appends then resume.
//!  SIM-SPACE-4. Every follower catches up.
//!  SIM-SPACE-5. No append at `quorum` makes a leader begin a segment for which too few of its
//!      connected followers have the file.

mod disks;
mod load;
#[cfg(test)]
mod tests;

use std::fmt::Write;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_format::segment::file_name;

use self::disks::Disks;
pub(super) use self::disks::Layout;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::quorum::commit_quorum;

use self::load::{LARGEST_STREAM, Load};
use super::machine::LogSettings;
use super::register::Register;
use super::{Event, World};
use crate::sim::random::Random;
use crate::sim::{Broken, SpaceReport};

const FILLINGS: u64 = 3;
/// The clients and the faults take a turn at this interval.
const TURN_MS: u64 = 25;
const STEP_MS_MAX: u64 = 30_000;
/// The disks count as full when no append was stored for this time, in which a full leader can hand
/// over.
const REFUSED_MS: u64 = 3000;
/// After the end of the faults, all nodes are connected and have reported their space in this time.
const SETTLE_MS: u64 = 4000;
/// The faults of a step last for one of these times.
const FAULT_DURATIONS_MS: [u64; 4] = [0, 0, 3000, 8000];
/// The share of turns with a fault is one of these.
const FAULTS_PER_MILLE: [u64; 2] = [20, 60];
/// The operator comes after one of these times.
const NEGLECT_DURATIONS_MS: [u64; 4] = [0, 0, 4000, 24_000];
/// The share of fillings in which a node is down from the deletion until appends resume.
const ABSENCE_PER_MILLE: u64 = 200;
/// Appends have resumed when this much is stored. A full segment has less space left.
const RESUMED_BYTES: u64 = 96 << 10;
/// The length of the segment that an election begins on a full disk.
const ELECTION_SEGMENT_BYTES: usize = 132 << 10;

/// The state of a run with fixed disks.
pub(super) struct SpaceRun {
    load: Load,
    faults_per_mille: u64,
    /// The faults end at this time.
    pub(super) calm_ms: u64,
    /// The node that does not start.
    pub(super) absent: Option<NodeId>,
    /// The newest segment that a leader has begun.
    newest_segment: u64,
    /// The first violation of SIM-SPACE-5. The run goes on, to show whether it does harm.
    overrun: Option<Broken>,
    report: SpaceReport,
}

impl World {
    /// Creates a cluster for [`World::run_fillings`]. Its smallest disk has `disk_bytes`, or else a
    /// size that the seed chooses.
    #[must_use]
    pub fn with_fixed_disks(seed: u64, nodes: u64, disk_bytes: Option<u64>) -> World {
        let mut random = Random::new(seed);
        let disks = Disks::pick(nodes, disk_bytes, &mut random);
        World::with_disks(seed, &disks, random)
    }

    fn with_disks(seed: u64, disks: &Disks, mut random: Random) -> World {
        let space = SpaceRun {
            load: Load::pick(disks, &mut random),
            faults_per_mille: random.pick(&FAULTS_PER_MILLE),
            calm_ms: 0,
            absent: None,
            newest_segment: 0,
            overrun: None,
            report: SpaceReport::default(),
        };
        let settings = LogSettings::for_fixed_disks(disks.layout, &mut random);
        let mut world = World::with_settings(seed, disks.capacities.len() as u64, settings, random);
        world.events.retain(|_, event| matches!(event, Event::Start { .. }));
        world.register = Some(Register::default());
        world.degrade_after_ms = None;
        world.window_bytes = disks.layout.window_bytes();
        world.space = Some(Box::new(space));
        for (machine, bytes) in world.machines.values_mut().zip(&disks.capacities) {
            machine.fix_capacity(*bytes);
        }
        world
    }

    /// Fills and frees the disks of [`World::with_fixed_disks`] several times.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_fillings(mut self) -> Result<SpaceReport, Broken> {
        for filling in 1..=FILLINGS {
            let result = self.fill().and_then(|()| self.neglect()).and_then(|()| self.free());
            result.map_err(|Broken(text)| {
                Broken(format!(
                    "filling {filling}, {} ms: {text}. {}",
                    self.now_ms,
                    self.describe()
                ))
            })?;
        }
        self.finish_fillings()
    }

    fn finish_fillings(mut self) -> Result<SpaceReport, Broken> {
        self.check_end()?;
        let space = self.space.take().expect("the run has fixed disks");
        if let Some(broken) = space.overrun {
            return Err(broken);
        }
        let compaction = &self.compaction_report;
        Ok(SpaceReport {
            epochs: self.report.epochs,
            compacted_segments: compaction.compacted_routinely,
            trimmed_records: self.checker.history().retention().report.trimmed_by_age,
            ..space.report
        })
    }

    fn space_run(&self) -> &SpaceRun {
        self.space.as_ref().expect("the run has fixed disks")
    }

    fn space_run_mut(&mut self) -> &mut SpaceRun {
        self.space.as_mut().expect("the run has fixed disks")
    }
}

/// The steps of a filling.
impl World {
    /// SIM-SPACE-1.
    fn fill(&mut self) -> Result<(), Broken> {
        self.begin_faults();
        let mut stored_ms = self.now_ms;
        let mut last_lsn = self.last_lsn_of_largest();
        while self.now_ms < stored_ms + REFUSED_MS || !self.is_leader_out_of_space() {
            self.check_deadline(stored_ms, "SIM-SPACE-1: no disk is full, but appends wait")?;
            self.append_to_fill()?;
            self.take_turn()?;
            if last_lsn != self.last_lsn_of_largest() {
                last_lsn = self.last_lsn_of_largest();
                stored_ms = self.now_ms;
            }
        }
        self.trace_step("is full");

        let has_packed = self
            .processes()
            .any(|(_, process)| process.storage.replica().log().archive().packed > 0);
        let lagging = self.lagging_nodes() as u64;
        let report = &mut self.space_run_mut().report;
        report.fillings += 1;
        report.fillings_with_packing += u64::from(has_packed);
        report.lagging_followers += lagging;
        Ok(())
    }

    /// Elections, retention and clients use the reserved space.
    fn neglect(&mut self) -> Result<(), Broken> {
        self.begin_faults();
        let duration_ms = self.random.pick(&NEGLECT_DURATIONS_MS);
        self.neglect_for(duration_ms)
    }

    fn neglect_for(&mut self, duration_ms: u64) -> Result<(), Broken> {
        let end_ms = self.now_ms + duration_ms;
        while self.now_ms < end_ms {
            self.append_while_full()?;
            self.take_turn()?;
        }
        Ok(())
    }

    fn free(&mut self) -> Result<(), Broken> {
        if self.is_settled() && self.random.per_mille(ABSENCE_PER_MILLE) {
            self.stop_one_node();
        } else {
            self.begin_faults();
        }
        self.delete_largest()?;
        self.resume_appends()?;
        self.catch_up()
    }

    /// SIM-SPACE-2.
    fn delete_largest(&mut self) -> Result<(), Broken> {
        let Some(lsn) = self.last_lsn_of_largest() else { return Ok(()) };
        let start_ms = self.now_ms;
        while !self.checker.history().deaths().was_dead_at(lsn, Lsn::MAX) {
            self.check_deadline(start_ms, "SIM-SPACE-2: the deletion is not committed")?;
            self.request_deletion()?;
            self.take_turn()?;
        }
        self.trace_step("has deleted");
        let waited_ms = self.calm_ms_since(start_ms);
        let report = &mut self.space_run_mut().report;
        report.deletion_ms_max = report.deletion_ms_max.max(waited_ms);
        Ok(())
    }

    /// SIM-SPACE-3.
    fn resume_appends(&mut self) -> Result<(), Broken> {
        let start_ms = self.now_ms;
        while self.living_bytes(LARGEST_STREAM) < RESUMED_BYTES {
            self.check_deadline(start_ms, "SIM-SPACE-3: appends do not resume")?;
            self.request_compaction()?;
            self.append_to_probe()?;
            self.take_turn()?;
        }
        self.trace_step("stores appends again");
        let waited_ms = self.calm_ms_since(start_ms);
        let report = &mut self.space_run_mut().report;
        report.resumption_ms_max = report.resumption_ms_max.max(waited_ms);
        Ok(())
    }

    /// SIM-SPACE-4.
    fn catch_up(&mut self) -> Result<(), Broken> {
        if self.space_run_mut().absent.take().is_some() {
            self.space_run_mut().calm_ms = self.now_ms;
            self.end_faults()?;
        }
        let start_ms = self.now_ms;
        loop {
            let lack = match self.check_recovered() {
                Ok(()) if self.is_healed() => break,
                Ok(()) => String::new(),
                Err(Broken(text)) => text,
            };
            self.check_deadline(start_ms, &format!("SIM-SPACE-4: {lack}"))?;
            self.request_compaction()?;
            self.take_turn()?;
        }
        self.trace_step("has caught up");
        self.space_run_mut().load.end_filling();
        Ok(())
    }

    /// For how long a step that began at `start_ms` has run without faults.
    fn calm_ms_since(&self, start_ms: u64) -> u64 {
        self.now_ms.saturating_sub(start_ms.max(self.space_run().calm_ms))
    }

    fn check_deadline(&self, start_ms: u64, failure: &str) -> Result<(), Broken> {
        if self.calm_ms_since(start_ms) > STEP_MS_MAX {
            return Err(Broken(failure.to_owned()));
        }
        Ok(())
    }
}

/// Time and faults.
impl World {
    /// Injects the fault that is due, lets the leader enforce retention, and runs the cluster until
    /// the next turn.
    fn take_turn(&mut self) -> Result<(), Broken> {
        let had_faults = !self.is_healed();
        let faults_per_mille = self.space_run().faults_per_mille;
        if had_faults && self.random.per_mille(faults_per_mille) {
            self.inject_transient_fault()?;
        }
        self.enforce_retention()?;
        self.run_for_one_turn()?;
        if had_faults && self.is_healed() {
            self.end_faults()?;
        }
        Ok(())
    }

    fn run_for_one_turn(&mut self) -> Result<(), Broken> {
        let end_ms = self.now_ms + TURN_MS;
        while let Some(entry) = self.events.first_entry().filter(|one| one.key().time_ms < end_ms) {
            let (key, event) = entry.remove_entry();
            self.set_time(key.time_ms);
            self.handle(event)?;
            self.check_newest_segment();
        }
        self.set_time(end_ms);
        Ok(())
    }

    fn set_time(&mut self, time_ms: u64) {
        if self.now_ms != time_ms || time_ms == 0 {
            self.now_ms = time_ms;
            self.synchronize_clocks();
        }
    }

    fn begin_faults(&mut self) {
        let duration_ms = self.random.pick(&FAULT_DURATIONS_MS);
        if duration_ms > 0 {
            self.space_run_mut().calm_ms = self.now_ms + duration_ms;
        }
    }

    /// Stops a node, unless a follower lags: a deletion needs a quorum that has space for the log.
    fn stop_one_node(&mut self) {
        if self.machines.len() < 3 || self.lagging_nodes() > 0 {
            return;
        }
        let id = self.random.pick(&self.node_ids());
        let now_ms = self.now_ms;
        let space = self.space_run_mut();
        space.absent = Some(id);
        space.calm_ms = now_ms;
        space.report.deletions_without_a_node += 1;
        self.kill(id);
    }

    fn is_settled(&self) -> bool {
        self.now_ms >= self.space_run().calm_ms + SETTLE_MS
    }
}

/// What the run observes.
impl World {
    /// The leader of the newest epoch.
    fn newest_leader(&self) -> Option<NodeId> {
        let epochs =
            self.processes().filter_map(|(id, process)| Some((process.node().led_epoch()?, id)));
        epochs.max().map(|(_, id)| id)
    }

    fn is_leader_out_of_space(&self) -> bool {
        let Some(leader) = self.newest_leader() else { return false };
        let process = self.running(leader);
        let are_followers_full = !process.node_loop.status.lock().full_nodes.is_empty();
        are_followers_full || process.storage.replica().is_in_last_segment()
    }

    /// The number of nodes that lack the newest segment.
    fn lagging_nodes(&self) -> usize {
        let segments =
            self.processes().map(|(_, process)| process.storage.replica().durable_place().segment);
        let newest = segments.clone().max();
        segments.filter(|segment| Some(*segment) < newest).count()
    }

    fn last_lsn_of_largest(&self) -> Option<Lsn> {
        self.checker.history().deaths().records_at(LARGEST_STREAM, Lsn::MAX).last().copied()
    }

    fn living_bytes(&self, stream: &str) -> u64 {
        let lsns = self.checker.history().deaths().records_at(stream, Lsn::MAX);
        let records = lsns.iter().filter_map(|lsn| self.checker.committed(*lsn));
        records.map(|record| record.len() as u64).sum()
    }

    /// SIM-SPACE-5. Looks at the files, and not at what the followers have reported.
    fn check_newest_segment(&mut self) {
        let Some(leader) = self.newest_leader() else { return };
        let segment = self.running(leader).storage.replica().durable_place().segment;
        let previous = std::mem::replace(&mut self.space_run_mut().newest_segment, segment);
        // One of two nodes continues alone if the other one is full.
        let needs_followers = self.partner_of(leader).is_none();
        let has_led = self.now_ms >= self.running(leader).leads_since_ms + TURN_MS;
        if segment <= previous || !self.is_settled() || !needs_followers || !has_led {
            return;
        }

        let name = file_name(segment);
        let file_bytes = |id: NodeId| {
            let disk = &self.machines[&id].disk;
            disk.files().contains(&name).then(|| disk.read_file(&name).len())
        };
        let bytes = file_bytes(leader);
        let holders = self.processes().filter(|(id, _)| file_bytes(*id) == bytes).count();
        self.space_run_mut().report.checked_segments += 1;
        if holders < commit_quorum(self.machines.len()) && bytes != Some(ELECTION_SEGMENT_BYTES) {
            let text = format!(
                "{} ms: SIM-SPACE-5: only {holders} nodes have the file of segment {segment}, \
                 which node {leader} has begun. {}",
                self.now_ms,
                self.describe()
            );
            self.space_run_mut().overrun.get_or_insert(Broken(text));
        }
    }

    fn trace_step(&self, step: &str) {
        if let Some(listener) = self.listener {
            listener(&format!("{:>6} the cluster {step}. {}", self.now_ms, self.describe()));
        }
    }

    /// The settings, and the state of each node and its disk.
    fn describe(&self) -> String {
        let mut text = format!("{:?}, {:?}", self.log_settings.layout, self.space_run().load);
        for (id, machine) in &self.machines {
            let _ = write!(text, "\n  node {id}: {}", machine.describe_disk());
            let Some(process) = &machine.process else { continue };
            let replica = process.storage.replica();
            let compaction = process.tables.streams().map(ReplicaStreams::compaction);
            let _ = write!(
                text,
                "; {:?} in epoch {}, segment {} at {}, LSN {}, committed {}, compaction waits for \
                 {:?}",
                process.node().role(),
                replica.epoch(),
                replica.durable_place().segment,
                replica.durable_place().offset,
                replica.log().durable_lsn(),
                replica.commit_lsn(),
                compaction.and_then(|status| status.waits_for),
            );
        }
        text
    }
}
