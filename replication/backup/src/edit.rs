//! Changes the manifest of a backup while a copier may extend the backup.
//!
//! Nobody holds a lock for longer than one write. Each change, or edit, is applied to the newest
//! manifest, and stored by compare-and-swap. A copier then finds its own version outdated, and
//! reloads it. Both manifests are written in that way: `manifest.json` and its spare copy. The
//! store of an edit is an [`OwnedStore`](crate::OwnedStore), so an edit fails after a recovery.
//!
//! An edit works on an outline: the manifest without the entries of most old objects. These stay in
//! pages, which are separate objects.
//!
//! Invariants
//!  EDIT-1. An object is deleted only after both manifests have stopped listing it. An edit gets
//!          its [`Deleter`] from [`store_manifests`].
//!          Test: `an_interrupted_prune_leaves_all_live_records` in tests/backup_compaction.rs.
//!
//! Bounds: an outline, the pages that change, and a name for every 100 unlisted objects.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;

use super::copy::REMOVED_MS;
use super::deletion::Deleter;
use super::manifest::{Head, MANIFEST, MANIFEST_COPY, Manifest, Object, PageId, SEGMENTS};
use super::outline::{Outline, Page};
use super::pages::{
    Loaded, PageCache, PageWriter, delete_removed, delete_unlisted_pages, fold_unlisted,
    store_removal_lists,
};
use super::parallel::in_order;
use super::plan::Cut;
use super::store::{Store, StoreError, Version};
use super::{BackupError, Progress};

/// The maximum number of attempts if other processes keep replacing the manifest.
const ATTEMPTS_MAX: usize = 20;

type Apply<'a> = dyn Fn(&mut Manifest) -> Result<(), BackupError> + 'a;

/// A change of a manifest.
pub(super) struct Change<'a> {
    /// The objects with these records may change, or become the first ones of their span.
    lsns: Vec<Lsn>,
    /// Makes the change. Its manifest has the entries of those objects, but may lack others.
    apply: Box<Apply<'a>>,
}

impl<'a> Change<'a> {
    pub(super) fn new(
        lsns: Vec<Lsn>,
        apply: impl Fn(&mut Manifest) -> Result<(), BackupError> + 'a,
    ) -> Change<'a> {
        Change { lsns, apply: Box::new(apply) }
    }

    /// The change that removes the oldest part of the backup, up to `cut`.
    pub(super) fn of_cut(cut: &'a Cut) -> Change<'a> {
        Change::new(Vec::from_iter(cut.first_lsn), |manifest| manifest.cut(cut))
    }
}

/// A manifest after a change.
#[derive(Clone, Debug)]
pub(super) struct Edited {
    pub(super) outline: Outline,
    pub(super) unlisted: Unlisted,
}

/// The objects that a manifest no longer lists.
#[derive(Clone, Debug, Default)]
pub(super) struct Unlisted {
    /// The pages that were removed as a whole.
    pages: Vec<Page>,
    /// The name and size of each other object.
    pub(super) others: Vec<(String, u64)>,
}

impl Edited {
    /// Applies a change in memory only.
    pub(super) fn of(
        store: &dyn Store,
        mut outline: Outline,
        change: &Change<'_>,
    ) -> Result<Edited, BackupError> {
        for lsn in &change.lsns {
            outline.expand_start(store, *lsn)?;
        }
        let mut others = outline.unabridged_names();
        (change.apply)(&mut outline.sparse)?;
        let pages = outline.settle();
        let listed: BTreeSet<_> = outline.sparse.object_refs().map(|object| object.name).collect();
        others.retain(|(name, _)| !listed.contains(name));
        outline.abridge_unchanged();
        Ok(Edited { outline, unlisted: Unlisted { pages, others } })
    }
}

