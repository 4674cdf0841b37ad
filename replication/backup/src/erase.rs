//! Erases dead records from a backup: everything that was deleted, expired or trimmed when the log
//! ended at an `end_lsn`.
//!
//! An erasure gives up the restore points before the first checkpoint after the segment of
//! `end_lsn`, and compacts by that checkpoint. It may run while a copier extends the backup.
//!
//! Invariants, with their tests in tests/backup_compaction.rs
//!  ERASE-1. The backup keeps every record that lives in that checkpoint, however old it is.
//!           Test: `an_erasure_leaves_the_marker_in_no_object`.
//!  ERASE-2. "Erased" means that no object has such a record, whether a manifest lists it or not.
//!           Test: `an_erasure_deletes_unlisted_objects`.
//!  ERASE-3. An erasure deletes all forks, because no checkpoint tells which of their records it
//!           means. Test: `an_erasure_deletes_all_forks` in owner/tests.rs.
//!  ERASE-4. If a bundle keeps dead records, the erasure removes all else, and is not "erased".
//!           Test: `a_backup_names_the_trim_for_a_bundle_that_does_not_fit`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnlog_client::wire::erasure::{ErasureProgress, ErasureState};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{KeyFinder, LivingStreams};

use super::compact::{Observer, Round, busy_if_replaced};
use super::edit::{Change, Edited, Unlisted};
use super::fetch::{read_checkpoint, read_outline, retry_if_busy};
use super::forks::erase_forks;
use super::free_space::SpaceMaker;
use super::front::dead_front_end;
use super::index::{Index, trim_index};
use super::lacking::each_batch_of;
use super::manifest::Manifest;
use super::outline::Outline;
use super::owner::OwnedStore;
use super::plan::Cut;
use super::source::Source;
use super::store::Store;
use super::{BackupError, Copier, Progress};

/// The maximum number of attempts for an erasure that other processes overtake.
const ATTEMPTS_MAX: usize = 5;

/// How far an erasure has come in the backup of one log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupErasure {
    /// No object has a record that was dead at `end_lsn`. A bucket with versioning or Object Lock
    /// still has the old objects.
    Erased {
        /// The log can be restored to this LSN, and to any later one.
        restorable_from_lsn: Lsn,
    },
    /// Nothing was erased, because the log has no usable checkpoint after the segment of `end_lsn`
    /// yet. Try again.
    NeedsCheckpoint,
    /// All is erased but the dead records of bundles that would be too long without them. Trim
    /// these streams before these offsets, and erase with a later `end_lsn`.
    NeedsTrims(BTreeMap<String, u64>),
}

impl BackupErasure {
    /// The least LSN to which the log can be restored, once the backup has erased.
    #[must_use]
    pub fn restorable_from_lsn(&self) -> Option<Lsn> {
        match self {
            BackupErasure::Erased { restorable_from_lsn } => Some(*restorable_from_lsn),
            BackupErasure::NeedsCheckpoint | BackupErasure::NeedsTrims(_) => None,
        }
    }

    /// What the operator is told.
    #[must_use]
    pub fn progress(&self) -> ErasureProgress {
        match self {
            BackupErasure::NeedsTrims(trims) => ErasureProgress::needing_trims(trims.clone()),
            BackupErasure::Erased { .. } => ErasureProgress::new(ErasureState::Erased),
            BackupErasure::NeedsCheckpoint => ErasureProgress::because(
                ErasureState::Waiting,
                "it needs a newer checkpoint of the log",
            ),
        }
    }
}

/// Erases what was dead at `end_lsn` from the backup of one log, after it has copied what the
/// backup lacks. Call it when the log has committed the erasure. Never creates a backup.
///
/// # Errors
/// [`BackupError`]. The backup still has all live records, and another call continues.
pub fn erase(
    store: Arc<dyn Store>,
    source: &mut dyn Source,
    end_lsn: Lsn,
    progress: &mut dyn FnMut(Progress),
) -> Result<BackupErasure, BackupError> {
    let mut copier = Copier::new(store);
    // This fails if there is no backup, or if its LSNs are those of other records.
    copier.look(source)?;
    copier.copy(source, true, progress)?;
    let store = OwnedStore::new(copier.store(), source.state()?.lineage_id);
    erase_copied(&store, end_lsn, &mut |current| {
        progress(current);
        Ok(())
    })
}

/// Counts the records with a key that the backup of one log has in these streams, in the batches
/// before `end_lsn`. An erasure keeps a record that the log has lost, because the log cannot
/// remove it.
///
/// # Errors
/// [`BackupError`]
pub fn count_key(
    store: &dyn Store,
    streams: &BTreeSet<&str>,
    key: &[u8],
    end_lsn: Lsn,
) -> Result<u64, BackupError> {
    retry_if_busy(|| {
        let outline = read_outline(store)?;
        count_key_in(store, &outline, streams, key, end_lsn)
            .map_err(|error| busy_if_replaced(store, &outline, error))
    })
}

fn count_key_in(
    store: &dyn Store,
    outline: &Outline,
    streams: &BTreeSet<&str>,
    key: &[u8],
    end_lsn: Lsn,
) -> Result<u64, BackupError> {
    let mut checkpoints = outline.sparse.spans.iter().flat_map(|span| &span.checkpoints);
    let Some(checkpoint) = checkpoints.find(|checkpoint| checkpoint.lsn >= end_lsn.get()) else {
        return Err(BackupError::NoCheckpoint(end_lsn));
    };
    let finder = read_checkpoint(store, checkpoint, |table| KeyFinder::new(table, streams, key))?;
    let Some(finder) = finder else { return Ok(0) };
    let mut count = 0;
    let index = Index::new(store);
    for run in outline.runs(store, |start, _| start.lsn < end_lsn) {
        let mut objects = run?;
        objects.retain(|object| {
            let contents = index.get(object);
            contents.is_none_or(|contents| contents.stream_ids().any(|id| finder.searches(id)))
        });
        each_batch_of(store, &objects, &mut |header, batch| {
            if header.base_lsn < end_lsn {
                count += finder.count_in(header, batch)?;
            }
            Ok(())
        })?;
    }
    Ok(count)
}

