//! Decides how much of the last segment an append may use when there is no space for another one.
//!
//! Each kind of append leaves room for the kinds that do more to free the disk. So a client that
//! repeats one of them never blocks a stronger remedy (FULL-3 in `writer::disk_full`).

use super::payload::Payload;
use crate::format::ProducerRun;
use crate::format::envelope::{Command, Envelope};
use crate::format::stream_runs::StreamRun;

/// 1/64 of a segment, but at most 256 KiB, is reserved for operations that free space.
const FREEING_RESERVE_DIVISOR: u64 = 64;
const FREEING_RESERVE_BYTES_MAX: u64 = 256 << 10;
/// The most that deletions leave for turning compaction on.
const COMPACTING_RESERVE_BYTES_MAX: u64 = 16 << 10;
/// Ordinary records may not use the last 1/8 of a segment, which is reserved for consumer positions
/// and for operations that free space. Space is freed only when consumers have processed a whole
/// segment, and each position that they commit occupies one block. So 1/8 is enough if a consumer
/// commits once per 9 blocks of records.
const POSITION_RESERVE_DIVISOR: u64 = 8;

/// How an append affects disk space. The variants are ordered from least to most helpful for
/// freeing space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceUse {
    /// Consumes space: records, and all operations that are not listed below.
    Takes,
    /// Commits of consumer positions in streams. These positions show an operator what may be
    /// trimmed. Also removals by key, which free space, but would use up the smaller reserves.
    Positions,
    /// May shorten retention: the settings and options of a stream, or the limits of logs.
    Configures,
    /// Trims, expiry, and positions in the whole log. These come without an operator too.
    Trims,
    /// Deletes a stream or a consumer on request.
    Deletes,
    /// Turns compaction on, or erases.
    Compacts,
}

impl SpaceUse {
    /// The space at the end of the last segment that this kind of append may not use.
    pub(crate) fn reserved_bytes(self, segment_bytes: u64) -> u64 {
        let freeing_bytes = FREEING_RESERVE_BYTES_MAX.min(segment_bytes / FREEING_RESERVE_DIVISOR);
        match self {
            SpaceUse::Takes => segment_bytes / POSITION_RESERVE_DIVISOR,
            SpaceUse::Positions => freeing_bytes,
            SpaceUse::Configures => freeing_bytes / 4 * 3,
            SpaceUse::Trims => freeing_bytes / 2,
            SpaceUse::Deletes => COMPACTING_RESERVE_BYTES_MAX.min(freeing_bytes / 4),
            SpaceUse::Compacts => 0,
        }
    }
}

/// Classifies an append by its least helpful record.
pub(crate) fn space_use<R: Payload>(records: &[R], runs: &[ProducerRun]) -> SpaceUse {
    let operation_count: usize = runs
        .iter()
        .filter(|run| StreamRun::of(run) == Some(StreamRun::Operations))
        .map(|run| run.record_count as usize)
        .sum();
    // A trim command counts as the operation that comes with it.
    let others = || records.iter().filter(|record| !is_trim_command(record.envelope()));
    if operation_count == 0 || others().nth(operation_count).is_some() {
        return SpaceUse::Takes;
    }
    // An operation is never split into slices.
    let operations = others().map(|record| record.slices().next().unwrap_or_default());
    operations.map(space_use_of_operation).min().unwrap_or(SpaceUse::Takes)
}

fn is_trim_command(envelope: &[u8]) -> bool {
    Envelope::decode(envelope).is_ok_and(|found| matches!(found.command(), Some(Command::Trim(_))))
}

fn space_use_of_operation(record: &[u8]) -> SpaceUse {
    let operation = record.strip_prefix(br#"{"operation":""#).unwrap_or_default();
    let kind = operation.split(|byte| *byte == b'"').next().unwrap_or_default();
    // A key with its quotes cannot occur inside a JSON string, because quotes are escaped there.
    let has = |key: &str| operation.windows(key.len()).any(|part| part == key.as_bytes());
    match kind {
        b"commit" if !has(r#","next":"#) => SpaceUse::Deletes,
        b"commit" if has(r#","stream":"#) => SpaceUse::Positions,
        b"remove" => SpaceUse::Positions,
        // Without records, a mark or a producer only guards the other operations of its append.
        b"set" | b"configure" | b"logs" | b"expire" | b"mark" | b"produce" => SpaceUse::Configures,
        b"commit" | b"trim" => SpaceUse::Trims,
        b"delete" if has(r#","is_expired":"#) => SpaceUse::Trims,
        // No stream can be deleted before a loss is accepted.
        b"delete" | b"accept_loss" => SpaceUse::Deletes,
        b"erase" => SpaceUse::Compacts,
        _ => SpaceUse::Takes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_by_key_has_room_on_a_full_disk_and_leaves_room_for_trims() {
        let used = space_use_of_operation(br#"{"operation":"remove","stream":"a"}"#);
        assert!(SpaceUse::Takes < used && used < SpaceUse::Trims);
    }
}
