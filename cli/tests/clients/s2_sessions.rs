//! S2's TypeScript SDK appends and reads in sessions, as it does by default.

use std::fs;
use std::path::Path;

use crate::common::serving::Node;
use crate::common::{Scratch, answer, cairnlog};
use crate::replicas::{Cluster, Loopback};
use crate::{node, programs};

fn run_sdk(programs: &Path, server: &Node) {
    server.wait_until_ready();
    let scratch = Scratch::new();
    let script = "s2-sessions.test.mjs";
    fs::write(scratch.path().join(script), include_str!("s2-sessions.test.mjs")).unwrap();
    let mut test = node(&scratch, programs, script);
    assert_eq!(answer(test.env("SERVER_URL", format!("http://{}", server.http))), b"passed\n");
}

#[test]
fn the_sdk_has_sessions_with_one_node() {
    let Some(programs) = programs() else { return };
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    let server = Node::start(serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]));
    run_sdk(&programs, &server);
    server.stop();
}

#[test]
fn the_sdk_has_sessions_with_a_follower() {
    let Some(programs) = programs() else { return };
    let cluster = Cluster::automatic(Loopback, &[]);
    let leader = cluster.leader();
    let (_, follower) = cluster.nodes.iter().find(|(number, _)| **number != leader).unwrap();
    run_sdk(&programs, follower);
}
