//! Makes the allocator of glibc return free memory to the system. Does nothing with other ones.
//!
//! glibc allocates from arenas, up to eight for each core. Once a large block was freed, it takes
//! blocks of that size from the arenas too, and lets each keep twice that size in free memory. The
//! threads of the scrub and of the backup come and go, so in time every arena would keep the memory
//! of a few backup objects.
//!
//! Each large block therefore gets an `mmap` of its own, a *map*, which `free` returns to the
//! system. But a new map costs a fault for each page, so the arenas keep such blocks while large
//! appends arrive. What they keep is bounded, because both the size of these blocks and the number
//! of arenas have a limit.
//!
//! Threads: any. The settings apply to the whole process.
#![allow(unsafe_code)]

use crate::sync::plain::Mutex;

/// An append above this size may need a large block, for example as JSON in a growing vector.
const SMALL_APPEND_BYTES_MAX: usize = 512 << 10;
/// The smallest large block.
const LARGE_BLOCK_BYTES: i32 = 2 << 20;
/// Larger blocks are always maps. Each arena can keep a few free blocks of this size.
const ARENA_BLOCK_BYTES_MAX: i32 = 4 << 20;
/// As many as glibc allows on two cores.
const ARENAS_MAX: i32 = 16;

static LARGE_BLOCKS: Mutex<LargeBlocks> = Mutex::new(LargeBlocks::Unmanaged);

/// Whether large blocks are maps (`Mapped`), or come from the arenas (`Needed` and `Kept`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LargeBlocks {
    /// The program has never called [`trim_heap`], so its allocator is left alone.
    Unmanaged,
    /// No large append has arrived recently.
    Mapped,
    /// A large append has arrived since the last trim.
    Needed,
    /// The last large append arrived between the last two trims.
    Kept,
}

impl LargeBlocks {
    /// Changes the state for a large append. Returns the new size from which blocks are maps, if it
    /// changes.
    fn handle_large_append(&mut self) -> Option<i32> {
        let before = *self;
        if before != LargeBlocks::Unmanaged {
            *self = LargeBlocks::Needed;
        }
        (before == LargeBlocks::Mapped).then_some(ARENA_BLOCK_BYTES_MAX)
    }

    /// Changes the state for a trim. Returns the size from which blocks are maps, or `None` if the
    /// arenas keep large blocks until the next trim.
    fn handle_trim(&mut self) -> Option<i32> {
        *self = if *self == LargeBlocks::Needed { LargeBlocks::Kept } else { LargeBlocks::Mapped };
        (*self == LargeBlocks::Mapped).then_some(LARGE_BLOCK_BYTES)
    }
}

/// Limits the number of arenas, unless the operator has set it. A server calls this before it
/// starts threads, because glibc reads the limit only until it has a few arenas.
pub fn limit_arenas() {
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        allocator::set_arenas_max(ARENAS_MAX);
    }
}

/// Returns the free pages of the heap to the system. A server calls this at its start, and then
/// regularly. A library must not, because it changes the allocator's settings.
pub fn trim_heap() {
    update(LargeBlocks::handle_trim);
    allocator::trim();
}

/// Lets the heap reuse the blocks of appends of this size, until the second [`trim_heap`] from now.
#[inline]
pub fn keep_heap_for_append(bytes: usize) {
    if bytes > SMALL_APPEND_BYTES_MAX {
        update(LargeBlocks::handle_large_append);
    }
}

fn update(handle: fn(&mut LargeBlocks) -> Option<i32>) {
    let mut large_blocks = LARGE_BLOCKS.lock();
    if let Some(bytes) = handle(&mut large_blocks) {
        allocator::set_map_threshold(bytes);
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod allocator {
    use std::ffi::c_int;

    const M_TRIM_THRESHOLD: c_int = -1;
    const M_MMAP_THRESHOLD: c_int = -3;
    const M_ARENA_MAX: c_int = -8;

    unsafe extern "C" {
        fn mallopt(parameter: c_int, value: c_int) -> c_int;
        fn malloc_trim(pad: usize) -> c_int;
    }

    /// Sets the size from which blocks are maps. Also limits the free memory at the end of each
    /// arena, because [`trim`] releases that only in the first arena.
    pub(super) fn set_map_threshold(bytes: i32) {
        // SAFETY: no block changes. `free` adjusts the same two numbers while other threads run.
        unsafe {
            mallopt(M_MMAP_THRESHOLD, bytes);
            mallopt(M_TRIM_THRESHOLD, 2 * bytes);
        }
    }

    pub(super) fn set_arenas_max(count: i32) {
        // SAFETY: it sets a number, and changes no arena.
        unsafe { mallopt(M_ARENA_MAX, count) };
    }

    pub(super) fn trim() {
        // SAFETY: it touches only free blocks, under the lock of their arena.
        unsafe { malloc_trim(0) };
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
mod allocator {
    pub(super) fn set_map_threshold(_bytes: i32) {}

    pub(super) fn set_arenas_max(_count: i32) {}

    pub(super) fn trim() {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_blocks_are_kept_only_while_large_appends_arrive() {
        let mut blocks = LargeBlocks::Unmanaged;
        assert_eq!(blocks.handle_large_append(), None, "an embedded server changes nothing");
        assert_eq!(blocks.handle_trim(), Some(LARGE_BLOCK_BYTES));

        assert_eq!(blocks.handle_large_append(), Some(ARENA_BLOCK_BYTES_MAX));
        assert_eq!(blocks.handle_trim(), None);
        assert_eq!(blocks.handle_large_append(), None);
        assert_eq!(blocks.handle_trim(), None);
        assert_eq!(blocks.handle_trim(), Some(LARGE_BLOCK_BYTES));
    }
}
