//! Limits how fast the logs of a node are read for replicas that catch up, so that appends keep
//! their rate. The time is passed in.
//!
//! These reads and the appends compete for disk, network and processor. Without appends, reads are
//! unlimited. Otherwise they get what the appends leave free of the *capacity*, which is the
//! highest rate that reads have reached. Beside heavy appends they get twice the append rate, so
//! that the replica gains on the leader, unless that costs the appends more than a quarter of their
//! rate. They always get 32 MiB/s. An operator's rate replaces these rules.
//!
//! Invariants
//!  THROTTLE-1. Appends keep their rate while a replica catches up, and the replica does catch up
//!      unless they need the whole machine. Test: `appends_keep_their_rate_during_a_catch_up`.
//!  THROTTLE-2. Light appends do not slow the reads. Test: `light_appends_leave_the_disk_to_reads`.
//!  THROTTLE-3. An operator's rate holds for all logs together. Test: `logs_share_a_fixed_rate`.

/// Minimum read rate, unless an operator sets the rate.
const FLOOR_BYTES_PER_SECOND: u64 = 32 << 20;
/// The read rate beside heavy appends, as a multiple of the append rate.
const APPEND_RATE_FACTOR: u64 = 2;
/// The read rate beside heavy appends falls while the append rate is below this percentage of its
/// recent peak.
const KEPT_PERCENT_MIN: u64 = 75;
/// Reads may use this percentage of the measured capacity, so that they find out if it has grown.
const CAPACITY_PERCENT: u64 = 150;
/// Each byte of [`Appended::work_bytes`] lowers the allowed read rate by this many bytes. The
/// factor is high for two reasons. Appends that compete with reads are already slowed, so their
/// rate understates their demand. And each append is received, written, and sent to every follower.
const WORK_FACTOR: u64 = 12;
/// A record takes about as much processor time as this many bytes.
const RECORD_WORK_BYTES: u64 = 512;
/// A batch is padded to a block, which usually has this size.
const BLOCK_BYTES: u64 = 4096;

/// Rates are measured over this time.
const SAMPLE_US: u64 = 200_000;
/// A longer sample spans the time between two catch-ups, and so says nothing about rates.
const SAMPLE_US_MAX: u64 = 2_000_000;
/// At this interval, reads are unlimited for one sample, which measures the capacity again.
const PROBE_INTERVAL_US: u64 = 10_000_000;
/// If a read begins later than the rate allowed, the next reads may use up to this much of the
/// unused time.
const LATENESS_US_MAX: u64 = 10_000;

/// The size of a read beside appends, so that it delays them only briefly.
const SHORT_READ_BYTES: u64 = 128 << 10;
/// Reads stay short for this time after the last append.
const SHORT_READS_US: u64 = 2_000_000;
/// A low rate is spread over at least this many reads in a second.
const READS_PER_SECOND_MIN: u64 = 10;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// What has been appended to the logs of a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Appended {
    pub(super) batches: u64,
    pub(super) records: u64,
    /// Includes the padding.
    pub(super) bytes: u64,
}

impl Appended {
    /// What was appended after the totals `earlier`. The totals fall when a log is closed. The
    /// result is then too low for one sample.
    fn since(self, earlier: Appended) -> Appended {
        Appended {
            batches: self.batches.saturating_sub(earlier.batches),
            records: self.records.saturating_sub(earlier.records),
            bytes: self.bytes.saturating_sub(earlier.bytes),
        }
    }

    /// The load of these appends. Padding does not count: a busier disk gets fuller batches.
    fn work_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.batches * BLOCK_BYTES) + self.records * RECORD_WORK_BYTES
    }
}

/// A period in which the rates are measured.
#[derive(Clone, Copy, Debug)]
struct Sample {
    began_us: u64,
    appended_before: Appended,
    read_bytes: u64,
    /// Whether it measures the capacity again.
    is_probe: bool,
}

/// Finds the read rate at which a replica gains on heavy appends. It starts at 0, so that the
/// appends first show the rate that they want.
#[derive(Clone, Copy, Debug, Default)]
struct Gain {
    peak_append_rate: u64,
    read_rate: u64,
}

impl Gain {
    fn handle_sample(&mut self, append_rate: u64) {
        self.peak_append_rate = self.peak_append_rate.max(append_rate);
        let wanted = APPEND_RATE_FACTOR * append_rate;
        let protected = APPEND_RATE_FACTOR * self.peak_append_rate / 100 * KEPT_PERCENT_MIN;
        // The read rate rises while the appends keep more than `KEPT_PERCENT_MIN` of their peak,
        // and falls while they keep less.
        self.read_rate = (self.read_rate + wanted).saturating_sub(protected).min(wanted);
    }
}

