//! Arbitrary bytes as a client's request, and as a node's response.
//!
//! Properties
//!  Q1. Decoding never panics.
//!  Q2. Encoding a decoded request or response gives the same bytes.
//!  Q3. No bytes are both a valid request and a valid response.
//!  Q4. A node accepts a JSON request that it has parsed and encoded, and parses it the same way.

use cairnlog_client::wire::frame::{LENGTH_BYTES, length};
use cairnlog_client::wire::fuzzing::{
    normalize_json_request, reencode_login, reencode_request, reencode_response,
};

/// Checks Q1 to Q4 on the bytes of a frame, without its length.
pub fn check(bytes: &[u8]) {
    let request = reencode_request(bytes);
    let response = reencode_response(bytes);
    assert!(request.is_err() || response.is_err(), "Q3");
    for frame in request.iter().chain(&response).chain(&reencode_login(bytes)) {
        check_same(frame, bytes);
    }

    if let Some(frame) = normalize_json_request(bytes) {
        let again = normalize_json_request(&frame[LENGTH_BYTES..]);
        assert_eq!(again, Some(frame), "Q4");
    }
}

fn check_same(frame: &[u8], bytes: &[u8]) {
    let (front, body) = frame.split_first_chunk::<LENGTH_BYTES>().expect("it has a length");
    assert_eq!(body, bytes, "Q2");
    assert_eq!(length(*front), Ok(bytes.len()), "Q2");
}
