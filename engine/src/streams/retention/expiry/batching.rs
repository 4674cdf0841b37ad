//! Collects the trims and deletions of retention while the disk is full, so that they do not use up
//! the reserve: the last space of the active segment.
//!
//! Each append takes a block, and a busy stream is due every second. So the decisions of the scans
//! are collected, and appended together in a *release* when they free enough.
//!
//! Invariants, with tests in tests/horizon/reserve.rs
//!  BATCHING-1. Only a release that frees a segment's worth uses the space of an operator's
//!     changes. Test: `trims_that_free_nothing_wait`.
//!  BATCHING-2. The number of releases in one segment grows only with the logarithm of time and
//!     size, even if none frees space. Test: `futile_releases_become_rare`.
//!
//! Bounds: one decision for each of at most [`WAITING_MAX`] streams.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::due::{Decision, DueOperation};
use crate::Lsn;
use crate::format::to_u64;
use crate::streams::retention::StreamRetention;
use crate::streams::retention::freed::Freed;
use crate::streams::table::Stream;
use crate::wal::space_use::SpaceUse;

/// More operations than these do not fit into the reserve of a segment of the default length.
const WAITING_MAX: usize = 1 << 16;
/// The number of operations that are appended while the table stays locked.
const OPERATIONS_PER_BUNDLE: usize = 256;
/// The usual length of an operation.
const OPERATION_BYTES: u64 = 128;
/// A small release waits until it may free this many times the space that it takes. Such releases
/// have then freed a segment before they have used a quarter of the reserve.
const GAIN_FACTOR: u64 = 32;
/// The pause after the first release of each kind.
const FIRST_PAUSE_MS: u64 = 4000;
/// Each further pause is this many times as long.
const PAUSE_FACTOR: u64 = 4;

/// The decisions that wait, and the releases since the active segment was begun.
#[derive(Debug, Default)]
pub(super) struct Batching {
    segment: u64,
    /// Keyed by stream id.
    waiting: HashMap<Lsn, Waiting>,
    /// Paces the releases that only free more than they take (`GAIN_FACTOR`).
    small: Pace,
    /// Paces the releases that free the oldest segment, or a segment's worth of bytes.
    large: Pace,
    /// The bytes of the last large release. Twice as many need not wait for the end of the pause.
    large_bytes: u64,
}

#[derive(Debug)]
struct Waiting {
    due: DueOperation,
    freed: Freed,
    /// The oldest LSN that the stream needs afterwards.
    needed_lsn: Lsn,
}

/// Spaces out the releases of one kind.
#[derive(Debug, Default)]
struct Pace {
    pause_ms: u64,
    next_ms: u64,
}

impl Pace {
    /// Starts the pause after a release, `PAUSE_FACTOR` times as long as the previous one.
    fn handle_release(&mut self, now_ms: u64) {
        self.pause_ms = FIRST_PAUSE_MS.max(self.pause_ms.saturating_mul(PAUSE_FACTOR));
        self.next_ms = now_ms.saturating_add(self.pause_ms);
    }
}

impl Batching {
    /// Lets a trim or deletion wait. It replaces the stream's decision from an earlier round of
    /// scans, and one from the same round only if it removes more.
    fn add(&mut self, due: DueOperation, stream: &Stream) {
        let (freed, needed_lsn) = match due.decision {
            Decision::Trim { first_sequence, first_lsn, .. }
                if first_sequence < stream.next_sequence =>
            {
                (Freed::by_trim(stream, first_sequence), first_lsn)
            }
            _ => (Freed::by_deletion(stream), Lsn::MAX),
        };
        let is_wanted = match self.waiting.get(&stream.id) {
            Some(other) if Arc::ptr_eq(&other.due.basis, &due.basis) => {
                (other.needed_lsn, other.freed.bytes) < (needed_lsn, freed.bytes)
            }
            Some(_) => true,
            None => self.waiting.len() < WAITING_MAX,
        };
        if is_wanted {
            self.waiting.insert(stream.id, Waiting { due, freed, needed_lsn });
        }
    }

    /// Takes all decisions. The largest come first, because the space may not suffice for all.
    fn take(&mut self) -> Vec<DueOperation> {
        let mut waiting: Vec<(Lsn, Waiting)> = self.waiting.drain().collect();
        waiting.sort_unstable_by_key(|(id, one)| (Reverse(one.freed.bytes), *id));
        waiting.into_iter().map(|(_, one)| one.due).collect()
    }
}

