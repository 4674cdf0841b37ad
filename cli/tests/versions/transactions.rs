//! A node of release 0.1.3 keeps a log from format level 9.

use kafka_protocol::error::ResponseError as Error;

use crate::common::releases::release_of_format_8;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};
use crate::common::{Scratch, cairnlog, complaint, of_program, stdout_of};
use crate::kafka::client::Connection;
use crate::kafka::transactions::producer::{HOUR_MS, Producer};
use crate::kafka::transactions::recovery::{retry, send, wait_for_values};

/// Waits until node 1 refuses an id because of node 3, with an error that clients retry.
fn assert_gate_is_shut(cluster: &Cluster<Loopback>) {
    let node = &cluster.nodes[&1];
    eventually("a refusal that names the node", || {
        let result = Producer::try_init(Connection::to(node), "shop", HOUR_MS);
        let code = result.err().expect("a refusal");
        assert!(Error::try_from_code(code).unwrap().is_retriable(), "{code}");
        let lines = node.log_lines();
        let is_warning = |line: &String| {
            line.contains("Kafka's transactions yet") && line.contains("3, then try again")
        };
        if lines.iter().any(is_warning) { Ok(()) } else { Err(lines.concat()) }
    });
    assert_eq!(cluster.status(1)["format_level"], 5);
}

#[test]
#[ignore = "deep: needs release 0.1.3"]
fn transactions_wait_until_the_last_old_node_is_upgraded() {
    let flags = ["--kafka", "127.0.0.1:0", "--coordination", "manual"];
    let mut cluster = Cluster::prepared(Loopback, &flags);
    cluster.programs.insert(3, release_of_format_8());
    cluster.start_all();
    cluster.promote(1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    eventually("a topic", || match Connection::to(&cluster.nodes[&1]).create("a", 1, &[]) {
        code if code == 0 || code == Error::TopicAlreadyExists.code() => Ok(()),
        code => Err(code.to_string()),
    });
    assert_gate_is_shut(&cluster);

    // After its restart, the leader knows of the old node only from the roster.
    cluster.kill(3);
    cluster.kill(1);
    cluster.start(1);
    cluster.promote(1);
    assert_gate_is_shut(&cluster);

    cluster.programs.clear();
    cluster.start(3);
    let leader = &cluster.nodes[&1];
    let mut producer = Producer::init(leader, "shop");
    send(leader, &mut producer, "aborted");
    retry(leader, &mut producer, 0, Producer::try_abort);
    send(leader, &mut producer, "committed");
    retry(leader, &mut producer, 0, Producer::try_commit);
    cluster.nodes[&3].wait_until_ready();
    cluster.wait_until_equal(1);
    wait_for_values(&cluster.nodes[&3], &["committed"]);
    assert_release_is_locked_out(&mut cluster);
}

fn assert_release_is_locked_out(cluster: &mut Cluster<Loopback>) {
    let scratch = Scratch::new();
    let url = scratch.path().join("backup");
    let mut backup = cluster.client("backup", &[1]);
    backup.arg("--to").arg(&url);
    let refused = of_program(&release_of_format_8(), &backup).output().unwrap();
    assert!(complaint(&refused).contains("transactions (format level 9)"), "{refused:?}");
    stdout_of(&mut backup);
    let mut restore = of_program(&release_of_format_8(), &cairnlog("restore", &scratch.log()));
    let refused = restore.arg("--from").arg(&url).output().unwrap();
    assert!(complaint(&refused).contains("format version 7"), "{refused:?}");

    cluster.kill(3);
    let refused = of_program(&release_of_format_8(), &cairnlog("read", &cluster.directory(3)))
        .output()
        .unwrap();
    assert!(complaint(&refused).contains("version 9"), "{refused:?}");
    std::fs::remove_dir_all(cluster.directory(3)).unwrap();
    cluster.programs.insert(3, release_of_format_8());
    cluster.start(3);
    cluster.nodes[&1].wait_for_log(&["peer_too_old"]);
}
