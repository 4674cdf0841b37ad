//! S2's SDKs for TypeScript and Python create, configure, list and delete basins.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::serving::Node;
use crate::common::{Scratch, answer, cairnlog};
use crate::replicas::{Cluster, Loopback};
use crate::{node, programs};

fn run_sdks(programs: &Path, server: &Node) {
    server.wait_until_ready();
    let scratch = Scratch::new();
    let script = "s2-basins.test.mjs";
    fs::write(scratch.path().join(script), include_str!("s2-basins.test.mjs")).unwrap();
    let mut python = Command::new(programs.join("venv/bin/python"));
    python.args(["-c", include_str!("s2_basins.py")]);
    for mut test in [node(&scratch, programs, script), python] {
        assert_eq!(answer(test.env("SERVER_URL", format!("http://{}", server.http))), b"passed\n");
    }
}

#[test]
fn the_sdks_manage_basins_at_one_node() {
    let Some(programs) = programs() else { return };
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    let server = Node::start(serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]));
    run_sdks(&programs, &server);
    server.stop();
}

#[test]
fn the_sdks_manage_basins_at_a_follower() {
    let Some(programs) = programs() else { return };
    let cluster = Cluster::automatic(Loopback, &[]);
    cluster.add_log(2, "python-shop/eu/");
    let leader = cluster.leader();
    let (_, follower) = cluster.nodes.iter().find(|(number, _)| **number != leader).unwrap();
    run_sdks(&programs, follower);
}
