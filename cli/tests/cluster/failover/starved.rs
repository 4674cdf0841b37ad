//! Nodes on a machine that rarely lets them run (row K11). The test stops and continues their
//! processes, so it needs no processor time, and other tests do not starve.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use rustix::process::Signal;

use crate::common::feed;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, within};

/// How long a node runs before it is stopped again.
const RUNS: Duration = Duration::from_millis(60);

/// Stops a node again and again, each time for longer than the election timeout, until `has_ended`.
fn starve(node: &Node, number: usize, has_ended: &AtomicBool) {
    // The periods differ, so that the nodes seldom run at the same time.
    let pause = Duration::from_millis(350 + 70 * number as u64);
    while !has_ended.load(Ordering::Relaxed) {
        node.signal(Signal::STOP);
        sleep(pause);
        node.signal(Signal::CONT);
        sleep(RUNS);
    }
}

/// Ends the starvation, also when the test fails.
struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "slow"]
fn k11_starved_nodes_replace_a_dead_leader() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let leader = cluster.leader();
    let dying = cluster.nodes.remove(&leader).unwrap();
    let survivors: Vec<usize> = cluster.nodes.keys().copied().collect();
    let has_ended = AtomicBool::new(false);
    scope(|threads| {
        let _end = EndOnDrop(&has_ended);
        for (number, node) in &cluster.nodes {
            threads.spawn(|| starve(node, *number, &has_ended));
        }
        dying.kill();
        within(Duration::from_secs(150), "an append to starved nodes", || {
            let mut append = cluster.client("append", &survivors);
            let output = feed(append.args(["--timeout", "5"]), b"stored while starved\n");
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        });
    });
    assert!(cluster.read(cluster.leader()).contains("stored while starved"));
    let events: Vec<String> = cluster.nodes.values().flat_map(Node::log_lines).collect();
    assert!(events.iter().any(|line| line.contains("timeouts_extended")), "{events:#?}");
}
