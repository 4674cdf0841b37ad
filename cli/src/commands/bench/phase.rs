//! The phase of a benchmark, shared by all writers: warm-up, measurement, and stop.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::latencies::Latencies;

const WARM_UP: Duration = Duration::from_millis(500);
/// How often to check whether a writer has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Phase {
    is_measuring: AtomicBool,
    is_over: AtomicBool,
}

impl Phase {
    /// Sleeps through the warm-up and the measurement, tells the writers to stop, and returns the
    /// duration of the measurement. Stops early if `has_writer_ended` returns `true`, which means
    /// that a writer has failed.
    pub(super) fn drive(&self, seconds: f64, has_writer_ended: impl Fn() -> bool) -> Duration {
        thread::sleep(WARM_UP);

        self.is_measuring.store(true, Ordering::SeqCst);
        let start = Instant::now();
        let duration = Duration::from_secs_f64(seconds);
        while start.elapsed() < duration && !has_writer_ended() {
            thread::sleep(CHECK_INTERVAL.min(duration.saturating_sub(start.elapsed())));
        }
        let elapsed = start.elapsed();
        self.is_measuring.store(false, Ordering::SeqCst);

        self.stop();
        elapsed
    }

    /// Makes the writers stop.
    pub(super) fn stop(&self) {
        self.is_over.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Records the latency of an append that began at `start`, but only during the measurement.
    pub(super) fn record(&self, latencies: &mut Latencies, start: Instant) {
        if self.is_measuring.load(Ordering::Relaxed) {
            latencies.record(start.elapsed());
        }
    }
}
