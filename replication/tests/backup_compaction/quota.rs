//! Prunes of a bucket that has reached its quota.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use cairnlog_backup::{Replaced, Store, StoreError, Version, verify};

use super::full::{used_bytes, with_dropped_front};
use super::{Fixture, Hooked, files_in, prune_all, store_at};

/// A directory that behaves like a bucket with a quota.
#[derive(Debug)]
struct Bucket {
    store: Arc<dyn Store>,
    folder: PathBuf,
    quota_bytes: AtomicU64,
    /// The least usage, in a store that counts late or keeps versions.
    counted_bytes: AtomicU64,
}

impl Bucket {
    fn without_quota(folder: &Path) -> Arc<Bucket> {
        Arc::new(Bucket {
            store: store_at(folder),
            folder: folder.to_owned(),
            quota_bytes: AtomicU64::new(u64::MAX),
            counted_bytes: AtomicU64::new(0),
        })
    }

    fn reach_quota(&self) {
        self.quota_bytes.store(used_bytes(&self.folder), Ordering::Relaxed);
    }

    fn check_fits(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let used_bytes = used_bytes(&self.folder).max(self.counted_bytes.load(Ordering::Relaxed));
        if used_bytes + bytes.len() as u64 <= self.quota_bytes.load(Ordering::Relaxed) {
            return Ok(());
        }
        let reason = "the bucket is full: QuotaExceeded".to_owned();
        Err(StoreError { operation: "write", name: name.to_owned(), reason })
    }
}

impl Store for Bucket {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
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

    fn may_have_quota(&self) -> bool {
        true
    }
}

fn assert_whole(store: &dyn Store) {
    let damaged = verify(store, true, &mut |_| ()).unwrap().damaged;
    assert!(damaged.is_empty(), "{damaged:?}");
}

/// No object expires as a whole, so each needs space for its new form.
#[test]
fn the_reserve_lets_a_full_bucket_be_compacted() {
    // Compressed, the objects would be too short to get a reserve.
    let fixture = Fixture::uncompressed().and_deleted_stream();
    let bucket = Bucket::without_quota(&fixture.clone_backup());
    assert!(!bucket.folder.join("reserve").exists());
    fixture.fill("later", 12);
    fixture.copy_to(bucket.clone(), false).unwrap();
    assert!(bucket.folder.join("reserve/space").exists());

    bucket.reach_quota();
    fixture.fill("later", 1);
    let error = fixture.copy_to(bucket.clone(), false).unwrap_err();
    assert!(error.to_string().contains("the bucket is full"), "{error}");
    assert!(prune_all(&*bucket).unwrap().compacted_objects >= 2);
    fixture.copy_to(bucket.clone(), true).unwrap();
    assert_whole(&*bucket);
    fixture.assert_restores(&*bucket);
}

/// The bucket has space for manifests, but for an object only in the place of the reserve.
#[test]
fn one_upload_at_a_time_uses_the_reserve() {
    // Compressed, the objects would be too short to get a reserve.
    let fixture = Fixture::uncompressed().and_deleted_stream();
    let bucket = Bucket::without_quota(&fixture.clone_backup());
    fixture.fill("later", 12);
    fixture.copy_to(bucket.clone(), false).unwrap();
    let reserve = bucket.folder.join("reserve/space");
    assert!(reserve.exists());

    let pruning_thread = thread::current().id();
    let store = bucket.clone();
    let hook = move |operation: &str, name: &str, _: &mut [u8]| {
        if operation != "write" {
            return true;
        }
        let is_object = name.starts_with("segments/");
        let quota_bytes = if is_object && reserve.exists() { 0 } else { u64::MAX };
        bucket.quota_bytes.store(quota_bytes, Ordering::Relaxed);
        !is_object || reserve.exists() || thread::current().id() == pruning_thread
    };
    let parallel = Hooked { store, hook: Box::new(hook), requests_max: 4 };
    assert!(prune_all(&parallel).unwrap().compacted_objects >= 2);
    assert_whole(&parallel);
}

#[test]
fn a_prune_continues_when_the_bucket_has_counted_its_deletions() {
    for is_compaction_on in [false, true] {
        let fixture = with_dropped_front(is_compaction_on);
        let bucket = Bucket::without_quota(&fixture.clone_backup());
        let full_bytes = used_bytes(&bucket.folder);
        bucket.reach_quota();
        bucket.counted_bytes.store(full_bytes, Ordering::Relaxed);
        for _ in 0..2 {
            let said = prune_all(&*bucket).unwrap_err().to_string();
            assert!(said.contains("counts its usage late") && said.contains("versions"), "{said}");
            assert!(used_bytes(&bucket.folder) < full_bytes);
            assert!(bucket.folder.join("manifest-copy.json").exists());
            fixture.assert_restores(&*bucket);
        }

        bucket.counted_bytes.store(0, Ordering::Relaxed);
        // A prune that misses an object of its replay leaves the compaction to the next one.
        let _ = prune_all(&*bucket);
        prune_all(&*bucket).unwrap();
        assert_whole(&*bucket);
        fixture.assert_restores(&*bucket);
    }
}

#[test]
fn a_log_that_frees_nothing_holds_up_no_other() {
    let small = Fixture::with_deleted_stream();
    let large = with_dropped_front(false);
    // The other logs keep everything since the oldest checkpoint of log 1.
    small.fill("later", 1);
    small.back_up();
    let bucket = Bucket::without_quota(&small.clone_backup());
    let second = bucket.folder.join("logs/2");
    std::fs::create_dir(bucket.folder.join("logs")).unwrap();
    std::fs::rename(large.clone_backup(), &second).unwrap();
    let count = files_in(&second).len();
    bucket.reach_quota();
    bucket.counted_bytes.store(used_bytes(&bucket.folder), Ordering::Relaxed);

    let said = prune_all(&*bucket).unwrap_err().to_string();
    assert!(said.contains("the bucket is full"), "{said}");
    assert!(files_in(&second).len() < count);
}
