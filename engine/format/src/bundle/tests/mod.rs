//! Making and expanding bundles. `removal` removes records, and `batches` has bundles in batches.

mod batches;
mod removal;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::samples::{SampleRecord, bundle_of, kafka_records, lz4_frame};
use super::*;
use crate::batch::record_prefix;
use crate::bytes::to_u32;
use crate::envelope::Envelope;

const CODECS: [BundleCodec; 2] = [BundleCodec::Lz4, BundleCodec::Zstd];
const NOW_MS: u64 = 1_800_000_000_000;

fn record(timestamp: u64, value: &[u8]) -> SampleRecord {
    SampleRecord { timestamp, value: Some(value.to_vec()), ..SampleRecord::default() }
}

/// A record that makes a batch long enough for a bundle.
fn filler() -> SampleRecord {
    record(NOW_MS - 50, &vec![b'x'; 24 << 10])
}

/// The entry of a bundle, without its length prefix.
fn stored(new: &NewBundle, previous: StreamTime) -> Vec<u8> {
    [&new.stamp(NOW_MS, previous).encode()[..], new.body()].concat()
}

fn client_envelope(record: &SampleRecord) -> Vec<u8> {
    let mut headers = Vec::new();
    for (name, value) in &record.headers {
        put_header(name.as_bytes(), value.as_deref(), &mut headers);
    }
    let kind = if record.value.is_some() { BodyKind::Bytes } else { BodyKind::Tombstone };
    Fields::of_client(Some(record.timestamp), record.key.as_deref(), kind, &headers).encode()
}

/// What a log without bundles stores for each record, with its length prefix.
fn of_level_9(records: &[SampleRecord], mut time: StreamTime) -> Vec<Vec<u8>> {
    let encode = |record: &SampleRecord| {
        time.explicit_ms = record.timestamp.min(NOW_MS).max(time.explicit_ms);
        let envelope = client_envelope(record);
        let envelope = Envelope::decode(&envelope).unwrap().with_time(Some(record.timestamp), time);
        let body = record.value.as_deref().unwrap_or_default();
        [&record_prefix(envelope.len() + body.len(), true)[..], &envelope, body].concat()
    };
    records.iter().map(encode).collect()
}

fn any_time() -> impl Strategy<Value = u64> {
    prop_oneof![4 => NOW_MS - 200..NOW_MS + 20, 1 => 0..NOW_MS, 1 => 0..=u64::MAX / 2]
}

/// Records that make a bundle. Their lengths are around those at which a varint grows.
fn any_records() -> impl Strategy<Value = Vec<SampleRecord>> {
    let bytes = || option::of(prop_oneof![0..3_usize, 55..135_usize].prop_map(|n| vec![b'v'; n]));
    let headers = vec(("[aé]{1,2}", bytes()), 0..3);
    let record =
        (any_time(), bytes(), bytes(), headers).prop_map(|(timestamp, key, value, headers)| {
            SampleRecord { timestamp, key, value, headers }
        });
    (vec(record, 1..30), any::<prop::sample::Index>()).prop_map(|(mut records, at)| {
        records.insert(at.index(records.len() + 1), filler());
        records
    })
}

fn any_previous() -> impl Strategy<Value = StreamTime> {
    (any_time(), any::<bool>())
        .prop_map(|(explicit_ms, has_floor)| StreamTime { explicit_ms, has_floor })
}

