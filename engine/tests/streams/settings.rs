//! Settings, consumers and producers of streams.

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};
use cairnlog_engine::{Log, Lsn};

use super::{create, open, read_all};
use crate::common::{config, sim};

const DAY: u64 = 24 * 3600 * 1000;

/// Lets time pass while the log is open, and does what is due then.
fn wait(disk: &SimDisk, log: &StreamLog, time_ms: u64) {
    disk.pass_ms(time_ms);
    log.append("clock", &["tick"]).unwrap();
    disk.pass_ms(2000);
    log.append("clock", &["tick"]).unwrap();
}

#[test]
fn old_records_and_idle_streams_are_removed() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    let new = StreamSettings::default;
    log.create("aged", new().retain_seconds(3600)).unwrap();
    log.create("idle", new().expire_idle_seconds(10 * 24 * 3600)).unwrap();
    log.create("dated", new().expire_at_ms(log.log().newest_time_ms() + 20 * 24 * 3600 * 1000))
        .unwrap();
    for name in ["aged", "idle", "dated"] {
        log.append(name, &["old", "records"]).unwrap();
    }
    wait(&disk, &log, DAY);
    log.append("aged", &["new"]).unwrap();
    wait(&disk, &log, 60_000);
    assert_eq!(read_all(&log, "aged"), ["new"]);
    assert_eq!(read_all(&log, "idle").len() + read_all(&log, "dated").len(), 4);
    wait(&disk, &log, 11 * DAY);
    assert!(matches!(log.info("idle"), Err(StreamError::Expired(_))));
    assert!(read_all(&log, "aged").is_empty() && log.info("dated").is_ok());
    wait(&disk, &log, 10 * DAY);
    assert!(matches!(log.append("dated", &["x"]), Err(StreamError::Expired(_))));
    assert_eq!(log.append("aged", &["next"]).unwrap(), 3..4);
}

/// A record that is appended after the jump has the wrong date itself.
/// EXPIRY-1.
#[test]
fn a_clock_that_jumps_empties_no_stream() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("aged", StreamSettings::default().retain_seconds(30 * 24 * 3600)).unwrap();
    log.append("aged", &["kept"]).unwrap();
    wait(&disk, &log, 2000);
    disk.set_now_ms(disk.now_ms() + 400 * DAY);
    wait(&disk, &log, 2000);
    wait(&disk, &log, 60_000);
    assert_eq!(read_all(&log, "aged"), ["kept"]);
}

#[test]
fn a_long_stream_loses_its_oldest_records() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("a", StreamSettings::default().retain_bytes(10_000)).unwrap();
    for n in 0..50 {
        log.append("a", &[vec![b'x'; 1000]]).unwrap();
        if n % 5 == 0 {
            wait(&disk, &log, 2000);
        }
    }
    wait(&disk, &log, 2000);
    let info = log.info("a").unwrap();
    assert!(info.sequences == (39..50) || info.sequences == (40..50), "{info:?}");
    let unlimited = StreamSettings::default();
    log.set("a", unlimited.clone()).unwrap();
    log.append("a", &[vec![b'x'; 20_000]]).unwrap();
    wait(&disk, &log, 2000);
    assert_eq!(log.info("a").unwrap().sequences, info.sequences.start..51);
    assert_eq!(log.info("a").unwrap().settings, unlimited);
}

/// S4. Otherwise the restored data would be gone at once.
/// EXPIRY-2.
#[test]
fn a_restored_log_keeps_expired_streams() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("a", StreamSettings::default().expire_idle_seconds(3600)).unwrap();
    log.append("a", &["x"]).unwrap();
    wait(&disk, &log, 60_000);
    let end_lsn = log.log().end_lsn();
    wait(&disk, &log, DAY);
    assert!(matches!(log.info("a"), Err(StreamError::Expired(_))) && log.expires());
    log.close().unwrap();
    let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
    plain.truncate(end_lsn).unwrap();
    plain.close().unwrap();
    let log = open(&disk);
    wait(&disk, &log, DAY);
    assert_eq!((read_all(&log, "a"), log.expires()), (vec!["x".to_owned()], false));
    log.resume_expiry().unwrap();
    wait(&disk, &log, DAY);
    assert!(matches!(log.info("a"), Err(StreamError::Expired(_))) && log.expires());
}

