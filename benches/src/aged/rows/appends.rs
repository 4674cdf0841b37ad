//! Rows 7 and 8: lone appends beside something that should cost them nothing. Turns with it and
//! without it alternate on the same log.

use std::thread;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::rounds::turns;

use super::start;
use crate::cost::Cost;
use crate::records::Random;
use crate::server::Server;
use crate::setup::{Setup, Size};
use crate::table::Line;

/// Longer than the 10 ms for which background work pauses, so that each append can wake it.
const PAUSE: Duration = Duration::from_millis(12);

pub(super) fn prefixes(setup: &Setup) -> Result<Vec<Line>> {
    let mut lines = Vec::new();
    for size in &setup.sizes {
        let server = start(setup, *size, "")?;
        let work = "append beside 300 followers of quiet prefixes";
        lines.extend(compare(setup, *size, work, 1.2, [0, 300], |count| {
            let mut followers = Vec::new();
            for user in 0..count {
                let path = format!("/v1/log/records?prefix=user-{user}/");
                followers.push(server.http()?.follow(&path, "Accept: text/event-stream")?);
            }
            server.settle()?;
            lone_appends(&server)
        })?);
    }
    Ok(lines)
}

pub(super) fn retention(setup: &Setup) -> Result<Vec<Line>> {
    let mut lines = Vec::new();
    for size in &setup.sizes {
        let cases = ["", "--retain-seconds 3650d"];
        lines.extend(compare(setup, *size, "append with retain_seconds", 1.1, cases, |flags| {
            lone_appends(&start(setup, *size, flags)?)
        })?);
    }
    Ok(lines)
}

/// The second case may take `ratio_max` times the CPU time of the first.
fn compare<T: Copy>(
    setup: &Setup,
    size: Size,
    work: &str,
    ratio_max: f64,
    cases: [T; 2],
    measure: impl Fn(T) -> Result<Cost>,
) -> Result<[Line; 2]> {
    let mut costs = [Vec::new(), Vec::new()];
    for turn in turns(cases.len(), setup.rounds) {
        costs[turn.target].push(measure(cases[turn.target])?);
    }
    let [without, with] = costs;
    let without = Line::new("append", size, without);
    let mut with = Line::new(work, size, with);
    with.limit_cpu("CPU / without", ratio_max, &without);
    Ok([without, with])
}

fn lone_appends(server: &Server<'_>) -> Result<Cost> {
    let mut http = server.http()?;
    let record = Random(server.setup.seed).record();
    let mut append = || http.append("lone", &record).map(|()| thread::sleep(PAUSE));
    (0..5).try_for_each(|_| append())?;
    server.repeat(60, append)
}
