//! Runs compaction and erasure on the simulated nodes, and checks what they leave.
//!
//! `check` verifies that only dead records are missing from a log, and `disasters` that an operator
//! can continue with any directory.
//!
//! Invariants
//!  SIM-COMPACTION-1. Each table has exactly the records of each stream that were appended since
//!      its last deletion. So no deleted stream comes back.
//!  SIM-COMPACTION-2. No file of a node that reports an erasure as complete has an erased record.
//!  SIM-COMPACTION-3. A node reports only damage that the simulator has caused.
//!  SIM-COMPACTION-4. Once the faults have ended, every node finishes every erasure.

use std::collections::BTreeSet;

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::Lsn;
use cairnlog_engine::sim::{SimDisk, read_segment};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{CompactionWait, StreamError};
use cairnlog_format::segment::parse_file_name;
use cairnlog_protocol::node_id::NodeId;

use super::request::{Change, Request};
use super::{Recovery, Work, World};
use crate::sim::record::{HEADER_BYTES, RecordHeader, SCRATCH_STREAMS, numbers_in_streams};
use crate::sim::{Broken, CompactionReport};

/// The longest time between two rounds of upkeep on a node.
const UPKEEP_INTERVAL_MS_MAX: u64 = 400;
/// The share of rounds in which the power may fail, and within how many operations of the disk.
const POWER_CUT_PER_MILLE: u64 = 100;
const POWER_CUT_OPERATIONS_MAX: u64 = 80;
/// The share of rounds before which an operator tries to continue with a copy of the directory.
const DISASTER_PER_MILLE: u64 = 30;
/// In a harsh run: the share of rounds before which a segment is damaged.
const DAMAGE_PER_MILLE: u64 = 60;

