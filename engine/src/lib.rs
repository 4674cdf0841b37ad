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
//! [`EngineError`] holds any error of these types. The single errors are in [`errors`], tools for
//! logs that are not open in [`offline`], and the types that only a log with several replicas needs
//! in [`replica`]. The other crates of Cairnlog also use [`internals`], which is not meant for new
//! programs.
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
//! # Frozen parts
//!
//! These parts keep working and get bug fixes, but no new features. Prefer the alternative in new
//! programs.
//!
//! | frozen | alternative |
//! | --- | --- |
//! | `raft_log` for the pre-release of openraft 0.10 | `raft_log` for openraft 0.9 |
//! | [`disk::Mapping`], which copies and no longer maps | [`disk::DiskFile::read_at`] |
//! | hidden and deprecated names | the names on these pages |
//!
//! # Format
//!
//! [`mod@format`] describes the bytes on disk.

pub mod disk;
pub mod format;
pub mod offline;
#[cfg(any(feature = "openraft", feature = "openraft-0-10"))]
pub mod raft_log;
pub mod replica;
#[cfg(feature = "sim")]
pub mod sim;
pub mod streams;

mod checkpoint;
mod clock_jumps;
mod config;
mod consumer;
mod directory;
mod engine_error;
mod epoch;
mod epoch_history;
mod error;
mod events;
mod jobs;
mod log;
mod lsn;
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

pub use config::{Config, RECORD_BYTES_MAX};
pub use consumer::Consumer;
pub use engine_error::EngineError;
pub use error::{RecoveryReport, Verdict};
pub use log::{Log, OrderedAppender, Ticket};
pub use lsn::{Lsn, LsnRange};
pub use read::{LogReader, Records, ReverseRecords, Tail};
pub use record::{Record, RecordRef};
pub use state_log::{CheckpointPolicy, StateLog, StateLogOptions, StateMachine};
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
    pub use crate::epoch::Epoch;
    pub use crate::format::consumer::ConsumerPosition;
    pub use crate::format::epoch::EpochEntry;
    pub use crate::jobs::JobStatus;
    pub use crate::log::{Buffered, DropReason, Dropped, Truncated};
    pub use crate::state_log::{StateReport, StateTicket};
    pub use crate::stats::{Archive, Stats};
}

/// What the crates of Cairnlog share with each other.
///
/// **This module carries no promise for new programs.** It is public because the replication crate
/// and the `cairnlog` command are built on it. What was released keeps working, but anything that
/// is added here may change in any version. To embed streams, use [`StreamLog`].
///
/// | item | used for |
/// | --- | --- |
/// | [`ReplicaStreams`](internals::ReplicaStreams) and its types | the streams of a replica |
/// | [`CheckpointSchedule`] | when a checkpoint is due |
/// | [`Jobs`](internals::Jobs) | the reports of periodic jobs |
/// | `JobControl`, with the feature `sim` | tests that pause and await these jobs |
/// | [`SegmentLengths`](internals::SegmentLengths) | the distance between two positions |
/// | [`has_deletion`](internals::has_deletion) | finding a deleted stream in a log |
/// | [`StreamHistory`](internals::StreamHistory) and its types | single streams in a backup |
/// | [`leaves_directory_empty`] | files that a log ignores |
/// | [`sync_directory`](internals::sync_directory) and others | calls that differ by system |
///
/// The same holds for what this documentation hides: some methods of public types, the macros
/// `layout!` and `setters!`, and the submodules of [`mod@format`].
pub mod internals {
    pub use crate::checkpoint::CheckpointSchedule;
    pub use crate::directory::file_names::{SECRET_FILE_NAME, leaves_directory_empty};
    pub use crate::disk::heap::{keep_heap_for_append, limit_arenas, trim_heap};
    pub use crate::disk::os::{disk_space, free_bytes, sync_directory};
    pub use crate::disk::priority::set_thread_nice;
    pub use crate::format::compaction_mark::{has_compaction_mark, with_compaction_mark};
    pub use crate::format::stream_runs::RecordOrigin;
    pub use crate::jobs::{Job, Jobs};
    #[cfg(feature = "sim")]
    pub use crate::log::job_control::JobControl;
    pub use crate::replica::raw_reader::PackedPart;
    pub use crate::segment_lengths::{SegmentLengths, segment_bytes_reaching};
    pub use crate::stats::{Backlogs, JobBacklog};
    pub use crate::streams::server::{
        AbsentRecords, AllDue, ChangeMark, Cleaner, CleaningLimits, CleaningStep, ClientConnection,
        ConsumerFilter, DueOperation, Extraction, Fate, FolderRecord, Generation, Hold,
        InTransaction, KAFKA_LABEL, KeyFinder, KeyRemoval, KeySearch, KeyStep, LackingSearch,
        LackingStream, Largest, LivingCheck, LivingStreams, LogUsage, MergeStep, MissingRecords,
        OldestTransaction, OpenTransaction, Prerequisite, ProducerEpoch, ReplayedTable,
        ReplicaStreams, SavedStreams, StreamChange, StreamHistory, StreamPage, StreamSubmission,
        StreamTime, StreamUse, TOPIC_NOTE, TransactionFault, TransactionInfo, TransactionOutcome,
        TransactionQuery, TransactionRequest, Unseen, UnseenCause, UsageEntry, UsageKind,
        UsageQuery, format_ms, format_seconds, has_deletion, is_server_stream, list_deletions,
        read_merged, read_merged_batches, skip_streams,
    };
}

// These paths at the root are released, and keep working. The modules above document the items.
#[doc(hidden)]
pub use answers::{
    Archive, Buffered, CheckpointReader, ConsumerPosition, DropReason, Dropped, Epoch, EpochEntry,
    StateReport, StateTicket, Stats, Truncated,
};
#[doc(hidden)]
pub use errors::{
    AppendError, ChangeError, ConfigError, ConsumerError, Corruption, Fault, IoFailure, OpenError,
    ReadError, StateError, is_of_the_medium,
};
#[doc(hidden)]
pub use internals::{CheckpointSchedule, leaves_directory_empty};
#[doc(hidden)]
pub use offline::{
    DamagedFile, ForkError, ForkReader, Inspected, RepairError, RepairReport, RepairStep, Salvage,
    Salvaged, VerifyReport, inspect, inspect_on, repair, repair_copy, repair_copy_on, repair_on,
    verify, verify_on,
};
#[doc(hidden)]
pub use replica::{
    BufferRead, BufferedPiece, DirectoryReader, EpochBoundary, Identity, LeaderId, LogEvent,
    LogStart, Missing, NewLineage, Promise, PromiseError, Raw, RawError, RawReader,
    RepairedSegment, Replica, SealedDigest, SegmentRepair, SegmentRepairError, TransferWriter,
    Wanted,
};
#[doc(hidden)]
pub use wal::scan::LogPosition;

// Names of version 0.1.0. They keep working.
#[doc(hidden)]
pub use crate::{
    answers::EpochEntry as StartedEpoch, log::OrderedAppender as InOrder,
    replica::BufferRead as Fed, replica::BufferedPiece as FedPiece,
    replica::EpochBoundary as BegunEpoch, replica::LogEvent as News, replica::LogPosition as Place,
    replica::LogStart as Beginning, replica::RepairedSegment as Spliced,
    replica::SegmentRepair as Splice, replica::SegmentRepairError as SpliceError,
};

// Compiles the examples of README.md.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
