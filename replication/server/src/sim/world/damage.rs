//! Damages the logs of nodes, runs their repairs, and checks that all replicas end up identical.
//!
//! A damaged sealed segment is repaired from parity or from a peer. So every committed record that
//! is not trimmed everywhere keeps an intact copy in a sealed segment, and while a segment is
//! damaged, no node trims it or later ones.
//!
//! A node with a damaged tail drops all records from the damage onward, and does not vote until it
//! has fetched them again. The simulation damages only records that are provably durable, because
//! recovery correctly treats any other damage as a torn write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::replica::{Replica, SealedDigest};
use cairnlog_engine::sim::{PowerCut, SimDisk, read_segment};
use cairnlog_format::segment::{data_end, file_name};
use cairnlog_protocol::anti_entropy::Job;
use cairnlog_protocol::node_id::NodeId;

use super::machine::{BLOCK_BYTES, LogSettings, Machine};
use super::register::Register;
use super::{Event, Work, World};
use crate::sim::Broken;
use crate::sim::check::DiskState;

pub(super) const SCRUB_INTERVAL_MS_MAX: u64 = 4000;
const REPAIR_JOB_MS_MAX: u64 = 20;
/// A node that cannot open its log on a full disk tries again after this time.
const REOPEN_MS: u64 = 200;
/// The maximum number of bits that are flipped in a segment's batches.
const FLIPPED_BITS_MAX: u64 = 6;
/// The length of a segment header.
const HEADER_BYTES: u64 = BLOCK_BYTES as u64;
/// The first bytes of a packed segment.
const PACKED_MAGIC: &[u8] = b"CLpk";
/// The suffix of the engine's tables of segments, whose names start with their LSN.
const TABLE_SUFFIX: &str = ".segments";

/// How a sealed segment is damaged. Header and footer are never both damaged, because recovery
/// would not recognize the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Header,
    Footer,
    Batches,
    RemovedFile,
}

/// Each kind of damage with its relative frequency.
const DAMAGES: [(Damage, u64); 4] =
    [(Damage::Header, 1), (Damage::Footer, 1), (Damage::RemovedFile, 1), (Damage::Batches, 5)];

/// Whether a node has noticed that the end of its log is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TailLoss {
    Unreported,
    Reported,
}

impl World {
    pub(super) fn disk_state(&self, id: NodeId) -> DiskState {
        if self.damaged_segments.contains_key(&id) { DiskState::Damaged } else { DiskState::Intact }
    }

    /// Whether a majority still has complete replicas if this node loses data.
    pub(super) fn may_lose_data(&self, id: NodeId) -> bool {
        self.incomplete_nodes_with(id) <= self.machines.len() / 2
    }

    /// The number of nodes without a complete replica, if this node counts as one of them.
    pub(super) fn incomplete_nodes_with(&self, id: NodeId) -> usize {
        if self.register.as_ref().is_some_and(Register::has_sole_member) {
            // Any node may have continued alone, and have the only replica.
            return self.machines.len();
        }
        let mut incomplete = BTreeSet::from([id]);
        incomplete.extend(&self.lost);
        incomplete.extend(self.damaged_segments.keys());
        incomplete.extend(self.tail_losses.keys());
        incomplete.extend(self.removable);
        incomplete.len()
    }

