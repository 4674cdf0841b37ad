//! A simulated disk that records whether the executor's thread uses it.

use std::any::Any;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};

use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_engine::disk::{Access, Aligned, Disk, DiskFile, Entry, WriteQueue};

use super::block_on;

/// Counts the files that are opened for reading, and the reads of them.
#[derive(Clone, Debug)]
pub(super) struct WatchedDisk {
    disk: SimDisk,
    uses: Arc<Uses>,
}

#[derive(Debug, Default)]
struct Uses {
    executor: OnceLock<ThreadId>,
    by_executor: AtomicU64,
    by_others: AtomicU64,
}

impl Uses {
    fn note(&self) {
        let Some(executor) = self.executor.get() else { return };
        let is_executor = *executor == thread::current().id();
        let counter = if is_executor { &self.by_executor } else { &self.by_others };
        counter.fetch_add(1, Ordering::SeqCst);
    }
}

impl WatchedDisk {
    pub(super) fn new(disk: &SimDisk) -> WatchedDisk {
        WatchedDisk { disk: disk.clone(), uses: Arc::default() }
    }

    /// Runs a task that needs the disk, and checks that only other threads read it meanwhile.
    pub(super) fn run<T>(&self, task: impl Future<Output = T>) -> T {
        self.uses.executor.set(thread::current().id()).unwrap();
        let output = block_on(task);
        assert_eq!(self.uses.by_executor.load(Ordering::SeqCst), 0, "the executor used the disk");
        assert!(self.uses.by_others.load(Ordering::SeqCst) > 0, "the task needed no disk");
        output
    }
}

/// Checks that another task of the same thread runs before `task` ends.
pub(super) async fn yields<T>(what: &str, task: impl Future<Output = T>) -> T {
    let has_run = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_run);
    tokio::spawn(async move { flag.store(true, Ordering::SeqCst) });
    let output = task.await;
    assert!(has_run.load(Ordering::SeqCst), "{what} never yields");
    output
}

impl Disk for WatchedDisk {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.disk.is_locked()
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        self.uses.note();
        self.disk.list()
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.uses.note();
        self.disk.create(name, bytes)
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        self.uses.note();
        let file = self.disk.open(name, access)?;
        Ok(match access {
            Access::Read => Arc::new(WatchedFile { file, uses: Arc::clone(&self.uses) }),
            // The write queue accepts only files of the simulated disk.
            Access::Write => file,
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory()
    }

    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>> {
        self.disk.write_queue()
    }

    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        self.disk.self_test(file, bytes)
    }

    fn now_ms(&self) -> u64 {
        self.disk.now_ms()
    }

    fn random_id(&self) -> io::Result<u128> {
        self.disk.random_id()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }

    fn backend_name(&self) -> &'static str {
        self.disk.backend_name()
    }
}

#[derive(Debug)]
struct WatchedFile {
    file: Arc<dyn DiskFile>,
    uses: Arc<Uses>,
}

impl DiskFile for WatchedFile {
    fn as_any(&self) -> &dyn Any {
        self.file.as_any()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.uses.note();
        self.file.read_at(bytes, offset)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.uses.note();
        self.file.read_direct_at(bytes, offset)
    }

    fn direct_block_bytes(&self) -> usize {
        self.file.direct_block_bytes()
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.file.lock_shared()
    }

    fn unlock(&self) -> io::Result<()> {
        self.file.unlock()
    }
}
