//! Keeps the index of streams up to date: adds new batches, and writes, merges and purges files.
//!
//! Terms:
//! - The *index* maps the records of each stream to the batches that contain them.
//! - A *view* is the source that a reader reads from: the open log, or a snapshot of its directory.
//! - A *run* is a tag in a batch that marks a range of its records: as the records of one stream,
//!   as operations on streams, as one atomic append, or as the work of one producer.
//!
//! Threads: any thread extends the index, under its lock. Only the background work calls
//! [`Streams::write_index`], which writes and merges files without that lock.

use std::io::{self, ErrorKind};

use super::batch::stream_bytes;
use super::index::{ENTRIES_IN_MEMORY, Index, Purge, merge};
use super::shared::Streams;
use crate::Lsn;
use crate::directory::files::remove_if_exists;
use crate::disk::Disk;
use crate::error::ReadError;
use crate::format::living::LivingRecords;
use crate::format::stream_runs::stream_runs;
use crate::read::{LogItem, View};

/// While the index is rebuilt, as after a restore, a file is written after this many entries.
/// Otherwise the entries of a long log would not fit into memory.
const REBUILD_ENTRIES_MAX: usize = 4 * ENTRIES_IN_MEMORY;

impl Streams {
    /// Adds the newly committed batches to the index. This is cheap while they are still in memory.
    pub(super) fn index_new_batches(&self) -> Result<(), ReadError> {
        let view = self.view();
        let mut index = self.index.lock();
        index.drop_before(view.first_lsn());
        self.extend_index(&mut index, &view, self.committed_lsn())
    }

    /// Adds the batches from the end of the index up to `end_lsn`.
    pub(super) fn extend_index(
        &self,
        index: &mut Index,
        view: &View,
        end_lsn: Lsn,
    ) -> Result<(), ReadError> {
        if index.end_lsn() < view.first_lsn() {
            // The log has dropped batches before they were indexed.
            index.restart(view.first_lsn());
        }

        // Only the process that writes the log may write index files.
        let mut can_write = matches!(view, View::Live(_));
        view.each_batch(index.end_lsn()..end_lsn, |item| {
            match item {
                LogItem::Batch { header, bytes } => {
                    let runs = stream_runs(header, bytes);
                    index.add(header, &runs, stream_bytes(header, bytes, &runs));
                }
                LogItem::Lost(lost) => index.skip_to(lost.end),
            }

            if can_write && let Some(pending) = index.pending_file(REBUILD_ENTRIES_MAX) {
                remove_files(view.disk(), index.take_obsolete_files());
                match pending.write(view.disk(), self.log_id) {
                    Ok(file) => index.add_file(&pending, file, view.first_lsn()),
                    // The entries stay in memory. The background work tries to write them later.
                    Err(_) => can_write = false,
                }
            }
            Ok(())
        })
    }

    /// Writes the entries in memory to a file if there are at least `entries_min`, and merges
    /// files. Returns whether the entries were written.
    pub(super) fn write_index(&self, entries_min: usize) -> io::Result<bool> {
        let view = self.view();
        let first_lsn = view.first_lsn();
        let disk = view.disk();
        // Remove obsolete files first, because the new file may reuse the name of one of them.
        self.remove_obsolete_files(disk);

        let pending = self.index.lock().pending_file(entries_min);
        if let Some(pending) = &pending {
            let file = pending.write(disk, self.log_id)?;
            self.index.lock().add_file(pending, file, first_lsn);
        }

        // At most one merge, because the calling thread has other work.
        let sources = self.index.lock().merge_candidates();
        if let Some(sources) = sources {
            let result = merge(disk, self.log_id, &sources, first_lsn);
            let mut index = self.index.lock();
            match result {
                Ok(merged) => index.replace(&sources, merged),
                // A file is damaged, so the index is rebuilt from the log.
                Err(error) if error.kind() == ErrorKind::InvalidData => index.restart(first_lsn),
                Err(_) => index.postpone_merge(),
            }
        }

        self.remove_obsolete_files(disk);
        Ok(pending.is_some())
    }

    /// Starts removing the entries of dead records. The checkpoint of `living` must be the horizon
    /// of compaction, or before it.
    pub(super) fn begin_index_purge(&self, living: LivingRecords) {
        // The horizon may lie inside a batch, but no batch spans two segments.
        if let Some(segment) = self.view().segments().find(living.horizon_lsn()) {
            *self.index_purge.lock() = Some(Purge::new(living, segment.header.base_lsn));
        }
    }

    /// Removes the dead entries of the next file. Returns false if no file was left.
    pub(super) fn purge_index_file(&self) -> bool {
        let mut pending = self.index_purge.lock();
        let Some(purge) = &mut *pending else { return false };
        let Some(file) = purge.next_file(&self.index.lock()) else {
            *pending = None;
            return false;
        };
        let view = self.view();
        match purge.rewrite(view.disk(), self.log_id, &file) {
            Ok(Some(purged)) => self.index.lock().replace_purged(&file, purged),
            // The file is damaged, so the index is rebuilt from the log.
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                self.index.lock().restart(view.first_lsn());
            }
            // The next round of compaction tries again.
            Ok(None) | Err(_) => {}
        }
        true
    }

    fn remove_obsolete_files(&self, disk: &dyn Disk) {
        // The index is unlocked before the files are removed.
        let names = self.index.lock().take_obsolete_files();
        remove_files(disk, names);
    }
}

fn remove_files(disk: &dyn Disk, names: Vec<String>) {
    for name in names {
        // A leftover file does no harm: it is replaced later, or the next open ignores it.
        let _ = remove_if_exists(disk, &name);
    }
}
