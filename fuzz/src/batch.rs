//! Arbitrary bytes as a batch.
//!
//! Properties
//!  B1. Decoding never panics.
//!  B2. The fields of a decoded header are in range, so that readers can size buffers and compute
//!      offsets.
//!  B3. Records lie inside the payload, one after the other, as many as the header says. Otherwise
//!      decoding returns an error.
//!  B4. Only an epoch start contains a writer's identity.
//!  B5. Compacting a batch keeps its live records and its end, and does not make it longer.
//!  B6. An expanded batch has no bundle, and the same runs.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::LivingStreams;
use cairnlog_format::batch::{
    BatchHeader, EpochStart, HEADER_BYTES, Kind, LENGTH_MAX, RECORD_PREFIX_BYTES, Records,
    producer_runs, runs,
};
use cairnlog_format::compacted::{BatchCompactor, LivingDigest};
use cairnlog_format::entries::expand;
use cairnlog_format::stream_runs::stream_runs;
use cairnlog_format::version::{LEVEL_10, LEVEL_COMPACTION, LEVEL_ENVELOPES};

use crate::forge;

/// Longer inputs reach no more code.
const BYTES_MAX: usize = 16 << 10;
const SECTOR_BYTES: usize = 512;
const VERSION_AT: usize = 4;

/// Checks B1 to B6 on the raw bytes, on the bytes with a correct header checksum, and with both
/// checksums correct.
pub fn check(bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(BYTES_MAX)];
    check_batch(bytes);
    let mut batch = forge::start(bytes, forge::BATCH, bytes.len().max(HEADER_BYTES));
    forge::seal_batch_header(&mut batch);
    check_batch(&batch);
    let length = bytes.len().max(SECTOR_BYTES).next_multiple_of(SECTOR_BYTES);
    let mut batch = forge::start(bytes, forge::BATCH, length);
    batch[52..56].copy_from_slice(&u32_of(length).to_le_bytes());
    forge::seal_batch(&mut batch);
    if let Ok(header) = BatchHeader::decode(&batch) {
        assert!(header.body_is_whole(&batch), "both checksums are correct");
    }
    check_batch(&batch);

    // Only batches of these levels may have envelopes, or be compacted.
    for level in [LEVEL_ENVELOPES, LEVEL_COMPACTION, LEVEL_10] {
        batch[VERSION_AT] = level;
        forge::seal_batch(&mut batch);
        check_batch(&batch);
    }
}

fn check_batch(bytes: &[u8]) {
    let Ok(header) = BatchHeader::decode(bytes) else { return };
    check_header(&header);
    check_records(&header, bytes);
    let identity = EpochStart::decode(&header, bytes);
    assert!(identity.is_none() || header.kind == Kind::EpochStart, "B4");
    if header.body_is_whole(bytes) {
        assert_eq!(bytes.len(), size(header.length));
        for run in producer_runs(&header, bytes).into_iter().chain(stream_runs(&header, bytes)) {
            let end = run.first_record.checked_add(run.record_count);
            assert!(end.is_some_and(|end| end <= header.record_count));
        }
        check_compaction(&header, bytes);
        if let Ok(expanded) = expand(&header, bytes) {
            assert!(!expanded.header.has_bundles, "B6");
            assert!(runs(&expanded.header, &expanded.bytes).eq(runs(&header, bytes)), "B6");
            check_records(&expanded.header, &expanded.bytes);
        }
    }
}

/// Compacts an intact batch by a checkpoint in which no stream is left.
fn check_compaction(header: &BatchHeader, bytes: &[u8]) {
    let end_lsn = header.end_lsn().get().to_le_bytes();
    let table = [&b"CLstrm\0\x01"[..], &end_lsn, &2_u32.to_le_bytes(), b"{}", &[0; 8]].concat();
    let Ok(Some(live)) = LivingStreams::read(&mut &table[..]) else { return };
    let mut compactor = BatchCompactor::new(&live.records, u32_of(SECTOR_BYTES));
    if compactor.add(header, bytes).is_err() {
        return;
    }
    let new = compactor.finish().expect("a batch was added");
    assert_eq!(BatchHeader::decode(&new.bytes).as_ref(), Ok(&new.header), "B5");
    assert!(new.header.body_is_whole(&new.bytes) && new.bytes.len() <= bytes.len(), "B5");
    let end_of = |header: &BatchHeader| (header.end_lsn(), header.end_offset(), header.link());
    assert_eq!(end_of(&new.header), end_of(header), "B5");
    let digest_of = |header, bytes| {
        let mut digest = LivingDigest::new(&live.records);
        digest.add(header, bytes).map(|()| digest.finish())
    };
    // A compaction ends if a bundle of its input cannot be expanded, whatever it has made of it.
    if let Ok(old_digest) = digest_of(header, bytes) {
        assert_eq!(digest_of(&new.header, &new.bytes), Ok(old_digest), "B5");
    }
}

fn check_header(header: &BatchHeader) {
    let length = size(header.length);
    let payload = size(header.payload_bytes);
    assert!(length.is_multiple_of(SECTOR_BYTES) && length <= LENGTH_MAX);
    assert!(HEADER_BYTES + payload <= length);
    let expanded_bytes_max = if header.has_bundles { LENGTH_MAX } else { payload };
    assert!(size(header.record_count) * RECORD_PREFIX_BYTES <= expanded_bytes_max);
    assert!(header.base_lsn >= Lsn::FIRST && header.epoch > Epoch::NONE);
    if header.is_compacted() {
        assert!(header.base_lsn.plus(header.record_count.into()) <= header.end_lsn());
        assert!(
            header.end_lsn() <= header.horizon_lsn() && header.time_ms <= header.last_time_ms()
        );
        return;
    }
    assert!(header.durable_lsn <= header.base_lsn && header.commit_lsn <= header.base_lsn);
    assert_eq!(header.kind == Kind::Records, header.record_count > 0);
    if header.lost.is_none() {
        assert_eq!(header.end_lsn().since(header.base_lsn), u64::from(header.record_count));
        assert_eq!(header.end_offset() - header.offset, u64::from(header.length));
    }
}

fn check_records(header: &BatchHeader, bytes: &[u8]) {
    let payload_end = HEADER_BYTES + size(header.payload_bytes);
    let mut records = Records::new(header);
    let mut end = HEADER_BYTES;
    let mut count = 0;
    while let Ok(place) = records.next_place_in(bytes) {
        let Some(place) = place else {
            assert_eq!(count, header.record_count, "B3");
            break;
        };
        if place.is_removed() {
            assert!(header.is_compacted(), "B3");
            count += 1;
            end += RECORD_PREFIX_BYTES;
            continue;
        }
        assert_eq!(place.envelope().end, place.body().start, "B3");
        let place = place.stored();
        assert_eq!(place.start, end + RECORD_PREFIX_BYTES, "B3");
        assert!(place.start <= place.end && place.end <= payload_end.min(bytes.len()), "B3");
        count += 1;
        end = place.end;
        assert!(count <= header.record_count, "B3");
    }
}

fn size(bytes: u32) -> usize {
    usize::try_from(bytes).expect("64-bit targets")
}

fn u32_of(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("inputs are short")
}
