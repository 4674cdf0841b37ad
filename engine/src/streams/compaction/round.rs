//! One round of compaction: goes through the segments before a checkpoint, and rewrites those that
//! gain enough. Each step reads or rewrites one segment.
//!
//! The horizon is the LSN of the checkpoint by which records may be removed; the log cannot be
//! rolled back before it. A segment is surveyed if a round has found too little in it to remove.
//! Routine rounds skip it until one of a sample of its records, the watched ones, dies
//! (`surveyed`).
//!
//! Records that expire die over several rounds. A round postpones a segment whose remaining records
//! have died since its checkpoint, so that the segment is rewritten once, or is dropped instead.
//!
//! Invariants
//!  ROUND-1. The checkpoint is checked, and has become the horizon, before a record is removed.
//!      Only a checkpoint that is ahead of the log cannot be checked (`later`).
//!  ROUND-2. A routine round rewrites a file only if a third of it can go, or all its watched
//!      records are dead. So it writes at most two bytes for each byte that it frees.
//!  ROUND-3. A round ends, and an erasure counts as done, only when no segment is left.
//!  ROUND-4. The round lists each bundle in which it has left dead records (`trims`).

use std::collections::VecDeque;
use std::io::{self, BufReader};

use super::check::TableCheck;
use super::consumer_listing::ConsumerListing;
use super::later::LaterRound;
use super::live::LivingStreams;
use super::status::{CompactionStatus, CompactionWait};
use super::surveyed::SurveyedSegments;
use super::{Compactor, failure};
use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::disk::is_lack_of_inodes;
use crate::error::is_full;
use crate::events::event;
use crate::format::checkpoint::Kind;
use crate::format::living::{LiveRange, LivingRecords};
use crate::format::watched::WatchedRecords;
use crate::log::scrubber::Cause;
use crate::log::shared::LogShared;
use crate::segment::Segment;
use crate::segment::compacting::{EMPTY_FILE_BYTES, Estimate};
use crate::streams::table::StreamTable;
use crate::sync::Arc;

/// Why a round runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Routine,
    /// The segments with the fewest live bytes go first, because their new files are shortest.
    FullDisk,
    /// Every dead record goes. The value is the `end_lsn` of the erasure.
    Erasure(Lsn),
}

/// Where and why a round has left out segments.
#[derive(Clone, Debug)]
pub(super) struct Obstacle {
    pub(super) segment: u64,
    pub(super) wait: CompactionWait,
}

/// How new the checkpoint of a round may be.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckpointLimits {
    pub(super) committed_lsn: Lsn,
    /// Deletions from this LSN on can still be undone. An erasure ignores this limit.
    pub(super) undo_lsn: Lsn,
}

#[derive(Debug)]
pub(super) struct Round {
    pub(super) purpose: Purpose,
    pub(super) live: LivingStreams,
    /// The segments that were not looked at yet, oldest first.
    unread: VecDeque<Arc<Segment>>,
    /// The segments to rewrite. The last one is next.
    chosen: Vec<(Estimate, Arc<Segment>)>,
    /// The check of the checkpoint while it runs (ROUND-1).
    check: Option<TableCheck>,
    /// Set if the checkpoint is ahead of the log.
    pub(super) later: Option<LaterRound>,
    pub(super) surveyed: SurveyedSegments,
    /// How many more segments the round may postpone.
    pub(super) postponements_left: u64,
    pub(super) consumers: ConsumerListing,
    has_rewritten: bool,
    /// The first segment that the round could not finish.
    pub(super) obstacle: Option<Obstacle>,
    /// The bundles that keep dead records, because they would be too long without them.
    pub(super) unremoved: Vec<LiveRange>,
    /// Whether the round continues an erasure, whose `unremoved` come from an older checkpoint.
    pub(super) is_resumed: bool,
}

impl Round {
    pub(super) fn new(purpose: Purpose, live: LivingStreams, segments: Vec<Arc<Segment>>) -> Round {
        Round {
            purpose,
            live,
            unread: segments.into(),
            chosen: Vec::new(),
            check: None,
            later: None,
            surveyed: SurveyedSegments::default(),
            postponements_left: 0,
            consumers: ConsumerListing::default(),
            has_rewritten: false,
            obstacle: None,
            unremoved: Vec::new(),
            is_resumed: false,
        }
    }

    /// Before the first step, leaves out the segments that need not be read (SURVEYED-1).
    pub(super) fn load_surveyed(&mut self, shared: &LogShared) {
        self.surveyed = SurveyedSegments::load(shared, &self.live.records);
        for segment in &self.unread {
            self.surveyed.adopt(segment, &self.live.records);
        }
        if self.purpose == Purpose::Routine {
            self.unread.retain(|segment| !self.surveyed.has(segment));
        }
    }

