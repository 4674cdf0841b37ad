//! A Cairnlog cluster: nodes started with `cairnlog serve`, and loads by `cairnlog bench`.
//!
//! Node 1 is the leader, unless the nodes elect one. All options have their defaults, except
//! `--coordination` and `--retain-bytes`. Nodes talk QUIC with certificates of `cert create`.
//! When a `Cluster` is dropped, its nodes are killed and their files removed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::process::{Supervisor, free_port, wait_until};
use crate::report::Figures;
use crate::{Result, http};

/// Configuration of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterConfig {
    /// Name of its directory.
    pub name: &'static str,
    /// Number of nodes.
    pub nodes: usize,
    /// `--retain-bytes`. `None`: nodes keep all records.
    pub retain: Option<&'static str>,
    /// Whether the nodes elect their leader. Several logs need that, except on a single node.
    pub elects: bool,
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    supervisor: Arc<Supervisor>,
    program: PathBuf,
    config: ClusterConfig,
    dir: PathBuf,
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    address: String,
    http_port: u16,
    /// `None`: the node is not running.
    process: Option<u32>,
}

/// A load of `cairnlog bench`, over one connection.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Ack level: `quorum` or `local`.
    pub ack: &'static str,
    /// Size of each record.
    pub record_bytes: usize,
    /// Number of appends in flight.
    pub in_flight: usize,
}

/// Where a load appends.
#[derive(Clone, Copy, Debug)]
pub enum Destination {
    /// The log with this number, without a stream.
    Log(u32),
    /// The stream with this name. The load creates it.
    Stream(&'static str),
}

/// The result of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadResult {
    /// Appends per second, and the percentiles of the latency.
    pub figures: Figures,
    /// The longest latency.
    pub max_ns: f64,
}

/// A follower in the status of the leader.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Follower {
    /// All records below this LSN are durable on the follower.
    pub durable_lsn: u64,
    /// Bytes of the log that are not durable on the follower.
    pub behind_bytes: u64,
    /// Milliseconds since the follower last had all records.
    pub behind_ms: u64,
    /// Whether appends at level `all` wait for the follower.
    pub in_service: bool,
    /// Whether the leader is connected to the follower.
    pub is_connected: bool,
}

impl Cluster {
    /// Makes certificates and starts the nodes. Returns when node 1 leads and all other nodes
    /// follow.
    pub fn start(
        supervisor: &Arc<Supervisor>,
        program: &Path,
        config: ClusterConfig,
    ) -> Result<Self> {
        let dir = supervisor.make_dir(config.name)?;
        let mut cert = command(program);
        cert.args(["cert", "create", "--nodes", &config.nodes.to_string(), "--out"]);
        supervisor.run(cert.arg(dir.join("tls")))?;
        let mut nodes = Vec::new();
        for _ in 0..config.nodes {
            let address = format!("127.0.0.1:{}", free_port()?);
            let http_port = free_port()?;
            nodes.push(Node { address, http_port, process: None });
        }
        let supervisor = Arc::clone(supervisor);
        let program = program.to_path_buf();
        let mut cluster = Self { supervisor, program, config, dir, nodes };
        for node in 1..=config.nodes {
            cluster.start_node(node)?;
        }
        wait_until("Cairnlog", || cluster.is_complete())?;
        Ok(cluster)
    }

    /// Starts a node. Does not wait until the node is ready.
    pub fn start_node(&mut self, node: usize) -> Result<()> {
        self.start_node_with(node, &[])
    }

    /// Stops a node with SIGTERM, and starts it with additional flags. Returns when the cluster is
    /// ready.
    pub fn restart_node(&mut self, node: usize, flags: &[&str]) -> Result<()> {
        let process = self.nodes[node - 1].process.take().ok_or("the node is not running")?;
        self.supervisor.end(process, Signal::TERM)?;
        self.start_node_with(node, flags)?;
        wait_until("Cairnlog", || self.is_complete())
    }

