//! A simulated disk whose calls a test can watch, refuse or handle itself.

use std::any::Any;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::disk::{Access, Disk, DiskFile, Entry, WriteQueue};
use cairnlog_engine::sim::SimDisk;

/// A call that [`Hooks::before`] sees.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call<'a> {
    List,
    Create,
    Open(&'a str),
    SyncDirectory,
}

/// What a [`HookedDisk`] does differently from its simulated disk: by default, nothing.
pub(crate) trait Hooks: Debug + Send + Sync {
    /// Runs before a call. After an error, the call does not reach the disk.
    fn before(&self, _call: Call<'_>) -> io::Result<()> {
        Ok(())
    }

    /// Replaces a file that was created or opened.
    fn wrap(&self, _name: &str, _access: Access, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        file
    }

    fn now_ms(&self, disk: &SimDisk) -> u64 {
        disk.now_ms()
    }

    fn random_id(&self, disk: &SimDisk) -> io::Result<u128> {
        disk.random_id()
    }
}

/// Forwards the required methods of [`Disk`], and `pause`. The others keep their defaults.
#[derive(Clone, Debug)]
pub(crate) struct HookedDisk<H> {
    pub(crate) disk: SimDisk,
    pub(crate) hooks: H,
}

impl<H: Default> HookedDisk<H> {
    pub(crate) fn new(disk: &SimDisk) -> HookedDisk<H> {
        HookedDisk { disk: disk.clone(), hooks: H::default() }
    }
}

impl<H: Hooks> Disk for HookedDisk<H> {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.disk.is_locked()
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        self.hooks.before(Call::List)?;
        self.disk.list()
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.hooks.before(Call::Create)?;
        Ok(self.hooks.wrap(name, Access::Write, self.disk.create(name, bytes)?))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        self.hooks.before(Call::Open(name))?;
        Ok(self.hooks.wrap(name, access, self.disk.open(name, access)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.hooks.before(Call::SyncDirectory)?;
        self.disk.sync_directory()
    }

    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>> {
        self.disk.write_queue()
    }

    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        self.disk.self_test(file, bytes)
    }

    fn now_ms(&self) -> u64 {
        self.hooks.now_ms(&self.disk)
    }

    fn pause(&self, time: Duration) {
        self.disk.pause(time);
    }

    fn random_id(&self) -> io::Result<u128> {
        self.hooks.random_id(&self.disk)
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }

    fn backend_name(&self) -> &'static str {
        self.disk.backend_name()
    }
}
