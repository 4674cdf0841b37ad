//! Deletes the objects of a backup, after checking that the manifest does not list them.
//!
//! Every deletion passes through [`Deleter::delete`], except for the index, and for two files that
//! are given up to free space on a full disk: the reserve and the spare copy of the manifest.
//!
//! The head is `manifest.json`. The manifest's older entries are in pages, which are separate
//! objects. A page is abridged if only a few of its entries are in memory.
//!
//! Invariants
//!  BACKUPDELETE-1. Nothing is deleted that the stored manifest lists, as this process has last
//!      read or written it. A copier reads no page for this, so it checks the entries of the head.
//!      An object that an abridged page may have counts as listed.
//!      On a full disk, a prune checks the manifest that it is about to write (BACKUPFULL-1).
//!  BACKUPDELETE-2. A [`Deleter`] takes only from the folders of batches, checkpoints, pages and
//!      forks. So both manifests stay, and so do the backups of other logs.
//!
//! Bounds: a check sends no request. It is a binary search in the batches of each span, or reads
//! the LSNs of the checkpoints, or the ids of the pages in the head.

use super::manifest::{CHECKPOINTS, FORKS, Head, INDEX, MANIFEST_COPY, Manifest, PAGES, SEGMENTS};
use super::parallel::try_each;
use super::store::{Store, StoreError, list_if_allowed};

/// A file that only takes space, until a prune needs it.
pub(super) const RESERVE: &str = "reserve/space";
const RESERVE_FOLDER: &str = "reserve";

/// Deletes the reserve, and what its interrupted writes have left. Returns whether there was any.
pub(super) fn delete_reserve(store: &dyn Store) -> Result<bool, StoreError> {
    // A store that cannot list its objects has no reserve.
    let names = list_if_allowed(store, RESERVE_FOLDER)?;
    for name in &names {
        store.delete(&format!("{RESERVE_FOLDER}/{name}"))?;
    }
    Ok(!names.is_empty())
}

/// Deletes the spare copy of the manifest, which each edit writes again. Returns whether it was
/// there.
pub(super) fn delete_spare_manifest(store: &dyn Store) -> Result<bool, StoreError> {
    if store.head(MANIFEST_COPY)?.is_none() {
        return Ok(false);
    }
    store.delete(MANIFEST_COPY)?;
    Ok(true)
}

/// Deletes the files of the index whose names precede `file_name`.
pub(super) fn delete_index_before(store: &dyn Store, file_name: &str) -> Result<(), StoreError> {
    let names = store.list_range(INDEX, "", Some(file_name))?;
    try_each(store, &names, &|name| store.delete(&format!("{INDEX}/{name}")))
}

/// Deletes what one version of the manifest does not list. The store must have accepted or returned
/// that version.
#[derive(Clone, Copy)]
pub(super) struct Deleter<'a> {
    store: &'a dyn Store,
    manifest: &'a Manifest,
    /// The head of `manifest`. Without it, every page counts as listed.
    head: Option<&'a Head>,
}

