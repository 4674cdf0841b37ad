//! Group commit: turns records into batches, batches into writes, and completed writes into durable
//! LSNs.
//!
//! A state machine without I/O or clock: [`Writer::poll_write`] returns the next write,
//! [`Writer::handle_completion`] takes its result, [`Writer::handle_prepared`] takes a new segment.
//! Files are opaque handles, and time is an argument.
//!
//! Invariants
//!  W1. LSNs are dense: a batch starts where its predecessor ended.
//!      asserted in `handle_completion`
//!  W2. `durable_lsn` passes a batch only after its write and all earlier writes have completed.
//!                                                                  test `acks_are_in_order`
//!  W3. After a failed write nothing more is written or acknowledged.
//!      test `poison_is_final`
//!  W4. Writes of a segment never overlap, and never touch a block that was written before.
//!                                                                  test `writes_do_not_overlap`
//!  W5. At most `inflight_bytes_max` bytes, or one write, are in flight.
//!      asserted in `poll_write`
//!
//! Units: lengths and offsets in bytes, `now_ms` in milliseconds since 1970. Crash: of the writes
//! past `durable_lsn`, any subset may be on disk, each whole, torn or absent. Threads: one at a
//! time, under the committer's lock.

mod placing;
mod room;

pub(crate) use placing::RawPush;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use room::Room;

use super::commit::Commit;
use super::replication_buffer::ReplicationBuffer;
use super::scan::LogPosition;
use super::steps::{ActiveSegment, Content, NoSegment, Poll, PreparedSegment, Push, Start};
use crate::disk::{Appendable, Pool, Write};
use crate::format::batch::{HEADER_BYTES, Kind, RECORD_PREFIX_BYTES, batch_bytes, finish_for};
use crate::format::bytes::to_u32;
use crate::format::stream_runs::{is_of_streams, placed};
use crate::format::version::LEVEL_MIN;
use crate::format::{BatchHeader, EpochStart, ProducerRun, file_name, to_usize};
use crate::{AppendError, Config, Epoch, IoFailure, Lsn};

/// No batch starts in the last eighth of a buffer. Otherwise the end of the buffer would often
/// split a group of appends into two writes, and the tail cache would hold mostly unused memory.
const ROOM_DIVISOR: usize = 8;
/// A batch with records of streams ends here, unless one append is longer: a reader of one stream
/// reads whole batches.
const STREAMS_BYTES_MAX: usize = 64 << 10;

/// A record can have a run of its producer, of its stream, and of its append.
const RUN_KINDS: usize = 3;

/// The batch that takes records. Their bytes are in the writer's buffer.
#[derive(Default)]
struct Open {
    records: u32,
    runs: Vec<ProducerRun>,
    /// Some records belong to streams.
    has_streams: bool,
    /// The batch holds records whose appender does not wait for a commit.
    has_unheard: bool,
    /// Number of threads that wait for the batch and can write it.
    waiters: u32,
    commit: Arc<Commit>,
}

impl Open {
    /// Adds the runs of the next records, the first of which gets the LSN `first_lsn`.
    fn add_runs(&mut self, runs: &[ProducerRun], first_lsn: Lsn) {
        for run in runs {
            let run = placed(*run, first_lsn);
            let run = ProducerRun { first_record: self.records + run.first_record, ..run };
            let mut near = self.runs.iter_mut().rev().take(RUN_KINDS);
            let continued = near.find(|last| {
                last.producer_id == run.producer_id
                    && last.end_sequence() == run.first_sequence
                    && last.first_record + last.record_count == run.first_record
            });
            match continued {
                Some(last) => last.record_count += run.record_count,
                None => self.runs.push(run),
            }
        }
    }
}

/// A write that has its place in the log.
pub(crate) struct Placed {
    write: Write,
    /// The end of the log after this write.
    pub(crate) end: LogPosition,
    pub(crate) content: Content,
    /// To be finished after the lock is released.
    pub(crate) commit: Option<Arc<Commit>>,
    /// Number of threads that wait for it.
    pub(crate) waiters: u32,
    /// The batch holds records whose appender does not wait for a commit.
    has_unheard: bool,
    /// The writer's clock after this write.
    time_ms: u64,
    completed: bool,
    /// The disk was full. The write must be repeated, or its records leave the log.
    found_no_room: bool,
}

