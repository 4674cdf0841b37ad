//! Streams over HTTP: tokens, certificates, limits, and readers that wait.

mod access;
mod any_request;
mod forks;
mod many_connections;
mod many_readers;
mod memory;
mod whole_records;

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::serving::{ANY_PORTS, Node, TIMEOUT, eventually, serve};
use crate::common::{
    Scratch, add_token, assert_code, bare, cairnlog, complaint, feed, needs, stdout_of,
};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto};

const TEXT: (&str, &str) = ("content-type", "text/plain");
const JSON: (&str, &str) = ("content-type", "application/json");

/// A response: its code, its head, and its body.
#[derive(Debug)]
struct Response(u16, String, Vec<u8>);

impl Response {
    fn read(mut from: impl Read) -> Response {
        let mut all = Vec::new();
        from.read_to_end(&mut all).unwrap();
        let end = all.windows(4).position(|four| four == b"\r\n\r\n").expect("a whole head");
        let head = String::from_utf8(all[..end].to_vec()).unwrap().to_lowercase();
        Response(head.split(' ').nth(1).unwrap().parse().unwrap(), head, all[end + 4..].to_vec())
    }

    fn text(&self) -> &str {
        std::str::from_utf8(&self.2).unwrap()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.1.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// A request whose response ends with the connection.
fn request(method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> String {
    let mut text = format!("{method} {path} HTTP/1.0\r\nHost: localhost\r\n");
    for (name, value) in headers {
        write!(text, "{name}: {value}\r\n").unwrap();
    }
    write!(text, "content-length: {}\r\n\r\n{body}", body.len()).unwrap();
    text
}

fn connect(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(&node.http).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn ask(node: &Node, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
    let mut stream = connect(node);
    stream.write_all(request(method, path, headers, body).as_bytes()).unwrap();
    Response::read(stream)
}

/// A response over HTTP/1.1, in chunks if its length is unknown.
fn ask_modern(node: &Node, path: &str, headers: &[(&str, &str)]) -> Response {
    let request = request("GET", path, headers, "").replace("HTTP/1.0", "HTTP/1.1");
    let mut stream = connect(node);
    stream.write_all(request.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes()).unwrap();
    let mut response = Response::read(stream);
    if response.header("transfer-encoding") == Some("chunked") {
        let mut whole = Vec::new();
        let mut rest = &response.2[..];
        loop {
            let end = rest.windows(2).position(|two| two == b"\r\n").expect("a last chunk");
            let length = std::str::from_utf8(&rest[..end]).unwrap();
            let length = usize::from_str_radix(length, 16).unwrap();
            rest = &rest[end + 2..];
            if length == 0 {
                break;
            }
            whole.extend_from_slice(&rest[..length]);
            rest = &rest[length + 2..];
        }
        response.2 = whole;
    }
    response
}

fn token(file: &Path, arguments: &[&str]) -> String {
    format!("Bearer {}", add_token(file, arguments))
}

/// S8.
#[test]
fn tokens_have_rights() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let shop = token(&file, &["shop", "--read", "orders/", "--append", "orders/"]);
    let admin = token(&file, &["admin", "--read", "", "--append", "", "--manage", ""]);
    let twice = bare("token").args(["shop", "--read", "a", "--file"]).arg(&file).output().unwrap();
    assert_code(&twice, 2);
    assert!(complaint(&twice).contains("has a token named \"shop\""));
    let mut old = bare("token");
    let old = old.args(["old", "--read", "", "--expires", "2001-02-03", "--file"]).arg(&file);
    assert!(complaint(&old.output().unwrap()).contains("is in the past"));
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let ask_as = |method: &str, name: &str, token: &str| {
        let path = format!("/v1/stream/{name}");
        let body = if method == "POST" { "an apple" } else { "" };
        ask(&node, method, &path, &[TEXT, ("authorization", token)], body)
    };
    assert_eq!(ask_as("PUT", "orders/eu", &shop).0, 403);
    for name in ["orders/eu", "secrets"] {
        assert_eq!(ask_as("PUT", name, &admin).0, 201);
        assert_eq!(ask_as("POST", name, &admin).0, 204);
    }
    assert_eq!(ask_as("POST", "orders/eu", &shop).0, 204);
    assert_eq!(ask_as("GET", "orders/eu", &shop).text(), "an applean apple");
    for method in ["GET", "HEAD", "POST", "DELETE"] {
        assert_eq!(ask_as(method, "secrets", &shop).0, 403, "{method}");
    }
    let refused = ask_as("GET", "orders/eu", "Bearer cairnlog_x");
    assert_eq!((refused.0, refused.header("www-authenticate")), (401, Some("bearer")));
    assert_eq!(ask_as("GET", "orders/eu", "Basic eDp5").0, 401);
    // A producer's client takes 403 for a newer epoch, and tries the next one at once.
    let by = [("producer-id", "p"), ("producer-epoch", "0"), ("producer-seq", "7")];
    let of_shop = [&[TEXT, ("authorization", &*shop)], &by[..]].concat();
    let refused = ask(&node, "POST", "/v1/stream/secrets", &of_shop, "an apple");
    assert_eq!((refused.0, refused.header("www-authenticate")), (401, Some("bearer")));
    // A proxy may pass requests on that have a token.
    let passed_on = [("authorization", &*shop), ("x-forwarded-for", "198.51.100.4")];
    assert_eq!(ask(&node, "GET", "/v1/stream/orders/eu", &passed_on, "").0, 200);
    let keeper = token(&file, &["keeper", "--manage", "orders/"]);
    eventually("the new token", || match ask_as("PUT", "orders/us", &keeper).0 {
        201 => Ok(()),
        code => Err(code.to_string()),
    });
    let closed = [TEXT, ("authorization", &*keeper), ("stream-closed", "true")];
    assert_eq!(ask(&node, "PUT", "/v1/stream/orders/it", &closed, "").0, 403);
    assert_eq!(ask(&node, "PUT", "/v1/stream/orders/it", &closed[..2], "a plum").0, 403);
    let listed = node_ask(&node, "/v1/streams", &shop);
    assert!(listed.contains("orders/eu") && !listed.contains("secrets"), "{listed}");

    // Probes and metrics name streams only for those who may read all.
    let mut commit = bare("stream");
    commit.args(["commit", "secrets", "--consumer", "mailer", "--next", "0"]);
    stdout_of(commit.args(["--server", &node.quic]));
    eventually("a slow consumer", || {
        let status = node_ask(&node, "/status", &admin);
        if status.contains("secrets") { Ok(()) } else { Err(status) }
    });
    assert!(node_ask(&node, "/metrics", &admin).contains("secrets"));
    for path in ["/status", "/metrics", "/page/api/cluster"] {
        let text = node_ask(&node, path, &shop);
        assert!(!text.contains("secrets") && !text.is_empty(), "{text}");
    }
    assert!(!node.get("/status").unwrap().1.contains("secrets"));
    let secret = shop.strip_prefix("Bearer ").unwrap();
    assert!(node.log_lines().iter().all(|line| !line.contains(secret)));
    node.stop();
}

fn node_ask(node: &Node, path: &str, token: &str) -> String {
    ask(node, "GET", path, &[("authorization", token)], "").text().to_owned()
}

/// S8, TOKENS-2.
#[test]
#[ignore = "slow"]
fn a_changed_file_is_used() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let first = token(&file, &["first", "--read", ""]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let code = |token: &str| ask(&node, "GET", "/v1/stream/a", &[("authorization", token)], "").0;
    let becomes = |token: &str, expected: u16| {
        eventually("another answer", || match code(token) {
            code if code == expected => Ok(()),
            code => Err(code.to_string()),
        });
    };
    assert_eq!(code(&first), 404, "it may see that there is no stream");
    let second = token(&file, &["second", "--read", "", "--expires", "2999-01-01"]);
    becomes(&second, 404);
    let good = fs::read_to_string(&file).unwrap();
    fs::write(&file, "[[token]").unwrap();
    node.wait_for_log(&[" warning: ", "previous tokens remain in use", "tokens.toml: line 1"]);
    assert_eq!(code(&second), 404);
    fs::write(&file, good.replace("2999", "2001")).unwrap();
    becomes(&second, 401);
    fs::write(&file, "").unwrap();
    becomes(&first, 401);
    node.stop();
}

/// TOKENS-3.
#[test]
#[ignore = "slow"]
fn a_revoked_token_reads_no_more() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let writer = token(&file, &["writer", "--manage", "", "--append", ""]);
    let writers = fs::read_to_string(&file).unwrap();
    let reader = token(&file, &["reader", "--read", ""]);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let writer = ("authorization", &*writer);
    let reader = [("authorization", &*reader)];
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT, writer], "").0, 201);
    let mut events = follow(&node, "/v1/stream/a?offset=-1&live=sse", &reader);
    let mut poll = connect(&node);
    let path = "/v1/stream/a?offset=-1&live=long-poll&cursor=1";
    poll.write_all(request("GET", path, &reader, "").as_bytes()).unwrap();
    let mut page = connect(&node);
    let path = "/v1/streams/a/records?wait=20";
    page.write_all(request("GET", path, &reader, "").as_bytes()).unwrap();
    fs::write(&file, writers).unwrap();
    eventually("the token ends", || match ask(&node, "GET", "/v1/stream/a", &reader, "").0 {
        401 => Ok(()),
        code => Err(code.to_string()),
    });
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &[TEXT, writer], "a secret").0, 204);
    let mut rest = String::new();
    events.read_to_string(&mut rest).unwrap();
    assert_eq!(rest.trim(), "", "no record, and no error");
    for waiting in [poll, page] {
        let refused = Response::read(waiting);
        assert_eq!((refused.0, refused.text().contains("secret")), (403, false), "{refused:?}");
    }
    node.stop();
}

