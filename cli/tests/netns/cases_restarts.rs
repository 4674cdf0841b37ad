//! A rolling restart that waits for nothing but `can-stop` fails no append, also while a follower
//! on a slow link is far behind (rows K10 and N7).

use std::process::Output;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use cairnlog_replication::{AppendOptions, Client, ClientConfig};

use crate::common::replicas::{Cluster, by_lsn};
use crate::common::serving::{eventually, text};
use crate::common::{assert_code, feed};
use crate::netns::network::{Host, Network, network};

/// A quarter of a megabyte a second.
const SLOW_BITS_PER_SECOND: u64 = 2_000_000;
/// The slow link needs 24 s for it, so a stop of another node would make an append fail.
const BACKLOG_BYTES: u64 = 6_000_000;
const DEADLINE: Duration = Duration::from_secs(15);
const APPEND_INTERVAL: Duration = Duration::from_millis(100);

/// Appends numbered records, one at a time. Its thread panics if an append fails.
struct Writer {
    /// The writer ends when this is dropped.
    running: Sender<()>,
    /// Returns the LSN of each record.
    thread: JoinHandle<Vec<u64>>,
}

impl Writer {
    fn start(cluster: &Cluster<Network>) -> Writer {
        let mut config = ClientConfig::new(&cluster.addresses);
        config.tls_folder = Some(cluster.certificates("client"));
        config.deadline = DEADLINE;
        let (running, ended) = channel();
        let write = move || {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let runtime = builder.worker_threads(1).enable_all().build().unwrap();
            let client = runtime.block_on(Client::connect(config)).unwrap();
            let mut lsns = Vec::new();
            let mut is_last = false;
            while !is_last {
                is_last = ended.recv_timeout(APPEND_INTERVAL) != Err(RecvTimeoutError::Timeout);
                let records = [format!("record {}", lsns.len())];
                let appended = runtime.block_on(client.append(&records, AppendOptions::default()));
                lsns.push(appended.expect("no append fails").lsns.start.get());
            }
            lsns
        };
        // The thread inherits the namespace of the host.
        let thread = cluster.placement.at(Host::Client, || std::thread::spawn(write));
        Writer { running, thread }
    }

    fn end(self) -> Vec<u64> {
        drop(self.running);
        self.thread.join().unwrap()
    }
}

fn can_stop(cluster: &Cluster<Network>, arguments: &str) -> Output {
    let mut command = cluster.client(&format!("can-stop {arguments}"), &[1, 2, 3]);
    cluster.placement.at(Host::Client, || command.output()).unwrap()
}

fn restart_each(cluster: &mut Cluster<Network>, numbers: [usize; 3]) {
    for number in numbers {
        print!("{}", text(can_stop(cluster, &format!("{number} --wait 5m"))));
        cluster.nodes.remove(&number).unwrap().stop();
        // A machine takes a while to come back. Meanwhile, the other two must commit.
        cluster.wait_for_records(cluster.leader(), 3);
        cluster.start(number);
    }
}

/// Appends until node 3 lacks [`BACKLOG_BYTES`].
fn leave_node_3_behind(cluster: &Cluster<Network>) {
    let lines = format!("{}\n", "b".repeat(50_000)).repeat(20);
    eventually("a backlog", || {
        let mut append = cluster.client("append", &[1, 2]);
        text(cluster.placement.at(Host::Client, || feed(&mut append, lines.as_bytes())));
        let leader = cluster.status(cluster.leader());
        let mut followers = leader["followers"].as_array().into_iter().flatten();
        let slow = followers.find(|follower| follower["node_id"] == 3);
        match slow.and_then(|follower| follower["behind_bytes"].as_u64()) {
            Some(bytes) if bytes >= BACKLOG_BYTES => Ok(()),
            _ => Err(leader.to_string()),
        }
    });
}

#[test]
#[ignore = "needs root and network namespaces"]
fn k10_n7_a_rolling_restart_by_can_stop_fails_no_append() {
    let mut cluster = Cluster::automatic(network(), &[]);
    cluster.leader();
    let writer = Writer::start(&cluster);
    restart_each(&mut cluster, [1, 2, 3]);

    text(can_stop(&cluster, "1 --wait 5m"));
    cluster.lead(1, 1);
    cluster.placement.slow(Host::Node(3), SLOW_BITS_PER_SECOND);
    leave_node_3_behind(&cluster);
    assert_code(&can_stop(&cluster, "2"), 1);
    restart_each(&mut cluster, [2, 1, 3]);

    let lsns = writer.end();
    cluster.placement.unlimit(Host::Node(3));
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    let stored = by_lsn(&cluster.read(leader));
    for (number, lsn) in lsns.iter().enumerate() {
        assert_eq!(stored.get(lsn), Some(&format!("record {number}")), "LSN {lsn}");
    }
}
