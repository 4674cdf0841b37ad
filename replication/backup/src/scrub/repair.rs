//! Replaces a damaged object from the log, and a damaged page from its other copy.
//!
//! A repair can stall at any point, while another leader or a command erases. So it notes the
//! version of the damaged object, then checks that the manifest lists it, and replaces only that
//! version. An erasure unlists the object and then deletes it, so either the check or the write
//! fails. A missing object first gets a random placeholder, in order to have a version.
//!
//! Versions before 0.1.3 delete from a directory without its lock, so the write can still follow
//! their deletion. The repair then deletes the object again, as a late copy does.

use std::collections::BTreeSet;

use cairnlog_datadir::lineage::random;

use super::Round;
use super::entry::{Entry, entries_of};
use super::state::Damage;
use crate::BackupError;
use crate::compact::delete_late_uploads;
use crate::copy::Compression;
use crate::fetch::{Fetched, fetch_object};
use crate::manifest::{MANIFEST, ObjectRef, PAGES, PageId, digest, hex};
use crate::pages::{FetchedPage, fetch_page, read_head};
use crate::parallel::screen;
use crate::store::{StoreError, Version};

const LOST_PAGE: &str = "lost in both copies, so only `restore --salvage` can read the manifest";

impl Round<'_> {
    /// Repairs a damaged object, or else reports it.
    pub(super) fn repair(&mut self, entry: &Entry<'_>, damage: Damage) -> Result<(), BackupError> {
        let name = &entry.stored.name;
        let content = entry.read_from_log(self.host);
        if content.is_none() && !self.has_space_for(name) {
            self.state.add_unnamed(name, &damage.fault);
            return Ok(());
        }
        // This also fails if the whole backup is gone, before anything is written.
        if !self.look_up_in_manifest(entry)? {
            self.state.damaged.remove(name);
            return Ok(());
        }
        if let Some(content) = content {
            // Save the damage first. An interrupted repair can leave a placeholder, which a listing
            // would take for the object.
            let known = self.state.damaged.insert(name.clone(), damage.clone());
            self.save()?;
            let outcome = self.rewrite(entry, content);
            match self.look_up_in_manifest(entry) {
                Ok(true) => {}
                Ok(false) => {
                    self.state.damaged.remove(name);
                    return delete_late_uploads(self.store, vec![name.clone()]);
                }
                Err(BackupError::Replaced) => {
                    delete_late_uploads(self.store, vec![name.clone()])?;
                    return Err(BackupError::Replaced);
                }
                Err(error) => return Err(error),
            }
            if matches!(outcome, Ok(true)) {
                self.state.damaged.remove(name);
                self.host.report_repair(name, &damage.fault);
                return Ok(());
            }
            if known.is_none() {
                self.state.damaged.remove(name);
            }
            if let Err(error) = outcome {
                let fault = format!("{}, and its repair has failed: {error}", damage.fault);
                self.add_damage(name, Damage::new(&fault));
                return Ok(());
            }
        }
        self.add_damage(name, damage);
        Ok(())
    }

    /// Handles an object that cannot be read although the manifest can. Such an object is not
    /// repaired, because it may be intact. An error that may pass ends the round (BACKUPSCRUB-4).
    pub(super) fn handle_unreadable(
        &mut self,
        entry: &Entry<'_>,
        error: StoreError,
    ) -> Result<(), BackupError> {
        let name = &entry.stored.name;
        if self.state.damaged.contains_key(name) {
            return Ok(());
        }
        if !error.is_refusal() && !self.state.stays_unreadable(name, self.host.now_ms()) {
            return Err(error.into());
        }
        if self.look_up_in_manifest(entry)? {
            self.add_damage(name, Damage::new(&format!("unreadable ({})", error.reason)));
        }
        Ok(())
    }

    /// Overwrites a damaged object with `content`, if the manifest still lists it. Returns whether
    /// the object is intact afterwards.
    fn rewrite(&mut self, entry: &Entry<'_>, content: Vec<u8>) -> Result<bool, BackupError> {
        let name = &entry.stored.name;
        assert_restores_object(&entry.stored, &content);
        let packs = self.settings.is_packed || entry.is_compacted();
        let compression = if packs { Compression::On } else { Compression::Off };
        if let Some(version) = self.version_to_replace(name)?
            && self.look_up_in_manifest(entry)?
        {
            self.store.replace(name, compression.apply(content), Some(&version))?;
        }
        Ok(matches!(fetch_object(self.store, &entry.stored)?, Fetched::Intact(_)))
    }

    /// The version of an object, for a compare-and-swap. If the object is missing, writes a
    /// placeholder and returns its version; `None` if another process has written the object first.
    fn version_to_replace(&self, name: &str) -> Result<Option<Version>, StoreError> {
        if let Some((_, version)) = self.store.get(name)? {
            return Ok(Some(version));
        }
        let placeholder = random().map_err(|error| StoreError::new("repair", name, error))?;
        self.store.replace(name, hex(placeholder).into_bytes(), None)
    }

    /// Reads the present manifest, and returns whether it still lists the object.
    fn look_up_in_manifest(&mut self, entry: &Entry<'_>) -> Result<bool, BackupError> {
        let cursor = entry.cursor_before();
        let tail = self.pages.tail(self.store, cursor, cursor, usize::MAX)?;
        Ok(entries_of(&tail).any(|listed| listed.stored.name == entry.stored.name))
    }

    /// Reads both copies of each page of the manifest.
    pub(super) fn check_pages(&mut self) -> Result<(), BackupError> {
        let head = read_head(self.store, MANIFEST)?;
        let mut lost = BTreeSet::new();
        let mut cold_pages = 0;
        let ids: Vec<_> = head.page_ids().collect();
        let store = self.store;
        let is_intact = |id: &PageId| {
            let mut copies = id.names().into_iter().map(|name| fetch_page(store, &name, *id));
            copies.all(|copy| matches!(copy, Ok(FetchedPage::Intact(_))))
        };
        screen(store.requests_max(), &ids, &is_intact, |results| {
            for (id, is_intact) in ids.iter().copied().zip(results) {
                self.proceed()?;
                if is_intact {
                    continue;
                }
                match self.check_page(id) {
                    Ok(true) => {}
                    Ok(false) => {
                        self.add_damage(&id.name(), Damage::new(LOST_PAGE));
                        lost.insert(id.name());
                    }
                    Err(BackupError::Store(error)) if error.is_cold_storage() => cold_pages += 1,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })?;
        self.state.damaged.retain(|name, _| !name.starts_with(PAGES) || lost.contains(name));
        self.state.cold_pages = cold_pages;
        Ok(())
    }

    /// Repairs a damaged copy of a page from the other one. Returns `false` if the manifest needs
    /// the page, and both copies are damaged.
    fn check_page(&self, id: PageId) -> Result<bool, BackupError> {
        let is_listed = || {
            let head = read_head(self.store, MANIFEST)?;
            Ok::<_, BackupError>(head.page_ids().any(|listed| listed == id))
        };
        let mut intact = None;
        let mut damaged = None;
        for name in id.names() {
            match fetch_page(self.store, &name, id)? {
                FetchedPage::Intact(text) => intact = Some(text),
                FetchedPage::Damaged { fault } => damaged = Some((name, fault)),
            }
        }
        let Some((name, fault)) = damaged else { return Ok(true) };
        if !is_listed()? {
            return Ok(true);
        }
        let Some(text) = intact else { return Ok(false) };
        assert_restores_page(id, &text);
        if let Some(version) = self.version_to_replace(&name)?
            && is_listed()?
            && self.store.replace(&name, text.into_bytes(), Some(&version))?.is_some()
        {
            self.host.report_repair(&name, fault);
        }
        Ok(true)
    }
}

/// Stops a repair that would overwrite an object with other content than the manifest describes.
fn assert_restores_object(object: &ObjectRef<'_>, content: &[u8]) {
    assert_eq!(digest(content), object.digest, "BACKUPSCRUB-1: other content for {}", object.name);
}

/// Stops a repair that would overwrite a page with other content than its id describes.
fn assert_restores_page(id: PageId, text: &str) {
    let found = PageId::of(id.generation, text.as_bytes());
    assert_eq!(found, id, "BACKUPSCRUB-1: other content for a page");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;

    #[test]
    #[should_panic(expected = "BACKUPSCRUB-1")]
    fn a_repair_of_an_object_with_other_content_is_stopped() {
        let manifest = manifest(&[(1, 8192, 3)]);
        assert_restores_object(&manifest.spans[0].objects[0].to_ref(), b"other");
    }

    #[test]
    #[should_panic(expected = "BACKUPSCRUB-1")]
    fn a_repair_of_a_page_with_other_content_is_stopped() {
        assert_restores_page(PageId::of(1, b"page\n"), "other\n");
    }
}
