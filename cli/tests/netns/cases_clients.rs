//! Clients that lose the network (row N9): which errors they get, and that they continue where they
//! stopped.

use std::io::Read as _;
use std::io::Write as _;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::common::SEGMENT;
use crate::common::replicas::{Cluster, by_lsn};
use crate::common::serving::within;
use crate::netns::network::{Fault, HEALED, Host, Network, both_ways, three_nodes};
use crate::netns::producer::{Producer, compare};

const NODES: [Host; 3] = [Host::Node(1), Host::Node(2), Host::Node(3)];
/// Longer than the idle timeout of a connection.
const LONG: Duration = Duration::from_secs(4);

/// A `read --follow`, and its output.
struct Tail {
    child: Child,
    shown: Arc<Mutex<Vec<u8>>>,
    reading: Option<JoinHandle<()>>,
}

impl Tail {
    fn start(cluster: &Cluster<Network>, host: Host) -> Tail {
        let mut command = cluster.client("read", &[1, 2, 3]);
        command.args(["--follow", "--from", "1", "--format", "json"]).stderr(Stdio::inherit());
        let mut child = cluster.placement.at(host, || command.spawn()).unwrap();
        let mut stdout = child.stdout.take().unwrap();
        let shown = Arc::new(Mutex::new(Vec::new()));
        let showing = Arc::clone(&shown);
        let reading = std::thread::spawn(move || {
            let mut some = [0; 1 << 16];
            while let Ok(bytes @ 1..) = stdout.read(&mut some) {
                showing.lock().unwrap().extend_from_slice(&some[..bytes]);
            }
        });
        Tail { child, shown, reading: Some(reading) }
    }

    fn lines(&self) -> usize {
        self.shown.lock().unwrap().iter().filter(|byte| **byte == b'\n').count()
    }

    /// Waits until it has printed this many lines.
    fn wait_for(&self, lines: usize) {
        within(HEALED, "a reader that follows", || match self.lines() {
            shown if shown >= lines => Ok(()),
            shown => Err(format!("{shown} of {lines}")),
        });
    }

    /// Ends the reader. Returns its output.
    fn end(mut self) -> String {
        assert!(self.child.try_wait().unwrap().is_none(), "the reader still runs");
        self.child.kill().unwrap();
        self.reading.take().unwrap().join().unwrap();
        String::from_utf8(std::mem::take(&mut *self.shown.lock().unwrap())).unwrap()
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n9_a_client_continues_after_a_lost_link() {
    let cluster = three_nodes(&SEGMENT);
    let tail = Tail::start(&cluster, Host::Client);
    let producer = Producer::start(&cluster, "a", Host::Client);
    let steady = Producer::start(&cluster, "b", Host::Other);
    producer.wait_for(300, HEALED);
    tail.wait_for(300);

    // Without the leader, reads work and appends do not.
    cluster.placement.set(&both_ways(&[Host::Client], &NODES[..1], Fault::Cut));
    producer.wait_for_doubt();
    let acknowledged = producer.acknowledged();
    let shown = tail.lines();
    steady.wait_for(300, HEALED);
    tail.wait_for(shown + 300);
    assert_eq!(producer.acknowledged(), acknowledged);

    // Without any node, for longer than the idle timeout.
    cluster.placement.set(&both_ways(&[Host::Client], &NODES, Fault::Cut));
    let start = Instant::now();
    let mut shown = tail.lines();
    while start.elapsed() < LONG {
        shown = tail.lines();
        steady.wait_for(100, HEALED);
    }
    assert_eq!(tail.lines(), shown, "no record while the link is cut");
    cluster.placement.heal();
    producer.wait_for(300, HEALED);
    tail.wait_for(shown + 300);

    let producer = producer.end();
    let steady = steady.end();
    cluster.wait_until_equal_within(1, HEALED);
    let log = cluster.read(1);
    tail.wait_for(log.lines().count());
    assert!(tail.end() == log, "every record once, in order");
    compare(cluster, 1, &[&producer, &steady], &[]);
}

/// Producers retry for this time.
const RETRY_MAX: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs root and network namespaces"]
fn n9_an_append_without_network_reports_an_unknown_outcome() {
    let cluster = three_nodes(&SEGMENT);
    let mut command = cluster.client("append", &[1, 2, 3]);
    command.arg("--print-lsn").stdin(Stdio::piped());
    let mut child = cluster.placement.at(Host::Client, || command.spawn()).unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let is_cut = Arc::new(AtomicBool::new(false));
    let has_ended = Arc::clone(&is_cut);
    let feeding = std::thread::spawn(move || {
        // While more lines may come, the command waits for the servers.
        let lines = (0..).take_while(|number| {
            std::thread::sleep(Duration::from_millis(1));
            // The last line is written after the cut, so it cannot be acknowledged.
            let is_last = has_ended.load(Ordering::SeqCst);
            writeln!(stdin, "line {number}").is_ok() && !is_last
        });
        lines.count()
    });
    cluster.wait_for_records(1, 300);
    cluster.placement.set(&both_ways(&[Host::Client], &NODES, Fault::Cut));
    let cut = Instant::now();
    is_cut.store(true, Ordering::SeqCst);
    let output = child.wait_with_output().unwrap();
    assert!(cut.elapsed() < RETRY_MAX + HEALED, "it took {:?}", cut.elapsed());
    feeding.join().unwrap();
    let talk = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{talk}");
    assert!(talk.contains("it is unknown whether more lines were stored"), "{talk}");
    // Every printed LSN is stored, and the stored records are a prefix of the input.
    let printed: Vec<u64> =
        String::from_utf8(output.stdout).unwrap().lines().map(|lsn| lsn.parse().unwrap()).collect();
    let log = by_lsn(&cluster.read(1));
    assert!(!printed.is_empty());
    for (number, lsn) in printed.iter().enumerate() {
        assert_eq!(log[lsn], format!("line {number}"));
    }
    for (number, record) in log.values().enumerate() {
        assert_eq!(record, &format!("line {number}"));
    }
    cluster.stop_and_compare(1);
}
