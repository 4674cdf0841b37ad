//! Disaster recovery for a cluster that has permanently lost most of its nodes, and rollback to an
//! earlier record (`rollback`).
//!
//! A lineage is one history of a log, with a random id. Both operations make one node the start of
//! a new cluster in a new lineage, and mark the old lineage as given up. Replicas of different
//! lineages never exchange records (`protocol::node`). An old node that returns can join the new
//! lineage (`adoption`) after its directory has been moved aside (`directories`).
//!
//! Crash: the directory belongs to the old cluster or to the new one, never to both. After a crash,
//! run the command again.

mod adoption;
pub mod directories;
#[cfg(test)]
mod each_call_tests;
pub mod recovering;
mod rollback;
mod rollback_target;
mod stopped_log;
mod undo;

use std::io;
use std::path::Path;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::disk::{CONTROL_DIRECTORY, sync_directory};
use cairnlog_engine::errors::{AppendError, ChangeError, OpenError, ReadError};
use cairnlog_engine::offline::ForkError;
use cairnlog_engine::replica::{Identity, NewLineage, PromiseError, Replica};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::compaction_mark::{has_compaction_mark, with_compaction_mark};
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;

use crate::expiry_pause::{self, Expiry};
use crate::producers::{encode, stored_table};
use crate::{cluster_state, lineage_file, majority_wait};

pub use adoption::{Adoption, Choice};
pub use directories::{move_logs_back, set_aside};
pub use rollback::{RolledBack, check_roll_back, roll_back};
pub use rollback_target::{RollbackTarget, TargetError};
pub use stopped_log::StoppedLog;
use stopped_log::StoredMembers;
pub use undo::undo;

/// The file in which a server remembers the former members and the standbys of its cluster.
pub const ROSTER_NAME: &str = "roster";

/// Why a lineage operation failed. The directory may have been partly changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LineageError {
    /// The target time cannot be mapped to an LSN, because a wrong clock has dated records in the
    /// future. The text names the possible LSNs.
    #[error("{0}")]
    DoubtfulTime(String),
    /// The log cannot be opened: its server is running, or the log needs a repair.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The end of the log cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The superblock could not be written. Try again.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The log could not be closed. Try again.
    #[error(transparent)]
    Close(#[from] AppendError),
    /// A system call failed. Try again.
    #[error(transparent)]
    System(#[from] io::Error),
    /// The fork cannot be read.
    #[error(transparent)]
    Fork(#[from] ForkError),
    /// This replica cannot lead.
    #[error(transparent)]
    Promise(#[from] PromiseError),
    /// Records were appended since the rollback.
    #[error(
        "cannot restore the records at their original LSNs, from {lsn} on, because the log now \
         ends at LSN {end_lsn}. Append them after the newer records with `cairnlog fork --lsn \
         {lsn} --epoch {epoch} | cairnlog append`. Or, if the newer records are not needed, remove \
         them first with `cairnlog rollback --to-lsn {lsn}`, and pass --epoch {epoch} to `fork \
         --restore`"
    )]
    Continued {
        /// The first record of the fork.
        lsn: Lsn,
        /// The next record of the log.
        end_lsn: Lsn,
        /// The epoch of the fork.
        epoch: Epoch,
    },
    /// The records were removed by a leader change, not by a rollback. The other nodes have
    /// different records at these LSNs.
    #[error(
        "cannot restore the records from LSN {lsn} on: a leader change removed them, not a \
         rollback, and the other nodes have different records at these LSNs. Append them at the \
         end of the log with `cairnlog fork --lsn {lsn} | cairnlog append`"
    )]
    Replaced {
        /// The first record of the fork.
        lsn: Lsn,
    },
    /// The directory does not belong to a voting member, so its node id is unknown.
    #[error(
        "cannot determine which node this data directory belongs to: the stored cluster \
         membership has no entry for this directory"
    )]
    Nameless,
    /// An operator has continued the log in another cluster, which gave up this directory's
    /// lineage.
    #[error(
        "cannot use `--keep-members`: this directory belongs to an old cluster that was replaced \
         by `promote --force`, `rollback` or `restore`. Run the command without `--keep-members` \
         to start a new cluster from this directory"
    )]
    GivenUp,
    /// The log cannot go back to the target of a rollback.
    #[error(transparent)]
    Target(#[from] TargetError),
}

