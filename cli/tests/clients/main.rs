//! Programs of others use servers: every ordinary client, also behind proxies, the conformance
//! suite of the Durable Streams protocol, a fuzzer for the OpenAPI description, and the web UI in
//! a browser.
//!
//! `.ci/clients DIR` installs these programs, and the variable `TEST_CLIENTS` names the folder.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[path = "../common/mod.rs"]
mod common;
#[cfg(feature = "kafka")]
mod drill;
#[cfg(feature = "kafka")]
mod kafka;
mod openapi;
mod routes;
mod s2_sdks;
mod verdict;
mod visits;
mod web_ui;

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::Node;
use crate::common::{Random, Scratch, bare, cairnlog, needs, stdout_of, take_lock};
use axum::http::StatusCode;
use ring::digest::{SHA256, digest};
use routes::Deployment;
use serde_json::Value;
use visits::{Language, Visit, visits};

/// `node` in a folder where it finds the packages.
fn node(scratch: &Scratch, programs: &Path, script: &str) -> Command {
    symlink(programs.join("node_modules"), scratch.path().join("node_modules")).unwrap();
    let mut node = needs::program("node", "nodejs");
    node.arg(script).current_dir(scratch.path());
    node
}

/// A page of the manual.
fn page(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)).unwrap()
}

/// The examples in this language below a headline.
fn examples<'a>(page: &'a str, headline: &str, language: &str) -> Vec<&'a str> {
    let (_, section) = page.split_once(&format!("# {headline}\n")).expect("the section");
    let section = section.split("\n## ").next().unwrap_or_default();
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// The text of all Rust files below a folder.
fn rust_sources_in(folder: &Path) -> String {
    let mut sources = String::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources += &rust_sources_in(&path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources += &fs::read_to_string(path).unwrap();
        }
    }
    sources
}

/// Every error status that the server can respond with is in the table of errors.
#[test]
fn every_refusal_is_explained() {
    let page = page("reference/http.md");
    let (_, page) = page.split_once("\n## Errors\n").unwrap();
    let sources = rust_sources_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("http/src"));
    let refusals = (400..600).filter_map(|code| {
        let reason = StatusCode::from_u16(code).ok()?.canonical_reason()?;
        let name = reason.to_uppercase().replace([' ', '-'], "_");
        sources.contains(&format!("StatusCode::{name}")).then_some(code)
    });
    let refusals: Vec<u16> = refusals.collect();
    assert!(refusals.contains(&404), "{refusals:?}");
    for code in refusals {
        assert!(page.contains(&format!("\n| {code} | ")), "{code} is not in the table");
    }
}

/// HTTP/2, https and a token, as the manual has them.
#[test]
#[ignore = "needs curl"]
fn curl_reaches_a_protected_server() {
    let scratch = Scratch::new();
    let tls = scratch.path().join("tls");
    let tokens = scratch.path().join("tokens.toml");
    stdout_of(bare("cert").args(["create", "--nodes", "1", "--out"]).arg(&tls));
    let mut token = bare("token");
    token.args(["shop", "--manage", "orders/", "--append", "orders/", "--file"]).arg(&tokens);
    let secret = String::from_utf8(stdout_of(&mut token)).unwrap();
    let mut serve = cairnlog("serve", &scratch.log());
    serve.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--token-file"]).arg(tokens);
    let server = Node::start_ready(serve.arg("--tls-dir").arg(tls.join("node-1")));
    let port = server.http.rsplit(':').next().unwrap();
    let url = format!("https://localhost:{port}/v1/stream/orders/eu");
    let mut curl = needs::program("curl", "curl");
    curl.args(["-s", "-X", "PUT", "-d", "an apple", "-H", "Content-Type: text/plain", &url]);
    curl.arg("--cacert").arg(tls.join("ca/ca.pem")).args(["-w", "%{http_version} %{http_code}"]);
    let output = stdout_of(curl.args(["--oauth2-bearer", secret.trim()]));
    assert_eq!(String::from_utf8(output).unwrap(), "2 201");
    server.stop();
}

/// The conformance suite has limits of time, so no test may keep all processors busy meanwhile.
fn take_processors() -> File {
    take_lock("processors")
}

