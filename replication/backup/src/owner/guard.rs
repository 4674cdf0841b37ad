//! Ends a prune, an erasure or a repair as soon as it reads the manifest of another owner.
//!
//! Each change of a manifest reads it first, and then replaces that version by compare-and-swap. So
//! a job that reads through an [`OwnedStore`] never changes the manifest of another owner.
//!
//! The spare copy of the manifest stays readable. A replaced job needs it to delete its own late
//! uploads.
//!
//! Invariants
//!  OWNER-2. Only the owner and a swap change a head.
//!           Test: `a_replaced_job_changes_nothing_of_the_new_owner` in owner/tests.rs.

use std::fmt;
use std::ops::Deref;
use std::sync::OnceLock;

use crate::BackupError;
use crate::manifest::{Head, MANIFEST, Manifest};
use crate::store::{ANOTHER_LINEAGE, REPLACED_OWNER, Replaced, Store, StoreError, Version};

/// The backup of one log, for the jobs of one owner. They fail with
/// [`BackupError::Replaced`] after a recovery, and those of a guest
/// with [`BackupError::AnotherLineage`].
#[derive(Debug)]
pub struct OwnedStore<S> {
    store: S,
    /// `None` accepts whichever owner the first read finds.
    lineage_id: Option<u128>,
    /// The tag of the owner that the first read has found.
    tag: OnceLock<u32>,
}

impl<S> OwnedStore<S> {
    /// For the cluster that has this lineage in this log, or in log 1.
    #[must_use]
    pub fn new(store: S, lineage_id: u128) -> OwnedStore<S> {
        OwnedStore { store, lineage_id: Some(lineage_id), tag: OnceLock::new() }
    }

    /// For the owner that the first read of the manifest finds.
    pub(crate) fn of_first_read(store: S) -> OwnedStore<S> {
        OwnedStore { store, lineage_id: None, tag: OnceLock::new() }
    }

    fn check_owner(&self, manifest: &Manifest) -> Result<(), StoreError> {
        let refusal = |reason| Err(StoreError::new("read", MANIFEST, reason));
        if let Some(id) = self.lineage_id
            && id != manifest.lineage_id
            && manifest.owners.last().is_none_or(|owner| owner.id != id)
        {
            let is_replaced = manifest.replaced_lineages().contains(&id)
                || manifest.replaced_owners().iter().any(|owner| owner.id == id);
            return refusal(if is_replaced { REPLACED_OWNER } else { ANOTHER_LINEAGE });
        }
        if *self.tag.get_or_init(|| manifest.owner_tag()) != manifest.owner_tag() {
            return refusal(REPLACED_OWNER);
        }
        Ok(())
    }
}

impl OwnedStore<&dyn Store> {
    /// Turns the error of a missing object into [`BackupError::Replaced`] if there is a new owner,
    /// which may have deleted that object.
    pub(crate) fn explain(&self, error: BackupError) -> BackupError {
        if matches!(error, BackupError::Damaged { .. })
            && let Err(replaced @ BackupError::Replaced) =
                self.get(MANIFEST).map_err(BackupError::from)
        {
            return replaced;
        }
        error
    }
}

impl<S: Deref<Target: Store> + Send + Sync + fmt::Debug> Store for OwnedStore<S> {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        let found = self.store.get(name)?;
        // The caller reports a head that cannot be decoded.
        if name == MANIFEST
            && let Some((bytes, _)) = &found
            && let Ok(head) = Head::decode(bytes)
        {
            self.check_owner(&head.recent)?;
        }
        Ok(found)
    }

    fn get_content(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        if name == MANIFEST {
            return Ok(self.get(name)?.map(|(bytes, _)| bytes));
        }
        self.store.get_content(name)
    }

    fn written_ms(&self, name: &str) -> Result<Option<u64>, StoreError> {
        self.store.written_ms(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.store.head(name)
    }

    fn check_readable(&self, name: &str) -> Result<(), StoreError> {
        self.store.check_readable(name)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.store.put(name, bytes)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.store.replace(name, bytes, version)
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

    fn free_bytes(&self) -> Option<u64> {
        self.store.free_bytes()
    }

    fn may_have_quota(&self) -> bool {
        self.store.may_have_quota()
    }

    fn requests_max(&self) -> usize {
        self.store.requests_max()
    }
}