    /// Whether to remove the entries of dead records from the index of streams after this round.
    /// That reads the index, so it is skipped after a routine round that has rewritten nothing.
    pub(super) fn needs_purge(&self) -> bool {
        self.has_rewritten || self.purpose != Purpose::Routine
    }

    pub(super) fn checkpoint_lsn(&self) -> Lsn {
        self.live.records.horizon_lsn()
    }

    /// Panics if the round was planned wrongly. Call it before the first step.
    pub(super) fn assert_within(&self, limits: CheckpointLimits) {
        let lsn = self.checkpoint_lsn();
        assert!(lsn <= limits.committed_lsn, "COMPACTION-1: checkpoint {lsn} is not committed");
        assert!(
            self.unread.iter().all(|segment| segment.extent().end_lsn <= lsn),
            "COMPACTION-1: a segment has records after checkpoint {lsn}"
        );
        assert!(
            lsn <= limits.undo_lsn || matches!(self.purpose, Purpose::Erasure(_)),
            "COMPACTION-2: checkpoint {lsn} has deletions that can still be undone"
        );
    }

    /// The number of segments that are not finished.
    pub(super) fn segments_left(&self) -> u64 {
        (self.unread.len() + self.chosen.len()) as u64
    }

    /// The most surveys and rewrites that are left.
    pub(super) fn segment_steps_left(&self) -> u64 {
        (2 * self.unread.len() + self.chosen.len()) as u64
    }

    /// How far the check of the checkpoint has come, while it runs.
    pub(super) fn checked_lsn(&self) -> Option<Lsn> {
        self.check.as_ref().map(TableCheck::end_lsn)
    }

    /// The number of the segment that is next, as far as the round goes in order.
    pub(super) fn next_segment(&self) -> Option<u64> {
        let next = self.chosen.last().map(|(_, segment)| segment).or(self.unread.front());
        next.map(|segment| segment.number())
    }

    /// Does the next step. Returns false if there was none left.
    ///
    /// # Errors
    /// The round cannot go on.
    pub(super) fn step(&mut self, compactor: &Compactor) -> Result<bool, CompactionWait> {
        let shared = &*compactor.shared;
        let reads_first = self.chosen.is_empty() || self.purpose == Purpose::FullDisk;
        if reads_first && let Some(segment) = self.unread.pop_front() {
            self.read(compactor, segment);
            return Ok(true);
        }
        if let Some(later) = &self.later
            && !self.chosen.is_empty()
        {
            later.install(compactor)?;
        }
        // An erasure also needs the horizon to remove the earlier checkpoints.
        let needs_horizon = matches!(self.purpose, Purpose::Erasure(_)) || !self.chosen.is_empty();
        if needs_horizon && shared.horizon.lsn() < self.checkpoint_lsn() {
            self.advance_horizon(compactor)?;
            return Ok(true);
        }
        let Some((estimate, segment)) = self.chosen.pop() else {
            self.surveyed.save(shared);
            return Ok(false);
        };
        self.rewrite(compactor, &segment, estimate);
        Ok(true)
    }

    /// Decides whether a segment is rewritten.
    fn read(&mut self, compactor: &Compactor, segment: Arc<Segment>) {
        let shared = &*compactor.shared;
        if !self.admit_segment(compactor, &segment) {
            return;
        }
        if is_too_short_to_gain(&segment) && self.purpose == Purpose::Routine {
            self.note_surveyed(shared, &segment, None);
            return;
        }
        if segment.extent().horizon_lsn >= self.checkpoint_lsn() && self.purpose == Purpose::Routine
        {
            // An interrupted round has compacted it by this checkpoint.
            return;
        }
        let watched = self.surveyed.take_outdated(&segment).unwrap_or_default();
        let seems_dead = self.are_dead(&watched);
        if self.postponements_left > 0
            && !seems_dead
            && compactor.streams.with_table(|table| are_dead_in(table, &watched))
        {
            self.postponements_left -= 1;
            // The next round finds this entry outdated again.
            self.surveyed.add(shared, &segment, watched);
            return;
        }
        // Records without a stream are not watched, and a rewrite needs the digest.
        let is_known = segment.has_only_streams() && segment.digest().is_some();
        let estimate = if seems_dead && is_known && self.purpose == Purpose::Routine {
            Ok(Estimate::of_dead(&segment))
        } else {
            shared.compressor.estimate_compaction(&segment, &self.live.records)
        };
        match estimate {
            Ok(estimate) if self.is_worthwhile(&estimate) => {
                let is_longer =
                    |(other, _): &(Estimate, _)| other.new_file_bytes > estimate.new_file_bytes;
                self.chosen.insert(self.chosen.partition_point(is_longer), (estimate, segment));
            }
            Ok(estimate) => {
                self.unremoved.extend(estimate.unremoved);
                self.note_surveyed(shared, &segment, estimate.watched);
            }
            Err(error) => self.handle_error(shared, &segment, &error),
        }
    }

