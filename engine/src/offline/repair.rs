//! Repair: makes a damaged log usable again, at an operator's request.
//!
//! This file holds the entry points and the report types. `survey` finds the valid parts of a log,
//! and `salvage` and `stream_salvage` read them. `checkpoints` finds the unusable checkpoints.
//! `plan` decides what to do, and `rebuild` writes the new files. If `space` finds no space for
//! those, `low_space` repairs the segments. A torn tail needs no repair: an open removes it.
//!
//! Invariants
//!  REPAIR-1. Planning changes nothing. A repair keeps every file that it replaces,
//!      in the log's directory, unless its report says that there is no space for that.
//!      Test: `what_is_replaced_is_kept`.
//!  REPAIR-2. A repaired segment replaces the damaged one only after it was synced and read back. A
//!      power cut leaves one of the two. Test: `a_power_cut_during_a_repair`. `low_space` has its
//!      own rule for the files that it changes in place.
//!  REPAIR-3. LSNs of lost records are never reused. A lost range marks them, and readers get a
//!      typed error. Test: `lost_records_are_an_error_and_the_rest_is_served`.
//!  REPAIR-4. A failed read counts as damage only if the disk has lost the block (`lost_blocks`).
//!      After any other failure, nothing more is changed. Tests: tests/each_call/repairing.rs.
//!
//! Crash: running the repair again completes it.

mod checkpoints;
mod low_space;
mod new_superblock;
mod plan;
mod rebuild;
mod salvage;
mod space;
#[cfg(feature = "streams")]
mod stream_salvage;
mod survey;

use std::path::Path;

use plan::Plan;
use rebuild::Originals;
use space::{Files, RepairMode};

use crate::directory::lost_blocks::{Patience, Reliable, UnreadableRange, read_reliably};
use crate::directory::originals::read_whole;
use crate::disk::Disk;
use crate::format::parse_file_name;
use crate::log::take_lock;
use crate::recovery::open_existing;
use crate::{IoFailure, Lsn, LsnRange, OpenError, Verdict};

pub use salvage::{Salvaged, salvage, salvage_on};
#[cfg(feature = "streams")]
pub use stream_salvage::{SalvagedFromStream, salvage_stream, salvage_stream_on};

/// One step of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairStep {
    /// Rebuild the superblock from the segments, because both copies are damaged. The user cell is
    /// lost, the directory gets a new incarnation, and its promised epoch is set above every epoch
    /// that was found.
    RebuildSuperblock,
    /// Rebuild a segment from parity. Nothing is lost.
    MendSegment {
        /// The segment.
        segment: u64,
    },
    /// Rewrite a segment whose header, footer or embedded parity is damaged, or whose file cannot
    /// be appended to. No known record is lost.
    RewriteSegment {
        /// The segment.
        segment: u64,
    },
    /// Replace damaged records with a batch that marks them as lost. Readers get an error for them.
    GiveUp {
        /// The segment they were in.
        segment: u64,
        /// The offset of the damage in it.
        offset: u64,
        /// The records; empty if only a batch without records is damaged.
        lsns: LsnRange,
    },
    /// Rename a damaged file, so that the log ignores it. It is either a checkpoint, whose content
    /// can be recovered from an older checkpoint or from the log, parity, which an open log
    /// computes again, or a file that occupies the name of the next segment.
    SetAside {
        /// The file.
        name: String,
    },
    /// Accept that a replica has lost records and has not recovered them from its peers. The
    /// replica then counts towards quorums again. Records that it acknowledged may be on no other
    /// replica.
    AcceptLoss {
        /// Records below this LSN had been durable.
        end_lsn: Lsn,
    },
    /// End the log at this position, because the directory is a copy that was made while the log
    /// was written. The next open renames the files that hold later records.
    EndLog {
        /// The segment.
        segment: u64,
        /// The offset in it.
        offset: u64,
        /// The records that the log had after this position, as far as the copy shows.
        lsns: LsnRange,
    },
    /// Rename a checkpoint whose streams differ from what the records before it result in, or that
    /// follows such a checkpoint. The next open rebuilds the streams from the records.
    DiscardCheckpoint {
        /// The file.
        name: String,
    },
    /// Rebuild a file of a checkpoint from parity, or from its second copy. Nothing is lost.
    RebuildCheckpoint {
        /// The file.
        name: String,
    },
}

