//! Kills the processes of `examples/replicated_kv.rs` while two clients increment one counter with
//! compare-and-set. Each value must have exactly one winner, and no read may be stale.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{env, thread};

use cairnlog_engine::Config;
use cairnlog_replication::{Client, ClientConfig};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::common::cluster;

#[expect(dead_code, reason = "the test calls `run_node` instead of `main`")]
#[path = "../examples/replicated_kv.rs"]
mod example;

/// Makes the test run a node instead. It has the number, the addresses and the folder as JSON.
const NODE_VARIABLE: &str = "TEST_REPLICATED_KV_NODE";
/// Small, because a log drops only whole segments.
const SEGMENT_BYTES: u64 = 256 << 10;
/// This many values of 4 KB make a checkpoint take about as many appends.
const LARGE_VALUES: usize = 30;
const PATIENCE: Duration = Duration::from_secs(120);

/// Runs a node with small limits, until it is killed or the test has ended.
fn run_node(description: &str) {
    let (number, addresses, folder): (u64, Vec<SocketAddr>, PathBuf) =
        serde_json::from_str(description).unwrap();
    thread::spawn(|| {
        let _ = io::stdin().read_line(&mut String::new());
        std::process::exit(0);
    });
    let mut config = example::config_of(&folder, number, &addresses).unwrap();
    let small = Config::with_segment_bytes(SEGMENT_BYTES);
    config.engine.segment_bytes = small.segment_bytes;
    config.engine.batch_bytes_max = small.batch_bytes_max;
    config.engine.fork_reserve_bytes = small.fork_reserve_bytes;
    // A checkpoint then has many parts.
    config.engine.record_bytes_max = 8 << 10;
    // A busy machine must cause no election.
    config.heartbeat_interval = Duration::from_millis(100);
    runtime().block_on(example::run_node(config, SEGMENT_BYTES)).unwrap();
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn wait_for<T>(what: &str, pause_ms: u64, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(Instant::now() < deadline, "waited in vain until {what}");
        thread::sleep(Duration::from_millis(pause_ms));
    }
}

/// The response of a node. `None` if the client has to send the line again.
fn try_ask(address: SocketAddr, line: &str) -> Option<String> {
    let mut connection = TcpStream::connect(address).ok()?;
    connection.set_read_timeout(Some(PATIENCE)).unwrap();
    connection.write_all(format!("{line}\n").as_bytes()).ok()?;
    let mut response = String::new();
    BufReader::new(connection).read_line(&mut response).ok()?;
    assert!(!response.contains("the state of this node has failed"), "{response}");
    let response = response.strip_suffix('\n')?;
    (!response.starts_with("error")).then(|| response.to_owned())
}

/// Sends a line to these nodes in turn, from the one at `first` on, until one responds.
fn ask(addresses: &[SocketAddr], first: usize, line: &str) -> String {
    let mut turns = addresses.iter().cycle().skip(first % addresses.len());
    wait_for(&format!("a node responds to {line:.60}"), 20, || try_ask(*turns.next()?, line))
}

fn counter(addresses: &[SocketAddr], first: usize) -> u64 {
    let response = ask(addresses, first, "get counter");
    response.strip_prefix("value ").and_then(|value| value.parse().ok()).expect(&response)
}

/// What the clients share.
#[derive(Default)]
struct Progress {
    /// The highest value that any client has read or written.
    seen: AtomicU64,
    is_over: AtomicBool,
}

/// Stops the clients, also if the test fails.
struct EndOfLoad<'a>(&'a Progress);

impl Drop for EndOfLoad<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::SeqCst);
    }
}

/// Increments the counter at changing nodes. Returns the values that this client has set.
fn increment(client: &str, addresses: &[SocketAddr], progress: &Progress) -> Vec<u64> {
    let mut won = Vec::new();
    let mut number = 0;
    while !progress.is_over.load(Ordering::SeqCst) {
        number += 1;
        let seen = progress.seen.load(Ordering::SeqCst);
        let old = counter(addresses, number);
        assert!(old >= seen, "{client} has read {old} after {seen}");
        progress.seen.fetch_max(old, Ordering::SeqCst);

        let line = format!("{client} {number} cas counter {old} {}", old + 1);
        let response = ask(addresses, number + 1, &line);
        if response == "ok" {
            won.push(old + 1);
            progress.seen.fetch_max(old + 1, Ordering::SeqCst);
        } else {
            assert_eq!(response, "conflict");
        }
        if number % 4 == 0 {
            assert_eq!(ask(addresses, number + 2, &line), response, "{line} was sent again");
        }
        thread::sleep(Duration::from_millis(20));
    }
    won
}

struct Cluster {
    folder: PathBuf,
    addresses: Vec<SocketAddr>,
    nodes: Vec<Option<Child>>,
    runtime: Runtime,
}

impl Cluster {
    fn start(folder: &Path) -> Cluster {
        let addresses = cluster(folder, 3).iter().map(|config| config.listen).collect();
        let nodes = vec![None, None, None];
        let mut started = Cluster { folder: folder.into(), addresses, nodes, runtime: runtime() };
        started.start_missing();
        started
    }

