//! What `footprint` does with a log, which costs it measures then, and their goals.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use cairnlog_benches::load::record_of;
use cairnlog_benches::machine::{
    Counters, allocated_bytes, anonymous_bytes, descriptors, sleeps_by_thread, sync_file_system,
};
use cairnlog_benches::report::{Bound, Goal, Unit};
use cairnlog_benches::target::{Kind, Target};
use cairnlog_benches::{Result, approximate};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const RECORD_BYTES: usize = 100;
/// Time for the background work that follows a change.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// After this time without appends, a log counts as idle.
const REST_TIME: Duration = Duration::from_secs(12);
/// The time in which wake-ups are counted.
const WATCH_TIME: Duration = Duration::from_secs(10);
const MIB: f64 = 1_048_576.0;

/// One use of a log.
pub(crate) struct Scenario {
    /// Name on the command line. No name is a prefix of another.
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    /// The first is the engine.
    pub(crate) kinds: &'static [Kind],
    /// Takes an empty directory, and returns a value for each cost.
    pub(crate) measure: fn(Kind, &Path) -> Result<Vec<f64>>,
    pub(crate) costs: &'static [Cost],
}

/// A group of rows in the table.
pub(crate) struct Cost {
    pub(crate) title: &'static str,
    pub(crate) unit: Unit,
    pub(crate) goals: &'static [Goal],
}

const fn at_most(limit: f64, unit: Unit) -> Goal {
    Goal::value(Bound::AtMost(limit), unit, Kind::Engine.name())
}

const WITH_DEFAULTS: &[Kind] = &[Kind::Engine, Kind::Okaywal, Kind::RaftEngine];

/// All scenarios, in the order of the table.
pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "trimmed",
        title: "20,000 appends of 100 B, with a trim after each 100",
        kinds: &[Kind::Engine, Kind::Okaywal, Kind::RaftEngineTrimmed],
        measure: trim_often,
        costs: &[Cost {
            title: "trimmed to its last 10 kB: most disk space",
            unit: Unit::Bytes,
            goals: &[at_most(6.0 * MIB, Unit::Bytes)],
        }],
    },
    Scenario {
        name: "truncate",
        title: "a truncation of the last record, in a segment of 64 MiB",
        kinds: &[Kind::Engine],
        measure: truncate_one_record,
        costs: &[Cost {
            title: "truncating one record: written",
            unit: Unit::Bytes,
            goals: &[at_most(MIB, Unit::Bytes)],
        }],
    },
    Scenario {
        name: "quiet",
        title: "50 appends of 100 B, 100 ms apart",
        kinds: WITH_DEFAULTS,
        measure: append_rarely,
        costs: &[Cost {
            title: "50 appends, 100 ms apart: flushes",
            unit: Unit::Count,
            goals: &[at_most(60.0, Unit::Count)],
        }],
    },
    Scenario {
        name: "idle",
        title: "500 idle logs with one record each",
        kinds: WITH_DEFAULTS,
        measure: open_many_logs,
        costs: &[
            Cost {
                title: "500 idle logs: threads",
                unit: Unit::Count,
                goals: &[at_most(49.0, Unit::Count)],
            },
            Cost {
                title: "500 idle logs: descriptors",
                unit: Unit::Count,
                goals: &[at_most(1000.0, Unit::Count)],
            },
            Cost {
                title: "500 idle logs: wake-ups in a second",
                unit: Unit::Number,
                goals: &[at_most(20.0, Unit::Number)],
            },
        ],
    },
    Scenario {
        name: "burst",
        title: "an idle log after 2,100 appends of 100 B",
        kinds: WITH_DEFAULTS,
        measure: rest_after_burst,
        costs: &[
            Cost {
                title: "an idle log after a burst: memory",
                unit: Unit::Bytes,
                goals: &[at_most(0.5 * MIB, Unit::Bytes)],
            },
            Cost {
                title: "each further such log: memory",
                unit: Unit::Bytes,
                goals: &[at_most(0.5 * MIB, Unit::Bytes)],
            },
        ],
    },
];

/// Appends records durably, one at a time.
fn append(log: &dyn Target, record_bytes: usize, records: usize) -> Result<()> {
    let record = record_of(record_bytes);
    let mut writer = log.durable(0)?;
    for _ in 0..records {
        writer.append(&record)?;
    }
    Ok(())
}

