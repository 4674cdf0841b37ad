//! A job whose objects another process deletes does not call the backup corrupt (COMPACT-7).

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnlog_engine::Lsn;

use super::store::{Connection, copy_of};
use super::world::{assert_intact, heads_of, recover, swap};
use super::{Diverged, SECRET, diverged};
use crate::store::{MemoryStore, Store};
use crate::{
    BackupError, count_key, delete_forks, erase_copied, open_history, prune_before, read_manifest,
};

/// A backup whose log has erased twice, each time with a checkpoint after it.
struct Erasable {
    store: Arc<MemoryStore>,
    first_end_lsn: Lsn,
    /// A time between the two erasures.
    between_ms: u64,
    second_end_lsn: Lsn,
}

fn erasable() -> Erasable {
    let Diverged { store, mut old, .. } = diverged();
    old.delete(SECRET);
    let first_end_lsn = old.erase_on_disk();
    old.copy(store.clone()).unwrap();
    let between_ms = old.now_ms;
    old.fill("kept", 1);
    old.delete("undone");
    let second_end_lsn = old.erase_on_disk();
    old.copy(store.clone()).unwrap();
    Erasable { store, first_end_lsn, between_ms, second_end_lsn }
}

fn erase(store: &dyn Store, end_lsn: Lsn) -> Result<(), BackupError> {
    let erasure = erase_copied(store, end_lsn, &mut |_| Ok(()))?;
    assert!(erasure.restorable_from_lsn() > Some(end_lsn));
    Ok(())
}

impl Erasable {
    /// Lets the second erasure overtake a job, before each of its requests.
    fn overtake(&self, job: impl Fn(&dyn Store)) {
        let end_lsn = self.second_end_lsn;
        for request in 0.. {
            let store = copy_of(&self.store);
            let other = Arc::clone(&store);
            let overtaking = move || erase(&*other, end_lsn).unwrap();
            let connection = Connection::overtaken_at(&store, request, overtaking);
            job(&*connection);
            assert_intact(&store);
            if !connection.has_met_event() {
                break;
            }
        }
    }
}

#[test]
fn an_overtaken_prune_reports_no_corruption() {
    let backup = erasable();
    backup.overtake(|store| {
        let result = prune_before(store, backup.between_ms, &mut |_| Ok(()));
        assert!(matches!(result, Ok(None) | Err(BackupError::Busy)), "{result:?}");
    });
}

#[test]
#[ignore = "slow"]
fn an_overtaken_erasure_continues_with_a_later_checkpoint() {
    let backup = erasable();
    backup.overtake(|store| erase(store, backup.first_end_lsn).unwrap());
}

#[test]
fn an_overtaken_count_of_a_key_starts_again() {
    let backup = erasable();
    let streams = BTreeSet::from(["kept"]);
    backup.overtake(|store| {
        assert_eq!(count_key(store, &streams, b"key", backup.first_end_lsn).unwrap(), 0);
    });
}

#[test]
fn a_fork_stays_readable_while_a_recovery_replaces_its_list() {
    let Diverged { store, old, replica } = diverged();
    let second = recover(&store, replica, 2);
    for request in 0.. {
        let store = copy_of(&store);
        let (other, source) = (Arc::clone(&store), second.replica());
        let connection = Connection::overtaken_at(&store, request, move || {
            swap(other.clone(), &[&source], 3).unwrap();
            // No fork is that old, so this deletes only the replaced lists.
            delete_forks(&*other, 3, 0).unwrap();
        });
        let fork = open_history(connection.clone(), &heads_of(&store), 1).unwrap();
        assert_eq!(read_manifest(&*fork).unwrap().end_place().unwrap().lsn, old.end_lsn());
        if !connection.has_met_event() {
            break;
        }
    }
}
