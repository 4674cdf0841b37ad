//! PostgreSQL as a target: a primary and two standbys, with
//! `synchronous_standby_names = 'ANY 1 (...)'`.
//!
//! Each append is a transaction with one INSERT of a `bytea`, as a prepared statement of `pgbench`.
//! Each append in flight has its own connection. Quorum (`synchronous_commit = on`): durable on the
//! primary and one standby. Local (`synchronous_commit = local`): durable on the primary.
//!
//! Settings for the best speed: WAL files are recycled (`min_wal_size`), no checkpoint falls into a
//! turn (`max_wal_size`), and the table is emptied before each turn. PostgreSQL does not run as
//! root, so the user `postgres` of the Debian package runs it.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::process::{Supervisor, free_port, wait_until};
use cairnlog_benches::report::Figures;
use rustix::process::geteuid;

use crate::pgbench;
use crate::target::{Target, WARM_UP};
use crate::workload::{Level, Workload};

const DEBIAN_DIR: &str = "/usr/lib/postgresql";
const USER: &str = "postgres";
const STANDBYS: [&str; 2] = ["two", "three"];
const SETTINGS: [&str; 6] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "max_connections=200",
    "min_wal_size=1GB",
    "max_wal_size=8GB",
    "checkpoint_timeout=1h",
];
const SCRIPT: &str = "INSERT INTO log (data) VALUES (:data);\n";

/// The running nodes.
pub(crate) struct Postgres {
    supervisor: Arc<Supervisor>,
    programs: PathBuf,
    dir: PathBuf,
    port: u16,
    processes: Vec<u32>,
}

/// The directory of the programs: that of `postgres` in `PATH`, or else Debian's.
pub(crate) fn programs() -> Result<PathBuf> {
    programs_in_path().map_or_else(programs_of_debian, Ok)
}

fn programs_in_path() -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let server =
        env::split_paths(&path).map(|dir| dir.join("postgres")).find(|file| file.is_file())?;
    Some(server.canonicalize().ok()?.parent()?.to_path_buf())
}

/// The program directory of the newest version that Debian has installed.
fn programs_of_debian() -> Result<PathBuf> {
    let entries = fs::read_dir(DEBIAN_DIR).map_err(|error| format!("{DEBIAN_DIR}: {error}"))?;
    let version = |path: &PathBuf| path.file_name()?.to_str()?.parse::<u32>().ok();
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let installed = paths.filter(|path| path.join("bin/postgres").exists());
    let newest = installed.max_by_key(version).ok_or("no PostgreSQL server is installed")?;
    Ok(newest.join("bin"))
}

