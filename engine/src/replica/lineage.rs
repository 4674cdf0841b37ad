//! Starts a new lineage of a replicated log. A lineage is one history of the log, with its own id.
//!
//! A new lineage starts when one replica continues alone, because the others are permanently lost,
//! or when it continues without its newest records. An operator decides that. Replicas of different
//! lineages never exchange records.
//!
//! Crash: the directory has either the old lineage with all its records, or the new lineage.
//! Tests: `a_new_lineage_survives_a_power_cut`, `a_power_cut_at_every_operation_of_a_rollback`.

use std::io::{self, Write};

use super::{LeaderId, Missing, Replica};
use crate::Lsn;
use crate::error::ChangeError;
use crate::format::Superblock;
use crate::log::maintenance::check_cell;
use crate::log::truncate::{LostSectors, SplitBatch};
use crate::log::{Placement, Truncated};

/// The new ids of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewLineage {
    /// The lineage. Replicas of different lineages never exchange records.
    pub lineage_id: u128,
    /// The new id of the directory. The replica is not bound by promises made under its old id.
    pub incarnation: u128,
}

impl Replica {
    /// Makes this replica the first one of a new lineage, with `cell` as its user cell, in one
    /// durable change. The record of data loss ([`Replica::missing`]) is cleared. If a checkpoint
    /// from another replica ([`Replica::state_lsn`]) is ahead of this log, that checkpoint is
    /// removed, because the records that it covers will never arrive. The records from
    /// [`Replica::way_back`] on then go to a fork.
    ///
    /// The open log keeps its old ids: close it and open it again.
    ///
    /// # Errors
    /// As for [`Log::set_cell`](crate::Log::set_cell), and for [`Replica::truncate_to`] if a
    /// checkpoint is removed. Also as for [`Replica::way_back`].
    pub fn begin_lineage(&self, new: NewLineage, cell: &[u8]) -> Result<(), ChangeError> {
        self.change_lineage(lineage_change(new, cell)?)
    }

    /// The LSN to which a new lineage cuts this log back, because the replica was catching up
    /// through compacted segments, and cannot rebuild its state at a later LSN. `None` if the log
    /// can continue at its end.
    ///
    /// # Errors
    /// [`ChangeError::NoWayBack`] if the replica has no state from before the catch-up.
    pub fn way_back(&self) -> Result<Option<Lsn>, ChangeError> {
        self.shared().horizon.rollback_limit(self.shared())
    }

    /// Like [`Replica::begin_lineage`], and turns this replica into a standalone log:
    /// [`Log::open`](crate::Log::open) accepts it from then on.
    ///
    /// # Errors
    /// As for [`Replica::begin_lineage`].
    pub fn leave_replicas(&self, new: NewLineage, cell: &[u8]) -> Result<(), ChangeError> {
        let change = lineage_change(new, cell)?;
        self.change_lineage(|superblock| {
            change(superblock);
            superblock.promised_to = LeaderId::default();
        })
    }

    /// Applies `change` to the superblock. In the same write, gives up what depends on records that
    /// will now never arrive: an unfinished catch-up, or a received checkpoint that is ahead of the
    /// log.
    fn change_lineage(&self, change: impl FnOnce(&mut Superblock)) -> Result<(), ChangeError> {
        let shared = self.shared();
        if let Some(lsn) = self.way_back()? {
            return self.cut_committed(lsn, LostSectors::Accept, change).map(drop);
        }
        if self.state_lsn() > self.durable_place().lsn {
            return shared.discard_snapshot_state(change);
        }
        let _guard = shared.lock_calls();
        shared.maintenance.change_superblock(|store| store.change(change))
    }

    /// Like [`Replica::begin_lineage`], and removes every record from `lsn` on, committed or not,
    /// in the same durable change. The removed records are kept in a fork, as by
    /// [`Log::truncate`](crate::Log::truncate).
    ///
    /// # Errors
    /// As for [`Log::truncate`](crate::Log::truncate). After [`ChangeError::BeforeCheckpoints`],
    /// make a checkpoint there with [`Replica::checkpoint_earlier`].
    /// [`ChangeError::CatchingUp`] for an LSN after [`Replica::way_back`].
    pub fn roll_back(
        &self,
        lsn: Lsn,
        new: NewLineage,
        cell: &[u8],
    ) -> Result<Truncated, ChangeError> {
        if let Some(way_back_lsn) = self.way_back()?.filter(|way_back_lsn| lsn > *way_back_lsn) {
            return Err(ChangeError::CatchingUp { lsn, way_back_lsn });
        }
        if lsn == self.log().durable_lsn() {
            self.begin_lineage(new, cell)?;
            return Ok(Truncated::nothing(lsn));
        }
        self.cut_committed(lsn, LostSectors::Refuse, lineage_change(new, cell)?)
    }

    /// Removes every record from `lsn` on, committed or not, in one write with `change`.
    fn cut_committed(
        &self,
        lsn: Lsn,
        lost_sectors: LostSectors,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<Truncated, ChangeError> {
        let shared = self.shared();
        shared.truncate_at(lsn, SplitBatch::Allow, lost_sectors, |superblock| {
            shared.reads.lower_commit_lsn(lsn);
            if superblock.beginning.state_lsn > lsn {
                // The checkpoint from another replica covers records that are being removed.
                superblock.beginning.state_lsn = Lsn::NONE;
            }
            change(superblock);
        })
    }

    /// Prepares the undo of a rollback whose first record has the time `time_ms`: removes newer
    /// epoch starts after the last record, which would force their time on the restored records.
    /// Does nothing on a leader.
    ///
    /// # Errors
    /// As for [`Log::truncate`](crate::Log::truncate).
    pub fn rewind_time(&self, time_ms: u64) -> Result<(), ChangeError> {
        let shared = self.shared();
        let leads = shared.state.lock().writer.leads();
        if leads { Ok(()) } else { shared.rewind_time(time_ms) }
    }

    /// Writes a checkpoint at an LSN before the newest checkpoint, so that [`Replica::roll_back`]
    /// to `lsn` has a state to restore. The next regular checkpoint may remove it.
    ///
    /// # Errors
    /// As for [`Log::checkpoint`](crate::Log::checkpoint), except [`ChangeError::Outdated`].
    pub fn checkpoint_earlier(
        &self,
        lsn: Lsn,
        mut save: impl FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.shared().checkpoints.write(lsn, Placement::Earlier, &mut save)
    }
}

/// Validates `cell`, and returns a closure that writes the new ids and the cell to a superblock.
fn lineage_change(
    new: NewLineage,
    cell: &[u8],
) -> Result<impl FnOnce(&mut Superblock), ChangeError> {
    check_cell(cell)?;
    Ok(move |superblock: &mut Superblock| {
        superblock.lineage_id = new.lineage_id;
        superblock.incarnation = new.incarnation;
        superblock.missing = Missing::default();
        superblock.cell = cell.to_vec();
    })
}
