//! Many named streams of records in one log.
//!
//! A [`StreamLog`] keeps any number of streams in one directory. One sync serves all of them, so
//! 100,000 streams cost what one costs. [`StreamReader`] reads the streams of a log that another
//! process writes.
//!
//! - A **stream** is a named sequence of records with the sequence numbers 0, 1, 2 ... without
//!   gaps. Each record also has its LSN in the log.
//! - A **name** has 1 to 1024 bytes of UTF-8 without control characters, for example
//!   `orders/2026/eu`.
//! - One append can write to several streams, all or nothing: see [`StreamAppend`].
//!
//! ```
//! use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = std::env::temp_dir().join(format!("cairnlog-streams-{}", std::process::id()));
//! let log = StreamLog::open(&directory, Default::default())?;
//! log.create("orders/eu", StreamSettings::default())?;
//! log.append("orders/eu", &["two apples", "a pear"])?; // durable when this returns
//!
//! // To two streams, all or nothing, and only if `orders/eu` has not changed.
//! log.append_all(&[
//!     StreamAppend::to("orders/eu").record("a plum").expecting(2),
//!     StreamAppend::to("audit").record("a plum was ordered").creating(StreamSettings::default()),
//! ])?;
//!
//! for record in log.read("orders/eu", 0)? {
//!     let record = record?;
//!     println!("{}: {}", record.sequence, String::from_utf8_lossy(&record));
//! }
//! log.close()?;
//! # std::fs::remove_dir_all(&directory)?;
//! # Ok(())
//! # }
//! ```
//!
//! Inside: an operation on a stream, such as its creation, is a record of the log. `table` has the
//! streams as a function of the log up to an LSN, and `operation` what those records say. `logs`
//! says which of several logs a stream belongs to. `index` finds the records of one stream. It is
//! derived from the log, and never synced.

mod append;
mod background;
mod clock;
mod deletions;
mod earlier_checkpoint;
mod error;
mod expiry;
mod index;
mod logs;
mod operation;
mod prefix;
mod reading;
mod reclaim;
mod replica_streams;
mod settings;
mod shared;
mod stream_log;
mod summary;
mod table;

pub use append::{StreamAppend, StreamPlace};
#[doc(hidden)]
pub use deletions::has_deletion;
pub use error::StreamError;
#[doc(hidden)]
pub use expiry::{DueOperation, StreamUse};
pub use logs::{LogEntry, LogList};
pub use operation::is_operation;
#[doc(hidden)]
pub use prefix::FolderRecord;
pub use reading::{StreamReader, StreamRecord, StreamRecords, StreamTail};
#[doc(hidden)]
pub use replica_streams::{
    ReplicaStreams, SavedStreams, StreamChange, StreamSubmission, skip_streams,
};
pub use settings::StreamSettings;
pub use stream_log::{StreamLog, StreamTicket};
pub use summary::StreamsSummary;
pub use table::{BranchInfo, ConsumerInfo, StreamInfo};