fn config() -> ProptestConfig {
    ProptestConfig { failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config())]

    /// BUNDLE-1.
    #[test]
    fn a_bundle_expands_to_the_records_of_level_9(
        records in any_records(),
        previous in any_previous(),
        codec in prop::sample::select(&CODECS[..]),
    ) {
        let new = bundle_of(&records, codec).unwrap();
        let stored = stored(&new, previous);
        let bundle = Bundle::decode(&stored).unwrap();
        let expanded = bundle.expand().unwrap();
        prop_assert!(expanded.bytes == of_level_9(&records, previous).concat());
        prop_assert!(bundle.unpack().unwrap() == kafka_records(&records, records[0].timestamp));
        let mut response = b"head".to_vec();
        bundle.unpack_into(&mut response).unwrap();
        prop_assert!(response == [b"head".to_vec(), bundle.unpack().unwrap()].concat());

        let time_of = |place: &RecordPlace| {
            Envelope::decode(&expanded.bytes[place.envelope()]).unwrap().stream_time()
        };
        prop_assert_eq!(new.first_time(NOW_MS, previous), time_of(&expanded.places[0]));
        prop_assert_eq!(bundle.head.last_time(), time_of(expanded.places.last().unwrap()));

        let unstamped = new.to_records().unwrap();
        for (record, place) in records.iter().zip(&unstamped.places) {
            prop_assert_eq!(&unstamped.bytes[place.envelope()], &client_envelope(record)[..]);
        }
        let lengths = unstamped.places.iter().map(|place| place.stored().len());
        prop_assert_eq!(new.record_bytes(), lengths.clone().sum::<usize>());
        prop_assert_eq!(Some(new.record_bytes_max()), lengths.max());
    }

    /// BUNDLE-2.
    #[test]
    fn damaged_bundles_cause_no_panic(
        records in any_records(),
        codec in prop::sample::select(&CODECS[..]),
        edits in vec((any::<prop::sample::Index>(), any::<u8>()), 1..3),
    ) {
        let mut stored = stored(&bundle_of(&records, codec).unwrap(), StreamTime::ARRIVAL);
        for (at, byte) in edits {
            *at.get_mut(&mut stored) = byte;
        }
        if let Ok(bundle) = Bundle::decode(&stored) && let Ok(expanded) = bundle.expand() {
            prop_assert_eq!(expanded.bytes.len(), bundle.head.expanded_bytes as usize);
        }
    }
}

/// The table of FORMAT.md.
#[test]
fn a_head_has_the_bytes_of_the_format() {
    let head = BundleHead {
        record_count: 1,
        kept_count: 2,
        unpacked_bytes: 3,
        expanded_bytes: 4,
        compressed_bytes: 5,
        codec: BundleCodec::Lz4,
        has_floor: true,
        base_timestamp: 6,
        greatest_timestamp: 7,
        clock_ms: 8,
        previous_ms: 9,
    };
    let lengths = [1_u32, 2, 3, 4, 5].map(u32::to_le_bytes).concat();
    let times = [6_u64, 7, 8, 9].map(u64::to_le_bytes).concat();
    assert_eq!(head.encode()[..], [&lengths[..], &[3, 1], &times].concat());
}

/// BUNDLE-3.
#[test]
fn irregular_records_make_no_bundle() {
    let with_second = |fields: &[u8]| {
        let mut records = kafka_records(&[SampleRecord { timestamp: 5, ..filler() }], 5);
        records.push(u8::try_from(2 * fields.len()).unwrap());
        records.extend_from_slice(fields);
        let batch = KafkaBatch { record_count: 2, base_timestamp: 5 };
        let outcome = NewBundle::compress(&records, batch).map(drop);
        assert_eq!(NewBundle::from_lz4(&lz4_frame(&records), batch).map(drop), outcome);
        outcome
    };
    // Attributes, timestamp, offset, key, value, and headers.
    assert_eq!(with_second(&[0, 9, 2, 1, 1, 2, 2, b'h', 1]), Ok(()));
    let cases: [(&str, &[u8]); 11] = [
        ("attributes", &[1, 0, 2, 1, 1, 0]),
        ("no timestamp", &[0, 11, 2, 1, 1, 0]),
        ("a repeated offset", &[0, 0, 0, 1, 1, 0]),
        ("a skipped offset", &[0, 0, 4, 1, 1, 0]),
        ("an overlong varint", &[0, 0x80, 0, 2, 1, 1, 0]),
        ("a length of -2", &[0, 0, 2, 3, 1, 0]),
        ("a negative count of headers", &[0, 0, 2, 1, 1, 1]),
        ("a name that is not UTF-8", &[0, 0, 2, 1, 1, 2, 2, 0xff, 1]),
        ("an empty name", &[0, 0, 2, 1, 1, 2, 0, 1]),
        ("a null name", &[0, 0, 2, 1, 1, 2, 1, 1]),
        ("trailing bytes", &[0, 0, 2, 1, 1, 0, 0]),
    ];
    for (what, fields) in cases {
        assert_eq!(with_second(fields), Err(NotBundled::Irregular), "{what}");
    }

    let records = kafka_records(&[filler(), filler()], 0);
    for (record_count, base_timestamp) in
        [(0, 0), (1, 0), (3, 0), (u32::MAX, 0), (2, -1), (2, i64::MAX)]
    {
        let batch = KafkaBatch { record_count, base_timestamp };
        assert_eq!(NewBundle::compress(&records, batch), Err(NotBundled::Irregular));
    }
}

