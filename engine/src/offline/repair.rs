//! Repair: makes a damaged log usable again, at an operator's request.
//!
//! Owns the plan (what is damaged, what can be rebuilt, which records are lost) and its execution.
//! `repair::survey` finds the valid parts, `repair::salvage` reads them, and `repair::rebuild`
//! writes new files. A torn tail needs no repair: the next open removes it.
//!
//! Invariants
//!  E1. Planning changes nothing. A repair keeps a copy, beside the log, of every file that it
//!      replaces.
//!                                                        test `what_is_replaced_is_kept`
//!  E2. A repaired segment replaces the damaged one only after it was synced and read back. A power
//!      cut leaves one of them.
//!                                                        test `a_power_cut_during_a_repair`
//!  E3. LSNs of lost records are never reused. A control batch marks them, and readers get a typed
//!      error.
//!                                                        test
//!                                                        `lost_records_are_an_error_and_the_rest_is_served`
//!
//! Crash: the next repair does the rest.

mod new_superblock;
mod rebuild;
mod salvage;
mod survey;

use std::path::Path;
use std::sync::Arc;

use survey::{Survey, Surveyed};

use crate::directory::file_names::{Name, classify};
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Disk, Entry};
use crate::format::checkpoint::{Kind, file_name as checkpoint_name};
use crate::format::{Cut, CutKind, Superblock, parse_file_name};
use crate::log::take_lock;
use crate::recovery::{observe_idle, open_existing, segment_files};
use crate::{
    CheckpointReader, Corruption, Epoch, IoFailure, Lsn, LsnRange, OpenError, Verdict, checkpoint,
};

pub use salvage::{Salvage, Salvaged};

/// One step of a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RepairStep {
    /// Make a new superblock from the segments, because both copies are damaged. The user cell is
    /// lost, the directory gets a new incarnation, and it promises an epoch greater than any that
    /// was found.
    RebuildSuperblock,
    /// Rebuild a segment from parity. Nothing is lost.
    MendSegment {
        /// The segment.
        segment: u64,
    },
    /// Rewrite a segment whose header or footer is damaged, or in whose file the log cannot
    /// continue. No known record is lost.
    RewriteSegment {
        /// The segment.
        segment: u64,
    },
    /// Replace damaged records by a control batch. Readers get an error for them.
    GiveUp {
        /// The segment they were in.
        segment: u64,
        /// The offset of the damage in it.
        offset: u64,
        /// The records; empty if only a batch without records is damaged.
        lsns: LsnRange,
    },
    /// Rename a damaged file: a checkpoint, which an older one or the log replaces, or a file in
    /// the place of the next segment.
    SetAside {
        /// The file.
        name: String,
    },
    /// Accept that a replica has lost records which it did not fetch from others. It counts towards
    /// quorums again. Records that it acknowledged may be on no other replica.
    AcceptLoss {
        /// Records below it had been durable.
        end_lsn: Lsn,
    },
    /// End the log before this place, because the directory is a copy that was made while the log
    /// was written. The next open renames the files that hold later records.
    EndLog {
        /// The segment.
        segment: u64,
        /// The offset in it.
        offset: u64,
        /// The records that the log had after this place, as far as the copy tells.
        lsns: LsnRange,
    },
}

impl std::fmt::Display for RepairStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RepairStep::RebuildSuperblock => f.write_str(
                "make a new superblock from the segments: the user cell is lost, and the \
                 directory gets a new incarnation",
            ),
            RepairStep::MendSegment { segment } => {
                write!(f, "segment {segment}: rebuild it from parity; nothing is lost")
            }
            RepairStep::RewriteSegment { segment } => {
                write!(f, "segment {segment}: rewrite it; no known record is lost")
            }
            RepairStep::GiveUp { segment, offset, lsns } if lsns.is_empty() => {
                write!(
                    f,
                    "segment {segment}, offset {offset}: replace a damaged batch without records"
                )
            }
            RepairStep::GiveUp { segment, offset, lsns } => {
                let start = lsns.start;
                let end = lsns.end;
                write!(f, "segment {segment}, offset {offset}: give up records {start}..{end}")
            }
            RepairStep::SetAside { name } if parse_file_name(name).is_some() => write!(
                f,
                "rename {name}: it is damaged, or belongs to another log; it may have held the newest records"
            ),
            RepairStep::SetAside { name } => write!(f, "rename {name}: it is damaged"),
            RepairStep::EndLog { segment, offset, lsns } => {
                let start = lsns.start;
                let end = lsns.end;
                write!(
                    f,
                    "segment {segment}, offset {offset}: end the log there, without records {start}..{end}"
                )
            }
            RepairStep::AcceptLoss { end_lsn } => write!(
                f,
                "accept that this replica has lost records below LSN {end_lsn}, and count it towards quorums again: \
                 records that it acknowledged may be lost"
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
    /// Copies of the replaced files, and the files that were renamed, beside the log. Remove them
    /// when you no longer need them.
    pub kept: Vec<String>,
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

/// Why a log could not be repaired. Nothing was changed, or the next repair continues.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The directory holds no log, another process writes to it, or it cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Too much is lost. Restore the directory from a backup or another replica.
    #[error("cannot be repaired: {0}")]
    Impossible(String),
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
    run(disk, confirmed, None)
}

