//! Lets a reader of uncommitted records notice that a failover has removed some that it returned.
//!
//! The reader keeps the epochs of its server, and compares them with those of each server at which
//! it starts a read. A server can also truncate its log during a read. So the reader starts its
//! read again when it gets a record of an unexpected epoch, and when the epochs change while it
//! waits.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::epoch_list::EpochList;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::error::ClientError;
use super::history::server_lacks_history;
use super::record::Record;

/// A waiting reader asks for the epochs this often. After a truncation, the log may stay too short
/// to have a further record for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The epochs of the records that a reader has returned.
#[derive(Debug, Default)]
pub struct SeenEpochs {
    /// The epochs that the server reported when the read started. Empty ("unknown") if there are
    /// none.
    list: EpochList,
    /// Whether `list` was adopted after records had been returned without any list, so that it may
    /// not describe them. The next returned record clears this: the cursor has then compared the
    /// last one with the server's.
    is_unverified: bool,
    /// From the first to the last record that the program has got.
    returned: Option<LsnRange>,
    /// The unexpected epoch for which the read was last started again. It causes only one restart.
    checked_epoch: Epoch,
    poll_at: Option<Instant>,
}

impl SeenEpochs {
    /// Whether a received record may be returned. False if its epoch is not the one in the list:
    /// the read must then start again, which fetches and compares the epochs.
    pub fn accepts(&mut self, record: &Record) -> bool {
        if self.list.covers(record.lsn, record.epoch) {
            return true;
        }
        if record.epoch == self.checked_epoch {
            // Even the list of the restarted read lacks this epoch. Drop the list, so that the read
            // does not restart forever.
            self.list = EpochList::default();
            return true;
        }
        self.checked_epoch = record.epoch;
        false
    }

    /// Notes that the read has failed. It may continue on another server, so an unexpected epoch
    /// must cause a restart again.
    pub fn note_failure(&mut self) {
        self.checked_epoch = Epoch::NONE;
    }

    /// Notes that the program has got the record at this LSN.
    pub fn note_returned(&mut self, lsn: Lsn) {
        self.returned = Some(self.first_returned_lsn().unwrap_or(lsn)..lsn.next());
        self.is_unverified = false;
    }

    /// The LSN of the first record that the program has got.
    pub fn first_returned_lsn(&self) -> Option<Lsn> {
        self.returned.as_ref().map(|returned| returned.start)
    }

    /// The LSN from which on a log with these epochs lacks the returned records.
    pub fn divergence_in(&self, list: &EpochList) -> Option<Lsn> {
        let returned = self.returned.as_ref()?;
        let lsn = list.divergence_from(&self.list, returned.end)?;
        Some(if self.is_unverified { lsn.min(returned.start) } else { lsn })
    }

    /// After the reader's server was found to lack returned records: asks whether the leader lacks
    /// them too, and returns the LSN from which on it does. `lineage_lsn` is set if a restore, a
    /// rollback or a forced promotion has changed the server's log from there on.
    ///
    /// # Errors
    /// Retryable if the leader has the returned records, has not committed those that it shares
    /// with the reader, or does not respond.
    pub(super) async fn confirm_divergence(
        &self,
        cluster: &Arc<Cluster>,
        lineage_lsn: Option<Lsn>,
    ) -> Result<Lsn, ClientError> {
        let list = cluster.epochs_of_leader().await?;
        self.divergence_at_leader(&list, lineage_lsn).ok_or_else(server_lacks_history)
    }

    /// Like [`SeenEpochs::divergence_in`], for the epochs of a node that claims to lead.
    pub fn divergence_at_leader(&self, list: &EpochList, lineage_lsn: Option<Lsn>) -> Option<Lsn> {
        // A leader that is cut off may not know yet that it was replaced. Only a new lineage can
        // have older epochs otherwise.
        if list.is_older_than(&self.list) && lineage_lsn.is_none() {
            return None;
        }
        // The program will start a new reader at this LSN, which cannot check the records before
        // it. So report the LSN only when these are committed.
        self.divergence_in(list).filter(|lsn| !list.has_uncommitted_before(*lsn))
    }

    /// Continues in a log with these epochs, which has the returned records.
    pub fn continue_in(&mut self, list: EpochList) {
        self.poll_at = (!list.is_unknown()).then(|| Instant::now() + POLL_INTERVAL);
        // An empty node has no epochs. The reader needs its own for the next node.
        if !list.is_unknown() {
            self.is_unverified |= self.list.is_unknown() && self.returned.is_some();
            self.list = list;
        }
    }

    /// When a waiting reader asks for the epochs. `None` if its server does not report them.
    pub(super) fn poll_at(&self) -> Option<Instant> {
        self.poll_at
    }

    /// Handles the epochs that a waiting reader has polled, and schedules the next poll. Returns
    /// false if they have changed: the read must then start again.
    pub fn accepts_polled(&mut self, list: &EpochList) -> bool {
        self.poll_at = Some(Instant::now() + POLL_INTERVAL);
        *list == self.list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The list of epochs, each with its number and its first LSN.
    fn list(epochs: &[(u64, u64)]) -> EpochList {
        let entry = |(epoch, lsn): &(u64, u64)| serde_json::json!({"epoch": epoch, "first_lsn": lsn, "leader": epoch});
        serde_json::from_value(epochs.iter().map(entry).collect()).expect("it is a list")
    }

    /// Has returned the records 10 to 50.
    fn after_reading_in(list: EpochList) -> SeenEpochs {
        let mut seen = SeenEpochs::default();
        seen.continue_in(list);
        (10..=50).for_each(|lsn| seen.note_returned(Lsn::new(lsn)));
        seen
    }

    #[test]
    fn an_empty_node_does_not_make_a_reader_forget_its_epochs() {
        let mut seen = after_reading_in(list(&[(1, 1)]));
        seen.continue_in(list(&[]));
        assert_eq!(seen.divergence_in(&list(&[(1, 1), (2, 30)])), Some(Lsn::new(30)));
    }

    #[test]
    fn a_list_tells_where_to_resume_only_after_the_last_record_was_compared() {
        let mut seen = after_reading_in(EpochList::default());
        seen.continue_in(list(&[(1, 1), (2, 30)]));
        let later = list(&[(1, 1), (2, 30), (3, 40)]);
        assert_eq!(seen.divergence_in(&later), Some(Lsn::new(10)));
        seen.note_returned(Lsn::new(51));
        assert_eq!(seen.divergence_in(&later), Some(Lsn::new(40)));
    }
}
