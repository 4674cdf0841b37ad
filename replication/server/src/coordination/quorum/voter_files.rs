//! Finds and opens the files of this node's voter (its member of the register's Raft group), and
//! detects corruption. The incarnation is the random id of the node's data directory.
//!
//! The id of a node's first voter is derived from the incarnation, so that all nodes of a new
//! cluster can compute the id. A damaged voter may have forgotten votes. It becomes a *retired
//! voter*: its folder is renamed, and its successor gets a random id and must ask to join the
//! group. If the disk cannot read a file, the caller decides how long to keep retrying.
//!
//! Invariants
//!  VOTER-FILES-1. Only corrupt or missing data retires a voter at once.
//!      Test: `a_damaged_voter_is_replaced`.
//!
//! Crash: leaves an empty folder or a complete one. The folder of a retired voter is kept.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};

use cairnlog_engine::Config;
use cairnlog_engine::disk::sync_directory;
use cairnlog_engine::errors::Fault::Unreadable;
use cairnlog_engine::errors::{OpenError, ReadError, is_of_the_medium};
use cairnlog_engine::raft_log::{RaftLog, RaftLogError};

use super::machine::Machine;
use super::types::Types;
use super::voter_config::VoterConfig;

/// The name of a voter's folder is this prefix and its id in [`ID_DIGITS`] hexadecimal digits.
const FOLDER_PREFIX: &str = "seat-";
const ID_DIGITS: usize = 16;
const RETIRED_SUFFIX: &str = ".damaged";

/// The id and the folder of this node's voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VoterId {
    pub(super) number: u64,
    pub(super) folder: PathBuf,
}

/// The id of a directory's first voter: the low 64 bits of the incarnation.
pub(super) fn first_voter_id(incarnation: u128) -> u64 {
    u64::try_from(incarnation & u128::from(u64::MAX)).expect("the mask leaves 64 bits")
}

impl VoterId {
    /// Finds the existing voter's folder in the directory `control`, or creates one.
    ///
    /// # Errors
    /// Errors of the file system.
    pub(super) fn find(control: &Path, incarnation: u128) -> io::Result<VoterId> {
        make_folder(control)?;
        let mut was_retired = false;
        for entry in std::fs::read_dir(control)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            was_retired |= name.ends_with(RETIRED_SUFFIX);
            if let Some(digits) = name.strip_prefix(FOLDER_PREFIX)
                && digits.len() == ID_DIGITS
                && let Ok(number) = u64::from_str_radix(digits, 16)
            {
                return Ok(VoterId { number, folder: control.join(name) });
            }
        }

        let number = if was_retired {
            // `RandomState` has a random seed, so this is a random id.
            RandomState::new().hash_one(incarnation)
        } else {
            first_voter_id(incarnation)
        };
        let folder = control.join(format!("{FOLDER_PREFIX}{number:0ID_DIGITS$x}"));
        make_folder(&folder)?;
        Ok(VoterId { number, folder })
    }

    /// Retires the voter. Its folder is renamed and kept.
    ///
    /// # Errors
    /// Errors of the file system.
    pub(super) fn retire(self) -> io::Result<()> {
        let mut retired_path = self.folder.clone().into_os_string();
        retired_path.push(RETIRED_SUFFIX);
        std::fs::rename(&self.folder, retired_path)?;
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
    path.parent().map_or(Ok(()), sync_directory)
}

/// Size of a segment of the voter's log. The log contains a few hundred bytes for each change of
/// leader.
const SEGMENT_BYTES: u64 = 256 << 10;

/// The open files of a voter.
pub(super) struct VoterFiles {
    pub(super) voter_id: u64,
    pub(super) log: RaftLog<Types>,
    pub(super) machine: Machine,
}

/// Why the voter could not be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenFailure {
    /// The disk cannot read a part of the files.
    Unreadable,
    /// Any other error: a transient one, or one that an operator must fix, for example a full disk
    /// or missing permissions.
    Other,
}

/// How to handle an error from opening the voter's files.
enum Fault {
    /// The voter must be retired.
    Damage,
    /// A later attempt may succeed.
    Retry(OpenFailure),
}

/// Opens the voter of this node. Retires a damaged one, and creates another.
pub(super) fn open(voter_config: &VoterConfig) -> Result<VoterFiles, OpenFailure> {
    let other_failure = |_: io::Error| OpenFailure::Other;
    let voter_id =
        VoterId::find(&voter_config.folder, voter_config.incarnation).map_err(other_failure)?;

    let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
    // Turn off error-correction data and background scrubbing, and keep the cache small.
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    config.hot_bytes_max = 64 << 10;

    let log = RaftLog::open(voter_id.folder.join("log"), config);
    let machine = Machine::open(&voter_id.folder);
    let log = log.map_err(|error| classify_log_error(&error));
    let fault = match (log, machine) {
        (Ok((log, _)), Ok(machine)) => {
            log.share_reserves();
            return Ok(VoterFiles { voter_id: voter_id.number, log, machine });
        }
        (Err(fault), _) => fault,
        (Ok(_), Err(error)) => classify_snapshot_error(&error),
    };
    match fault {
        Fault::Retry(why) => Err(why),
        Fault::Damage => {
            voter_id.retire().map_err(other_failure)?;
            open(voter_config)
        }
    }
}

fn classify_log_error(error: &RaftLogError) -> Fault {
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

fn classify_snapshot_error(error: &io::Error) -> Fault {
    match error.kind() {
        io::ErrorKind::InvalidData => Fault::Damage,
        _ if is_of_the_medium(error) => Fault::Retry(OpenFailure::Unreadable),
        _ => Fault::Retry(OpenFailure::Other),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairnlog_protocol::node_id::NodeId;

    use super::*;

    #[test]
    fn a_voter_stays_until_it_is_retired() {
        let scratch = tempfile::tempdir().unwrap();
        let control = scratch.path().join("control");
        let first = VoterId::find(&control, 7 << 64 | 5).unwrap();
        assert_eq!(
            (first.number, first_voter_id(7 << 64 | 5)),
            (5, 5),
            "it follows from the incarnation"
        );
        assert_eq!(VoterId::find(&control, 7 << 64 | 5).unwrap(), first);
        std::fs::write(first.folder.join("a file"), b"kept").unwrap();
        first.clone().retire().unwrap();
        let second = VoterId::find(&control, 5).unwrap();
        assert_ne!(second.number, first.number);
        assert_eq!(VoterId::find(&control, 5).unwrap(), second);
        let retired_path = control.join("seat-0000000000000005.damaged/a file");
        assert_eq!(std::fs::read(retired_path).unwrap(), b"kept");
    }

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
        assert_eq!(open(&voter_config).unwrap().voter_id, 5);
        // A truncated file.
        std::fs::write(folder.join("seat-0000000000000005/register.json"), "").unwrap();
        let number = open(&voter_config).unwrap().voter_id;
        assert_ne!(number, 5, "it may have forgotten how it voted");
        // This file cannot be read, even by root.
        let snapshot = folder.join(format!("seat-{number:016x}/register.json"));
        std::os::unix::fs::symlink("/proc/self/mem", &snapshot).unwrap();
        assert_eq!(open(&voter_config).map(|opened| opened.voter_id), Err(OpenFailure::Unreadable));
        std::fs::remove_file(snapshot).unwrap();
        assert_eq!(open(&voter_config).unwrap().voter_id, number);
    }
}
