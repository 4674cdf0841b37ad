//! The turns of a workload of `limits`.
//!
//! If one case fails, the whole workload fails: its goals compare all cases.

use std::thread;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::machine::sync_file_system;
use cairnlog_benches::report::{Figures, Report, Row as ReportRow, Summary};
use cairnlog_benches::rounds::turns;

use crate::row::Row;
use crate::setup::Setup;

/// Time for followers and the disk to become idle before a turn.
const PAUSE: Duration = Duration::from_millis(500);

/// Runs a workload.
pub(crate) fn run(row: &Row, setup: &Setup, rounds: usize, duration: Duration) -> Report {
    let outcome = measure(row, setup, rounds, duration).map_err(|error| error.to_string());
    if let Err(error) = &outcome {
        eprintln!("{}: {error}", row.name);
    }
    let figures = row.cases.iter().flat_map(|figures| figures.iter()).enumerate();
    let rows = figures.map(|(position, figure)| ReportRow {
        name: figure.name,
        unit: figure.unit,
        summary: outcome.as_ref().map(|summaries| summaries[position]).map_err(Clone::clone),
    });
    Report { title: row.title, goals: row.goals, rows: rows.collect() }
}

/// Returns a summary for each figure of the row.
fn measure(row: &Row, setup: &Setup, rounds: usize, duration: Duration) -> Result<Vec<Summary>> {
    eprintln!("{}: preparing", row.name);
    let mut experiment = (row.prepare)(setup)?;
    let mut values: Vec<Vec<Vec<Figures>>> =
        row.cases.iter().map(|figures| vec![Vec::new(); figures.len()]).collect();
    let rounds = if row.has_one_round { 1 } else { rounds };
    for turn in turns(row.cases.len(), rounds) {
        let figures = row.cases[turn.target];
        eprintln!("{}: round {} of {rounds}, {}", row.name, turn.round + 1, figures[0].name);
        sync_file_system(setup.supervisor.dir())?;
        thread::sleep(PAUSE);
        let measured = experiment.measure(turn.target, duration)?;
        assert_eq!(measured.len(), figures.len(), "a turn returns all figures of its case");
        for (value, values) in measured.into_iter().zip(&mut values[turn.target]) {
            values.push(Figures { value, ..Figures::default() });
        }
    }
    Ok(values.iter().flatten().map(|values| Summary::of(values)).collect())
}
