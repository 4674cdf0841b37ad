//! A simulated disk that records whether the executor's thread uses it.

use std::any::Any;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};

use cairnlog_engine::disk::{Access, Aligned, DiskFile};

use super::block_on;
use crate::common::hooked::{Call, HookedDisk, Hooks};

/// Counts the files that are opened for reading, and the reads of them.
pub(super) type WatchedDisk = HookedDisk<Arc<Uses>>;

#[derive(Debug, Default)]
pub(super) struct Uses {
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
    /// Runs a task that needs the disk, and checks that only other threads read it meanwhile.
    pub(super) fn run<T>(&self, task: impl Future<Output = T>) -> T {
        self.hooks.executor.set(thread::current().id()).unwrap();
        let output = block_on(task);
        assert_eq!(self.hooks.by_executor.load(Ordering::SeqCst), 0, "the executor used the disk");
        assert!(self.hooks.by_others.load(Ordering::SeqCst) > 0, "the task needed no disk");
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

impl Hooks for Arc<Uses> {
    fn before(&self, call: Call<'_>) -> io::Result<()> {
        if matches!(call, Call::List | Call::Create | Call::Open(_)) {
            self.note();
        }
        Ok(())
    }

    fn wrap(&self, _: &str, access: Access, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        match access {
            Access::Read => Arc::new(WatchedFile { file, uses: Arc::clone(self) }),
            // The write queue accepts only files of the simulated disk.
            Access::Write => file,
        }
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
