//! Replaces a checkpoint that this replica needs, and cannot make from its own log, by that of
//! another replica. The caller moves the bytes.
//!
//! A log needs the checkpoint of another replica in two cases:
//! - A damaged segment can only be repaired with batches that were compacted by a later checkpoint
//!   than its own horizon, the checkpoint by which it compacts. The damage may keep this replica
//!   from ever making that checkpoint by itself.
//! - It has dropped or compacted records, and all checkpoints after them are damaged or missing.
//!
//! With compaction, the received checkpoint becomes the horizon. Unlike in `log::catching_up`, the
//! log has reached it already, so a leader can do this too.
//!
//! Invariants, with tests in tests/segment_repair/compacted.rs
//!  CHECKPOINT-REPAIR-1. The checkpoint covers only records that are committed in this log. Test:
//!      `a_checkpoint_ahead_of_the_committed_records_is_refused`.
//!  CHECKPOINT-REPAIR-2. A replica that still has a checkpoint of its own takes only the horizon of
//!      another one, which has been checked against the log. Test:
//!      `only_a_checked_checkpoint_is_supplied_for_a_repair`.
//!
//! Crash: leaves the old or the new horizon, and perhaps a temporary file that the next open
//! removes.

use std::io::{self, Write};

use super::Replica;
use crate::checkpoint::{CheckpointReader, ChunkWriter, Protection};
use crate::directory::file_names::{SEGMENT_REPAIR_SUFFIX, transfer_name};
use crate::directory::files::remove_if_exists;
use crate::error::{ChangeError, IoFailure};
use crate::format::checkpoint::{HEADER_BYTES, Kind};
use crate::format::{CheckpointHeader, to_u64};
use crate::log::Placement;
use crate::log::shared::LogShared;
use crate::sync::Arc;
use crate::{Lsn, layout};

layout! {
    /// Describes the checkpoints of which another replica should supply one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct WantedCheckpoint {
        /// The earliest LSN.
        pub lsn_min: Lsn,
        /// The latest LSN.
        pub lsn_max: Lsn,
        /// Whether only the checkpoint at the horizon of the other replica will do.
        pub must_be_horizon: bool,
    }
}

impl Replica {
    /// The checkpoint that this replica needs from another one now, if any. Get it there with
    /// [`Replica::checkpoint_for`], and pass it to [`Replica::repair_checkpoint`]. Does not wait
    /// for the disk, and may miss the need while the log is busy with its files: call it
    /// periodically.
    #[must_use]
    pub fn wanted_checkpoint(&self) -> Option<WantedCheckpoint> {
        let shared = self.shared();
        let start_lsn = shared.checkpoints.first_replayable_lsn();
        let requested_lsn = shared.horizon.requested_lsn(shared);
        if (start_lsn <= Lsn::FIRST && requested_lsn.is_none()) || shared.horizon.is_catching_up() {
            return None;
        }
        let maintenance = shared.maintenance.try_lock()?;
        // A log without a horizon may take only the other replica's horizon as its first one,
        // because only that checkpoint was checked against the records.
        let needs_first_horizon = requested_lsn.is_some() && shared.horizon.lsn() == Lsn::NONE;
        let has_lost_all = shared.checkpoints.are_all_lost(&maintenance) && !needs_first_horizon;
        drop(maintenance);

        let lsn_min = if has_lost_all { start_lsn } else { requested_lsn?.max(start_lsn) };
        let lsn_max = committed_lsn(shared);
        let wanted = WantedCheckpoint { lsn_min, lsn_max, must_be_horizon: !has_lost_all };
        (lsn_min <= lsn_max).then_some(wanted)
    }

    /// Whether the log has dropped or compacted records, and all checkpoints that cover them are
    /// missing or known to be damaged.
    #[must_use]
    pub fn has_lost_all_checkpoints(&self) -> bool {
        let shared = self.shared();
        shared.checkpoints.are_all_lost(&shared.maintenance.lock())
    }

    /// The checkpoint files that were found damaged since the last call, each with its fault.
    #[must_use]
    pub fn take_checkpoint_damage(&self) -> Vec<String> {
        self.shared().checkpoints.take_damage_reports()
    }