impl<'a> Deleter<'a> {
    /// A deleter of batches and checkpoints.
    pub(super) fn new(store: &'a dyn Store, manifest: &'a Manifest) -> Deleter<'a> {
        Deleter { store, manifest, head: None }
    }

    /// Also allows the deletion of removal lists, and of the pages that `head` does not list.
    pub(super) fn with_head(self, head: &'a Head) -> Deleter<'a> {
        Deleter { head: Some(head), ..self }
    }

    /// Deletes an object that the caller has found to be unlisted.
    pub(super) fn delete(self, name: &str) -> Result<(), StoreError> {
        assert!(
            matches!(name.split_once('/'), Some((SEGMENTS | CHECKPOINTS | PAGES | FORKS, _))),
            "BACKUPDELETE-2: {name} is outside the folders of objects"
        );
        assert!(!self.is_listed(name), "BACKUPDELETE-1: the manifest lists {name}");
        self.store.delete(name)
    }

    /// Like [`Deleter::delete`], for several objects at the same time.
    pub(super) fn delete_all(self, names: &[String]) -> Result<(), StoreError> {
        try_each(self.store, names, &|name| self.delete(name))
    }

    /// Deletes an object that stored bytes declare as removed. Fails if the manifest lists the
    /// object, because those bytes may be wrong.
    pub(super) fn delete_if_unlisted(self, name: &str) -> Result<(), StoreError> {
        if self.is_listed(name) {
            let reason = "the manifest lists the object both as needed and as removed, so the \
                          object stays. Run `cairnlog backup verify`";
            return Err(StoreError::new("delete", name, reason));
        }
        self.delete(name)
    }

    fn is_listed(self, name: &str) -> bool {
        match name.split_once('/') {
            Some((PAGES, _)) => self.head.is_none_or(|head| head.lists_page(name)),
            Some((FORKS, _)) => self.manifest.lists_fork(name),
            _ => self.manifest.lists(name) || self.manifest.omits(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;
    use crate::manifest::{Checkpoint, MANIFEST, PageId, SpanPages, digest};
    use crate::pages::delete_removed;
    use crate::store::LocalStore;

    fn page() -> PageId {
        PageId::of(1, b"\n")
    }

    /// A head with three objects, a checkpoint of two parts, and a page.
    fn head() -> Head {
        let mut manifest = manifest(&[(1, 8192, 3), (2, 8192, 9), (2, 16384, 12)]);
        let parts = vec![(1, digest(b"a")), (1, digest(b"b"))];
        manifest.spans[0].checkpoints.push(Checkpoint {
            lsn: 9,
            time_ms: 1,
            first_lsn: 1,
            parts,
            owner_tag: 0,
            is_tiered: false,
        });
        let mut head = Head::new(manifest);
        head.pages.push(SpanPages { epochs: vec![page()], ..SpanPages::default() });
        head
    }

    fn delete(name: &str) {
        let folder = tempfile::tempdir().unwrap();
        let store = LocalStore::new(folder.path());
        store.put(name, Vec::new()).unwrap();
        let head = head();
        Deleter::new(&store, &head.recent).with_head(&head).delete(name).unwrap();
        assert!(store.head(name).unwrap().is_none(), "{name}");
    }

    #[test]
    fn unlisted_objects_are_deleted() {
        delete(&format!("{}-11-0badc0de", head().recent.spans[0].objects[1].name()));
        delete("checkpoints/00000000000000000009-0-0badc0de");
        delete(&PageId::of(0, b"\n").name());
        // Another spelling of the id of a listed page is another file.
        delete(&page().name().replace("pages/", "pages/0"));
    }

    #[test]
    #[should_panic(expected = "BACKUPDELETE-1")]
    fn the_deletion_of_listed_batches_is_stopped() {
        delete(&head().recent.spans[0].objects[2].name());
    }

    #[test]
    #[should_panic(expected = "BACKUPDELETE-1")]
    fn the_deletion_of_a_listed_checkpoint_is_stopped() {
        delete(&head().recent.spans[0].checkpoints[0].names().last().unwrap());
    }

    #[test]
    #[should_panic(expected = "BACKUPDELETE-1")]
    fn the_deletion_of_the_copy_of_a_listed_page_is_stopped() {
        delete(&page().names()[1]);
    }

    #[test]
    #[should_panic(expected = "BACKUPDELETE-2")]
    fn the_deletion_of_the_manifest_is_stopped() {
        delete(MANIFEST);
    }

    #[test]
    fn a_listed_object_that_is_declared_as_removed_stays() {
        let folder = tempfile::tempdir().unwrap();
        let store = LocalStore::new(folder.path());
        let head = head();
        for name in head.recent.all().map(|(name, ..)| name).chain([page().name()]) {
            store.put(&name, Vec::new()).unwrap();
            let list_name = PageId::of(1, name.as_bytes()).removal_list_name();
            store.put(&list_name, name.clone().into_bytes()).unwrap();
            for removed in [&name, &list_name] {
                assert_eq!(delete_removed(&store, &head, removed).unwrap_err().name, name);
            }
            assert!(store.head(&name).unwrap().is_some(), "{name}");
        }
    }
}
