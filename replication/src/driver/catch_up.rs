//! The thread that reads the log for replicas that are behind, looks up positions, and stores the
//! cluster state. It reports the results as events, and ends with the loop.
//!
//! Reads of segments wait as the throttle demands; other lookups run at once. If no other
//! read waits and the throttle allows it, the thread reads the next part of a stream ahead, so that
//! disk and network work at the same time.
//!
//! Limits: for each peer that is behind, one open segment and one part that was read ahead. After 5
//! s without requests both are released. Test: `an_idle_thread_closes_its_segments`.
//!
//! # The throttle
//!
//! Limits how fast the log is read for replicas that are behind, so that appends keep their rate.
//!
//! Both compete for disk, network and processor. Without appends there is no limit, unless other
//! logs share the machine. Otherwise a replica that is behind gets twice the rate of the appends,
//! so that it does catch up, and at least 32 MiB/s.
//!
//! - P1. Appends keep their rate while a replica catches up, and it does catch up. Test:
//!   `appends_keep_their_rate_during_a_catch_up`.
//!
//! # Checkpoints
//!
//! Reads checkpoints for replicas that install them.
//!
//! Each peer has its own open checkpoint. It stays readable when a newer checkpoint replaces it on
//! disk. Chunks are read in order; a peer that needs an earlier chunk starts again.
//!
//! Limits: one checkpoint for each peer, with one chunk in memory.

use std::collections::{BTreeMap, VecDeque};
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use cairnlog_engine::CheckpointReader;
use tokio::sync::mpsc::UnboundedSender;

use super::{Event, RETRY_PAUSE, Storage, StorageError, lineage_file};
use crate::protocol::{Lookup, NodeId, Offer, PORTION_BYTES_MAX, ReadAsked};

/// Open segments are released after this time without requests.
const IDLE: Duration = Duration::from_secs(5);

/// Pause before a change of the superblock is repeated because the disk was full.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// Maximum size of a read while the throttle is active, so that one read delays appends only
/// briefly.
const THROTTLED_BYTES: u64 = 1 << 20;

impl Lookup {
    /// The result if the log cannot be read.
    pub(crate) fn failed(&self) -> Option<Event> {
        match *self {
            Lookup::Read(ReadAsked { peer, stream: number, .. })
            | Lookup::Chunk { peer, stream: number, .. }
            | Lookup::Position { peer, number, .. } => Some(Event::Unread(peer, number)),
            _ => None,
        }
    }

    /// Runs the request. Chunks of checkpoints have at most `chunk_bytes`. `None` if there is no
    /// result: the caller stores the lineages.
    pub(crate) fn run(
        &self,
        storage: &Storage,
        snapshots: &mut SnapshotSender,
        chunk_bytes: usize,
    ) -> Option<Event> {
        match *self {
            Lookup::SaveState(ref state) => Some(Event::Ended(storage.note(state))),
            Lookup::SaveLineages(_) => None,
            Lookup::Read(asked) => {
                let bytes_max = usize::try_from(asked.bytes_max).unwrap_or(usize::MAX);
                let read = storage.read((asked.peer, asked.stream), asked.from, bytes_max);
                read.map_or_else(|_| self.failed(), |piece| Some(Event::Read(asked, piece)))
            }
            Lookup::Checkpoint { peer, number } => {
                let found = snapshots.find(storage, peer, number);
                Some(Event::SnapshotFound(peer, number, found.ok().flatten()))
            }
            Lookup::Chunk { peer, stream, offset } => {
                let read = snapshots.read(peer, stream, offset, chunk_bytes);
                let read = read.map(|bytes| Event::StateRead(peer, stream, offset, bytes));
                read.or_else(|| self.failed())
            }
            Lookup::Position { peer, number, at } => {
                let place = storage.replica().place_at(at);
                place.map_or_else(|_| self.failed(), |at| Some(Event::Placed(peer, number, at)))
            }
        }
    }
}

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

/// Minimum read rate.
const FLOOR_BYTES_PER_SECOND: u64 = 32 << 20;
/// Read rate, as a multiple of the append rate.
const APPEND_RATE_FACTOR: u64 = 2;
/// Maximum pause between two reads.
const PAUSE_US_MAX: u64 = 500_000;
/// The append rate is measured between two reads. If they are further apart, it says nothing about
/// the present.
const SAMPLE_US_MAX: u64 = 1_000_000;

/// Calculates the pauses between reads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpThrottle {
    /// Time of the last read, and the bytes that had been appended in total.
    last_sample: Option<(u64, u64)>,
    /// Whether other logs may have appends.
    pub(super) is_shared: bool,
}

impl CatchUpThrottle {
    /// Returns the pause before the next read. It is 0 without appends to any log, and if the
    /// append rate is unknown. `read_bytes` were read from `began_us` until now, and
    /// `appended_bytes` is the total since the start.
    pub(super) fn pause_us(
        &mut self,
        began_us: u64,
        now_us: u64,
        appended_bytes: u64,
        read_bytes: u64,
    ) -> u64 {
        let last_sample = self.last_sample.replace((now_us, appended_bytes));
        let Some((since_us, appended_before)) = last_sample else { return 0 };
        let passed_us = now_us - since_us;
        let appended = appended_bytes - appended_before;
        if (appended == 0 && !self.is_shared) || passed_us == 0 || passed_us > SAMPLE_US_MAX {
            return 0;
        }
        let per_second = |bytes: u64| bytes.saturating_mul(1_000_000) / passed_us;
        let rate = per_second(APPEND_RATE_FACTOR * appended).max(FLOOR_BYTES_PER_SECOND);
        let takes_us = read_bytes.saturating_mul(1_000_000) / rate;
        takes_us.saturating_sub(now_us - began_us).min(PAUSE_US_MAX)
    }
}

