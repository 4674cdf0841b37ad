//! `servers`: measures a Cairnlog cluster beside NATS JetStream, Redis and PostgreSQL, and prints
//! one Markdown table.
//!
//! etcd is left out. It needs a gRPC client, which would be more code than all other targets. Its
//! JSON gateway would be measured instead of etcd.

mod cairnlog;
mod chart;
mod headline;
mod jetstream;
mod nats;
mod pgbench;
mod postgres;
mod probe;
mod redis;
mod resp;
mod rounds;
mod target;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use cairnlog_benches::Result;
use cairnlog_benches::options::{Options, ServerOptions};
use cairnlog_benches::process::Supervisor;
use cairnlog_benches::report::Report;
use clap::Parser;

use crate::cairnlog::Cairnlog;
use crate::probe::Task;
use crate::rounds::Running;
use crate::workload::{Kind, LOADED, LONE, WORKLOADS, Workload};

/// Measure three nodes of Cairnlog beside those of NATS JetStream, Redis and PostgreSQL, all on
/// this machine.
///
/// Prints one Markdown table of medians and ratios. All servers run all the time. In each
/// round, each has one turn, after a warm-up of half a second. `src/servers` states what each
/// server guarantees when it acknowledges an append. CPU seconds are those of the three nodes,
/// without the client. Run it on an idle machine, and compare only ratios from one run.
///
/// PostgreSQL does not run as root. If you are root, the user `postgres` must have access to --dir.
#[derive(Parser)]
#[command(name = "servers", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    task: Option<Task>,

    #[command(flatten)]
    servers: ServerOptions,

    /// Run only the two workloads of the first table in README.md. Print that table before the
    /// usual one, and write its chart to this SVG file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["only", "beside", "target"])]
    headline: Option<PathBuf>,

    /// Measure only these targets, separated by commas. `cairnlog` is always measured, because
    /// all ratios refer to it
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    target: Vec<Kind>,

    /// Another build of `cairnlog`, measured in the same run as the targets `cairnlog` and
    /// `cairnlog-recycled` are. Can be repeated
    #[arg(long, value_name = "PATH")]
    beside: Vec<PathBuf>,

    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    let Arguments { task, servers, headline, target, beside, options } = Arguments::parse();
    if let Some(task) = task {
        task.run();
    }
    let mut workloads = options.select(WORKLOADS, |workload| [workload.name, workload.title]);
    let mut kinds = Kind::ALL.to_vec();
    if !target.is_empty() {
        kinds.retain(|kind| *kind == Kind::Cairnlog || target.contains(kind));
    }
    if headline.is_some() {
        workloads = vec![&LONE, &LOADED];
        kinds.retain(|kind| Kind::HEADLINE.contains(kind) || *kind == Kind::RedisWaitaof);
    }

    servers.run("servers", &options.dir, |supervisor, cairnlog| {
        let mut targets = start_targets(&kinds, supervisor, cairnlog)?;
        start_builds(&kinds, supervisor, &beside, &mut targets)?;
        println!();
        rounds::fill(&mut targets, supervisor.dir());
        let run = |workload: &&'static Workload| {
            rounds::run(workload, &mut targets, options.rounds, servers.seconds, supervisor.dir())
        };
        let reports: Vec<Report> = workloads.iter().map(run).collect();

        if let (Some(chart_path), [lone, loaded]) = (&headline, &reports[..]) {
            print_headline(lone, loaded, chart_path)?;
        }
        Ok(reports)
    })
}

/// Prints the first table of `README.md`, and writes its chart. If a server has failed, the chart
/// stays as it is, and the usual table has the error.
fn print_headline(lone: &Report, loaded: &Report, chart_path: &Path) -> Result<()> {
    if lone.has_failed() || loaded.has_failed() {
        return Ok(());
    }
    let lines = headline::lines(lone, loaded);
    println!("{}", headline::markdown(&lines));
    fs::write(chart_path, chart::svg(&lines))
        .map_err(|error| format!("cannot write {}: {error}", chart_path.display()).into())
}

/// Starts servers, and prints their versions. A peer that does not start is left out.
fn start_targets(
    kinds: &[Kind],
    supervisor: &Arc<Supervisor>,
    cairnlog: &Path,
) -> Result<Vec<Running>> {
    let mut targets = Vec::new();
    for &kind in kinds {
        let name = kind.name();
        eprintln!("starting {name}");
        let started = target::version(kind, supervisor, cairnlog)
            .and_then(|version| Ok((version, target::start(kind, supervisor, cairnlog)?)));
        match started {
            Ok((version, target)) => {
                println!("- {name}: `{version}`");
                targets.push(Running { name, kind, target });
            }
            Err(error) if kind == Kind::Cairnlog => return Err(error),
            Err(error) => println!("- {name}: left out: {error}"),
        }
    }
    Ok(targets)
}

/// Starts the clusters of each other build.
fn start_builds(
    kinds: &[Kind],
    supervisor: &Arc<Supervisor>,
    builds: &[PathBuf],
    targets: &mut Vec<Running>,
) -> Result<()> {
    for (number, build) in (1..).zip(builds) {
        let name: &'static str = format!("build-{number}").leak();
        let target = Box::new(Cairnlog::with_stream(supervisor, build, name)?);
        println!("- {name}: `{}`", build.display());
        targets.push(Running { name, kind: Kind::Cairnlog, target });
        if kinds.contains(&Kind::CairnlogRecycled) {
            let name: &'static str = format!("{name}-recycled").leak();
            let target = Box::new(Cairnlog::recycling(supervisor, build, name)?);
            targets.push(Running { name, kind: Kind::CairnlogRecycled, target });
        }
    }
    Ok(())
}
