//! Deletes the old objects that no manifest lists. An interrupted copy or prune leaves them, and
//! they may have records that were erased everywhere else.
//!
//! A running copy also has objects that are not listed yet. So only those in the settled part are
//! deleted: before the oldest checkpoint, where no copy adds anything. The objects of other
//! owners may be those of forks, so `forks` decides about them.
//!
//! The horizon of a compacted object is the LSN of the checkpoint that decided which of its records
//! were dead.
//!
//! Invariants
//!  UNLISTED-1. An object that another process may be about to list stays.
//!              Test: `an_erasure_deletes_unlisted_objects` in tests/backup_compaction.rs.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::Lsn;
use cairnlog_format::living::LiveRange;
use cairnlog_format::packed::{unpack_object, unpacked_bytes};

use super::object::Filter;
use crate::BackupError;
use crate::deletion::Deleter;
use crate::fetch::read_outline;
use crate::forks::{delete_disowned, delete_foreign};
use crate::listing::visit_stretches;
use crate::manifest::{CHECKPOINTS, MANIFEST, Manifest, Object, SEGMENTS, number_in};
use crate::outline::Outline;
use crate::owner::OwnedStore;
use crate::pages::read_head;
use crate::store::{OBJECT_BYTES_MAX, Store};

/// The part of a backup to which no copier adds objects any more.
#[derive(Clone, Copy)]
struct Settled<'a> {
    manifest: &'a Manifest,
    /// The LSN of the oldest checkpoint.
    horizon_lsn: u64,
    /// A complete segment that ends at or before that checkpoint.
    last_segment: u64,
}

/// Deletes the unlisted objects of the segments up to `last_segment`, and the unlisted checkpoints
/// before that of `filter`, which must be the oldest one of the backup. Returns the bundles with
/// dead records in the objects that have to stay (UNLISTED-1).
pub(super) fn delete_unlisted(
    store: &dyn Store,
    known: &Outline,
    filter: Filter<'_>,
    last_segment: u64,
) -> Result<Vec<LiveRange>, BackupError> {
    let horizon_lsn = filter.live.horizon_lsn().get();
    let mut unremoved = Vec::new();
    visit_stretches(store, known, last_segment, &mut |names, outline| {
        let settled = Settled { manifest: &outline.sparse, horizon_lsn, last_segment };
        let (own, foreign) = names.into_iter().partition(|name| outline.sparse.is_own(name));
        settled.delete_unlisted(store, own, &mut |name, listed| {
            is_fully_compacted(store, name, listed, filter, &mut unremoved)
        })?;
        delete_foreign(store, foreign, outline)
    })?;
    Ok(unremoved)
}

/// Deletes those uploads of a failed copy or prune that can never be listed. An erasure may have
/// looked for unlisted objects before they arrived.
pub(crate) fn delete_late_uploads(
    store: &dyn Store,
    names: Vec<String>,
) -> Result<(), BackupError> {
    if names.is_empty() {
        return Ok(());
    }
    let store = &OwnedStore::of_first_read(store);
    match delete_late_uploads_of_owner(store, &names) {
        Err(BackupError::Replaced) => delete_disowned(store, names),
        result => result,
    }
}

fn delete_late_uploads_of_owner(store: &dyn Store, names: &[String]) -> Result<(), BackupError> {
    let head = read_head(store, MANIFEST)?;
    let (names, foreign): (Vec<_>, Vec<_>) =
        names.iter().cloned().partition(|name| head.recent.is_own(name));
    delete_disowned(store, foreign)?;
    // An erasure cleans only the settled part, so later uploads can stay.
    if !may_be_settled(&head.recent, &names) {
        return Ok(());
    }
    let mut outline = read_outline(store)?;
    let oldest = outline.sparse.spans.iter().find_map(|span| span.checkpoints.first());
    let Some(horizon_lsn) = oldest.map(|oldest| oldest.lsn) else { return Ok(()) };
    outline.expand_start(store, Lsn::new(horizon_lsn))?;
    outline.expand_for(store, &names)?;
    let manifest = &outline.sparse;
    let span = manifest.spans.iter().find(|span| !span.checkpoints.is_empty());
    let Some(span) = span else { return Ok(()) };
    let last_segment =
        span.last_segment_before(Lsn::new(horizon_lsn)).max(span.start_place().segment);
    Settled { manifest, horizon_lsn, last_segment }
        .delete_unlisted(store, names, &mut |_, _| Ok(true))
}

