//! fjall: a key-value store with a journal.
//!
//! An append inserts the record under the next key, and then calls `persist`. All settings are
//! defaults.
//!
//! Durability: `persist(SyncAll)` returns after an `fsync` of the journal. Each call does its own
//! `fsync`, under the journal's lock.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};

use crate::Result;
use crate::target::{Target, Writer};

/// The open store.
pub struct Fjall {
    database: Database,
    log: Keyspace,
    next_key: AtomicU64,
}

impl Fjall {
    /// Opens a new store in `dir`.
    pub fn open(dir: &Path) -> Result<Self> {
        let database = Database::builder(dir).open()?;
        let log = database.keyspace("log", KeyspaceCreateOptions::default)?;
        Ok(Self { database, log, next_key: AtomicU64::new(0) })
    }
}

impl Target for Fjall {
    fn durable(&self, _writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        Ok(Box::new(FjallWriter { store: self }))
    }
}

struct FjallWriter<'a> {
    store: &'a Fjall,
}

impl Writer for FjallWriter<'_> {
    fn append(&mut self, record: &[u8]) -> Result<()> {
        let key = self.store.next_key.fetch_add(1, Ordering::Relaxed);
        #[expect(clippy::big_endian_bytes, reason = "fjall sorts keys by their bytes")]
        let key = key.to_be_bytes();
        self.store.log.insert(key, record)?;
        self.store.database.persist(PersistMode::SyncAll)?;
        Ok(())
    }
}
