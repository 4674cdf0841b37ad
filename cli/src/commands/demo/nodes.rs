//! The three server processes of the demo. Nodes are numbered from 1.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cairnlog_engine::offline::{Inspected, inspect};
use cairnlog_format::segment::file_name;
use cairnlog_replication::{Client, ClientConfig, Role, Status, make_development_certificates};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::commands::connecting;
use crate::exit::{Context, Failure};

pub(super) const NODES: usize = 3;
/// Time limit for each step, such as an election.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between status requests. Each one opens a connection, so a shorter interval would load
/// the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

struct Addresses {
    quic: String,
    http: String,
}

/// Three servers as processes on this machine. Dropping `Nodes` kills them, and removes the
/// directory.
pub(super) struct Nodes {
    directory: TempDir,
    addresses: Vec<Addresses>,
    running: BTreeMap<usize, Child>,
}

impl Nodes {
    pub(super) fn start() -> Result<Nodes, Failure> {
        let directory = tempfile::Builder::new().prefix("cairnlog-demo-").tempdir();
        let directory = directory.context("cannot create a temporary directory")?;
        make_development_certificates(&directory.path().join("tls"), NODES as u64)
            .context(directory.path().display())?;
        let addresses = free_addresses().context("cannot find a free port")?;
        let mut nodes = Nodes { directory, addresses, running: BTreeMap::new() };
        for node in 1..=NODES {
            nodes.start_node(node)?;
        }
        Ok(nodes)
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Connects to `node`, or to all nodes if it is `None`.
    pub(super) async fn client(
        &self,
        node: Option<usize>,
        deadline: Duration,
    ) -> Result<Client, Failure> {
        let addresses = match node {
            Some(node) => &self.addresses[node - 1..node],
            None => &self.addresses[..],
        };
        let config = ClientConfig::new(addresses.iter().map(|addresses| &addresses.quic));
        let config = config.with_tls_folder(self.directory.path().join("tls/client"));
        Ok(Client::connect(config.with_deadline(deadline)).await?)
    }

    fn log_directory(&self, node: usize) -> PathBuf {
        self.directory.path().join(format!("node-{node}"))
    }

    pub(super) fn start_node(&mut self, node: usize) -> Result<(), Failure> {
        let child = self.spawn(node).context("cannot start a server")?;
        self.running.insert(node, child);
        Ok(())
    }

    fn spawn(&self, node: usize) -> io::Result<Child> {
        let directory = self.directory.path();
        let mut command = Command::new(std::env::current_exe()?);
        // The user's settings must not affect the demo's servers.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("CAIRNLOG_") {
                command.env_remove(name);
            }
        }
        command.args(["serve", "--segment-bytes", "1MiB", "--node-id", &node.to_string()]);
        // The demo compares the files, and each node would compress its own at another time.
        command.args(["--pack", "off"]);
        command
            .arg("--dir")
            .arg(self.log_directory(node))
            .args(["--http", &self.addresses[node - 1].http]);
        command.arg("--tls-dir").arg(directory.join(format!("tls/node-{node}")));
        for (number, Addresses { quic, .. }) in (1..).zip(&self.addresses) {
            command.arg("--peer").arg(format!("{number}={quic}"));
        }
        let log = directory.join(format!("node-{node}.log"));
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, node: usize) -> Result<(), Failure> {
        let Some(mut child) = self.running.remove(&node) else { return Ok(()) };
        child.kill().and_then(|()| child.wait()).map(drop).context("cannot kill a server")
    }

    /// Waits for a leader, and returns its number.
    pub(super) async fn leader(&self) -> Result<usize, Failure> {
        self.wait_for_node("there is no leader", Status::is_leader).await
    }

    /// Waits until a node is a follower and ready.
    pub(super) async fn wait_for_follower(&self, node: usize) -> Result<(), Failure> {
        let is_follower =
            |status: &Status| status.node_id == node as u64 && status.role == Role::Follower;
        self.wait_for_node("the restarted node has not rejoined as a follower", is_follower)
            .await
            .map(drop)
    }

    /// Waits for a node that is ready and matches `is_wanted`. Returns its number, or fails with
    /// `timeout_text` after [`STEP_TIMEOUT`].
    async fn wait_for_node(
        &self,
        timeout_text: &str,
        is_wanted: impl Fn(&Status) -> bool,
    ) -> Result<usize, Failure> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            for node in self.running.keys() {
                // A node that does not respond counts as not ready.
                let status = self.status(*node).await.unwrap_or_default();
                if status.is_ready && is_wanted(&status) {
                    return Ok(*node);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("{timeout_text} after {} s", STEP_TIMEOUT.as_secs()).into())
    }

    async fn status(&self, node: usize) -> Result<Status, Failure> {
        let client = self.client(Some(node), STATUS_TIMEOUT).await?;
        let status = client.status_of(&self.addresses[node - 1].quic).await;
        client.close().await;
        connecting::parse_status(&status?)
    }

    /// Stops all servers, and compares the segments that all of them have sealed. Returns the
    /// number of these segments.
    pub(super) fn stop_and_compare(&mut self) -> Result<usize, Failure> {
        for child in self.running.values() {
            kill_process(Pid::from_child(child), Signal::TERM).context("cannot stop a server")?;
        }
        for (_, mut child) in std::mem::take(&mut self.running) {
            child.wait().context("cannot stop a server")?;
        }
        let first = sealed_segments(&self.log_directory(1))?;
        let mut count = first.len();
        for node in 2..=NODES {
            let segments = sealed_segments(&self.log_directory(node))?;
            // Nodes may have sealed different numbers of segments, so compare the common prefix.
            count = count.min(segments.len());
            if !segments.iter().zip(&first).all(|(segment, expected)| segment == expected) {
                let text = "differ from those of node 1";
                return Err(Failure::no(format!("the sealed segments of node {node} {text}")));
            }
        }
        Ok(count)
    }
}

impl Drop for Nodes {
    /// Kills the servers that still run.
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // The process may have ended already.
            let _ended = child.kill().and_then(|()| child.wait());
        }
    }
}

/// Finds free ports for all nodes.
fn free_addresses() -> io::Result<Vec<Addresses>> {
    let mut addresses = Vec::new();
    // All sockets stay open until the end, so that the ports differ.
    let mut sockets = Vec::new();
    for _ in 0..NODES {
        let udp = UdpSocket::bind("127.0.0.1:0")?;
        let tcp = TcpListener::bind("127.0.0.1:0")?;
        let quic = udp.local_addr()?.to_string();
        let http = tcp.local_addr()?.to_string();
        addresses.push(Addresses { quic, http });
        sockets.push((udp, tcp));
    }
    Ok(addresses)
}

/// The content of all sealed segments, by segment number.
fn sealed_segments(directory: &Path) -> Result<BTreeMap<u64, Vec<u8>>, Failure> {
    let mut sealed = Vec::new();
    let mut visit = |found| {
        // A segment is sealed (complete and immutable) if it has a valid trailer.
        if let Inspected::Segment { number, trailer: Ok(_), .. } = found {
            sealed.push(number);
        }
        ControlFlow::Continue(())
    };
    inspect(directory, &mut visit).map_err(|error| Failure::open(directory, &error))?;
    let read = |number| Ok((number, fs::read(directory.join(file_name(number)))?));
    sealed.into_iter().map(read).collect::<io::Result<_>>().context(directory.display())
}
