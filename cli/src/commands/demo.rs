//! `demo`: start three servers on this machine, and kill the leader under load.
//!
//! The steps: start a cluster, append records at `quorum`, kill the leader, wait for the next one,
//! start the old one again, and check that every node has every acknowledged record.
//!
//! Bounds: [`BEFORE`] and [`AFTER`] of load, those of the client, and [`STEP_MAX`] for each step.
//! Crash: the directory stays in the system's temporary directory. The servers end with the
//! terminal, or must be killed by hand.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cairnlog_engine::format::segment::file_name;
use cairnlog_engine::{Inspected, Lsn, RECORD_BYTES_MAX, inspect};
use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, ReadOptions, make_development_certificates,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;
use tokio::{select, try_join};

use super::connecting;
use crate::exit::{Context, Failure};
use crate::output::{self, print_message};
use crate::signals::Signals;

const NODES: usize = 3;
/// Duration of the load before and after the kill.
const BEFORE: Duration = Duration::from_secs(2);
const AFTER: Duration = Duration::from_secs(2);
/// Time limit for each step, such as an election.
const STEP_MAX: Duration = Duration::from_secs(60);
/// Interval between status requests. Each one opens a connection, so a shorter interval would load
/// the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit for a status request, and for all other requests.
const STATUS_MAX: Duration = Duration::from_secs(2);
const REQUEST_MAX: Duration = Duration::from_secs(30);
/// Records in one append.
const BATCH_RECORDS: usize = 20;
/// Time between two appends, which leaves some for other users of the disk.
const PAUSE: Duration = Duration::from_millis(1);

pub(crate) fn run(input: Option<&Path>) -> Result<(), Failure> {
    let lines = input.map(lines_of).transpose()?.unwrap_or_default();
    // The network needs its own thread: this one blocks on processes.
    connecting::run_apart(async {
        let began = Instant::now();
        let mut signals = Signals::new()?;
        let mut nodes = Nodes::start()?;
        select! {
            ended = play(&mut nodes, &lines, began) => ended,
            () = signals.next() => Err("interrupted".into()),
        }
    })
}

fn lines_of(path: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    let name = path.display();
    let bytes_max = RECORD_BYTES_MAX / BATCH_RECORDS;
    let bytes = fs::read(path).context(&name)?;
    let mut lines: Vec<Vec<u8>> = bytes.split(|byte| *byte == b'\n').map(Vec::from).collect();
    // The text after the last newline is empty, and not a line.
    lines.pop_if(|last| last.is_empty());
    if lines.is_empty() || lines.iter().any(|line| line.len() > bytes_max) {
        let text = format!("the file is empty, or a line is over the limit of {bytes_max} bytes");
        return Err(format!("{name}: {text}").into());
    }
    Ok(lines)
}

/// The record with this number, from 0: one of the lines, again and again, or without any its
/// number.
fn record(lines: &[Vec<u8>], number: usize) -> Vec<u8> {
    match lines.len() {
        0 => format!("record {number}").into_bytes(),
        count => lines[number % count].clone(),
    }
}

async fn play(nodes: &mut Nodes, lines: &[Vec<u8>], began: Instant) -> Result<(), Failure> {
    let ms = |duration: Duration| format!("{} ms", duration.as_millis());
    let leader = nodes.leader().await?;
    let directory = nodes.directory.path().display();
    print_message(format_args!("three servers with certificates run in {directory}"));
    print_message(format_args!("node {leader} leads after {}", ms(began.elapsed())));
    let client = nodes.client(None, REQUEST_MAX).await?;
    let is_over = Cell::new(false);
    let records = Cell::new(0);
    let story = async {
        sleep(BEFORE).await;
        let count = records.get();
        print_message(format_args!("{count} records acknowledged by two of three nodes"));
        let killed = Instant::now();
        nodes.kill(leader)?;
        print_message(format_args!("killed node {leader}, the leader, with kill -9"));
        let next = nodes.leader().await?;
        print_message(format_args!("node {next} leads after {}", ms(killed.elapsed())));
        sleep(AFTER).await;
        nodes.start_node(leader)?;
        nodes.wait_for_follower(leader).await?;
        print_message(format_args!("node {leader} is back as a follower"));
        is_over.set(true);
        Ok(())
    };
    let ((end_lsn, rto), ()) = try_join!(append(&client, lines, &is_over, &records), story)?;
    let records = records.get();
    print_message(format_args!("{records} records acknowledged; checking every node"));
    for node in 1..=NODES {
        check(nodes, node, lines, (records, end_lsn)).await?;
    }
    client.close().await;
    let segments = nodes.stop_and_compare()?;
    output::print(&format!(
        "RPO 0: all {records} acknowledged records are on all {NODES} nodes, once and in order\n\
         RTO {}: the longest time without an acknowledgement, after the leader was killed\n\
         {segments} sealed segments are identical on all nodes\n",
        ms(rto),
    ))
}

