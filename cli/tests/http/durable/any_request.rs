//! Sends requests as clients do, in all combinations that a seed gives: methods, queries, headers,
//! conditions, encodings, bodies in pieces, and several requests on a connection. Every response
//! must be whole, and none may be an error of the server.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::{connect, pack};
use crate::common::serving::{Node, TIMEOUT, serve};
use crate::common::{Random, Scratch};

/// Connections of all [`CLIENTS`].
const CASES: u64 = 1200;
const CLIENTS: u64 = 8;
/// A client that follows a stream leaves after this time.
const PATIENCE: Duration = Duration::from_millis(100);

const METHODS: [&str; 16] = [
    "GET", "GET", "GET", "GET", "GET", "HEAD", "POST", "POST", "POST", "POST", "POST", "POST",
    "PUT", "PUT", "DELETE", "OPTIONS",
];
/// Names, and the types that these streams get. Most requests are about the first two.
const STREAMS: [(&str, &str); 9] = [
    ("a", "text/plain"),
    ("a", "text/plain"),
    ("a", "text/plain"),
    ("b", "application/json"),
    ("b", "application/json"),
    ("b", "application/json; charset=utf-8"),
    ("c%2Fd", "image/png"),
    ("%E2%82%AC", "application/octet-stream"),
    ("%", "text/plain"),
];
const PATHS: [&str; 8] = [
    "/",
    "/livez",
    "/status",
    "/metrics",
    "/page/api/cluster",
    "/v1/streams?limit=x&prefix=%00",
    "/v1/streams/a/records?seq_num=-1",
    "/v1/stream/__ds/x",
];
const QUERIES: [&str; 19] = [
    "",
    "",
    "",
    "",
    "",
    "offset=-1",
    "offset=-1",
    "offset=-1",
    "offset=-1",
    "offset=-1",
    "offset=now",
    "offset=OFFSET",
    "offset=OFFSET&live=long-poll",
    "offset=now&live=long-poll&cursor=18446744073709551615",
    "offset=-1&live=sse",
    "offset=OFFSET&live=sse&cursor=x",
    "offset=0000000000000009_0000000000000009",
    "offset=&offset=%FF",
    "live=yes&offset=-1&=&&",
];
const BODIES: [&str; 5] = [
    "a line of text\n",
    "[1, {\"a\": [2]}, \"three\"]",
    "{\"a\": 1}",
    "\u{feff}[\"\u{20ac}\"]",
    "a\0b",
];
/// Few streams take these.
const OTHERS: [&str; 4] = ["", "{\"a\": 1}\n{\"a\": 2}", "[", "[]"];
/// Each is sent now and then. `OFFSET` and `ETAG` stand for those of an earlier response.
const HEADERS: [&str; 44] = [
    "Accept-Encoding: gzip, deflate, br, zstd",
    "Accept-Encoding: gzip;q=0",
    "Accept: text/event-stream",
    "Accept-Encoding: identity, *;q=0",
    "User-Agent: Mozilla/5.0 (X11; Linux x86_64)",
    "Origin: http://localhost:5173",
    "Origin: https://example.com",
    "Sec-Fetch-Site: cross-site",
    "Referer: http://localhost:5173/orders?a=b",
    "Access-Control-Request-Method: PUT",
    "Access-Control-Request-Headers: traceparent, b3",
    "If-Match: ETAG",
    "If-Match: *",
    "If-Match: \"1\", W/\"2\"",
    "If-None-Match: ETAG",
    "If-None-Match: *",
    "If-Modified-Since: Sat, 29 Oct 2033 19:43:31 GMT",
    "If-Unmodified-Since: yesterday",
    "Range: bytes=0-9",
    "Content-Encoding: gzip",
    "Content-Encoding: deflate",
    "Content-Encoding: br",
    "Content-Encoding: identity",
    "Producer-Id: p\r\nProducer-Epoch: 0\r\nProducer-Seq: 0",
    "Producer-Id: p\r\nProducer-Epoch: 0\r\nProducer-Seq: 1",
    "Producer-Id: q\r\nProducer-Epoch: 3\r\nProducer-Seq: 9007199254740991",
    "Producer-Id: p",
    "Stream-Seq: 10",
    "Stream-Seq: 9",
    "Stream-TTL: 60",
    "Stream-TTL: 1e3",
    "Stream-Expires-At: 2033-10-29T19:43:31Z",
    "Stream-Closed: true",
    "Stream-Closed: no",
    "Stream-Forked-From: /v1/stream/HERE/a",
    "Stream-Forked-From: /v1/stream/HERE/b\r\nStream-Fork-Offset: OFFSET",
    "Stream-Forked-From: /v1/stream/HERE/b\r\nStream-Fork-Sub-Offset: 1",
    "Cairnlog-Ack: buffered",
    "Cairnlog-Ack: most",
    "Last-Event-ID: OFFSET",
    "X-Forwarded-For: 198.51.100.4",
    "Cookie: a=b; c=\u{e9}",
    "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    "Expect: 100-continue",
];

