//! Restores onto a disk that has no space for the objects as they are in the backup.

use std::path::{Path, PathBuf};

use cairnlog_backup::{RestoreError, RestoreOptions, Restored, Target, restore};
use cairnlog_engine::streams::StreamLog;
use cairnlog_engine::{Config, LogReader, Lsn, offline};

use super::{Fixture, config, hooked, streams_in};

fn within(free_bytes: u64) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.free_bytes_max = Some(free_bytes);
    options
}

fn file_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| entry.metadata().unwrap().len()).sum()
}

/// Restores the backup, and checks that the result is whole.
fn restored(fixture: &Fixture, options: RestoreOptions) -> (PathBuf, Restored) {
    let directory = fixture.new_path();
    let found = restore(&*fixture.store, &directory, options, &mut |_| ()).unwrap();
    let report = offline::verify(&directory, &mut |_, _| ()).unwrap();
    assert!(report.is_whole(), "{report:?}");
    (directory, found)
}

/// A log whose segments are much larger than an empty packed file.
fn fixture() -> Fixture {
    let mut config = Config::with_segment_bytes(256 << 10);
    config.fork_reserve_bytes = 0;
    config.parity = false;
    config.compact = Some(false);
    Fixture::with(config)
}

#[test]
fn a_log_is_packed_only_if_space_is_tight() {
    let fixture = fixture();
    (0..100).for_each(|_| fixture.append("text", &[b'x'; 50_000]));
    fixture.back_up();
    let (ample, found) = restored(&fixture, within(100 << 20));
    assert!(!found.is_packed && file_bytes(&ample) > 5 << 20);

    let (tight, found) = restored(&fixture, within(5 << 20));
    assert!(found.is_packed && found.thinned_lsn.is_none(), "{found:?}");
    assert!(file_bytes(&tight) < 2 << 20, "{}", file_bytes(&tight));
    assert!(streams_in(&tight) == streams_in(&fixture.directory()));
}

#[test]
fn a_restore_that_cannot_fit_writes_nothing() {
    let fixture = fixture();
    fixture.fill("noise", 100);
    fixture.back_up();
    let directory = fixture.new_path();
    let refused = restore(&*fixture.store, &directory, within(600 << 10), &mut |_| ());
    let Err(RestoreError::NoSpace { needed_bytes, free_bytes, .. }) = refused else {
        panic!("{refused:?}")
    };
    assert!(free_bytes == 600 << 10 && !directory.exists());
    let (fitting, _) = restored(&fixture, within(needed_bytes));
    assert!(file_bytes(&fitting) <= needed_bytes);
}

#[test]
fn a_tight_restore_to_an_earlier_point_has_what_lived_then() {
    let fixture = fixture();
    fixture.turn_compaction_on();
    fixture.fill("first", 100);
    fixture.log.delete("first").unwrap();
    fixture.fill("second", 30);
    fixture.back_up();
    let (earlier_lsn, earlier) = (fixture.end_lsn(), streams_in(&fixture.directory()));
    fixture.log.delete("second").unwrap();
    fixture.back_up();

    let options = within(1 << 20);
    let (directory, found) = restored(&fixture, options.with_target(Target::Lsn(earlier_lsn)));
    assert_eq!(found.thinned_lsn, Some(earlier_lsn));
    assert!(streams_in(&directory) == earlier);

    let (directory, _) = restored(&fixture, options);
    assert!(streams_in(&directory) == streams_in(&fixture.directory()));
    assert!(file_bytes(&directory) < 1 << 20, "{}", file_bytes(&directory));
    StreamLog::open(&directory, config()).unwrap().append("kept", &["more"]).unwrap();
}

#[test]
fn without_compaction_only_the_dead_start_is_left_out() {
    for has_plain_record in [false, true] {
        let fixture = fixture();
        if has_plain_record {
            fixture.log.log().append(b"of no stream").unwrap();
        }
        (0..20).for_each(|_| fixture.append("old", &[1; 50_000]));
        fixture.log.delete("old").unwrap();
        fixture.fill("middle", 40);
        fixture.log.delete("middle").unwrap();
        fixture.back_up();

        let (directory, found) = restored(&fixture, within(1500 << 10));
        assert_eq!(found.first_lsn == Lsn::FIRST, has_plain_record, "{found:?}");
        assert!(streams_in(&directory) == streams_in(&fixture.directory()));
        let reader = LogReader::open(&directory).unwrap();
        assert!(reader.iter(..).unwrap().all(|record| record.is_ok()), "there is no gap");
    }
}

#[test]
fn an_interrupted_restore_continues_with_another_layout() {
    let fixture = fixture();
    fixture.turn_compaction_on();
    (0..12).for_each(|_| fixture.append("old", &[1; 50_000]));
    fixture.fill("old", 60);
    fixture.log.delete("old").unwrap();
    fixture.back_up();
    let objects = fixture.manifest().spans.remove(0).objects;
    let missing = objects[objects.len() - 2].name();
    let (ample, tight) = (within(100 << 20), within(1 << 20));
    for (first, second) in [(ample, tight), (tight, ample), (tight, tight)] {
        let directory = fixture.new_path();
        let (missing, unfinished) = (missing.clone(), directory.join("restoring"));
        let store =
            hooked(&fixture.store, move |_, name, _| name != missing || !unfinished.exists());
        restore(&*store, &directory, first, &mut |_| ()).unwrap_err();
        restore(&*fixture.store, &directory, second, &mut |_| ()).unwrap();
        assert!(streams_in(&directory) == streams_in(&fixture.directory()));
    }
}
