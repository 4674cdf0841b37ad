//! Replication over long links that lose packets: congestion control, the metrics of the links, and
//! the measurements of `benches/README.md`.
//!
//! Units: MB/s are 10^6 bytes of records, or of TCP's payload, in a second.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_tcp_congestion;
use serde_json::Value;

use crate::common::of_program;
use crate::common::replicas::{Cluster, Loopback, NODES, Placement};
use crate::common::serving::{eventually, text};
use crate::netns::network::{Host, Network, network};
use crate::netns::router::{Link, Router};

const CONTROLS: [&str; 2] = ["cubic", "loss-tolerant"];
/// The node in the middle has one connection that it opened, and one that it accepted.
const LEADER: usize = 2;
const FOLLOWERS: [usize; 2] = [1, 3];
const WARM_UP: Duration = Duration::from_secs(3);
const MEASURED: Duration = Duration::from_secs(5);

/// The appends of `cairnlog bench`.
#[derive(Clone, Copy)]
struct Load {
    in_flight: u32,
    record_bytes: u32,
}

/// Enough for 100 MB/s at a round trip of 80 ms.
const HEAVY: Load = Load { in_flight: 512, record_bytes: 16 << 10 };
/// For links that would need a long time for what `HEAVY` has in flight at its end.
const LIGHT: Load = Load { in_flight: 32, record_bytes: 16 << 10 };

fn link(round_trip_ms: u64, loss_per_million: u64) -> Link {
    let round_trip = Duration::from_millis(round_trip_ms);
    Link { round_trip, loss_per_million, bytes_per_second: None }
}

/// The program to run: that of this build, unless a variable names another.
fn program() -> PathBuf {
    let other = std::env::var_os("MEASURED_CAIRNLOG");
    other.map_or_else(|| env!("CARGO_BIN_EXE_cairnlog").into(), PathBuf::from)
}

/// Starts three nodes, of which [`LEADER`] leads.
fn start<G: Placement>(placement: G, flags: &[&str]) -> Cluster<G> {
    // The measurements are taken at the leader, so it must not change.
    let common = ["--coordination", "manual", "--retain-bytes", "256MiB"];
    let mut cluster = Cluster::prepared(placement, &[flags, &common].concat());
    cluster.programs = (1..=NODES).map(|number| (number, program())).collect();
    cluster.start_all();
    cluster.promote(LEADER);
    cluster.wait_until_equal(LEADER);
    cluster
}

/// Three nodes with the same link between each two.
struct DistantNodes {
    cluster: Cluster<Network>,
    _router: Router,
}

impl DistantNodes {
    fn start(link: Link, control: &str) -> DistantNodes {
        let network = network();
        let router = Router::start(&network);
        router.set_between_nodes(link);
        let round_trip_ms = link.round_trip.as_millis().to_string();
        let flags = ["--congestion-control", control, "--round-trip-ms", &round_trip_ms];
        DistantNodes { cluster: start(network, &flags), _router: router }
    }
}

/// Appends on the leader's host, and returns the MB/s.
fn append<G: Placement>(cluster: &Cluster<G>, load: Load, time: Duration) -> f64 {
    let mut bench = of_program(&program(), &cluster.client("bench", &[LEADER]));
    bench.args(["--format", "json", "--seconds", &time.as_secs().to_string()]);
    bench.args(["--in-flight", &load.in_flight.to_string()]);
    bench.args(["--record-bytes", &load.record_bytes.to_string()]).stderr(Stdio::piped());
    let printed = text(cluster.placement.at_node(LEADER, || bench.output()).unwrap());
    let printed: Value = serde_json::from_str(&printed).unwrap();
    printed["mb_per_second"].as_f64().unwrap()
}

/// The metric of a node about its link to `peer`.
pub(super) fn link_metric(cluster: &Cluster<Network>, node: usize, peer: usize, name: &str) -> f64 {
    let get = || cluster.nodes[&node].get("/metrics");
    let (_, metrics) = cluster.placement.at_node(node, get).unwrap();
    let series = format!("cairnlog_peer_{name}{{node=\"{peer}\"}} ");
    let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
    // A connection may be opening again.
    value.map_or(0.0, |value| value.parse().unwrap())
}

#[test]
#[ignore = "long: needs root and network namespaces"]
fn n1_only_cubic_closes_its_window_at_light_loss() {
    for control in CONTROLS {
        let nodes = DistantNodes::start(link(10, 15_000), control);
        let cluster = &nodes.cluster;
        eventually("lost packets on both links", || {
            append(cluster, Load { in_flight: 8, record_bytes: 16 << 10 }, Duration::from_secs(1));
            let lost = FOLLOWERS.map(|to| link_metric(cluster, LEADER, to, "lost_packets_total"));
            if lost.iter().all(|lost| *lost >= 20.0) { Ok(()) } else { Err(format!("{lost:?}")) }
        });

        for follower in FOLLOWERS {
            let metric = |name| link_metric(cluster, LEADER, follower, name);
            let window_bytes = metric("congestion_window_bytes");
            assert_eq!(window_bytes < 100_000.0, control == "cubic", "{control}: {window_bytes}");
            assert!(metric("sent_packets_total") > 5.0 * metric("lost_packets_total"));
            assert!(metric("round_trip_seconds") >= 0.009);
            assert!(link_metric(cluster, follower, LEADER, "round_trip_seconds") >= 0.009);
        }
    }
}

