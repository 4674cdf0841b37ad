//! The rows of the table, and the rounds that most of them share.

mod appends;
mod backup;
mod checkpoints;
mod compaction;
mod live;
mod replays;
mod requests;

use cairnlog_benches::Result;
use cairnlog_benches::rounds::turns;

use crate::cost::Cost;
use crate::generator::{aged_log, create_topics};
use crate::server::{QUIET, Server};
use crate::setup::{Setup, Size};
use crate::table::Line;

/// "No disk read" for one operation: less than a record. Each wake of a thread reads 8 bytes.
const NO_READ_BYTES: f64 = 199.0;
/// The same size for all logs: by default, a new log has shorter segments.
const SEGMENTS: &str = "--segment-bytes 8MiB";

pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    pub(crate) measure: fn(&Setup) -> Result<Vec<Line>>,
}

pub(crate) const ROWS: &[Row] = &[
    Row { name: "01-live", title: "a live consumer gets a new record", measure: live::measure },
    Row { name: "02-requests", title: "requests after retention", measure: requests::aged },
    Row { name: "03-groups", title: "requests beside stopped groups", measure: requests::groups },
    Row { name: "04-plain", title: "replays of plain segments", measure: replays::plain },
    Row { name: "05-together", title: "ten replays at the same time", measure: replays::together },
    Row { name: "06-packed", title: "replays of packed segments", measure: replays::packed },
    Row { name: "07-prefixes", title: "appends beside followers", measure: appends::prefixes },
    Row { name: "08-retention", title: "appends with retain_seconds", measure: appends::retention },
    Row { name: "09-checkpoints", title: "a million streams", measure: checkpoints::measure },
    Row { name: "10-compaction", title: "a round without work", measure: compaction::measure },
    Row { name: "11-backup", title: "a round of the backup", measure: backup::measure },
];

/// Starts a quiet server on a generated log.
fn start_generated<'a>(setup: &'a Setup, size: Size, flags: &str) -> Result<Server<'a>> {
    let server = Server::start(setup, &aged_log(setup, size)?, &[QUIET, SEGMENTS, flags])?;
    server.settle()?;
    Ok(server)
}

/// Starts a quiet server on a log that has only the empty topics.
fn start_empty<'a>(setup: &'a Setup, size: Size, flags: &str) -> Result<Server<'a>> {
    let folder = setup.empty_folder("empty", size)?;
    let server = Server::start(setup, &folder, &[QUIET, SEGMENTS, flags])?;
    create_topics(&server)?;
    Ok(server)
}

/// Starts a server for a row that reads no probes, so that its new log can be empty.
fn start<'a>(setup: &'a Setup, size: Size, flags: &str) -> Result<Server<'a>> {
    match size {
        Size::New => start_empty(setup, size, flags),
        _ => start_generated(setup, size, flags),
    }
}

/// Measures a turn of each target in each round, after a round that warms up. There is a target
/// and a line for each size.
fn in_turn<T>(
    setup: &Setup,
    work: &str,
    targets: &[T],
    mut measure: impl FnMut(&T) -> Result<Cost>,
) -> Result<Vec<Line>> {
    let mut costs = vec![Vec::new(); targets.len()];
    for turn in turns(targets.len(), setup.rounds + 1) {
        let cost = measure(&targets[turn.target]).map_err(|error| format!("{work}: {error}"))?;
        if turn.round > 0 {
            costs[turn.target].push(cost);
        }
    }
    Ok(setup.sizes.iter().zip(costs).map(|(size, costs)| Line::new(work, *size, costs)).collect())
}

/// The number of operations in a turn. Bytes need fewer than CPU time does.
fn operations(setup: &Setup, count: u64) -> u64 {
    if setup.sizes == [Size::Small] { count / 10 } else { count }
}

fn limit_cpu_by_new_log(lines: &mut [Line]) {
    if let [new, aged @ ..] = lines
        && new.size == Size::New
    {
        for line in aged {
            line.limit_cpu("CPU / new log", 1.2, new);
        }
    }
}

fn forbid_reads(lines: &mut [Line]) {
    for line in lines {
        line.limit("bytes read", NO_READ_BYTES, |cost| cost.read_bytes);
    }
}
