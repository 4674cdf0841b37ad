//! Load on a target: threads that append for a given time, and measure rate and latency.
//!
//! Each writer waits for its append before it starts the next one (a closed loop). Its latency is
//! the time between two returns, so each append reads the clock once. With `Load::InFlight`,
//! appends overlap, and a latency is the time from the submission to the return. The elapsed time
//! is from the first start to the last return.
//!
//! Threads: one for each writer. They start together. The calling thread runs `tick` every 10 ms.
//! Bounds: `SAMPLES_MAX` latencies over all writers.

use std::collections::VecDeque;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::latency::{Latencies, Recorder};
use crate::report::Figures;
use crate::target::{Target, Writer};
use crate::{Result, approximate};

/// The most latencies of a run, 4 bytes each.
pub const SAMPLES_MAX: usize = 8 << 20;

const TICK: Duration = Duration::from_millis(10);

/// How records are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Threads with one durable append at a time.
    Durable {
        /// Number of threads.
        writers: usize,
    },
    /// Threads with one append at a time that may return before the record is durable.
    Buffered {
        /// Number of threads.
        writers: usize,
    },
    /// One thread with many durable appends in flight.
    InFlight {
        /// Number of appends.
        depth: usize,
    },
}

impl Load {
    fn threads(self) -> usize {
        match self {
            Self::Durable { writers } | Self::Buffered { writers } => writers,
            Self::InFlight { .. } => 1,
        }
    }
}

/// The result of a load.
#[derive(Debug)]
pub struct Outcome {
    /// Number of appends that returned.
    pub appends: u64,
    /// Time from the first start to the last return.
    pub elapsed: Duration,
    /// Latencies of the appends.
    pub latencies: Latencies,
}

impl Outcome {
    fn of(writers: Vec<WriterResult>) -> Self {
        let started = writers.iter().map(|writer| writer.started).min();
        let ended = writers.iter().map(|writer| writer.ended).max();
        let elapsed = started.zip(ended).map(|(started, ended)| ended - started);
        Self {
            appends: writers.iter().map(|writer| writer.appends).sum(),
            elapsed: elapsed.expect("a load has at least one thread"),
            latencies: Latencies::merge(
                writers.into_iter().map(|writer| writer.recorder).collect(),
            ),
        }
    }

    /// Appends per second, and the percentiles of the latency.
    #[must_use]
    pub fn figures(&self) -> Figures {
        Figures {
            value: approximate(self.appends) / self.elapsed.as_secs_f64(),
            p50_ns: self.latencies.percentile_ns(50),
            p99_ns: self.latencies.percentile_ns(99),
            p999_ns: self.latencies.permille_ns(999),
            ..Figures::default()
        }
    }
}

/// The result of one thread.
struct WriterResult {
    appends: u64,
    started: Instant,
    ended: Instant,
    recorder: Recorder,
}

/// A record of random bytes, which cannot be compressed. Some peers compress by default, and a disk
/// may.
#[must_use]
pub fn record_of(record_bytes: usize) -> Vec<u8> {
    let mut state = 0x9E37_79B9_7F4A_7C15_u64;
    let mut next_byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[4]
    };
    (0..record_bytes).map(|_| next_byte()).collect()
}

/// Runs `load` on `target` for `duration`. Records at most `samples_max` latencies, and calls
/// `tick` every 10 ms.
pub fn drive(
    target: &dyn Target,
    load: Load,
    record: &[u8],
    duration: Duration,
    samples_max: usize,
    tick: &mut dyn FnMut(),
) -> Result<Outcome> {
    let start = Barrier::new(load.threads() + 1);
    let stop = AtomicBool::new(false);
    let run = Run {
        target,
        load,
        record,
        start: &start,
        stop: &stop,
        samples_max: samples_max / load.threads(),
    };
    thread::scope(|scope| {
        let run = &run;
        let writers: Vec<_> = (0..load.threads())
            .map(|writer_index| scope.spawn(move || run.writer(writer_index)))
            .collect();
        start.wait();
        let released = Instant::now();
        while released.elapsed() < duration && !stop.load(Ordering::Relaxed) {
            thread::sleep(TICK.min(duration));
            tick();
        }
        stop.store(true, Ordering::Relaxed);
        let joined: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        let results = joined.into_iter().map(|result| result.map_err(|_| "a writer panicked")?);
        Ok(Outcome::of(results.collect::<Result<_>>()?))
    })
}

