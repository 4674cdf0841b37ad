//! Aligned buffers for O_DIRECT. Threads can read the front of a buffer while data is still being
//! appended to it.
//!
//! [`Aligned`] is one aligned buffer. [`Appendable`] is filled from front to back. The part being
//! filled is *open*. A finished part is *frozen*: it becomes an immutable [`Shared`] slice. A
//! [`Pool`] reuses buffers of one size and keeps at most `buffers_max` idle.
//!
//! `memory` provides the bytes as anonymous maps. Files are never mapped, because an unreadable
//! sector must be an error, and not SIGBUS.
//!
//! Invariants
//!  MEMORY-1. A byte is either in the open part of one [`Appendable`], which alone accesses it, or
//!      frozen and never written again. Test: `frozen_bytes_do_not_change`.
//!  MEMORY-2. Every readable byte of an [`Appendable`] was written since the buffer was created or
//!      taken from the pool. Test: `a_reused_buffer_shows_no_old_bytes`.
//!  MEMORY-3. If every frozen part is a whole number of blocks, every open part starts at a block
//!      boundary.
#![allow(unsafe_code)]

mod memory;

use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) use memory::release_maps_unused_for;
use memory::{Memory, Pages};

use crate::sync::plain::Mutex;

/// Alignment of every buffer. A file that needs more is accessed through the page cache.
pub const ALIGNMENT: usize = 4096;

/// An owned, aligned buffer of fixed length.
pub struct Aligned(Memory);

impl Aligned {
    /// A buffer of `bytes` zeros; `bytes` must be above 0.
    #[must_use]
    pub fn zeroed(bytes: usize) -> Aligned {
        Aligned(Memory::zeroed(bytes))
    }

    /// A buffer that may hold the bytes of an earlier one, even those of another log. The caller
    /// must use only the bytes that it has written or read into the buffer.
    pub(crate) fn uncleared(bytes: usize) -> Aligned {
        Aligned(Memory::uncleared(bytes, Pages::Huge))
    }
}

impl Deref for Aligned {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: the buffer is owned, and writing needs `&mut self`.
        unsafe { self.0.slice(0..self.0.len()) }
    }
}

impl DerefMut for Aligned {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: the buffer is owned, and `&mut self` is exclusive.
        unsafe { self.0.slice_mut(0..self.0.len()) }
    }
}

impl fmt::Debug for Aligned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Aligned({} bytes)", self.0.len())
    }
}

/// A free list of buffers of one size.
#[derive(Clone)]
pub(crate) struct Pool(Arc<PoolState>);

struct PoolState {
    buffer_bytes: usize,
    buffers_max: usize,
    free: Mutex<Vec<Memory>>,
    /// Whether the pool has created a buffer since it was last idle.
    is_used: AtomicBool,
}

/// A panic cannot leave the free list inconsistent, because nothing panics under its lock.
impl std::panic::RefUnwindSafe for PoolState {}

impl Pool {
    /// A pool of buffers of `buffer_bytes` bytes. It keeps at most `buffers_max` idle ones.
    pub(crate) fn new(buffer_bytes: usize, buffers_max: usize) -> Pool {
        Pool(Arc::new(PoolState {
            buffer_bytes,
            buffers_max,
            free: Mutex::default(),
            is_used: AtomicBool::new(false),
        }))
    }

    /// Length of each buffer.
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.0.buffer_bytes
    }

    /// An empty buffer for at least `bytes` bytes. If the pooled buffers are too small, the buffer
    /// is allocated outside the pool.
    pub(crate) fn appendable(&self, bytes: usize) -> Appendable {
        if bytes > self.0.buffer_bytes {
            return Appendable::alone(bytes);
        }
        let idle = self.0.free.lock().pop();
        let memory = idle.unwrap_or_else(|| self.new_memory());
        let memory = Arc::new(Pooled { memory: Some(memory), pool: Some(self.clone()) });
        Appendable { memory, open: 0..0 }
    }

    /// The first buffer has normal pages, so that a log with few records takes little memory.
    fn new_memory(&self) -> Memory {
        let is_used = self.0.is_used.swap(true, Ordering::Relaxed);
        let pages = if is_used { Pages::Huge } else { Pages::Normal };
        Memory::uncleared(self.0.buffer_bytes, pages)
    }

    /// Returns the idle buffers to the system. The next buffer counts as the first one.
    pub(crate) fn release_idle(&self) {
        self.0.is_used.store(false, Ordering::Relaxed);
        let idle = std::mem::take(&mut *self.0.free.lock());
        for memory in idle {
            memory.release();
        }
    }

    /// Number of idle buffers.
    #[cfg(all(test, not(shuttle)))]
    pub(crate) fn idle_count(&self) -> usize {
        self.0.free.lock().len()
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} bytes a buffer)", self.0.buffer_bytes)
    }
}

/// Memory that returns to its pool when the last reference is dropped.
struct Pooled {
    /// `None` only during the drop.
    memory: Option<Memory>,
    /// `None` if the memory was allocated outside of a pool.
    pool: Option<Pool>,
}

impl Pooled {
    fn memory(&self) -> &Memory {
        self.memory.as_ref().expect("taken only in drop")
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        let Some(pool) = &self.pool else { return };
        let Some(memory) = self.memory.take() else { return };
        let mut free = pool.0.free.lock();
        if free.len() < pool.0.buffers_max {
            free.push(memory);
        }
    }
}

/// A buffer that is filled from front to back and frozen part by part.
pub struct Appendable {
    memory: Arc<Pooled>,
    /// The part being filled. Everything before it is frozen.
    open: Range<usize>,
}