/// See the module documentation.
pub(crate) struct Writer {
    config: Config,
    log_id: u128,
    /// Its batches state this level.
    pub(crate) level: u8,
    epoch: Epoch,
    epoch_start: Option<EpochStart>,
    /// Whether this replica leads, so that records may be appended.
    leads: bool,
    feed: Arc<ReplicationBuffer>,
    pool: Pool,
    buffer: Appendable,
    open: Option<Open>,
    ready: VecDeque<Placed>,
    in_flight: VecDeque<Placed>,
    in_flight_bytes: usize,
    ready_bytes: usize,
    segment: Option<ActiveSegment>,
    next_segment: Option<PreparedSegment>,
    /// The end of the last batch that has its place. The open batch begins there.
    pub(crate) end: LogPosition,
    /// The end of the last durable batch.
    pub(crate) durable: LogPosition,
    /// What the next batches will carry. Without replication, the durable LSN counts.
    pub(crate) commit_lsn: Option<Lsn>,
    /// The date of the newest batch.
    pub(crate) time_ms: u64,
    next_id: u64,
    pub(crate) poison: Option<AppendError>,
    room: Room,
}

impl Writer {
    /// Creates a writer that continues at `start`. Everything before it is durable.
    pub(crate) fn new(
        config: Config,
        pool: Pool,
        feed: Arc<ReplicationBuffer>,
        start: Start,
    ) -> Writer {
        feed.restart(start.end);
        Writer {
            config,
            room: Room::new(&start),
            log_id: start.log_id,
            level: LEVEL_MIN,
            epoch: start.epoch,
            leads: start.epoch_start.is_some(),
            epoch_start: start.epoch_start,
            feed,
            buffer: pool.appendable(1),
            pool,
            open: None,
            ready: VecDeque::new(),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            ready_bytes: 0,
            segment: start.segment,
            next_segment: None,
            end: start.end,
            durable: start.end,
            commit_lsn: None,
            time_ms: start.time_ms,
            next_id: 1,
            poison: None,
        }
    }

    /// The LSN of the next record.
    pub(crate) fn end_lsn(&self) -> Lsn {
        self.open.as_ref().map_or(self.end.lsn, |open| self.end.lsn.plus(open.records.into()))
    }

    /// The end of the last batch that has a position. The open batch begins there.
    pub(crate) fn assigned_end(&self) -> LogPosition {
        self.end
    }

    /// The end of the last durable batch.
    pub(crate) fn durable_end(&self) -> LogPosition {
        self.durable
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.poison.is_some()
    }

    /// Sets the commit LSN that the next batches carry. Only a replica has one.
    pub(crate) fn set_commit_lsn(&mut self, commit_lsn: Lsn) {
        self.commit_lsn = Some(commit_lsn);
    }

    /// Whether records may be appended.
    pub(crate) fn leads(&self) -> bool {
        self.leads
    }

    /// Number of the segment after the current one.
    pub(crate) fn next_segment_number(&self) -> u64 {
        self.end.segment + 1
    }

    /// Used and usable bytes of the current segment; `None` before the first one.
    pub(crate) fn filled(&self) -> Option<(u64, u64)> {
        self.segment.as_ref().map(|segment| (segment.offset, segment.data_end))
    }

    /// Whether the next segment is prepared with this length.
    pub(crate) fn has_next_segment(&self, bytes: u64) -> bool {
        self.next_segment.as_ref().is_some_and(|next| next.bytes == bytes)
    }

    /// Drops the prepared segment, because another file is about to take its name.
    pub(crate) fn give_up_prepared(&mut self) {
        self.next_segment = None;
    }

    /// Releases all files: another writer continues the log.
    pub(crate) fn release(&mut self) {
        self.segment = None;
        self.next_segment = None;
        self.room.segment = None;
    }

    /// Whether the next segment is prepared, with any length.
    pub(crate) fn has_prepared(&self) -> bool {
        self.next_segment.is_some()
    }

