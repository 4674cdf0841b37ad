//! Decides how fast background jobs may read. No I/O, clock or lock.
//!
//! Each appended byte earns credit, which lets the jobs read some bytes without a pause. So they
//! keep up with appends of any rate.

/// While records are appended, the scrub runs at its rate divided by this number. An append may
/// have to wait while the scrub reads and checks one chunk. The rate must be low enough that fewer
/// than 1 in 100 appends wait, or the p99 latency rises.
pub(super) const BUSY_DIVISOR: u64 = 32;

/// If this many segments wait for parity or packing, the scrub runs at its full rate even while
/// records are appended. With half as many, it runs at half its rate. So an old backlog shrinks
/// also beside light appends, which earn little credit.
const BACKLOG_SEGMENTS: u64 = 256;

/// Packing that nobody has asked for counts with at most this many segments, so that it does not
/// slow appends down.
const DEFAULT_PACKING_BACKLOG_MAX: u64 = 16;

/// The most bytes that the credit of one appended byte covers. The jobs read a byte up to seven
/// times until it is compacted, so the other five reduce a backlog.
const READS_PER_APPENDED_BYTE_MAX: u64 = 12;
/// Parity reads a byte once, and packing about two and a half times. With this many reads for each
/// waiting segment, their backlog settles where they keep up, and their work is spread evenly.
const READS_PER_WAITING_SEGMENT: u64 = 2;
/// A shorter backlog earns no credit, so that a burst of appends is not delayed.
const CREDITED_BACKLOG_MIN: u64 = 2;

/// The most unspent credit, in appended bytes. The rest lapses, so that a pause is not followed by
/// a long burst.
const CREDIT_BYTES_MAX: u64 = 4 << 20;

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

/// How many bytes the jobs may read without a pause, for each appended byte. `backlog` is the
/// longer one of parity and packing.
pub(super) fn reads_per_appended_byte(backlog: u64, is_compaction_due: bool) -> u64 {
    if is_compaction_due {
        READS_PER_APPENDED_BYTE_MAX
    } else if backlog < CREDITED_BACKLOG_MIN {
        0
    } else {
        (backlog * READS_PER_WAITING_SEGMENT).min(READS_PER_APPENDED_BYTE_MAX)
    }
}

/// Spends `bytes` of credit, and returns the new value of `spent_bytes`; `None` if less is left.
/// `appended_bytes` is all credit ever earned, and `spent_bytes` all that was spent or has lapsed.
pub(super) fn credit_after(appended_bytes: u64, spent_bytes: u64, bytes: u64) -> Option<u64> {
    let lapsed_bytes = appended_bytes.saturating_sub(CREDIT_BYTES_MAX.max(bytes));
    let spent_bytes = spent_bytes.max(lapsed_bytes).saturating_add(bytes);
    (spent_bytes <= appended_bytes).then_some(spent_bytes)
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
    fn a_longer_backlog_gets_more_for_its_credit() {
        for (backlog, is_compaction_due, reads) in [
            (0, false, 0),
            (1, false, 0),
            (2, false, 4),
            (5, false, 10),
            (99, false, 12),
            (0, true, 12),
        ] {
            assert_eq!(reads_per_appended_byte(backlog, is_compaction_due), reads, "{backlog}");
        }
    }

    #[test]
    fn appends_earn_a_limited_credit() {
        for (appended_mib, spent_mib, read_mib, expected_mib) in [
            (0, 0, 1, None),
            (1, 0, 1, Some(1)),
            (1, 1, 1, None),
            (1000, 0, 1, Some(997)),
            (1000, 997, 4, None),
            (1000, 0, 16, Some(1000)),
        ] {
            let spent = credit_after(appended_mib * MIB, spent_mib * MIB, read_mib * MIB);
            assert_eq!(spent, expected_mib.map(|mib| mib * MIB), "{appended_mib} {read_mib}");
        }
    }
}
