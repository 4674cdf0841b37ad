//! All nodes of a new cluster keep the restored records of a log without streams, until an operator
//! resumes expiry.

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{eventually, text};
use crate::common::{cairnlog, feed, lines_of, stdout_of};

/// Fills several short segments.
const RECORDS: u64 = 30_000;
const AGE_LIMIT: [&str; 2] = ["--retain-seconds", "1s"];

fn wait_for_pause(cluster: &Cluster<Loopback>, number: usize) {
    eventually("a voter with all records, and with the pause", || {
        let status = cluster.status(number);
        let is_paused = status["streams"]["expiry_paused_because"].is_string();
        let has_all = status["first_lsn"] == 1 && status["commit_lsn"] == RECORDS + 1;
        if is_paused && has_all && status["role"] != "learner" && status["ready"] == true {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });
}

#[test]
#[ignore = "slow"]
fn the_pause_and_its_end_reach_every_node() {
    // Retention drops only whole segments.
    let mut cluster = Cluster::automatic(Loopback, &["--segment-bytes", "64KiB"]);
    let survivor = cluster.leader();
    text(feed(&mut cluster.client("append", &[survivor]), lines_of(0..RECORDS).as_bytes()));
    let others = [survivor % 3 + 1, (survivor + 1) % 3 + 1];
    for number in 1..=3 {
        cluster.kill(number);
    }
    for number in others {
        std::fs::remove_dir_all(cluster.directory(number)).unwrap();
    }
    stdout_of(&mut cairnlog("promote --force", &cluster.directory(survivor)));
    for number in 1..=3 {
        cluster.start_with(number, &AGE_LIMIT);
    }
    for number in 1..=3 {
        wait_for_pause(&cluster, number);
    }

    // The new nodes know of the pause without the survivor, also after a restart.
    for number in 1..=3 {
        cluster.kill(number);
    }
    for number in others {
        cluster.start_with(number, &AGE_LIMIT);
    }
    for number in others {
        wait_for_pause(&cluster, number);
    }

    // The survivor is down while expiry is resumed.
    stdout_of(&mut cluster.client("stream resume-expiry --confirm", &others));
    cluster.start_with(survivor, &AGE_LIMIT);
    for number in 1..=3 {
        cluster.nodes[&number].wait_for_log(&["records_dropped"]);
        let status = cluster.status(number);
        assert!(status["streams"].is_null() && status["end_lsn"] == RECORDS + 1, "{status}");
    }
}
