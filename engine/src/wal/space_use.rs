//! Decides how much of the last segment an append may use when there is no space for another one.
//!
//! Each kind of append leaves room for the kinds that do more to free the disk. So a client that
//! repeats one of them never blocks a stronger remedy (FULL-3 in `writer::disk_full`).
//!
//! The caller of an append states its kind. The WAL does not look into records.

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
    /// Consumes space: records, and operations that free nothing.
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
