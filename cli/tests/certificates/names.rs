//! `names.toml` decides which certificates of the CA get a connection over QUIC.

use std::fs;
use std::path::Path;

use cairnlog_client::transport::{Endpoint, Limits, Security};
use cairnlog_replication::{NodeId, TransportError};

use super::company::{Company, NAMES, single_node_names};
use super::{has_problem, wait_for_failed_handshake, wait_for_problem};
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve, text};
use crate::common::{Running, Scratch, assert_code, bare, complaint, feed, stdout_of};

/// Connects with the certificate in `folder`: as a client, or as node 3 to the node `peer`.
fn connect(folder: &Path, address: &str, peer: Option<usize>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let security = Security::from_folder(folder).unwrap();
    let endpoint = Endpoint::client(&security, &Limits::default()).unwrap();
    let id = |number: usize| NodeId::new(number as u64).unwrap();
    let attempt = async || match peer {
        Some(peer) => endpoint.connect_peer(id(3), id(peer), &[address.to_owned()]).await.map(drop),
        None => endpoint.connect_server(address).await.map(drop),
    };
    let result =
        eventually("a handshake that ends in time", || match runtime.block_on(attempt()) {
            Ok(()) => Ok(Ok(())),
            Err(TransportError::Untrusted(reason)) => Ok(Err(reason)),
            Err(other) => Err(other.to_string()),
        });
    runtime.block_on(endpoint.close());
    result
}

#[test]
fn only_listed_certificates_have_access_at_leader_and_follower() {
    let company = Company::new("Example");
    let mut cluster = Cluster::prepared(Loopback, &[]);
    company.equip(&cluster);
    cluster.start_all();
    let leader = cluster.leader();
    let follower = leader % 3 + 1;

    let strangers: [(&str, &[&str]); 5] = [
        ("printer", &["printer.example.com"]),
        ("wiki", &["*.example.com"]),
        ("staging", &["node-3.cairnlog", "log-3.staging.example.com"]),
        ("two-nodes", &["log-2.example.com", "log-3.example.com", "ops.example.com"]),
        ("ops.example.com", &[]),
    ];
    for number in [leader, follower] {
        let node = &cluster.nodes[&number];
        for (holder, names) in strangers {
            let folder = company.issue(holder, names);
            for peer in [None, Some(number)] {
                let refusal = connect(&folder, &node.quic, peer).unwrap_err();
                assert!(refusal.contains(holder) && refusal.contains("not permitted"), "{refusal}");
            }
        }
        let event = wait_for_failed_handshake(node, "quic", "name_not_permitted");
        assert!(event.contains("printer.example.com"), "{event}");

        let backup = company.issue("backup", &[]);
        connect(&backup, &node.quic, None).unwrap();
        let refusal = connect(&backup, &node.quic, Some(number)).unwrap_err();
        assert!(refusal.contains("not that of a node"), "{refusal}");
        assert!(!has_problem(node, "names_differ"));
    }
}

#[test]
fn each_refusal_over_quic_has_its_reason() {
    let (company, other) = (Company::new("Example"), Company::new("Other"));
    let scratch = Scratch::new();
    let own = company.issue("node-1", &["log-1.example.com"]);
    fs::write(own.join("names.toml"), NAMES).unwrap();
    let node = serve(&scratch, &["--tls-dir", own.to_str().unwrap()]);

    let ops = company.issue("ops", &["ops.example.com"]);
    let refusal = connect(&ops, &node.quic, None).unwrap_err();
    assert!(
        refusal.contains("log-1.example.com") && refusal.contains("no names.toml"),
        "{refusal}"
    );
    assert!(refusal.starts_with("the certificate for ") && refusal.ends_with('`'), "{refusal}");
    wait_for_failed_handshake(&node, "quic", "server_not_trusted");
    fs::write(ops.join("names.toml"), NAMES).unwrap();
    connect(&ops, &node.quic, None).unwrap();

    let foreign = other.issue("ops", &["ops.example.com"]);
    fs::write(foreign.join("names.toml"), NAMES).unwrap();
    fs::copy(company.ca_file(), foreign.join("ca.pem")).unwrap();
    connect(&foreign, &node.quic, None).unwrap_err();
    wait_for_failed_handshake(&node, "quic", "unknown_ca");
    assert_code(&node.client("read").output().unwrap(), 2);
    wait_for_failed_handshake(&node, "quic", "no_certificate");
}

#[test]
fn changes_name_the_certificate() {
    let company = Company::new("Example");
    let mut cluster = Cluster::prepared(Loopback, &[]);
    company.equip(&cluster);
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let follower = cluster.leader() % 3 + 1;
    let run = |command: &str| text(cluster.client(command, &[follower]).output().unwrap());
    let wait_for_event = |parts: &[&str]| {
        eventually("an event at one node", || {
            let lines: Vec<String> = cluster.nodes.values().flat_map(Node::log_lines).collect();
            let has_parts = |line: &&String| parts.iter().all(|part| line.contains(part));
            let line = lines.iter().find(has_parts).ok_or(format!("{parts:?}"))?;
            assert!(line.contains("token=cert:ops.example.com"), "{line}");
            Ok(())
        });
    };

    run("stream create pay");
    run("stream delete pay");
    wait_for_event(&["destructive_change", "action=delete stream=pay"]);
    run("topic create orders");
    run("topic delete orders");
    wait_for_event(&["destructive_change", "topic=orders"]);
    wait_for_event(&["topic_deleted"]);
    assert!(run("clients").contains(" cert:ops.example.com "));
    cluster.lead(1, follower);
    wait_for_event(&[
        "cluster_change",
        &format!("action=promote log=1 node={follower} outcome=done"),
    ]);
    cluster.add_log(2, "far/");
    wait_for_event(&["cluster_change", "action=add_logs log=2"]);
}

