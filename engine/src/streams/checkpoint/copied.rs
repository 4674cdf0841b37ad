//! Installs a checkpoint that comes from another replica or from a backup, and enables streams on
//! the log if the checkpoint has their table. The log itself may have no batch with streams yet.
//!
//! A "transfer" is a checkpoint that was received, and is not installed yet.
//!
//! The horizon is the LSN of the checkpoint by which compaction has decided which records are dead.
//!
//! Invariant COPIED-1. The superblock says that the log has streams before it refers to a transfer
//! with their table. Test: `a_snapshot_raises_the_level_before_it_is_installed`.

use std::io;

use crate::checkpoint::open_transfer;
use crate::directory::file_names::transfer_name;
use crate::format::CompactionState;
use crate::log::Truncated;
use crate::replica::{LogStart, Replica};
use crate::streams::error::StreamError;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::StreamTable;
use crate::{ChangeError, IoFailure, Lsn};

impl ReplicaStreams {
    /// Like [`Replica::install_snapshot`], for a log that may have streams: first enables them, if
    /// the received checkpoint has their table.
    ///
    /// # Errors
    /// As for [`Replica::install_snapshot`]. Streams may be enabled nevertheless.
    pub fn install_snapshot(
        replica: &Replica,
        beginning: &LogStart,
        kept_lsn: Lsn,
        state_lsn: Lsn,
    ) -> Result<Truncated, ChangeError> {
        let shared = replica.log().shared();
        let table = open_transfer(&*shared.disk, state_lsn, shared.log_id)
            .and_then(|mut transfer| StreamTable::read_without_streams(&mut transfer));
        let table = match table {
            Ok(table) => table,
            // The snapshot has no checkpoint, or the installation refuses it for lack of one.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let failure = IoFailure::new("read", &transfer_name(state_lsn), error);
                return Err(ChangeError::NotTruncated(failure));
            }
        };
        if table.is_some() {
            ReplicaStreams::switch_on(replica)?;
        }
        // Readers must not take the omitted records for deleted until the table is loaded. The
        // checkpoint is committed, so this is true even if the log refuses the snapshot.
        if let Some(tiering) = table.as_ref().and_then(StreamTable::tiering) {
            shared.reads.cold().set_tiering(Some(tiering));
        }
        // If compaction was off at this checkpoint, it cannot serve as the horizon of compacted
        // batches that follow. `uncompacted_lsn` records that.
        let is_compaction_on = table.is_some_and(|table| table.erase_lsn().is_some());
        let uncompacted_lsn = if is_compaction_on { Lsn::NONE } else { state_lsn };
        let compaction = CompactionState { uncompacted_lsn, ..CompactionState::default() };
        replica.install_snapshot_with(beginning, kept_lsn, state_lsn, compaction)
    }

    /// Makes the checkpoint that was received with [`Replica::take_transfer`] the horizon of a
    /// replica, which keeps its log. The replica then accepts batches that were compacted by this
    /// checkpoint or an earlier one. It cannot lead until its log has reached `lsn`.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if no valid checkpoint was received for `lsn`, and
    /// [`ChangeError::Outdated`] if the horizon is later. Streams may be enabled nevertheless.
    pub fn install_checkpoint(replica: &Replica, lsn: Lsn) -> Result<(), ChangeError> {
        let shared = replica.log().shared();
        let failed = |error| IoFailure::new("read", &transfer_name(lsn), error);
        open_transfer(&*shared.disk, lsn, shared.log_id)
            .and_then(|mut transfer| StreamTable::read_without_streams(&mut transfer))
            .map_err(|error| ChangeError::NotTaken(failed(error)))?;
        ReplicaStreams::switch_on(replica)?;
        shared.horizon.install_checkpoint(shared, lsn)
    }

    /// Enables streams if the newest checkpoint of the log has their table. Call it after saving a
    /// checkpoint from a backup.
    ///
    /// # Errors
    /// The checkpoint cannot be read, or the superblock cannot be written.
    pub fn switch_on_for_checkpoint(replica: &Replica) -> Result<(), StreamError> {
        let Some(mut checkpoint) = replica.log().newest_checkpoint()? else { return Ok(()) };
        let table = StreamTable::read_without_streams(&mut checkpoint)
            .map_err(|error| IoFailure::new("read", "the newest checkpoint", error))?;
        if table.is_some() {
            ReplicaStreams::switch_on(replica)?;
        }
        Ok(())
    }
}
