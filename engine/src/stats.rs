//! Counters of an open log, for an embedder's own metrics.

use crate::sync::plain::Mutex;
use crate::{Epoch, Lsn};

/// What a log counts while it is open: the fields of [`Stats`] that only grow.
pub(crate) type Counters = Mutex<Stats>;

/// What a log has done since it was opened, and its current state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// The oldest record kept.
    pub first_lsn: Lsn,
    /// Records below this LSN survive a power cut.
    pub durable_lsn: Lsn,
    /// The next LSN to be assigned.
    pub end_lsn: Lsn,
    /// The epoch of this open; for a replica, the latest promised one.
    pub epoch: Epoch,
    /// The log has failed, and accepts no more records. [`Log::health`](crate::Log::health) returns
    /// the reason.
    pub is_poisoned: bool,
    /// Durable batches.
    pub batches: u64,
    /// Durable records.
    pub records: u64,
    /// Bytes of durable batches, with headers and padding.
    pub batch_bytes: u64,
    /// Durable writes, segment headers included.
    pub writes: u64,
    /// Segments in the log.
    pub segments: u64,
    /// Bytes of the segment files.
    pub segment_bytes: u64,
    /// Segment files that were created.
    pub segments_created: u64,
    /// Segment files that were reused.
    pub segments_recycled: u64,
    /// Sealed segments that got a digest and, if configured, parity since the log was opened.
    pub segments_protected: u64,
    /// Sealed segments whose digest (hash) or parity has not been computed yet.
    pub segments_unprotected: u64,
    /// Bytes read by the scrub.
    pub scrubbed_bytes: u64,
    /// Completed scrubs of all sealed segments.
    pub scrub_rounds: u64,
    /// Failures to read or protect a segment. The scrub retries them.
    pub scrub_failures: u64,
    /// Damaged units of 4 KiB that the scrub found.
    pub units_damaged: u64,
    /// Damaged units that the scrub repaired.
    pub units_mended: u64,
    /// Batches that had to be rebuilt from parity while they were read.
    pub mended_reads: u64,
    /// Segments with damage that this node cannot repair itself; see
    /// [`Log::damage`](crate::Log::damage).
    pub segments_damaged: u64,
    /// How often the scrub or a reader found such damage. A segment that was repaired in between
    /// counts again.
    pub damage_found: u64,
    /// Segments repaired with data of other replicas; see
    /// [`Replica::repair_segment`](crate::replica::Replica::repair_segment).
    pub segments_spliced: u64,
    /// Bytes that other replicas supplied for these repairs.
    pub spliced_bytes: u64,
    /// The I/O backend in use: `io_uring`, `blocking` or `portable`.
    pub backend: &'static str,
}

/// How far the jobs on sealed segments are behind the appends.
#[derive(Clone, Copy, Debug)]
pub struct Backlogs {
    /// What this process has written to the log.
    pub appended_bytes: u64,
    /// Segments without a digest or parity.
    pub parity: JobBacklog,
    /// Segments that could be packed now.
    pub packing: JobBacklog,
    /// Segments that could be compacted now. `None` unless a routine round of compaction is at work
    /// on a nearly full disk, and nothing holds it back.
    pub compaction: Option<JobBacklog>,
    /// Whether the log needs packing to keep its disk from filling.
    pub is_space_short: bool,
    /// Whether the operator has limited the rate of these jobs.
    pub is_rate_chosen: bool,
}

/// The work of one job. Each segment counts with the full length.
#[derive(Clone, Copy, Debug)]
pub struct JobBacklog {
    /// What the job has yet to do.
    pub waiting_bytes: u64,
    /// Rises by what the job does. Only the difference between two values has a meaning.
    pub done_bytes: u64,
}

/// Compression statistics for old segments: how much space [`Config::pack`](crate::Config::pack)
/// saves, or would save.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct Archive {
    /// Segments in the log.
    pub segments: u64,
    /// Segments that are packed.
    pub packed: u64,
    /// Bytes of the packed files.
    pub bytes: u64,
    /// Bytes of the uncompressed files that the packed ones replace.
    pub plain_bytes: u64,
    /// The part of `plain_bytes - bytes` that compacted segments save. A new replica saves it too,
    /// even if it does not pack.
    pub compacted_saved_bytes: u64,
    /// Segments that are waiting to be packed, or would be if packing were on.
    pub waiting: u64,
    /// The estimated disk space that packing the waiting segments would free. `None` until a sample
    /// was compressed.
    pub could_save_bytes: Option<u64>,
    /// Why a waiting segment cannot be packed. Packing is retried each minute.
    pub error: Option<String>,
}
