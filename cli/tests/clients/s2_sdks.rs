//! S2's SDKs for TypeScript and Python with their default settings: sessions, basins and issued
//! tokens, each on one node and on a follower of three nodes with two logs.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{ANY_PORTS, Node};
use crate::common::{Scratch, bare, cairnlog, needs, stdout_of};
use crate::node;

/// One topic, with a program for each SDK.
struct Topic {
    javascript: &'static str,
    python: &'static str,
    /// The prefix of log 2 in a cluster.
    second_log: &'static str,
    needs_issuer: bool,
}

const SESSIONS: Topic = Topic {
    javascript: include_str!("../programs/s2/s2-sessions.test.mjs"),
    python: include_str!("../programs/s2/s2_sessions.py"),
    second_log: "python-zstd/",
    needs_issuer: false,
};
const KEYS: Topic = Topic {
    javascript: include_str!("../programs/s2/s2-keys.test.mjs"),
    python: include_str!("../programs/s2/s2_keys.py"),
    second_log: "last-values/",
    needs_issuer: false,
};
const BASINS: Topic = Topic {
    javascript: include_str!("../programs/s2/s2-basins.test.mjs"),
    python: include_str!("../programs/s2/s2_basins.py"),
    second_log: "python-shop/eu/",
    needs_issuer: false,
};
const TOKENS: Topic = Topic {
    javascript: include_str!("../programs/s2/s2-tokens.test.mjs"),
    python: include_str!("../programs/s2/s2_tokens.py"),
    second_log: "tasks-of-node/",
    needs_issuer: true,
};

impl Topic {
    fn run_on_one_node(&self) {
        let programs = needs::clients();
        let scratch = Scratch::new();
        let (flags, issuer) = self.prepare_access(&scratch);
        let mut serve = cairnlog("serve", &scratch.log());
        serve.args(ANY_PORTS).args(flags);
        let server = Node::start(&mut serve);
        self.run_sdks(&programs, &server, &issuer);
        server.stop();
    }

    fn run_on_a_follower(&self) {
        let programs = needs::clients();
        let scratch = Scratch::new();
        let (flags, issuer) = self.prepare_access(&scratch);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let cluster = Cluster::automatic(Loopback, &flags);
        cluster.add_log(2, self.second_log);
        let leader = cluster.leader();
        let (_, follower) = cluster.nodes.iter().find(|(number, _)| **number != leader).unwrap();
        self.run_sdks(&programs, follower, &issuer);
    }

    /// Returns the flags for `serve` and the secret of the issuer. Both are empty without one.
    fn prepare_access(&self, scratch: &Scratch) -> (Vec<String>, String) {
        if !self.needs_issuer {
            return (Vec::new(), String::new());
        }
        let file = scratch.path().join("tokens.toml").to_str().unwrap().to_owned();
        let mut token = bare("token");
        token.args(["app", "--read", "", "--append", "", "--manage", "", "--issue"]);
        let secret = String::from_utf8(stdout_of(token.args(["--file", &file]))).unwrap();
        (vec!["--token-file".to_owned(), file], secret.trim().to_owned())
    }

    fn run_sdks(&self, programs: &Path, server: &Node, issuer: &str) {
        server.wait_until_ready();
        let scratch = Scratch::new();
        let script = "sdk.test.mjs";
        fs::write(scratch.path().join(script), self.javascript).unwrap();
        let mut python = Command::new(programs.join("venv/bin/python"));
        python.args(["-c", self.python]);
        for mut test in [node(&scratch, programs, script), python] {
            test.env("SERVER_URL", format!("http://{}", server.http)).env("ISSUER", issuer);
            assert_eq!(stdout_of(&mut test), b"passed\n");
        }
    }
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_have_sessions_with_one_node() {
    SESSIONS.run_on_one_node();
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_have_sessions_with_a_follower() {
    SESSIONS.run_on_a_follower();
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_read_across_holes_at_a_follower() {
    KEYS.run_on_a_follower();
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_manage_basins_at_one_node() {
    BASINS.run_on_one_node();
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_manage_basins_at_a_follower() {
    BASINS.run_on_a_follower();
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_issue_tokens_at_one_node() {
    TOKENS.run_on_one_node();
}

#[test]
#[ignore = "needs outside clients"]
fn the_sdks_issue_tokens_at_a_follower() {
    TOKENS.run_on_a_follower();
}
