//! An etcd for one test: a single member on free loopback ports, with a temporary folder.
//!
//! A test that starts one has `#[ignore = "needs etcd"]`, and fails without the program `etcd`.
#![allow(dead_code, reason = "each test binary uses its part")]

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

pub(crate) struct Etcd {
    /// The URL for clients.
    pub(crate) url: String,
    folder: TempDir,
    flags: Vec<String>,
    running: Option<Child>,
}

impl Etcd {
    pub(crate) fn start() -> Etcd {
        Etcd::start_with("http", &[])
    }

    /// Starts it with this URL scheme for clients, and more flags.
    pub(crate) fn start_with(scheme: &str, flags: &[&str]) -> Etcd {
        if let Err(error) = Command::new("etcd").arg("--version").output() {
            panic!("cannot run `etcd` ({error}): install it (on Debian: apt install etcd-server)");
        }
        let folder = tempfile::tempdir().unwrap();
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        let mut etcd = Etcd { url: format!("{scheme}://{free}"), folder, flags, running: None };
        etcd.start_again();
        etcd
    }

    /// Starts it again on the same ports, with its data.
    pub(crate) fn start_again(&mut self) {
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(self.folder.path().join("data")).args(&self.flags);
        command.args(["--listen-client-urls", &self.url, "--advertise-client-urls", &self.url]);
        // The cluster has a single member.
        command.args(["--listen-peer-urls", "http://127.0.0.1:0", "--log-level", "error"]);
        self.running = Some(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.is_there() {
            assert!(Instant::now() < deadline, "etcd does not answer");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Whether it responds. With TLS, whether it accepts connections.
    fn is_there(&self) -> bool {
        match self.url.strip_prefix("https://") {
            Some(address) => TcpStream::connect(address).is_ok(),
            None => {
                self.ask("GET", "/health", "").is_some_and(|response| response.contains("\"true\""))
            }
        }
    }

    /// Sends a request and returns the response with its headers.
    pub(crate) fn ask(&self, method: &str, path: &str, body: &str) -> Option<String> {
        let mut stream = TcpStream::connect(self.url.strip_prefix("http://")?).ok()?;
        let length = body.len();
        let question =
            format!("{method} {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(question.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response)
    }

    /// Kills it with SIGKILL.
    pub(crate) fn kill(&mut self) {
        if let Some(mut running) = self.running.take() {
            running.kill().unwrap();
            running.wait().unwrap();
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}
