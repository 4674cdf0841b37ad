//! A simulated disk in memory whose power can be cut. It replaces [`OsDisk`](super::OsDisk) in
//! tests.
//!
//! The model:
//!  - A sector ([`SECTOR_BYTES`]) is written completely or not at all. A write of several sectors
//!    can be torn between any of them.
//!  - After a power cut, each sector has its durable bytes or any version written since. Of the
//!    renames, creations and removals since the last directory sync, any consistent subset
//!    survives. A length that was not synced is anything between the durable length and the current
//!    one.
//!  - A durable write makes only its own bytes durable. A sync makes durable what completed writes
//!    to its file left in the cache.
//!  - After a failed write or sync, the cache and the medium can differ. A later sync does not
//!    write those bytes. It only makes durable what
//!    [`read_direct_at`](super::DiskFile::read_direct_at) has since found on the medium.
//!  - Writes of a queue complete in any order. Until then, any of their sectors can be on the
//!    medium.
//!  - These faults occur only if a test injects them (`controls`): lost, misdirected, short and
//!    hanging writes, unreadable sectors, and a cache older than the medium.
//!  - Two writes in flight to the same sector are outside the contract: here the later one wins,
//!    but a real disk promises nothing.
//!
//! If one thread uses the disk, its behaviour depends only on the seeds of [`SimDisk::new`] and
//! [`SimDisk::restart`].

mod controls;
mod directory;
#[cfg(test)]
mod fault_tests;
mod file;
mod image;
mod names;
mod outcome;
#[cfg(test)]
mod outcome_tests;
mod queue;
mod random;
mod state;
#[cfg(test)]
mod tests;

pub use controls::PowerCut;
pub use directory::SimDisk;
pub use image::SECTOR_BYTES;
pub use state::{OperationKind, POWER_CUT};
