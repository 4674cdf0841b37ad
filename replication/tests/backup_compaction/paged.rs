//! Backups whose objects are in pages, so that each job gets an outline with gaps. The twin with
//! which a result is compared is the same backup with the few pages that its copier wrote.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::recovery::backup_extents;
use cairnlog_backup::{
    Kept, LogBackup, RestoreOptions, Target, prune, prune_logs, read_manifest, read_outline,
    restore, verify,
};
use cairnlog_engine::Lsn;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::full::with_dropped_front;
use super::{
    Fixture, Hooked, MARKER, doom_records_before, failing_after, files_in, files_with_marker,
    hooked, prune_all, store_at, streams_in,
};

/// A page of this size is full: no copier merges it, or the pages before it.
const FULL_PAGE_BYTES: usize = 192 << 10;

/// A backup with many small objects, whose first segments the log has dropped.
fn long_fixture() -> Fixture {
    let fixture = Fixture::paused();
    fixture.turn_compaction_on();
    let fill_in_steps = |stream, steps| {
        for turns in [4, 2, 1].into_iter().cycle().take(steps) {
            fixture.fill(stream, turns);
            fixture.copy_to(Arc::clone(&fixture.store), false).unwrap();
        }
        fixture.back_up();
    };
    fill_in_steps("first", 15);
    fixture.log.delete("first").unwrap();
    fixture.log.delete("kept").unwrap();
    let first_lsn = fixture.end_lsn();
    fill_in_steps(MARKER, 15);
    fixture.log.delete(MARKER).unwrap();
    fixture.log.checkpoint().unwrap();
    assert!(fixture.log.log().trim(first_lsn).unwrap() > Lsn::FIRST);
    fill_in_steps("later", 9);
    fixture
}

/// Copies the backup, and moves all objects but the newest into pages of `page_objects`.
fn paged_clone(fixture: &Fixture, page_objects: usize) -> PathBuf {
    let clone = fixture.clone_backup();
    let store = store_at(&clone);
    let stored = String::from_utf8(fixture.manifest().encode()).unwrap();
    let mut head: Value = serde_json::from_str(stored.lines().next().unwrap()).unwrap();
    let span = &mut head["spans"][0];
    let mut objects = span["objects"].as_array().unwrap().clone();
    span["objects"] = json!([objects.pop().unwrap()]);
    span["pages_end"] = objects.last().unwrap()[0].clone();

    let mut ids = Vec::new();
    for page in objects.chunks(page_objects) {
        let mut text: String = page.iter().map(|object| object.to_string() + "\n").collect();
        if page.last() == objects.last() {
            text.insert_str(0, &" ".repeat(FULL_PAGE_BYTES));
        }
        let id = format!("0-{}-{}", text.len(), &blake3::hash(text.as_bytes()).to_hex()[..16]);
        for name in [format!("pages/{id}"), format!("pages/{id}-copy")] {
            store.put(&name, text.clone().into_bytes()).unwrap();
        }
        ids.push(id);
    }
    let horizon_lsn = objects.iter().filter_map(|object| object[4].as_u64()).max().unwrap_or(0);
    span["pages"] = json!({
        "objects": ids, "checkpoints": [], "epochs": [],
        "horizon_lsn": horizon_lsn, "bytes_after_checkpoint": 0,
    });
    let text = head.to_string();
    let text = format!("{text}\n{}\n", &blake3::hash(text.as_bytes()).to_hex()[..32]);
    for name in ["manifest.json", "manifest-copy.json"] {
        store.put(name, text.clone().into_bytes()).unwrap();
    }
    clone
}

/// Compares the manifests, and the objects that are stored.
#[track_caller]
fn assert_same(paged: &Path, twin: &Path) {
    let [one, other] = [paged, twin].map(|backup| read_manifest(&*store_at(backup)).unwrap());
    assert_eq!(one.spans, other.spans);
    let [one, other] = [paged, twin].map(|backup| {
        Vec::from_iter(files_in(backup).into_keys().filter(|name| name.contains('/')))
    });
    assert_eq!(one, other);
    assert_eq!(verify(&*store_at(paged), true, &mut |_| ()).unwrap().damaged, []);
}

/// OUTLINE-1, OUTLINE-2.
#[test]
fn a_paged_backup_is_pruned_like_any_other() {
    let fixture = long_fixture();
    doom_records_before(&*fixture.store, 2);
    let by_time = Kept { checkpoints: 1, time: Some(Duration::ZERO) };
    for kept in [by_time, Kept { checkpoints: 2, time: None }] {
        let twin = fixture.clone_backup();
        let expected = prune_logs(&*store_at(&twin), kept, true, &mut |_| ()).unwrap().remove(0);
        assert!(expected.pruned.objects.len() > 6);
        assert!(kept != by_time || expected.pruned.compacted_objects > 3);
        for page_objects in [1, 3, 5] {
            let paged = paged_clone(&fixture, page_objects);
            let store = store_at(&paged);
            let parallel = Hooked { store, hook: Box::new(|_, _, _| true), requests_max: 4 };
            let report = prune_logs(&parallel, kept, true, &mut |_| ()).unwrap().remove(0);
            assert_eq!(report.pruned, expected.pruned, "{page_objects}");
            assert_same(&paged, &twin);
        }
    }
}

