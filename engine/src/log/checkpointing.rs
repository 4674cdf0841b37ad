//! The methods of [`Log`] that find a checkpoint, and say when the next one is needed.

use std::io;
use std::io::Write;

use super::Log;
use super::checkpoints::Placement;
use crate::checkpoint;
use crate::checkpoint::CheckpointReader;
use crate::error::ReadError;
use crate::format::checkpoint::{Kind, file_name};
use crate::{ChangeError, IoFailure, Lsn};

impl Log {
    /// Like [`Log::checkpoint`], but keeps an undamaged checkpoint at the same LSN, and does not
    /// call `save` then. Use this if the state is a deterministic function of the records.
    ///
    /// # Errors
    /// As for [`Log::checkpoint`].
    pub fn checkpoint_unless_taken(
        &self,
        lsn: Lsn,
        mut save: impl FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.check_may_checkpoint()?;
        self.shared.checkpoints.write(lsn, Placement::UnlessTaken, &mut save)
    }

    /// The newest undamaged checkpoint. To restore a state, read it, then apply the records from
    /// [`CheckpointReader::lsn`] on. Without a checkpoint this returns `None`: apply the records
    /// of `log.iter(Lsn::FIRST..)`. That fails if some were dropped, whereas `log.iter(..)` would
    /// silently skip them. [`Config::trim_needs_checkpoint`](crate::Config::trim_needs_checkpoint)
    /// keeps them. A [`StateLog`](crate::StateLog) does all of this.
    ///
    /// # Errors
    /// [`ReadError::Io`] if every checkpoint is damaged, and the log was trimmed or compacted.
    /// Do not start with an empty state: restore the directory.
    pub fn newest_checkpoint(&self) -> Result<Option<CheckpointReader>, ReadError> {
        let shared = &self.shared;
        loop {
            let all_lsns = self.checkpoints();
            let horizon_lsn = shared.horizon.lsn();
            // Compaction may have removed records before its horizon, so replaying from a
            // checkpoint before that LSN could miss operations.
            let lsns = &all_lsns[..all_lsns.partition_point(|lsn| *lsn >= horizon_lsn)];
            let (reader, damage_notes) = shared.checkpoints.first_usable(lsns);
            if reader.is_none() {
                if self.checkpoints() != all_lsns {
                    // Newer checkpoints have replaced these meanwhile.
                    continue;
                }
                if horizon_lsn > Lsn::NONE {
                    return Err(no_checkpoint_since(horizon_lsn, damage_notes));
                }
                if !lsns.is_empty() && shared.superblock.front().lsn > Lsn::FIRST {
                    let error = io::Error::new(io::ErrorKind::InvalidData, damage_notes.join("; "));
                    return Err(ReadError::Io(IoFailure::new("restore", "any checkpoint", error)));
                }
            }
            if let Some(reader) = &reader {
                shared.checkpoints.record_size(reader.lsn(), reader.content_bytes());
            }
            return Ok(reader);
        }
    }
}

/// # For servers
///
/// These methods may change in any release.
impl Log {
    /// Whether the newest checkpoint is small, or the log has since grown by several times its
    /// size. Until then, take only the checkpoints that [`Log::needs_checkpoint`] asks for.
    #[must_use]
    pub fn can_afford_checkpoint(&self) -> bool {
        self.shared.checkpoints.recent_large_checkpoint().is_none()
    }

    /// Whether a checkpoint of all committed records is needed before segments can be dropped, or
    /// in place of a damaged one.
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        self.shared.checkpoints.needs_checkpoint()
    }

    /// Whether a checkpoint has failed because the disk is full, and a retry may not use the
    /// reserve, the file that holds space for freeing a full disk. A replica with streams denies
    /// the reserve to routine checkpoints (CHECKPOINTS-6).
    #[must_use]
    pub fn keeps_reserve_despite(&self, failure: &IoFailure) -> bool {
        failure.is_full() && !self.shared.checkpoints.may_use_reserve()
    }

    /// Returns the LSN at which a checkpoint older than the newest one is needed before segments
    /// can be dropped. That LSN is the start of a segment, and the records below it are committed.
    #[must_use]
    pub fn needs_earlier_checkpoint(&self) -> Option<Lsn> {
        self.shared.checkpoints.needs_earlier_checkpoint()
    }

    /// The newest intact checkpoint at or before an LSN, if the log has all records after it.
    #[must_use]
    pub fn checkpoint_at_or_before(&self, lsn: Lsn) -> Option<CheckpointReader> {
        let shared = &self.shared;
        let usable = self.first_lsn().max(shared.horizon.lsn())..=lsn;
        let mut lsns = self.checkpoints();
        lsns.retain(|known| usable.contains(known));
        let (reader, _) =
            checkpoint::newest(&*shared.disk, Kind::State, &lsns, shared.log_id, &|| ());
        reader
    }
}

/// The error for a compacted log that has no usable checkpoint. `notes` describe the damaged ones.
fn no_checkpoint_since(horizon_lsn: Lsn, mut notes: Vec<String>) -> ReadError {
    if notes.is_empty() {
        notes.push(format!("{} is missing", file_name(Kind::State, horizon_lsn)));
    }
    notes.push(format!(
        "the records before LSN {horizon_lsn} were compacted, and no checkpoint from there on is \
         usable. Restore the directory from a backup; `cairnlog read --dir` still prints its records"
    ));
    let error = io::Error::new(io::ErrorKind::InvalidData, notes.join("; "));
    ReadError::Io(IoFailure::new("restore", "any checkpoint", error))
}
