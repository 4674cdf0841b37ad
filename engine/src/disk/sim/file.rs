//! An open file of the simulated disk. It checks alignment, access and length as a real file does,
//! and simulates file locks.
//!
//! A file has at most `FILE_BYTES_MAX` bytes. A failed write may be partly stored. A write
//! with invalid arguments is not stored at all.

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::Range;

use super::image::{Durability, Image, SECTOR_BYTES, View};
use super::outcome::Outcome;
use super::state::{OperationKind, READ_ONLY, Shared, State, Step};
use crate::disk::{Access, Aligned, DiskFile, device_error};
use crate::sync::{Arc, Mutex, MutexGuard};

const FILE_BYTES_MAX: u64 = 4 << 30;

/// The content and the locks of a file, independent of its names.
pub(super) struct Inode {
    image: Mutex<Image>,
    /// The shared and exclusive locks of open handles.
    locks: Mutex<Vec<FileLock>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileLock {
    handle: u64,
    exclusive: bool,
}

impl Inode {
    /// A new file of zeros.
    pub(super) fn zeros(bytes: u64) -> io::Result<Arc<Inode>> {
        if bytes > FILE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let len = usize::try_from(bytes).expect("usize is 64 bits wide");
        Ok(Inode::new(Image::zeros(len)))
    }

    /// A file whose content is durable.
    pub(super) fn durable(bytes: Vec<u8>) -> Arc<Inode> {
        Inode::new(Image::durable(bytes))
    }

    pub(super) fn new(image: Image) -> Arc<Inode> {
        Arc::new(Inode { image: Mutex::new(image), locks: Mutex::default() })
    }

    pub(super) fn image(&self) -> MutexGuard<'_, Image> {
        self.image.lock()
    }

    /// Acquires `lock` unless another handle holds a conflicting one, and returns whether it
    /// succeeded. As with flock(2), the handle loses its old lock either way.
    fn lock(&self, lock: FileLock) -> bool {
        let mut locks = self.locks.lock();
        locks.retain(|held| held.handle != lock.handle);
        let free = locks.iter().all(|held| !held.exclusive && !lock.exclusive);
        if free {
            locks.push(lock);
        }
        free
    }
}

/// A handle to a file of the simulated disk.
pub(super) struct SimFile {
    pub(super) shared: Arc<Shared>,
    pub(super) generation: u64,
    pub(super) inode: Arc<Inode>,
    pub(super) access: Access,
    /// Distinguishes the handles of one file.
    pub(super) handle: u64,
}

impl SimFile {
    /// The inode, if the file was opened on this disk since its last restart.
    pub(super) fn inode_on(&self, shared: &Arc<Shared>, generation: u64) -> Option<&Arc<Inode>> {
        let is_current = Arc::ptr_eq(&self.shared, shared) && self.generation == generation;
        is_current.then_some(&self.inode)
    }

    /// The range of a write, or the error that a real file would return.
    pub(super) fn writable_range(&self, bytes: &[u8], offset: u64) -> io::Result<Range<usize>> {
        if self.access == Access::Read {
            return Err(invalid_call_error(
                io::ErrorKind::PermissionDenied,
                "opened for reading only",
            ));
        }
        if !bytes.as_ptr().addr().is_multiple_of(SECTOR_BYTES) {
            return Err(invalid_call_error(
                io::ErrorKind::InvalidInput,
                "the memory is not aligned",
            ));
        }
        let range = aligned_range(bytes.len(), offset, self.direct_block_bytes())?;
        if u64::try_from(range.end).is_ok_and(|end| end <= FILE_BYTES_MAX) {
            Ok(range)
        } else {
            Err(io::ErrorKind::FileTooLarge.into())
        }
    }

    fn begin(&self, kind: OperationKind) -> io::Result<(MutexGuard<'_, State>, Step)> {
        self.shared.begin(self.generation, kind)
    }

    fn write(&self, bytes: &[u8], offset: u64, mode: WriteMode) -> io::Result<()> {
        let range = self.writable_range(bytes, offset)?;
        let (mut state, step) = self.begin(OperationKind::Write)?;
        if !self.inode.image().is_writable(range.clone()) {
            return Err(device_error());
        }

        state.trace.add_number(offset);
        state.trace.add_bytes(bytes);

        let growth = range.end.saturating_sub(self.inode.image().len());
        let step = state.apply_space_limit_to_write(step, range.len(), growth);
        let stored = state.stored_part(&step, range.len());
        let number = state.next_number();
        // Unlike other failed writes, a write to a read-only disk stores nothing.
        if matches!(step, Step::Failed(READ_ONLY)) {
            return step.result();
        }

        let durability = match mode {
            WriteMode::Durable => Durability::InFlight,
            WriteMode::Cached => Durability::Dirty,
        };
        self.inode.image().write(number, bytes, range.start, durability);
        end_write(&self.inode, StartedWrite { number, range, bytes, mode }, &step, stored)
    }
}

/// When the bytes of a write become durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// When the write completes.
    Durable,
    /// With the next sync of the file.
    Cached,
}

/// A write that has been added to its file's `Image`, but whose outcome is not applied yet.
pub(super) struct StartedWrite<'a> {
    /// The number of the write on this disk.
    pub(super) number: u64,
    pub(super) range: Range<usize>,
    pub(super) bytes: &'a [u8],
    pub(super) mode: WriteMode,
}

