//! Makes a recovered cluster the owner of its backup: the swap.
//!
//! For each log, the new history keeps the objects that it shares with an earlier one, and gets the
//! rest from the recovered log. All earlier histories become forks of it. `staging` stores all that
//! under names that no manifest lists. One compare-and-swap for each log then makes it visible.
//!
//! Invariants, with their tests in owner/tests.rs
//!  SWAP-1. The swap of log 1 is the commit point, and succeeds only against the head that the
//!          caller has seen. Test: `one_of_two_racing_swaps_wins`.
//!  SWAP-2. Another log is swapped only against a version that was read before log 1 was last
//!          found to have the new owner. So a swap never undoes a later one.
//!          Test: `an_overtaken_swap_leaves_the_other_logs_alone`.
//!
//! Crash: before the commit point, leaves unlisted objects. After it, the heads disagree until the
//! same or another swap has finished. The history of the previous owner stays restorable.

mod staging;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use cairnlog_engine::Lsn;

use super::{Heads, find_head};
use crate::edit::store_spare_manifest;
use crate::logs::LogStore;
use crate::manifest::Owner;
use crate::source::Source;
use crate::store::Store;
use crate::{BackupError, Progress};
use staging::{Recovery, Staged};

/// The maximum number of attempts for a log whose old leader keeps saving its manifest.
const ATTEMPTS_MAX: usize = 20;

/// A log of the recovered cluster.
pub struct NewLog<'a> {
    /// The number of the log.
    pub log: u32,
    /// The lineage in which it continues. That of log 1 is the new owner.
    pub lineage_id: u128,
    /// The log continues with the records below this LSN, whether or not they were committed.
    pub end_lsn: Lsn,
    /// Whether the log is tiered, and only the backup has the records before the start of `source`.
    pub has_cold_records: bool,
    /// Has the records of the log, in any lineage.
    pub source: Box<dyn Source + 'a>,
}

/// The settings of a swap.
#[derive(Clone, Copy, Debug)]
pub struct SwapOptions {
    /// The time of the recovery, in milliseconds since 1970.
    pub now_ms: u64,
    /// Whether to compress the new objects.
    pub packs: bool,
}

/// A swap whose objects are stored.
pub struct Swap<'a> {
    store: Arc<dyn Store>,
    recovery: Recovery,
    new_logs: BTreeMap<u32, NewLog<'a>>,
    /// The new heads. A log that has the new owner already has none.
    staged: BTreeMap<u32, Staged>,
    is_committed: bool,
}

impl fmt::Debug for Swap<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Swap").field("recovery", &self.recovery).finish_non_exhaustive()
    }
}

impl<'a> Swap<'a> {
    /// Uploads what the backup lacks of these logs, and changes no head. Any other log in `heads`
    /// is to be dropped. Skips the logs that an interrupted swap with these lineages has reached.
    ///
    /// # Errors
    /// [`BackupError::Busy`] if log 1 no longer has the head in `heads`, and
    /// [`BackupError::Replaced`] if a recovery has replaced the new owner already.
    /// [`BackupError::UnsharedColdRecords`] if a new history would lack cold records.
    ///
    /// # Panics
    /// If `logs` lacks log 1.
    pub fn prepare(
        store: Arc<dyn Store>,
        heads: &Heads,
        logs: Vec<NewLog<'a>>,
        options: SwapOptions,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Swap<'a>, BackupError> {
        let new_logs: BTreeMap<_, _> = logs.into_iter().map(|new| (new.log, new)).collect();
        let earlier_logs = heads.owners().last().map_or(&[][..], |owner| &owner.logs);
        let all_logs = heads.logs.keys().chain(new_logs.keys()).chain(earlier_logs);
        let recovery = Recovery {
            owner_id: new_logs.get(&1).expect("a cluster has log 1").lineage_id,
            logs: Vec::from_iter(BTreeSet::from_iter(all_logs.copied())),
            earlier_owners: heads.owners().to_vec(),
            first_version: heads.logs.get(&1).map(|head| head.version.clone()),
            options,
        };
        let mut swap =
            Swap { store, recovery, new_logs, staged: BTreeMap::new(), is_committed: false };
        for log in swap.recovery.logs.clone() {
            if let Err(error) = swap.stage(log, progress) {
                swap.abandon();
                return Err(error);
            }
        }
        Ok(swap)
    }

