//! Damages sealed segments, runs the repairs, and checks that all replicas are identical at the
//! end.
//!
//! Every committed record that is not trimmed everywhere keeps an intact copy in a sealed segment.
//! While a segment is damaged, no node trims it or later ones. Otherwise no repair would be
//! possible.
//!
//! Times are milliseconds of simulated time.
//!
//! # The end of a log
//!
//! Damages the end of a node's log. The node opens without the records after the damage, and does
//! not count before it has all of them again.
//!
//! Every record on a quorum keeps an intact copy on a member. Records without evidence that they
//! were durable are not damaged, because an open rightly takes that for a torn tail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_engine::disk::sim::{PowerCut, SimDisk};
use cairnlog_engine::format::segment::{data_end, file_name};
use cairnlog_engine::sim::read_segment;
use cairnlog_engine::{Lsn, OpenError, Replica, SealedDigest};

use super::driving::{Kept, config};
use super::register::Register;
use super::{Event, Work, World};
use crate::protocol::{Job, NodeId};
use crate::sim::Broken;

/// Maximum time between two scrubs.
pub(super) const SCRUB_MS: u64 = 4000;
const BLOCK_BYTES: u64 = 512;
/// Suffix of the engine's table of segments.
const TABLE_SUFFIX: &str = ".segments";

impl World {
    /// The simulated damage is detected by checksums, so intact digests must never differ.
    pub(super) fn check_digests(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(live) = self.live(id) else { return Ok(()) };
        match live.node_loop.status.lock().mismatches.first() {
            Some(mismatch) => Err(Broken(format!("node {id} has another digest: {mismatch:?}"))),
            None => Ok(()),
        }
    }

    pub(super) fn repair(&mut self, id: NodeId, job: Job) {
        let Some(live) = self.live(id) else { return };
        live.jobs.push_back(job);
        if live.jobs.len() == 1 {
            self.schedule_repair(id);
        }
    }

    fn schedule_repair(&mut self, id: NodeId) {
        let later = self.now_ms + 1 + self.random.below(20);
        self.plan(id, later, Work::Repair);
    }

    /// Runs the next repair job of a node.
    pub(super) fn repair_next(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(live) = self.live(id) else { return Ok(()) };
        let job = live.jobs.pop_front().expect("it was asked for");
        let before = live.storage.replica().log().stats().segments_spliced;
        let outcome = live.mender.run(&live.storage, job);
        let spliced = live.storage.replica().log().stats().segments_spliced - before;
        let more = !live.jobs.is_empty();
        self.log_line(id, || "has done a job of its upkeep".to_owned());
        self.report.spliced += spliced;
        if more {
            self.schedule_repair(id);
        }
        outcome.map_or(Ok(()), |outcome| self.tell(id, outcome))
    }

    /// Verifies the sealed segments of a node. The engine repairs what parity can.
    pub(super) fn scrub(&mut self, id: NodeId) {
        let later = self.now_ms + 1 + self.random.below(SCRUB_MS);
        let Some(live) = self.live(id) else { return };
        let log = live.storage.replica().log();
        let is_whole = log.scrub().is_ok() && log.damage().is_empty();
        let damage =
            self.listener.and(self.live(id)).map(|live| live.storage.replica().log().damage());
        if is_whole && self.rotten.remove(&id).is_some() {
            self.mended_ms = Some(self.now_ms);
            self.ids().into_iter().for_each(|id| self.retain(id));
        }
        self.log_line(id, || format!("has scrubbed: {damage:?}"));
        self.plan(id, later, Work::Scrub);
    }

    /// The number of nodes without a complete copy, including this one. If a node may have
    /// continued alone, it may have the only copy, so all count.
    pub(super) fn count_incomplete(&self, id: NodeId) -> usize {
        if self.register.as_ref().is_some_and(Register::is_alone) {
            return self.machines.len();
        }
        let others = self.lost.iter().chain(self.rotten.keys()).chain(self.lacking.keys());
        let others = others.chain(&self.removable);
        let others = others.filter(|other| **other != id);
        others.collect::<BTreeSet<_>>().len() + 1
    }

    /// The first segment that every node still has, whether it runs or not.
    fn kept_by_all(&mut self) -> u64 {
        for id in self.ids() {
            self.note_first_segment(id);
        }
        self.machines.values().map(|machine| machine.first_segment).max().unwrap_or(0)
    }

