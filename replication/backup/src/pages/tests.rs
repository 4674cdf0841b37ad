//! Paged manifests in a store in memory: what a round costs, crashes, races and damage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnlog_engine::streams::server::StreamHistory;
use cairnlog_engine::{Config, Log, Lsn};
use parking_lot::Mutex;

use super::{PageCache, PageWriter, delete_removed, fold_removed, read_head};
use crate::copy::REMOVED_MS;
use crate::deletion::Deleter;
use crate::edit::{Change, edit_manifest};
use crate::fetch::if_usable;
use crate::listing::visit_stretches;
use crate::manifest::tests::{manifest, position};
use crate::manifest::{
    Checkpoint, Head, MANIFEST, MANIFEST_COPY, Manifest, Object, PAGES, PageId, Span, digest,
};
use crate::store::{MemoryStore, Replaced, Store, StoreError, Version};
use crate::{
    BackupError, Copier, DirectorySource, LogBackup, Source, Target, read_manifest, read_outline,
    verify,
};

const START_MS: u64 = 1_800_000_000_000;

#[derive(Debug, Default)]
struct Traffic {
    written_bytes: usize,
    read_bytes: usize,
}

/// Counts the bytes of manifests and pages.
#[derive(Debug, Default)]
struct MeteredStore {
    inner: MemoryStore,
    traffic: Mutex<Traffic>,
    /// Another process compacts the object with this index before the next page is read.
    overtaking_edit: Mutex<Option<usize>>,
    fails_page_reads: AtomicBool,
    fails_page_writes: AtomicBool,
}

impl MeteredStore {
    fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut *self.traffic.lock())
    }
}

impl Store for MeteredStore {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        if let Some(index) = self.overtaking_edit.lock().take_if(|_| name.starts_with(PAGES)) {
            compact(&self.inner, index).unwrap();
        }
        if name.starts_with(PAGES) && self.fails_page_reads.load(Ordering::Relaxed) {
            return Err(StoreError::new("read", name, "it is archived"));
        }
        let found = self.inner.get(name)?;
        self.traffic.lock().read_bytes += found.as_ref().map_or(0, |(bytes, _)| bytes.len());
        Ok(found)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.inner.head(name)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        if name.starts_with(PAGES) && self.fails_page_writes.load(Ordering::Relaxed) {
            return Err(StoreError::new("write", name, "it is denied"));
        }
        if name.starts_with(PAGES) || name.starts_with("manifest") {
            self.traffic.lock().written_bytes += bytes.len();
        }
        self.inner.put(name, bytes)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.traffic.lock().written_bytes += bytes.len();
        self.inner.replace(name, bytes, version)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.inner.delete(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.inner.list(folder)
    }
}

/// Adds an object, and a checkpoint for every 25 of them.
fn extend(span: &mut Span) {
    let start = span.end_place();
    let bytes = 8 << 20;
    let end = position(start.segment + 1, bytes, start.lsn.get() + 10_000);
    let digest = digest(&end.segment.to_le_bytes());
    if end.segment % 25 == 1 {
        let parts = vec![(bytes, digest.clone())];
        let lsn = end.lsn.get();
        span.checkpoints.push(Checkpoint {
            lsn,
            time_ms: START_MS,
            first_lsn: 1,
            parts,
            owner_tag: 0,
            is_tiered: false,
        });
    }
    span.objects.push(Object { start, end, last_ms: START_MS, bytes, digest, owner_tag: 0 });
}

fn manifest_of(objects: usize) -> Manifest {
    let mut manifest = Manifest { removed: Vec::new(), ..manifest(&[]) };
    for _ in 0..objects {
        extend(&mut manifest.spans[0]);
    }
    manifest
}

/// Deletes and writes as a copier does in a round in which the spare manifest is due.
fn save(store: &dyn Store, head: &mut Head, now_ms: u64) {
    let mut removed = std::mem::take(&mut head.recent.removed);
    removed.retain(|(name, removed_ms)| {
        now_ms - removed_ms <= REMOVED_MS || delete_removed(store, head, name).is_err()
    });
    head.recent.removed = removed;
    PageWriter::new(store, &mut PageCache::default()).shrink(head, now_ms).unwrap();
    fold_removed(store, head, now_ms).unwrap();
    let bytes = head.encode();
    store.put(MANIFEST, bytes.clone()).unwrap();
    store.put(MANIFEST_COPY, bytes).unwrap();
}