impl Postgres {
    pub(crate) fn start(supervisor: Arc<Supervisor>) -> Result<Self> {
        let dir = supervisor.make_dir("postgresql")?;
        let port = free_port()?;
        let programs = programs()?;
        let mut postgres = Self { supervisor, programs, dir, port, processes: Vec::new() };
        postgres.change_owner()?;
        let data = postgres.dir.join("one");
        let mut initdb = postgres.as_user("initdb");
        initdb.args(["--username", USER, "--auth", "trust", "--no-sync", "--pgdata"]).arg(&data);
        postgres.supervisor.run(&mut initdb)?;
        postgres.start_node("one", port, &[])?;
        for standby in STANDBYS {
            postgres.start_standby(standby)?;
        }
        postgres.ask("CREATE TABLE log (id bigserial PRIMARY KEY, data bytea)")?;
        let names = format!("ANY 1 ({})", STANDBYS.join(", "));
        postgres.ask(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))?;
        postgres.ask("SELECT pg_reload_conf()")?;
        wait_until("PostgreSQL", || {
            let quorum = "SELECT count(*) FROM pg_stat_replication \
                          WHERE state = 'streaming' AND sync_state = 'quorum'";
            Ok(postgres.ask(quorum)?.trim() == STANDBYS.len().to_string())
        })?;
        fs::write(postgres.dir.join("append.sql"), SCRIPT)?;
        Ok(postgres)
    }

    fn start_standby(&mut self, name: &str) -> Result<()> {
        let primary =
            format!("host=127.0.0.1 port={} user={USER} application_name={name}", self.port);
        let mut copy = self.as_user("pg_basebackup");
        copy.args(["--dbname", &primary, "--write-recovery-conf", "--checkpoint", "fast"]);
        copy.args(["--no-sync", "--pgdata"]).arg(self.dir.join(name));
        self.supervisor.run(&mut copy)?;
        self.start_node(name, free_port()?, &[&format!("primary_conninfo={primary}")])
    }

    fn start_node(&mut self, name: &str, port: u16, settings: &[&str]) -> Result<()> {
        let mut server = self.as_user("postgres");
        server.arg("-D").arg(self.dir.join(name)).args(["-p", &port.to_string()]);
        for setting in SETTINGS.iter().chain(settings) {
            server.args(["-c", setting]);
        }
        let log = self.dir.join(format!("{name}.log"));
        self.processes.push(self.supervisor.start_server(&mut server, &log)?);
        let is_ready = || self.ask_at(port, "SELECT 1").map(|_| true);
        wait_until("PostgreSQL", is_ready)
    }

    fn ask(&self, statement: &str) -> Result<String> {
        self.ask_at(self.port, statement)
    }

    fn ask_at(&self, port: u16, statement: &str) -> Result<String> {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-h", "127.0.0.1", "-U", USER]);
        psql.args(["-p", &port.to_string(), "-d", USER, "-c", statement]);
        self.supervisor.run(&mut psql)
    }

    /// If this is root, gives the directory to the user `postgres`, and checks that this user can
    /// write to it.
    fn change_owner(&self) -> Result<()> {
        if geteuid().is_root() {
            self.supervisor.run(Command::new("chown").arg(format!("{USER}:")).arg(&self.dir))?;
            let mut can_write = Command::new("setpriv");
            can_write.args(setpriv_options()).arg("test").arg("-w").arg(&self.dir);
            if self.supervisor.run(&mut can_write).is_err() {
                let dir = self.dir.display();
                return Err(format!(
                    "the user {USER} has no access to {dir}: choose another --dir"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Runs a program of PostgreSQL, as the user `postgres` if this is root. `setpriv` replaces
    /// itself by the program, so both have the same process id.
    fn as_user(&self, program: &str) -> Command {
        let program = self.programs.join(program);
        let mut command = if geteuid().is_root() {
            let mut command = Command::new("setpriv");
            command.args(setpriv_options()).arg(program);
            command
        } else {
            Command::new(program)
        };
        command.current_dir(&self.dir);
        command
    }

    fn pgbench(&self, workload: &Workload, duration: Duration, log: &Path) -> Command {
        let commit = match workload.level {
            Level::Quorum => "on",
            Level::Local => "local",
        };
        let clients = workload.in_flight.to_string();
        let threads = workload.in_flight.min(2).to_string();
        let seconds = (WARM_UP + duration).as_secs_f64().ceil().to_string();
        let mut command = Command::new(self.programs.join("pgbench"));
        command.env("PGOPTIONS", format!("-c synchronous_commit={commit}"));
        command.args(["-h", "127.0.0.1", "-U", USER, "-p", &self.port.to_string()]);
        command.args(["-n", "-M", "prepared", "-c", &clients, "-j", &threads, "-T", &seconds]);
        command.arg("-D").arg(format!("data={}", pgbench::record_of(workload.record_bytes)));
        command.arg("-f").arg(self.dir.join("append.sql"));
        command.arg("-l").arg("--log-prefix").arg(log.join("log")).arg(USER);
        command
    }
}

impl Target for Postgres {
    fn processes(&self) -> &[u32] {
        &self.processes
    }

    fn measure(&mut self, workload: &Workload, duration: Duration) -> Result<Figures> {
        let log = self.supervisor.make_dir("postgresql/pgbench")?;
        let output = self.supervisor.run(&mut self.pgbench(workload, duration, &log))?;
        if !output.lines().any(|line| line.starts_with("number of failed transactions: 0 ")) {
            return Err("pgbench reports failed transactions".into());
        }
        let figures = pgbench::read_logs(&log, duration);
        fs::remove_dir_all(&log)?;
        figures
    }

    fn prepare(&mut self) -> Result<()> {
        self.ask("TRUNCATE log")?;
        self.ask("CHECKPOINT").map(drop)
    }
}

fn setpriv_options() -> [&'static str; 6] {
    ["--reuid", USER, "--regid", USER, "--init-groups", "--"]
}
