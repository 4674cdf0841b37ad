//! Nodes of the last release and of this version in one cluster, as during an upgrade (row K10).
//!
//! `.ci/released FILE` builds the last release, and the variable `RELEASED_CAIRNLOG` names it.

#[cfg(feature = "kafka")]
mod bundles;
mod du;
mod holes;
mod level;
mod packed;
mod positions;
mod size_limits;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::common::SEGMENT;
use crate::common::http::exchange;
use crate::common::load::{Load, check};
use crate::common::releases::{HELD, released};
use crate::common::replicas::{Cluster, Loopback, NODES};
use crate::common::serving::eventually;

/// Numbered appends to a stream, over HTTP at each node in turn. Each is repeated until a node
/// confirms it.
struct Posts {
    nodes: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    posting: JoinHandle<u64>,
}

impl Posts {
    fn start() -> Posts {
        let nodes = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let known = Arc::clone(&nodes);
        let is_stopped = Arc::clone(&stop);
        let posting = std::thread::spawn(move || {
            let mut attempts = 0;
            for number in 0.. {
                if is_stopped.load(Ordering::SeqCst) {
                    return number;
                }
                eventually("an append over HTTP", || {
                    attempts += 1;
                    let nodes: Vec<String> = known.lock().unwrap().clone();
                    let node = nodes.get(attempts % nodes.len().max(1)).ok_or("no node runs")?;
                    post(node, number)
                });
                std::thread::sleep(Duration::from_millis(2));
            }
            unreachable!("it ends when it is stopped")
        });
        Posts { nodes, stop, posting }
    }

    /// The nodes may have other addresses after a restart.
    fn use_nodes(&self, cluster: &Cluster<Loopback>) {
        *self.nodes.lock().unwrap() =
            cluster.nodes.values().map(|node| node.http.clone()).collect();
    }

    fn end(self) -> u64 {
        self.stop.store(true, Ordering::SeqCst);
        self.posting.join().unwrap()
    }
}

fn order(number: u64) -> String {
    format!(r#"{{"order":{number}}}"#)
}

fn post(node: &str, number: u64) -> Result<(), String> {
    let producer = format!("Producer-Id: shop\r\nProducer-Epoch: 0\r\nProducer-Seq: {number}\r\n");
    send(node, "POST", &producer, &order(number))
}

/// Sends a request about the stream. Returns an error if it may be retried.
fn send(node: &str, method: &str, headers: &str, body: &str) -> Result<(), String> {
    let headers = format!("Content-Type: application/json\r\n{headers}");
    let response = exchange(node, &format!("{method} /v1/stream/orders"), &headers, body);
    let response = response.map_err(|error| error.to_string())?;
    match response.status {
        200 | 201 | 204 => Ok(()),
        500.. => Err(format!("{node}: {response:?}")),
        _ => panic!("{node}: {response:?}"),
    }
}

/// Makes the node with this number the leader.
fn lead(cluster: &Cluster<Loopback>, number: usize) {
    eventually("another leader", || {
        if cluster.leader() == number {
            return Ok(());
        }
        let to = ["--to".to_owned(), number.to_string()];
        let done = cluster.client("handover", &[1, 2, 3]).args(to).output().unwrap();
        Err(format!("{done:?}"))
    });
}

/// Each node in turn is the old one. The leader is killed each time, whatever its version.
#[test]
#[ignore = "long: needs the last release"]
fn k10_nodes_of_two_versions_lose_nothing() {
    let released = released();
    // Each version must open the sealed segments of the other, and the test compares them.
    let mut cluster = Cluster::prepared(Loopback, &[&SEGMENT[..], &HELD].concat());
    cluster.programs = (1..=NODES).map(|number| (number, released.clone())).collect();
    cluster.start_all();
    cluster.leader();
    eventually("a stream", || send(&cluster.nodes[&1].http, "PUT", "", ""));
    let posts = Posts::start();
    let load = Load::start(cluster.client("append", &[1, 2, 3]));
    posts.use_nodes(&cluster);
    for old in (1..=NODES).chain([0]) {
        // With 0, all nodes are new.
        for number in 1..=NODES {
            let is_old = cluster.programs.contains_key(&number);
            if is_old != (number == old) {
                cluster.nodes.remove(&number).unwrap().stop();
                cluster.programs.remove(&number);
                if number == old {
                    cluster.programs.insert(number, released.clone());
                }
                cluster.start(number);
                posts.use_nodes(&cluster);
                cluster.nodes[&number].wait_until_ready();
            }
        }
        let leader = cluster.leader();
        cluster.wait_for_records(leader, 200);
        cluster.kill(leader);
        let next = cluster.leader();
        cluster.wait_for_records(next, 200);
        cluster.start(leader);
        posts.use_nodes(&cluster);
        cluster.nodes[&leader].wait_until_ready();
    }
    let acknowledged = load.end();
    let posted = posts.end();
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    let expected: Vec<String> = (0..posted).map(order).collect();
    assert!(posted > 100, "{posted}");
    for number in 1..=NODES {
        check(&cluster.read(number), &acknowledged);
        let (code, orders) = cluster.nodes[&number].get("/v1/stream/orders").unwrap();
        assert_eq!((code, orders), (200, format!("[{}]", expected.join(","))), "node {number}");
    }
    assert!(cluster.stop_and_compare(leader) > 1);
}
