//! `can-stop` for a single server, with a witness, and with manual coordination.
//! `netns/cases_restarts.rs` has a rolling restart.

use std::process::Output;

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{eventually, serve, text};
use crate::common::{Scratch, assert_code, complaint};

fn can_stop(cluster: &Cluster<Loopback>, arguments: &str, servers: &[usize]) -> Output {
    cluster.client(&format!("can-stop {arguments}"), servers).output().unwrap()
}

#[test]
fn waiting_does_not_help_the_only_node_or_an_unknown_one() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    for (node_id, code, reason) in [("1", 1, "the only voter"), ("2", 2, "node 2 is unknown")] {
        let output = node.client("can-stop --wait 1m").arg(node_id).output().unwrap();
        assert_code(&output, code);
        assert!(complaint(&output).contains(reason), "{output:?}");
    }
    node.stop();
}

#[test]
#[ignore = "slow"]
fn a_replica_and_the_witness_cannot_both_be_stopped() {
    let mut cluster = Cluster::automatic(Loopback, &["--witness", "3"]);
    cluster.add_log(2, "log-2/");
    for node_id in 1..=3 {
        text(can_stop(&cluster, &format!("{node_id} --wait 1m"), &[1, 2]));
    }
    cluster.kill(3);
    assert_code(&can_stop(&cluster, "2", &[1, 2, 3]), 1);
    cluster.start(3);
    text(can_stop(&cluster, "2 --wait 1m", &[1, 2, 3]));
    cluster.kill(2);
    assert_code(&can_stop(&cluster, "3", &[1]), 1);
}

#[test]
#[ignore = "slow"]
fn acknowledgements_from_one_disk_are_no_way_to_continue() {
    // This setting is for manual coordination.
    let mut cluster = Cluster::manual(Loopback, &["--degrade-after-ms", "500"]);
    cluster.kill(3);
    eventually("a leader that needs node 2", || {
        let without = cluster.status(1)["survival"]["without"].take();
        let is_needed = without["2"].is_null() && without["3"].is_u64();
        if is_needed { Ok(()) } else { Err(without.to_string()) }
    });
}
