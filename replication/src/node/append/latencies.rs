//! A histogram of the latency of recent appends, from their arrival to their response.
//!
//! It covers the current window and the one before, so 5 to 10 s. A quantile is the upper bound of
//! its bucket, which overestimates it by at most 20%.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const WINDOW: Duration = Duration::from_secs(5);
const BUCKETS: usize = 128;
/// The buckets are logarithmic: each doubling of the latency spans this many buckets.
const BUCKETS_PER_DOUBLING: f64 = 4.0;

/// The latencies of the appends that this node has acknowledged as the leader.
#[derive(Debug)]
pub(super) struct Latencies(Mutex<Windows>);

/// The median and the 99th percentile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Quantiles {
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
}

/// The number of appends in each bucket.
#[derive(Debug)]
struct Windows {
    current_since: Instant,
    current: [u32; BUCKETS],
    previous: [u32; BUCKETS],
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(Mutex::new(Windows {
            current_since: Instant::now(),
            current: [0; BUCKETS],
            previous: [0; BUCKETS],
        }))
    }
}

impl Latencies {
    /// Records the latency of an append that arrived at `arrived`, and gets its response now.
    pub(super) fn record(&self, arrived: Instant) {
        let now = Instant::now();
        let bucket = bucket_of(now.duration_since(arrived));
        let mut windows = self.0.lock();
        windows.rotate(now);
        windows.current[bucket] = windows.current[bucket].saturating_add(1);
    }

    /// `None` if there were no recent appends.
    pub(super) fn quantiles(&self) -> Option<Quantiles> {
        let mut windows = self.0.lock();
        windows.rotate(Instant::now());
        Some(Quantiles { p50_ms: windows.percentile_ms(50)?, p99_ms: windows.percentile_ms(99)? })
    }
}

impl Windows {
    /// Starts the next window if the current one is over.
    fn rotate(&mut self, now: Instant) {
        let age = now.duration_since(self.current_since);
        if age < WINDOW {
            return;
        }
        // After an idle period of two windows, the counts are too old to keep.
        self.previous = if age < 2 * WINDOW { self.current } else { [0; BUCKETS] };
        self.current = [0; BUCKETS];
        self.current_since = now;
    }

    fn count(&self, bucket: usize) -> u64 {
        u64::from(self.current[bucket]) + u64::from(self.previous[bucket])
    }

    fn percentile_ms(&self, percent: u64) -> Option<f64> {
        let total: u64 = (0..BUCKETS).map(|bucket| self.count(bucket)).sum();
        let mut count_so_far = 0;
        for bucket in 0..BUCKETS {
            count_so_far += self.count(bucket);
            if count_so_far > 0 && count_so_far * 100 >= total * percent {
                return Some(upper_bound_ms(bucket));
            }
        }
        None
    }
}

fn bucket_of(latency: Duration) -> usize {
    // At least 1 microsecond, so that the logarithm is not negative.
    let microseconds = (latency.as_secs_f64() * 1e6).max(1.0);
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is small")]
    let bucket = (microseconds.log2() * BUCKETS_PER_DOUBLING) as usize;
    bucket.min(BUCKETS - 1)
}

fn upper_bound_ms(bucket: usize) -> f64 {
    // The upper bound of a bucket is the lower bound of the next one.
    let microseconds = ((bucket + 1) as f64 / BUCKETS_PER_DOUBLING).exp2();
    microseconds / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_close() {
        let latencies = Latencies::default();
        assert_eq!(latencies.quantiles(), None);
        for ms in 1..=100 {
            latencies.record(Instant::now().checked_sub(Duration::from_millis(ms)).unwrap());
        }
        let quantiles = latencies.quantiles().unwrap();
        assert!((50.0..62.0).contains(&quantiles.p50_ms), "{quantiles:?}");
        assert!((99.0..123.0).contains(&quantiles.p99_ms), "{quantiles:?}");
    }
}