    fn start_node_with(&mut self, node: usize, flags: &[&str]) -> Result<()> {
        let mut serve = command(&self.program);
        serve.arg("serve").args(flags).arg("--dir").arg(self.dir_of(node));
        serve.arg("--node-id").arg(node.to_string());
        serve.arg("--http").arg(format!("127.0.0.1:{}", self.nodes[node - 1].http_port));
        serve.arg("--tls-dir").arg(self.dir.join(format!("tls/node-{node}")));
        if let Some(retain) = self.config.retain {
            serve.args(["--retain-bytes", retain]);
        }
        if !self.config.elects {
            // So that node 1 stays the leader.
            serve.args(["--coordination", "manual"]);
        }
        if let [single] = &self.nodes[..] {
            serve.arg("--listen").arg(&single.address);
        } else {
            for (position, node) in self.nodes.iter().enumerate() {
                serve.arg("--peer").arg(format!("{}={}", position + 1, node.address));
            }
        }
        let process =
            self.supervisor.start_server(&mut serve, &self.dir.join(format!("{node}.log")))?;
        self.nodes[node - 1].process = Some(process);
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub fn kill_node(&mut self, node: usize) -> Result<()> {
        let process = self.nodes[node - 1].process.take().ok_or("the node is not running")?;
        self.supervisor.kill(process)
    }

    /// Sends a signal to a node.
    pub fn signal_node(&self, node: usize, signal: Signal) -> Result<()> {
        self.supervisor.signal(self.process_of(node)?, signal)
    }

    /// The process id of a node.
    pub fn process_of(&self, node: usize) -> Result<u32> {
        self.nodes[node - 1].process.ok_or_else(|| "the node is not running".into())
    }

    /// The directory of a node's log.
    #[must_use]
    pub fn dir_of(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    /// The HTTP port of a node.
    #[must_use]
    pub fn http_port_of(&self, node: usize) -> u16 {
        self.nodes[node - 1].http_port
    }

    /// The process ids of all running nodes.
    #[must_use]
    pub fn processes(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(|node| node.process).collect()
    }

    /// The addresses of all nodes.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The folder of the client certificate.
    #[must_use]
    pub fn client_tls(&self) -> PathBuf {
        self.dir.join("tls/client")
    }

    /// Requests `/status` from a node.
    pub fn status_of(&self, node: usize) -> Result<Value> {
        let (_code, body) = http::get(self.nodes[node - 1].http_port, "/status")?;
        Ok(serde_json::from_str(&body)?)
    }

    /// All records below this LSN are durable on the leader.
    pub fn durable_lsn(&self) -> Result<u64> {
        Ok(self.status_of(1)?["durable_lsn"].as_u64().ok_or("the status has no durable_lsn")?)
    }

    /// The state of a follower, from the status of the leader.
    pub fn follower(&self, node: usize) -> Result<Follower> {
        follower_of(&self.status_of(1)?, node)
            .ok_or_else(|| format!("the status of the leader does not list node {node}").into())
    }

    fn is_complete(&self) -> Result<bool> {
        let status = self.status_of(1)?;
        if self.config.elects {
            let is_ready = |node| self.status_of(node).is_ok_and(|status| status["ready"] == true);
            return Ok((1..=self.config.nodes).all(is_ready));
        }
        let follows = |node| follower_of(&status, node).is_some_and(|one| one.is_connected);
        let is_ready = status["role"] == "leader" && status["ready"] == true;
        Ok(is_ready && (2..=self.config.nodes).all(follows))
    }

    /// Makes logs 2 to `logs`, with the folders `log-2/` and so on.
    pub fn make_logs(&self, logs: u32) -> Result<()> {
        for log in 2..=logs {
            let folder = format!("log-{log}/");
            let number = log.to_string();
            let add = ["log", "add", "--prefix", &folder, "--confirm", &number];
            wait_until("another log", || Ok(!self.run(&add)?.contains("nothing was changed")))?;
        }
        Ok(())
    }

    /// Creates a stream. Retries, because the first stream requires all nodes to be connected.
    pub fn create_stream(&self, name: &str) -> Result<()> {
        wait_until("the stream", || self.run(&["stream", "create", name]).map(|_| true))
    }

    /// Runs a client command.
    pub fn run(&self, words: &[&str]) -> Result<String> {
        let mut client = command(&self.program);
        client.args(words).arg("--server").arg(self.addresses().join(","));
        self.supervisor.run(client.arg("--tls-dir").arg(self.client_tls()))
    }

    /// Runs a load on log 1 for `duration`, after a warm-up of half a second.
    pub fn load(&self, load: Load, duration: Duration) -> Result<LoadResult> {
        self.load_on(Destination::Log(1), load, duration)
    }

    /// Runs a load on a stream, or on one of several logs.
    pub fn load_on(
        &self,
        destination: Destination,
        load: Load,
        duration: Duration,
    ) -> Result<LoadResult> {
        let mut bench = command(&self.program);
        bench.args(["bench", "--format", "json", "--ack", load.ack]);
        match destination {
            // Without `--log`, so that builds that have only one log can be measured.
            Destination::Log(1) => &mut bench,
            Destination::Log(log) => bench.arg("--log").arg(log.to_string()),
            Destination::Stream(name) => bench.args(["--stream", name]),
        };
        bench.arg("--server").arg(self.addresses().join(","));
        bench.arg("--tls-dir").arg(self.client_tls());
        bench.arg("--in-flight").arg(load.in_flight.to_string());
        bench.arg("--record-bytes").arg(load.record_bytes.to_string());
        bench.arg("--seconds").arg(duration.as_secs_f64().to_string());
        parse_load(&self.supervisor.run(&mut bench)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.processes() {
            // Fails if the supervisor has already stopped the node.
            let _stopped = self.supervisor.kill(process);
        }
        let _removed = fs::remove_dir_all(&self.dir);
    }
}

/// Runs `program` without the `CAIRNLOG_*` variables of the environment.
#[must_use]
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CAIRNLOG_")) {
            command.env_remove(name);
        }
    }
    command
}

