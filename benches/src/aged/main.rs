//! `aged`: measures what operations cost a server on an aged log and on a new one, and prints one
//! Markdown table. METHODS.md has the method.

mod cost;
mod generator;
mod http;
mod kafka;
mod records;
mod rows;
mod server;
mod setup;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;

use cairnlog_benches::Result;
use cairnlog_benches::options::{Options, find_cairnlog, finish};
use cairnlog_benches::process::Supervisor;
use clap::Parser;

use crate::rows::{ROWS, Row};
use crate::setup::{Setup, Size};

/// Measure the costs of a server on an aged log, beside those on a new log.
///
/// Generates the logs from a seed, and prints one Markdown table of medians and goals. Needs 10 GB
/// of disk. A missed goal does not change the exit code.
#[derive(Parser)]
#[command(name = "aged")]
struct Arguments {
    /// The `cairnlog` program to measure. [default: next to this program]
    #[arg(long, value_name = "PATH")]
    cairnlog: Option<PathBuf>,

    /// The sizes of the logs. Goals that are relative to a new log need `new`.
    #[arg(long, value_delimiter = ',', default_value = "new,tenth,full")]
    sizes: Vec<Size>,

    /// Determines the records and their streams.
    #[arg(long, default_value = "1")]
    seed: u64,

    /// Keep each aged log in DIR/SIZE-SEED/log, and reuse it if it is there.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,

    /// Only generate the logs.
    #[arg(long, requires = "keep")]
    generate: bool,

    /// Count all system calls with `perf`, instead of only reads and writes. Needs root.
    #[arg(long)]
    perf: bool,

    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    run(Arguments::parse()).unwrap_or_else(|error| finish("aged", Err(error)))
}

fn run(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { cairnlog, mut sizes, seed, keep, generate, perf, options } = arguments;
    let rows = options.select(ROWS, |row| [row.name, row.title]);
    sizes.sort();
    sizes.dedup();
    let setup = Setup {
        program: find_cairnlog(cairnlog.as_deref())?,
        keep: keep.map(std::path::absolute).transpose()?,
        supervisor: Supervisor::new(&options.dir, "aged")?,
        sizes,
        seed,
        rounds: options.rounds,
        uses_perf: perf,
    };
    setup.supervisor.stop_on_signals()?;
    if !generate {
        return Ok(print_rows(&setup, &rows));
    }
    for size in &setup.sizes {
        generator::aged_log(&setup, *size)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints each row as soon as it is measured. A row that fails does not stop the others.
fn print_rows(setup: &Setup, rows: &[&Row]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    println!("{}", table::head(setup));
    for row in rows {
        eprintln!("{}: {}", row.name, row.title);
        match (row.measure)(setup) {
            Ok(lines) => lines.iter().for_each(|line| println!("| {} {line}", row.name)),
            Err(error) => {
                println!("| {} | failed: {error} |", row.name);
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These rows have no goal for bytes.
    const ROWS_FOR_TIME: [&str; 4] = ["03-groups", "06-packed", "07-prefixes", "08-retention"];

    /// Background work and stalls only add bytes, so the best round counts.
    #[test]
    #[ignore = "alone: it waits for quiet servers, and needs the program from `--workspace`"]
    fn a_small_aged_log_meets_the_goals_for_bytes() {
        let test_program = std::env::current_exe().unwrap();
        // On a disk, which the temporary directory need not be.
        let build_dir = test_program.ancestors().nth(2).unwrap();
        let setup = Setup {
            program: find_cairnlog(Some(&build_dir.join("cairnlog"))).unwrap(),
            keep: None,
            supervisor: Supervisor::new(build_dir, "aged").unwrap(),
            sizes: vec![Size::Small],
            seed: 1,
            rounds: 3,
            uses_perf: false,
        };
        let mut missed = Vec::new();
        for row in ROWS.iter().filter(|row| !ROWS_FOR_TIME.contains(&row.name)) {
            let lines =
                (row.measure)(&setup).unwrap_or_else(|error| panic!("{}: {error}", row.name));
            let misses = lines.iter().filter(|line| line.always_misses_a_goal_for_bytes());
            missed.extend(misses.map(|line| format!("{} {line}", row.name)));
        }
        assert!(missed.is_empty(), "{}", missed.join("\n"));
    }
}
