//! The engine's only access to the operating system: the files of one directory, the clocks, and
//! random numbers.
//!
//! All I/O goes through [`Disk`]. The same engine code therefore runs on [`OsDisk`] and, with the
//! feature `sim`, on a simulated disk with power cuts. This folder has the only unsafe code of the
//! workspace.
//!
//! A *name* is a directory entry.

mod backend;
mod buffer;
mod error_codes;
mod filesystem;
pub(crate) mod heap;
pub(crate) mod os;
pub(crate) mod priority;
mod process;
mod running;
#[cfg(feature = "sim")]
pub mod sim;
mod thread_context;
mod traits;
#[cfg(all(target_os = "linux", feature = "uring"))]
mod uring;

pub use backend::BackendChoice;
pub(crate) use backend::BlockingQueue;
pub use buffer::{ALIGNMENT, Aligned, Appendable, Shared};
pub(crate) use buffer::{Pool, release_maps_unused_for};
pub(crate) use error_codes::{device_error, is_lack_of_inodes, is_medium_error, is_process_error};
pub use filesystem::{check_locks, direct_block_bytes, has_copies};
pub use heap::{keep_heap_for_append, limit_arenas, trim_heap};
pub use os::{
    CONTROL_DIRECTORY, DurableWrite, LOGS_DIRECTORY, OsDisk, disk_space, free_bytes, sync_directory,
};
pub use priority::set_thread_nice;
pub(crate) use process::Process;
pub(crate) use thread_context::ThreadContext;
pub use traits::{
    Access, Completion, Disk, DiskFile, DiskSpace, Entry, EntryKind, Sharing, Waker, Write,
    WriteQueue,
};
