//! Finds the open transactions that the leader must abort: those that have timed out, have lost
//! records, or began before a restore. Also trims streams to free the holes of aborted records that
//! the log has dropped.
//!
//! A hole is a range of sequence numbers that readers skip. It takes memory in the table of streams
//! until a trim passes it.
//!
//! Invariant OVERDUE-1. A timeout runs on the leader's monotonic clock, from the moment at which
//! that leader has first seen the transaction. So an outage aborts nothing that a client has
//! promised to commit. Tests: tests/streams/transactions.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::due::{Basis, Decision, DueOperation, Limit};
use crate::streams::names::transactional_id_of;
use crate::streams::retention::StreamRetention;
use crate::streams::table::StreamTable;
use crate::{Epoch, Lsn};

const CHECK_INTERVAL_MS: u64 = 250;
/// The search for dropped holes visits all streams.
const HOLE_CHECK_INTERVAL_MS: u64 = 60_000;
/// A trim must free this much of a stream's encoded holes. Less is not worth it, because the trim
/// also removes the records that only a backup still has.
const DROPPED_HOLE_BYTES_MIN: u64 = 4096;

/// Times come from `Disk::running_ms`, so a long pause of the process counts as an outage.
#[derive(Debug, Default)]
pub(super) struct TransactionTimers {
    /// When each open transaction was first seen, by its first LSN.
    seen_ms: HashMap<Lsn, u64>,
    next_check_ms: u64,
    next_hole_check_ms: u64,
}

impl TransactionTimers {
    /// Starts a timer for each new open transaction, and returns the aborts that are due.
    fn overdue(&mut self, table: &StreamTable, log_start: Lsn, now_ms: u64) -> Vec<Decision> {
        let earlier = std::mem::take(&mut self.seen_ms);
        let mut aborts = Vec::new();
        for (stream, state) in table.open_transactions(Lsn::NONE) {
            let seen_ms = earlier.get(&state.since_lsn).copied().unwrap_or(now_ms);
            self.seen_ms.insert(state.since_lsn, seen_ms);
            let is_overdue = now_ms.saturating_sub(seen_ms) >= u64::from(state.owner.timeout_ms);
            let is_torn = table.is_torn(stream.id, state, log_start);
            if is_overdue || is_torn || table.is_restored(state) {
                let id = transactional_id_of(&stream.name).to_owned();
                aborts.push(Decision::Abort { id, first_lsn: state.since_lsn });
            }
        }
        aborts
    }
}

impl StreamRetention {
    /// The operations that transactions require now, even while expiry is paused.
    pub(in crate::streams) fn due_for_transactions(&self) -> Vec<DueOperation> {
        let log_start = self.log.oldest_lsn();
        let live = self.streams.lock();
        if live.table.transactional_id_count() == 0 || live.table.first_lost_lsn().is_some() {
            return Vec::new();
        }
        let disk = &self.log.shared().disk;
        let now_ms = disk.running_ms();
        let mut state = self.expiry.lock();
        let timers = &mut state.transactions;
        if now_ms < timers.next_check_ms {
            return Vec::new();
        }
        timers.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        let mut decisions = timers.overdue(&live.table, log_start, now_ms);
        let checks_holes = now_ms >= timers.next_hole_check_ms;
        if checks_holes {
            timers.next_hole_check_ms = now_ms + HOLE_CHECK_INTERVAL_MS;
        }
        let timeline = live.table.timeline().to_owned();
        let basis = Arc::new(Basis {
            epoch: live.leader_epoch(),
            timeline,
            started_ms: disk.elapsed_ms(),
            ages: None,
        });
        drop(state);
        drop(live);

        if checks_holes {
            decisions.extend(self.trims_of_dropped_holes());
        }
        decisions
            .into_iter()
            .map(|decision| DueOperation { basis: Arc::clone(&basis), decision })
            .collect()
    }

    /// Finds trims that remove from the table the holes of aborted records which the log has
    /// dropped. The log's retention itself does not change the table.
    fn trims_of_dropped_holes(&self) -> Vec<Decision> {
        let log_start = self.log.oldest_lsn();
        let mut ids = Vec::new();
        self.streams.scan(|stream| {
            if stream.first_lsn < log_start
                && stream.abort_lsn().is_some()
                && stream.holes().encoded_bytes() >= DROPPED_HOLE_BYTES_MIN
            {
                ids.push(stream.id);
            }
            ControlFlow::Continue(())
        });
        let mut trims = Vec::new();
        for stream in self.streams.committed_streams(&ids) {
            // The readers of the stream report this error.
            let Ok(retained) = self.streams.retained(&stream) else { continue };
            if retained.holes().encoded_bytes() + DROPPED_HOLE_BYTES_MIN
                <= stream.holes().encoded_bytes()
            {
                trims.push(Decision::Trim {
                    stream_id: stream.id,
                    revision: stream.key_revision(),
                    limit: Limit::OfLog,
                    first_sequence: retained.first_sequence,
                    first_lsn: stream.first_lsn,
                });
            }
        }
        trims
    }
}

impl DueOperation {
    pub(in crate::streams) fn was_found_in(&self, epoch: Epoch) -> bool {
        self.basis.epoch == epoch
    }

    /// The transactional id and the first LSN of the transaction, if this aborts one.
    pub(crate) fn aborted_transaction(&self) -> Option<(&str, Lsn)> {
        match &self.decision {
            Decision::Abort { id, first_lsn } => Some((id, *first_lsn)),
            _ => None,
        }
    }
}
