//! Frees the full disk of a follower with a checkpoint from beyond the end of its log.
//!
//! Such a follower cannot store the leader's deletions, so its own table does not show that records
//! are dead. A checkpoint of another replica does: the later checkpoint (`log::later_checkpoint`).
//! The follower compacts by that, even if it lacks the record that turns compaction on.
//!
//! The log lacks the records to check that checkpoint. It is trusted like that of a snapshot.
//!
//! The horizon is the LSN of the checkpoint by which compaction removes records. While a replica
//! has a rollback limit, it can still go back to its own checkpoints, and so removes nothing
//! (`log::catching_up`).
//!
//! Invariants
//!  LATER-1. The replica keeps its own state until a segment is worth rewriting. Test:
//!      `a_later_checkpoint_without_deletions_changes_nothing`.
//!  LATER-2. While the disk stays full, a segment is read again only if records in it have died.
//!      Test: `a_follower_that_stays_full_reads_its_segments_once`.

use std::io::{self, Write};
use std::sync::atomic::Ordering;

use super::live::LivingStreams;
use super::round::{Purpose, Round};
use super::status::CompactionWait;
use super::surveyed::SurveyedSegments;
use super::{Compactor, Work, failure};
use crate::Lsn;
use crate::checkpoint::{ChunkWriter, Protection};
use crate::directory::file_names::{SEGMENT_REPAIR_SUFFIX, transfer_name};
use crate::format::checkpoint::{HEADER_BYTES, Kind};
use crate::format::to_u64;
use crate::format::version::FormatLevel;
use crate::log::later_checkpoint::LaterCheckpoint;
use crate::log::space;
use crate::sync::Arc;

/// The segments before `end_segment`, as judged by the later checkpoint at `lsn`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LaterScope {
    lsn: Lsn,
    end_segment: u64,
}

/// What a round by a later checkpoint has besides the fields of any round.
#[derive(Debug)]
pub(super) struct LaterRound {
    checkpoint: Arc<LaterCheckpoint>,
    scope: LaterScope,
}

impl Compactor {
    /// The later checkpoint, and the segments that it may compact now. `None` if there is no usable
    /// one, or compaction is not allowed at present.
    fn possible_later_round(&self) -> Option<LaterRound> {
        let shared = &*self.shared;
        let checkpoint = shared.later_checkpoints.usable(shared)?;
        // Compacting rules out a rollback, so it is done only if the live records then fit.
        let held_bytes = self.streams.expanded_bytes(&self.view.range(), checkpoint.segment_bytes);
        // No truncation may go before the horizon, so the whole log has to be committed.
        let is_allowed = checkpoint.content.is_some()
            && checkpoint.live_bytes <= held_bytes
            && checkpoint.lsn >= shared.horizon.lsn()
            && shared.reads.commit_lsn() >= shared.reads.progress().durable_lsn()
            && shared.config.compact != Some(false)
            && shared.health.check_changes_allowed().is_ok();
        let end_segment = shared.reads.segments().sealed_end();
        let scope = LaterScope { lsn: checkpoint.lsn, end_segment };
        is_allowed.then_some(LaterRound { checkpoint, scope })
    }

    /// Makes a step due if there is a new later checkpoint, or the disk has filled up again.
    pub(in crate::streams) fn watch_later_checkpoint(&self) {
        let scope = self.possible_later_round().map(|later| later.scope);
        let before = std::mem::replace(&mut self.inputs.lock().later_scope, scope);
        if scope.is_some() && scope != before {
            self.due_ms.store(0, Ordering::SeqCst);
            self.shared.threads.background.wake();
        }
    }

    /// Starts a round for the segments that the later checkpoint has not judged yet. Returns false
    /// if there are none.
    pub(super) fn plan_later(&self, work: &mut Work) -> Result<bool, CompactionWait> {
        let Some(later) = self.possible_later_round() else {
            work.later_surveyed = SurveyedSegments::default();
            return Ok(false);
        };
        let Some(content) = &later.checkpoint.content else { return Ok(false) };
        let done = work.later_done;
        let first_segment = if done.lsn == later.scope.lsn { done.end_segment } else { 0 };
        // Stop at the slowest consumer (COMPACTION-3). Its position comes from the later
        // checkpoint, because the table of this replica is outdated.
        let end_lsn = self.committed_lsn().min(later.checkpoint.consumed_lsn).min(later.scope.lsn);
        let mut segments = self.segments_within(first_segment, end_lsn);
        if segments.is_empty() {
            return Ok(false);
        }
        let live = LivingStreams::read(&mut content.as_slice()).map_err(failure)?;
        let live = live.ok_or(CompactionWait::LostRecords)?;
        let earlier = std::mem::take(&mut work.later_surveyed);
        let surveyed = earlier.still_valid(&self.shared, &live.records);
        segments.retain(|segment| !surveyed.has(segment));
        let mut round = Round::new(Purpose::FullDisk, live, segments);
        round.later = Some(later);
        round.surveyed = surveyed;
        self.status.lock().segments_total = round.segments_left();
        work.round = Some(round);
        Ok(true)
    }

    /// Whether the later checkpoint shows that all consumers in the table have read up to `lsn`.
    pub(super) fn is_consumed_later(&self, lsn: Lsn) -> bool {
        let checkpoint = self.shared.later_checkpoints.usable(&self.shared);
        checkpoint.is_some_and(|checkpoint| lsn <= checkpoint.consumed_lsn)
    }
}

impl LaterRound {
    /// Makes the checkpoint the horizon, without a rollback limit, unless it is that already.
    pub(super) fn install(&self, compactor: &Compactor) -> Result<(), CompactionWait> {
        let shared = &*compactor.shared;
        let lsn = self.checkpoint.lsn;
        if shared.horizon.lsn() >= lsn && !shared.horizon.has_rollback_limit() {
            return Ok(());
        }
        // The disk may have got space in another way during the round.
        let is_needed = compactor.possible_later_round().is_some()
            && shared.reads.progress().durable_lsn() < lsn
            && shared.horizon.lsn() <= lsn;
        let Some(content) = self.checkpoint.content.as_ref().filter(|_| is_needed) else {
            return Err(CompactionWait::CatchUp);
        };
        shared.raise_level(FormatLevel::WITH_STREAMS).map_err(failure)?;
        let claim = shared.space.claim(space::Purpose::Checkpoint, to_u64(content.len()));
        let install = || {
            // The suffix differs from that of a snapshot, which may arrive at the same time.
            let name = transfer_name(lsn);
            let bytes = to_u64(HEADER_BYTES);
            let file = claim.target().create(&name, SEGMENT_REPAIR_SUFFIX, bytes)?;
            let mut header = shared.checkpoints.new_header(Kind::State, lsn);
            let mut writer = ChunkWriter::new(Arc::clone(&file), &header);
            writer.write_all(content)?;
            writer.finish(&mut header, Protection::Checksums)?;
            shared
                .horizon
                .install_without_rollback_limit(shared, lsn, file)
                .map_err(io::Error::other)
        };
        install().map_err(failure)
    }

    /// Notes the end of `round`. After an obstacle, the next round has the same segments.
    pub(super) fn finish(&self, round: &Round, work: &mut Work) -> Result<bool, CompactionWait> {
        if let Some(obstacle) = &round.obstacle {
            return Err(obstacle.wait.clone());
        }
        work.later_done = self.scope;
        Ok(true)
    }
}
