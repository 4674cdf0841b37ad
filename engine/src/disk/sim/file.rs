//! An open file of the simulated disk. It checks alignment, access and length as a real file does,
//! and holds the locks of files.
//!
//! A file has at most `FILE_BYTES_MAX` bytes. A write that fails can be stored in part. A write
//! that is refused is not stored at all.
//!
//! The write queue completes writes in an order that depends on the disk's seed. From its
//! submission on, any part of a write can be on the medium. It is durable when it completes without
//! an error. The queue holds `depth` writes and refuses more, like a full ring. A power cut ends
//! `wait` with an error; `completions` then has the writes that completed before.
//!
//! Invariant Q1: each accepted write completes once if the caller waits for it and the power stays
//! on.
//!                                                        test `a_queue_completes_in_any_order`

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::io::Errno;

use super::image::{Durability, Image, SECTOR_BYTES, View};
use super::outcome::Outcome;
use super::state::{OperationKind, READ_ONLY, Shared, State, Step};
use crate::disk::{
    Access, Aligned, Completion, DiskFile, Shared as Bytes, Waker, Write, WriteQueue,
};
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
        let len = usize::try_from(bytes).expect("64-bit targets");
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

    /// Takes a lock if it is free. As with flock(2), the handle loses its old lock even if that
    /// fails.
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

