//! Writes the new files of a repaired log and replaces the damaged ones.
//!
//! The order of the steps makes a repair crash-safe. For each segment, the new file is written,
//! synced and read back, and the old file gets a second name. Next, the files derived from the old
//! one are removed, and the new file is renamed into place. A new superblock is written last,
//! because the log can be opened from then on.
//!
//! Crash: each name refers to the old or the new file. Copies and temporary files may be left.

use std::io;
use std::sync::Arc;

use super::checkpoints::RepairableFile;
use super::plan::{EarlyEnd, Plan};
use super::space::Files;
use super::survey::{Region, Surveyed};
use super::{RepairError, low_space};
use crate::checkpoint::{CheckpointReader, Protection};
use crate::directory::fence;
use crate::directory::files::{NewFile, Target, copy, remove_if_exists};
use crate::directory::originals::{keep, rename_aside};
use crate::directory::superblock::{FILE_NAME, SuperblockStore};
use crate::disk::{Disk, DiskFile};
use crate::error::none_if_missing_or_damaged;
use crate::format::checkpoint::{Kind, file_name as checkpoint_name};
use crate::format::superblock::Requirements;
use crate::format::{CompactionState, Missing, Superblock, Truncations, file_name, parity};
use crate::segment::batches::Window;
use crate::segment::parity::Parity;
use crate::segment::rewriter::{Rewriter, lost_range};
use crate::wal::scan::Chain;
use crate::{IoFailure, checkpoint};

/// What becomes of the files that a repair replaces.
#[derive(Clone, Copy)]
pub(super) enum Originals<'a> {
    Keep,
    Overwrite(&'a Files),
}

/// Deletes files whose space the repair needs.
pub(super) fn free_space(disk: &dyn Disk, names: &[String]) -> Result<(), IoFailure> {
    if names.is_empty() {
        return Ok(());
    }
    for name in names {
        remove_if_exists(disk, name).map_err(|error| IoFailure::new("remove", name, error))?;
    }
    // Some file systems reuse space only after its release is durable.
    disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))
}

/// Carries out a plan. Returns the names under which the replaced files are kept.
pub(super) fn carry_out(
    disk: &dyn Disk,
    plan: &Plan,
    originals: Originals<'_>,
) -> Result<Vec<String>, RepairError> {
    if plan.needs_fence() {
        fence::request(disk)?;
    }
    let mut kept = Vec::new();
    // Set the unusable files aside first. A damaged segment table may be among them, and
    // `remove_derived_files` would delete it without keeping it (REPAIR-1).
    for name in plan.damaged_files.iter().chain(&plan.mismatching_checkpoints) {
        let new_name =
            rename_aside(disk, name).map_err(|error| IoFailure::new("rename", name, error))?;
        kept.push(new_name);
    }

    for file in &plan.repairable_checkpoints {
        rebuild_checkpoint(disk, plan, originals, file, &mut kept)
            .map_err(|error| IoFailure::new("repair", &file.name, error))?;
    }

    for segment in plan.segments.iter().filter(|segment| segment.needs_rebuild()) {
        let rebuilt = match originals {
            Originals::Keep => rebuild_segment(disk, plan, segment, &mut kept),
            Originals::Overwrite(files) => {
                low_space::rebuild_segment(disk, plan, segment, files.method_for(plan, segment))
            }
        };
        let name = file_name(segment.header.segment);
        rebuilt.map_err(|error| IoFailure::new("repair", &name, error))?;
    }

    if plan.has_new_superblock() {
        replace_superblock(disk, plan, &mut kept)?;
    } else if plan.changes_superblock() {
        let mut superblock = SuperblockStore::open(disk)?;
        superblock.repair_copies(disk)?;
        superblock.change(|superblock| apply_to_superblock(plan, superblock))?;
    }
    disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
    Ok(kept)
}

