//! Segment files that are missing, too short, too long, outdated, swapped, or from another log.

use cairnlog_engine::errors::{Corruption, Fault};
use cairnlog_engine::{Lsn, Verdict};
use cairnlog_format::segment::file_name;

use super::fixture::{ACTIVE, Fixture, SEGMENT_BYTES, assert_at, first_lost, record, segment_of};

/// D13.
#[test]
fn a_missing_segment() {
    for segment in 1..=ACTIVE {
        let fixture = Fixture::new(1);
        fixture.disk.remove_file(&file_name(segment));
        let corruption = fixture.refused_as_damaged();
        let expected = Corruption {
            segment,
            offset: 0,
            lsn: fixture.base_lsn(segment),
            fault: Fault::Missing,
        };
        assert_eq!(corruption, expected);
    }
}

/// If no later file exists, only the watermark shows that the segment existed.
#[test]
fn a_missing_last_segment() {
    let fixture = Fixture::new(1);
    fixture.disk.remove_file(&file_name(ACTIVE + 1));
    fixture.disk.remove_file(&file_name(ACTIVE));
    let lsn = fixture.base_lsn(ACTIVE);
    match fixture.refused() {
        Verdict::LostDurable { range, .. } => assert_eq!(range, lsn..fixture.end_lsn()),
        Verdict::Damaged(corruption) => assert_eq!(corruption.lsn, lsn),
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_segment_missing() {
    let fixture = Fixture::new(1);
    for segment in 1..=ACTIVE + 1 {
        fixture.disk.remove_file(&file_name(segment));
    }
    assert_at(&fixture.refused(), 1, 0, Lsn::FIRST);
}

#[test]
fn a_truncated_segment_is_refused() {
    for segment in 1..=ACTIVE {
        for bytes in [0, 1, 511, 512, 1000, 1536, 20_000, 32_768, SEGMENT_BYTES - 512] {
            let fixture = Fixture::new(1);
            fixture.disk.truncate_file(&file_name(segment), bytes);
            assert_eq!(
                first_lost(&fixture.refused()),
                fixture.base_lsn(segment),
                "segment {segment}, {bytes} bytes left"
            );
        }
    }
}

/// D15. The report must name the damaged file.
#[test]
fn a_truncated_segment_is_named() {
    for segment in 1..=ACTIVE {
        for bytes in [0, 512, 1536, 32_768, SEGMENT_BYTES - 512] {
            let fixture = Fixture::new(1);
            fixture.disk.truncate_file(&file_name(segment), bytes);
            let named = segment_of(&fixture.refused());
            assert_eq!(named, segment, "{bytes} bytes left");
        }
    }
}

#[test]
fn the_error_names_the_length_of_a_file() {
    for (bytes, word) in [(SEGMENT_BYTES + 1, "too long"), (SEGMENT_BYTES - 512, "too short")] {
        let fixture = Fixture::new(1);
        fixture.disk.truncate_file(&file_name(ACTIVE), bytes);
        let message = fixture.open().expect_err("the file has another length").to_string();
        let lengths = format!("has {bytes} bytes, but should have {SEGMENT_BYTES}");
        assert!(message.contains(word) && message.contains(&lengths), "{message}");
    }
}

/// A file that is too long is damaged too.
#[test]
fn a_lengthened_segment_is_refused() {
    for segment in 1..=ACTIVE {
        for more in [1, 512, SEGMENT_BYTES] {
            let fixture = Fixture::new(1);
            fixture.disk.truncate_file(&file_name(segment), SEGMENT_BYTES + more);
            assert_eq!(
                first_lost(&fixture.refused()),
                fixture.base_lsn(segment),
                "{more} bytes more"
            );
        }
    }
}

/// An outdated copy of the active segment, for example from a backup. Only the watermark shows the
/// difference.
#[test]
fn an_older_copy_of_the_active_segment_is_refused() {
    let fixture = Fixture::new(1);
    let name = file_name(ACTIVE);
    let old = fixture.disk.read_file(&name);
    let (log, _) = fixture.open().expect("nothing is damaged");
    log.append(b"newer").expect("the log accepts records");
    log.close().expect("no fault is injected");
    fixture.disk.write_file(&name, &old);
    let Verdict::LostDurable { range, segment, .. } = fixture.refused() else {
        panic!("one record is missing");
    };
    assert_eq!((range, segment), (fixture.end_lsn()..fixture.end_lsn().next(), ACTIVE));
}

fn swapped(one: u64, other: u64) -> Fixture {
    let fixture = Fixture::new(1);
    let first = file_name(one);
    let second = file_name(other);
    let content = fixture.disk.read_file(&first);
    let other_content = fixture.disk.read_file(&second);
    fixture.disk.write_file(&first, &other_content);
    fixture.disk.write_file(&second, &content);
    fixture
}

#[test]
fn two_swapped_segments_are_refused() {
    for one in 1..ACTIVE {
        for other in one + 1..=ACTIVE {
            let fixture = swapped(one, other);
            assert_eq!(first_lost(&fixture.refused()), fixture.base_lsn(one), "{one} and {other}");
        }
    }
}

/// D16.
#[test]
fn two_swapped_segments_are_named() {
    for one in 1..ACTIVE {
        for other in one + 1..=ACTIVE {
            let corruption = swapped(one, other).refused_as_damaged();
            assert_eq!((corruption.segment, corruption.fault), (one, Fault::Misplaced));
        }
    }
}

/// A log with the segment of another log in place of one of its own.
fn with_foreign_segment(segment: u64) -> Fixture {
    let fixture = Fixture::new(1);
    let other = Fixture::new(2);
    let name = file_name(segment);
    fixture.disk.write_file(&name, &other.disk.read_file(&name));
    fixture
}

#[test]
fn a_segment_of_another_log_is_refused() {
    for segment in 1..=ACTIVE {
        let fixture = with_foreign_segment(segment);
        assert_eq!(first_lost(&fixture.refused()), fixture.base_lsn(segment));
    }
}

#[test]
fn a_segment_of_another_log_is_named() {
    for segment in 1..=ACTIVE {
        let corruption = with_foreign_segment(segment).refused_as_damaged();
        assert_eq!((corruption.segment, corruption.fault), (segment, Fault::ForeignLog));
    }
}

/// With another log's segment after the end, open succeeds or refuses. It never changes or removes
/// the file, which may be the only copy of those records.
#[test]
fn a_segment_of_another_log_after_the_end_is_not_changed() {
    for distance in 1..=2 {
        let fixture = Fixture::new(1);
        let other = Fixture::new(2);
        let name = file_name(ACTIVE + distance);
        let foreign = other.disk.read_file(&file_name(ACTIVE));
        fixture.disk.write_file(&name, &foreign);
        fixture.check_readers();
        if let Ok((log, _)) = fixture.open() {
            fixture.has_all_records(&log);
            for number in 0..100 {
                log.append(&record(3, number)).expect("the log accepts records");
            }
            log.close().expect("no fault is injected");
        }
        let there = fixture.disk.files().contains(&name);
        assert!(there && fixture.disk.read_file(&name) == foreign, "{name} was changed");
    }
}