/// Describes what is left of the log on the surviving replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Left {
    /// The id of the surviving node.
    pub node: NodeId,
    /// The LSN of the next record. Records of other nodes from this LSN on are lost.
    pub end_lsn: Lsn,
    /// Records below this LSN are committed, as far as this replica knows. From here on, other
    /// nodes may have had different records. These are lost too.
    pub commit_lsn: Lsn,
    /// The highest epoch that the replica promised.
    pub epoch: Epoch,
    /// Time of the last record in milliseconds since 1970; `None` if there is none, or it cannot be
    /// read.
    pub last_ms: Option<u64>,
    /// If set, some records below this LSN are lost: they were once durable on this node, or a
    /// leader was about to send them.
    pub missing_lsn: Option<Lsn>,
    /// Whether no server could load the streams: the replica was catching up from a snapshot, and
    /// has neither reached it nor an earlier state.
    pub lacks_streams: bool,
}

/// Makes the directory of a surviving node the first node of a new cluster. With `dry_run`, only
/// reports what the directory contains. `node` is required if the directory did not belong to a
/// voting member. A node that was still catching up through compacted segments cannot rebuild its
/// state at the end of its log. That log is cut back to before the catch-up, and the removed
/// records are saved in a fork file.
///
/// # Errors
/// [`LineageError`].
pub fn go_on_alone(
    directory: &Path,
    node: Option<NodeId>,
    dry_run: bool,
) -> Result<Left, LineageError> {
    let replica = open_replica(directory, OtherReplicas::Gone)?;
    let survivor = describe_survivor(&replica, node, end_without_others(&replica)?)?;
    if !dry_run {
        promote(&replica, directory, survivor, next_lineage(&replica)?)?;
    }
    replica.close()?;
    Ok(survivor)
}

/// Like [`go_on_alone`], in the lineage that a recovery has already written into the backup. Also
/// raises the log to level 10, as that has raised the backup, and gives up `replaced_ids`: lineages
/// in the backup, which the directory may not know.
///
/// # Errors
/// [`LineageError`].
pub fn go_on_as_owner(
    directory: &Path,
    node: NodeId,
    lineage_id: u128,
    replaced_ids: &[u128],
) -> Result<Left, LineageError> {
    let replica = open_replica(directory, OtherReplicas::Gone)?;
    let survivor = describe_survivor(&replica, Some(node), end_without_others(&replica)?)?;
    replica.raise_to_level_10()?;
    promote(&replica, directory, survivor, NewLineage { lineage_id, incarnation: random()? })?;
    replica.close()?;

    let mut lineages = lineage_file::try_load(directory)?;
    for replaced_id in replaced_ids {
        lineages.give_up(*replaced_id);
    }
    lineage_file::save(directory, &lineages)?;
    Ok(survivor)
}

fn end_without_others(replica: &Replica) -> Result<Lsn, ChangeError> {
    Ok(replica.way_back()?.unwrap_or(replica.log().end_lsn()))
}