    /// Starts the nodes that do not run, and waits until all are ready.
    fn start_missing(&mut self) {
        for (number, node) in (1_u64..).zip(&mut self.nodes).filter(|(_, node)| node.is_none()) {
            let description = serde_json::json!([number, self.addresses, self.folder]);
            let mut command = Command::new(env::current_exe().unwrap());
            command.args(["--ignored", "--nocapture", "--exact"]);
            command.arg("replicated_kv::the_store_survives_kills");
            command.env(NODE_VARIABLE, description.to_string());
            *node = Some(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
        }
        for index in 0..3 {
            self.until_status(index, "the node is ready", |status| status["ready"] == true);
        }
    }

    fn kill(&mut self, index: usize) {
        if let Some(mut node) = self.nodes[index].take() {
            node.kill().unwrap();
            node.wait().unwrap();
        }
    }

    fn connect(&self, index: usize) -> Option<Client> {
        let config = ClientConfig::new([self.addresses[index]])
            .with_tls_folder(self.folder.join("tls/client"))
            .with_deadline(Duration::from_secs(2));
        self.runtime.block_on(Client::connect(config)).ok()
    }

    fn until_status(&self, index: usize, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let client = wait_for("the node listens", 100, || self.connect(index));
        let address = self.addresses[index].to_string();
        let status = wait_for(what, 100, || {
            let status = self.runtime.block_on(client.status_of(&address)).ok()?;
            Some(serde_json::from_str::<Value>(&status).unwrap()).filter(&holds)
        });
        self.runtime.block_on(client.close());
        status
    }

    fn leader(&self) -> usize {
        let status = self.until_status(0, "a node leads", |status| status["leader"].is_u64());
        usize::try_from(status["leader"].as_u64().unwrap()).unwrap() - 1
    }

    /// Kills the leader as soon as it is seen to write a checkpoint.
    fn kill_leader_in_checkpoint(&mut self) -> usize {
        let leader = self.leader();
        let client = wait_for("the leader listens", 100, || self.connect(leader));
        wait_for("a checkpoint is being written", 10, || {
            let listed = self.runtime.block_on(client.list_streams("kv/", None, 10)).ok()?;
            listed.into_iter().find(|checkpoint| !checkpoint.is_closed)
        });
        self.kill(leader);
        self.runtime.block_on(client.close());
        leader
    }

    /// Checks the whole state at one node.
    fn assert_state(&self, index: usize, count: u64) {
        let node = &self.addresses[index..=index];
        assert_eq!(counter(node, 0), count);
        for key in 0..LARGE_VALUES {
            assert_eq!(ask(node, 0, &format!("get {key}")), format!("value {key:04000}"));
        }
        // Only checkpoints have this write. It would fail if it were applied again.
        assert_eq!(ask(node, 0, "founder 1 cas counter - 0"), "ok");
        assert!(ask(node, 0, "founder 1 set counter 0").starts_with("stale"));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..3).for_each(|index| self.kill(index));
    }
}

/// Kills nodes while the clients write.
fn disturb(cluster: &mut Cluster, progress: &Progress) {
    let until_more_writes = || {
        let target = progress.seen.load(Ordering::SeqCst) + 5;
        let has_grown = || (progress.seen.load(Ordering::SeqCst) >= target).then_some(());
        wait_for("the counter grows", 10, has_grown);
    };
    for _ in 0..2 {
        until_more_writes();
        cluster.kill(cluster.leader());
        until_more_writes();
        cluster.start_missing();
    }

    // This node stays away until the others have removed records that it has never seen.
    let absent = cluster.kill_leader_in_checkpoint();
    until_more_writes();
    let other = (absent + 1) % 3;
    let status = cluster.until_status(other, "the node responds", |_| true);
    let unseen_lsn = status["end_lsn"].as_u64();
    let freed_bytes = status["compaction"]["freed_bytes"].as_u64();
    cluster.until_status(other, "the log shrinks without the node", |status| {
        status["compaction"]["horizon_lsn"].as_u64() > unseen_lsn
            && status["compaction"]["freed_bytes"].as_u64() > freed_bytes
    });
    cluster.start_missing();
    for index in 0..3 {
        let has_dropped = |status: &Value| status["first_lsn"].as_u64() > unseen_lsn;
        cluster.until_status(index, "the node drops its oldest segments", has_dropped);
    }
}

#[test]
#[ignore = "long"]
fn the_store_survives_kills() {
    if let Ok(description) = env::var(NODE_VARIABLE) {
        return run_node(&description);
    }
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(folder.path());
    let addresses = cluster.addresses.clone();
    assert_eq!(ask(&addresses, 0, "founder 1 cas counter - 0"), "ok");
    assert!(ask(&addresses, 1, "founder two set counter 1").starts_with("invalid"));
    for key in 0..LARGE_VALUES {
        assert_eq!(ask(&addresses, key, &format!("loader {key} set {key} {key:04000}")), "ok");
    }

    let progress = Progress::default();
    let mut won = thread::scope(|scope| {
        let alice = scope.spawn(|| increment("alice", &addresses, &progress));
        let bob = scope.spawn(|| increment("bob", &addresses, &progress));
        let end_of_load = EndOfLoad(&progress);
        disturb(&mut cluster, &progress);
        drop(end_of_load);
        [alice.join().unwrap(), bob.join().unwrap()].concat()
    });
    won.sort_unstable();
    let count = counter(&addresses, 0);
    assert_eq!(won, Vec::from_iter(1..=count));
    (0..3).for_each(|index| cluster.assert_state(index, count));

    // All nodes crash, and then one also loses its disk.
    (0..3).for_each(|index| cluster.kill(index));
    cluster.start_missing();
    cluster.kill(2);
    std::fs::remove_dir_all(folder.path().join("node-3")).unwrap();
    cluster.start_missing();
    (0..3).for_each(|index| cluster.assert_state(index, count));
}