/// See the module.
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
        let ours = Arc::ptr_eq(&self.shared, shared) && self.generation == generation;
        ours.then_some(&self.inode)
    }

    /// The range of a write, or the error that a real file would return.
    fn writable_range(&self, bytes: &[u8], offset: u64) -> io::Result<Range<usize>> {
        if self.access == Access::Read {
            return Err(refused(io::ErrorKind::PermissionDenied, "opened for reading only"));
        }
        if !bytes.as_ptr().addr().is_multiple_of(SECTOR_BYTES) {
            return Err(refused(io::ErrorKind::InvalidInput, "the memory is not aligned"));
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

    fn write(&self, bytes: &[u8], offset: u64, durable: bool) -> io::Result<()> {
        let range = self.writable_range(bytes, offset)?;
        let (mut state, step) = self.begin(OperationKind::Write)?;
        if !self.inode.image().is_writable(range.clone()) {
            return Err(Errno::IO.into());
        }
        state.trace.number(offset);
        state.trace.bytes(bytes);
        let growth = range.end.saturating_sub(self.inode.image().len());
        let step = state.limit_write(step, range.len(), growth);
        let stored = state.stored_part(&step, range.len());
        let number = state.number();
        if matches!(step, Step::Failed(READ_ONLY)) {
            return step.result();
        }
        let before = if durable { Durability::InFlight } else { Durability::Dirty };
        self.inode.image().write(number, bytes, range.start, before);
        end_write(&self.inode, (number, range, bytes), &step, stored, durable)
    }
}

/// Applies the outcome of a write (its number, place and bytes) to its file. Of one that ended
/// early, only the first `stored` bytes are there, rounded down to whole sectors.
fn end_write(
    inode: &Inode,
    (write, range, bytes): (u64, Range<usize>, &[u8]),
    step: &Step,
    stored: Option<usize>,
    durable: bool,
) -> io::Result<()> {
    let mut image = inode.image();
    if let Some(there) = stored {
        let end = range.start + there.min(range.len()) / SECTOR_BYTES * SECTOR_BYTES;
        image.forget(write, end..range.end);
        if durable && end > range.start {
            image.land(write, end);
        }
        return step.result();
    }
    match step {
        Step::Done if durable => image.land(write, range.end),
        Step::Done | Step::Cut => {}
        Step::Lost => image.set_durability(write, range, Durability::CacheOnly),
        Step::Misdirected(target) => {
            image.set_durability(write, range, Durability::CacheOnly);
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
        return Err(refused(io::ErrorKind::InvalidInput, "not a range of whole blocks"));
    }
    Ok(start..start.saturating_add(len))
}

fn check_medium(image: &Image, range: Range<usize>, elapsed_ms: u64) -> io::Result<()> {
    if image.is_readable(range, elapsed_ms) { Ok(()) } else { Err(Errno::IO.into()) }
}

fn refused(kind: io::ErrorKind, reason: &'static str) -> io::Error {
    io::Error::new(kind, reason)
}

impl DiskFile for SimFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn len(&self) -> io::Result<u64> {
        self.shared.state().check(self.generation)?;
        Ok(u64::try_from(self.inode.image().len()).expect("a length fits in 64 bits"))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let (state, step) = self.begin(OperationKind::Read)?;
        step.result()?;
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let image = self.inode.image();
        check_medium(&image, offset..offset.saturating_add(bytes.len()), state.elapsed_ms)?;
        Ok(image.read(bytes, offset, View::Cache))
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        let range = aligned_range(bytes.len(), offset, self.direct_block_bytes())?;
        let (mut state, step) = self.begin(OperationKind::Read)?;
        step.result()?;
        let mut image = self.inode.image();
        check_medium(&image, range.clone(), state.elapsed_ms)?;
        image.resolve_unknown(range.clone(), &mut Outcome::seeded(state.random.next()));
        let view = if state.direct_reads { View::Medium } else { View::Cache };
        Ok(image.read(bytes, range.start, view))
    }

    fn reads_medium(&self) -> bool {
        self.shared.state().direct_reads
    }

    fn direct_block_bytes(&self) -> usize {
        self.shared.state().logical_block_bytes
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset, true)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write(bytes, offset, false)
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

    fn lock_shared(&self) -> io::Result<()> {
        self.shared.state().check(self.generation)?;
        let had = self.inode.lock(FileLock { handle: self.handle, exclusive: false });
        if had { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        self.shared.state().check(self.generation)?;
        Ok(self.inode.lock(FileLock { handle: self.handle, exclusive: true }))
    }

    fn unlock(&self) -> io::Result<()> {
        self.shared.state().check(self.generation)?;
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

/// See the module.
pub(super) struct SimQueue {
    shared: Arc<Shared>,
    generation: u64,
    depth: usize,
    in_flight: Vec<InFlight>,
    waker: Arc<SimWaker>,
}

struct InFlight {
    id: u64,
    inode: Arc<Inode>,
    /// The number of the write on this disk.
    write: u64,
    range: Range<usize>,
    bytes: Bytes,
    /// Whether it never completes.
    hung: bool,
}

struct SimWaker {
    shared: Arc<Shared>,
    /// Accessed only under the lock of the state, so that no wake is missed.
    raised: AtomicBool,
}

impl Waker for SimWaker {
    fn wake(&self) {
        let _state = self.shared.state();
        self.raised.store(true, Ordering::Relaxed);
        self.shared.changed.notify_all();
    }
}

impl SimQueue {
    pub(super) fn new(shared: &Arc<Shared>, generation: u64, depth: usize) -> SimQueue {
        let raised = AtomicBool::new(false);
        let waker = Arc::new(SimWaker { shared: Arc::clone(shared), raised });
        SimQueue { shared: Arc::clone(shared), generation, depth, in_flight: Vec::new(), waker }
    }

    /// Completes one of the writes that do not hang. If a fault is due, the write hangs from now on
    /// instead.
    fn complete_one(
        &mut self,
        state: &mut State,
        completions: &mut Vec<Completion>,
    ) -> io::Result<()> {
        let live: Vec<usize> =
            (0..self.in_flight.len()).filter(|n| !self.in_flight[*n].hung).collect();
        if live.is_empty() {
            return Ok(());
        }
        let step = state.begin(self.generation, OperationKind::Write)?;
        let next = live[state.random.below(live.len())];
        match step {
            Step::Cut => {
                self.shared.changed.notify_all();
                return step.result();
            }
            Step::Hung => self.in_flight[next].hung = true,
            step => {
                let InFlight { id, inode, write, range, bytes, .. } = self.in_flight.remove(next);
                let step = state.limit_write(step, range.len(), 0);
                state.trace.number(id);
                let stored = state.stored_part(&step, range.len());
                let result = end_write(&inode, (write, range, &bytes), &step, stored, true);
                completions.push(Completion { id, result });
            }
        }
        Ok(())
    }

    /// Waits for the waker, the timeout or a power cut.
    fn idle(&self, state: &mut MutexGuard<'_, State>, timeout: Option<Duration>) {
        let changed = &self.shared.changed;
        let raised = &self.waker.raised;
        let is_idle = |state: &mut State| {
            !raised.load(Ordering::Relaxed) && state.check(self.generation).is_ok()
        };
        match timeout {
            None => changed.wait_while(state, is_idle),
            Some(timeout) => drop(changed.wait_while_for(state, is_idle, timeout)),
        }
    }
}

impl WriteQueue for SimQueue {
    fn submit(&mut self, write: Write) -> io::Result<()> {
        let file: Option<&SimFile> = write.file.as_any().downcast_ref();
        let range = file.map(|file| file.writable_range(&write.bytes, write.offset)).transpose()?;
        let inode = file.and_then(|file| file.inode_on(&self.shared, self.generation));
        let (mut state, step) = self.shared.begin(self.generation, OperationKind::Submit)?;
        step.started()?;
        let (Some(range), Some(inode)) = (range, inode) else {
            return Err(io::Error::other("the file belongs to another disk"));
        };
        if self.in_flight.len() >= self.depth {
            return Err(io::Error::other("the write queue is full"));
        }
        if !inode.image().is_writable(range.clone()) {
            return Err(Errno::IO.into());
        }
        let number = state.number();
        state.trace.number(write.offset);
        state.trace.bytes(&write.bytes);
        inode.image().write(number, &write.bytes, range.start, Durability::InFlight);
        let inode = Arc::clone(inode);
        let Write { id, bytes, .. } = write;
        self.in_flight.push(InFlight { id, inode, write: number, range, bytes, hung: false });
        step.result()
    }

    fn wait(
        &mut self,
        completions: &mut Vec<Completion>,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let mut state = shared.state();
        let before = completions.len();
        loop {
            if self.in_flight.iter().all(|write| write.hung) {
                self.idle(&mut state, timeout);
            }
            state.check(self.generation)?;
            let woken = self.waker.raised.swap(false, Ordering::Relaxed);
            let live = self.in_flight.iter().filter(|write| !write.hung).count();
            // The waker can end the wait before any completion.
            if live == 0 || woken && state.random.below(2) == 0 {
                return Ok(());
            }
            for _ in 0..=state.random.below(live) {
                self.complete_one(&mut state, completions)?;
            }
            // If all chosen writes hang, try the others.
            if completions.len() > before {
                return Ok(());
            }
        }
    }

    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.waker) as Arc<dyn Waker>
    }

    fn depth(&self) -> usize {
        self.depth
    }
}

impl Drop for SimQueue {
    /// The kernel finishes the writes of a dropped queue, but no one reads their results. So they
    /// are in the cache, and a sync makes them durable.
    fn drop(&mut self) {
        for InFlight { inode, write, range, .. } in &self.in_flight {
            inode.image().set_durability(*write, range.clone(), Durability::Dirty);
        }
    }
}