#[test]
fn a_prune_rewrites_only_the_page_that_it_cuts() {
    let fixture = long_fixture();
    doom_records_before(&*fixture.store, 2);
    let store = store_at(&paged_clone(&fixture, 3));
    let before = store.list("pages").unwrap();
    let kept = Kept { checkpoints: 2, time: None };
    let preview = prune(&*store, kept, false, &mut |_| ()).unwrap();
    let pruned = prune(&*store, kept, true, &mut |_| ()).unwrap();
    assert_eq!(pruned.manifest.unwrap().spans, read_manifest(&*store).unwrap().spans);
    assert_eq!(pruned.objects, preview.objects);
    let after = store.list("pages").unwrap();
    let (old, new): (Vec<_>, Vec<_>) = after.iter().partition(|name| before.contains(name));
    assert!(old.len() >= 4 && new.len() <= 2, "{old:?} {new:?}");
}

/// EDIT-1.
#[test]
fn the_prune_of_a_paged_backup_can_stop_at_any_step() {
    let fixture = with_dropped_front(true);
    for count in 0.. {
        let store = store_at(&paged_clone(&fixture, 1));
        let is_done = prune_all(&*failing_after(&store, count)).is_ok();
        assert_eq!(verify(&*store, true, &mut |_| ()).unwrap().damaged, [], "{count}");
        if is_done {
            fixture.assert_restores(&*store);
            break;
        }
    }
}

#[test]
fn a_paged_backup_is_erased_like_any_other() {
    let fixture = long_fixture();
    let end_lsn = fixture.end_lsn();
    fixture.fill("last", 12);
    fixture.back_up();
    let twin = fixture.clone_backup();
    let expected = fixture.erase_in(store_at(&twin), end_lsn).unwrap();
    let paged = paged_clone(&fixture, 3);
    assert_eq!(fixture.erase_in(store_at(&paged), end_lsn).unwrap(), expected);
    assert_eq!(files_with_marker(&paged), [""; 0]);
    assert_same(&paged, &twin);
}

#[test]
fn a_paged_backup_is_restored_like_any_other() {
    let fixture = long_fixture();
    let objects = fixture.manifest().spans.remove(0).objects;
    let paged = store_at(&paged_clone(&fixture, 4));
    let outline = read_outline(&*paged).unwrap();
    assert!(outline.sparse().spans[0].objects.len() < objects.len() * 2 / 3);
    assert_eq!(outline.object_count(), fixture.manifest().all().count());
    assert_eq!(outline.bytes(), fixture.manifest().all().map(|(_, bytes, _)| bytes).sum::<u64>());

    for (index, object) in objects.iter().enumerate() {
        for target in [Target::Lsn(object.end.lsn), Target::Time(object.last_ms)] {
            let [one, other] = [&paged, &fixture.store].map(|store| {
                let backup = LogBackup::all(&**store, false).unwrap().remove(0);
                let history = backup.history_near(target, |_: &str| true).unwrap();
                let replayed = backup.replay(history, target, &mut |_| ()).unwrap();
                (replayed.history.end_lsn(), format!("{:?}", backup_extents(&**store, target)))
            });
            assert_eq!(one, other, "{target:?}");
        }
        if index % 9 == 7 || index + 1 == objects.len() {
            let options = RestoreOptions::default().with_target(Target::Lsn(object.end.lsn));
            let [one, other] = [&paged, &fixture.store].map(|store| {
                let directory = fixture.new_path();
                let restored = restore(&**store, &directory, options, &mut |_| ()).unwrap();
                (restored.first_lsn, streams_in(&directory))
            });
            assert!(one == other, "{index}");
        }
    }
}

#[test]
fn the_outline_of_a_compacted_backup_has_its_restorable_ranges() {
    let fixture = long_fixture();
    prune_all(&*fixture.store).unwrap();
    let whole = fixture.manifest();
    for page_objects in [3, 100] {
        let outline = read_outline(&*store_at(&paged_clone(&fixture, page_objects))).unwrap();
        let sparse = outline.sparse();
        assert_eq!(sparse.spans[0].horizon_lsn(), whole.spans[0].horizon_lsn());
        let ranges = sparse.restorable_ranges(&sparse.spans[0]);
        assert_eq!(ranges, whole.restorable_ranges(&whole.spans[0]));
    }
}

#[test]
fn a_lost_page_between_abridged_ones_is_salvaged() {
    let fixture = long_fixture();
    let objects = fixture.manifest().spans.remove(0).objects;
    let paged = paged_clone(&fixture, 3);
    let digest = &objects[objects.len() - 8].digest;
    for page in std::fs::read_dir(paged.join("pages")).unwrap().map(Result::unwrap) {
        if std::fs::read_to_string(page.path()).unwrap().contains(digest) {
            std::fs::remove_file(page.path()).unwrap();
        }
    }
    let store = store_at(&paged);
    assert!(fixture.restore_from(&*store, RestoreOptions::default()).is_err());
    let salvaged = fixture.restore_from(&*store, RestoreOptions::default().with_salvage(true));
    assert!(streams_in(&salvaged.unwrap()) == streams_in(&fixture.directory()));
}

#[test]
fn a_verification_follows_a_prune_that_replaces_its_pages() {
    let fixture = long_fixture();
    let store = store_at(&paged_clone(&fixture, 3));
    let first = fixture.manifest().spans[0].objects[0].name();
    let pruned = Mutex::new(Some(Arc::clone(&store)));
    let overtaken = hooked(&store, move |_, name, _| {
        if let Some(store) = pruned.lock().take_if(|_| name == first) {
            prune_all(&*store).unwrap();
        }
        true
    });
    let verified = verify(&*overtaken, true, &mut |_| ()).unwrap();
    assert_eq!(verified.damaged, []);
    assert!(verified.objects >= read_outline(&*store).unwrap().object_count() as u64);
}
