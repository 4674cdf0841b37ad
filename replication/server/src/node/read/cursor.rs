//! Reads the records of the log, or of one stream, in steps: each step passes records to a callback
//! (the *visitor*), and the cursor remembers where the next step resumes.
//!
//! A replay is a long read far behind the end of the log. Replays take turns by means of permits
//! (see `replays`). The stable end of a stream is its first record in an open Kafka transaction, or
//! else its end. A stable cursor stops there. A hole is a range of offsets whose records were
//! removed.
//!
//! Invariants
//!  CURSOR-1. The records before a corrupt record can be read. Test:
//!      `records_before_the_damage_can_be_read` in tests/reading.rs.
//!  CURSOR-3. A stable cursor gets no record of an open or aborted transaction. It takes the
//!      committed stable end before it reads, so the reader has all holes before that end. Test:
//!      `stable_readers_wait_at_each_node` in cli/tests/kafka/stable_reads.rs.

use std::ops::Range;
use std::sync::Arc;

use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::streams::server::{ConsumerFilter, ReplicaStreams};
use cairnlog_engine::streams::{StreamError, StreamRecord, StreamRecords};
use cairnlog_engine::{Lsn, LsnRange, RecordRef, Records};

use super::replays::ReplayPermit;
use super::visibility::out_of_range;
use crate::node::error::RequestError;
use crate::node::{Downloads, Log, failure};

/// What the visitor of a read decides about a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visit {
    /// Accept the record, and continue with the next one.
    Continue,
    /// Accept the record, and stop.
    Stop,
    /// Stop without accepting the record. The next read begins with that record.
    Decline,
}

/// Why a read has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadEnd {
    /// The visitor has stopped, the cursor is at its end offset, or the next record cannot be read.
    Paused,
    /// There is no further record yet.
    Exhausted {
        /// Set at the end of a closed stream. The end is final when the records before this LSN are
        /// committed.
        closed_at: Option<Lsn>,
    },
}

/// The result of [`Log::read`].
pub(crate) struct ReadStep<T> {
    /// Positioned after the last record that the visitor has accepted.
    pub(crate) cursor: RecordCursor,
    /// The state of the visitor.
    pub(crate) state: T,
    pub(crate) end: ReadEnd,
}

/// The result of [`Log::try_read`].
pub(crate) enum ReadAttempt<T> {
    Read(ReadStep<T>),
    /// The visitor has got no record, so its state can be used for another read.
    Failed {
        state: T,
        error: RequestError,
    },
}

/// The position of a reader. Its segment stays open until an error, or until the visitor declines a
/// record.
#[derive(Debug)]
pub(crate) struct RecordCursor {
    position: CursorPosition,
    source: Option<RecordSource>,
    /// Whether the last read was a replay, so that the next one first waits for a replay permit.
    is_replay: bool,
}

/// How one stretch of a read has ended. A stretch is the part that runs in one blocking call, with
/// at most one replay permit.
enum Stretch {
    Ended(ReadEnd),
    /// The read is a replay that has no permit, or whose turn is over. It goes on with a new
    /// permit.
    NeedsPermit,
    /// The next record is cold, and its download has begun.
    NeedsDownload,
}

#[derive(Debug)]
enum CursorPosition {
    /// The records of the log that are left to read.
    Log {
        range: LsnRange,
        /// Whether records that compaction has removed are skipped. Otherwise they end the read.
        skips_gaps: bool,
    },
    Stream {
        name: String,
        id: Lsn,
        /// The offsets that are left to read.
        sequences: Range<u64>,
        /// Whether the stable end counts as the end of the stream.
        is_stable: bool,
    },
}

/// An open reader of the engine.
#[derive(Debug)]
enum RecordSource {
    Log(Box<Records>),
    Stream(Box<StreamRecords>),
}

impl RecordCursor {
    pub(crate) fn of_log(range: LsnRange) -> RecordCursor {
        RecordCursor::at(CursorPosition::Log { range, skips_gaps: false })
    }

    /// Like [`RecordCursor::of_log`], but skips the records that compaction has removed.
    pub(crate) fn of_log_skipping_gaps(range: LsnRange) -> RecordCursor {
        RecordCursor::at(CursorPosition::Log { range, skips_gaps: true })
    }

    pub(crate) fn of_stream(name: &str, id: Lsn, from: u64) -> RecordCursor {
        let position = CursorPosition::Stream {
            name: name.to_owned(),
            id,
            sequences: from..u64::MAX,
            is_stable: false,
        };
        RecordCursor::at(position)
    }