#[test]
fn only_large_batches_that_shrink_make_bundles() {
    let mut noise = vec![0; 20_000];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    for codec in CODECS {
        let of_value = |value: &[u8]| bundle_of(&[record(0, value)], codec).map(drop);
        assert_eq!(of_value(&[0; 8000]), Err(NotBundled::Size));
        assert_eq!(of_value(&[0; 8200]), Ok(()));
        assert_eq!(of_value(&vec![0; 4 << 20]), Err(NotBundled::Size));
        assert_eq!(of_value(&[&noise[..], &[0; 9000]].concat()), Err(NotBundled::Incompressible));
        assert_eq!(of_value(&[&noise[..], &[0; 11_000]].concat()), Ok(()));
    }
}

#[test]
fn irregular_frames_make_no_bundle() {
    use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};
    let records = kafka_records(&[record(0, &vec![0; 100_000])], 0);
    let batch = KafkaBatch { record_count: 1, base_timestamp: 0 };
    let accepts = |frame: &[u8]| NewBundle::from_lz4(frame, batch).is_ok();
    let frame_with = |info: FrameInfo| {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        std::io::Write::write_all(&mut encoder, &records).unwrap();
        encoder.finish().unwrap()
    };

    let size = Some(to_u64(records.len()));
    let checked = frame_with(FrameInfo::new().content_size(size).content_checksum(true));
    assert!(accepts(&checked));
    for at in (0..checked.len()).filter(|at| *at < 19 || *at >= checked.len() - 8) {
        let mut damaged = checked.clone();
        damaged[at] ^= 1;
        assert!(!accepts(&damaged), "byte {at}");
    }
    assert!(!accepts(&frame_with(FrameInfo::new().block_mode(BlockMode::Linked))));
    assert!(!accepts(&frame_with(FrameInfo::new().block_checksums(true))));
    let plain = lz4_frame(&records);
    assert!(!accepts(&[&plain[..], &lz4_frame(&[])].concat()));
    assert!(!accepts(&plain[..plain.len() - 4]));

    // One block: 14 literals, a match that repeats the last one, and literals up to the end.
    let records = kafka_records(&[record(0, &[0; 9000])], 0);
    let ending_with = |literal_count: u8| {
        let extra = records.len() - 14 - usize::from(literal_count) - 19;
        let mut block =
            [&[0xef][..], &records[..14], &[1, 0], &vec![255; extra / 255][..]].concat();
        block.extend([u8::try_from(extra % 255).unwrap(), literal_count << 4]);
        block.extend(vec![0; literal_count.into()]);
        [&plain[..7], &to_u32(block.len()).to_le_bytes(), &block, &[0; 4]].concat()
    };
    assert!(accepts(&ending_with(5)));
    assert!(!accepts(&ending_with(4)) && !accepts(&ending_with(0)));
}