/// Like [`repair`], for a directory that was copied while its log was written. Such a copy lacks
/// the newest records, or parts of them. The log then ends before the first missing record, without
/// a lost range.
///
/// Do not use it for an original: records after the first damage leave the log, and their LSNs are
/// used again.
///
/// With `has_others`, the copied log is one of several replicas. The copy then does not count as
/// the replica that was copied, but as one that has lost records; see
/// [`Replica::missing`](crate::Replica::missing).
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
    run(disk, confirmed, Some(has_others))
}

/// Repairs a log or, if it is given whether there are other replicas, a copy.
fn run(
    disk: &dyn Disk,
    confirmed: bool,
    copy_has_others: Option<bool>,
) -> Result<RepairReport, RepairError> {
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let _lock = if confirmed {
        Some(take_lock(disk)?)
    } else if disk.is_locked().map_err(failed)? {
        return Err(OpenError::Locked(disk.describe()).into());
    } else {
        None
    };
    let mut plan = Plan::make(disk)?;
    if let Some(has_others) = copy_has_others {
        plan.end_before_loss(disk)?;
        plan.accepts_loss = !has_others;
    }
    let mut report = plan.report();
    if confirmed {
        report.kept = rebuild::carry_out(disk, &plan)?;
        report.is_done = true;
    }
    Ok(report)
}

/// The plan of a repair.
struct Plan {
    verdict: Option<Verdict>,
    superblock: Superblock,
    /// Whether `superblock` is a new one.
    is_rebuilt: bool,
    segments: Vec<Surveyed>,
    /// Checkpoints, and segment files after the end of the log.
    damaged_files: Vec<String>,
    /// Where to end the log of a copy, and the LSN that it had reached.
    cut: Option<(Cut, Lsn)>,
    /// Whether a replica counts after the repair, though it has lost records.
    accepts_loss: bool,
}

impl Plan {
    fn make(disk: &dyn Disk) -> Result<Plan, RepairError> {
        let (superblock, verdict, seen_lsn) = match observe_idle(disk) {
            Ok(look) => (look.superblock, Some(look.verdict), look.found.facts.evidence_lsn),
            Err(OpenError::Superblock { .. }) => {
                (new_superblock::superblock(disk)?, None, Lsn::NONE)
            }
            Err(other) => return Err(other.into()),
        };
        let failed = |error| IoFailure::new("survey", &disk.describe(), error);
        let entries = disk.list().map_err(failed)?;
        let mut files = segment_files(&entries);
        if let Some(Verdict::TornTail { segment, .. }) = &verdict {
            // The next open removes everything after the torn tail.
            files.retain(|number, _| number <= segment);
        }
        let watermark = WatermarkStore::read(disk).map_err(failed)?;
        let evidence = crate::recovery::evidence(&superblock, watermark.as_ref());
        let table = checkpoint::newest_table(disk, &entries, &superblock).map_err(failed)?;
        let is_torn_at_worst = matches!(verdict, Some(Verdict::Clean | Verdict::TornTail { .. }));
        let survey = Survey {
            disk,
            superblock: &superblock,
            files: &files,
            evidence_lsn: evidence.max(table.evidence_lsn).max(seen_lsn),
            searches_the_tail: !is_torn_at_worst,
            is_damaged: !is_torn_at_worst && verdict.is_some(),
        };
        let surveyed = survey.run();
        let mut segments = surveyed.map_err(|error| match error.downcast::<RepairError>() {
            Ok(impossible) => impossible,
            Err(error) => failed(error).into(),
        })?;
        let mut damaged_files = damaged_checkpoints(disk, &entries, superblock.log_id);
        if let Some(Verdict::Damaged(Corruption { segment, .. })) = &verdict {
            let last = segments.last().map_or(0, |last| last.header.segment);
            match segments.iter_mut().find(|found| found.header.segment == *segment) {
                // Perhaps no record is lost, but the log cannot continue in this file.
                Some(found) => found.has_damaged_ends = true,
                None => {
                    damaged_files.extend(survey.unusable_files(last, *segment).map_err(failed)?)
                }
            }
        }
        let is_rebuilt = verdict.is_none();
        let cut = None;
        let accepts_loss = true;
        Ok(Plan { verdict, superblock, is_rebuilt, segments, damaged_files, cut, accepts_loss })
    }

