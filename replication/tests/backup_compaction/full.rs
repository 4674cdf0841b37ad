//! Prunes that meet a full disk, or objects that cannot be read.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    BackupError, Kept, Replaced, Store, StoreError, Version, prune, prune_logs, verify,
};
use cairnlog_engine::Lsn;

use super::tiered::keep_stream;
use super::{Fixture, MARKER, failing_after, files_in, prune_all, store_at};

const BLOCK_BYTES: u64 = 4096;
const ALL: Kept = Kept { checkpoints: 1, time: Some(Duration::ZERO) };

/// A directory on a disk of a fixed size, or with objects in cold storage.
#[derive(Debug)]
struct Limited {
    store: Arc<dyn Store>,
    folder: PathBuf,
    capacity_bytes: u64,
    cold_names: Vec<String>,
}

impl Limited {
    fn with_free_bytes(folder: &Path, free_bytes: u64) -> Limited {
        Limited {
            store: store_at(folder),
            folder: folder.to_owned(),
            capacity_bytes: used_bytes(folder) + free_bytes,
            cold_names: Vec::new(),
        }
    }

    fn with_cold(folder: &Path, name: String) -> Limited {
        Limited { cold_names: vec![name], ..Limited::with_free_bytes(folder, 1 << 30) }
    }

    fn check_fits(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        if Some((bytes.len() as u64).next_multiple_of(BLOCK_BYTES)) <= self.free_bytes() {
            return Ok(());
        }
        let reason = "No space left on device (os error 28)".to_owned();
        Err(StoreError { operation: "write", name: name.to_owned(), reason })
    }
}

pub(super) fn used_bytes(folder: &Path) -> u64 {
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let file_bytes = |path: &Path| path.metadata().unwrap().len().next_multiple_of(BLOCK_BYTES);
    paths.map(|path| if path.is_dir() { used_bytes(&path) } else { file_bytes(&path) }).sum()
}

impl Store for Limited {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        if self.cold_names.iter().any(|cold| cold == name) {
            let reason = "the object is in cold storage: restore it (`aws s3api restore-object`), \
                          and try again";
            let name = format!("prefix/{name}");
            return Err(StoreError { operation: "read", name, reason: reason.to_owned() });
        }
        self.store.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.store.head(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.store.list(folder)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.check_fits(name, &bytes)?;
        self.store.put(name, bytes)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.check_fits(name, &bytes)?;
        self.store.replace(name, bytes, version)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.store.delete(name)
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(self.capacity_bytes.saturating_sub(used_bytes(&self.folder)))
    }
}

/// A backup whose first segments the log has dropped, and whose later ones have dead records.
pub(super) fn with_dropped_front(is_compaction_on: bool) -> Fixture {
    let fixture = Fixture::paused();
    if is_compaction_on {
        fixture.turn_compaction_on();
    }
    fixture.fill(MARKER, 12);
    fixture.back_up();
    fixture.log.delete(MARKER).unwrap();
    fixture.log.delete("kept").unwrap();
    let first_lsn = fixture.end_lsn();
    fixture.fill("second", 12);
    fixture.log.delete("second").unwrap();
    fixture.fill("later", 5);
    fixture.log.checkpoint().unwrap();
    assert!(fixture.log.log().trim(first_lsn).unwrap() > Lsn::FIRST);
    fixture.back_up();
    fixture
}

fn first_object(fixture: &Fixture) -> String {
    fixture.manifest().spans[0].objects[0].name()
}

#[test]
fn a_copier_leaves_the_reserve_to_a_prune() {
    let fixture = Fixture::uncompressed().and_deleted_stream();
    let full: Arc<dyn Store> = Arc::new(Limited::with_free_bytes(&fixture.backup(), 0));
    fixture.fill("later", 6);
    assert!(fixture.copy_to(Arc::clone(&full), false).is_err());

    // A prune has deleted the reserve, and has not written yet.
    std::fs::remove_dir_all(fixture.backup().join("reserve")).unwrap();
    let free_bytes = full.free_bytes();
    let error = fixture.copy_to(Arc::clone(&full), false).unwrap_err();
    assert!(error.to_string().contains("No space left"), "{error}");
    assert!(full.free_bytes() >= free_bytes.map(|bytes| bytes / 2), "{:?}", full.free_bytes());
    assert!(prune_all(&*full).unwrap().compacted_objects >= 2);
}