/// Joins operations, so that they share batches, and may use the reserve as `space_use`.
pub(in crate::streams) fn bundle(
    operations: Vec<DueOperation>,
    space_use: SpaceUse,
) -> Vec<DueOperation> {
    let mut operations = operations.into_iter().peekable();
    let mut bundles = Vec::new();
    while let Some(basis) = operations.peek().map(|first| Arc::clone(&first.basis)) {
        let parts = operations.by_ref().take(OPERATIONS_PER_BUNDLE).collect();
        bundles.push(DueOperation { basis, decision: Decision::Bundle { parts, space_use } });
    }
    bundles
}

impl StreamRetention {
    /// Takes the operations of a scan, and returns those to append now. That is all of them, unless
    /// only the reserve is left: trims and deletions then wait for a release.
    pub(in crate::streams) fn batch_with_backoff(
        &self,
        operations: Vec<DueOperation>,
    ) -> Vec<DueOperation> {
        if operations.is_empty() {
            return operations;
        }
        let shared = self.log.shared();
        // Appends lock the state, so it must not stay locked while the table is scanned.
        let mut batching = std::mem::take(&mut self.expiry.lock().batching);
        if !shared.has_only_reserve() {
            return operations;
        }
        let segment = shared.state.lock().writer.durable_end().segment;
        if batching.segment != segment {
            batching = Batching { segment, ..Batching::default() };
        }

        let mut released = Vec::new();
        for due in operations {
            match due.decision {
                Decision::Trim { stream_id, .. } | Decision::Delete { stream_id } => {
                    if let Some(stream) = self.streams.lock().table.find_by_id(stream_id) {
                        batching.add(due, stream);
                    }
                }
                // The trims by age need this operation. As a bundle, it is dropped if it finds no
                // space, and does not hold up the next scan.
                Decision::EnableExpiry => released.extend(bundle(vec![due], SpaceUse::Trims)),
                // These are back because they found no space. The next scan finds them again.
                Decision::Bundle { .. } | Decision::Proposed(_) => {}
                // It frees no disk space, and a full disk accepts no new producer.
                Decision::ForgetProducers { .. } => {}
                Decision::Abort { .. } => released.push(due),
            }
        }
        if let Some(space_use) = self.decide_release(&mut batching) {
            released.extend(bundle(batching.take(), space_use));
        }
        self.expiry.lock().batching = batching;
        released
    }

    /// How the waiting decisions may use the reserve; `None` if they wait further.
    fn decide_release(&self, batching: &mut Batching) -> Option<SpaceUse> {
        if batching.waiting.is_empty() {
            return None;
        }
        let shared = self.log.shared();
        let config = &shared.config;
        let now_ms = shared.disk.elapsed_ms();
        let freed =
            batching.waiting.values().fold(Freed::default(), |sum, one| sum.plus(one.freed));

        let is_large = shared.compaction.is_on() && freed.bytes >= config.segment_bytes;
        let has_doubled = is_large && freed.bytes / 2 >= batching.large_bytes;
        let has_paused = now_ms >= batching.large.next_ms;
        if has_doubled || (has_paused && (is_large || self.frees_first_segment(batching))) {
            if has_paused {
                batching.large.handle_release(now_ms);
            }
            batching.large_bytes = freed.bytes;
            return Some(SpaceUse::Trims);
        }

        let operation_bytes = to_u64(batching.waiting.len()) * OPERATION_BYTES;
        let taken_bytes = operation_bytes.max(config.block_bytes.into());
        let is_worthwhile = freed.padded_bytes(config.block_bytes) >= GAIN_FACTOR * taken_bytes;
        if is_worthwhile && !is_large && now_ms >= batching.small.next_ms {
            batching.small.handle_release(now_ms);
            return Some(SpaceUse::Positions);
        }
        None
    }

    /// Whether the waiting decisions remove the last live records from the oldest segment.
    fn frees_first_segment(&self, batching: &Batching) -> bool {
        let first = self.log.shared().reads.segments().first();
        let Some(first) = first.filter(|segment| segment.is_sealed()) else { return false };
        let end_lsn = first.extent().end_lsn;
        let mut is_freed = false;
        self.streams.scan(|stream| {
            if stream.needed_lsn_from(first.header.base_lsn).is_none_or(|lsn| lsn >= end_lsn) {
                return ControlFlow::Continue(());
            }
            let waiting = batching.waiting.get(&stream.id);
            is_freed = waiting.is_some_and(|waiting| waiting.needed_lsn >= end_lsn);
            if is_freed { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        is_freed
    }
}
