//! The supervisor: a helper process between the worker (`cairnlog work`) and the user's command. It
//! is this same executable, started with [`ARGUMENT`].
//!
//! The supervisor starts the command in a new process group, and joins that group. It therefore
//! sees every signal sent to the group, which the command's exit code would not reveal. The
//! supervisor's standard input is a socket to the worker. When the worker dies, in whatever way,
//! the socket closes, and the supervisor kills the group and its other descendants. It adopts
//! orphans, so that none escapes.
//!
//! The worker sends one byte, with the standard input and output for the command attached. The
//! supervisor sends one [`Report`] per line, as JSON. The worker kills the supervisor when it is
//! done with the command.

use std::ffi::OsString;
use std::io::{self, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process_group, setpgid, wait};
use serde::{Deserialize, Serialize};
use signal_hook::consts::{
    SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTTIN, SIGTTOU, SIGUSR1, SIGUSR2,
};

use super::descendants::{is_in_group, signal_outside_of_group};
use super::signal_watch::{Received, SignalWatch};
use crate::exit::{Context, Failure};
use crate::signals::is_ignored;

/// The first argument of a supervisor. The command follows.
pub(crate) const ARGUMENT: &str = "__supervise";
/// Signals that end a process unless it handles them.
const TERMINATING_SIGNALS: [i32; 7] = [SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM];
/// Signals that suspend a background process group when it uses the terminal.
const TERMINAL_SIGNALS: [i32; 2] = [SIGTTIN, SIGTTOU];

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// The command has started. `pid` is also the id of its process group.
    Started {
        pid: i32,
    },
    NotStarted {
        error: String,
    },
    /// The command was suspended, because it tried to use the terminal from the background.
    NeedsTerminal,
    Ended(Ended),
}

/// How the command exited, and which signals its process group received before that.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Ended {
    /// The exit code. `None` if a signal killed the command.
    pub(super) code: Option<i32>,
    /// The signal that killed the command.
    pub(super) killed_by: Option<i32>,
    /// A signal that a process outside of the group sent to the group.
    pub(super) signal_from_outside: Option<i32>,
    /// A signal that a member of the group sent, as scripts do with `kill 0` to end background
    /// jobs.
    pub(super) signal_from_inside: Option<i32>,
}

/// Runs the supervisor for the command in the arguments of this process.
pub(crate) fn run() -> Result<(), Failure> {
    let command: Vec<OsString> = std::env::args_os().skip(2).collect();
    supervise(&command).context("the helper process of `cairnlog work` failed")
}

fn supervise(command: &[OsString]) -> io::Result<()> {
    let worker = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Ignored signals get no handler, so that the command inherits them as ignored (`nohup`).
    let watched = TERMINATING_SIGNALS
        .into_iter()
        .chain(TERMINAL_SIGNALS)
        .filter(|signal| !is_ignored(*signal));
    let mut signals = SignalWatch::new(watched.chain([SIGCHLD]))?;
    let [input, output] = receive_files(&worker)?;
    // Adopt orphaned descendants, so that they can still be found and killed. Best effort.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
    let group = match start(command, input, output) {
        Ok(group) => group,
        Err(error) => return send(&worker, &Report::NotStarted { error: error.to_string() }),
    };
    // Join the command's group. This fails only if the group is already gone.
    let _ = setpgid(None, Some(group));
    let result = watch(&worker, group, &mut signals);
    // Reached only after an error. Normally the worker kills this process, or the worker dies and
    // the thread in `watch` kills the group.
    kill_command(group);
    result
}

fn kill_command(group: Pid) {
    signal_outside_of_group(getpid(), group, Signal::KILL);
    // The group is killed last, because this process may be in the group.
    let _ = kill_process_group(group, Signal::KILL);
}

