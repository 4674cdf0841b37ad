//! The thread that reads the log for replicas that catch up, looks up positions, and stores the
//! cluster state (the members and what is known about them). The thread reports its results as
//! events, and exits when the event loop ends.
//!
//! The node's throttle limits the rate of segment reads, except for awaited peers: those that a
//! quorum waits for. Other lookups (requests of the protocol that need the disk) run at once. If no
//! other read waits, the thread reads ahead a peer's next slice, the bytes of one message, so that
//! disk and network work at the same time.
//!
//! Limits: for each peer that catches up, one open segment and one slice that was read ahead. After
//! 5 s without requests both are released. Test: `an_idle_thread_closes_its_segments`.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use cairnlog_datadir::lineage_file;
use cairnlog_protocol::action::{Lookup, ReadRequest};
use cairnlog_protocol::snapshot_install::CHUNK_BYTES_MAX;
use tokio::sync::mpsc::UnboundedSender;

use super::disk_thread::RETRY_PAUSE;
use super::event::Event;
use super::lookup::run_lookup;
use super::shared_throttle::SharedThrottle;
use super::snapshot_sender::SnapshotSender;
use super::storage::Storage;

/// Open segments are released after this time without requests.
const IDLE: Duration = Duration::from_secs(5);

/// Pause before a change of the superblock is retried because the disk was full.
const DISK_FULL_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// While a read waits for the throttle, the thread checks this often whether a quorum needs it.
const AWAITED_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The state of the catch-up thread.
struct CatchUp {
    storage: Arc<Storage>,
    /// The directory of the log.
    directory: PathBuf,
    events: UnboundedSender<Event>,
    /// Waiting reads, oldest first.
    reads: VecDeque<ReadRequest>,
    snapshots: SnapshotSender,
    throttle: Arc<SharedThrottle>,
    /// The next throttled read does not start before this time, on the throttle's clock.
    next_read_us: u64,
    /// Writes to the superblock that failed because the disk was full, and will be retried.
    postponed: VecDeque<Lookup>,
    /// When to retry the postponed changes.
    retry_at: Instant,
}

/// The event loop has ended.
struct LoopEnded;

/// Starts the catch-up thread.
///
/// # Errors
/// The thread cannot be started.
pub(super) fn spawn_catch_up(
    storage: Arc<Storage>,
    directory: PathBuf,
    throttle: Arc<SharedThrottle>,
    requests: Receiver<Lookup>,
    events: UnboundedSender<Event>,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("cairnlog-catch-up".to_owned());
    throttle.add_log(&storage);
    let catch_up = CatchUp {
        storage,
        directory,
        events,
        reads: VecDeque::new(),
        snapshots: SnapshotSender::default(),
        throttle,
        next_read_us: 0,
        postponed: VecDeque::new(),
        retry_at: Instant::now(),
    };
    thread.spawn(move || catch_up.run(&requests))?;
    Ok(())
}

