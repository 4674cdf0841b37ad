//! Changes the manifest of a backup while a copier may extend the backup.
//!
//! Nobody holds a lock for longer than one write. Each change is applied to the newest manifest,
//! and stored by compare-and-swap. A copier then finds its own version outdated, and reloads it.
//!
//! Invariants
//!  EDIT-1. An object is deleted only after both manifests have stopped listing it. An edit gets
//!          its [`Deleter`] from [`store_manifests`].
//!          Test: `an_interrupted_prune_leaves_all_living_records` in tests/backup_compaction.rs.

use std::collections::BTreeSet;

use super::copy::REMOVED_MS;
use super::deletion::Deleter;
use super::manifest::{Head, MANIFEST, MANIFEST_COPY, Manifest, PageId};
use super::pages::{Loaded, PageCache, PageWriter, delete_unlisted_pages, fold_unlisted};
use super::parallel::in_order;
use super::store::{Store, StoreError, Version};
use super::{BackupError, Progress};
use crate::events::now_ms;

/// The maximum number of attempts if other processes keep replacing the manifest.
const ATTEMPTS_MAX: usize = 20;

/// A manifest after a change.
#[derive(Clone, Debug)]
pub(super) struct Edited {
    pub(super) manifest: Manifest,
    /// The name and size of each object that it no longer lists.
    pub(super) unlisted: Vec<(String, u64)>,
}

impl Edited {
    /// Applies a change in memory only.
    pub(super) fn of(
        mut manifest: Manifest,
        change: &dyn Fn(&mut Manifest) -> Result<(), BackupError>,
    ) -> Result<Edited, BackupError> {
        let mut unlisted: Vec<_> =
            manifest.object_refs().map(|object| (object.name, object.bytes)).collect();
        change(&mut manifest)?;
        let listed: BTreeSet<_> = manifest.object_refs().map(|object| object.name).collect();
        unlisted.retain(|(name, _)| !listed.contains(name));
        Ok(Edited { manifest, unlisted })
    }
}

/// Changes both manifests, and deletes the objects that they no longer list. Raises their format to
/// at least `format_min`.
pub(super) fn edit_manifest(
    store: &dyn Store,
    format_min: u32,
    change: &dyn Fn(&mut Manifest) -> Result<(), BackupError>,
    progress: &mut dyn FnMut(Progress),
) -> Result<Edited, BackupError> {
    let mut cache = PageCache::default();
    for _ in 0..ATTEMPTS_MAX {
        let Loaded { manifest, head: replaced, version } = cache.load(store, MANIFEST)?;
        let mut edited = Edited::of(manifest, change)?;
        let generation = replaced.generation.saturating_add(1);
        let mut names: Vec<_> = edited.unlisted.iter().map(|(name, _)| name.clone()).collect();
        if replaced.is_paged() {
            names = fold_unlisted(store, &mut cache, generation, &names)?;
        }

        // Backdate the removal by the grace period, so that the objects are due for deletion now.
        // If this process is interrupted, the next copy then deletes them.
        let due_ms = now_ms().saturating_sub(REMOVED_MS);
        let removed = names.iter().map(|name| (name.clone(), due_ms));
        edited.manifest.removed.extend(removed);
        let mut head = Head::new(edited.manifest.clone(), replaced.format.max(format_min));
        head.lease.clone_from(&replaced.lease);
        head.dates_ahead.clone_from(&replaced.dates_ahead);
        if head.is_paged() {
            head.generation = generation;
            PageWriter::new(store, &mut cache).reusing(&replaced).shrink(&mut head, now_ms())?;
        }
        let Some(deleter) = store_manifests(store, &head, &edited.manifest, &version)? else {
            // Another process has replaced the manifest, so start over.
            continue;
        };

        let total_bytes = edited.unlisted.iter().map(|(_, bytes)| bytes).sum();
        let mut done_bytes = 0;
        let delete = |(name, bytes): &(String, u64)| deleter.delete(name).map(|()| *bytes);
        in_order(store.requests_max(), &edited.unlisted, &delete, |deleted| {
            for bytes in deleted {
                done_bytes += bytes?;
                progress(Progress { done_bytes, total_bytes });
            }
            Ok::<_, StoreError>(())
        })?;
        if head.is_paged() {
            // Without the lists, a copier does not repeat these deletions.
            names.retain(|name| PageId::of_removal_list(name).is_some());
            deleter.delete_all(&names)?;
            delete_unlisted_pages(store, deleter, &replaced, &head)?;
        }
        return Ok(edited);
    }
    Err(BackupError::Busy)
}

/// Stores `head`, which describes `manifest`, as both manifests. Only then may the caller delete
/// what they no longer list (EDIT-1). `None` if the store no longer has `replaced_version`.
fn store_manifests<'a>(
    store: &'a dyn Store,
    head: &'a Head,
    manifest: &'a Manifest,
    replaced_version: &Version,
) -> Result<Option<Deleter<'a>>, StoreError> {
    let encoded = head.encode();
    if store.replace(MANIFEST, encoded.clone(), Some(replaced_version))?.is_none() {
        return Ok(None);
    }
    store.put(MANIFEST_COPY, encoded)?;
    Ok(Some(Deleter::new(store, manifest).with_head(head)))
}
