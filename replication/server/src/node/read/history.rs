//! Derives the history of this node's log, and finds where a reader from another history resumes.
//!
//! The history lists the lineages of the log. A restore, a rollback or a forced promotion starts a
//! new lineage, in which new records get the LSNs of lost ones.

use std::sync::{Arc, OnceLock};

use cairnlog_client::wire::history::ResumeOffset;
use cairnlog_client::wire::request::Failure;
use cairnlog_engine::streams::server::{ConsumerFilter, StreamUse};
use cairnlog_protocol::epoch_list::EpochList;
use cairnlog_protocol::history::{History, lineage_digest};

use crate::driver::storage::Storage;
use crate::node::Log;
use crate::node::error::RequestError;

/// Derives the history of one log from its epochs, and keeps it once it is whole.
pub(crate) struct HistoryCache {
    storage: Arc<Storage>,
    whole: OnceLock<Arc<History>>,
}

impl HistoryCache {
    pub(in crate::node) fn new(storage: Arc<Storage>) -> HistoryCache {
        HistoryCache { storage, whole: OnceLock::new() }
    }

    /// A digest of the lineage of this log. May wait for the disk.
    pub(crate) fn lineage(&self) -> u32 {
        lineage_digest(self.storage.identity().lineage_id)
    }

    /// The history of this log, whose lineage is `own_lineage`. `None` until the replica has an
    /// epoch of that lineage. From then on, the history does not change.
    pub(crate) fn whole_history(&self, own_lineage: u32) -> Option<Arc<History>> {
        if let Some(history) = self.whole.get() {
            return Some(Arc::clone(history));
        }
        let history = History::of_epochs(&self.storage.replica().log().epochs());
        let is_whole = !history.is_unknown() && history.newest_lineage() == own_lineage;
        is_whole.then(|| Arc::clone(self.whole.get_or_init(|| Arc::new(history))))
    }

    /// Like [`HistoryCache::whole_history`], but a replica without an epoch of its lineage assumes
    /// that the lineage begins at its end. It may then refuse valid positions, but accepts no
    /// invalid one.
    pub(crate) fn history_in(&self, own_lineage: u32) -> Arc<History> {
        if let Some(history) = self.whole_history(own_lineage) {
            return history;
        }
        // The end is read first, so that the epochs cover all records before it.
        let end_lsn = self.storage.replica().log().durable_lsn();
        let mut history = History::of_epochs(&self.storage.replica().log().epochs());
        history.continue_in(own_lineage, end_lsn);
        Arc::new(history)
    }
}

impl Log {
    /// [`HistoryCache::history_in`] the lineage of this log.
    pub(crate) async fn history(self: &Arc<Self>) -> Result<Arc<History>, Failure> {
        if let Some(history) = self.history_cache.whole.get() {
            return Ok(Arc::clone(history));
        }
        self.run_blocking(|log| log.history_cache.history_in(log.history_cache.lineage())).await
    }

    /// The history for a client. With `needs_leader`, a follower redirects the client.
    pub(crate) async fn history_for_client(
        self: &Arc<Self>,
        needs_leader: bool,
    ) -> Result<History, Failure> {
        if needs_leader {
            self.read_lsn().await?;
        }
        Ok(History::clone(&*self.history().await?))
    }

    /// The newest epochs of this log. With `needs_leader`, a follower redirects the client.
    pub(crate) fn epoch_list(&self, needs_leader: bool) -> Result<EpochList, Failure> {
        if needs_leader && !self.leads() {
            return Err(self.not_leading());
        }
        // Read first, so that the list describes all records before it.
        let commit_lsn = self.committed_lsn();
        let list = EpochList::of_epochs(&self.engine().epochs());
        Ok(if needs_leader { list.with_commit_lsn(commit_lsn) } else { list })
    }

    /// On the leader: the first offset of a stream whose record the reader's history lacks.
    pub(crate) async fn resume_offset(
        self: &Arc<Self>,
        wanted: ResumeOffset,
    ) -> Result<u64, RequestError> {
        let ResumeOffset { stream, id, divergence_lsn } = wanted;
        let described = self.describe_stream(&stream, StreamUse::Look, ConsumerFilter::None);
        let info = match described.await {
            Ok(info) => info,
            // The stream may be created again.
            Err(RequestError::Refused(_)) => return Ok(0),
            Err(error) => return Err(error),
        };
        // A stream that was created after the divergence is another one, even if it has this id.
        if info.id != id || id >= divergence_lsn {
            return Ok(info.sequences.start);
        }
        let search = self.with_streams(move |streams| streams.sequence_at(&stream, divergence_lsn));
        Ok(search.await?.min(info.sequences.end).max(info.sequences.start))
    }
}