/// A follower is asked, which passes most requests on.
#[test]
#[ignore = "needs outside clients"]
fn the_protocol_is_kept() {
    let programs = needs::clients();
    let _lock = take_processors();
    let cluster = Cluster::automatic(Loopback, &[]);
    let leader = cluster.leader();
    let (_, follower) = cluster.nodes.iter().find(|(number, _)| **number != leader).unwrap();
    follower.wait_until_ready();
    let scratch = Scratch::new();
    let suite = include_str!("../programs/durable/conformance.test.mjs");
    fs::write(scratch.path().join("conformance.test.mjs"), suite).unwrap();
    let mut vitest = node(&scratch, &programs, "node_modules/vitest/vitest.mjs");
    vitest.args(["run", "conformance.test.mjs", "--testTimeout", "60000", "--reporter", "dot"]);
    let output = vitest.env("SERVER_URL", format!("http://{}", follower.http)).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("332 passed"), "{said}");
}

const JSON: &str = "Content-Type: application/json";
const TEXT: &str = "Content-Type: text/plain; charset=utf-8";

#[test]
#[ignore = "long: needs outside clients"]
fn every_client_reads_20_mb() {
    let programs = needs::clients();
    let _lock = take_processors();
    let deployment = Deployment::new();
    let scratch = Scratch::new();
    deployment.ask("PUT", "text", &[TEXT], "");
    deployment.ask("PUT", "json", &[JSON], "");
    let mut random = Random::new();
    let mut text = String::new();
    let mut json = String::new();
    for part in 0..2 {
        let mut line =
            |n| format!("{n}: Größe {:x} \u{1f600} {}\n", random.next(), "some text ".repeat(100));
        let lines: Vec<String> = (0..10_000).map(|n| line(10_000 * part + n)).collect();
        let record = |line: &String| format!("{{\"line\":\"{}\"}}", line.trim_end());
        let records = lines.iter().map(record).collect::<Vec<_>>().join(",");
        deployment.ask("POST", "text", &[TEXT], &lines.concat());
        deployment.ask("POST", "json", &[JSON], &format!("[{records}]"));
        text += &lines.concat();
        json = json + if part > 0 { "," } else { "[" } + &records;
    }
    json += "]";
    assert!(text.len() > 20_000_000 && json.len() > 20_000_000);
    let expected = [text, json].map(|content| hex::encode(digest(&SHA256, content.as_bytes())));
    let visits = visits(&deployment, &scratch, &programs);
    let read = |client: usize, visits: &[Visit]| {
        for (way, visit) in visits.iter().enumerate() {
            // Through each proxy, half of the clients read text, and the others JSON.
            let streams = if way == 0 { &[0, 1][..] } else { &[(client + way) % 2] };
            visit.write_reader(streams);
            let read = visit.start("read", &programs, &deployment.authority()).end();
            let expected: Vec<_> = streams.iter().map(|stream| &expected[*stream]).collect();
            assert!(read.iter().eq(expected), "{visit}: {read:?}");
        }
    };
    // Each client on its own thread.
    std::thread::scope(|scope| {
        for (client, visits) in visits.chunks(deployment.routes.len()).enumerate() {
            scope.spawn(move || read(client, visits));
        }
    });
}

/// Also if a proxy speaks HTTP/2 with the client.
#[test]
#[ignore = "long: needs curl, nginx and haproxy"]
fn a_cut_response_never_counts_as_whole() {
    let _lock = take_processors();
    let mut deployment = Deployment::new();
    let mut random = Random::new();
    deployment.ask("PUT", "text", &[TEXT], "");
    let part: String = (0..900_000).map(|_| format!("{:016x}\n", random.next())).collect();
    (0..4).for_each(|_| drop(deployment.ask("POST", "text", &[TEXT], &part)));
    let whole = 4 * part.len();
    let authority = deployment.authority();
    let read = |(route, flag): (&routes::Route, &'static str)| {
        let mut curl = needs::program("curl", "curl");
        curl.args(["-s", "--noproxy", "*", "--cacert", &authority, flag]);
        let curl = curl.arg(format!("{}/v1/stream/text", route.url)).stdout(Stdio::piped());
        let mut curl = curl.spawn().unwrap();
        // It waits until its output is taken.
        curl.stdout.as_mut().unwrap().read_exact(&mut [0; 1000]).unwrap();
        (format!("{} {flag}", route.name), curl)
    };
    let ways =
        deployment.routes.iter().flat_map(|route| [(route, "--http2"), (route, "--compressed")]);
    let readers: Vec<_> = ways.map(read).collect();
    deployment.kill();
    for (name, curl) in readers {
        let output = curl.wait_with_output().unwrap();
        let is_whole = output.stdout.len() + 1000 == whole;
        assert_eq!(output.status.success(), is_whole, "{name}: {} bytes", output.stdout.len());
        // nginx may have stored the response before.
        assert!(!is_whole || name.starts_with("nginx, plain"), "{name}");
    }
}

