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

mod schedule;

use std::io::{self, Read, Write};
use std::sync::Arc;

use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::file_names::{Name, TEMPORARY_SUFFIX, classify, transfer_name};
use crate::directory::files::{DirectoryInDoubt, NewFile, read_blocks, remove_if_there};
use crate::disk::{Access, Aligned, Disk, DiskFile, Entry, EntryKind};
use crate::error::fault_of;
use crate::format::checkpoint::{
    HEADER_BYTES, Kind, PIECE_BYTES, PIECE_CONTENT_BYTES, file_name, open_piece, piece_bytes,
    piece_offset, seal_piece,
};
use crate::format::table::{self, TABLE_BYTES_MAX};
use crate::format::{CheckpointHeader, Superblock, TableEntry, to_u64, to_usize};
use crate::{EpochEntry, Fault, IoFailure, Lsn};

pub use schedule::CheckpointSchedule;

/// Attempts to open a checkpoint that is being replaced again and again.
const OPEN_ATTEMPTS_MAX: u32 = 4;

/// Writes a checkpoint, and makes it durable. Fills in `content_bytes` of the header. Returns the
/// length of the file.
///
/// # Errors
/// Those of `save` and of the disk. At most a temporary file is left. After a failed sync of the
/// directory, marked by [`DirectoryInDoubt`], the checkpoint may exist or not.
pub(crate) fn write(
    disk: &dyn Disk,
    mut header: CheckpointHeader,
    save: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
) -> io::Result<u64> {
    let name = file_name(header.kind, header.lsn);
    let file = NewFile::create(disk, &name, to_u64(HEADER_BYTES))?;
    let mut writer = PieceWriter::new(Arc::clone(&file), &header);
    let mut out = Strict::new(&mut writer);
    let saved = save(&mut out);
    out.end(saved)?;
    writer.finish(&mut header)?;
    file.rename()?;
    disk.sync_directory().map_err(|error| io::Error::other(DirectoryInDoubt(error)))?;
    Ok(header.file_bytes())
}

/// Remembers a failed write, because the caller may miss it: a buffered writer that is dropped
/// without a flush ignores the error.
pub(crate) struct Strict<W> {
    out: W,
    failed: Option<io::Error>,
}

impl<W: Write> Strict<W> {
    pub(crate) fn new(out: W) -> Strict<W> {
        Strict { out, failed: None }
    }

    /// The error of the first failed write, or `saved` if no write failed.
    pub(crate) fn end(self, saved: io::Result<()>) -> io::Result<()> {
        self.failed.map_or(saved, Err)
    }
}

impl<W: Write> Write for Strict<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let copied = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
        if let Some(error) = &self.failed {
            return Err(copied(error));
        }
        self.out.write(bytes).map_err(|error| {
            let copy = copied(&error);
            if error.kind() != io::ErrorKind::Interrupted {
                self.failed = Some(error);
            }
            copy
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Writes the content of a checkpoint to a file that does not have its final name yet.
#[derive(Debug)]
pub(crate) struct PieceWriter {
    file: Arc<dyn DiskFile>,
    seed: u32,
    number: u64,
    piece: Aligned,
    filled: usize,
    content_bytes: u64,
}

impl PieceWriter {
    pub(crate) fn new(file: Arc<dyn DiskFile>, header: &CheckpointHeader) -> PieceWriter {
        let seed = header.seed();
        let piece = Aligned::zeroed(PIECE_BYTES);
        PieceWriter { file, seed, number: 0, piece, filled: 0, content_bytes: 0 }
    }

    fn flush_piece(&mut self) -> io::Result<()> {
        if self.filled == 0 {
            return Ok(());
        }
        let bytes = piece_bytes(self.filled);
        seal_piece(&mut self.piece[..bytes], self.filled, self.number, self.seed);
        self.file.write_at(&self.piece[..bytes], piece_offset(self.number))?;
        self.content_bytes += to_u64(self.filled);
        self.number += 1;
        self.filled = 0;
        Ok(())
    }

    /// Writes the rest and the header, and syncs the file.
    pub(crate) fn finish(mut self, header: &mut CheckpointHeader) -> io::Result<()> {
        self.flush_piece()?;
        header.content_bytes = self.content_bytes;
        let mut block = Aligned::zeroed(HEADER_BYTES);
        header.encode(&mut block);
        self.file.write_at(&block, 0)?;
        self.file.sync()
    }
}

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_CONTENT_BYTES - self.filled);
        self.piece[self.filled..self.filled + taken].copy_from_slice(&bytes[..taken]);
        self.filled += taken;
        if self.filled == PIECE_CONTENT_BYTES {
            self.flush_piece()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An open checkpoint, as [`Read`]. Every piece is verified before it is returned.
#[derive(Debug)]
pub struct CheckpointReader {
    file: Arc<dyn DiskFile>,
    pub(crate) header: CheckpointHeader,
    seed: u32,
    number: u64,
    piece: Aligned,
    content: std::ops::Range<usize>,
    passed_over: Vec<String>,
}

impl CheckpointReader {
    /// Opens a checkpoint, and verifies its header and the length of its file.
    pub(crate) fn open(
        disk: &dyn Disk,
        kind: Kind,
        lsn: Lsn,
        log_id: u128,
    ) -> io::Result<CheckpointReader> {
        let name = file_name(kind, lsn);
        let mut file = disk.open(&name, Access::Read)?;
        for _ in 1..OPEN_ATTEMPTS_MAX {
            // A file is opened through two descriptors. If a checkpoint replaced it in between,
            // its length would not match its header.
            if disk.has_file(&name, &*file) {
                break;
            }
            file = disk.open(&name, Access::Read)?;
        }
        let header = CheckpointHeader::decode(&read_blocks(&*file, 0, HEADER_BYTES)?)?;
        if header.log_id != log_id {
            return Err(Fault::ForeignLog.into());
        }
        if header.kind != kind || header.lsn != lsn {
            return Err(Fault::Misplaced.into());
        }
        if header.file_bytes() > file.len()? {
            return Err(Fault::Short.into());
        }
        let seed = header.seed();
        let piece = Aligned::zeroed(PIECE_BYTES);
        let number = 0;
        let content = 0..0;
        let passed_over = Vec::new();
        Ok(CheckpointReader { file, header, seed, number, piece, content, passed_over })
    }

    /// The state contains every record below this LSN, and no other.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        self.header.lsn
    }

    /// Bytes of the content.
    #[must_use]
    pub fn content_bytes(&self) -> u64 {
        self.header.content_bytes
    }

    /// Wall-clock time at which it was taken, in milliseconds since 1970.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.header.time_ms
    }

    /// Newer checkpoints that were skipped, and what is wrong with each. They stay until newer ones
    /// replace them.
    #[must_use]
    pub fn passed_over(&self) -> &[String] {
        &self.passed_over
    }

    /// Verifies all of the content. If it is valid, the reader goes back to its start. Calls
    /// `progress` for each piece.
    pub(crate) fn check(&mut self, progress: &dyn Fn()) -> io::Result<()> {
        while self.next_piece()? {
            progress();
        }
        self.number = 0;
        self.content = 0..0;
        Ok(())
    }

    /// Reads the next piece; false after the last one.
    fn next_piece(&mut self) -> io::Result<bool> {
        let content_bytes = self.header.piece_content_bytes(self.number);
        if content_bytes == 0 {
            return Ok(false);
        }
        let offset = piece_offset(self.number);
        let filled = self.file.read_direct_at(&mut self.piece, offset)?;
        open_piece(&self.piece[..filled], content_bytes, self.number, self.seed)?;
        self.content = 0..content_bytes;
        self.number += 1;
        Ok(true)
    }
}