impl CatchUp {
    fn run(mut self, requests: &Receiver<Lookup>) {
        loop {
            self.snapshots.close_abandoned(self.throttle.now_us() / 1000);
            let result = match self.next_lookup(requests) {
                Ok(Lookup::Read(request)) => {
                    self.reads.push_back(request);
                    Ok(())
                }
                Ok(lookup) => self.look_up(lookup),
                Err(RecvTimeoutError::Timeout) => self.read_next(),
                Err(RecvTimeoutError::Disconnected) => Err(LoopEnded),
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// A postponed lookup that is due, or else the next request. Times out when the next read is
    /// due, or when the thread is idle.
    fn next_lookup(&mut self, requests: &Receiver<Lookup>) -> Result<Lookup, RecvTimeoutError> {
        if self.retry_at <= Instant::now()
            && let Some(postponed) = self.postponed.pop_front()
        {
            return Ok(postponed);
        }

        let mut timeout = if self.reads.is_empty() {
            IDLE
        } else if self.first_awaited_read().is_some() {
            Duration::ZERO
        } else {
            self.pause().min(AWAITED_CHECK_INTERVAL)
        };
        if !self.postponed.is_empty() {
            timeout = timeout.min(DISK_FULL_RETRY_PAUSE);
        }
        requests.recv_timeout(timeout)
    }

    /// The time until the throttle allows the next read.
    fn pause(&self) -> Duration {
        Duration::from_micros(self.next_read_us.saturating_sub(self.throttle.now_us()))
    }

    /// The index of the oldest read for a peer that a quorum waits for.
    fn first_awaited_read(&self) -> Option<usize> {
        self.reads.iter().position(|request| self.storage.is_awaited(request.peer))
    }

    /// Runs a lookup that is not throttled, and reports its result.
    fn look_up(&mut self, lookup: Lookup) -> Result<(), LoopEnded> {
        match &lookup {
            // Drop any older state that is waiting for free space: its retry would overwrite this
            // newer state.
            Lookup::SaveState(_) => {
                self.postponed.retain(|waiting| !matches!(waiting, Lookup::SaveState(_)));
            }
            Lookup::SaveLineages(lineages) => {
                // A failure is harmless: peers and clients report the lineages again after a
                // restart.
                let _ = lineage_file::save(&self.directory, lineages);
            }
            _ => {}
        }
        match run_lookup(&lookup, &self.storage, &mut self.snapshots, CHUNK_BYTES_MAX) {
            Some(Event::OperationEnded(Err(error))) if error.is_full() => self.postpone(lookup),
            Some(event) => self.report(event),
            None => Ok(()),
        }
    }

    /// Schedules the retry of a write to the superblock, after [`DISK_FULL_RETRY_PAUSE`]. Reads
    /// continue meanwhile.
    fn postpone(&mut self, lookup: Lookup) -> Result<(), LoopEnded> {
        self.postponed.push_back(lookup);
        self.retry_at = Instant::now() + DISK_FULL_RETRY_PAUSE;
        // No event is sent on this path, so check explicitly whether the loop has ended.
        if self.events.is_closed() { Err(LoopEnded) } else { Ok(()) }
    }

    /// Serves a read that a quorum waits for, or else the oldest one if it is due. If no read
    /// waits, the thread was idle: releases the open segments.
    fn read_next(&mut self) -> Result<(), LoopEnded> {
        if self.reads.is_empty() {
            self.storage.close_readers();
            return Ok(());
        }
        if let Some(request) = self.first_awaited_read().and_then(|at| self.reads.remove(at)) {
            return self.read(request, None).map(drop);
        }
        if self.pause().is_zero()
            && let Some(mut request) = self.reads.pop_front()
        {
            let began_us = self.throttle.now_us();
            request.bytes_max = request.bytes_max.min(self.throttle.read_bytes_max(began_us));
            let read_bytes = self.read(request, self.throttle.gives_way_to(began_us))?;
            self.next_read_us = self.throttle.handle_read(began_us, read_bytes);
        }
        Ok(())
    }

    /// Reads a slice and reports it. Returns its length. `lowest_rate`, in bytes per second, is
    /// passed on to the loop, which may slow the transfer down to it in favor of appends.
    fn read(&mut self, request: ReadRequest, lowest_rate: Option<u64>) -> Result<u64, LoopEnded> {
        let lookup = Lookup::Read(request);
        let mut result = run_lookup(&lookup, &self.storage, &mut self.snapshots, CHUNK_BYTES_MAX);
        let mut read_bytes = 0;
        if let Some(Event::SliceRead { slice: Some(slice), gives_way_to, .. }) = &mut result {
            read_bytes = slice.bytes.len() as u64;
            *gives_way_to = lowest_rate;
        }
        if let Some(event) = result {
            self.report(event)?;
        }

        if self.reads.is_empty() && read_bytes > 0 {
            let bytes_max = usize::try_from(request.bytes_max).unwrap_or(usize::MAX);
            self.storage.read_ahead(request.peer, bytes_max);
        }
        Ok(read_bytes)
    }

    fn report(&self, event: Event) -> Result<(), LoopEnded> {
        if matches!(event, Event::ReadFailed { .. } | Event::CheckpointFound { offer: None, .. }) {
            // The node retries at once. The pause keeps these retries from overloading a failing
            // disk.
            std::thread::sleep(RETRY_PAUSE);
        }
        self.events.send(event).map_err(|_| LoopEnded)
    }
}

#[cfg(test)]
mod tests;