/// Appends records until it is over, and counts those that are acknowledged. Returns the LSN after
/// the last one, and the longest time between two answers.
async fn append(
    client: &Client,
    lines: &[Vec<u8>],
    is_over: &Cell<bool>,
    records: &Cell<u64>,
) -> Result<(Lsn, Duration), Failure> {
    let (mut submitter, mut answers) = client.appender(AppendOptions::default()).await?.split();
    // The answers end when this has dropped the submitter.
    let submit = async move {
        for first in (0..).step_by(BATCH_RECORDS) {
            if is_over.get() {
                break;
            }
            let batch = (first..first + BATCH_RECORDS).map(|number| record(lines, number));
            submitter.submit(&batch.collect::<Vec<_>>()).await?;
            sleep(PAUSE).await;
        }
        Ok::<_, Failure>(())
    };
    let take = async {
        let mut end_lsn = Lsn::FIRST;
        let mut longest_gap = Duration::ZERO;
        let mut last = Instant::now();
        while let Some(answer) = answers.next().await {
            let lsns = answer?.lsns;
            longest_gap = longest_gap.max(last.elapsed());
            last = Instant::now();
            end_lsn = lsns.end;
            records.set(records.get() + lsns.end.since(lsns.start));
        }
        Ok((end_lsn, longest_gap))
    };
    Ok(try_join!(take, submit)?.0)
}

/// Compares the records of a node with those that were acknowledged.
async fn check(
    nodes: &Nodes,
    node: usize,
    lines: &[Vec<u8>],
    (records, end_lsn): (u64, Lsn),
) -> Result<(), Failure> {
    let client = nodes.client(Some(node), REQUEST_MAX).await?;
    let mut reader = client.read(ReadOptions::default().with_min_lsn(end_lsn)).await?;
    let mut found = 0;
    while let Some(stored) = reader.next().await? {
        if stored.data != record(lines, found) {
            let lsn = stored.lsn;
            return Err(Failure::no(format!("node {node} has a different record at LSN {lsn}")));
        }
        found += 1;
    }
    client.close().await;
    match found as u64 == records {
        true => Ok(()),
        false => Err(Failure::no(format!(
            "node {node} has {found} records, but {records} were acknowledged"
        ))),
    }
}

/// Three servers as processes on this machine. Dropping `Nodes` kills them, and removes the
/// directory.
struct Nodes {
    directory: TempDir,
    /// The addresses of each node: QUIC and HTTP.
    addresses: Vec<(String, String)>,
    running: BTreeMap<usize, Child>,
}

impl Nodes {
    fn start() -> Result<Nodes, Failure> {
        let directory = tempfile::Builder::new().prefix("cairnlog-demo-").tempdir();
        let directory = directory.context("cannot make a temporary directory")?;
        make_development_certificates(&directory.path().join("tls"), NODES as u64)
            .context(directory.path().display())?;
        let addresses = free_addresses().context("cannot find a free port")?;
        let mut nodes = Nodes { directory, addresses, running: BTreeMap::new() };
        (1..=NODES).try_for_each(|node| nodes.start_node(node))?;
        Ok(nodes)
    }

    /// Connects to all nodes, or to one.
    async fn client(&self, node: Option<usize>, deadline: Duration) -> Result<Client, Failure> {
        let numbered = (1..).zip(&self.addresses);
        let wanted = numbered.filter(|(number, _)| node.is_none_or(|node| node == *number));
        let config = ClientConfig::new(wanted.map(|(_, (address, _))| address));
        let config = config.with_tls_folder(self.directory.path().join("tls/client"));
        Ok(Client::connect(config.with_deadline(deadline)).await?)
    }

    fn data(&self, node: usize) -> PathBuf {
        self.directory.path().join(format!("node-{node}"))
    }

