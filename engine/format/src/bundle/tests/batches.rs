//! Bundles in batches: entries, expansion, prefixes, digests and compaction.

use super::*;
use crate::batch::{
    BatchHeader, HEADER_BYTES, Kind, batch_bytes, bundle_prefix, finish_at_level, record_places,
    runs,
};
use crate::batch_prefix::prefix;
use crate::bundle::samples::records_that_resist_removal;
use crate::compacted::{BatchCompactor, LivingDigest, OwnedBatch};
use crate::entries::{bundle_bytes, entries, expand, expanded_payload_bytes};
use crate::living::{LiveRange, LivingRecords};
use crate::stream_runs::{StreamRun, has_plain_record};
use crate::version::{FormatLevel, LEVEL_10};
use crate::{DigestWriter, Epoch, Lsn};

const BLOCK_BYTES: u32 = 512;
const BASE_LSN: Lsn = Lsn::new(100);

/// The stored entries of one append.
#[derive(Clone)]
struct Append {
    bytes: Vec<u8>,
    record_count: u32,
}

fn plain(records: &[SampleRecord]) -> Append {
    let bytes = of_level_9(records, StreamTime::ARRIVAL).concat();
    Append { bytes, record_count: to_u32(records.len()) }
}

fn bundled(records: &[SampleRecord]) -> Append {
    let stored = stored(&bundle_of(records, BundleCodec::Zstd).unwrap(), StreamTime::ARRIVAL);
    let bytes = [&bundle_prefix(stored.len())[..], &stored].concat();
    Append { bytes, record_count: to_u32(records.len()) }
}

fn orders(count: u64) -> Vec<SampleRecord> {
    (0..count).map(|n| record(NOW_MS - n % 7, format!("order {n:>200}").as_bytes())).collect()
}

/// A batch in which append `n` has the first records of the stream with the id `n + 1`.
fn batch_of(appends: &[Append]) -> OwnedBatch {
    let mut bytes = vec![0; HEADER_BYTES];
    let mut run_bytes = Vec::new();
    let mut record_count = 0;
    for (id, append) in (1..).zip(appends) {
        bytes.extend_from_slice(&append.bytes);
        let records = StreamRun::Records { stream_id: Lsn::new(id), first_sequence: 0 };
        for run in [records, StreamRun::Append] {
            run_bytes.extend(run.over(record_count, append.record_count).encode());
        }
        record_count += append.record_count;
    }
    bytes.extend(run_bytes);
    let payload_bytes = bytes.len() - HEADER_BYTES;
    bytes.resize(batch_bytes(payload_bytes, BLOCK_BYTES as usize), 0);
    let mut header = BatchHeader {
        kind: Kind::Records,
        log_id: 7,
        segment: 1,
        offset: 4096,
        base_lsn: BASE_LSN,
        record_count,
        length: 0,
        epoch: Epoch::new(1),
        durable_lsn: BASE_LSN,
        commit_lsn: BASE_LSN,
        time_ms: NOW_MS,
        payload_bytes: 0,
        producer_run_count: to_u32(2 * appends.len()),
        prev_checksum: 0,
        body_checksum: 0,
        checksum: 0,
        lost: None,
        has_bundles: true,
    };
    let level = FormatLevel::numbered(LEVEL_10).join(FormatLevel::WITH_STREAMS);
    finish_at_level(level, &mut bytes, payload_bytes, &mut header);
    assert_eq!(BatchHeader::decode(&bytes).as_ref(), Ok(&header));
    OwnedBatch { header, bytes }
}

/// The envelope and the body of each record. `None` if the record is removed.
fn records_of(batch: &OwnedBatch) -> Vec<Option<Vec<u8>>> {
    let expanded = expand(&batch.header, &batch.bytes).unwrap();
    assert!(runs(&expanded.header, &expanded.bytes).eq(runs(&batch.header, &batch.bytes)));
    let places = record_places(&expanded.header, &expanded.bytes).unwrap();
    let stored = |place: &RecordPlace| expanded.bytes[place.stored()].to_vec();
    places.iter().map(|place| (!place.is_removed()).then(|| stored(place))).collect()
}

fn range(stream_id: u64, sequences: std::ops::Range<u64>) -> LiveRange {
    let stream_id = Lsn::new(stream_id);
    LiveRange { stream_id, first_sequence: sequences.start, end_sequence: sequences.end }
}

struct Compacted {
    batch: OwnedBatch,
    removed_records: u64,
    unremoved: Vec<LiveRange>,
}

/// Compacts a batch, and checks COMPACTED-1 and COMPACTED-2.
fn compact(old: &OwnedBatch, ranges: &[LiveRange]) -> Compacted {
    let live = LivingRecords::new(Lsn::new(1 << 30), Vec::new(), ranges.to_vec());
    let mut compactor = BatchCompactor::new(&live, BLOCK_BYTES);
    assert!(compactor.add(&old.header, &old.bytes).unwrap().is_none());
    let batch = compactor.finish().unwrap();
    assert_eq!(BatchHeader::decode(&batch.bytes).as_ref(), Ok(&batch.header));
    assert!(batch.header.body_is_whole(&batch.bytes) && batch.bytes.len() <= old.bytes.len());
    assert!(!has_plain_record(&batch.header, &batch.bytes));

    let digest_of = |batch: &OwnedBatch| {
        let mut digest = LivingDigest::new(&live);
        digest.add(&batch.header, &batch.bytes).unwrap();
        digest.finish()
    };
    assert_eq!(digest_of(&batch), digest_of(old));
    let unremoved = compactor.unremoved().to_vec();
    Compacted { batch, removed_records: compactor.removed_records(), unremoved }
}

