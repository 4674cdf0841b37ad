//! Bounds the memory for the holes of aborted transactions.
//!
//! A hole is a range of sequence numbers that readers skip. The table keeps it until a trim passes
//! it, because a replica or a backup may still have its records. Nothing can refuse an abort, so
//! the ranges of open transactions count as holes, and the limit refuses their records.
//!
//! Invariants
//!  HOLELIMIT-1. The holes of aborts exceed the limit by at most an eighth, and one append.
//!     Test: `aborts_stop_at_the_limit_for_holes_until_a_trim`.
//!  HOLELIMIT-2. Only streams with few holes can use that eighth, so one client that aborts without
//!     end does not stop the others. Test: `streams_with_many_holes_are_refused_first`.

use super::StreamAppend;
use crate::streams::error::{StreamError, TransactionFault};
use crate::streams::table::StreamTable;

/// A stream with less than this has few holes: about 20,000.
const FEW_HOLES_BYTES: u64 = 64 << 10;

/// Refuses the records of a transaction if an abort could leave too many holes.
pub(super) fn check_holes_fit(
    table: &StreamTable,
    parts: &[StreamAppend<'_>],
    bytes_max: u64,
) -> Result<(), StreamError> {
    let log_bytes = table.abort_hole_bytes();
    if log_bytes < bytes_max {
        return Ok(());
    }
    for part in parts.iter().filter(|part| part.record_count() > 0) {
        let (Some(transaction), Some(name)) = (&part.transaction, part.stream_name()) else {
            continue;
        };
        let stream_bytes = table.find(name)?.abort_hole_bytes();
        if log_bytes >= limit_for(stream_bytes, bytes_max) {
            let text = format!(
                "the holes of aborted transactions have reached the limit of {bytes_max} bytes, \
                 and {name:?} has {stream_bytes} of them: set a retention for the topics with \
                 many aborts, or raise `abort_hole_bytes_max`"
            );
            return Err(TransactionFault::Limit(text).of(&transaction.id));
        }
    }
    Ok(())
}

/// The holes of the log at which a stream with `stream_bytes` of them is refused.
fn limit_for(stream_bytes: u64, bytes_max: u64) -> u64 {
    if stream_bytes < FEW_HOLES_BYTES { bytes_max.saturating_add(bytes_max / 8) } else { bytes_max }
}