/// A backup that has grown in steps of 20 objects.
fn grown_store(steps: usize) -> MeteredStore {
    let store = MeteredStore::default();
    let mut head = Head::new(manifest_of(0));
    for _ in 0..steps {
        for _ in 0..20 {
            extend(&mut head.recent.spans[0]);
        }
        save(&store, &mut head, START_MS);
    }
    store
}

fn compact(store: &dyn Store, index: usize) -> Result<Manifest, BackupError> {
    let change = |manifest: &mut Manifest| {
        let object = &mut manifest.spans[0].objects[index];
        *object = object.clone().with_content(b"living", Lsn::new(11));
        Ok(())
    };
    let change = Change::new(Vec::new(), change);
    let edited = edit_manifest(store, PageCache::default(), &change, &mut |_| ())?;
    edited.outline.into_whole(store)
}

fn page_ids(store: &dyn Store) -> Vec<PageId> {
    read_head(store, MANIFEST).unwrap().page_ids().collect()
}

/// Runs 2,400 rounds, 2 s apart, each of which replaces an object. Together they add `added` ones.
fn assert_rounds_within(objects: usize, added: u64, bytes_max: usize) {
    let store = MeteredStore::default();
    let mut head = Head::new(manifest_of(objects));
    save(&store, &mut head, START_MS);
    let first_bytes = store.take_traffic().written_bytes;
    let mut written = Vec::new();
    for round in 0..2400 {
        let now_ms = START_MS + 2000 * round;
        if round * added % 2400 < added {
            extend(&mut head.recent.spans[0]);
        }
        head.recent
            .removed
            .push((format!("segments/{round:020}-8384512-8388608-0badc0de"), now_ms));
        save(&store, &mut head, now_ms);
        let traffic = store.take_traffic();
        assert!(traffic.written_bytes.max(traffic.read_bytes) <= bytes_max, "{round}: {traffic:?}");
        written.push(traffic.written_bytes);
    }
    written.sort_unstable();
    println!(
        "{objects} objects: paging writes {first_bytes} bytes once; with the spare manifest, the \
         median round writes {} bytes, and the worst {}",
        written[1200], written[2399]
    );
}

#[test]
#[ignore = "slow"]
fn a_round_with_300_objects_writes_at_most_16_kib() {
    assert_rounds_within(300, 50, 16 << 10);
}

#[test]
#[ignore = "slow"]
fn a_round_with_240_000_objects_writes_at_most_1_mb() {
    assert_rounds_within(240_000, 2400, 1_000_000);
}

/// HEAD-1. Each round has a new copier, as after a change of leader.
#[test]
fn a_round_writes_and_reads_little() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.segment_bytes = 64 << 10;
    config.record_bytes_max = 8 << 10;
    config.batch_bytes_max = 16 << 10;
    config.fork_reserve_bytes = 0;
    let append = || {
        let (log, _) = Log::open(folder.path(), config.clone()).unwrap();
        log.append(b"small").unwrap();
        log.close().unwrap();
        DirectorySource::open(folder.path()).unwrap()
    };
    let state = append().state().unwrap();
    let mut old =
        Manifest { log_id: state.log_id, lineage_id: state.lineage_id, ..manifest_of(1000) };
    old.spans.push(Span::new(None));
    let store = Arc::new(MeteredStore::default());
    store.put(MANIFEST, old.encode()).unwrap();

    let mut copier = Copier::new(store.clone());
    copier.copy(&mut append(), true, &mut |_| ()).unwrap();
    assert!(read_head(&*store, MANIFEST_COPY).unwrap().page_ids().next().is_some());

    store.take_traffic();
    let mut source = append();
    let copied = Copier::new(store.clone()).copy(&mut source, true, &mut |_| ()).unwrap();
    assert_eq!(copier.look(&mut source).unwrap().end_lsn, copied.end_lsn);
    let traffic = store.take_traffic();
    assert!(traffic.written_bytes.max(traffic.read_bytes) < 8 << 10, "{traffic:?}");
    assert_eq!(read_manifest(&*store).unwrap().spans[0], old.spans[0]);
}