/// One port serves both; the certificate is replaced while the server runs.
#[test]
fn a_certificate_protects_streams() {
    let scratch = Scratch::new();
    let tls = scratch.path().join("tls");
    let make = || {
        let mut cert = bare("cert");
        cert.args(["create", "--nodes", "1", "--out"]).arg(&tls);
        stdout_of(&mut cert);
    };
    make();
    let folder = tls.join("node-1");
    let node = serve(&scratch, &["--tls-dir", folder.to_str().unwrap()]);
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(folder.join("ca.pem")).unwrap() {
        roots.add(root.unwrap()).unwrap();
    }
    let provider = Arc::new(crypto::ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = Arc::new(config.unwrap().with_root_certificates(roots).with_no_client_auth());
    let ask_encrypted = |method: &str, body: &str| {
        let name = "localhost".try_into().unwrap();
        let client = ClientConnection::new(Arc::clone(&config), name).unwrap();
        let mut stream = StreamOwned::new(client, connect(&node));
        let request = request(method, "/v1/stream/a", &[TEXT], body);
        stream.write_all(request.as_bytes()).unwrap();
        let response = Response::read(&mut stream);
        (response, stream.conn.peer_certificates().unwrap()[0].to_vec())
    };
    let (created, old) = ask_encrypted("PUT", "an apple");
    assert_eq!(created.0, 201);
    assert!(created.header("location").unwrap().starts_with("https://localhost/"));
    assert_eq!(ask(&node, "GET", "/v1/stream/a", &[], "").text(), "an apple");
    fs::remove_dir_all(&folder).unwrap();
    make();
    let response = eventually("the new certificate", || match ask_encrypted("GET", "") {
        (response, new) if new != old => Ok(response),
        _ => Err("the old one is in use".to_owned()),
    });
    assert_eq!(response.text(), "an apple");
    node.stop();
}

/// I8.
#[test]
fn limits_are_told() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let post =
        |headers: &[(&str, &str)], body: &str| ask(&node, "POST", "/v1/stream/a", headers, body);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[JSON], "").0, 201);
    // The client gets the reason when it has sent everything.
    let refused = post(&[JSON], &"x".repeat(20 << 20));
    assert_eq!((refused.0, refused.text().contains("limit of 16777216 bytes")), (413, true));
    assert_eq!(ask(&node, "POST", "/v1/stream/none", &[JSON], &"1".repeat(9 << 20)).0, 404);
    let refused = post(&[JSON], &format!("[{}0]", "0,".repeat(65_536)));
    assert_eq!(refused.0, 413);
    assert!(refused.text().contains("65537 messages, which exceeds the limit of 65536"));
    assert_eq!(post(&[JSON], &format!("[{}0]", "0,".repeat(65_535))).0, 204);
    let long = format!("\"{}\"", "x".repeat(16 << 20 >> 1));
    assert_eq!(post(&[JSON], &long).0, 204, "a long message");
    let refused = ask(&node, "PUT", &format!("/v1/stream/{}", "n".repeat(3000)), &[TEXT], "");
    assert_eq!(refused.0, 400);
    assert!(refused.text().contains("bytes"), "{refused:?}");
    assert_eq!(post(&[("x", &"y".repeat(20_000)), JSON], "0").0, 431);
    let mut stream = connect(&node);
    stream.write_all(b"GET /v1/stream/a HTTP/1.1\r\nconnection: close\r\n\r\n").unwrap();
    let refused = Response::read(stream);
    assert!(refused.0 == 400 && refused.text().contains("`Host`"), "{refused:?}");
    for (headers, body) in [
        (&[][..], "0"),
        (&[JSON], ""),
        (&[JSON], "{"),
        (&[JSON, ("cairnlog-ack", "most")], "0"),
        (&[JSON, ("producer-id", "p")], "0"),
        (&[JSON], "{\"a\": 1}\n{\"a\": 2}"),
    ] {
        let refused = post(headers, body);
        assert!(refused.0 == 400 && refused.text().len() > 10, "{headers:?} {refused:?}");
    }
    assert_eq!(post(&[TEXT], "0").0, 409, "another type");
    let close = ("stream-closed", "true");
    let by = |id| [close, ("producer-id", id), ("producer-epoch", "0"), ("producer-seq", "0")];
    assert_eq!([post(&by("a"), "").0, post(&by("a"), "").0, post(&[close], "").0], [204; 3]);
    let late = post(&by("b"), "");
    assert_eq!(
        (late.0, late.header("stream-closed")),
        (409, Some("true")),
        "another one closed it"
    );
    assert_eq!(late.header("producer-expected-seq"), late.header("producer-received-seq"));
    assert_eq!(late.header("producer-expected-seq"), Some("0"), "its client gives up");
    node.stop();
}

