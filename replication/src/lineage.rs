//! Recovery of a cluster that has lost most of its nodes for good, and rollback to an earlier
//! record (`rollback`). One node starts a new cluster in a new lineage. Old nodes that come back
//! can join it.
//!
//! Replicas of different lineages never exchange records by themselves (`protocol::node`).
//!
//! Crash: the directory belongs to the old cluster or to the new one, never to both. Run the
//! command again.

mod rollback;

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use cairnlog_engine::disk::{CONTROL_DIRECTORY, LOGS_DIRECTORY};
use cairnlog_engine::streams::ReplicaStreams;
use cairnlog_engine::{
    AppendError, ChangeError, Config, Epoch, ForkError, Identity, Inspected, Lsn, NewLineage,
    OpenError, PromiseError, ReadError, Replica, inspect,
};

use crate::driver::{cluster_state, lineage_file};
use crate::producers::encode;
use crate::producers::stored_table;
use crate::protocol::divergence::Summary;
use crate::protocol::lineages::Lineages;
use crate::protocol::members::{Members, is_same_directory};
use crate::protocol::node_id::NodeId;
use crate::protocol::rollback_detection::ClusterState;

pub use rollback::{RolledBack, roll_back, undo};

/// Why the directory was not changed, or not completely.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LineageError {
    /// The log does not open: its server is running, or the log needs a repair.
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
    /// A call of the operating system failed. Try again.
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
        "the log ends at LSN {end_lsn}, so these records cannot return to their places from LSN {lsn} on. Append them behind the \
         newer ones with `cairnlog fork --lsn {lsn} --epoch {epoch} | cairnlog append`. Or, if the newer ones are not needed, \
         remove them first with `cairnlog rollback --to-lsn {lsn}`, and give --epoch {epoch} to `fork --restore`"
    )]
    Continued {
        /// The first record of the fork.
        lsn: Lsn,
        /// The next record of the log.
        end_lsn: Lsn,
        /// The epoch of the fork.
        epoch: Epoch,
    },
    /// The records were not removed by a rollback: after a change of leader, the other nodes had
    /// other ones in their place.
    #[error(
        "no rollback has removed the records from LSN {lsn} on: the other nodes have other records in their place. Append them \
         behind those with `cairnlog fork --lsn {lsn} | cairnlog append`"
    )]
    Replaced {
        /// The first record of the fork.
        lsn: Lsn,
    },
    /// The directory is not a voting member's, so the number of its node is unknown.
    #[error("unknown node number: this directory does not belong to a voting member")]
    Nameless,
    /// An operator continued the log elsewhere, and gave up the cluster of this directory.
    #[error(
        "another cluster continues this log, and gave this one up: it cannot keep its members. Without them, this directory can \
         become a new cluster"
    )]
    GivenUp,
}

/// The content of the surviving replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Left {
    /// The number of its node.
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
    /// Some records below this LSN are lost: they were durable here, or a leader was about to send
    /// them.
    pub missing_lsn: Option<Lsn>,
}

/// Makes the directory of a surviving node the first node of a new cluster. With `dry_run`, only
/// returns what it contains. `node` is needed if the directory was not a voting member's.
///
/// # Errors
/// [`LineageError`].
pub fn go_on_alone(
    directory: &Path,
    node: Option<NodeId>,
    dry_run: bool,
) -> Result<Left, LineageError> {
    let replica = open(directory, true)?;
    let left = content_of(&replica, node)?;
    if !dry_run {
        if let Some(bytes) = producers_ahead(&replica, left.end_lsn) {
            // Write this checkpoint before the change. Otherwise producers whose records are
            // trimmed would be forgotten.
            replica.log().checkpoint(left.end_lsn, |out| out.write_all(&bytes))?;
        }
        start_lineage(&replica, directory, left.node, None, |new, cell| {
            replica.begin_lineage(new, cell)
        })?;
    }
    replica.close()?;
    Ok(left)
}

/// After operators continued a log in two clusters: lets the cluster of this directory go on with
/// all its members, and gives up the other one. The other members learn it from the server of this
/// directory. Arguments as for [`go_on_alone`].
///
/// # Errors
/// [`LineageError`].
pub fn go_on_with_members(
    directory: &Path,
    node: Option<NodeId>,
    dry_run: bool,
) -> Result<Left, LineageError> {
    let replica = open(directory, false)?;
    let left = content_of(&replica, node)?;
    let Identity { log_id, lineage_id: own, .. } = replica.identity();
    let mut lineages = Lineages::of_log(log_id, own, &replica.epochs(usize::MAX));
    lineages.merge(own, &lineage_file::load(directory));
    if lineages.is_given_up(own) {
        return Err(LineageError::GivenUp);
    }
    if !dry_run {
        lineages.known.iter_mut().for_each(|(known, is_given_up)| *is_given_up = *known != own);
        lineage_file::save(directory, &lineages)?;
    }
    replica.close()?;
    Ok(left)
}

