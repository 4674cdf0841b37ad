//! Senders that stall, and many readers of a record that grows when it is encoded.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;

use super::{JSON, Response, TEXT, ask, connect, request};
use crate::common::Scratch;
use crate::common::serving::{Node, eventually, serve};
use crate::server::memory::{SERVER_BYTES_MAX, peak_bytes};

#[test]
#[ignore = "slow"]
fn stalled_bodies_block_no_others() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], "").0, 201);
    let long = request("POST", "/v1/stream/a", &[TEXT], &"x".repeat(16 << 20));
    let mut stalled = Vec::new();
    // The first senders only declare much. The others fill the memory for requests.
    for (senders, sent_bytes) in [(30, 20_000), (9, 15 << 20)] {
        for _ in 0..senders {
            let mut socket = connect(&node);
            socket.write_all(&long.as_bytes()[..sent_bytes]).unwrap();
            stalled.push(socket);
        }
        assert_eq!(ask(&node, "POST", "/v1/stream/a", &[TEXT], &"y".repeat(600_000)).0, 204);
    }
    // The server drops only as many senders as it has to.
    let has_response = |socket: &TcpStream| {
        socket.set_nonblocking(true).unwrap();
        let has_bytes = socket.peek(&mut [0]).is_ok();
        socket.set_nonblocking(false).unwrap();
        has_bytes
    };
    let index = eventually("a dropped sender", || {
        stalled.iter().position(has_response).ok_or_else(|| "all still wait".to_owned())
    });
    let dropped = Response::read(stalled.remove(index));
    assert!(dropped.0 == 408 && dropped.text().contains("stalled"), "{}", dropped.text());
}

/// The length of a response, which is not kept. The error is any status but 200.
fn response_bytes(node: &Node, request: &str) -> Result<u64, String> {
    let mut socket = BufReader::new(connect(node));
    socket.get_mut().write_all(request.as_bytes()).unwrap();
    let mut status = String::new();
    socket.read_line(&mut status).unwrap();
    if status.contains(" 200 ") {
        Ok(io::copy(&mut socket, &mut io::sink()).unwrap())
    } else {
        Err(status)
    }
}

#[test]
#[ignore = "slow"]
fn readers_of_a_long_record_stay_within_the_memory() {
    const RECORD_BYTES: usize = 12 << 20;
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let binary = [("content-type", "application/octet-stream")];
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &binary, &"x".repeat(RECORD_BYTES)).0, 201);
    let closing = [("stream-closed", "true")];
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &closing, "").0, 204);

    let headers = [JSON, ("s2-format", "base64")];
    let requests = (0..16).flat_map(|number| {
        let claim = format!(r#"{{"stream": "a", "consumer": "worker-{number}"}}"#);
        [
            request("POST", "/v1/log/claim", &headers, &claim),
            request("GET", "/v1/log/records?prefix=a", &headers, ""),
            request("GET", "/v1/stream/a?offset=-1&live=sse", &[], ""),
        ]
    });
    std::thread::scope(|scope| {
        for request in requests {
            let node = &node;
            scope.spawn(move || {
                eventually("a response with the record", || {
                    match response_bytes(node, &request)? {
                        bytes if bytes > RECORD_BYTES as u64 => Ok(()),
                        bytes => Err(format!("{bytes} bytes for {request}")),
                    }
                });
            });
        }
    });
    let peak = peak_bytes(&node);
    assert!(peak < SERVER_BYTES_MAX, "{} MiB", peak >> 20);
}
