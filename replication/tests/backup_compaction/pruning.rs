//! Prunes that compact.

use std::io::{Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cairnlog_backup::{
    BackupError, Copier, DirectorySource, Kept, Manifest, Source, SourceCheckpoint, SourceError,
    SourceState, prune, verify,
};
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use super::copying::erased_ahead_of_its_backup;
use super::{Fixture, MARKER, failing_after, files_in, hooked, prune_all, store_at};

#[test]
fn a_prune_compacts_only_if_compaction_is_on() {
    let fixture = Fixture::paused();
    fixture.fill(MARKER, 12);
    fixture.log.delete(MARKER).unwrap();
    fixture.back_up();
    // The backup has the operation, but no checkpoint after it.
    fixture.turn_compaction_on();
    fixture.copy_to(Arc::clone(&fixture.store), false).unwrap();
    assert_eq!(prune_all(&*fixture.store).unwrap().compacted_objects, 0);

    fixture.back_up();
    let before = files_in(&fixture.backup());
    let kept = Kept { checkpoints: 1, time: Some(Duration::ZERO) };
    prune(&*fixture.store, kept, false, &mut |_| ()).unwrap();
    assert!(files_in(&fixture.backup()) == before, "a dry run changes nothing");
    let pruned = prune_all(&*fixture.store).unwrap();
    assert!(pruned.compacted_objects >= 2 && pruned.compaction_freed_bytes > 60_000, "{pruned:?}");
    assert!(verify(&*fixture.store, true, &mut |_| ()).unwrap().damaged.is_empty());
    fixture.assert_restores(&*fixture.store);

    let without_objects = hooked(&fixture.store, |_, name, _| !name.starts_with("segments/"));
    assert_eq!(prune_all(&*without_objects).unwrap().compacted_objects, 0, "no age has doubled");
}

#[test]
fn a_prune_compacts_nothing_within_the_kept_time() {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    fixture.fill(MARKER, 12);
    fixture.log.delete(MARKER).unwrap();
    fixture.back_up();
    let kept = Kept { checkpoints: 1, time: Some(Duration::from_secs(24 * 3600)) };
    assert_eq!(prune(&*fixture.store, kept, true, &mut |_| ()).unwrap().compacted_objects, 0);
    assert!(prune_all(&*fixture.store).unwrap().compacted_objects > 0);
}

#[test]
fn a_backdated_checkpoint_costs_no_restore_point() {
    for has_earlier_checkpoint in [false, true] {
        let fixture = Fixture::paused();
        fixture.turn_compaction_on();
        fixture.fill(MARKER, 12);
        if has_earlier_checkpoint {
            fixture.back_up();
        }
        fixture.log.log().set_wall_clock(|| 1000);
        fixture.log.delete(MARKER).unwrap();
        fixture.back_up();
        let before = fixture.manifest();
        assert_eq!(before.spans[0].checkpoints.last().unwrap().time_ms, 1000);

        let kept = Kept { checkpoints: 1, time: Some(Duration::from_secs(24 * 3600)) };
        prune(&*fixture.store, kept, true, &mut |_| ()).unwrap();
        assert_eq!(fixture.manifest().spans, before.spans);
    }
}

#[test]
fn a_prune_keeps_what_a_consumer_of_the_log_has_not_read() {
    let fixture = Fixture::with_deleted_stream();
    fixture.log.commit_log("audit", Lsn::FIRST).unwrap();
    fixture.back_up();
    assert_eq!(prune_all(&*fixture.store).unwrap().compacted_objects, 0);
    fixture.log.commit_log("audit", fixture.end_lsn()).unwrap();
    fixture.back_up();
    assert!(prune_all(&*fixture.store).unwrap().compacted_objects > 0);
}

#[test]
#[ignore = "long"]
fn a_pruned_backup_levels_off() {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    let mut sizes = Vec::new();
    for day in 0..24 {
        fixture.fill(&format!("day/{day}"), 5);
        if day >= 2 {
            fixture.log.delete(&format!("day/{}", day - 2)).unwrap();
        }
        fixture.back_up();
        prune_all(&*fixture.store).unwrap();
        sizes.push(files_in(&fixture.backup()).values().map(Vec::len).sum::<usize>());
    }
    // Each day appends a segment, and a stream lives for two days.
    assert!(sizes.iter().all(|bytes| *bytes < 7 * (64 << 10)), "{sizes:?}");
    fixture.assert_restores(&*fixture.store);
}

#[test]
#[ignore = "slow"]
fn an_interrupted_prune_leaves_all_live_records() {
    let fixture = Fixture::with_deleted_stream();
    let complete = fixture.clone_backup();
    prune_all(&*store_at(&complete)).unwrap();
    for count in 0.. {
        let backup = fixture.clone_backup();
        let store = store_at(&backup);
        if prune_all(&*failing_after(&store, count)).is_ok() {
            assert!(count > 8, "{count}");
            break;
        }
        fixture.assert_restores(&*store);
        let spare = Manifest::decode(&files_in(&backup)["manifest-copy.json"]).unwrap();
        assert!(spare.all().all(|(name, ..)| backup.join(name).exists()), "{count}");
        prune_all(&*store).unwrap();
        assert!(files_in(&backup).keys().eq(files_in(&complete).keys()), "{count}");
    }
}

/// A log whose table in memory has a flipped bit in the name `kept`.
struct Flipped(DirectorySource);

impl Source for Flipped {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        self.0.state()
    }

    fn read(&mut self, from: LogPosition, max: usize) -> Result<Option<Vec<u8>>, SourceError> {
        self.0.read(from, max)
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        let mut checkpoint = self.0.checkpoint()?.unwrap();
        let mut content = Vec::new();
        checkpoint.content.read_to_end(&mut content).unwrap();
        let at = content.windows(4).position(|window| window == b"kept").unwrap();
        content[at] ^= 1;
        Ok(Some(SourceCheckpoint { content: Box::new(Cursor::new(content)), ..checkpoint }))
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.0.horizon_checkpoint()
    }
}

