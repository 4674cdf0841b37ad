//! Rolls a stopped log back to an earlier record. The removed records are saved in a fork file, so
//! that the rollback can be undone.
//!
//! A server's log also starts a new lineage, with this node as the only member. Other nodes and
//! clients may have seen the removed records, and the new lineage id lets them detect that the log
//! has diverged.
//!
//! Invariants
//!  UNDO-1. The log is shortened and gets its new lineage in one change. Running the same
//!              command again after a crash finishes the rest.
//!              Test: `an_interrupted_rollback_is_finished`.
//!  UNDO-2. The log knows exactly the producers of its remaining records.
//!              Test: `a_trimmed_log_goes_back_with_its_producers` in tests/producers.rs.

use std::io;
use std::path::Path;

use cairnlog_engine::answers::Truncated;
use cairnlog_engine::errors::{ChangeError, OpenError, ReadError};
use cairnlog_engine::offline::{ForkError, ForkReader};
use cairnlog_engine::replica::{NewLineage, Replica};
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Log, LogReader, Lsn, LsnRange};
use cairnlog_format::fork::{ForkHeader, file_name};
use cairnlog_protocol::node_id::NodeId;

use super::{LineageError, RollbackTarget, StoppedLog, TargetError, next_lineage, start_lineage};
use crate::producers::{encode, table_at};
use crate::tiering::Tiered;
use crate::{cluster_state, lineage_file};

/// Result of a rollback.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RolledBack {
    /// The number of the node; `None` if this is not the log of a server.
    pub node: Option<NodeId>,
    /// The other voting members of the old cluster. They still have the removed records. `None` if
    /// the members are unknown, because this call only finished an interrupted rollback.
    pub others: Option<Vec<NodeId>>,
    /// The removed records; empty if the log already ended there.
    pub removed: LsnRange,
    /// The name of the fork file that holds the removed records; `None` if nothing was removed.
    pub fork: Option<String>,
    /// The removed records that the fork lacks, because they were corrupt in the log.
    pub unsaved: Vec<LsnRange>,
}

/// Removes every record from `lsn` on, committed or not, and saves the records in a fork, without a
/// size limit. A server's log then begins a new lineage, as after
/// [`go_on_alone`](super::go_on_alone).
///
/// # Errors
/// [`LineageError`]. After a crash or an I/O error, repeat the call to finish the rollback.
pub fn roll_back(directory: &Path, lsn: Lsn) -> Result<RolledBack, LineageError> {
    StoppedLog::at(directory)?.roll_back_to(|_| Ok(lsn))
}

impl StoppedLog {
    /// Like [`roll_back`], to a target that is looked up once the log is locked.
    ///
    /// # Errors
    /// As for [`roll_back`].
    pub fn roll_back(&self, target: RollbackTarget) -> Result<RolledBack, LineageError> {
        self.roll_back_to(|log| target.find_in_open(self.directory(), log))
    }

    fn roll_back_to(
        &self,
        find_lsn: impl FnOnce(&Log) -> Result<Lsn, LineageError>,
    ) -> Result<RolledBack, LineageError> {
        let config = rollback_config(self, 0)?;
        let log = match self.open(config.clone()) {
            // The directory holds a server's replica, not a standalone log.
            Err(OpenError::Replica(_)) => {
                let replica = self.open_replica(config)?;
                let lsn = find_lsn(replica.log())?;
                if replica.log().has_streams() {
                    check_keeps_tiering(self, lsn)?;
                }
                return roll_back_replica(self, replica, lsn);
            }
            opened => opened?,
        };
        let Truncated { given_up, fork, unsaved, .. } = log.truncate(find_lsn(&log)?)?;
        log.close()?;
        Ok(RolledBack { node: None, others: Some(Vec::new()), removed: given_up, fork, unsaved })
    }
}

