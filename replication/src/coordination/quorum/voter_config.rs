//! The nodes that store the register, and the time limits between them.
//!
//! Each heartbeat must be answered before the next one. So the limits leave time for slow disks,
//! and grow with the round trip. Tests: `distant_nodes_elect_a_leader` in `tests/weather.rs`,
//! `d18_nodes_on_slow_disks_elect_a_leader` in the tests of the command line.
//!
//! # Identity
//!
//! The identity of this node's voter: its number, and the folder with its log and votes.
//!
//! The number of the first voter follows from the incarnation of the log directory, so that all
//! nodes of a new cluster know it. A damaged folder may have forgotten votes. Its voter is retired,
//! and the next one gets a random number and must join like that of a new node.
//!
//! The folder is kept when a voter is retired. A crash leaves an empty folder or a complete one.
//!
//! # Files
//!
//! Opens the files of this node's voter, and detects damage.
//!
//! A damaged voter may have forgotten votes, so it is retired and replaced by a new one. If the
//! disk cannot read a file, the caller decides how long to wait for it.
//!
//! - O1. Only corrupt or missing data retires a voter at once. Test: `a_damaged_voter_is_replaced`.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnlog_engine::format::version::Fault::Unreadable;
use cairnlog_engine::raft_log::{RaftLog, RaftLogError};
use cairnlog_engine::{Config, OpenError, ReadError, is_of_the_medium};

use super::machine::Machine;
use super::types::Types;
use crate::protocol::{Members, NodeId};

/// Minimum time limit of a request. It is four round trips if those take longer.
const REQUEST_MIN: Duration = Duration::from_millis(500);
/// Minimum interval of the heartbeats. It is two round trips if those take longer. A vote, which
/// must be durable, may take twice this time. Longer intervals delay the next leader if the failed
/// node led both the log and the voters.
pub(super) const HEARTBEAT_MIN: Duration = Duration::from_millis(150);
/// Minimum time limit for a handover to another voter. It is 25 round trips if those take longer.
const HANDOVER_MIN: Duration = Duration::from_secs(2);

/// The configuration of this node's voter.
#[derive(Clone, Debug)]
pub struct VoterConfig {
    /// This node.
    pub node: NodeId,
    /// The incarnation of its log directory.
    pub incarnation: u128,
    /// All configured nodes.
    pub nodes: BTreeSet<NodeId>,
    /// The node that stores no log, if there is one. Then all nodes vote, even if their directories
    /// do not count at the moment: with only two voters, none may fail.
    pub witness: Option<NodeId>,
    /// Maximum round-trip time to the farthest node.
    pub round_trip: Duration,
    /// Directory for the voter's log and votes. Created if it does not exist.
    pub folder: PathBuf,
}

impl VoterConfig {
    /// This configuration with time limits for responses that take `delay`.
    pub(super) fn with_delay(&self, delay: Duration) -> VoterConfig {
        VoterConfig { round_trip: self.round_trip.max(delay), ..self.clone() }
    }

    pub(super) fn request_max(&self) -> Duration {
        REQUEST_MIN.max(4 * self.round_trip)
    }

