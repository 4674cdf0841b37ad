//! Appends of many connections, which the threads of the server share. Producers number them, so
//! each must be stored once, in its order.

use std::fmt::Write as _;
use std::io::{BufReader, Write};
use std::net::TcpStream;

use axum::body::Body;
use futures_util::future::join_all;
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::any_request::Head;
use super::{TEXT, ask, connect};
use crate::common::Scratch;
use crate::common::serving::{Node, eventually, serve};

const CONNECTIONS: u64 = 16;
const ROUNDS: u64 = 10;
/// Requests that are sent together.
const AT_ONCE: u64 = 8;

/// An append with a number of its producer.
struct Append {
    path: String,
    headers: [(&'static str, String); 3],
    line: String,
}

impl Append {
    fn new(stream: &str, producer: &str, number: u64) -> Append {
        let headers = [
            ("producer-id", producer.to_owned()),
            ("producer-epoch", "0".to_owned()),
            ("producer-seq", number.to_string()),
        ];
        let line = format!("{producer} {number}\n");
        Append { path: format!("/v1/stream/{stream}"), headers, line }
    }

    /// The bytes of HTTP/1.1. The connection stays open.
    fn to_text(&self) -> String {
        let mut text = format!("POST {} HTTP/1.1\r\nhost: localhost\r\n", self.path);
        for (name, value) in &self.headers {
            write!(text, "{name}: {value}\r\n").unwrap();
        }
        let length = self.line.len();
        write!(text, "content-type: text/plain\r\ncontent-length: {length}\r\n\r\n{}", self.line)
            .unwrap();
        text
    }

    fn to_request(&self) -> Request<Body> {
        let mut request = Request::post(format!("http://localhost{}", self.path));
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        request.header("content-type", "text/plain").body(self.line.clone().into()).unwrap()
    }
}

fn create(node: &Node, stream: &str) {
    let response = ask(node, "PUT", &format!("/v1/stream/{stream}"), &[TEXT], "");
    assert_eq!(response.0, 201, "{response:?}");
}

fn read(node: &Node, stream: &str) -> String {
    let response = ask(node, "GET", &format!("/v1/stream/{stream}?offset=-1"), &[], "");
    assert_eq!(response.header("stream-up-to-date"), Some("true"), "{response:?}");
    response.text().to_owned()
}

/// The lines of a producer, from its first number on.
fn lines(producer: &str, count: u64) -> String {
    (0..count).map(|number| format!("{producer} {number}\n")).collect()
}

/// What a producer has in a stream that others use too.
fn lines_in(all: &str, producer: &str) -> String {
    let own = all.split_inclusive('\n').filter(|line| line.split(' ').next() == Some(producer));
    own.collect()
}

/// Sends all appends before it reads a response. Returns the codes.
fn send_together(stream: &TcpStream, appends: &[Append]) -> Vec<u16> {
    let text: String = appends.iter().map(Append::to_text).collect();
    (&*stream).write_all(text.as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    appends.iter().map(|_| Head::read(&mut reader).unwrap().code).collect()
}

/// The server responds to the requests of a connection in their order, so no number is missing.
#[test]
#[ignore = "slow"]
fn appends_of_many_connections_keep_their_order() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "all");
    let names: Vec<String> = (0..CONNECTIONS).map(|number| format!("p{number}")).collect();
    names.iter().for_each(|name| create(&node, name));
    let of_round = |name: &str, round: u64| {
        // One stream for all connections, and one of its own, in turn.
        let appends = (round * AT_ONCE..(round + 1) * AT_ONCE)
            .flat_map(|number| ["all", name].map(|stream| Append::new(stream, name, number)));
        appends.collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        for name in &names {
            let node = &node;
            scope.spawn(move || {
                let stream = connect(node);
                for round in 0..ROUNDS {
                    let codes = send_together(&stream, &of_round(name, round));
                    assert!(codes.iter().all(|code| *code == 200), "{codes:?}");
                }
                // Again, over another connection.
                let codes = send_together(&connect(node), &of_round(name, ROUNDS - 1));
                assert!(codes.iter().all(|code| *code == 204), "{codes:?}");
            });
        }
    });
    let all = read(&node, "all");
    let count = ROUNDS * AT_ONCE;
    for name in &names {
        assert_eq!(lines_in(&all, name), lines(name, count));
        assert_eq!(read(&node, name), lines(name, count));
    }
    assert_eq!(all.lines().count() as u64, CONNECTIONS * count);
    node.stop();
}

/// Requests that are on their way together on one connection.
#[test]
fn appends_over_http2_are_stored_once() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "all");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = async |connection: u64| {
        let stream = tokio::net::TcpStream::connect(&node.http).await.unwrap();
        let opened = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (mut requests, connection_task) = opened.unwrap();
        tokio::spawn(connection_task);
        for round in 0..ROUNDS {
            let sent = (0..AT_ONCE).map(|lane| {
                let append = Append::new("all", &format!("p{connection}-{lane}"), round);
                requests.send_request(append.to_request())
            });
            for response in join_all(sent.collect::<Vec<_>>()).await {
                assert_eq!(response.unwrap().status(), 200);
            }
        }
    };
    runtime.block_on(join_all((0..CONNECTIONS).map(client)));
    let all = read(&node, "all");
    for name in
        (0..CONNECTIONS).flat_map(|one| (0..AT_ONCE).map(move |lane| format!("p{one}-{lane}")))
    {
        assert_eq!(lines_in(&all, &name), lines(&name, ROUNDS));
    }
    assert_eq!(all.lines().count() as u64, CONNECTIONS * AT_ONCE * ROUNDS);
    node.stop();
}

/// What was acknowledged before the server stopped is there afterwards.
#[test]
fn a_stop_loses_no_append() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    create(&node, "all");
    let http = node.http.clone();
    let clients: Vec<_> = (0..CONNECTIONS)
        .map(|connection| {
            let stream = TcpStream::connect(&http).unwrap();
            std::thread::spawn(move || {
                let name = format!("p{connection}");
                let mut reader = BufReader::new(&stream);
                let mut send = |number| {
                    (&stream).write_all(Append::new("all", &name, number).to_text().as_bytes())?;
                    Head::read(&mut reader)
                };
                let is_stored = |number: &u64| send(*number).is_ok_and(|head| head.code == 200);
                (0..).take_while(is_stored).count() as u64
            })
        })
        .collect();
    eventually("appends of all connections", || {
        let all = read(&node, "all");
        let has = |connection| all.contains(&format!("p{connection} 9\n"));
        if (0..CONNECTIONS).all(has) { Ok(()) } else { Err(format!("{} bytes", all.len())) }
    });
    node.stop();
    let acknowledged: Vec<u64> = clients.into_iter().map(|client| client.join().unwrap()).collect();
    let node = serve(&scratch, &[]);
    let all = read(&node, "all");
    for (connection, count) in acknowledged.into_iter().enumerate() {
        let name = format!("p{connection}");
        let stored = lines_in(&all, &name);
        // The last one may have lost its response.
        let is_right = stored == lines(&name, count) || stored == lines(&name, count + 1);
        assert!(is_right, "{count} were acknowledged of {stored}");
    }
    node.stop();
}
