//! Latencies of appends: bounded samples and their percentiles.
//!
//! Invariants
//!  L1. A recorder holds at most `samples_max` samples. A full one drops every other sample, and
//!      from then on records only every 2nd, 4th, 8th ... append.
//!      test `a_full_recorder_thins_out_evenly`
//!  L2. In a merge, each append has the same weight, however many samples its recorder kept.
//!                                                       test `merge_weighs_by_appends`
//!
//! Units: nanoseconds, at most 4.29 s.

/// The latencies of one writer.
#[derive(Debug)]
pub struct Recorder {
    samples_ns: Vec<u32>,
    samples_max: usize,
    stride: usize,
    until_next: usize,
}

impl Recorder {
    /// An empty recorder. With `samples_max` 0 it records nothing.
    #[must_use]
    pub fn new(samples_max: usize) -> Self {
        let samples_ns = Vec::with_capacity(samples_max);
        Self { samples_ns, samples_max, stride: 1, until_next: 1 }
    }

    /// Records one latency.
    pub fn record(&mut self, latency_ns: u128) {
        self.until_next -= 1;
        if self.until_next > 0 {
            return;
        }
        self.until_next = self.stride;
        if self.samples_max == 0 {
            return;
        }
        if self.samples_ns.len() == self.samples_max {
            self.thin(2);
        }
        self.samples_ns.push(u32::try_from(latency_ns).unwrap_or(u32::MAX));
    }

    fn thin(&mut self, factor: usize) {
        let mut position = 0;
        self.samples_ns.retain(|_| {
            position += 1;
            position % factor == 1
        });
        self.stride *= factor;
        self.until_next = self.stride;
    }
}

/// The latencies of all writers, sorted.
#[derive(Debug, Default)]
pub struct Latencies {
    sorted_ns: Vec<u32>,
}

impl Latencies {
    /// Merges the recorders of a run.
    #[must_use]
    pub fn merge(mut recorders: Vec<Recorder>) -> Self {
        let stride_max = recorders.iter().map(|recorder| recorder.stride).max().unwrap_or(1);
        let mut sorted_ns = Vec::new();
        for recorder in &mut recorders {
            if recorder.stride < stride_max {
                recorder.thin(stride_max / recorder.stride);
            }
            sorted_ns.append(&mut recorder.samples_ns);
        }
        sorted_ns.sort_unstable();
        Self { sorted_ns }
    }

    /// The latency that `percent` of the appends did not exceed. `None`: there are no samples.
    #[must_use]
    pub fn percentile_ns(&self, percent: usize) -> Option<f64> {
        self.permille_ns(10 * percent)
    }

    /// The latency that `permille` of 1,000 appends did not exceed. `None`: there are no samples.
    #[must_use]
    pub fn permille_ns(&self, permille: usize) -> Option<f64> {
        assert!(permille <= 1000, "a share of the appends");
        let last = self.sorted_ns.len().checked_sub(1)?;
        Some(f64::from(self.sorted_ns[last * permille / 1000]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_of_a_known_set() {
        let mut recorder = Recorder::new(2000);
        (0..=1000).rev().for_each(|latency_ns| recorder.record(latency_ns));
        let latencies = Latencies::merge(vec![recorder]);
        assert_eq!(latencies.percentile_ns(50), Some(500.0));
        assert_eq!(latencies.percentile_ns(99), Some(990.0));
        assert_eq!(latencies.permille_ns(999), Some(999.0));
        assert_eq!(Latencies::merge(Vec::new()).percentile_ns(50), None);
    }

    #[test]
    fn a_full_recorder_thins_out_evenly() {
        let mut recorder = Recorder::new(8);
        (0..64).for_each(|latency_ns| recorder.record(latency_ns));
        let gaps: Vec<u32> = recorder.samples_ns.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(recorder.samples_ns.len() <= 8);
        assert!(gaps.iter().all(|&gap| gap == gaps[0]), "uneven: {:?}", recorder.samples_ns);
    }

    #[test]
    fn merge_weighs_by_appends() {
        let mut thinned = Recorder::new(8);
        let mut whole = Recorder::new(64);
        (0..32).for_each(|_| thinned.record(1));
        (0..32).for_each(|_| whole.record(2));
        let merged = Latencies::merge(vec![thinned, whole]).sorted_ns;
        let ones = merged.iter().filter(|&&sample_ns| sample_ns == 1).count();
        assert_eq!(ones * 2, merged.len());
    }

    #[test]
    fn samples_max_0_records_nothing() {
        let mut recorder = Recorder::new(0);
        (0..10).for_each(|latency_ns| recorder.record(latency_ns));
        assert!(recorder.samples_ns.is_empty());
    }
}