/// Fails as [`roll_back`] would, by the same checks. It changes nothing, so the log may be in use.
///
/// # Errors
/// [`LineageError`].
pub fn check_roll_back(directory: &Path, reader: &LogReader, lsn: Lsn) -> Result<(), LineageError> {
    if !reader.is_replica() {
        return Ok(reader.check_truncation(lsn)?);
    }
    let log = StoppedLog::at(directory)?;
    if reader.has_streams() {
        check_keeps_tiering(&log, lsn)?;
    }
    let stored = log.members()?;
    let node = stored.and_then(|stored| stored.members.node_of(stored.incarnation));
    node.ok_or(LineageError::Nameless)?;
    match reader.check_truncation(lsn) {
        // `truncate` derives the missing checkpoint.
        Err(ChangeError::BeforeCheckpoints { .. }) if !reader.has_streams() => Ok(()),
        result => Ok(result?),
    }
}

/// Fails if a rollback to `lsn` would remove the operation `tier` from a log with cold records.
fn check_keeps_tiering(log: &StoppedLog, lsn: Lsn) -> Result<(), LineageError> {
    let tiered = match log.stream_reader() {
        Ok(reader) => Tiered::of(&reader),
        Err(StreamError::Read(error @ ReadError::Io(_))) => return Err(error.into()),
        // A rollback is a way out of a damaged table of streams.
        Err(_) => None,
    };
    match tiered {
        Some(tiered) if lsn <= tiered.lsn && !tiered.cold_lsns.is_empty() => {
            Err(TargetError::BeforeTiering { lsn, tiering_lsn: tiered.lsn }.into())
        }
        _ => Ok(()),
    }
}

/// The settings for changing a log offline. `restored_bytes` is the size of the batches that are
/// going to be appended again.
pub(super) fn rollback_config(log: &StoppedLog, restored_bytes: u64) -> io::Result<Config> {
    // Keep the existing segment size, because the disk may have no space for a larger one. But a
    // rollback may have removed the only segment that was long enough for a large record. Twice the
    // size of the records leaves space for the header and the footer of the segment.
    let needed_bytes =
        restored_bytes.saturating_mul(2).min(Config::default().segment_bytes).next_power_of_two();
    let mut config = match log.segment_bytes()? {
        Some(bytes) => Config::with_segment_bytes(bytes.max(needed_bytes)),
        None => Config::default(),
    };
    config.create = false;
    config.trim_needs_checkpoint = true;
    config.is_only_copy = true;
    config.fork_bytes_max = u64::MAX;
    Ok(config)
}

fn roll_back_replica(
    log: &StoppedLog,
    replica: Replica,
    lsn: Lsn,
) -> Result<RolledBack, LineageError> {
    let directory = log.directory();
    let members = cluster_state::decode(&replica.log().cell()).unwrap_or_default().members;
    let node = members.node_of(replica.identity().incarnation).ok_or(LineageError::Nameless)?;
    let others = members.directories.into_keys().filter(|other| *other != node).collect();
    let mut rolled_back = RolledBack {
        node: Some(node),
        others: Some(others),
        removed: lsn..lsn,
        fork: None,
        unsaved: Vec::new(),
    };
    if lsn != replica.log().durable_lsn() {
        let truncated = start_lineage(
            &replica,
            directory,
            node,
            next_lineage(&replica)?,
            None,
            |new, cell| truncate(&replica, lsn, new, cell),
        )?;
        rolled_back.removed = truncated.given_up;
        rolled_back.fork = truncated.fork;
        rolled_back.unsaved = truncated.unsaved;
    } else if let Some(fork) = fork_of_interrupted_rollback(log, &replica, lsn)? {
        start_lineage(
            &replica,
            directory,
            node,
            next_lineage(&replica)?,
            Some(fork.lineage_id),
            |new, cell| replica.begin_lineage(new, cell),
        )?;
        rolled_back.others = None;
        rolled_back.removed = lsn..fork.end_lsn;
        rolled_back.fork = Some(file_name(lsn, fork.epoch));
    }
    replica.close()?;
    Ok(rolled_back)
}