/// Sends over TCP from the leader's host to that of a follower. Returns the MB/s after the warm-up.
fn tcp_rate(network: &Network, follower: usize, control: &str, time: Duration) -> f64 {
    let host = Host::Node(follower);
    let listener = network.at(host, || TcpListener::bind((host.address(), 0))).unwrap();
    let address = listener.local_addr().unwrap();
    let mut sender = network.at(Host::Node(LEADER), || TcpStream::connect(address)).unwrap();
    set_tcp_congestion(&sender, control).expect("the kernel needs this congestion control");
    let (mut receiver, _) = listener.accept().unwrap();
    // The thread ends when the receiver is closed.
    thread::spawn(move || {
        let block = vec![0; 1 << 16];
        while sender.write_all(&block).is_ok() {}
    });

    let mut buffer = vec![0; 1 << 20];
    let mut receive_for = |time: Duration| {
        let began = Instant::now();
        let mut bytes = 0;
        while began.elapsed() < time {
            bytes += receiver.read(&mut buffer).unwrap();
        }
        bytes as f64 / 1e6 / began.elapsed().as_secs_f64()
    };
    receive_for(WARM_UP);
    receive_for(time)
}

#[test]
#[ignore = "deep: measures"]
fn replication_and_tcp_on_distant_links() {
    println!("| link | cubic | loss-tolerant | TCP with BBR |");
    for link in [link(30, 0), link(30, 1000), link(80, 0), link(80, 10_000)] {
        let [cubic, tolerant] = CONTROLS.map(|control| {
            let is_slow = control == "cubic" && link.loss_per_million > 0;
            let load = if is_slow { LIGHT } else { HEAVY };
            let nodes = DistantNodes::start(link, control);
            append(&nodes.cluster, load, WARM_UP);
            append(&nodes.cluster, load, MEASURED)
        });

        let network = network();
        let router = Router::start(&network);
        router.set_between_nodes(link);
        let bbr = tcp_rate(&network, FOLLOWERS[0], "bbr", MEASURED);
        let loss_percent = link.loss_per_million as f64 / 10_000.0;
        let link = format!("{:?}, {loss_percent} %", link.round_trip);
        println!("| {link} | {cubic:.2} | {tolerant:.2} | {bbr:.2} |");
    }
}

#[test]
#[ignore = "deep: measures"]
fn replication_beside_tcp_on_full_links() {
    // Two flows need longer than one to find their shares.
    let time = 3 * MEASURED;
    println!("| congestion control | Cairnlog | TCP with CUBIC | lost packets |");
    for control in CONTROLS {
        let narrow = Link { bytes_per_second: Some(5_000_000), ..link(30, 0) };
        let nodes = DistantNodes::start(narrow, control);
        let cluster = &nodes.cluster;
        let network = &cluster.placement;
        let metric = |name| link_metric(cluster, LEADER, FOLLOWERS[0], name);
        let load = Load { in_flight: 128, ..HEAVY };
        let (own, tcp, loss_percent) = thread::scope(|scope| {
            let flows =
                FOLLOWERS.map(|to| scope.spawn(move || tcp_rate(network, to, "cubic", time)));
            append(cluster, load, WARM_UP);
            let lost_before = metric("lost_packets_total");
            let sent_before = metric("sent_packets_total");
            let own = append(cluster, load, time);
            let lost = metric("lost_packets_total") - lost_before;
            let sent = metric("sent_packets_total") - sent_before;
            (own, flows.map(|flow| flow.join().unwrap()), 100.0 * lost / sent)
        });
        println!("| {control} | {own:.2} | {tcp:.2?} | {loss_percent:.1} % |");
    }
}

/// The CPU time that the network thread of a node has used.
fn network_thread_seconds<G: Placement>(cluster: &Cluster<G>, number: usize) -> f64 {
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.nodes[&number].id()));
    let mut nanoseconds = 0.0;
    for thread in threads.unwrap() {
        let folder = thread.unwrap().path();
        // Other threads may end meanwhile.
        let read = |name| std::fs::read_to_string(folder.join(name)).unwrap_or_default();
        if read("comm").trim() == "cairnlog-node" {
            nanoseconds += read("schedstat").split(' ').next().unwrap().parse::<f64>().unwrap();
        }
    }
    nanoseconds / 1e9
}

/// Prints the MB/s at which the network thread of the leader, and of a follower, would fill a core.
fn print_ceilings<G: Placement>(cluster: &Cluster<G>, packets: &str) {
    for record_bytes in [100, 1024] {
        let load = Load { in_flight: 1024, record_bytes };
        let records = || cluster.status(LEADER)["commit_lsn"].as_f64().unwrap();
        let seconds = || [LEADER, FOLLOWERS[0]].map(|node| network_thread_seconds(cluster, node));
        let records_before = records();
        let seconds_before = seconds();
        append(cluster, load, MEASURED);
        cluster.wait_until_equal(LEADER);

        let megabytes = (records() - records_before) * f64::from(record_bytes) / 1e6;
        let seconds_after = seconds();
        let leader = megabytes / (seconds_after[0] - seconds_before[0]);
        let follower = megabytes / (seconds_after[1] - seconds_before[1]);
        // With three logs, each node leads a third of the records, and follows the rest.
        let gain = 3.0 / (1.0 + 2.0 * leader / follower);
        println!("| {record_bytes} B | {packets} | {leader:.0} | {follower:.0} | {gain:.1} |");
    }
}

#[test]
#[ignore = "deep: measures"]
fn replication_on_one_network_thread() {
    println!("| record | packets | leader | follower | gain of three logs |");
    print_ceilings(&start(network(), &[]), "1,500 B");
    print_ceilings(&start(Loopback, &[]), "6,540 B");
}
