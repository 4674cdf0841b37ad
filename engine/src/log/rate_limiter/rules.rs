//! Decides how fast background jobs may read. No I/O, clock or lock.

/// While records are appended, the scrub runs at its rate divided by this number. An append may
/// have to wait while the scrub reads and checks one chunk. The rate must be low enough that fewer
/// than 1 in 100 appends wait, or the p99 latency rises.
pub(super) const BUSY_DIVISOR: u64 = 32;

/// If this many segments wait for parity or packing, the scrub runs at its full rate even while
/// records are appended. With half as many, it runs at half its rate. This lets the scrub keep up
/// with any append load.
const BACKLOG_SEGMENTS: u64 = 256;

/// Packing that nobody has asked for counts with at most this many segments, so that it does not
/// slow appends down.
const DEFAULT_PACKING_BACKLOG_MAX: u64 = 16;

/// An appended byte is read up to seven times until it is compacted. The rest reduces a backlog.
const CREDIT_PER_APPENDED_BYTE: u64 = 12;

/// More credit lapses, so that a quiet day is not followed by a long burst.
const CREDIT_BYTES_MAX: u64 = 512 << 20;

/// What competes for the disk. Backlogs count segments.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    /// Records were appended or replayed since the last read.
    pub(super) is_busy: bool,
    pub(super) is_disk_full: bool,
    /// The operator has asked for packing.
    pub(super) is_packing_chosen: bool,
    pub(super) packing_backlog: u64,
    /// The backlog of parity and of compaction.
    pub(super) other_backlog: u64,
}

/// The bytes per second that a job may read, if it need not hurry.
pub(super) fn read_rate(full_rate: u64, load: Load) -> u64 {
    // On a full disk, packing frees space, so it should not be slowed down.
    if !load.is_busy || load.is_disk_full {
        return full_rate;
    }
    let packing_backlog = if load.is_packing_chosen {
        load.packing_backlog
    } else {
        load.packing_backlog.min(DEFAULT_PACKING_BACKLOG_MAX)
    };
    // The rate is proportional to the backlog, from `full_rate / BUSY_DIVISOR` up to `full_rate`.
    let backlog = packing_backlog + load.other_backlog;
    full_rate / BACKLOG_SEGMENTS * backlog.clamp(BACKLOG_SEGMENTS / BUSY_DIVISOR, BACKLOG_SEGMENTS)
}

/// The credit that is spent or has lapsed after a read of `bytes`. `None` if the credit that the
/// appends have earned does not cover that read.
pub(super) fn credit_after(appended_bytes: u64, spent_bytes: u64, bytes: u64) -> Option<u64> {
    let earned_bytes = appended_bytes.saturating_mul(CREDIT_PER_APPENDED_BYTE);
    let lapsed_bytes = earned_bytes.saturating_sub(CREDIT_BYTES_MAX);
    let spent_bytes = spent_bytes.max(lapsed_bytes).saturating_add(bytes);
    (spent_bytes <= earned_bytes).then_some(spent_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_rate_follows_load_and_backlog() {
        let busy = Load {
            is_busy: true,
            is_disk_full: false,
            is_packing_chosen: false,
            packing_backlog: 0,
            other_backlog: 0,
        };
        for (load, rate_mib) in [
            (Load { is_busy: false, ..busy }, 64),
            (busy, 2),
            (Load { is_disk_full: true, ..busy }, 64),
            (Load { other_backlog: 128, ..busy }, 32),
            (Load { other_backlog: 1000, ..busy }, 64),
            (Load { packing_backlog: 1000, ..busy }, 4),
            (Load { packing_backlog: 1000, is_packing_chosen: true, ..busy }, 64),
        ] {
            assert_eq!(read_rate(64 * MIB, load), rate_mib * MIB, "{load:?}");
        }
    }

    #[test]
    fn appends_earn_a_limited_credit() {
        for (appended_mib, spent_mib, read_mib, expected_mib) in [
            (0, 0, 1, None),
            (1, 0, 12, Some(12)),
            (1, 12, 1, None),
            (1000, 0, 512, Some(12_000)),
            (1000, 0, 513, None),
        ] {
            let spent = credit_after(appended_mib * MIB, spent_mib * MIB, read_mib * MIB);
            assert_eq!(spent, expected_mib.map(|mib| mib * MIB), "{appended_mib} {read_mib}");
        }
    }
}
