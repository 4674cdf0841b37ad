//! Checkpoint files: a state at one LSN, so that recovery does not need earlier records.
//!
//! `log` creates both kinds of `format::checkpoint`: the segment table, and checkpoints of the
//! application's state. `schedule` decides when. `writer` and `reader` handle a single file, and
//! this module lists, selects and removes checkpoints.
//!
//! Invariants
//!  CHECKPOINT-1. A checkpoint is synced before it is renamed into place. Older ones are removed
//!      only after that rename is durable, and the newest [`CHECKPOINTS_KEPT_MIN`] are never
//!      removed.
//!      Test: `a_power_cut_leaves_the_old_or_the_new`.
//!  CHECKPOINT-2. Content is returned only after its checksum was verified.
//!  CHECKPOINT-3. If a write of the content failed, no checkpoint is created, even if the caller's
//!      `save` callback ignores the error. Test: `an_error_that_nobody_heard_counts`.
//!
//! Crash: may leave a temporary file, which the next open removes, or one checkpoint more than
//! configured.
//! Bounds: one buffer of 64 KiB for each writer and reader, and what `parity` needs.

mod parity;
mod reader;
mod schedule;
mod transfer;
mod writer;

use std::io;

use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::file_names::{Name, classify, horizon_name};
use crate::directory::files::remove_if_exists;
use crate::disk::{Disk, Entry, EntryKind};
use crate::format::checkpoint::{Kind, file_name};
use crate::format::table::{self, TABLE_BYTES_MAX};
use crate::format::{Superblock, TableEntry};
use crate::{EpochEntry, Lsn};

pub(crate) use parity::Protection;
pub use reader::CheckpointReader;
pub(crate) use reader::{check_file, content, is_corrupt, newest, newest_reliably, stays_unusable};
pub use schedule::CheckpointSchedule;
pub(crate) use schedule::FULL_DISK_PAUSE_MS_MAX;
pub(crate) use transfer::{install, open_transfer, remove_transfers, transfer_exists};
pub(crate) use writer::{ChunkWriter, ErrorLatchingWriter, copy_unnamed, write};

/// The LSNs of all checkpoints of a kind, newest first, valid or not.
pub(crate) fn list(disk: &dyn Disk, kind: Kind) -> io::Result<Vec<Lsn>> {
    let is_checkpoint =
        |name: &str| matches!(classify(name), Name::Checkpoint(..) | Name::Horizon(_));
    Ok(lsns_of_kind(&disk.list_matching(&is_checkpoint)?, kind))
}

/// What recovery learns from the checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// Sealed segments, oldest first; empty if there is no valid table, or while a snapshot is
    /// being installed.
    pub(crate) entries: Vec<TableEntry>,
    /// The epochs that started in or before these segments.
    pub(crate) epochs: Vec<EpochEntry>,
    /// The highest LSN of a checkpoint that was written here. It is evidence that the records below
    /// it were durable.
    pub(crate) evidence_lsn: Lsn,
    /// Why newer tables were skipped.
    pub(crate) notes: Vec<String>,
}

/// Reads the newest valid segment table, and finds the highest LSN that any checkpoint proves
/// to have been durable. Ignores checkpoints that cover records which an unfinished truncation
/// discarded.
pub(crate) fn newest_table(
    disk: &dyn Disk,
    entries: &[Entry],
    superblock: &Superblock,
) -> io::Result<Table> {
    let cut = superblock.cut;
    let log_id = superblock.log_id;
    let (mut table, table_lsns) = read_headers(disk, entries, superblock, Lsn::NONE);

    let (reader, notes) = newest(disk, Kind::Segments, &table_lsns, log_id, &|| ());
    table.notes = notes;
    let Some(mut reader) = reader else { return Ok(table) };
    if cut.installs_snapshot() {
        // The table lists the segments of the log that the snapshot replaces.
        return Ok(table);
    }
    let bytes = content(&mut reader, TABLE_BYTES_MAX)?;
    match table::decode(&bytes, log_id) {
        Ok((entries, epochs)) => {
            table.entries = entries;
            table.epochs = epochs;
        }
        Err(fault) => table.notes.push(format!(
            "cannot use the stored list of segments ({fault}), so the segment files were scanned \
             instead"
        )),
    }
    Ok(table)
}

