//! Prepares the swap of one log: stores its new objects, the lists of its forks and its pages, and
//! builds the head that lists them.
//!
//! Each attempt has a tag of its own, and is valid for one version of the old head. A job may
//! therefore delete the objects of an unknown tag after it has replaced that version.
//!
//! Bounds: all entries of the manifest and of its forks, about 200 bytes for each object. Of a
//! tiered log, only those from about the last checkpoint before the divergence on.

use std::sync::Arc;

use cairnlog_engine::Lsn;

use super::{NewLog, SwapOptions};
use crate::copy::Copier;
use crate::deletion::Deleter;
use crate::edit::store_spare_manifest;
use crate::forks::{History, read_histories, store_fork};
use crate::manifest::{Head, MANIFEST, Manifest, ManifestError, NO_LINEAGE, Owner, Span};
use crate::omitted::complete;
use crate::outline::{Outline, Pages};
use crate::owner::sharing::{
    continues, has_cold_records_of, is_enough_for_swap, longest_shared_spans,
};
use crate::owner::{find_head, founder_of};
use crate::pages::{Loaded, PageCache, PageWriter};
use crate::scrub::ScrubState;
use crate::source::SourceState;
use crate::store::{Store, Version};
use crate::{BackupError, Progress};

/// The number of objects that are uploaded at the same time.
const UPLOADS_MAX: usize = 3;
const LATER_OWNER_IN_SPARE: ManifestError =
    ManifestError::Damaged("it is outdated, because `manifest-copy.json` has a later owner");

/// What the swaps of all logs have in common.
#[derive(Debug)]
pub(super) struct Recovery {
    pub(super) owner_id: u128,
    /// The logs to swap, in ascending order.
    pub(super) logs: Vec<u32>,
    /// The owners of log 1, and the version of its head, as the caller has read them.
    pub(super) earlier_owners: Vec<Owner>,
    pub(super) first_version: Option<Version>,
    pub(super) options: SwapOptions,
}

/// A head whose objects are stored.
pub(super) struct Staged {
    head: Head,
    /// The version of the head that it replaces. `None` if the log has no backup.
    version: Option<Version>,
    /// The names of the batches and checkpoints that only `head` lists.
    uploaded: Vec<String>,
}

/// The manifest that a swap replaces.
struct Stored {
    head: Head,
    version: Option<Version>,
    /// Has no abridged page. The new head lists the skipped ones again.
    outline: Outline,
    cache: PageCache,
}

impl Stored {
    fn load(store: &dyn Store, new_log: Option<&mut NewLog<'_>>) -> Result<Stored, BackupError> {
        let mut cache = PageCache::default();
        if find_head(store)?.is_none() {
            let manifest = Manifest::new(0, NO_LINEAGE);
            let outline = Outline::new(manifest.clone(), Pages::new(), MANIFEST);
            return Ok(Stored { head: Head::new(manifest), version: None, outline, cache });
        }
        let Loaded { mut outline, head, version } = match new_log {
            Some(NewLog { source, end_lsn, .. }) => cache.load_suffix(store, &mut |outline| {
                is_enough_for_swap(store, outline, &mut **source, *end_lsn)
            })?,
            None => cache.load(store, MANIFEST)?,
        };
        outline.expand(store, |_, _| true)?;
        Ok(Stored { head, version: Some(version), outline, cache })
    }

    /// Moves the older entries of `new` into pages. Those that have not changed are used again.
    fn write_pages(
        &mut self,
        store: &dyn Store,
        new: Head,
        now_ms: u64,
    ) -> Result<Head, BackupError> {
        let ends: Vec<_> = new.recent.spans.iter().map(Span::end_place).collect();
        self.outline.sparse = new.recent;
        self.outline.abridge_unchanged();
        // HEAD-1.
        self.outline.expand(store, |_, end| ends.contains(&end))?;
        let mut head = Head { recent: self.outline.sparse.clone(), pages: Vec::new(), ..new };
        let writer = PageWriter::new(store, &mut self.cache);
        writer.write_edit(&self.head, &self.outline, &mut head, now_ms)?;
        if let Some(skipped) = &self.outline.skipped {
            skipped.put_back(&mut head);
        }
        Ok(head)
    }
}

