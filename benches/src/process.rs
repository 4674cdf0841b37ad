//! Child processes of a benchmark, and the directory for their files.
//!
//! Invariants
//!  N1. `Supervisor::stop_all` stops every started process, with its children: each process leads a
//!      process group. The programs call it before they exit, and on Ctrl-C and SIGTERM.
//!                                                       test `no_process_outlives_the_supervisor`
//!  N2. No process starts after `stop_all`.              test `no_process_starts_after_the_end`
//!  N3. Only a child that was not waited for gets a signal, so the process id cannot belong to
//!      another process.
//!                                                       test `a_server_is_killed_once`

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};

use crate::Result;

/// Time for servers to stop after SIGINT. Then they are killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time for a server to become ready.
const READY_TIME_MAX: Duration = Duration::from_secs(30);

/// Starts child processes, and stops them all at the end.
#[derive(Debug)]
pub struct Supervisor {
    program: &'static str,
    dir: PathBuf,
    children: Mutex<Children>,
}

#[derive(Debug, Default)]
struct Children {
    servers: Vec<Child>,
    /// Process groups of running commands.
    commands: Vec<Pid>,
    has_stopped: bool,
}

impl Supervisor {
    /// Makes a new directory in `parent`. All users can enter it, because PostgreSQL does not run
    /// as root. `program` is the name of the benchmark.
    pub fn new(parent: &Path, program: &'static str) -> Result<Arc<Self>> {
        let dir = parent.join(format!("cairnlog-{program}-{}", std::process::id()));
        fs::create_dir(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
        let dir = fs::canonicalize(dir)?;
        Ok(Arc::new(Self { program, dir, children: Mutex::default() }))
    }

    /// Starts a thread that stops all processes on SIGINT or SIGTERM, and then exits with code 130.
    pub fn stop_on_signals(self: &Arc<Self>) -> Result<()> {
        let supervisor = Arc::clone(self);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let entered = runtime.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        drop(entered);
        thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => (),
                    _ = terminate.recv() => (),
                }
            });
            eprintln!("{}: stopping", supervisor.program);
            supervisor.stop_all();
            std::process::exit(130);
        });
        Ok(())
    }

    /// The directory for all files of this run.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Makes a new subdirectory.
    pub fn make_dir(&self, name: &str) -> Result<PathBuf> {
        let dir = self.dir.join(name);
        fs::create_dir(&dir)?;
        Ok(dir)
    }

    /// Starts a server. Its output goes to the file `log`. Returns its process id.
    pub fn start_server(&self, command: &mut Command, log: &Path) -> Result<u32> {
        let log = File::create(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let mut children = self.children();
        let child = spawn(&children, command)?;
        let id = child.id();
        children.servers.push(child);
        Ok(id)
    }

    /// Starts a helper process. It writes a line when it is ready, and then responds to each line
    /// with a line. It ends when the `Helper` is dropped.
    pub fn start_helper(&self, command: &mut Command) -> Result<Helper> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut children = self.children();
        let mut child = spawn(&children, command)?;
        let pipes = (child.stdin.take(), child.stdout.take());
        children.servers.push(child);
        drop(children);
        let (Some(input), Some(output)) = pipes else { return Err("a pipe is missing".into()) };
        Ok(Helper { input, output: BufReader::new(output) })
    }

    /// Sends a signal to a server and its children.
    pub fn signal(&self, id: u32, signal: Signal) -> Result<()> {
        let children = self.children();
        let server = children.servers.iter().find(|server| server.id() == id);
        let server = server.ok_or_else(|| format!("no server has the process id {id}"))?;
        Ok(kill_process_group(group_of(server), signal)?)
    }

    /// Kills a server and its children with SIGKILL.
    pub fn kill(&self, id: u32) -> Result<()> {
        self.end(id, Signal::KILL)
    }

    /// Sends a signal that ends a server, and waits for its end.
    pub fn end(&self, id: u32, signal: Signal) -> Result<()> {
        self.signal(id, signal)?;
        let mut children = self.children();
        let position = children.servers.iter().position(|server| server.id() == id);
        let killed = position.map(|position| children.servers.swap_remove(position));
        drop(children);
        killed.ok_or("another thread has killed the server")?.wait()?;
        Ok(())
    }

    /// Runs a command and returns its output. If the command fails, the error has the last line of
    /// its standard error.
    pub fn run(&self, command: &mut Command) -> Result<String> {
        let output = self.output(command)?;
        if output.status.success() {
            return Ok(String::from_utf8(output.stdout)?);
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        let last_line = errors.trim_end().rsplit('\n').next().unwrap_or_default();
        let program = command.get_program().to_string_lossy();
        Err(format!("{program} ended with {}: {last_line}", output.status).into())
    }

    fn output(&self, command: &mut Command) -> Result<Output> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut children = self.children();
        let child = spawn(&children, command)?;
        let group = group_of(&child);
        children.commands.push(group);
        drop(children);
        let output = child.wait_with_output();
        self.children().commands.retain(|running| *running != group);
        Ok(output?)
    }

    /// Stops all processes and removes the directory. A second call does nothing.
    pub fn stop_all(&self) {
        let mut children = self.children();
        if std::mem::replace(&mut children.has_stopped, true) {
            return;
        }
        let groups: Vec<Pid> = children.servers.iter().map(group_of).collect();
        // SIGINT is a fast, orderly shutdown for PostgreSQL, and the same as SIGTERM for the
        // others. An error means that the group has already ended.
        for group in groups.iter().chain(&children.commands) {
            let _ended = kill_process_group(*group, Signal::INT);
        }
        let started = Instant::now();
        let is_running = |child: &mut Child| matches!(child.try_wait(), Ok(None));
        while children.servers.iter_mut().any(is_running) && started.elapsed() < STOP_TIME_MAX {
            thread::sleep(POLL_INTERVAL);
        }
        // Commands too: `output` waits until no child holds the pipe, and a child may ignore
        // SIGINT.
        for group in groups.iter().chain(&children.commands) {
            let _ended = kill_process_group(*group, Signal::KILL);
        }
        for child in &mut children.servers {
            let _ended = child.wait();
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("{}: cannot remove {}: {error}", self.program, self.dir.display());
        }
    }

    fn children(&self) -> MutexGuard<'_, Children> {
        self.children.lock()
    }
}

