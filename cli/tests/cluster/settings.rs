//! Nodes whose settings differ: the problem in the status and the metrics, and the event.

use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{eventually, text};
use crate::common::{Scratch, add_token};

/// Waits until a node reports exactly these settings as different.
fn wait_for_differences(cluster: &Cluster<Loopback>, number: usize, expected: &[&str]) {
    eventually("the differences", || {
        let status = cluster.status(number);
        let differences = status["setting_differences"].as_array().into_iter().flatten();
        let names: Vec<&str> = differences.filter_map(|found| found["setting"].as_str()).collect();
        if names == expected { Ok(()) } else { Err(status.to_string()) }
    });
}

fn wait_for_problem(cluster: &Cluster<Loopback>, number: usize, kind: &str) {
    eventually(kind, || {
        let (_, metrics) = cluster.nodes[&number].get("/metrics")?;
        let line = format!("cairnlog_problem{{kind=\"{kind}\"}} 1\n");
        if metrics.contains(&line) { Ok(()) } else { Err(metrics) }
    });
}

#[test]
#[ignore = "slow"]
fn a_differing_setting_is_a_problem_until_it_is_corrected() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.start_with(1, &["--undo-seconds", "2h", "--zone", "a", "--leader-priority", "3"]);
    cluster.start_with(2, &["--undo-seconds", "7200", "--kafka-compact", "on"]);
    cluster.start_with(3, &["--kafka-compact", "off"]);
    cluster.leader();
    for number in 1..=3 {
        wait_for_differences(&cluster, number, &["kafka_compact", "undo_seconds"]);
        wait_for_problem(&cluster, number, "settings_differ");
    }
    cluster.nodes[&1].wait_for_log(&["node=3 setting=undo_seconds own=7200 theirs=86400"]);
    let first = cluster.status(1);
    assert_eq!((&first["zone"], &first["leader_priority"]), (&"a".into(), &3.into()));
    eventually("one line for the setting", || {
        let output = cluster.client("status", &[1, 2, 3]).output().unwrap();
        let table = String::from_utf8_lossy(&output.stdout);
        let is_listed = table.matches("`undo_seconds`").count() == 1
            && table.contains("86400 here, 7200 on node 1, 7200 on node 2");
        if is_listed && output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    cluster.kill(3);
    cluster.start_with(3, &["--undo-seconds", "120m"]);
    cluster.nodes[&3].wait_until_ready();
    for number in 1..=3 {
        wait_for_differences(&cluster, number, &[]);
    }
}

#[test]
#[ignore = "needs the last release"]
fn a_changed_default_is_no_difference_during_an_upgrade() {
    let explicit = ["--compact=on", "--kafka-compact=on", "--kafka-timestamp-after-max=1h"];
    for flags in [&[][..], &explicit[..]] {
        let mut cluster = Cluster::prepared(Loopback, flags);
        cluster.programs.insert(1, released());
        cluster.start(1);
        cluster.start(2);
        // This difference shows that the nodes have compared their settings.
        cluster.start_with(3, &["--undo-seconds", "2h"]);
        for number in 1..=3 {
            wait_for_differences(&cluster, number, &["undo_seconds"]);
        }
    }
}

#[test]
#[ignore = "slow"]
fn other_tokens_are_a_problem_that_reveals_nothing() {
    let scratch = Scratch::new();
    let files = ["common", "other"].map(|name| scratch.path().join(name));
    for (file, name) in files.iter().zip(["shop", "mailer"]) {
        add_token(file, &[name, "--read", "orders/"]);
    }
    let mut cluster = Cluster::prepared(Loopback, &[]);
    for (number, file) in [(1, &files[0]), (2, &files[1]), (3, &files[0])] {
        cluster.start_with(number, &["--token-file", file.to_str().unwrap()]);
    }
    wait_for_problem(&cluster, 2, "tokens_differ");
    let event = cluster.nodes[&2].wait_for_log(&["node=1 setting=tokens own=1 theirs=1"]);

    let output = cluster.client("status", &[2]).args(["--format", "json"]).output().unwrap();
    let full: serde_json::Value = serde_json::from_str(&text(output)).unwrap();
    let fingerprint = full["token_file"]["fingerprint"].as_str().unwrap();
    assert!(!event.contains(fingerprint), "{event}");
    let without_token = cluster.status(2);
    assert!(!without_token.to_string().contains(fingerprint), "{without_token}");
    assert_eq!(without_token["setting_differences"][0]["setting"], "tokens");
    assert!(without_token["setting_differences"][0]["value"].is_null(), "{without_token}");
}
