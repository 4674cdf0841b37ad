//! Restores from a backup with compacted objects.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    Checkpoint, Copier, DirectorySource, Kept, RestoreError, RestoreOptions, Target, prune, restore,
};
use cairnlog_engine::streams::StreamLog;
use cairnlog_engine::{Lsn, offline};
use cairnlog_format::segment::file_name;

use super::{Fixture, config, hooked, prune_all, store_at, streams_in};

fn to(target: Target) -> RestoreOptions {
    RestoreOptions::default().with_target(target)
}

#[test]
fn a_point_before_the_horizon_is_refused() {
    let fixture = Fixture::with_deleted_stream();
    let horizon_lsn = fixture.end_lsn();
    let at_horizon = streams_in(&fixture.directory());
    prune_all(&*fixture.store).unwrap();
    fixture.log.delete("later").unwrap();
    fixture.back_up();

    // This time lies in the second segment or before it, and both are compacted.
    let time_ms = at_horizon["kept"][7].2;
    for target in [
        Target::Lsn(Lsn::new(5)),
        Target::Lsn(Lsn::new(horizon_lsn.get() - 1)),
        Target::Time(time_ms),
    ] {
        for salvages in [false, true] {
            let result = fixture.restore_from(&*fixture.store, to(target).with_salvage(salvages));
            let Err(RestoreError::Unavailable(text)) = result else {
                panic!("{target:?}: {result:?}")
            };
            assert!(text.contains(&format!("is LSN {horizon_lsn}, or a time after")), "{text}");
        }
    }
    let checkpoint_ms = fixture.manifest().spans[0].checkpoints[0].time_ms;
    for target in [Target::Lsn(horizon_lsn), Target::Time(checkpoint_ms + 1)] {
        let restored = fixture.restore_from(&*fixture.store, to(target)).unwrap();
        assert!(streams_in(&restored) == at_horizon, "{target:?}");
    }
}

#[test]
fn a_restored_log_has_the_horizon_and_goes_on() {
    let fixture = Fixture::with_deleted_stream();
    let horizon_lsn = fixture.end_lsn();
    prune_all(&*fixture.store).unwrap();
    // The log ends at its horizon, or has a second checkpoint after it.
    for _ in 0..2 {
        let restored = fixture.restore_from(&*fixture.store, RestoreOptions::default()).unwrap();
        let report = offline::verify(&restored, &mut |_, _| ()).unwrap();
        assert!(report.is_whole(), "{report:?}");
        let first = restored.join(file_name(1));
        assert!(std::fs::metadata(first).unwrap().len() < 60 << 10, "it is packed");

        let log = StreamLog::open(&restored, config()).unwrap();
        assert_eq!(log.compaction().horizon_lsn, horizon_lsn);
        log.append("kept", &["after the restore"]).unwrap();
        log.close().unwrap();
        let store = store_at(&fixture.new_path());
        let mut source = DirectorySource::open(&restored).unwrap();
        Copier::new(Arc::clone(&store)).copy(&mut source, false, &mut |_| ()).unwrap();
        let again = fixture.restore_from(&*store, RestoreOptions::default()).unwrap();
        assert!(streams_in(&again) == streams_in(&restored));

        fixture.fill("later", 1);
        fixture.back_up();
    }
}

#[test]
fn an_interrupted_restore_through_gaps_continues() {
    let fixture = Fixture::with_deleted_stream();
    prune_all(&*fixture.store).unwrap();
    let directory = fixture.new_path();
    for object in &fixture.manifest().spans[0].objects {
        let missing = object.name();
        let store = hooked(&fixture.store, move |_, name, _| name != missing);
        restore(&*store, &directory, RestoreOptions::default(), &mut |_| ()).unwrap_err();
    }
    restore(&*fixture.store, &directory, RestoreOptions::default(), &mut |_| ()).unwrap();
    assert!(streams_in(&directory) == streams_in(&fixture.directory()));
}

#[test]
fn salvage_needs_a_checkpoint_after_the_horizon() {
    let fixture = Fixture::with_deleted_stream();
    fixture.fill("later", 1);
    fixture.back_up();
    let kept = Kept { checkpoints: 2, time: Some(Duration::ZERO) };
    assert!(prune(&*fixture.store, kept, true, &mut |_| ()).unwrap().compacted_objects > 0);

    let salvage = RestoreOptions::default().with_salvage(true);
    let checkpoints = fixture.manifest().spans.remove(0).checkpoints;
    let names: Vec<_> = checkpoints.iter().flat_map(Checkpoint::names).collect();
    fixture.store.delete(&names[0]).unwrap();
    let restored = fixture.restore_from(&*fixture.store, salvage).unwrap();
    assert!(streams_in(&restored) == streams_in(&fixture.directory()));

    fixture.store.delete(&names[1]).unwrap();
    let error = fixture.restore_from(&*fixture.store, salvage).unwrap_err().to_string();
    assert!(error.contains("has no intact checkpoint"), "{error}");
}

#[test]
fn salvage_reaches_the_horizon_without_the_last_object() {
    let fixture = Fixture::with_deleted_stream();
    prune_all(&*fixture.store).unwrap();
    let last = fixture.manifest().spans.remove(0).objects.pop().unwrap();
    fixture.store.delete(&last.name()).unwrap();

    let directory = fixture.new_path();
    let salvage = RestoreOptions::default().with_salvage(true);
    let restored = restore(&*fixture.store, &directory, salvage, &mut |_| ()).unwrap();
    assert_eq!(restored.lost, [last.start.lsn..last.end.lsn]);
    let log = StreamLog::open(&directory, config()).unwrap();
    assert_eq!(log.read("kept", 0).unwrap().next().unwrap().unwrap().record.bytes(), b"turn 0");
}
