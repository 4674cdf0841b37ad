//! A backup that loses manifests after a recovery.

use super::store::{contents_of, objects_with};
use super::world::{Node, heads_of, lineage_of, prepare, swap};
use super::{SECRET, TwoLogs, two_logs};
use crate::delete_forks;
use crate::points::{Choice, RestorePoints, SelectError};
use crate::recovery::finished_owner;
use crate::store::{MemoryStore, Store};

/// The replicas have become owner 2, and have added records.
fn recovered() -> TwoLogs {
    let TwoLogs { store, old, mut replicas } = two_logs();
    swap(store.clone(), &replicas.each_ref(), 2).unwrap();
    for node in &mut replicas {
        node.lineage_id = lineage_of(2, node.number);
        node.grow(&store, "later", 2);
    }
    TwoLogs { store, old, replicas }
}

fn delete_all(store: &MemoryStore, prefix: &str) {
    for name in contents_of(store).keys().filter(|name| name.starts_with(prefix)) {
        store.delete(name).unwrap();
    }
}

#[test]
fn the_lost_backup_of_one_log_does_not_undo_a_recovery() {
    let TwoLogs { store, replicas, .. } = recovered();
    delete_all(&store, "logs/2/manifest");
    let heads = heads_of(&store);
    assert_eq!(finished_owner(&heads, &[], None), None);
    assert_eq!(heads.disagreeing_logs(), [0; 0]);
    assert_eq!(replicas[0].assert_restored(&store, 2), replicas[0].end_lsn());

    assert!(delete_forks(&*store, 2, u64::MAX).is_err(), "log 2 still has undone records");
    delete_all(&store, "logs/2/");
    delete_forks(&*store, 2, u64::MAX).unwrap();
    assert_eq!(objects_with(&store, SECRET), [""; 0]);
}

#[test]
fn a_log_that_replaces_a_lost_one_belongs_to_the_present_owner() {
    let TwoLogs { store, .. } = recovered();
    delete_all(&store, "logs/2/");
    let mut added = Node::new(2, lineage_of(2, 7));
    added.grow(&store, "added", 2);
    assert_eq!(heads_of(&store).disagreeing_logs(), [0; 0]);
    assert_eq!(added.assert_restored(&store, 2), added.end_lsn());
    delete_forks(&*store, 2, u64::MAX).unwrap();
}

#[test]
fn a_corrupt_manifest_does_not_give_the_time_of_a_fork_to_the_present_history() {
    for name in ["manifest.json", "logs/2/manifest.json"] {
        let TwoLogs { store, .. } = recovered();
        let replaced_ms = heads_of(&store).logs[&1].forks[0].replaced_ms;
        store.put(name, b"rot".to_vec()).unwrap();

        let points = RestorePoints::of_store(store);
        let refused = points.select(Choice::Time(replaced_ms));
        assert!(matches!(refused, Err(SelectError::UnreadableFork { present_id: 2 })), "{name}");
        for choice in [Choice::Time(replaced_ms + 1), Choice::Lineage(2), Choice::Present] {
            assert_eq!(points.select(choice).unwrap().lineage_id, Some(2), "{name}");
        }
    }
}

#[test]
fn a_corrupt_manifest_does_not_hide_half_a_swap() {
    for name in ["manifest.json", "logs/2/manifest.json"] {
        let TwoLogs { store, replicas, .. } = two_logs();
        prepare(store.clone(), &replicas.each_ref(), 2).unwrap().commit_first_log().unwrap();
        store.put(name, b"rot".to_vec()).unwrap();

        let points = RestorePoints::of_store(store);
        for choice in [Choice::Present, Choice::Time(u64::MAX), Choice::Lineage(2)] {
            let refused = points.select(choice);
            assert!(matches!(refused, Err(SelectError::MixedHistories { log: 2 })), "{name}");
        }
    }
}
