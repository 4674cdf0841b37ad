//! Reads who owns a backup.
//!
//! The owner is a lineage of log 1, and stands for all logs of its cluster. Earlier owners are
//! replaced. Any other lineage is a guest. The head of each log's manifest lists the owners.
//!
//! `swap` changes the owner, `sharing` finds what the new one can keep, and `guard` ends the jobs
//! of the old one.

mod guard;
mod sharing;
mod swap;
#[cfg(test)]
#[cfg(feature = "sim")]
mod tests;

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;

use super::BackupError;
use super::logs::logs_in;
use super::manifest::{Fork, Head, Lease, MANIFEST, MANIFEST_COPY, NO_LINEAGE, Owner};
use super::store::{Store, Version};
pub use guard::OwnedStore;
pub use sharing::{can_share_cold_records, shared_end};
pub use swap::{NewLog, Swap, SwapOptions};

/// What a lineage of log 1 is to a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// There is no backup.
    NoBackup,
    /// The lineage owns the backup.
    Owner,
    /// A recovery has replaced the lineage.
    Replaced {
        /// The present owner.
        owner_id: u128,
        /// All lineages that recoveries have replaced.
        replaced_ids: Vec<u128>,
    },
    /// The backup is that of another lineage, or of another log.
    Guest,
}

/// The heads of the manifests of all logs, including the dropped ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heads {
    /// By the numbers of the logs. Empty if there is no backup.
    pub logs: BTreeMap<u32, LogHead>,
}

/// What the head of one manifest says about its owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogHead {
    /// The id of the log; 0 if it is dropped.
    pub log_id: u128,
    /// The owner's lineage of this log; 0 if it is dropped.
    pub lineage_id: u128,
    /// Oldest first, and never empty. The last one is the present owner.
    pub owners: Vec<Owner>,
    /// The histories of replaced owners, oldest first.
    pub forks: Vec<Fork>,
    /// The present history has the records below this LSN.
    pub end_lsn: Lsn,
    /// The present history has every record that is dated before this time.
    pub complete_ms: u64,
    /// `None` if no server has saved the manifest since the last swap.
    pub lease: Option<Lease>,
    /// Changes with every save.
    pub version: Version,
}

/// Finds out what a lineage of log 1 is to a backup, with one read if there is a backup.
///
/// # Errors
/// The manifest cannot be read, is damaged, or has disappeared.
pub fn read_standing(store: &dyn Store, lineage_id: u128) -> Result<Standing, BackupError> {
    let Some((head, _)) = find_head(store)? else { return Ok(Standing::NoBackup) };
    let owner_id = head.recent.lineage_id;
    let replaced_ids = head.recent.replaced_lineages();
    Ok(if lineage_id == owner_id {
        Standing::Owner
    } else if replaced_ids.contains(&lineage_id) {
        Standing::Replaced { owner_id, replaced_ids }
    } else {
        Standing::Guest
    })
}

/// The head of one log's manifest with its version. `None` if the log has no backup.
pub(super) fn find_head(store: &dyn Store) -> Result<Option<(Head, Version)>, BackupError> {
    match store.get(MANIFEST)? {
        Some((bytes, version)) => Ok(Some((Head::decode(&bytes)?, version))),
        None if store.head(MANIFEST_COPY)?.is_some() => Err(BackupError::Gone),
        None => Ok(None),
    }
}

/// The owner that has begun the backup of a log whose manifest was never swapped, given the owners
/// of log 1: the last one before any swap was to cover that log.
fn founder_of(log: u32, owners_of_first_log: &[Owner]) -> Option<u128> {
    let earlier = owners_of_first_log.iter().take_while(|owner| !owner.logs.contains(&log));
    earlier.last().map(|owner| owner.id)
}

/// Like [`find_head`], but takes the spare manifest if the other one is corrupt or missing.
fn find_intact_head(store: &dyn Store) -> Result<Option<(Head, Version)>, BackupError> {
    for name in [MANIFEST, MANIFEST_COPY] {
        if let Some((bytes, version)) = store.get(name)?
            && let Ok(head) = Head::decode(&bytes)
        {
            return Ok(Some((head, version)));
        }
    }
    Ok(None)
}

/// [`find_head`] or [`find_intact_head`].
type FindHead = fn(&dyn Store) -> Result<Option<(Head, Version)>, BackupError>;

impl Heads {
    /// Reads the heads, and no pages.
    ///
    /// # Errors
    /// A manifest cannot be read, is damaged, or has disappeared.
    pub fn read(store: &dyn Store) -> Result<Heads, BackupError> {
        Heads::read_with(store, find_head)
    }

    /// The heads that a restore with `--salvage` uses. Omits a log without any.
    pub(super) fn salvage(store: &dyn Store) -> Result<Heads, BackupError> {
        Heads::read_with(store, find_intact_head)
    }

