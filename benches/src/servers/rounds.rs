//! The turns of `servers`: load on one target, and its CPU time.
//!
//! All servers run all the time, so their idle load is the same in every turn. CPU time is read
//! after the warm-up and at the end of a turn. CPU seconds per second, divided by appends per
//! second, are the CPU seconds per append.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::machine::sync_file_system;
use cairnlog_benches::report::{Figures, Report, Row, Unit};
use cairnlog_benches::{Result, cpu, rounds};

use crate::target::{Target, WARM_UP};
use crate::workload::{FILL, Kind, Workload};

/// Time for followers and the disk to become idle before a turn.
const PAUSE: Duration = Duration::from_millis(500);
/// Time for clients to connect. CPU time is read afterwards.
const CONNECT_TIME: Duration = Duration::from_millis(500);
const FILL_TIME: Duration = Duration::from_secs(3);
/// The table shows the CPU time of this many appends.
const CPU_APPENDS: f64 = 100_000.0;

/// A running target.
pub(crate) struct Running {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) target: Box<dyn Target>,
}

/// Runs `FILL` once on each target that recycles files. Only prints errors: they occur again in the
/// first workload.
pub(crate) fn fill(targets: &mut [Running], dir: &Path) {
    for Running { name, kind, target } in targets {
        if !kind.recycles_files() {
            continue;
        }
        eprintln!("filling {name}");
        if let Err(error) = measure(&mut **target, &FILL, FILL_TIME, dir) {
            eprintln!("{name}: {error}");
        }
    }
}

/// Runs `workload` on all targets that have its ack level.
pub(crate) fn run(
    workload: &'static Workload,
    targets: &mut [Running],
    rounds: usize,
    duration: Duration,
    dir: &Path,
) -> Report {
    let mut targets: Vec<&mut Running> =
        targets.iter_mut().filter(|running| running.kind.supports(workload.level)).collect();
    let names: Vec<&'static str> = targets.iter().map(|running| running.name).collect();
    let summaries = rounds::run(workload.name, &names, rounds, |target| {
        measure(&mut *targets[target].target, workload, duration, dir)
    });
    let unit = Unit::AppendsPerSecond;
    let rows = names.into_iter().zip(summaries).map(|(name, summary)| Row { name, unit, summary });
    Report { title: workload.title, goals: workload.goals, rows: rows.collect() }
}

fn measure(
    target: &mut dyn Target,
    workload: &Workload,
    duration: Duration,
    dir: &Path,
) -> Result<Figures> {
    target.prepare()?;
    sync_file_system(dir)?;
    thread::sleep(PAUSE);
    let processes = target.processes().to_vec();
    let (figures, cpu_load) = thread::scope(|scope| {
        let cpu_load = scope.spawn(|| cpu_load(&processes, duration));
        let figures = target.measure(workload, duration);
        (figures, cpu_load.join().expect("reading CPU time does not panic"))
    });
    let figures = figures?;
    if figures.value <= 0.0 {
        return Err("no append finished after the warm-up".into());
    }
    let cpu_seconds = cpu_load? / figures.value * CPU_APPENDS;
    Ok(Figures { cpu_seconds: Some(cpu_seconds), ..figures })
}

/// CPU seconds per second, in a turn that has just started.
fn cpu_load(processes: &[u32], duration: Duration) -> Result<f64> {
    let measured = duration.checked_sub(CONNECT_TIME).ok_or("the turn is too short")?;
    thread::sleep(WARM_UP + CONNECT_TIME);
    let before = cpu::seconds_of(processes)?;
    let started = Instant::now();
    thread::sleep(measured);
    let after = cpu::seconds_of(processes)?;
    Ok((after - before) / started.elapsed().as_secs_f64())
}
