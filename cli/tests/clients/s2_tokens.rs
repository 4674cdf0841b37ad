//! S2's SDKs for TypeScript and Python issue tokens, and use them.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::serving::Node;
use crate::common::{Scratch, answer, bare, cairnlog};
use crate::replicas::{Cluster, Loopback};
use crate::{node, programs};

/// Returns the path of a new token file, and the secret of its issuer.
fn create_issuer(scratch: &Scratch) -> (String, String) {
    let file = scratch.path().join("tokens.toml").to_str().unwrap().to_owned();
    let mut token = bare("token");
    token.args(["app", "--read", "", "--append", "", "--manage", "", "--issue", "--file", &file]);
    (file, String::from_utf8(answer(&mut token)).unwrap().trim().to_owned())
}

fn run_sdks(programs: &Path, server: &Node, issuer: &str) {
    server.wait_until_ready();
    let scratch = Scratch::new();
    let script = "s2-tokens.test.mjs";
    fs::write(scratch.path().join(script), include_str!("s2-tokens.test.mjs")).unwrap();
    let mut python = Command::new(programs.join("venv/bin/python"));
    python.args(["-c", include_str!("s2_tokens.py")]);
    for mut test in [node(&scratch, programs, script), python] {
        test.env("SERVER_URL", format!("http://{}", server.http)).env("ISSUER", issuer);
        assert_eq!(answer(&mut test), b"passed\n");
    }
}

#[test]
fn the_sdks_issue_tokens_at_one_node() {
    let Some(programs) = programs() else { return };
    let scratch = Scratch::new();
    let (file, issuer) = create_issuer(&scratch);
    let mut serve = cairnlog("serve", &scratch.log());
    serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--token-file", &file]);
    let server = Node::start(&mut serve);
    run_sdks(&programs, &server, &issuer);
    server.stop();
}

#[test]
fn the_sdks_issue_tokens_at_a_follower() {
    let Some(programs) = programs() else { return };
    let scratch = Scratch::new();
    let (file, issuer) = create_issuer(&scratch);
    let cluster = Cluster::automatic(Loopback, &["--token-file", &file]);
    cluster.add_log(2, "tasks-of-node/");
    let leader = cluster.leader();
    let (_, follower) = cluster.nodes.iter().find(|(number, _)| **number != leader).unwrap();
    run_sdks(&programs, follower, &issuer);
}