/// COPY-8.
#[test]
fn the_copy_goes_on_without_pages() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = Config::with_segment_bytes(1 << 20);
    config.fork_reserve_bytes = 0;
    let (log, _) = Log::open(folder.path(), config).unwrap();
    log.append(b"new").unwrap();
    log.close().unwrap();
    let mut source = DirectorySource::open(folder.path()).unwrap();
    let state = source.state().unwrap();
    let mut old =
        Manifest { log_id: state.log_id, lineage_id: state.lineage_id, ..manifest_of(100) };
    old.spans.push(Span::new(None));
    let store = Arc::new(MeteredStore::default());
    store.put(MANIFEST, old.encode()).unwrap();

    store.fails_page_writes.store(true, Ordering::Relaxed);
    let mut copier = Copier::new(store.clone());
    assert_eq!(copier.copy(&mut source, true, &mut |_| ()).unwrap().end_lsn, state.end_lsn);
    let notes = copier.take_notes();
    assert!(matches!(&notes[..], [note] if note.contains("it is denied")), "{notes:?}");
    let manifest = read_manifest(&*store).unwrap();
    assert_eq!((&manifest.spans[0], manifest.spans[1].objects.len()), (&old.spans[0], 1));
}

#[test]
fn pages_that_cannot_be_read_stay_unmerged() {
    let store = grown_store(1);
    let mut head = read_head(&store, MANIFEST).unwrap();
    store.fails_page_reads.store(true, Ordering::Relaxed);
    for _ in 1..40 {
        (0..20).for_each(|_| extend(&mut head.recent.spans[0]));
        save(&store, &mut head, START_MS);
    }
    store.fails_page_reads.store(false, Ordering::Relaxed);
    assert_eq!(head.pages[0].objects.len(), 40);
    assert_eq!(read_manifest(&store).unwrap().spans, manifest_of(800).spans);
}

#[test]
fn merged_pages_keep_all_entries_and_are_deleted_late() {
    let store = grown_store(40);
    assert_eq!(read_manifest(&store).unwrap().spans, manifest_of(800).spans);
    let mut head = read_head(&store, MANIFEST).unwrap();
    assert!(Manifest::decode(&head.encode()).is_err(), "a head is not the whole manifest");
    let listed_count = 2 * page_ids(&store).len();
    assert!(store.list(PAGES).unwrap().len() > listed_count);
    save(&store, &mut head, START_MS + REMOVED_MS + 1);
    assert_eq!(store.list(PAGES).unwrap().len(), listed_count);
    assert_eq!(read_manifest(&store).unwrap().spans, manifest_of(800).spans);
}

/// BACKUPPAGE-1.
#[test]
fn an_interrupted_edit_leaves_both_manifests_readable() {
    let allowed = [manifest_of(60).spans, compact(&grown_store(3), 0).unwrap().spans];
    for changes in 0..8 {
        let store = grown_store(3);
        store.inner.fail_after(Some(changes));
        // Two new pages, two manifests, one object and two old pages.
        assert_eq!(compact(&store, 0).is_ok(), changes == 7);
        for name in [MANIFEST, MANIFEST_COPY] {
            let loaded = PageCache::default().load(&store, name).unwrap();
            assert!(allowed.contains(&loaded.outline.sparse.spans), "{name} after {changes}");
        }
    }
}

/// BACKUPPAGE-2.
#[test]
fn a_damaged_page_is_reported_and_its_copy_is_used() {
    let store = grown_store(3);
    let [name, copy_name] = page_ids(&store)[1].names();
    let is_reported = |name: &str| {
        verify(&store, false, &mut |_| ()).unwrap().damaged.iter().any(|found| found.name == name)
    };
    store.put(&name, b"[]\n".to_vec()).unwrap();
    assert_eq!(read_manifest(&store).unwrap(), manifest_of(60));
    assert!(is_reported(&name) && !is_reported(&copy_name));

    store.delete(&copy_name).unwrap();
    assert!(is_reported(&name) && is_reported(&copy_name));
    let before = store.inner.objects();
    assert!(matches!(compact(&store, 0), Err(BackupError::Damaged { .. })));
    assert_eq!(store.inner.objects(), before);
}

