//! A crash-safe log storage engine: append records, get LSNs, and never lose what was acknowledged.
//!
//! # Guarantees
//!
//! - A record survives a power cut at any instruction once its append has returned.
//! - Opening a log yields exactly a prefix of what was appended: every acknowledged record,
//!   possibly some others, never a gap, a reordering or a duplicate.
//! - A record of [`Log::append_buffered`] is not acknowledged, and a full disk can drop it. The
//!   next append or sync of its thread or handle then fails, so no later record of that caller is
//!   acknowledged without notice.
//! - Recovery distinguishes a torn write from corruption, because the log records how far it was
//!   durable. An unacknowledged torn tail is cut off. Damage to durable records is reported, never
//!   cut away.
//! - Sealed (complete) segments are protected by parity data: damaged blocks are rebuilt while they
//!   are read, and repaired in the background. Reading records that cannot be rebuilt is an error,
//!   until you repair the log with [`offline::repair()`].
//! - After a failed write or sync nothing more is acknowledged. Reads continue.
//! - Memory is bounded by [`Config`], at most 64 MiB by default.
//! - No content of the disk causes a panic.
//!
//! # Main types
//!
//! - [`Log`] writes to a directory, from any number of threads and tasks. [`Log::append`] returns
//!   when the record is durable, and [`Log::append_async`] does the same in async code.
//! - [`Records`] iterates over records, and [`Tail`] waits for new ones. [`LogReader`] reads a log
//!   that another process writes, and a [`Consumer`] remembers how far it has read.
//! - [`StreamLog`] keeps any number of named streams of records in one log.
//! - [`StateLog`] keeps a [`StateMachine`], such as a map, with its log, and restores it from
//!   checkpoints. It is the way to keep a state: it applies the records of all writers in order,
//!   and drops those that its checkpoints cover.
//!
//! [`EngineError`] holds any error of these types. The single errors are in [`errors`], and tools
//! for logs that are not open in [`offline`].
//!
//! [`replica`] and [`streams::server`] have what a server needs for a log with several replicas.
//! They follow the needs of `cairnlog-replication`, and may change in any release. So may
//! the methods that other types list under the heading "For servers".
//!
//! # Example
//!
//! ```
//! use cairnlog_engine::{Config, Log};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let directory = std::env::temp_dir().join(format!("cairnlog-doc-{}", std::process::id()));
//!     let (log, _report) = Log::open(&directory, Config::default())?;
//!
//!     let first = log.append(b"one")?; // durable when this returns
//!
//!     // Several records in flight from one thread.
//!     let tickets = [log.submit(b"two")?, log.submit(b"three")?];
//!     for ticket in tickets {
//!         ticket.wait()?;
//!     }
//!
//!     let mut records = log.iter(first..)?;
//!     while let Some(record) = records.next_record()? {
//!         println!("{}: {}", record.lsn, String::from_utf8_lossy(record.bytes()));
//!     }
//!     log.close()?;
//!     std::fs::remove_dir_all(&directory)?;
//!     Ok(())
//! }
//! ```
//!
//! # Features
//!
//! - `streams` (default): module `streams`. Without it, a log that has streams can only be read
//!   and inspected: see [`OpenError::NeedsStreams`].
//! - `uring` (default): writes submitted records through io_uring if the kernel allows it.
//!   Otherwise the blocking driver keeps the same guarantees.
//!   [`Stats::backend`](answers::Stats::backend) names the driver in use.
//! - `openraft-0-10`, `openraft`: module `raft_log`, the log storage of a Raft node built on
//!   openraft 0.10 or 0.9.
//! - `sim`: module `sim`, a simulated disk whose power can be cut at any operation, for testing
//!   your own state machine.
//! - `tracing`: events about the open, failures, damage and dropped records, for the crate
//!   `tracing`.
//!
//! # Format
//!
//! `FORMAT.md` describes the bytes on disk, and the internal crate `cairnlog-format` encodes them.

// The log has many hooks that only the streams call, such as those for compaction. A `cfg` on each
// hook and its imports would clutter the core. The default build still reports unused code.
#![cfg_attr(not(feature = "streams"), allow(dead_code, unused_imports))]

pub mod cold;
pub mod disk;
pub mod offline;
#[cfg(any(feature = "openraft", feature = "openraft-0-10"))]
pub mod raft_log;
pub mod replica;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(feature = "streams")]
pub mod streams;

mod checkpoint;
mod clock_jumps;
mod config;
mod consumer;
mod directory;
mod engine_error;
mod epoch_history;
mod error;
mod events;
mod jobs;
mod log;
mod read;
mod record;
mod recovery;
mod segment;
mod segment_lengths;
mod setters;
mod state_log;
mod stats;
mod sync;
mod wal;

pub use cairnlog_format::{Lsn, LsnRange};
pub use config::{Config, RECORD_BYTES_MAX};
pub use consumer::{Consumer, ConsumerError};
pub use engine_error::EngineError;
pub use error::{RecoveryReport, Verdict};
pub use log::{Log, OrderedAppender, Ticket};
pub use read::{LogReader, Records, ReverseRecords, Tail};
pub use record::{Record, RecordRef};
pub use state_log::{StateLog, StateLogOptions, StateMachine};
#[cfg(feature = "streams")]
#[doc(inline)]
pub use streams::StreamLog;

/// The errors of the engine. The documentation of each variant explains what to do next.
pub mod errors {
    pub use crate::config::ConfigError;
    pub use crate::consumer::ConsumerError;
    pub use crate::error::{
        AppendError, ChangeError, Corruption, IoFailure, OpenError, ReadError, is_of_the_medium,
    };
    pub use crate::format::version::Fault;
    pub use crate::state_log::StateError;
}

/// What the methods of the main types return besides records.
pub mod answers {
    pub use crate::checkpoint::CheckpointReader;
    pub use crate::format::Epoch;
    pub use crate::format::consumer::ConsumerPosition;
    pub use crate::format::epoch::EpochEntry;
    pub use crate::jobs::JobStatus;
    pub use crate::log::{Buffered, DropReason, Dropped, Truncated};
    pub use crate::state_log::{StateReport, StateTicket};
    pub use crate::stats::{Archive, Stats};
}

// Short paths for the modules of this crate.
use answers::{Archive, CheckpointReader, ConsumerPosition, Epoch, EpochEntry, Stats};
use cairnlog_format::{self as format, layout};
use errors::{
    AppendError, ChangeError, ConfigError, Corruption, Fault, IoFailure, OpenError, ReadError,
    is_of_the_medium,
};

// Compiles the examples of README.md.
#[cfg(all(doctest, feature = "streams"))]
#[doc = include_str!("../README.md")]
struct Readme;
