//! Keeps the index of streams up to date: adds new batches, rebuilds blanks, and writes, merges and
//! purges files. A blank is a range of the log for which the index has no entries.
//!
//! Threads: any thread extends the index and rebuilds blanks. Only the background work calls
//! [`Streams::write_index`]. The index is never locked while the disk is read: see [`IndexLocks`].

mod rewriting;

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use self::rewriting::Upgrade;
use super::Streams;
use crate::Lsn;
use crate::directory::files::remove_if_exists;
use crate::disk::Disk;
use crate::error::{IoFailure, ReadError, is_file_content_error};
use crate::format::living::LivingRecords;
use crate::format::stream_runs::stream_runs;
use crate::jobs::Job;
use crate::read::{Records, View};
use crate::streams::batch::stream_bytes;
use crate::streams::error::StreamError;
use crate::streams::index::{Blank, BlankCause, Index, IndexFile, Purge, entries_of, merge};
use crate::sync::plain::{Mutex, MutexGuard};

/// How long a client of a replica waits for the index, and how long the background work rebuilds
/// blanks before it does its other work.
pub(in crate::streams) const INDEX_WAIT_MS: u64 = 1000;
/// If whole segments of this total size are not indexed, as after a restore, they become a blank.
/// Reads of newer records then need not wait for them.
const BACKLOG_BYTES_MAX: u64 = 32 << 20;
/// An extension that fills this many files writes them itself, to limit its memory.
const UNWRITTEN_FILES_MAX: usize = 4;

/// The locks that are held during slow work on the index. A thread waits for them in this order,
/// and before it locks the index.
#[derive(Debug, Default)]
pub(super) struct IndexLocks {
    /// Held while files of the index are written or replaced. No reader waits for it.
    files: Mutex<Upgrade>,
    /// Held during each step of the rebuild of a blank.
    rebuild: Mutex<()>,
    /// Held while batches are added. Only the readers of those batches wait for it.
    extension: Mutex<()>,
}

impl Streams {
    /// Adds the newly committed batches to the index. This is cheap while they are still in memory.
    pub(in crate::streams) fn index_new_batches(&self) -> Result<(), ReadError> {
        let view = self.view();
        let _guard = self.index_locks.extension.lock();
        self.index.lock().drop_before(view.first_lsn());
        self.extend_index(&view)
    }

    /// Extends the index for a reader, unless it has reached `lsn`.
    pub(in crate::streams) fn index_up_to(&self, view: &View, lsn: Lsn) -> Result<(), StreamError> {
        if self.index.lock().end_lsn() >= lsn {
            return Ok(());
        }
        let _guard = lock_for_read(view, &self.index_locks.extension)?;
        Ok(self.extend_index(view)?)
    }

    /// Adds the committed batches after the end of the index. The caller has the lock for that.
    fn extend_index(&self, view: &View) -> Result<(), ReadError> {
        let end_lsn = self.committed_lsn();
        let mut index = self.index.lock();
        if index.end_lsn() < view.first_lsn() {
            // The log has dropped batches before they were indexed.
            index.restart(view.first_lsn());
        }

        if let Some(lsn) = end_of_backlog(view, index.end_lsn(), end_lsn) {
            index.defer_to(lsn);
        }
        if index.end_lsn() >= end_lsn {
            return Ok(());
        }
        let from_lsn = index.recent_lsn();
        drop(index);

        let mut sealed_count = 0;
        while scan(&self.index, view, Lsn::MAX, end_lsn)? == ScanEnd::FileDue {
            self.index.lock().seal();
            sealed_count += 1;
            if sealed_count >= UNWRITTEN_FILES_MAX
                && let Some(_guard) = self.index_locks.files.try_lock()
            {
                self.try_write_files(&self.index, view, from_lsn);
            }
        }
        Ok(())
    }

    /// Tries to write the files in memory from `from_lsn` on.
    fn try_write_files(&self, index: &Mutex<Index>, view: &View, from_lsn: Lsn) {
        // Only the process that writes the log may write index files.
        if matches!(view, View::Live(_)) {
            let obsolete = index.lock().take_obsolete_files();
            remove_files(view.disk(), obsolete);
            let unwritten = index.lock().unwritten_files(from_lsn);
            for file in unwritten {
                // After an error, the background work writes the file or reports why it cannot.
                let Ok(written) = file.save(view.disk(), self.log_id) else { return };
                index.lock().replace_written(&file, written);
            }
        }
    }