/// Decides the time and the size of the reads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CatchUpThrottle {
    /// The rate that an operator has set.
    fixed_bytes_per_second: Option<u64>,
    /// The rate that the appends leave free. `None` is unlimited.
    free_bytes_per_second: Option<u64>,
    capacity_bytes_per_second: u64,
    gain: Gain,
    sample: Option<Sample>,
    next_probe_us: u64,
    short_reads_until_us: u64,
    /// The time at which the reads so far would have ended at the allowed rate.
    paid_until_us: u64,
}

impl CatchUpThrottle {
    pub(super) fn new(fixed_bytes_per_second: Option<u64>) -> CatchUpThrottle {
        CatchUpThrottle { fixed_bytes_per_second, ..CatchUpThrottle::default() }
    }

    /// Whether to call [`CatchUpThrottle::handle_appended`] before the next read.
    pub(super) fn is_sample_due(&self, now_us: u64) -> bool {
        self.sample.is_none_or(|sample| now_us >= sample.began_us + SAMPLE_US)
    }

    /// Ends the sample if that is due, and sets the rate for the next one. `total` is all that was
    /// ever appended.
    pub(super) fn handle_appended(&mut self, now_us: u64, total: Appended) {
        if !self.is_sample_due(now_us) {
            return;
        }
        if let Some(sample) = self.sample
            && now_us - sample.began_us <= SAMPLE_US_MAX
        {
            self.end_sample(now_us, sample, total.since(sample.appended_before));
        } else {
            // A catch-up begins. Until the first sample ends, assume that there are appends.
            self.next_probe_us = now_us;
            self.short_reads_until_us = now_us + SAMPLE_US;
        }

        let is_probe = now_us >= self.next_probe_us;
        if is_probe {
            self.next_probe_us = now_us + PROBE_INTERVAL_US;
            self.free_bytes_per_second = None;
        }
        self.sample =
            Some(Sample { began_us: now_us, appended_before: total, read_bytes: 0, is_probe });
    }

    /// Updates the capacity from a finished sample, and computes the rate that its appends leave
    /// free.
    fn end_sample(&mut self, now_us: u64, sample: Sample, appended: Appended) {
        let elapsed_us = now_us - sample.began_us;
        let per_second = |bytes: u64| bytes.saturating_mul(MICROS_PER_SECOND) / elapsed_us;

        let read_rate = per_second(sample.read_bytes);
        if sample.is_probe || read_rate > self.capacity_bytes_per_second {
            self.capacity_bytes_per_second = read_rate;
        }
        if sample.is_probe {
            self.gain = Gain::default();
        } else {
            self.gain.handle_sample(per_second(appended.bytes));
        }
        if appended.bytes == 0 {
            self.free_bytes_per_second = None;
            return;
        }

        self.short_reads_until_us = now_us + SHORT_READS_US;
        let available = self.capacity_bytes_per_second / 100 * CAPACITY_PERCENT;
        let taken = WORK_FACTOR * per_second(appended.work_bytes());
        self.free_bytes_per_second = Some(available.saturating_sub(taken).max(self.lowest_rate()));
    }

    /// The rate that reads get however heavy the appends are.
    fn lowest_rate(&self) -> u64 {
        FLOOR_BYTES_PER_SECOND.max(self.gain.read_rate)
    }

    /// The rate to which the transfer to a replica may fall in order to keep the queues short for
    /// appends. `None` without appends.
    pub(super) fn gives_way_to(&self, now_us: u64) -> Option<u64> {
        let rate = self.fixed_bytes_per_second.unwrap_or_else(|| self.lowest_rate());
        (now_us < self.short_reads_until_us).then_some(rate)
    }

    /// The maximum size of the next read.
    pub(super) fn read_bytes_max(&self, now_us: u64) -> u64 {
        let beside_appends =
            if now_us < self.short_reads_until_us { SHORT_READ_BYTES } else { u64::MAX };
        match self.fixed_bytes_per_second {
            Some(rate) => beside_appends.min(rate / READS_PER_SECOND_MIN),
            None => beside_appends,
        }
    }

    /// Records a read that began at `began_us`. Returns the earliest time for the next read of the
    /// same log. So the logs take turns.
    pub(super) fn handle_read(&mut self, began_us: u64, read_bytes: u64) -> u64 {
        if let Some(sample) = &mut self.sample {
            sample.read_bytes += read_bytes;
        }
        let Some(rate) = self.fixed_bytes_per_second.or(self.free_bytes_per_second) else {
            return began_us;
        };
        let duration_us = read_bytes.saturating_mul(MICROS_PER_SECOND) / rate.max(1);
        let start_us = self.paid_until_us.max(began_us.saturating_sub(LATENESS_US_MAX));
        self.paid_until_us = start_us + duration_us;
        self.paid_until_us
    }
}

#[cfg(test)]
mod tests;
