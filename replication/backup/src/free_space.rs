//! Lets a prune or an erasure work in a backup whose disk or bucket is full.
//!
//! Both have to write before they free anything: a manifest, and the compacted form of an object.
//! So a copier keeps a reserve beside its objects: a file that only takes space ([`Uploader`]). If
//! a write finds no space, a [`SpaceMaker`] deletes what can go without a write, in this order:
//!
//! 1. the reserve;
//! 2. what failed uploads have left, and replaced objects that wait for their deletion;
//! 3. for the write of a manifest on a disk, its spare copy;
//! 4. the objects before the cut, where the prune lets the backup begin, although the manifest
//!    still lists them. A tiered backup keeps them: after an interruption, the next prune needs
//!    them for its check, without which it cuts nothing (PRUNE-7).
//!
//! A bucket may count its usage late, or keep deleted objects as versions. The write then fails
//! after all these steps, and a later prune completes the work. So a bucket keeps its spare
//! manifest, which could not be written again until then.
//!
//! Invariants, with their tests in tests/backup_compaction/full.rs
//!  BACKUPFULL-1. No object is deleted that a manifest lists and that the cut keeps.
//!      Test: `a_prune_without_space_can_stop_at_any_step`.
//!  BACKUPFULL-2. A copier writes an object only if it fits beside the reserve, so it takes no
//!      space from a prune. Test: `a_copier_leaves_the_reserve_to_a_prune`.
//!
//! Crash: up to step 3, the backup stays whole. After step 4, the manifest lists missing objects
//! before the cut. The next prune removes their entries.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::BackupError;
use super::copy::OBJECT_BYTES;
use super::deletion::{Deleter, RESERVE, delete_reserve, delete_spare_manifest};
use super::edit::Edited;
use super::fetch::{if_usable, read_outline};
use super::listing::visit_stretches;
use super::manifest::{
    CHECKPOINTS, INDEX, MANIFEST, MANIFEST_COPY, Manifest, Object, SEGMENTS, end_in, number_in,
};
use super::pages::{PageCache, read_head};
use super::store::{Replaced, Store, StoreError, Version};

/// The reserve grows in such steps, and exceeds the largest object by one of them.
const RESERVE_STEP_BYTES: usize = 64 << 10;
/// A smaller object needs no reserve: the files that a prune deletes first make space for it.
const RESERVED_OBJECT_BYTES_MIN: usize = 32 << 10;
/// An object leaves space for two manifests, and this much for their growth and for whole blocks.
const SLACK_BYTES: u64 = 16 << 10;
/// With less free space, a round of compaction frees each old object at once.
const AMPLE_BYTES: u64 = 8 * OBJECT_BYTES as u64;
/// A copier looks this often whether a bucket still has its reserve, because requests cost money.
const RESERVE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Follows the error of a bucket that is full although a [`SpaceMaker`] has deleted what it can.
const STILL_FULL: &str = "What can go without a write is deleted. If the store counts its usage \
                          late, try again in a few minutes. If it keeps versions, delete the \
                          noncurrent ones. Otherwise raise the quota";

/// Writes the objects of a copier, and keeps the reserve beside them (BACKUPFULL-2).
#[derive(Debug, Default)]
pub(super) struct Uploader {
    keeps_reserve: AtomicBool,
    bucket_reserve: Mutex<BucketReserve>,
}

/// What a copier knows about the reserve in a bucket.
#[derive(Debug, Default)]
struct BucketReserve {
    bytes: usize,
    /// `None` after the bucket was full, because a prune then deletes the reserve.
    seen_at: Option<Instant>,
}

impl Uploader {
    /// Keeps a reserve from now on. Only a log that may be compacted needs one.
    pub(super) fn keep_reserve(&self) {
        self.keeps_reserve.store(true, Ordering::Relaxed);
    }

    /// Writes an object, after creating or growing the reserve if it needs one. Fails as on a full
    /// disk if the object would not leave space for the reserve and the manifests.
    pub(super) fn upload(
        &self,
        store: &dyn Store,
        name: &str,
        bytes: Vec<u8>,
    ) -> Result<(), StoreError> {
        let needs_reserve =
            self.keeps_reserve.load(Ordering::Relaxed) && bytes.len() >= RESERVED_OBJECT_BYTES_MIN;
        // The space is measured first. Otherwise it could be that of a reserve which a prune has
        // just deleted.
        if let Some(free_bytes) = store.free_bytes() {
            let wanted_bytes =
                bytes.len().next_multiple_of(RESERVE_STEP_BYTES) + RESERVE_STEP_BYTES;
            if needs_reserve && !has_reserve(store, wanted_bytes)? {
                check_fits(store, name, bytes.len() + wanted_bytes, free_bytes)?;
                put_reserve(store, name, wanted_bytes)?;
            } else {
                check_fits(store, name, bytes.len(), free_bytes)?;
            }
        } else if needs_reserve && store.may_have_quota() {
            self.keep_bucket_reserve(store, name, bytes.len())?;
        }
        let result = store.put(name, bytes);
        if result.as_ref().is_err_and(StoreError::is_full) {
            self.bucket_reserve.lock().seen_at = None;
        }
        result
    }

