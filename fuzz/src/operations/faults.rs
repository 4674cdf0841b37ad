//! Disk errors that strike calls of any kind, and a disk that tells if they have struck a sync of
//! the directory.

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arbitrary::Arbitrary;
use cairnlog_engine::disk::{Access, Disk, DiskFile, Entry, WriteQueue};
use cairnlog_engine::sim::SimDisk;

use super::world::World;

/// Consecutive calls that fail with an error of the device.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub(super) struct FailingCalls {
    /// The number of calls that succeed first.
    pub(super) after: u8,
    pub(super) extent: Extent,
}

/// How many calls fail.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    Never,
    Once,
    Twice,
    UntilRestart,
}

impl World {
    /// Replaces the failing calls that were planned before.
    pub(super) fn fail_calls(&mut self, FailingCalls { after, extent }: FailingCalls) {
        let first = self.disk.calls() + 1 + u64::from(after);
        let end = match extent {
            Extent::Never => first,
            Extent::Once => first + 1,
            Extent::Twice => first + 2,
            Extent::UntilRestart => u64::MAX,
        };
        self.disk.fail_calls(first..end);
        self.has_faults |= extent != Extent::Never;
        self.has_read_faults |= extent != Extent::Never;
        self.has_lasting_fault = extent == Extent::UntilRestart;
    }
}

/// Whether a sync of the directory has failed. The simulated disk then makes no name durable until
/// the next power cut.
#[derive(Clone, Debug, Default)]
pub(super) struct DirectorySyncs(Arc<AtomicBool>);

impl DirectorySyncs {
    pub(super) fn has_failed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Passes each call to `disk`, and notes in `syncs` if a sync of the directory fails.
#[derive(Debug)]
pub(super) struct WatchedDisk {
    pub(super) disk: SimDisk,
    pub(super) syncs: DirectorySyncs,
}

impl Disk for WatchedDisk {
    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory().inspect_err(|_| self.syncs.0.store(true, Ordering::Relaxed))
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.disk.is_locked()
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        self.disk.list()
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(name, bytes)
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(name, access)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn link(&self, name: &str, other: &str) -> io::Result<()> {
        self.disk.link(name, other)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn has_file(&self, name: &str, file: &dyn DiskFile) -> bool {
        self.disk.has_file(name, file)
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

    fn elapsed_ms(&self) -> u64 {
        self.disk.elapsed_ms()
    }

    fn pause(&self, time: Duration) {
        self.disk.pause(time);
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