/// CONDITION-1, CONDITION-2.
#[test]
fn writes_have_conditions() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let send = |method: &str, headers: &[(&str, &str)], body: &str| {
        ask(&node, method, "/v1/stream/a", &[&[TEXT], headers].concat(), body).0
    };
    let tag = |method: &str| {
        ask(&node, method, "/v1/stream/a", &[], "").header("etag").unwrap().to_owned()
    };
    let new = ("if-none-match", "*");
    assert_eq!(send("PUT", &[("if-match", "*")], ""), 412, "there is none");
    assert_eq!([send("PUT", &[new], "one"), send("PUT", &[new], "one")], [201, 412]);
    let one = tag("GET");
    assert_eq!(one, tag("HEAD"));
    for method in ["PUT", "POST", "DELETE"] {
        for wrong in
            [("if-match", "\"1:2:3\""), ("if-none-match", &*format!("\"x\", W/{one}")), new]
        {
            assert_eq!(send(method, &[wrong], "two"), 412, "{method} {wrong:?}");
        }
        let time = ("if-unmodified-since", "Sat, 29 Oct 2033 19:43:31 GMT");
        assert_eq!(send(method, &[time], "two"), 400, "{method}");
    }
    // Of several writers that have read the same through a proxy that compresses, one wins.
    let weak = format!("W/{one}");
    let codes: Vec<u16> = std::thread::scope(|scope| {
        let write = || send("POST", &[("if-match", &weak)], "two");
        let writers: Vec<_> = (0..8).map(|_| scope.spawn(write)).collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    });
    assert_eq!(codes.iter().filter(|code| **code == 204).count(), 1, "{codes:?}");
    assert_eq!(codes.iter().filter(|code| **code == 412).count(), 7, "{codes:?}");
    assert_eq!(ask(&node, "GET", "/v1/stream/a", &[], "").text(), "onetwo");
    // A repeated request gets the response that was lost.
    let two = tag("HEAD");
    let numbered =
        [("if-match", &*two), ("producer-id", "p"), ("producer-epoch", "0"), ("producer-seq", "0")];
    assert_eq!([send("POST", &numbered, "three"), send("POST", &numbered, "three")], [200, 204]);
    let other = [numbered[0], ("producer-id", "q"), numbered[2], numbered[3]];
    assert_eq!(send("POST", &other, "four"), 412);
    let any = [("if-match", "*"), ("if-none-match", &*two)];
    assert_eq!(send("POST", &[any[0], any[1], ("stream-closed", "true")], ""), 204);
    let closed = tag("GET");
    assert_eq!(send("DELETE", &[("if-match", &two)], ""), 412);
    assert_eq!(send("DELETE", &[("if-match", &format!("\"x\", W/{closed}"))], ""), 204);
    assert_eq!(send("PUT", &[], "one"), 201);
    assert_eq!(send("POST", &[("if-match", &one)], "two"), 412, "it is another stream");
    node.stop();
}