/// Opens a log in the new subdirectory `number` of `dir`, and appends `records` records.
fn open_and_append(kind: Kind, dir: &Path, number: u64, records: usize) -> Result<Box<dyn Target>> {
    let own_dir = dir.join(number.to_string());
    fs::create_dir(&own_dir)?;
    let log = kind.open(&own_dir)?;
    append(&*log, RECORD_BYTES, records)?;
    Ok(log)
}

/// What the device does for `work`, and in the background afterwards.
fn device_work(dir: &Path, work: impl FnOnce() -> Result<()>) -> Result<Counters> {
    thread::sleep(SETTLE_TIME);
    sync_file_system(dir)?;
    let before = Counters::read(dir);
    work()?;
    thread::sleep(SETTLE_TIME);
    Ok(Counters::read(dir).since(before))
}

fn trim_often(kind: Kind, dir: &Path) -> Result<Vec<f64>> {
    let log = kind.open(dir)?;
    let mut most_bytes = 0;
    for _ in 0..200 {
        append(&*log, RECORD_BYTES, 100)?;
        log.trim()?;
        most_bytes = most_bytes.max(allocated_bytes(dir)?);
    }
    log.close()?;
    Ok(vec![approximate(most_bytes)])
}

fn truncate_one_record(kind: Kind, dir: &Path) -> Result<Vec<f64>> {
    let log = kind.open(dir)?;
    // The segments have their full length after 63 MiB. Small appends then get zeros ahead of them.
    append(&*log, 256 << 10, 280)?;
    append(&*log, RECORD_BYTES, 500)?;
    let counters = device_work(dir, || log.truncate_last())?;
    log.close()?;
    let written_bytes = counters.written_bytes.ok_or("this device does not count written bytes")?;
    Ok(vec![approximate(written_bytes)])
}

fn append_rarely(kind: Kind, dir: &Path) -> Result<Vec<f64>> {
    let log = kind.open(dir)?;
    let counters = device_work(dir, || {
        for _ in 0..50 {
            append(&*log, RECORD_BYTES, 1)?;
            thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    })?;
    log.close()?;
    let flushes = counters.flushes.filter(|flushes| *flushes > 0);
    Ok(vec![approximate(flushes.ok_or("this device does not count flushes")?)])
}

/// The wake-ups of a thread that ends while they are counted are missed.
fn open_many_logs(kind: Kind, dir: &Path) -> Result<Vec<f64>> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let own_descriptors = descriptors()?;
    let mut logs = Vec::new();
    for number in 0..500 {
        logs.push(open_and_append(kind, dir, number, 1)?);
    }

    thread::sleep(REST_TIME);
    let before = sleeps_by_thread()?;
    thread::sleep(WATCH_TIME);
    let mut after = sleeps_by_thread()?;
    after.remove(&std::process::id());
    let wake_ups = after.iter().map(|(id, sleeps)| sleeps - before.get(id).unwrap_or(&0)).sum();
    let values = vec![
        approximate(after.len().try_into()?),
        approximate(descriptors()? - own_descriptors),
        approximate(wake_ups) / WATCH_TIME.as_secs_f64(),
    ];

    for log in logs {
        log.close()?;
    }
    Ok(values)
}

/// The first log also brings what all logs of a process share.
fn rest_after_burst(kind: Kind, dir: &Path) -> Result<Vec<f64>> {
    const FURTHER_LOGS: u64 = 4;
    let own_bytes = anonymous_bytes()?;
    let mut logs = vec![open_and_append(kind, dir, 0, 2100)?];
    thread::sleep(REST_TIME);
    let with_first_bytes = anonymous_bytes()?;

    for number in 1..=FURTHER_LOGS {
        logs.push(open_and_append(kind, dir, number, 2100)?);
    }
    thread::sleep(REST_TIME);
    let further_bytes = anonymous_bytes()?.saturating_sub(with_first_bytes);

    for log in logs {
        log.close()?;
    }
    let first_bytes = with_first_bytes.saturating_sub(own_bytes);
    Ok(vec![approximate(first_bytes), approximate(further_bytes / FURTHER_LOGS)])
}
