//! The worker's handle to the user's command. The command's parent is the supervisor, which reports
//! over a socket and kills the command if the worker dies.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::time::{sleep, timeout};

use super::descendants::{outside_of_group, signal_outside_of_group};
use super::supervisor::{ARGUMENT, Report};

/// The grace period between SIGTERM and SIGKILL.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running command. Dropping the handle kills the supervisor. It also kills the command's
/// processes, unless the command has already exited.
pub(super) struct CommandHandle {
    supervisor: Child,
    socket: tokio::net::UnixStream,
    /// Bytes read from the socket but not yet parsed. Each report is one line of JSON.
    received: Vec<u8>,
    /// The process group of the command, once it has started.
    group: Option<Pid>,
    has_exited: bool,
}

impl CommandHandle {
    /// Starts a command with extra environment variables. `files` are its stdin and stdout.
    pub(super) fn start(
        command: &[String],
        variables: &[(&str, &str)],
        files: [BorrowedFd<'_>; 2],
    ) -> io::Result<CommandHandle> {
        let (socket, other_end) = UnixStream::pair()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        let has_space = attached.push(SendAncillaryMessage::ScmRights(&files));
        assert!(has_space, "the buffer is sized for two file descriptors");
        // File descriptors can only be sent along with data, so send one dummy byte.
        sendmsg(&socket, &[IoSlice::new(&[0])], &mut attached, SendFlags::empty())?;
        socket.set_nonblocking(true)?;
        let socket = tokio::net::UnixStream::from_std(socket)?;

        let mut supervisor = Command::new(current_executable());
        supervisor.arg0("cairnlog").arg(ARGUMENT).args(command).envs(variables.iter().copied());
        supervisor.stdin(OwnedFd::from(other_end)).stdout(Stdio::null());
        // In its own process group, the supervisor does not receive the terminal's Ctrl-C.
        let supervisor = supervisor.process_group(0).spawn()?;
        Ok(CommandHandle {
            supervisor,
            socket,
            received: Vec::new(),
            group: None,
            has_exited: false,
        })
    }

    /// The next report, or `None` if the supervisor has died. Cancel safe.
    pub(super) async fn next_report(&mut self) -> Option<Report> {
        let report = self.receive().await;
        match &report {
            Some(Report::Started { pid }) => self.group = Pid::from_raw(*pid),
            Some(Report::NeedsTerminal) => {}
            Some(Report::NotStarted { .. } | Report::Ended(_)) | None => self.has_exited = true,
        }
        report
    }

    async fn receive(&mut self) -> Option<Report> {
        loop {
            if let Some(end) = self.received.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.received.drain(..=end).collect();
                return serde_json::from_slice(&line).ok();
            }
            self.socket.readable().await.ok()?;
            let mut buffer = [0; 512];
            match self.socket.try_read(&mut buffer) {
                Ok(0) => return None,
                Ok(count) => self.received.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return None,
            }
        }
    }

    /// Sends SIGTERM to all of the command's processes, and SIGKILL to any that are still running
    /// after [`TERMINATE_TIMEOUT`].
    pub(super) async fn terminate(&mut self) {
        let Some(group) = self.group else { return };
        let supervisor = Pid::from_child(&self.supervisor);
        self.signal(group, Signal::TERM);
        // A stopped process handles SIGTERM only after it has been continued.
        self.signal(group, Signal::CONT);
        let all_exited = async {
            while !self.has_exited {
                self.next_report().await;
            }
            // The command has exited, but processes that it started may still be running.
            while test_kill_process_group(group).is_ok()
                || !outside_of_group(supervisor, group).is_empty()
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(TERMINATE_TIMEOUT, all_exited).await.is_err() {
            self.signal(group, Signal::KILL);
        }
    }

    fn signal(&self, group: Pid, signal: Signal) {
        signal_outside_of_group(Pid::from_child(&self.supervisor), group, signal);
        // This fails if the group has just exited.
        let _ = kill_process_group(group, signal);
    }
}

impl Drop for CommandHandle {
    fn drop(&mut self) {
        if let Some(group) = self.group
            && !self.has_exited
        {
            self.signal(group, Signal::KILL);
        }
        // The supervisor is killed before the socket closes, which it would mistake for the death
        // of the worker.
        let _ = self.supervisor.kill();
        let _ = self.supervisor.wait();
    }
}

/// The path of this executable. `/proc/self/exe` is preferred, because it refers to the running
/// binary even after an upgrade has replaced the file.
fn current_executable() -> PathBuf {
    let link = PathBuf::from("/proc/self/exe");
    if link.exists() {
        return link;
    }
    let first_argument = || std::env::args_os().next().unwrap_or_default().into();
    std::env::current_exe().unwrap_or_else(|_| first_argument())
}