#[test]
fn consumers_keep_their_positions() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["in", "out"]);
    log.append("in", &["1", "2", "3"]).unwrap();
    log.commit("in", "mailer", 1).unwrap();
    // The result and the position, both or none.
    let result = StreamAppend::to("out").record("2 is done");
    log.append_all(&[result, StreamAppend::to("in").committing("worker", 2)]).unwrap();
    log.commit_log("backup", Lsn::new(4)).unwrap();
    assert!(matches!(log.commit("in", "mailer", 4), Err(StreamError::OutOfRange { .. })));
    assert!(matches!(log.commit("in", "", 1), Err(StreamError::Client(_))));
    log.close().unwrap();
    let log = open(&disk);
    let positions = |log: &StreamLog| {
        let info = log.info("in").unwrap();
        info.consumers.into_iter().map(|c| (c.name, c.next, c.lag)).collect::<Vec<_>>()
    };
    assert_eq!(positions(&log), [("mailer".to_owned(), 1, 2), ("worker".to_owned(), 2, 1)]);
    assert_eq!(log.log_consumers().unwrap()[0].next, 4);
    log.close_stream("in").unwrap();
    log.commit("in", "worker", 3).unwrap();
    log.remove_consumer("in", "mailer").unwrap();
    assert_eq!(positions(&log), [("worker".to_owned(), 3, 0)]);
    for n in 0..999 {
        log.commit("in", &format!("more {n}"), 0).unwrap();
    }
    assert!(matches!(log.commit("in", "too many", 0), Err(StreamError::TooManyConsumers(1000))));
    disk.pass_ms(31 * DAY);
    log.commit("in", "after a month", 0).unwrap();
    assert_eq!(positions(&log).len(), 1);
}

#[test]
fn a_request_that_is_sent_again_changes_nothing() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    let send = |log: &StreamLog, epoch, number, text: &str| {
        let request = StreamAppend::to("a").record(text).by_producer("p", epoch, number);
        log.append_all(&[request]).map(|sequences| sequences[0].clone())
    };
    assert_eq!(send(&log, 0, 0, "one").unwrap(), 0..1);
    assert_eq!(send(&log, 0, 1, "two").unwrap(), 1..2);
    assert_eq!(send(&log, 0, 1, "two").unwrap(), 1..2);
    assert!(matches!(send(&log, 0, 3, "four"), Err(StreamError::Number { expected: 2, .. })));
    assert!(matches!(send(&log, 1, 1, "x"), Err(StreamError::Number { expected: 0, .. })));
    assert_eq!(send(&log, 1, 0, "three").unwrap(), 2..3);
    assert!(matches!(send(&log, 0, 2, "x"), Err(StreamError::Fenced { epoch: 1, .. })));
    // Also if the first attempt has changed what it depends on.
    let last =
        || [StreamAppend::to("a").record("end").by_producer("p", 1, 1).expecting(3).closing()];
    assert_eq!(log.append_all(&last()).unwrap()[0], 3..4);
    drop(log);
    let log = open(&disk);
    assert_eq!(log.append_all(&last()).unwrap()[0], 3..4);
    assert_eq!(read_all(&log, "a"), ["one", "two", "three", "end"]);
}

/// A request that is sent again gets its first response, over all streams of the append.
#[test]
fn a_request_is_one_append() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a", "b", "c"]);
    let both = |number| {
        let to = |name| StreamAppend::to(name).record("x").by_producer("p", 1, number);
        [to("a"), to("b"), StreamAppend::to("c").committing("worker", 0)]
    };
    assert_eq!(log.append_all(&both(0)), Ok(vec![0..1, 0..1, 0..0]));
    log.append("a", &["of another"]).unwrap();
    assert_eq!(log.append_all(&both(0)), Ok(vec![0..1, 0..1, 0..0]));
    assert_eq!(read_all(&log, "a").len() + read_all(&log, "b").len(), 3);
    // Parts of different appends, and records that a retry could not find.
    let a = StreamAppend::to("a").record("x").by_producer("p", 1, 0);
    let refused = log.append_all(&[a.clone(), StreamAppend::to("b").by_producer("p", 1, 1)]);
    assert!(matches!(refused, Err(StreamError::Number { expected: 1, .. })), "{refused:?}");
    let refused = log.append_all(&[a, StreamAppend::to("b").record("x")]);
    assert!(matches!(refused, Err(StreamError::Setting { .. })), "{refused:?}");
}

/// Otherwise the next open could not read the checkpoint.
#[test]
fn one_append_keeps_the_limits() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let names: Vec<String> = (0..1001).map(|n| format!("consumer {n}")).collect();
    let append = StreamAppend::to("a").creating(StreamSettings::default()).record("x");
    let all = names.iter().fold(append.clone(), |append, name| append.committing(name, 1));
    let refused = log.append_all(&[all]);
    assert!(matches!(refused, Err(StreamError::TooManyConsumers(1000))), "{refused:?}");
    for some in names[..1000].chunks(100) {
        let some = some.iter().fold(append.clone(), |append, name| append.committing(name, 1));
        log.append_all(&[some]).unwrap();
    }
    log.close().unwrap();
    let info = open(&disk).info("a").unwrap();
    assert_eq!(
        (info.consumers.len(), info.next_of("consumer 7"), info.next_of("new")),
        (1000, 1, 0)
    );
}

/// EXPIRY-3.
#[test]
fn an_outage_is_not_idleness() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["clock"]);
    log.create("idle", StreamSettings::default().expire_idle_seconds(600)).unwrap();
    log.close().unwrap();
    disk.pass_ms(DAY);
    let log = open(&disk);
    wait(&disk, &log, 60_000);
    assert!(log.info("idle").is_ok());
    wait(&disk, &log, 600_000);
    assert!(matches!(log.info("idle"), Err(StreamError::Expired(_))));
}
