//! The memory of buffers: anonymous maps, and a cache of unused maps that the process shares.
//!
//! A map starts at a page boundary, and every page size is a multiple of [`ALIGNMENT`]. Unlike
//! freed heap memory, a dropped map always returns to the system.
//!
//! **Files are never mapped.** The kernel reports an unreadable sector of a mapped file with
//! SIGBUS, which kills the process. A read into a buffer returns an error instead, so that the log
//! can report the damage and repair it.
//!
//! A new map costs two system calls and a fault for each page, which is several times the cost of
//! filling it. Many buffers live for only one read or write, so their maps are cached for reuse.
//! Buffers below [`MAP_BYTES_MIN`] are vectors: a program may keep millions of them in its records,
//! and Linux allows a process 65,530 maps by default.
//!
//! Invariants
//!  MAPS-1. A dropped map is reused for the next buffer of about the same length. Test:
//!      `a_dropped_map_is_reused`.
//!  MAPS-2. The cache holds at most [`CACHE_BYTES_MAX`]. Test: `the_cache_evicts_the_oldest_maps`.
//!
//! Threads: any. No thread waits for the cache: it bypasses the cache if another thread holds the
//! lock. The child of a fork may inherit a lock that no thread will release.

use std::collections::VecDeque;
use std::ops::Range;
use std::ptr::NonNull;
use std::time::{Duration, Instant};

use memmap2::{MmapMut, MmapRaw};

use super::ALIGNMENT;
use crate::sync::plain::Mutex;

/// The smallest buffer that is a map. The allocator of glibc starts with the same threshold.
const MAP_BYTES_MIN: usize = 128 << 10;
/// The length of a map is rounded up, so that it suits more buffers: by less than a quarter, and by
/// less than this many bytes.
const ROUNDING_BYTES_MAX: usize = 128 << 10;
/// The size of a transparent huge page if normal pages have 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The limit for all unused maps in the cache.
const CACHE_BYTES_MAX: usize = 16 << 20;

static CACHE: MapCache = MapCache::new();

/// Unmaps the cached maps of this process that have been unused for at least `time`.
pub(crate) fn release_maps_unused_for(time: Duration) {
    CACHE.release_unused_for(time, Instant::now());
}

/// The page size that a buffer asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pages {
    /// Only the pages that were written take memory.
    Normal,
    /// Transparent huge pages, as far as the buffer fills them and the kernel has some. A direct
    /// write then pins one page instead of hundreds, and the device gets one contiguous range.
    Huge,
}

/// Aligned, initialized memory. It does not track which bytes are shared.
pub(super) struct Memory {
    /// The first byte of the buffer, within `source`.
    start: NonNull<u8>,
    bytes: usize,
    /// The owner of the bytes; `None` only during the drop.
    source: Option<Source>,
}

enum Source {
    Map(Map),
    Heap(#[expect(dead_code, reason = "the bytes are accessed through `Memory::start`")] Vec<u8>),
}

// SAFETY: the memory is owned, and all access goes through `Aligned` and `Appendable`, which follow
// MEMORY-1.
unsafe impl Send for Memory {}
// SAFETY: by MEMORY-1, concurrent access is to disjoint or to frozen bytes.
unsafe impl Sync for Memory {}

impl Memory {
    /// Memory that holds zeros.
    pub(super) fn zeroed(bytes: usize) -> Memory {
        let shape = Shape::for_buffer(bytes, Pages::Huge);
        let Some(map) = shape.and_then(|shape| CACHE.take(shape)) else {
            return Memory::fresh(bytes, shape);
        };
        let memory = Memory::in_map(map, bytes);
        // SAFETY: no other code has the memory yet.
        unsafe { memory.slice_mut(0..bytes) }.fill(0);
        memory
    }