/// Truncates the log and starts the new lineage. If the log has no checkpoint at or before `lsn`,
/// first derives a checkpoint that holds the producer table.
fn truncate(
    replica: &Replica,
    lsn: Lsn,
    new: NewLineage,
    cell: &[u8],
) -> Result<Truncated, ChangeError> {
    let rollback_error = match replica.roll_back(lsn, new, cell) {
        Err(error @ ChangeError::BeforeCheckpoints { .. }) => error,
        result => return result,
    };
    if ReplicaStreams::are_on(replica) {
        // The log uses streams. Their state for trimmed records exists only in a checkpoint, and
        // unlike the producer table, the stream table cannot be rewound.
        return Err(rollback_error);
    }
    // Every checkpoint is after `lsn`, and the producers of trimmed records exist only in
    // checkpoints. So derive a checkpoint at `lsn` from a later one, and retry.
    let table = table_at(replica, lsn).map_err(ChangeError::Unreadable)?.ok_or(rollback_error)?;
    let bytes = encode(&table);
    replica.checkpoint_earlier(lsn, |out| out.write_all(&bytes))?;
    replica.roll_back(lsn, new, cell)
}

/// Detects an earlier rollback to `lsn` (now the end of the log) that was interrupted after it had
/// updated the superblock. Returns the header of its fork, which records the old lineage.
fn fork_of_interrupted_rollback(
    log: &StoppedLog,
    replica: &Replica,
    lsn: Lsn,
) -> Result<Option<ForkHeader>, LineageError> {
    let own_lineage = replica.identity().lineage_id;
    // The lineage file is saved last, so if it lists this lineage, the rollback has finished.
    if lineage_file::try_load(log.directory())?.known.contains_key(&own_lineage) {
        return Ok(None);
    }
    let forks = ForkReader::list_on(log.disk()).map_err(ForkError::Io)?;
    for (_, epoch) in forks.into_iter().filter(|(first_lsn, _)| *first_lsn == lsn) {
        match ForkReader::open_on(log.disk(), lsn, epoch) {
            Ok(fork) if fork.header().lineage_id != own_lineage => {
                return Ok(Some(fork.header().clone()));
            }
            Ok(_) | Err(ForkError::Damaged { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::answers::Epoch;
    use cairnlog_engine::replica::{Identity, LeaderId, Promise};
    use cairnlog_protocol::members::Members;
    use cairnlog_protocol::rollback_detection::ClusterState;

    use super::*;
    use crate::expiry_pause::{self, Expiry};
    use crate::lineage::undo;
    use crate::majority_wait;

    /// A stopped log of node 2, with 9 records.
    fn filled(directory: &Path) -> u128 {
        let (replica, _) = Replica::open(directory, Config::with_segment_bytes(64 << 10)).unwrap();
        let identity = replica.identity();
        let node = NodeId::new(2).unwrap();
        let incarnation = identity.incarnation;
        let members: Members = [(NodeId::FIRST, 1), (node, incarnation)].into();
        let state = ClusterState { members, ..ClusterState::default() };
        replica.log().set_cell(&cluster_state::encode(&state)).unwrap();
        let leader = LeaderId { node: 2, incarnation, nonce: identity.nonce };
        replica.promise(Promise { epoch: Epoch::new(1), leader }).unwrap();
        replica.lead().unwrap().wait().unwrap();
        for _ in 0..9 {
            replica.log().append(b"x").unwrap();
        }
        replica.close().unwrap();
        identity.lineage_id
    }

    /// The lineages that a directory knows, and the members in its cell.
    fn state_of(directory: &Path) -> (Vec<(u128, bool)>, usize) {
        let (replica, _) = Replica::open(directory, Config::with_segment_bytes(64 << 10)).unwrap();
        let members = cluster_state::decode(&replica.log().cell()).unwrap().members;
        assert_eq!(members.node_of(replica.identity().incarnation).map(NodeId::get), Some(2));
        let known = lineage_file::load(directory).known;
        assert_eq!(known.get(&replica.identity().lineage_id), Some(&false));
        (known.into_iter().collect(), members.len())
    }

    /// UNDO-1.
    #[test]
    fn an_interrupted_rollback_is_finished() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let old = filled(directory);
        let (replica, _) = Replica::open(directory, Config::with_segment_bytes(64 << 10)).unwrap();
        let members = [(NodeId::new(2).unwrap(), 8)].into();
        let cell = cluster_state::encode(&ClusterState { members, ..ClusterState::default() });
        let new = NewLineage { lineage_id: 7, incarnation: 8 };
        // Nothing else is done: the process is killed.
        replica.roll_back(Lsn::FIRST, new, &cell).unwrap();
        replica.close().unwrap();
        let finished = roll_back(directory, Lsn::FIRST).unwrap();
        assert_eq!((finished.removed, finished.others), (Lsn::FIRST..Lsn::new(10), None));
        assert!(directory.join(finished.fork.unwrap()).exists());
        let (known, members) = state_of(directory);
        assert!(known.contains(&(old, true)) && known.contains(&(7, true)), "{known:?}");
        assert_eq!(members, 1);
        // Now there is nothing left to do.
        assert!(roll_back(directory, Lsn::FIRST).unwrap().removed.is_empty());
        assert_eq!(state_of(directory).0, known);
    }

    #[test]
    fn a_log_that_ends_there_is_not_changed() {
        let folder = tempfile::tempdir().unwrap();
        let old = filled(folder.path());
        let unchanged = roll_back(folder.path(), Lsn::new(10)).unwrap();
        assert!(unchanged.removed.is_empty() && unchanged.node.is_some(), "{unchanged:?}");
        let (replica, _) = Replica::open(folder.path(), Config::default()).unwrap();
        assert_eq!(replica.identity().lineage_id, old);
        drop(replica);
        let error = roll_back(folder.path(), Lsn::new(11)).unwrap_err();
        assert!(matches!(error, LineageError::Change(ChangeError::OutOfRange { .. })), "{error}");
    }

    #[test]
    fn a_refused_rollback_leaves_expiry_as_it_was() {
        for expiry in [None, Some(Expiry::Paused), Some(Expiry::Resumed)] {
            let folder = tempfile::tempdir().unwrap();
            filled(folder.path());
            expiry_pause::reset(folder.path(), expiry).unwrap();
            roll_back(folder.path(), Lsn::new(11)).unwrap_err();
            assert_eq!(expiry_pause::load(folder.path()).unwrap(), expiry);
            assert!(!majority_wait::is_pending(folder.path()).unwrap());
        }
    }

    /// The rollback removes the only segment that is long enough for the record.
    #[test]
    fn a_large_record_comes_back_into_a_small_log() {
        let folder = tempfile::tempdir().unwrap();
        let large = vec![7; 5 << 20];
        let (log, _) = Log::open(folder.path(), Config::default()).unwrap();
        log.append(b"small").unwrap();
        let lsn = log.append(&large).unwrap();
        log.truncate(lsn).unwrap();
        log.close().unwrap();

        let (_, epoch) = ForkReader::list(folder.path()).unwrap()[0];
        assert_eq!(undo(folder.path(), lsn, epoch).unwrap(), lsn..lsn.next());
        let (log, _) = Log::open(folder.path(), Config::default()).unwrap();
        assert!(log.read(lsn).unwrap().bytes() == large);
    }

    /// As on an old leader, when it follows the next one.
    #[test]
    fn records_that_a_new_leader_replaced_do_not_come_back() {
        let folder = tempfile::tempdir().unwrap();
        filled(folder.path());
        let (replica, _) = Replica::open(folder.path(), Config::default()).unwrap();
        let Identity { incarnation, nonce, .. } = replica.identity();
        let leader = LeaderId { node: 2, incarnation, nonce };
        let common = replica.end_place();
        replica.promise(Promise { epoch: Epoch::new(2), leader }).unwrap();
        replica.lead().unwrap().wait().unwrap();
        replica.log().append(b"only here").unwrap();
        replica.follow();
        replica.truncate_to(common).unwrap();
        replica.close().unwrap();
        let [(lsn, epoch)] = ForkReader::list(folder.path()).unwrap()[..] else {
            panic!("one fork")
        };
        let error = undo(folder.path(), lsn, epoch).unwrap_err();
        assert!(matches!(error, LineageError::Replaced { lsn } if lsn == Lsn::new(10)), "{error}");
        assert_eq!(LogReader::open(folder.path()).unwrap().range().end, lsn);
    }
}
