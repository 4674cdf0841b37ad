//! Lets the cleaner and the erasure of a key append their operations safely. They read a stream
//! without a lock, and then make a proposal: an operation that is appended only if the stream has
//! not changed in a way that matters. It takes the same path as the trims of retention (`due`).
//!
//! The cleaner runs compaction by key, in passes over one stream. A stream's revision is the LSN of
//! its last change by key (`Stream::key_revision`). The timeline identifies the history of the log,
//! and changes with a restore or a truncation.
//!
//! Invariants, with tests in tests/streams/cleaning.rs
//!  PROPOSAL-1. An operation is appended only if epoch, timeline, id and revision are those under
//!     which its records were read. That is checked under the lock that assigns its LSN.
//!  PROPOSAL-2. A pass appends nothing while expiry is paused, a loss is not accepted, or a key of
//!     its stream is being erased.

use std::sync::{Arc, OnceLock};

use super::ExpiryState;
use super::ages::Ages;
use super::due::{Basis, Decision, DueOperation};
use crate::log::state::RefusalCount;
use crate::streams::operation::Operation;
use crate::streams::retention::StreamRetention;
use crate::streams::shared::{LiveTable, timeline_of};
use crate::streams::table::{Expiry, Stream};
use crate::wal::space_use::SpaceUse;
use crate::{Epoch, Lsn};

/// What must not change between reading a stream and removing some of its records.
#[derive(Clone, Debug)]
pub(in crate::streams) struct Expected {
    basis: Arc<Basis>,
    name: Arc<str>,
    id: Lsn,
    pub(in crate::streams) revision: Lsn,
    /// For the erasure of a key: keeps its entry in `ExpiryState::erased_ids` alive.
    erasure: Option<Arc<Lsn>>,
}

/// An operation that is appended only if its stream is as expected.
#[derive(Debug)]
pub(in crate::streams) struct Proposal {
    expected: Expected,
    operation: Operation,
    receipt: OnceLock<Receipt>,
}

/// Where a proposal was appended.
#[derive(Clone, Copy, Debug)]
pub(in crate::streams) struct Receipt {
    pub(in crate::streams) lsn: Lsn,
    /// How often the log had rolled back records by then. If that count rises, another record may
    /// have got `lsn`.
    pub(in crate::streams) refusals: RefusalCount,
}

impl Expected {
    /// Makes this an erasure, which cancels all passes over its stream until it is dropped.
    pub(in crate::streams) fn begin_erasure(&mut self, state: &mut ExpiryState) {
        state.erased_ids.retain(|id| id.strong_count() > 0);
        state.erased_ids.push(Arc::downgrade(self.erasure.insert(Arc::new(self.id))));
    }

    /// Whether an operation may still be appended (PROPOSAL-1, PROPOSAL-2).
    pub(in crate::streams) fn holds(&self, live: &LiveTable, state: &ExpiryState) -> bool {
        let Ok(stream) = live.table.find(&self.name) else { return false };
        let is_same_stream = stream.id == self.id && stream.key_revision() == self.revision;
        let is_paused = live.table.expiry_on(&self.basis.timeline) == Expiry::Paused;
        let is_erased = state.erased_ids.iter().any(|id| id.upgrade().as_deref() == Some(&self.id));
        is_same_stream
            && self.basis.is_current(live, state)
            && live.table.first_lost_lsn().is_none()
            && (self.erasure.is_some() || !(is_paused || is_erased))
    }

    pub(in crate::streams) fn propose(&self, operation: Operation) -> Arc<Proposal> {
        Arc::new(Proposal { expected: self.clone(), operation, receipt: OnceLock::new() })
    }
}

impl Proposal {
    pub(in crate::streams) fn due(self: &Arc<Self>) -> DueOperation {
        let basis = Arc::clone(&self.expected.basis);
        DueOperation { basis, decision: Decision::Proposed(Arc::clone(self)) }
    }

    /// `None` until the operation is appended. Changes only under the lock of the table.
    pub(in crate::streams) fn receipt(&self) -> Option<Receipt> {
        self.receipt.get().copied()
    }

