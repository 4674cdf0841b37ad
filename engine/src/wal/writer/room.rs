//! Handles writes that find the disk full, although their segment was prepared.
//!
//! File systems that always copy on write (ZFS, bcachefs) need new space for each write. The
//! records of such a write leave the log again, and their appenders get an error. If other replicas
//! may have read them from the replication buffer, a leader repeats the write until there is room
//! instead.
//!
//! Invariants
//!  N1. After records left the log, the next batch takes the place of the first one. Its time
//!      differs, so no batch that was written behind the first one continues it.
//!                                    test `refused_records_do_not_come_back`
//!  N2. The header of a segment is written alone. If a batch before it found no room, the log would
//!      continue in the segment before, although a started segment follows. If the header found no
//!      room, refused records behind it would come back with the next header.
//!                                    test `a_header_is_written_alone`
//!  N3. If the disk has no space for the next segment, the end of this one is left to operations
//!      that free space.
//!                                    test `a_full_disk_takes_deletions` in
//!                                    tests/streams/dead_front.rs The part before it is left to
//!                                    positions of consumers, which never take the room of a trim.
//!                                    test `a_backlog_is_worked_off_on_a_full_disk` in the same
//!                                    file
//!
//! Crash: the disk has at most a part of a write that found no room, so recovery finds a torn batch
//! there.

use std::sync::Arc;

use super::{Placed, Writer};
use crate::format::stream_runs::SpaceUse;
use crate::format::{EpochStart, to_u64};
use crate::wal::commit::Commit;
use crate::wal::steps::{ActiveSegment, Content, Poll, PreparedSegment, Refused, Start};
use crate::{AppendError, IoFailure};

/// Length of the part of a segment that is left to operations that free space. Shorter in segments
/// below 16 MiB.
const KEPT_BYTES: u64 = 256 << 10;
const KEPT_PARTS: u64 = 64;
/// Records leave one part in so many of the segment to positions and those operations. No space
/// comes back before a whole segment is processed, and each position takes a block: an eighth is
/// enough if a consumer commits once for each 9 blocks of records.
const POSITION_PARTS: u64 = 8;

/// What is needed to return to the durable end of the log.
#[derive(Debug)]
pub(super) struct Room {
    /// Why the last write failed; `None` while there is room.
    pub(super) lacking: Option<IoFailure>,
    /// The epoch start of this writer's epoch.
    pub(super) epoch_start: Option<EpochStart>,
    /// The segment of the durable end. Its offset is not used.
    pub(super) segment: Option<ActiveSegment>,
    /// The writer's clock at the durable end.
    time_ms: u64,
    /// The log is being closed, so no write is repeated.
    is_closing: bool,
}

impl Room {
    pub(super) fn new(start: &Start) -> Room {
        Room {
            lacking: None,
            epoch_start: start.epoch_start,
            segment: start.segment.clone(),
            time_ms: start.time_ms,
            is_closing: false,
        }
    }

    /// Notes the new durable end of the log.
    pub(super) fn note_durable(&mut self, placed: &Placed) {
        self.time_ms = placed.time_ms;
        if let Content::Segment(header, file) = &placed.content {
            let number = header.segment;
            let file = Arc::clone(file);
            let data_end = header.data_end();
            self.segment = Some(ActiveSegment { number, file, offset: 0, data_end });
        }
    }
}

impl Writer {
    /// Whether a write has found the disk full and was not repeated with success since. No records
    /// are accepted meanwhile.
    pub(crate) fn lacks_room(&self) -> bool {
        self.room.lacking.is_some()
    }

    /// Whether records of this length would take room that is left to more helpful ones (N3).
    pub(crate) fn lacks_segment_for(&self, payload_bytes: usize, space_use: SpaceUse) -> bool {
        let kept = match space_use {
            SpaceUse::Takes => self.config.segment_bytes / POSITION_PARTS,
            SpaceUse::Positions => KEPT_BYTES.min(self.config.segment_bytes / KEPT_PARTS),
            SpaceUse::Frees => return false,
        };
        let taken = to_u64(self.buffer.open_bytes() + payload_bytes) + kept;
        !self.has_next_segment(self.config.segment_bytes)
            && self.segment.as_ref().is_some_and(|active| active.offset + taken > active.data_end)
    }