/// Copies a checkpoint with a flipped bit.
pub(super) fn back_up_wrong_checkpoint(fixture: &Fixture) {
    fixture.fill("later", 1);
    fixture.log.checkpoint().unwrap();
    let mut copier = Copier::new(Arc::clone(&fixture.store));
    copier.copy(&mut Flipped(fixture.source()), true, &mut |_| ()).unwrap();
    fixture.wait_past_checkpoint();
}

#[track_caller]
pub(super) fn assert_prune_refuses_checkpoint(fixture: &Fixture) {
    let before = files_in(&fixture.backup());
    let error = prune_all(&*fixture.store).unwrap_err();
    assert!(matches!(error, BackupError::TableDiffers(lsn) if lsn == fixture.end_lsn()), "{error}");
    assert!(files_in(&fixture.backup()) == before);
}

#[test]
fn a_wrong_checkpoint_removes_nothing() {
    // The replay starts at the first record, or at the previous horizon.
    for was_compacted in [false, true] {
        let fixture = Fixture::with_deleted_stream();
        if was_compacted {
            prune_all(&*fixture.store).unwrap();
        }
        back_up_wrong_checkpoint(&fixture);
        assert_prune_refuses_checkpoint(&fixture);
    }
}

#[test]
fn a_dry_run_refuses_a_wrong_checkpoint() {
    let fixture = Fixture::with_deleted_stream();
    back_up_wrong_checkpoint(&fixture);
    let kept = Kept { checkpoints: 1, time: Some(Duration::ZERO) };
    let error = prune(&*fixture.store, kept, false, &mut |_| ()).unwrap_err();
    assert!(matches!(error, BackupError::TableDiffers(_)), "{error}");
}