fn pack(text: &[u8]) -> Vec<u8> {
    let packed = feed(needs::program("gzip", "gzip").stdout(Stdio::piped()), text);
    assert_code(&packed, 0);
    packed.stdout
}

/// Programs that ship logs compress them.
#[test]
#[ignore = "needs gzip"]
fn requests_may_be_compressed() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let send = |method: &str, encoding: &str, body: &[u8]| {
        let mut stream = connect(&node);
        let text = request(method, "/v1/stream/a", &[TEXT, ("content-encoding", encoding)], "");
        let text = text.replace("content-length: 0", &format!("content-length: {}", body.len()));
        stream.write_all(text.as_bytes()).unwrap();
        stream.write_all(body).unwrap();
        Response::read(stream)
    };
    let pear = pack(b"a pear, ");
    let plum = pack(b"a plum, ");
    assert_eq!(send("PUT", "gzip", &pear).0, 201);
    assert_eq!(send("POST", "X-GZip", &[&*plum, &*pear].concat()).0, 204);
    assert_eq!(send("POST", "identity", b"a fig, ").0, 204);
    // `an egg`, as zlib writes it.
    let egg = b"\x78\x9c\x4b\xcc\x53\x48\x4d\x4f\x07\x00\x07\x56\x02\x23";
    assert_eq!(send("POST", "deflate", egg).0, 204);
    let all = ask(&node, "GET", "/v1/stream/a", &[], "");
    assert_eq!(all.text(), "a pear, a plum, a pear, a fig, an egg");
    assert_eq!(send("POST", "gzip", &pear[..pear.len() - 3]).0, 400);
    assert_eq!(send("POST", "gzip", b"a pear").0, 400);
    let refused = send("POST", "br", &pear);
    assert_eq!((refused.0, refused.header("accept-encoding")), (415, Some("gzip, deflate, zstd")));
    assert!(refused.text().contains("content-encoding: \"br\""), "{refused:?}");
    let before = memory_kb(&node);
    let bomb = pack(&vec![0; 64 << 20]);
    assert_eq!(send("POST", "gzip", &bomb).0, 413);
    let taken = memory_kb(&node).saturating_sub(before) >> 10;
    assert!(taken < 60, "{taken} MiB");
    node.stop();
}

