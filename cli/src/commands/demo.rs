//! `demo`: start three servers on this machine, and kill the leader under load.
//!
//! The steps: start a cluster, append records at `quorum`, kill the leader, wait for a new leader,
//! restart the old leader, and check that every node has every acknowledged record.
//!
//! Bounds: the load lasts a few seconds, and each step has a time limit.
//! Crash: the demo's files remain in the system's temporary directory. The servers exit when the
//! terminal closes, or must be killed by hand.

mod nodes;

use std::cell::Cell;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnlog_client::text_file::decode_stream;
use cairnlog_engine::{Lsn, RECORD_BYTES_MAX};
use cairnlog_replication::{AppendOptions, Client, ReadOptions};
use nodes::{NODES, Nodes};
use tokio::time::sleep;
use tokio::{select, try_join};

use super::connecting;
use crate::exit::{Context, Failure};
use crate::output::{self, print_message};
use crate::signals::Signals;

/// Duration of the load before and after the kill.
const LOAD_BEFORE_KILL: Duration = Duration::from_secs(2);
const LOAD_AFTER_KILL: Duration = Duration::from_secs(2);
/// Time limit for appends and reads.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Records in one append.
const BATCH_RECORDS: usize = 20;
/// The pause between two appends, which leaves disk bandwidth for other programs.
const APPEND_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) fn run(input: Option<&Path>) -> Result<(), Failure> {
    let lines = input.map(read_lines).transpose()?.unwrap_or_default();
    // The network needs its own thread: this one blocks on processes.
    connecting::run_with_network_thread(async {
        let started_at = Instant::now();
        let mut signals = Signals::new()?;
        let mut nodes = Nodes::start()?;
        select! {
            result = run_steps(&mut nodes, &lines, started_at) => result,
            () = signals.next() => Err("the demo was interrupted".into()),
        }
    })
}

fn read_lines(path: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    let name = path.display();
    let bytes_max = RECORD_BYTES_MAX / BATCH_RECORDS;
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| decode_stream(file).read_to_end(&mut bytes)).context(&name)?;
    let without_end = |line: &[u8]| {
        line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line).to_vec()
    };
    let lines: Vec<_> = bytes.split_inclusive(|byte| *byte == b'\n').map(without_end).collect();
    if lines.is_empty() || lines.iter().any(|line| line.len() > bytes_max) {
        let text = format!("the file is empty, or a line exceeds the limit of {bytes_max} bytes");
        return Err(format!("{name}: {text}").into());
    }
    Ok(lines)
}

/// Returns the record with this zero-based number, cycling through `lines`. If `lines` is empty,
/// the record contains its own number.
fn record(lines: &[Vec<u8>], number: usize) -> Vec<u8> {
    match lines.len() {
        0 => format!("record {number}").into_bytes(),
        count => lines[number % count].clone(),
    }
}

async fn run_steps(
    nodes: &mut Nodes,
    lines: &[Vec<u8>],
    started_at: Instant,
) -> Result<(), Failure> {
    let leader = nodes.leader().await?;
    let directory = nodes.directory().display();
    print_message(format_args!("three servers are running with TLS in {directory}"));
    print_message(format_args!(
        "node {leader} became the leader after {}",
        format_ms(started_at.elapsed())
    ));

    let client = nodes.client(None, REQUEST_TIMEOUT).await?;
    let load = Load::default();
    try_join!(load.run(&client, lines), replace_leader(nodes, leader, &load))?;

    let records = load.records.get();
    print_message(format_args!("{records} records acknowledged; checking every node"));
    for node in 1..=NODES {
        verify_node(nodes, node, lines, &load).await?;
    }
    client.close().await;
    let segments = nodes.stop_and_compare()?;
    output::print(&format!(
        "RPO 0: all {records} acknowledged records are on all {NODES} nodes, once and in order\n\
         RTO {}: the longest time without an acknowledgement, after the leader was killed\n\
         {segments} sealed segments are identical on all nodes\n",
        format_ms(load.longest_gap.get()),
    ))
}

/// Kills the leader under load, waits for a new leader, and restarts the killed node. Then stops
/// the load.
async fn replace_leader(nodes: &mut Nodes, leader: usize, load: &Load) -> Result<(), Failure> {
    sleep(LOAD_BEFORE_KILL).await;
    let records = load.records.get();
    print_message(format_args!("{records} records acknowledged by two of three nodes"));

    let killed_at = Instant::now();
    nodes.kill(leader)?;
    print_message(format_args!("killed node {leader}, the leader, with kill -9"));
    let next = nodes.leader().await?;
    print_message(format_args!(
        "node {next} became the leader after {}",
        format_ms(killed_at.elapsed())
    ));
    sleep(LOAD_AFTER_KILL).await;

    nodes.start_node(leader)?;
    nodes.wait_for_follower(leader).await?;
    print_message(format_args!("node {leader} is back as a follower"));
    load.is_over.set(true);
    Ok(())
}

fn format_ms(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}

/// The appends that run during the demo, and what was acknowledged so far.
#[derive(Default)]
struct Load {
    is_over: Cell<bool>,
    records: Cell<u64>,
    /// The LSN after the last acknowledged record.
    end_lsn: Cell<Lsn>,
    /// The longest time between two acknowledgements.
    longest_gap: Cell<Duration>,
}

impl Load {
    /// Appends records until `is_over` is set, and waits for their acknowledgements.
    async fn run(&self, client: &Client, lines: &[Vec<u8>]) -> Result<(), Failure> {
        let appender = client.appender(AppendOptions::default()).await?;
        let (mut submitter, mut responses) = appender.split();
        self.end_lsn.set(Lsn::FIRST);

        // When this future finishes it drops the submitter, which ends the stream of responses.
        let submit = async move {
            let mut first = 0;
            while !self.is_over.get() {
                let batch = (first..first + BATCH_RECORDS).map(|number| record(lines, number));
                submitter.submit(&batch.collect::<Vec<_>>()).await?;
                first += BATCH_RECORDS;
                sleep(APPEND_INTERVAL).await;
            }
            Ok::<_, Failure>(())
        };
        let receive = async {
            let mut last_response_at = Instant::now();
            while let Some(response) = responses.next().await {
                let lsns = response?.lsns;
                self.longest_gap.set(self.longest_gap.get().max(last_response_at.elapsed()));
                last_response_at = Instant::now();
                self.end_lsn.set(lsns.end);
                self.records.set(self.records.get() + lsns.end.since(lsns.start));
            }
            Ok(())
        };
        try_join!(receive, submit)?;
        Ok(())
    }
}

/// Compares the records of a node with those that were acknowledged.
async fn verify_node(
    nodes: &Nodes,
    node: usize,
    lines: &[Vec<u8>],
    load: &Load,
) -> Result<(), Failure> {
    let client = nodes.client(Some(node), REQUEST_TIMEOUT).await?;
    let mut reader = client.read(ReadOptions::default().with_min_lsn(load.end_lsn.get())).await?;
    let mut found_records = 0;
    while let Some(stored) = reader.next().await? {
        if stored.data != record(lines, found_records) {
            let lsn = stored.lsn;
            return Err(Failure::no(format!(
                "the record at LSN {lsn} on node {node} differs from the acknowledged one"
            )));
        }
        found_records += 1;
    }
    client.close().await;

    let records = load.records.get();
    if found_records as u64 != records {
        return Err(Failure::no(format!(
            "node {node} has {found_records} records, but {records} were acknowledged"
        )));
    }
    Ok(())
}
