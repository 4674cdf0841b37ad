//! Backups whose manifest omits objects, or whose checkpoints or batches are damaged.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    Checkpoint, Kept, RestoreError, RestoreOptions, Restored, Verified, prune, restore, verify,
};
use cairnlog_engine::{LogReader, Lsn};

use super::{Fixture, doom_records_before, hooked, prune_all, streams_in};

const MANIFESTS: [&str; 2] = ["manifest.json", "manifest-copy.json"];

fn verified(fixture: &Fixture) -> Verified {
    verify(&*fixture.store, true, &mut |_| ()).unwrap()
}

/// Restores the backup, and checks that the result has the streams of the log.
fn restored_whole(fixture: &Fixture, salvages: bool) -> Restored {
    let directory = fixture.new_path();
    let options = RestoreOptions::default().with_salvage(salvages);
    let restored = restore(&*fixture.store, &directory, options, &mut |_| ()).unwrap();
    assert!(streams_in(&directory) == streams_in(&fixture.directory()));
    restored
}

#[test]
fn a_manifest_that_was_put_back_is_reported() {
    // Without a newer spare copy, the times of the files tell, which needs Unix.
    for names in [&MANIFESTS[..1], &MANIFESTS[..if cfg!(unix) { 2 } else { 1 }]] {
        let fixture = Fixture::paused();
        fixture.append("kept", b"one");
        fixture.back_up();
        let old_end_lsn = fixture.end_lsn();
        let (old, _) = fixture.store.get(MANIFESTS[0]).unwrap().unwrap();
        fixture.fill("later", 12);
        fixture.back_up();
        // The objects that later ones have absorbed are due for deletion.
        for (name, _) in fixture.manifest().removed {
            fixture.store.delete(&name).unwrap();
        }
        std::thread::sleep(Duration::from_millis(20));
        names.iter().for_each(|name| fixture.store.put(name, old.clone()).unwrap());

        let found = verified(&fixture).damaged.pop().unwrap();
        assert!(found.name == MANIFESTS[0] && found.fault.starts_with("outdated"), "{found:?}");
        let refused = fixture.restore_from(&*fixture.store, RestoreOptions::default());
        let Err(RestoreError::Outdated { lsns, .. }) = refused else { panic!("{refused:?}") };
        assert_eq!(lsns, old_end_lsn..fixture.end_lsn());
        let salvaged = restored_whole(&fixture, true);
        assert!(salvaged.has_outdated_manifest && salvaged.lost.is_empty(), "{salvaged:?}");

        fixture.back_up();
        assert_eq!(verified(&fixture).damaged, []);
    }
}

/// A copy that uploads its objects, and then fails to store the manifest.
fn interrupt_a_copy(fixture: &Fixture) {
    let store = hooked(&fixture.store, |operation, name, _| {
        operation == "read" || !MANIFESTS.contains(&name)
    });
    fixture.copy_to(store, false).unwrap_err();
}

#[test]
fn an_interrupted_copy_is_no_fault_and_its_records_are_restored() {
    let fixture = Fixture::paused();
    for _ in 0..3 {
        fixture.fill("early", 3);
        fixture.back_up();
    }
    let listed_end_lsn = fixture.end_lsn();
    fixture.append("kept", b"late");
    interrupt_a_copy(&fixture);
    for is_pruned in [false, true] {
        if is_pruned {
            std::thread::sleep(Duration::from_millis(20));
            assert!(!prune_all(&*fixture.store).unwrap().objects.is_empty());
        }
        let found = verified(&fixture);
        assert!(found.damaged.is_empty() && found.unlisted_objects == 1, "{found:?}");
        let restored = restored_whole(&fixture, false);
        assert_eq!(restored.unlisted, Some(listed_end_lsn..fixture.end_lsn()));
    }
}

#[test]
fn only_objects_that_continue_the_backup_count() {
    let (fixture, other) = (Fixture::paused(), Fixture::paused());
    fixture.fill("kept", 2);
    fixture.back_up();
    other.fill("foreign", 12);
    other.copy_to(Arc::clone(&other.store), false).unwrap();
    for object in &other.manifest().spans[0].objects {
        let (bytes, _) = other.store.get(&object.name()).unwrap().unwrap();
        fixture.store.put(&object.name(), bytes).unwrap();
    }
    let before = fixture.store.list("segments").unwrap();
    fixture.append("kept", b"late");
    interrupt_a_copy(&fixture);
    let names = fixture.store.list("segments").unwrap();
    let name = format!("segments/{}", names.iter().find(|name| !before.contains(name)).unwrap());
    let (mut bytes, _) = fixture.store.get(&name).unwrap().unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fixture.store.put(&name, bytes).unwrap();

    let found = verified(&fixture);
    assert!(found.damaged.is_empty() && found.unlisted_objects == 0, "{found:?}");
}

#[test]
fn an_older_checkpoint_replaces_a_damaged_one() {
    let fixture = Fixture::paused();
    for _ in 0..3 {
        (0..12).for_each(|_| fixture.append("short-lived", &[7; 7000]));
        fixture.log.delete("short-lived").unwrap();
        fixture.back_up();
    }
    fixture.append("kept", b"last");
    fixture.copy_to(Arc::clone(&fixture.store), false).unwrap();
    doom_records_before(&*fixture.store, 2);
    prune(&*fixture.store, Kept { checkpoints: 2, time: None }, true, &mut |_| ()).unwrap();
    let checkpoints = fixture.manifest().spans.remove(0).checkpoints;
    let names: Vec<_> = checkpoints.iter().flat_map(Checkpoint::names).collect();

    fixture.store.put(&names[1], b"rot".to_vec()).unwrap();
    assert_eq!(restored_whole(&fixture, false).damaged_checkpoints, &names[1..]);

    fixture.store.delete(&names[0]).unwrap();
    let options = RestoreOptions::default();
    let refused = fixture.restore_from(&*fixture.store, options);
    assert!(matches!(refused, Err(RestoreError::Damaged { .. })), "{refused:?}");
    let salvage = options.with_salvage(true);
    let salvaged = restore(&*fixture.store, &fixture.new_path(), salvage, &mut |_| ()).unwrap();
    assert!(salvaged.lacks_checkpoint);
}

#[test]
fn a_flipped_bit_costs_only_its_batch() {
    let fixture = Fixture::uncompressed();
    (0..40).for_each(|number| fixture.append("kept", &[number; 100]));
    fixture.back_up();
    let object = fixture.manifest().spans[0].objects[1].clone();
    let (intact, _) = fixture.store.get(&object.name()).unwrap().unwrap();
    // The header of the segment, the header of a batch, and the body of the last one.
    for offset in [20, 3 * 4096 + 20, intact.len() - 1] {
        let mut damaged = intact.clone();
        damaged[offset] ^= 1;
        fixture.store.put(&object.name(), damaged).unwrap();
        let directory = fixture.new_path();
        let salvage = RestoreOptions::default().with_salvage(true);
        let lost = restore(&*fixture.store, &directory, salvage, &mut |_| ()).unwrap().lost;
        assert!(lost.len() == 1 && lost[0].end.since(lost[0].start) == 1, "{offset}: {lost:?}");
        let reader = LogReader::open(&directory).unwrap();
        for lsns in [Lsn::FIRST..lost[0].start, lost[0].end..fixture.end_lsn()] {
            let count = reader.iter(lsns.clone()).unwrap().map(Result::unwrap).count();
            assert_eq!(count as u64, lsns.end.since(lsns.start));
        }
    }
}