/// What browsers and proxies read besides the records.
#[test]
fn responses_suit_browsers() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let page = ("origin", "http://localhost:5173");
    let wanted = ("access-control-request-headers", "producer-id");
    let allowed = ask(&node, "OPTIONS", "/v1/stream/a", &[page, wanted], "");
    let traced = ("access-control-request-headers", "b3,x-datadog-trace-id");
    let traced = ask(&node, "OPTIONS", "/v1/stream/a", &[page, traced], "");
    assert!(traced.1.contains("access-control-allow-headers: b3,x-datadog-trace-id"), "{traced:?}");
    assert_eq!((allowed.0, allowed.header("access-control-allow-origin")), (204, Some(page.1)));
    assert!(allowed.header("access-control-allow-headers").unwrap().contains("producer-id"));
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT, page], &"apple ".repeat(999)).0, 201);
    let other = ("origin", "https://example.com");
    let refused = ask(&node, "GET", "/v1/stream/a", &[other], "");
    assert_eq!((refused.0, refused.header("access-control-allow-origin")), (403, None));
    // What a browser shows of a stream may not use the others.
    assert_eq!(refused.header("content-security-policy"), Some("sandbox"));
    let cached =
        |path: &str| ask(&node, "GET", path, &[], "").header("cache-control").unwrap().to_owned();
    assert_eq!(cached("/v1/stream/a?offset=-1"), "private, no-cache", "more may come");
    let plain = ask(&node, "GET", "/v1/stream/a", &[], "");
    assert!(plain.1.contains("\r\nvary: origin"), "{plain:?}");
    let close = [TEXT, ("stream-closed", "true")];
    let closed = ask(&node, "POST", "/v1/stream/a", &close, "plum");
    // Another stream may have this address later.
    assert_eq!(cached("/v1/stream/a?offset=-1"), "private, no-cache");
    let next = closed.header("stream-next-offset").unwrap();
    assert!(cached(&format!("/v1/stream/a?offset={next}")).contains("max-age=60"));
    let fork = [close[0], close[1], ("stream-forked-from", "/v1/stream/a")];
    assert_eq!(ask(&node, "PUT", "/v1/stream/fork", &fork, "").0, 201);
    assert_eq!(cached(&format!("/v1/stream/fork?offset={next}")), "private, no-cache");
    let short = ask_modern(&node, "/v1/stream/a", &[page, ("accept-encoding", "gzip")]);
    assert_eq!(short.header("content-encoding"), Some("gzip"));
    assert!(short.2.len() < 999 && short.2.starts_with(&[0x1f, 0x8b]), "{short:?}");
    let tag = short.header("etag").unwrap();
    assert_eq!(ask(&node, "GET", "/v1/stream/a", &[("if-none-match", tag)], "").0, 304);
    assert!(short.header("access-control-expose-headers").unwrap().contains("stream-next-offset"));
    node.stop();
}

/// Also if it is sent in many pieces.
#[test]
#[ignore = "needs gzip"]
fn a_compressed_response_is_whole() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let mut records: Vec<_> =
        (0..60_000).map(|n| format!("{{\"order\":{n},\"fruit\":\"plum\"}}")).collect();
    // One is too long for a piece.
    records[31_000] = format!("\"{}\"", "pear ".repeat(700_000));
    let parts = records.chunks(6_000).map(|part| part.join(","));
    let all = format!("[{}]", records.join(","));
    for (kind, whole) in [(JSON, &all), (TEXT, &all.replace(['[', ']'], ""))] {
        let path = format!("/v1/stream/{}", kind.1);
        assert_eq!(ask(&node, "PUT", &path, &[kind], "").0, 201);
        for (index, part) in parts.clone().enumerate() {
            let comma = if kind == TEXT && index > 0 { "," } else { "" };
            let part = if kind == JSON { format!("[{part}]") } else { part };
            assert_eq!(ask(&node, "POST", &path, &[kind], &format!("{comma}{part}")).0, 204);
        }
        let read = ask_modern(&node, &path, &[("accept-encoding", "gzip")]);
        assert_eq!(read.header("content-encoding"), Some("gzip"));
        let file = scratch.path().join("answer");
        fs::write(&file, &read.2).unwrap();
        let text = stdout_of(
            needs::program("gzip", "gzip").arg("-dc").stdin(fs::File::open(&file).unwrap()),
        );
        assert!(text == whole.as_bytes(), "{} of {} bytes", text.len(), whole.len());
        assert!(ask_modern(&node, &path, &[]).text() == whole);
        // In HTTP/1.0, only the length tells a part from the whole.
        let old = ask(&node, "GET", &path, &[("accept-encoding", "gzip")], "");
        assert_eq!(old.header("content-length"), Some(&*whole.len().to_string()));
        assert!(old.text() == whole, "{} of {} bytes", old.2.len(), whole.len());
        let head = ask(&node, "HEAD", &path, &[], "");
        assert_eq!((head.0, head.header("content-length")), (200, None));
    }
    node.stop();
}

