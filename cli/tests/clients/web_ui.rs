//! The web UI in a browser, with the scripts in `programs/web_ui/`.

use serde_json::{Value, json};

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, serve};
use crate::common::{Scratch, add_token, needs, stdout_of};
use crate::{node, take_processors};

#[test]
#[ignore = "needs outside clients"]
fn the_page_works() {
    let programs = needs::clients();
    needs::browser();
    let scratch = Scratch::new();
    let packages = Scratch::new();
    let server = serve(&scratch, &[]);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/web_ui/page.test.mjs");
    let mut test = node(&packages, &programs, script);
    stdout_of(test.env("SERVER_URL", format!("http://{}", server.http)));
    server.stop();
}

#[test]
#[cfg(feature = "kafka")]
#[ignore = "needs outside clients"]
fn a_browser_runs_topics_and_groups() {
    let programs = needs::clients();
    needs::browser();
    let scratch = Scratch::new();
    let packages = Scratch::new();
    let server = serve(&scratch, &["--kafka", "127.0.0.1:0"]);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/web_ui/page-kafka.test.mjs");
    let mut test = node(&packages, &programs, script);
    stdout_of(test.env("SERVER_URL", format!("http://{}", server.http)));
    server.stop();
}

#[test]
#[cfg(feature = "kafka")]
#[ignore = "needs outside clients"]
fn a_browser_previews_changes() {
    let programs = needs::clients();
    needs::browser();
    let scratch = Scratch::new();
    let packages = Scratch::new();
    let server = serve(&scratch, &["--kafka", "127.0.0.1:0"]);
    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/web_ui/page-previews.test.mjs");
    let mut test = node(&packages, &programs, script);
    test.env("CAIRNLOG", env!("CARGO_BIN_EXE_cairnlog")).env("SERVER", &server.quic);
    stdout_of(test.env("SERVER_URL", format!("http://{}", server.http)));
    server.stop();
}

/// Prepares the cluster that `page-failures.test.mjs` describes, and runs that script.
#[test]
#[ignore = "long: needs outside clients"]
fn a_browser_shows_no_old_state_as_healthy() {
    let programs = needs::clients();
    needs::browser();
    let _lock = take_processors();
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let backup = scratch.path().join("backup");
    let [admin, revoked] = ["admin", "revoked"]
        .map(|name| add_token(&file, &[name, "--read", "", "--append", "", "--manage", ""]));
    let flags = [
        ["--token-file", file.to_str().unwrap()],
        ["--backup-to", backup.to_str().unwrap()],
        ["--backup-interval-seconds", "1"],
        ["--retain-seconds", "1d"],
    ];
    let cluster = Cluster::automatic(Loopback, flags.as_flattened());
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let describe = |node: &Node| json!({"pid": node.id(), "http": node.http});
    let nodes: Value = cluster.nodes.values().map(describe).collect();

    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/web_ui/page-failures.test.mjs");
    let mut test = node(&scratch, &programs, script);
    test.env("CAIRNLOG", env!("CARGO_BIN_EXE_cairnlog")).env("BACKUP", &backup);
    test.env("SERVER_URL", format!("http://{}", cluster.nodes[&1].http));
    test.env("NODES", nodes.to_string()).env("TOKEN_FILE", &file);
    stdout_of(test.env("TOKEN", admin).env("REVOKED_TOKEN", revoked));
}

/// Prepares the cluster that `page-cluster.test.mjs` describes, and runs that script.
#[test]
#[ignore = "needs outside clients"]
fn a_browser_shows_the_cluster() {
    let programs = needs::clients();
    needs::browser();
    let _lock = take_processors();
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let admin = add_token(&file, &["admin", "--read", "", "--append", "", "--manage", ""]);
    let narrow = add_token(&file, &["narrow", "--read", "eu/"]);

    let mut cluster = Cluster::automatic(Loopback, &["--token-file", file.to_str().unwrap()]);
    cluster.add_log(2, "eu/");
    cluster.lead(1, 1);
    cluster.lead(2, 1);
    let mut create = cluster.client("stream create", &[1]);
    create.args(["eu/orders", "--content-type", "application/json", "--keep-for", "36h"]);
    stdout_of(create.args(["--keep-bytes", "1GiB", "--expire-idle", "7d"]));
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.kill(3);

    let script =
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/web_ui/page-cluster.test.mjs");
    let mut test = node(&scratch, &programs, script);
    test.env("SERVER_URL", format!("http://{}", cluster.nodes[&2].http));
    stdout_of(test.env("TOKEN", admin).env("NARROW_TOKEN", narrow));
}
