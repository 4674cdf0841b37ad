//! Command-line options and exit codes that the programs share.
//!
//! Exit codes: 0 the table is complete; 1 a measurement failed (the table shows the error) or the
//! program could not run; 2 wrong usage; 130 stopped by Ctrl-C or SIGTERM. The table, the versions
//! of the servers and the answer to `--list` go to standard output. Everything else, also the
//! table of goals, goes to standard error.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use clap::builder::RangedU64ValueParser;
use clap::error::ErrorKind;

use crate::Result;
use crate::process::Supervisor;
use crate::report::{Report, goals_markdown, markdown};

/// Options of all programs.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of turns of each target.
    #[arg(long, default_value = "3",
          value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub rounds: usize,

    /// Run only the workloads whose names start with NAME. Can be repeated.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,

    /// A directory on the disk to measure. Files are written to a new subdirectory, which is
    /// removed at the end.
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,

    /// List the workloads and exit.
    #[arg(long)]
    list: bool,
}

impl Options {
    /// The selected workloads, in their order. `describe` returns name and title. Ends the program
    /// after `--list`, and if a name in `--only` is unknown.
    pub fn select<T>(
        &self,
        workloads: &'static [T],
        describe: fn(&T) -> [&'static str; 2],
    ) -> Vec<&'static T> {
        if self.list {
            for [name, title] in workloads.iter().map(describe) {
                println!("{name:<18} {title}");
            }
            std::process::exit(0);
        }
        let matches =
            |workload: &T, name: &String| describe(workload)[0].starts_with(name.as_str());
        for name in &self.only {
            if !workloads.iter().any(|workload| matches(workload, name)) {
                let message = format!("no workload is called {name}; --list shows all names\n");
                clap::Error::raw(ErrorKind::InvalidValue, message).exit();
            }
        }
        let is_selected = |workload: &&T| {
            self.only.is_empty() || self.only.iter().any(|name| matches(workload, name))
        };
        workloads.iter().filter(is_selected).collect()
    }
}

/// Options of the programs that start servers.
#[derive(Debug, Args)]
pub struct ServerOptions {
    /// Duration of each load in seconds, after the warm-up. At least 1.
    #[arg(long, default_value = "5", value_parser = whole_second)]
    pub seconds: Duration,

    /// The `cairnlog` program to measure. [default: next to this program]
    #[arg(long, value_name = "PATH")]
    cairnlog: Option<PathBuf>,
}

impl ServerOptions {
    /// Calls `measure` with a supervisor and the path of `cairnlog`. Afterwards stops all servers
    /// and prints the table.
    pub fn run(
        &self,
        program: &'static str,
        dir: &Path,
        measure: impl FnOnce(&Arc<Supervisor>, &Path) -> Result<Vec<Report>>,
    ) -> ExitCode {
        let outcome = find_cairnlog(self.cairnlog.as_deref()).and_then(|cairnlog| {
            let supervisor = Supervisor::new(dir, program)?;
            // Before the first server, so that a signal always stops all servers.
            let reports =
                supervisor.stop_on_signals().and_then(|()| measure(&supervisor, &cairnlog));
            supervisor.stop_all();
            reports
        });
        finish(program, outcome)
    }
}

/// The absolute path of the program to measure: the given one, or the one next to this program.
pub fn find_cairnlog(given: Option<&Path>) -> Result<PathBuf> {
    let path = match given {
        Some(path) => path.to_path_buf(),
        None => std::env::current_exe()?.with_file_name("cairnlog"),
    };
    path.canonicalize().map_err(|error| {
        let path = path.display();
        format!("{path}: {error}; build it with `cargo build --profile dist -p cairnlog`").into()
    })
}

/// Parses a number of seconds above 0.
pub fn seconds(text: &str) -> Result<Duration> {
    let duration = Duration::try_from_secs_f64(text.parse()?)?;
    if duration.is_zero() { Err("must be more than 0".into()) } else { Ok(duration) }
}

/// Parses a number of seconds that is at least 1.
pub fn whole_second(text: &str) -> Result<Duration> {
    let duration = seconds(text)?;
    if duration < Duration::from_secs(1) { Err("must be at least 1".into()) } else { Ok(duration) }
}

/// Prints the tables, or the error. Returns the exit code.
pub fn finish(program: &str, outcome: Result<Vec<Report>>) -> ExitCode {
    match outcome {
        Ok(reports) => {
            if let Some(goals) = goals_markdown(&reports) {
                eprintln!("\n{goals}");
            }
            print!("{}", markdown(&reports));
            if reports.iter().any(Report::has_failed) {
                ExitCode::FAILURE
            } else {
                ExitCode::SUCCESS
            }
        }
        Err(error) => {
            eprintln!("{program}: {error}");
            ExitCode::FAILURE
        }
    }
}