/// Some proxies pass on a response that breaks off as if it had ended.
#[test]
fn what_a_proxy_passes_on_has_a_length() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let token = token(&file, &["all", "--read", "", "--append", "", "--manage", ""]);
    let token = ("authorization", &*token);
    let node = serve(&scratch, &["--token-file", file.to_str().unwrap()]);
    let records = ["pear", "plum"].map(|fruit| format!("\"{}\"", fruit.repeat(100_000)));
    let whole = format!("[{}]", records.join(","));
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[JSON, token], &whole).0, 201);
    let read = |query: &str, header: (&str, &str)| {
        let headers = [token, ("accept-encoding", "gzip"), header];
        ask_modern(&node, &format!("/v1/stream/a?offset={query}"), &headers)
    };
    assert_eq!(read("-1", TEXT).header("content-encoding"), Some("gzip"), "without a proxy");
    let marks = [
        ("via", "2 cache"),
        ("forwarded", "for=198.51.100.4"),
        ("x-forwarded-for", "198.51.100.4"),
        ("x-forwarded-proto", "https"),
    ];
    for mark in marks {
        for query in ["-1", "-1&live=long-poll"] {
            let response = read(query, mark);
            assert_eq!(response.header("content-length"), Some(&*whole.len().to_string()));
            assert!(response.text() == whole, "{mark:?}");
        }
    }
    // Events come at once.
    let mut events = follow(&node, "/v1/stream/a?offset=now&live=sse", &[token, marks[0]]);
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &[JSON, token], "7").0, 204);
    let mut text = String::new();
    while !text.ends_with("data:[7]\n") {
        assert_ne!(events.read_line(&mut text).unwrap(), 0, "the events ended");
    }
    node.stop();
}

/// While memory is scarce.
#[test]
#[ignore = "slow"]
fn a_long_record_is_whole_in_parts() {
    // Together their responses have more bytes than the memory for responses.
    const READERS: usize = 12;
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let long: String = (0..1_900_000).map(|n| format!("{n:07} ")).collect();
    let whole = format!("[1,\"{long}\",2]");
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[JSON], &whole).0, 201);
    let readers: Vec<_> = (0..READERS)
        .map(|_| {
            let mut stream = connect(&node);
            stream.write_all(request("GET", "/v1/stream/a", &[], "").as_bytes()).unwrap();
            // The server has begun with the long record.
            stream.read_exact(&mut [0; 10_000]).unwrap();
            stream
        })
        .collect();
    assert!(ask(&node, "GET", "/v1/stream/a", &[], "").text() == whole);
    assert!(ask_modern(&node, "/v1/stream/a", &[]).text() == whole);
    drop(readers);
    node.stop();
}

/// A request that changes nothing is no use of a stream.
#[test]
fn refused_requests_let_streams_expire() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let ttl = ("stream-ttl", "1");
    let mut left = vec![
        ("PUT", "/v1/stream/a", vec![TEXT, ttl, ("if-none-match", "*")], "ben", 412),
        ("PUT", "/v1/stream/b", vec![TEXT, ttl], "ben", 200),
        ("PUT", "/v1/stream/c", vec![JSON, ttl], "7", 409),
        ("POST", "/v1/stream/d", vec![JSON], "7", 409),
        ("POST", "/v1/stream/e", vec![TEXT, ("if-match", "\"1:2:3\"")], "ben", 412),
        ("PUT", "/v1/streams/f", vec![], "", 200),
        ("POST", "/v1/streams/g/records", vec![], r#"{"records": [{}], "match_seq_num": 7}"#, 412),
        ("PUT", "/v1/stream/i", vec![TEXT, ("stream-forked-from", "/v1/stream/h")], "", 409),
    ];
    assert_eq!(ask(&node, "PUT", "/v1/stream/i", &[TEXT], "ada").0, 201);
    for name in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let path = format!("/v1/stream/{name}");
        assert_eq!(ask(&node, "PUT", &path, &[TEXT, ttl], "ada").0, 201);
    }
    eventually("the end of the streams", || {
        left.retain(|(method, path, headers, body, refused)| {
            ask(&node, method, path, headers, body).0 == *refused
        });
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    node.stop();
}

/// I6.
#[test]
#[ignore = "slow"]
fn slow_readers_share_their_memory() {
    const READERS: usize = 160;
    // The responses, the batches from which they are copied, and what the allocator keeps.
    const MIB_MAX: usize = 640;
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], &"x".repeat(8 << 20)).0, 201);
    let before = memory_kb(&node);
    let readers: Vec<_> = (0..READERS)
        .map(|_| {
            let mut stream = connect(&node);
            stream.write_all(request("GET", "/v1/stream/a", &[], "").as_bytes()).unwrap();
            stream
        })
        .collect();
    std::thread::sleep(Duration::from_secs(3));
    let taken = memory_kb(&node).saturating_sub(before) >> 10;
    println!("{taken} MiB for {READERS} readers");
    assert!(taken <= MIB_MAX, "{taken} MiB for {READERS} readers");
    assert_eq!(node.get("/livez").unwrap().0, 200);
    drop(readers);
    assert_eq!(ask(&node, "GET", "/v1/stream/a", &[], "").2.len(), 8 << 20);
    node.stop();
}