/// Like [`erase`], with the checkpoints that the backup already has.
pub fn erase_copied(
    store: &dyn Store,
    end_lsn: Lsn,
    observer: &mut Observer<'_>,
) -> Result<BackupErasure, BackupError> {
    let store = &OwnedStore::of_first_read(store);
    for _ in 0..ATTEMPTS_MAX {
        let result = erase_once(store, end_lsn, observer).and_then(|erasure| match erasure {
            BackupErasure::Erased { .. } | BackupErasure::NeedsTrims(_) => {
                erase_forks(store).map(|()| erasure)
            }
            BackupErasure::NeedsCheckpoint => Ok(erasure),
        });
        match result {
            // An earlier leader, for example, may still be pruning or erasing.
            Err(BackupError::Busy) => {}
            result => return result.map_err(|error| store.explain(error)),
        }
    }
    Err(BackupError::Busy)
}

/// One attempt: cuts the backup at the first usable checkpoint after the segment of `end_lsn`, and
/// compacts by that checkpoint.
fn erase_once(
    store: &dyn Store,
    end_lsn: Lsn,
    observer: &mut Observer<'_>,
) -> Result<BackupErasure, BackupError> {
    let mut outline = read_outline(store)?;
    // Load the entries around `end_lsn` to find its segment, and then all entries of that segment
    // to find where it ends.
    outline.expand(store, |start, end| (start.lsn..=end.lsn).contains(&end_lsn))?;
    let (segment, _) = erasure_bounds(&outline.sparse, end_lsn);
    outline.expand(store, |start, end| (start.segment..=end.segment).contains(&segment))?;
    let manifest = &outline.sparse;
    let (last_segment, lsn_min) = erasure_bounds(manifest, end_lsn);
    let explain = |error| busy_if_replaced(store, &outline, error);
    let checkpoints = manifest.spans.iter().flat_map(|span| &span.checkpoints);
    for checkpoint in checkpoints.filter(|checkpoint| checkpoint.lsn >= lsn_min.get()) {
        let lsn = Lsn::new(checkpoint.lsn);
        let live = read_checkpoint(store, checkpoint, LivingStreams::read).map_err(explain)?;
        let Some(live) = live else {
            if read_checkpoint(store, checkpoint, LivingStreams::are_in).map_err(explain)? {
                // The checkpoint has streams, but cannot tell which records live, because a loss of
                // records was not accepted yet. Try the next one.
                continue;
            }
            // The log had no streams then, so no record was dead.
            return Ok(erased(manifest, lsn));
        };
        let first_lsn = if manifest.is_tiered() {
            dead_front_end(store, &outline, checkpoint, observer)?
        } else {
            Lsn::new(checkpoint.first_lsn).min(lsn)
        };
        let cut = Cut { checkpoint: checkpoint.clone(), first_lsn: Some(first_lsn) };
        let mut planned = Edited::of(store, outline.clone(), &Change::of_cut(&cut))?;
        // No object goes before the cut is stored: a repeated erasure has to replay them all.
        planned.unlisted = Unlisted::default();
        let space_maker = SpaceMaker::new(store, &planned);
        let round =
            Round::erasure(&space_maker, &planned.outline, &cut, live.records, last_segment)?;
        let compacted =
            round.check(&outline, observer).map_err(explain)?.run(&outline, observer)?;
        trim_index(store, &compacted.outline.sparse);
        if let Some(error) = compacted.obstacle {
            return Err(error);
        }
        if compacted.unremoved.is_empty() {
            return Ok(erased(&compacted.outline.sparse, lsn));
        }
        let trims = read_checkpoint(store, checkpoint, |content| {
            LivingStreams::trims_for(content, &compacted.unremoved)
        });
        return trims.map(BackupErasure::NeedsTrims).map_err(explain);
    }
    Ok(BackupErasure::NeedsCheckpoint)
}

/// The newest segment with a record below `end_lsn`, and the least LSN of a checkpoint after it. A
/// checkpoint at the very end of the segment would list the names that were deleted in it.
fn erasure_bounds(manifest: &Manifest, end_lsn: Lsn) -> (u64, Lsn) {
    let mut last_segment = 0;
    let mut lsn_min = end_lsn.next();
    for span in manifest.spans.iter().take_while(|span| span.start_place().lsn <= end_lsn) {
        last_segment = span.start_place().segment;
        for object in &span.objects {
            if object.start.lsn < end_lsn || object.end.segment == last_segment {
                last_segment = object.end.segment;
                lsn_min = lsn_min.max(object.end.lsn.next());
            }
        }
    }
    (last_segment, lsn_min)
}

/// The result of a finished erasure, with the earliest LSN that `manifest` can be restored to.
fn erased(manifest: &Manifest, checkpoint_lsn: Lsn) -> BackupErasure {
    let restorable = manifest.spans.iter().find_map(|span| manifest.restorable(span));
    BackupErasure::Erased {
        restorable_from_lsn: restorable.map_or(checkpoint_lsn, |lsns| lsns.start),
    }
}
