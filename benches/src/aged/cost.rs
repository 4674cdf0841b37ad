//! What some work costs a server: the counters of its process in `/proc`, before and after.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::process::Command;

use cairnlog_benches::process::Helper;
use cairnlog_benches::{Result, approximate, cpu};

use crate::setup::Setup;

/// The largest error of a difference of [`cpu::seconds_of`].
const TICK_ERROR_NS: f64 = 20e6;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) cpu_ns: f64,
    /// Bytes of read calls, from the device or the page cache. Sockets do not count.
    pub(crate) read_bytes: f64,
    /// Bytes read from the device.
    pub(crate) device_bytes: f64,
    /// System calls. Without `perf`, only reads and writes.
    pub(crate) calls: f64,
}

impl Cost {
    /// All that a process has used since its start.
    pub(crate) fn since_start(process: u32) -> Result<Cost> {
        let cpu_ns = cpu::seconds_of(&[process])? * 1e9;
        let counters = fs::read_to_string(format!("/proc/{process}/io"))?;
        let counter = |name: &str| -> Result<f64> {
            let value = counters.lines().find_map(|line| line.strip_prefix(name));
            Ok(value.ok_or("the kernel does not count I/O")?.trim().parse()?)
        };
        Ok(Cost {
            cpu_ns,
            read_bytes: counter("rchar:")?,
            device_bytes: counter("read_bytes:")?,
            calls: counter("syscr:")? + counter("syscw:")?,
        })
    }

    pub(crate) fn minus(self, other: Cost) -> Cost {
        Cost {
            cpu_ns: (self.cpu_ns - other.cpu_ns).max(0.0),
            read_bytes: (self.read_bytes - other.read_bytes).max(0.0),
            device_bytes: (self.device_bytes - other.device_bytes).max(0.0),
            calls: (self.calls - other.calls).max(0.0),
        }
    }

    /// The cost of one of `count` operations.
    pub(crate) fn per(self, count: u64) -> Cost {
        let count = approximate(count);
        Cost {
            cpu_ns: self.cpu_ns / count,
            read_bytes: self.read_bytes / count,
            device_bytes: self.device_bytes / count,
            calls: self.calls / count,
        }
    }
}

/// A measurement that has begun.
pub(crate) struct Meter {
    process: u32,
    perf: Option<Helper>,
    before: Cost,
    threads_ns: HashMap<OsString, u64>,
}

impl Meter {
    pub(crate) fn start(setup: &Setup, process: u32) -> Result<Meter> {
        let perf = setup.uses_perf.then(|| start_perf(setup, process)).transpose()?;
        let before = Cost::since_start(process)?;
        Ok(Meter { process, perf, before, threads_ns: threads_ns(process)? })
    }

    pub(crate) fn stop(self) -> Result<Cost> {
        let mut exact_ns = 0;
        for (thread, now_ns) in threads_ns(self.process)? {
            exact_ns += now_ns.saturating_sub(*self.threads_ns.get(&thread).unwrap_or(&0));
        }
        let mut cost = Cost::since_start(self.process)?.minus(self.before);
        // Only the coarse time of the process includes the threads that have ended.
        cost.cpu_ns = approximate(exact_ns).max(cost.cpu_ns - TICK_ERROR_NS);
        if let Some(mut perf) = self.perf {
            let line = perf.ask("")?;
            let count = line.split(',').next().and_then(|count| count.parse().ok());
            cost.calls = count.ok_or_else(|| format!("perf has printed no count: {line}"))?;
        }
        Ok(cost)
    }
}

/// Counts system calls until the helper receives a line.
fn start_perf(setup: &Setup, process: u32) -> Result<Helper> {
    let mut command = Command::new("perf");
    command.args(["stat", "-x,", "--log-fd", "1", "-e", "raw_syscalls:sys_enter"]);
    command.args(["-p", &process.to_string(), "--", "sh", "-c", "echo; read line"]);
    let mut perf = setup.supervisor.start_helper(&mut command)?;
    perf.receive()?;
    Ok(perf)
}

/// The CPU time of each thread, by its id.
fn threads_ns(process: u32) -> Result<HashMap<OsString, u64>> {
    let mut threads = HashMap::new();
    for entry in fs::read_dir(format!("/proc/{process}/task"))? {
        let entry = entry?;
        // The thread may have just ended.
        let Ok(line) = fs::read_to_string(entry.path().join("schedstat")) else { continue };
        threads.insert(entry.file_name(), line.split(' ').next().unwrap_or_default().parse()?);
    }
    Ok(threads)
}