    /// Memory that may hold the bytes of an earlier buffer, even those of another log.
    pub(super) fn uncleared(bytes: usize, pages: Pages) -> Memory {
        let shape = Shape::for_buffer(bytes, pages);
        match shape.and_then(|shape| CACHE.take(shape)) {
            Some(map) => Memory::in_map(map, bytes),
            None => Memory::fresh(bytes, shape),
        }
    }

    /// Zeroed memory that bypasses the cache: a map of this shape, or else a vector.
    fn fresh(bytes: usize, shape: Option<Shape>) -> Memory {
        assert!(bytes > 0, "buffers are not empty");
        // The process may have reached its limit of maps while the heap still has free space.
        if let Some(shape) = shape
            && let Ok(map) = Map::new(shape)
        {
            return Memory::in_map(map, bytes);
        }

        let mut vector = vec![0; bytes + ALIGNMENT];
        let start = vector.as_mut_ptr().map_addr(|address| address.next_multiple_of(ALIGNMENT));
        let start = NonNull::new(start).expect("no memory is at address 0");
        Memory { start, bytes, source: Some(Source::Heap(vector)) }
    }

    fn in_map(map: Map, bytes: usize) -> Memory {
        assert!(bytes <= map.shape.bytes, "the shape was chosen for this length");
        Memory { start: map.start(), bytes, source: Some(Source::Map(map)) }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    /// # Safety
    /// No thread writes the range while the slice exists.
    pub(super) unsafe fn slice(&self, range: Range<usize>) -> &[u8] {
        assert!(range.start <= range.end && range.end <= self.bytes);
        // SAFETY: inside the source, which is initialized; not written, as the caller guarantees.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr().add(range.start), range.len()) }
    }

    /// # Safety
    /// No other code accesses the range while the slice exists.
    #[expect(clippy::mut_from_ref, reason = "exclusive use of the range is the caller's contract")]
    pub(super) unsafe fn slice_mut(&self, range: Range<usize>) -> &mut [u8] {
        assert!(range.start <= range.end && range.end <= self.bytes);
        // SAFETY: inside the source, which is initialized; exclusive, as the caller guarantees.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr().add(range.start), range.len()) }
    }

    /// Frees the memory without caching its map.
    pub(super) fn release(mut self) {
        self.source = None;
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if let Some(Source::Map(map)) = self.source.take() {
            CACHE.put(map, Instant::now());
        }
    }
}

/// The usable length and the page size of a map. Maps of the same shape are interchangeable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shape {
    bytes: usize,
    pages: Pages,
}

impl Shape {
    /// The shape of the map for a buffer; `None` if the buffer is too small for a map.
    fn for_buffer(bytes: usize, pages: Pages) -> Option<Shape> {
        if bytes < MAP_BYTES_MIN {
            return None;
        }
        let step = (bytes.next_power_of_two() / 8).min(ROUNDING_BYTES_MAX);
        let bytes = bytes.next_multiple_of(step);
        let pages = if bytes < HUGE_PAGE_BYTES { Pages::Normal } else { pages };
        Some(Shape { bytes, pages })
    }
}

/// An anonymous, private map.
struct Map {
    /// `MmapRaw` creates no reference to the whole map, so threads may use disjoint parts of it.
    raw: MmapRaw,
    /// Where the usable bytes begin in `raw`.
    offset: usize,
    shape: Shape,
}

impl Map {
    fn new(shape: Shape) -> std::io::Result<Map> {
        if shape.pages == Pages::Normal {
            return Ok(Map { raw: MmapMut::map_anon(shape.bytes)?.into(), offset: 0, shape });
        }

        // A huge page must be aligned to its size. The surplus is never written, so it takes only
        // address space.
        let raw = MmapRaw::from(MmapMut::map_anon(shape.bytes + HUGE_PAGE_BYTES)?);
        let address = raw.as_ptr().addr();
        let offset = address.next_multiple_of(HUGE_PAGE_BYTES) - address;
        // This is only a hint. It fails if the kernel was built without huge pages.
        #[cfg(target_os = "linux")]
        let _ = raw.advise_range(memmap2::Advice::HugePage, offset, shape.bytes);
        Ok(Map { raw, offset, shape })
    }

