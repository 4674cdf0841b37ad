//! Plans a repair: what is damaged, what can be rebuilt, and which records are lost.
//!
//! Planning only reads. `repair::rebuild` carries out the plan.
//!
//! If a directory was copied while its log was being written, the plan ends the log early, with a
//! cut before the first missing record.

use super::checkpoints::RepairableFile;
use super::space::RepairMode;
use super::survey::{Survey, Surveyed, Tail};
use super::{RepairError, RepairReport, RepairStep, checkpoints, new_superblock};

use crate::directory::lost_blocks::UnreadableRange;
use crate::directory::superblock::{SuperblockStore, check_streams_supported};
use crate::directory::watermark::WatermarkStore;
use crate::disk::Disk;
use crate::error::fault_of;
use crate::format::version::FormatLevel;
use crate::format::{Cut, CutKind, Superblock, file_name, parity, parse_file_name};
use crate::recovery::{evidence, observe_idle, segment_files};
use crate::segment::parity::Parity;
use crate::segment::rewriter::Sealing;
use crate::{Corruption, IoFailure, Lsn, OpenError, Verdict, checkpoint};

/// The plan of a repair.
pub(super) struct Plan {
    /// The verdict of recovery; `None` if both copies of the superblock are damaged.
    verdict: Option<Verdict>,
    /// The superblock of the log, or a new one; see [`Plan::has_new_superblock`].
    pub(super) superblock: Superblock,
    pub(super) segments: Vec<Surveyed>,
    /// The format level of the log.
    pub(super) level: FormatLevel,
    /// Compaction may have removed records before this LSN; 0 if it has not.
    pub(super) horizon_lsn: Lsn,
    /// The checkpoint files that do not match the records, newest first.
    pub(super) mismatching_checkpoints: Vec<String>,
    pub(super) repairable_checkpoints: Vec<RepairableFile>,
    /// Whether the streams need a checkpoint, and none is usable.
    pub(super) are_streams_lost: bool,
    /// Unusable checkpoints and parity, and unusable segment files after the end of the log.
    pub(super) damaged_files: Vec<String>,
    /// Where to truncate the log, if the directory is a copy with missing records.
    pub(super) early_end: Option<EarlyEnd>,
    /// Whether a replica counts towards quorums after the repair, although it has lost records.
    pub(super) accepts_loss: bool,
}

/// The truncation of a copied log just before its first lost record.
#[derive(Clone, Copy, Debug)]
pub(super) struct EarlyEnd {
    pub(super) cut: Cut,
    /// The highest end LSN of the original log for which the copy holds evidence.
    pub(super) reached_lsn: Lsn,
}