    /// Ends the log before the first lost record, instead of marking records as lost.
    fn end_before_loss(&mut self, disk: &dyn Disk) -> Result<(), RepairError> {
        let lost = |segment: &Surveyed| segment.lost().next().map(|(from, lsn, _)| (*from, *lsn));
        let first = self.segments.iter().enumerate().find_map(|(n, s)| Some((n, lost(s)?)));
        let Some((nth, (offset, lsn))) = first else { return Ok(()) };
        let superblock = &self.superblock;
        let header = &self.segments[nth].header;
        let impossible = |why: &str| {
            let text =
                format!("{why}; without `copy`, a repair keeps what follows the missing part");
            Err(RepairError::Impossible(text))
        };
        if self.is_rebuilt || superblock.cut.is_pending() {
            return impossible("the superblock is damaged, or of the middle of a truncation");
        }
        if lsn <= superblock.first_lsn {
            return impossible("the copy lacks the first record of the log");
        }
        // Nothing is left of a segment that is lost from its first batch on.
        let offset = if offset > u64::from(header.block_bytes) { offset } else { 0 };
        let end_lsn = self.segments.iter().map(|segment| segment.end.lsn).max();
        let epochs = self.segments.iter().map(|segment| segment.end.epoch);
        let beside = new_superblock::epoch_beside_segments(disk, superblock.log_id)?;
        let epoch = epochs.fold(superblock.promised_epoch.max(beside), Epoch::max);
        let segment = header.segment;
        let cut = Cut { lsn, segment, offset, epoch, kind: CutKind::Damage };
        self.cut = Some((cut, end_lsn.unwrap_or(lsn)));
        self.segments.truncate(nth);
        // The next open renames segments after the cut.
        self.damaged_files.retain(|name| parse_file_name(name).is_none());
        Ok(())
    }

    fn report(&self) -> RepairReport {
        let mut steps = Vec::new();
        if self.is_rebuilt {
            steps.push(RepairStep::RebuildSuperblock);
        }
        for surveyed in &self.segments {
            let segment = surveyed.header.segment;
            for (offset, base_lsn, lost) in surveyed.lost() {
                let lsns = *base_lsn..lost.end_lsn;
                steps.push(RepairStep::GiveUp { segment, offset: *offset, lsns });
            }
            if surveyed.lost().next().is_some() {
                continue;
            }
            if surveyed.is_mended {
                steps.push(RepairStep::MendSegment { segment });
            } else if surveyed.has_damaged_ends {
                steps.push(RepairStep::RewriteSegment { segment });
            }
        }
        let aside = |name: &String| RepairStep::SetAside { name: name.clone() };
        steps.extend(self.damaged_files.iter().map(aside));
        steps.extend(self.cut.map(|(Cut { segment, offset, lsn, .. }, end_lsn)| {
            RepairStep::EndLog { segment, offset, lsns: lsn..end_lsn }
        }));
        let end_lsn = self.superblock.missing.end_lsn;
        let accepts = self.accepts_loss && end_lsn > Lsn::NONE;
        steps.extend(accepts.then_some(RepairStep::AcceptLoss { end_lsn }));
        let verdict = self.verdict.clone();
        RepairReport { verdict, steps, is_done: false, kept: Vec::new() }
    }
}

/// Names of damaged checkpoints.
fn damaged_checkpoints(disk: &dyn Disk, entries: &[Entry], log_id: u128) -> Vec<String> {
    let is_whole = |kind: Kind, lsn: Lsn| {
        let opened = CheckpointReader::open(disk, kind, lsn, log_id);
        opened.and_then(|mut reader| reader.check(&|| ())).is_ok()
    };
    let damaged = entries.iter().filter_map(|entry| match classify(&entry.name) {
        Name::Checkpoint(kind, lsn) if !is_whole(kind, lsn) => Some(checkpoint_name(kind, lsn)),
        _ => None,
    });
    damaged.collect()
}

type Source = Arc<dyn crate::disk::DiskFile>;
