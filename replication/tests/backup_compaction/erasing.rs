//! Erasures in a backup.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use cairnlog_backup::{BackupErasure, BackupError, Kept, Pruned, Store, prune, read_manifest};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamAppend;

use super::{
    Fixture, MARKER, doom_records_before, failing_after, files_in, files_with_marker, hooked,
    prune_all, store_at,
};

/// Erases what is dead now, and returns the `end_lsn`. Fills the segment, and takes a checkpoint.
fn append_erasure(fixture: &Fixture) -> Lsn {
    let end_lsn = fixture.end_lsn();
    fixture.log.append_all(&[StreamAppend::to_log().erasing(end_lsn)]).unwrap();
    fixture.fill("later", 6);
    fixture.log.checkpoint().unwrap();
    end_lsn
}

#[test]
fn an_erasure_leaves_the_marker_in_no_object() {
    let fixture = Fixture::paused();
    // The first segments have only live records, and one has a single dead one.
    fixture.fill("old", 8);
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.fill("old", 4);
    fixture.back_up();
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.log.delete(MARKER).unwrap();
    fixture.back_up();

    let erase = |end_lsn| fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap();
    assert_eq!(erase(fixture.end_lsn()), BackupErasure::NeedsCheckpoint);
    assert!(files_with_marker(&fixture.backup()).len() >= 3);
    let end_lsn = append_erasure(&fixture);
    for _ in 0..2 {
        assert_eq!(erase(end_lsn).restorable_from_lsn(), Some(fixture.end_lsn()));
        assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
        fixture.assert_restores(&*fixture.store);
    }
}

#[test]
fn an_erasure_keeps_later_restore_points() {
    let fixture = Fixture::with_deleted_stream();
    let checkpoint_lsn = fixture.end_lsn();
    fixture.log.delete("later").unwrap();
    fixture.back_up();
    // The deletion precedes the 13 records of the last `fill`, and the operation before them.
    let end_lsn = Lsn::new(checkpoint_lsn.get() - 14);
    let erased = fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap();
    assert_eq!(erased.restorable_from_lsn(), Some(checkpoint_lsn));
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
    assert_eq!(fixture.manifest().spans[0].checkpoints.len(), 2);
}

#[test]
fn an_erasure_removes_a_checkpoint_at_the_start_of_the_backup() {
    let fixture = Fixture::paused();
    fixture.fill(MARKER, 2);
    fixture.back_up();
    fixture.log.delete(MARKER).unwrap();
    fixture.back_up();
    let end_lsn = fixture.log.erase().unwrap().end_lsn;
    fixture.back_up();
    doom_records_before(&*fixture.store, 2);
    prune(&*fixture.store, Kept { checkpoints: 2, time: None }, true, &mut |_| ()).unwrap();
    // Only the checkpoint at the end of the erased segment is left, with the deleted name.
    assert_eq!(fixture.manifest().spans[0].start_place().lsn, end_lsn);
    assert_eq!(files_with_marker(&fixture.backup()).len(), 1);
    erase_marker(&fixture, end_lsn);
}

#[test]
fn an_erasure_needs_the_backup_of_its_log() {
    let fixture = Fixture::with_deleted_stream();
    let nowhere = fixture.new_path();
    let result = fixture.erase_in(store_at(&nowhere), fixture.end_lsn());
    assert!(matches!(result, Err(BackupError::Missing)) && !nowhere.exists(), "{result:?}");
    let result = Fixture::paused().erase_in(Arc::clone(&fixture.store), Lsn::new(5));
    assert!(matches!(result, Err(BackupError::AnotherLog(_))), "{result:?}");
}