    /// Whether all watched records are dead in the checkpoint of the round.
    fn are_dead(&self, watched: &WatchedRecords) -> bool {
        watched.are_dead(|range| {
            !self.live.records.has_any(range.stream_id, range.first_sequence..range.end_sequence)
        })
    }

    /// Notes that a routine round would not rewrite a segment. It asks for more gain than the other
    /// kinds of rounds, so their findings hold for it too.
    ///
    /// Without `watched`, the next round reads the segment, unless it is too short to gain.
    fn note_surveyed(
        &mut self,
        shared: &LogShared,
        segment: &Segment,
        watched: Option<WatchedRecords>,
    ) {
        if is_too_short_to_gain(segment) {
            self.surveyed.add(shared, segment, WatchedRecords::default());
        } else if let Some(watched) = watched {
            self.surveyed.add(shared, segment, watched);
        }
    }

    fn is_worthwhile(&self, estimate: &Estimate) -> bool {
        let gains_enough = match self.purpose {
            Purpose::Routine => estimate.new_file_bytes <= routine_bytes_max(estimate.file_bytes),
            Purpose::FullDisk => estimate.new_file_bytes <= estimate.file_bytes / 10 * 9,
            Purpose::Erasure(_) => true,
        };
        estimate.dead_records > 0 && gains_enough
    }

    /// Returns true if nothing holds a segment back. Otherwise notes the obstacle, and updates
    /// which segments the round still has to read.
    fn admit_segment(&mut self, compactor: &Compactor, segment: &Arc<Segment>) -> bool {
        if !compactor.shared.reads.segments().has(segment) {
            // It was dropped, or a repair has replaced it.
            if let Some(current) = compactor.shared.reads.segments().get(segment.number()) {
                self.unread.push_front(current);
            }
            return false;
        }
        let Some(wait) = compactor.hold_on(segment, self.purpose, &mut self.consumers) else {
            return true;
        };
        if !matches!(wait, CompactionWait::Damage(_) | CompactionWait::Disputed(_)) {
            // The later segments are needed too.
            self.unread.clear();
        }
        self.note_obstacle(segment, wait);
        false
    }

    fn note_obstacle(&mut self, segment: &Segment, wait: CompactionWait) {
        if self.obstacle.as_ref().is_none_or(|first| first.segment > segment.number()) {
            self.obstacle = Some(Obstacle { segment: segment.number(), wait });
        }
    }

    /// Takes one step toward making the checkpoint the horizon (ROUND-1).
    fn advance_horizon(&mut self, compactor: &Compactor) -> Result<(), CompactionWait> {
        let Compactor { shared, view, .. } = compactor;
        let lsn = self.checkpoint_lsn();
        let check = match &mut self.check {
            Some(check) => check,
            None => self.check.insert(TableCheck::begin(shared, view, lsn).map_err(failure)?),
        };
        if check.step(shared, view)? {
            self.check = None;
            shared.horizon.raise(shared, lsn).map_err(failure)?;
        }
        Ok(())
    }

    /// Replaces the file of a segment by one with only its live records, or else notes an obstacle.
    fn rewrite(&mut self, compactor: &Compactor, segment: &Arc<Segment>, estimate: Estimate) {
        let shared = &*compactor.shared;
        // A consumer may have appeared or moved back since the last listing.
        self.consumers = ConsumerListing::default();
        if !self.admit_segment(compactor, segment) {
            return;
        }
        assert!(self.is_worthwhile(&estimate), "ROUND-2: the new file would gain too little");
        // The horizon can change at any moment, so `compact_segment` checks ROUND-1 under its lock.
        let old_bytes = segment.file_bytes();
        match shared.compressor.compact_segment(segment, &self.live.records, &estimate) {
            Ok(unremoved) => {
                self.unremoved.extend(unremoved);
                count(&mut compactor.status.lock(), old_bytes, segment.file_bytes());
                let number = segment.number();
                event!(DEBUG, shared.disk, "compacted a segment", segment = number);
                // A log that was full can prepare its next segment now.
                shared.threads.background.wake();
                self.has_rewritten = true;
                self.note_surveyed(shared, segment, estimate.watched);
            }
            Err(error) if is_full(&error) => {
                let reserve_bytes = shared.space.reserve_bytes();
                let missing_bytes = estimate.new_file_bytes.saturating_sub(reserve_bytes);
                let bytes = if missing_bytes > 0 { missing_bytes } else { estimate.new_file_bytes };
                let wait = if is_lack_of_inodes(&error) {
                    failure(format_args!("{error}"))
                } else {
                    CompactionWait::Space(bytes)
                };
                self.note_obstacle(segment, wait);
                if self.purpose == Purpose::FullDisk {
                    // The other new files would be longer.
                    self.chosen.clear();
                }
            }
            Err(error) => self.handle_error(shared, segment, &error),
        }
    }