/// What a client has learned from earlier responses.
#[derive(Default)]
struct Client {
    number: u64,
    offset: String,
    tag: String,
    /// A compressed body.
    packed: Vec<u8>,
    /// How many responses had each code.
    codes: BTreeMap<u16, u32>,
}

/// A request, and what its client must know to read the response.
struct Sent {
    /// As they are written, with a pause before each but the first.
    pieces: Vec<Vec<u8>>,
    method: &'static str,
    /// The response may take its time, or never end.
    follows: bool,
    /// No other request can come behind it.
    is_last: bool,
}

impl Sent {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.pieces.concat()).chars().take(2000).collect()
    }
}

fn pick<T: Copy>(random: &mut Random, from: &[T]) -> T {
    from[usize::try_from(random.below(from.len() as u64)).unwrap()]
}

impl Client {
    /// Reads the response to a request. Returns what is wrong with it.
    fn take_response(
        &mut self,
        from: &mut BufReader<&TcpStream>,
        sent: &Sent,
    ) -> Result<(), String> {
        let patience = if sent.follows { PATIENCE } else { TIMEOUT };
        from.get_ref().set_read_timeout(Some(patience)).unwrap();
        let head = match Head::read(from) {
            Ok(head) => head,
            Err(error) if sent.follows && error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(format!("no answer: {error}")),
        };
        let body = head.read_body(from, sent);
        *self.codes.entry(head.code).or_default() += 1;
        // Reserved names have this code.
        if head.code >= 500 && !(head.code == 501 && sent.text().contains("/stream/__ds/")) {
            return Err(format!("an error of the server: {}", head.text));
        }
        for (name, known) in [("stream-next-offset", &mut self.offset), ("etag", &mut self.tag)] {
            head.value(name).unwrap_or_default().clone_into(known);
        }
        match body {
            Err(error) if !sent.follows || error.kind() != ErrorKind::WouldBlock => {
                Err(format!("a cut answer: {error}: {}", head.text))
            }
            _ => Ok(()),
        }
    }