impl Read for CheckpointReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.content.is_empty() {
            let next = self.next_piece();
            let is_there = next.map_err(|error| match fault_of(&error) {
                Some(fault) => {
                    let lsn = self.lsn();
                    let piece = self.number;
                    let what = format!("checkpoint at {lsn}: piece {piece}: {fault}");
                    io::Error::new(io::ErrorKind::InvalidData, what)
                }
                None => error,
            });
            if !is_there? {
                return Ok(0);
            }
        }
        let taken = out.len().min(self.content.len());
        let from = self.content.start;
        out[..taken].copy_from_slice(&self.piece[from..from + taken]);
        self.content.start += taken;
        Ok(taken)
    }
}

/// The LSNs of all checkpoints of a kind, newest first, valid or not.
pub(crate) fn list(disk: &dyn Disk, kind: Kind) -> io::Result<Vec<Lsn>> {
    Ok(of_kind(&disk.list()?, kind))
}

/// The newest valid checkpoint among `lsns` (newest first), and why newer ones were skipped. Calls
/// `progress` after each piece that was read.
pub(crate) fn newest(
    disk: &dyn Disk,
    kind: Kind,
    lsns: &[Lsn],
    log_id: u128,
    progress: &dyn Fn(),
) -> (Option<CheckpointReader>, Vec<String>) {
    let mut notes = Vec::new();
    for lsn in lsns {
        let opened = CheckpointReader::open(disk, kind, *lsn, log_id);
        match opened.and_then(|mut reader| reader.check(progress).map(|()| reader)) {
            Ok(mut reader) => {
                reader.passed_over.clone_from(&notes);
                return (Some(reader), notes);
            }
            Err(error) => notes.push(format!("{}: {error}; skipped", file_name(kind, *lsn))),
        }
    }
    (None, notes)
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

/// Removes all transfers, finished or not: checkpoints that came from another replica, before the
/// superblock names them.
pub(crate) fn remove_transfers(disk: &dyn Disk) -> io::Result<()> {
    for entry in disk.list()? {
        let name = entry.name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(&entry.name);
        if matches!(classify(name), Name::Transfer(_)) {
            remove_if_there(disk, &entry.name)?;
        }
    }
    Ok(())
}

/// Whether there is a transfer of this LSN, valid or not.
pub(crate) fn is_there(disk: &dyn Disk, lsn: Lsn) -> io::Result<bool> {
    Ok(disk.list()?.iter().any(|entry| entry.name == transfer_name(lsn)))
}

/// Renames the transfer at `lsn`, which the superblock names, to a checkpoint, unless that was done
/// before. With LSN 0 there is nothing to do.
pub(crate) fn install(disk: &dyn Disk, lsn: Lsn) -> Result<(), IoFailure> {
    if lsn == Lsn::NONE {
        return Ok(());
    }
    let name = transfer_name(lsn);
    let install = || -> io::Result<()> {
        if is_there(disk, lsn)? {
            disk.rename(&name, &file_name(Kind::State, lsn))?;
        }
        // The rename may also have happened before a crash, and may not be durable.
        disk.sync_directory()
    };
    install().map_err(|error| IoFailure::new("install", &name, error))
}

/// Reads all of the content, which must not be longer than `bytes_max`.
pub(crate) fn content(reader: &mut CheckpointReader, bytes_max: u64) -> io::Result<Vec<u8>> {
    let bytes = reader.content_bytes();
    if bytes > bytes_max {
        let what = format!("{bytes} bytes of content; the limit is {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    let mut content = Vec::with_capacity(to_usize(bytes));
    reader.read_to_end(&mut content)?;
    Ok(content)
}

#[cfg(test)]
mod tests;
