//! Records that fence or trim their stream.

use cairnlog_engine::Lsn;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    Command, KeyOptions, NewRecord, StreamAppend, StreamError, StreamLog, StreamSettings,
};

use super::{create, open, read_all, records_of, remove_checkpoints_and_index};

fn command(log: &StreamLog, command: Command<'_>) {
    log.append_all(&[StreamAppend::to("a").command(command, None)]).expect("it is valid");
}

fn append_with_token(log: &StreamLog, token: &str) -> Result<(), StreamError> {
    log.append_all(&[StreamAppend::to("a").record("x").with_fencing_token(token)]).map(drop)
}

#[test]
fn a_fence_stops_only_appends_with_another_token() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    command(&log, Command::Fence("new"));
    let fenced = StreamError::FencingToken { name: "a".to_owned(), token: "new".to_owned() };
    assert_eq!(append_with_token(&log, "old"), Err(fenced.clone()));
    assert_eq!(append_with_token(&log, ""), Err(fenced));
    append_with_token(&log, "new").unwrap();
    assert_eq!(log.append("a", &["without a token"]), Ok(2..3));

    let fence = &records_of(&log, "a")[0];
    assert_eq!(fence.envelope().command(), Some(Command::Fence("new")));
    assert_eq!(NewRecord::copy_of(fence.envelope(), fence), None);

    command(&log, Command::Fence(""));
    append_with_token(&log, "").unwrap();
    let long = "x".repeat(37);
    let refused = log.append_all(&[StreamAppend::to("a").command(Command::Fence(&long), None)]);
    assert!(matches!(refused, Err(StreamError::InvalidRecord { record: 0, .. })), "{refused:?}");
}

/// The table is rebuilt from operations, never from envelopes.
#[test]
fn a_fence_outlives_its_record() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["a"]);
    command(&log, Command::Fence("writer"));
    command(&log, Command::Trim(2));
    log.close().unwrap();
    for _ in 0..2 {
        let log = open(&disk);
        let info = log.info("a").unwrap();
        assert_eq!((info.sequences, &*info.fencing_token), (2..2, "writer"));
        log.close().unwrap();
        remove_checkpoints_and_index(&disk);
    }
}

#[test]
fn a_change_that_expects_other_settings_is_refused() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    let set = |expected, keys, bytes: u64| {
        let part = StreamAppend::to("a").expecting_settings(expected, keys);
        log.append_all(&[part.setting(StreamSettings::default().retain_bytes(bytes))]).map(drop)
    };
    let current = || log.info("a").unwrap().settings;
    set(StreamSettings::default(), None, 100).unwrap();

    assert_eq!(set(StreamSettings::default(), None, 200), Err(StreamError::settings_changed()));
    let keys = Some(KeyOptions::default());
    assert_eq!(set(current(), keys, 200), Err(StreamError::settings_changed()));
    assert_eq!(current().retain_bytes, Some(100));
    set(current(), None, 200).unwrap();
}

#[test]
fn a_branch_has_no_fencing_token() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    command(&log, Command::Fence("writer"));
    let branch = StreamAppend::to("b").creating_new(StreamSettings::default());
    log.append_all(&[branch.branching("a", None)]).unwrap();
    let info = log.info("b").unwrap();
    assert_eq!((info.sequences, &*info.fencing_token), (0..1, ""));
}

#[test]
fn a_trim_reaches_at_most_its_command() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    log.append("a", &["0", "1", "2"]).unwrap();
    command(&log, Command::Trim(2));
    command(&log, Command::Trim(1));
    assert_eq!(read_all(&log, "a"), ["2", "", ""]);

    let part = StreamAppend::to("a").record("5").command(Command::Trim(u64::MAX), None);
    assert_eq!(log.append_all(&[part.record("7")]).unwrap().pop(), Some(5..8));
    assert_eq!(log.info("a").unwrap().sequences, 7..8);
    assert_eq!(read_all(&log, "a"), ["7"]);
}

#[test]
fn a_trim_command_frees_only_the_segments_before_it() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    let body = "x".repeat(2000);
    for _ in 0..150 {
        log.append("a", &[&body]).unwrap();
    }
    command(&log, Command::Trim(100));
    // Two checkpoints are kept, and what comes after the older one.
    log.checkpoint().unwrap();
    log.append("a", &["last"]).unwrap();
    assert!(log.drop_unused().unwrap() > Lsn::new(50));
    assert_eq!(records_of(&log, "a").len(), 52);
}

/// The description of an append comes from a client, so its hint may contradict its commands.
#[test]
fn a_wrong_hint_removes_no_record() {
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    for body in ["0", "1", "2", "3"] {
        log.append("a", &[body]).unwrap();
    }
    let trim = |first| StreamAppend::to("a").command(Command::Trim(first), None);
    let described = StreamAppend::described(&trim(3).description()).unwrap();
    log.append_all(&[described.with_records_of(&trim(1))]).unwrap();
    assert_eq!(read_all(&log, "a"), ["1", "2", "3", ""]);
}
