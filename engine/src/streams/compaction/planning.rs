//! Decides when a round of compaction is due, by which checkpoint it judges, and what holds a
//! segment back.
//!
//! A routine round is due daily, and sooner when the newly dead bytes reach an eighth of the
//! live ones. A round leaves up to a third of a file dead, so the disk holds at most about 1.6
//! times the live bytes. A round is also due when they reach a quarter of the free space, and on
//! request. Bytes that were dropped with their segments do not count (`dead_bytes`). A round that
//! nobody waits for may postpone a few segments whose last records are about to die (`round`).
//!
//! The horizon is the LSN of the checkpoint by which records were last removed; no round uses an
//! older one. An erasure removes all that was dead at its `end_lsn`. An obstacle is the first
//! segment that a round could not finish, with the reason.

use super::consumer_listing::ConsumerListing;
use super::dead_bytes::{DeadBytes, Usage};
use super::live::LivingStreams;
use super::round::{Obstacle, Purpose, Round, read_live};
use super::status::CompactionWait;
use super::{Compactor, failure};
use crate::Lsn;
use crate::format::living::LiveRange;
use crate::segment::Segment;
use crate::sync::Arc;

/// The longest time between two routine rounds.
pub(super) const ROUND_INTERVAL_MS: u64 = 24 * 3600 * 1000;
/// A round may postpone one segment for this many that the live records would fill.
const LIVE_SEGMENTS_PER_POSTPONEMENT: u64 = 32;
/// In a short log, it may still postpone this many.
const POSTPONEMENTS_MIN: u64 = 4;

/// What the earlier rounds have done.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The last routine round that began at the first segment.
    last: Option<LastRound>,
    /// Where the next routine round goes on, even if none is due.
    obstacle: Option<Obstacle>,
    /// The `end_lsn` of an unfinished erasure, and where it goes on.
    erasure_obstacle: Option<(Lsn, Obstacle)>,
    /// The bundles in which that erasure has left dead records so far.
    erasure_unremoved: Vec<LiveRange>,
    /// Set if the last erasure has done all that it can, and needs trims (TRIMS-2).
    pub(super) needed_trims: Option<CompactionWait>,
    /// What has died since the last routine round began.
    dead_bytes: DeadBytes,
    /// The checkpoint of the last round that finished on a full disk.
    full_disk_lsn: Lsn,
    /// The checkpoint of the last round that could not finish on a full disk, and its obstacle.
    full_disk_obstacle: Option<(Lsn, Obstacle)>,
}

#[derive(Clone, Copy, Debug)]
struct LastRound {
    checkpoint_lsn: Lsn,
    started_ms: u64,
}

impl History {
    /// Makes a routine round due.
    pub(super) fn forget_last_round(&mut self) {
        self.last = None;
    }

    pub(super) fn handle_finished(&mut self, round: &Round) {
        let obstacle = round.obstacle.clone();
        match round.purpose {
            Purpose::Routine => self.obstacle = obstacle,
            Purpose::FullDisk if obstacle.is_none() => self.full_disk_lsn = round.checkpoint_lsn(),
            Purpose::FullDisk => {
                self.full_disk_obstacle =
                    obstacle.map(|obstacle| (round.checkpoint_lsn(), obstacle));
            }
            Purpose::Erasure(end_lsn) => {
                self.erasure_obstacle = obstacle.map(|obstacle| (end_lsn, obstacle));
                self.erasure_unremoved.clone_from(&round.unremoved);
            }
        }
    }
}

impl Compactor {
    /// The round for an erasure that this directory has not finished.
    pub(super) fn plan_erasure(
        &self,
        history: &History,
        end_lsn: Lsn,
    ) -> Result<Round, CompactionWait> {
        if let Some(wait @ CompactionWait::Trims { erase_lsn, .. }) = &history.needed_trims
            && *erase_lsn == end_lsn
        {
            return Err(wait.clone());
        }
        let purpose = Purpose::Erasure(end_lsn);
        let segments_end =
            self.erasure_segments_end(end_lsn).ok_or(CompactionWait::ActiveSegment)?;
        let first_segment = match &history.erasure_obstacle {
            Some((lsn, obstacle)) if *lsn == end_lsn => self.resume(obstacle, purpose)?,
            _ => 0,
        };
        // A checkpoint at the very end of the segment would list the names that were deleted in it.
        let lsn_min = segments_end.next().max(self.shared.horizon.lsn());
        for lsn in self.usable_checkpoints().into_iter().rev().filter(|lsn| *lsn >= lsn_min) {
            if let Some(live) = self.live_at(lsn)? {
                let segments = self.segments_within(first_segment, segments_end);
                let mut round = Round::new(purpose, live, segments);
                if first_segment > 0 {
                    round.unremoved.clone_from(&history.erasure_unremoved);
                    round.is_resumed = true;
                }
                return Ok(round);
            }
        }
        Err(CompactionWait::Checkpoint)
    }

