//! Many named streams of records in one log.
//!
//! A [`StreamLog`] keeps any number of streams in one directory. One sync serves all of them, so
//! 100,000 streams need no more syncs than one. [`StreamReader`] reads the streams of a log that
//! another process writes.
//!
//! - A **stream** is a named sequence of records with the sequence numbers 0, 1, 2 ... Only
//!   removal by key leaves gaps: see [`KeyOptions`]. Each record also has its LSN in the log.
//! - A **name** has 1 to 1024 bytes of UTF-8 without control characters, for example
//!   `orders/2026/eu`.
//! - A **record** has a body, and may have a key, headers and a timestamp: see [`NewRecord`] and
//!   [`Envelope`].
//! - One append can write to several streams atomically: see [`StreamAppend`].
//!
//! ```
//! use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = std::env::temp_dir().join(format!("cairnlog-streams-{}", std::process::id()));
//! let log = StreamLog::open(&directory, Default::default())?;
//! // Unlike `create`, this also succeeds if the stream exists, as after a restart.
//! log.append_all(&[StreamAppend::to("orders/eu").creating(StreamSettings::default())])?;
//! let stored = log.append("orders/eu", &["two apples", "a pear"])?; // durable when this returns
//!
//! // Atomically to two streams, and only if nobody has appended to `orders/eu` since.
//! log.append_all(&[
//!     StreamAppend::to("orders/eu").record("a plum").expecting(stored.end),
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
//! Internally, an operation on a stream, such as its creation, is a record of the log
//! (`operation`). The state of all streams is a function of the log up to an LSN (`table`). An
//! index finds the records of one stream (`index`). It is derived from the log.

// The modules import downward, in this order (`cli/tests/tidy.rs` checks it):
// - `duration_text`: durations in warnings.
// - `error`, `names`, `logs`, `operation`, `batch`: plain data, and its form in the log.
// - `index`, `table`, `replay`: what is derived from the log. `shared` has their locks.
// - `reading`: the records of one stream.
// - `compaction`, `retention`: which records are removed.
// - `replica_streams` owns all of these. `append`, `checkpoint` and `queries` extend it.
// - `cleaning`: which records are removed by key.
// - `key_erasure` finds and removes the records of one key.
// - `stream_log`, `stream_reader`: the API for embedders.
//
// An assertion here checks only what this process has computed, and its panic poisons the log. The
// numbers in a checkpoint, a batch or an index file may be anything, so their checks return errors.

mod append;
mod batch;
mod checkpoint;
mod cleaning;
mod compaction;
mod duration_text;
mod error;
mod index;
mod key_erasure;
mod logs;
mod names;
mod operation;
mod queries;
mod reading;
mod replay;
mod replica_streams;
mod retention;
mod shared;
mod stream_log;
mod stream_reader;
mod table;
#[cfg(test)]
mod test_random;

pub use append::new_record::NewRecord;
pub use append::{StreamAppend, StreamPlace};
pub use batch::StreamRecord;
pub(crate) use checkpoint::audit::CheckpointAudit;
pub(crate) use checkpoint::salvaged::{SalvagedStream, SalvagedTable};
pub use compaction::{CompactionStatus, CompactionWait, Erasure};
pub use error::StreamError;
pub use logs::{LogEntry, LogList};
pub use names::RESERVED_PREFIX;
pub use operation::options::{KeyOptions, OptionsChange, StreamOptions, TimestampMode};
pub use operation::settings::StreamSettings;
pub use operation::{ProducerBatch, is_operation};
pub use reading::{StreamRecords, StreamTail};
pub use replica_streams::summary::StreamsSummary;
pub use stream_log::{StreamLog, StreamTicket};
pub use stream_reader::StreamReader;
pub use table::{BranchInfo, ConsumerInfo, StreamInfo};

pub use crate::format::envelope::{Command, Envelope, EnvelopeError, Header, Headers};

/// What a server needs to run streams on a [replica](crate::replica). Start at
/// [`ReplicaStreams`](server::ReplicaStreams).
///
/// This module follows the needs of `cairnlog-replication`, and may change in any release. To embed
/// streams, use [`StreamLog`].
pub mod server {
    pub use super::append::{
        ClientConnection, ExpandedBundles, InTransaction, Need, StreamSubmission,
        TransactionRequest,
    };
    pub use super::batch::StreamBundle;
    pub use super::checkpoint::saving::{SavedStreams, skip_streams};
    pub use super::checkpoint::tiered::{cuttable_lsns, saved_tiering, was_ever_tiered};
    pub use super::cleaning::{Cleaner, CleaningLimits, CleaningStep};
    pub use super::compaction::lacking::{LackingSearch, LackingStream};
    pub use super::compaction::live::LivingStreams;
    pub use super::compaction::live_check::{LivingCheck, MissingRecords};
    pub use super::compaction::replayed_table::ReplayedTable;
    pub use super::duration_text::{format_ms, format_seconds};
    pub use super::error::{Prerequisite, TransactionFault};
    pub use super::key_erasure::{KeyFinder, KeyRemoval, KeySearch, KeyStep};
    pub use super::names::{LOSS_NOTE, STORED_TOKENS_PREFIX, TEXT_NOTE, is_server_stream};
    pub use super::operation::transaction::{ProducerEpoch, TransactionOutcome};
    pub use super::queries::changes::StreamChange;
    pub use super::queries::consumers::ScannedConsumer;
    pub use super::queries::deletions::{list_deletions, operation_kind};
    pub use super::queries::extraction::{AbsentRecords, Extraction};
    pub use super::queries::history::period::PeriodHistory;
    pub use super::queries::history::{Fate, Generation, StreamHistory, Unseen, UnseenCause};
    pub use super::queries::transactions::TransactionQuery;
    pub use super::reading::{MergeStep, MergeVisitor, read_merged, read_merged_batches};
    pub use super::replica_streams::ReplicaStreams;
    pub use super::replica_streams::sizes::StreamSize;
    pub use super::replica_streams::summary::OldestTransaction;
    pub use super::replica_streams::usage::{ArchivedBytes, Hold, LogUsage};
    pub use super::retention::expiry::{AllDue, DueOperation, StreamUse};
    pub use super::shared::quotas::Quota;
    pub use super::table::transaction_info::{OpenTransaction, TransactionInfo};
    pub use super::table::{ChangeMark, ConsumerFilter, KAFKA_LABEL, StreamPage, TOPIC_NOTE};
    #[doc(hidden)]
    pub use crate::format::bundle;
    pub use crate::format::envelope::StreamTime;
}
