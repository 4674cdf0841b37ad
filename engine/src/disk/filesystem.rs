//! Differences between file systems: direct I/O, locks, copy-on-write, and which ones honour
//! `RWF_DSYNC`. Only Linux is asked for them.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod other;

#[cfg(target_os = "linux")]
use linux as system;
#[cfg(not(target_os = "linux"))]
use other as system;

pub use system::{check_locks, direct_block_bytes, has_copies};
pub(super) use system::{choose_copy_on_write, may_read_old_copies, shared_bytes};
#[cfg(target_os = "linux")]
pub(super) use system::{has_lasting_inode, map_keeps_lock, supports_dsync};