/// Replaces a superblock that has no valid copy by the one that the plan has derived.
fn replace_superblock(
    disk: &dyn Disk,
    plan: &Plan,
    kept: &mut Vec<String>,
) -> Result<(), RepairError> {
    let failed = |error| IoFailure::new("repair", FILE_NAME, error);
    kept.extend(keep(disk, FILE_NAME).map_err(failed)?);
    remove_if_exists(disk, FILE_NAME).map_err(failed)?;
    let requirements = Requirements { level: plan.level, ..Requirements::NONE };
    // Nothing counts as erased, so the next open repeats the last erasure.
    let compaction =
        CompactionState { horizon_lsn: plan.horizon_lsn, ..CompactionState::default() };
    SuperblockStore::create_compacted(disk, plan.superblock.clone(), requirements, compaction)?;
    Ok(())
}

/// Updates an intact superblock: where the log of a copied directory ends, and whether this replica
/// still has to fetch lost records.
fn apply_to_superblock(plan: &Plan, superblock: &mut Superblock) {
    if plan.accepts_loss {
        // Forget that this replica has lost records, so that it counts towards quorums again.
        superblock.missing = Missing::default();
    }
    if let Some(EarlyEnd { cut, reached_lsn }) = plan.early_end {
        // The next open finishes the cut.
        superblock.cut = cut;
        superblock.promised_epoch = cut.epoch;
        let count = superblock.truncations.count + 1;
        superblock.truncations = Truncations { count, last_lsn: cut.lsn };
        if !plan.accepts_loss {
            // The replica does not count towards quorums until it has these records again.
            let end_lsn = reached_lsn.max(superblock.missing.end_lsn);
            superblock.missing = Missing { end_lsn, epoch: cut.epoch };
        }
    }
}

/// Replaces a file of a checkpoint, and adds the name of the old file's copy to `kept`.
fn rebuild_checkpoint(
    disk: &dyn Disk,
    plan: &Plan,
    originals: Originals<'_>,
    damaged: &RepairableFile,
    kept: &mut Vec<String>,
) -> io::Result<()> {
    let content = CheckpointReader::open(disk, Kind::State, damaged.lsn, plan.superblock.log_id)?;
    let file = checkpoint::copy_unnamed(
        Target::free_space(disk),
        &damaged.name,
        content,
        Protection::Parity,
    )?;
    if matches!(originals, Originals::Keep) {
        kept.extend(keep(disk, &damaged.name)?);
    }
    rename_durably(disk, file)
}

/// Replaces the file of a segment, and adds the name of the old file's copy to `kept`. The method
/// depends on whether parity rebuilds none, all or some of the damage.
fn rebuild_segment(
    disk: &dyn Disk,
    plan: &Plan,
    segment: &Surveyed,
    kept: &mut Vec<String>,
) -> io::Result<()> {
    let name = file_name(segment.header.segment);
    let create_file = || NewFile::create(disk, &name, segment.header.segment_bytes);

    // Reads from `source` return the old file with the blocks that parity can rebuild.
    let Some(source) = segment.source.as_deref().filter(|_| segment.uses_parity) else {
        // Parity rebuilds nothing: write the intact batches, with lost ranges between them.
        let file = create_file()?;
        write_regions(plan, segment, &file)?;
        kept.extend(keep(disk, &name)?);
        return install_changed_segment(disk, segment, file);
    };

    if let Some(parity) = sufficient_parity(disk, segment, source)? {
        // Parity restores every byte, so it stays valid, and so do the segment tables.
        let file = create_file()?;
        parity.restore(source, &**file, &|| ())?;
        kept.extend(keep(disk, &name)?);
        return rename_durably(disk, file);
    }

    // Parity rebuilds only some blocks, and is removed before the final file is in place. A crash
    // between those two steps would lose the rebuilt blocks, so an interim file stores them first.
    let interim_file = create_file()?;
    copy(source, &**interim_file)?;
    kept.extend(keep(disk, &name)?);
    interim_file.publish()?;

    let file = create_file()?;
    write_regions(plan, segment, &file)?;
    install_changed_segment(disk, segment, file)
}