    /// Rebuilds the blanks whose batches are readable, for about [`INDEX_WAIT_MS`].
    pub(in crate::streams) fn rebuild_blanks(&self) -> Result<(), StreamError> {
        let view = self.view();
        let mut from_lsn = Lsn::NONE;
        let mut deadline_ms = None;
        loop {
            let index = self.index.lock();
            let blanks = index.blanks_in(&(from_lsn..Lsn::MAX));
            let Some(blank) = blanks.iter().find(|blank| can_rebuild(&view, blank)) else {
                return Ok(());
            };
            let start_lsn = blank.lsns.start.max(from_lsn);
            drop(index);

            let now_ms = view.disk().elapsed_ms();
            if now_ms > *deadline_ms.get_or_insert(now_ms + INDEX_WAIT_MS) {
                return Ok(());
            }
            from_lsn = self.rebuild_step(&view, start_lsn)?;
        }
    }

    /// Rebuilds about one file of the blank that begins at `start_lsn`. Returns the LSN at which
    /// the next step continues. Batches that cannot be read remain blanks.
    pub(in crate::streams) fn rebuild_step(
        &self,
        view: &View,
        start_lsn: Lsn,
    ) -> Result<Lsn, StreamError> {
        let _guard = lock_for_read(view, &self.index_locks.rebuild)?;
        let blank = self.index.lock().blanks_in(&(start_lsn..start_lsn.next())).first().cloned();
        // Another thread may have done this step meanwhile.
        let Some(blank) = blank else { return Ok(start_lsn) };

        let rebuilt = Mutex::new(Index::starting_at(start_lsn));
        match scan(&rebuilt, view, blank.lsns.end, view.end_lsn()) {
            Err(_) if start_lsn < view.first_lsn() => return Ok(view.first_lsn()),
            Err(error) => return Err(error.into()),
            Ok(_) if rebuilt.lock().end_lsn() == start_lsn => {
                return Err(ReadError::OutOfRange { lsn: start_lsn, range: view.range() }.into());
            }
            Ok(_) => {}
        }

        if matches!(view, View::Live(_)) {
            // The new file may reuse the name of the damaged one.
            self.remove_obsolete_files(view.disk());
        }
        rebuilt.lock().seal();
        self.try_write_files(&rebuilt, view, start_lsn);
        let rebuilt = rebuilt.into_inner();
        let end_lsn = rebuilt.end_lsn();
        self.index.lock().fill_blank(view.disk(), start_lsn, rebuilt);
        if let Some(_guard) = self.index_locks.files.try_lock() {
            self.index.lock().close_old_files(view.shared_disk(), self.log_id);
        }
        Ok(end_lsn)
    }

    /// Writes the sealed files that are in memory, merges files, and replaces outdated ones.
    pub(in crate::streams) fn write_index(&self) -> io::Result<()> {
        let view = self.view();
        let disk = view.disk();
        let mut upgrade = self.index_locks.files.lock();
        // Remove obsolete files first, because a new file may reuse the name of one of them.
        self.remove_obsolete_files(disk);

        let unwritten = self.index.lock().unwritten_files(Lsn::NONE);
        for file in unwritten {
            let written = file.save(disk, self.log_id)?;
            self.index.lock().replace_written(&file, written);
        }

        // At most one merge, because the calling thread has other work.
        let sources = self.index.lock().merge_candidates();
        if let Some(sources) = sources {
            match merge(disk, self.log_id, &sources, view.first_lsn()) {
                Ok(merged) => self.index.lock().replace(&sources, merged),
                Err(_) if self.discard_damaged(disk, &sources) => {}
                Err(error) => {
                    self.index.lock().postpone_merge();
                    if let View::Live(shared) = &view {
                        shared
                            .jobs
                            .record_error(Job::Index, format_args!("cannot merge files: {error}"));
                    }
                }
            }
        }

        self.upgrade_step(&view, &mut upgrade);
        self.index.lock().close_old_files(view.shared_disk(), self.log_id);
        self.remove_obsolete_files(disk);
        Ok(())
    }

    /// Reads `files`, and discards the damaged ones. Returns whether there was one.
    fn discard_damaged(&self, disk: &dyn Disk, files: &[Arc<IndexFile>]) -> bool {
        let mut has_discarded = false;
        for file in files {
            if let Err(error) = file.verify()
                && is_file_content_error(&error)
            {
                self.index.lock().discard(disk, file, &error);
                has_discarded = true;
            }
        }
        has_discarded
    }

    /// Starts removing the entries of dead records. The checkpoint of `live` must be the horizon
    /// of compaction, or before it.
    pub(in crate::streams) fn begin_index_purge(&self, live: LivingRecords) {
        // The horizon may lie inside a batch, but no batch spans two segments.
        if let Some(segment) = self.view().segments().find(live.horizon_lsn()) {
            *self.index_purge.lock() = Some(Purge::new(live, segment.header.base_lsn));
        }
    }

