//! The write-ahead log as state machines without I/O.
//!
//! - [`writer::Writer`] turns records into writes, and completed writes into durable LSNs.
//! - [`commit::Commit`] is the outcome of a batch, for threads and tasks that wait for it.
//! - [`progress::Progress`] publishes how far the log is durable.
//! - [`scan::Chain`] decides whether bytes continue the log, and [`scan::LogPosition`] names a
//!   point between two batches.
//! - [`raw::parse`] checks the bytes that a follower receives, and splits them into writes.
//! - [`space_use::SpaceUse`] decides which appends a full disk still takes.
//! - [`tail_cache::TailCache`] holds the newest batches for readers.
//! - [`replication_buffer::ReplicationBuffer`] holds the newest writes, for followers.

pub(crate) mod commit;
pub(crate) mod finished_commits;
pub(crate) mod payload;
pub(crate) mod progress;
pub(crate) mod raw;
pub(crate) mod replication_buffer;
pub(crate) mod scan;
pub(crate) mod space_use;
pub(crate) mod steps;
pub(crate) mod tail_cache;
pub(crate) mod writer;
