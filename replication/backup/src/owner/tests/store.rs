//! A store in memory that can fail, or let another process run, before any request.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use cairnlog_format::packed::{unpack_object, unpacked_bytes};
use parking_lot::Mutex;

use crate::store::{MemoryStore, Replaced, Store, StoreError, Version};

/// What happens at the chosen request.
enum Event {
    /// This and all later requests fail, as if the process were killed.
    Kill,
    /// Another process runs first.
    Overtake(Box<dyn FnOnce() + Send>),
}

/// One process's connection to the shared objects.
pub(super) struct Connection {
    objects: Arc<MemoryStore>,
    requests: AtomicUsize,
    /// The number of requests before the event.
    event_at: usize,
    event: Mutex<Option<Event>>,
    pub(super) lists_nothing: AtomicBool,
    /// The pages of the manifest that were read.
    pub(super) read_pages: Mutex<BTreeSet<String>>,
}

impl Connection {
    pub(super) fn plain(objects: &Arc<MemoryStore>) -> Arc<Connection> {
        Connection::with(objects, usize::MAX, Event::Kill)
    }

    pub(super) fn killed_at(objects: &Arc<MemoryStore>, request: usize) -> Arc<Connection> {
        Connection::with(objects, request, Event::Kill)
    }

    pub(super) fn overtaken_at(
        objects: &Arc<MemoryStore>,
        request: usize,
        other: impl FnOnce() + Send + 'static,
    ) -> Arc<Connection> {
        Connection::with(objects, request, Event::Overtake(Box::new(other)))
    }

    fn with(objects: &Arc<MemoryStore>, event_at: usize, event: Event) -> Arc<Connection> {
        Arc::new(Connection {
            objects: Arc::clone(objects),
            requests: AtomicUsize::new(0),
            event_at,
            event: Mutex::new(Some(event)),
            lists_nothing: AtomicBool::new(false),
            read_pages: Mutex::default(),
        })
    }

    pub(super) fn has_met_event(&self) -> bool {
        self.requests.load(Ordering::SeqCst) > self.event_at
    }

    fn begin(&self, name: &str) -> Result<(), StoreError> {
        // The lock keeps parallel uploads waiting while the other process runs.
        let mut event = self.event.lock();
        if self.requests.fetch_add(1, Ordering::SeqCst) < self.event_at {
            return Ok(());
        }
        if let Some(Event::Overtake(other)) = event.take_if(|it| matches!(it, Event::Overtake(_))) {
            other();
        }
        match *event {
            Some(_) => Err(StoreError::new("reach", name, "the process is killed")),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connection")
    }
}

impl Store for Connection {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        self.begin(name)?;
        if name.starts_with("pages/") {
            self.read_pages.lock().insert(name.to_owned());
        }
        self.objects.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        // The search for logs would otherwise be most requests.
        if !name.starts_with("logs/") {
            self.begin(name)?;
        }
        self.objects.head(name)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.begin(name)?;
        self.objects.put(name, bytes)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.begin(name)?;
        self.objects.replace(name, bytes, version)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.begin(name)?;
        self.objects.delete(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.begin(folder)?;
        if self.lists_nothing.load(Ordering::SeqCst) {
            return Ok(Vec::new());
        }
        self.objects.list(folder)
    }
}

pub(super) fn copy_of(objects: &MemoryStore) -> Arc<MemoryStore> {
    let copy = MemoryStore::default();
    for (name, bytes) in objects.objects() {
        copy.put(&name, bytes).unwrap();
    }
    Arc::new(copy)
}

pub(super) fn contents_of(objects: &MemoryStore) -> BTreeMap<String, Vec<u8>> {
    objects.objects().into_iter().collect()
}

/// The names of the objects that contain this text.
pub(super) fn objects_with(objects: &MemoryStore, text: &str) -> Vec<String> {
    let mut found = contents_of(objects);
    found.retain(|_, stored| {
        let unpacked = unpacked_bytes(stored).map(|bytes| unpack_object(stored, bytes).unwrap());
        String::from_utf8_lossy(unpacked.as_ref().unwrap_or(stored)).contains(text)
    });
    found.into_keys().collect()
}
