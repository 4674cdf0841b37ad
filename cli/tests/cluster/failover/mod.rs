//! Three nodes that elect their leader. The leader is killed under load several times (row K1),
//! also with etcd and with a witness, and all nodes are killed at once (K4).
//!
//! With three logs, the death of a node pauses only the log that it leads.
//!
//! For measurements, `CAIRNLOG_ROUNDS` sets how often the leader is killed, with segments of the
//! default size. Each test prints the longest times without an acknowledgement.

mod starved;

use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::common::load::{Load, check};
use crate::common::replicas::{Cluster, Loopback, NODES};
use crate::common::serving::{Node, eventually, text};
use crate::common::{SEGMENT, assert_code, feed, stdout_of};
use crate::etcd::Etcd;
use rustix::process::Signal;

/// The longest allowed time without an acknowledgement under full load, when nodes first have to
/// store the records that they have received.
const GAP_MAX: Duration = Duration::from_secs(10);
/// For measurements the leader leads this long before it is killed.
const SETTLED: Duration = Duration::from_secs(2);

#[test]
#[ignore = "alone: bounds the time without an acknowledgement"]
fn k1_a_killed_leader_is_replaced() {
    kill_leaders_of_three(&[]);
}

#[test]
#[ignore = "alone: bounds the time without an acknowledgement, and needs etcd"]
fn k1_a_killed_leader_is_replaced_with_etcd() {
    let etcd = Etcd::start();
    kill_leaders_of_three(&["--coordination", "etcd", "--etcd", &etcd.url]);
}

#[test]
#[ignore = "alone: bounds the time without an acknowledgement"]
fn k1_one_of_two_continues_with_a_witness() {
    // With short segments, a restarted node catches up across several of them.
    let mut cluster = Cluster::automatic(Loopback, &[&SEGMENT[..], &["--witness", "3"]].concat());
    let acknowledged = kill_leaders(&mut cluster);
    assert_eq!(cluster.status(3)["role"], "witness");
    cluster.kill(3);
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    for number in [1, 2] {
        check(&cluster.read(number), &acknowledged);
    }
}

/// Row K1. The README's quarter of a second is for an optimized build.
#[test]
#[ignore = "alone: bounds the time of a failover"]
fn a_failover_takes_less_than_a_second() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let load = Load::with_lines(cluster.client("append", &[1, 2, 3]), 1);
    let mut gaps: Vec<Duration> = (0..5).map(|_| replace_leader(&mut cluster, &load)).collect();
    let acknowledged = load.end();
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    check(&cluster.read(leader), &acknowledged);

    gaps.sort_unstable();
    assert!(gaps[gaps.len() / 2] < Duration::from_secs(1), "the median of {gaps:?}");
    // An election may need a second round.
    assert!(gaps.iter().all(|gap| *gap < Duration::from_secs(3)), "{gaps:?}");
}

/// Row K1 with a log for each node. The logs of the other nodes go on.
#[test]
#[ignore = "deep: measures, with CAIRNLOG_ROUNDS"]
fn k1_one_of_three_logs_waits() {
    let mut cluster = Cluster::automatic(Loopback, segment());
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.make_three_logs();
    kill_leaders_of_logs(&mut cluster, &[1, 2, 3]);
}

#[test]
#[ignore = "slow"]
fn an_idle_log_serves_reads_and_replaces_its_leader() {
    /// The lease with its margin, and the pause of the heartbeats.
    const IDLE_FAILOVER_MS: u64 = 225 + 440;

    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.make_three_logs();
    let in_log_2 = |cluster: &Cluster<Loopback>, command: &str| {
        let mut client = cluster.client(command, &[1, 2, 3]);
        client.args(["--log", "2"]);
        client
    };
    let wait_until_idle = |cluster: &Cluster<Loopback>| {
        eventually("an idle log", || {
            cluster.lead(2, 2);
            let status = cluster.status(2);
            let failover_ms = status["logs"][0]["failover_ms"].as_u64();
            if failover_ms >= Some(IDLE_FAILOVER_MS) { Ok(()) } else { Err(status.to_string()) }
        });
    };
    let last_line = |cluster: &Cluster<Loopback>| {
        let mut read = in_log_2(cluster, "read");
        let lines = text(read.args(["--visibility", "linearizable"]).output().unwrap());
        lines.lines().last().map(str::to_owned)
    };

    assert_code(&feed(&mut in_log_2(&cluster, "append"), b"before\n"), 0);
    wait_until_idle(&cluster);
    assert_eq!(last_line(&cluster).as_deref(), Some("before"));

    wait_until_idle(&cluster);
    cluster.kill(2);
    assert_code(&feed(&mut in_log_2(&cluster, "append"), b"after\n"), 0);
    assert_eq!(last_line(&cluster).as_deref(), Some("after"));
}