/// Each child leads its own group: `process_group(0)`.
fn group_of(child: &Child) -> Pid {
    Pid::from_child(child)
}

fn spawn(children: &Children, command: &mut Command) -> Result<Child> {
    if children.has_stopped {
        return Err("the benchmark is stopping".into());
    }
    let program = command.get_program().to_string_lossy().into_owned();
    command.spawn().map_err(|error| format!("{program}: {error}").into())
}

/// The pipes to a helper process.
#[derive(Debug)]
pub struct Helper {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Helper {
    /// Sends a line.
    pub fn send(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.input, "{line}")?)
    }

    /// Receives the next line.
    pub fn receive(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.output.read_line(&mut line)? == 0 {
            return Err("a helper process has ended".into());
        }
        Ok(line.trim_end().to_owned())
    }

    /// Sends a line, and waits for the response.
    pub fn ask(&mut self, line: &str) -> Result<String> {
        self.send(line)?;
        self.receive()
    }
}

/// Calls `is_ready` until it returns true, for at most 30 s. A timeout has the last error.
pub fn wait_until(what: &str, mut is_ready: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    loop {
        let response = is_ready();
        if let Ok(true) = response {
            return Ok(());
        }
        if started.elapsed() > READY_TIME_MAX {
            let why = response.err().map_or(String::new(), |error| format!(": {error}"));
            return Err(format!("{what} is not ready after {READY_TIME_MAX:?}{why}").into());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Finds a port of 127.0.0.1 that is free for TCP and UDP. If another process takes it first, the
/// server does not start.
pub fn free_port() -> Result<u16> {
    loop {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let port = listener.local_addr()?.port();
        if UdpSocket::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper() -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & wait"]);
        command
    }

    #[test]
    fn no_process_outlives_the_supervisor() {
        let parent =
            std::env::temp_dir().join(format!("cairnlog-supervisor-{}", std::process::id()));
        fs::create_dir(&parent).expect("the temporary directory is writable");
        let supervisor = Supervisor::new(&parent, "test").expect("it is new");
        let log = supervisor.dir.join("log");
        let id = supervisor.start_server(&mut sleeper(), &log).expect("every system has sh");
        let command = thread::spawn({
            let supervisor = Arc::clone(&supervisor);
            move || supervisor.run(&mut sleeper())
        });
        while supervisor.children().commands.is_empty() {
            thread::sleep(POLL_INTERVAL);
        }
        supervisor.stop_all();
        assert!(!Path::new(&format!("/proc/{id}")).exists(), "the process has ended");
        assert!(command.join().expect("no panic").is_err(), "the command was stopped");
        assert!(!supervisor.dir.exists());
        fs::remove_dir(&parent).expect("nothing else is in it");
    }

    #[test]
    fn no_process_starts_after_the_end() {
        let parent = std::env::temp_dir().join(format!("cairnlog-ended-{}", std::process::id()));
        fs::create_dir(&parent).expect("the temporary directory is writable");
        let supervisor = Supervisor::new(&parent, "test").expect("it is new");
        supervisor.stop_all();
        assert!(supervisor.run(&mut sleeper()).is_err());
        assert!(supervisor.start_server(&mut sleeper(), &parent.join("log")).is_err());
        fs::remove_dir_all(&parent).expect("this test made it");
    }

    #[test]
    fn a_server_is_killed_once() {
        let parent = std::env::temp_dir().join(format!("cairnlog-killed-{}", std::process::id()));
        fs::create_dir(&parent).expect("the temporary directory is writable");
        let supervisor = Supervisor::new(&parent, "test").expect("it is new");
        let id = supervisor
            .start_server(&mut sleeper(), &supervisor.dir.join("log"))
            .expect("it starts");
        supervisor.kill(id).expect("it runs");
        assert!(!Path::new(&format!("/proc/{id}")).exists(), "the process has ended");
        assert!(supervisor.kill(id).is_err());
        assert!(supervisor.signal(id, Signal::INT).is_err());
        supervisor.stop_all();
        fs::remove_dir(&parent).expect("nothing else is in it");
    }

    #[test]
    fn a_helper_responds_until_it_ends() {
        let parent = std::env::temp_dir().join(format!("cairnlog-helper-{}", std::process::id()));
        fs::create_dir(&parent).expect("the temporary directory is writable");
        let supervisor = Supervisor::new(&parent, "test").expect("it is new");
        let mut command = Command::new("sh");
        command.args(["-c", "echo ready; read a; echo \"$a$a\""]);
        let mut helper = supervisor.start_helper(&mut command).expect("every system has sh");
        assert_eq!(helper.receive().expect("it is ready"), "ready");
        assert_eq!(helper.ask("x").expect("it answers"), "xx");
        assert!(helper.receive().is_err());
        supervisor.stop_all();
        fs::remove_dir(&parent).expect("nothing else is in it");
    }
}
