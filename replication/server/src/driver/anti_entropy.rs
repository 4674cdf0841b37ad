//! The repair thread: reads and repairs segments for `protocol::anti_entropy`, so that neither the
//! event loop nor the reads for followers wait for that work. The thread reports its results as
//! events, and exits when the event loop ends. A damaged segment is repaired with byte ranges
//! from peers, which send each range in several parts.
//!
//! Limits: one segment or checkpoint in repair, one cached range that peers fetch in parts, and one
//! open checkpoint for each peer. After a crash, the engine discards an unfinished repair.

use std::io::Write;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use cairnlog_engine::replica::{CheckpointRepair, LogPosition, SegmentRepair, SegmentRepairError};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_protocol::anti_entropy::checkpoint::{CheckpointPart, CheckpointRequest};
use cairnlog_protocol::anti_entropy::repair::RepairStep;
use cairnlog_protocol::anti_entropy::{
    Job, PART_BYTES_MAX, RANGE_BYTES, RANGE_BYTES_MAX, RangeRequest,
};
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use tokio::sync::mpsc::UnboundedSender;

use super::disk_thread::RETRY_PAUSE;
use super::event::Event;
use super::snapshot_sender::{Purpose, SnapshotSender};
use super::storage::Storage;

/// While checkpoints are open, the thread looks for abandoned ones at least this often.
const ABANDONED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A range that a peer fetches in parts.
#[derive(Debug)]
struct CachedRange {
    at: LogPosition,
    to: u64,
    bytes: Vec<u8>,
}

/// Runs the anti-entropy jobs, one at a time.
#[derive(Debug, Default)]
pub(crate) struct RepairWorker {
    /// The segment repair in progress.
    repair: Option<SegmentRepair>,
    cached: Option<CachedRange>,
    /// A peer's checkpoint that is being written to disk, because this log needs it and cannot
    /// rebuild it.
    received_checkpoint: Option<CheckpointRepair>,
    /// The bytes received so far of a peer's checkpoint. A follower with a full disk fetches it to
    /// learn of the deletions that it has no space to receive as records.
    later_checkpoint: Vec<u8>,
    /// The open checkpoints that peers fetch from this node.
    sent_checkpoints: SnapshotSender,
}

impl RepairWorker {
    /// Runs a job, and returns the event that reports its result, if it has one.
    pub(crate) fn run(&mut self, storage: &Storage, job: Job) -> Option<Event> {
        let step = match job {
            Job::Open(segment) => self.open(storage, segment),
            Job::Supply(bytes) => self.supply(&bytes),
            Job::Finish => self.finish(),
            Job::GiveUp { was_denied } => {
                // If the peers could not confirm the local copy, that copy may itself be wrong, so
                // the next repair fetches the entire segment.
                if let Some(repair) = self.repair.take()
                    && was_denied
                {
                    repair.ignore_local_copy();
                }
                return None;
            }
            Job::ReadRange(peer, request) => {
                let response = self.read_part(storage, request);
                return Some(Event::RangeRead { peer, response });
            }
            Job::ReadCheckpoint(peer, request) => {
                let missing = CheckpointPart { number: request.number, ..Default::default() };
                let part = self.read_checkpoint_part(storage, peer, request).unwrap_or(missing);
                return Some(Event::RangeRead { peer, response: Message::Checkpoint(part) });
            }
            Job::WriteCheckpoint { offset, part } => {
                let has_succeeded = self.write_checkpoint_part(storage, offset, &part).is_some();
                return Some(Event::CheckpointPartWritten { has_succeeded });
            }
            Job::CollectLaterCheckpoint { offset, part } => {
                let has_succeeded = self.collect_later_part(storage, offset, &part);
                return Some(Event::CheckpointPartWritten { has_succeeded });
            }
            Job::DiscardCheckpoint => {
                self.later_checkpoint = Vec::new();
                self.received_checkpoint = None;
                return None;
            }
        };
        Some(Event::RepairAdvanced(step))
    }