    /// Bytes in the open batch and in batches that wait to be written.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.buffer.open_bytes() + self.ready_bytes
    }

    /// Number of threads that wait for the open batch.
    pub(crate) fn open_waiters(&self) -> u32 {
        self.open.as_ref().map_or(0, |open| open.waiters)
    }

    pub(crate) fn writes_in_flight(&self) -> usize {
        self.in_flight.iter().filter(|placed| !placed.completed && !placed.found_no_room).count()
    }

    /// Whether a closed batch waits to be written.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.open.is_some() || !self.ready.is_empty() || self.lacks_room()
    }

    /// The commit of the first batch that is not handed out yet and has waiting threads that can
    /// write it. `None` if no such batch exists.
    pub(crate) fn pending_leader(&self) -> Option<&Arc<Commit>> {
        let ready = self.ready.iter().map(|placed| (placed.waiters, placed.commit.as_ref()));
        let open = self.open.iter().map(|open| (open.waiters, Some(&open.commit)));
        ready.chain(open).find(|(waiters, _)| *waiters > 0).and_then(|(_, commit)| commit)
    }

    /// The first commit that is not durable. When it ends, there is room again.
    pub(crate) fn first_commit(&self) -> Option<&Arc<Commit>> {
        let placed = self.in_flight.iter().chain(&self.ready);
        let placed = placed.filter_map(|placed| placed.commit.as_ref());
        placed.chain(self.open.as_ref().map(|open| &open.commit)).next()
    }

    /// The last commit that is not durable. If it succeeds, all pushed records are durable.
    pub(crate) fn last_commit(&self) -> Option<&Arc<Commit>> {
        let open = self.open.as_ref().map(|open| &open.commit);
        let mut placed = self.in_flight.iter().chain(&self.ready).rev();
        open.or_else(|| placed.find_map(|placed| placed.commit.as_ref()))
    }

    /// The commit of the open batch, after records were pushed.
    pub(crate) fn open_commit(&self) -> &Arc<Commit> {
        &self.open.as_ref().expect("records were just pushed").commit
    }

    /// Counts another thread that waits for the open batch and can write it.
    pub(crate) fn add_waiter(&mut self) {
        self.open.as_mut().expect("records were just pushed").waiters += 1;
    }

    /// Adds records and their runs to the open batch, all or none. The runs count from the first of
    /// these records. The caller has checked the limits of record and batch.
    pub(crate) fn push<R: AsRef<[u8]>>(&mut self, records: &[R], runs: &[ProducerRun]) -> Push {
        let payload = payload_bytes(records);
        let has_streams = runs.iter().any(is_of_streams);
        let (in_batch, runs_before, had_streams) = match &self.open {
            Some(open) => {
                (self.buffer.open_bytes() - HEADER_BYTES, open.runs.len(), open.has_streams)
            }
            None => (0, 0, false),
        };
        // Assume that none continues an earlier run.
        let run_bytes = (runs_before + runs.len()) * ProducerRun::BYTES;
        let length = self.batch_bytes(in_batch + payload + run_bytes);
        if self.is_backlogged(length) {
            return Push::Backlogged;
        }
        if self.open.is_some() {
            let most = if has_streams || had_streams { STREAMS_BYTES_MAX } else { usize::MAX };
            let over = in_batch + payload + run_bytes > self.config.batch_bytes_max.min(most);
            if over || self.buffer.room() < length - self.buffer.open_bytes() {
                return Push::Full;
            }
        } else {
            self.open_batch(length);
        }
        let first = self.end_lsn();
        let open = self.open.as_mut().expect("opened above");
        for record in records {
            let record = record.as_ref();
            self.buffer.push(&to_u32(record.len()).to_le_bytes());
            self.buffer.push(record);
        }
        open.add_runs(runs, first);
        open.has_streams |= has_streams;
        open.records += to_u32(records.len());
        Push::Pushed(first)
    }

    /// Whether too much is in flight for another write of this length.
    fn is_backlogged(&self, length: usize) -> bool {
        let unacked = self.in_flight_bytes + self.ready_bytes;
        unacked > 0 && unacked + length > self.config.inflight_bytes_max
    }

    /// Length of a batch with this payload.
    fn batch_bytes(&self, payload: usize) -> usize {
        batch_bytes(payload, to_usize(self.config.block_bytes.into()))
    }

    fn open_batch(&mut self, length: usize) {
        assert_eq!(self.buffer.open_bytes(), 0, "no batch is open");
        if self.buffer.room() < length.max(self.pool.buffer_bytes() / ROOM_DIVISOR) {
            self.buffer = self.pool.appendable(length);
        }
        self.buffer.pad_to(HEADER_BYTES);
        self.open = Some(Open::default());
    }

    /// Closes the open batch, if there is one, and assigns its place, so that the next batch can be
    /// opened. After an error the batch is still open.
    pub(crate) fn close(&mut self, now_ms: u64) -> Result<(), NoSegment> {
        let Some(open) = &self.open else { return Ok(()) };
        let runs = open.runs.len() * ProducerRun::BYTES;
        let payload = self.buffer.open_bytes() - HEADER_BYTES + runs;
        let length = self.batch_bytes(payload);
        self.start_epoch(now_ms)?;
        let place = self.place(length, now_ms)?;
        let open = self.open.take().expect("looked at above");
        for run in &open.runs {
            self.buffer.push(&run.encode());
        }
        self.buffer.pad_to(length);
        let mut header = self.header(Kind::Records, &place);
        header.record_count = open.records;
        header.producer_run_count = to_u32(open.runs.len());
        finish_for(self.level, self.buffer.open_mut(), payload, &mut header);
        let bytes = self.buffer.freeze();
        open.commit.set_time_ms(header.time_ms);
        let placed = self.add_batch(&place, &header, bytes);
        placed.commit = Some(open.commit);
        placed.waiters = open.waiters;
        placed.has_unheard = open.has_unheard;
        Ok(())
    }

    /// Queues the epoch start, unless this epoch already has one. It comes before the first batch
    /// of the epoch.
    fn start_epoch(&mut self, now_ms: u64) -> Result<(), NoSegment> {
        let Some(epoch_start) = self.epoch_start else { return Ok(()) };
        let length = self.batch_bytes(EpochStart::BYTES);
        let place = self.place(length, now_ms)?;
        let mut buffer = Appendable::alone(length);
        buffer.pad_to(HEADER_BYTES);
        buffer.push(&epoch_start.encode());
        buffer.pad_to(length);
        let mut header = self.header(Kind::EpochStart, &place);
        finish_for(self.level, buffer.open_mut(), EpochStart::BYTES, &mut header);
        self.add_batch(&place, &header, buffer.freeze());
        self.epoch_start = None;
        Ok(())
    }

    fn header(&self, kind: Kind, place: &ActiveSegment) -> BatchHeader {
        BatchHeader {
            segment: place.number,
            offset: place.offset,
            epoch: self.epoch,
            durable_lsn: self.durable.lsn,
            commit_lsn: self.commit_lsn.map_or(self.durable.lsn, |lsn| lsn.min(self.end.lsn)),
            ..self.chain().batch_header(kind)
        }
    }

    /// Takes a prepared segment.
    pub(crate) fn handle_prepared(&mut self, segment: PreparedSegment) {
        assert_eq!(segment.number, self.next_segment_number(), "segments are dense");
        assert!(!self.has_prepared(), "one segment is prepared ahead");
        self.next_segment = Some(segment);
    }

    /// Starts an epoch. Its epoch start is placed at once, and records may follow.
    pub(crate) fn begin_epoch(
        &mut self,
        epoch: Epoch,
        start: EpochStart,
        now_ms: u64,
        commit: &Arc<Commit>,
    ) -> Result<(), NoSegment> {
        assert!(
            !self.leads && !self.has_pending(),
            "a replica that starts to lead has nothing pending"
        );
        assert!(epoch > self.end.epoch, "an epoch is never resumed");
        (self.epoch, self.epoch_start) = (epoch, Some(start));
        self.room.epoch_start = Some(start);
        self.start_epoch(now_ms)?;
        self.ready.back_mut().expect("added above").commit = Some(Arc::clone(commit));
        self.leads = true;
        Ok(())
    }

    /// Takes no more records. Records that were accepted are still written.
    pub(crate) fn stop_leading(&mut self) {
        self.leads = false;
        self.epoch_start = None;
        if self.in_flight.is_empty() && !self.has_pending() {
            self.return_clock();
        }
    }

    /// Returns the next step. Closes the open batch if no other batch waits to be written.
    pub(crate) fn poll_write(&mut self, now_ms: u64) -> Poll {
        if self.poison.is_some() {
            return Poll::Nothing;
        }
        if self.lacks_room() {
            return self.repeat_write();
        }
        if self.ready.is_empty() && self.close(now_ms).is_err() && self.ready.is_empty() {
            return Poll::NeedSegment;
        }
        let Some(placed) = self.ready.front() else { return Poll::Nothing };
        let is_header = |placed: &Placed| matches!(placed.content, Content::Segment(..));
        if !self.in_flight.is_empty() && is_header(placed) || self.in_flight.iter().any(is_header) {
            // N2 of `room`.
            return Poll::Nothing;
        }
        let bytes = placed.write.bytes.len();
        if self.in_flight_bytes > 0 && self.in_flight_bytes + bytes > self.config.inflight_bytes_max
        {
            return Poll::Nothing;
        }
        let placed = self.ready.pop_front().expect("looked at above");
        self.ready_bytes -= bytes;
        self.in_flight_bytes += bytes;
        assert!(self.in_flight_bytes <= self.config.inflight_bytes_max.max(bytes));
        let write = placed.write.clone();
        self.in_flight.push_back(placed);
        Poll::Write(write)
    }

    /// Takes the result of a write, and appends the writes that are durable now to `durable`, in
    /// log order.
    ///
    /// After an error the log is poisoned. The commits of everything that was not durable are
    /// returned; the caller finishes them.
    pub(crate) fn handle_completion(
        &mut self,
        id: u64,
        result: io::Result<()>,
        durable: &mut Vec<Placed>,
    ) -> Vec<Arc<Commit>> {
        let Some(placed) = self.in_flight.iter_mut().find(|placed| placed.write.id == id) else {
            assert!(self.poison.is_some(), "a completion is for a write that was handed out");
            return Vec::new();
        };
        placed.completed = true;
        if let Err(error) = result {
            let failure = IoFailure::new("write", &file_name(placed.end.segment), error);
            if !failure.is_full() {
                return self.handle_failure(failure);
            }
            placed.completed = false;
            placed.found_no_room = true;
            self.room.lacking = Some(failure);
        } else {
            self.note_room();
        }
        if self.poison.is_some() {
            return Vec::new();
        }
        while self.in_flight.front().is_some_and(|placed| placed.completed) {
            let placed = self.in_flight.pop_front().expect("looked at above");
            if let Some(base_lsn) = placed.content.base_lsn() {
                assert_eq!(base_lsn, self.durable.lsn, "LSNs are dense");
            }
            self.in_flight_bytes -= placed.write.bytes.len();
            self.durable = placed.end;
            self.room.note_durable(&placed);
            durable.push(placed);
        }
        Vec::new()
    }

    /// Poisons the log: nothing more is written or acknowledged. Returns the commits of everything
    /// that is not durable; the caller finishes them.
    pub(crate) fn handle_failure(&mut self, failure: IoFailure) -> Vec<Arc<Commit>> {
        if self.poison.is_some() {
            return Vec::new();
        }
        self.poison = Some(AppendError::Poisoned(failure));
        self.end.lsn = self.end_lsn();
        // Writes in flight keep their buffers until they complete.
        let in_flight = self.in_flight.iter_mut().filter_map(|placed| placed.commit.take());
        let ready = self.ready.drain(..).filter_map(|placed| placed.commit);
        let open = self.open.take().map(|open| open.commit);
        self.ready_bytes = 0;
        in_flight.chain(ready).chain(open).collect()
    }

    /// Notes that the open batch has records whose appender does not wait for its commit.
    pub(crate) fn mark_unheard(&mut self) {
        if let Some(open) = &mut self.open {
            open.has_unheard = true;
        }
    }

    /// Drops the open batch because no segment is available. Its records were not written, and
    /// their LSNs are assigned again. Returns its commit, which the caller finishes, and whether it
    /// holds records whose appender does not wait for it.
    pub(crate) fn give_up_open(&mut self) -> Option<(Arc<Commit>, bool)> {
        let open = self.open.take()?;
        self.buffer.discard();
        Some((open.commit, open.has_unheard))
    }

    /// The first segment in which something is not durable or may still be written.
    pub(crate) fn first_unfinished_segment(&self) -> u64 {
        let first = self.in_flight.front().or(self.ready.front());
        first.map_or(self.end.segment, |placed| placed.end.segment)
    }
}

/// Length of the records as the payload of a batch.
pub(crate) fn payload_bytes<R: AsRef<[u8]>>(records: &[R]) -> usize {
    records.iter().map(|record| RECORD_PREFIX_BYTES + record.as_ref().len()).sum()
}

#[cfg(test)]
mod tests;
