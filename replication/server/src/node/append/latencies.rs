//! A histogram of the latency of recent appends, from their arrival to their response.
//!
//! It covers the current window and the one before, so 5 to 10 s. A quantile is the upper bound of
//! its bucket, which overestimates it by at most 1/8, or by 1 microsecond.
//!
//! Bounds: 2 KiB for each log. Recording does not allocate.

use std::mem;
use std::time::{Duration, Instant};

use histogram::Histogram32;
use parking_lot::Mutex;

const WINDOW: Duration = Duration::from_secs(5);
/// Each doubling of the latency spans 2^3 buckets.
const GROUPING_POWER: u8 = 3;
/// The buckets cover every `u32`, which is 71 minutes. Longer latencies count in the last bucket.
const MAX_VALUE_POWER: u8 = 32;

/// The latencies of the appends that this node has acknowledged as the leader.
#[derive(Debug)]
pub(super) struct Latencies(Mutex<Windows>);

/// The median and the 99th percentile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Quantiles {
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
}

/// Latencies in microseconds.
#[derive(Debug)]
struct Windows {
    current_since: Instant,
    current: Histogram32,
    previous: Histogram32,
}

impl Default for Latencies {
    fn default() -> Latencies {
        let empty =
            Histogram32::new(GROUPING_POWER, MAX_VALUE_POWER).expect("the powers are valid");
        Latencies(Mutex::new(Windows {
            current_since: Instant::now(),
            current: empty.clone(),
            previous: empty,
        }))
    }
}

impl Latencies {
    /// Records the latency of an append that arrived at `arrived`, and gets its response now.
    pub(super) fn record(&self, arrived: Instant) {
        let now = Instant::now();
        let latency_us = u32::try_from(now.duration_since(arrived).as_micros()).unwrap_or(u32::MAX);
        let mut windows = self.0.lock();
        windows.rotate(now);
        windows.current.increment(latency_us.into()).expect("every u32 has a bucket");
    }

    /// `None` if there were no recent appends.
    pub(super) fn quantiles(&self) -> Option<Quantiles> {
        let mut windows = self.0.lock();
        windows.rotate(Instant::now());
        let recent = windows.current.checked_add(&windows.previous).ok()?;
        Some(Quantiles { p50_ms: quantile_ms(&recent, 0.5)?, p99_ms: quantile_ms(&recent, 0.99)? })
    }
}

impl Windows {
    /// Starts the next window if the current one is over.
    fn rotate(&mut self, now: Instant) {
        let age = now.duration_since(self.current_since);
        if age < WINDOW {
            return;
        }
        mem::swap(&mut self.current, &mut self.previous);
        self.current.reset();
        // After an idle period of two windows, the counts are too old to keep.
        if age >= 2 * WINDOW {
            self.previous.reset();
        }
        self.current_since = now;
    }
}

fn quantile_ms(latencies: &Histogram32, quantile: f64) -> Option<f64> {
    let bucket = latencies.quantile_bucket(quantile).expect("the quantile is from 0 to 1")?;
    // The end is inclusive, and latencies were rounded down.
    Some((bucket.end() + 1) as f64 / 1000.0)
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

    #[test]
    fn a_latency_counts_for_two_windows() {
        let mut windows = Latencies::default().0.into_inner();
        let start = windows.current_since;
        windows.current.increment(u32::MAX.into()).unwrap();
        windows.rotate(start + WINDOW);
        assert_eq!(quantile_ms(&windows.current, 0.5), None);
        assert_eq!(quantile_ms(&windows.previous, 0.5), Some(4_294_967.296));

        windows.current.increment(1).unwrap();
        windows.rotate(start + 3 * WINDOW);
        assert_eq!(quantile_ms(&windows.current, 0.5), None);
        assert_eq!(quantile_ms(&windows.previous, 0.5), None);
    }
}
