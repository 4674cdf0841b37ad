//! A store in memory whose calls fail by their numbers.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_backup::{MemoryStore, Replaced, Store, StoreError, Version};
use parking_lot::Mutex;

use super::sweep::Faults;

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const MANIFEST_COPY: &str = "manifest-copy.json";
pub(super) const THROTTLED: &str = "SlowDown: reduce your request rate";

#[derive(Debug, Default)]
pub(super) struct FailingStore {
    objects: MemoryStore,
    calls: AtomicU64,
    failing_calls: Mutex<Range<u64>>,
    /// Whether a change that fails takes effect, as if only its response were lost.
    pub(super) applies_failed_changes: bool,
    /// Whether the manifest was written after all other objects.
    pub(super) has_late_manifest: bool,
    /// The reason with which each listing fails.
    pub(super) listing_error: Option<&'static str>,
}

impl FailingStore {
    /// Another store with the same objects and times.
    pub(super) fn copy(&self) -> FailingStore {
        let copy = FailingStore { has_late_manifest: self.has_late_manifest, ..Self::default() };
        for (name, bytes) in self.objects.objects() {
            copy.objects.put(&name, bytes).unwrap();
        }
        copy
    }

    fn call(&self, operation: &'static str, name: &str) -> Result<(), StoreError> {
        let number = self.calls.fetch_add(1, Ordering::SeqCst) + 1;
        if !self.failing_calls.lock().contains(&number) {
            return Ok(());
        }
        Err(StoreError { operation, name: name.to_owned(), reason: THROTTLED.to_owned() })
    }

    fn change<T>(
        &self,
        name: &str,
        change: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Err(error) = self.call("write", name) else { return change() };
        if self.applies_failed_changes {
            change()?;
        }
        Err(error)
    }
}

impl Faults for FailingStore {
    fn calls(&self) -> u64 {
        self.calls.load(Ordering::SeqCst)
    }

    fn fail_calls(&self, numbers: Range<u64>) {
        *self.failing_calls.lock() = numbers;
    }
}

impl Store for FailingStore {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        self.call("read", name)?;
        self.objects.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.call("read", name)?;
        self.objects.head(name)
    }

    fn written_ms(&self, name: &str) -> Result<Option<u64>, StoreError> {
        self.call("read", name)?;
        Ok(Some(u64::from(self.has_late_manifest && name == MANIFEST)))
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.call("list", folder)?;
        if let Some(reason) = self.listing_error {
            let name = folder.to_owned();
            return Err(StoreError { operation: "list", name, reason: reason.to_owned() });
        }
        self.objects.list(folder)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.change(name, || self.objects.put(name, bytes))
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.change(name, || self.objects.replace(name, bytes, version))
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.change(name, || self.objects.delete(name))
    }
}
