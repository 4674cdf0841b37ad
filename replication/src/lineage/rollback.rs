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

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use cairnlog_engine::answers::{Epoch, Truncated};
use cairnlog_engine::errors::{ChangeError, OpenError};
use cairnlog_engine::format::fork::{ForkHeader, file_name};
use cairnlog_engine::format::packed::{HEADER_BYTES, PackedHeader};
use cairnlog_engine::internals::ReplicaStreams;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::{Identity, LeaderId, NewLineage, Promise, Replica};
use cairnlog_engine::{Config, Log, LogReader, Lsn, LsnRange};

use super::{LineageError, go_on_alone, others_of, start_lineage, stored_members};
use crate::driver::{cluster_state, lineage_file};
use crate::producers::{encode, table_at};
use crate::protocol::node_id::NodeId;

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
}

/// Removes every record from `lsn` on, committed or not, and saves the records in a fork, without a
/// size limit. A server's log then begins a new lineage, as after
/// [`go_on_alone`](super::go_on_alone).
///
/// # Errors
/// [`LineageError`]. After a crash or an I/O error, repeat the call to finish the rollback.
pub fn roll_back(directory: &Path, lsn: Lsn) -> Result<RolledBack, LineageError> {
    let config = rollback_config(directory, 0);
    let log = match Log::open(directory, config.clone()) {
        // The directory holds a server's replica, not a standalone log.
        Err(OpenError::Replica(_)) => return roll_back_replica(directory, lsn, config),
        opened => opened?.0,
    };
    let Truncated { given_up, fork, .. } = log.truncate(lsn)?;
    log.close()?;
    Ok(RolledBack { node: None, others: Some(Vec::new()), removed: given_up, fork })
}

/// Fails as [`roll_back`] would, by the same checks. It changes nothing, so the log may be in use.
///
/// # Errors
/// [`LineageError`].
pub fn check_roll_back(directory: &Path, reader: &LogReader, lsn: Lsn) -> Result<(), LineageError> {
    if !reader.is_replica() {
        return Ok(reader.check_truncation(lsn)?);
    }
    let node = stored_members(directory).and_then(|(members, own)| members.node_of(own));
    node.ok_or(LineageError::Nameless)?;
    match reader.check_truncation(lsn) {
        // `truncate` derives the missing checkpoint.
        Err(ChangeError::BeforeCheckpoints { .. }) if !reader.has_streams() => Ok(()),
        result => Ok(result?),
    }
}

/// The settings for changing a log offline. `restored_bytes` is the size of the batches that are
/// going to be appended again.
fn rollback_config(directory: &Path, restored_bytes: u64) -> Config {
    // Keep the existing segment size, because the disk may have no space for a larger one. But a
    // rollback may have removed the only segment that was long enough for a large record. Twice the
    // size of the records leaves space for the header and the footer of the segment.
    let needed_bytes =
        restored_bytes.saturating_mul(2).min(Config::default().segment_bytes).next_power_of_two();
    let mut config = match segment_bytes(directory) {
        Some(bytes) => Config::with_segment_bytes(bytes.max(needed_bytes)),
        None => Config::default(),
    };
    config.create = false;
    config.trim_needs_checkpoint = true;
    config.is_only_copy = true;
    config.fork_bytes_max = u64::MAX;
    config
}