impl Recovery {
    /// Prepares the swap of a log, which is dropped if there is no `new_log`. `None` if the log has
    /// the new owner already.
    pub(super) fn stage(
        &self,
        store: Arc<dyn Store>,
        log: u32,
        mut new_log: Option<&mut NewLog<'_>>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Option<Staged>, BackupError> {
        let mut stored = Stored::load(&*store, new_log.as_deref_mut())?;
        let old = &stored.outline.sparse;
        if old.replaced_owners().iter().any(|owner| owner.id == self.owner_id) {
            return Err(BackupError::Replaced);
        }
        if old.owners.last().is_some_and(|owner| owner.id == self.owner_id) {
            return check_repetition(old, new_log).map(|()| None);
        }
        if log == 1 && stored.version != self.first_version {
            return Err(BackupError::Busy);
        }

        let mut copier =
            Copier::new(store).with_writes_max(UPLOADS_MAX).with_packing(self.options.packs);
        let built = self.build_head(log, &mut stored, new_log, &mut copier, progress);
        let uploaded = copier.take_uploaded();
        match built {
            Ok(head) => Ok(Some(Staged { head, version: stored.version, uploaded })),
            Err(error) => {
                delete_uploads(&*copier.store(), &uploaded);
                Err(error)
            }
        }
    }

    /// Stores all that the new head lists.
    fn build_head(
        &self,
        log: u32,
        stored: &mut Stored,
        new_log: Option<&mut NewLog<'_>>,
        copier: &mut Copier,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Head, BackupError> {
        let store = copier.store();
        let mut head = self.begin_head(log, stored);
        let histories = self.read_histories(&*store, stored, &head.recent)?;
        if let Some(NewLog { lineage_id, end_lsn, has_cold_records, source, .. }) = new_log {
            let complete_ms = Some(self.options.now_ms);
            let state = SourceState { commit_lsn: *end_lsn, complete_ms, ..source.state()? };
            let old_log_id = stored.head.recent.log_id;
            if log == 1 && stored.version.is_some() && state.log_id != old_log_id {
                return Err(BackupError::AnotherLog(old_log_id));
            }
            let newest_first = histories.iter().rev().filter_map(History::manifest);
            head.recent.spans = longest_shared_spans(newest_first, &mut **source, &state)?;
            let shared = &head.recent.spans;
            // OWNER-6. A late upload has changed the history since it was loaded.
            if stored.outline.skipped.as_ref().is_some_and(|skipped| !continues(shared, skipped)) {
                return Err(BackupError::Busy);
            }
            if *has_cold_records && !has_cold_records_of(shared, &state) {
                return Err(BackupError::UnsharedColdRecords(state.first_lsn));
            }
            head.recent.continue_with(state.log_id, *lineage_id);
            let owner = head.recent.owners.last_mut().expect("the head has the new owner");
            owner.source_lineage_id = state.lineage_id;
            owner.start_lsn = *end_lsn;
            head = copier.copy_unsaved(head, &mut **source, &state, progress)?;
        }
        for history in &histories {
            let fork = store_fork(&*store, history, &head)?;
            head.recent.forks.push(fork);
        }
        stored.write_pages(&*store, head, self.options.now_ms)
    }

    /// The head of the new owner for a dropped log, without its forks.
    fn begin_head(&self, log: u32, stored: &Stored) -> Head {
        let old = &stored.head.recent;
        let mut manifest = Manifest::new(0, NO_LINEAGE);
        manifest.has_level_10 = true;
        manifest.removed.clone_from(&old.removed);
        manifest.owners.clone_from(&old.owners);
        if stored.version.is_some() && !old.is_swapped() {
            let id = founder_of(log, &self.earlier_owners).unwrap_or(old.lineage_id);
            manifest.owners.push(Owner::without_swap(id, old.lineage_id));
        }
        let owner = Owner {
            id: self.owner_id,
            lineage_id: NO_LINEAGE,
            since_ms: self.options.now_ms,
            start_lsn: Lsn::FIRST,
            tag: self.new_tag(&stored.head),
            source_lineage_id: NO_LINEAGE,
            logs: self.logs.clone(),
        };
        manifest.owners.push(owner);
        Head {
            generation: stored.head.generation.saturating_add(1),
            dates_ahead: stored.head.dates_ahead.clone(),
            ..Head::new(manifest)
        }
    }

    /// A tag for the attempt to replace `old`, which none of its owners has.
    fn new_tag(&self, old: &Head) -> u32 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.owner_id.to_le_bytes());
        hasher.update(&self.options.now_ms.to_le_bytes());
        let mut random = hasher.update(&old.encode()).finalize_xof();
        loop {
            let mut bytes = [0; 4];
            random.fill(&mut bytes);
            let tag = u32::from_le_bytes(bytes);
            if tag != 0 && old.recent.owners.iter().all(|owner| owner.tag != tag) {
                return tag;
            }
        }
    }

    /// The histories that become the forks of `new`, oldest first.
    fn read_histories(
        &self,
        store: &dyn Store,
        stored: &Stored,
        new: &Manifest,
    ) -> Result<Vec<History>, BackupError> {
        let Some(replaced) = new.replaced_owners().last() else { return Ok(Vec::new()) };
        // A restore includes the uploads of an interrupted copy, so the fork does too.
        let completed = complete(store, &stored.outline)?.outline;
        let skipped_end = completed.skipped.as_ref().map(|skipped| skipped.end);
        if skipped_end.is_some() != stored.outline.skipped.is_some() {
            // The spare manifest has become the newer one meanwhile.
            return Err(BackupError::Busy);
        }
        let present = completed.into_whole(store)?;
        if present.owner_tag() != replaced.tag {
            let is_unchanged = find_head(store)?.map(|(_, version)| version) == stored.version;
            return Err(if is_unchanged { LATER_OWNER_IN_SPARE.into() } else { BackupError::Busy });
        }
        let mut histories = read_histories(store, &present, skipped_end)?;
        if !present.is_dropped() {
            let replaced_ms = self.options.now_ms;
            histories.push(History::Intact {
                owner_id: replaced.id,
                replaced_ms,
                manifest: present,
            });
        }
        Ok(histories)
    }
}

