//! Deletes the pages of a manifest, and keeps the names that wait for deletion out of its head.
//!
//! The head is `manifest.json`, and pages are separate objects with its older entries. An edit is a
//! change by a prune or an erasure. Each edit starts a new generation of the head.
//!
//! A copier replaces about one object in each copy, so hundreds of names wait at any time. A
//! *removal list* is an object with several of them, and takes their place in
//! [`Manifest::removed`].
//!
//! Invariants
//!  BACKUPPAGE-4. A head lists only pages of its own generation, and pages of the head that it
//!      replaces. So an unlisted page of an earlier generation is never listed again.
//!      Test: `an_edit_deletes_only_pages_that_nobody_can_list` in pages/tests.rs.
//!
//! [`Manifest::removed`]: crate::Manifest::removed

use std::collections::BTreeSet;

use super::{FetchedPage, PageCache, fetch_page};
use crate::copy::REMOVED_MS;
use crate::deletion::Deleter;
use crate::manifest::{CHECKPOINTS, Head, PAGES, PageId, is_object_name};
use crate::parallel::try_each;
use crate::store::{Store, StoreError, list_if_allowed};

/// The number of names in a removal list.
const LIST_NAMES: usize = 16;
/// The same for an edit, which can unlist years of objects. A copier deletes a list in one step.
const EDIT_LIST_NAMES: usize = 100;

/// Moves names that are not due yet into removal lists. After an error, `head` must not be saved.
pub(crate) fn fold_removed(
    store: &dyn Store,
    head: &mut Head,
    now_ms: u64,
) -> Result<(), StoreError> {
    let mut waiting = Vec::new();
    for (name, removed_ms) in std::mem::take(&mut head.recent.removed) {
        // A copier may list the part of a checkpoint again, and must then find its name.
        let stays = name.starts_with(CHECKPOINTS)
            || PageId::of_removal_list(&name).is_some()
            || now_ms.saturating_sub(removed_ms) >= REMOVED_MS;
        if stays {
            head.recent.removed.push((name, removed_ms));
            continue;
        }
        waiting.push((name, removed_ms));
        if waiting.len() == LIST_NAMES {
            let newest_ms = waiting.iter().map(|(_, ms)| *ms).max().unwrap_or(now_ms);
            let text: String = waiting.drain(..).map(|(name, _)| name + "\n").collect();
            let list_name = PageId::of(head.generation, text.as_bytes()).removal_list_name();
            store.put(&list_name, text.into_bytes())?;
            head.recent.removed.push((list_name, newest_ms));
        }
    }
    head.recent.removed.append(&mut waiting);
    Ok(())
}

/// Stores the names that an edit unlists in removal lists. Returns the names of these lists, and
/// the names that did not fill one.
pub(crate) fn fold_unlisted(
    store: &dyn Store,
    cache: &mut PageCache,
    generation: u64,
    names: &[String],
) -> Result<Vec<String>, StoreError> {
    let (listed, rest) = names.split_at(names.len() - names.len() % EDIT_LIST_NAMES);
    let mut folded = store_removal_lists(store, cache, generation, listed)?;
    folded.extend_from_slice(rest);
    Ok(folded)
}

/// Stores all these names in removal lists, and returns the names of the lists.
pub(crate) fn store_removal_lists(
    store: &dyn Store,
    cache: &mut PageCache,
    generation: u64,
    names: &[String],
) -> Result<Vec<String>, StoreError> {
    let mut lists = Vec::new();
    let mut unwritten = Vec::new();
    for chunk in names.chunks(EDIT_LIST_NAMES) {
        let text = chunk.join("\n") + "\n";
        let id = PageId::of(generation, text.as_bytes());
        if !cache.written.contains(&id) {
            unwritten.push((id, text));
        }
        lists.push(id.removal_list_name());
    }
    try_each(store, &unwritten, &|(id, text)| {
        store.put(&id.removal_list_name(), text.clone().into_bytes())
    })?;
    cache.written.extend(unwritten.iter().map(|(id, _)| *id));
    Ok(lists)
}

/// Deletes all objects for which an entry of `removed` stands. Those of a damaged removal list
/// stay, like the objects of an interrupted copy. Fails at an object that `head` lists.
pub(crate) fn delete_removed(store: &dyn Store, head: &Head, name: &str) -> Result<(), StoreError> {
    let deleter = Deleter::new(store, &head.recent).with_head(head);
    if let Some(id) = PageId::of_removal_list(name)
        && let FetchedPage::Intact(text) = fetch_page(store, name, id)?
    {
        let listed: Vec<_> = text.lines().filter(|listed| is_object_name(listed)).collect();
        try_each(store, &listed, &|listed| delete_with_copy(deleter, listed))?;
    }
    delete_with_copy(deleter, name)
}

fn delete_with_copy(deleter: Deleter<'_>, name: &str) -> Result<(), StoreError> {
    match PageId::of_page(name) {
        Some(id) => id.names().iter().try_for_each(|name| deleter.delete_if_unlisted(name)),
        None => deleter.delete_if_unlisted(name),
    }
}

/// Deletes the pages of earlier generations that `head` does not list, after it has replaced both
/// manifests. These pages may have the digests of erased objects.
pub(crate) fn delete_unlisted_pages(
    store: &dyn Store,
    deleter: Deleter<'_>,
    replaced: &Head,
    head: &Head,
) -> Result<(), StoreError> {
    let mut names: BTreeSet<_> = replaced.page_ids().flat_map(PageId::names).collect();
    let found = list_if_allowed(store, PAGES)?;
    for name in found.iter().filter(|name| is_outdated(name, head.generation)) {
        names.insert(format!("{PAGES}/{name}"));
    }
    for name in head.page_ids().flat_map(PageId::names) {
        names.remove(&name);
    }
    for (name, _) in &head.recent.removed {
        if PageId::of_removal_list(name).is_some() {
            names.remove(name);
        }
    }
    deleter.delete_all(&Vec::from_iter(names))
}

/// Whether a file in the folder of pages is from before this generation. A temporary file stays for
/// one more, because its deletion would make the write of a running copier fail.
fn is_outdated(name: &str, generation: u64) -> bool {
    let kept_from = if name.ends_with(".tmp") { generation.saturating_sub(1) } else { generation };
    let own = name.split_once('-').and_then(|(own, _)| own.parse::<u64>().ok());
    own.is_some_and(|own| own < kept_from)
}
