//! A histogram of latencies with logarithmic buckets.
//!
//! A latency in nanoseconds is converted to an `f32`, whose exponent and top 6 mantissa bits select
//! the bucket. So there are 64 buckets for each power of two, and a percentile is at most 1/64 too
//! high.

use std::time::Duration;

/// Covers up to 2^41 ns (37 minutes). Longer latencies count in the last bucket.
const BUCKETS: usize = 41 * 64;
/// The number of low mantissa bits (of 23) that do not affect the bucket.
const IGNORED_BITS: u32 = 17;
/// The bit pattern of 1.0 ns, where the first bucket begins.
const ONE_NS_BITS: u32 = 1_f32.to_bits();

#[derive(Clone, Debug)]
pub(super) struct Latencies {
    counts: Vec<u64>,
    max: Duration,
}

impl Latencies {
    pub(super) fn new() -> Latencies {
        Latencies { counts: vec![0; BUCKETS], max: Duration::ZERO }
    }

    pub(super) fn record(&mut self, latency: Duration) {
        // At least 1 ns, so that the subtraction below cannot underflow.
        let ns = (latency.as_secs_f32() * 1e9).max(1.0);
        let bucket = (ns.to_bits() - ONE_NS_BITS) >> IGNORED_BITS;
        self.counts[(bucket as usize).min(BUCKETS - 1)] += 1;
        self.max = self.max.max(latency);
    }

    pub(super) fn add(&mut self, other: &Latencies) {
        for (count, other_count) in self.counts.iter_mut().zip(&other.counts) {
            *count += other_count;
        }
        self.max = self.max.max(other.max);
    }

    pub(super) fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The latency in microseconds at the quantile `per_mille / 1000`. Returns 0 without samples.
    pub(super) fn percentile_us(&self, per_mille: u64) -> f64 {
        // The 1-based rank of the wanted sample, in ascending order.
        let rank = (self.count() * per_mille).div_ceil(1000).max(1);
        let mut cumulative = 0;
        for (bucket, count) in (0_u32..).zip(&self.counts) {
            cumulative += count;
            if cumulative >= rank {
                let bucket_end_ns = f32::from_bits(ONE_NS_BITS + ((bucket + 1) << IGNORED_BITS));
                // Report the bucket's upper bound, but never more than the largest sample.
                return f64::from(bucket_end_ns).min(self.max.as_nanos() as f64) / 1000.0;
            }
        }
        0.0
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
