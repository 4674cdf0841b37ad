//! Arbitrary bytes as the frame of a Kafka request, without its length.
//!
//! Properties
//!  K1. Decoding never panics.
//!  K2. A decoded request has a key and a version that we advertise.
//!  K3. Bytes behind a request do not change it.
//!  K4. The first half of a frame is refused, or is the same request.

use bytes::Bytes;

use crate::kafka_wire::{decode_request, supported_versions};

/// Checks K1 to K4.
pub fn check(bytes: &[u8]) {
    let frame = Bytes::copy_from_slice(bytes);
    let Ok(decoded) = decode_request(frame.clone()) else { return };
    let (header, _) = &decoded;
    let api = supported_versions().into_iter().find(|api| api.api_key == header.api_key);
    let api = api.expect("K2");
    assert!((api.min_version..=api.max_version).contains(&header.version), "K2");

    let longer = Bytes::from([bytes, &[0xff; 8]].concat());
    assert_eq!(decode_request(longer).as_ref(), Ok(&decoded), "K3");
    if let Ok(half) = decode_request(frame.slice(..bytes.len() / 2)) {
        assert_eq!(half, decoded, "K4");
    }
}