/// Parses the output of `cairnlog bench --format json`.
fn parse_load(output: &str) -> Result<LoadResult> {
    let output: Value = serde_json::from_str(output)?;
    let figure = |name: &str| {
        output[name].as_f64().ok_or_else(|| format!("`cairnlog bench` prints no {name}"))
    };
    let figures = Figures {
        value: figure("appends_per_second")?,
        p50_ns: Some(figure("p50_us")? * 1e3),
        p99_ns: Some(figure("p99_us")? * 1e3),
        p999_ns: Some(figure("p999_us")? * 1e3),
        ..Figures::default()
    };
    Ok(LoadResult { figures, max_ns: figure("max_us")? * 1e3 })
}

fn follower_of(status: &Value, node: usize) -> Option<Follower> {
    let followers = status["followers"].as_array()?;
    let follower = followers.iter().find(|follower| follower["node_id"] == node)?;
    Some(Follower {
        durable_lsn: follower["durable_lsn"].as_u64()?,
        behind_bytes: follower["behind_bytes"].as_u64()?,
        behind_ms: follower["behind_ms"].as_u64()?,
        in_service: follower["in_service"].as_bool()?,
        is_connected: follower["connected"].as_bool()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_bench_is_parsed() {
        let output = r#"{"appends_per_second":1234.5,"p50_us":250.5,"p99_us":900,
            "p999_us":950,"max_us":1000}"#;
        let load = parse_load(output).expect("all figures are there");
        assert_eq!((load.figures.value, load.figures.p50_ns), (1234.5, Some(250_500.0)));
        assert_eq!(load.figures.p999_ns, Some(950_000.0));
        assert_eq!(load.max_ns.to_bits(), 1e6_f64.to_bits());
        assert!(parse_load(r#"{"appends_per_second":1}"#).is_err());
        assert!(parse_load("").is_err());
    }

    #[test]
    fn the_status_of_a_follower_is_parsed() {
        let status = serde_json::json!({"followers": [
            {"node_id": 2, "durable_lsn": 7, "behind_bytes": 4096, "behind_ms": 15,
             "in_service": true, "connected": false},
            {"node_id": 3},
        ]});
        let follower = follower_of(&status, 2).expect("all fields are there");
        assert_eq!((follower.durable_lsn, follower.behind_bytes), (7, 4096));
        assert_eq!((follower.behind_ms, follower.in_service), (15, true));
        assert!(!follower.is_connected);
        assert_eq!(follower_of(&status, 3), None);
        assert_eq!(follower_of(&serde_json::json!({}), 2), None);
    }
}
