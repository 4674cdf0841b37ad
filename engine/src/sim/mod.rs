//! Crash tests for your own code, on a simulated disk that loses power at every operation.
//!
//! A [`SimDisk`] is a disk in memory. After a power cut it keeps what was durable, and an arbitrary
//! subset of the unsynced writes. An [`Explorer`] runs a [`Scenario`] on it once for each
//! operation, cuts the power there, and checks many or all of the states that the cut can leave. It
//! reports a failure with a command that reproduces exactly that state. An *outcome* of a power cut
//! is one choice of which unsynced writes survive.
//!
//! The code under test is yours: a state machine on [`Log::open_on`](crate::Log::open_on), or any
//! code on the [`Disk`](crate::disk::Disk) trait. `examples/crash_lab.rs` is a tutorial: a small
//! store that acknowledges too early, and how the explorer finds the bug. `tests/explorer.rs` is a
//! longer example.
//!
//! ```
//! use std::sync::Arc;
//!
//! use cairnlog_engine::sim::{Explorer, Scenario, SimDisk};
//! use cairnlog_engine::{Config, Log};
//!
//! /// Appends three records. Each acknowledged one must survive any power cut.
//! struct ThreeRecords;
//!
//! fn open(disk: &SimDisk) -> Option<Log> {
//!     let config = Config::with_segment_bytes(64 << 10);
//!     Log::open_on(Arc::new(disk.clone()), config).ok().map(|(log, _)| log)
//! }
//!
//! impl Scenario for ThreeRecords {
//!     type Evidence = u64;
//!
//!     fn run(&self, disk: &SimDisk, _seed: u64) -> u64 {
//!         let Some(log) = open(disk) else { return 0 };
//!         (1..=3).take_while(|_| log.append(b"record").is_ok()).last().unwrap_or(0)
//!     }
//!
//!     fn check(&self, disk: &SimDisk, acknowledged: &u64) -> Result<(), String> {
//!         let log = open(disk).ok_or("the log does not open")?;
//!         let kept = log.durable_lsn().get() - 1;
//!         if kept >= *acknowledged { Ok(()) } else { Err(format!("{kept} of {acknowledged}")) }
//!     }
//! }
//!
//! let report = Explorer::new("cargo test --doc").seeds(1..2).outcomes(3).explore(&ThreeRecords);
//! let report = report.unwrap_or_else(|failure| panic!("{failure}"));
//! assert!(report.distinct_states > 10);
//! ```
//!
//! A scenario must be deterministic: it takes its randomness from the seed and its time from the
//! disk, and uses one thread. The explorer first runs each seed twice without a cut and compares
//! the traces. If they differ, it returns an error.

mod explorer;
mod replay;
mod report;
mod scenario;
#[cfg(test)]
mod tests;

use std::io;

use crate::disk::Access;
use crate::format::to_usize;
use crate::segment::open_segment;

pub use explorer::Explorer;
pub use report::{Failure, REPLAY_VARIABLE, Report, SeedReport};
pub use scenario::Scenario;

pub use crate::disk::sim::{OperationKind, POWER_CUT, PowerCut, SECTOR_BYTES, SimDisk};
pub use crate::log::job_control::JobControl;

/// The uncompressed bytes of a segment, for comparing replicas. Empty if it cannot be read.
#[must_use]
pub fn read_segment(disk: &SimDisk, segment: u64) -> Vec<u8> {
    try_read_segment(disk, segment).unwrap_or_default()
}

fn try_read_segment(disk: &SimDisk, segment: u64) -> io::Result<Vec<u8>> {
    let file = open_segment(disk, segment, Access::Read)?;
    let mut bytes = vec![0; to_usize(file.len()?)];
    let filled = file.read_at(&mut bytes, 0)?;
    bytes.truncate(filled);
    Ok(bytes)
}