    /// Damages a sealed and committed segment of a node.
    pub(super) fn damage_segment(&mut self, id: NodeId) {
        // The nodes of a tiered log may drop any archived segment, and then cannot repair it.
        if !self.may_lose_data(id) || self.is_tiered_run() {
            return;
        }
        // A node that installs a snapshot would never get a segment that its sender has trimmed.
        let first_segment = self.first_segment_of_all();
        let Some(process) = self.process(id) else { return };
        let replica = process.storage.replica();
        let commit_lsn = replica.commit_lsn();
        let damaged = self.damaged_segments.get(&id);

        // Only sealed copies can repair a segment. A quorum has sealed it if a later record is
        // committed.
        let digests = replica.digests(first_segment, usize::MAX).into_iter();
        let mut candidates: Vec<(u64, Lsn)> =
            digests.map(|sealed| (sealed.segment, sealed.end_lsn)).collect();
        // A compacted segment has no digest, so its end is taken from the start of the next one.
        let compacted = (1..replica.durable_place().segment).filter(|n| replica.has_compacted(*n));
        for segment in compacted {
            if let Ok(Some(next_start)) = replica.place_at((segment + 1, HEADER_BYTES)) {
                candidates.push((segment, next_start.lsn));
            }
        }
        candidates.retain(|(segment, end_lsn)| {
            *end_lsn < commit_lsn && !damaged.is_some_and(|damaged| damaged.contains(segment))
        });
        if candidates.is_empty() {
            return;
        }
        let storage = Arc::clone(&process.storage);
        let (segment, end_lsn) = self.random.pick(&candidates);

        let mut damage = self.random.pick_weighted(&DAMAGES);
        if damage == Damage::Batches && storage.replica().has_compacted(segment) {
            // The file contains parity, which would repair a few bits without a peer.
            damage = Damage::RemovedFile;
        }
        let disk = self.machines[&id].disk.clone();
        if damage == Damage::RemovedFile && has_table_of_segments(&disk, end_lsn..commit_lsn.next())
        {
            disk.remove_file(&file_name(segment));
        } else {
            self.flip_bits(&disk, &file_name(segment), damage);
        }

        self.damaged_segments.entry(id).or_default().insert(segment);
        self.report.rotted += 1;
        self.report.rotted_behind_trims += u64::from(first_segment > 1);
        self.update_retention_everywhere();
        self.trace(id, || format!("has damage in segment {segment}: {damage:?}"));
    }

    fn flip_bits(&mut self, disk: &SimDisk, name: &str, damage: Damage) {
        let content = disk.read_file(name);
        let length = content.len() as u64;
        let is_packed = content.starts_with(PACKED_MAGIC);
        let (offsets, count) = match damage {
            _ if is_packed => (0..length, 1),
            Damage::Header => (0..HEADER_BYTES, 1),
            Damage::Footer => (data_end(length, BLOCK_BYTES)..length, 1),
            Damage::Batches | Damage::RemovedFile => {
                let count = 1 + self.random.below(FLIPPED_BITS_MAX);
                (HEADER_BYTES..data_end(length, BLOCK_BYTES), count)
            }
        };
        for _ in 0..count {
            let bit = offsets.start * 8 + self.random.below((offsets.end - offsets.start) * 8);
            disk.flip_bit(name, bit);
        }
    }

    /// Cuts the power of a node, and damages its last segment.
    pub(super) fn damage_tail(&mut self, id: NodeId) {
        let is_intact = self.disk_state(id) == DiskState::Intact && !self.lost.contains(&id);
        // A partner may be about to continue alone, without the records of this node.
        if !self.may_lose_data(id) || !is_intact || self.partner_of(id).is_some() {
            return;
        }
        let Some(process) = self.process(id) else { return };
        let end = process.storage.replica().durable_place();
        if end.offset <= 2 * HEADER_BYTES {
            return;
        }
        self.cut_power(id);

        let offset = HEADER_BYTES + self.random.below(end.offset - HEADER_BYTES);
        let name = file_name(end.segment);
        let Machine { disk, incarnation, .. } = &self.machines[&id];
        // The power cut may have removed that part, or the whole segment.
        let exists = disk.files().contains(&name) && offset < disk.read_file(&name).len() as u64;
        if !exists || !is_detected_as_tail_loss(disk, &name, 8 * offset, self.settings_at_open()) {
            return;
        }
        disk.flip_bit(&name, 8 * offset);

        self.checker.handle_lost_directory(*incarnation);
        self.tail_losses.insert(id, TailLoss::Unreported);
        self.ever_lost_data.insert(id);
        self.report.rotted_at_end += 1;
        self.trace(id, || format!("has damage at {offset} of its last segment, {}", end.segment));
    }