#[test]
fn entries_count_the_records_of_bundles() {
    let one = orders(1);
    let many = orders(50);
    let batch = batch_of(&[plain(&one), bundled(&many), plain(&one)]);
    let OwnedBatch { header, bytes } = &batch;
    let indices: Vec<_> = entries(header, bytes).map(|entry| entry.unwrap().records()).collect();
    assert_eq!(indices, [0..1, 1..51, 51..52]);
    assert_eq!(bundle_bytes(header, bytes), bundled(&many).bytes.len());
    assert_eq!(record_places(header, bytes), Err(Fault::Bundle));

    let twin = batch_of(&[plain(&one), plain(&many), plain(&one)]);
    assert_eq!(records_of(&batch), records_of(&twin));
    assert_eq!(expanded_payload_bytes(header, bytes), Ok(twin.header.payload_bytes as usize));
    let expanded = expand(header, bytes).unwrap();
    assert!(!expanded.header.body_is_whole(&expanded.bytes));

    let unmarked = BatchHeader { has_bundles: false, ..header.clone() };
    assert_eq!(expand(&unmarked, bytes).map(drop), Err(Fault::Field));
}

#[test]
fn a_batch_may_have_more_records_than_bytes() {
    let batch = batch_of(&[bundled(&vec![record(NOW_MS, b""); RECORDS_MAX as usize])]);
    assert!(batch.header.payload_bytes < 4 * RECORDS_MAX);
    assert_eq!(records_of(&batch).len(), RECORDS_MAX as usize);
}

/// ENTRIES-1.
#[test]
fn a_batch_expands_to_a_limited_length() {
    let large = bundled(&[record(0, &vec![0; 4_000_000])]);
    let OwnedBatch { header, bytes } = batch_of(&vec![large.clone(); 8]);
    assert!(expanded_payload_bytes(&header, &bytes).is_ok());
    let OwnedBatch { header, bytes } = batch_of(&vec![large; 9]);
    assert_eq!(expand(&header, &bytes).map(drop), Err(Fault::Bundle));
}

#[test]
fn a_prefix_has_whole_bundles() {
    let appends = [bundled(&orders(50)), bundled(&orders(60))];
    let batch = batch_of(&appends);
    assert_eq!(prefix(&batch.bytes, BASE_LSN.plus(49), BLOCK_BYTES), Ok(Vec::new()));
    for count in [50, 109] {
        let shorter = prefix(&batch.bytes, BASE_LSN.plus(count), BLOCK_BYTES).unwrap();
        assert_eq!(shorter, batch_of(&appends[..1]).bytes);
    }
}

#[test]
fn digests_cover_the_records_in_bundles() {
    let digests_of = |records: &[SampleRecord]| {
        let OwnedBatch { header, bytes } = batch_of(&[bundled(records)]);
        let mut of_segment = DigestWriter::new();
        of_segment.add(&header, &bytes).unwrap();
        let of_live = |live_range| {
            let live = LivingRecords::new(Lsn::new(1 << 30), Vec::new(), vec![live_range]);
            let mut digest = LivingDigest::new(&live);
            digest.add(&header, &bytes).unwrap();
            digest.finish()
        };
        [of_segment.finish(), of_live(range(1, 0..50)), of_live(range(1, 20..21))]
    };
    let mut records = orders(50);
    let before = digests_of(&records);
    records[20].key = Some(Vec::new());
    assert!(before.iter().zip(digests_of(&records)).all(|(before, after)| *before != after));
}

#[test]
fn compaction_treats_bundles_like_their_records() {
    let records = [orders(50), orders(3), orders(60), orders(70)];
    let mut twin = batch_of(&records.each_ref().map(|records| plain(records)));
    let mut batch = batch_of(&[
        bundled(&records[0]),
        plain(&records[1]),
        bundled(&records[2]),
        bundled(&records[3]),
    ]);
    let rounds: [&[LiveRange]; 4] = [
        &[range(1, 0..50), range(2, 1..3), range(4, 1..30), range(4, 31..69)],
        &[range(1, 0..50), range(2, 1..3), range(4, 1..30), range(4, 31..69)],
        &[range(1, 49..50), range(4, 40..50)],
        &[],
    ];
    for live in rounds {
        let new = compact(&batch, live);
        let new_twin = compact(&twin, live);
        assert_eq!(records_of(&new.batch), records_of(&new_twin.batch));
        assert_eq!(new.removed_records, new_twin.removed_records);
        assert_eq!(new.unremoved, []);
        batch = new.batch;
        twin = new_twin.batch;
    }
}

/// COMPACTED-4.
#[test]
fn a_bundle_that_does_not_fit_stays() {
    let resisting = bundled(&records_that_resist_removal(4000));
    let batch = batch_of(&[resisting.clone(), plain(&orders(2))]);
    let live = [range(1, 1..4000), range(2, 1..2)];
    let first = compact(&batch, &live);
    assert_eq!((first.removed_records, &first.unremoved[..]), (1, &[range(1, 0..4000)][..]));
    assert_eq!(records_of(&first.batch)[..4000], records_of(&batch)[..4000]);

    let second = compact(&first.batch, &live);
    assert_eq!((second.removed_records, second.unremoved), (0, first.unremoved));
    assert_eq!(second.batch.bytes, first.batch.bytes);

    // The space of other dead records lets it fit.
    let roomy = compact(&batch_of(&[resisting, plain(&orders(300))]), &live);
    assert_eq!((roomy.removed_records, roomy.unremoved), (300, Vec::new()));
    assert_eq!(records_of(&roomy.batch)[1..4000], records_of(&batch)[1..4000]);
}
