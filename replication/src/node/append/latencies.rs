//! How long the appends of this leader took lately, from their arrival to their answer.
//!
//! Bounds: two spans of [`SPAN`]. A result is at most a fifth too high.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const SPAN: Duration = Duration::from_secs(5);
/// Four classes for each doubling of the microseconds.
const CLASSES: usize = 128;
const CLASSES_IN_DOUBLE: f64 = 4.0;

type Counts = [u32; CLASSES];

/// See the module documentation.
#[derive(Debug)]
pub(in crate::node) struct Latencies(Mutex<(Instant, Counts, Counts)>);

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(Mutex::new((Instant::now(), [0; CLASSES], [0; CLASSES])))
    }
}

impl Latencies {
    /// Notes that an append is answered that came at this time.
    pub(in crate::node) fn note(&self, came: Instant) {
        let now = Instant::now();
        let us = now.duration_since(came).as_secs_f64() * 1e6;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is small")]
        let class = (us.max(1.0).log2() * CLASSES_IN_DOUBLE) as usize;
        let mut counts = self.0.lock();
        rotate(&mut counts, now);
        let count = &mut counts.1[class.min(CLASSES - 1)];
        *count = count.saturating_add(1);
    }

    /// The time in milliseconds that half of the appends did not exceed, and 99 of 100. `None`
    /// without appends.
    pub(in crate::node) fn quantiles(&self) -> Option<(f64, f64)> {
        let mut counts = self.0.lock();
        rotate(&mut counts, Instant::now());
        let all = |class: usize| u64::from(counts.1[class]) + u64::from(counts.2[class]);
        let count: u64 = (0..CLASSES).map(all).sum();
        let quantile = |percent: u64| {
            let mut seen = 0;
            let class = (0..CLASSES).find(|class| {
                seen += all(*class);
                seen > 0 && seen * 100 >= count * percent
            })?;
            // Classes are few, so this is exact.
            Some(((class + 1) as f64 / CLASSES_IN_DOUBLE).exp2() / 1000.0)
        };
        (count > 0).then_some(())?;
        Some((quantile(50)?, quantile(99)?))
    }
}

fn rotate(counts: &mut (Instant, Counts, Counts), now: Instant) {
    let age = now.duration_since(counts.0);
    if age >= SPAN {
        let last = std::mem::replace(&mut counts.1, [0; CLASSES]);
        counts.2 = if age < 2 * SPAN { last } else { [0; CLASSES] };
        counts.0 = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_close() {
        let latencies = Latencies::default();
        assert_eq!(latencies.quantiles(), None);
        for ms in 1..=100 {
            latencies.note(Instant::now().checked_sub(Duration::from_millis(ms)).unwrap());
        }
        let (p50, p99) = latencies.quantiles().unwrap();
        assert!((50.0..62.0).contains(&p50) && (99.0..123.0).contains(&p99), "{p50} {p99}");
    }
}