/// BACKUPPAGE-3.
#[test]
fn a_reader_follows_an_edit_that_overtakes_it() {
    let store = grown_store(3);
    *store.overtaking_edit.lock() = Some(0);
    assert!(read_manifest(&store).unwrap().spans[0].objects[0].is_compacted());
    assert_eq!(read_head(&store, MANIFEST).unwrap().last_horizon_lsn(), Lsn::new(11));
}

#[test]
fn a_replaced_page_is_not_taken_for_damage() {
    let store = grown_store(3);
    let replaced = page_ids(&store)[0];
    compact(&store, 0).unwrap();
    let page = super::read_page(&store, MANIFEST, replaced);
    assert!(matches!(if_usable(page), Err(BackupError::Busy)));
}

#[test]
fn an_edit_that_loses_a_race_keeps_both_changes() {
    let store = grown_store(3);
    // The newest object is in the head, so only the compare-and-swap notices its change.
    *store.overtaking_edit.lock() = Some(59);
    compact(&store, 0).unwrap();
    let objects = read_manifest(&store).unwrap().spans.remove(0).objects;
    assert!(objects[0].is_compacted() && objects[59].is_compacted());
    assert_eq!(store.list(PAGES).unwrap().len(), 2 * page_ids(&store).len());
}

/// BACKUPPAGE-4.
#[test]
fn an_edit_deletes_only_pages_that_nobody_can_list() {
    let store = grown_store(3);
    let before = page_ids(&store);
    let [abandoned, awaited] = [0, 1].map(|generation| PageId::of(generation, b"\n"));
    for id in [abandoned, awaited] {
        store.put(&id.name(), b"\n".to_vec()).unwrap();
    }
    compact(&store, 0).unwrap();
    assert_eq!(page_ids(&store)[1..], before[1..]);
    let exists = |id: PageId| store.head(&id.name()).unwrap().is_some();
    assert!(exists(awaited) && !exists(abandoned) && !exists(before[0]));
}

#[test]
fn a_large_prune_leaves_a_small_head_and_a_copier_can_finish_it() {
    let store = grown_store(25);
    let names: Vec<_> = manifest_of(500).all().map(|(name, ..)| name).collect();
    for name in &names {
        store.put(name, Vec::new()).unwrap();
    }
    let change = |manifest: &mut Manifest| {
        manifest.spans = vec![Span::new(None)];
        Ok(())
    };
    // The prune stops after its first deletion.
    let interrupt = &mut |_| store.inner.fail_after(Some(0));
    let change = Change::new(Vec::new(), change);
    assert!(edit_manifest(&store, PageCache::default(), &change, interrupt).is_err());
    store.inner.fail_after(None);

    let head = read_head(&store, MANIFEST).unwrap();
    assert!(head.encode().len() < 4 << 10);
    for (name, _) in &head.recent.removed {
        delete_removed(&store, &head, name).unwrap();
    }
    assert!(names.iter().all(|name| store.head(name).unwrap().is_none()));
}

/// A backup with several full pages of objects.
fn long_store() -> MeteredStore {
    let store = MeteredStore::default();
    save(&store, &mut Head::new(manifest_of(8000)), START_MS);
    store
}

#[test]
fn a_prune_finishes_its_deletions_after_another_edit() {
    let store = long_store();
    let names: Vec<_> = manifest_of(8000).all().map(|(name, ..)| name).collect();
    for name in &names {
        store.put(name, Vec::new()).unwrap();
    }
    let prune = Change::new(Vec::new(), |manifest| {
        manifest.spans = vec![Span::new(None)];
        Ok(())
    });
    let mut other = Some(Change::new(Vec::new(), |_| Ok(())));
    let overtake = &mut |_| {
        if let Some(other) = other.take() {
            edit_manifest(&store, PageCache::default(), &other, &mut |_| ()).unwrap();
        }
    };
    edit_manifest(&store, PageCache::default(), &prune, overtake).unwrap();
    assert!(names.iter().all(|name| store.head(name).unwrap().is_none()));
}

