//! Does the work of the threads that wait for the disk in a server: writes, and lookups for peers.
//!
//! Every job takes simulated time, so messages arrive in between. The loop learns the result later
//! still, so the disk may be ahead of what the node knows.

use cairnlog_datadir::storage_error::{StorageError, is_final};
use cairnlog_protocol::action::{Lookup, Operation, Outcome};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::view::RoleKind;

use super::process::Process;
use super::{Event, NodeEvent, Work, World};
use crate::driver::disk_thread::gather;
use crate::driver::lookup::{failure_of, run_lookup};
use crate::driver::storage::Done;
use crate::sim::Broken;

/// The longest duration of a job on a healthy disk.
const JOB_MS_MAX: u64 = 8;
/// The bounds of the duration on a slow disk.
const SLOW_JOB_MS_MIN: u64 = 50;
pub(super) const SLOW_JOB_MS_MAX: u64 = 2500;
/// The loop learns the result of a job within this time.
const RESULT_DELAY_MS_MAX: u64 = 3;
/// The pause after a job or a lookup has failed.
const RETRY_PAUSE_MS: u64 = 100;
/// The share of snapshot installations that a power cut interrupts.
const INTERRUPTED_INSTALL_PER_MILLE: u64 = 200;

/// The size of the chunks of a snapshot. Most snapshots need several.
const CHUNK_BYTES: usize = 3000;
/// The size of the part of the log that is read ahead for a peer.
const READ_AHEAD_BYTES: usize = 900;
/// The share of reads after which the next part is read ahead.
const READ_AHEAD_PER_MILLE: u64 = 500;
/// The share of lookups that the page cache serves, and the longest durations with and without it.
const CACHED_PER_MILLE: u64 = 900;
const CACHED_LOOKUP_MS_MAX: u64 = 3;
const LOOKUP_MS_MAX: u64 = 400;
/// The share of lookups that fail.
const FAILED_LOOKUP_PER_MILLE: u64 = 20;

/// An entry in the queue of a disk.
pub(super) enum DiskJob {
    /// What the disk thread of a server does.
    Operation(Operation),
    /// What the commit thread does: it writes the records that clients have appended.
    WriteAppends,
}

impl Process {
    /// Whether appended records wait for a write that is not queued yet.
    pub(super) fn needs_write(&mut self) -> bool {
        let log = self.storage.replica().log();
        // The first job has started, so it does not count.
        let is_queued =
            self.disk_queue.iter().skip(1).any(|job| matches!(job, DiskJob::WriteAppends));
        self.node_loop.take_appended() && log.durable_lsn() != log.end_lsn() && !is_queued
    }

    /// Takes the next job from the queue. Consecutive appends become one, as in the disk thread.
    fn take_disk_job(&mut self) -> DiskJob {
        let job = self.disk_queue.pop_front().expect("the end of a queued job was scheduled");
        let DiskJob::Operation(first) = job else { return job };
        let (operation, left_over) = gather(first, || match self.disk_queue.pop_front()? {
            DiskJob::Operation(operation) => Some(operation),
            DiskJob::WriteAppends => {
                self.disk_queue.push_front(DiskJob::WriteAppends);
                None
            }
        });
        if let Some(left_over) = left_over {
            self.disk_queue.push_front(DiskJob::Operation(left_over));
        }
        DiskJob::Operation(operation)
    }

    /// Runs a job. A write to a full disk is no error of the node: only its appends are refused.
    pub(super) fn run_disk_job(&mut self, job: DiskJob) -> Result<Done, StorageError> {
        let DiskJob::Operation(operation) = job else {
            match self.storage.replica().log().sync() {
                Err(error) if is_final(&error) => return Err(error.into()),
                Err(error) => self.storage.record_refusal(&error),
                Ok(_) => {}
            }
            return Ok(Done::Durable(self.storage.replica().durable_place()));
        };
        self.storage.run(operation)
    }
}

impl World {
    pub(super) fn queue_disk_job(&mut self, id: NodeId, job: DiskJob) {
        let installs_snapshot = is_snapshot_install(&job);
        let queue = &mut self.running_mut(id).disk_queue;
        queue.push_back(job);
        if queue.len() == 1 {
            self.schedule_disk_job(id);
        }
        if installs_snapshot
            && !self.is_healed()
            && self.random.per_mille(INTERRUPTED_INSTALL_PER_MILLE)
        {
            self.schedule(self.now_ms, Event::CutPower { node: id });
        }
    }

    fn schedule_disk_job(&mut self, id: NodeId) {
        let process = self.running(id);
        let start_ms = process.disk_free_ms.max(self.now_ms);
        let duration_ms = if process.disk_slow_until_ms > self.now_ms {
            SLOW_JOB_MS_MIN + self.random.below(SLOW_JOB_MS_MAX)
        } else {
            1 + self.random.below(JOB_MS_MAX)
        };
        self.schedule_work(id, start_ms + duration_ms, Work::FinishDiskJob);
    }