/// I9: also after a long record.
#[test]
#[ignore = "alone: reads 8 MiB in 3 s"]
fn readers_that_wait_hold_no_memory() {
    // Together they had all the memory of responses.
    const READERS: usize = 16;
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], &"x".repeat(8 << 20)).0, 201);
    let readers: Vec<_> =
        (0..READERS).map(|_| follow(&node, "/v1/stream/a?offset=-1&live=sse", &[])).collect();
    let since = Instant::now();
    assert_eq!(ask(&node, "GET", "/v1/stream/a", &[], "").0, 200);
    assert!(since.elapsed() < Duration::from_secs(3), "{:?}", since.elapsed());
    drop(readers);
    node.stop();
}

fn memory_kb(node: &Node) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Opens a stream of events, and reads the first one.
fn follow(node: &Node, path: &str, headers: &[(&str, &str)]) -> BufReader<TcpStream> {
    let mut stream = connect(node);
    stream.write_all(request("GET", path, headers, "").as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    while !line.starts_with("data:{") {
        line.clear();
        assert_ne!(reader.read_line(&mut line).unwrap(), 0, "the events ended");
    }
    reader
}

/// SSE-1.
#[test]
fn a_reader_gets_the_last_records() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], "").0, 201);
    let mut reader = follow(&node, "/v1/stream/a?offset=-1&live=sse", &[]);
    let last = [TEXT, ("stream-closed", "true")];
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &last, "two\nlines").0, 204);
    let mut rest = String::new();
    reader.read_to_string(&mut rest).unwrap();
    assert!(rest.contains("\nevent: data\ndata:two\ndata:lines\n\n"), "{rest}");
    assert!(rest.contains("\"streamClosed\":true"), "{rest}");
    let late = ask(&node, "POST", "/v1/stream/a", &[TEXT], "three");
    assert_eq!((late.0, late.header("stream-closed")), (409, Some("true")));
    node.stop();
}

/// SSE-2.
#[test]
fn an_event_source_comes_back() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[JSON], "").0, 201);
    let append = |record: &str, closed: &str| {
        let headers = [JSON, ("stream-closed", closed)];
        let appended = ask(&node, "POST", "/v1/stream/a", &headers, record);
        appended.header("stream-next-offset").unwrap().to_owned()
    };
    let first = append("1", "false");
    let mut page = follow(&node, "/v1/stream/a?offset=now&live=sse", &[]);
    let second = append("2", "false");
    let mut text = String::new();
    while !text.contains("data:[2]\n") || !text.ends_with("event: control\n") {
        assert_ne!(page.read_line(&mut text).unwrap(), 0, "the events ended");
    }
    assert!(text.ends_with(&format!("\n\nid:{second}\nevent: control\n")), "{text}");
    // The connection may break in front of the control event.
    assert!(text.contains(&format!("id:{second}\nevent: data\ndata:[2]\n\n")), "{text}");
    let end = append("3", "true");
    for start in ["-1", "now"] {
        let path = format!("/v1/stream/a?offset={start}&live=sse");
        let again = |id: &str| ask(&node, "GET", &path, &[("last-event-id", id)], "");
        let rest = again(&first);
        assert!(rest.text().contains("data:[2,3]\n") && !rest.text().contains("[1"), "{rest:?}");
        assert!(rest.text().contains(&format!("\nid:{end}\nevent: control\n")), "{rest:?}");
        assert!(again(&second).text().contains("data:[3]\n"));
        assert_eq!(again(&end).0, 204, "the page has everything");
        assert_eq!([again("").0, again("7").0, again("\u{e9}").0], [200, 400, 400]);
    }
    node.stop();
}

/// SSEDATA-2.
#[test]
fn events_keep_every_text() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], "").0, 201);
    let append = |record: &str| {
        let appended = ask(&node, "POST", "/v1/stream/a", &[TEXT], record);
        format!("/v1/stream/a?live=sse&offset={}", appended.header("stream-next-offset").unwrap())
    };
    let first = append("one\n");
    let mut reader = follow(&node, &first, &[]);
    let second = append("two\n");
    let mut text = String::new();
    while !text.ends_with("data:two\n") {
        assert_ne!(reader.read_line(&mut text).unwrap(), 0, "the events ended");
    }
    append("10 %\r20 %");
    let mut rest = String::new();
    reader.read_to_string(&mut rest).unwrap();
    assert!(!rest.contains("event: data"), "{rest}");
    let last = append("three\r\n");
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &[("stream-closed", "true")], "").0, 204);
    // The next request begins with the record that is no text for events.
    for (path, encoding, data) in [
        (&*second, Some("base64"), "data:MTAgJQ0yMCAldGhyZWUNCg==\n"),
        (&first, Some("base64"), "data:dHdvCjEwICUNMjAgJXRocmVlDQo=\n"),
        (&last, None, "event: control\n"),
    ] {
        let events = ask(&node, "GET", path, &[], "");
        assert_eq!(events.header("stream-sse-data-encoding"), encoding);
        assert!(events.text().contains(data), "{events:?}");
    }
    let closed = [TEXT, ("stream-closed", "true")];
    assert_eq!(ask(&node, "PUT", "/v1/stream/b", &closed, "one\r\ntwo").0, 201);
    for (start, data) in [
        ("-1", "data:one\ndata:two\n"),
        ("0000000000000000_0000000000000000", "data:b25lDQp0d28=\n"),
    ] {
        let events = ask(&node, "GET", &format!("/v1/stream/b?live=sse&offset={start}"), &[], "");
        assert!(events.text().contains(data), "{events:?}");
    }
    node.stop();
}