/// What all writers of a load share.
struct Run<'a> {
    target: &'a dyn Target,
    load: Load,
    record: &'a [u8],
    start: &'a Barrier,
    stop: &'a AtomicBool,
    samples_max: usize,
}

impl Run<'_> {
    fn writer(&self, writer_index: usize) -> Result<WriterResult> {
        let outcome = match self.load {
            Load::Durable { .. } => self.one_by_one(|| self.target.durable(writer_index)),
            Load::Buffered { .. } => self.one_by_one(|| self.target.buffered(writer_index)),
            Load::InFlight { depth } => self.in_flight(depth),
        };
        if outcome.is_err() {
            // Stop the other writers too.
            self.stop.store(true, Ordering::Relaxed);
        }
        outcome
    }

    fn one_by_one<'t>(
        &self,
        open: impl FnOnce() -> Result<Box<dyn Writer + 't>>,
    ) -> Result<WriterResult> {
        let mut recorder = Recorder::new(self.samples_max);
        let opened = open();
        // The barrier counts this thread, even if `open` failed.
        self.start.wait();
        let mut writer = opened?;
        let mut appends = 0;
        let started = Instant::now();
        let mut previous = started;
        while !self.stop.load(Ordering::Relaxed) {
            writer.append(self.record)?;
            let returned = Instant::now();
            recorder.record((returned - previous).as_nanos());
            previous = returned;
            appends += 1;
        }
        Ok(WriterResult { appends, started, ended: previous, recorder })
    }

    fn in_flight(&self, depth: usize) -> Result<WriterResult> {
        let mut recorder = Recorder::new(self.samples_max);
        let opened = self.target.pipeline();
        self.start.wait();
        let mut pipeline = opened?;
        let mut submitted = VecDeque::with_capacity(depth);
        let mut appends = 0;
        let started = Instant::now();
        loop {
            let stopping = self.stop.load(Ordering::Relaxed);
            while !stopping && submitted.len() < depth {
                submitted.push_back(Instant::now());
                pipeline.submit(self.record)?;
            }
            let Some(since) = submitted.pop_front() else {
                return Ok(WriterResult { appends, started, ended: Instant::now(), recorder });
            };
            pipeline.wait_oldest()?;
            recorder.record(since.elapsed().as_nanos());
            appends += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counting;

    impl Writer for Counting {
        fn append(&mut self, _record: &[u8]) -> Result<()> {
            thread::sleep(Duration::from_micros(100));
            Ok(())
        }
    }

    impl Target for Counting {
        fn durable(&self, writer_index: usize) -> Result<Box<dyn Writer + '_>> {
            if writer_index == 3 { Err("no fourth writer".into()) } else { Ok(Box::new(Self)) }
        }
    }

    fn drive_for_20_ms(writers: usize) -> Result<Outcome> {
        let load = Load::Durable { writers };
        drive(&Counting, load, &[0; 8], Duration::from_millis(20), 1024, &mut || ())
    }

    #[test]
    fn all_appends_count() {
        let outcome = drive_for_20_ms(2).expect("two writers work");
        assert!(outcome.appends > 2);
        assert!(outcome.elapsed >= Duration::from_millis(20));
        assert!(outcome.latencies.percentile_ns(50) >= Some(100_000.0));
    }

    #[test]
    fn a_writer_that_fails_ends_the_run_with_its_error() {
        let error = drive_for_20_ms(4).expect_err("the fourth writer fails");
        assert_eq!(error.to_string(), "no fourth writer");
    }

    #[test]
    fn a_record_has_its_length_and_is_not_constant() {
        let record = record_of(1024);
        assert_eq!(record.len(), 1024);
        let distinct: std::collections::HashSet<_> = record.iter().collect();
        assert!(distinct.len() > 200, "compressible: {} distinct bytes", distinct.len());
    }
}