impl Appendable {
    /// A buffer of exactly `bytes` bytes without a pool.
    #[must_use]
    pub fn alone(bytes: usize) -> Appendable {
        let memory = Memory::uncleared(bytes, Pages::Huge);
        let memory = Arc::new(Pooled { memory: Some(memory), pool: None });
        Appendable { memory, open: 0..0 }
    }

    /// Bytes in the open part.
    pub(crate) fn open_bytes(&self) -> usize {
        self.open.len()
    }

    /// Bytes that still fit after the open part.
    #[must_use]
    pub fn room(&self) -> usize {
        self.memory.memory().len() - self.open.end
    }

    /// Appends to the open part. Panics if `bytes` is longer than [`Appendable::room`].
    pub fn push(&mut self, bytes: &[u8]) {
        let range = self.grow(bytes.len());
        // SAFETY: no slice refers to the memory after the open part (MEMORY-1), and `&mut self` is
        // exclusive.
        unsafe { self.memory.memory().slice_mut(range) }.copy_from_slice(bytes);
    }

    /// Appends zeros until the open part is `bytes` bytes long.
    pub fn pad_to(&mut self, bytes: usize) {
        let range = self.grow(bytes - self.open.len());
        // SAFETY: no slice refers to the memory after the open part (MEMORY-1), and `&mut self` is
        // exclusive.
        unsafe { self.memory.memory().slice_mut(range) }.fill(0);
    }

    /// Extends the open part, and returns the range that was added.
    fn grow(&mut self, bytes: usize) -> Range<usize> {
        assert!(bytes <= self.room(), "the caller checked `room`");
        let range = self.open.end..self.open.end + bytes;
        self.open.end = range.end;
        range
    }

    /// The open part, for modifying it in place.
    pub fn open_mut(&mut self) -> &mut [u8] {
        // SAFETY: only this value refers to the open part (MEMORY-1), and `&mut self` is exclusive.
        unsafe { self.memory.memory().slice_mut(self.open.clone()) }
    }

    /// Freezes the open part and returns it. The next part starts after it.
    pub fn freeze(&mut self) -> Shared {
        let range = self.open.clone();
        self.open = range.end..range.end;
        Shared { memory: Arc::clone(&self.memory), range }
    }

    /// Empties the open part.
    pub fn discard(&mut self) {
        self.open.end = self.open.start;
    }
}

impl fmt::Debug for Appendable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Appendable(open {:?})", self.open)
    }
}

/// A frozen part of an [`Appendable`]: cheap to clone, never written again.
#[derive(Clone)]
pub struct Shared {
    memory: Arc<Pooled>,
    range: Range<usize>,
}

impl Shared {
    /// A subrange of this slice.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Shared {
        assert!(range.start <= range.end && range.end <= self.range.len());
        let start = self.range.start + range.start;
        Shared { memory: Arc::clone(&self.memory), range: start..start + range.len() }
    }
}

impl Deref for Shared {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: frozen bytes are never written again (MEMORY-1).
        unsafe { self.memory.memory().slice(self.range.clone()) }
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Shared({} bytes)", self.range.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_bytes_do_not_change() {
        let pool = Pool::new(8192, 2);
        let mut buffer = pool.appendable(100);
        buffer.push(b"one");
        buffer.pad_to(512);
        let one = buffer.freeze();
        buffer.push(b"two");
        let reader = {
            let one = one.clone();
            std::thread::spawn(move || one.iter().map(|b| u32::from(*b)).sum::<u32>())
        };
        buffer.pad_to(1024);
        buffer.open_mut()[0] = b'T';
        let two = buffer.freeze();
        assert_eq!(reader.join().unwrap(), b"one".iter().map(|b| u32::from(*b)).sum::<u32>());
        assert_eq!((&one[..3], &two[..3]), (&b"one"[..], &b"Two"[..]));
        assert_eq!(&two.slice(1..3)[..], b"wo");
        assert_eq!(buffer.room(), 8192 - 1536);
    }

    #[test]
    fn a_reused_buffer_shows_no_old_bytes() {
        let pool = Pool::new(4096, 1);
        let mut buffer = pool.appendable(1);
        buffer.push(&[0xff; 4096]);
        drop(buffer);
        let mut buffer = pool.appendable(1);
        buffer.push(b"x");
        buffer.pad_to(4096);
        assert!(buffer.freeze()[1..].iter().all(|b| *b == 0));
    }

    #[test]
    fn large_requests_get_their_own_memory() {
        let pool = Pool::new(4096, 1);
        let mut buffer = pool.appendable(10_000);
        assert_eq!(buffer.room(), 10_000);
        buffer.push(&[1; 10]);
        buffer.discard();
        assert_eq!((buffer.open_bytes(), buffer.room()), (0, 10_000));
    }

    #[test]
    fn memory_is_aligned() {
        let aligned = Aligned::zeroed(10);
        assert_eq!(aligned.as_ptr() as usize % ALIGNMENT, 0);
        assert_eq!(&aligned[..], &[0; 10]);
    }

    #[test]
    fn a_reused_map_is_aligned_and_zeroed() {
        for bytes in [128 << 10, (1 << 20) + 1, 3 << 20] {
            for _ in 0..3 {
                let mut aligned = Aligned::zeroed(bytes);
                assert_eq!(aligned.as_ptr() as usize % ALIGNMENT, 0);
                assert_eq!(aligned.len(), bytes);
                assert!(aligned.iter().all(|byte| *byte == 0));
                aligned.fill(0xff);
            }
        }
    }
}
