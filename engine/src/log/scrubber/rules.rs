//! Decides when the scrub begins, and which segments get parity. No I/O, clock or lock.

/// A round that is due at the open waits for the interval divided by this number (86 s of a day),
/// so that it does not slow down the start.
const START_DELAY_DIVISOR: u64 = 1000;

/// The time until the first round of an opened log, whose last round ended `age_ms` ago. It starts
/// up to a quarter earlier, at random, so that logs which were opened together do not all scrub at
/// once.
pub(super) fn first_round_delay_ms(interval_ms: u64, age_ms: u64, random_byte: u8) -> u64 {
    let delay_ms = interval_ms.saturating_sub(age_ms).max(interval_ms / START_DELAY_DIVISOR);
    delay_ms - delay_ms / 4 / 256 * u64::from(random_byte)
}

/// A sealed segment that lacks its digest or its parity.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Candidate {
    pub(super) is_known_damaged: bool,
    /// The segment is compacted but still plain. It is about to be packed, and gets its parity
    /// then.
    pub(super) awaits_packing: bool,
    /// A trim will probably drop the segment soon. If it stays, the scrub thread comes back to it.
    pub(super) may_be_dropped_soon: bool,
    pub(super) is_disk_full: bool,
    /// Packing or compaction could free space, but needs the digest first.
    pub(super) needs_digest_to_shrink: bool,
}

/// Whether the segment should get its digest and parity now. On a full disk, no parity is written,
/// and a digest is computed only if it helps to free space.
pub(super) fn may_protect(segment: Candidate) -> bool {
    !segment.is_known_damaged
        && !segment.awaits_packing
        && !segment.may_be_dropped_soon
        && (!segment.is_disk_full || segment.needs_digest_to_shrink)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_round_keeps_the_interval() {
        for (age_ms, random_byte, delay_ms) in
            [(0, 0, 1_024_000), (24_000, 0, 1_000_000), (9_000_000, 0, 1024), (0, 255, 769_000)]
        {
            assert_eq!(first_round_delay_ms(1_024_000, age_ms, random_byte), delay_ms, "{age_ms}");
        }
    }

    #[test]
    fn parity_is_not_wasted() {
        let plain = Candidate::default();
        let on_full_disk = Candidate { is_disk_full: true, ..plain };
        for (segment, expected) in [
            (plain, true),
            (Candidate { is_known_damaged: true, ..plain }, false),
            (Candidate { awaits_packing: true, ..plain }, false),
            (Candidate { may_be_dropped_soon: true, ..plain }, false),
            (on_full_disk, false),
            (Candidate { needs_digest_to_shrink: true, ..on_full_disk }, true),
        ] {
            assert_eq!(may_protect(segment), expected, "{segment:?}");
        }
    }
}