/// Measures whether one port is enough: log 1 takes all appends that it can.
#[test]
#[ignore = "deep: measures, with CAIRNLOG_ROUNDS"]
fn k1_a_log_beside_a_busy_one_waits() {
    let mut cluster = Cluster::automatic(Loopback, &["--retain-bytes", "1GiB"]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.make_three_logs();
    let mut bench = cluster.client("bench", &[1, 2, 3]);
    bench.args(["--in-flight", "512", "--seconds", "86400"]);
    let mut bench = bench.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    kill_leaders_of_logs(&mut cluster, &[2, 3]);
    assert_eq!(bench.try_wait().unwrap(), None, "the load on log 1 went on");
    bench.kill().unwrap();
    bench.wait().unwrap();
}

/// Kills nodes that lead these logs, one after the other. Each leads the log with its number.
fn kill_leaders_of_logs(cluster: &mut Cluster<Loopback>, logs: &[usize]) {
    let start = |log: &usize| {
        let mut append = cluster.client("append", &[1, 2, 3]);
        append.args(["--log", &log.to_string()]);
        Load::with_lines(append, 2)
    };
    let loads: Vec<Load> = logs.iter().map(start).collect();
    let mut own = Vec::new();
    let mut others = Vec::new();
    for round in 0..rounds().unwrap_or(logs.len()) {
        let at = round % logs.len();
        loads.iter().for_each(|load| load.wait_for(500));
        if rounds().is_some() {
            std::thread::sleep(SETTLED);
        }
        let killed = Instant::now();
        cluster.kill(logs[at]);
        loads.iter().for_each(|load| load.wait_for(500));
        let gaps = loads.iter().map(|load| load.longest_gap_since(killed));
        for (log, gap) in gaps.enumerate() {
            if log == at { own.push(gap) } else { others.push(gap) }
        }
        cluster.start(logs[at]);
        cluster.nodes[&logs[at]].wait_until_ready();
        cluster.lead(logs[at], logs[at]);
    }
    println!("the logs that the killed nodes led:");
    check_gaps(own);
    println!("the other logs:");
    check_gaps(others);
    for (log, load) in logs.iter().zip(loads) {
        let acknowledged = load.end();
        let mut read = cluster.client("read", &[*log]);
        read.args(["--log", &log.to_string(), "--format", "json"]);
        check(&text(read.output().unwrap()), &acknowledged);
    }
}

fn rounds() -> Option<usize> {
    std::env::var("CAIRNLOG_ROUNDS").ok().map(|rounds| rounds.parse().unwrap())
}

/// Short segments give the nodes sealed ones to catch up on and compare, except in measurements.
fn segment() -> &'static [&'static str] {
    if rounds().is_some() { &[] } else { &SEGMENT }
}

/// Row K1, with these flags for `serve`.
fn kill_leaders_of_three(flags: &[&str]) {
    let mut cluster = Cluster::automatic(Loopback, &[segment(), flags].concat());
    let acknowledged = kill_leaders(&mut cluster);
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    for number in 1..=NODES {
        check(&cluster.read(number), &acknowledged);
    }
    assert!(cluster.stop_and_compare(leader) > 1 || rounds().is_some());
}

/// Kills the leader several times under load. Returns the LSNs that were acknowledged.
fn kill_leaders(cluster: &mut Cluster<Loopback>) -> Vec<u64> {
    // The first kill must not come before every node can vote.
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let load = Load::start(cluster.client("append", &[1, 2, 3]));
    check_gaps((0..rounds().unwrap_or(3)).map(|_| replace_leader(cluster, &load)).collect());
    load.end()
}

/// Kills the leader, and starts it again when another node leads. Returns the longest time without
/// an acknowledgement in between.
fn replace_leader(cluster: &mut Cluster<Loopback>, load: &Load) -> Duration {
    let leader = leader_of_all(cluster);
    let killed = Instant::now();
    cluster.kill(leader);
    let next = cluster.leader();
    cluster.wait_for_records(next, 500);
    // A gap counts only when an acknowledgement has ended it.
    load.wait_for(1);
    let gap = load.longest_gap_since(killed);
    cluster.start(leader);
    cluster.nodes[&leader].wait_until_ready();
    gap
}