    fn handle_error(&mut self, shared: &LogShared, segment: &Arc<Segment>, error: &io::Error) {
        if shared.reads.segments().get(segment.number()).is_none() {
            // The log has dropped the segment.
            return;
        }
        if error.kind() != io::ErrorKind::Interrupted {
            let cause = shared.scrubber.examine_after(segment, error);
            if cause == Cause::RepairedDamage {
                self.unread.push_front(Arc::clone(segment));
                return;
            }
        }
        let wait = match shared.damage.fault_of(segment.number()) {
            Some(_) => CompactionWait::Damage(segment.number()),
            None => failure(format_args!("segment {}: {error}", segment.number())),
        };
        self.note_obstacle(segment, wait);
    }
}

/// Whether all watched records are trimmed or deleted in `table`, and no branch can have them.
fn are_dead_in(table: &StreamTable, watched: &WatchedRecords) -> bool {
    watched.are_dead(|LiveRange { stream_id, end_sequence, .. }| {
        let stream = table.find_by_id(stream_id);
        stream.is_none_or(|one| end_sequence <= one.first_sequence && !table.has_branches(one))
    })
}

/// The longest new file for which a routine round replaces one of this length (ROUND-2).
fn routine_bytes_max(file_bytes: u64) -> u64 {
    file_bytes / 3 * 2
}

/// Whether a routine round would keep the file of a segment even if all its records were dead.
fn is_too_short_to_gain(segment: &Segment) -> bool {
    routine_bytes_max(segment.file_bytes()) < EMPTY_FILE_BYTES
}

/// Adds one rewritten segment to the totals in the status.
fn count(status: &mut CompactionStatus, old_bytes: u64, new_bytes: u64) {
    status.segments_compacted += 1;
    status.written_bytes += new_bytes;
    status.freed_bytes += old_bytes.saturating_sub(new_bytes);
}

/// Reads the live records from a checkpoint, and keeps that checkpoint from being pruned.
pub(super) fn read_live(shared: &LogShared, lsn: Lsn) -> Result<LivingStreams, CompactionWait> {
    shared.horizon.pin_checkpoint(lsn);
    let live = CheckpointReader::open(&*shared.disk, Kind::State, lsn, shared.log_id)
        .and_then(|reader| LivingStreams::read(&mut BufReader::new(reader)))
        // If the checkpoint is damaged, the next round has to use another one.
        .inspect_err(|_| shared.scrubber.scrub_checkpoint(lsn))
        .map_err(|error| failure(format_args!("the checkpoint at LSN {lsn}: {error}")))?;
    let live = live.ok_or(CompactionWait::LostRecords)?;
    if live.records.horizon_lsn() != lsn {
        return Err(CompactionWait::TableDiffers(lsn));
    }
    Ok(live)
}

/// The records that are alive in the checkpoint at the horizon, for the repair of a segment.
pub(super) fn live_at_horizon(shared: &LogShared) -> io::Result<LivingRecords> {
    let lsn = shared.horizon.lsn();
    let reader = CheckpointReader::open(&*shared.disk, Kind::State, lsn, shared.log_id)?;
    match LivingStreams::read(&mut BufReader::new(reader))? {
        Some(live) if live.records.horizon_lsn() == lsn => Ok(live.records),
        _ => Err(io::Error::other(format!(
            "the checkpoint at LSN {lsn} does not say which records are alive"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: CheckpointLimits =
        CheckpointLimits { committed_lsn: Lsn::new(20), undo_lsn: Lsn::new(10) };

    fn round(purpose: Purpose, checkpoint_lsn: u64) -> Round {
        let records = LivingRecords::new(Lsn::new(checkpoint_lsn), Vec::new(), Vec::new());
        let live =
            LivingStreams { records, bytes: 0, is_compaction_on: true, consumed_lsn: Lsn::MAX };
        Round::new(purpose, live, Vec::new())
    }

    #[test]
    fn a_round_may_reach_its_limits() {
        round(Purpose::Routine, 10).assert_within(LIMITS);
        round(Purpose::Erasure(Lsn::FIRST), 20).assert_within(LIMITS);
    }

    #[test]
    #[should_panic(expected = "COMPACTION-1")]
    fn an_erasure_by_an_uncommitted_checkpoint_is_stopped() {
        round(Purpose::Erasure(Lsn::FIRST), 21).assert_within(LIMITS);
    }

    #[test]
    #[should_panic(expected = "COMPACTION-2")]
    fn a_round_within_the_undo_window_is_stopped() {
        round(Purpose::Routine, 11).assert_within(LIMITS);
    }
}
