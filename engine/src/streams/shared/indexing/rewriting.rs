//! Replaces index files that are in use: outdated ones, and those with checksums of erased records.
//!
//! A file is outdated if an earlier version wrote it, without the places of records in their
//! batches. An erasure removes dead records from all files, so their checksums must go too. A blank
//! is a range of the log for which the index has no entries.
//!
//! Invariants
//!  REWRITING-1. When an erasure is finished, no index file has a checksum of an erased record.
//!     Test: `an_erasure_covers_the_checksums_of_runs`.
//!  REWRITING-2. An outdated file serves until it is replaced, or until its replacement reaches
//!     lost records. Test: `outdated_files_serve_until_they_are_replaced`.

use std::io;

use super::{remove_files, scan};
use crate::Lsn;
use crate::directory::file_names::{Name, TEMPORARY_SUFFIX, classify};
use crate::directory::files::remove_if_exists;
use crate::format::living::LivingRecords;
use crate::read::View;
use crate::streams::index::{BlankCause, ErasedRecords, Index, IndexFile};
use crate::streams::shared::Streams;
use crate::sync::plain::Mutex;

/// The progress of the replacement of outdated files, from the newest one back.
#[derive(Debug, Default)]
pub(super) struct Upgrade {
    /// The files from this LSN on are replaced, or stay until the next open.
    done_lsn: Option<Lsn>,
    unfinished: Option<Replacement>,
}

#[derive(Debug)]
struct Replacement {
    outdated_name: String,
    index: Index,
}

impl Streams {
    /// Takes one step in replacing the newest outdated file: indexes about one file's worth of its
    /// batches again, and swaps the result in once it covers them all.
    pub(super) fn upgrade_step(&self, view: &View, upgrade: &mut Upgrade) {
        if upgrade.done_lsn == Some(Lsn::NONE) {
            return;
        }
        let outdated = self.index.lock().outdated_file_before(upgrade.done_lsn.unwrap_or(Lsn::MAX));
        let is_overtaken = |unfinished: &mut Replacement| {
            outdated.as_ref().is_none_or(|file| file.name != unfinished.outdated_name)
                || unfinished.index.end_lsn() < view.first_lsn()
        };
        if let Some(overtaken) = upgrade.unfinished.take_if(is_overtaken) {
            self.index.lock().abandon(overtaken.index);
            return;
        }
        let Some(outdated) = outdated else {
            upgrade.done_lsn = Some(Lsn::NONE);
            return;
        };

        let lsns = outdated.lsns();
        let index = Mutex::new(match upgrade.unfinished.take() {
            Some(unfinished) => unfinished.index,
            None => Index::starting_at(lsns.start.max(view.first_lsn())),
        });
        let has_advanced = self.extend_replacement(view, &index, &outdated);
        let index = index.into_inner();
        if !has_advanced {
            upgrade.done_lsn = Some(lsns.start);
            let covers_loss =
                index.blanks_in(&lsns).iter().any(|blank| matches!(blank.cause, BlankCause::Lost));
            let mut current = self.index.lock();
            current.abandon(index);
            if covers_loss {
                // A repair by version 0.1.0 has left the entries of discarded records, which hide
                // the records that reuse their sequence numbers.
                current.replace_with_blank(&outdated);
            }
        } else if index.end_lsn() >= lsns.end {
            self.index.lock().replace_outdated(view.disk(), &outdated, index);
        } else {
            upgrade.unfinished = Some(Replacement { outdated_name: outdated.name.clone(), index });
        }
    }

    /// Adds the next batches of `outdated` to its replacement `index`, and writes that. Returns
    /// false if the file cannot be replaced: the disk is full, or some of its batches cannot be
    /// read now.
    fn extend_replacement(&self, view: &View, index: &Mutex<Index>, outdated: &IndexFile) -> bool {
        let lsns = outdated.lsns();
        let from_lsn = index.lock().end_lsn();
        let scanned = scan(index, view, lsns.end, view.end_lsn());
        let mut index = index.lock();
        let has_advanced = scanned.is_ok()
            && index.end_lsn() > from_lsn
            && index.blanks_in(&lsns).is_empty()
            && index.write_replacement(view.disk(), self.log_id, outdated).is_ok();
        index.close_old_files(view.shared_disk(), self.log_id);
        remove_files(view.disk(), index.take_obsolete_files());
        has_advanced
    }

    /// Removes the checksums of dead records from the index files (REWRITING-1). The segments must
    /// be compacted already. The caller then syncs the directory.
    pub(in crate::streams) fn erase_from_index(&self, live: &LivingRecords) -> io::Result<()> {
        let view = self.view();
        let disk = view.disk();
        let erased = ErasedRecords { live, first_lsn: view.first_lsn() };
        self.settle_entries();

        let end_lsn = live.horizon_lsn().max(erased.first_lsn);
        let mut next_lsn = Lsn::NONE;
        loop {
            let _guard = self.index_locks.files.lock();
            let Some(file) = self.index.lock().first_file_in(&(next_lsn..end_lsn)) else { break };
            next_lsn = file.lsns().end;
            match erased.rewrite(disk, self.log_id, &file) {
                Ok(Some(cleared)) => self.index.lock().replace_written(&file, cleared),
                Ok(None) => {}
                // Neither damage nor a full disk stops an erasure: the file is removed and rebuilt.
                Err(_) => {
                    self.index.lock().replace_with_blank(&file);
                }
            }
            self.index.lock().close_old_files(view.shared_disk(), self.log_id);
        }

        // The removal of an obsolete file may have failed earlier, so the directory is listed.
        let mut upgrade = self.index_locks.files.lock();
        let _no_rebuild = self.index_locks.rebuild.lock();
        upgrade.unfinished = None;
        for name in disk.names()? {
            let final_name = name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(&name);
            let is_unused = matches!(classify(final_name), Name::StreamIndex(..))
                && !self.index.lock().uses_name(&name);
            if is_unused {
                remove_if_exists(disk, &name)?;
            }
        }
        Ok(())
    }

    /// Ensures that all entries for the batches that were read so far are in files of the index.
    fn settle_entries(&self) {
        let mut upgrade = self.index_locks.files.lock();
        drop(self.index_locks.rebuild.lock());
        drop(self.index_locks.extension.lock());
        let mut index = self.index.lock();
        if let Some(unfinished) = upgrade.unfinished.take() {
            index.abandon(unfinished.index);
        }
        if index.has_recent_entries() {
            index.seal();
        }
    }
}
