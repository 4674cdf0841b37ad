//! Arbitrary bytes as the frame of a Kafka request, without its length.
//!
//! Properties
//!  K1. Decoding never panics.
//!  K2. A decoded request has a key and a version that we advertise.
//!  K3. Bytes after a request do not change it.
//!  K4. The first half of a frame is refused, or is the same request.
//!  K5. The start of a Produce has the header of the whole request.
//!
//! K3 and K4 compare two frames. They do not apply if one of the two is exactly an AlterConfigs 2
//! in sarama's layout, because only the end of the frame distinguishes that from the regular one.

#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

use bytes::Bytes;
use cairnlog_kafka::wire::{decode_request, decode_start_of_produce, supported_versions};

/// The key and the version of AlterConfigs 2.
const ALTER_CONFIGS_2: [u8; 4] = [0, 33, 0, 2];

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
    let half = frame.slice(..bytes.len() / 2);
    let decoded_longer = decode_request(longer.clone());
    let decoded_half = decode_request(half.clone());
    if has_layout_of_sarama(&frame) {
        return;
    }
    if !has_layout_of_sarama(&longer) {
        assert_eq!(decoded_longer.as_ref(), Ok(&decoded), "K3");
    }
    if !has_layout_of_sarama(&half)
        && let Ok(decoded_half) = decoded_half
    {
        assert_eq!(decoded_half, decoded, "K4");
    }
}

/// Whether an AlterConfigs 2 without tagged fields after its settings fills the frame exactly. This
/// shares no code with the decoder, so a decoder that accepts more frames fails K3 or K4.
fn has_layout_of_sarama(frame: &[u8]) -> bool {
    let Some(rest) = frame.strip_prefix(&ALTER_CONFIGS_2) else { return false };
    let mut cursor = Cursor { rest };
    cursor.skip_request_of_sarama().is_some() && cursor.rest.is_empty()
}

/// The unread part of a frame. Each method returns `None` if its field is truncated or invalid.
struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    /// Skips all that follows the key and the version.
    fn skip_request_of_sarama(&mut self) -> Option<()> {
        let _correlation_id = self.take(4)?;
        let client_id_bytes = i16::from_be_bytes(self.take(2)?.try_into().ok()?);
        if client_id_bytes != -1 {
            self.take(usize::try_from(client_id_bytes).ok()?)?;
        }
        self.skip_tagged_fields()?;

        for _ in 0..self.length()? {
            let _resource_type = self.take(1)?;
            let _resource_name = self.string()?;
            for _ in 0..self.length()? {
                let _name = self.string()?;
                let _value = self.string()?;
            }
            self.skip_tagged_fields()?;
        }
        let _validate_only = self.take(1)?;
        self.skip_tagged_fields()
    }

    fn skip_tagged_fields(&mut self) -> Option<()> {
        for _ in 0..self.varint()? {
            let _tag = self.varint()?;
            let length = self.varint()?;
            self.take(length)?;
        }
        Some(())
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }

    /// The length of a string or an array; 0 for null.
    fn length(&mut self) -> Option<usize> {
        Some(self.varint()?.saturating_sub(1))
    }

    fn varint(&mut self) -> Option<usize> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.take(1)?[0];
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return usize::try_from(value).ok();
            }
        }
        None
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }
}
