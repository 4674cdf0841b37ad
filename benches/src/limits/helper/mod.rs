//! Helper processes: the limits that nodes are compared with, and a client that reads.
//!
//! A helper is this program with a hidden subcommand. It prints a line when it is ready, and then
//! responds to each input line with a line, until the input ends. Only the QUIC server reads no
//! lines: it serves its client. Each works in one thread, as a node and a client do.

mod disk;
mod engine;
mod quic;
mod reader;

use std::io::{self, BufRead, Write};
use std::path::PathBuf;

use cairnlog_benches::Result;
use clap::Subcommand;

/// Task of a helper process.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Write a block durably for each line.
    #[command(hide = true)]
    Disk { dir: PathBuf },
    /// Append to an engine for the seconds in a line.
    #[command(hide = true)]
    Engine { dir: PathBuf },
    /// Respond to a `QuicClient`.
    #[command(hide = true)]
    QuicServer { tls: PathBuf },
    /// Send `ping SECONDS` or `bulk BYTES` to a `QuicServer`.
    #[command(hide = true)]
    QuicClient { tls: PathBuf, port: u16 },
    /// Read a whole log from a node for each line.
    #[command(hide = true)]
    Reader { tls: PathBuf, server: String },
}

/// Runs a task until the input ends.
pub(crate) fn run(task: &Task) -> Result<()> {
    match task {
        Task::Disk { dir } => disk::run(dir),
        Task::Engine { dir } => engine::run(dir),
        Task::QuicServer { tls } => quic::run_server(tls),
        Task::QuicClient { tls, port } => quic::run_client(tls, *port),
        Task::Reader { tls, server } => reader::run(tls, server),
    }
}

/// Prints that it is ready, and responds to each line.
fn respond_to_lines(mut respond: impl FnMut(&str) -> Result<String>) -> Result<()> {
    print_line("ready")?;
    for line in io::stdin().lock().lines() {
        print_line(&respond(&line?)?)?;
    }
    Ok(())
}

fn print_line(line: &str) -> Result<()> {
    let mut output = io::stdout().lock();
    writeln!(output, "{line}")?;
    Ok(output.flush()?)
}