impl Plan {
    /// Plans a repair that marks unrecoverable records as lost. For a copied directory, call
    /// [`Plan::end_before_loss`] afterwards.
    pub(super) fn make(disk: &dyn Disk) -> Result<Plan, RepairError> {
        let mut verdict = None;
        let mut examined_evidence_lsn = Lsn::NONE;
        let superblock = match observe_idle(disk) {
            Ok(state) => {
                verdict = Some(state.verdict);
                examined_evidence_lsn = state.found.facts.evidence_lsn;
                state.superblock
            }
            Err(OpenError::Superblock { .. }) => new_superblock::derive(disk)?,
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
        let table = checkpoint::newest_table(disk, &entries, &superblock).map_err(failed)?;
        let evidence_lsn = evidence(&superblock, watermark.as_ref())
            .max(table.evidence_lsn)
            .max(examined_evidence_lsn);
        let tail = tail_after(verdict.as_ref());

        let survey = Survey { disk, superblock: &superblock, files: &files, evidence_lsn, tail };
        let mut segments = survey.run().map_err(|error| match error.downcast::<RepairError>() {
            Ok(repair_error) => repair_error,
            Err(error) => failed(error).into(),
        })?;

        let mut damaged_files = Vec::new();
        if let Some(Verdict::Damaged(Corruption { segment, .. })) = &verdict {
            let last_number = segments.last().map_or(0, |last| last.header.segment);
            match segments.iter_mut().find(|surveyed| surveyed.header.segment == *segment) {
                // Even if no record is lost, the log cannot continue in this file, so force a
                // rewrite.
                Some(surveyed) => surveyed.has_damaged_ends = true,
                None => {
                    damaged_files
                        .extend(survey.unusable_files(last_number, *segment).map_err(failed)?);
                }
            }
        }
        let (level, horizon_lsn) = match verdict {
            Some(_) => (
                SuperblockStore::read_requirements(disk).map_err(failed)?.level,
                SuperblockStore::read_horizon_lsn(disk, &superblock).map_err(failed)?,
            ),
            None => new_superblock::level_and_horizon(&segments, &entries),
        };
        check_streams_supported(disk, level)?;
        let mut plan = Plan {
            level,
            horizon_lsn,
            mismatching_checkpoints: Vec::new(),
            verdict,
            superblock,
            segments,
            damaged_files,
            early_end: None,
            accepts_loss: true,
            repairable_checkpoints: Vec::new(),
            are_streams_lost: false,
        };
        checkpoints::add_damaged(disk, &entries, &mut plan);
        Ok(plan)
    }

    /// Whether the superblock was derived from the other files, and has to be written.
    pub(super) fn has_new_superblock(&self) -> bool {
        self.verdict.is_none()
    }

    /// The segments and checkpoints that get a new file.
    pub(super) fn replaced_files(&self) -> Vec<String> {
        let segments = self.segments.iter().filter(|segment| segment.needs_rebuild());
        let segments = segments.map(|segment| file_name(segment.header.segment));
        segments.chain(self.repairable_checkpoints.iter().map(|file| file.name.clone())).collect()
    }

    /// Whether the superblock records a data loss that this repair accepts.
    pub(super) fn clears_data_loss(&self) -> bool {
        self.accepts_loss && self.superblock.missing.end_lsn > Lsn::NONE
    }

    /// Whether the repair writes to a superblock that is intact.
    pub(super) fn changes_superblock(&self) -> bool {
        !self.has_new_superblock() && (self.early_end.is_some() || self.clears_data_loss())
    }

    pub(super) fn has_streams(&self) -> bool {
        self.level.has_streams()
    }

    /// Whether the repair must ask the server to fence all transactional producers
    /// (`directory::fence`). It must if the log may have lost its end, and with it a part of a
    /// transaction. The fence has no effect on a log without transactional ids.
    pub(super) fn needs_fence(&self) -> bool {
        let may_lack_end = self.early_end.is_some()
            || self.clears_data_loss()
            || !matches!(tail_after(self.verdict.as_ref()), Tail::TornAtWorst);
        may_lack_end && self.has_streams()
    }

    /// In a log with streams, replays the records, and plans to set aside the checkpoints that
    /// differ from the result. Compaction would refuse those.
    #[cfg(feature = "streams")]
    pub(super) fn discard_mismatching_checkpoints(
        &mut self,
        disk: &dyn Disk,
    ) -> Result<(), IoFailure> {
        if self.has_streams() {
            self.mismatching_checkpoints = checkpoints::mismatching(disk, self)
                .map_err(|error| IoFailure::new("check", "the checkpoints", error))?;
            let discarded = &self.mismatching_checkpoints;
            self.repairable_checkpoints.retain(|file| !discarded.contains(&file.name));
        }
        Ok(())
    }

    /// Adds the damaged parity of intact segments, which `verify` reports too. In a packed file,
    /// that includes the spare copies of its header.
    pub(super) fn add_damaged_parity(&mut self, disk: &dyn Disk) {
        for segment in &mut self.segments {
            if segment.sealing != Sealing::Sealed || segment.needs_rebuild() {
                continue;
            }
            let is_damaged = match Parity::open_sealed(disk, &segment.header, segment.end.lsn) {
                Ok(parity) => !parity.is_intact(),
                Err(error) => fault_of(&error).is_some(),
            };
            if is_damaged && segment.is_packed() {
                segment.has_damaged_ends = true;
            } else if is_damaged {
                self.damaged_files.push(parity::file_name(segment.header.segment));
            }
        }
    }

    /// Ends the log before the first lost record, instead of marking records as lost.
    pub(super) fn end_before_loss(&mut self, disk: &dyn Disk) -> Result<(), RepairError> {
        let mut segments = self.segments.iter().enumerate();
        let first_loss =
            segments.find_map(|(index, segment)| Some((index, *segment.lost().next()?)));
        let Some((index, loss)) = first_loss else { return Ok(()) };

        let superblock = &self.superblock;
        if self.has_new_superblock() || superblock.cut.is_pending() {
            let reason = "the log's metadata file (superblock) is corrupt, or the copy was made \
                          while the log was being truncated";
            return Err(cannot_end_early(reason));
        }
        if loss.base_lsn <= superblock.first_lsn {
            return Err(cannot_end_early(
                "the copy lacks the log's first record, so --copy would discard all records",
            ));
        }

        if loss.base_lsn < self.horizon_lsn {
            return Err(cannot_end_early(&format!(
                "the copy lacks the record at LSN {}, and the log cannot end there, because the \
                 records before LSN {} may have been compacted",
                loss.base_lsn, self.horizon_lsn
            )));
        }

        let mut reached_lsn = Lsn::NONE;
        let mut epoch = new_superblock::newest_epoch_outside_segments(disk, superblock.log_id)?;
        epoch = epoch.max(superblock.promised_epoch);
        for segment in &self.segments {
            reached_lsn = reached_lsn.max(segment.end.lsn);
            epoch = epoch.max(segment.end.epoch);
        }

        let header = &self.segments[index].header;
        // If even the first batch is lost, cut at offset 0, which removes the whole segment.
        let offset = if loss.offset > u64::from(header.block_bytes) { loss.offset } else { 0 };
        let cut = Cut {
            lsn: loss.base_lsn,
            segment: header.segment,
            offset,
            epoch,
            kind: CutKind::Damage,
        };
        self.early_end = Some(EarlyEnd { cut, reached_lsn });
        self.segments.truncate(index);
        // The next open renames the segments after the cut.
        self.damaged_files.retain(|name| parse_file_name(name).is_none());
        Ok(())
    }

    /// A report that lists the planned steps, with `is_done` set to false.
    pub(super) fn report(
        &self,
        mode: &RepairMode,
        unreadable: Vec<UnreadableRange>,
    ) -> RepairReport {
        let mut steps = Vec::new();
        if self.has_new_superblock() {
            steps.push(RepairStep::RebuildSuperblock);
        }
        for surveyed in &self.segments {
            let segment = surveyed.header.segment;
            if surveyed.has_losses() {
                for loss in surveyed.lost() {
                    steps.push(RepairStep::GiveUp {
                        segment,
                        offset: loss.offset,
                        lsns: loss.lsns(),
                    });
                }
            } else if surveyed.uses_parity {
                steps.push(RepairStep::MendSegment { segment });
            } else if surveyed.has_damaged_ends {
                steps.push(RepairStep::RewriteSegment { segment });
            }
        }
        for file in &self.repairable_checkpoints {
            steps.push(RepairStep::RebuildCheckpoint { name: file.name.clone() });
        }
        for name in &self.damaged_files {
            steps.push(RepairStep::SetAside { name: name.clone() });
        }
        for name in &self.mismatching_checkpoints {
            steps.push(RepairStep::DiscardCheckpoint { name: name.clone() });
        }
        if let Some(EarlyEnd { cut, reached_lsn }) = self.early_end {
            let lsns = cut.lsn..reached_lsn;
            steps.push(RepairStep::EndLog { segment: cut.segment, offset: cut.offset, lsns });
        }
        if self.clears_data_loss() {
            steps.push(RepairStep::AcceptLoss { end_lsn: self.superblock.missing.end_lsn });
        }
        RepairReport {
            verdict: self.verdict.clone(),
            steps,
            is_done: false,
            kept: Vec::new(),
            are_streams_lost: self.are_streams_lost,
            may_lack_end: self.needs_fence(),
            keeps_originals: *mode == RepairMode::KeepOriginals,
            missing_bytes: match mode {
                RepairMode::NoSpace { missing_bytes } => *missing_bytes,
                RepairMode::KeepOriginals | RepairMode::LowSpace { .. } => 0,
            },
            unreadable,
        }
    }
}

/// What the verdict of recovery says about the end of the log.
fn tail_after(verdict: Option<&Verdict>) -> Tail {
    match verdict {
        Some(Verdict::Clean | Verdict::TornTail { .. }) => Tail::TornAtWorst,
        Some(_) => Tail::Damaged,
        None => Tail::Unknown,
    }
}

/// The error for a copy whose log cannot be ended before its first lost record.
fn cannot_end_early(reason: &str) -> RepairError {
    RepairError::Impossible(format!(
        "{reason}. Copy the log again, or run `repair` without --copy, which marks the missing \
         records as lost and keeps the others"
    ))
}