#[test]
fn a_full_backup_is_compacted_and_takes_records_again() {
    let fixture = Fixture::uncompressed().and_deleted_stream();
    std::fs::write(fixture.backup().join("segments/00000000000000000001-0-9-0.0.tmp"), "x")
        .unwrap();
    let full: Arc<dyn Store> = Arc::new(Limited::with_free_bytes(&fixture.backup(), 0));
    assert!(prune_all(&*full).unwrap().compacted_objects >= 2);
    assert!(files_in(&fixture.backup()).keys().all(|name| !name.ends_with(".tmp")));
    fixture.fill("later", 6);
    fixture.copy_to(full, true).unwrap();
    assert!(verify(&*fixture.store, true, &mut |_| ()).unwrap().damaged.is_empty());
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_prune_without_space_can_stop_at_any_step() {
    for is_compaction_on in [false, true] {
        let fixture = with_dropped_front(is_compaction_on);
        for count in 0.. {
            // The clone has no reserve, so only listed objects can make space for the manifest.
            let backup = fixture.clone_backup();
            std::fs::remove_file(backup.join("manifest-copy.json")).unwrap();
            let full: Arc<dyn Store> = Arc::new(Limited::with_free_bytes(&backup, 0));
            let is_done = prune_all(&*failing_after(&full, count)).is_ok();
            // A prune that misses an object of its replay leaves the compaction to the next one.
            let _ = prune_all(&*full);
            prune_all(&*full).unwrap();
            assert!(verify(&*full, true, &mut |_| ()).unwrap().damaged.is_empty(), "{count}");
            assert!(full.free_bytes() > Some(50_000), "{count}");
            if is_done {
                fixture.assert_restores(&*full);
                break;
            }
        }
    }
}

#[test]
fn a_spare_manifest_keeps_a_full_backup_whole_at_every_step() {
    for is_compaction_on in [false, true] {
        let fixture = with_dropped_front(is_compaction_on);
        for count in 0.. {
            let backup = fixture.clone_backup();
            let full: Arc<dyn Store> = Arc::new(Limited::with_free_bytes(&backup, 0));
            let is_done = prune_all(&*failing_after(&full, count)).is_ok();
            let damaged = verify(&*store_at(&backup), true, &mut |_| ()).unwrap().damaged;
            assert!(damaged.is_empty(), "{count}: {damaged:?}");
            if is_done {
                assert!(backup.join("manifest-copy.json").exists());
                break;
            }
        }
    }
}

#[test]
fn a_full_tiered_backup_keeps_all_that_it_lists() {
    let fixture = Fixture::tiered();
    fixture.add_dead_front(keep_stream);
    let full = Limited { capacity_bytes: 0, ..Limited::with_free_bytes(&fixture.backup(), 0) };
    assert!(matches!(prune_all(&full), Err(BackupError::Store(error)) if error.is_full()));
    assert!(fixture.manifest().all().all(|(name, ..)| fixture.backup().join(name).exists()));
}

#[test]
fn a_prune_that_can_free_nothing_names_the_space_that_it_needs() {
    let fixture = Fixture::with_deleted_stream();
    let backup = fixture.clone_backup();
    for _ in 0..2 {
        // Another program takes what the first prune has freed.
        let full = Limited::with_free_bytes(&backup, 0);
        let report = prune_logs(&full, ALL, true, &mut |_| ()).unwrap().remove(0);
        let text = report.unfinished.unwrap().to_string();
        assert!(text.contains("the backup needs"), "{text}");
    }
    fixture.assert_restores(&*store_at(&backup));
}

/// BACKUPINDEX-2.
#[test]
fn a_full_backup_gets_no_index() {
    let fixture = Fixture::with_deleted_stream();
    for (free_bytes, has_index) in [(1 << 20, false), (1 << 30, true)] {
        let backup = fixture.clone_backup();
        let pruned = prune_all(&Limited::with_free_bytes(&backup, free_bytes)).unwrap();
        assert!(pruned.compacted_objects >= 2, "{pruned:?}");
        assert_eq!(backup.join("index").exists(), has_index);
    }
}

#[test]
fn a_prune_that_cannot_replay_still_cuts() {
    let fixture = with_dropped_front(true);
    let name = first_object(&fixture);
    let cold = Limited::with_cold(&fixture.backup(), name.clone());
    for is_confirmed in [false, true] {
        let report = prune_logs(&cold, ALL, is_confirmed, &mut |_| ()).unwrap().remove(0);
        assert!(report.pruned.objects.iter().any(|(deleted, _)| *deleted == name));
        assert_eq!(report.pruned.compacted_objects, 0, "the checkpoint is not checked");
        assert!(report.unfinished.unwrap().to_string().contains("lifecycle rule"));
        assert_eq!(fixture.backup().join(&name).exists(), !is_confirmed);
    }
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_prune_that_would_free_no_batch_waits_for_its_replay() {
    let fixture = Fixture::with_deleted_stream();
    let before = fixture.manifest();
    let cold = Limited::with_cold(&fixture.backup(), first_object(&fixture));
    assert!(prune_all(&cold).unwrap_err().to_string().contains("cold storage"));
    assert_eq!(fixture.manifest().spans, before.spans);
}

#[test]
fn a_cold_checkpoint_matters_only_with_compaction() {
    for is_compaction_on in [false, true] {
        let fixture = Fixture::paused();
        if is_compaction_on {
            fixture.turn_compaction_on();
        }
        for name in ["first", "second", "third"] {
            fixture.fill(name, 3);
            fixture.back_up();
        }
        let manifest = fixture.manifest();
        let mut checkpoints = manifest.spans.iter().flat_map(|span| &span.checkpoints);
        let oldest_kept = checkpoints.nth_back(1).unwrap().names().next().unwrap();
        let cold = Limited::with_cold(&fixture.backup(), oldest_kept);

        let kept = Kept { checkpoints: 2, ..ALL };
        let report = prune_logs(&cold, kept, true, &mut |_| ()).unwrap().remove(0);
        assert_eq!(report.unfinished.is_some(), is_compaction_on, "{report:?}");
        fixture.assert_restores(&*fixture.store);
    }
}

#[test]
fn an_unreadable_object_holds_up_no_other() {
    for is_cold in [false, true] {
        let fixture = Fixture::with_deleted_stream();
        prune_all(&*fixture.store).unwrap();
        fixture.fill("third", 30);
        fixture.log.delete("third").unwrap();
        fixture.log.delete("kept").unwrap();
        fixture.back_up();

        let name = first_object(&fixture);
        let (intact, _) = fixture.store.get(&name).unwrap().unwrap();
        let mut store = Limited::with_cold(&fixture.backup(), name.clone());
        if !is_cold {
            store.cold_names.clear();
            fixture.store.put(&name, b"damaged".to_vec()).unwrap();
        }
        let report = prune_logs(&store, ALL, true, &mut |_| ()).unwrap().remove(0);
        assert!(report.pruned.compacted_objects >= 4, "{report:?}");
        assert!(report.unfinished.unwrap().to_string().contains(&name));
        let error = prune(&store, ALL, true, &mut |_| ()).unwrap_err();
        assert_eq!(matches!(error, BackupError::Damaged { .. }), !is_cold, "the report lasts");

        fixture.store.put(&name, intact).unwrap();
        prune_all(&*fixture.store).unwrap();
        fixture.assert_restores(&*fixture.store);
    }
}
