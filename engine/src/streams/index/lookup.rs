//! Searches the index for the batches of one stream. The entries in memory are searched while the
//! index is locked. The files are searched afterwards, and only if the record may be in one.
//!
//! A blank is a range of the log for which the index has no entries, for example because its file
//! was damaged. The index cannot tell which records of a stream lie in it.
//!
//! Invariants
//!  INDEXLOOKUP-1. A reader of new records reads no file. Test: `a_live_reader_reads_no_file`.
//!
//! Bounds: keeps at most two files open that the index has closed.

use std::io;
use std::sync::Arc;

use super::blanks::overlapping_blanks;
use super::{BadFile, BatchEntry, Blank, Index, IndexFile, Key, Query};
use crate::{Lsn, LsnRange};

/// The parts of the index that one query needs, as they were at one moment.
pub(in crate::streams) struct Lookup {
    query: Query,
    /// Oldest first.
    files: Vec<Arc<IndexFile>>,
    /// The matches after those of the files.
    recent: Vec<BatchEntry>,
    blanks: Vec<Blank>,
    /// The end of the index.
    pub(in crate::streams) end_lsn: Lsn,
}

/// The file that a search begins with.
struct FirstFile {
    position: usize,
    opened: Arc<IndexFile>,
}

impl Index {
    /// Begins a search. Performs no I/O.
    pub(in crate::streams) fn look_up(&self, query: &Query) -> Lookup {
        let blanks = self.blanks_in(&(query.lsns.start..Lsn::MAX)).to_vec();
        let mut query = query.clone();
        // The batch before an LSN matters only to tell which records a blank hides.
        if let Key::Lsn(lsn) = query.key
            && blanks.last().is_none_or(|blank| blank.lsns.end <= lsn)
        {
            query.lsns.start = query.lsns.start.max(lsn);
        }

        let mut recent = self.recent.find(&query);
        let mut files = Vec::new();
        let is_in_memory = self.recent.covers(query.lsns.start)
            || recent.first().is_some_and(|first| !query.key.is_before(first));
        if !is_in_memory && !query.lsns.is_empty() {
            let first = self.files.partition_point(|file| file.end.lsn <= query.lsns.start);
            let later = self.files[first..].iter();
            files.extend(later.take_while(|file| file.start_lsn < query.lsns.end).cloned());
            recent = self.recent.find_unsealed(&query);
        }
        Lookup { query, files, recent, blanks, end_lsn: self.end.lsn }
    }
}

impl Lookup {
    pub(in crate::streams) fn needs_files(&self) -> bool {
        !self.files.is_empty()
    }

    /// The blanks that overlap `lsns`, from the start of the query on.
    pub(in crate::streams) fn blanks_in(&self, lsns: &LsnRange) -> &[Blank] {
        overlapping_blanks(&self.blanks, lsns)
    }

    /// Returns the entry of the batch that may contain the queried record, and the following
    /// entries of the stream, in order. The caller checks for blanks between them.
    pub(in crate::streams) fn take_entries(&mut self) -> Result<Vec<BatchEntry>, BadFile> {
        let entries_max = self.query.entries_max;
        let mut matches = Vec::new();
        let mut next = 0;
        if let Some(FirstFile { position, opened }) = self.first_file()? {
            matches = self.find_in(position, &opened, entries_max)?;
            next = position + 1;
        }
        while next < self.files.len() && matches.len() < entries_max {
            let opened = self.open(next)?;
            let later = self.find_in(next, &opened, entries_max - matches.len())?;
            matches.extend(later);
            next += 1;
        }
        matches.append(&mut self.recent);
        matches.truncate(entries_max);
        Ok(matches)
    }

    /// Bisects the files for the last one with an entry of the stream at or before the queried
    /// record. `None` to begin with the oldest file.
    fn first_file(&self) -> Result<Option<FirstFile>, BadFile> {
        let key = self.query.key;
        let count = match key {
            Key::Sequence(_) => self.files.len(),
            Key::Lsn(lsn) => self.files.partition_point(|file| file.start_lsn <= lsn),
        };
        if count <= 1 {
            return Ok(None);
        }
        let mut candidates: Vec<usize> = (0..count).collect();
        let mut found = None;
        let mut step = 0;
        while !candidates.is_empty() {
            // A replay continues in the oldest file, and a reader that lags a little in the newest.
            let middle = match step {
                0 => 0,
                1 => candidates.len() - 1,
                _ => candidates.len() / 2,
            };
            step += 1;
            let position = candidates.remove(middle);
            let opened = self.open(position)?;
            let entries = self.find_in(position, &opened, 2)?;
            let Some(first) = entries.first() else { continue };
            if key.is_before(first) {
                candidates.truncate(middle);
                continue;
            }
            found = Some(FirstFile { position, opened });
            let end_sequence = first.end_sequence().unwrap_or(0);
            if entries.len() > 1 || matches!(key, Key::Sequence(wanted) if wanted < end_sequence) {
                break;
            }
            candidates.drain(..middle);
        }
        Ok(found)
    }

    fn open(&self, position: usize) -> Result<Arc<IndexFile>, BadFile> {
        self.files[position].opened().map_err(|error| self.bad_file(position, error))
    }

    fn find_in(
        &self,
        position: usize,
        opened: &IndexFile,
        entries_max: usize,
    ) -> Result<Vec<BatchEntry>, BadFile> {
        opened
            .find(self.query.stream_id.get(), self.query.key, entries_max)
            .map_err(|error| self.bad_file(position, error))
    }

    fn bad_file(&self, position: usize, error: io::Error) -> BadFile {
        BadFile { file: Arc::clone(&self.files[position]), error }
    }
}