fn promote(
    replica: &Replica,
    directory: &Path,
    survivor: Left,
    new: NewLineage,
) -> Result<(), LineageError> {
    if let Some(bytes) = rewound_producer_table(replica, survivor.end_lsn)? {
        // Write this checkpoint before starting the new lineage. Otherwise the state of idempotent
        // producers whose records were trimmed would be lost.
        replica.log().checkpoint(survivor.end_lsn, |out| out.write_all(&bytes))?;
    }
    // The standbys may be lost with the old cluster. One that rejoins enters itself again.
    match std::fs::remove_file(directory.join(ROSTER_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed?,
    }
    start_lineage(replica, directory, survivor.node, new, None, |new, cell| {
        replica.begin_lineage(new, cell)
    })
}

/// Resolves a split brain, after operators have continued one log in two clusters. This directory's
/// cluster continues with all its members, and the other cluster is given up. The remaining members
/// learn of the decision from this node. The arguments are the same as for [`go_on_alone`].
///
/// # Errors
/// [`LineageError`].
pub fn go_on_with_members(
    directory: &Path,
    node: Option<NodeId>,
    dry_run: bool,
) -> Result<Left, LineageError> {
    let replica = open_replica(directory, OtherReplicas::Exist)?;
    let survivor = describe_survivor(&replica, node, replica.log().end_lsn())?;
    let Identity { log_id, lineage_id: own_lineage, .. } = replica.identity();
    let mut lineages = Lineages::of_log(log_id, own_lineage, &replica.epochs(usize::MAX));
    lineages.merge(own_lineage, &lineage_file::try_load(directory)?);
    if lineages.is_given_up(own_lineage) {
        return Err(LineageError::GivenUp);
    }
    if !dry_run {
        for (lineage_id, is_given_up) in &mut lineages.known {
            *is_given_up = *lineage_id != own_lineage;
        }
        lineage_file::save(directory, &lineages)?;
    }
    replica.close()?;
    Ok(survivor)
}

/// Starts a new lineage with `node` as its only member, and gives up all lineages that the
/// directory knows, as well as `given_up`. `change` stores the new ids and the encoded members (the
/// cell) in the superblock.
fn start_lineage<T>(
    replica: &Replica,
    directory: &Path,
    node: NodeId,
    new: NewLineage,
    given_up: Option<u128>,
    change: impl FnOnce(NewLineage, &[u8]) -> Result<T, ChangeError>,
) -> Result<T, LineageError> {
    let members: Members = [(node, new.incarnation)].into();
    let identity = replica.identity();
    let epochs = replica.epochs(usize::MAX);
    let mut lineages = Lineages::of_log(identity.log_id, identity.lineage_id, &epochs);
    lineages.give_up_epochs(&epochs);
    if let Some(lineage_id) = given_up {
        lineages.note(lineage_id, true);
    }
    lineages.continue_in(new.lineage_id, &lineage_file::try_load(directory)?);

    // These come before the change, so that no crash leaves the new lineage without them.
    let awaited_majority = majority_wait::is_pending(directory)?;
    let old_expiry = expiry_pause::load(directory)?;
    majority_wait::begin(directory)?;
    expiry_pause::store(directory, Expiry::Paused)?;

    let state = ClusterState { members, ..ClusterState::default() };
    let changed = change(new, &cluster_state::encode(&state));
    // After a failed write, the disk may have the new lineage although the replica does not.
    let is_refused =
        changed.as_ref().is_err_and(|error| !matches!(error, ChangeError::Poisoned(_)));
    if is_refused && replica.identity().lineage_id == identity.lineage_id {
        // The node may rejoin its cluster, which would copy the pause.
        expiry_pause::reset(directory, old_expiry)?;
        if !awaited_majority {
            majority_wait::end(directory)?;
        }
    }
    let changed = changed?;
    // Remove the old cluster's election state. This is safe only after the change, when the
    // directory has a new identity that cannot vote in the old cluster.
    clear_directory(&directory.join(CONTROL_DIRECTORY))?;
    // Save this file last: its content tells a retried `rollback` that nothing is left to do.
    lineage_file::save(directory, &lineages)?;
    Ok(changed)
}

/// Removes the content of a directory, if there is one. The directory stays, because it may be a
/// mount point.
fn clear_directory(directory: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    sync_directory(directory)
}

/// The number of other voting members, according to the directory's newest superblock. Works even
/// if the log cannot be opened. 0 if the superblock cannot be read, so 0 does not prove that the
/// node is alone.
#[must_use]
pub fn others_of(directory: &Path) -> usize {
    StoppedLog::at(directory).and_then(|log| log.other_members()).unwrap_or(0)
}

/// The node to which the directory belongs, if that node is the only voting member and takes part
/// in no election. It can then append without any other node.
#[must_use]
pub fn only_member_of(directory: &Path) -> Option<NodeId> {
    let StoredMembers { members, incarnation } =
        StoppedLog::at(directory).ok()?.members().ok()??;
    let has_votes = match std::fs::read_dir(directory.join(CONTROL_DIRECTORY)) {
        Ok(mut files) => files.next().is_some(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    members.node_of(incarnation).filter(|_| members.directories.len() == 1 && !has_votes)
}

/// Whether other replicas remain that could supply a missing segment.
#[derive(PartialEq, Eq)]
enum OtherReplicas {
    Exist,
    Gone,
}

fn open_replica(directory: &Path, other_replicas: OtherReplicas) -> Result<Replica, OpenError> {
    // Opening a log preallocates a segment. Nothing is appended here, so keep it small.
    let mut config = Config::with_segment_bytes(1 << 20);
    config.create = false;
    config.trim_needs_checkpoint = true;
    config.is_only_copy = other_replicas == OtherReplicas::Gone;
    Ok(Replica::open(directory, config)?.0)
}

/// If the newest checkpoint is ahead of the log, returns its producer table, rewound to `end_lsn`
/// and encoded. The checkpoint itself is discarded with the old cluster. A corrupt table yields
/// `None` rather than an error, because recovering the records matters more.
fn rewound_producer_table(replica: &Replica, end_lsn: Lsn) -> Result<Option<Vec<u8>>, ReadError> {
    // The stream table cannot be rewound, and a checkpoint without it would erase all streams.
    if ReplicaStreams::are_on(replica) || replica.state_lsn() <= end_lsn {
        return Ok(None);
    }
    let table = match stored_table(replica) {
        Err(ReadError::Io(failure)) if failure.source.raw_os_error().is_some() => {
            return Err(ReadError::Io(failure));
        }
        stored => stored.unwrap_or(None),
    };
    // An older table is not needed: the log still has the records after it.
    let newer = table.filter(|table| table.end_lsn() > end_lsn);
    Ok(newer.map(|table| encode(&table.cut_back(end_lsn))))
}

/// Describes the log as it continues at `end_lsn`.
fn describe_survivor(
    replica: &Replica,
    node: Option<NodeId>,
    end_lsn: Lsn,
) -> Result<Left, LineageError> {
    let log = replica.log();
    let members = cluster_state::decode(&log.cell()).unwrap_or_default().members;
    let node = node.or_else(|| members.node_of(replica.identity().incarnation));
    let node = node.ok_or(LineageError::Nameless)?;
    let last = Lsn::new(end_lsn.get().saturating_sub(1)).max(log.first_lsn());
    // Only the time of the last record is needed, so ignore an error: the record may be damaged or
    // marked as lost.
    let last = log.iter(last..end_lsn.max(last))?.next().and_then(Result::ok);

    let mut missing_lsn = replica.missing().map(|missing| missing.end_lsn);
    // `state_lsn` is the LSN of the last snapshot received. If it is past the end of the log, the
    // records in between once existed.
    let state_lsn = replica.state_lsn();
    if state_lsn > end_lsn && missing_lsn.is_none_or(|lsn| lsn < state_lsn) {
        missing_lsn = Some(state_lsn);
    }
    let has_earlier_state = log.first_lsn() == Lsn::FIRST
        || log.checkpoints().iter().any(|lsn| (log.first_lsn()..=end_lsn).contains(lsn));
    Ok(Left {
        node,
        end_lsn,
        commit_lsn: replica.commit_lsn().clamp(log.first_lsn(), end_lsn),
        epoch: replica.promised().epoch,
        last_ms: last.map(|record| record.time_ms),
        missing_lsn,
        lacks_streams: ReplicaStreams::are_on(replica) && state_lsn > end_lsn && !has_earlier_state,
    })
}

/// Marks a log's first lineage in the last 32 bits of its id. Only version 0.1.5 reads the mark, in
/// a cluster that is being upgraded or was downgraded.
const FOUNDING_MARK: u128 = 0xca17_0103;

/// A random id for the first lineage of a log that this server creates.
pub fn founding_id() -> io::Result<u128> {
    Ok((random()? << 32) | FOUNDING_MARK)
}

/// The id of the lineage in which a log continues after a restore, a recovery or a rollback. It is
/// random, except that it inherits the mark that makes a log compact by default: the log has the
/// same readers as before.
pub fn next_lineage_id(previous_id: u128) -> io::Result<u128> {
    let lineage_id = random()?;
    let compacts = has_compaction_mark(previous_id);
    Ok(if compacts { with_compaction_mark(lineage_id) } else { lineage_id })
}

/// The lineage that follows that of `replica`.
pub fn next_lineage(replica: &Replica) -> io::Result<NewLineage> {
    let lineage_id = next_lineage_id(replica.identity().lineage_id)?;
    Ok(NewLineage { lineage_id, incarnation: random()? })
}

/// A random number, for use as a unique identifier.
pub fn random() -> io::Result<u128> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)?;
    Ok(u128::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marks_of_a_lineage_are_independent() {
        let founding = founding_id().unwrap();
        assert!(!has_compaction_mark(founding));
        let marked = with_compaction_mark(founding);
        assert!(has_compaction_mark(marked));
        assert_eq!(marked & u128::from(u32::MAX), FOUNDING_MARK);
    }
}