    /// The live records of a checkpoint. `None` if only a later one will do: this one is from
    /// before the first stream, or from before an operator accepted a loss.
    fn live_at(&self, lsn: Lsn) -> Result<Option<LivingStreams>, CompactionWait> {
        match read_live(&self.shared, lsn) {
            Err(CompactionWait::LostRecords) if !self.inputs.lock().has_loss => Ok(None),
            live => live.map(Some),
        }
    }

    /// The end of the segments that an erasure has to compact. `None` until all are sealed.
    pub(super) fn erasure_segments_end(&self, end_lsn: Lsn) -> Option<Lsn> {
        match self.shared.reads.segments().find(Lsn::new(end_lsn.get().saturating_sub(1))) {
            Some(segment) => segment.is_sealed().then(|| segment.extent().end_lsn),
            None => Some(self.view.first_lsn()),
        }
    }

    /// The round that is due by `undo_seconds` or a full disk, if any. `undo_lsn` is the LSN from
    /// which deletions can still be undone.
    pub(super) fn plan_routine(
        &self,
        history: &mut History,
        undo_lsn: Lsn,
    ) -> Result<Option<Round>, CompactionWait> {
        let horizon_lsn = self.shared.horizon.lsn();
        let usable = horizon_lsn..=undo_lsn.max(horizon_lsn);
        let lsn = self.usable_checkpoints().into_iter().find(|lsn| usable.contains(lsn));
        let requested_lsn = self.pending_request();
        if lsn < requested_lsn && !self.shared.space.is_full() {
            return Err(CompactionWait::Checkpoint);
        }
        let lsn = lsn.ok_or(CompactionWait::UndoWindow)?;
        let read_live = || self.live_at(lsn)?.ok_or(CompactionWait::UndoWindow);
        if self.shared.space.is_full() {
            if lsn == history.full_disk_lsn {
                let needs_newer = Some(lsn) < requested_lsn;
                return if needs_newer { Err(CompactionWait::Checkpoint) } else { Ok(None) };
            }
            if let Some((known_lsn, obstacle)) = &history.full_disk_obstacle
                && *known_lsn == lsn
            {
                // While that segment is held back, reading the others again gains nothing.
                self.resume(obstacle, Purpose::FullDisk)?;
            }
            let live = read_live()?;
            return Ok(Some(Round::new(Purpose::FullDisk, live, self.segments_within(0, lsn))));
        }

        let now_ms = self.shared.disk.elapsed_ms();
        let recent = history.last.filter(|last| now_ms < last.started_ms + ROUND_INTERVAL_MS);
        let recent = recent.filter(|last| Some(last.checkpoint_lsn) >= requested_lsn);
        if recent.is_some() && requested_lsn.is_none() && self.inputs.lock().yields_to_reclaim {
            return Ok(None);
        }
        if recent.is_none() || lsn != history.dead_bytes.checkpoint_lsn() {
            let live = read_live()?;
            let dropped_bytes = self.inputs.lock().dropped_bytes;
            let usage = Usage {
                checkpoint_lsn: lsn,
                first_lsn: self.view.first_lsn(),
                living_bytes: live.bytes,
                dropped_bytes,
            };
            let appended_bytes = self.bytes_between(history.dead_bytes.checkpoint_lsn(), lsn);
            let dead_bytes = history.dead_bytes.advance(usage, appended_bytes);
            let due_bytes = (live.bytes / 8).min(self.shared.space.measure().headroom_bytes / 4);
            if recent.is_none() || dead_bytes >= due_bytes {
                let postponements = self.postponements_max(history, live.bytes);
                history.last = Some(LastRound { checkpoint_lsn: lsn, started_ms: now_ms });
                history.dead_bytes = DeadBytes::none_at(usage);
                // If the round fails, it is resumed.
                history.obstacle = Some(Obstacle { segment: 0, wait: CompactionWait::Checkpoint });
                let mut round = Round::new(Purpose::Routine, live, self.segments_within(0, lsn));
                round.postponements_left = postponements;
                return Ok(Some(round));
            }
        }
        let Some(obstacle) = &history.obstacle else { return Ok(None) };
        let segments = self.segments_within(self.resume(obstacle, Purpose::Routine)?, lsn);
        Ok(Some(Round::new(Purpose::Routine, read_live()?, segments)))
    }

    /// How many segments the next routine round may postpone. 0 if somebody waits for their space.
    fn postponements_max(&self, history: &History, live_bytes: u64) -> u64 {
        let is_requested = history.last.is_none() || self.pending_request().is_some();
        if is_requested || self.inputs.lock().is_nearly_full {
            return 0;
        }
        // With bundles, the records are longer than the segments that hold them.
        let stored_bytes = live_bytes.min(self.shared.reads.segments().bytes());
        let live_segments = stored_bytes / self.shared.config.segment_bytes;
        POSTPONEMENTS_MIN.max(live_segments / LIVE_SEGMENTS_PER_POSTPONEMENT)
    }

