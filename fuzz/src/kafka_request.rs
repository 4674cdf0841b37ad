//! Arbitrary bytes as the frame of a Kafka request, without its length.
//!
//! Properties
//!  K1. Decoding never panics.
//!  K2. A decoded request has a key and a version that we advertise.
//!  K3. Bytes behind a request do not change it.
//!  K4. The first half of a frame is refused, or is the same request.
//!  K5. The start of a Produce has the header of the whole request.

use bytes::Bytes;
use cairnlog_kafka::wire::{decode_request, decode_start_of_produce, supported_versions};

/// Checks K1 to K5.
pub fn check(bytes: &[u8]) {
    let frame = Bytes::copy_from_slice(bytes);
    let start = decode_start_of_produce(frame.clone());
    let Ok(decoded) = decode_request(frame.clone()) else { return };
    let (header, _) = &decoded;
    assert!(start.is_none_or(|(start_header, _)| start_header == *header), "K5");
    let api = supported_versions().into_iter().find(|api| api.api_key == header.api_key);
    let api = api.expect("K2");
    assert!((api.min_version..=api.max_version).contains(&header.version), "K2");

    let longer = Bytes::from([bytes, &[0xff; 8]].concat());
    assert_eq!(decode_request(longer).as_ref(), Ok(&decoded), "K3");
    if let Ok(half) = decode_request(frame.slice(..bytes.len() / 2)) {
        assert_eq!(half, decoded, "K4");
    }
}
