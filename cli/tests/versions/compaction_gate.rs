//! A node of release 0.1.0 keeps a log from compaction (format level 6).

use super::lead;
use crate::common::releases::release_of_format_4;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{Scratch, assert_code, complaint, feed, of_program};

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn compaction_waits_until_the_last_old_node_is_upgraded() {
    let released = release_of_format_4();
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released.clone());
    cluster.start_with(1, &["--compact", "on"]);
    cluster.start_with(2, &["--compact", "on"]);
    cluster.start(3);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let all = [1, 2, 3];
    eventually("a stream", || {
        let mut append = cluster.client("append", &all);
        let output = feed(append.args(["--stream", "orders", "--create"]), b"one\n");
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });

    for (leader, reason) in [(3, "does not support compaction"), (1, "Start or upgrade node 3")] {
        eventually("a refusal by this leader", || {
            lead(&cluster, leader);
            let refused = cluster.client("stream erase", &all).arg("--confirm").output().unwrap();
            assert_code(&refused, 1);
            let lines = String::from_utf8_lossy(&refused.stdout);
            if lines.contains(reason) { Ok(()) } else { Err(lines.into_owned()) }
        });
    }
    eventually("a warning", || {
        lead(&cluster, 1);
        let mut lines = [1, 2].into_iter().flat_map(|number| cluster.nodes[&number].log_lines());
        let warns = |line: String| line.contains("`compact` is set") && line.contains("node 3");
        if lines.any(warns) { Ok(()) } else { Err("no warning".to_owned()) }
    });
    assert_eq!(cluster.status(1)["format_level"], 3);

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start_with(3, &["--compact", "on"]);
    for number in all {
        eventually("format level 6", || match cluster.status(number) {
            status if status["format_level"] == 6 => Ok(()),
            status => Err(status.to_string()),
        });
    }
    let scratch = Scratch::new();
    let mut backup = of_program(&released, &cluster.client("backup", &all));
    let refused = backup.arg("--to").arg(scratch.log()).output().unwrap();
    assert!(complaint(&refused).contains("(format level 6)"), "{refused:?}");
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn a_log_with_compaction_refuses_an_old_node() {
    let released = release_of_format_4();
    let mut cluster = Cluster::manual(Loopback, &[]);
    eventually("an erasure", || {
        feed(&mut cluster.client("append --stream orders --create", &[1]), b"one\n");
        let erased = cluster.client("stream erase --confirm", &[1]).output().unwrap();
        if erased.status.success() { Ok(()) } else { Err(format!("{erased:?}")) }
    });

    cluster.nodes.remove(&3).unwrap().stop();
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    cluster.programs.insert(3, released);
    cluster.start(3);
    cluster.nodes[&1].wait_for_log(&["peer_too_old"]);
}
