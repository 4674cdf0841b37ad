//! A simulated disk that counts the zeros written ahead of the log, and can delay them.

use std::any::Any;
use std::io;
use std::sync::Arc;

use cairnlog_engine::disk::{Access, Aligned, DiskFile};
use parking_lot::{Condvar, Mutex};

use crate::common::hooked::{HookedDisk, Hooks};

/// In a segment file, only those zeros are written without being made durable at once.
pub(super) type HeldZeros = HookedDisk<Arc<Gate>>;

#[derive(Debug, Default)]
pub(super) struct Gate {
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
    pub(super) fn zero_bytes(&self) -> u64 {
        self.hooks.state.lock().zero_bytes
    }

    /// Delays all zeros after the start of a file, until [`HeldZeros::release`].
    pub(super) fn hold(&self) {
        let mut state = self.hooks.state.lock();
        state.is_closed = true;
        state.has_held = false;
    }

    pub(super) fn has_held(&self) -> bool {
        self.hooks.state.lock().has_held
    }

    pub(super) fn wait_until_held(&self) {
        self.hooks.changed.wait_while(&mut self.hooks.state.lock(), |state| !state.has_held);
    }

    pub(super) fn release(&self) {
        self.hooks.state.lock().is_closed = false;
        self.hooks.changed.notify_all();
    }
}

impl Hooks for Arc<Gate> {
    fn wrap(&self, name: &str, _: Access, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        if name.ends_with(".seg") || name.ends_with(".seg.tmp") {
            Arc::new(SegmentFile { file, gate: Arc::clone(self) })
        } else {
            file
        }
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