/// The checkpoints that are being sent, one for each peer.
#[derive(Debug, Default)]
pub(crate) struct SnapshotSender {
    open: BTreeMap<NodeId, Open>,
}

#[derive(Debug)]
struct Open {
    stream: u64,
    reader: CheckpointReader,
    offset: u64,
}

impl SnapshotSender {
    /// Opens the newest checkpoint for a peer, and returns it with the start of the log. `None` if
    /// there is no checkpoint to install.
    ///
    /// # Errors
    /// The checkpoints cannot be read.
    pub(crate) fn find(
        &mut self,
        storage: &Storage,
        peer: NodeId,
        stream: u64,
    ) -> Result<Option<Offer>, StorageError> {
        self.open.remove(&peer);
        let Some((offer, reader)) = storage.beginning()? else { return Ok(None) };
        self.open.insert(peer, Open { stream, reader, offset: 0 });
        Ok(Some(offer))
    }

    /// Reads the next chunk, of at most `bytes_max`. `None` if `offset` is not the next one, or the
    /// checkpoint cannot be read: then the peer has to start again.
    pub(crate) fn read(
        &mut self,
        peer: NodeId,
        stream: u64,
        offset: u64,
        bytes_max: usize,
    ) -> Option<Vec<u8>> {
        let open = self.open.get_mut(&peer)?;
        if (open.stream, open.offset) != (stream, offset) {
            return None;
        }
        let mut bytes = Vec::new();
        let limit = u64::try_from(bytes_max).unwrap_or(u64::MAX);
        let read = (&mut open.reader).take(limit).read_to_end(&mut bytes);
        open.offset += bytes.len() as u64;
        if open.offset == open.reader.content_bytes() || read.is_err() {
            self.open.remove(&peer);
        }
        read.is_ok().then_some(bytes)
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod throttle_tests {
    use super::*;

    #[test]
    fn only_appends_cause_pauses() {
        const MIB: u64 = 1 << 20;
        let mut throttle = CatchUpThrottle::default();
        assert_eq!(throttle.pause_us(0, 1000, 5000, MIB), 0, "the append rate is unknown");
        assert_eq!(throttle.pause_us(1000, 2000, 5000, MIB), 0, "no appends");
        // Few appends: 32 MiB/s, minus the duration of the read.
        assert_eq!(throttle.pause_us(2000, 3000, 5100, MIB), 1_000_000 / 32 - 1000);
        // 1 MiB was appended in 10 ms: reads get twice that rate.
        assert_eq!(throttle.pause_us(12_000, 13_000, 5100 + MIB, MIB), 5000 - 1000);
        // A read that took longer than its share needs no pause.
        assert_eq!(throttle.pause_us(13_000, 23_000, 5100 + 2 * MIB, MIB), 0);
        // The last read was too long ago.
        assert_eq!(throttle.pause_us(5_000_000, 5_001_000, 5100 + 9 * MIB, MIB), 0);
        assert_eq!(
            throttle.pause_us(5_001_000, 5_002_000, 5101 + 9 * MIB, 900 * MIB),
            PAUSE_US_MAX
        );
    }

    /// Bytes that the simulated disk transfers per microsecond. It serves one request at a time.
    const DISK: u64 = 200;
    const BATCH: u64 = 64 << 10;
    const PIECE: u64 = 1 << 20;

    /// Simulates 4 s on one disk. One client appends a batch `pause_us` after the previous one
    /// became durable; one replica catches up, and `reads` returns its pauses. Returns the bytes
    /// appended and read per second.
    fn simulate(pause_us: u64, mut reads: impl FnMut(u64, u64, u64) -> u64) -> (u64, u64) {
        let mut appended = 0;
        let mut read = 0;
        let mut append_us = 0;
        let mut read_us = reads(0, 0, 0);
        let mut free_us = 0;
        while free_us < 4_000_000 {
            let begins_us = free_us.max(read_us.min(append_us));
            if append_us <= read_us {
                free_us = begins_us + BATCH / DISK;
                appended += BATCH;
                append_us = free_us + pause_us;
            } else {
                free_us = begins_us + PIECE / DISK;
                read += PIECE;
                read_us = free_us + reads(read_us, free_us, appended);
            }
        }
        (appended / 4, read / 4)
    }

    /// P1. A client keeps most of the rate that it has alone, and nearly all if the disk has much
    /// spare capacity.
    #[test]
    fn appends_keep_their_rate_during_a_catch_up() {
        for (pause_us, kept_percent) in [(12_000, 95), (3000, 80), (1500, 70), (700, 60), (0, 60)] {
            let (alone, _) = simulate(pause_us, |_, _, _| u64::MAX);
            let (unthrottled, _) = simulate(pause_us, |_, _, _| 0);
            let mut throttle = CatchUpThrottle::default();
            let pauses = |began, now, appended| throttle.pause_us(began, now, appended, PIECE);
            let (appended, read) = simulate(pause_us, pauses);
            let text = format!(
                "{alone} alone, {appended} during reads of {read}; without throttle {unthrottled}"
            );
            assert!(appended * 100 >= alone * kept_percent, "{text}");
            assert!(read * 100 >= FLOOR_BYTES_PER_SECOND * 95, "{text}");
            assert!(pause_us == 0 || read * 10 >= appended * 18, "it catches up: {text}");
            assert!(pause_us > 1000 || unthrottled * 4 < alone, "the throttle matters: {text}");
        }
    }
}
