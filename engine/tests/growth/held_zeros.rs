//! A simulated disk that counts the zeros written ahead of the log, and can delay them.

use std::any::Any;
use std::io;
use std::sync::Arc;

use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_engine::disk::{Access, Aligned, Disk, DiskFile, Entry, WriteQueue};
use parking_lot::{Condvar, Mutex};

/// In a segment file, only those zeros are written without being made durable at once.
#[derive(Clone, Debug)]
pub(super) struct HeldZeros {
    disk: SimDisk,
    gate: Arc<Gate>,
}

#[derive(Debug, Default)]
struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct GateState {
    zero_bytes: u64,
    is_closed: bool,
    /// A write has had to wait since the gate was closed.
    has_held: bool,
}

impl HeldZeros {
    pub(super) fn new(disk: &SimDisk) -> HeldZeros {
        HeldZeros { disk: disk.clone(), gate: Arc::default() }
    }

    pub(super) fn zero_bytes(&self) -> u64 {
        self.gate.state.lock().zero_bytes
    }

    /// Delays all zeros after the start of a file, until [`HeldZeros::release`].
    pub(super) fn hold(&self) {
        let mut state = self.gate.state.lock();
        state.is_closed = true;
        state.has_held = false;
    }

    pub(super) fn has_held(&self) -> bool {
        self.gate.state.lock().has_held
    }

    pub(super) fn wait_until_held(&self) {
        self.gate.changed.wait_while(&mut self.gate.state.lock(), |state| !state.has_held);
    }

    pub(super) fn release(&self) {
        self.gate.state.lock().is_closed = false;
        self.gate.changed.notify_all();
    }

    fn wrap(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        if name.ends_with(".seg") || name.ends_with(".seg.tmp") {
            Arc::new(SegmentFile { file, gate: Arc::clone(&self.gate) })
        } else {
            file
        }
    }
}

impl Disk for HeldZeros {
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
        Ok(self.wrap(name, self.disk.create(name, bytes)?))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(name, self.disk.open(name, access)?))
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
struct SegmentFile {
    file: Arc<dyn DiskFile>,
    gate: Arc<Gate>,
}

impl DiskFile for SegmentFile {
    fn as_any(&self) -> &dyn Any {
        self.file.as_any()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(bytes, offset)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.file.read_direct_at(bytes, offset)
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_durable_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.gate.state.lock();
        state.zero_bytes += bytes.len() as u64;
        while state.is_closed && offset > 0 {
            state.has_held = true;
            self.gate.changed.notify_all();
            self.gate.changed.wait(&mut state);
        }
        drop(state);
        self.file.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.file.lock_shared()
    }

    fn unlock(&self) -> io::Result<()> {
        self.file.unlock()
    }
}