    /// Makes sure that a bucket has a reserve that is large enough for an object of this size.
    fn keep_bucket_reserve(
        &self,
        store: &dyn Store,
        name: &str,
        object_bytes: usize,
    ) -> Result<(), StoreError> {
        // The reserve grows by doubling, so that it is seldom rewritten: a bucket may keep each of
        // its versions.
        let wanted_bytes = object_bytes.next_power_of_two().min(OBJECT_BYTES) + RESERVE_STEP_BYTES;
        let mut reserve = self.bucket_reserve.lock();
        let is_recent = reserve.seen_at.is_some_and(|at| at.elapsed() < RESERVE_CHECK_INTERVAL);
        if is_recent && wanted_bytes <= reserve.bytes {
            return Ok(());
        }
        let bytes = wanted_bytes.max(reserve.bytes);
        *reserve = BucketReserve { bytes, seen_at: None };
        let kept = match has_reserve(store, bytes) {
            Ok(false) => put_reserve(store, name, bytes),
            found => found.map(drop),
        };
        match kept {
            Err(error) if error.may_pass() || error.is_full() => return Err(error),
            // The backup must go on if a policy allows only its own folders.
            Ok(()) | Err(_) => reserve.seen_at = Some(Instant::now()),
        }
        Ok(())
    }
}

fn has_reserve(store: &dyn Store, bytes: usize) -> Result<bool, StoreError> {
    Ok(store.head(RESERVE)?.is_some_and(|(present, _)| present >= bytes as u64))
}

fn put_reserve(store: &dyn Store, seed: &str, bytes: usize) -> Result<(), StoreError> {
    // A store may compress zeros.
    let mut filler = vec![0; bytes];
    blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut filler);
    store.put(RESERVE, filler)
}

/// Fails unless `bytes` leave space for the manifests that are going to list them.
fn check_fits(
    store: &dyn Store,
    name: &str,
    bytes: usize,
    free_bytes: u64,
) -> Result<(), StoreError> {
    let manifest_bytes = store.head(MANIFEST)?.map_or(0, |(bytes, _)| bytes);
    let needed_bytes = bytes as u64 + 2 * manifest_bytes + SLACK_BYTES;
    if needed_bytes <= free_bytes {
        return Ok(());
    }
    let reason = format!(
        "No space left on device: the backup needs {needed_bytes} bytes, and its disk has \
         {free_bytes}"
    );
    Err(StoreError::new("write", name, reason))
}

/// Whether uploads may run side by side. Each one checks the free space only for itself.
pub(super) fn has_space_for_uploads(store: &dyn Store, count: usize) -> bool {
    // Each may write a reserve too.
    let needed_bytes = AMPLE_BYTES + (2 * count * OBJECT_BYTES) as u64;
    store.free_bytes().is_none_or(|free_bytes| free_bytes >= needed_bytes)
}

/// Writes an object that only saves work, unless space is short (BACKUPINDEX-2). Ignores errors.
pub(super) fn put_dispensable(store: &dyn Store, name: &str, bytes: Vec<u8>) {
    // Without a manifest the backup disk may be unmounted, so write nothing there.
    if has_space_for_uploads(store, 1) && matches!(store.head(MANIFEST), Ok(Some(_))) {
        let _ = store.put(name, bytes);
    }
}

/// If a copier may find no space, deletes the unlisted objects that no process is writing.
pub(super) fn sweep_if_full(store: &dyn Store) -> Result<(), BackupError> {
    if store.free_bytes().is_some_and(|bytes| bytes < OBJECT_BYTES as u64) {
        delete_leftovers(store, RunningUploads::Keep)?;
    }
    Ok(())
}

/// A store whose writes make space for themselves. Write to it only when the cut is certain.
#[derive(Debug)]
pub(super) struct SpaceMaker<'a> {
    store: &'a dyn Store,
    /// The result of the cut, which may not be stored yet.
    planned: &'a Edited,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    was_full: bool,
    /// The number of steps that have deleted something.
    steps: u64,
    /// Whether the leftovers were deleted since the manifests last changed.
    is_swept: bool,
    /// This many of the objects that the cut removes are deleted.
    expired_count: usize,
}

