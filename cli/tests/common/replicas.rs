//! A cluster of three `cairnlog serve` processes with certificates: start, promote, kill, compare.
//!
//! Shared by tests on the loopback interface and tests with a simulated network; [`Placement`] is
//! the difference.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::serving::{Node, TIMEOUT, eventually, text, within};
use crate::common::{Scratch, bare, cairnlog, of_program, stdout_of};

pub(crate) const NODES: usize = 3;
/// Port of the next cluster of this process, below the ports that the system gives to clients.
static NEXT_PORT: AtomicU16 = AtomicU16::new(7400);

/// The machines or network namespaces of the nodes. Nodes are numbered from 1.
pub(crate) trait Placement {
    /// The address of each node, for the other nodes.
    fn addresses(&self) -> Vec<String>;
    /// Runs `work` in the network of this node. Processes and connections that it starts are in
    /// that network too.
    fn at_node<T: Send>(&self, number: usize, work: impl FnOnce() -> T + Send) -> T;
}

/// All nodes on the loopback interface.
pub(crate) struct Loopback;

impl Placement for Loopback {
    fn addresses(&self) -> Vec<String> {
        // Addresses that no other process or test uses, and that no client gets while a node is
        // down.
        let process = std::process::id();
        let high = (process >> 8) % 250 + 1;
        let low = process % 256;
        let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
        (1..=NODES).map(|node| format!("127.{high}.{low}.{node}:{port}")).collect()
    }

    fn at_node<T: Send>(&self, _number: usize, work: impl FnOnce() -> T + Send) -> T {
        work()
    }
}

/// Three nodes and their directories.
pub(crate) struct Cluster<G> {
    pub(crate) placement: G,
    pub(crate) addresses: Vec<String>,
    /// The running nodes.
    pub(crate) nodes: BTreeMap<usize, Node>,
    /// Nodes that run another program than the `cairnlog` of this build.
    pub(crate) programs: BTreeMap<usize, PathBuf>,
    scratch: Scratch,
    /// Flags for every `serve`.
    flags: Vec<String>,
}

impl<G: Placement> Cluster<G> {
    /// Starts three nodes with manual coordination. Node 1 leads until the test promotes another.
    pub(crate) fn manual(placement: G, flags: &[&str]) -> Cluster<G> {
        let cluster =
            Cluster::automatic(placement, &[flags, &["--coordination", "manual"]].concat());
        cluster.promote(1);
        for (number, node) in &cluster.nodes {
            cluster.placement.at_node(*number, || node.wait_until_ready());
        }
        cluster
    }

    /// Starts three nodes that elect their leader.
    pub(crate) fn automatic(placement: G, flags: &[&str]) -> Cluster<G> {
        let mut cluster = Cluster::prepared(placement, flags);
        cluster.start_all();
        cluster
    }

    /// Prepares three nodes that elect their leader. Starts none.
    pub(crate) fn prepared(placement: G, flags: &[&str]) -> Cluster<G> {
        let scratch = Scratch::new();
        let certificates = scratch.path().join("certificates");
        let mut command = bare("cert");
        stdout_of(command.args(["create", "--nodes", "3", "--out"]).arg(&certificates));
        let addresses = placement.addresses();
        let flags = flags.iter().map(|&flag| flag.to_owned()).collect();
        let nodes = BTreeMap::new();
        let programs = BTreeMap::new();
        Cluster { placement, addresses, nodes, programs, scratch, flags }
    }

    /// Waits for a leader, and returns its number.
    pub(crate) fn leader(&self) -> usize {
        eventually("a leader", || {
            let leads = |number: &&usize| {
                let status = self.status(**number);
                status["role"] == "leader" && status["ready"] == true
            };
            self.nodes.keys().find(leads).copied().ok_or_else(|| "no leader".to_owned())
        })
    }

    pub(crate) fn directory(&self, number: usize) -> PathBuf {
        self.scratch.path().join(format!("log-{number}"))
    }

    pub(crate) fn certificates(&self, name: &str) -> PathBuf {
        self.scratch.path().join("certificates").join(name)
    }

    pub(crate) fn start(&mut self, number: usize) {
        self.start_with(number, &[]);
    }