/// Fails unless an earlier attempt, which has stored `manifest`, has recovered the same records.
fn check_repetition(
    manifest: &Manifest,
    new_log: Option<&mut NewLog<'_>>,
) -> Result<(), BackupError> {
    let end = manifest.end_place().unwrap_or_default();
    let is_same = match new_log {
        None => manifest.is_dropped(),
        Some(new_log) => {
            new_log.source.state()?.log_id == manifest.log_id
                && manifest.lineage_id == new_log.lineage_id
                && end.lsn == new_log.end_lsn
                && new_log.source.read(end, 1)?.is_some()
        }
    };
    if is_same { Ok(()) } else { Err(BackupError::Diverged(end.lsn)) }
}

impl Staged {
    /// Replaces both manifests. Fails with [`BackupError::Busy`] if the old head has changed.
    pub(super) fn commit(self, store: &dyn Store) -> Result<(), BackupError> {
        // After an error, the write may still arrive, so the uploads stay.
        if store.replace(MANIFEST, self.head.encode(), self.version.as_ref())?.is_none() {
            // The store may have repeated a write whose response was lost.
            let owners = find_head(store)?.map(|(head, _)| head.recent.owners).unwrap_or_default();
            if owners.iter().all(|owner| owner.tag != self.head.recent.owner_tag()) {
                self.delete_uploads(store);
                return Err(BackupError::Busy);
            }
        }
        // Without this, the next pass of the scrub is the first to read the new objects.
        let _ = match self.version {
            None => ScrubState::create(store),
            Some(_) => ScrubState::rewind(store, &self.uploaded),
        };
        store_spare_manifest(store, &self.head)
    }

    /// Call this only if the head was not stored, and never will be.
    pub(super) fn delete_uploads(self, store: &dyn Store) {
        delete_uploads(store, &self.uploaded);
    }
}

/// Deletes objects whose tag no stored manifest has. If that fails, a prune or an erasure does.
fn delete_uploads(store: &dyn Store, names: &[String]) {
    let _ = Deleter::new(store, &Manifest::new(0, NO_LINEAGE)).delete_all(names);
}