/// Whether one of `names` precedes the newest checkpoint or the newest segment. `manifest.json`
/// alone tells that, so a copy that loses a race at the end of the log reads no older entries.
fn may_be_settled(recent: &Manifest, names: &[String]) -> bool {
    let Some(span) = recent.spans.last() else { return false };
    let checkpoints = recent.spans.iter().flat_map(|span| &span.checkpoints);
    let widest = Settled {
        manifest: recent,
        horizon_lsn: checkpoints.map(|checkpoint| checkpoint.lsn).max().unwrap_or(0),
        last_segment: span.end_place().segment.saturating_sub(1).max(span.start_place().segment),
    };
    names.iter().any(|name| widest.contains(name))
}

/// Whether an unlisted object may be the compacted form of the listed one with the same range.
type MayReplace<'a> = dyn FnMut(&str, &Object) -> Result<bool, BackupError> + 'a;

impl Settled<'_> {
    /// Deletes those of `names` that lie in this part, and that nobody lists or is about to list.
    fn delete_unlisted(
        self,
        store: &dyn Store,
        names: Vec<String>,
        may_replace: &mut MayReplace<'_>,
    ) -> Result<(), BackupError> {
        let listed: BTreeSet<_> = self.manifest.object_refs().map(|object| object.name).collect();
        let objects = self.manifest.spans.iter().flat_map(|span| &span.objects);
        let by_range: BTreeMap<_, _> =
            objects.map(|object| (object.range_name(), object)).collect();
        let mut unneeded = Vec::new();
        for name in names.into_iter().filter(|name| self.contains(name) && !listed.contains(name)) {
            // Another prune lists only the compacted form of a listed object, by a checkpoint that
            // the backup still has.
            let is_awaited = match Object::range_and_horizon_in(&name) {
                Some((range, lsn)) if lsn >= self.horizon_lsn && by_range.contains_key(range) => {
                    may_replace(&name, by_range[range])?
                }
                _ => false,
            };
            if !is_awaited {
                unneeded.push(name);
            }
        }
        Ok(Deleter::new(store, self.manifest).delete_all(&unneeded)?)
    }

    /// Whether the object with this name lies in the settled part.
    fn contains(self, name: &str) -> bool {
        match name.split_once('/') {
            Some((CHECKPOINTS, rest)) => number_in(rest).is_some_and(|lsn| lsn < self.horizon_lsn),
            Some((SEGMENTS, rest)) => number_in(rest).is_some_and(|at| at <= self.last_segment),
            _ => false,
        }
    }
}

/// Whether an object with the same range as `listed` is intact, and has no record that can be
/// removed. One that a copier has written may be compacted only in part, whatever its horizon is.
/// If the result is true, `unremoved` gets the object's bundles with dead records.
fn is_fully_compacted(
    store: &dyn Store,
    name: &str,
    listed: &Object,
    filter: Filter<'_>,
    unremoved: &mut Vec<LiveRange>,
) -> Result<bool, BackupError> {
    let Some((stored, _)) = store.get(name)? else { return Ok(true) };
    let unpacked = unpacked_bytes(&stored)
        .filter(|bytes| *bytes <= OBJECT_BYTES_MAX)
        .and_then(|bytes| unpack_object(&stored, bytes).ok());
    let filtered = filter.apply(unpacked.as_ref().unwrap_or(&stored), listed.start);
    match filtered {
        Ok(filtered) if filtered.removed_records == 0 => {
            unremoved.extend(filtered.unremoved);
            Ok(true)
        }
        _ => Ok(false),
    }
}
