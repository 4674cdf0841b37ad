//! The ids of producers that number their records. An id carries the minute of its issue, so that a
//! stream can tell a new producer from one that it may have forgotten.
//!
//! From the highest bit down, an id has a zero, 24 bits of the minute, 7 of the node, and 32 of a
//! serial number. Any other number works as an id too.

use crate::streams::operation::ProducerBatch;

const MINUTE_MS: u64 = 60_000;
/// The minutes start again after 31 years.
const MINUTE_MASK: u64 = (1 << 24) - 1;
const MINUTE_SHIFT: u32 = 39;
const NODE_MASK: u64 = (1 << 7) - 1;
const NODE_SHIFT: u32 = 32;
/// How far the clock of the issuing node may be ahead.
const SKEW_MINUTES: u64 = 1;

/// # For servers
///
/// These methods may change in any release.
impl ProducerBatch {
    /// The id for a producer that starts at `now_ms`. A node counts `serial` up from a random
    /// number, so that no id repeats after a restart or a restore.
    #[must_use]
    pub fn producer_id(now_ms: u64, node: u64, serial: u32) -> u64 {
        let minute = (now_ms / MINUTE_MS) & MINUTE_MASK;
        (minute << MINUTE_SHIFT) | ((node & NODE_MASK) << NODE_SHIFT) | u64::from(serial)
    }
}

/// An upper bound for the time since the id `producer` was issued, from the minute in that id.
pub(super) fn age_ms_max(producer: u64, now_ms: u64) -> u64 {
    let minute = now_ms / MINUTE_MS + SKEW_MINUTES;
    let whole_minutes = minute.wrapping_sub(producer >> MINUTE_SHIFT) & MINUTE_MASK;
    (whole_minutes + 1) * MINUTE_MS
}
