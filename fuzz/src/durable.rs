//! Arbitrary bytes as a request of the Durable Streams protocol: a line with the query, lines with
//! headers, an empty line, and the body.
//!
//! Properties
//!  D1. Parsing never panics. An error has the status 400, or 413 for too many messages.
//!  D2. An accepted offset is the only one in its query, and has one spelling.
//!  D3. Accepted headers are not dropped, and their numbers have one spelling.
//!  D4. A JSON body is split into the values that a generic JSON parser finds, and is refused as
//!      malformed only if that parser refuses it too. Any other body is one record.

use cairnlog_http::fuzzing::durable::{Options, offset, options, records};
use cairnlog_http::fuzzing::{HeaderMap, HeaderName, HeaderValue, Uri};
use cairnlog_replication::{Ack, StreamSettings};
use serde_json::Value;

/// Checks D1 to D4.
pub fn check(bytes: &[u8]) {
    let head_bytes = bytes.windows(2).position(|two| two == b"\n\n").unwrap_or(bytes.len());
    let mut lines = bytes[..head_bytes].split(|byte| *byte == b'\n');
    if let Ok(uri) = Uri::try_from([b"/?", lines.next().unwrap_or_default()].concat()) {
        check_offset(&uri);
    }

    // hyper refuses a request with more than 100 headers.
    let headers: HeaderMap = lines.filter_map(parse_header).take(100).collect();
    match options(&headers) {
        Ok(options) => check_options(&headers, &options),
        Err(status) => assert_eq!(status, 400, "D1"),
    }

    if let Some(body) = bytes.get(head_bytes + 2..).filter(|body| !body.is_empty()) {
        assert_eq!(records(body, &StreamSettings::default()), Ok(vec![body]), "D4");
        check_json(body);
    }
}

fn parse_header(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let mut halves = line.splitn(2, |byte| *byte == b':');
    let name = HeaderName::from_bytes(halves.next()?).ok()?;
    Some((name, HeaderValue::from_bytes(halves.next()?.trim_ascii()).ok()?))
}

fn check_offset(uri: &Uri) {
    let query = uri.query().unwrap_or_default();
    match offset(uri) {
        Err(status) => assert_eq!(status, 400, "D1"),
        Ok(_) if query.contains('%') => {}
        Ok(parsed) => {
            let sent = query.split('&').filter_map(|field| field.strip_prefix("offset="));
            assert!(sent.eq(parsed.as_deref()), "D2: {parsed:?}");
        }
    }
}

fn check_options(headers: &HeaderMap, options: &Options<'_>) {
    let sent = |name: &str| {
        assert!(headers.get_all(name).iter().count() <= 1, "D3: {name} is repeated");
        headers.get(name).map(|value| value.to_str().expect("D3"))
    };
    let written = |number: Option<u64>| {
        assert!(number < Some(1 << 53), "D3: JavaScript would round {number:?}");
        number.map(|number| number.to_string())
    };
    let Options { ack, closes_stream, producer, settings } = options;
    assert_eq!(producer.map(|one| one.id), sent("producer-id"), "D3");
    assert_eq!(written(producer.map(|one| one.epoch)).as_deref(), sent("producer-epoch"), "D3");
    assert_eq!(written(producer.map(|one| one.number)).as_deref(), sent("producer-seq"), "D3");

    let level = sent("cairnlog-ack").unwrap_or(Ack::default().name());
    assert!(level.eq_ignore_ascii_case(ack.name()), "D3");
    assert!(!closes_stream || headers.contains_key("stream-closed"), "D3");

    let idle_seconds = sent("stream-ttl").map(|text| if text == "0" { "1" } else { text });
    assert_eq!(written(settings.expire_idle_seconds).as_deref(), idle_seconds, "D3");
    assert_eq!(settings.expire_at_ms > Some(0), sent("stream-expires-at").is_some(), "D3");
    assert_eq!(settings.content_type.as_deref(), sent("content-type"), "D3");
}

fn check_json(body: &[u8]) {
    let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let reference = serde_json::from_slice::<Value>(json).ok();
    let split = match records(body, &StreamSettings::default().content_type("application/json")) {
        Ok(split) => split,
        Err(400) => return assert_eq!(reference, None, "D4"),
        Err(status) => return assert_eq!(status, 413, "D1"),
    };
    let expected = match reference {
        Some(Value::Array(values)) if json.trim_ascii().starts_with(b"[") => values,
        Some(value) => vec![value],
        // The reference has limits for numbers and for nesting, which the server does not need.
        None => return,
    };
    let found = split.iter().map(|record| serde_json::from_slice(record).expect("D4"));
    assert_eq!(found.collect::<Vec<Value>>(), expected, "D4");
}