    /// Opens the directory of a node. `None` if its disk is too full; the node then starts later.
    pub(super) fn open(&mut self, id: NodeId) -> Result<Option<Replica>, Broken> {
        let disk = self.machines[&id].disk.clone();
        let mut config = self.settings_at_open().config();
        // Only a node with a damaged tail may open without some of its records.
        config.gives_up_damage = self.tail_losses.contains_key(&id);
        self.limit_disk_of_tiered_log(id, &mut config);
        match Replica::open_on(Arc::new(disk), config) {
            Ok((replica, _)) => {
                self.attach_cold_store(&replica);
                self.check_reported_loss(id, &replica)?;
                Ok(Some(replica))
            }
            Err(OpenError::Full(_)) if self.machines[&id].is_full => {
                self.schedule(self.now_ms + REOPEN_MS, Event::Start { node: id });
                Ok(None)
            }
            Err(error) => Err(Broken(format!("node {id} does not open: {error}"))),
        }
    }

    /// Opening a log trims it at once, so there is no retention while a segment is damaged. Half of
    /// the processes pack their segments.
    fn settings_at_open(&self) -> LogSettings {
        let mut settings = LogSettings { packs: self.now_ms % 2 == 1, ..self.log_settings };
        if !self.damaged_segments.is_empty() {
            settings.retain_bytes = None;
        }
        settings
    }

    /// Checks that a directory reports missing records exactly if its tail was damaged.
    fn check_reported_loss(&mut self, id: NodeId, replica: &Replica) -> Result<(), Broken> {
        match (self.tail_losses.get(&id), replica.missing()) {
            (None, None) => {}
            (None, Some(_)) => {
                return Err(Broken(format!("node {id} reports a loss without damage")));
            }
            (Some(_), Some(_)) => {
                self.tail_losses.insert(id, TailLoss::Reported);
            }
            (Some(TailLoss::Unreported), None) => {
                return Err(Broken(format!("node {id} has lost records and does not report it")));
            }
            (Some(TailLoss::Reported), None) => self.handle_refilled(id),
        }
        Ok(())
    }

    /// A node has all its records again.
    pub(super) fn handle_refilled(&mut self, id: NodeId) {
        self.tail_losses.remove(&id);
        self.report.refilled += 1;
    }

    /// The first segment that every node still has, including the nodes that are down.
    fn first_segment_of_all(&mut self) -> u64 {
        for machine in self.machines.values_mut() {
            machine.update_first_segment();
        }
        self.machines.values().map(|machine| machine.first_segment).max().unwrap_or(0)
    }

    /// Makes a node retain the segments that its peers need, up to the configured limit. While any
    /// node has a damaged segment, it keeps that one and all later ones, as it would for a backup.
    pub(super) fn update_retention(&mut self, id: NodeId) {
        if self.compacts() {
            // Such a log is not trimmed, and compaction shall not wait for a repair.
            return;
        }
        let first_damaged = self.damaged_segments.values().flatten().min().copied();
        let bytes_max = match first_damaged {
            Some(_) => u64::MAX,
            None => self.log_settings.retain_for_followers_bytes,
        };
        let Some(process) = self.process_mut(id) else { return };
        process.storage.set_backup_segment(first_damaged.unwrap_or(u64::MAX));
        process.node_loop.retain(bytes_max);
    }

    fn update_retention_everywhere(&mut self) {
        for id in self.node_ids() {
            self.update_retention(id);
        }
    }

    /// Verifies the sealed segments of a node, and schedules the next scrub. The engine repairs
    /// what its parity can.
    pub(super) fn scrub(&mut self, id: NodeId) -> Result<(), Broken> {
        let log = self.running(id).storage.replica().log();
        let failures_before = log.stats().scrub_failures;
        let has_scrubbed = log.scrub().is_ok();
        // On a full disk, a repair from parity fails, and leaves the damage for the next scrub.
        let has_failed = log.stats().scrub_failures > failures_before;
        let is_intact = has_scrubbed && !has_failed && log.damage().is_empty();
        self.trace(id, || format!("has scrubbed: {:?}", log.damage()));
        if is_intact && self.damaged_segments.remove(&id).is_some() {
            self.last_repair_ms = Some(self.now_ms);
            self.update_retention_everywhere();
        }
        let next_ms = self.now_ms + 1 + self.random.below(SCRUB_INTERVAL_MS_MAX);
        self.schedule_work(id, next_ms, Work::Scrub);
        if self.compacts() { self.check_reported_damage(id) } else { Ok(()) }
    }

