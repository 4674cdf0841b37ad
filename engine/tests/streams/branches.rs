//! Streams that branch off others, and the conditions that their writers set.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};

use super::{create, open, read_all};

fn branch(log: &StreamLog, name: &str, source: &str, sequence: Option<u64>) {
    let new = StreamAppend::to(name).creating_new(StreamSettings::default());
    log.append_all(&[new.branching(source, sequence)]).expect("it branches off");
}

#[test]
fn a_branch_goes_its_own_way() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["main"]);
    log.append("main", &["0", "1", "2", "3"]).unwrap();
    branch(&log, "b", "main", Some(2));
    assert_eq!(log.append("b", &["b2"]).unwrap(), 2..3);
    log.append("main", &["4"]).unwrap();
    branch(&log, "c", "b", None);
    assert_eq!(log.append("c", &["c3", "c4"]).unwrap(), 3..5);
    branch(&log, "d", "c", Some(1));
    log.append("d", &["d1"]).unwrap();
    let check = |log: &StreamLog| {
        assert_eq!(read_all(log, "main"), ["0", "1", "2", "3", "4"]);
        assert_eq!(read_all(log, "b"), ["0", "1", "b2"]);
        assert_eq!(read_all(log, "c"), ["0", "1", "b2", "c3", "c4"]);
        assert_eq!(read_all(log, "d"), ["0", "d1"]);
        let from: Vec<String> = log.read("c", 2).unwrap().map(|r| text(&r.unwrap())).collect();
        assert_eq!(from, ["b2", "c3", "c4"]);
    };
    check(&log);
    log.close().unwrap();
    let log = open(&disk);
    check(&log);
    // Nothing that happens to the others changes it.
    log.trim("main", 4).unwrap();
    log.delete("b").unwrap();
    log.drop_unused().unwrap();
    assert_eq!(read_all(&log, "c"), ["0", "1", "b2", "c3", "c4"]);
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn a_deleted_source_keeps_its_name_for_its_branches() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["main"]);
    branch(&log, "b", "main", None);
    branch(&log, "c", "b", None);
    log.delete("main").unwrap();
    log.delete("b").unwrap();
    let refusal = |log: &StreamLog, name: &str| {
        log.create(name, StreamSettings::default()).expect_err("the name is taken")
    };
    assert_eq!(refusal(&log, "main"), StreamError::LeftToBranches("main".to_owned()));
    assert!(matches!(log.delete("b"), Err(StreamError::LeftToBranches(_))));
    assert!(matches!(log.read("b", 0), Err(StreamError::LeftToBranches(_))));
    assert_eq!(log.list("", None, 9).unwrap().len(), 1);
    log.close().unwrap();
    let log = open(&disk);
    assert!(matches!(refusal(&log, "b"), StreamError::LeftToBranches(_)));
    log.delete("c").unwrap();
    create(&log, &["main", "b", "c"]);
    assert_eq!(log.stream_count(), 3);
}

#[test]
fn impossible_branches_are_refused() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["main"]);
    log.append("main", &["0", "1"]).unwrap();
    log.trim("main", 1).unwrap();
    let refusal = |source: &str, sequence| {
        let new = StreamAppend::to("b").creating_new(StreamSettings::default());
        log.append_all(&[new.branching(source, sequence)]).expect_err("it cannot branch off")
    };
    assert!(matches!(refusal("none", None), StreamError::Unknown(_)));
    assert!(matches!(refusal("main", Some(3)), StreamError::OutOfRange { sequence: 3, .. }));
    assert!(matches!(refusal("main", Some(0)), StreamError::OutOfRange { sequence: 0, .. }));
    assert_eq!(log.stream_count(), 1);
}

#[test]
fn writers_set_conditions() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.create("json", StreamSettings::default().content_type("Application/JSON; charset=utf-8"))
        .unwrap();
    let append = |part: StreamAppend<'_>| log.append_all(&[part]).map(drop);
    let json = || StreamAppend::to("json");
    append(json().record("{\"a\": 1}").of_type("application/json").marked("09")).unwrap();
    let refused = append(json().record("1").marked("09")).unwrap_err();
    assert!(matches!(refused, StreamError::Mark { newest, .. } if newest == "09"));
    append(json().record("1").marked("10")).unwrap();
    let refused = append(json().record("1").of_type("text/plain")).unwrap_err();
    assert!(matches!(refused, StreamError::ContentType { .. }), "{refused}");
    for refused in [
        append(json().record("1").record("{")).unwrap_err(),
        log.append("json", &["1", "{"]).unwrap_err(),
    ] {
        assert!(matches!(refused, StreamError::NotJson { record: 1, .. }), "{refused}");
    }
    assert_eq!(read_all(&log, "json"), ["{\"a\": 1}", "1"]);
}