    /// Time limit for a chunk of a snapshot.
    pub(super) fn snapshot_ms(&self) -> u64 {
        u64::try_from(5 * self.request_max().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn handover_max(&self) -> Duration {
        HANDOVER_MIN.max(25 * self.round_trip)
    }

    pub(super) fn heartbeat_ms(&self) -> u64 {
        let heartbeat = HEARTBEAT_MIN.max(2 * self.round_trip);
        u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn is_witness(&self) -> bool {
        self.witness == Some(self.node)
    }

    /// The nodes that should vote.
    pub(super) fn electors(&self, members: &Members) -> BTreeSet<NodeId> {
        match self.witness {
            Some(_) => self.nodes.clone(),
            None => members.directories.keys().copied().collect(),
        }
    }
}

const PREFIX: &str = "seat-";
const RETIRED: &str = ".damaged";

/// The voter of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VoterId {
    pub(super) number: u64,
    pub(super) folder: PathBuf,
}

/// The number of a directory's first voter.
pub(super) fn first_number(incarnation: u128) -> u64 {
    let [low @ .., _, _, _, _, _, _, _, _] = incarnation.to_le_bytes();
    u64::from_le_bytes(low)
}

impl VoterId {
    /// Finds the existing voter, or creates one.
    ///
    /// # Errors
    /// Errors of the file system.
    pub(super) fn find(control: &Path, incarnation: u128) -> io::Result<VoterId> {
        make_folder(control)?;
        let mut was_retired = false;
        for entry in std::fs::read_dir(control)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            was_retired |= name.ends_with(RETIRED);
            let number = name.strip_prefix(PREFIX).filter(|digits| digits.len() == 16);
            if let Some(number) = number.and_then(|digits| u64::from_str_radix(digits, 16).ok()) {
                return Ok(VoterId { number, folder: control.join(name) });
            }
        }
        let random = || RandomState::new().hash_one(incarnation);
        let number = if was_retired { random() } else { first_number(incarnation) };
        let folder = control.join(format!("{PREFIX}{number:016x}"));
        make_folder(&folder)?;
        Ok(VoterId { number, folder })
    }

    /// Retires the voter. Its folder is renamed and kept.
    ///
    /// # Errors
    /// Errors of the file system.
    pub(super) fn retire(self) -> io::Result<()> {
        let mut kept = self.folder.clone().into_os_string();
        kept.push(RETIRED);
        std::fs::rename(&self.folder, kept)?;
        sync_parent(&self.folder)
    }
}

/// Creates a folder durably.
fn make_folder(folder: &Path) -> io::Result<()> {
    match std::fs::create_dir(folder) {
        Ok(()) => sync_parent(folder),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Size of a segment of the voter's log. The log contains a few hundred bytes for each change of
/// leader.
const SEGMENT_BYTES: u64 = 256 << 10;

/// The voter's number, its log, and its state machine.
pub(super) type Opened = (u64, RaftLog<Types>, Machine);

/// Why the voter could not be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenFailure {
    /// The disk cannot read a part of the files.
    Unreadable,
    /// Another error that passes or that an operator must fix, for example a full disk or missing
    /// permissions.
    Other,
}

/// The consequence of an error.
enum Fault {
    Damage,
    Retry(OpenFailure),
}

/// Opens the voter of this node. Retires a damaged one, and creates another.
pub(super) fn open(voter_config: &VoterConfig) -> Result<Opened, OpenFailure> {
    let other = |_: io::Error| OpenFailure::Other;
    let voter_id = VoterId::find(&voter_config.folder, voter_config.incarnation).map_err(other)?;
    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    config.hot_bytes_max = 64 << 10;
    let log = RaftLog::open(voter_id.folder.join("log"), config);
    let machine = Machine::open(&voter_id.folder);
    let log = log.map_err(|error| fault_of_log(&error));
    let fault = match (log, machine) {
        (Ok((log, _)), Ok(machine)) => return Ok((voter_id.number, log, machine)),
        (Err(fault), _) => fault,
        (Ok(_), Err(error)) => fault_of_machine(&error),
    };
    match fault {
        Fault::Retry(why) => Err(why),
        Fault::Damage => {
            voter_id.retire().map_err(other)?;
            open(voter_config)
        }
    }
}

fn fault_of_log(error: &RaftLogError) -> Fault {
    match error {
        RaftLogError::Open(OpenError::Superblock { fault: Unreadable, .. }) => {
            Fault::Retry(OpenFailure::Unreadable)
        }
        RaftLogError::Open(OpenError::Damaged { .. } | OpenError::Superblock { .. })
        | RaftLogError::Foreign
        | RaftLogError::Record { .. }
        | RaftLogError::Hole { .. }
        | RaftLogError::Codec(_)
        | RaftLogError::Read(
            ReadError::Corrupt(_) | ReadError::Missing { .. } | ReadError::Lost { .. },
        ) => Fault::Damage,
        RaftLogError::Open(OpenError::Io(failure)) | RaftLogError::Read(ReadError::Io(failure))
            if failure.operation == "read" && is_of_the_medium(&failure.source) =>
        {
            Fault::Retry(OpenFailure::Unreadable)
        }
        _ => Fault::Retry(OpenFailure::Other),
    }
}

fn fault_of_machine(error: &io::Error) -> Fault {
    match error.kind() {
        io::ErrorKind::InvalidData => Fault::Damage,
        _ if is_of_the_medium(error) => Fault::Retry(OpenFailure::Unreadable),
        _ => Fault::Retry(OpenFailure::Other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_stays_until_it_is_retired() {
        let scratch = tempfile::tempdir().unwrap();
        let control = scratch.path().join("control");
        let first = VoterId::find(&control, 7 << 64 | 5).unwrap();
        assert_eq!(
            (first.number, first_number(7 << 64 | 5)),
            (5, 5),
            "it follows from the incarnation"
        );
        assert_eq!(VoterId::find(&control, 7 << 64 | 5).unwrap(), first);
        std::fs::write(first.folder.join("a file"), b"kept").unwrap();
        first.clone().retire().unwrap();
        let second = VoterId::find(&control, 5).unwrap();
        assert_ne!(second.number, first.number);
        assert_eq!(VoterId::find(&control, 5).unwrap(), second);
        let kept = control.join("seat-0000000000000005.damaged/a file");
        assert_eq!(std::fs::read(kept).unwrap(), b"kept");
    }
}

#[cfg(test)]
mod opening_tests {
    use std::time::Duration;

    use super::*;
    use crate::protocol::node_id::NodeId;

    #[test]
    fn a_damaged_voter_is_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path().join("control");
        let node = NodeId::FIRST;
        let incarnation = 5;
        let nodes = [node].into();
        let witness = None;
        let round_trip = Duration::ZERO;
        let voter_config =
            VoterConfig { node, incarnation, nodes, witness, round_trip, folder: folder.clone() };
        assert_eq!(open(&voter_config).unwrap().0, 5);
        // A truncated file.
        std::fs::write(folder.join("seat-0000000000000005/register.json"), "").unwrap();
        let number = open(&voter_config).unwrap().0;
        assert_ne!(number, 5, "it may have forgotten how it voted");
        // This file cannot be read, even by root.
        let snapshot = folder.join(format!("seat-{number:016x}/register.json"));
        std::os::unix::fs::symlink("/proc/self/mem", &snapshot).unwrap();
        assert_eq!(open(&voter_config).map(|opened| opened.0), Err(OpenFailure::Unreadable));
        std::fs::remove_file(snapshot).unwrap();
        assert_eq!(open(&voter_config).unwrap().0, number);
    }
}
