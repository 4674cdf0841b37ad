//! The work that servers and operators do on the backup, as calls of the product.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    BackupErasure, BackupError, Copied, Copier, Kept, LogStore, OwnedStore, Source, Store,
    delete_forks, erase_copied, prune, prune_before,
};
use cairnlog_engine::Lsn;
use cairnlog_protocol::lineages::Lineages;

use crate::history::Lineage;
use crate::jobs::Link;
use crate::log::Snapshot;
use crate::recovery::{Surveyed, Switched};

/// `backup_interval_seconds`
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);

/// How a job has ended.
pub(crate) enum Outcome {
    Copied {
        log: u32,
        end_lsn: Lsn,
    },
    Pruned,
    Erased {
        log: u32,
        end_lsn: Lsn,
    },
    /// `was_replaced` is the truth when the job began.
    ReadHead {
        replacement: Option<Lineages>,
        was_replaced: bool,
    },
    Surveyed(Surveyed),
    Switched(Switched),
    /// The job has stopped for a reason that the simulation has caused.
    Refused(String),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Copied { log, end_lsn } => write!(f, "copied log {log} to {end_lsn}"),
            Outcome::Pruned => f.write_str("pruned"),
            Outcome::Erased { log, end_lsn } => write!(f, "erased log {log} to {end_lsn}"),
            Outcome::ReadHead { replacement, .. } => {
                write!(f, "replaced: {}", replacement.is_some())
            }
            Outcome::Surveyed(_) => f.write_str("surveyed"),
            Outcome::Switched(_) => f.write_str("switched"),
            Outcome::Refused(reason) => f.write_str(reason),
        }
    }
}

pub(crate) type JobResult = Result<Outcome, BackupError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyKind {
    Routine,
    /// The last copy of an orderly stop, which gives up the lease.
    Last,
}

/// The leader of one log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leader {
    pub(crate) lineage: Lineage,
    pub(crate) log: u32,
}

impl Leader {
    fn store(self, link: &Arc<Link>) -> Arc<dyn Store> {
        Arc::new(LogStore::new(Arc::clone(link), self.log))
    }

    fn owned_store(self, link: &Arc<Link>) -> impl Store {
        OwnedStore::new(self.store(link), self.lineage.id_of(self.log))
    }

    fn run_copier(
        self,
        link: &Arc<Link>,
        mut source: Snapshot,
        kind: CopyKind,
    ) -> Result<Copied, BackupError> {
        // A copier that is used again would decide by the real clock when it saves its head.
        let writer = format!("{:?}", self.lineage);
        let mut copier = Copier::new(self.store(link)).with_lease(writer, INTERVAL);
        // A prune would seldom gain enough from a compressed object to compact it.
        copier = copier.with_packing(false);
        if self.log > 1 {
            copier = copier.with_owner(Arc::<Link>::clone(link), self.lineage.id_of(1));
        }
        if kind == CopyKind::Last {
            copier.prepare_stop();
        }
        let end_lsn = source.state()?.end_lsn;
        match copier.copy(&mut source, true, &mut |_| ()) {
            // A later copy has overtaken this one. It has listed objects that were compacted by a
            // checkpoint from after the snapshot, which a server would find in its log.
            Err(BackupError::NoCheckpoint(lsn)) if lsn >= end_lsn => Err(BackupError::Busy),
            result => result,
        }
    }

    pub(crate) fn copy(self, link: &Arc<Link>, source: Snapshot, kind: CopyKind) -> JobResult {
        let end_lsn = self.run_copier(link, source, kind)?.end_lsn;
        Ok(Outcome::Copied { log: self.log, end_lsn })
    }

    pub(crate) fn prune(self, link: &Arc<Link>, since_ms: u64) -> JobResult {
        if self.log == 1 {
            delete_forks(&**link, self.lineage.id_of(1), since_ms)?;
        }
        prune_before(&self.owned_store(link), since_ms, &mut |_| Ok(()))?;
        Ok(Outcome::Pruned)
    }

    pub(crate) fn erase(self, link: &Arc<Link>, source: Snapshot, end_lsn: Lsn) -> JobResult {
        self.run_copier(link, source, CopyKind::Routine)?;
        delete_forks(&**link, self.lineage.id_of(1), u64::MAX)?;
        let erasure = erase_copied(&self.owned_store(link), end_lsn, &mut |_| Ok(()))?;
        if erasure == BackupErasure::NeedsCheckpoint {
            return Ok(Outcome::Refused("the erasure needs a checkpoint".to_owned()));
        }
        Ok(Outcome::Erased { log: self.log, end_lsn })
    }
}

/// `backup prune --confirm`
pub(crate) fn prune_by_hand(link: &Arc<Link>, kept: Kept) -> JobResult {
    prune(&**link, kept, true, &mut |_| ())?;
    Ok(Outcome::Pruned)
}