impl<'a> SpaceMaker<'a> {
    pub(super) fn new(store: &'a dyn Store, planned: &'a Edited) -> SpaceMaker<'a> {
        SpaceMaker { store, planned, state: Mutex::default() }
    }

    /// The store itself, in which a write without space just fails.
    pub(super) fn without_making_space(&self) -> &'a dyn Store {
        self.store
    }

    /// Whether a round should free the old forms of its pending objects now. Each time costs a
    /// whole manifest, and makes a running copier repeat its step.
    pub(super) fn is_short(&self, pending_bytes: u64, freed_bytes: u64) -> bool {
        // The free space does not show a quota. There, only what the round has freed is certain.
        let may_reach_quota =
            self.state.lock().was_full && freed_bytes.saturating_sub(pending_bytes) < AMPLE_BYTES;
        may_reach_quota || self.store.free_bytes().is_some_and(|free| free < AMPLE_BYTES)
    }

    /// Repeats a write that finds no space, as long as something can be deleted.
    fn write<T>(
        &self,
        name: &str,
        write: impl Fn() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        loop {
            let steps = self.state.lock().steps;
            match write() {
                // If a deletion fails too, the lack of space is the error to report.
                Err(error)
                    if error.is_full() && self.make_space(name, &error, steps).unwrap_or(false) => {
                }
                Err(error) if error.is_full_bucket() => {
                    let reason = format!("{}. {STILL_FULL}", error.reason.trim_end_matches('.'));
                    return Err(StoreError { reason, ..error });
                }
                result => return result,
            }
        }
    }

    /// Deletes something after a write has found no space, and returns whether to repeat the write.
    /// `steps` is the value of `State::steps` when that write began.
    fn make_space(&self, name: &str, error: &StoreError, steps: u64) -> Result<bool, BackupError> {
        let mut state = self.state.lock();
        state.was_full = true;
        // Writes that fail together take one step.
        if state.steps == steps && self.take_step(name, error, &mut state)? {
            state.steps += 1;
        }
        Ok(state.steps > steps)
    }

    /// Takes the next step that deletes something. Returns false if none is left.
    fn take_step(
        &self,
        name: &str,
        error: &StoreError,
        state: &mut State,
    ) -> Result<bool, BackupError> {
        // This fails after a recovery, whose history may need what the cut removes.
        read_head(self.store, MANIFEST)?;
        if delete_reserve(self.store)? {
            return Ok(true);
        }
        if !std::mem::replace(&mut state.is_swept, true)
            && delete_leftovers(self.store, RunningUploads::Fail)?
        {
            return Ok(true);
        }
        let may_take_spare = [MANIFEST, MANIFEST_COPY].contains(&name) && !error.is_full_bucket();
        if may_take_spare && delete_spare_manifest(self.store)? {
            return Ok(true);
        }
        if self.planned.outline.sparse.is_tiered() {
            return Ok(false);
        }
        self.delete_expired(&mut state.expired_count)
    }

    /// Deletes the next objects that the cut removes, batches before checkpoints. Their number
    /// doubles with each call, because a store can take seconds to refuse a write.
    fn delete_expired(&self, deleted_count: &mut usize) -> Result<bool, BackupError> {
        let deleter = Deleter::new(self.store, &self.planned.outline.sparse);
        let wanted_count = 2 * *deleted_count;
        let mut has_deleted = false;
        loop {
            let objects = self.planned.unlisted.read_after(self.store, *deleted_count)?;
            if objects.is_empty() {
                return Ok(has_deleted);
            }
            for (name, _) in &objects {
                if has_deleted && *deleted_count >= wanted_count {
                    return Ok(true);
                }
                *deleted_count += 1;
                if self.store.head(name)?.is_some() {
                    deleter.delete(name)?;
                    has_deleted = true;
                }
            }
        }
    }

    /// One attempt to write, without making space. An object of batches must leave space for the
    /// manifests.
    fn put_once(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        if !name.starts_with(SEGMENTS) {
            return self.store.put(name, bytes.to_vec());
        }
        let fits = match self.store.free_bytes() {
            Some(free_bytes) => check_fits(self.store, name, bytes.len(), free_bytes),
            None => Ok(()),
        };
        match fits.and_then(|()| self.store.put(name, bytes.to_vec())) {
            // An interrupted round may have left this very object.
            Err(error) if error.is_full() => match self.store.get(name)? {
                Some((stored, _)) if stored == bytes => Ok(()),
                _ => Err(error),
            },
            result => result,
        }
    }
}

