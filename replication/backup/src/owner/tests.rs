//! Recoveries in a store in memory: what they share and keep, races, and kills.

mod losses;
mod overtaken;
mod random;
mod store;
mod tiered;
mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnlog_engine::Lsn;
use parking_lot::Mutex;

use self::store::{Connection, contents_of, copy_of, objects_with};
use self::world::{
    Node, assert_intact, assert_verified, heads_of, history_of, lineage_of, manifest_of, prepare,
    recover, swap,
};
use crate::manifest::{MANIFEST, MANIFEST_COPY, tag_in};
use crate::omitted::load_listing;
use crate::pages::read_head;
use crate::store::{MemoryStore, Store};
use crate::{
    BackupError, Kept, LogStore, Standing, delete_forks, logs_in, open_history, prune_logs,
    read_manifest, read_standing, shared_end,
};

const SECRET: &str = "customer-4711";

/// The backup of owner 1, and a replica that lacks its last records.
struct Diverged {
    store: Arc<MemoryStore>,
    old: Node,
    replica: Node,
}

fn diverged() -> Diverged {
    let store = Arc::new(MemoryStore::default());
    let mut old = Node::new(1, 1);
    old.grow(&store, "dead", 9);
    old.delete("dead");
    old.grow(&store, "kept", 4);
    old.grow(&store, SECRET, 10);
    old.fill("kept", 1);
    let replica = old.replica();
    old.grow(&store, "undone", 5);
    old.grow(&store, "undone", 5);
    Diverged { store, old, replica }
}

/// The names of all batches and checkpoints of log 1 in the store.
fn stored_names(store: &MemoryStore) -> BTreeSet<String> {
    let is_object = |name: &String| name.starts_with("segments/") || name.starts_with("checkp");
    contents_of(store).into_keys().filter(is_object).collect()
}

/// Checks that the store has nothing but the present history.
#[track_caller]
fn assert_no_leftovers(store: &MemoryStore) {
    let manifest = read_manifest(store).unwrap();
    let mut names = stored_names(store);
    names.retain(|name| !manifest.lists(name) && !manifest.is_own(name));
    assert_eq!((names, store.list("forks").unwrap()), (BTreeSet::new(), Vec::new()));
}

