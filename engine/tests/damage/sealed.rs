//! Damage in sealed segments: batches, headers, footers.

use std::sync::Arc;

use cairnlog_engine::errors::{Corruption, Fault, ReadError};
use cairnlog_engine::{LogReader, Lsn, Verdict};
use cairnlog_format::batch::BatchHeader;
use cairnlog_format::segment::{data_end, file_name};

use super::fixture::{
    ACTIVE, BLOCK_BYTES, Fixture, SEALED, SEGMENT_BYTES, assert_same, body_of, files, flip, patch,
};

/// Reading the damaged batch returns an error with its position. All other records stay readable.
#[test]
fn a_damaged_batch_of_a_sealed_segment() {
    for segment in 1..=SEALED {
        let count = Fixture::new(1).batches_of(segment).len();
        for which in [0, count / 2, count - 1] {
            for in_header in [false, true] {
                let fixture = Fixture::new(1);
                let batch = fixture.batches_of(segment)[which].clone();
                let at = if in_header { batch.offset + 40 } else { body_of(&batch) };
                flip(&fixture.disk, segment, at);
                let fault = if in_header { Fault::Checksum } else { Fault::Body };
                let offset = batch.offset;
                let lsn = batch.base_lsn;
                damaged_when_sealed(&fixture, &batch, &Corruption { segment, offset, lsn, fault });
            }
        }
    }
}

fn damaged_when_sealed(fixture: &Fixture, batch: &BatchHeader, expected: &Corruption) {
    fixture.check_readers();
    let verified = fixture.verify();
    assert_eq!((verified.verdict, &verified.damage[..]), (Verdict::Clean, &[expected.clone()][..]));
    let (log, report) = fixture.open().expect("sealed segments are not scanned on open");
    assert_eq!((report.verdict, report.end_lsn), (Verdict::Clean, fixture.end_lsn()));
    let before = files(&fixture.disk);
    let mut lsn = batch.base_lsn;
    while lsn < batch.end_lsn() {
        match log.read(lsn) {
            Err(ReadError::Corrupt(corruption)) => assert_eq!(corruption, *expected),
            other => panic!("{other:?}"),
        }
        lsn = lsn.next();
    }
    let all = log.iter(..).expect("the range is in the log");
    let (count, _) = fixture.check_until_damage(all);
    assert_eq!(count, batch.base_lsn.get() - 1, "all records before the damage");
    let whole = (fixture.end_lsn().since(batch.end_lsn()), Lsn::MAX);
    let behind = log.iter(batch.end_lsn()..).expect("the start is in the log");
    assert_eq!(fixture.check_until_damage(behind), whole, "all records after the damage");
    let reader = LogReader::open_on(Arc::new(fixture.disk.clone())).expect("there is a log");
    let behind = reader.iter(batch.end_lsn()..).expect("the start is in the log");
    assert_eq!(
        fixture.check_until_damage(behind),
        whole,
        "all records after the damage, in another process"
    );
    assert_same(&before, &files(&fixture.disk));
    log.append(b"more").expect("appends go on");
}

#[test]
fn a_damaged_header_of_a_sealed_segment_is_derived_from_the_footer() {
    for segment in 1..=SEALED {
        let fixture = Fixture::new(1);
        flip(&fixture.disk, segment, 40);
        assert_opens_with_damaged_header(&fixture, segment);
    }
}

/// A zeroed block is treated like any other damage.
#[test]
fn a_zeroed_header_of_a_sealed_segment_is_derived_from_the_footer() {
    for segment in 1..=SEALED {
        let fixture = Fixture::new(1);
        patch(&fixture.disk, &file_name(segment), 0, &[0; 512]);
        assert_opens_with_damaged_header(&fixture, segment);
    }
}

fn assert_opens_with_damaged_header(fixture: &Fixture, segment: u64) {
    let damage = fixture.verify().damage;
    assert_eq!(damage.len(), 1, "{damage:?}");
    assert_eq!((damage[0].segment, damage[0].offset), (segment, 0));
    let report = fixture.opens_intact();
    assert!(report.notes.iter().any(|n| n.contains(&format!("segment {segment}"))));
}

/// After a trim, no earlier segment contains the values that the header of the first one repeats.
#[test]
fn a_damaged_header_of_the_first_segment_after_a_trim() {
    let fixture = Fixture::new(1);
    let (log, _) = fixture.open().expect("nothing is damaged");
    let first = log.trim(fixture.base_lsn(3)).expect("it is durable");
    assert_eq!(first, fixture.base_lsn(3));
    log.close().expect("no fault is injected");
    flip(&fixture.disk, 3, 40);
    fixture.check_readers();
    let damage = fixture.verify().damage;
    assert_eq!(damage.len(), 1, "only the header is damaged: {damage:?}");
    let (log, report) = fixture.open().expect("the header is derived from the footer");
    assert!(report.notes.iter().any(|n| n.contains("segment 3")), "{report:?}");
    let records = log.iter(..).expect("the range is in the log");
    assert_eq!(fixture.check_until_damage(records), (fixture.end_lsn().since(first), Lsn::MAX));
}

/// Damages the last block of a segment.
fn with_damaged_footer(segment: u64) -> Fixture {
    let fixture = Fixture::new(1);
    flip(&fixture.disk, segment, SEGMENT_BYTES - BLOCK_BYTES + 40);
    fixture
}

#[test]
fn a_segment_with_a_damaged_footer_is_scanned() {
    for segment in 1..=SEALED {
        let report = with_damaged_footer(segment).opens_intact();
        assert_eq!(report.segments_scanned, 2, "that segment, and the active one");
    }
}

#[test]
fn a_segment_with_a_damaged_footer_is_sealed_again() {
    for segment in 1..=SEALED {
        let fixture = with_damaged_footer(segment);
        fixture.opens_intact();
        let (_log, report) = fixture.open().expect("nothing is damaged");
        assert_eq!(report.segments_scanned, 1, "segment {segment} is sealed again");
    }
}

/// A damaged footer must not prevent trims for ever.
#[test]
fn a_segment_with_a_damaged_footer_can_be_trimmed() {
    for segment in 1..=SEALED {
        let fixture = with_damaged_footer(segment);
        fixture.opens_intact();
        let (log, _) = fixture.open().expect("nothing is damaged");
        let first = log.trim(fixture.end_lsn()).expect("it is durable");
        assert_eq!(first, fixture.base_lsn(ACTIVE), "all but the active segment are dropped");
    }
}

#[test]
fn a_log_opens_with_a_damaged_index() {
    for segment in 1..=SEALED {
        let fixture = Fixture::new(1);
        flip(&fixture.disk, segment, data_end(SEGMENT_BYTES, 512) + 5);
        let damage = fixture.verify().damage;
        assert_eq!(damage.len(), 1, "{damage:?}");
        assert_eq!(damage[0].segment, segment);
        fixture.opens_intact();
    }
}