/// Starts a new lineage with `node` as its only member, and gives up all others that the directory
/// knows, and `given_up`. `change` stores the new ids and the cell in the superblock.
fn start_lineage<T>(
    replica: &Replica,
    directory: &Path,
    node: NodeId,
    given_up: Option<u128>,
    change: impl FnOnce(NewLineage, &[u8]) -> Result<T, ChangeError>,
) -> Result<T, LineageError> {
    let new = NewLineage { lineage_id: random()?, incarnation: random()? };
    let members: Members = [(node, new.incarnation)].into();
    let identity = replica.identity();
    let epochs = replica.epochs(usize::MAX);
    let mut lineages = Lineages::of_log(identity.log_id, identity.lineage_id, &epochs);
    lineages.give_up_epochs(&epochs);
    given_up.into_iter().for_each(|lineage_id| lineages.note(lineage_id, true));
    lineages.continue_in(new.lineage_id, &lineage_file::load(directory));
    let state = ClusterState { members, ..ClusterState::default() };
    let changed = change(new, &cluster_state::encode(&state))?;
    // Remove the register of the old cluster. Do it after the change: the directory has a new
    // identity now, and no vote there.
    empty(&directory.join(CONTROL_DIRECTORY))?;
    // The last step: `rollback` recognizes by it that nothing is left to do.
    lineage_file::save(directory, &lineages)?;
    Ok(changed)
}

/// Removes the content of a directory, if there is one. The directory stays, because it may be a
/// mount point.
fn empty(directory: &Path) -> io::Result<()> {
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
    std::fs::File::open(directory)?.sync_all()
}

/// The number of other voting members, as far as the directory knows. Works also for a log that
/// does not open.
#[must_use]
pub fn others_of(directory: &Path) -> usize {
    let mut newest = 0;
    let mut others = 0;
    // If the superblock cannot be read, no other member is known.
    let _ = inspect(directory, &mut |found| match found {
        Inspected::Superblock { content: Ok(superblock), .. } if superblock.sequence > newest => {
            newest = superblock.sequence;
            let notes = cluster_state::decode(&superblock.cell).unwrap_or_default();
            let directories = notes.members.directories.values();
            others =
                directories.filter(|d| !is_same_directory(**d, superblock.incarnation)).count();
            ControlFlow::Continue(())
        }
        Inspected::Superblock { .. } => ControlFlow::Continue(()),
        _ => ControlFlow::Break(()),
    });
    others
}

/// `is_only_copy`: no other node is left that has a missing segment.
fn open(directory: &Path, is_only_copy: bool) -> Result<Replica, OpenError> {
    // An open prepares a segment, which is not used here.
    let mut config = Config::with_segment_bytes(1 << 20);
    config.create = false;
    config.trim_needs_checkpoint = true;
    config.is_only_copy = is_only_copy;
    Ok(Replica::open(directory, config)?.0)
}

/// The producer table of a checkpoint that is ahead of the log, cut back to the end of the log. The
/// checkpoint itself is discarded with the old cluster. `None` if there is none, or if it cannot be
/// read:
/// the records matter more.
fn producers_ahead(replica: &Replica, end_lsn: Lsn) -> Option<Vec<u8>> {
    if ReplicaStreams::are_on(replica) {
        // A table of streams cannot be cut back, and a checkpoint without it would say that there
        // are none.
        return None;
    }
    let is_ahead = replica.state_lsn() > end_lsn;
    let table = if is_ahead { stored_table(replica).ok().flatten() } else { None };
    // An older table is not needed: the log still has the records after it.
    let table = table.filter(|table| table.end_lsn() > end_lsn);
    table.map(|table| encode(&table.cut_back(end_lsn)))
}

fn content_of(replica: &Replica, node: Option<NodeId>) -> Result<Left, LineageError> {
    let log = replica.log();
    let members = cluster_state::decode(&log.cell()).unwrap_or_default().members;
    let node = node.or_else(|| members.node_of(replica.identity().incarnation));
    let node = node.ok_or(LineageError::Nameless)?;
    let end_lsn = log.end_lsn();
    let last = Lsn::new(end_lsn.get().saturating_sub(1)).max(log.first_lsn());
    // Only the time of the last record is needed, so ignore an error: the record may be damaged or
    // marked as lost.
    let last = log.iter(last..end_lsn.max(last))?.next().and_then(Result::ok);
    let missing_lsn = replica.missing().map(|missing| missing.end_lsn);
    let state_lsn = Some(replica.state_lsn()).filter(|lsn| *lsn > end_lsn);
    Ok(Left {
        node,
        end_lsn,
        commit_lsn: replica.commit_lsn().clamp(log.first_lsn(), end_lsn),
        epoch: replica.promised().epoch,
        last_ms: last.map(|record| record.time_ms),
        missing_lsn: missing_lsn.max(state_lsn),
    })
}

