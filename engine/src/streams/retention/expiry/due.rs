//! Checks each trim or deletion that a scan for expired records has decided on once more, just
//! before it is appended, and turns it into an operation.
//!
//! The timeline identifies the history of the log, and changes with a restore or a truncation.
//! Holes are the sequence numbers whose records were removed by key or aborted.
//!
//! Invariant EXPIRY-4. An operation is appended only in the epoch and on the timeline of its scan,
//! only for the stream that was scanned, and only if the present settings still demand it. A trim
//! also needs the holes of its scan. All of that is checked under the lock that assigns its LSN.
//! Tests: tests/streams/retention.rs, and `a_trim_is_void_after_a_pass`.

use std::sync::Arc;

use super::ExpiryState;
use super::ages::Ages;
use super::idle_producers::forgetting;
use super::proposal::Proposal;
use crate::streams::operation::Operation;
use crate::streams::shared::LiveTable;
use crate::streams::table::{Expiry, Stream, StreamTable};
use crate::wal::space_use::SpaceUse;
use crate::{Epoch, Lsn};

/// An operation that the settings of a stream require.
#[derive(Debug)]
pub struct DueOperation {
    pub(super) basis: Arc<Basis>,
    pub(super) decision: Decision,
}

/// What all decisions of one round of scans rest on.
#[derive(Debug)]
pub(super) struct Basis {
    pub(super) epoch: Epoch,
    pub(super) timeline: String,
    /// The monotonic time at which the round began.
    pub(super) started_ms: u64,
    /// `None` while expiry is paused. Only size limits are enforced then.
    pub(super) ages: Option<Ages>,
}

impl Basis {
    /// Whether the leader's epoch and the timeline are still those of the scan.
    pub(super) fn is_current(&self, live: &LiveTable, state: &ExpiryState) -> bool {
        live.leader_epoch() == self.epoch && state.timeline.as_ref() == Some(&self.timeline)
    }

    pub(super) fn has_expired(&self, stream: &Stream, state: &ExpiryState) -> bool {
        let idle_ms = state.idle_ms(stream.id, self.started_ms);
        self.ages.as_ref().is_some_and(|ages| ages.has_expired(stream, idle_ms))
    }

    /// See [`Ages::trim_lsn`].
    pub(super) fn age_trim_lsn(&self, stream: &Stream) -> Option<Lsn> {
        self.ages.as_ref()?.trim_lsn(stream)
    }
}

/// What the leader has decided to append. It refers to a stream by its id, because another stream
/// may take over the name.
#[derive(Clone, Debug)]
pub(super) enum Decision {
    /// An operation of the cleaner, or of the erasure of a key.
    Proposed(Arc<Proposal>),
    /// Ties expiry to the timeline, so that a later restore pauses it. Or stores such a pause.
    EnableExpiry,
    /// Aborts the transaction that began at this LSN.
    Abort {
        id: String,
        first_lsn: Lsn,
    },
    Delete {
        stream_id: Lsn,
    },
    /// Forgets the Kafka producers without a batch from `end_lsn` on.
    ForgetProducers {
        stream_id: Lsn,
        end_lsn: Lsn,
        record_bytes_max: usize,
    },
    /// Operations that are appended together, and may use the reserve of a full disk.
    Bundle {
        parts: Arc<[DueOperation]>,
        space_use: SpaceUse,
    },
    Trim {
        stream_id: Lsn,
        /// The stream's `key_revision` at the scan. A later removal by key voids the trim: it makes
        /// the stream smaller, and its holes may reach up to `first_sequence`.
        revision: Lsn,
        limit: Limit,
        first_sequence: u64,
        first_lsn: Lsn,
    },
}

/// The setting that demands a trim, with its value at the scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Seconds(u64),
    Bytes(u64),
    /// The log has dropped the records already.
    OfLog,
}

impl Limit {
    pub(super) fn of_age(stream: &Stream) -> Option<Limit> {
        stream.settings()?.retain_seconds.map(Limit::Seconds)
    }

    pub(super) fn of_size(stream: &Stream) -> Option<Limit> {
        stream.settings()?.retain_bytes.map(Limit::Bytes)
    }

    /// Whether the stream still has this limit, and for an age limit, whether expiry is active.
    fn is_in_effect(self, stream: &Stream, expiry: Expiry) -> bool {
        match self {
            Limit::Seconds(_) => expiry == Expiry::Active && Limit::of_age(stream) == Some(self),
            Limit::Bytes(_) => Limit::of_size(stream) == Some(self),
            Limit::OfLog => true,
        }
    }
}

impl DueOperation {
    /// The operation to append, or `None` if the decision is obsolete (EXPIRY-4).
    pub(in crate::streams) fn confirm(
        &self,
        live: &LiveTable,
        state: &ExpiryState,
    ) -> Option<Operation> {
        if !self.basis.is_current(live, state) {
            return None;
        }

        let timeline = &self.basis.timeline;
        let expiry = live.table.expiry_on(timeline);
        match self.decision {
            Decision::Proposed(ref proposal) => proposal.confirm(live, state),
            // The parts of a bundle are confirmed one by one, and an abort by the planner.
            Decision::Bundle { .. } | Decision::Abort { .. } => None,
            Decision::EnableExpiry => {
                let current = (expiry == Expiry::Undecided).then_some(timeline.as_str());
                let timeline = current.or(live.table.timeline_for_pause())?;
                Some(Operation::Expire { timeline: timeline.to_owned() })
            }
            Decision::Delete { stream_id } => {
                let stream = scanned_stream(&live.table, stream_id)?;
                let is_due = expiry == Expiry::Active && self.basis.has_expired(stream, state);
                let stream = stream.name.to_string();
                is_due.then_some(Operation::Delete { stream, is_expired: true })
            }
            Decision::ForgetProducers { stream_id, end_lsn, record_bytes_max } => {
                let stream = scanned_stream(&live.table, stream_id)?;
                forgetting(&live.table, stream, end_lsn, record_bytes_max)
            }
            Decision::Trim { stream_id, revision, limit, first_sequence, first_lsn } => {
                let stream = scanned_stream(&live.table, stream_id)?;
                assert!(
                    !matches!(limit, Limit::Seconds(_)) || self.basis.ages.is_some(),
                    "EXPIRY-2: a trim by age was decided while expiry was paused"
                );
                if !limit.is_in_effect(stream, expiry) || first_sequence <= stream.first_sequence {
                    return None;
                }
                if stream.key_revision() != revision {
                    return None;
                }
                let stream = stream.name.to_string();
                Some(Operation::Trim { stream, first_sequence, first_lsn: first_lsn.get() })
            }
        }
    }
}

/// The stream of a decision, unless it was deleted. The operation specifies the stream by name.
fn scanned_stream(table: &StreamTable, id: Lsn) -> Option<&Stream> {
    let stream = table.find_by_id(id)?;
    if let Ok(named) = table.find(&stream.name) {
        assert_eq!(named.id, id, "EXPIRY-4: the operation would reach another stream");
    }
    Some(stream)
}
