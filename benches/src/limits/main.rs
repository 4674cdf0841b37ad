//! `limits`: measures nodes beside the limits of this machine, and prints one Markdown table.
//!
//! A limit is what the disk, a bare QUIC stream, or the engine alone achieves in the same run. The
//! limit of a stream is the log without streams.

mod helper;
mod records;
mod rounds;
mod row;
mod rows;
mod setup;
mod wrk;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use cairnlog_benches::options::{Options, ServerOptions, finish, whole_second};
use clap::Parser;

use crate::helper::Task;
use crate::rows::{ROWS, needs_s2_lite};
use crate::setup::Setup;

/// Measure Cairnlog nodes beside the disk, a bare QUIC stream, and the engine alone.
///
/// Prints one Markdown table of medians and ratios. `src/limits/rows` states what each workload
/// compares. Each starts its own nodes, and removes them. Needs wrk, and up to 8 GB of disk. Run it
/// on an idle machine, and compare only ratios from one run.
#[derive(Parser)]
#[command(name = "limits", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    task: Option<Task>,

    #[command(flatten)]
    servers: ServerOptions,

    /// How long a follower is stopped, in seconds.
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = whole_second)]
    stopped: Duration,

    /// The program `server` of the crate s2-lite. Without it, the workload `records-s2-lite` is
    /// left out.
    #[arg(long, value_name = "PATH")]
    s2_lite: Option<PathBuf>,

    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    let Arguments { task, servers, stopped, s2_lite, options } = Arguments::parse();
    if let Some(task) = task {
        return match helper::run(&task) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => finish("limits", Err(error)),
        };
    }
    let mut rows = options.select(ROWS, |row| [row.name, row.title]);
    if s2_lite.is_none() {
        for row in rows.extract_if(.., |row| needs_s2_lite(row)) {
            eprintln!("{}: left out, because --s2-lite is not set", row.name);
        }
    }
    servers.run("limits", &options.dir, |supervisor, cairnlog| {
        let setup = Setup::new(supervisor, cairnlog, s2_lite, stopped)?;
        Ok(rows
            .iter()
            .map(|row| rounds::run(row, &setup, options.rounds, servers.seconds))
            .collect())
    })
}