    /// Removes the dead entries of the next file. Returns false if no file was left.
    pub(in crate::streams) fn purge_index_file(&self) -> bool {
        let mut pending = self.index_purge.lock();
        let Some(purge) = &mut *pending else { return false };
        let _guard = self.index_locks.files.lock();
        let Some(file) = purge.next_file(&self.index.lock()) else {
            *pending = None;
            return false;
        };
        let view = self.view();
        match purge.rewrite(view.disk(), self.log_id, &file) {
            Ok(Some(purged)) => self.index.lock().replace_written(&file, purged),
            Ok(None) => {}
            // The next round of compaction tries again.
            Err(_) => {
                self.discard_damaged(view.disk(), &[file]);
            }
        }
        self.index.lock().close_old_files(view.shared_disk(), self.log_id);
        true
    }

    fn remove_obsolete_files(&self, disk: &dyn Disk) {
        // The index is unlocked before the files are removed.
        let names = self.index.lock().take_obsolete_files();
        remove_files(disk, names);
    }
}

/// Why [`scan`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScanEnd {
    Complete,
    /// The newest entries fill a file, and more batches follow.
    FileDue,
}

/// Adds the next batches that begin before `stop_lsn`, and do not reach past `readable_lsn`.
/// Damaged and lost records become blanks.
fn scan(
    index: &Mutex<Index>,
    view: &View,
    stop_lsn: Lsn,
    readable_lsn: Lsn,
) -> Result<ScanEnd, ReadError> {
    let indexed_lsn = || index.lock().end_lsn();
    let mut records = Records::new(view.clone(), indexed_lsn()..readable_lsn)?;
    while indexed_lsn() < stop_lsn.min(readable_lsn) {
        if index.lock().is_file_due() {
            return Ok(ScanEnd::FileDue);
        }
        match records.next_batch() {
            Ok(Some((header, bytes))) => {
                let runs = stream_runs(&header, &bytes);
                let entries = entries_of(&header, &bytes, &runs);
                let record_bytes = stream_bytes(&header, &bytes, &runs);
                index.lock().add(&header, &runs, &entries, record_bytes);
                continue;
            }
            Ok(None) => break,
            Err(ReadError::Lost { range }) => {
                index.lock().skip_to(range.end.min(stop_lsn), BlankCause::Lost)
            }
            Err(error) => match records.end_of_damage(&error).map(|lsn| lsn.min(stop_lsn)) {
                Some(lsn) if lsn <= readable_lsn => {
                    index.lock().skip_to(lsn, BlankCause::Damaged(error))
                }
                _ => return Err(error),
            },
        }
        // An error ends a reader, so a new one continues after the blank.
        records = Records::new(view.clone(), indexed_lsn()..readable_lsn)?;
    }
    Ok(ScanEnd::Complete)
}

/// The start of the segment with `end_lsn`, if more than [`BACKLOG_BYTES_MAX`] lie between that
/// segment and the one with `indexed_lsn`.
fn end_of_backlog(view: &View, indexed_lsn: Lsn, end_lsn: Lsn) -> Option<Lsn> {
    let segments = view.segments();
    let first = segments.find(indexed_lsn)?;
    let last = segments.find(end_lsn)?;
    let between = (first.number() + 1..last.number()).filter_map(|number| segments.get(number));
    let bytes: u64 = between.map(|segment| segment.extent().end_offset).sum();
    (bytes > BACKLOG_BYTES_MAX).then_some(last.header.base_lsn)
}

/// Whether the batches of a blank are expected to be readable.
pub(in crate::streams) fn can_rebuild(view: &View, blank: &Blank) -> bool {
    match blank.cause {
        BlankCause::NoFile | BlankCause::Pending => true,
        BlankCause::Damaged(_) => view.is_believed_intact(blank.lsns.start),
        BlankCause::Lost => false,
    }
}

/// Whether reads time out instead of blocking. The client of a server retries, and meanwhile its
/// memory budget is free for other clients.
pub(in crate::streams) fn has_impatient_readers(view: &View) -> bool {
    matches!(view, View::Live(shared) if shared.config.is_replica)
}

/// Takes a lock that is held while batches are indexed.
fn lock_for_read<'a, T>(
    view: &View,
    mutex: &'a Mutex<T>,
) -> Result<MutexGuard<'a, T>, StreamError> {
    if !has_impatient_readers(view) {
        return Ok(mutex.lock());
    }
    mutex.try_lock_for(Duration::from_millis(INDEX_WAIT_MS)).ok_or_else(rebuilding_error)
}

pub(in crate::streams) fn rebuilding_error() -> StreamError {
    let reason = "the index is being rebuilt from the log: try again";
    index_error(io::Error::new(ErrorKind::TimedOut, reason))
}

pub(in crate::streams) fn index_error(error: io::Error) -> StreamError {
    IoFailure::new("read", "the stream index", error).into()
}

fn remove_files(disk: &dyn Disk, names: Vec<String>) {
    for name in names {
        // A leftover file does no harm: it is replaced later, or the next open ignores it.
        let _ = remove_if_exists(disk, &name);
    }
}
