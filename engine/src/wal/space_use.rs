//! Decides how much of the last segment an append may use when there is no space for another one.
//!
//! Each kind of append leaves space for the kinds that do more to free the disk. So a client that
//! repeats one of them never blocks a stronger remedy (FULL-3 in `writer::disk_full`). All leave
//! space for the start of an epoch; see `writer::election`.
//!
//! The end of a transaction is its commit or abort. Space for the ends of all open transactions
//! is kept in addition.
//!
//! An election segment is a short extra segment, which a leader begins on a full disk for an epoch
//! start, or for an append that frees much space.
//!
//! The caller of an append states its kind. The WAL does not look into records.

use crate::format::segment_bytes_are_possible;

/// 1/64 of a segment, but at most 256 KiB, is reserved for operations that free space.
const FREEING_RESERVE_DIVISOR: u64 = 64;
const FREEING_RESERVE_BYTES_MAX: u64 = 256 << 10;
/// That reserve is divided into this many shares. It grows to give each share one block, but at
/// most to half of the space that ordinary records may not use.
const SHARES: u64 = 16;
/// The number of shares that should still be free after an epoch start.
const SHARES_AFTER_ELECTION: u64 = 4;
/// Ordinary records may not use the last 1/8 of a segment, which is reserved for consumer positions
/// and for operations that free space. Space is freed only when consumers have processed a whole
/// segment, and each position that they commit occupies one block. So 1/8 is enough if a consumer
/// commits once per 9 blocks of records.
const POSITION_RESERVE_DIVISOR: u64 = 8;
/// Replicas recognize an election segment by this length, which no log plans by itself.
const ELECTION_SEGMENT_BYTES: u64 = 132 << 10;

/// How an append affects disk space. The variants are ordered from least to most helpful for
/// freeing space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceUse {
    /// Consumes space: records, operations that free nothing, and routine retention.
    Takes,
    /// Commits of consumer positions. These positions show an operator what may be trimmed. Also
    /// removals that nobody has asked for, and that may free little.
    Positions,
    /// Commits or aborts a transaction, in the space that is kept for that.
    EndsTransaction,
    /// May shorten retention: the settings and options of a stream, or the limits of logs.
    Configures,
    /// Trims on request, and retention that frees a segment.
    Trims,
    /// Deletes a stream or a consumer on request.
    Deletes,
    /// Trims or deletes much on request, or removes what keeps all segments.
    Frees,
    /// Turns compaction on, or erases.
    Compacts,
}

/// The length of an election segment in a log with these settings. `None` if that length is
/// invalid, or is not shorter than an ordinary segment.
pub(crate) fn election_segment_bytes(segment_bytes: u64, block_bytes: u32) -> Option<u64> {
    let bytes = ELECTION_SEGMENT_BYTES.next_multiple_of(block_bytes.into());
    (bytes < segment_bytes && segment_bytes_are_possible(bytes, block_bytes)).then_some(bytes)
}

/// Computes how much space at the end of one segment is kept from each kind of append. It is
/// unrelated to the reserve file of `log::space`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reserve {
    pub(crate) segment_bytes: u64,
    pub(crate) block_bytes: u64,
    /// All of an election segment is reserved.
    pub(crate) is_election_segment: bool,
    /// The part of the segment that no batch has yet.
    pub(crate) unused_bytes: u64,
    /// What the ends of all open transactions can take.
    pub(crate) transaction_bytes: u64,
}

impl Reserve {
    /// The space at the end of the segment that this kind of append may not use.
    pub(crate) fn denied_bytes(self, space_use: SpaceUse) -> u64 {
        if self.is_election_segment && space_use < SpaceUse::Frees {
            return self.segment_bytes;
        }
        self.bytes_for_later_kinds(space_use) + self.bytes_for_transactions(space_use)
    }