#[test]
fn an_erasure_deletes_unlisted_objects() {
    let fixture = Fixture::with_deleted_stream();
    let end_lsn = append_erasure(&fixture);
    let first = fixture.manifest().spans[0].objects[0].name();
    let plain = files_in(&fixture.backup()).remove(&first).unwrap();

    // Another prune is about to list an object that it has compacted by the same checkpoint.
    let clone = fixture.clone_backup();
    fixture.erase_in(store_at(&clone), end_lsn).unwrap();
    let compacted = read_manifest(&*store_at(&clone)).unwrap().spans[0].objects[0].name();
    let horizon_lsn = fixture.end_lsn();
    let kept = [
        (format!("{first}-{horizon_lsn}-00000001"), files_in(&clone).remove(&compacted).unwrap()),
        (format!("segments/{:020}-0-8192-00000000", 99), b"a copier is ahead".to_vec()),
        (format!("checkpoints/{:020}-0-00000000", 9999), b"a copier is ahead".to_vec()),
    ];
    let unlisted = [
        format!("{first}.0badf00d.tmp"),
        format!("{first}-2-00000000"),
        // A copier has read it while the server compacted the segment.
        format!("{first}-{horizon_lsn}-00000000"),
        format!("segments/{:020}-0-8192-00000000", 1),
        format!("checkpoints/{:020}-0-00000000", 2),
    ];
    for name in &unlisted {
        fixture.store.put(name, plain.clone()).unwrap();
    }
    for (name, bytes) in &kept {
        fixture.store.put(name, bytes.clone()).unwrap();
    }

    fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap();
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
    let files = files_in(&fixture.backup());
    assert!(kept.iter().all(|(name, _)| files.contains_key(name)), "{:?}", files.keys());
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_store_that_forbids_deletion_never_counts_as_erased() {
    let fixture = Fixture::with_deleted_stream();
    let end_lsn = append_erasure(&fixture);
    let store = hooked(&fixture.store, |operation, _, _| operation != "delete");
    // Each attempt gets one step further, and the last ones find only unlisted objects.
    for _ in 0..4 {
        assert!(matches!(
            fixture.erase_in(Arc::clone(&store), end_lsn),
            Err(BackupError::Store(_))
        ));
    }
}

#[test]
#[ignore = "slow"]
fn an_interrupted_erasure_leaves_all_live_records() {
    let fixture = Fixture::with_deleted_stream();
    let end_lsn = append_erasure(&fixture);
    fixture.back_up();
    for count in 0.. {
        let backup = fixture.clone_backup();
        let store = store_at(&backup);
        let is_finished = fixture.erase_in(failing_after(&store, count), end_lsn).is_ok();
        fixture.assert_restores(&*store);
        if !is_finished {
            assert!(fixture.erase_in(store, end_lsn).unwrap().restorable_from_lsn().is_some());
        }
        assert_eq!(files_with_marker(&backup), [""; 0], "{count}");
        if is_finished {
            assert!(count > 8, "{count}");
            break;
        }
    }
}

/// The store of the fixture. `other_process` runs before its first such operation in `folder`.
fn overtaken(
    fixture: &Arc<Fixture>,
    (overtaken_operation, folder): (&'static str, &'static str),
    other_process: impl Fn(&Fixture) + Send + Sync + 'static,
) -> Arc<dyn Store> {
    let (shared, once) = (Arc::clone(fixture), Once::new());
    hooked(&fixture.store, move |operation, name, _| {
        if operation == overtaken_operation && name.starts_with(folder) {
            once.call_once(|| other_process(&shared));
        }
        true
    })
}

fn erase_marker(fixture: &Fixture, end_lsn: Lsn) {
    let erased = fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap();
    assert!(erased.restorable_from_lsn().is_some());
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
}

/// A backup in whose first checkpoint [`MARKER`] lives among dead records, and the `end_lsn` of an
/// erasure before the second one.
fn with_two_checkpoints() -> (Arc<Fixture>, Lsn) {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    for _ in 0..12 {
        fixture.fill("other", 1);
        fixture.append(MARKER, MARKER.as_bytes());
    }
    fixture.log.delete("other").unwrap();
    fixture.back_up();
    fixture.log.delete(MARKER).unwrap();
    let end_lsn = append_erasure(&fixture);
    fixture.back_up();
    (Arc::new(fixture), end_lsn)
}

fn prune_by_first_checkpoint(store: &dyn Store) -> Result<Pruned, BackupError> {
    prune(store, Kept { checkpoints: 2, time: Some(Duration::ZERO) }, true, &mut |_| ())
}

#[test]
fn an_erasure_follows_a_prune_that_overtakes_it() {
    for deletes in [false, true] {
        let (fixture, end_lsn) = with_two_checkpoints();
        // The prune lists its objects, and may stop before it has deleted the old ones.
        let store = overtaken(&fixture, ("read", "checkpoints/"), move |fixture| {
            let store =
                hooked(&fixture.store, move |operation, _, _| deletes || operation != "delete");
            assert_eq!(prune_by_first_checkpoint(&*store).is_ok(), deletes);
            assert!(fixture.manifest().spans[0].horizon_lsn() > Lsn::NONE);
        });
        assert!(fixture.erase_in(store, end_lsn).unwrap().restorable_from_lsn().is_some());
        assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
        fixture.assert_restores(&*fixture.store);
    }
}

#[test]
fn an_erasure_follows_a_later_one_that_overtakes_it() {
    let (fixture, end_lsn) = with_two_checkpoints();
    let store = overtaken(&fixture, ("write", "segments/"), |fixture| {
        let later_lsn = append_erasure(fixture);
        fixture.back_up();
        erase_marker(fixture, later_lsn);
    });
    assert!(fixture.erase_in(store, end_lsn).unwrap().restorable_from_lsn().is_some());
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_late_prune_leaves_no_erased_text() {
    let (fixture, end_lsn) = with_two_checkpoints();
    let store =
        overtaken(&fixture, ("write", "segments/"), move |fixture| erase_marker(fixture, end_lsn));
    let result = prune_by_first_checkpoint(&*store);
    assert!(matches!(result, Err(BackupError::Busy)), "{result:?}");
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_late_prune_deletes_an_upload_that_it_cannot_read_back() {
    let (fixture, end_lsn) = with_two_checkpoints();
    let late =
        overtaken(&fixture, ("write", "segments/"), move |fixture| erase_marker(fixture, end_lsn));
    let written = OnceLock::new();
    let store = hooked(&late, move |operation, name, _| {
        if operation == "write" && name.starts_with("segments/") {
            written.get_or_init(|| name.to_owned());
        }
        operation != "read" || written.get().is_none_or(|written| written != name)
    });
    let result = prune_by_first_checkpoint(&*store);
    assert!(matches!(result, Err(BackupError::Store(_))), "{result:?}");
    assert_eq!(files_with_marker(&fixture.backup()), [""; 0]);
}

#[test]
fn a_late_copy_leaves_no_erased_text() {
    for folder in ["segments/", "checkpoints/"] {
        let fixture = Arc::new(Fixture::paused());
        fixture.fill("old", 1);
        fixture.back_up();
        fixture.fill(MARKER, 2);
        fixture.log.checkpoint().unwrap();
        let store = overtaken(&fixture, ("write", folder), |fixture| {
            fixture.log.delete(MARKER).unwrap();
            erase_marker(fixture, append_erasure(fixture));
        });
        fixture.copy_to(store, true).unwrap();
        assert_eq!(files_with_marker(&fixture.backup()), [""; 0], "{folder}");
        fixture.assert_restores(&*fixture.store);
    }
}

#[test]
fn a_failed_copy_keeps_the_object_that_another_one_is_about_to_list() {
    let fixture = Arc::new(Fixture::with_deleted_stream());
    prune_all(&*fixture.store).unwrap();
    fixture.append("kept", b"both copy this record");
    let before = files_in(&fixture.backup()).len();
    let has_uploaded = AtomicBool::new(false);
    let failing = hooked(&fixture.store, move |operation, name, _| {
        let uploads = operation == "write" && name.starts_with("segments/");
        let is_after_upload = has_uploaded.fetch_or(uploads, Ordering::SeqCst);
        !is_after_upload || (operation, name) != ("write", "manifest.json")
    });
    fixture.copy_to(failing, false).unwrap_err();
    assert_eq!(files_in(&fixture.backup()).len(), before + 1);
}

/// Appends, trims and deletes at random, between copies, prunes and erasures.
#[test]
#[ignore = "long"]
fn a_backup_has_the_live_records_of_its_twin() {
    let seeds = std::env::var("CAIRNLOG_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let mut choices = [[0; 2]; 80];
        let mut random = blake3::Hasher::new().update(&u64::to_le_bytes(seed)).finalize_xof();
        random.fill(choices.as_flattened_mut());
        let fixture = Fixture::paused();
        fixture.turn_compaction_on();
        fixture.back_up();
        for [action, number] in choices {
            let stream = format!("stream/{}", number % 5);
            match (action % 16, fixture.log.info(&stream)) {
                (0 | 1, Ok(_)) => fixture.log.delete(&stream).unwrap(),
                (2 | 3, Ok(info)) => {
                    let sequence = info.sequences.start.midpoint(info.sequences.end);
                    fixture.log.trim(&stream, sequence).unwrap();
                }
                (4, _) => _ = fixture.copy_to(Arc::clone(&fixture.store), false).unwrap(),
                (5, _) => fixture.back_up(),
                (6, _) => _ = prune_all(&*fixture.store).unwrap(),
                (7, _) => {
                    let end_lsn = append_erasure(&fixture);
                    let erased = fixture.erase_in(Arc::clone(&fixture.store), end_lsn).unwrap();
                    assert!(erased.restorable_from_lsn().is_some(), "seed {seed}");
                }
                _ => fixture.fill(&stream, 1),
            }
        }
        fixture.back_up();
        println!("seed {seed}");
        fixture.assert_restores(&*fixture.store);
    }
}