    pub(super) fn queue_repair(&mut self, id: NodeId, job: Job) {
        let jobs = &mut self.running_mut(id).repair_jobs;
        jobs.push_back(job);
        if jobs.len() == 1 {
            self.schedule_repair(id);
        }
    }

    fn schedule_repair(&mut self, id: NodeId) {
        let end_ms = self.now_ms + 1 + self.random.below(REPAIR_JOB_MS_MAX);
        self.schedule_work(id, end_ms, Work::FinishRepair);
    }

    /// Runs the first repair job in the queue of a node.
    pub(super) fn finish_repair(&mut self, id: NodeId) -> Result<(), Broken> {
        let process = self.running_mut(id);
        let job = process.repair_jobs.pop_front().expect("the end of a job was scheduled");
        let log = process.storage.replica().log();
        let repaired_before = log.stats().segments_spliced;
        let damaged_before = process.storage.replica().damaged_segments();
        let result = process.repairer.run(&process.storage, job);
        let repaired = log.stats().segments_spliced - repaired_before;

        self.report.spliced += repaired;
        if repaired > 0 {
            self.handle_repaired(id, &damaged_before);
        }
        self.trace(id, || "has finished a repair job".to_owned());
        if !self.running(id).repair_jobs.is_empty() {
            self.schedule_repair(id);
        }
        match result {
            Some(event) => self.send_to_loop(id, event),
            None => Ok(()),
        }
    }

    /// Checksums detect all simulated damage, so the digests of intact segments never differ.
    pub(super) fn check_digests(&self, id: NodeId) -> Result<(), Broken> {
        match self.running(id).node_loop.status.lock().mismatches.first() {
            Some(mismatch) => Err(Broken(format!("node {id} has another digest: {mismatch:?}"))),
            None => Ok(()),
        }
    }

    pub(super) fn check_no_segment_is_damaged(&self) -> Result<(), Broken> {
        match self.damaged_segments.first_key_value() {
            Some((id, segments)) => Err(Broken(format!(
                "in the end the segments {segments:?} of node {id} are damaged"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn check_no_tail_is_missing(&self) -> Result<(), Broken> {
        for (id, process) in self.processes() {
            if let Some(missing) = process.node().missing() {
                return Err(Broken(format!("in the end node {id} lacks {missing:?}")));
            }
        }
        assert!(self.tail_losses.is_empty(), "unreported losses: {:?}", self.tail_losses);
        Ok(())
    }

    /// P6: all copies of a sealed segment are identical, including the parts without records.
    pub(super) fn check_segments_are_identical(&self) -> Result<(), Broken> {
        let mut first_copies: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for (id, process) in self.processes() {
            for SealedDigest { segment, .. } in process.storage.replica().digests(0, usize::MAX) {
                let bytes = read_segment(&self.machines[&id].disk, segment);
                if *first_copies.entry(segment).or_insert_with(|| bytes.clone()) != bytes {
                    let text = format!("segment {segment} of node {id} differs from other copies");
                    return Err(Broken(text));
                }
            }
        }
        Ok(())
    }
}

/// Whether the disk has a table of segments with its LSN in a range. Without a table that lists a
/// segment, and that no truncation removes, recovery cannot know that the segment's file is
/// missing.
fn has_table_of_segments(disk: &SimDisk, lsns: Range<Lsn>) -> bool {
    disk.files().iter().any(|file| {
        let lsn = file.strip_suffix(TABLE_SUFFIX).and_then(|lsn| lsn.parse().ok());
        lsn.is_some_and(|lsn| lsns.contains(&Lsn::new(lsn)))
    })
}

/// Whether recovery would detect a flipped bit, and could continue without the records from there
/// on.
fn is_detected_as_tail_loss(disk: &SimDisk, name: &str, bit: u64, settings: LogSettings) -> bool {
    let open_damaged_copy = |config| {
        let copy = disk.after(PowerCut::KeepingAll);
        copy.flip_bit(name, bit);
        Replica::open_on(Arc::new(copy), config)
    };
    let mut discarding_damage = settings.config();
    discarding_damage.gives_up_damage = true;
    open_damaged_copy(settings.config()).is_err()
        && open_damaged_copy(discarding_damage)
            .is_ok_and(|(replica, _)| replica.missing().is_some())
}