impl World {
    /// Runs a cluster of [`World::compacting`] to the end.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_compaction_report(mut self) -> Result<CompactionReport, Broken> {
        self.run_to_end()?;
        Ok(CompactionReport { cluster: self.report, ..self.compaction_report })
    }

    /// Makes a run of [`World::compacting`] harsh: many segments are damaged, and a disaster is
    /// rehearsed in every round of upkeep during a catch-up.
    #[must_use]
    pub fn harsh(mut self) -> World {
        self.is_harsh = true;
        self
    }

    pub(super) fn compacts(&self) -> bool {
        self.log_settings.undo_seconds.is_some()
    }

    pub(super) fn schedule_upkeep(&mut self, id: NodeId) {
        if self.compacts() {
            let time_ms = self.now_ms + 1 + self.random.below(UPKEEP_INTERVAL_MS_MAX);
            self.schedule_work(id, time_ms, Work::Upkeep);
        }
    }

    /// Does what the task of the tables and the scrub thread of a server do for compaction.
    pub(super) fn run_upkeep(&mut self, id: NodeId) -> Result<(), Broken> {
        self.schedule_upkeep(id);
        let now_ms = self.now_ms;
        self.machine_mut(id).advance_clock(now_ms);
        let replica = self.running(id).storage.replica();
        let is_catching_up = replica.log().durable_lsn() < replica.horizon_lsn();
        if self.space.is_some() {
            // This runs a round of maintenance, for which a server has a timer.
            let _ = replica.has_room();
        } else if (is_catching_up && self.is_harsh)
            || self.due_recovery(id).is_some_and(|recovery| recovery != Recovery::Restore)
            || self.random.per_mille(DISASTER_PER_MILLE)
        {
            self.rehearse_disaster(id)?;
        }
        // A disaster ends all processes.
        if self.process(id).is_none() {
            return Ok(());
        }
        if self.is_harsh && !self.is_healed() && self.random.per_mille(DAMAGE_PER_MILLE) {
            self.damage_segment(id);
        }

        let process = self.running_mut(id);
        let replica = process.storage.replica();
        process.tables.update_streams(replica);
        // The checker also reads the new records here, before compaction can remove them.
        self.check_producers(id)?;
        self.run_backup(id)?;
        self.run_tiering(id)?;
        // In a server, the rest is work of the task that waits.
        if self.process(id).is_none_or(|process| process.tables.awaits_commit()) {
            return Ok(());
        }
        if self.compact_unless_power_fails(id) {
            self.cut_power(id);
            return Ok(());
        }
        if let Some(streams) = self.running(id).tables.streams() {
            self.check_table_of_streams(streams)
                .map_err(|text| Broken(format!("node {id} {text}")))?;
        }
        self.schedule_table_update(id);
        self.follow_erasure(id)?;
        self.process_outputs(id)
    }

    /// Does the compaction that is due. Returns true if the power has failed meanwhile.
    fn compact_unless_power_fails(&mut self, id: NodeId) -> bool {
        let disk = self.machines[&id].disk.clone();
        let mut cut_at = u64::MAX;
        if !self.is_healed() && self.random.per_mille(POWER_CUT_PER_MILLE) {
            cut_at = disk.operations() + 1 + self.random.below(POWER_CUT_OPERATIONS_MAX);
        }
        let Some(streams) = self.running(id).tables.streams() else { return false };
        let before = streams.compaction();
        disk.cut_at(cut_at);
        let interval_ms = streams.drop_dead();
        disk.cut_at(u64::MAX);

        let after = streams.compaction();
        self.running_mut(id).tables.set_checkpoint_interval(interval_ms);
        let has_failed = disk.operations() >= cut_at;
        if after != before {
            self.trace(id, || format!("has compacted: {after:?}, loses power: {has_failed}"));
        }
        let compacted = after.segments_compacted - before.segments_compacted;
        let report = &mut self.compaction_report;
        if before.erased_lsn < after.erase_lsn {
            report.compacted_to_erase += compacted;
        } else {
            report.compacted_routinely += compacted;
        }
        report.power_cuts += u64::from(has_failed);
        has_failed
    }

    /// SIM-COMPACTION-1. Does nothing for a table with records that the checker does not know.
    pub(super) fn check_table_of_streams(&self, streams: &ReplicaStreams) -> Result<(), String> {
        let history = self.checker.history();
        let end_lsn = streams.begin_saving().lsn();
        if end_lsn > history.end_lsn() || streams.led().get() > 0 {
            return Ok(());
        }
        for name in SCRATCH_STREAMS {
            let expected = history.deaths().records_at(name, end_lsn).len() as u64;
            let found = match streams.info(name).0 {
                Ok(info) => info.sequences.end,
                Err(StreamError::Unknown { .. } | StreamError::Deleted { .. }) => 0,
                Err(error) => return Err(format!("cannot describe {name}: {error}")),
            };
            if found != expected {
                return Err(format!("has {found} of {expected} records of {name} at {end_lsn}"));
            }
        }
        Ok(())
    }

    /// Acts as the operator who waits for an erasure: repeats the request if it has not ended the
    /// active segment, deletes copies, and searches the files of a node that has finished.
    fn follow_erasure(&mut self, id: NodeId) -> Result<(), Broken> {
        let process = self.running(id);
        let Some(streams) = process.tables.streams() else { return Ok(()) };
        let status = streams.compaction();
        if process.node().leads() && status.waits_for == Some(CompactionWait::ActiveSegment) {
            let request = Request::without_records(Ack::Quorum, Change::Erase(status.erase_lsn));
            return self.open_lane(id, vec![request]);
        }
        let end_lsn = status.erased_lsn;
        if end_lsn <= process.searched_lsn {
            return Ok(());
        }
        // On a full disk this may fail. The erasure then still lists the copies.
        let _ = streams.delete_copies(end_lsn);
        if streams.erasure(end_lsn).is_ok_and(|erasure| erasure.is_complete()) {
            self.running_mut(id).searched_lsn = end_lsn;
            self.compaction_report.erased_records += self.search_erased_records(id, end_lsn)?;
        }
        Ok(())
    }

    /// SIM-COMPACTION-2. Returns the number of records that were searched for.
    fn search_erased_records(&self, id: NodeId, end_lsn: Lsn) -> Result<u64, Broken> {
        let erased = self.numbers_of_dead_records(end_lsn);
        let disk = &self.machines[&id].disk;
        for name in disk.files() {
            let content = unpacked_content(disk, &name);
            let mut numbers = numbers_in_streams(&content);
            numbers.retain(|number| erased.contains(number));
            if name.ends_with(".parity") {
                // Parity mixes blocks, which can give a live record the number of a dead one.
                numbers.retain(|number| self.has_start_of(&content, *number, end_lsn));
            }
            if let Some(number) = numbers.first() {
                return Err(Broken(format!(
                    "node {id} has erased up to LSN {end_lsn}, but {name} has record {number}"
                )));
            }
        }
        Ok(erased.len() as u64)
    }

    /// Whether `content` has the header of a dead record, and the first byte of its padding.
    fn has_start_of(&self, content: &[u8], number: u64, end_lsn: Lsn) -> bool {
        let dead_lsns = self.checker.history().deaths().dead_at(end_lsn);
        dead_lsns
            .filter_map(|lsn| self.checker.committed(lsn))
            .filter(|record| record.starts_with(&number.to_le_bytes()))
            .map(|record| &record[..record.len().min(HEADER_BYTES + 1)])
            .any(|start| content.windows(start.len()).any(|window| window == start))
    }

    /// The numbers of the records that were dead when the log ended at `end_lsn`.
    pub(super) fn numbers_of_dead_records(&self, end_lsn: Lsn) -> BTreeSet<u64> {
        let dead_lsns = self.checker.history().deaths().dead_at(end_lsn);
        dead_lsns
            .filter_map(|lsn| Some(RecordHeader::decode(self.checker.committed(lsn)?)?.number))
            .collect()
    }

    /// SIM-COMPACTION-3, after a scrub. Also makes the checker read the whole log again.
    pub(super) fn check_reported_damage(&mut self, id: NodeId) -> Result<(), Broken> {
        self.checker.handle_restart(id);
        let caused = self.damaged_segments.get(&id);
        for damage in self.running(id).storage.replica().log().damage() {
            if !caused.is_some_and(|segments| segments.contains(&damage.segment)) {
                return Err(Broken(format!("node {id} reports damage to intact data: {damage}")));
            }
        }
        Ok(())
    }

    /// Counts the segment that a node is receiving, if it has gaps.
    pub(super) fn count_received_gaps(&mut self, id: NodeId) {
        let process = self.running_mut(id);
        let replica = process.storage.replica();
        let segment = replica.durable_place().segment;
        if segment != process.last_segment_with_gaps && replica.has_compacted(segment) {
            process.last_segment_with_gaps = segment;
            self.compaction_report.received_with_gaps += 1;
            self.compaction_report.received_by_standbys += u64::from(self.standby == Some(id));
        }
    }

    /// Counts a repair that has left a compacted segment, and has the node's files searched again.
    pub(super) fn handle_repaired(&mut self, id: NodeId, damaged_before: &[u64]) {
        let process = self.running_mut(id);
        process.searched_lsn = Lsn::NONE;
        let replica = process.storage.replica();
        let still_damaged = replica.damaged_segments();
        let mut repaired = damaged_before.iter().filter(|segment| !still_damaged.contains(segment));
        let has_gaps = repaired.any(|segment| replica.has_compacted(*segment));
        self.compaction_report.repaired_with_gaps += u64::from(has_gaps);
    }

    /// SIM-COMPACTION-4.
    pub(super) fn check_erasures_are_finished(&self) -> Result<(), Broken> {
        for (id, process) in self.processes() {
            let Some(status) = process.tables.streams().map(ReplicaStreams::compaction) else {
                continue;
            };
            if process.searched_lsn < status.erase_lsn {
                return Err(Broken(format!("in the end node {id} has not erased: {status:?}")));
            }
        }
        Ok(())
    }
}

fn unpacked_content(disk: &SimDisk, name: &str) -> Vec<u8> {
    match parse_file_name(name) {
        Some(segment) => read_segment(disk, segment),
        None => disk.read_file(name),
    }
}
