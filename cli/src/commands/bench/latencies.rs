//! The latencies that a benchmark has measured. A percentile is at most 1/64 too high.

use std::time::Duration;

use histogram::Histogram;

/// Each doubling of the latency spans 2^6 buckets.
const GROUPING_POWER: u8 = 6;
/// The buckets cover 2^41 ns (37 minutes). Longer latencies count in the last bucket.
const MAX_VALUE_POWER: u8 = 41;
const LATENCY_NS_MAX: u64 = (1 << MAX_VALUE_POWER) - 1;

#[derive(Clone, Debug)]
pub(super) struct Latencies {
    histogram: Histogram,
    max_ns: u64,
}

impl Latencies {
    pub(super) fn new() -> Latencies {
        let histogram =
            Histogram::new(GROUPING_POWER, MAX_VALUE_POWER).expect("the powers are valid");
        Latencies { histogram, max_ns: 0 }
    }

    pub(super) fn record(&mut self, latency: Duration) {
        let ns = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.histogram.increment(ns.min(LATENCY_NS_MAX)).expect("the latency has a bucket");
        self.max_ns = self.max_ns.max(ns);
    }

    pub(super) fn add(&mut self, other: &Latencies) {
        self.histogram.checked_add_assign(&other.histogram).expect("both have the same buckets");
        self.max_ns = self.max_ns.max(other.max_ns);
    }

    pub(super) fn count(&self) -> u64 {
        self.histogram.as_slice().iter().sum()
    }

    /// The latency in microseconds at the quantile `per_mille / 1000`. Returns 0 without samples.
    pub(super) fn percentile_us(&self, per_mille: u64) -> f64 {
        let quantile = per_mille as f64 / 1000.0;
        let bucket = self.histogram.quantile_bucket(quantile).expect("the quantile is from 0 to 1");
        // Report where the next bucket begins, but never more than the largest sample.
        bucket.map_or(0, |bucket| (bucket.end() + 1).min(self.max_ns)) as f64 / 1000.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_ranks() {
        let mut latencies = Latencies::new();
        assert_eq!(latencies.percentile_us(500), 0.0);
        for ns in 1..=100_000 {
            latencies.record(Duration::from_nanos(ns));
        }
        let mut twice = latencies.clone();
        twice.add(&latencies);
        assert_eq!((latencies.count(), twice.count()), (100_000, 200_000));
        for latencies in [latencies, twice] {
            for (per_mille, expected) in [(1, 0.1), (500, 50.0), (990, 99.0), (1000, 100.0)] {
                let found = latencies.percentile_us(per_mille);
                assert!(found >= expected && found <= expected * 1.016, "{found}");
            }
        }
    }

    #[test]
    fn all_latencies_have_a_bucket() {
        let mut latencies = Latencies::new();
        for latency in [Duration::ZERO, Duration::from_secs(2000), Duration::MAX] {
            latencies.record(latency);
        }
        assert_eq!(latencies.count(), 3);
        assert!(latencies.percentile_us(1) < 0.0011);
    }
}
