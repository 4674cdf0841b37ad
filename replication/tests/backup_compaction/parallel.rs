//! A store that takes several requests at the same time, as a bucket does.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{Copier, Store, verify};
use parking_lot::{Condvar, Mutex};

use super::full::with_dropped_front;
use super::{Fixture, Hooked, failing_after, prune_all, store_at};

/// Holds each request of one kind to the folder `segments` back until `count` of them have arrived.
/// A request fails if the others do not come.
fn gathering(store: &Arc<dyn Store>, gathered: &'static str, count: usize) -> Arc<dyn Store> {
    let arrivals = Mutex::new(0);
    let has_changed = Condvar::new();
    let hook = move |operation: &str, name: &str, _: &mut [u8]| {
        if operation != gathered || !name.starts_with("segments/") {
            return true;
        }
        let mut arrived = arrivals.lock();
        *arrived += 1;
        has_changed.notify_all();
        let limit = Duration::from_secs(30);
        !has_changed.wait_while_for(&mut arrived, |arrived| *arrived < count, limit).timed_out()
    };
    Arc::new(Hooked { store: Arc::clone(store), hook: Box::new(hook), requests_max: 4 })
}

#[test]
fn uploads_overlap() {
    let fixture = Fixture::paused();
    fixture.fill("many", 50);
    let mut copier = Copier::new(gathering(&fixture.store, "write", 8)).with_writes_max(8);
    copier.copy(&mut fixture.source(), true, &mut |_| ()).unwrap();
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn the_deletions_of_a_prune_overlap() {
    let fixture = with_dropped_front(false);
    let pruned = prune_all(&*gathering(&fixture.store, "delete", 2)).unwrap();
    assert!(pruned.objects.len() > 2);
    assert!(pruned.objects.iter().all(|(name, _)| !fixture.backup().join(name).exists()));
}

#[test]
fn the_rewrites_of_a_prune_overlap() {
    let fixture = Fixture::with_deleted_stream();
    let pruned = prune_all(&*gathering(&fixture.store, "write", 2)).unwrap();
    assert!(pruned.compacted_objects >= 2, "{pruned:?}");
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn the_deletions_of_a_copier_overlap() {
    let fixture = Fixture::with_deleted_stream();
    let mut manifest = fixture.manifest();
    manifest.removed = (0..6).map(|number| (format!("segments/{number}"), 0)).collect();
    fixture.store.put("manifest.json", manifest.encode()).unwrap();
    let mut copier = Copier::new(gathering(&fixture.store, "delete", 4));
    copier.copy(&mut fixture.source(), true, &mut |_| ()).unwrap();
    assert_eq!(copier.take_notes(), [""; 0]);
    assert_eq!(fixture.manifest().removed, []);
}

/// EDIT-1.
#[test]
fn a_prune_with_parallel_requests_can_stop_at_any_step() {
    let fixture = with_dropped_front(true);
    for count in 0.. {
        let store = store_at(&fixture.clone_backup());
        let failing = failing_after(&store, count);
        let parallel = Hooked { store: failing, hook: Box::new(|_, _, _| true), requests_max: 4 };
        let is_done = prune_all(&parallel).is_ok();
        assert_eq!(verify(&*store, true, &mut |_| ()).unwrap().damaged, [], "{count}");
        if is_done {
            fixture.assert_restores(&*store);
            break;
        }
    }
}