impl std::fmt::Display for RepairStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RepairStep::RebuildSuperblock => f.write_str(
                "rebuild the superblock (the log's metadata file) from the segments; this loses \
                 the metadata that the application stored in it, and gives the directory a new \
                 incarnation ID",
            ),
            RepairStep::MendSegment { segment } => {
                write!(f, "rebuild segment {segment} from parity; nothing is lost")
            }
            RepairStep::RebuildCheckpoint { name } => {
                write!(f, "rebuild {name} from parity or from its second copy; nothing is lost")
            }
            RepairStep::RewriteSegment { segment } => {
                write!(f, "rewrite the file of segment {segment}; no known record is lost")
            }
            RepairStep::GiveUp { segment, offset, lsns } if lsns.is_empty() => {
                write!(
                    f,
                    "replace a corrupt batch that holds no records (segment {segment}, byte offset \
                     {offset})"
                )
            }
            RepairStep::GiveUp { segment, offset, lsns } => {
                let start = lsns.start;
                let end = lsns.end;
                write!(
                    f,
                    "mark records {start}..{end} as lost (segment {segment}, byte offset {offset})"
                )
            }
            RepairStep::SetAside { name } if parse_file_name(name).is_some() => write!(
                f,
                "rename {name} so that the log ignores it: the file is corrupt, or belongs to \
                 another log; it may have held the newest records"
            ),
            RepairStep::SetAside { name } => {
                write!(f, "rename {name} so that the log ignores it: the file is corrupt")
            }
            RepairStep::DiscardCheckpoint { name } => write!(
                f,
                "rename {name} so that the log ignores it: this checkpoint or an earlier one does \
                 not match the records; the next open rebuilds the streams from the records"
            ),
            RepairStep::EndLog { segment, offset, lsns } => {
                let start = lsns.start;
                let end = lsns.end;
                write!(
                    f,
                    "truncate the log at segment {segment}, byte offset {offset}, which discards \
                     records {start}..{end}"
                )
            }
            RepairStep::AcceptLoss { end_lsn } => write!(
                f,
                "let this replica vote again, although it lacks some records before LSN {end_lsn}; \
                 acknowledged records that no other replica has are lost for good"
            ),
        }
    }
}

/// The plan or the result of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairReport {
    /// The verdict of recovery; `None` if the superblock is damaged.
    pub verdict: Option<Verdict>,
    /// The steps, in order; empty if there is nothing to repair.
    pub steps: Vec<RepairStep>,
    /// Whether the steps were carried out.
    pub is_done: bool,
    /// The names of the backup files in the log's directory: copies of replaced files, and files
    /// that were set aside. Remove them when you no longer need them.
    pub kept: Vec<String>,
    /// Whether the streams cannot be opened even after the steps: old records were dropped or
    /// compacted, and no checkpoint after them is usable. Only a backup or another replica helps.
    pub are_streams_lost: bool,
    /// Whether the log has streams, and may lack its newest records without a lost range that
    /// shows it.
    pub may_lack_end: bool,
    /// Whether the disk has space for copies of the files that are replaced. If not, the repair
    /// overwrites them.
    pub keeps_originals: bool,
    /// The free space that the steps lack even so; 0 if they can be carried out.
    pub missing_bytes: u64,
    /// What the disk cannot read. The steps treat it as lost, but it may be intact: check the disk
    /// first. Before it carries them out, a repair waits 10 seconds for these blocks.
    pub unreadable: Vec<UnreadableRange>,
}

impl RepairReport {
    /// The lost records, in order.
    #[must_use]
    pub fn lost(&self) -> Vec<LsnRange> {
        let lost = self.steps.iter().filter_map(|step| match step {
            RepairStep::GiveUp { lsns, .. } if !lsns.is_empty() => Some(lsns.clone()),
            _ => None,
        });
        lost.collect()
    }
}

/// Why a log could not be repaired. Either nothing was changed, or running the repair again
/// continues where it stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The directory holds no log, another process writes to it, or it cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Too much is lost. Restore the directory from a backup or another replica.
    #[error("the log cannot be repaired: {0}")]
    Impossible(String),
    /// The disk has too little free space. Nothing was changed.
    #[error("the disk is full: the repair needs {missing_bytes} more bytes of free space")]
    NoSpace {
        /// How much space to free.
        missing_bytes: u64,
    },
}

impl From<IoFailure> for RepairError {
    fn from(failure: IoFailure) -> RepairError {
        OpenError::Io(failure).into()
    }
}

/// Plans the repair of the log in a directory, and carries it out when `confirmed`.
///
/// # Errors
/// See [`RepairError`].
pub fn repair(directory: &Path, confirmed: bool) -> Result<RepairReport, RepairError> {
    repair_on(&open_existing(directory)?, confirmed)
}

/// Plans the repair of the log on a disk, and carries it out when `confirmed`; see [`repair`].
///
/// # Errors
/// As for [`repair`].
pub fn repair_on(disk: &dyn Disk, confirmed: bool) -> Result<RepairReport, RepairError> {
    run(disk, DirectoryKind::Original, Mode::from_confirmed(confirmed))
}

/// Like [`repair`], for a directory that was copied while its log was written. Such a copy lacks
/// the newest records, or parts of them. The log then ends before the first missing record, without
/// a lost range.
///
/// Do not use it for an original: records after the first damage are truncated, and their LSNs are
/// reused.
///
/// Set `has_others` if the copied log is one of several replicas. The repaired copy may lack
/// records that the original acknowledged, so it is marked as a replica that has lost records; see
/// [`Replica::missing`](crate::replica::Replica::missing).
///
/// # Errors
/// As for [`repair`]. [`RepairError::Impossible`] also if the first record of the log is missing.
pub fn repair_copy(
    directory: &Path,
    has_others: bool,
    confirmed: bool,
) -> Result<RepairReport, RepairError> {
    repair_copy_on(&open_existing(directory)?, has_others, confirmed)
}