/// The limit that services start with is low, and they may raise it.
#[test]
fn open_files_are_enough() {
    for (limit, warns) in [("-Sn 256", false), ("-n 300", true)] {
        let scratch = Scratch::new();
        let serve = cairnlog("serve", &scratch.log());
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\"")]);
        shell.arg(serve.get_program()).args(serve.get_args()).args(ANY_PORTS);
        let node = Node::start(&mut shell);
        let limits = fs::read_to_string(format!("/proc/{}/limits", node.id())).unwrap();
        let files = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
        let files: Vec<_> = files.split_whitespace().collect();
        assert_eq!(files[3], files[4], "the soft limit and the hard one");
        let warnings =
            node.log_lines().iter().filter(|line| line.contains("open files is 300")).count();
        assert_eq!(warnings, usize::from(warns));
        node.stop();
    }
}

/// I9: readers that wait cost little, and delay no other client.
#[test]
#[ignore = "slow"]
fn many_readers_wait() {
    const READERS: usize = 600;
    const READER_KB_MAX: usize = 32;
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], "").0, 201);
    let follow = || follow(&node, "/v1/stream/a?offset=-1&live=sse", &[]);
    let mut readers: Vec<_> = (0..50).map(|_| follow()).collect();
    let before = memory_kb(&node);
    readers.extend((50..READERS).map(|_| follow()));
    let each = memory_kb(&node).saturating_sub(before) / (READERS - 50);
    println!("{each} KiB for each reader");
    assert!(each <= READER_KB_MAX, "{each} KiB for each reader");
    assert_eq!(node.get("/livez").unwrap().0, 200);
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &[TEXT], "apple").0, 204);
    for mut reader in readers {
        let mut line = String::new();
        while line != "data:apple\n" {
            line.clear();
            assert_ne!(reader.read_line(&mut line).unwrap(), 0, "the events ended");
        }
    }
    node.stop();
}

/// All records of the stream are gone.
#[test]
fn readers_wait_at_the_end_of_a_trimmed_stream() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], "one").0, 201);
    let mut trim = bare("stream");
    stdout_of(trim.args(["trim", "a", "--before", "1", "--server", &node.quic]));
    let read = |query: &str| ask(&node, "GET", &format!("/v1/stream/a?{query}"), &[], "");
    let polled = read("offset=-1&live=long-poll");
    let next = polled.header("stream-next-offset").unwrap();
    assert_eq!((polled.0, read(&format!("offset={next}")).0), (204, 200), "{next}");
    assert_eq!(ask(&node, "POST", "/v1/stream/a", &[TEXT], "two").0, 204);
    assert_eq!(read(&format!("offset={next}")).text(), "two");
    node.stop();
}

#[test]
fn offsets_notice_a_rollback() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    assert_eq!(ask(&node, "PUT", "/v1/stream/a", &[TEXT], "").0, 201);
    let append = |node: &Node, record: &str| {
        let appended = ask(node, "POST", "/v1/stream/a", &[TEXT], record);
        appended.header("stream-next-offset").unwrap().to_owned()
    };
    let first = append(&node, "one");
    let second = append(&node, "two");
    node.stop();
    let lsn_of = |offset: &str| offset[offset.len() - 8..].to_owned();
    stdout_of(cairnlog("rollback", &scratch.log()).args(["--to-lsn", &lsn_of(&second)]));
    let node = serve(&scratch, &[]);
    let third = append(&node, "new");
    assert_eq!(lsn_of(&third), lsn_of(&second), "another record has this LSN");
    let read = |offset: &str| ask(&node, "GET", &format!("/v1/stream/a?offset={offset}"), &[], "");
    assert_eq!(read(&first).text(), "new");
    assert_eq!(read(&third).text(), "");
    let gone = read(&second);
    assert_eq!((gone.0, gone.text().contains("read from offset=-1")), (410, true), "{gone:?}");
    // Some programs count on.
    let (sequence, mark) = third.split_once('_').unwrap();
    assert_eq!(read(&format!("{sequence}_{:016}", mark.parse::<u64>().unwrap() + 1)).0, 200);
    node.stop();
}
