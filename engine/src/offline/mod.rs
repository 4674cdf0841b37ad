//! Tools for a log that no process has open: inspect its files, verify them, repair them, and read
//! the records that a truncation has removed.

mod inspect;
mod repair;
mod verify;

pub use crate::directory::lost_blocks::UnreadableRange;
pub use crate::segment::fork::{ForkError, ForkReader};
pub use inspect::{Inspected, inspect, inspect_on};
#[doc(hidden)]
pub use repair::{DirectoryKind, SalvagedFromStream, StreamSalvage, repair_if};
pub use repair::{
    RepairError, RepairReport, RepairStep, Salvage, Salvaged, repair, repair_copy, repair_copy_on,
    repair_on,
};
pub use verify::{DamagedFile, VerifyReport, verify, verify_on};