/// Finds the lineage that a node with `serve --adopt` joins.
#[derive(Debug)]
pub(crate) struct Adoption {
    own: u128,
    /// What the node knows of them.
    pub(crate) lineages: Lineages,
    /// The lineages of the connected nodes.
    nodes: BTreeMap<NodeId, u128>,
}

/// The result of a look at the other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// Join this lineage.
    Join(u128),
    /// This node's lineage and another one exclude each other. Tell the nodes of the other one that
    /// this one is given up. They confirm it.
    GiveWay(Lineages),
    /// No node has continued without this one.
    Stay,
    /// Wait for other nodes.
    Wait,
}

impl Adoption {
    /// `stored` is the content of the node's file.
    pub(crate) fn new(mine: &Summary, stored: &Lineages) -> Adoption {
        let own = mine.lineage_id;
        let mut lineages = Lineages::of(mine);
        lineages.merge(own, stored);
        let last = mine.epochs.last().map_or(own, |begun| begun.start.lineage_id);
        if last != own && !stored.known.contains_key(&own) {
            // A repair created the superblock again, with another lineage. The node belongs to that
            // of its last epoch.
            lineages.note(own, true);
            lineages.note(last, false);
        }
        Adoption { own, lineages, nodes: BTreeMap::new() }
    }

    pub(crate) fn handle_disconnected(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// A node of the lineage `lineage_id` tells what it knows.
    pub(crate) fn handle_lineages(&mut self, node: NodeId, lineage_id: u128, theirs: &Lineages) {
        // A node that gives up its own lineage cannot be joined, and may be looking for another one
        // too.
        if !theirs.is_given_up(lineage_id) {
            self.lineages.merge(self.own, theirs);
            self.nodes.insert(node, lineage_id);
        }
    }

    /// Whether the node has another lineage.
    pub(crate) fn is_foreign(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|lineage_id| *lineage_id != self.own)
    }

    /// What to do. `others` are the other nodes of the configuration.
    pub(crate) fn choose(&self, mut others: impl Iterator<Item = NodeId>) -> Choice {
        let is_open = |lineage_id: &&u128| {
            **lineage_id != self.own && self.lineages.known.get(lineage_id) == Some(&false)
        };
        match self.nodes.values().find(is_open) {
            Some(lineage_id) if self.lineages.is_given_up(self.own) => Choice::Join(*lineage_id),
            Some(_) => {
                let mut lineages = self.lineages.clone();
                lineages.note(self.own, true);
                Choice::GiveWay(lineages)
            }
            None if others.all(|node| self.nodes.get(&node) == Some(&self.own)) => Choice::Stay,
            None => Choice::Wait,
        }
    }
}

/// Where the directories of further logs are while [`set_aside`] replaces that of log 1.
fn logs_beside(directory: &Path) -> PathBuf {
    let mut beside = directory.as_os_str().to_owned();
    beside.push(".cairnlog-logs");
    PathBuf::from(beside)
}

/// Brings the directories of further logs back, also after a crash.
pub(crate) fn restore_logs(directory: &Path) -> io::Result<()> {
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let beside = logs_beside(&directory);
    let logs = directory.join(LOGS_DIRECTORY);
    if beside.exists() && !logs.exists() {
        std::fs::create_dir_all(&directory)?;
        std::fs::rename(beside, logs)?;
    }
    Ok(())
}

/// Renames a directory of another lineage, and creates an empty one in its place for its node.
/// Returns the new path. If the name is a symbolic link, it leads to the empty directory
/// afterwards, on the same disk as before.
///
/// # Errors
/// The error of the rename. Nothing is changed then.
pub(crate) fn set_aside(directory: &Path, identity: &Identity) -> io::Result<PathBuf> {
    // `components` removes a trailing slash, which would follow a link.
    let mut directory = directory.components().as_path().to_owned();
    if directory.is_symlink() || directory.file_name().is_none() {
        directory = directory.canonicalize()?;
    }
    let permissions = directory.metadata()?.permissions();
    let mut kept = directory.as_os_str().to_owned();
    let lineage = identity.lineage_id >> 96;
    let incarnation = identity.incarnation >> 96;
    kept.push(format!(".lineage-{lineage:08x}-{incarnation:08x}"));
    let kept = PathBuf::from(kept);
    let logs = directory.join(LOGS_DIRECTORY);
    let moved = if logs.exists() { std::fs::rename(logs, logs_beside(&directory)) } else { Ok(()) };
    moved.and_then(|()| std::fs::rename(&directory, &kept)).map_err(|error| {
        let from = directory.display();
        let to = kept.display();
        let text = format!(
            "cannot rename {from} to {to}: {error}. Move the files to another directory, and start again"
        );
        io::Error::new(error.kind(), text)
    })?;
    std::fs::create_dir(&directory)?;
    std::fs::set_permissions(&directory, permissions)?;
    restore_logs(&directory)?;
    Ok(kept)
}

