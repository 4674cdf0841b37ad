//! Deletes the objects that a backup no longer needs, and removes them from its manifest. `plan`
//! decides which objects those are. If the log has turned compaction on, `compact` then removes the
//! dead records from the old objects that stay.
//!
//! Invariants, with their tests in tests/backup_compaction.rs
//!  PRUNE-1. A prune compacts only if compaction is on in the oldest checkpoint that it keeps.
//!      Otherwise a nightly prune would make the backup unreadable for older servers. Test:
//!      `a_prune_compacts_only_if_compaction_is_on`.
//!  PRUNE-2. After compaction, the log can still be restored to any time within [`Kept::time`].
//!      Test: `a_prune_compacts_nothing_within_the_kept_time`.
//!  PRUNE-3. A checkpoint counts as recent if a record before it is recent, even if a wrong clock
//!      has given the checkpoint an old timestamp. Test:
//!      `a_backdated_checkpoint_costs_no_restore_point`.

use std::time::Duration;

use cairnlog_engine::Lsn;

use super::compact::{Compacted, Observer, Round};
use super::edit::{Edited, edit_manifest};
use super::logs::logs_in;
use super::manifest::{FORMAT_COMPACTED, Head, MANIFEST, Manifest};
use super::pages::{Loaded, PageCache};
use super::store::Store;
use super::{BackupError, Progress};
use crate::events::now_ms;

/// The retention policy of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kept {
    /// How many of the newest checkpoints to keep; 0 is treated as 1. The log can be restored to
    /// each kept checkpoint, and to any later time.
    pub checkpoints: usize,
    /// How far back from now a point-in-time restore must remain possible.
    pub time: Option<Duration>,
}

/// The objects that a prune has deleted, or would delete in a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The name and size in bytes of each object.
    pub objects: Vec<(String, u64)>,
    /// The manifest after these objects are removed.
    pub manifest: Option<Manifest>,
    /// The number of objects that were replaced by compacted ones. 0 in a dry run.
    pub compacted_objects: u64,
    /// By how much the stored size of the compacted objects has shrunk.
    pub compaction_freed_bytes: u64,
}

impl From<Edited> for Pruned {
    fn from(edited: Edited) -> Pruned {
        Pruned { objects: edited.unlisted, manifest: Some(edited.manifest), ..Pruned::default() }
    }
}

/// Finds the objects that `kept` does not require, and deletes them if `is_confirmed`. If
/// compaction is on in the oldest checkpoint that stays, a confirmed prune also removes records
/// that are dead in that checkpoint. Covers every log of a server. The returned manifest is that of
/// log 1.
///
/// # Errors
/// [`BackupError`]. The next prune or copy deletes what is left.
pub fn prune(
    store: &dyn Store,
    kept: Kept,
    is_confirmed: bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Pruned, BackupError> {
    let mode = if is_confirmed { Mode::Delete } else { Mode::DryRun };
    let since_ms = kept
        .time
        .map(|time| now_ms().saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)));
    let mut policy = Policy { checkpoints: kept.checkpoints.max(1), since_ms };
    let mut total = Pruned::default();
    for (_, store) in logs_in(store)? {
        let pruned = prune_log(&store, policy, mode, &mut |current| {
            progress(current);
            Ok(())
        })?;
        let objects = pruned.objects.into_iter();
        total.objects.extend(objects.map(|(name, bytes)| (store.path(&name), bytes)));
        total.compacted_objects += pruned.compacted_objects;
        total.compaction_freed_bytes += pruned.compaction_freed_bytes;
        // Log 1 comes first, so this keeps its manifest.
        total.manifest = total.manifest.or(pruned.manifest);

        // The other logs retain everything since log 1's oldest checkpoint, so that all logs can be
        // restored to the same points in time.
        let spans = total.manifest.iter().flat_map(|manifest| &manifest.spans);
        if let Some(oldest) = spans.flat_map(|span| &span.checkpoints).next() {
            let since_ms = oldest.time_ms.min(since_ms.unwrap_or(u64::MAX));
            policy = Policy { checkpoints: 1, since_ms: Some(since_ms) };
        }
    }
    Ok(total)
}

/// Prunes the backup of one log, so that it can still be restored to any time from `since_ms` on.
pub(crate) fn prune_before(
    store: &dyn Store,
    since_ms: u64,
    observer: &mut Observer<'_>,
) -> Result<(), BackupError> {
    let policy = Policy { checkpoints: 1, since_ms: Some(since_ms) };
    prune_log(store, policy, Mode::Delete, observer).map(drop)
}

/// [`Kept`] with a point in time, in milliseconds since 1970, instead of a period.
#[derive(Clone, Copy)]
struct Policy {
    checkpoints: usize,
    since_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    DryRun,
    Delete,
}

fn prune_log(
    store: &dyn Store,
    policy: Policy,
    mode: Mode,
    observer: &mut Observer<'_>,
) -> Result<Pruned, BackupError> {
    let Loaded { manifest, head: Head { format, .. }, .. } =
        PageCache::default().load(store, MANIFEST)?;
    let recent_lsn = policy.since_ms.map_or(Lsn::MAX, |ms| first_recent_end(&manifest, ms)).get();
    let checkpoints = manifest.spans.iter().flat_map(|span| &span.checkpoints);
    let recent_count = checkpoints.filter(|checkpoint| checkpoint.lsn >= recent_lsn).count();
    let count = policy.checkpoints.max(recent_count + 1);
    let Some(cut) = manifest.cut_for(policy.since_ms, count) else {
        return Ok(Pruned { manifest: Some(manifest), ..Pruned::default() });
    };
    let apply_cut = |manifest: &mut Manifest| manifest.cut(&cut);
    let planned = Edited::of(manifest.clone(), &apply_cut)?;
    if mode == Mode::DryRun {
        return Ok(planned.into());
    }

    // Compaction makes a restore to a time before the checkpoint impossible. In a young backup,
    // even the oldest checkpoint is too recent for that (PRUNE-2).
    let is_old_enough = policy.since_ms.is_none_or(|since_ms| cut.checkpoint.time_ms <= since_ms)
        && cut.checkpoint.lsn < recent_lsn;
    // Turning compaction on raises the format, so a lower format means that compaction is off.
    let round = if is_old_enough && format >= FORMAT_COMPACTED {
        Round::routine(store, &planned.manifest, &cut)?
    } else {
        None
    };
    if planned.unlisted.is_empty() && !round.as_ref().is_some_and(Round::has_objects) {
        return Ok(planned.into());
    }
    let Some(round) = round else {
        // The deletions are not interrupted, because the manifest has already changed.
        let progress = &mut |current| _ = observer(current);
        return Ok(edit_manifest(store, format, &apply_cut, progress)?.into());
    };
    let Compacted { edited, objects, freed_bytes } = round.run(&manifest, observer)?;
    Ok(Pruned { compacted_objects: objects, compaction_freed_bytes: freed_bytes, ..edited.into() })
}

/// The end of the first object whose last record is dated after `since_ms` (PRUNE-3). Timestamps in
/// the future are ignored, because they would block all prunes until that time.
fn first_recent_end(manifest: &Manifest, since_ms: u64) -> Lsn {
    let kept_ms = since_ms.saturating_add(1)..=now_ms();
    let mut objects = manifest.spans.iter().flat_map(|span| &span.objects);
    objects.find(|object| kept_ms.contains(&object.last_ms)).map_or(Lsn::MAX, |first| first.end.lsn)
}
