//! What an open has found at the end of the log, and what it has done about it.

use std::fmt;

use super::Corruption;
use crate::{Epoch, Fault, Lsn, LsnRange};

/// The state of the end of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The log ends with its last batch.
    Clean,
    /// Unacknowledged writes followed the end of the log. An open for writing cuts them off.
    TornTail {
        /// The segment of the cut.
        segment: u64,
        /// The offset of the cut.
        offset: u64,
        /// The LSN of the cut. The next record gets it.
        lsn: Lsn,
        /// Number of batches after the cut, intact or torn.
        batches: u64,
    },
    /// Durable records are damaged.
    Damaged(Corruption),
    /// Durable records are missing.
    LostDurable {
        /// The records.
        range: LsnRange,
        /// The segment in which the first of them should be.
        segment: u64,
        /// The offset at which it should be.
        offset: u64,
    },
}

impl Verdict {
    /// Whether durable records are damaged or missing.
    pub(crate) fn is_loss(&self) -> bool {
        matches!(self, Verdict::Damaged(_) | Verdict::LostDurable { .. })
    }

    /// The segment in which an unreadable block hides the end of the log. Unlike after corruption,
    /// the records from there on may all be intact.
    #[must_use]
    pub fn unreadable_segment(&self) -> Option<u64> {
        match self {
            Verdict::Damaged(damage) if damage.fault == Fault::Unreadable => Some(damage.segment),
            _ => None,
        }
    }

    /// Where the damage begins, if durable records are damaged or missing.
    pub(crate) fn damage(&self) -> Option<Corruption> {
        match self {
            Verdict::Clean | Verdict::TornTail { .. } => None,
            Verdict::Damaged(damage) => Some(damage.clone()),
            Verdict::LostDurable { range, segment, offset } => Some(Corruption {
                segment: *segment,
                offset: *offset,
                lsn: range.start,
                fault: Fault::Missing,
            }),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Clean => f.write_str("clean"),
            Verdict::TornTail { segment, offset, lsn, batches } => write!(
                f,
                "torn tail: an interrupted write left {batches} unacknowledged batches at the \
                 end of the log, from LSN {lsn} on (segment {segment}, byte offset {offset})"
            ),
            Verdict::Damaged(corruption) => write!(f, "damaged: {corruption}"),
            Verdict::LostDurable { range, segment, offset } => write!(
                f,
                "lost: records {}..{} had been synced to disk, but are now missing (segment \
                 {segment}, byte offset {offset})",
                range.start, range.end
            ),
        }
    }
}

/// What an open found and did.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The state of the end of the log.
    pub verdict: Verdict,
    /// Whether this open created the log.
    pub created: bool,
    /// The oldest record kept.
    pub first_lsn: Lsn,
    /// The LSN of the next record.
    pub end_lsn: Lsn,
    /// Records below this LSN were durable, according to the watermark, the checkpoints, and the
    /// headers of batches found after the end of the log.
    pub evidence_lsn: Lsn,
    /// The epoch of this open; for a replica, the latest promised one.
    pub epoch: Epoch,
    /// Number of times that the log was opened for writing.
    pub start_counter: u64,
    /// Number of segments.
    pub segments: u64,
    /// Number of segments taken from the engine's checkpoint, without reading their files.
    pub segments_listed: u64,
    /// Number of segments whose batches were read because they are not sealed.
    pub segments_scanned: u64,
    /// Number of batches read in the unsealed segments.
    pub batches_scanned: u64,
    /// The I/O backend for submitted (non-blocking) appends: `io_uring`, `blocking` or `portable`.
    /// Consider logging it in your application.
    pub backend: &'static str,
    /// Why the backend is not io_uring. Empty unless the log had to fall back from io_uring.
    pub backend_reason: String,
    /// Other files in the directory. They were left alone.
    pub foreign: Vec<String>,
    /// Other findings, such as a damaged header that the footer replaced.
    pub notes: Vec<String>,
}
