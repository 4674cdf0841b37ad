//! The calls by which the owner of a log drives retention and compaction, and gets their results.
//!
//! A record is dead once it is removed from its stream. Its deletion can be undone during the undo
//! window (`undo_seconds`). An erasure removes dead records from the files without that wait.

use super::ReplicaStreams;
use crate::error::IoFailure;
use crate::log::space::Level;
use crate::streams::compaction::{CompactionStatus, Erasure, TableInputs};
use crate::streams::error::StreamError;
use crate::streams::retention::expiry::batching::bundle;
use crate::streams::retention::expiry::{AllDue, DueOperation};
use crate::streams::table::StreamTable;
use crate::wal::space_use::SpaceUse;
use crate::{Config, Lsn};

impl ReplicaStreams {
    /// Finds the next operations that the settings of streams require. A leader appends them with
    /// [`ReplicaStreams::submit_due`]. Call it often: it returns nothing unless a scan is due. On
    /// a full disk, operations wait until they free enough.
    ///
    /// # Errors
    /// None. A stream that cannot be read is left out, and reported in
    /// [`Log::jobs`](crate::Log::jobs).
    pub fn due(&self) -> Result<Vec<DueOperation>, StreamError> {
        let mut operations = self.retention.due_for_transactions();
        operations.extend(self.retention.due());
        operations.extend(self.retention.due_for_producers());
        Ok(self.retention.batch_with_backoff(operations))
    }

    /// Finds all operations that the settings of streams require now. They may use the reserve of a
    /// full disk, like an operator's trims.
    #[must_use]
    pub fn all_due(&self) -> AllDue {
        let AllDue { operations, search_error } = self.retention.all_due();
        AllDue { operations: bundle(operations, SpaceUse::Trims), search_error }
    }

    /// Finds a trim for each stream that has records before `oldest_lsn`, which must not be before
    /// the start of the log. A leader appends them before it tiers the log.
    ///
    /// # Errors
    /// The index of streams or a record cannot be read.
    pub fn implied_trims(&self, oldest_lsn: Lsn) -> Result<Vec<DueOperation>, StreamError> {
        self.retention.implied_trims(oldest_lsn)
    }

    /// Whether a full disk should shorten the pause before the next checkpoint: it is small, or may
    /// free space.
    #[must_use]
    pub fn is_checkpoint_worthwhile(&self) -> bool {
        self.retention.is_checkpoint_worthwhile()
    }

    /// Drops the oldest segments if all their records were removed from their streams at least
    /// [`Config::undo_seconds`](crate::Config::undo_seconds) ago, and keeps compaction going. Call
    /// it often.
    ///
    /// Returns the interval in milliseconds at which checkpoints are needed while the log grows, or
    /// `None` if `undo_seconds` is not set and compaction is off. Also `None` while another
    /// checkpoint of a large table would free no space.
    pub fn drop_dead(&self) -> Option<u64> {
        let erasure_lsn = self.feed_compaction();
        let checkpoint_interval_ms = self.retention.drop_dead(erasure_lsn);
        self.compactor.watch_later_checkpoint();
        self.compactor.compact_if_threadless();
        checkpoint_interval_ms
    }

    /// Drops the dead segments now. Returns the LSN from which deletions can still be undone.
    pub(in crate::streams) fn reclaim_now(&self) -> Result<Lsn, StreamError> {
        self.feed_compaction();
        self.retention.reclaim_now()
    }

    /// The state of compaction in this directory. Does not wait for the disk.
    #[must_use]
    pub fn compaction(&self) -> CompactionStatus {
        self.compactor.status()
    }

    /// Gives up the undo window of what was dead at `end_lsn`, and compacts without pauses. The
    /// request is not stored, so repeat it until [`CompactionStatus::compacted_lsn`] has reached
    /// `end_lsn`. It has no effect while compaction is off or paused. Does not wait for the disk.
    pub fn request_compaction(&self, end_lsn: Lsn) {
        self.compactor.request(end_lsn);
    }

    /// Lets the request for `end_lsn` remove dead records that the backup has not copied.
    pub fn compact_without_backup(&self, end_lsn: Lsn) {
        self.compactor.skip_backup(end_lsn);
    }