/// Waits until every node is in service, and records of this epoch are committed: until then only a
/// node that was alone can lead. On a slow disk, a leader may be alone again meanwhile.
fn leader_of_all(cluster: &Cluster<Loopback>) -> usize {
    eventually("every node in service", || {
        let leader = cluster.leader();
        let epoch_of_all = || match cluster.status(leader) {
            status if status["role"] == "leader" && status["degraded"] == false => {
                Ok(status["epoch"].clone())
            }
            status => Err(status.to_string()),
        };
        let before = epoch_of_all()?;
        cluster.wait_for_records(leader, 500);
        if rounds().is_some() {
            std::thread::sleep(SETTLED);
        }
        if epoch_of_all()? == before { Ok(leader) } else { Err("a new epoch".to_owned()) }
    })
}

fn check_gaps(mut gaps: Vec<Duration>) {
    gaps.sort_unstable();
    println!("without an acknowledgement: median {:?} of {gaps:?}", gaps[gaps.len() / 2]);
    assert!(gaps.iter().all(|gap| *gap < GAP_MAX), "{gaps:?}");
}

#[test]
#[ignore = "long"]
fn k4_all_nodes_restart_and_elect_a_leader() {
    // The test compares sealed segments.
    let mut cluster = Cluster::automatic(Loopback, &SEGMENT);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let leader = cluster.leader();
    let load = Load::start(cluster.client("append", &[1, 2, 3]));
    cluster.wait_for_records(leader, 3000);
    for node in cluster.nodes.values() {
        node.signal(Signal::KILL);
    }
    for (_, node) in std::mem::take(&mut cluster.nodes) {
        assert_eq!(node.wait(), None);
    }
    cluster.start_all();
    let leader = cluster.leader();
    cluster.wait_for_records(leader, 500);
    let acknowledged = load.end();
    cluster.wait_until_equal(leader);
    check(&cluster.read(leader), &acknowledged);
    text(feed(&mut cluster.client("append", &[1, 2, 3]), b"afterwards\n"));
    assert!(cluster.stop_and_compare(leader) > 1);
}

/// Row K10: leadership is handed over several times. No append fails.
#[test]
#[ignore = "alone: bounds the time without an acknowledgement"]
fn k10_leadership_is_handed_over() {
    let cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let load = Load::start(cluster.client("append", &[1, 2, 3]));
    let mut gaps = Vec::new();
    for _ in 0..rounds().unwrap_or(3) {
        let leader = cluster.leader();
        cluster.wait_for_records(leader, 500);
        if rounds().is_some() {
            std::thread::sleep(SETTLED);
        }
        let asked = Instant::now();
        hand_over(&cluster, leader);
        cluster.wait_for_records(cluster.leader(), 500);
        gaps.push(load.longest_gap_since(asked));
    }
    check_gaps(gaps);
    let acknowledged = load.end();
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    check(&cluster.read(leader), &acknowledged);
}

/// Repeats the command: a busy machine may refuse the first one.
fn hand_over(cluster: &Cluster<Loopback>, leader: usize) {
    eventually("another leader", || {
        if cluster.leader() != leader {
            return Ok(());
        }
        let asked = cluster.client("handover", &[1, 2, 3]).output().unwrap();
        Err(String::from_utf8(asked.stderr).unwrap())
    });
}

/// Row K10: each node is stopped and started again, as for an upgrade. A leader hands over first.
/// No append fails.
#[test]
#[ignore = "long"]
fn k10_nodes_are_restarted_one_after_the_other() {
    // With short segments, a restarted node catches up across several of them.
    let mut cluster = Cluster::automatic(Loopback, &SEGMENT);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let load = Load::start(cluster.client("append", &[1, 2, 3]));
    for number in 1..=NODES {
        hand_over(&cluster, number);
        cluster.nodes.remove(&number).unwrap().stop();
        cluster.wait_for_records(cluster.leader(), 500);
        cluster.start(number);
        cluster.nodes[&number].wait_until_ready();
    }
    let acknowledged = load.end();
    let leader = cluster.leader();
    cluster.wait_until_equal(leader);
    check(&cluster.read(leader), &acknowledged);
    // Three members are the minimum.
    let refused = cluster.client("member", &[1, 2, 3]).args(["remove", "1"]).output().unwrap();
    assert_code(&refused, 1);
    let added =
        stdout_of(cluster.client("member", &[1, 2, 3]).args(["add", "1", "--format", "json"]));
    assert_eq!(String::from_utf8(added).unwrap().trim(), r#"{"members":[1,2,3]}"#);
}