    /// Stores the receipt. Call it while the operation is the newest record in the table.
    pub(in crate::streams) fn handle_appended(&self, live: &LiveTable) {
        let lsn = Lsn::new(live.table.end_lsn().get() - 1);
        self.receipt.get_or_init(|| Receipt { lsn, refusals: live.refusals() });
    }

    /// The operation to append. `None` if it is appended already, or the stream has changed.
    pub(super) fn confirm(&self, live: &LiveTable, state: &ExpiryState) -> Option<Operation> {
        let is_valid = self.receipt().is_none() && self.expected.holds(live, state);
        is_valid.then(|| self.operation.clone())
    }
}

impl DueOperation {
    pub(in crate::streams) fn proposal(&self) -> Option<&Proposal> {
        match &self.decision {
            Decision::Proposed(proposal) => Some(proposal),
            _ => None,
        }
    }

    /// The parts of a bundle, and how they may use the reserve of a full disk. Any other operation
    /// is its own only part.
    pub(in crate::streams) fn parts(&self) -> (&[DueOperation], SpaceUse) {
        match &self.decision {
            Decision::Bundle { parts, space_use } => (parts, *space_use),
            // A full disk gets no new records, so the cleaner soon has nothing left to do.
            Decision::Proposed(_) => (std::slice::from_ref(self), SpaceUse::Positions),
            _ => (std::slice::from_ref(self), SpaceUse::Takes),
        }
    }
}

impl StreamRetention {
    /// Clones the committed state of a stream, and notes what must not change. `None` if the stream
    /// or its revision is not committed.
    pub(in crate::streams) fn observe(&self, id: Lsn) -> Option<(Stream, Expected)> {
        let shared = self.log.shared();
        let timeline = timeline_of(shared);
        self.expiry.lock().enter_timeline(&timeline);

        let mut live = self.streams.lock();
        // After a later refusal, other records could be committed at the LSNs in the table.
        let committed_lsn = self.streams.committed_lsn();
        if live.leader_epoch() != Epoch::NONE {
            live.roll_back_refused(shared);
        }
        let revision = live.table.find_by_id(id)?.key_revision();
        let stream = live.table.streams_before(&[id], committed_lsn).pop()?;
        let started_ms = shared.disk.elapsed_ms();
        let basis = Basis { epoch: live.leader_epoch(), timeline, started_ms, ages: None };
        let name = Arc::clone(&stream.name);
        let expected = Expected { basis: Arc::new(basis), name, id, revision, erasure: None };
        (revision < committed_lsn).then_some((stream, expected))
    }

    /// The ages of the records that are committed now.
    pub(in crate::streams) fn ages(&self) -> Ages {
        let reading = self.read_clocks();
        let lsns = self.log.oldest_lsn()..self.streams.committed_lsn();
        let mut state = self.expiry.lock();
        state.clock.handle_reading(reading);
        Ages::new(state.clock.clone(), lsns, self.log.shared().config.is_replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::operation::remove::Remove;
    use crate::streams::{StreamLog, StreamSettings};

    /// PROPOSAL-1. Streams without the option all have revision 0, as at the erasure of a key.
    #[test]
    fn a_proposal_is_bound_to_its_id_and_its_timeline() {
        let config = Config::with_segment_bytes(1 << 20);
        let log = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        log.create("a", StreamSettings::default()).unwrap();
        let id = log.info("a").unwrap().id;
        let retention = &log.replica_streams().retention;
        let (_, expected) = retention.observe(id).unwrap();
        let due = expected.propose(Operation::Remove(Remove::new("a", id))).due();
        let is_confirmed_on = |timeline: &str| {
            let live = retention.streams.lock();
            let mut state = retention.expiry.lock();
            state.enter_timeline(timeline);
            due.confirm(&live, &state).is_some()
        };
        assert!(!is_confirmed_on("another"));
        assert!(is_confirmed_on(&expected.basis.timeline));

        log.delete("a").unwrap();
        log.create("a", StreamSettings::default()).unwrap();
        assert!(!is_confirmed_on(&expected.basis.timeline));
    }
}
