//! A steady stream of appends to a cluster while a test disturbs it, and the check of what is
//! stored afterwards.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::common::replicas::by_lsn;
use crate::common::serving::{eventually, text};

/// So many lines have at most 4 KiB, which a pipe of Linux takes whole or not at all.
const LINES_PER_WRITE: usize = 12;

/// Appends lines with `--ack quorum` until it is stopped, or an append fails.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    /// The number of lines that the command was given, or is being given.
    offered: Arc<AtomicUsize>,
    /// Time of each acknowledgement.
    times: Arc<Mutex<Vec<Instant>>>,
    appending: JoinHandle<Vec<u64>>,
}

impl Load {
    fn line(number: usize) -> String {
        format!("{number} {}", "x".repeat(number * 7 % 300))
    }

    pub(crate) fn start(command: Command) -> Load {
        Load::with_lines(command, 20)
    }

    /// Appends so many lines in a millisecond, at most.
    pub(crate) fn with_lines(command: Command, at_once: usize) -> Load {
        Load::paced(command, at_once, Duration::from_millis(1))
    }

    /// Appends so many lines in each interval, at most.
    pub(crate) fn paced(mut command: Command, at_once: usize, interval: Duration) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let offered = Arc::new(AtomicUsize::new(0));
        let times = Arc::new(Mutex::new(Vec::new()));
        command.args(["--ack", "quorum", "--print-lsn"]).stdin(Stdio::piped());
        let mut child = command.stderr(Stdio::inherit()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let is_stopped = Arc::clone(&stop);
        let counted = Arc::clone(&offered);
        rustix::io::ioctl_fionbio(&stdin, true).unwrap();
        let feeding = std::thread::spawn(move || {
            for first in (0..).step_by(at_once) {
                let lines: Vec<_> =
                    (first..first + at_once).map(|number| Load::line(number) + "\n").collect();
                counted.store(first + at_once, Ordering::SeqCst);
                let mut writes = lines.chunks(LINES_PER_WRITE);
                if !writes.all(|lines| write_unless(&is_stopped, &mut stdin, &lines.concat())) {
                    break;
                }
                std::thread::sleep(interval);
            }
        });
        let noted = Arc::clone(&times);
        let appending = std::thread::spawn(move || {
            let acknowledged = |line: std::io::Result<String>| {
                noted.lock().unwrap().push(Instant::now());
                line.unwrap().parse().unwrap()
            };
            let lsns = stdout.lines().map(acknowledged).collect();
            let _ = child.wait();
            feeding.join().unwrap();
            lsns
        });
        Load { stop, offered, times, appending }
    }

    /// The longest time between two acknowledgements after `since`.
    pub(crate) fn longest_gap_since(&self, since: Instant) -> Duration {
        let times = self.times.lock().unwrap();
        let behind = times.partition_point(|time| *time < since).saturating_sub(1);
        times[behind..].windows(2).map(|two| two[1] - two[0]).max().unwrap_or_default()
    }

    /// Returns the longest time without an acknowledgement, from now until a line that the command
    /// gets after now is acknowledged. Returns earlier if that time exceeds `limit`.
    pub(crate) fn measure_pause(&self, limit: Duration) -> Duration {
        let mut latest = Instant::now();
        let offered = self.offered.load(Ordering::SeqCst);
        let mut seen = self.times.lock().unwrap().len();
        let mut longest = Duration::ZERO;
        while seen <= offered && longest <= limit {
            std::thread::sleep(Duration::from_millis(10));
            let times = self.times.lock().unwrap();
            for time in &times[seen..] {
                longest = longest.max(time.saturating_duration_since(latest));
                latest = *time;
            }
            seen = times.len();
            if seen <= offered {
                longest = longest.max(latest.elapsed());
            }
        }
        longest
    }

    /// Waits for this many more acknowledgements.
    pub(crate) fn wait_for(&self, lines: usize) {
        let acknowledged = || self.times.lock().unwrap().len();
        let start = acknowledged();
        eventually("acknowledgements", || match acknowledged() - start {
            more if more >= lines => Ok(()),
            more => Err(format!("{more} of {lines}")),
        });
    }

    /// Stops appending. Returns the printed LSNs, in the order of the lines.
    pub(crate) fn end(self) -> Vec<u64> {
        self.stop.store(true, Ordering::SeqCst);
        let lsns = self.appending.join().unwrap();
        println!("{} lines were acknowledged", lsns.len());
        lsns
    }
}

/// Returns `false` if the command has ended, or the load is stopped. A blocked write would keep the
/// input open, and `append` waits for dead servers while its input is open.
fn write_unless(is_stopped: &AtomicBool, stdin: &mut ChildStdin, lines: &str) -> bool {
    let mut rest = lines.as_bytes();
    while !is_stopped.load(Ordering::SeqCst) {
        match stdin.write(rest) {
            Ok(written) if written == rest.len() => return true,
            Ok(written) => rest = &rest[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                std::thread::sleep(Duration::from_millis(1));
            }
            Err(_) => return false,
        }
    }
    false
}

/// Measures how many records of 10 kB these logs take in a second, all at the same time. `bench`:
/// `cairnlog bench` for log 1.
pub(crate) fn rate(bench: impl Fn() -> Command, logs: &[usize], seconds: u32) -> f64 {
    let start = |log: &usize| {
        let mut bench = bench();
        bench.args(["--log", &log.to_string(), "--seconds", &seconds.to_string()]);
        bench.args(["--in-flight", "16", "--record-bytes", "10000", "--format", "json"]);
        bench.spawn().unwrap()
    };
    let measuring: Vec<_> = logs.iter().map(start).collect();
    let rates = measuring.into_iter().map(|bench| {
        let printed = text(bench.wait_with_output().unwrap());
        let printed: serde_json::Value = serde_json::from_str(&printed).unwrap();
        printed["appends_per_second"].as_f64().unwrap()
    });
    rates.sum()
}

/// Checks that every acknowledged line is stored at its LSN, and that no line is stored twice.
pub(crate) fn check(records: &str, acknowledged: &[u64]) {
    let by_lsn = by_lsn(records);
    assert!(!acknowledged.is_empty());
    for (number, lsn) in acknowledged.iter().enumerate() {
        assert_eq!(by_lsn.get(lsn), Some(&Load::line(number)), "record {lsn}");
    }
    let numbers = by_lsn.values().filter_map(|line| line.split(' ').next()?.parse::<u64>().ok());
    let mut seen = BTreeSet::new();
    for number in numbers {
        assert!(seen.insert(number), "line {number} is stored twice");
    }
}