/// The highest LSN that a checkpoint after `lsn` proves to have been durable; 0 if there is none.
pub(crate) fn evidence_after(
    disk: &dyn Disk,
    entries: &[Entry],
    superblock: &Superblock,
    lsn: Lsn,
) -> Lsn {
    let (table, _) = read_headers(disk, entries, superblock, lsn.next());
    table.evidence_lsn
}

/// Reads the headers of the checkpoints from `lsn_min` on, and skips those that cover records which
/// an unfinished truncation discarded. Returns a `Table` in which only `evidence_lsn` is set, and
/// the LSNs of the segment tables.
fn read_headers(
    disk: &dyn Disk,
    entries: &[Entry],
    superblock: &Superblock,
    lsn_min: Lsn,
) -> (Table, Vec<Lsn>) {
    let cut = superblock.cut;
    let log_id = superblock.log_id;
    let mut table = Table::default();
    let mut table_lsns = Vec::new();
    for kind in [Kind::Segments, Kind::State] {
        for lsn in lsns_of_kind(entries, kind).into_iter().filter(|lsn| *lsn >= lsn_min) {
            // An unreadable or damaged checkpoint proves nothing.
            let opened = CheckpointReader::open(disk, kind, lsn, log_id).ok();
            if opened.as_ref().is_some_and(|reader| cut.voids_state(lsn, reader.header.epoch)) {
                continue;
            }
            // A checkpoint that came from another replica with a snapshot proves nothing about this
            // disk.
            let was_written_locally = kind != Kind::State || lsn > superblock.beginning.state_lsn;
            if opened.is_some() && was_written_locally {
                table.evidence_lsn = table.evidence_lsn.max(lsn);
            }
            if kind == Kind::Segments {
                table_lsns.push(lsn);
            }
        }
    }
    (table, table_lsns)
}

/// The LSNs of the checkpoints of a kind in a listing, the newest first.
fn lsns_of_kind(entries: &[Entry], kind: Kind) -> Vec<Lsn> {
    let lsn_of = |entry: &Entry| match (classify(&entry.name), entry.kind) {
        (Name::Checkpoint(entry_kind, lsn), EntryKind::File(_)) if entry_kind == kind => Some(lsn),
        // A `.horizon` file is the second copy of a checkpoint. It counts too, because the first
        // copy may be lost.
        (Name::Horizon(lsn), EntryKind::File(_)) if kind == Kind::State => Some(lsn),
        _ => None,
    };
    let mut lsns: Vec<Lsn> = entries.iter().filter_map(lsn_of).collect();
    lsns.sort_unstable_by(|a, b| b.cmp(a));
    lsns.dedup();
    lsns
}

/// Removes a checkpoint, with its second copy if it has one.
pub(crate) fn remove(disk: &dyn Disk, kind: Kind, lsn: Lsn) -> io::Result<()> {
    if kind == Kind::State {
        remove_if_exists(disk, &horizon_name(lsn))?;
    }
    remove_if_exists(disk, &file_name(kind, lsn))
}

/// Removes old checkpoints of a kind, and returns those that remain, newest first.
///
/// These checkpoints remain:
/// - The newest `kept` checkpoints, but at least [`CHECKPOINTS_KEPT_MIN`].
/// - The newest one at or below `committed_lsn`, because a replica may truncate its log down to
///   that LSN. If there is no such checkpoint, the oldest one stays instead, because the known
///   commit LSN may be lower after a restart.
/// - Those in `pinned`.
pub(crate) fn prune(
    disk: &dyn Disk,
    kind: Kind,
    kept: usize,
    committed_lsn: Option<Lsn>,
    pinned: &[Lsn],
) -> io::Result<Vec<Lsn>> {
    let lsns = list(disk, kind)?;
    let kept = kept.max(CHECKPOINTS_KEPT_MIN);
    let committed_index = committed_lsn.map(|committed_lsn| {
        let index = lsns.iter().position(|lsn| *lsn <= committed_lsn);
        index.unwrap_or(lsns.len().saturating_sub(1))
    });

    let mut remaining = Vec::with_capacity(kept + 1);
    for (index, lsn) in lsns.into_iter().enumerate() {
        if index < kept || committed_index == Some(index) || pinned.contains(&lsn) {
            remaining.push(lsn);
        } else {
            remove(disk, kind, lsn)?;
        }
    }
    Ok(remaining)
}

#[cfg(test)]
mod tests;
