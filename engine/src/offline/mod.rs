//! Tools for a log that no process has open: inspect its files, verify them, repair them, and read
//! the records that a truncation has removed.

mod inspect;
mod repair;
mod verify;

pub use crate::directory::file_names::{SECRET_FILE_NAME, leaves_directory_empty};
pub use crate::directory::lost_blocks::UnreadableRange;
pub use crate::segment::fork::{ForkError, ForkReader};
pub use inspect::{Inspected, inspect, inspect_on};
pub use repair::{
    DirectoryKind, RepairError, RepairReport, RepairStep, Salvaged, repair, repair_copy,
    repair_copy_on, repair_if, repair_on, salvage, salvage_on,
};
#[cfg(feature = "streams")]
pub use repair::{SalvagedFromStream, salvage_stream, salvage_stream_on};
pub use verify::{DamagedFile, VerifyReport, verify, verify_on};
