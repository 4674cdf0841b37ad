//! The thread that reads the log for replicas that catch up, looks up positions, and stores the
//! cluster state. It reports the results as events, and ends with the event loop.
//!
//! Reads of segments wait as `throttle` demands; other lookups run at once. If no other read waits
//! and the throttle allows it, the thread reads the next piece of a flow ahead, so that disk and
//! network work at the same time.
//!
//! Limits: for each peer that catches up, one open segment and one piece that was read ahead. After
//! 5 s without requests both are released. Test: `an_idle_thread_closes_its_segments`.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;

use super::disk_thread::RETRY_PAUSE;
use super::event::Event;
use super::lineage_file;
use super::snapshot_sender::SnapshotSender;
use super::storage::Storage;
use super::throttle::CatchUpThrottle;
use crate::protocol::action::{Lookup, ReadAsked};
use crate::protocol::snapshot_install::PORTION_BYTES_MAX;

/// Open segments are released after this time without requests.
const IDLE: Duration = Duration::from_secs(5);

/// Pause before a change of the superblock is repeated because the disk was full.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// Maximum size of a read while the throttle is active, so that one read delays appends only
/// briefly.
const THROTTLED_BYTES: u64 = 1 << 20;

struct CatchUp {
    storage: Arc<Storage>,
    /// The directory of the log.
    directory: PathBuf,
    events: UnboundedSender<Event>,
    /// Waiting reads, oldest first.
    reads: VecDeque<ReadAsked>,
    snapshots: SnapshotSender,
    throttle: CatchUpThrottle,
    started: Instant,
    /// Time of the next read.
    not_before_us: u64,
    is_throttled: bool,
    /// Changes of the superblock that found the disk full, and when to repeat them.
    postponed: VecDeque<Lookup>,
    repeat_at: Instant,
}

/// The event loop has ended.
struct LoopEnded;

/// # Errors
/// The thread cannot be started.
pub(super) fn spawn_catch_up(
    storage: Arc<Storage>,
    directory: PathBuf,
    requests: Receiver<Lookup>,
    events: UnboundedSender<Event>,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("cairnlog-catch-up".to_owned());
    let catch_up = CatchUp {
        storage,
        directory,
        events,
        reads: VecDeque::new(),
        snapshots: SnapshotSender::default(),
        throttle: CatchUpThrottle::default(),
        started: Instant::now(),
        not_before_us: 0,
        is_throttled: false,
        postponed: VecDeque::new(),
        repeat_at: Instant::now(),
    };
    thread.spawn(move || catch_up.run(&requests))?;
    Ok(())
}

impl CatchUp {
    fn run(mut self, requests: &Receiver<Lookup>) {
        loop {
            let wait = match self.reads.is_empty() {
                true => IDLE,
                false => Duration::from_micros(self.not_before_us.saturating_sub(self.now_us())),
            };
            let wait = if self.postponed.is_empty() { wait } else { wait.min(FULL_PAUSE) };
            let is_due = self.repeat_at <= Instant::now();
            let postponed = if is_due { self.postponed.pop_front() } else { None };
            let done = match postponed.map_or_else(|| requests.recv_timeout(wait), Ok) {
                Ok(Lookup::Read(asked)) => {
                    self.reads.push_back(asked);
                    Ok(())
                }
                Ok(lookup) => self.look_up(lookup),
                Err(RecvTimeoutError::Timeout) => self.read_next(),
                Err(RecvTimeoutError::Disconnected) => Err(LoopEnded),
            };
            if done.is_err() {
                return;
            }
        }
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn look_up(&mut self, lookup: Lookup) -> Result<(), LoopEnded> {
        match &lookup {
            // An older state that waits for room must not replace this one later.
            Lookup::SaveState(_) => {
                self.postponed.retain(|waiting| !matches!(waiting, Lookup::SaveState(_)));
            }
            Lookup::SaveLineages(lineages) => {
                // Peers and clients repeat what the file lacks.
                let _ = lineage_file::save(&self.directory, lineages);
            }
            _ => {}
        }
        match lookup.run(&self.storage, &mut self.snapshots, PORTION_BYTES_MAX) {
            Some(Event::Ended(Err(error))) if error.is_full() => self.postpone(lookup),
            found => found.map_or(Ok(()), |found| self.report(found)),
        }
    }

    /// Repeats a change of the superblock when there may be room. Reads go on meanwhile.
    fn postpone(&mut self, lookup: Lookup) -> Result<(), LoopEnded> {
        self.postponed.push_back(lookup);
        self.repeat_at = Instant::now() + FULL_PAUSE;
        if self.events.is_closed() { Err(LoopEnded) } else { Ok(()) }
    }

    /// Serves the oldest waiting read. If there is none, the thread was idle: releases the open
    /// segments.
    fn read_next(&mut self) -> Result<(), LoopEnded> {
        let Some(asked) = self.reads.pop_front() else {
            self.storage.forget_readers();
            return Ok(());
        };
        let bytes_max = if self.is_throttled { THROTTLED_BYTES } else { u64::MAX };
        let asked = ReadAsked { bytes_max: asked.bytes_max.min(bytes_max), ..asked };
        let began_us = self.now_us();
        let read = Lookup::Read(asked).run(&self.storage, &mut self.snapshots, 0);
        let read_bytes = match &read {
            Some(Event::Read(_, Some(piece))) => piece.bytes.len() as u64,
            _ => 0,
        };
        read.map_or(Ok(()), |read| self.report(read))?;
        let now_us = self.now_us();
        let appended = self.storage.replica().log().stats().batch_bytes;
        self.throttle.is_shared = self.storage.is_shared();
        let pause_us = self.throttle.pause_us(began_us, now_us, appended, read_bytes);
        self.is_throttled = pause_us > 0;
        self.not_before_us = now_us + pause_us;
        if !self.is_throttled && self.reads.is_empty() && read_bytes > 0 {
            let bytes_max = usize::try_from(asked.bytes_max).unwrap_or(usize::MAX);
            self.storage.read_ahead(asked.peer, bytes_max);
        }
        Ok(())
    }

    fn report(&self, found: Event) -> Result<(), LoopEnded> {
        if matches!(found, Event::Unread(..) | Event::SnapshotFound(_, _, None)) {
            // Peers ask again at once. Don't load a failing disk with that.
            std::thread::sleep(RETRY_PAUSE);
        }
        self.events.send(found).map_err(|_| LoopEnded)
    }
}

#[cfg(test)]
mod tests;
