//! A store in memory for simulations. It can fail after a given number of changes.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::{Replaced, Store, StoreError, Version};

/// A store that keeps its objects in memory.
#[derive(Debug, Default)]
pub struct MemoryStore {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<String, (Vec<u8>, Version)>,
    /// The number of writes and deletions so far.
    changes: u64,
    /// Writes and deletions fail once `changes` has reached this number.
    changes_max: Option<u64>,
}

impl MemoryStore {
    /// Lets all writes and deletions after the next `count` ones fail. `None` ends the failure.
    pub fn fail_after(&self, count: Option<u64>) {
        let mut state = self.state.lock();
        state.changes_max = count.map(|count| state.changes + count);
    }

    /// The names and the stored bytes of all objects.
    #[must_use]
    pub fn objects(&self) -> Vec<(String, Vec<u8>)> {
        let state = self.state.lock();
        state.objects.iter().map(|(name, (bytes, _))| (name.clone(), bytes.clone())).collect()
    }
}

impl State {
    /// Counts a change, and returns a version that no object has had.
    fn begin_change(&mut self, operation: &'static str, name: &str) -> Result<Version, StoreError> {
        if self.changes_max == Some(self.changes) {
            return Err(StoreError::new(operation, name, "the simulated store is down"));
        }
        self.changes += 1;
        Ok(Version(self.changes.to_string()))
    }

    fn write(&mut self, name: &str, bytes: Vec<u8>) -> Result<Version, StoreError> {
        let version = self.begin_change("write", name)?;
        self.objects.insert(name.to_owned(), (bytes, version.clone()));
        Ok(version)
    }
}

impl Store for MemoryStore {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        Ok(self.state.lock().objects.get(name).cloned())
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        let state = self.state.lock();
        Ok(state.objects.get(name).map(|(bytes, version)| (bytes.len() as u64, version.clone())))
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.state.lock().write(name, bytes).map(drop)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        let mut state = self.state.lock();
        if state.objects.get(name).map(|(_, current)| current) != version {
            return Ok(None);
        }
        state.write(name, bytes).map(Some)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.begin_change("delete", name)?;
        state.objects.remove(name);
        Ok(())
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        let prefix = format!("{}/", folder.trim_end_matches('/'));
        let state = self.state.lock();
        let names = state.objects.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(names.filter(|name| !name.contains('/')).map(str::to_owned).collect())
    }
}