    /// Runs the first job in the queue of a disk, whose time is over.
    pub(super) fn finish_disk_job(&mut self, id: NodeId) -> Result<(), Broken> {
        let mut result_ms = self.now_ms;
        let process = self.running_mut(id);
        let job = process.take_disk_job();
        let is_operation = matches!(job, DiskJob::Operation(_));
        let installs_snapshot = is_snapshot_install(&job);
        let replica = process.storage.replica();
        let awaited_lsn =
            Some(replica.horizon_lsn()).filter(|lsn| replica.log().durable_lsn() < *lsn);
        let done =
            process.run_disk_job(job).map_err(|error| Broken(format!("node {id}: {error}")))?;
        if done.is_refusal() {
            result_ms += RETRY_PAUSE_MS;
            process.disk_free_ms = result_ms;
        }
        self.trace(id, || format!("ends {done:?}"));

        self.count_received_gaps(id);
        match &done {
            Done::Truncated { outcome: Outcome::Completed, .. } if installs_snapshot => {
                let is_candidate = self.running(id).node().role() == RoleKind::Candidate;
                self.report.begun_anew += 1;
                self.report.begun_anew_to_lead += u64::from(is_candidate);
                self.check_producers(id)?;
                self.check_installed_snapshot(id)?;
            }
            Done::Began(promise, _) => {
                self.checker.handle_epoch_start(promise.epoch, promise.leader.incarnation);
            }
            Done::Horizon { lsn: Some(lsn), .. } if awaited_lsn.is_some_and(|old| old < *lsn) => {
                self.compaction_report.horizons_moved_in_catch_up += 1;
            }
            Done::Refilled => self.handle_refilled(id),
            _ => {}
        }

        // After a write of appends, the log itself wakes the loop.
        if is_operation {
            // Results arrive in the order of their operations, as over the channel of a server.
            let delayed_ms = result_ms + self.random.below(RESULT_DELAY_MS_MAX);
            let process = self.running_mut(id);
            let time_ms = delayed_ms.max(process.last_result_ms);
            process.last_result_ms = time_ms;
            self.schedule_work(
                id,
                time_ms,
                Work::Receive(Box::new(NodeEvent::OperationEnded(Ok(done)))),
            );
        }
        if !self.running(id).disk_queue.is_empty() {
            self.schedule_disk_job(id);
        }
        self.process_outputs(id)
    }

    pub(super) fn queue_lookup(&mut self, id: NodeId, lookup: Lookup) {
        let lookups = &mut self.running_mut(id).lookups;
        lookups.push_back(lookup);
        if lookups.len() == 1 {
            self.schedule_lookup(id, self.now_ms);
        }
    }

    fn schedule_lookup(&mut self, id: NodeId, start_ms: u64) {
        let is_cached = self.random.per_mille(CACHED_PER_MILLE);
        let duration_ms =
            self.random.below(if is_cached { CACHED_LOOKUP_MS_MAX } else { LOOKUP_MS_MAX });
        self.schedule_work(id, start_ms + duration_ms, Work::FinishLookup);
    }

    /// Runs the first lookup in the queue, or lets it fail.
    pub(super) fn finish_lookup(&mut self, id: NodeId) -> Result<(), Broken> {
        let should_fail = !self.is_healed() && self.random.per_mille(FAILED_LOOKUP_PER_MILLE);
        let reads_ahead = self.random.per_mille(READ_AHEAD_PER_MILLE);
        let process = self.running_mut(id);
        let lookup = process.lookups.pop_front().expect("the end of a lookup was scheduled");

        // Not every kind of lookup can fail.
        let injected_failure = if should_fail { failure_of(&lookup) } else { None };
        let is_fault = injected_failure.is_some();
        let result = injected_failure
            .or_else(|| run_lookup(&lookup, &process.storage, &mut process.snapshots, CHUNK_BYTES));
        if reads_ahead && let Lookup::Read(read) = &lookup {
            process.storage.read_ahead(read.peer, READ_AHEAD_BYTES);
        }

        let has_failed = matches!(result, Some(NodeEvent::ReadFailed { .. }));
        self.report.faults += u64::from(is_fault);
        self.trace(id, || format!("has looked up {lookup:?}, fails: {has_failed}"));
        if let Some(NodeEvent::CheckpointFound { offer: Some(offer), .. }) = &result {
            self.check_offer(id, offer)?;
        }
        if let Lookup::SaveLineages(lineages) = lookup {
            self.machine_mut(id).lineages = lineages;
        }
        if !self.running(id).lookups.is_empty() {
            let pause_ms = if has_failed { RETRY_PAUSE_MS } else { 0 };
            self.schedule_lookup(id, self.now_ms + pause_ms);
        }
        match result {
            Some(event) => self.send_to_loop(id, event),
            None => Ok(()),
        }
    }
}

fn is_snapshot_install(job: &DiskJob) -> bool {
    matches!(job, DiskJob::Operation(Operation::InstallSnapshot { .. }))
}
