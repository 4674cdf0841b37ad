//! The cleaner and the erasure of a key stop at the stable end.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{Cleaner, CleaningLimits, CleaningStep};
use cairnlog_engine::streams::{KeyOptions, OptionsChange, StreamAppend};

use super::fixture::{Leader, Writer, records};
use crate::streams::{create, open};

fn keyed_leader() -> Leader {
    let leader = Leader::new();
    let options = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    leader.run([StreamAppend::to("s").configuring(options)]);
    leader
}

fn new_cleaner() -> Cleaner {
    Cleaner::new(CleaningLimits {
        records_per_step: 1,
        ranges_per_operation: 1,
        due_records_min: 3,
        ..CleaningLimits::default()
    })
}

/// Calls `meanwhile` after each step. Returns whether there was a pass, and it has succeeded.
fn run_pass(leader: &Leader, mut cleaner: Cleaner, meanwhile: impl Fn()) -> bool {
    for _ in 0..1000 {
        let step = cleaner.step(&leader.streams).unwrap();
        meanwhile();
        match step {
            CleaningStep::Submit(due) => leader.apply(&[due]),
            CleaningStep::Worked | CleaningStep::AwaitCommit => {}
            CleaningStep::Pause { ms } => leader.node.disk.pass_ms(ms),
            step => return matches!(step, CleaningStep::Done { .. }),
        }
    }
    panic!("the pass does not end");
}

fn clean(leader: &Leader, meanwhile: impl Fn()) -> String {
    let mut cleaner = new_cleaner();
    cleaner.request(&leader.streams, "s").unwrap();
    assert!(run_pass(leader, cleaner, meanwhile));
    leader.text("s")
}

/// PASS-6.
#[test]
fn an_open_record_supersedes_nothing() {
    let leader = keyed_leader();
    let x = leader.start("x");
    leader.run([records("s", "aab"), x.send("s", "a"), records("s", "b")]);
    assert_eq!(clean(&leader, || ()), "abab");
    leader.run([x.abort()]);
    assert_eq!(clean(&leader, || ()), "ab|");
}

#[test]
fn a_pass_removes_all_markers_but_the_newest_record() {
    let leader = keyed_leader();
    let x = leader.start("x");
    for letters in ["a", "b", "a"] {
        leader.run([x.begin(), x.send("s", letters), x.commit()]);
    }
    assert_eq!(clean(&leader, || ()), "ba|");
}

#[test]
fn open_records_make_no_pass_due() {
    let leader = keyed_leader();
    let x = leader.start("x");
    leader.run([x.send("s", "aaaaaa")]);
    assert!(!run_pass(&leader, new_cleaner(), || ()));
    leader.run([x.commit()]);
    assert!(run_pass(&leader, new_cleaner(), || ()));
    assert_eq!(leader.text("s"), "a|");
}

#[test]
fn an_abort_cancels_no_pass() {
    let leader = keyed_leader();
    let x = leader.start("x");
    leader.run([records("s", "abacad"), x.send("s", "b")]);
    let text = clean(&leader, || leader.run([x.begin(), x.send("s", "c"), x.abort()]));
    assert_eq!(text.trim_end_matches('|'), "bcad");
}

#[test]
fn the_erasure_of_a_key_reports_records_after_the_stable_end() {
    let log = open(&SimDisk::new(1));
    create(&log, &["s"]);
    let x = log.start("x");
    log.run([records("s", "abc"), x.send("s", "ad")]);
    assert!(log.erase_key("s", b"b").unwrap().is_complete());
    let error = log.erase_key("s", b"a").unwrap_err();
    assert!(error.to_string().contains("a transaction is open from offset 3"), "{error}");
    assert_eq!(log.text("s"), "cad");

    log.run([x.commit()]);
    assert!(log.erase_key("s", b"a").unwrap().is_complete());
    assert_eq!(log.text("s"), "cd|");
}
