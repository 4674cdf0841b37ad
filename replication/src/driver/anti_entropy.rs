//! The repair thread: reads and repairs segments for `protocol::anti_entropy`, so that neither the
//! event loop nor the reads for followers wait for that work. It reports the results as events, and
//! ends with the event loop.
//!
//! Limits: one segment in repair, and one cached range that peers fetch in parts. After a crash,
//! the engine discards an unfinished repair.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use cairnlog_engine::replica::{LogPosition, SegmentRepair, SegmentRepairError};
use tokio::sync::mpsc::UnboundedSender;

use super::disk_thread::RETRY_PAUSE;
use super::event::Event;
use super::storage::Storage;
use crate::protocol::anti_entropy::repair::RepairStep;
use crate::protocol::anti_entropy::{Asked, Job, PART_BYTES_MAX, RANGE_BYTES, RANGE_BYTES_MAX};
use crate::protocol::message::Message;

/// A range that a peer fetches in parts.
#[derive(Debug)]
struct CachedRange {
    at: LogPosition,
    to: u64,
    bytes: Vec<u8>,
}

/// Runs jobs one after the other.
#[derive(Debug, Default)]
pub(crate) struct Mender {
    repair: Option<SegmentRepair>,
    cached: Option<CachedRange>,
}

impl Mender {
    /// Runs a job. `None` if it has no result.
    pub(crate) fn run(&mut self, storage: &Storage, job: Job) -> Option<Event> {
        let step = match job {
            Job::Open(segment) => {
                let opened = storage.replica().repair_segment(segment);
                opened.map_or(RepairStep::Failed, |repair| {
                    let step = repair.wanted().map_or(RepairStep::Complete, RepairStep::Wants);
                    self.repair = Some(repair);
                    step
                })
            }
            Job::Supply(bytes) => self.supply(&bytes),
            Job::Finish => {
                let finished = self.repair.take().map(SegmentRepair::finish);
                let is_done = matches!(finished, Some(Ok(_)));
                if is_done { RepairStep::Finished } else { RepairStep::Failed }
            }
            Job::GiveUp(distrusts) => {
                if let Some(repair) = self.repair.take().filter(|_| distrusts) {
                    repair.ignore_local_copy();
                }
                return None;
            }
            Job::Tell(peer, asked) => return Some(Event::Told(peer, self.part(storage, asked))),
        };
        Some(Event::Mended(step))
    }

    fn supply(&mut self, bytes: &[u8]) -> RepairStep {
        let Some(repair) = &mut self.repair else { return RepairStep::Failed };
        let supplied = repair.supply(bytes);
        match (supplied, repair.wanted()) {
            (Ok(()) | Err(SegmentRepairError::Refused(_)), None) => RepairStep::Complete,
            (Ok(()), Some(wanted)) => RepairStep::Wants(wanted),
            (Err(SegmentRepairError::Refused(_)), Some(wanted)) => RepairStep::Refused(wanted),
            (Err(_), _) => {
                self.repair = None;
                RepairStep::Failed
            }
        }
    }

    fn part(&mut self, storage: &Storage, asked: Asked) -> Message {
        let Asked { number, at, to, skip } = asked;
        let is_cached = |range: &CachedRange| skip > 0 && (range.at, range.to) == (at, to);
        if !self.cached.as_ref().is_some_and(is_cached) {
            let read = storage.replica().read_range(at, to, RANGE_BYTES).ok().flatten();
            let fits = |bytes: &Vec<u8>| bytes.len() as u64 <= RANGE_BYTES_MAX;
            self.cached = read.filter(fits).map(|bytes| CachedRange { at, to, bytes });
        }
        let all = self.cached.as_ref().map_or(&[][..], |range| &range.bytes);
        let from = usize::try_from(skip).unwrap_or(usize::MAX).min(all.len());
        let until = all.len().min(from.saturating_add(PART_BYTES_MAX));
        let total = all.len() as u64;
        let bytes = all[from..until].to_vec();
        if until == all.len() {
            // The peer has the whole range.
            self.cached = None;
        }
        Message::Range { number, total, bytes }
    }
}

/// # Errors
/// The thread cannot be started.
pub(super) fn spawn_mend(
    storage: Arc<Storage>,
    jobs: Receiver<Job>,
    events: UnboundedSender<Event>,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("cairnlog-mend".to_owned());
    thread.spawn(move || {
        let mut mender = Mender::default();
        for job in jobs {
            let Some(outcome) = mender.run(&storage, job) else { continue };
            if matches!(outcome, Event::Mended(RepairStep::Failed)) {
                std::thread::sleep(RETRY_PAUSE);
            }
            if events.send(outcome).is_err() {
                return;
            }
        }
    })?;
    Ok(())
}