/// Undoes a rollback: restores the removed records at their old LSNs, with their streams, producers
/// and timestamps. Fails if anything has been appended since. If other nodes have joined a server's
/// log in the meantime, the log starts another lineage without those nodes.
///
/// # Errors
/// [`LineageError`]. After a crash, roll back to the same LSN, and call `undo` again for the same
/// fork.
pub fn undo(directory: &Path, lsn: Lsn, epoch: Epoch) -> Result<LsnRange, LineageError> {
    let mut fork = ForkReader::open(directory, lsn, epoch)?;
    let end_lsn = LogReader::open(directory)?.range().end;
    if end_lsn != lsn {
        return Err(LineageError::Continued { lsn, end_lsn, epoch });
    }
    // Refuse before the lineage or the epoch changes.
    fork.check_not_compacted()?;
    let config = rollback_config(directory, fork.header().content_bytes);

    if others_of(directory) > 0 {
        let (replica, _) = Replica::open(directory, config.clone())?;
        let own_lineage = replica.identity().lineage_id;
        replica.close()?;
        // A rollback starts a new lineage. So a fork from the current lineage was created by a
        // leader change, and must not be undone.
        if fork.header().lineage_id == own_lineage {
            return Err(LineageError::Replaced { lsn });
        }
        go_on_alone(directory, None, false)?;
    }

    match Log::open(directory, config.clone()) {
        Err(OpenError::Replica(_)) => {
            let (replica, _) = Replica::open(directory, config)?;
            let first = ForkReader::open(directory, lsn, epoch)?.next_record()?;
            if let Some(first) = &first {
                // If the node has run since the rollback, its log ends with newer epoch starts.
                replica.rewind_time(first.time_ms)?;
            }
            // A record cannot be older than its epoch, so backdate the epoch to the first record.
            lead_new_epoch(&replica, first.map_or(0, |record| record.time_ms))?;
            fork.append_to(replica.log())?;
            replica.close()?;
        }
        opened => {
            let (log, _) = opened?;
            fork.append_to(&log)?;
            log.close()?;
        }
    }
    Ok(lsn..fork.header().end_lsn)
}

/// Makes a replica without other members the leader of a new epoch that starts at `time_ms`.
fn lead_new_epoch(replica: &Replica, time_ms: u64) -> Result<(), LineageError> {
    replica.log().set_wall_clock(move || time_ms);
    let Identity { incarnation, nonce, .. } = replica.identity();
    let members = cluster_state::decode(&replica.log().cell()).unwrap_or_default().members;
    let node = members.node_of(incarnation).ok_or(LineageError::Nameless)?;
    let leader = LeaderId { node: node.get(), incarnation, nonce };
    replica.promise(Promise { epoch: replica.epoch().next(), leader })?;
    replica.lead()?.wait()?;
    Ok(())
}

/// The length of the largest segment in a directory.
fn segment_bytes(directory: &Path) -> Option<u64> {
    let paths = std::fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
        .filter_map(|path| uncompressed_length(&path))
        .max()
}

/// The uncompressed length of a segment file, which may be packed (compressed).
fn uncompressed_length(path: &Path) -> Option<u64> {
    let mut file = File::open(path).ok()?;
    let mut block = [0; HEADER_BYTES];
    if file.read_exact(&mut block).is_ok()
        && let Ok(header) = PackedHeader::decode(&block)
    {
        return Some(header.segment_bytes);
    }
    Some(file.metadata().ok()?.len())
}

fn roll_back_replica(
    directory: &Path,
    lsn: Lsn,
    config: Config,
) -> Result<RolledBack, LineageError> {
    let (replica, _) = Replica::open(directory, config)?;
    let members = cluster_state::decode(&replica.log().cell()).unwrap_or_default().members;
    let node = members.node_of(replica.identity().incarnation).ok_or(LineageError::Nameless)?;
    let others = members.directories.into_keys().filter(|other| *other != node).collect();
    let mut rolled_back =
        RolledBack { node: Some(node), others: Some(others), removed: lsn..lsn, fork: None };
    if lsn != replica.log().durable_lsn() {
        let truncated = start_lineage(&replica, directory, node, None, |new, cell| {
            truncate(&replica, lsn, new, cell)
        })?;
        rolled_back.removed = truncated.given_up;
        rolled_back.fork = truncated.fork;
    } else if let Some(fork) = fork_of_interrupted_rollback(&replica, directory, lsn) {
        start_lineage(&replica, directory, node, Some(fork.lineage_id), |new, cell| {
            replica.begin_lineage(new, cell)
        })?;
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
    replica: &Replica,
    directory: &Path,
    lsn: Lsn,
) -> Option<ForkHeader> {
    let own_lineage = replica.identity().lineage_id;
    // The lineage file is saved last, so if it lists this lineage, the rollback has finished.
    if lineage_file::load(directory).known.contains_key(&own_lineage) {
        return None;
    }
    let forks = ForkReader::list(directory).unwrap_or_default().into_iter();
    let forks_at_lsn = forks.filter(|(first, _)| *first == lsn);
    let opened =
        forks_at_lsn.filter_map(|(lsn, epoch)| ForkReader::open(directory, lsn, epoch).ok());
    opened.map(|fork| fork.header().clone()).find(|header| header.lineage_id != own_lineage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::members::Members;
    use crate::protocol::rollback_detection::ClusterState;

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