    /// The error for records that are not accepted because the disk is full.
    pub(crate) fn no_room(&self) -> Option<AppendError> {
        self.room.lacking.clone().map(AppendError::Full)
    }

    /// Repeats no write from now on: the log is being closed.
    pub(crate) fn handle_closing(&mut self) {
        self.room.is_closing = true;
    }

    /// Sets the clock to the time of the last durable batch. After a refusal it is ahead of that
    /// (N1), and the next leader's batches may be earlier.
    pub(super) fn return_clock(&mut self) {
        self.time_ms = self.room.time_ms;
    }

    /// Notes that a write has succeeded.
    pub(super) fn note_room(&mut self) {
        if !self.in_flight.iter().any(|placed| placed.found_no_room) {
            self.room.lacking = None;
        }
    }

    /// The first write that found no room, once more, if nothing else is in flight.
    pub(super) fn repeat_write(&mut self) -> Poll {
        if self.writes_in_flight() > 0 {
            return Poll::Nothing;
        }
        let placed = self.in_flight.iter_mut().find(|placed| placed.found_no_room);
        placed.map_or(Poll::Nothing, |placed| {
            placed.found_no_room = false;
            Poll::Write(placed.write.clone())
        })
    }

    /// If a write has found the disk full, removes the records that are not durable from the log,
    /// once no write is in flight. If other replicas may have them, a leader removes only those
    /// that have no place yet.
    pub(crate) fn take_refused(&mut self) -> Option<Refused> {
        let failure = self.room.lacking.clone()?;
        let has_ended = |placed: &Placed| placed.completed || placed.found_no_room;
        if self.poison.is_some() || !self.in_flight.iter().all(has_ended) {
            return None;
        }
        let is_shared = !self.feed.take_back(self.durable);
        if is_shared && self.leads && !self.room.is_closing {
            let (commit, has_unheard) = self.give_up_open()?;
            let error = AppendError::Full(failure);
            return Some(Refused { error, commits: vec![commit], has_unheard });
        }
        Some(self.return_to_durable(failure, is_shared))
    }

    fn return_to_durable(&mut self, failure: IoFailure, is_shared: bool) -> Refused {
        let opened = self.give_up_open();
        let mut has_unheard = opened.as_ref().is_some_and(|(_, has_unheard)| *has_unheard);
        let mut commits: Vec<Arc<Commit>> = Vec::new();
        let mut next = None;
        let mut is_in_doubt = false;
        self.segment = self.room.segment.clone();
        if let Some(segment) = &mut self.segment {
            segment.offset = self.durable.offset;
        }
        let in_flight = self.in_flight.drain(..).map(|placed| (placed, true));
        for (placed, was_written) in in_flight.chain(self.ready.drain(..).map(|p| (p, false))) {
            has_unheard |= placed.has_unheard;
            commits.extend(placed.commit);
            match placed.content {
                Content::Segment(header, file) if next.is_none() => {
                    let number = header.segment;
                    let bytes = header.segment_bytes;
                    next = Some(PreparedSegment { number, file, bytes });
                    if let Some(segment) = self.segment.as_mut()
                        && was_written
                        && self.leads
                    {
                        // A part of the header may be on the disk, so the next batch must follow
                        // it. A follower continues where its leader does.
                        segment.offset = segment.data_end;
                    }
                }
                Content::Batch(batch) => {
                    is_in_doubt = is_shared;
                    if batch.base_lsn == batch.end_lsn && self.leads {
                        self.epoch_start = self.room.epoch_start;
                    }
                }
                Content::Segment(..) | Content::Raw(_) => {}
            }
        }
        commits.extend(opened.map(|(commit, _)| commit));
        self.next_segment = next.or_else(|| self.next_segment.take());
        self.end = self.durable;
        self.in_flight_bytes = 0;
        self.ready_bytes = 0;
        // N1. A follower gets the same batches again, with the same times.
        self.time_ms = if self.leads { self.time_ms + 1 } else { self.room.time_ms };
        self.room.lacking = None;
        self.feed.restart(self.durable);
        let error =
            if is_in_doubt { AppendError::InDoubt(failure) } else { AppendError::Full(failure) };
        Refused { error, commits, has_unheard }
    }
}