    /// Whether [`Config::compact`](crate::Config::compact) asks for compaction, and the log does
    /// not have it yet. A leader then appends
    /// [`StreamAppend::compacting`](crate::streams::StreamAppend::compacting).
    pub(crate) fn needs_compaction_turned_on(&self) -> bool {
        self.log.shared().config.compact == Some(true) && self.lacks_compaction()
    }

    /// Whether compaction could soon have something to remove. A log that compacts by default turns
    /// compaction on only then, because that takes an LSN.
    #[must_use]
    pub fn may_have_garbage(&self) -> bool {
        let shared = self.log.shared();
        if !self.log.has_streams() || shared.reads.segments().len() < 2 {
            return false;
        }
        // A nearly full disk gives up the undo window. A replica does not see the other disks.
        let may_lack_space = shared.config.is_replica || shared.space.level() >= Level::NearlyFull;
        if may_lack_space && self.streams.with_table(StreamTable::removal_lsn) > Lsn::NONE {
            return true;
        }
        let Some(oldest) = shared.reads.segments().first() else { return false };
        let undo_seconds = shared.config.undo_seconds.unwrap_or(Config::UNDO_SECONDS_DEFAULT);
        let age_ms = shared.clock.now_ms().saturating_sub(oldest.extent().last_time_ms);
        age_ms >= undo_seconds.saturating_mul(1000)
    }

    /// Whether no operation has turned compaction on, not even one that is not committed yet.
    #[must_use]
    pub fn lacks_compaction(&self) -> bool {
        self.streams.with_table(|table| table.erase_lsn().is_none())
    }

    /// How far this directory has erased what was dead at `end_lsn`. The erasure itself is
    /// requested with [`StreamAppend::erasing`](crate::streams::StreamAppend::erasing).
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn erasure(&self, end_lsn: Lsn) -> Result<Erasure, StreamError> {
        let status = self.compaction();
        let copies = self.log.shared().copies_before(end_lsn);
        let copies = copies.map_err(|error| IoFailure::new("list", "the directory", error))?;
        Ok(Erasure { end_lsn, status, copies })
    }

    /// Deletes the [copies](Erasure::copies) that may have records below `end_lsn`.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub fn delete_copies(&self, end_lsn: Lsn) -> Result<(), StreamError> {
        let deleted = self.log.shared().delete_copies_before(end_lsn);
        Ok(deleted.map_err(|error| IoFailure::new("delete", "a copy of records", error))?)
    }

    /// Like [`StreamLog::branches_keeping`](crate::streams::StreamLog::branches_keeping). Also
    /// returns an LSN, as [`ReplicaStreams::info`] does.
    #[must_use]
    pub fn branches_keeping(&self, stream: &str, max: usize) -> (Vec<String>, Lsn) {
        self.streams.with_table_and_lsn(|table| table.branches_keeping(stream, max))
    }

    /// Like [`ReplicaStreams::branches_keeping`], for all deleted streams.
    #[must_use]
    pub fn branches_keeping_any(&self, max: usize) -> (Vec<String>, Lsn) {
        self.streams.with_table_and_lsn(|table| table.branches_keeping_any(max))
    }

    /// Passes the committed erasure, any loss of records and the slowest consumer from the table to
    /// compaction. Returns the LSN that a checkpoint has to reach for an erasure, or 0.
    pub(super) fn feed_compaction(&self) -> Lsn {
        let mut live = self.streams.lock();
        if live.table.erase_lsn().is_none() {
            return Lsn::NONE;
        }
        // As in `follow`: a former leader must not take its own records for committed ones.
        let committed_lsn = self.streams.committed_lsn();
        self.confirm_leadership(&mut live);
        let erase_lsn = live.table.erase_lsn_at(committed_lsn);
        let slowest_consumer = live.table.slowest_log_consumer();
        let has_loss = live.table.first_lost_lsn().is_some();

        // The table stays locked, or a slower thread could replace these inputs with older ones.
        self.compactor.feed(TableInputs { erase_lsn, has_loss, slowest_consumer })
    }
}
