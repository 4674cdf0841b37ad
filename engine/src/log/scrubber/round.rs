//! The periodic rounds of the scrub, each of which checks all checkpoints and sealed segments: when
//! one is due, and with which segment it continues.
//!
//! A round can take days, so its position is stored in a file. Without a usable file, the age of
//! the oldest sealed segment stands in for that of the last round.
//!
//! Invariants
//!  SCRUB-6. A restart does not begin the round or the interval again.
//!      Tests: `a_scrub_continues_after_a_crash`, `a_scrub_is_due_by_the_time_of_its_last_round`.
//!
//! Threads: the scrub thread.
//! Crash: repeats the current segment, and the work of [`SAVE_INTERVAL`] before it.

use std::io;
use std::time::{Duration, Instant};

use super::Scrubber;
use super::rules::first_round_delay_ms;
use crate::directory::files::{NewFile, read_blocks};
use crate::disk::{Access, Aligned};
use crate::error::is_full;
use crate::format::scrub::{BLOCK_BYTES, SCRUB_FILE_NAME, ScrubPosition};
use crate::format::to_u64;
use crate::jobs::Job;
use crate::segment::Segment;
use crate::sync::Arc;

/// The shortest time between two writes of the position within a round.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);

impl Scrubber {
    /// Loads the position, and schedules the first round.
    pub(crate) fn schedule_first_round(&self) {
        if !self.config.scrubs() {
            return;
        }
        let position = self.load_scrub_position().unwrap_or_else(|| self.initial_scrub_position());
        *self.position.lock() = position;
        let now_ms = self.disk.now_ms();
        self.jobs.inherit_round(Job::Scrub, now_ms.saturating_sub(position.completed_ms));
        if position.is_in_round() {
            if position.failed_segment > 0 {
                let error = format!("segment {} could not be checked", position.failed_segment);
                self.jobs.record_error(Job::Scrub, error);
            }
            self.schedule_scrub_round(0);
            return;
        }

        // A time in the future comes from a wrong clock, and must not postpone the round.
        let age_ms = now_ms.abs_diff(position.ended_ms);
        let random_byte = self.nonce.to_le_bytes()[0];
        self.schedule_scrub_round(first_round_delay_ms(
            self.scrub_interval_ms(),
            age_ms,
            random_byte,
        ));
    }

    fn scrub_interval_ms(&self) -> u64 {
        self.config.scrub_interval_seconds.saturating_mul(1000)
    }

    fn schedule_scrub_round(&self, delay_ms: u64) {
        *self.next_round_ms.lock() = self.disk.elapsed_ms().checked_add(delay_ms);
        self.jobs
            .set_pause(Job::Scrub, delay_ms.saturating_add(self.rate_limiter.scrub_cycle_ms_max()));
    }

    /// Whether a round has to begin, or is unfinished.
    pub(in crate::log) fn is_round_due(&self) -> bool {
        let due_ms = *self.next_round_ms.lock();
        due_ms.is_some_and(|due_ms| self.disk.elapsed_ms() >= due_ms)
            && !self.jobs.is_paused(Job::Scrub)
    }

    /// Begins a round, checks its next segment, or ends it. Returns whether the round continues.
    pub(in crate::log) fn advance_round(&self) -> bool {
        if !self.is_round_due() {
            return false;
        }
        self.jobs.set_pause(Job::Scrub, self.rate_limiter.scrub_cycle_ms_max());
        let mut position = *self.position.lock();
        if !position.is_in_round() {
            self.scrub_checkpoints();
            // Later segments are left to the next round. Otherwise a busy log would end none.
            position.end_segment = self.reads.segments().last().map_or(1, |last| last.number());
        } else if let Some(segment) = self.next_segment_to_scrub(&position) {
            if !self.scrub_segment_for(Job::Scrub, &segment) {
                position.failed_segment = segment.number();
            }
            position.next_segment = segment.number() + 1;
        } else {
            position = self.finish_scrub_round(position);
        }
        if position.is_in_round() && !self.rate_limiter.can_scrub_continue() {
            // The step may have been interrupted, so the next open repeats it.
            return false;
        }
        *self.position.lock() = position;
        self.save_scrub_position_if_due(&position);
        position.is_in_round()
    }

    fn next_segment_to_scrub(&self, position: &ScrubPosition) -> Option<Arc<Segment>> {
        // Retention may have dropped the next segment.
        let segment = self
            .reads
            .segments()
            .get(position.next_segment)
            .or_else(|| self.reads.segments().first())?;
        let remaining = position.next_segment..position.end_segment;
        (remaining.contains(&segment.number()) && segment.is_sealed()).then_some(segment)
    }

    /// Reports the round, schedules the next one, and returns the position between the two.
    fn finish_scrub_round(&self, position: ScrubPosition) -> ScrubPosition {
        self.jobs.finish_round(Job::Scrub);
        self.counters.lock().scrub_rounds += 1;
        self.schedule_scrub_round(self.scrub_interval_ms());
        let ended_ms = self.disk.now_ms();
        let completed_ms =
            if position.failed_segment == 0 { ended_ms } else { position.completed_ms };
        ScrubPosition { log_id: self.log_id, ended_ms, completed_ms, ..ScrubPosition::default() }
    }

    fn oldest_sealed_segment(&self) -> Option<Arc<Segment>> {
        self.reads.segments().first().filter(|segment| segment.is_sealed())
    }

    /// The position of a log that has stored none. Each segment was checked when it was sealed.
    fn initial_scrub_position(&self) -> ScrubPosition {
        let sealed_ms = self.oldest_sealed_segment().map(|segment| segment.extent().last_time_ms);
        let ended_ms = sealed_ms.unwrap_or_else(|| self.disk.now_ms());
        ScrubPosition {
            log_id: self.log_id,
            ended_ms,
            completed_ms: ended_ms,
            ..ScrubPosition::default()
        }
    }

    /// `None` if the file is missing or damaged, or belongs to another log.
    fn load_scrub_position(&self) -> Option<ScrubPosition> {
        let file = self.disk.open(SCRUB_FILE_NAME, Access::Read).ok()?;
        let block = read_blocks(&*file, 0, BLOCK_BYTES).ok()?;
        ScrubPosition::decode(&block).ok().filter(|position| position.log_id == self.log_id)
    }

    fn save_scrub_position_if_due(&self, position: &ScrubPosition) {
        let is_recent = self.saved_at.lock().is_some_and(|at| at.elapsed() < SAVE_INTERVAL);
        if (is_recent && position.is_in_round()) || self.oldest_sealed_segment().is_none() {
            return;
        }
        // A full disk is reported as such, and must not count against a round that takes days.
        if let Err(error) = self.save_scrub_position(position)
            && !is_full(&error)
        {
            let error = format!("cannot write the file `{SCRUB_FILE_NAME}`: {error}");
            self.jobs.record_error(Job::Scrub, error);
        }
        *self.saved_at.lock() = Some(Instant::now());
    }

    fn save_scrub_position(&self, position: &ScrubPosition) -> io::Result<()> {
        let mut block = Aligned::zeroed(BLOCK_BYTES);
        position.encode(&mut block);
        let file = NewFile::create(&*self.disk, SCRUB_FILE_NAME, to_u64(BLOCK_BYTES))?;
        file.write_at(&block, 0)?;
        file.sync()?;
        // The directory is not synced: after a power cut, an earlier position only repeats work.
        file.rename().map(drop)
    }
}
