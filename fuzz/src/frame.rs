//! Arbitrary bytes as a message from another node.
//!
//! Properties
//!  F1. Decoding never panics.
//!  F2. Encoding a decoded message gives the same bytes.

use cairnlog_client::wire::frame::{LENGTH_BYTES, decode, encode, length};

/// Checks F1 and F2 on the bytes of a frame, without its length.
pub fn check(bytes: &[u8]) {
    let Ok(message) = decode(bytes) else { return };
    let frame = encode(&message);
    let (front, body) = frame.split_first_chunk::<LENGTH_BYTES>().expect("it has a length");
    assert_eq!(body, bytes, "F2: {message:?}");
    assert_eq!(length(*front), Ok(bytes.len()), "F2");
}