    /// Swaps log 1, which is the commit point of the recovery (SWAP-1).
    ///
    /// # Errors
    /// [`BackupError::Busy`] if its head has changed: the swap is then abandoned. After an error of
    /// the store, the owner may or may not have changed.
    pub fn commit_first_log(&mut self) -> Result<(), BackupError> {
        match self.commit(1) {
            Err(error @ (BackupError::Busy | BackupError::Replaced)) => {
                self.delete_uploads();
                Err(error)
            }
            committed => {
                self.is_committed = committed.is_ok();
                committed
            }
        }
    }

    /// Swaps the other logs.
    ///
    /// # Errors
    /// [`BackupError::Replaced`] if a later recovery has taken over. After any other error, repeat
    /// the swap.
    ///
    /// # Panics
    /// Unless [`Swap::commit_first_log`] has succeeded.
    pub fn commit_other_logs(mut self) -> Result<(), BackupError> {
        assert!(self.is_committed, "SWAP-1: log 1 is swapped first");
        for log in self.recovery.logs.clone().into_iter().filter(|log| *log > 1) {
            if let Err(error) = self.commit_other_log(log) {
                self.abandon();
                return Err(error);
            }
        }
        Ok(())
    }

    /// Deletes the uploads that no head lists. If that fails, a prune or an erasure deletes them.
    pub fn abandon(mut self) {
        self.delete_uploads();
    }

    fn commit_other_log(&mut self, log: u32) -> Result<(), BackupError> {
        for _ in 0..ATTEMPTS_MAX {
            match self.commit(log) {
                Err(BackupError::Busy) => {}
                result => return result,
            }
            match self.stage(log, &mut |_| ()) {
                Ok(()) | Err(BackupError::Busy) => {}
                Err(error) => return Err(error),
            }
            // SWAP-2.
            self.confirm(1)?;
        }
        Err(BackupError::Busy)
    }

    fn stage(&mut self, log: u32, progress: &mut dyn FnMut(Progress)) -> Result<(), BackupError> {
        let store = self.log_store(log);
        let new_log = self.new_logs.get_mut(&log);
        if let Some(staged) = self.recovery.stage(store, log, new_log, progress)? {
            self.staged.insert(log, staged);
        }
        Ok(())
    }

    /// Stores the new head of a log. Fails with [`BackupError::Busy`] if the old one has changed.
    fn commit(&mut self, log: u32) -> Result<(), BackupError> {
        match self.staged.remove(&log) {
            Some(staged) => staged.commit(&*self.log_store(log)),
            None => self.confirm(log),
        }
    }

    /// Checks that a log has the new owner, and gives that owner to its spare manifest too.
    fn confirm(&self, log: u32) -> Result<(), BackupError> {
        let store = self.log_store(log);
        let (head, _) = find_head(&*store)?.ok_or(BackupError::Busy)?;
        let is_new_owner = |owner: &Owner| owner.id == self.recovery.owner_id;
        if head.recent.owners.last().is_some_and(is_new_owner) {
            return store_spare_manifest(&*store, &head);
        }
        let is_replaced = head.recent.owners.iter().any(is_new_owner);
        Err(if is_replaced { BackupError::Replaced } else { BackupError::Busy })
    }

    fn delete_uploads(&mut self) {
        for (log, staged) in std::mem::take(&mut self.staged) {
            staged.delete_uploads(&*self.log_store(log));
        }
    }

    fn log_store(&self, log: u32) -> Arc<dyn Store> {
        Arc::new(LogStore::new(Arc::clone(&self.store), log))
    }
}