    fn at(position: CursorPosition) -> RecordCursor {
        RecordCursor { position, source: None, is_replay: false }
    }

    /// Sets the end offset for the following reads of a stream.
    pub(crate) fn end_before(&mut self, sequence: u64) {
        if let CursorPosition::Stream { sequences, .. } = &mut self.position {
            sequences.end = sequence;
        }
    }

    /// Sets whether the following reads of a stream stop at its stable end.
    pub(crate) fn set_stable(&mut self, wanted: bool) {
        if let CursorPosition::Stream { is_stable, .. } = &mut self.position {
            *is_stable = wanted;
        }
    }

    pub(crate) fn is_at_end_offset(&self) -> bool {
        matches!(&self.position, CursorPosition::Stream { sequences, .. } if sequences.is_empty())
    }

    /// The LSN or the offset at which the next read begins.
    pub(crate) fn next_number(&self) -> u64 {
        match &self.position {
            CursorPosition::Log { range, .. } => range.start.get(),
            CursorPosition::Stream { sequences, .. } => sequences.start,
        }
    }

    /// The LSN of the next record. `None` for the cursor of a stream.
    pub(crate) fn next_lsn(&self) -> Option<Lsn> {
        match &self.position {
            CursorPosition::Log { range, .. } => Some(range.start),
            CursorPosition::Stream { .. } => None,
        }
    }

    /// Frees the buffers of the segment, which occupy up to 2 MiB. The next read opens it again.
    pub(crate) fn close(&mut self) {
        self.source = None;
    }

    pub(crate) fn is_of_stream(&self) -> bool {
        matches!(self.position, CursorPosition::Stream { .. })
    }