/// The programs of cli/docs/advanced/durable-streams.md follow a stream, and append to it.
#[test]
#[ignore = "needs outside clients"]
fn every_client_outlives_a_restart() {
    let programs = needs::clients();
    let mut deployment = Deployment::new();
    let scratch = Scratch::new();
    let authority = deployment.authority();
    deployment.ask("PUT", "orders", &[JSON], "");
    deployment.ask("POST", "orders", &[JSON], r#"[{"item": "first"}, {"item": "second"}]"#);
    let mut visits = visits(&deployment, &scratch, &programs);
    visits.retain(|visit| visit.client.section.is_some());
    visits.iter().for_each(Visit::write_examples);
    let follow = |visit| Visit::start(visit, "follow", &programs, &authority);
    let followers: Vec<_> = visits.iter().map(follow).collect();
    followers.iter().for_each(|follower| follower.wait_for_lines(2));
    deployment.ask("POST", "orders", &[JSON], r#"{"item": "third"}"#);
    followers.iter().for_each(|follower| follower.wait_for_lines(3));
    deployment.stop();
    // Appends begin while the server is away, each client's on another way.
    let ways = deployment.routes.len();
    let appends = visits.iter().enumerate().filter(|(index, visit)| {
        index % ways == 2 * (index / ways) % ways && visit.client.language != Language::Browser
    });
    let appends: Vec<_> =
        appends.map(|(_, visit)| visit.start("append", &programs, &authority)).collect();
    std::thread::sleep(std::time::Duration::from_secs(1));
    deployment.start();
    appends.into_iter().for_each(|append| drop(append.end()));
    deployment.ask("POST", "orders", &[JSON, "Stream-Closed: true"], r#"{"item": "last"}"#);
    let items = deployment.ask("GET", "orders", &[], "").map(|content| {
        let orders: Vec<Value> = serde_json::from_slice(&content).unwrap();
        let item = |order: &Value| order["item"].as_str().unwrap().to_owned();
        orders.iter().map(item).collect::<Vec<_>>()
    });
    let mut appended: Vec<&str> = items.iter().flatten().map(String::as_str).collect();
    appended.sort_unstable();
    let expected = "apple fig first first grape last last melon quince second second third third";
    assert_eq!(appended.join(" "), expected);
    for follower in followers {
        let visit = follower.visit;
        let lines = follower.end();
        assert_eq!(lines, items[usize::from(visit.route.is_guarded)], "{visit}");
    }
}

/// The first web page in cli/docs/use/browsers.md misses no record, and shows none twice.
#[test]
#[ignore = "needs outside clients"]
fn the_page_of_the_manual_continues() {
    let programs = needs::clients();
    let mut deployment = Deployment::new();
    let scratch = Scratch::new();
    let authority = deployment.authority();
    let text = page("use/browsers.md");
    let example = examples(&text, "Try it without tokens", "html").concat();
    let script = example.replace("<script>", "").replace("</script>", "");
    deployment.ask("PUT", "chat/17", &[TEXT], "hello");
    let mut visits = visits(&deployment, &scratch, &programs);
    visits.retain(|visit| visit.client.language == Language::Browser);
    let follow = |visit| {
        Visit::write(visit, "chat", &script);
        Visit::start(visit, "chat", &programs, &authority)
    };
    let followers: Vec<_> = visits.iter().map(follow).collect();
    followers.iter().for_each(|follower| follower.wait_for_lines(1));
    deployment.stop();
    deployment.start();
    deployment.ask("POST", "chat/17", &[TEXT], "hello again");
    followers.iter().for_each(|follower| follower.wait_for_lines(2));
    // The page leaves it out.
    deployment.ask("POST", "chat/17", &[TEXT], &"too long ".repeat(200_000));
    deployment.ask("POST", "chat/17", &[TEXT, "Stream-Closed: true"], "bye");
    for follower in followers {
        let visit = follower.visit;
        assert_eq!(follower.end(), ["hello", "hello again", "bye"], "{visit}");
    }
}
