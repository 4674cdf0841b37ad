//! Finds the checkpoints that a repair rewrites or sets aside: damaged files, and checkpoints whose
//! table of streams is not what the records before them result in.
//!
//! Bounds: one table of streams. The records from the oldest usable checkpoint on are read once.

use std::io;
use std::sync::Arc;

use super::plan::Plan;
use super::survey::{Region, Surveyed};
use crate::Lsn;
use crate::checkpoint::{self, CheckpointReader};
use crate::directory::file_names::{Name, classify};
use crate::disk::{Disk, Entry};
use crate::format::BatchHeader;
use crate::format::checkpoint::Kind;
use crate::segment::batches::Window;
#[cfg(feature = "streams")]
use crate::streams::CheckpointAudit;

/// A damaged file whose content can be rebuilt from parity, or from the second copy.
pub(super) struct RepairableFile {
    pub(super) name: String,
    pub(super) lsn: Lsn,
}

/// Adds the damaged checkpoint files to a plan, and whether the streams are lost with them.
pub(super) fn add_damaged(disk: &dyn Disk, entries: &[Entry], plan: &mut Plan) {
    let log_id = plan.superblock.log_id;
    let start_lsn = plan.superblock.first_lsn.max(plan.horizon_lsn);
    let is_intact = |name: &str| checkpoint::check_file(disk, name, log_id, &|| ()).is_ok();
    let mut can_restore_state = start_lsn <= Lsn::FIRST;
    let mut unusable = Vec::new();
    for Entry { name, .. } in entries {
        match classify(name) {
            Name::Checkpoint(Kind::Segments, _) if !is_intact(name) => {
                plan.damaged_files.push(name.clone());
            }
            Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn) => {
                if is_intact(name) {
                    can_restore_state |= lsn >= start_lsn;
                } else if open_intact(disk, lsn, log_id).is_some() {
                    can_restore_state |= lsn >= start_lsn;
                    plan.repairable_checkpoints.push(RepairableFile { name: name.clone(), lsn });
                } else {
                    unusable.push(name.clone());
                }
            }
            // A checkpoint that came with a snapshot. It is usable if the superblock names it,
            // because the next open then installs it.
            Name::Transfer(lsn) => can_restore_state |= lsn == plan.superblock.beginning.state_lsn,
            _ => {}
        }
    }
    plan.are_streams_lost = plan.has_streams() && !can_restore_state;
    // If the streams are lost, the unusable files keep their names, so that `verify` and the server
    // can report them.
    if !plan.are_streams_lost {
        plan.damaged_files.extend(unusable);
    }
}

fn open_intact(disk: &dyn Disk, lsn: Lsn, log_id: u128) -> Option<CheckpointReader> {
    checkpoint::newest(disk, Kind::State, &[lsn], log_id, &|| ()).0
}

/// The files of the first checkpoint that does not match the records before it, and of all later
/// ones, newest first. The next open then rebuilds the table from the records.
#[cfg(feature = "streams")]
pub(super) fn mismatching(disk: &dyn Disk, plan: &Plan) -> io::Result<Vec<String>> {
    let Some(first_lsn) = first_mismatch(disk, plan)? else { return Ok(Vec::new()) };
    let mut names = disk.names()?;
    names.retain(|name| match classify(name) {
        Name::Checkpoint(Kind::State, lsn) | Name::Horizon(lsn) => {
            lsn >= first_lsn && !plan.damaged_files.contains(name)
        }
        _ => false,
    });
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names)
}

/// The LSN of the first checkpoint that differs from a replay. The replay begins at the first
/// record, or else at the oldest usable checkpoint.
#[cfg(feature = "streams")]
fn first_mismatch(disk: &dyn Disk, plan: &Plan) -> io::Result<Option<Lsn>> {
    let log_id = plan.superblock.log_id;
    let start_lsn = plan.superblock.first_lsn.max(plan.horizon_lsn);
    // Newest first, so the last one is next.
    let mut lsns = checkpoint::list(disk, Kind::State)?;
    lsns.retain(|lsn| *lsn >= start_lsn && open_intact(disk, *lsn, log_id).is_some());
    let open = |lsn| CheckpointReader::open(disk, Kind::State, lsn, log_id);
    let trusted = if start_lsn > Lsn::FIRST { lsns.pop().map(open).transpose()? } else { None };
    if lsns.is_empty() {
        return Ok(None);
    }

    let mut audit = CheckpointAudit::begin(trusted)?;
    let mut mismatch_lsn = None;
    for_each_batch(&plan.segments, audit.end_lsn(), |header, batch| {
        // Stop at missing records: later checkpoints include their effect, and a replay cannot.
        let lacks_records = header.is_lost_range() && header.end_lsn() > audit.end_lsn();
        if lacks_records || header.base_lsn > audit.end_lsn() {
            return Ok(false);
        }
        while let Some(lsn) = lsns.pop_if(|lsn| *lsn <= header.end_lsn()) {
            audit.apply(header, batch, lsn)?;
            if !audit.matches(open(lsn)?)? {
                mismatch_lsn = Some(lsn);
                return Ok(false);
            }
        }
        audit.apply(header, batch, Lsn::MAX)?;
        Ok(!lsns.is_empty())
    })?;
    Ok(mismatch_lsn)
}

/// Visits the intact batches of the segments that end after `lsn`, while `visit` returns true.
fn for_each_batch(
    segments: &[Surveyed],
    lsn: Lsn,
    mut visit: impl FnMut(&BatchHeader, &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    for segment in segments.iter().filter(|segment| segment.end.lsn > lsn) {
        let Some(source) = &segment.source else { continue };
        let mut window = Window::direct(Arc::clone(source));
        for region in &segment.regions {
            let Region::Intact(offsets) = region else { continue };
            let mut offset = offsets.start;
            while offset < offsets.end {
                let (header, batch) = window.intact_batch_at(offset, |_| Ok(()))??;
                if !visit(&header, &batch)? {
                    return Ok(());
                }
                offset = header.end_offset();
            }
        }
    }
    Ok(())
}
