//! Checkpoint files: a state at one LSN, so that recovery does not need earlier records. Writes
//! them atomically, and finds the newest valid one.
//!
//! There are two kinds (`format::checkpoint`). The engine lists its sealed segments, so that the
//! time to open does not depend on the length of the log. The embedder saves its state at an exact
//! LSN. `log` takes both, and `schedule` says when.
//!
//! Older checkpoints are removed only after the new one is durable, and never the last
//! [`CHECKPOINTS_KEPT_MIN`].
//!
//! Invariants
//!  Q1. A checkpoint gets its name after it was synced. Older ones are removed after its name is
//!      durable.
//!                                                      test
//!                                                      `a_power_cut_leaves_the_old_or_the_new`
//!  Q2. Content is returned only after its checksum was verified.
//!  Q3. If a write of the content failed, there is no checkpoint, even if `save` returns success.
//!                                                      test `an_error_that_nobody_heard_counts`
//!
//! Crash: a temporary file, which the next open removes; or one checkpoint more than configured.
//! Bounds: one piece of memory for each writer and reader.

mod reader;
mod schedule;
mod transfer;
mod writer;

use std::io;

use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::file_names::{Name, classify};
use crate::directory::files::remove_if_there;
use crate::disk::{Disk, Entry, EntryKind};
use crate::format::checkpoint::{Kind, file_name};
use crate::format::table::{self, TABLE_BYTES_MAX};
use crate::format::{Superblock, TableEntry};
use crate::{EpochEntry, Lsn};

pub use reader::CheckpointReader;
pub(crate) use reader::{content, newest};
pub use schedule::CheckpointSchedule;
pub(crate) use transfer::{install, is_there, remove_transfers};
pub(crate) use writer::{PieceWriter, Strict, write};

/// The LSNs of all checkpoints of a kind, newest first, valid or not.
pub(crate) fn list(disk: &dyn Disk, kind: Kind) -> io::Result<Vec<Lsn>> {
    Ok(of_kind(&disk.list()?, kind))
}

/// What recovery learns from the checkpoints.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// Sealed segments, oldest first; empty if there is no valid table, or while a snapshot is
    /// being installed.
    pub(crate) entries: Vec<TableEntry>,
    /// The epochs that started in or before them.
    pub(crate) epochs: Vec<EpochEntry>,
    /// Records below it were durable when a checkpoint was taken.
    pub(crate) evidence_lsn: Lsn,
    pub(crate) notes: Vec<String>,
}

/// Reads the newest valid table of segments, and finds out what the headers of all checkpoints
/// prove. Ignores checkpoints that a cut made void.
pub(crate) fn newest_table(
    disk: &dyn Disk,
    entries: &[Entry],
    superblock: &Superblock,
) -> io::Result<Table> {
    let cut = superblock.cut;
    let log_id = superblock.log_id;
    let mut table = Table::default();
    let mut tables = Vec::new();
    for kind in [Kind::Segments, Kind::State] {
        for lsn in of_kind(entries, kind) {
            // An unreadable or damaged checkpoint proves nothing.
            let header = CheckpointReader::open(disk, kind, lsn, log_id).ok();
            if header.as_ref().is_some_and(|r| cut.voids_state(lsn, r.header.epoch)) {
                continue;
            }
            // A checkpoint of another replica proves nothing about this disk.
            let is_own = kind != Kind::State || lsn > superblock.beginning.state_lsn;
            if header.is_some() && is_own {
                table.evidence_lsn = table.evidence_lsn.max(lsn);
            }
            if kind == Kind::Segments {
                tables.push(lsn);
            }
        }
    }
    let (reader, notes) = newest(disk, Kind::Segments, &tables, log_id, &|| ());
    table.notes = notes;
    // A snapshot is being installed, and the table lists segments of the old log.
    let reader = reader.filter(|_| !superblock.cut.installs_snapshot());
    let Some(mut reader) = reader else { return Ok(table) };
    let bytes = content(&mut reader, TABLE_BYTES_MAX)?;
    match table::decode(&bytes, log_id) {
        Ok((entries, epochs)) => (table.entries, table.epochs) = (entries, epochs),
        Err(fault) => table
            .notes
            .push(format!("table of segments: {fault}; the segments were examined instead")),
    }
    Ok(table)
}

/// The LSNs of the checkpoints of a kind in a listing, the newest first.
fn of_kind(entries: &[Entry], kind: Kind) -> Vec<Lsn> {
    let lsn_of = |entry: &Entry| match (classify(&entry.name), entry.kind) {
        (Name::Checkpoint(its_kind, lsn), EntryKind::File(_)) if its_kind == kind => Some(lsn),
        _ => None,
    };
    let mut found: Vec<Lsn> = entries.iter().filter_map(lsn_of).collect();
    found.sort_unstable_by(|a, b| b.cmp(a));
    found
}

/// Removes all checkpoints of a kind except the newest `kept`, of which there are at least
/// [`CHECKPOINTS_KEPT_MIN`]. Returns those that are left, newest first. A replica may truncate its
/// log down to `committed_lsn`. So the newest checkpoint at or below that LSN stays as well. If
/// there is none, the oldest one stays, because after an open a lower LSN may be known as
/// committed. Those in `others` stay, too.
pub(crate) fn prune(
    disk: &dyn Disk,
    kind: Kind,
    kept: usize,
    committed_lsn: Option<Lsn>,
    others: &[Lsn],
) -> io::Result<Vec<Lsn>> {
    let lsns = list(disk, kind)?;
    let kept = kept.max(CHECKPOINTS_KEPT_MIN);
    let stays = committed_lsn.map(|committed_lsn| {
        let found = lsns.iter().position(|lsn| *lsn <= committed_lsn);
        found.unwrap_or(lsns.len().saturating_sub(1))
    });
    let mut left = Vec::with_capacity(kept + 1);
    for (nth, lsn) in lsns.into_iter().enumerate() {
        if nth < kept || stays == Some(nth) || others.contains(&lsn) {
            left.push(lsn);
        } else {
            remove_if_there(disk, &file_name(kind, lsn))?;
        }
    }
    Ok(left)
}

#[cfg(test)]
mod tests;
