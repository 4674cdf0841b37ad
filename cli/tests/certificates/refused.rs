//! The files that a node refuses: at a reload, at its start, and in `config check`.

use std::fs;

use rcgen::ExtendedKeyUsagePurpose::ServerAuth;

use super::company::{Company, NAMES, chain_in, copy_files, single_node_names};
use super::{has_problem, wait_for_problem};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, serve};
use crate::common::{Scratch, add_token, assert_code, bare};

/// RELOAD-4. Each node gets another mistake.
#[test]
#[ignore = "slow"]
fn a_refused_file_is_a_problem_until_it_is_corrected() {
    let company = Company::new("Example");
    let mut cluster = Cluster::prepared(Loopback, &[]);
    company.equip(&cluster);
    let tokens = cluster.certificates("tokens.toml");
    add_token(&tokens, &["shop", "--read=orders/"]);
    cluster.start(1);
    cluster.start(2);
    cluster.start_with(3, &["--token-file", tokens.to_str().unwrap()]);
    cluster.nodes.values().for_each(Node::wait_until_ready);

    let names_of = |node: &str| cluster.certificates(node).join("names.toml");
    let mistakes = [
        (names_of("node-1"), NAMES.replace("3 = 'log-3.example.com'", ""), "lacks node 3"),
        (names_of("node-2"), NAMES.replace("log-3", "log-8"), "lacks the present name"),
        (tokens, "[[tok".to_owned(), "the token file is invalid"),
    ];
    let originals = mistakes.each_ref().map(|(file, _, _)| fs::read(file).unwrap());
    for (file, text, _) in &mistakes {
        fs::write(file, text).unwrap();
    }
    for (number, (_, _, cause)) in (1..).zip(&mistakes) {
        wait_for_problem(&cluster.nodes[&number], "refused_file", true);
        let refusal = cluster.client(&format!("can-stop {number}"), &[1, 2, 3]).output().unwrap();
        assert_code(&refusal, 1);
        assert!(String::from_utf8_lossy(&refusal.stderr).contains(cause), "{refusal:?}");
        assert!(!has_problem(&cluster.nodes[&number], "follower"));
    }

    for ((file, _, _), original) in mistakes.iter().zip(originals) {
        fs::write(file, original).unwrap();
    }
    for node in cluster.nodes.values() {
        wait_for_problem(node, "refused_file", false);
    }
}

#[test]
fn a_node_of_a_cluster_does_not_start_with_a_certificate_that_the_others_refuse() {
    let company = Company::new("Example");
    let scratch = Scratch::new();
    let own = company.issue_for_localhost("node-1", ServerAuth);
    fs::write(own.join("names.toml"), NAMES.replace("log-1.example.com", "localhost")).unwrap();
    let run = |command: &str| {
        bare(command).arg("--dir").arg(scratch.log()).arg("--tls-dir").arg(&own).output().unwrap()
    };
    for command in ["config check", "serve"] {
        let output = run(&format!("{command} --peer 1=127.0.0.1:1 --peer 2=127.0.0.1:2"));
        assert_code(&output, 2);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("both server and client authentication"), "{said}");
    }
    // A single server dials nobody.
    assert_code(&run("config check"), 0);
}

#[test]
fn the_check_refuses_names_that_lack_a_peer() {
    let company = Company::new("Example");
    let own = company.issue("node-1", &["log-1.example.com"]);
    fs::write(own.join("names.toml"), NAMES.replace("3 = 'log-3.example.com'", "")).unwrap();
    let check = |peers: &str| {
        bare("config check --dir x --tls-dir").arg(&own).args(["--peer", peers]).output().unwrap()
    };
    assert_code(&check("1=127.0.0.1:1,2=127.0.0.1:2"), 0);
    let refused = check("1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3");
    assert_code(&refused, 2);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("lacks node 3"), "{refused:?}");
}

#[test]
fn a_renewal_keeps_the_host_at_which_clients_reach_the_node() {
    let company = Company::new("Example");
    let good = company.issue("good", &["node-1.cairnlog", "localhost"]);
    let servers = ["--tls-dir", "--public-tls-dir"].map(|flag| {
        let scratch = Scratch::new();
        let folder = scratch.path().join("tls");
        fs::create_dir(&folder).unwrap();
        copy_files(&good, &folder);
        fs::write(folder.join("names.toml"), single_node_names("")).unwrap();
        let node = serve(&scratch, &[flag, folder.to_str().unwrap()]);
        company.chain_at(&node.http).unwrap();
        copy_files(&company.issue("without", &["node-1.cairnlog"]), &folder);
        (node, scratch)
    });
    for (node, _scratch) in &servers {
        node.wait_for_log(&["certificates_unusable", "is not valid for localhost"]);
        assert_eq!(company.chain_at(&node.http).unwrap(), chain_in(&good));
    }
}
