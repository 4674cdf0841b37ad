//! Damage to batches of the active segment.

use cairnlog_engine::Verdict;
use cairnlog_engine::errors::{Corruption, Fault};
use cairnlog_format::segment::file_name;

use super::fixture::{ACTIVE, Fixture, assert_at, body_of, flip, patch};

/// D7.
#[test]
fn a_flipped_bit_in_a_durable_batch_of_the_active_segment() {
    let count = Fixture::new(1).batches_of(ACTIVE).len();
    for which in 0..count {
        let fixture = Fixture::new(1);
        let batch = fixture.batches_of(ACTIVE)[which].clone();
        flip(&fixture.disk, ACTIVE, body_of(&batch));
        let Corruption { segment, offset, lsn, fault } = fixture.refused_as_damaged();
        assert_eq!((segment, offset, lsn), (ACTIVE, batch.offset, batch.base_lsn));
        assert_eq!(fault, Fault::Body);
    }
    for which in 0..count - 1 {
        let fixture = Fixture::new(1);
        let batch = fixture.batches_of(ACTIVE)[which].clone();
        flip(&fixture.disk, ACTIVE, batch.offset + 40);
        let Corruption { segment, offset, lsn, fault } = fixture.refused_as_damaged();
        assert_eq!((segment, offset, lsn), (ACTIVE, batch.offset, batch.base_lsn));
        assert_eq!(fault, Fault::Checksum);
    }
}

/// Without the header, only the watermark shows that there was a batch.
#[test]
fn a_flipped_bit_in_the_header_of_the_last_batch() {
    let fixture = Fixture::new(1);
    let last = fixture.batches.last().expect("there are batches").clone();
    flip(&fixture.disk, ACTIVE, last.offset + 40);
    assert_at(&fixture.refused(), ACTIVE, last.offset, last.base_lsn);
}

#[test]
fn the_last_durable_batch_zeroed() {
    let fixture = Fixture::new(1);
    let last = fixture.batches.last().expect("there are batches").clone();
    let zeros = vec![0; usize::try_from(last.length).expect("64-bit targets")];
    patch(&fixture.disk, &file_name(ACTIVE), last.offset, &zeros);
    let lost = Verdict::LostDurable {
        range: last.base_lsn..fixture.end_lsn(),
        segment: ACTIVE,
        offset: last.offset,
    };
    assert_eq!(fixture.refused(), lost);
}