    fn request(&self, random: &mut Random) -> Sent {
        let method = pick(random, &METHODS);
        let (name, content_type) = pick(random, &STREAMS);
        let path = match random.below(16) {
            0 => pick(random, &PATHS).to_owned(),
            _ => format!("/v1/stream/{}/{name}", self.number),
        };
        let query = if method == "GET" { pick(random, &QUERIES) } else { "" };
        let version = pick(random, &["1.1", "1.1", "1.1", "1.0"]);
        let mut head =
            format!("{method} {path}?{query} HTTP/{version}\r\nHost: localhost:7480\r\n");
        for _ in 0..random.below(4) {
            head += &format!("{}\r\n", pick(random, &HEADERS));
        }
        let is_last = version == "1.0" || random.below(5) == 0;
        if is_last && version == "1.1" {
            head += "Connection: close\r\n";
        }
        let has_body = matches!(method, "POST" | "PUT") || random.below(9) == 0;
        let content_type = if random.below(9) == 0 { "text/csv" } else { content_type };
        let mut body = match random.below(20) {
            _ if !has_body => Vec::new(),
            _ if head.contains("Encoding: gzip\r") => self.packed.clone(),
            0 => pick(random, &OTHERS).into(),
            // Longer than one piece of a response.
            1 => format!("[{}0]", "\"a word\", ".repeat(5000)).into_bytes(),
            2 => pick(random, &BODIES).repeat(20_000).into_bytes(),
            _ => {
                let is_json = content_type.contains("json");
                let mut some = (0..5).map(|_| pick(random, &BODIES));
                some.find(|body| is_json == body.contains(['[', '{'])).unwrap_or("1").into()
            }
        };
        head += &format!("Content-Type: {content_type}\r\n");
        if version == "1.1" && random.below(3) == 0 {
            head += "Transfer-Encoding: chunked\r\n\r\n";
            let chunk =
                |part: &[u8]| [format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat();
            let mut chunks: Vec<Vec<u8>> = body.chunks(body.len() / 2 + 1).map(chunk).collect();
            chunks.push(b"0\r\n\r\n".to_vec());
            body = chunks.concat();
        } else {
            head += &format!("Content-Length: {}\r\n\r\n", body.len());
        }
        let head = head.replace("OFFSET", &self.offset).replace("ETAG", &self.tag);
        let head = head.replace("HERE", &self.number.to_string());
        let mut pieces = vec![[head.as_bytes(), &body].concat()];
        for _ in 0..random.below(3) {
            let last = pieces.pop().unwrap();
            let at = usize::try_from(random.below(last.len() as u64 + 1)).unwrap();
            pieces.extend([last[..at].to_vec(), last[at..].to_vec()]);
        }
        Sent { pieces, method, follows: query.contains("live="), is_last }
    }
}

/// The head of a response.
pub(crate) struct Head {
    pub(crate) code: u16,
    text: String,
}

impl Head {
    pub(crate) fn read(from: &mut impl BufRead) -> std::io::Result<Head> {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            if from.read_line(&mut text)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let code =
            text.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line");
        if code < 200 { Head::read(from) } else { Ok(Head { code, text: text.to_lowercase() }) }
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Reads the body to its end.
    fn read_body(&self, from: &mut impl BufRead, sent: &Sent) -> std::io::Result<()> {
        if sent.method == "HEAD" || matches!(self.code, 204 | 304) {
            return Ok(());
        }
        if let Some(length) = self.value("content-length") {
            return from.read_exact(&mut vec![0; length.parse().unwrap()]);
        }
        if self.value("transfer-encoding") != Some("chunked") {
            return from.read_to_end(&mut Vec::new()).map(drop);
        }
        loop {
            let mut line = String::new();
            from.read_line(&mut line)?;
            let count = usize::from_str_radix(line.trim_end(), 16);
            let count = count.map_err(|_| ErrorKind::UnexpectedEof)?;
            from.read_exact(&mut vec![0; count + 2])?;
            if count == 0 {
                return Ok(());
            }
        }
    }
}

/// Sends some requests on one connection, one after the other or all at once. Returns what is wrong
/// with a response.
fn exchange(client: &mut Client, node: &Node, random: &mut Random) -> Result<(), String> {
    let stream = connect(node);
    stream.set_nodelay(true).unwrap();
    let mut requests: Vec<Sent> = Vec::new();
    while requests.last().is_none_or(|last| !last.is_last && !last.follows) && requests.len() < 5 {
        requests.push(client.request(random));
    }
    let at_once = if random.below(2) == 0 { 1 } else { requests.len() };
    let mut reader = BufReader::new(&stream);
    for sent in requests.chunks(at_once) {
        let responded = std::thread::scope(|scope| {
            // The server may respond before it has everything.
            scope.spawn(|| {
                sent.iter().flat_map(|one| &one.pieces).try_for_each(|piece| {
                    (&stream).write_all(piece)?;
                    std::thread::sleep(Duration::from_micros(200));
                    Ok::<_, std::io::Error>(())
                })
            });
            sent.iter().try_for_each(|one| client.take_response(&mut reader, one))
        });
        responded.map_err(|wrong| {
            let texts: Vec<String> = sent.iter().map(Sent::text).collect();
            format!("{wrong}\n{}", texts.join("\n--\n"))
        })?;
    }
    Ok(())
}

/// Every client has its own streams, so that a seed does the same each time. `CAIRNLOG_REQUESTS` is
/// the number of connections.
#[test]
#[ignore = "needs gzip"]
fn every_request_gets_a_whole_response() {
    let cases = std::env::var("CAIRNLOG_REQUESTS").map_or(CASES, |text| text.parse().unwrap());
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let packed = pack(b"[\"a long line of text\", 1, 2, 3]");
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let node = &node;
            let packed = packed.clone();
            scope.spawn(move || {
                let mut client = Client { number, packed, ..Client::default() };
                for case in 0..cases / CLIENTS {
                    let random = &mut Random::of(case * CLIENTS + number);
                    if let Err(wrong) = exchange(&mut client, node, random) {
                        panic!("client {number}, connection {case}: {wrong}");
                    }
                }
                println!("client {number}: {:?}", client.codes);
            });
        }
    });
    let panics: Vec<String> =
        node.log_lines().into_iter().filter(|line| line.contains("panicked")).collect();
    assert!(panics.is_empty(), "{panics:?}");
    node.stop();
}
