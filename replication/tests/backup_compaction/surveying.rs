//! What a restore reports about the log that it has built.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{Copier, DirectorySource, RestoreOptions, Restored, Store, Target, restore};
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::streams::{StreamReader, StreamSettings};
use cairnlog_engine::{Log, LogReader, Lsn, offline};

use super::{Fixture, config, hooked, store_at};

fn flip_a_bit(store: &dyn Store, name: &str, offset: usize) {
    let (mut bytes, _) = store.get(name).unwrap().unwrap();
    bytes[offset] ^= 1;
    store.put(name, bytes).unwrap();
}

fn restored_from(fixture: &Fixture, options: RestoreOptions) -> Restored {
    restore(&*fixture.store, &fixture.new_path(), options, &mut |_| ()).unwrap()
}

#[test]
fn a_loss_of_the_source_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("log");
    let (log, _) = Log::open(&directory, config()).unwrap();
    (0..40).for_each(|number| _ = log.append(&[number; 100]).unwrap());
    log.close().unwrap();
    let segment = directory.join("00000000000000000001.seg");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[5 * 4096 + 150] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    offline::repair(&directory, true).unwrap();
    let lost = offline::verify(&directory, &mut |_, _| ()).unwrap().lost;
    assert_eq!(lost.len(), 1);

    let store = store_at(&folder.path().join("backup"));
    let mut source = DirectorySource::open(&directory).unwrap();
    Copier::new(Arc::clone(&store)).copy(&mut source, true, &mut |_| ()).unwrap();
    let lost_up_to = |name: &str, target| {
        let options = RestoreOptions::default().with_target(target);
        restore(&*store, &folder.path().join(name), options, &mut |_| ()).unwrap().lost
    };
    assert_eq!(lost_up_to("all", Target::End), lost, "SURVEY-1");
    assert!(lost_up_to("before", Target::Lsn(lost[0].start)).is_empty());
}

#[test]
fn a_loss_of_an_interrupted_salvage_is_reported() {
    let fixture = Fixture::uncompressed();
    (0..120).for_each(|number| fixture.append("kept", &[number; 100]));
    fixture.back_up();
    let objects = fixture.manifest().spans.remove(0).objects;
    flip_a_bit(&*fixture.store, &objects[1].name(), 3 * 4096 + 20);

    let directory = fixture.new_path();
    let (unreadable, unfinished) = (objects[6].name(), directory.join("restoring"));
    let store =
        hooked(&fixture.store, move |_, name, _| name != unreadable || !unfinished.exists());
    let options = RestoreOptions::default();
    restore(&*store, &directory, options.with_salvage(true), &mut |_| ()).unwrap_err();
    let restored = restore(&*fixture.store, &directory, options, &mut |_| ()).unwrap();
    assert_eq!(restored.lost.len(), 1, "SURVEY-1");
}

#[test]
fn a_salvage_finds_a_time_in_a_damaged_object() {
    let fixture = Fixture::uncompressed();
    (0..5).for_each(|number| fixture.append("kept", &[number; 100]));
    std::thread::sleep(Duration::from_millis(3));
    let (end_lsn, time_ms) = (fixture.end_lsn(), now_ms());
    std::thread::sleep(Duration::from_millis(3));
    (0..3).for_each(|number| fixture.append("kept", &[number; 100]));
    fixture.back_up();
    let name = fixture.manifest().spans[0].objects[0].name();
    flip_a_bit(&*fixture.store, &name, 4 * 4096 + 20);

    let directory = fixture.new_path();
    let options = RestoreOptions::default().with_target(Target::Time(time_ms)).with_salvage(true);
    let restored = restore(&*fixture.store, &directory, options, &mut |_| ()).unwrap();
    assert!(restored.end_lsn == end_lsn && restored.lost.len() == 1, "{restored:?}");
    let reader = LogReader::open(&directory).unwrap();
    assert!(reader.iter(restored.lost[0].end..end_lsn).unwrap().all(|record| record.is_ok()));
}

#[test]
fn expiry_is_that_of_the_restored_point() {
    let fixture = Fixture::paused();
    fixture.append("kept", b"one");
    fixture.back_up();
    let mut settings = StreamSettings::default();
    settings.retain_seconds = Some(3600);
    let before_lsn = fixture.end_lsn();
    fixture.log.create("hourly", settings).unwrap();
    let during_lsn = fixture.end_lsn();
    fixture.log.delete("hourly").unwrap();
    fixture.copy_to(Arc::clone(&fixture.store), false).unwrap();
    assert!(!StreamReader::some_expire(fixture.directory()).unwrap());

    let some_expire_at = |lsn: Lsn| {
        restored_from(&fixture, RestoreOptions::default().with_target(Target::Lsn(lsn))).some_expire
    };
    let lsns = [before_lsn, during_lsn, fixture.end_lsn()];
    assert_eq!(lsns.map(some_expire_at), [false, true, false]);
}