/// A random number, for use as a unique identifier.
pub(crate) fn random() -> io::Result<u128> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)?;
    Ok(u128::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::format::batch::EpochStart;
    use cairnlog_engine::{Epoch, EpochBoundary};

    use super::*;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    /// The last lineage is open, those before it are given up.
    fn known(lineages: &[u128]) -> Lineages {
        let last = lineages.last();
        let known = lineages.iter().map(|lineage| (*lineage, Some(lineage) != last)).collect();
        Lineages { log_id: 1, known }
    }

    /// The choice of a node of the last of `mine`, when node 2 of the last of `theirs` is
    /// connected.
    fn choice(mine: &[u128], theirs: &Lineages, lineage_id: u128) -> Choice {
        let own = *mine.last().expect("it has one");
        let summary = Summary { lineage_id: own, ..Summary::empty(1) };
        let mut adoption = Adoption::new(&summary, &known(mine));
        adoption.handle_lineages(node(2), lineage_id, theirs);
        adoption.choose([node(2)].into_iter())
    }

    /// The directory of a log is often a link to a larger disk.
    #[test]
    fn a_link_leads_to_the_new_directory() {
        let folder = tempfile::tempdir().unwrap();
        let disk = folder.path().join("disk");
        let link = folder.path().join("link");
        std::fs::create_dir_all(disk.join("log")).unwrap();
        std::os::unix::fs::symlink(disk.join("log"), &link).unwrap();
        std::fs::write(link.join("superblock"), "old").unwrap();
        std::fs::create_dir_all(link.join("logs/2")).unwrap();
        let mut config = Config::default();
        config.create = true;
        let (replica, _) = Replica::open(folder.path().join("other"), config).unwrap();
        let kept = set_aside(&folder.path().join("link/"), &replica.identity()).unwrap();
        assert_eq!(kept.parent(), Some(&*disk.canonicalize().unwrap()), "it stays on its disk");
        assert_eq!(std::fs::read(kept.join("superblock")).unwrap(), b"old");
        assert!(link.is_symlink() && disk.join("log").is_dir());
        assert!(disk.join("log/logs/2").is_dir(), "only log 1 was replaced");
        // A crash came before the other logs were back.
        std::fs::rename(disk.join("log/logs"), disk.join("log.cairnlog-logs")).unwrap();
        restore_logs(&link).unwrap();
        assert!(disk.join("log/logs/2").is_dir());
        assert_eq!(std::fs::read_dir(&link).unwrap().count(), 1, "nothing but them");
    }

    #[test]
    fn only_a_lineage_that_continues_this_log_is_joined() {
        assert_eq!(choice(&[1], &known(&[1]), 1), Choice::Stay);
        assert_eq!(choice(&[1], &known(&[1, 2]), 2), Choice::Join(2));
        assert_eq!(choice(&[1, 2], &known(&[1]), 1), Choice::Wait, "the other log is older");
        assert_eq!(choice(&[1], &known(&[3]), 3), Choice::Wait, "they have nothing in common");
        let other = Lineages { log_id: 9, ..known(&[1, 2]) };
        assert_eq!(choice(&[1], &other, 2), Choice::Wait, "another log");
    }

    #[test]
    fn a_node_with_a_new_superblock_returns() {
        let start = EpochStart { lineage_id: 1, incarnation: 5, nonce: 5 };
        let begun = EpochBoundary { epoch: Epoch::new(1), start, after: (0, 0) };
        let summary = Summary { lineage_id: 9, epochs: vec![begun], ..Summary::empty(1) };
        let mut adoption = Adoption::new(&summary, &Lineages::default());
        adoption.handle_lineages(node(2), 1, &known(&[1]));
        assert_eq!(adoption.choose([node(2)].into_iter()), Choice::Join(1));
    }

    #[test]
    fn one_of_two_new_lineages_gives_way() {
        let Choice::GiveWay(told) = choice(&[1, 2], &known(&[1, 3]), 3) else { panic!("disputed") };
        assert_eq!(told, Lineages { log_id: 1, known: [(1, true), (2, true), (3, false)].into() });
        // Node 2 confirms it.
        assert_eq!(choice(&[1, 2], &told, 3), Choice::Join(3));
        // If both nodes want to join the other one, neither does.
        assert_eq!(choice(&[1, 3], &told, 2), Choice::Wait);
    }
}