    /// Reads one stretch, which a replay does only with a permit. May wait for the disk.
    fn read(
        &mut self,
        log: &Log,
        replay_permit: Option<&ReplayPermit>,
        has_read: &mut bool,
        mut visit: impl FnMut(u64, RecordRef<'_>) -> Visit,
    ) -> Result<Stretch, StreamError> {
        if self.is_of_stream()
            && let Some(streams) = log.streams.get()
        {
            // Apply the newly committed records to the state of the streams.
            streams.follow()?;
        }
        let mut source = match self.source.take() {
            Some(source) => source,
            None => self.position.open(log)?,
        };
        self.position.set_end_of(&mut source);
        self.is_replay = match (&self.position, &mut source) {
            (CursorPosition::Log { range, .. }, _) => log.engine().is_replay(range),
            (_, RecordSource::Stream(records)) => records.is_replay(),
            (_, RecordSource::Log(_)) => false,
        };
        if self.is_replay && replay_permit.is_none() {
            // No budget counts the buffers of a waiting read, so it keeps no source.
            return Ok(Stretch::NeedsPermit);
        }

        let mut is_turn_over = false;
        let end = self.read_from(log, source, has_read, |sequence, record| {
            let decision = visit(sequence, record);
            is_turn_over =
                decision == Visit::Continue && replay_permit.is_some_and(ReplayPermit::is_over);
            if is_turn_over { Visit::Stop } else { decision }
        })?;
        if !is_turn_over {
            return Ok(Stretch::Ended(end));
        }
        *has_read = true;
        self.close();
        Ok(Stretch::NeedsPermit)
    }

    /// Reads until `visit` stops or the records run out. `has_read` is whether it has got a record.
    fn read_from(
        &mut self,
        log: &Log,
        mut source: RecordSource,
        has_read: &mut bool,
        mut visit: impl FnMut(u64, RecordRef<'_>) -> Visit,
    ) -> Result<ReadEnd, StreamError> {
        let mut end_sequence = self.position.set_end_of(&mut source);

        let mut buffer = None;
        let end = loop {
            let (sequence, record) = match source.next(&mut buffer) {
                Ok(Some(next)) => next,
                Ok(None) => {
                    // The stable end may have advanced during the read. If so, read on: the records
                    // beyond the old end may replace ones that compaction by key has removed before
                    // it.
                    let present_end = self.position.set_end_of(&mut source);
                    if present_end > end_sequence {
                        end_sequence = present_end;
                        continue;
                    }
                    self.position.advance_to_end_of(&source);
                    if self.is_at_end_offset() {
                        break ReadEnd::Paused;
                    }
                    break ReadEnd::Exhausted { closed_at: source.closed_at() };
                }
                Err(StreamError::Read(ReadError::Removed { range })) if !*has_read => {
                    return Err(ReadError::Removed { range: log.whole_gap(range) }.into());
                }
                Err(error) => return Err(error),
            };
            let lsn = record.lsn;
            let decision = visit(sequence, record);
            if decision == Visit::Decline {
                // The source has already consumed the record. Drop the source, so that the next
                // read reopens it at that record.
                return Ok(ReadEnd::Paused);
            }
            self.position.advance_past(lsn, sequence);
            if decision == Visit::Stop {
                break ReadEnd::Paused;
            }
            *has_read = true;
        };
        self.source = Some(source);
        Ok(end)
    }
}

impl CursorPosition {
    fn open(&self, log: &Log) -> Result<RecordSource, StreamError> {
        match self {
            CursorPosition::Log { range, skips_gaps } => {
                let records = log.engine().iter(range.clone())?;
                let records = if *skips_gaps { records.skipping_removed() } else { records };
                Ok(RecordSource::Log(Box::new(records)))
            }
            CursorPosition::Stream { name, id, sequences, .. } => {
                let streams =
                    log.streams.get().ok_or_else(|| StreamError::Unknown(name.clone()))?;
                let records = streams.read(name, sequences.start);
                // The id is checked last, because another stream can get the name at any moment.
                check_id(streams, name, *id)?;
                Ok(RecordSource::Stream(Box::new(records?)))
            }
        }
    }

    /// Tells the reader of a stream where to stop, and returns that offset (CURSOR-3).
    fn set_end_of(&self, source: &mut RecordSource) -> Option<u64> {
        let CursorPosition::Stream { sequences, is_stable, .. } = self else { return None };
        let RecordSource::Stream(records) = source else { return None };
        let end = if *is_stable { records.stable_end().min(sequences.end) } else { sequences.end };
        records.end_before(end);
        Some(end)
    }

    /// Moves to the position after a record.
    fn advance_past(&mut self, lsn: Lsn, sequence: u64) {
        match self {
            CursorPosition::Log { range, .. } => range.start = lsn.next(),
            CursorPosition::Stream { sequences, .. } => sequences.start = sequence + 1,
        }
    }

    /// Moves past a gap that `source` has skipped after its last record, or past a hole that
    /// reaches the end offset.
    fn advance_to_end_of(&mut self, source: &RecordSource) {
        match (self, source) {
            (CursorPosition::Log { range, .. }, RecordSource::Log(records)) => {
                range.start = records.next_lsn();
            }
            (CursorPosition::Stream { sequences, .. }, RecordSource::Stream(records))
                if records.next_sequence() >= sequences.end =>
            {
                sequences.start = records.next_sequence();
            }
            _ => {}
        }
    }
}

impl RecordSource {
    /// The next record with its sequence number, which is 0 in a read of the log. The record of a
    /// stream borrows from `buffer`.
    fn next<'a>(
        &'a mut self,
        buffer: &'a mut Option<StreamRecord>,
    ) -> Result<Option<(u64, RecordRef<'a>)>, StreamError> {
        match self {
            RecordSource::Log(records) => Ok(records.next_record()?.map(|record| (0, record))),
            RecordSource::Stream(records) => {
                *buffer = records.next_record()?;
                Ok(buffer.as_ref().map(|next| (next.sequence, next.record.borrowed())))
            }
        }
    }

    fn closed_at(&self) -> Option<Lsn> {
        match self {
            RecordSource::Log(_) => None,
            RecordSource::Stream(records) => records.ended_at(),
        }
    }
}

/// Checks that `name` still refers to the stream with this id, and not to a newer stream.
pub(crate) fn check_id(streams: &ReplicaStreams, name: &str, id: Lsn) -> Result<(), StreamError> {
    let (info, _) = streams.info_with(name, &ConsumerFilter::None);
    if info?.id != id {
        return Err(StreamError::Deleted(name.to_owned()));
    }
    Ok(())
}

impl Log {
    /// Reads records in a thread that may wait for the disk. Calls `visit` with `state`, and with
    /// each record and its sequence number. What `permit` returns is held only while that thread
    /// reads, even if the caller gives up (REPLAYS-1).
    pub(crate) async fn read<T: Send + 'static, P: Future<Output: Send + 'static>>(
        self: &Arc<Self>,
        cursor: RecordCursor,
        permit: impl Fn() -> P,
        state: T,
        visit: impl FnMut(&mut T, u64, RecordRef<'_>) -> Visit + Send + 'static,
    ) -> Result<ReadStep<T>, RequestError> {
        match self.try_read(cursor, permit, state, visit).await? {
            ReadAttempt::Read(step) => Ok(step),
            ReadAttempt::Failed { error, .. } => Err(error),
        }
    }

    /// Like [`Log::read`], but returns `state` after an error too, unless the thread has panicked.
    pub(crate) async fn try_read<T: Send + 'static, P: Future<Output: Send + 'static>>(
        self: &Arc<Self>,
        mut cursor: RecordCursor,
        permit: impl Fn() -> P,
        mut state: T,
        mut visit: impl FnMut(&mut T, u64, RecordRef<'_>) -> Visit + Send + 'static,
    ) -> Result<ReadAttempt<T>, Failure> {
        let is_of_stream = cursor.is_of_stream();
        if is_of_stream && let Err(failure) = self.wait_until_streams_are_readable().await {
            return Ok(ReadAttempt::Failed { state, error: failure.into() });
        }

        let mut has_read = false;
        let mut downloads = Downloads::default();
        loop {
            let replay_permit = self.replay_permits.take_if(cursor.is_replay).await;
            let permit = permit().await;
            let read = self.run_blocking(move |log| {
                let _permit = permit;
                let pass = |sequence, record: RecordRef<'_>| visit(&mut state, sequence, record);
                let read = || cursor.read(log, replay_permit.as_ref(), &mut has_read, pass);
                let result = match with_cold_access(ColdAccess::Load, read) {
                    Ok(stretch) => Ok(stretch),
                    // The visitor keeps its records, and the next read returns the error.
                    Err(_) if has_read => Ok(Stretch::Ended(ReadEnd::Paused)),
                    Err(error) if error.is_cold_miss() => Ok(Stretch::NeedsDownload),
                    Err(StreamError::Read(error)) if !is_of_stream => {
                        Err(log.read_failure(&error).into())
                    }
                    Err(error) => Err(log.request_error(error)),
                };
                (cursor, state, visit, has_read, result)
            });
            let result;
            (cursor, state, visit, has_read, result) = read.await?;
            match result {
                Ok(Stretch::NeedsPermit) => {}
                Ok(Stretch::NeedsDownload) => downloads.wait(&self.cold).await,
                Ok(Stretch::Ended(end)) => {
                    return Ok(ReadAttempt::Read(ReadStep { cursor, state, end }));
                }
                Err(error) => return Ok(ReadAttempt::Failed { state, error }),
            }
        }
    }

    /// Waits until the table of streams is loaded. Redirects the reader if this replica is stuck
    /// while its leader is alive (FOLLOWING-1).
    async fn wait_until_streams_are_readable(&self) -> Result<(), Failure> {
        // A node without a leader serves the records that it has.
        if self.cannot_follow() && self.context.has_recent_heartbeat(&self.protocol_status()) {
            return Err(self.not_leading());
        }
        self.wait_for_stream_table().await.map(drop)
    }

    /// Whether another node may succeed where a read of this replica has failed, for example
    /// because of a damaged segment.
    pub(crate) fn may_read_elsewhere(&self, error: &RequestError) -> bool {
        matches!(error, RequestError::Failed(failure) if failure.outcome == Outcome::Retryable)
            && !self.membership.is_only_replica()
    }

    /// Extends a range of removed records to the next record that the log has. The engine reports
    /// a long gap in several parts. May wait for the disk.
    fn whole_gap(&self, removed: LsnRange) -> LsnRange {
        let Ok(records) = self.engine().iter(removed.end..) else { return removed };
        let mut records = records.skipping_removed();
        // After an error, the gap ends at the record that cannot be read.
        let _ = records.next_record();
        removed.start..removed.end.plus(records.skipped_records())
    }

    fn read_failure(&self, error: &ReadError) -> Failure {
        match error {
            // To a reader that does not support gaps, the log begins after the gap.
            ReadError::Removed { range } => {
                let cause = format!(": compaction has removed the records up to LSN {}", range.end);
                out_of_range(range.start, range.end..self.committed_lsn().max(range.end), &cause)
            }
            ReadError::OutOfRange { lsn, range } => out_of_range(*lsn, range.clone(), ""),
            // No other node has the record, so a retry cannot succeed.
            ReadError::Lost { .. } | ReadError::Corrupt(_) if self.membership.is_only_replica() => {
                failure(Outcome::Final, Reason::Storage, error.to_string())
            }
            _ => failure(Outcome::Retryable, Reason::Storage, error.to_string()),
        }
    }
}