    /// Remembers what a node has trimmed, for the time when it does not run.
    pub(super) fn note_first_segment(&mut self, id: NodeId) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if let Some(live) = &machine.live {
            let first = live.storage.replica().first_segment();
            machine.first_segment = machine.first_segment.max(first);
        }
    }

    /// Opening a log trims it at once. While a segment is damaged, logs are opened with unlimited
    /// retention. Some nodes pack their segments, until they are opened again.
    pub(super) fn kept_at_open(&self) -> Kept {
        let retain_bytes = self.kept.retain_bytes.filter(|_| self.rotten.is_empty());
        Kept { retain_bytes, packs: self.now_ms % 2 == 1, ..self.kept }
    }

    /// Makes a node keep what others need, up to the configured limit. Damaged segments are kept
    /// without limit.
    pub(super) fn retain(&mut self, id: NodeId) {
        let bytes_max = self.kept.retain_for_followers_bytes;
        let rotten = self.rotten.values().filter_map(BTreeSet::first).min().copied();
        let Some(live) = self.live(id) else { return };
        live.storage.set_backup_segment(rotten.unwrap_or(u64::MAX));
        live.node_loop.retain(if rotten.is_some() { u64::MAX } else { bytes_max });
    }

    /// Damages a sealed and committed segment of a node.
    pub(super) fn rot(&mut self, id: NodeId) {
        let count_incomplete = self.count_incomplete(id);
        let before = self.rotten.get(&id).cloned().unwrap_or_default();
        if count_incomplete > self.machines.len() / 2 {
            return;
        }
        // Don't damage segments that another node has trimmed. A node that installs a checkpoint
        // from it would never get them.
        let kept_by_all = self.kept_by_all();
        let Some(live) = self.live(id) else { return };
        let commit_lsn = live.storage.replica().commit_lsn();
        let mut sealed = live.storage.replica().digests(kept_by_all, usize::MAX);
        // At open, a segment with damaged batches and footer looks like the end of the log. And
        // only sealed copies of others can repair it: a quorum has sealed a segment if a later
        // record is committed.
        sealed.retain(|sealed| sealed.end_lsn < commit_lsn && !before.contains(&sealed.segment));
        if sealed.is_empty() {
            return;
        }
        let SealedDigest { segment, end_lsn, .. } = self.random.pick(&sealed);
        let kind = self.random.below(8);
        let flips = 1 + self.random.below(6);
        let name = file_name(segment);
        let disk = self.machines[&id].disk.clone();
        let content = disk.read_file(&name);
        let bytes = content.len() as u64;
        let is_packed = content.starts_with(b"CLpk");
        let (from, to) = match kind {
            _ if is_packed => (0, bytes),
            // Damage only one end. Without both, an open does not recognize the segment.
            0 => (0, BLOCK_BYTES),
            1 => (data_end(bytes, 512), bytes),
            _ => (BLOCK_BYTES, data_end(bytes, 512)),
        };
        // A file may be removed only if a table of segments lists it that no truncation removes.
        // Otherwise an open cannot know that it existed.
        let is_listed = disk.files().iter().any(|file| {
            let listed = file.strip_suffix(TABLE_SUFFIX).and_then(|lsn| lsn.parse().ok());
            listed.is_some_and(|lsn| (end_lsn..=commit_lsn).contains(&Lsn::new(lsn)))
        });
        if kind == 2 && is_listed {
            disk.remove_file(&name);
        } else {
            for _ in 0..if kind < 2 || is_packed { 1 } else { flips } {
                let bit = from * 8 + self.random.below((to - from) * 8);
                disk.flip_bit(&name, bit);
            }
        }
        self.rotten.entry(id).or_default().insert(segment);
        self.report.rotted += 1;
        self.report.rotted_behind_trims += u64::from(kept_by_all > 1);
        self.ids().into_iter().for_each(|id| self.retain(id));
        self.log_line(id, || format!("has rot of kind {kind} in segment {segment}"));
    }

    /// Checks that no segment is known to be damaged.
    pub(super) fn is_whole(&self) -> Result<(), Broken> {
        if let Some((id, segments)) = self.rotten.first_key_value() {
            return Err(Broken(format!("in the end {segments:?} of node {id} are rotten")));
        }
        Ok(())
    }

    /// P6: all copies of a sealed segment are identical, including parts without records.
    pub(super) fn check_identical(&self) -> Result<(), Broken> {
        let mut known: BTreeMap<u64, (NodeId, Vec<u8>)> = BTreeMap::new();
        for (id, machine) in &self.machines {
            let Some(live) = &machine.live else { continue };
            for sealed in live.storage.replica().digests(0, usize::MAX) {
                let bytes = read_segment(&machine.disk, sealed.segment);
                let (other, first) =
                    known.entry(sealed.segment).or_insert_with(|| (*id, bytes.clone()));
                if *first != bytes {
                    let segment = sealed.segment;
                    let text = format!("segment {segment} of nodes {other} and {id} differs");
                    return Err(Broken(text));
                }
            }
        }
        Ok(())
    }

    /// Cuts the power of a node, and damages its last segment.
    pub(super) fn rot_at_end(&mut self, id: NodeId) {
        let is_whole = !self.rotten.contains_key(&id) && !self.lost.contains(&id);
        // With two nodes that can continue alone, the other one may be about to do so without this
        // node's records.
        if self.count_incomplete(id) > self.machines.len() / 2
            || !is_whole
            || self.other_replica(id).is_some()
        {
            return;
        }
        let Some(live) = self.live(id) else { return };
        let end = live.storage.replica().durable_place();
        if end.offset <= 2 * BLOCK_BYTES {
            return;
        }
        self.cut_power(id);
        let bit = 8 * (BLOCK_BYTES + self.random.below(end.offset - BLOCK_BYTES));
        let kept = self.kept_at_open();
        let Some(machine) = self.machines.get_mut(&id) else { return };
        let name = file_name(end.segment);
        // The power cut may have removed that part, or the segment.
        let is_there = machine.disk.files().contains(&name)
            && bit / 8 < machine.disk.read_file(&name).len() as u64;
        if !is_there || !is_detected(&machine.disk, &name, bit, kept) {
            return;
        }
        machine.disk.flip_bit(&name, bit);
        self.checker.handle_lost(machine.incarnation);
        self.lacking.insert(id, false);
        self.report.rotted_at_end += 1;
        self.log_line(id, || {
            format!("has rot at {} of segment {}, its last", bit / 8, end.segment)
        });
    }

    /// Opens a node's directory. Only a node with such damage may open without some of its records.
    /// `None` while its disk is full.
    pub(super) fn open(&mut self, id: NodeId) -> Result<Option<Replica>, Broken> {
        let disk = self.machines[&id].disk.clone();
        let mut config = config(self.kept_at_open());
        config.gives_up_damage = self.lacking.contains_key(&id);
        match Replica::open_on(Arc::new(disk), config) {
            Ok((replica, _)) => {
                self.check_opened(id, &replica)?;
                Ok(Some(replica))
            }
            Err(OpenError::Full(_)) if self.machines[&id].is_full => {
                self.at(self.now_ms + 200, Event::Start { node: id });
                Ok(None)
            }
            Err(error) => Err(Broken(format!("node {id} does not open: {error}"))),
        }
    }

    /// Checks that the directory reports the loss if there is one.
    fn check_opened(&mut self, id: NodeId, replica: &Replica) -> Result<(), Broken> {
        let is_missing = replica.missing().is_some();
        match self.lacking.get_mut(&id) {
            Some(has_reported) if is_missing => *has_reported = true,
            Some(false) => {
                return Err(Broken(format!("node {id} has lost records and does not report it")));
            }
            Some(true) => self.handle_refilled(id),
            None if is_missing => {
                return Err(Broken(format!("node {id} reports a loss without damage")));
            }
            None => {}
        }
        Ok(())
    }

    /// A node has all its records again.
    pub(super) fn handle_refilled(&mut self, id: NodeId) {
        self.lacking.remove(&id);
        self.report.refilled += 1;
    }

    /// Checks that no node lacks records.
    pub(super) fn check_complete(&self) -> Result<(), Broken> {
        for (id, live) in self.lives() {
            if let Some(missing) = live.node().missing() {
                return Err(Broken(format!("in the end node {id} lacks {missing:?}")));
            }
        }
        assert!(self.lacking.is_empty(), "{:?} lack records and do not report it", self.lacking);
        Ok(())
    }
}

/// Whether opening the log detects the damage, and works without the records after it.
fn is_detected(disk: &SimDisk, name: &str, bit: u64, kept: Kept) -> bool {
    let open = |gives_up: bool| {
        let copy = disk.after(PowerCut::KeepingAll);
        copy.flip_bit(name, bit);
        let mut config = config(kept);
        config.gives_up_damage = gives_up;
        Replica::open_on(Arc::new(copy), config)
    };
    open(false).is_err() && open(true).is_ok_and(|(replica, _)| replica.missing().is_some())
}
