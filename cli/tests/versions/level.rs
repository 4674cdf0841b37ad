//! Format level 10 comes by itself when no node needs the level before it (RISE-1), and the last
//! release then refuses the data.

use std::path::Path;

use crate::common::releases::{HELD, released};
use crate::common::replicas::{Cluster, Loopback, logs_of};
use crate::common::serving::{ANY_PORTS, Node, eventually, serve_directory, text};
use crate::common::{Scratch, assert_code, bare, cairnlog, feed, of_program, stdout_of};

fn level_of(node: &Node) -> u64 {
    let status: serde_json::Value = serde_json::from_str(&node.status()).unwrap();
    status["format_level"].as_u64().unwrap()
}

/// Waits until all logs of these nodes have level 10.
pub(super) fn wait_for_level_10(cluster: &Cluster<Loopback>, numbers: &[usize]) {
    for number in numbers {
        eventually("level 10", || {
            let status = cluster.status(*number);
            let has_risen = logs_of(&status).all(|log| log["format_level"] == 10);
            if has_risen { Ok(()) } else { Err(status.to_string()) }
        });
    }
}

/// Each of these nodes leads and appends in turn, which takes longer than a rise would.
fn assert_held(cluster: &Cluster<Loopback>, numbers: &[usize]) {
    for number in numbers {
        cluster.lead(1, *number);
        text(feed(&mut cluster.client("append --stream a --create", numbers), b"one\n"));
    }
    for number in numbers {
        eventually("the stream", || match level_of(&cluster.nodes[number]) {
            1 => Err("no stream yet".to_owned()),
            _ => Ok(()),
        });
        assert_eq!(level_of(&cluster.nodes[number]), 9, "node {number}");
    }
}

fn restart(cluster: &mut Cluster<Loopback>, number: usize) {
    cluster.nodes.remove(&number).unwrap().stop();
    cluster.start(number);
}

#[test]
fn a_single_server_rises_at_its_start_and_has_no_streams() {
    let scratch = Scratch::new();
    let node = serve_directory(&scratch.log(), &[]);
    assert_eq!(level_of(&node), 10);
    text(feed(&mut node.client("append"), b"one\n"));
    assert!(node.status().contains("\"has_streams\":false"));
    node.stop();

    assert_eq!(stdout_of(&mut cairnlog("read", &scratch.log())), b"one\n");

    let node = serve_directory(&scratch.log(), &HELD);
    node.wait_for_log(&["`level_max` has no effect"]);
    assert_eq!(level_of(&node), 10);
    node.stop();
}

#[test]
fn one_node_with_level_max_holds_the_cluster_also_while_it_is_down() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.start(1);
    cluster.start(2);
    cluster.start_with(3, &HELD);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.add_log(2, "b/");
    assert_held(&cluster, &[1, 2, 3]);
    cluster.nodes.remove(&3).unwrap().stop();
    assert_held(&cluster, &[1, 2]);

    cluster.start(3);
    wait_for_level_10(&cluster, &[1, 2, 3]);
}

#[test]
#[ignore = "slow"]
fn a_witness_with_level_max_holds_the_cluster() {
    let mut cluster = Cluster::prepared(Loopback, &["--witness", "3"]);
    cluster.start(1);
    cluster.start(2);
    cluster.start_with(3, &HELD);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    assert_held(&cluster, &[1, 2]);
    restart(&mut cluster, 3);
    wait_for_level_10(&cluster, &[1, 2]);
}

#[test]
#[ignore = "needs the last release"]
fn a_member_and_a_standby_of_the_last_release_hold_the_cluster() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs = [(3, released()), (4, released())].into();
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    assert_held(&cluster, &[3, 1, 2]);

    stdout_of(bare("cert").args(["create", "--nodes", "4", "--out"]).arg(cluster.certificates("")));
    cluster.addresses.push(cluster.addresses[0].replace(".1:", ".4:"));
    cluster.start(4);
    cluster.addresses.pop();
    eventually("the standby's copy", || match cluster.status(4)["format_level"].as_u64() {
        Some(9) => Ok(()),
        level => Err(format!("{level:?}")),
    });
    cluster.programs.remove(&3);
    restart(&mut cluster, 3);
    cluster.nodes[&3].wait_until_ready();
    assert_held(&cluster, &[3, 1, 2]);

    cluster.kill(4);
    wait_for_level_10(&cluster, &[1, 2, 3]);
}

fn files_of(directory: &Path) -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().filter_map(|path| std::fs::read(path).ok()).collect()
}

#[test]
#[ignore = "needs the last release"]
fn the_last_release_refuses_a_directory_of_level_10() {
    for append in ["append", "append --stream a --create"] {
        let scratch = Scratch::new();
        let node = serve_directory(&scratch.log(), &[]);
        text(feed(&mut node.client(append), b"one\n"));
        node.stop();

        let before = files_of(&scratch.log());
        let mut serve = cairnlog("serve", &scratch.log());
        serve.args(ANY_PORTS);
        let others = ["read", "verify", "repair --confirm"];
        for command in others.map(|name| cairnlog(name, &scratch.log())).iter().chain([&serve]) {
            let refused = of_program(&released(), command).output().unwrap();
            assert!(!refused.status.success(), "{command:?}: {refused:?}");
            assert!(format!("{refused:?}").contains("version"), "{command:?}: {refused:?}");
        }
        assert!(files_of(&scratch.log()) == before, "the last release has changed the directory");
    }
}

#[test]
#[ignore = "needs the last release"]
fn the_last_release_restores_a_backup_only_while_the_level_is_held() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let copy_with = |flags: &[&str]| {
        let node = serve_directory(&scratch.log(), flags);
        text(feed(&mut node.client("append --stream a --create"), b"one\n"));
        stdout_of(node.client("backup").arg("--to").arg(&backup));
        node.stop();
    };
    let restore_into = |name: &str| {
        let mut restore = cairnlog("restore", &scratch.path().join(name));
        of_program(&released(), restore.arg("--from").arg(&backup)).output().unwrap()
    };
    copy_with(&HELD);
    assert_code(&restore_into("held"), 0);

    copy_with(&[]);
    let refused = restore_into("risen");
    assert!(!refused.status.success(), "{refused:?}");
    assert!(format!("{refused:?}").contains("upgrade the program"), "{refused:?}");
}
