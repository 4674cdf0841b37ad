//! Arbitrary bytes as a stored bundle. What follows its head is also tried as the content of a
//! frame, and as what a Kafka producer has sent.
//!
//! Properties
//!  U1. Decoding and expanding never panic.
//!  U2. A bundle expands to valid records, as many and as long as its head says. Their stream times
//!      never decrease.
//!  U3. Each batch from which a bundle is made expands, whatever the stream's time is.
//!  U4. A removal of records changes no other record.

use cairnlog_format::batch::RECORD_PREFIX_BYTES;
use cairnlog_format::bundle::{
    BUNDLE_HEAD_BYTES, Bundle, BundleCodec, BundleHead, ExpandedRecords, KafkaBatch, NewBundle,
};
use cairnlog_format::envelope::{Envelope, StreamTime};
use cairnlog_format::layout::Decoder;

/// Checks U1 to U4.
pub fn check(bytes: &[u8]) {
    check_stored(bytes);
    let Ok(head) = Decoder::new(bytes).take::<BundleHead>() else { return };
    let rest = &bytes[BUNDLE_HEAD_BYTES..];

    // Few changes to a frame leave it valid, so the fuzzer reaches the records in this way.
    let frame = zstd::bulk::compress(rest, 1).expect("zstd has memory");
    let framed = BundleHead {
        codec: BundleCodec::Zstd,
        unpacked_bytes: u32::try_from(rest.len()).expect("inputs are short"),
        compressed_bytes: u32::try_from(frame.len()).expect("inputs are short"),
        ..head
    };
    check_stored(&[&framed.encode()[..], &frame].concat());

    let base_timestamp = head.base_timestamp.cast_signed();
    let batch = KafkaBatch { record_count: head.record_count, base_timestamp };
    let sent_frame = rest.get(..head.compressed_bytes as usize).unwrap_or(rest);
    let made = [NewBundle::compress(rest, batch), NewBundle::from_lz4(sent_frame, batch)];
    for new in made.into_iter().flatten() {
        let previous = StreamTime { explicit_ms: head.previous_ms, has_floor: head.has_floor };
        let stored = [&new.stamp(head.clock_ms, previous).encode()[..], new.body()].concat();
        assert!(check_stored(&stored), "U3");
        let unstamped = new.to_records().expect("U3");
        let prefix_bytes = unstamped.places.len() * RECORD_PREFIX_BYTES;
        assert_eq!(unstamped.bytes.len(), prefix_bytes + new.record_bytes(), "U3");
    }
}

/// Returns whether the bundle is valid.
fn check_stored(stored: &[u8]) -> bool {
    let Ok(bundle) = Bundle::decode(stored) else { return false };
    let Ok(expanded) = bundle.expand() else { return false };
    check_records(&bundle.head, &expanded);

    let choice = crc32fast::hash(stored) & !1;
    let stays: Vec<bool> =
        (0..bundle.head.record_count).map(|i| choice >> (i % 32) & 1 == 1).collect();
    // A bundle near the limit for its lengths may exceed them in the other encoding.
    let Ok(shorter) = bundle.keep_only(&stays) else { return true };
    let shorter = Bundle::decode(&shorter).expect("U4");
    let rest = shorter.expand().expect("U4");
    check_records(&shorter.head, &rest);
    for ((old, new), stays) in expanded.places.iter().zip(&rest.places).zip(stays) {
        assert_eq!(new.is_removed(), old.is_removed() || !stays, "U4");
        assert!(!stays || expanded.bytes[old.stored()] == rest.bytes[new.stored()], "U4");
    }
    true
}

fn check_records(head: &BundleHead, expanded: &ExpandedRecords) {
    assert_eq!(expanded.bytes.len(), head.expanded_bytes as usize, "U2");
    assert_eq!(expanded.places.len(), head.record_count as usize, "U2");
    let kept = expanded.places.iter().filter(|place| !place.is_removed());
    assert_eq!(kept.clone().count(), head.kept_count as usize, "U2");
    let mut last_ms = head.previous_ms;
    for place in kept {
        let envelope = &expanded.bytes[place.envelope()];
        let envelope = Envelope::decode_with_body(envelope, &expanded.bytes[place.body()]);
        let time_ms = envelope.expect("U2").stream_time().explicit_ms;
        assert!(last_ms <= time_ms, "U2");
        last_ms = time_ms;
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_format::batch::record_places;
    use cairnlog_format::entries::expand;
    use cairnlog_format::{BatchHeader, DigestWriter};

    use super::check_stored;

    /// Another program has written this batch and its digest from FORMAT.md.
    #[test]
    fn the_seed_of_a_batch_has_a_valid_bundle() {
        let batch = include_bytes!("../corpus/batch_decode/bundle");
        let header = BatchHeader::decode(batch).unwrap();
        assert!(header.has_bundles && header.body_is_whole(batch));
        let expanded = expand(&header, batch).unwrap();
        let places = record_places(&expanded.header, &expanded.bytes).unwrap();
        assert_eq!(expanded.bytes[places[9].body()], *"order 9 ".repeat(130).as_bytes());
        assert_eq!(expanded.bytes[places[10].body()], *b"hi");

        let mut digest = DigestWriter::new();
        digest.add(&header, batch).unwrap();
        let digest = digest.finish().map(|byte| format!("{byte:02x}")).concat();
        assert_eq!(digest, "201e34830c48b25986ef501d13c6b83a6fc64e306717bc1e84772152dc863027");
    }

    /// Another program has written these from FORMAT.md, so they also pin the format.
    #[test]
    fn the_seeds_are_valid_bundles() {
        for name in ["zstd", "lz4", "partial", "dead", "65536-empty-records"] {
            let path = format!("{}/corpus/bundle_expand/{name}", env!("CARGO_MANIFEST_DIR"));
            assert!(check_stored(&std::fs::read(path).unwrap()), "{name}");
        }
    }
}
