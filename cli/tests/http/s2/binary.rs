//! Records that are not UTF-8, in responses to requests that specify no format.

use serde_json::{Value, json};

use super::{ask, ask_with, bodies, bodies_of, event, field, follow, get};
use crate::common::serving::{Node, serve};
use crate::common::{Scratch, assert_code, feed};

const BINARY: &str = "TfxsbGVy";

/// A server whose stream `a` has a binary record at offset 1, between two texts.
fn serve_records(scratch: &Scratch) -> Node {
    let node = serve(scratch, &[]);
    let mut append = node.client("append --stream a --create");
    assert_code(&feed(&mut append, b"one\nM\xfcller\ntwo\n"), 0);
    node
}

/// S2READ-2.
#[test]
fn a_read_ends_before_a_binary_record() {
    let scratch = Scratch::new();
    let node = serve_records(&scratch);
    let before = get(&node, "streams/a/records?seq_num=0");
    assert_eq!((bodies(&before).1, &before.1["tail"]["seq_num"]), (vec!["one"], &json!(3)));
    assert_eq!(bodies(&get(&node, "streams/a/records?seq_num=2")).1, ["two"]);

    let read = |headers| ask_with(&node, "GET", "streams/a/records?seq_num=1", headers, "");
    for headers in ["", "Accept: text/event-stream\r\n"] {
        let (status, error) = read(headers);
        assert_eq!((status, &error["seq_num"]), (422, &json!(1)), "{error}");
        assert!(error["message"].as_str().unwrap().contains("s2-format: base64"), "{error}");
    }
    assert_eq!(bodies(&read("s2-format: base64\r\n")).1, [BINARY, "dHdv"]);
    assert_eq!(bodies(&read("s2-format: raw\r\n")).1, ["M\u{fffd}ller", "two"]);

    let mut events = follow(&node, "streams/a/records?seq_num=0", "");
    assert_eq!(bodies_of(&event(&mut events)), ["one"]);
    let error = event(&mut events);
    assert_eq!(field(&error, "event"), "error");
    assert!(field(&error, "data").contains("seq_num=1"), "{error:?}");
}

#[test]
fn prefixes_and_claims_mark_a_binary_body() {
    let scratch = Scratch::new();
    let node = serve_records(&scratch);
    let claim = ask(&node, "POST", "log/claim", json!({"consumer": "mailer", "stream": "a"}));
    for (status, response) in [get(&node, "log/records?prefix=a"), claim] {
        let records = response["records"].as_array().unwrap();
        let pair = |record: &Value| json!([record["body"], record["body_base64"]]);
        let found: Value = records.iter().map(pair).collect();
        assert_eq!((status, found), (200, json!([["one", null], [null, BINARY], ["two", null]])));
    }
}