    fn read_with(store: &dyn Store, find: FindHead) -> Result<Heads, BackupError> {
        let mut heads = Heads::default();
        for (log, store) in logs_in(store)? {
            let Some((Head { recent, lease, .. }, version)) = find(&store)? else { continue };
            if log > 1 && heads.logs.is_empty() {
                return Err(BackupError::Gone);
            }
            let mut owners = recent.owners.clone();
            if owners.is_empty() {
                let id = founder_of(log, heads.owners()).unwrap_or(recent.lineage_id);
                owners.push(Owner::without_swap(id, recent.lineage_id));
            }
            let head = LogHead {
                log_id: recent.log_id,
                lineage_id: recent.lineage_id,
                owners,
                end_lsn: recent.end_place().map_or(Lsn::FIRST, |end| end.lsn),
                complete_ms: recent.complete_ms,
                forks: recent.forks,
                lease,
                version,
            };
            heads.logs.insert(log, head);
        }
        Ok(heads)
    }

    /// The owners of log 1, oldest first. The last one is the present owner.
    #[must_use]
    pub fn owners(&self) -> &[Owner] {
        self.logs.get(&1).map_or(&[], |head| &head.owners)
    }

    /// The logs that do not have the owner of log 1, because its recovery is unfinished. A log
    /// without a manifest counts only until that owner has started: then its backup is lost.
    #[must_use]
    pub fn disagreeing_logs(&self) -> Vec<u32> {
        let Some(owner) = self.owners().last() else { return Vec::new() };
        if owner.lineage_id != owner.id {
            // The store is the folder of a further log, which is a backup by itself.
            return Vec::new();
        }
        let has_owner = |log: &u32| self.logs.get(log).is_some_and(|it| it.owner().id == owner.id);
        let awaited_logs = if self.has_started(owner.id) { &[][..] } else { &owner.logs[..] };
        let all = self.logs.keys().chain(awaited_logs).copied();
        let mut logs: Vec<_> = all.filter(|log| !has_owner(log)).collect();
        logs.sort_unstable();
        logs.dedup();
        logs
    }

    /// Whether the history of this owner can be opened: its swap has reached all logs, and none of
    /// its forks has been deleted. Readers report a log whose manifest was lost since as absent.
    #[must_use]
    pub fn has_history(&self, owner_id: u128) -> bool {
        let Some(owner) = self.owners().iter().find(|owner| owner.id == owner_id) else {
            return false;
        };
        let is_reached =
            |log: &u32| self.logs.get(log).is_some_and(|head| head.entry_of(owner_id).is_some());
        let is_kept =
            |head: &LogHead| !head.has_log_of(owner_id) || head.end_of(owner_id).is_some();
        // No server starts before its swap has finished.
        let is_finished = self.has_started(owner_id) || owner.logs.iter().all(is_reached);
        is_finished && self.logs.values().all(is_kept)
    }

    /// Whether the backup shows that a server of this owner has run: by a record, or by the lease
    /// of log 1, which each swap removes.
    #[must_use]
    pub fn has_started(&self, owner_id: u128) -> bool {
        let has_lease = |head: &LogHead| head.owner().id == owner_id && head.lease.is_some();
        self.logs.get(&1).is_some_and(has_lease) || self.has_records_of(owner_id)
    }

    /// Whether the backup has a record that this owner has added after its swap.
    #[must_use]
    pub fn has_records_of(&self, owner_id: u128) -> bool {
        self.logs.values().any(|head| match (head.entry_of(owner_id), head.end_of(owner_id)) {
            (Some(owner), Some(end_lsn)) => end_lsn > owner.start_lsn,
            _ => false,
        })
    }
}

impl LogHead {
    /// The present owner.
    ///
    /// # Panics
    /// If the caller has emptied `owners`.
    #[must_use]
    pub fn owner(&self) -> &Owner {
        self.owners.last().expect("a head has an owner")
    }

    /// Whether the present owner lacks this log.
    #[must_use]
    pub fn is_dropped(&self) -> bool {
        !self.has_log_of(self.owner().id)
    }

    pub(super) fn entry_of(&self, owner_id: u128) -> Option<&Owner> {
        self.owners.iter().find(|owner| owner.id == owner_id)
    }

    /// Whether this owner has or had the log.
    pub(super) fn has_log_of(&self, owner_id: u128) -> bool {
        let entry = self.entry_of(owner_id);
        entry.is_some_and(|owner| owner.tag == 0 || owner.lineage_id != NO_LINEAGE)
    }

    /// The end of this owner's history, if the backup still has that.
    fn end_of(&self, owner_id: u128) -> Option<Lsn> {
        if self.owner().id == owner_id {
            return Some(self.end_lsn);
        }
        self.forks.iter().find(|fork| fork.owner_id == owner_id).map(|fork| fork.end_lsn)
    }
}