/// Receives the command's standard input and output from the worker.
fn receive_files(worker: &UnixStream) -> io::Result<[OwnedFd; 2]> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    recvmsg(worker, &mut [IoSliceMut::new(&mut byte)], &mut attached, RecvFlags::empty())?;
    let mut files = Vec::new();
    for message in attached.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            files.extend(received);
        }
    }
    for file in &files {
        fcntl_setfd(file, FdFlags::CLOEXEC)?;
    }
    files.try_into().map_err(|_| {
        io::Error::other(
            "it did not receive the file descriptors for the command's stdin and stdout",
        )
    })
}

/// Starts the command in a new process group, and closes this process's copies of both files.
fn start(command: &[OsString], input: OwnedFd, output: OwnedFd) -> io::Result<Pid> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(input).stdout(output).process_group(0);
    Ok(Pid::from_child(&command.spawn()?))
}

/// Reports on the command, and kills its group if the worker dies.
fn watch(worker: &UnixStream, group: Pid, signals: &mut SignalWatch) -> io::Result<()> {
    let mut worker_socket = worker.try_clone()?;
    let watchdog = thread::Builder::new().spawn(move || {
        // The worker sends nothing more, so this returns when its end of the socket closes.
        let _ = worker_socket.read_exact(&mut [0]);
        kill_command(group);
    })?;
    send(worker, &Report::Started { pid: group.as_raw_pid() })?;
    let ended = wait_for_end(worker, group, signals)?;
    // Leave the command's group, so that the group exists only while leftover processes remain.
    setpgid(None, None)?;
    send(worker, &Report::Ended(ended))?;
    // Reap adopted orphans until none is left, because a zombie would keep the group alive.
    while matches!(wait(WaitOptions::empty()), Ok(_) | Err(Errno::INTR)) {}
    watchdog.join().map_err(|_| io::Error::other("a thread has panicked"))
}

/// Waits until the command exits, and records the signals that its group receives meanwhile.
fn wait_for_end(worker: &UnixStream, group: Pid, signals: &mut SignalWatch) -> io::Result<Ended> {
    let mut ended = Ended::default();
    let mut received: Vec<Received> = Vec::new();
    loop {
        let status = match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            Err(Errno::INTR) => continue,
            // The status is that of an adopted orphan, not of the command.
            Ok(Some((adopted, _))) if adopted != group => continue,
            waited => waited?.map(|(_, status)| status),
        };
        // Collect signals after the `wait`, so that a signal that killed the command is included.
        received.extend(signals.pending());
        let stopped_by = status.and_then(|status| status.stopping_signal());
        let mut needs_terminal =
            stopped_by.is_some_and(|signal| TERMINAL_SIGNALS.contains(&signal));
        let mut has_child_changed = false;
        for Received { signal, sender } in received.drain(..) {
            match signal {
                SIGCHLD => has_child_changed = true,
                signal if TERMINAL_SIGNALS.contains(&signal) => needs_terminal = true,
                signal if is_sent_by_group(group, sender) => {
                    ended.signal_from_inside = Some(signal)
                }
                signal => ended.signal_from_outside = Some(signal),
            }
        }
        if needs_terminal {
            send(worker, &Report::NeedsTerminal)?;
        }
        match status {
            Some(status) if status.exited() || status.signaled() => {
                ended.code = status.exit_status();
                ended.killed_by = status.terminating_signal();
                return Ok(ended);
            }
            // The SIGCHLD may refer to a change after the `wait` above, so poll again without
            // blocking.
            _ if has_child_changed => {}
            _ => received.extend(signals.wait()),
        }
    }
}

/// Whether a member of the group has sent a signal.
fn is_sent_by_group(group: Pid, sender: Option<Pid>) -> bool {
    sender.is_some_and(|sender| sender == group || is_in_group(sender, group))
}

fn send(mut worker: &UnixStream, report: &Report) -> io::Result<()> {
    let line = serde_json::to_string(report)? + "\n";
    worker.write_all(line.as_bytes())
}