fn format_of(store: &dyn Store, name: &str) -> char {
    char::from(store.get(name).unwrap().unwrap().0[r#"{"format":"#.len()])
}

/// COPY-4.
#[test]
fn level_10_raises_the_format_of_both_manifests_first() {
    let Diverged { store, old, .. } = diverged();
    let before = stored_names(&store);
    let mut raised = old.at_level_10();
    raised.fill("kept", 1);
    for request in 0.. {
        let store = copy_of(&store);
        let killed = Connection::killed_at(&store, request);
        if raised.copy(killed.clone()).is_err() && stored_names(&store) == before {
            raised.copy(store.clone()).unwrap();
        }
        assert_eq!([MANIFEST, MANIFEST_COPY].map(|name| format_of(&*store, name)), ['8'; 2]);
        if !killed.has_met_event() {
            break;
        }
    }
}

#[test]
fn a_recovery_that_undoes_nothing_uploads_nothing() {
    let Diverged { store, old, .. } = diverged();
    assert_eq!([MANIFEST, MANIFEST_COPY].map(|name| format_of(&*store, name)), ['7'; 2]);
    let before = stored_names(&store);
    let restored = old.restored(&*store, old.end_lsn());
    let mut new = recover(&store, restored, 2);
    assert_eq!(stored_names(&store), before);
    assert_eq!([MANIFEST, MANIFEST_COPY].map(|name| format_of(&*store, name)), ['8'; 2]);
    let heads = heads_of(&store);
    assert!(!heads.logs[&1].forks[0].has_own_records() && !heads.has_records_of(2));

    new.grow(&store, "later", 3);
    assert!(heads_of(&store).has_records_of(2));
    assert_eq!(new.assert_restored(&store, 2), new.end_lsn());
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

#[test]
fn undone_records_stay_restorable_as_a_fork() {
    let Diverged { store, old, replica } = diverged();
    let shared_lsn = shared_end(&*store, &mut *replica.source(), replica.end_lsn()).unwrap();
    assert_eq!(shared_lsn.next(), replica.end_lsn());
    let before = stored_names(&store);
    let mut new = recover(&store, replica, 2);
    assert_eq!(stored_names(&store).difference(&before).count(), 1, "the record after the base");
    let fork = heads_of(&store).logs[&1].forks[0].clone();
    assert_eq!((fork.owner_id, fork.shared_lsn(), fork.end_lsn), (1, shared_lsn, old.end_lsn()));

    // Each of these objects is large enough to absorb the one before it.
    for count in [1, 2, 4] {
        new.grow(&store, "later", count);
    }
    for (owner_id, node) in [(1, &old), (2, &new)] {
        assert_eq!(node.assert_restored(&store, owner_id), node.end_lsn());
        assert_verified(&store, owner_id);
    }
    assert!(history_of(&store, 1).delete(MANIFEST).is_err());
}

#[test]
fn a_lineage_is_the_owner_or_replaced_or_a_guest() {
    assert_eq!(read_standing(&MemoryStore::default(), 1).unwrap(), Standing::NoBackup);
    let Diverged { store, old, mut replica } = diverged();
    replica.lineage_id = 9;
    let standing = |lineage_id| read_standing(&*store, lineage_id).unwrap();
    assert_eq!([1, 9].map(standing), [Standing::Owner, Standing::Guest]);
    let refused = [replica.copy(store.clone()).map(drop), replica.prune(&*store, u64::MAX)];
    assert!(refused.iter().all(|it| matches!(it, Err(BackupError::AnotherLineage))), "{refused:?}");

    let guest = replica.replica();
    recover(&store, replica, 2);
    let replaced = Standing::Replaced { owner_id: 2, replaced_ids: vec![1, 9] };
    assert_eq!(
        [1, 9, 2, 8].map(standing),
        [replaced.clone(), replaced, Standing::Owner, Standing::Guest]
    );
    for node in [&old, &guest] {
        assert!(matches!(node.copy(store.clone()), Err(BackupError::Replaced)));
    }
    assert!(matches!(swap(store.clone(), &[&old], 1), Err(BackupError::Replaced)));
    let other = swap(store.clone(), &[&Node::new(1, 5)], 3);
    assert!(matches!(other, Err(BackupError::AnotherLog(_))), "{other:?}");

    store.delete(MANIFEST).unwrap();
    assert!(matches!(read_standing(&*store, 2), Err(BackupError::Gone)));
}

#[test]
fn a_recovery_returns_to_a_fork_without_uploading_it() {
    let Diverged { store, mut old, replica } = diverged();
    let mut abandoned = recover(&store, replica, 2);
    abandoned.grow(&store, "abandoned", 9);
    let first_end_lsn = old.end_lsn();
    old.fill("kept", 1);
    old.set_time(abandoned.now_ms);
    let before = stored_names(&store);
    let mut third = recover(&store, old.replica(), 3);
    assert_eq!(stored_names(&store).difference(&before).count(), 1);
    third.grow(&store, "later", 3);
    assert_eq!(old.assert_restored(&store, 1), first_end_lsn);
    assert_eq!(abandoned.assert_restored(&store, 2), abandoned.end_lsn());

    delete_forks(&*store, 3, third.now_ms).unwrap();
    assert_eq!(third.assert_restored(&store, 3), third.end_lsn());
    assert_no_leftovers(&store);
    let gone = open_history(store.clone(), &heads_of(&store), 2);
    assert!(matches!(gone, Err(BackupError::NoHistory(2))), "{gone:?}");
}

#[test]
fn a_fork_survives_a_recovery_to_before_its_base() {
    let Diverged { store, old, replica } = diverged();
    let mut second = recover(&store, replica, 2);
    second.grow(&store, "second", 3);
    let early = second.restored(&*store, Lsn::new(6));
    let mut third = recover(&store, early, 3);
    third.grow(&store, "third", 9);
    for (owner_id, node) in [(1, &old), (2, &second), (3, &third)] {
        assert_eq!(node.assert_restored(&store, owner_id), node.end_lsn());
    }
}

/// OWNER-3.
#[test]
fn objects_compacted_after_the_divergence_are_not_shared() {
    let Diverged { store, mut old, replica } = diverged();
    old.delete(SECRET);
    old.grow(&store, "undone", 8);
    old.prune(&*store, old.now_ms).unwrap();
    let mut new = recover(&store, replica, 2);
    assert_eq!(heads_of(&store).logs[&1].forks[0].shared_lsn(), Lsn::NONE);
    assert_eq!(new.assert_restored(&store, 2), new.end_lsn());

    // Such a fork holds back no prune.
    let since_ms = new.now_ms - 2;
    new.grow(&store, "later", 8);
    new.prune(&*store, since_ms).unwrap();
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

/// OWNER-4.
#[test]
fn a_position_in_a_gap_of_another_history_is_not_shared() {
    let store = Arc::new(MemoryStore::default());
    let mut old = Node::new(1, 1);
    old.grow(&store, "kept", 1);
    old.grow(&store, "dead", 1);
    // Both open the log again, so that they continue at the same position and in the same epoch.
    let [mut old, mut replica] = [old.replica(), old.compacting_replica()];
    old.grow(&store, "kept", 1);
    replica.fill("dead", 3);
    replica.delete("dead");
    replica.erase_on_disk();
    let old_end = read_manifest(&*store).unwrap().end_place().unwrap();
    assert!(replica.source().read(old_end, 1).unwrap().is_some(), "{old_end:?} is in no gap");

    let new = recover(&store, replica, 2);
    assert_eq!(new.assert_restored(&store, 2), new.end_lsn());
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

/// BACKUPFORK-2.
#[test]
fn a_fork_holds_back_the_prune_until_it_expires() {
    let Diverged { store, old, mut replica } = diverged();
    replica.set_time(old.now_ms + 10_000);
    let mut new = recover(&store, replica, 2);
    let replaced_ms = heads_of(&store).logs[&1].forks[0].replaced_ms;
    new.delete(SECRET);
    new.grow(&store, "later", 9);
    // With a clock that is behind, these checkpoints are older than the recovery.
    let mut head = read_head(&*store, MANIFEST).unwrap();
    head.recent.forks[0].replaced_ms = replaced_ms + 10_000;
    store.put(MANIFEST, head.encode()).unwrap();

    new.prune(&*store, new.now_ms).unwrap();
    assert_eq!(objects_with(&store, "dead "), [""; 0], "the shared part is compacted");
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());

    new.prune(&*store, replaced_ms + 10_000).unwrap();
    assert!(!heads_of(&store).has_history(1));
    assert_eq!(new.assert_restored(&store, 2), new.end_lsn());
    assert_no_leftovers(&store);
}

#[test]
fn a_prune_cuts_the_shared_part_of_a_fork() {
    let store = Arc::new(MemoryStore::default());
    let mut old = Node::new(1, 1);
    old.grow(&store, "dead", 16);
    old.fill("kept", 2);
    old.trim_to("kept");
    old.grow(&store, "kept", 8);
    let replica = old.replica();
    old.grow(&store, "undone", 3);
    let new = recover(&store, replica, 2);
    new.prune(&*store, new.now_ms - 2).unwrap();
    for (owner_id, node) in [(1, &old), (2, &new)] {
        assert!(manifest_of(&store, owner_id).spans[0].start.is_some());
        assert_eq!(node.assert_restored(&store, owner_id), node.end_lsn());
    }
}

#[test]
fn a_directory_that_is_far_ahead_continues_the_backup_after_a_gap() {
    let Diverged { store, mut old, .. } = diverged();
    old.fill("uncopied", 16);
    old.fill("later", 2);
    old.trim_to("later");
    let new = recover(&store, old, 2);
    assert!(!heads_of(&store).logs[&1].forks[0].has_own_records());
    assert_eq!(manifest_of(&store, 2).spans.len(), 2);
    assert_eq!(new.assert_restored(&store, 2), new.end_lsn());
}

#[test]
fn a_prune_by_checkpoints_deletes_a_fork_that_it_passes() {
    let Diverged { store, old, replica } = diverged();
    let mut new = recover(&store, replica, 2);
    new.grow(&store, "later", 3);
    let deleted = |checkpoints, is_confirmed| {
        let kept = Kept { checkpoints, time: None };
        prune_logs(&*store, kept, is_confirmed, &mut |_| ()).unwrap()[0].forks.len()
    };
    assert_eq!((deleted(2, true), deleted(1, false)), (0, 1));
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
    assert_eq!(deleted(1, true), 1);
    assert_eq!(new.assert_restored(&store, 2), new.end_lsn());
    assert_no_leftovers(&store);
}

/// ERASE-3.
#[test]
fn an_erasure_deletes_all_forks() {
    let Diverged { store, mut old, replica } = diverged();
    old.grow(&store, SECRET, 3);
    let mut new = recover(&store, replica, 2);
    new.delete(SECRET);
    let end_lsn = new.erase_on_disk();
    new.copy(store.clone()).unwrap();
    for request in 0.. {
        let store = copy_of(&store);
        let killed = Connection::killed_at(&store, request);
        let result = new.erase(&*killed, end_lsn);
        assert_intact(&store);
        if result.is_err() {
            new.erase(&*store, end_lsn).unwrap();
        }
        assert_eq!(objects_with(&store, SECRET), [""; 0], "{request}");
        assert_no_leftovers(&store);
        if !killed.has_met_event() {
            assert_eq!(new.assert_restored(&store, 2), new.end_lsn());
            break;
        }
    }
}

/// Lets a recovery and an erasure overtake a job of the old owner, before each of its requests.
fn overtake(job: impl Fn(&Node, Lsn, Arc<dyn Store>) -> Result<(), BackupError>) {
    let Diverged { store, mut old, replica } = diverged();
    old.delete("undone");
    let old_erasure_lsn = old.erase_on_disk();
    old.copy(store.clone()).unwrap();
    old.fill(SECRET, 9);
    old.checkpoint();
    let mut new = replica.replica();
    new.lineage_id = 2;
    new.delete(SECRET);
    let end_lsn = new.erase_on_disk();
    let nodes = Arc::new(Mutex::new([replica, new]));

    for request in 0.. {
        let store = copy_of(&store);
        let left = Arc::new(Mutex::new(None));
        let overtaking = {
            let (store, nodes, left) = (store.clone(), nodes.clone(), left.clone());
            move || {
                let [replica, new] = &*nodes.lock();
                swap(store.clone(), &[replica], 2).unwrap();
                new.copy(store.clone()).unwrap();
                new.erase(&*store, end_lsn).unwrap();
                *left.lock() = Some(contents_of(&store));
            }
        };
        let result =
            job(&old, old_erasure_lsn, Connection::overtaken_at(&store, request, overtaking));
        let Some(left) = left.lock().take() else { return result.unwrap() };
        assert!(matches!(result, Ok(()) | Err(BackupError::Replaced)), "{request}: {result:?}");
        let now = contents_of(&store);
        let changed = left.iter().filter(|(name, bytes)| now.get(*name) != Some(bytes));
        let mut changed: Vec<_> = changed.map(|(name, _)| name.as_str()).collect();
        // These only save work, and are written again when they are needed.
        changed.retain(|name| *name != "compacted.json" && !name.starts_with("index/"));
        assert_eq!(changed, [""; 0], "{request}");
        assert_eq!(objects_with(&store, SECRET), [""; 0], "{request}");
    }
}

/// OWNER-1, OWNER-2.
#[test]
fn a_replaced_job_changes_nothing_of_the_new_owner() {
    overtake(|old, _, store| old.copy(store).map(drop));
    overtake(|old, _, store| old.prune(&*store, old.now_ms));
}

#[test]
#[ignore = "slow"]
fn a_replaced_erasure_changes_nothing_of_the_new_owner() {
    overtake(|old, end_lsn, store| old.erase(&*store, end_lsn));
}

/// SWAP-1.
#[test]
fn one_of_two_racing_swaps_wins() {
    let Diverged { store, old, replica } = diverged();
    let mut loser = prepare(store.clone(), &[&replica], 3).unwrap();
    let winner = recover(&store, replica, 2);
    assert!(matches!(loser.commit_first_log(), Err(BackupError::Busy)));
    let tag = read_manifest(&*store).unwrap().owner_tag();
    assert!(stored_names(&store).iter().all(|name| [0, tag].contains(&tag_in(name))));
    assert_eq!(winner.assert_restored(&store, 2), winner.end_lsn());
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

#[test]
fn a_swap_fails_beside_a_cluster_that_writes_and_changes_nothing() {
    let Diverged { store, mut old, replica } = diverged();
    let before = stored_names(&store);
    prepare(store.clone(), &[&replica], 2).unwrap().abandon();
    assert_eq!(stored_names(&store), before);

    let mut late = prepare(store.clone(), &[&replica], 2).unwrap();
    old.grow(&store, "kept", 1);
    assert!(matches!(late.commit_first_log(), Err(BackupError::Busy)));
    assert_eq!(format_of(&*store, MANIFEST), '7');
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

/// BACKUPFORK-3.
#[test]
fn a_swap_does_not_commit_after_its_uploads_were_swept() {
    let Diverged { store, old, replica } = diverged();
    let second = recover(&store, old.replica(), 2);
    delete_forks(&*store, 2, u64::MAX).unwrap();
    let mut pending = prepare(store.clone(), &[&replica], 3).unwrap();
    delete_forks(&*store, 2, u64::MAX).unwrap();
    assert_no_leftovers(&store);
    assert!(matches!(pending.commit_first_log(), Err(BackupError::Busy)));
    assert_eq!(second.assert_restored(&store, 2), second.end_lsn());
}

/// OMITTED-4.
#[test]
fn undone_records_do_not_return_as_omitted_objects() {
    let store = Arc::new(MemoryStore::default());
    let mut old = Node::new(1, 1);
    old.grow(&store, "kept", 4);
    let replica = old.replica();
    old.grow(&store, "undone", 1);
    // The copy of these is killed before it lists them.
    old.fill("undone", 9);
    let manifests = [MANIFEST, MANIFEST_COPY].map(|name| (name, contents_of(&store)[name].clone()));
    old.copy(store.clone()).unwrap();
    manifests.into_iter().for_each(|(name, bytes)| store.put(name, bytes).unwrap());

    let new = recover(&store, replica, 2);
    let listing = load_listing(&*store, false).unwrap();
    assert_eq!(listing.outline.sparse.end_place().unwrap().lsn, new.end_lsn());
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

#[test]
fn a_manifest_from_before_the_swap_is_outdated() {
    let Diverged { store, old, replica } = diverged();
    let before = contents_of(&store)[MANIFEST].clone();
    recover(&store, replica, 2);
    store.put(MANIFEST, before).unwrap();
    assert!(load_listing(&*store, false).unwrap().omitted.unwrap().is_outdated);
    assert!(matches!(old.prune(&*store, old.now_ms), Err(BackupError::Replaced)));
    assert!(matches!(swap(store.clone(), &[&old], 3), Err(BackupError::Manifest(_))));
}

/// OMITTED-5.
#[test]
fn a_listing_without_the_newest_object_has_failed() {
    let Diverged { store, .. } = diverged();
    let proxy = Connection::plain(&store);
    proxy.lists_nothing.store(true, Ordering::SeqCst);
    let error = load_listing(&*proxy, false).err().unwrap().to_string();
    assert!(error.contains("although that object exists"), "{error}");

    let newest = read_manifest(&*store).unwrap().spans[0].objects.last().unwrap().name();
    store.delete(&newest).unwrap();
    assert!(load_listing(&*store, false).is_ok(), "a missing object is damage, and no error");
}

#[test]
fn a_lost_list_stops_no_recovery_and_stays_visible() {
    let Diverged { store, old, replica } = diverged();
    let second = recover(&store, replica, 2);
    let [name, copy_name] = heads_of(&store).logs[&1].forks[0].list_names();
    store.delete(&name).unwrap();
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
    store.put(&copy_name, b"rot".to_vec()).unwrap();

    let third = recover(&store, second.replica(), 3);
    assert_eq!(third.assert_restored(&store, 3), third.end_lsn());
    let error = read_manifest(&*history_of(&store, 1)).unwrap_err().to_string();
    assert!(error.contains(&name), "{error}");
    delete_forks(&*store, 3, u64::MAX).unwrap();
    assert_no_leftovers(&store);
}

#[test]
fn a_swap_keeps_the_pages_that_it_shares() {
    let store = Arc::new(MemoryStore::default());
    let mut old = Node::new(1, 1);
    let mut replica = None;
    for round in 0..30 {
        old.grow(&store, "kept", 7);
        replica = replica.or((round == 20).then(|| old.replica()));
    }
    let before = Vec::from_iter(read_head(&*store, MANIFEST).unwrap().page_ids());
    let new = recover(&store, replica.unwrap(), 2);
    assert!(read_head(&*store, MANIFEST).unwrap().page_ids().any(|id| before.contains(&id)));
    assert_eq!(manifest_of(&store, 2).end_place().unwrap().lsn, new.end_lsn());
    assert_eq!(old.assert_restored(&store, 1), old.end_lsn());
}

/// A cluster with two logs, and replicas of both that lack the last records.
struct TwoLogs {
    store: Arc<MemoryStore>,
    old: [Node; 2],
    replicas: [Node; 2],
}

fn two_logs() -> TwoLogs {
    let store = Arc::new(MemoryStore::default());
    let mut old = [1, 2].map(|log| Node::new(log, lineage_of(1, log)));
    let replicas = old.each_mut().map(|node| {
        node.grow(&store, "kept", 3);
        node.fill("kept", 1);
        let replica = node.replica();
        node.grow(&store, SECRET, 2);
        replica
    });
    TwoLogs { store, old, replicas }
}

/// Checks that the history of an owner has the records of these nodes, in its own lineages.
#[track_caller]
fn assert_cluster(store: &Arc<MemoryStore>, owner_id: u128, nodes: &[Node]) {
    assert_eq!(logs_in(&*history_of(store, owner_id)).unwrap().len(), nodes.len());
    for mut node in nodes.iter().map(Node::replica) {
        node.lineage_id = lineage_of(owner_id, node.number);
        assert_eq!(node.assert_restored(store, owner_id), node.end_lsn());
    }
}

#[test]
fn a_killed_swap_leaves_the_previous_owner_and_can_be_repeated() {
    let TwoLogs { store, old, replicas } = two_logs();
    let mut has_disagreed = false;
    for request in 0.. {
        let store = copy_of(&store);
        let killed = Connection::killed_at(&store, request);
        let _ = swap(killed.clone(), &replicas.each_ref(), 2);
        let heads = heads_of(&store);
        assert!(heads.has_history(1), "{request}");
        assert_intact(&store);
        if !heads.disagreeing_logs().is_empty() {
            has_disagreed = true;
            assert!(heads.disagreeing_logs() == [2] && !heads.has_history(2));
            let refused =
                prune_logs(&*store, Kept { checkpoints: 1, time: None }, true, &mut |_| ());
            assert!(matches!(refused, Err(BackupError::UnfinishedRecovery)), "{refused:?}");
            assert_cluster(&store, 1, &old);
        }

        // The same recovery continues, or another one takes over.
        let owner_id = 2 + request as u128 % 2;
        swap(store.clone(), &replicas.each_ref(), owner_id).unwrap();
        assert_eq!(heads_of(&store).disagreeing_logs(), [0; 0]);
        assert_eq!(format_of(&LogStore::new(&*store, 2), MANIFEST_COPY), '8');
        assert_cluster(&store, owner_id, &replicas);
        assert_intact(&store);
        if !killed.has_met_event() {
            assert_cluster(&store, 1, &old);
            break;
        }
    }
    assert!(has_disagreed);
}

/// ERASE-2.
#[test]
fn an_erasure_deletes_the_uploads_of_a_killed_first_recovery_in_all_logs() {
    let TwoLogs { store, old, mut replicas } = two_logs();
    for node in &mut replicas {
        node.fill("staged", 1);
    }
    let mut killed = prepare(store.clone(), &replicas.each_ref(), 2).unwrap();
    assert_eq!(objects_with(&store, "staged ").len(), 2);

    delete_forks(&*store, 1, u64::MAX).unwrap();
    assert_eq!(objects_with(&store, "staged "), [""; 0]);
    assert!(matches!(killed.commit_first_log(), Err(BackupError::Busy)));
    assert_cluster(&store, 1, &old);
}

#[test]
fn the_folder_of_a_further_log_can_be_pruned_right_after_a_swap() {
    let TwoLogs { store, replicas, .. } = two_logs();
    swap(store.clone(), &replicas.each_ref(), 2).unwrap();
    let kept = Kept { checkpoints: 1, time: None };
    let pruned = prune_logs(&LogStore::new(&*store, 2), kept, true, &mut |_| ()).unwrap();
    assert_eq!(pruned.len(), 1);
    assert_cluster(&store, 2, &replicas);
}

#[test]
fn a_repeated_swap_refuses_other_records() {
    let TwoLogs { store, old, replicas } = two_logs();
    prepare(store.clone(), &replicas.each_ref(), 2).unwrap().commit_first_log().unwrap();
    let refused = swap(store.clone(), &old.each_ref(), 2);
    assert!(matches!(refused, Err(BackupError::Diverged(_))), "{refused:?}");
}

#[test]
fn another_log_is_swapped_although_its_old_leader_has_saved() {
    let TwoLogs { store, mut old, replicas } = two_logs();
    let mut pending = prepare(store.clone(), &replicas.each_ref(), 2).unwrap();
    pending.commit_first_log().unwrap();
    old[1].grow(&store, "late", 4);
    pending.commit_other_logs().unwrap();
    assert_cluster(&store, 1, &old);
    assert_cluster(&store, 2, &replicas);
    assert!(matches!(old[1].copy(store.clone()), Err(BackupError::Replaced)));
}

/// SWAP-2.
#[test]
fn an_overtaken_swap_leaves_the_other_logs_alone() {
    let TwoLogs { store, old, replicas } = two_logs();
    let mut overtaken = prepare(store.clone(), &replicas.each_ref(), 2).unwrap();
    overtaken.commit_first_log().unwrap();
    swap(store.clone(), &old.each_ref(), 3).unwrap();
    let heads = heads_of(&store);
    assert!(matches!(overtaken.commit_other_logs(), Err(BackupError::Replaced)));
    assert_eq!(heads_of(&store), heads);
    assert_cluster(&store, 3, &old);
}

#[test]
fn a_dropped_log_becomes_a_fork_and_frees_its_number() {
    let TwoLogs { store, old, replicas } = two_logs();
    swap(store.clone(), &[&replicas[0]], 2).unwrap();
    assert!(heads_of(&store).logs[&2].is_dropped());
    assert_cluster(&store, 2, &replicas[..1]);
    assert!(matches!(old[1].copy(store.clone()), Err(BackupError::Replaced)));

    let mut added = Node::new(2, lineage_of(2, 2));
    let mut follower = added.copier(store.clone());
    assert!(matches!(follower.look(&mut *added.source()), Err(BackupError::Missing)));
    assert!(!follower.has_backup());
    added.grow(&store, "added", 2);
    assert_eq!(added.assert_restored(&store, 2), added.end_lsn());
    assert_cluster(&store, 1, &old);

    assert!(matches!(delete_forks(&*store, 1, u64::MAX), Err(BackupError::Replaced)));
    delete_forks(&*store, 2, u64::MAX).unwrap();
    assert_eq!(objects_with(&store, SECRET), [""; 0]);
    assert_eq!(added.assert_restored(&store, 2), added.end_lsn());
}

/// COPY-10.
#[test]
fn only_the_owner_adds_a_log() {
    let TwoLogs { store, replicas, .. } = two_logs();
    swap(store.clone(), &[&replicas[0]], 2).unwrap();
    let before = contents_of(&store);
    // Log 2 is dropped, and log 3 has no manifest.
    for log in [2, 3] {
        let of_guest = Node::new(log, lineage_of(9, log)).copy(store.clone());
        assert!(matches!(of_guest, Err(BackupError::AnotherLineage)), "{of_guest:?}");
        let of_replaced = Node::new(log, lineage_of(1, log + 5)).copy(store.clone());
        assert!(matches!(of_replaced, Err(BackupError::Replaced)), "{of_replaced:?}");
    }
    assert!(contents_of(&store) == before);
}

#[test]
fn a_log_without_a_backup_gets_one() {
    let TwoLogs { old, .. } = two_logs();
    let empty = Arc::new(MemoryStore::default());
    swap(empty.clone(), &old.each_ref(), 2).unwrap();
    assert_cluster(&empty, 2, &old);
    assert!(matches!(read_standing(&*empty, 1).unwrap(), Standing::Replaced { .. }));

    let partial = Arc::new(MemoryStore::default());
    old[0].copy(partial.clone()).unwrap();
    swap(partial.clone(), &old.each_ref(), 2).unwrap();
    assert_cluster(&partial, 2, &old);
    assert_cluster(&partial, 1, &old[..1]);
}

#[test]
fn a_log_that_an_owner_has_added_belongs_to_its_history() {
    let TwoLogs { old, .. } = two_logs();
    let store = Arc::new(MemoryStore::default());
    old[0].copy(store.clone()).unwrap();
    let first = recover(&store, old[0].replica(), 2);
    let mut added = Node::new(2, lineage_of(2, 2));
    added.grow(&store, "added", 2);
    assert_eq!(heads_of(&store).disagreeing_logs(), [0; 0]);

    swap(store.clone(), &[&first, &added], 3).unwrap();
    assert_cluster(&store, 1, &old[..1]);
    assert_cluster(&store, 2, &[first, added]);
}
