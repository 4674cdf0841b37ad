//! A standby: how the cluster watches it, and what it serves without the main site.

use serde_json::Value;

use super::recover::{recover, settings_of, wait_for_three_voters};
use crate::common::releases::{HELD, released};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, text};
use crate::common::{bare, feed, stdout_of};

fn new_cluster(flags: &[&str]) -> Cluster<Loopback> {
    let cluster = Cluster::automatic(Loopback, flags);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster
}

/// Starts node 4, which the running nodes do not have in `peer`.
fn start_standby(cluster: &mut Cluster<Loopback>) {
    stdout_of(bare("cert").args(["create", "--nodes", "4", "--out"]).arg(cluster.certificates("")));
    cluster.addresses.push(cluster.addresses[0].replace(".1:", ".4:"));
    cluster.start(4);
}

fn wait_for_leader(cluster: &Cluster<Loopback>, what: &str, holds: impl Fn(&Value) -> bool) {
    eventually(what, || {
        let status = cluster.status(cluster.leader());
        if holds(&status) { Ok(()) } else { Err(status.to_string()) }
    });
}

fn has_standby_in_sync(status: &Value) -> bool {
    status["standbys"][0]["behind_bytes"] == 0 && status["verdict"]["level"] == "ok"
}

fn reports_dead_standby(status: &Value) -> bool {
    let causes = status["verdict"]["causes"].as_array().into_iter().flatten();
    let mut texts = causes.filter(|cause| cause["kind"] == "standby").map(|cause| &cause["text"]);
    texts.any(|text| text.as_str().unwrap().contains("node 4 is not connected"))
}

fn has_no_standby(status: &Value) -> bool {
    status["standbys"].is_null() && status["verdict"]["level"] == "ok"
}

fn restart_voters(cluster: &mut Cluster<Loopback>) {
    for number in 1..=3 {
        cluster.nodes.remove(&number).unwrap().stop();
    }
    cluster.start_all();
}

/// ROSTER-3.
#[test]
#[ignore = "slow"]
fn a_standby_is_watched_until_it_is_removed() {
    let mut cluster = new_cluster(&[]);
    start_standby(&mut cluster);
    wait_for_leader(&cluster, "the lag of the standby", has_standby_in_sync);
    let (_, metrics) = cluster.nodes[&cluster.leader()].get("/metrics").unwrap();
    assert!(metrics.contains("cairnlog_standby_connected{node=\"4\"} 1"), "{metrics}");

    cluster.kill(4);
    wait_for_leader(&cluster, "the death of the standby", reports_dead_standby);
    let address = cluster.addresses.pop().unwrap();
    restart_voters(&mut cluster);
    wait_for_leader(&cluster, "its death after a restart", reports_dead_standby);
    let members = text(cluster.client("member list", &[1, 2, 3]).output().unwrap());
    assert!(members.lines().any(|line| line.starts_with("4 ")), "{members}");
    stdout_of(&mut cluster.client("member remove 4", &[1, 2, 3]));
    wait_for_leader(&cluster, "the removal", has_no_standby);

    cluster.addresses.push(address);
    cluster.start(4);
    wait_for_leader(&cluster, "the return of the standby", has_standby_in_sync);
    stdout_of(&mut cluster.client("member remove 4", &[1, 2, 3]));
    cluster.lead(1, cluster.leader() % 3 + 1);
    cluster.kill(4);
    wait_for_leader(&cluster, "the removal of a running standby", has_no_standby);
}

#[test]
#[ignore = "slow"]
fn a_recovered_cluster_forgets_its_lost_standby() {
    let mut cluster = new_cluster(&[]);
    start_standby(&mut cluster);
    wait_for_leader(&cluster, "the lag of the standby", has_standby_in_sync);
    cluster.kill(4);
    cluster.addresses.pop();
    let survivor = cluster.leader();
    for number in 1..=3 {
        cluster.nodes.remove(&number).unwrap().stop();
        if number != survivor {
            std::fs::remove_dir_all(cluster.directory(number)).unwrap();
        }
    }
    text(recover(&settings_of(&cluster, survivor, ""), &["--confirm"]));
    cluster.start_all();
    wait_for_three_voters(&cluster, survivor);
    let members = text(cluster.client("member list", &[1, 2, 3]).output().unwrap());
    assert!(members.lines().all(|line| !line.starts_with("4 ")), "{members}");
}

#[test]
#[ignore = "needs the last release"]
fn the_last_release_ignores_a_standby_and_takes_part_in_handovers() {
    let mut cluster = new_cluster(&HELD);
    start_standby(&mut cluster);
    wait_for_leader(&cluster, "the lag of the standby", has_standby_in_sync);
    cluster.kill(4);
    cluster.addresses.pop();
    cluster.nodes.remove(&2).unwrap().stop();
    cluster.programs.insert(2, released());
    cluster.start(2);
    cluster.lead(1, 2);
    wait_for_leader(&cluster, "the older leader", has_no_standby);
    cluster.lead(1, 1);
    wait_for_leader(&cluster, "the death of the standby", reports_dead_standby);

    cluster.nodes.remove(&2).unwrap().stop();
    cluster.programs.clear();
    cluster.start(2);
    cluster.lead(1, 2);
    wait_for_leader(&cluster, "what the upgraded node has learned", reports_dead_standby);
}

#[test]
#[ignore = "slow"]
fn a_new_standby_is_ready_only_with_the_records() {
    let mut cluster = new_cluster(&["--catch-up-bytes-per-second", "1MiB"]);
    let lines = format!("{}\n", "x".repeat(9999)).repeat(400);
    text(feed(&mut cluster.client("append", &[1, 2, 3]), lines.as_bytes()));
    start_standby(&mut cluster);
    cluster.nodes[&4].wait_until_ready();
    let status = cluster.status(4);
    assert!(status["durable_lsn"].as_u64().unwrap() > 400, "{status}");
}

/// STANDBY-1.
#[test]
#[ignore = "long"]
fn only_a_standby_serves_topics_without_a_leader() {
    let mut cluster = new_cluster(&[]);
    cluster.add_log(2, "far/");
    let records: Vec<String> =
        (0..9).map(|key| format!(r#"{{"key": "{key}", "data": "{key}"}}"#)).collect();
    for topic in ["near", "far.away"] {
        stdout_of(&mut cluster.client(&format!("topic create {topic} --partitions 3"), &[1, 2, 3]));
        let command = format!("append --topic {topic} --input-format json");
        text(feed(&mut cluster.client(&command, &[1, 2, 3]), records.join("\n").as_bytes()));
    }
    start_standby(&mut cluster);
    cluster.wait_until_logs_are_equal(2);
    cluster.kill(1);
    cluster.kill(2);

    for topic in ["near", "far.away"] {
        let output = cluster.client(&format!("read --topic {topic}"), &[4]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("no leader"), "{output:?}");
        let output = text(output);
        let mut lines: Vec<&str> = output.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines.concat(), "012345678", "{topic}");
    }
    let at_voter = cluster.client("read --topic near", &[3]).output().unwrap();
    assert!(!at_voter.status.success() && at_voter.stdout.is_empty(), "{at_voter:?}");
}
