//! Requests that outlast their token, and what one tenant learns about another.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use super::{Response, TEXT, ask, connect, node_ask, request, token};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Scratch, bare, stdout_of};

/// Sends the head of a request, and waits until the server has authorized it and asks for the body.
fn begin(node: &Node, method: &str, path: &str, token: &str, body: &str) -> TcpStream {
    let headers =
        [TEXT, ("authorization", token), ("expect", "100-continue"), ("connection", "close")];
    let whole = request(method, path, &headers, body).replace("HTTP/1.0", "HTTP/1.1");
    let mut socket = connect(node);
    socket.write_all(whole.strip_suffix(body).unwrap().as_bytes()).unwrap();
    let mut interim = [0; 25];
    socket.read_exact(&mut interim).unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    socket
}

#[test]
#[ignore = "slow"]
fn a_request_that_waits_does_not_outlast_its_token() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let owner = token(&file, &["owner", "--manage", "", "--append", "", "--read", ""]);
    let only_owner = fs::read_to_string(&file).unwrap();
    let guest = token(&file, &["guest", "--append", "", "--read", ""]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let as_owner = [TEXT, ("authorization", &*owner)];
    assert_eq!(ask(&node, "PUT", "/v1/stream/jobs", &as_owner, "").0, 201);

    let wanted = r#"{"prefix": "jo", "consumer": "mailer", "wait": 30, "seconds": 3600}"#;
    let mut claim = begin(&node, "POST", "/v1/log/claim", &guest, wanted);
    claim.write_all(wanted.as_bytes()).unwrap();
    let mut append = begin(&node, "POST", "/v1/stream/jobs", &guest, "late");
    fs::write(&file, only_owner).unwrap();
    eventually("the reload", || {
        match ask(&node, "GET", "/v1/streams", &[("authorization", &*guest)], "").0 {
            401 => Ok(()),
            code => Err(code.to_string()),
        }
    });

    append.write_all(b"late").unwrap();
    assert_eq!(Response::read(append).0, 403);
    assert_eq!(ask(&node, "POST", "/v1/stream/jobs", &as_owner, "a letter").0, 204);
    assert_eq!(Response::read(claim).0, 403);
    let released = ask(&node, "POST", "/v1/log/claim", &as_owner, wanted);
    assert!(released.text().contains("a letter"), "{}", released.text());
}

#[test]
fn events_name_streams_only_to_a_reader_of_all() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let operator = token(&file, &["operator", "--read", ""]);
    let tenant = token(&file, &["tenant", "--read", "garden/"]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap(), "--retain-seconds", "1h"]);
    // The server warns that the retention of the log overrules that of the stream.
    stdout_of(bare("stream").args([
        "create",
        "mergers",
        "--keep-for",
        "9d",
        "--server",
        &node.quic,
    ]));
    eventually("the warning", || {
        let report = node_ask(&node, "/page/api/cluster", &operator);
        let events =
            serde_json::from_str::<serde_json::Value>(&report).unwrap()["events"].to_string();
        if events.contains("mergers") { Ok(()) } else { Err(events) }
    });
    let report = node_ask(&node, "/page/api/cluster", &tenant);
    assert!(report.contains("the log is open") && !report.contains("mergers"), "{report}");
}
