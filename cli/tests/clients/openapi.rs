//! Holds `openapi.yaml` against a real server (OPENAPI-1), with the scripts in `programs/openapi/`.
//!
//! `TEST_OPENAPI_EXAMPLES=400` makes the fuzzer run longer, and `TEST_OPENAPI_SEED` changes its
//! requests.

use std::path::Path;
use std::process::Command;

use super::take_processors;
use crate::common::http::{Response, exchange};
use crate::common::serving::Node;
use crate::common::{Scratch, bare, cairnlog, needs, stdout_of};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/openapi");
/// The number of random requests for each operation. The fuzzer adds about 1,000 requests with
/// boundary values.
const DEFAULT_EXAMPLES: &str = "40";

/// A server on the loopback address that requires a token.
struct Server {
    node: Node,
    url: String,
    /// Has all permissions.
    token: String,
    scratch: Scratch,
}

impl Server {
    fn start() -> Server {
        let scratch = Scratch::new();
        let tokens = scratch.path().join("tokens.toml");
        let mut token = bare("token");
        token.args(["all", "--read", "", "--append", "", "--manage", "", "--issue"]);
        token.arg("--file").arg(&tokens);
        let token = String::from_utf8(stdout_of(&mut token)).unwrap().trim().to_owned();

        let mut serve = cairnlog("serve", &scratch.log());
        serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--token-file"]);
        let node = Node::start_ready(serve.arg(tokens));
        let url = format!("http://{}", node.http);
        Server { node, url, token, scratch }
    }

    /// Runs a Python program that must succeed, and stops the server.
    fn check(self, mut command: Command) {
        command.current_dir(self.scratch.path()).env("PYTHONDONTWRITEBYTECODE", "1");
        command.env("PYTHONPATH", SCRIPTS);
        let output = command.env("NO_PROXY", "*").env("no_proxy", "*").output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stdout}{stderr}");
        self.node.stop();
    }

    /// The command for a script that takes this server's URL and token as its first arguments.
    fn script(&self, programs: &Path, name: &str) -> Command {
        let mut python = Command::new(programs.join("venv/bin/python"));
        python.arg(Path::new(SCRIPTS).join(name)).args([&self.url, &self.token]);
        python
    }
}

#[test]
fn the_description_is_served_without_a_token() {
    let server = Server::start();
    let origin = "Origin: https://editor.example.com\r\n";
    let Response { head, body, .. } =
        exchange(&server.node.http, "GET /openapi.yaml", origin, "").unwrap();
    assert!(head.contains("\r\ncontent-type: application/yaml\r\n"), "{head}");
    assert!(head.contains("\r\naccess-control-allow-origin: *\r\n"), "{head}");
    assert_eq!(body, include_str!("../../http/openapi.yaml"));
    server.node.stop();
}

#[test]
#[ignore = "needs outside clients"]
fn the_description_has_every_route() {
    let programs = needs::clients();
    let server = Server::start();
    let mut script = server.script(&programs, "routes.py");
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/http/src"));
    server.check(script);
}

#[test]
#[ignore = "needs outside clients"]
fn every_operation_gives_its_documented_responses() {
    let programs = needs::clients();
    let server = Server::start();
    let script = server.script(&programs, "responses.py");
    server.check(script);
}

#[test]
#[ignore = "needs outside clients"]
fn generated_requests_get_documented_responses() {
    let programs = needs::clients();
    let _lock = take_processors();
    let server = Server::start();
    let setting = |name, default: &str| std::env::var(name).unwrap_or_else(|_| default.to_owned());

    let mut fuzzer = Command::new(programs.join("venv/bin/schemathesis"));
    fuzzer.env("SCHEMATHESIS_HOOKS", format!("{SCRIPTS}/hooks.py"));
    fuzzer.args(["--config-file", &format!("{SCRIPTS}/schemathesis.toml"), "run", "--no-color"]);
    fuzzer.args([&format!("{}/openapi.yaml", server.url), "--url", &server.url]);
    fuzzer.args(["--header", &format!("Authorization: Bearer {}", server.token)]);
    fuzzer.args(["--seed", &setting("TEST_OPENAPI_SEED", "1")]);
    fuzzer.args(["--max-examples", &setting("TEST_OPENAPI_EXAMPLES", DEFAULT_EXAMPLES)]);
    server.check(fuzzer);
}