    /// Changes the length of a map with normal pages. The pages that remain need no new faults.
    #[cfg(target_os = "linux")]
    fn resize(mut self, bytes: usize) -> std::io::Result<Map> {
        assert_eq!(self.shape.pages, Pages::Normal, "a move would misalign huge pages");
        // SAFETY: the map is anonymous, so all of its new length is valid. No pointer into the map
        // exists, because a `Memory` owns the map that it points into.
        unsafe { self.raw.remap(bytes, memmap2::RemapOptions::new().may_move(true)) }?;
        self.shape.bytes = bytes;
        Ok(self)
    }

    /// Replaces the map, because only Linux can change its length.
    #[cfg(not(target_os = "linux"))]
    fn resize(self, bytes: usize) -> std::io::Result<Map> {
        Map::new(Shape { bytes, ..self.shape })
    }

    fn start(&self) -> NonNull<u8> {
        let start = self.raw.as_mut_ptr().wrapping_add(self.offset);
        NonNull::new(start).expect("no memory is at address 0")
    }
}

/// Unused maps, oldest first.
struct MapCache(Mutex<VecDeque<UnusedMap>>);

struct UnusedMap {
    map: Map,
    since: Instant,
}

impl MapCache {
    const fn new() -> MapCache {
        MapCache(Mutex::new(VecDeque::new()))
    }

    /// Takes the newest map of this shape, which is the most likely to be in a CPU cache. If there
    /// is none, a cache that is more than half full resizes its closest map. Otherwise buffers of
    /// many lengths, such as those that a follower receives, would keep evicting each other.
    fn take(&self, shape: Shape) -> Option<Map> {
        let mut maps = self.0.try_lock()?;
        if let Some(index) = maps.iter().rposition(|unused| unused.map.shape == shape) {
            return maps.remove(index).map(|unused| unused.map);
        }
        if shape.pages == Pages::Huge || total_bytes(&maps) <= CACHE_BYTES_MAX / 2 {
            return None;
        }

        let (index, _) = maps
            .iter()
            .enumerate()
            .filter(|(_, unused)| unused.map.shape.pages == Pages::Normal)
            .min_by_key(|(_, unused)| unused.map.shape.bytes.abs_diff(shape.bytes))?;
        let closest = maps.remove(index)?;
        drop(maps);
        closest.map.resize(shape.bytes).ok()
    }

    /// Adds a map, and unmaps the oldest ones that exceed the limit (MAPS-2).
    fn put(&self, map: Map, now: Instant) {
        // One large map must not evict all others.
        if map.shape.bytes > CACHE_BYTES_MAX / 2 {
            return;
        }
        let Some(mut maps) = self.0.try_lock() else { return };
        maps.push_back(UnusedMap { map, since: now });

        let mut bytes = total_bytes(&maps);
        let mut evicted = Vec::new();
        while bytes > CACHE_BYTES_MAX
            && let Some(oldest) = maps.pop_front()
        {
            bytes -= oldest.map.shape.bytes;
            evicted.push(oldest);
        }

        // Unmapping is slow, so it happens without the lock.
        drop(maps);
        drop(evicted);
    }

    /// Unmaps the maps that have been unused for at least `time`.
    fn release_unused_for(&self, time: Duration, now: Instant) {
        let Some(mut maps) = self.0.try_lock() else { return };
        let is_expired = |unused: &&UnusedMap| now.duration_since(unused.since) >= time;
        let expired_count = maps.iter().take_while(is_expired).count();
        let expired: Vec<UnusedMap> = maps.drain(..expired_count).collect();

        // Unmapping is slow, so it happens without the lock.
        drop(maps);
        drop(expired);
    }
}

fn total_bytes(maps: &VecDeque<UnusedMap>) -> usize {
    maps.iter().map(|unused| unused.map.shape.bytes).sum()
}

#[cfg(test)]
mod tests;
