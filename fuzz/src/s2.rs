//! Arbitrary bytes as a JSON body or a query of the S2 API.
//!
//! Properties
//!  J1. Parsing never panics, and an error has a status from 400 to 499.
//!  J2. An accepted append has each value that a generic JSON parser finds, as text and as base64.
//!      So no record or condition is dropped.
//!  J3. What the server has understood is accepted when it is sent again, with the same result.
//!  J4. An accepted read has each parameter of its query. A list has 1 to 1,000 entries.
//!  J5. Percent-encoding does not change the meaning of a query.

use std::collections::BTreeMap;

use cairnlog_http::fuzzing::Uri;
use cairnlog_http::fuzzing::s2::{Format, batch, config, list_query, parts, read_query};
use serde_json::Value;

/// Checks J1 to J5.
pub fn check(bytes: &[u8]) {
    let reference = serde_json::from_slice::<Value>(bytes).ok();
    for format in [Format::Text, Format::Base64] {
        for parse in [batch, parts] {
            if let Some(parsed) = check_body(bytes, |body| parse(body, format))
                && let Some(sent) = &reference
            {
                check_is_kept(sent, &parsed);
            }
        }
    }
    check_body(bytes, config);
    if let Ok(uri) = Uri::try_from([b"/?", bytes].concat()) {
        check_query(&uri);
    }
}

fn accepted(result: Result<Value, u16>) -> Option<Value> {
    result.inspect_err(|status| assert!((400..500).contains(status), "J1: {status}")).ok()
}

fn check_body(body: &[u8], parse: impl Fn(&[u8]) -> Result<Value, u16>) -> Option<Value> {
    let parsed = accepted(parse(body))?;
    assert_eq!(parse(parsed.to_string().as_bytes()).as_ref(), Ok(&parsed), "J3");
    Some(parsed)
}

fn check_is_kept(sent: &Value, parsed: &Value) {
    match (sent, parsed) {
        (Value::Object(sent), Value::Object(parsed)) => {
            // Workers send the holder of a claim back, and the server ignores it.
            for (name, value) in sent.iter().filter(|(name, _)| *name != "holder") {
                check_is_kept(value, parsed.get(name).expect("J2"));
            }
        }
        (Value::Array(sent), Value::Array(parsed)) => {
            assert_eq!(sent.len(), parsed.len(), "J2");
            for (sent, parsed) in sent.iter().zip(parsed) {
                check_is_kept(sent, parsed);
            }
        }
        // serde also accepts the fields of a struct as an array, without their names.
        (Value::Array(_), Value::Object(_)) => {}
        _ => assert_eq!(sent, parsed, "J2"),
    }
}

fn check_query(uri: &Uri) {
    let read = accepted(read_query(uri));
    let list = accepted(list_query(uri));
    if let Some(list) = &list {
        assert!(matches!(list["limit"].as_u64(), Some(1..=1000)), "J4");
    }

    let query = uri.query().unwrap_or_default();
    if query.contains('%') {
        return;
    }
    if let Some(read) = &read {
        check_read(query, read);
    }
    let encode = |byte: u8| match byte {
        b'&' | b'=' | b'+' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    let encoded: String = query.bytes().map(encode).collect();
    // The encoded form can exceed the limit for a URI.
    if let Ok(encoded) = Uri::try_from(format!("/?{encoded}")) {
        assert_eq!(accepted(read_query(&encoded)), read, "J5");
        assert_eq!(accepted(list_query(&encoded)), list, "J5");
    }
}

fn check_read(query: &str, read: &Value) {
    let fields = query.split('&').filter(|field| !field.is_empty());
    // The last value of a repeated parameter counts.
    let sent: BTreeMap<&str, &str> =
        fields.map(|field| field.split_once('=').unwrap_or((field, ""))).collect();
    for (name, text) in sent {
        let expected: Value = match name {
            "stable" if text.is_empty() => true.into(),
            "clamp" | "stable" => (text == "1" || text.eq_ignore_ascii_case("true")).into(),
            _ => text.parse::<u64>().expect("J4").into(),
        };
        assert_eq!(read[name], expected, "J4: {name}");
    }
}
