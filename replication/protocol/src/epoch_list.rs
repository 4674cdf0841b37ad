//! Decides whether a failover has removed records that a reader has already seen.
//!
//! A reader of uncommitted records remembers the epochs of the log that it has read, and the LSN at
//! which each began. It compares that list with the one of the node that it reads next.
//!
//! [`History`](super::history::History) shows only restores, rollbacks and forced promotions, not
//! failovers. But two replicas that have a record of the same epoch and leader at an LSN have the
//! same records up to there. The leader is compared too, because an operator can promote both nodes
//! of a pair to the same epoch.
//!
//! Bounds: a list has the newest `EPOCHS_MAX` epochs.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use serde::{Deserialize, Serialize};

use super::history::lineage_digest;

const EPOCHS_MAX: usize = 256;

/// The newest epochs of a replica, oldest first. The default is an unknown list, in which every
/// position is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochList(Vec<ListedEpoch>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListedEpoch {
    epoch: u64,
    first_lsn: Lsn,
    /// A digest of the directory and the process that led the epoch.
    leader: u32,
    /// The records before this LSN are committed. Set only in the newest entry of a leader's list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    commit_lsn: Option<Lsn>,
}

impl EpochList {
    /// The list of a log with these epochs.
    pub fn of_epochs(epochs: &[EpochEntry]) -> EpochList {
        let newest = &epochs[epochs.len().saturating_sub(EPOCHS_MAX)..];
        let listed = |entry: &EpochEntry| ListedEpoch {
            epoch: entry.epoch.get(),
            first_lsn: entry.lsn,
            leader: lineage_digest(entry.start.incarnation ^ entry.start.nonce),
            commit_lsn: None,
        };
        EpochList(newest.iter().map(listed).collect())
    }

    /// The list of a leader that has committed the records before `commit_lsn`.
    pub fn with_commit_lsn(mut self, commit_lsn: Lsn) -> EpochList {
        if let Some(newest) = self.0.last_mut() {
            newest.commit_lsn = Some(commit_lsn);
        }
        self
    }

    /// Whether the leader with this list has yet to commit records before `lsn`.
    pub fn has_uncommitted_before(&self, lsn: Lsn) -> bool {
        self.0
            .last()
            .and_then(|newest| newest.commit_lsn)
            .is_some_and(|commit_lsn| commit_lsn < lsn)
    }

    /// Whether the list is empty.
    pub fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `other` has an epoch that is newer than all of this list.
    pub fn is_older_than(&self, other: &EpochList) -> bool {
        self.epoch_at(Lsn::MAX) < other.epoch_at(Lsn::MAX)
    }

    /// The epoch of the record at `lsn`. `None` before the oldest listed epoch.
    fn epoch_at(&self, lsn: Lsn) -> Option<u64> {
        self.entry_at(lsn).map(|listed| listed.epoch)
    }

    fn entry_at(&self, lsn: Lsn) -> Option<&ListedEpoch> {
        self.0.iter().rfind(|listed| listed.first_lsn <= lsn)
    }

    /// Whether a record at `lsn` with `epoch` agrees with this list: the list has that epoch there,
    /// or begins after it. False for an unknown list.
    pub fn covers(&self, lsn: Lsn, epoch: Epoch) -> bool {
        !self.is_unknown() && self.epoch_at(lsn).is_none_or(|listed| listed == epoch.get())
    }

    /// The first LSN before `next_lsn` at which this log differs from the log with the list `seen`.
    pub fn divergence_from(&self, seen: &EpochList, next_lsn: Lsn) -> Option<Lsn> {
        let differs = |lsn: &Lsn| match (self.entry_at(*lsn), seen.entry_at(*lsn)) {
            (Some(own), Some(seen)) => own.epoch != seen.epoch || own.leader != seen.leader,
            _ => false,
        };
        let starts = self.0.iter().chain(&seen.0).map(|listed| listed.first_lsn);
        starts.filter(|lsn| *lsn < next_lsn).filter(differs).min()
    }

    /// Checks a reader that has read up to `next_lsn` from the leader of `epoch`. Returns the first
    /// LSN whose record a later leader may have replaced, or `None` if the reader has seen no such
    /// record.
    ///
    /// For example, if the epoch after 3 begins at LSN 10, a reader of epoch 3 gets `None` up to a
    /// `next_lsn` of 10, and LSN 10 beyond that.
    pub fn first_replaced_lsn(&self, epoch: Epoch, next_lsn: Lsn) -> Option<Lsn> {
        let index = self.0.iter().position(|listed| listed.epoch > epoch.get())?;
        let successor_lsn = self.0[index].first_lsn;
        match self.0[..index].last() {
            Some(listed) if listed.epoch == epoch.get() => {
                (next_lsn > successor_lsn).then_some(successor_lsn)
            }
            // The epoch is older than the list.
            None if next_lsn <= successor_lsn => None,
            // The list lacks the epoch, and cannot show where it began: any record may differ.
            _ => Some(Lsn::NONE),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_format::batch::EpochStart;

    use super::*;

    /// The list of epochs, each with its number and its first LSN.
    fn list(epochs: &[(u64, u64)]) -> EpochList {
        let entry = |&(epoch, lsn): &(u64, u64)| {
            EpochEntry::new(Epoch::new(epoch), Lsn::new(lsn), (1, 0), EpochStart::default())
        };
        EpochList::of_epochs(&epochs.iter().map(entry).collect::<Vec<_>>())
    }

    #[test]
    fn logs_diverge_at_the_first_record_of_another_epoch() {
        let seen = list(&[(1, 1), (2, 10)]);
        let divergence = |epochs: &[(u64, u64)], next_lsn| {
            list(epochs).divergence_from(&seen, Lsn::new(next_lsn)).map(Lsn::get)
        };
        assert_eq!(divergence(&[(1, 1), (2, 10), (3, 15)], 15), None);
        assert_eq!(divergence(&[(1, 1), (2, 10), (3, 15)], 16), Some(15));
        assert_eq!(divergence(&[(1, 1), (3, 7)], 16), Some(7));
        assert_eq!(divergence(&[(1, 1), (3, 12)], 16), Some(10), "more of epoch 1 has survived");
        assert_eq!(divergence(&[(2, 10), (3, 20), (4, 20)], 16), None, "epoch 1 is trimmed");
        assert_eq!(divergence(&[], 16), None);
    }

    #[test]
    fn an_append_is_kept_up_to_the_end_of_its_epoch() {
        let log = list(&[(2, 10), (4, 20), (5, 20)]);
        let divergence = |epoch, next_lsn| {
            log.first_replaced_lsn(Epoch::new(epoch), Lsn::new(next_lsn)).map(Lsn::get)
        };
        assert_eq!([20, 21].map(|next_lsn| divergence(2, next_lsn)), [None, Some(20)]);
        assert_eq!([3, 4, 5].map(|epoch| divergence(epoch, 25)), [Some(0), Some(20), None]);
        assert_eq!([10, 11].map(|next_lsn| divergence(1, next_lsn)), [None, Some(0)]);
    }

    #[test]
    fn the_oldest_epochs_are_left_out() {
        let log = list(&(1..=1000).map(|epoch| (epoch, epoch)).collect::<Vec<_>>());
        assert_eq!(log.0.len(), EPOCHS_MAX);
        assert!(log.covers(Lsn::new(5), Epoch::new(5)));
        assert!(log.covers(Lsn::new(2000), Epoch::new(1000)));
        assert!(!log.covers(Lsn::new(2000), Epoch::new(1001)));
    }
}