impl Unlisted {
    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty() && self.others.is_empty()
    }

    pub(super) fn has_batches(&self) -> bool {
        !self.pages.is_empty() || self.others.iter().any(|(name, _)| name.starts_with(SEGMENTS))
    }

    fn bytes(&self) -> u64 {
        let others = self.others.iter().map(|(_, bytes)| *bytes);
        self.pages.iter().map(|page| page.bytes).chain(others).fold(0, u64::saturating_add)
    }

    /// The names and sizes after the first `skipped` ones, up to the end of a page. Empty after the
    /// last one. The pages must still be stored.
    pub(super) fn read_after(
        &self,
        store: &dyn Store,
        mut skipped: usize,
    ) -> Result<Vec<(String, u64)>, BackupError> {
        for page in &self.pages {
            if skipped < page.count {
                let objects = page.read(store, MANIFEST)?.into_iter().skip(skipped);
                return Ok(objects.map(|object| (object.name(), object.bytes)).collect());
            }
            skipped -= page.count;
        }
        Ok(self.others.iter().skip(skipped).cloned().collect())
    }

    /// All names and sizes.
    pub(super) fn read_all(&self, store: &dyn Store) -> Result<Vec<(String, u64)>, BackupError> {
        let mut all = Vec::new();
        loop {
            let mut next = self.read_after(store, all.len())?;
            if next.is_empty() {
                return Ok(all);
            }
            all.append(&mut next);
        }
    }

    /// Stores the names in removal lists, which are objects with names that wait for deletion.
    /// Returns the entries for [`Manifest::removed`].
    fn fold(
        &self,
        store: &dyn Store,
        cache: &mut PageCache,
        generation: u64,
        folded_pages: &mut FoldedPages,
    ) -> Result<Vec<String>, BackupError> {
        let mut entries = Vec::new();
        for page in &self.pages {
            let lists = match folded_pages.entry((generation, page.id)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    let objects = page.read(store, MANIFEST)?;
                    let names: Vec<_> = objects.iter().map(Object::name).collect();
                    unknown.insert(store_removal_lists(store, cache, generation, &names)?)
                }
            };
            entries.extend_from_slice(lists);
        }
        entries.extend(fold_unlisted(store, cache, generation, &self.other_names())?);
        Ok(entries)
    }

    fn other_names(&self) -> Vec<String> {
        self.others.iter().map(|(name, _)| name.clone()).collect()
    }

    fn delete(
        &self,
        store: &dyn Store,
        deleter: Deleter<'_>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), BackupError> {
        let mut current = Progress { done_bytes: 0, total_bytes: self.bytes() };
        let delete = |(name, bytes): &(String, u64)| deleter.delete(name).map(|()| *bytes);
        let mut count = 0;
        loop {
            let objects = self.read_after(store, count)?;
            if objects.is_empty() {
                return Ok(());
            }
            count += objects.len();
            in_order(store.requests_max(), &objects, &delete, |deleted| {
                for bytes in deleted {
                    current.done_bytes = current.done_bytes.saturating_add(bytes?);
                    progress(current);
                }
                Ok::<_, StoreError>(())
            })?;
        }
    }
}

/// The names of the removal lists that an edit has stored for each removed page, by the generation
/// of the head and the page. A retry reuses them: if it had to read the pages again, a running
/// copier would always replace the manifest first.
type FoldedPages = BTreeMap<(u64, PageId), Vec<String>>;

/// Changes both manifests, and deletes the objects that they no longer list.
pub(super) fn edit_manifest(
    store: &dyn Store,
    mut cache: PageCache,
    change: &Change<'_>,
    progress: &mut dyn FnMut(Progress),
) -> Result<Edited, BackupError> {
    let mut folded_pages = FoldedPages::new();
    for _ in 0..ATTEMPTS_MAX {
        let Loaded { outline, head: replaced, version } = cache.load(store, MANIFEST)?;
        let mut edited = Edited::of(store, outline, change)?;
        let generation = replaced.generation.saturating_add(1);
        let mut names = edited.unlisted.fold(store, &mut cache, generation, &mut folded_pages)?;

        // Backdate the removal by the grace period, so that the objects are due for deletion now.
        // If this process is interrupted, the next copy then deletes them.
        let due_ms = now_ms().saturating_sub(REMOVED_MS);
        let removed = names.iter().map(|name| (name.clone(), due_ms));
        edited.outline.sparse.removed.extend(removed);
        let Edited { outline, unlisted } = &edited;
        let mut head = Head::new(outline.sparse.clone());
        head.lease.clone_from(&replaced.lease);
        head.dates_ahead.clone_from(&replaced.dates_ahead);
        head.generation = generation;
        let writer = PageWriter::new(store, &mut cache);
        writer.write_edit(&replaced, outline, &mut head, now_ms())?;
        let Some(deleter) = store_manifests(store, &head, &outline.sparse, &version)? else {
            // Another process has replaced the manifest, so start over.
            continue;
        };

        match unlisted.delete(store, deleter, progress) {
            // A later edit has deleted the removed pages, but not their removal lists.
            Err(BackupError::Busy) => {
                names.iter().try_for_each(|name| delete_removed(store, &head, name))?;
            }
            deleted => deleted?,
        }
        // Without the lists, a copier does not repeat these deletions.
        names.retain(|name| PageId::of_removal_list(name).is_some());
        deleter.delete_all(&names)?;
        delete_unlisted_pages(store, deleter, &replaced, &head)?;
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
) -> Result<Option<Deleter<'a>>, BackupError> {
    if store.replace(MANIFEST, head.encode(), Some(replaced_version))?.is_none() {
        return Ok(None);
    }
    store_spare_manifest(store, head)?;
    Ok(Some(Deleter::new(store, manifest).with_head(head)))
}

/// Stores `head` as the spare copy of the manifest, unless that has a later owner.
pub(super) fn store_spare_manifest(store: &dyn Store, head: &Head) -> Result<(), BackupError> {
    for _ in 0..ATTEMPTS_MAX {
        let stored = match store.get(MANIFEST_COPY) {
            // It is in cold storage, or missing from a bucket that does not allow listing. A swap
            // would have written it anew.
            Err(error) if !error.may_pass() => return Ok(store.put(MANIFEST_COPY, head.encode())?),
            stored => stored?,
        };
        if let Some((bytes, _)) = &stored
            && let Ok(spare) = Head::decode(bytes)
            && spare.recent.owners.len() > head.recent.owners.len()
        {
            return Err(BackupError::Replaced);
        }
        let version = stored.as_ref().map(|(_, version)| version);
        if store.replace(MANIFEST_COPY, head.encode(), version)?.is_some() {
            return Ok(());
        }
    }
    Err(BackupError::Busy)
}
