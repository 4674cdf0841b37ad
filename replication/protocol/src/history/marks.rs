//! The newest epochs of a history, each with a digest of its number and of the random nonce of its
//! leader's process. That digest is the mark of the epoch.
//!
//! After a return to a disk snapshot, a log can repeat the number of a lost epoch, but not its
//! nonce. So two logs whose record at an LSN has the same mark have the same records up to there.
//!
//! Bounds: [`EPOCHS_MAX`] epochs, because each read of a stream receives them.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use serde::{Deserialize, Serialize};

use super::lineage_digest;

const EPOCHS_MAX: usize = 256;

/// The marks of a log. Release 0.1.5 sends none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// Oldest first.
    epochs: Vec<MarkedEpoch>,
    pub(super) commit_lsn: Lsn,
    pub(super) has_level_10: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MarkedEpoch {
    epoch: u64,
    first_lsn: Lsn,
    /// `None` for the first epoch of a lineage, before that epoch has begun.
    mark: Option<u32>,
    /// See `cairnlog_format::serial`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    serial: Option<u32>,
}

impl Marks {
    pub(super) fn of_epochs(epochs: &[EpochEntry]) -> Marks {
        let newest = &epochs[epochs.len().saturating_sub(EPOCHS_MAX)..];
        let marked = |entry: &EpochEntry| MarkedEpoch {
            epoch: entry.epoch.get(),
            first_lsn: entry.lsn,
            mark: Some(lineage_digest(entry.start.nonce.wrapping_add(entry.epoch.get().into()))),
            serial: entry.start.serial(),
        };
        Marks { epochs: newest.iter().map(marked).collect(), ..Marks::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.epochs.is_empty()
    }

    /// Ends the newest epoch, because a new lineage begins at `first_lsn`.
    pub(super) fn end_at(&mut self, first_lsn: Lsn) {
        if !self.is_empty() {
            let epoch = Epoch::NONE.get();
            self.epochs.push(MarkedEpoch { epoch, first_lsn, mark: None, serial: None });
        }
    }

    pub(super) fn newest_epoch(&self) -> Epoch {
        self.epochs.last().map_or(Epoch::NONE, |newest| Epoch::new(newest.epoch))
    }

    pub(super) fn newest_serial(&self) -> Option<u32> {
        self.epochs.last()?.serial
    }

    /// See [`History::end_of_serial`](super::History::end_of_serial).
    pub(super) fn end_of_serial(&self, serial: u32) -> Option<Lsn> {
        if let Some(index) = self.epochs.iter().rposition(|listed| listed.serial == Some(serial)) {
            return Some(self.epochs.get(index + 1).map_or(Lsn::MAX, |next| next.first_lsn));
        }
        let oldest = self.epochs.iter().find(|listed| listed.serial.is_some())?;
        (Some(serial) < oldest.serial).then_some(oldest.first_lsn)
    }

    /// The epoch of the record before `next_lsn`. `None` before the oldest listed epoch.
    fn epoch_before(&self, next_lsn: Lsn) -> Option<&MarkedEpoch> {
        self.epochs.iter().rfind(|listed| listed.first_lsn < next_lsn)
    }

    pub(super) fn mark_before(&self, next_lsn: Lsn) -> Option<u32> {
        self.epoch_before(next_lsn)?.mark
    }

    /// Whether the record before `next_lsn` is older than the listed epochs.
    pub(super) fn has_forgotten_epoch_before(&self, next_lsn: Lsn) -> bool {
        self.epochs.first().is_some_and(|oldest| next_lsn <= oldest.first_lsn)
    }

    /// Where the epoch with this mark ends: [`Lsn::MAX`] for the newest one. `None` if no listed
    /// epoch has the mark.
    pub(super) fn end_of(&self, mark: u32) -> Option<Lsn> {
        let index = self.epochs.iter().rposition(|listed| listed.mark == Some(mark))?;
        Some(self.epochs.get(index + 1).map_or(Lsn::MAX, |successor| successor.first_lsn))
    }

    /// The LSN from which on this log may differ from the log with the marks `seen`, if that is
    /// before `next_lsn`. Only what `seen` knows to be committed is compared.
    pub(super) fn divergence_from(&self, seen: &Marks, next_lsn: Lsn) -> Option<Lsn> {
        let differs_before = |lsn: Lsn| match (self.epoch_before(lsn), seen.epoch_before(lsn)) {
            (Some(own), Some(seen)) => own.mark != seen.mark,
            _ => false,
        };
        let end_lsn = next_lsn.min(seen.commit_lsn);
        if !differs_before(end_lsn) {
            return None;
        }
        let starts = self.epochs.iter().chain(&seen.epochs).map(|listed| listed.first_lsn);
        let is_shared = |lsn: &Lsn| {
            self.mark_before(*lsn).is_some() && self.mark_before(*lsn) == seen.mark_before(*lsn)
        };
        // Without a common epoch, the logs may also differ before the listed ones.
        Some(starts.filter(|lsn| *lsn < end_lsn).filter(is_shared).max().unwrap_or(Lsn::NONE))
    }

    /// See [`History::accepts_committed`](super::History::accepts_committed).
    pub(super) fn accepts_committed(&mut self, lsn: Lsn, epoch: Epoch) -> bool {
        if lsn < self.commit_lsn {
            return true;
        }
        let Some(listed) = self.epoch_before(lsn.next()) else { return true };
        if listed.epoch != epoch.get() {
            return false;
        }
        self.commit_lsn = lsn.next();
        true
    }
}