    /// After a round has ended, the LSN up to which all segments are compacted by a checkpoint that
    /// reaches it. 0 if the round shows no such LSN.
    pub(super) fn compacted_lsn(&self, history: &History, round: &Round) -> Lsn {
        match (round.purpose, &round.obstacle) {
            (Purpose::Routine, obstacle) => {
                // The first segments of a resumed round were judged by this checkpoint.
                let lsn = history.last.map_or(Lsn::NONE, |last| last.checkpoint_lsn);
                let Some(obstacle) = obstacle else { return lsn };
                let segment = self.shared.reads.segments().get(obstacle.segment);
                segment.map_or(Lsn::NONE, |segment| lsn.min(segment.header.base_lsn))
            }
            (Purpose::FullDisk, None) => round.checkpoint_lsn(),
            _ => Lsn::NONE,
        }
    }

    /// The segment at which a round goes on. Fails if it is still held back.
    fn resume(&self, obstacle: &Obstacle, purpose: Purpose) -> Result<u64, CompactionWait> {
        let segment = self.shared.reads.segments().get(obstacle.segment);
        let mut consumers = ConsumerListing::default();
        match segment.and_then(|segment| self.hold_on(&segment, purpose, &mut consumers)) {
            Some(wait) => Err(wait),
            None => Ok(obstacle.segment),
        }
    }

    /// The length of the batches in the segments that end between two checkpoints. Bundles count
    /// with the length of their records, as they do in the live bytes.
    fn bytes_between(&self, earlier_lsn: Lsn, lsn: Lsn) -> u64 {
        let first = self.shared.reads.segments().find(earlier_lsn);
        let segments = self.segments_within(first.map_or(0, |first| first.number()), lsn);
        let later = segments.iter().filter(|segment| segment.extent().end_lsn > earlier_lsn);
        later.map(|segment| self.streams.expanded_bytes_of(segment)).sum()
    }

    /// The intact checkpoints that have only committed records of this log, newest first.
    pub(super) fn usable_checkpoints(&self) -> Vec<Lsn> {
        let usable = self.view.first_lsn()..=self.committed_lsn();
        let mut lsns = self.shared.checkpoints.list_intact();
        lsns.retain(|lsn| usable.contains(lsn));
        lsns
    }

    /// The sealed segments from number `first_segment` on that end at or before `end_lsn`.
    pub(super) fn segments_within(&self, first_segment: u64, end_lsn: Lsn) -> Vec<Arc<Segment>> {
        let segments = self.shared.reads.segments().iter_from(first_segment);
        segments.take_while(|one| one.is_sealed() && one.extent().end_lsn <= end_lsn).collect()
    }

    /// What keeps a segment from being compacted now, if anything.
    pub(super) fn hold_on(
        &self,
        segment: &Arc<Segment>,
        purpose: Purpose,
        consumers: &mut ConsumerListing,
    ) -> Option<CompactionWait> {
        let number = segment.number();
        if let Some(wait) = self.consumer_before(segment.extent().end_lsn, consumers) {
            return Some(wait);
        }
        let holds = self.shared.compaction.holds.lock().clone();
        let is_needed = |first: Option<u64>| first.is_some_and(|first| first <= number);
        match holds {
            Some(holds) if holds.disputed_segments.contains(&number) => {
                return Some(CompactionWait::Disputed(number));
            }
            // A full disk and an erasure wait for neither the backup nor a replica.
            _ if purpose != Purpose::Routine => {}
            None => return Some(CompactionWait::Replica),
            Some(holds) if is_needed(holds.backup_segment) && !self.skips_backup_of(segment) => {
                return Some(CompactionWait::Backup);
            }
            Some(holds) if is_needed(holds.replica_segment) => {
                return Some(CompactionWait::Replica);
            }
            Some(_) => {}
        }
        // A segment must be known to be intact, which normally takes a scrub. One that this process
        // has sealed is exempt: no stored digest exists to compare it with. The round computes one
        // as it reads, so the segment gets no parity just before it is replaced.
        let is_new = number >= self.first_new_segment
            && segment.packed_bytes().is_none()
            && !segment.extent().is_compacted()
            && self.shared.damage.fault_of(number).is_none();
        if is_new || self.shared.scrubber.digest_of_intact(segment).is_some() {
            return None;
        }
        // A segment that the log has dropped meanwhile holds nothing back.
        self.shared.reads.segments().get(number)?;
        Some(match self.shared.damage.fault_of(number) {
            Some(_) => CompactionWait::Damage(number),
            None => failure(format_args!("segment {number} could not be verified")),
        })
    }

    /// A consumer of the whole log that has not read up to `lsn`. It must not miss a deletion.
    fn consumer_before(&self, lsn: Lsn, consumers: &mut ConsumerListing) -> Option<CompactionWait> {
        if !self.is_consumed_later(lsn)
            && let Some((name, next_lsn)) = &self.inputs.lock().slowest_consumer
            && *next_lsn < lsn
        {
            return Some(CompactionWait::Consumer(name.clone()));
        }
        match consumers.consumer_before(&self.shared, lsn) {
            Ok(name) => name.map(CompactionWait::Consumer),
            Err(error) => Some(failure(format_args!("cannot read the consumers: {error}"))),
        }
    }
}