    /// Starts a node with additional flags for `serve`.
    pub(crate) fn start_with(&mut self, number: usize, flags: &[&str]) {
        let own = cairnlog("serve", &self.directory(number));
        let mut command = match self.programs.get(&number) {
            Some(program) => of_program(program, &own),
            None => own,
        };
        command.args(&self.flags).args(flags);
        command.args(["--http", "127.0.0.1:0", "--node-id", &number.to_string()]);
        command.arg("--tls-dir").arg(self.certificates(&format!("node-{number}")));
        for (index, address) in self.addresses.iter().enumerate() {
            command.arg("--peer").arg(format!("{}={address}", index + 1));
        }
        let node = self.placement.at_node(number, || Node::start(&mut command));
        assert_eq!(node.quic, self.addresses[number - 1]);
        self.nodes.insert(number, node);
    }

    pub(crate) fn start_all(&mut self) {
        for number in 1..=NODES {
            self.start(number);
        }
    }

    pub(crate) fn kill(&mut self, number: usize) {
        self.nodes.remove(&number).unwrap().kill();
    }

    /// A client command that connects to these nodes.
    pub(crate) fn client(&self, command: &str, numbers: &[usize]) -> Command {
        let addresses: Vec<&str> =
            numbers.iter().map(|number| &self.addresses[number - 1][..]).collect();
        let mut client = bare(command);
        client.args(["--server", &addresses.join(",")]);
        client.arg("--tls-dir").arg(self.certificates("client"));
        client
    }

    pub(crate) fn status(&self, number: usize) -> Value {
        let node = &self.nodes[&number];
        serde_json::from_str(&self.placement.at_node(number, || node.status())).unwrap()
    }

