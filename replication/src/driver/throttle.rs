//! Limits how fast the log is read for replicas that catch up, so that appends keep their rate.
//!
//! These reads and the appends compete for disk, network and processor. Reads are unlimited while
//! there are no appends and the process has no other logs. Otherwise they are limited to twice the
//! append rate, so that the replica gains on the leader, but never to less than 32 MiB/s.
//!
//! Invariant THROTTLE-1: appends keep their rate while a replica catches up, and the replica does
//! catch up. Test: `appends_keep_their_rate_during_a_catch_up`.

/// Minimum read rate.
const FLOOR_BYTES_PER_SECOND: u64 = 32 << 20;

/// Read rate, as a multiple of the append rate.
const APPEND_RATE_FACTOR: u64 = 2;

/// Maximum pause between two reads.
const PAUSE_US_MAX: u64 = 500_000;

/// The append rate is measured between two reads. If the reads are further apart than this, the
/// rate is outdated.
const SAMPLE_US_MAX: u64 = 1_000_000;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// How many bytes had been appended in total at some time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at_us: u64,
    appended_bytes: u64,
}

/// Calculates the pauses between reads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpThrottle {
    /// The sample of the last read.
    last_sample: Option<Sample>,
    /// Whether the process hosts other logs. Appends to those logs are not measured, so reads are
    /// then throttled even while this log is idle.
    pub(super) is_shared: bool,
}

impl CatchUpThrottle {
    /// Records a read of `read_bytes` that lasted from `began_us` to `now_us`, and returns the
    /// pause before the next read. `appended_bytes` is the total that was ever appended. The pause
    /// is 0 if reads are unlimited, or the append rate is unknown.
    pub(super) fn pause_us(
        &mut self,
        began_us: u64,
        now_us: u64,
        appended_bytes: u64,
        read_bytes: u64,
    ) -> u64 {
        let previous = self.last_sample.replace(Sample { at_us: now_us, appended_bytes });
        let Some(previous) = previous else { return 0 };

        let elapsed_us = now_us - previous.at_us;
        let newly_appended_bytes = appended_bytes - previous.appended_bytes;
        let is_idle = newly_appended_bytes == 0 && !self.is_shared;
        if is_idle || elapsed_us == 0 || elapsed_us > SAMPLE_US_MAX {
            return 0;
        }

        let allowed_bytes = APPEND_RATE_FACTOR * newly_appended_bytes;
        let bytes_per_second = allowed_bytes.saturating_mul(MICROS_PER_SECOND) / elapsed_us;
        let bytes_per_second = bytes_per_second.max(FLOOR_BYTES_PER_SECOND);
        // The read and the pause together last as long as the read would at the allowed rate.
        let period_us = read_bytes.saturating_mul(MICROS_PER_SECOND) / bytes_per_second;
        period_us.saturating_sub(now_us - began_us).min(PAUSE_US_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_appends_cause_pauses() {
        const MIB: u64 = 1 << 20;
        let mut throttle = CatchUpThrottle::default();
        assert_eq!(throttle.pause_us(0, 1000, 5000, MIB), 0, "the append rate is unknown");
        assert_eq!(throttle.pause_us(1000, 2000, 5000, MIB), 0, "no appends");
        // Few appends: 32 MiB/s, minus the duration of the read.
        assert_eq!(throttle.pause_us(2000, 3000, 5100, MIB), 1_000_000 / 32 - 1000);
        // 1 MiB was appended in 10 ms: reads get twice that rate.
        assert_eq!(throttle.pause_us(12_000, 13_000, 5100 + MIB, MIB), 5000 - 1000);
        // A read that took longer than its share needs no pause.
        assert_eq!(throttle.pause_us(13_000, 23_000, 5100 + 2 * MIB, MIB), 0);
        // The last read was too long ago.
        assert_eq!(throttle.pause_us(5_000_000, 5_001_000, 5100 + 9 * MIB, MIB), 0);
        assert_eq!(
            throttle.pause_us(5_001_000, 5_002_000, 5101 + 9 * MIB, 900 * MIB),
            PAUSE_US_MAX
        );
    }

    /// Bytes that the simulated disk transfers per microsecond. It serves one request at a time.
    const DISK: u64 = 200;
    const BATCH: u64 = 64 << 10;
    const SLICE: u64 = 1 << 20;

    /// Simulates 4 s on one disk. One client appends a batch `pause_us` after the previous one
    /// became durable; one replica catches up, and `reads` returns its pauses. Returns the bytes
    /// appended and read per second.
    fn simulate(pause_us: u64, mut reads: impl FnMut(u64, u64, u64) -> u64) -> (u64, u64) {
        let mut appended = 0;
        let mut read = 0;
        let mut append_us = 0;
        let mut read_us = reads(0, 0, 0);
        let mut free_us = 0;
        while free_us < 4_000_000 {
            let begins_us = free_us.max(read_us.min(append_us));
            if append_us <= read_us {
                free_us = begins_us + BATCH / DISK;
                appended += BATCH;
                append_us = free_us + pause_us;
            } else {
                free_us = begins_us + SLICE / DISK;
                read += SLICE;
                read_us = free_us + reads(read_us, free_us, appended);
            }
        }
        (appended / 4, read / 4)
    }

    /// THROTTLE-1. A client keeps most of the rate that it has alone, and nearly all if the disk
    /// has much spare capacity.
    #[test]
    fn appends_keep_their_rate_during_a_catch_up() {
        for (pause_us, kept_percent) in [(12_000, 95), (3000, 80), (1500, 70), (700, 60), (0, 60)] {
            let (alone, _) = simulate(pause_us, |_, _, _| u64::MAX);
            let (unthrottled, _) = simulate(pause_us, |_, _, _| 0);
            let mut throttle = CatchUpThrottle::default();
            let pauses = |began, now, appended| throttle.pause_us(began, now, appended, SLICE);
            let (appended, read) = simulate(pause_us, pauses);
            let text = format!(
                "{alone} alone, {appended} during reads of {read}; without throttle {unthrottled}"
            );
            assert!(appended * 100 >= alone * kept_percent, "{text}");
            assert!(read * 100 >= FLOOR_BYTES_PER_SECOND * 95, "{text}");
            assert!(pause_us == 0 || read * 10 >= appended * 18, "it catches up: {text}");
            assert!(pause_us > 1000 || unthrottled * 4 < alone, "the throttle matters: {text}");
        }
    }
}