/// Puts `file` in the place of a segment whose original bytes it does not reproduce.
fn install_changed_segment(
    disk: &dyn Disk,
    segment: &Surveyed,
    file: NewFile<'_>,
) -> io::Result<()> {
    remove_derived_files(disk, segment.header.segment)?;
    rename_durably(disk, file)
}

/// The parity of a segment, if it restores the complete file from `source`. The parity inside a
/// packed segment does not count, because a repair writes a plain file.
pub(super) fn sufficient_parity(
    disk: &dyn Disk,
    segment: &Surveyed,
    source: &dyn DiskFile,
) -> io::Result<Option<Parity>> {
    if segment.has_losses() || !segment.source_has_ends {
        return Ok(None);
    }
    let header = &segment.header;
    let parity = none_if_missing_or_damaged(Parity::open(
        disk,
        header.log_id,
        header.segment,
        header.segment_bytes,
    ))?;
    Ok(parity.filter(|parity| !parity.is_embedded() && parity.matches(source, &|| ())))
}

/// Removes the files that were derived from the old segment: its parity, and the tables of
/// segments. Both are regenerated once the log is open.
pub(super) fn remove_derived_files(disk: &dyn Disk, number: u64) -> io::Result<()> {
    remove_if_exists(disk, &parity::file_name(number))?;
    remove_segment_tables(disk)
}

pub(super) fn remove_segment_tables(disk: &dyn Disk) -> io::Result<()> {
    for lsn in checkpoint::list(disk, Kind::Segments)? {
        remove_if_exists(disk, &checkpoint_name(Kind::Segments, lsn))?;
    }
    disk.sync_directory()
}

/// Gives a file that is already synced its final name, durably.
pub(super) fn rename_durably(disk: &dyn Disk, file: NewFile<'_>) -> io::Result<()> {
    file.rename()?;
    disk.sync_directory()
}

/// Writes the intact batches of a segment to `file`. Each damaged region becomes a lost range: a
/// batch that marks its records as lost.
fn write_regions(plan: &Plan, segment: &Surveyed, file: &Arc<dyn DiskFile>) -> io::Result<()> {
    let mut rewriter = Rewriter::new(Arc::clone(file), &segment.header, plan.superblock.cut);
    put_regions(plan, segment, &mut rewriter)?;
    rewriter.finish(&segment.header, segment.sealing, &|_| ())
}

/// Passes the batches of the repaired segment to `rewriter`.
pub(super) fn put_regions(
    plan: &Plan,
    segment: &Surveyed,
    rewriter: &mut Rewriter,
) -> io::Result<()> {
    let header = &segment.header;
    for region in &segment.regions {
        match region {
            Region::Intact(offsets) => {
                let source =
                    segment.source.as_ref().expect("a segment with intact regions has a file");
                rewriter.copy(&mut Window::direct(Arc::clone(source)), offsets.end, &|_| Ok(()))?;
            }
            Region::Lost(loss) => {
                let chain = &rewriter.chain;
                // Recovery ignores batches after a cut (the point of an unfinished truncation)
                // unless their epoch is newer than the cut's. So choose an epoch above that of any
                // cut.
                let epoch = plan.superblock.promised_epoch.max(chain.epoch).next();
                // The time lies between those of the neighbouring batches: the segment was started
                // after all batches of earlier segments.
                let time_ms = chain.time_ms.max(header.time_ms);
                let chain = Chain { epoch, time_ms, ..chain.clone() };
                let (batch, block) = lost_range(&chain, loss.lost);
                rewriter.put(&batch, &block)?;
            }
        }
    }

    let end = rewriter.chain.position();
    if end.lsn != segment.end.lsn || end.offset != segment.end.offset {
        return Err(io::Error::other("the segment changed during the repair"));
    }
    Ok(())
}