/// TRUST-1.
#[test]
fn a_removed_name_ends_its_open_read() {
    let company = Company::new("Example");
    let scratch = Scratch::new();
    let own = company.issue("node-1", &["node-1.cairnlog"]);
    fs::write(own.join("names.toml"), single_node_names("'cn:ops', 'cn:backup'")).unwrap();
    let node = serve(&scratch, &["--tls-dir", own.to_str().unwrap()]);
    let (ops, backup) = (company.issue("ops", &[]), company.issue("backup", &[]));
    let append = |line: &[u8]| {
        assert_code(&feed(node.client("append").arg("--tls-dir").arg(&ops), line), 0);
    };
    let follow = |folder| Running::start(node.client("read --follow").arg("--tls-dir").arg(folder));
    let (mut kept, mut removed) = (follow(&ops), follow(&backup));
    append(b"public\n");
    assert_eq!([kept.read_line(), removed.read_line()], ["public\n"; 2]);

    fs::write(own.join("names.toml"), single_node_names("'cn:ops'")).unwrap();
    let event = wait_for_failed_handshake(&node, "quic", "name_not_permitted");
    assert!(event.contains("cn:backup"), "{event}");
    append(b"secret\n");
    assert_eq!(kept.read_line(), "secret\n");
    removed.child.kill().unwrap();
    assert_eq!(removed.read_all(), "");
}

#[test]
fn a_foreign_ca_needs_names_and_a_broken_list_locks_nobody_out() {
    let company = Company::new("Example");
    let scratch = Scratch::new();
    let own = company.issue("node-1", &["node-1.cairnlog"]);
    let names = own.join("names.toml");
    let check = || bare("config check --dir x --tls-dir").arg(&own).output().unwrap();
    let refused =
        bare("serve --dir").arg(scratch.log()).arg("--tls-dir").arg(&own).output().unwrap();
    assert_code(&refused, 2);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("names.toml: the file is missing"));
    assert_code(&check(), 2);
    assert!(String::from_utf8_lossy(&check().stdout).contains("\nadmins = []\n"));

    fs::write(&names, "admins = ['cn:ops']").unwrap();
    let without_nodes = check();
    assert_code(&without_nodes, 2);
    assert!(String::from_utf8_lossy(&without_nodes.stderr).contains("has no `[nodes]`"));
    fs::write(&names, without_nodes.stdout).unwrap();
    assert_eq!(check().stdout, b"");
    let node = serve(&scratch, &["--tls-dir", own.to_str().unwrap()]);
    let (ops, printer) = (company.issue("ops", &[]), company.issue("printer", &[]));

    fs::write(&names, "admins = ['cn:o").unwrap();
    assert_code(&check(), 2);
    node.wait_for_log(&["certificates_unusable", "names.toml: line 1"]);
    connect(&ops, &node.quic, None).unwrap();
    connect(&printer, &node.quic, None).unwrap_err();

    fs::write(&names, "nodes = {1 = 'log-1.example.com'}").unwrap();
    assert!(complaint(&check()).contains("names.toml lists none of its names"));
}

#[test]
#[ignore = "needs the last release"]
fn an_older_node_without_a_list_or_another_list_is_a_problem() {
    let company = Company::new("Example");
    let mut cluster = Cluster::prepared(Loopback, &[]);
    company.equip(&cluster);
    cluster.programs.insert(3, released());
    fs::remove_file(cluster.certificates("node-3").join("names.toml")).unwrap();
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    for leader in [3, 1] {
        cluster.lead(1, leader);
        assert_code(&feed(&mut cluster.client("append", &[1, 2, 3]), b"a\n"), 0);
    }
    wait_for_problem(&cluster.nodes[&1], "names_differ", true);
    let status = cluster.client("status", &[1, 2, 3]).output().unwrap();
    assert!(
        String::from_utf8_lossy(&status.stdout).contains("names.toml is missing"),
        "{status:?}"
    );

    cluster.kill(3);
    cluster.programs.clear();
    fs::write(cluster.certificates("node-3").join("names.toml"), NAMES).unwrap();
    cluster.start(3);
    cluster.nodes[&3].wait_until_ready();
    wait_for_problem(&cluster.nodes[&1], "names_differ", false);
    assert_eq!(stdout_of(&mut cluster.client("read", &[1, 2, 3])), b"a\na\n");
    let other_list = NAMES.replace("cn:backup", "cn:printer");
    fs::write(cluster.certificates("node-2").join("names.toml"), other_list).unwrap();
    wait_for_problem(&cluster.nodes[&1], "names_differ", true);
}
