//! Many live readers of the same streams: each one gets each record once and in order, in whatever
//! form it reads.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use serde_json::Value;

use super::*;

const READERS: usize = 200;
const BURSTS: usize = 24;
/// Longer than what one read takes at the end of a stream.
const LONG: usize = 12_000;

/// What a reader has found so far. It tells when that is everything.
struct Found<'a> {
    numbers: Vec<usize>,
    all: usize,
    has_all: &'a Sender<()>,
}

impl Found<'_> {
    fn add(&mut self, text: &str) {
        let digits = text.split(|c: char| !c.is_ascii_digit()).filter(|part| !part.is_empty());
        self.numbers.extend(digits.map(|number| number.parse::<usize>().unwrap()));
        if !text.is_empty() && self.numbers.len() == self.all {
            self.has_all.send(()).unwrap();
        }
    }
}

/// Follows events as an `EventSource` does, until the server refuses.
fn follow_events(node: &Node, path: &str, found: &mut Found<'_>, begin: Option<&Receiver<()>>) {
    let mut id = String::new();
    loop {
        let headers = [("accept", "text/event-stream"), ("last-event-id", &*id)];
        let mut stream = connect(node);
        stream.write_all(request("GET", path, &headers, "").as_bytes()).unwrap();
        if let Some(begin) = begin.filter(|_| id.is_empty()) {
            begin.recv().unwrap();
        }
        let mut lines = BufReader::new(stream).lines();
        if !lines.next().unwrap().unwrap().contains(" 200 ") {
            return;
        }
        for line in lines.map_while(Result::ok) {
            if let Some(last) = line.strip_prefix("id:") {
                last.trim().clone_into(&mut id);
            } else if let Some(json) = line.strip_prefix("data: {") {
                let json: Value = serde_json::from_str(&format!("{{{json}")).unwrap();
                let records = json["records"].as_array().into_iter().flatten();
                let bodies: Vec<_> =
                    records.map(|record| record["body"].as_str().unwrap()).collect();
                found.add(&bodies.join(" "));
            } else if let Some(text) =
                line.strip_prefix("data:").filter(|text| !text.starts_with('{'))
            {
                found.add(text);
            }
        }
    }
}

fn poll(node: &Node, path: &str, found: &mut Found<'_>) {
    let mut offset = "-1".to_owned();
    loop {
        let path = format!("{path}?live=long-poll&cursor=1&offset={offset}");
        let response = ask(node, "GET", &path, &[], "");
        match response.0 {
            200 => found.add(response.text()),
            204 => {}
            _ => return,
        }
        response.header("stream-next-offset").unwrap().clone_into(&mut offset);
    }
}

#[test]
#[ignore = "slow"]
fn each_reader_gets_the_log() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let streams = [("text", TEXT), ("json", JSON)];
    for (name, kind) in streams {
        assert_eq!(ask(&node, "PUT", &format!("/v1/stream/{name}"), &[kind], "").0, 201);
    }
    let all = (0..BURSTS).map(|burst| burst % 4 + 1).sum();
    let (has_all, done) = channel();
    let (begin, begun) = channel();
    let slow = Mutex::new(Some(begun));
    let read = |reader: usize| {
        let mut found = Found { numbers: Vec::new(), all, has_all: &has_all.clone() };
        let name = streams[reader % 2].0;
        let path = format!("/v1/stream/{name}");
        match reader / 2 % 3 {
            0 => {
                let begin = if reader == 0 { slow.lock().unwrap().take() } else { None };
                let path = format!("{path}?live=sse&offset=-1");
                follow_events(&node, &path, &mut found, begin.as_ref());
            }
            1 => {
                let path = format!("/v1/streams/{name}/records?seq_num=0");
                follow_events(&node, &path, &mut found, None);
            }
            _ => poll(&node, &path, &mut found),
        }
        found.numbers
    };
    thread::scope(|scope| {
        let read = &read;
        let readers: Vec<_> = (0..READERS).map(|n| scope.spawn(move || read(n))).collect();
        let mut number = 0;
        for burst in 0..BURSTS {
            let length = if burst % 5 == 0 { LONG } else { 4 };
            let records: Vec<_> = (number..).take(burst % 4 + 1).collect();
            number += records.len();
            let texts: Vec<_> = records.iter().map(|n| format!("{n:<length$}")).collect();
            for ((name, kind), body) in
                streams.iter().zip([texts.concat(), format!("[\"{}\"]", texts.join("\",\""))])
            {
                let path = format!("/v1/stream/{name}");
                assert_eq!(ask(&node, "POST", &path, &[*kind], &body).0, 204);
            }
        }
        let wait = |readers| (0..readers).for_each(|_| done.recv_timeout(TIMEOUT).unwrap());
        wait(READERS - 1);
        begin.send(()).unwrap();
        wait(1);
        // No reader goes on in another stream of the same name.
        for (name, kind) in streams {
            let path = format!("/v1/stream/{name}");
            assert_eq!(ask(&node, "DELETE", &path, &[], "").0, 204);
            assert_eq!(ask(&node, "PUT", &path, &[kind], "999").0, 201);
        }
        for (reader, numbers) in readers.into_iter().enumerate() {
            assert!(numbers.join().unwrap().into_iter().eq(0..all), "reader {reader}");
        }
    });
    node.stop();
}