    fn start_node(&mut self, node: usize) -> Result<(), Failure> {
        let started = self.spawn(node).context("cannot start a server")?;
        self.running.insert(node, started);
        Ok(())
    }

    fn spawn(&self, node: usize) -> io::Result<Child> {
        let directory = self.directory.path();
        let mut command = Command::new(std::env::current_exe()?);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("CAIRNLOG_") {
                command.env_remove(name);
            }
        }
        command.args(["serve", "--segment-bytes", "1MiB", "--node-id", &node.to_string()]);
        command.arg("--dir").arg(self.data(node)).args(["--http", &self.addresses[node - 1].1]);
        command.arg("--tls-dir").arg(directory.join(format!("tls/node-{node}")));
        for (number, (address, _)) in (1..).zip(&self.addresses) {
            command.arg("--peer").arg(format!("{number}={address}"));
        }
        let log = directory.join(format!("node-{node}.log"));
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()
    }

    /// `kill -9`.
    fn kill(&mut self, node: usize) -> Result<(), Failure> {
        let Some(mut child) = self.running.remove(&node) else { return Ok(()) };
        child.kill().and_then(|()| child.wait()).map(drop).context("cannot kill a server")
    }

    /// Waits for a leader, and returns its number.
    async fn leader(&self) -> Result<usize, Failure> {
        self.wait_until("there is no leader", |status| status["role"] == "leader").await
    }

    /// Waits until a node is a follower and ready.
    async fn wait_for_follower(&self, node: usize) -> Result<(), Failure> {
        let follows = |status: &Value| status["node_id"] == node && status["role"] == "follower";
        self.wait_until("the restarted server does not follow", follows).await.map(drop)
    }

    /// Waits for a node that is ready and matches `is_wanted`. After the time limit, fails with the
    /// text `otherwise`.
    async fn wait_until(
        &self,
        otherwise: &str,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<usize, Failure> {
        let deadline = Instant::now() + STEP_MAX;
        while Instant::now() < deadline {
            for node in self.running.keys() {
                let status = self.status(*node).await.unwrap_or_default();
                if status["ready"] == true && is_wanted(&status) {
                    return Ok(*node);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("{otherwise} after {} s", STEP_MAX.as_secs()).into())
    }

    async fn status(&self, node: usize) -> Result<Value, Failure> {
        let client = self.client(Some(node), STATUS_MAX).await?;
        let status = client.status_of(&self.addresses[node - 1].0).await;
        client.close().await;
        connecting::parse(&status?)
    }

    /// Stops all servers, and compares the segments that all of them have sealed. Returns the
    /// number of these segments.
    fn stop_and_compare(&mut self) -> Result<usize, Failure> {
        for child in self.running.values() {
            kill_process(Pid::from_child(child), Signal::TERM).context("cannot stop a server")?;
        }
        for (_, mut child) in std::mem::take(&mut self.running) {
            child.wait().context("cannot stop a server")?;
        }
        let first = sealed_segments(&self.data(1))?;
        let mut count = first.len();
        for node in 2..=NODES {
            let segments = sealed_segments(&self.data(node))?;
            // At its end, a node may have sealed more segments than another one.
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

/// Finds free ports. All sockets are open at the same time, so that the ports differ.
fn free_addresses() -> io::Result<Vec<(String, String)>> {
    let bind = |_| Ok((UdpSocket::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?));
    let sockets = (0..NODES).map(bind).collect::<io::Result<Vec<_>>>()?;
    let addresses = sockets
        .iter()
        .map(|(quic, http)| Ok((quic.local_addr()?.to_string(), http.local_addr()?.to_string())));
    addresses.collect()
}

/// The content of all sealed segments, by segment number.
fn sealed_segments(directory: &Path) -> Result<BTreeMap<u64, Vec<u8>>, Failure> {
    let mut sealed = Vec::new();
    let mut visit = |found| {
        if let Inspected::Segment { number, trailer: Ok(_), .. } = found {
            sealed.push(number);
        }
        ControlFlow::Continue(())
    };
    inspect(directory, &mut visit).map_err(|error| Failure::open(directory, &error))?;
    let read = |number| Ok((number, fs::read(directory.join(file_name(number)))?));
    sealed.into_iter().map(read).collect::<io::Result<_>>().context(directory.display())
}