/// Applies the outcome of a write to its file. If the write ended early, `stored` is the number of
/// bytes that are stored, before it is rounded down to whole sectors.
pub(super) fn end_write(
    inode: &Inode,
    started: StartedWrite<'_>,
    step: &Step,
    stored: Option<usize>,
) -> io::Result<()> {
    let StartedWrite { number: write, range, bytes, mode } = started;
    let durable = mode == WriteMode::Durable;
    let mut image = inode.image();
    if let Some(stored) = stored {
        let end = range.start + stored.min(range.len()) / SECTOR_BYTES * SECTOR_BYTES;
        image.remove_versions(write, end..range.end);
        if durable && end > range.start {
            image.complete_durable_write(write, end);
        }
        return step.result();
    }

    match step {
        Step::Done if durable => image.complete_durable_write(write, range.end),
        // The sectors stay unsynced, until a sync or a power cut decides what happens to them.
        Step::Done | Step::Cut => {}
        Step::Lost => image.set_durability(write, range, Durability::CacheOnly),
        Step::Misdirected(target) => {
            image.set_durability(write, range, Durability::CacheOnly);
            // The target may be the same file, whose lock this guard holds.
            drop(image);
            target.inode.image().write_medium(bytes, target.offset);
        }
        Step::Failed(_) | Step::Short(_) | Step::Hung => {
            image.set_durability(write, range, Durability::Unknown);
        }
    }
    step.result()
}

/// The range of a direct read or write, which must be aligned.
fn aligned_range(len: usize, offset: u64, block_bytes: usize) -> io::Result<Range<usize>> {
    let start = usize::try_from(offset).unwrap_or(usize::MAX);
    if !start.is_multiple_of(block_bytes) || !len.is_multiple_of(block_bytes) {
        return Err(invalid_call_error(io::ErrorKind::InvalidInput, "not a range of whole blocks"));
    }
    Ok(start..start.saturating_add(len))
}

fn check_readable(image: &Image, range: Range<usize>, elapsed_ms: u64) -> io::Result<()> {
    if image.is_readable(range, elapsed_ms) { Ok(()) } else { Err(device_error()) }
}

fn invalid_call_error(kind: io::ErrorKind, reason: &'static str) -> io::Error {
    io::Error::new(kind, reason)
}

impl DiskFile for SimFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn len(&self) -> io::Result<u64> {
        let mut state = self.shared.state();
        state.check_handle(self.generation)?;
        state.count_call()?;
        Ok(u64::try_from(self.inode.image().len()).expect("a length fits in 64 bits"))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let (mut state, step) = self.begin(OperationKind::Read)?;
        step.result()?;
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let image = self.inode.image();
        check_readable(&image, offset..offset.saturating_add(bytes.len()), state.elapsed_ms)?;
        let count = image.read(bytes, offset, View::Cache);
        state.bytes_read += count as u64;
        Ok(count)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        let range = aligned_range(bytes.len(), offset, self.direct_block_bytes())?;
        let (mut state, step) = self.begin(OperationKind::Read)?;
        step.result()?;
        let mut image = self.inode.image();
        check_readable(&image, range.clone(), state.elapsed_ms)?;
        // A direct read reveals whether earlier failed writes reached the medium, so decide that
        // now.
        image.resolve_unknown(range.clone(), &mut Outcome::seeded(state.random.next()));
        let view = if state.direct_reads { View::Medium } else { View::Cache };
        let count = image.read(bytes, range.start, view);
        state.bytes_read += count as u64;
        Ok(count)
    }

    fn reads_medium(&self) -> bool {
        self.shared.state().direct_reads
    }

    fn direct_block_bytes(&self) -> usize {
        self.shared.state().logical_block_bytes
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset, WriteMode::Durable)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset, WriteMode::Cached)
    }

    fn sync(&self) -> io::Result<()> {
        let (_state, step) = self.begin(OperationKind::Sync)?;
        let mut image = self.inode.image();
        match step {
            Step::Done => image.sync(),
            Step::Failed(_) => image.fail_sync(),
            _ => {}
        }
        step.result()
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        if self.access == Access::Read || bytes > FILE_BYTES_MAX {
            return Err(invalid_call_error(io::ErrorKind::InvalidInput, "cannot be resized"));
        }
        let end = usize::try_from(bytes).expect("usize is 64 bits wide");
        let (mut state, step) = self.begin(OperationKind::Create)?;
        state.trace.add_number(bytes);
        let growth = end.saturating_sub(self.inode.image().len());
        let step = state.apply_space_limit(step, growth as u64);
        step.check_takes_effect()?;
        self.inode.image().resize(end);
        step.result()
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.shared.state().check_handle(self.generation)?;
        let is_locked = self.inode.lock(FileLock { handle: self.handle, exclusive: false });
        if is_locked { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        self.shared.state().check_handle(self.generation)?;
        Ok(self.inode.lock(FileLock { handle: self.handle, exclusive: true }))
    }

    fn unlock(&self) -> io::Result<()> {
        self.shared.state().check_handle(self.generation)?;
        self.inode.locks.lock().retain(|held| held.handle != self.handle);
        Ok(())
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.inode.locks.lock().retain(|held| held.handle != self.handle);
    }
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimFile(handle {}, {:?})", self.handle, self.access)
    }
}