/// Like [`repair_copy`], on any disk.
///
/// # Errors
/// As for [`repair_copy`].
pub fn repair_copy_on(
    disk: &dyn Disk,
    has_others: bool,
    confirmed: bool,
) -> Result<RepairReport, RepairError> {
    let kind =
        if has_others { DirectoryKind::CopyOfReplica } else { DirectoryKind::CopyOfStandaloneLog };
    run(disk, kind, Mode::from_confirmed(confirmed))
}

/// Plans the repair of the log in a directory, and carries out that same plan if `is_approved`
/// accepts it.
///
/// # Errors
/// As for [`repair`] and [`repair_copy`].
pub fn repair_if(
    directory: &Path,
    kind: DirectoryKind,
    is_approved: &dyn Fn(&RepairReport) -> bool,
) -> Result<RepairReport, RepairError> {
    run(&open_existing(directory)?, kind, Mode::CarryOutIf(is_approved))
}

/// The kind of directory that is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryKind {
    /// The directory that the log was written in.
    Original,
    /// A copy that was made while the log was written, where the log has no other replicas.
    CopyOfStandaloneLog,
    /// A copy that was made while the log was written, where the log is one of several replicas.
    CopyOfReplica,
}

#[derive(Clone, Copy)]
enum Mode<'a> {
    PlanOnly,
    CarryOutIf(&'a dyn Fn(&RepairReport) -> bool),
}

impl Mode<'_> {
    fn from_confirmed(is_confirmed: bool) -> Mode<'static> {
        if is_confirmed { Mode::CarryOutIf(&|_| true) } else { Mode::PlanOnly }
    }
}

/// Plans the repair, checks that the disk has space for it, and carries it out if `mode` approves
/// the plan.
fn run(disk: &dyn Disk, kind: DirectoryKind, mode: Mode<'_>) -> Result<RepairReport, RepairError> {
    let (_lock, patience) = match mode {
        Mode::CarryOutIf(_) => (Some(take_lock(disk)?), Patience::Full),
        Mode::PlanOnly => {
            check_not_locked(disk)?;
            (None, Patience::Brief)
        }
    };
    let Reliable { value: plan, lost, disk } =
        read_reliably(disk, patience, &|| (), |disk| make_plan(disk, kind))?;
    let failed = |error| IoFailure::new("measure the space in", &disk.describe(), error);
    let files = Files::measure(&disk, &plan).map_err(failed)?;
    let repair_mode = RepairMode::choose(&disk, &plan, &files).map_err(failed)?;
    let mut report = plan.report(&repair_mode, lost);
    if !matches!(mode, Mode::CarryOutIf(is_approved) if is_approved(&report)) {
        return Ok(report);
    }

    let originals = match repair_mode {
        RepairMode::KeepOriginals => Originals::Keep,
        RepairMode::LowSpace { delete_first } => {
            if let Some(name) = files.wholly_unreadable_file(&report.unreadable) {
                return Err(RepairError::Impossible(format!(
                    "no block of {name} can be read, and the disk has no space to keep that file. \
                     Check the disk, or free some space"
                )));
            }
            rebuild::free_space(&disk, &delete_first)?;
            Originals::Overwrite(&files)
        }
        RepairMode::NoSpace { missing_bytes } => {
            return Err(RepairError::NoSpace { missing_bytes });
        }
    };
    let kept = rebuild::carry_out(&disk, &plan, originals);
    // A failed read is the cause of whatever has failed after it.
    disk.check()?;
    report.kept = kept?;
    report.is_done = true;
    Ok(report)
}

/// The complete plan for this kind of directory. Only reads.
fn make_plan(disk: &dyn Disk, kind: DirectoryKind) -> Result<Plan, RepairError> {
    let mut plan = Plan::make(disk)?;
    if kind != DirectoryKind::Original {
        plan.end_before_loss(disk)?;
    }
    #[cfg(feature = "streams")]
    plan.discard_mismatching_checkpoints(disk)?;
    plan.add_damaged_parity(disk);
    // A copy of a replica fetches the lost records from the other replicas.
    plan.accepts_loss = kind != DirectoryKind::CopyOfReplica;

    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    // The repair may copy these files whole, so it must know all their lost blocks.
    for name in plan.replaced_files() {
        read_whole(disk, &name).map_err(failed)?;
    }
    Ok(plan)
}

/// Fails if a process has the log open for writing.
fn check_not_locked(disk: &dyn Disk) -> Result<(), RepairError> {
    if disk.is_locked().map_err(|error| IoFailure::new("read", &disk.describe(), error))? {
        return Err(OpenError::Locked(disk.describe()).into());
    }
    Ok(())
}