    /// The space that this kind of append leaves for those that are more helpful.
    fn bytes_for_later_kinds(self, space_use: SpaceUse) -> u64 {
        let segment_bytes = self.segment_bytes;
        let share_bytes = self.share_bytes();
        match space_use {
            SpaceUse::Takes => segment_bytes / POSITION_RESERVE_DIVISOR,
            SpaceUse::Positions => SHARES * share_bytes,
            // The ends take only their own space, even if other appends have used the shares.
            SpaceUse::EndsTransaction if self.holds_all_ends() => self.bytes_after_election(),
            SpaceUse::EndsTransaction => SHARES * share_bytes,
            SpaceUse::Configures => 12 * share_bytes,
            SpaceUse::Trims => 9 * share_bytes,
            SpaceUse::Deletes => 6 * share_bytes,
            SpaceUse::Frees => 2 * share_bytes,
            SpaceUse::Compacts => share_bytes,
        }
    }

    /// The space that this kind of append leaves for the ends of transactions. If the segment
    /// cannot hold all ends, they have to wait for free space, and must not block the appends that
    /// free it.
    fn bytes_for_transactions(self, space_use: SpaceUse) -> u64 {
        let leaves_space = match space_use {
            SpaceUse::Takes | SpaceUse::Positions => true,
            SpaceUse::Configures | SpaceUse::Trims | SpaceUse::Deletes => self.holds_all_ends(),
            SpaceUse::EndsTransaction | SpaceUse::Frees | SpaceUse::Compacts => false,
        };
        if leaves_space { self.transaction_bytes } else { 0 }
    }

    /// Whether the unused space suffices to end all open transactions, and still leaves
    /// `bytes_after_election`.
    fn holds_all_ends(self) -> bool {
        self.unused_bytes >= self.transaction_bytes + self.bytes_after_election()
    }

    /// The space that an epoch start should leave, so that its leader can still free the disk.
    pub(crate) fn bytes_after_election(self) -> u64 {
        SHARES_AFTER_ELECTION * self.share_bytes()
    }

    /// The size of one of the `SHARES` of the space for operations that free the disk.
    fn share_bytes(self) -> u64 {
        let Reserve { segment_bytes, block_bytes, is_election_segment, .. } = self;
        let usual_bytes = FREEING_RESERVE_BYTES_MAX.min(segment_bytes / FREEING_RESERVE_DIVISOR);
        let reserved_bytes = if is_election_segment {
            segment_bytes
        } else {
            segment_bytes / POSITION_RESERVE_DIVISOR
        };
        usual_bytes.max(SHARES * block_bytes).min(reserved_bytes / 2) / SHARES
    }
}

#[cfg(test)]
mod tests {
    use super::SpaceUse::{
        Compacts, Configures, Deletes, EndsTransaction, Frees, Positions, Takes, Trims,
    };
    use super::*;

    fn unused_segment(segment_bytes: u64) -> Reserve {
        Reserve {
            segment_bytes,
            block_bytes: 4096,
            is_election_segment: false,
            unused_bytes: segment_bytes,
            transaction_bytes: 0,
        }
    }

    #[test]
    fn transactions_block_no_remedy_unless_all_can_end() {
        let reserve = Reserve { transaction_bytes: 500 << 10, ..unused_segment(1 << 20) };
        let kinds =
            [Takes, Positions, EndsTransaction, Configures, Trims, Deletes, Frees, Compacts];
        for (unused_kib, expected_kib) in
            [(516, [628, 564, 16, 548, 536, 524, 8, 4]), (512, [628, 564, 64, 48, 36, 24, 8, 4])]
        {
            let reserve = Reserve { unused_bytes: unused_kib << 10, ..reserve };
            assert_eq!(kinds.map(|kind| reserve.denied_bytes(kind) >> 10), expected_kib);
        }
    }

    #[test]
    fn each_kind_has_a_block_of_its_own_and_leaves_one() {
        for segment_bytes in [1 << 20, 4 << 20, 64 << 20, 1 << 30] {
            let reserve = unused_segment(segment_bytes);
            let kinds = [Takes, Positions, Configures, Trims, Deletes, Frees, Compacts];
            let denied = kinds.map(|kind| reserve.denied_bytes(kind));
            assert!(denied.windows(2).all(|pair| pair[0] >= pair[1] + 4096), "{denied:?}");
            assert!(reserve.denied_bytes(Compacts) >= 4096);
            assert!(reserve.bytes_after_election() >= reserve.denied_bytes(Frees) + 4096);
        }
    }
}