    /// Waits for the next job; `None` if the event loop has ended. Closes abandoned checkpoints
    /// meanwhile. `started` is the origin of the thread's clock.
    fn next_job(&mut self, jobs: &Receiver<Job>, started: Instant) -> Option<Job> {
        while !self.sent_checkpoints.is_empty() {
            let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.sent_checkpoints.close_abandoned(now_ms);
            match jobs.recv_timeout(ABANDONED_CHECK_INTERVAL) {
                Ok(job) => return Some(job),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
        jobs.recv().ok()
    }

    /// Starts the repair of a segment.
    fn open(&mut self, storage: &Storage, segment: u64) -> RepairStep {
        let Ok(repair) = storage.replica().repair_segment(segment) else {
            return RepairStep::Failed;
        };
        let step = repair.wanted().map_or(RepairStep::Complete, RepairStep::Wants);
        self.repair = Some(repair);
        step
    }

    /// Replaces the damaged segment with the repaired one.
    fn finish(&mut self) -> RepairStep {
        let Some(repair) = self.repair.take() else { return RepairStep::Failed };
        match repair.finish() {
            Ok(()) => RepairStep::Finished,
            Err(_) => RepairStep::Failed,
        }
    }

    /// Passes fetched bytes to the repair, which verifies them.
    fn supply(&mut self, bytes: &[u8]) -> RepairStep {
        let Some(repair) = &mut self.repair else { return RepairStep::Failed };
        let supplied = repair.supply(bytes);
        match (supplied, repair.wanted()) {
            // If no range is missing any more, it does not matter whether these bytes were valid.
            (Ok(()) | Err(SegmentRepairError::Refused(_)), None) => RepairStep::Complete,
            (Ok(()), Some(wanted)) => RepairStep::Wants(wanted),
            // `NeedsCheckpoint` means that the bytes are compacted, and no local checkpoint covers
            // them. Treat that as a refusal: another peer may have the range uncompacted.
            (
                Err(SegmentRepairError::Refused(_) | SegmentRepairError::NeedsCheckpoint(_)),
                Some(wanted),
            ) => RepairStep::Refused(wanted),
            (Err(_), _) => {
                self.repair = None;
                RepairStep::Failed
            }
        }
    }

    /// The response with the next part of a range. It is empty if the range cannot be read.
    fn read_part(&mut self, storage: &Storage, request: RangeRequest) -> Message {
        let RangeRequest { number, at, to, skip } = request;
        // A request for the first part (`skip == 0`) starts a new transfer, and always rereads the
        // range from disk. Later parts come from the cache.
        let is_cached =
            skip > 0 && self.cached.as_ref().is_some_and(|range| range.at == at && range.to == to);
        if !is_cached {
            self.cached = match storage.replica().read_range(at, to, RANGE_BYTES) {
                Ok(Some(bytes)) if bytes.len() as u64 <= RANGE_BYTES_MAX => {
                    Some(CachedRange { at, to, bytes })
                }
                _ => None,
            };
        }
        let Some(range) = &self.cached else {
            return Message::Range { number, total: 0, bytes: Vec::new() };
        };

        let total = range.bytes.len();
        let start = usize::try_from(skip).unwrap_or(usize::MAX).min(total);
        let end = total.min(start.saturating_add(PART_BYTES_MAX));
        let bytes = range.bytes[start..end].to_vec();
        if end == total {
            // This is the last part, so the cached range is no longer needed.
            self.cached = None;
        }
        Message::Range { number, total: total as u64, bytes }
    }

    /// The requested part of a checkpoint. `None` if there is no such checkpoint, or it cannot be
    /// read.
    fn read_checkpoint_part(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        request: CheckpointRequest,
    ) -> Option<CheckpointPart> {
        let CheckpointRequest { number, wanted, offset } = request;
        let sender = &mut self.sent_checkpoints;
        let (lsn, total) = if offset == 0 {
            let checkpoint = storage.replica().offered_checkpoint(wanted);
            sender.start(peer, number, Purpose::Repair, checkpoint)?
        } else {
            sender.resume(peer, number, Purpose::Repair, wanted.lsn_min)?
        };
        let bytes = sender.read(peer, number, offset, PART_BYTES_MAX)?;
        // No message confirms the last part, and a full disk may wait for the space of this file.
        sender.close_if_sent(peer, number);
        Some(CheckpointPart { number, lsn, total, bytes })
    }

    /// Writes a part of a peer's checkpoint, and installs the checkpoint after the last part.
    /// `None` if the log has refused either.
    fn write_checkpoint_part(
        &mut self,
        storage: &Storage,
        offset: u64,
        part: &CheckpointPart,
    ) -> Option<()> {
        if offset == 0 {
            // The unfinished checkpoint is discarded before the new one is created.
            self.received_checkpoint = None;
            self.received_checkpoint = storage.replica().repair_checkpoint(part.lsn).ok();
        }
        let mut received = self.received_checkpoint.take()?;
        received.write_all(&part.bytes).ok()?;
        if offset + (part.bytes.len() as u64) < part.total {
            self.received_checkpoint = Some(received);
            return Some(());
        }
        received.finish().ok()
    }

    /// Keeps a part of a checkpoint that is ahead of the log, and passes the checkpoint to the log
    /// after the last part. Returns false if the log has refused it.
    fn collect_later_part(
        &mut self,
        storage: &Storage,
        offset: u64,
        part: &CheckpointPart,
    ) -> bool {
        if offset == 0 {
            self.later_checkpoint.clear();
        }
        self.later_checkpoint.extend_from_slice(&part.bytes);
        if (self.later_checkpoint.len() as u64) < part.total {
            return true;
        }
        let mut content = std::mem::take(&mut self.later_checkpoint);
        content.shrink_to_fit();
        ReplicaStreams::accept_later_checkpoint(storage.replica(), part.lsn, content).is_ok()
    }
}

/// Starts the repair thread.
///
/// # Errors
/// The thread cannot be started.
pub(super) fn spawn_repair(
    storage: Arc<Storage>,
    jobs: Receiver<Job>,
    events: UnboundedSender<Event>,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("cairnlog-mend".to_owned());
    thread.spawn(move || {
        let mut worker = RepairWorker::default();
        let started = Instant::now();
        while let Some(job) = worker.next_job(&jobs, started) {
            let Some(outcome) = worker.run(&storage, job) else { continue };
            // Delay the report of a failure, so that retries do not overload a failing disk.
            if matches!(outcome, Event::RepairAdvanced(RepairStep::Failed)) {
                std::thread::sleep(RETRY_PAUSE);
            }
            if events.send(outcome).is_err() {
                return;
            }
        }
    })?;
    Ok(())
}
