//! Resident memory that a target adds to a process.
//!
//! Measured in a child process, so that memory of earlier workloads does not count. The child first
//! runs the load on a target that does nothing, and subtracts that memory. The figure is the
//! highest of one sample every 10 ms. Mapped files count.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use crate::load::{drive, record_of};
use crate::machine::resident_bytes;
use crate::target::{Kind, Target, Writer};
use crate::workload::{Case, Task, Workload};
use crate::{Result, measure};

/// The hidden option with which `compare` starts the child.
pub const CHILD_OPTION: &str = "resident-of";

const IDLE_TIME: Duration = Duration::from_millis(200);

/// Starts a child process, and returns the bytes that `kind` adds to it under the load of
/// `workload`.
pub fn growth_bytes(kind: Kind, workload: &str, dir: &Path, duration: Duration) -> Result<u64> {
    let output = Command::new(std::env::current_exe()?)
        .arg(format!("--{CHILD_OPTION}={}", kind.name()))
        .arg(format!("--only={workload}"))
        .arg(format!("--seconds={}", duration.as_secs_f64()))
        .arg("--dir")
        .arg(dir)
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(format!("the measured child process ended with {}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}

/// Runs in the child: measures `target` in `dir`, an empty directory, and prints the bytes.
pub fn run_child(target: &str, workload: &Workload, dir: &Path, duration: Duration) -> Result<()> {
    let case = workload.cases.iter().find(|case| case.kind.name() == target);
    let Some(Case { kind, task: Task::Memory(load) }) = case.copied() else {
        return Err(format!("{} does not measure the memory of {target}", workload.name).into());
    };
    let record = record_of(workload.record_bytes);
    let highest_of = |target: &dyn Target, duration| -> Result<u64> {
        let mut highest_bytes = 0;
        let mut sample = || highest_bytes = resident_bytes().unwrap_or(0).max(highest_bytes);
        drive(target, load, &record, duration, 0, &mut sample)?;
        Ok(highest_bytes)
    };
    let idle_bytes = highest_of(&Idle, IDLE_TIME)?;
    let target = kind.open(dir)?;
    let busy_bytes = highest_of(&*target, measure::WARM_UP + duration)?;
    target.close()?;
    println!("{}", busy_bytes.saturating_sub(idle_bytes));
    Ok(())
}

/// A target that does nothing.
struct Idle;

impl Target for Idle {
    fn durable(&self, _writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        Ok(Box::new(Self))
    }
}

impl Writer for Idle {
    fn append(&mut self, _record: &[u8]) -> Result<()> {
        thread::sleep(Duration::from_millis(1));
        Ok(())
    }
}