    pub(crate) fn promote(&self, number: usize) {
        eventually("promote", || {
            let mut command = self.client("promote", &[number]);
            let output = self.placement.at_node(number, || command.output()).unwrap();
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
        eventually("a node that leads", || match self.status(number) {
            status if status["role"] == "leader" && status["ready"] == true => Ok(()),
            status => Err(status.to_string()),
        });
    }

    /// Gives this folder to the next log.
    pub(crate) fn add_log(&self, log: usize, folder: &str) {
        eventually("another log", || {
            let mut add = self.client("log add", &[1, 2, 3]);
            add.args(["--prefix", folder, "--confirm", &log.to_string()]);
            let added = self.placement.at_node(1, || add.output()).unwrap();
            if added.status.success() { Ok(()) } else { Err(format!("{added:?}")) }
        });
    }

    /// Lets this node lead this log.
    pub(crate) fn lead(&self, log: usize, number: usize) {
        eventually("the node that leads a log", || {
            let status = self.status(number);
            if logs_of(&status).nth(log - 1).is_some_and(|log| log["role"] == "leader") {
                return Ok(());
            }
            let mut command = self.client("handover", &[1, 2, 3]);
            command.args(["--log", &log.to_string(), "--to", &number.to_string()]);
            let asked = self.placement.at_node(number, || command.output()).unwrap();
            Err(format!("{asked:?}"))
        });
    }

    /// Makes logs 2 and 3. Each node then leads the log with its number.
    pub(crate) fn make_three_logs(&self) {
        for log in 1..=NODES {
            if log > 1 {
                self.add_log(log, &format!("log-{log}/"));
            }
            self.lead(log, log);
        }
    }

    /// Waits until every running node has all records of the leader, and knows that they are
    /// committed.
    pub(crate) fn wait_until_equal(&self, leader: usize) {
        self.wait_until_equal_within(leader, TIMEOUT);
    }

    pub(crate) fn wait_until_equal_within(&self, leader: usize, most: Duration) {
        within(most, "nodes with the same records", || {
            let end = self.status(leader)["end_lsn"].clone();
            let has_all = |status: &Value| {
                ["end_lsn", "durable_lsn", "commit_lsn"].iter().all(|key| status[*key] == end)
            };
            let statuses: Vec<Value> =
                self.nodes.keys().map(|number| self.status(*number)).collect();
            if statuses.iter().all(has_all) { Ok(()) } else { Err(format!("{statuses:?}")) }
        });
    }

    /// Waits until every running node has this many logs, with the same committed records.
    pub(crate) fn wait_until_logs_are_equal(&self, logs: usize) {
        eventually("nodes with the same records in each log", || {
            let statuses: Vec<Value> =
                self.nodes.keys().map(|number| self.status(*number)).collect();
            let lsns = |status: &Value, key: &str| -> Vec<u64> {
                logs_of(status).filter_map(|log| log[key].as_u64()).collect()
            };
            let ends = lsns(&statuses[0], "end_lsn");
            let has_all = |status: &Value| {
                ["end_lsn", "durable_lsn", "commit_lsn"].iter().all(|key| lsns(status, key) == ends)
            };
            let are_equal = ends.len() == logs && statuses.iter().all(has_all);
            if are_equal { Ok(()) } else { Err(format!("{statuses:?}")) }
        });
    }

    /// Stops all nodes and compares their sealed segments. Returns the number of segments that
    /// every node has sealed. No log may be compacted.
    pub(crate) fn stop_and_compare(mut self, leader: usize) -> usize {
        self.wait_until_equal(leader);
        // All at the same time, so that the remaining nodes do not elect a leader.
        self.nodes.values().for_each(|node| node.signal(Signal::TERM));
        for (_, node) in std::mem::take(&mut self.nodes) {
            assert_eq!(node.wait(), Some(0));
        }
        let sealed: Vec<_> = (1..=NODES)
            .map(|number| {
                let directory = self.directory(number);
                stdout_of(&mut cairnlog("verify", &directory));
                sealed_segments(&directory)
            })
            .collect();
        for (index, segments) in sealed.iter().enumerate() {
            // One node may have sealed more segments than another.
            for ((number, batches), (first, expected)) in segments.iter().zip(&sealed[0]) {
                let is_equal = number == first && batches == expected;
                assert!(is_equal, "segment {number} of node {}", index + 1);
            }
        }
        sealed.iter().map(BTreeMap::len).min().unwrap_or(0)
    }

    /// Reads all records from a node, as one JSON object a line.
    pub(crate) fn read(&self, number: usize) -> String {
        let mut command = self.client("read", &[number]);
        command.args(["--format", "json"]);
        text(self.placement.at_node(number, || command.output()).unwrap())
    }

    /// Waits until this many more records are committed.
    pub(crate) fn wait_for_records(&self, leader: usize, records: u64) {
        let committed = || self.status(leader)["commit_lsn"].as_u64().unwrap();
        let start = committed();
        eventually("records", || {
            let now = committed();
            if now >= start + records { Ok(()) } else { Err(format!("{start} to {now}")) }
        });
    }
}

/// The status of each log of a node.
pub(crate) fn logs_of(status: &Value) -> impl Iterator<Item = &Value> {
    std::iter::once(status).chain(status["logs"].as_array().into_iter().flatten())
}

/// The batches of each sealed segment, with their checksums. The files themselves may differ,
/// because each node compresses at a time of its own.
fn sealed_segments(directory: &Path) -> BTreeMap<u64, Vec<Value>> {
    let inspected = stdout_of(cairnlog("inspect", directory).args(["--format", "json"]));
    let lines = String::from_utf8(inspected).unwrap();
    let found: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut segments = BTreeMap::new();
    for segment in found.iter().filter(|one| one["kind"] == "segment" && one["sealed"] == true) {
        let number = segment["segment"].as_u64().unwrap();
        let batches = found.iter().filter(|one| one["kind"] == "batch" && one["segment"] == number);
        let batches: Vec<Value> = batches.cloned().collect();
        assert!(batches.first().is_some_and(|batch| !batch["checksum"].is_null()), "{batches:?}");
        segments.insert(number, batches);
    }
    segments
}

/// Maps each LSN to its record, from the output of [`Cluster::read`].
pub(crate) fn by_lsn(records: &str) -> BTreeMap<u64, String> {
    let parsed = records.lines().map(|line| {
        let record: Value = serde_json::from_str(line).unwrap();
        (record["lsn"].as_u64().unwrap(), record["data"].as_str().unwrap().to_owned())
    });
    parsed.collect()
}

/// The newest segment file of a directory, and the offsets of its batches.
pub(crate) fn newest_batches(directory: &Path) -> (PathBuf, Vec<u64>) {
    let inspected = stdout_of(cairnlog("inspect", directory).args(["--format", "json"]));
    let mut segment = 0;
    let mut offsets = Vec::new();
    for line in String::from_utf8(inspected).unwrap().lines() {
        let found: Value = serde_json::from_str(line).unwrap();
        let number = |key: &str| found[key].as_u64().unwrap();
        if found["kind"] == "batch" {
            let at = number("segment");
            if at != segment {
                segment = at;
                offsets = Vec::new();
            }
            offsets.push(number("offset"));
        }
    }
    (directory.join(format!("{segment:020}.seg")), offsets)
}