impl Store for SpaceMaker<'_> {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        self.store.get(name)
    }

    fn get_content(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.store.get_content(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.store.head(name)
    }

    fn check_readable(&self, name: &str) -> Result<(), StoreError> {
        self.store.check_readable(name)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        // The index makes no space, and gets none that was made for others (BACKUPINDEX-2).
        if name.starts_with(INDEX) {
            let was_full = self.state.lock().was_full;
            return if was_full { Ok(()) } else { self.store.put(name, bytes) };
        }
        self.write(name, || self.put_once(name, &bytes))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        let replaced = self.write(name, || self.store.replace(name, bytes.clone(), version))?;
        if name == MANIFEST_COPY && replaced.is_some() {
            self.state.lock().is_swept = false;
        }
        Ok(replaced)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.store.delete(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.store.list(folder)
    }

    fn list_range(
        &self,
        folder: &str,
        after: &str,
        before: Option<&str>,
    ) -> Result<Vec<String>, StoreError> {
        self.store.list_range(folder, after, before)
    }

    fn requests_max(&self) -> usize {
        self.store.requests_max()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.store.free_bytes()
    }
}

/// What happens to temporary files that a copier may still be writing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunningUploads {
    Keep,
    /// The copier gets an error, and tries again.
    Fail,
}

/// Deletes the present owner's objects that no manifest lists or can list later. Returns whether
/// there were any.
fn delete_leftovers(store: &dyn Store, uploads: RunningUploads) -> Result<bool, BackupError> {
    let known = read_outline(store)?;
    let mut spare_cache = PageCache::default();
    let mut has_deleted = false;
    visit_stretches(store, &known, u64::MAX, &mut |mut names, outline| {
        let manifest = &outline.sparse;
        names.retain(|name| {
            let is_unfinished = uploads == RunningUploads::Fail && name.ends_with(".tmp");
            let is_unlisted = manifest.is_own(name) && !manifest.lists(name);
            is_unlisted && (is_unfinished || is_overtaken(manifest, name))
        });
        // A damaged spare copy is of no use with or without its objects.
        if let Some(spare) = if_usable(spare_cache.load(store, MANIFEST_COPY))? {
            let asked = names.iter().map(String::as_str).collect();
            let listed = spare.outline.listed_among(store, &asked)?;
            // An interrupted prune may have cut only the first manifest.
            names.retain(|name| !listed.contains(name) || is_cut_off(manifest, name));
        }
        has_deleted |= !names.is_empty();
        Ok(Deleter::new(store, manifest).delete_all(&names)?)
    })?;
    Ok(has_deleted)
}

/// Whether an unlisted object is obsolete, because no process can add it to the manifest any more.
/// A copier adds only what is newer than the backup, and a prune only what it has compacted by a
/// checkpoint that the backup still has.
fn is_overtaken(manifest: &Manifest, name: &str) -> bool {
    let mut lsns = manifest.spans.iter().flat_map(|span| &span.checkpoints).map(|known| known.lsn);
    match name.split_once('/') {
        Some((CHECKPOINTS, rest)) => number_in(rest).is_some_and(|own| lsns.any(|lsn| own < lsn)),
        Some((SEGMENTS, rest)) => {
            let end = manifest.end_place().unwrap_or_default();
            let is_awaited = Object::range_and_horizon_in(name)
                .is_some_and(|(_, horizon_lsn)| lsns.any(|lsn| lsn <= horizon_lsn));
            !is_awaited && end_in(rest).is_some_and(|own| own <= (end.segment, end.offset))
        }
        _ => false,
    }
}

/// Whether an object of batches ends before the backup begins.
fn is_cut_off(manifest: &Manifest, name: &str) -> bool {
    let (Some(span), Some((SEGMENTS, rest))) = (manifest.spans.first(), name.split_once('/'))
    else {
        return false;
    };
    let start = span.start_place();
    end_in(rest).is_some_and(|own| own <= (start.segment, start.offset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit::Unlisted;
    use crate::manifest::tests::manifest;
    use crate::outline::{Outline, Pages};
    use crate::store::LocalStore;

    #[test]
    fn space_is_short_only_until_a_round_has_freed_enough() {
        let folder = tempfile::tempdir().unwrap();
        // The free space of a missing directory is unknown, as is that under a quota.
        let store = LocalStore::new(&folder.path().join("missing"));
        let outline = Outline::new(manifest(&[]), Pages::new(), MANIFEST);
        let planned = Edited { outline, unlisted: Unlisted::default() };
        let space_maker = SpaceMaker::new(&store, &planned);
        assert!(!space_maker.is_short(AMPLE_BYTES, 0));

        space_maker.state.lock().was_full = true;
        assert!(space_maker.is_short(1, 0));
        assert!(!space_maker.is_short(AMPLE_BYTES, 3 * AMPLE_BYTES));
        assert!(space_maker.is_short(3 * AMPLE_BYTES, 3 * AMPLE_BYTES));
    }
}