    /// The oldest intact checkpoint of this replica that another one can use.
    #[must_use]
    pub fn checkpoint_for(&self, wanted: WantedCheckpoint) -> Option<CheckpointReader> {
        let shared = self.shared();
        let horizon_lsn = shared.horizon.lsn();
        let usable = wanted.lsn_min.max(horizon_lsn)..=wanted.lsn_max;
        let mut lsns = self.log().checkpoints();
        lsns.retain(|lsn| usable.contains(lsn) && (*lsn == horizon_lsn || !wanted.must_be_horizon));
        lsns.reverse();
        // The list is now oldest first.
        let (checkpoint, _) = shared.checkpoints.first_usable(&lsns);
        if checkpoint.is_none() && !wanted.must_be_horizon && wanted.lsn_min > Lsn::FIRST {
            // The asking replica may have dropped more records than this one, and so need a newer
            // checkpoint. Take one for its next request.
            shared.checkpoints.request_new_checkpoint();
        }
        checkpoint
    }

    /// Starts to receive the content of another replica's checkpoint at `lsn`.
    ///
    /// # Errors
    /// [`ChangeError::OutOfRange`] unless all records before `lsn` are committed in this log.
    /// [`ChangeError::NotTaken`] if the file cannot be created.
    pub fn repair_checkpoint(&self, lsn: Lsn) -> Result<CheckpointRepair, ChangeError> {
        let shared = self.shared();
        shared.health.check_changes_allowed()?;
        let durable_lsn = committed_lsn(shared);
        if lsn > durable_lsn {
            return Err(ChangeError::OutOfRange { lsn, durable_lsn });
        }
        let name = temporary_name(lsn);
        let file = remove_if_exists(&*shared.disk, &name)
            .and_then(|()| shared.disk.create(&name, to_u64(HEADER_BYTES)))
            .map_err(|error| write_error(lsn, error))?;
        let header = shared.checkpoints.new_header(Kind::State, lsn);
        let writer = ChunkWriter::new(file, &header);
        let file = TemporaryFile { shared: Arc::clone(shared), name };
        Ok(CheckpointRepair { file, header, writer })
    }
}

/// Writes the content of another replica's checkpoint. Dropping it before
/// [`finish`](CheckpointRepair::finish) leaves the log unchanged.
#[derive(Debug)]
pub struct CheckpointRepair {
    file: TemporaryFile,
    header: CheckpointHeader,
    writer: ChunkWriter,
}

impl CheckpointRepair {
    /// Makes the received content a checkpoint of this log. It becomes the horizon if the log is
    /// compacted, or the repair of a segment needs that.
    ///
    /// # Errors
    /// [`ChangeError::Trimmed`] if the horizon has passed it meanwhile. Others as for
    /// [`Log::checkpoint`](crate::Log::checkpoint).
    pub fn finish(self) -> Result<(), ChangeError> {
        let CheckpointRepair { file, mut header, writer } = self;
        let TemporaryFile { shared, name } = &file;
        let lsn = header.lsn;
        let mut received = writer
            .finish(&mut header, Protection::Checksums)
            .and_then(|()| {
                CheckpointReader::open_file(&*shared.disk, name, Kind::State, lsn, shared.log_id)
            })
            .map_err(|error| write_error(lsn, error))?;
        shared
            .checkpoints
            .write(lsn, Placement::Earlier, &mut |out| io::copy(&mut received, out).map(drop))?;
        if shared.horizon.lsn() > Lsn::NONE || shared.horizon.requested_lsn(shared).is_some() {
            shared.horizon.raise(shared, lsn)?;
            shared.horizon.forget_request();
        }
        Ok(())
    }
}

impl Write for CheckpointRepair {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A file that is removed when this value is dropped.
#[derive(Debug)]
struct TemporaryFile {
    shared: Arc<LogShared>,
    name: String,
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // Best effort: the next open removes what is left. The directory of a closed log may belong
        // to another process.
        if !self.shared.state.lock().closed {
            let _ = remove_if_exists(&*self.shared.disk, &self.name);
        }
    }
}

fn committed_lsn(shared: &LogShared) -> Lsn {
    shared.reads.commit_lsn().min(shared.reads.progress().durable_lsn())
}

/// The name differs from that of a snapshot's checkpoint, which may arrive at the same time.
fn temporary_name(lsn: Lsn) -> String {
    format!("{}{SEGMENT_REPAIR_SUFFIX}", transfer_name(lsn))
}

fn write_error(lsn: Lsn, error: io::Error) -> ChangeError {
    ChangeError::NotTaken(IoFailure::new("write", &temporary_name(lsn), error))
}
