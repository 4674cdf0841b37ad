//! A log that shares the streams with others.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{LogEntry, LogList, StreamAppend, StreamError, StreamSettings};

use super::{create, open, read_all};

pub(super) fn entry(number: u32, folder: &str, first: u32, count: u32) -> LogEntry {
    let log_id = u128::from(number);
    let folder = Some(folder.to_owned());
    LogEntry { number, log_id, folder, first, count, retain_seconds: None, retain_bytes: None }
}

#[test]
fn new_streams_begin_where_the_list_says() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["debug/old", "orders"]);
    let list = LogList { version: 1, logs: vec![entry(2, "debug/", 2, 1)] };
    let set = |list: &LogList| log.append_all(&[StreamAppend::set_logs(1, list)]).map(drop);
    let wrong = LogList { version: 1, logs: vec![entry(2, "debug", 2, 1)] };
    assert!(matches!(set(&wrong), Err(StreamError::Setting { .. })));
    set(&list).unwrap();
    let end_lsn = log.log().end_lsn();
    set(&list).unwrap();
    assert_eq!(log.log().end_lsn(), end_lsn, "it is known");
    assert!(matches!(set(&LogList::default()), Err(StreamError::Setting { .. })));

    let checked = |log: &cairnlog_engine::streams::StreamLog| {
        let elsewhere = log.create("debug/new", StreamSettings::default()).unwrap_err();
        assert_eq!(
            elsewhere.to_string(),
            r#"the stream "debug/new" is in log 2: send the request to that log"#
        );
        assert_eq!(log.append("debug/new", &["x"]).unwrap_err(), elsewhere);
        assert_eq!(log.info("debug/new").unwrap_err(), elsewhere);
        // Streams stay where they are.
        let both =
            [StreamAppend::to("debug/old").record("x"), StreamAppend::to("orders").record("y")];
        log.append_all(&both).unwrap();
        let branch = |name: &'static str, source: &'static str| {
            let create = StreamAppend::to(name).creating_new(StreamSettings::default());
            log.append_all(&[create.branching(source, None)]).map(drop)
        };
        let refused = branch("debug/branch", "orders").unwrap_err().to_string();
        assert!(refused.contains("such as \"orders/NAME\""), "{refused}");
        let refused = branch("debug/branch", "debug/old").unwrap_err().to_string();
        assert!(refused.contains("a name with a prefix that is assigned to log 1"), "{refused}");
        // The other log may have both the name and the source.
        assert_eq!(branch("debug/new", "debug/source").unwrap_err(), elsewhere);
        branch("branch", "debug/old").unwrap();
        log.delete("branch").unwrap();
    };
    checked(&log);
    drop(log);
    // From the records, and from a checkpoint.
    let log = open(&disk);
    checked(&log);
    log.close().unwrap();
    let log = open(&disk);
    checked(&log);
    assert_eq!(read_all(&log, "orders"), ["y", "y", "y"]);
    log.delete("debug/old").unwrap();
    assert!(matches!(log.info("debug/old"), Err(StreamError::InLog { log: 2, .. })));
}

#[test]
fn streams_are_not_together_by_chance() {
    let log = open(&SimDisk::new(1));
    let list = LogList { version: 3, logs: vec![entry(2, "s/", 2, 2), entry(3, "s/", 2, 2)] };
    log.append_all(&[StreamAppend::set_logs(3, &list)]).unwrap();
    let mut here = (0..).map(|n| format!("s/{n}")).filter(|name| list.log_of(name) == 3);
    let one = here.next().unwrap();
    let other = here.next().unwrap();
    create(&log, &[&one, &other]);
    let append = |name: &str| {
        let parts = [StreamAppend::to(&one).record("x"), StreamAppend::to(name).record("y")];
        log.append_all(&parts).map(drop)
    };
    assert!(matches!(append(&other), Err(StreamError::SeveralLogs(_))));
    let near = format!("{one}/items");
    create(&log, &[&near]);
    append(&near).unwrap();
}

/// A cut may have removed a newer list.
#[test]
fn a_log_that_was_cut_back_waits_for_the_newest_list() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    let list = LogList { version: 1, logs: vec![entry(2, "debug/", 2, 1)] };
    let set = || StreamAppend::set_logs(1, &list);
    log.append_all(&[set()]).unwrap();
    create(&log, &["old", "lost"]);
    log.close().unwrap();
    let config = crate::common::config();
    let (plain, _) = cairnlog_engine::Log::open_on(crate::common::sim(&disk), config).unwrap();
    let last = cairnlog_engine::Lsn::new(plain.end_lsn().get() - 1);
    plain.truncate(last).unwrap();
    plain.close().unwrap();
    let log = open(&disk);
    assert_eq!(log.create("new", StreamSettings::default()), Err(StreamError::OldList));
    log.append("old", &["x"]).unwrap();
    log.append_all(&[set()]).unwrap();
    create(&log, &["new"]);
}
