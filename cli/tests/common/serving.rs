//! Servers that run while a test talks to them.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::http::Response;
use super::processes::send_signal;
use super::{SEGMENT, Scratch, bare, cairnlog, without_variables};

/// The flags with which `serve` takes free ports on the loopback interface.
pub(crate) const ANY_PORTS: [&str; 4] = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"];
/// After this time a test fails instead of waiting on.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// But only after this many attempts: the machine may have been too busy to run the test.
const ATTEMPTS_MIN: usize = 20;

/// Repeats `ask` until it succeeds. Panics after [`TIMEOUT`].
pub(crate) fn eventually<T>(what: &str, ask: impl FnMut() -> Result<T, String>) -> T {
    within(TIMEOUT, what, ask)
}

/// Repeats `ask` until it succeeds. Panics after the time `most`, but not before [`ATTEMPTS_MIN`]
/// attempts.
pub(crate) fn within<T>(
    most: Duration,
    what: &str,
    mut ask: impl FnMut() -> Result<T, String>,
) -> T {
    let start = Instant::now();
    for look in 1.. {
        match ask() {
            Ok(response) => return response,
            Err(reason) => {
                assert!(start.elapsed() < most || look < ATTEMPTS_MIN, "{what}: {reason}")
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    unreachable!("the loop has no end")
}

/// Starts a single server on free ports, and waits until it is ready.
pub(crate) fn serve_directory(directory: &Path, flags: &[&str]) -> Node {
    Node::start_ready(cairnlog("serve", directory).args(ANY_PORTS).args(flags))
}

/// [`serve_directory`] for the log of a temporary directory.
pub(crate) fn serve(scratch: &Scratch, flags: &[&str]) -> Node {
    serve_directory(&scratch.log(), flags)
}

/// [`serve_directory`] with the segments of [`SEGMENT`].
pub(crate) fn serve_short_segments(directory: &Path, flags: &[&str]) -> Node {
    serve_directory(directory, &[&SEGMENT[..], flags].concat())
}

/// [`serve_directory`] for a test that waits for a job of the lowest priority, which the other
/// tests would starve. Outside of a CPU cgroup, Linux gives each session its own share of the
/// processors.
pub(crate) fn serve_in_own_session(directory: &Path, flags: &[&str]) -> Node {
    let mut command = without_variables("setsid");
    command.args([env!("CARGO_BIN_EXE_cairnlog"), "serve", "--dir"]).arg(directory);
    Node::start_ready(command.args(ANY_PORTS).args(flags).stdin(Stdio::null()))
}

/// A running server. It is killed when this is dropped.
pub(crate) struct Node {
    child: Child,
    /// The QUIC address, as `host:port`.
    pub(crate) quic: String,
    pub(crate) http: String,
    /// The lines on standard error so far.
    said: Arc<Mutex<Vec<String>>>,
}

impl Node {
    /// Starts a server, and waits until it reports its addresses.
    pub(crate) fn start(command: &mut Command) -> Node {
        let (mut node, serving) = Node::spawn(command);
        let Ok(line) = serving.recv_timeout(TIMEOUT) else {
            let _ = node.child.kill();
            panic!("the server did not start: {:?}", node.child.wait());
        };
        let behind = |word: &str, key: &str| {
            let rest = line.split(word).nth(1).or_else(|| line.split(key).nth(1));
            let rest = rest.expect("an address in the line");
            rest.split([',', '"']).next().unwrap_or_default().trim().to_owned()
        };
        node.quic = behind("QUIC ", "\"quic\":\"");
        node.http = behind("HTTP http://", "\"http\":\"");
        node
    }

    /// Starts a server, and waits until it is ready.
    pub(crate) fn start_ready(command: &mut Command) -> Node {
        let node = Node::start(command);
        node.wait_until_ready();
        node
    }

    /// Starts a server with this address for HTTP, and does not wait for its log.
    pub(crate) fn start_opening(command: &mut Command, http: &str) -> Node {
        let (mut node, _) = Node::spawn(command.args(["--http", http]));
        http.clone_into(&mut node.http);
        node
    }

    /// Starts a server without waiting. The receiver gets the line with its addresses.
    fn spawn(command: &mut Command) -> (Node, Receiver<String>) {
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (saying, serving) = channel();
        let said = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&said);
        // Reads to the end: otherwise the server would block on a full pipe.
        std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                eprintln!("{line}");
                heard.lock().unwrap().push(line.clone());
                if line.contains("serving: ") || line.contains("\"event\":\"serving\"") {
                    let _ = saying.send(line);
                }
            }
        });
        (Node { child, quic: String::new(), http: String::new(), said }, serving)
    }

    /// Waits for a line on standard error that contains all of these parts. Earlier lines count
    /// too.
    pub(crate) fn wait_for_log(&self, parts: &[&str]) -> String {
        eventually("a line on standard error", || {
            let lines = self.said.lock().unwrap();
            let found = lines.iter().find(|line| parts.iter().all(|part| line.contains(part)));
            found.cloned().ok_or_else(|| format!("{parts:?} is not in {lines:#?}"))
        })
    }

    /// All lines on standard error so far.
    pub(crate) fn log_lines(&self) -> Vec<String> {
        self.said.lock().unwrap().clone()
    }

    /// `cairnlog COMMAND --server ADDRESS`, for this server.
    pub(crate) fn client(&self, command: &str) -> Command {
        let mut client = bare(command);
        client.args(["--server", &self.quic]);
        client
    }

    /// The process id.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    /// Waits for the end of the process. Returns the exit code, or `None` if a signal killed it.
    pub(crate) fn wait(mut self) -> Option<i32> {
        let child = &mut self.child;
        eventually("the end of a server", || match child.try_wait().unwrap() {
            Some(status) => Ok(status.code()),
            None => Err("it runs".to_owned()),
        })
    }

    /// Stops the server with SIGTERM. The exit code must be 0.
    pub(crate) fn stop(self) {
        self.signal(Signal::TERM);
        assert_eq!(self.wait(), Some(0));
    }

    /// Kills the server with SIGKILL.
    pub(crate) fn kill(self) {
        self.signal(Signal::KILL);
        assert_eq!(self.wait(), None);
    }

    /// Sends an HTTP request. Returns the status code and the body, or the reason for a failure.
    pub(crate) fn get(&self, path: &str) -> Result<(u16, String), String> {
        self.get_within(path, TIMEOUT)
    }

    pub(crate) fn get_within(&self, path: &str, most: Duration) -> Result<(u16, String), String> {
        let ask = || {
            let mut stream = TcpStream::connect(&self.http)?;
            stream.set_read_timeout(Some(most))?;
            write!(stream, "GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")?;
            Response::read(stream)
        };
        let response = ask().map_err(|error| error.to_string())?;
        Ok((response.status, response.body))
    }

    /// `/status` as text. Tests that parse JSON do it themselves.
    pub(crate) fn status(&self) -> String {
        let (code, body) = self.get("/status").unwrap();
        assert_eq!(code, 200, "{body}");
        body
    }

    /// The complete rounds of a background job of log 1. `None` if the job is off.
    pub(crate) fn rounds_of(&self, job: &str) -> Option<u64> {
        let status: Value = serde_json::from_str(&self.status()).unwrap();
        let found = status["jobs"].as_array()?.iter().find(|one| one["name"] == job)?;
        found["rounds"].as_u64()
    }

    /// Waits until a background job has completed a round that began after this call.
    pub(crate) fn wait_for_round(&self, job: &str) {
        // The next round that ends may have begun already.
        let wanted = self.rounds_of(job).unwrap_or(0) + 2;
        eventually(&format!("a round of {job}"), || {
            if self.rounds_of(job) >= Some(wanted) { Ok(()) } else { Err(self.status()) }
        });
    }

    pub(crate) fn wait_until_ready(&self) {
        eventually("a node that is ready", || match self.get("/readyz")? {
            (200, _) => Ok(()),
            (_, reason) => Err(reason),
        });
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The standard output of a command that succeeded.
pub(crate) fn text(output: Output) -> String {
    super::assert_code(&output, 0);
    String::from_utf8(output.stdout).unwrap()
}
