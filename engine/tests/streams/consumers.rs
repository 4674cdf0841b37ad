//! Consumers of streams and of the log: none misses a record without a word.

use cairnlog_engine::Lsn;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    StreamAppend, StreamError, StreamLog, StreamReader, StreamSettings,
};

use super::{create, open};
use crate::common::{config, sim};

#[test]
fn a_consumer_learns_which_records_it_has_missed() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["x"; 10]).unwrap();
    log.commit("a", "late", 2).unwrap();
    log.commit("a", "quick", 9).unwrap();
    log.trim("a", 5).unwrap();
    let info = log.info("a").unwrap();
    let missing = ["late", "quick", "new"].map(|consumer| info.missing_of(consumer));
    assert_eq!(missing, [Some(2..5), None, None]);
    assert_eq!((info.next_of("late"), info.next_of("quick")), (5, 9));
    let lags: Vec<u64> = info.consumers.iter().map(|consumer| consumer.lag).collect();
    assert_eq!(lags, [5, 1], "removed records do not count");
    log.commit("a", "late", 5).unwrap();
    assert_eq!(log.info("a").unwrap().missing_of("late"), None);
}

#[test]
fn retention_of_the_log_is_told_too() {
    let disk = SimDisk::new(1);
    let mut retaining = config();
    retaining.retain_bytes = Some(256 << 10);
    let log = StreamLog::open_on(sim(&disk), retaining).unwrap();
    create(&log, &["a"]);
    log.append("a", &["x"; 10]).unwrap();
    log.commit("a", "late", 7).unwrap();
    log.commit_log("archive", Lsn::new(5)).unwrap();
    for _ in 0..20 {
        log.append("a", &[[b'x'; 5000]; 10]).unwrap();
        log.checkpoint().unwrap();
    }
    let first_lsn = log.log().first_lsn();
    let info = log.info("a").unwrap();
    assert!(first_lsn > Lsn::new(20), "retention has dropped segments");
    assert_eq!(info.missing_of("late"), Some(7..info.sequences.start));
    assert_eq!(info.consumers[0].lag, info.sequences.end - info.sequences.start);
    let archive = &log.log_consumers().unwrap()[0];
    assert_eq!((archive.next, archive.lag), (5, log.log().end_lsn().since(first_lsn)));
}

#[test]
fn a_position_that_only_advances_does_not_go_back() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["x"; 10]).unwrap();
    let position = |log: &StreamLog| log.info("a").unwrap().consumers[0].next;
    let advance = |next| log.append_all(&[StreamAppend::to("a").advancing("mailer", next)]);
    for next in [0, 6, 6] {
        advance(next).unwrap();
    }
    let refused = advance(4).unwrap_err();
    assert!(matches!(refused, StreamError::Behind { next: 4, position: 6, .. }), "{refused}");
    assert!(matches!(advance(11), Err(StreamError::OutOfRange { .. })));
    // To process records again on purpose.
    log.commit("a", "mailer", 4).unwrap();
    assert_eq!(position(&log), 4);
    let of_log = |next| log.append_all(&[StreamAppend::to_log().advancing("archive", next)]);
    of_log(3).unwrap();
    assert!(matches!(of_log(2), Err(StreamError::Behind { next: 2, position: 3, .. })));
}

/// H7. Only a full table makes space for a new consumer.
#[test]
fn an_idle_consumer_keeps_its_position() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["x"; 10]).unwrap();
    let positions = |log: &StreamLog| -> Vec<(String, u64)> {
        let consumers = log.info("a").unwrap().consumers.into_iter();
        consumers.map(|consumer| (consumer.name, consumer.next)).collect()
    };
    log.commit("a", "yearly", 4).unwrap();
    log.commit_log("archive", Lsn::new(3)).unwrap();
    disk.pass_ms(31 * DAY_MS);
    log.commit("a", "mailer", 7).unwrap();
    log.commit_log("index", Lsn::new(5)).unwrap();
    let expected = [("mailer".to_owned(), 7), ("yearly".to_owned(), 4)];
    assert_eq!(positions(&log), expected);
    assert_eq!(log.log_consumers().unwrap().len(), 2);
    drop(log);
    let log = open(&disk);
    assert_eq!(positions(&log), expected);
    // More than one append can renew.
    for n in 0..800 {
        log.commit("a", &format!("job-{n}"), 1).unwrap();
    }
    for (days, next) in [(31, 8), (0, 9), (100, 10), (31, 9)] {
        disk.pass_ms(days * DAY_MS);
        log.commit("a", "mailer", next).unwrap();
        assert_eq!(positions(&log).len(), 802);
    }
    drop(log);
    assert_eq!(positions(&open(&disk)).len(), 802);
}

#[test]
fn dropping_unused_segments_waits_for_consumers_of_the_log() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    for lsn in 2..200 {
        log.append("a", &[vec![b'x'; 5000]]).unwrap();
        if lsn == 100 {
            log.commit_log("archive", Lsn::new(60)).unwrap();
            log.checkpoint().unwrap();
        }
    }
    log.trim("a", 190).unwrap();
    let first_lsn = log.drop_unused().unwrap();
    assert!((Lsn::new(40)..=Lsn::new(60)).contains(&first_lsn), "{first_lsn}");
    log.append_all(&[StreamAppend::to_log().removing_consumer("archive")]).unwrap();
    assert!(log.drop_unused().unwrap() > Lsn::new(60));
}

/// The new stream has more records than the old one had.
#[test]
fn readers_do_not_continue_in_another_stream_of_this_name() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    log.append("a", &["old"; 3]).unwrap();
    log.commit("a", "mailer", 2).unwrap();
    let mut tail = log.tail("a", 3).unwrap();
    let mut reader = StreamReader::open_on(sim(&disk)).unwrap();
    let mut elsewhere = reader.read("a", 3).unwrap();
    assert!(elsewhere.next_record().unwrap().is_none());
    log.delete("a").unwrap();
    log.create("a", StreamSettings::default()).unwrap();
    log.append("a", &["new"; 9]).unwrap();
    reader.refresh().unwrap();
    for next in [tail.next_record(), elsewhere.next_record()] {
        assert!(matches!(next, Err(StreamError::Deleted(_))), "{next:?}");
    }
    assert_eq!(log.info("a").unwrap().next_of("mailer"), 0, "its position was in the old stream");
}
