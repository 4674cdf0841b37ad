//! Replaces an *outdated* index file: one in the older format, whose entries point to a batch but
//! not to the stream's records within it. The range of the file is indexed again in a separate
//! index. The file serves until that is complete.
//!
//! Crash: the next open prefers the outdated file to its shorter replacements, and removes those.

use std::io;
use std::sync::Arc;

use super::file::merge_to_level;
use super::{Index, IndexFile, LEVEL_MAX, merge};
use crate::Lsn;
use crate::disk::Disk;

impl Index {
    /// The newest outdated file that begins before `lsn`.
    pub(in crate::streams) fn outdated_file_before(&self, lsn: Lsn) -> Option<Arc<IndexFile>> {
        self.files.iter().rfind(|file| file.is_outdated() && file.start_lsn < lsn).cloned()
    }

    /// Writes and merges the files of this index, which is built to replace `outdated`.
    pub(in crate::streams) fn write_replacement(
        &mut self,
        disk: &dyn Disk,
        log_id: u128,
        outdated: &IndexFile,
    ) -> io::Result<()> {
        self.seal();
        for file in self.unwritten_files(Lsn::NONE) {
            self.replace_written(&file, file.save(disk, log_id)?);
        }
        while let Some(sources) = self.merge_candidates() {
            self.replace(&sources, merge(disk, log_id, &sources, Lsn::NONE)?);
        }
        if self.end.lsn < outdated.end.lsn {
            return Ok(());
        }

        // Small files between larger ones would never be merged.
        let level = outdated.level.min(LEVEL_MAX);
        let large = self.files.iter().rposition(|file| file.level >= LEVEL_MAX);
        let small = self.files[large.map_or(0, |position| position + 1)..].to_vec();
        if small.len() > 1 || small.iter().any(|file| file.level != level) {
            self.replace(&small, merge_to_level(disk, log_id, &small, Lsn::NONE, level)?);
        }
        Ok(())
    }

    /// Uses the files of `replacement` instead of `outdated`, unless that was dropped meanwhile.
    pub(in crate::streams) fn replace_outdated(
        &mut self,
        disk: &dyn Disk,
        outdated: &Arc<IndexFile>,
        replacement: Index,
    ) {
        if self.replace_with_blank(outdated) {
            self.fill_blank(disk, outdated.start_lsn, replacement);
        } else {
            self.abandon(replacement);
        }
    }

    /// Makes the files of an unfinished replacement obsolete.
    pub(in crate::streams) fn abandon(&mut self, mut replacement: Index) {
        replacement.restart(Lsn::NONE);
        self.obsolete_files.append(&mut replacement.obsolete_files);
    }
}