#[test]
fn a_checkpoint_behind_gaps_is_checked() {
    let fixture = erased_ahead_of_its_backup();
    back_up_wrong_checkpoint(&fixture);
    assert_prune_refuses_checkpoint(&fixture);
}

#[test]
fn a_damaged_description_of_the_last_round_skips_no_check() {
    let fixture = Fixture::with_deleted_stream();
    back_up_wrong_checkpoint(&fixture);
    let round = format!(r#"{{"lsn":{},"time_ms":1,"segment":0}}"#, fixture.end_lsn());
    fixture.store.put("compacted.json", round.into_bytes()).unwrap();
    assert_prune_refuses_checkpoint(&fixture);
}

#[test]
fn the_deletions_of_a_prune_do_not_hold_up_the_copying() {
    let fixture = Fixture::with_deleted_stream();
    let mut manifest = fixture.manifest();
    manifest.removed = (0..6).map(|number| (format!("segments/{number}"), 0)).collect();
    fixture.store.put("manifest.json", manifest.encode()).unwrap();
    let slow = hooked(&fixture.store, |operation, _, _| {
        if operation == "delete" {
            std::thread::sleep(Duration::from_millis(400));
        }
        true
    });
    fixture.copy_to(slow, false).unwrap();
    assert!(fixture.manifest().removed.len() >= 3, "the rest is left for the next copy");
    fixture.copy_to(Arc::clone(&fixture.store), true).unwrap();
    assert_eq!(fixture.manifest().removed, []);
}

#[test]
fn an_object_that_changes_on_its_way_is_not_listed() {
    let fixture = Fixture::with_deleted_stream();
    let flipping = hooked(&fixture.store, |operation, name, bytes| {
        if operation == "write" && name.starts_with("segments/") {
            bytes[bytes.len() / 2] ^= 1;
        }
        true
    });
    assert!(matches!(prune_all(&*flipping), Err(BackupError::Damaged { .. })));
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_copier_and_a_prune_share_the_manifest() {
    let fixture = Arc::new(Fixture::with_deleted_stream());
    let mut copier = Copier::new(Arc::clone(&fixture.store));
    copier.copy(&mut fixture.source(), false, &mut |_| ()).unwrap();

    // Another copier gets ahead of every other attempt to replace the manifest.
    let attempts = AtomicUsize::new(0);
    let other = Arc::clone(&fixture);
    let store = hooked(&fixture.store, move |operation, name, _| {
        let replaces = (operation, name) == ("write", "manifest.json");
        if replaces && attempts.fetch_add(1, Ordering::SeqCst).is_multiple_of(2) {
            other.fill("later", 1);
            other.copy_to(Arc::clone(&other.store), false).unwrap();
        }
        true
    });
    assert!(prune_all(&*store).unwrap().compacted_objects > 0);
    fixture.assert_restores(&*fixture.store);

    // The first copier still has the manifest from before the prune.
    fixture.fill("later", 1);
    copier.copy(&mut fixture.source(), false, &mut |_| ()).unwrap();
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn an_overtaken_prune_lists_no_deleted_object() {
    let fixture = Arc::new(Fixture::with_deleted_stream());
    // Before the new objects are listed, another prune makes a later checkpoint the oldest one, and
    // is interrupted. From then on, any process may delete these objects.
    let has_written = AtomicBool::new(false);
    let other = Arc::clone(&fixture);
    let store = hooked(&fixture.store, move |operation, name, _| {
        if (operation, name) == ("read", "manifest.json")
            && has_written.swap(false, Ordering::SeqCst)
        {
            other.fill("later", 1);
            other.back_up();
            prune_all(&*failing_after(&other.store, 2)).unwrap_err();
        }
        has_written
            .fetch_or(operation == "write" && name.starts_with("segments/"), Ordering::SeqCst);
        true
    });
    assert!(matches!(prune_all(&*store), Err(BackupError::Busy)));
    fixture.assert_restores(&*fixture.store);
}
