//! Reads manifests with their pages. `writing` moves entries into pages, `removal` deletes pages,
//! `salvage` does without lost ones, and `tail` reads only the newer ones.
//!
//! Invariants, with their tests in pages/tests.rs
//!  BACKUPPAGE-1. A page is stored before a head lists it, and never changes.
//!      Test: `an_interrupted_edit_leaves_both_manifests_readable`.
//!  BACKUPPAGE-2. Each page is stored twice, because both manifests depend on it.
//!      Test: `a_damaged_page_is_reported_and_its_copy_is_used`.
//!  BACKUPPAGE-3. A page counts as lost only if the head still lists it after the failed read.
//!      Test: `a_reader_follows_an_edit_that_overtakes_it`.

mod removal;
mod salvage;
mod tail;
#[cfg(test)]
#[cfg(feature = "sim")]
mod tests;
mod writing;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::BackupError;
use super::manifest::{Head, Manifest, PageId, PageTexts};
use super::parallel::in_order;
use super::store::{Store, StoreError, Version};
pub(super) use removal::{delete_removed, delete_unlisted_pages, fold_removed, fold_unlisted};
pub(super) use salvage::{describe_object, salvage_pages};
pub(super) use tail::{Cursor, Tail};
pub(super) use writing::PageWriter;

/// The maximum number of attempts to read a manifest whose pages others keep replacing.
const ATTEMPTS_MAX: usize = 20;

/// The pages that one operation has read or written. An operation that loses a race repeats only
/// what has changed. Otherwise it could never overtake a copier on a slow store.
#[derive(Debug, Default)]
pub(super) struct PageCache {
    texts: PageTexts,
    written: BTreeSet<PageId>,
}

/// A manifest with all its entries, and the stored head from which it was read.
pub(super) struct Loaded {
    pub(super) manifest: Manifest,
    pub(super) head: Head,
    pub(super) version: Version,
}

/// The result of reading one copy of a page.
pub(super) enum FetchedPage {
    Intact(String),
    Damaged { fault: &'static str },
}

impl PageCache {
    /// Reads the manifest with this name. Fails with [`BackupError::Missing`] if there is none.
    pub(super) fn load(&mut self, store: &dyn Store, name: &str) -> Result<Loaded, BackupError> {
        for _ in 0..ATTEMPTS_MAX {
            let (bytes, version) = store.get(name)?.ok_or(BackupError::Missing)?;
            let head = Head::decode(&bytes)?;
            match self.read_all(store, name, head.page_ids()) {
                Ok(()) => return Ok(Loaded { manifest: head.join(&self.texts)?, head, version }),
                Err(BackupError::Busy) => {}
                Err(error) => return Err(error),
            }
        }
        Err(BackupError::Busy)
    }

    /// Reads those of the pages that it does not have yet.
    fn read_all(
        &mut self,
        store: &dyn Store,
        head_name: &str,
        ids: impl Iterator<Item = PageId>,
    ) -> Result<(), BackupError> {
        let ids: Vec<_> = ids.filter(|id| !self.texts.contains_key(id)).collect();
        in_order(store.requests_max(), &ids, &|id| read_page(store, head_name, *id), |texts| {
            for (id, text) in ids.iter().zip(texts) {
                self.texts.insert(*id, text?);
            }
            Ok(())
        })
    }

    fn read(
        &mut self,
        store: &dyn Store,
        head_name: &str,
        id: PageId,
    ) -> Result<&str, BackupError> {
        let text = match self.texts.entry(id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(read_page(store, head_name, id)?),
        };
        Ok(text.as_str())
    }
}

pub(super) fn read_head(store: &dyn Store, name: &str) -> Result<Head, BackupError> {
    let (bytes, _) = store.get(name)?.ok_or(BackupError::Missing)?;
    Ok(Head::decode(&bytes)?)
}

/// Reads both copies of each page of a head. Returns the fault of each damaged one, by its name.
pub(super) fn find_damaged_pages(
    store: &dyn Store,
    head_name: &str,
) -> Result<BTreeMap<String, &'static str>, BackupError> {
    let mut damaged = BTreeMap::new();
    let head = read_head(store, head_name)?;
    let copies: Vec<_> = head.page_ids().flat_map(|id| id.names().map(|name| (name, id))).collect();
    let fetch = |(name, id): &(String, PageId)| fetch_page(store, name, *id);
    in_order(store.requests_max(), &copies, &fetch, |pages| {
        for ((name, _), page) in copies.iter().zip(pages) {
            if let FetchedPage::Damaged { fault } = page? {
                damaged.insert(name.clone(), fault);
            }
        }
        Ok::<_, StoreError>(())
    })?;
    if !damaged.is_empty() {
        let current = read_head(store, head_name)?;
        let listed: BTreeSet<_> = current.page_ids().flat_map(PageId::names).collect();
        damaged.retain(|name, _| listed.contains(name));
    }
    Ok(damaged)
}

/// Reads a page or its spare copy. Fails with [`BackupError::Busy`] if it has been replaced.
pub(super) fn read_page(
    store: &dyn Store,
    head_name: &str,
    id: PageId,
) -> Result<String, BackupError> {
    let [name, copy_name] = id.names();
    let failure = match fetch_page(store, &name, id) {
        Ok(FetchedPage::Intact(text)) => return Ok(text),
        Ok(FetchedPage::Damaged { fault }) => BackupError::Damaged { name, fault },
        Err(error) => BackupError::Store(error),
    };
    if let FetchedPage::Intact(text) = fetch_page(store, &copy_name, id)? {
        return Ok(text);
    }
    let is_listed = read_head(store, head_name)?.page_ids().any(|listed| listed == id);
    Err(if is_listed { failure } else { BackupError::Busy })
}

pub(super) fn fetch_page(
    store: &dyn Store,
    name: &str,
    id: PageId,
) -> Result<FetchedPage, StoreError> {
    let Some((bytes, _)) = store.get(name)? else {
        return Ok(FetchedPage::Damaged { fault: "missing" });
    };
    if PageId::of(id.generation, &bytes) == id
        && let Ok(text) = String::from_utf8(bytes)
    {
        return Ok(FetchedPage::Intact(text));
    }
    Ok(FetchedPage::Damaged { fault: "not what was written" })
}
