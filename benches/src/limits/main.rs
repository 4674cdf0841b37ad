//! `limits`: measures nodes beside the limits of this machine, and prints one Markdown table.
//!
//! A limit is what the disk, a bare QUIC stream, or the engine alone achieves in the same run. The
//! limit of a stream is the log without streams.

mod helper;
mod rounds;
mod row;
mod rows;
mod setup;

use std::process::ExitCode;
use std::time::Duration;

use cairnlog_benches::options::{Options, ServerOptions, finish, whole_second};
use clap::Parser;

use crate::helper::Task;
use crate::rows::ROWS;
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

    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    let Arguments { task, servers, stopped, options } = Arguments::parse();
    if let Some(task) = task {
        return match helper::run(&task) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => finish("limits", Err(error)),
        };
    }
    let rows = options.select(ROWS, |row| [row.name, row.title]);
    servers.run("limits", &options.dir, |supervisor, cairnlog| {
        let setup = Setup::new(supervisor, cairnlog, stopped)?;
        Ok(rows
            .iter()
            .map(|row| rounds::run(row, &setup, options.rounds, servers.seconds))
            .collect())
    })
}