#[test]
fn no_size_of_the_pages_is_damage() {
    let mut head = read_head(&grown_store(3), MANIFEST).unwrap();
    head.pages[0].objects[0].bytes = 1 << 31;
    assert_eq!(Head::decode(&head.encode()), Ok(head));
}

#[test]
fn an_edit_holds_and_writes_only_the_pages_that_it_changes() {
    let store = long_store();
    let outline = read_outline(&store).unwrap();
    assert!(outline.sparse.spans[0].objects.len() < 2500);
    let mut expected = manifest_of(8000);
    let old = expected.spans[0].objects[3000].clone();
    let new = old.clone().with_content(b"living", Lsn::new(11));
    let replace = |manifest: &mut Manifest| {
        let mut objects = manifest.spans[0].objects.iter_mut();
        objects.find(|object| **object == old).unwrap().clone_from(&new);
        Ok(())
    };
    replace(&mut expected).unwrap();

    store.take_traffic();
    let change = Change::new(vec![old.start.lsn], replace);
    edit_manifest(&store, PageCache::knowing(&outline), &change, &mut |_| ()).unwrap();
    let traffic = store.take_traffic();
    assert!(traffic.written_bytes < 400 << 10, "{traffic:?}");
    assert_eq!(read_manifest(&store).unwrap().spans, expected.spans);
    assert_eq!(read_head(&store, MANIFEST).unwrap().last_horizon_lsn(), Lsn::new(11));
}

#[test]
#[should_panic(expected = "OUTLINE-1")]
fn a_change_of_an_abridged_page_is_stopped() {
    let _ = compact(&long_store(), 0);
}

#[test]
#[should_panic(expected = "BACKUPDELETE-1")]
fn the_deletion_of_an_object_in_an_abridged_page_is_stopped() {
    let store = long_store();
    let name = manifest_of(9).spans[0].objects[8].name();
    let _ = Deleter::new(&store, &read_outline(&store).unwrap().sparse).delete(&name);
}

#[test]
fn the_stretches_of_a_listing_have_each_name_once() {
    let store = long_store();
    let mut names: Vec<_> = manifest_of(8000).all().map(|(name, ..)| name).collect();
    for name in &names {
        store.put(name, Vec::new()).unwrap();
    }
    let mut visited = Vec::new();
    visit_stretches(&store, &read_outline(&store).unwrap(), u64::MAX, &mut |found, outline| {
        assert!(found.len() < 3000 && found.iter().all(|name| outline.sparse.lists(name)));
        visited.extend(found);
        Ok(())
    })
    .unwrap();
    names.sort();
    visited.sort();
    assert!(visited == names);
}

/// The backup of a server that has lost all its objects, and the bytes of its manifest and pages.
fn store_without_objects() -> (MeteredStore, usize) {
    let store = MeteredStore::default();
    save(&store, &mut Head::new(Manifest { cell: None, ..manifest_of(30_000) }), START_MS);
    store.take_traffic();
    read_outline(&store).unwrap();
    let manifest_bytes = store.take_traffic().read_bytes;
    (store, manifest_bytes)
}

#[test]
fn a_walk_does_not_read_all_pages_again_for_each_damaged_object() {
    let (store, manifest_bytes) = store_without_objects();
    let backup = LogBackup::all(&store, false).unwrap().remove(0);
    store.take_traffic();
    let after_12_objects = Target::Lsn(Lsn::new(120_000));
    let history = StreamHistory::new(|_: &str| false);
    let replayed = backup.replay(history, after_12_objects, &mut |_| ()).unwrap();
    assert_eq!(replayed.damaged.len(), 12);
    let read_bytes = store.take_traffic().read_bytes;
    assert!(read_bytes < 4 * manifest_bytes, "{read_bytes} of {manifest_bytes}");
}

#[test]
fn the_search_for_absent_logs_replays_no_log_whose_checkpoints_are_damaged() {
    let (store, manifest_bytes) = store_without_objects();
    assert_eq!(LogBackup::absent_logs(&store).unwrap(), [0_u32; 0]);
    assert!(store.take_traffic().read_bytes < 2 * manifest_bytes);
}
