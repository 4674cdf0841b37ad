//! Reads the records of one stream in order, and continues at another server when a lane breaks.
//!
//! Offset and sequence number both mean the position of a record in its stream. A hole is a range
//! of offsets whose records were removed by key or aborted. The history of a log tells where a
//! restore, a rollback or a forced promotion has replaced its records (see `history`).
//!
//! Invariants
//!  STREAM-READER-1. A reader gets every record of its stream once, in order, also after a change
//!      of server. Test: `a_reader_survives_failover` in `tests/streams.rs`.
//!  STREAM-READER-2. A reader never continues in a history that lacks a record before its position.
//!      Tests: those of `tests/history.rs`.
//!  STREAM-READER-3. A read from the oldest record or from a time begins at a record that is kept.
//!      After its first record, a trim that overtakes it is an error. Test: `tests/overtaken.rs`.
//!
//! Bounds: the records of one frame.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::streams::{StreamError, StreamInfo};
use cairnlog_engine::{Lsn, setters};
use cairnlog_protocol::history::History;
use tokio::time::Instant;

use super::error::{ClientError, ErrorKind};
use super::handle::Client;
use super::history::server_lacks_history;
use super::read_lane::{AtEnd, ReadLane};
use super::reader::Record;
use super::retry::Idempotence;
use super::streams::decode_json;
use crate::boxed::BoxFuture;
use crate::wire::gaps::{ReadWithHoles, hole_of};
use crate::wire::history::{ReadOpening, ResumeOffset, stream_changed_message};
use crate::wire::json::JsonRequest;
use crate::wire::messages::{Request, Response};
use crate::wire::request::WireRecord;
use crate::wire::streams::{StreamRead, StreamStart};

/// How many times a reader follows a redirect to another log. Redirects are rare: a stream moves
/// from log to log only if it is deleted and created again.
const REDIRECTS_MAX: u32 = 12;

impl Client {
    /// Reads a stream from any server. The reader continues at another server if the connection
    /// breaks. It skips the offsets of records that were removed by key or aborted, and by default
    /// it [stops before an open transaction](StreamReadOptions::stable).
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if no server responded before the deadline. With a consumer,
    /// also the errors of [`stream_info`](Self::stream_info).
    pub async fn read_stream(
        &self,
        stream: &str,
        options: StreamReadOptions,
    ) -> Result<StreamReader, ClientError> {
        self.read_stream_boxed(stream, options).await
    }

    #[inline(never)]
    fn read_stream_boxed<'a>(
        &'a self,
        stream: &'a str,
        options: StreamReadOptions,
    ) -> BoxFuture<'a, Result<StreamReader, ClientError>> {
        Box::pin(async move {
            let lane = ReadLane::start(Arc::clone(&self.cluster)).await?;
            let mut remaining = StreamRead {
                stream: stream.to_owned(),
                id: options.id,
                from: options.start,
                count: options.count,
                min_lsn: options.min_lsn,
                follows: options.follows,
            };

            let mut missing = None;
            if let Some(consumer) = options.consumer {
                // Only the leader knows the newest position of the consumer.
                let info = self.stream_info(stream).await?;
                remaining.from = StreamStart::Sequence(info.next_of(&consumer));
                remaining.id = Some(info.id);
                missing = info.missing_of(&consumer);
            }

            let is_relative =
                matches!(remaining.from, StreamStart::Oldest | StreamStart::TimeMs(_));
            Ok(StreamReader {
                relative_start: is_relative.then_some(remaining.from),
                trimmed_start: None,
                client: self.clone(),
                redirects_left: REDIRECTS_MAX,
                lane,
                remaining,
                to: options.to,
                stable: options.stable,
                missing,
                received: VecDeque::new(),
                next_on_lane: None,
                has_ended: false,
                history: History::default(),
                next_lsn: Lsn::NONE,
                divergence_at_server: None,
            })
        })
    }

    /// The sequence number of the first record whose [stream time](crate::Envelope::stream_time_ms)
    /// is at least `timestamp`. If there is none, the number that the next record gets.
    ///
    /// # Errors
    /// As for [`stream_info`](Self::stream_info).
    pub async fn sequence_at_timestamp(
        &self,
        stream: &str,
        timestamp: u64,
    ) -> Result<u64, ClientError> {
        self.in_log_of_stream(stream, |client| async move {
            let info = client.stream_info_in_this_log(stream).await?;
            client.sequence_at_timestamp_in(&info, timestamp).await
        })
        .await
    }
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Like `sequence_at_timestamp`, for the stream of `info`, which must be in the log of this
    /// client. The result is at most the end in `info`.
    pub async fn sequence_at_timestamp_in(
        &self,
        info: &StreamInfo,
        timestamp: u64,
    ) -> Result<u64, ClientError> {
        let search =
            JsonRequest::SequenceAtTimestamp { stream: info.name.clone(), id: info.id, timestamp };
        let request = Request::json(search);
        let sequence = self
            .cluster
            .request_from_leader(&request, Idempotence::Idempotent, decode_json)
            .await?;
        Ok(info.sequences.end.min(sequence))
    }

    /// The first record of the stream of `info` that was appended at or after a time, or else the
    /// end in `info`.
    pub async fn sequence_at_time_in(
        &self,
        info: &StreamInfo,
        time_ms: u64,
    ) -> Result<u64, ClientError> {
        let options = StreamReadOptions::default().identified(info.id).after(info.last_lsn);
        let options = options.with_since_ms(time_ms).with_count(1).with_stable(false);
        let mut reader = self.read_stream(&info.name, options).await?;
        let first = reader.next_record().await?;
        Ok(first.map_or(info.sequences.end, |record| record.sequence.min(info.sequences.end)))
    }
}

/// What to read of a stream. The default reads all committed records that are kept, up to the first
/// one in an open Kafka transaction.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamReadOptions {
    pub(crate) start: StreamStart,
    pub(crate) id: Option<Lsn>,
    pub(crate) consumer: Option<String>,
    /// The node waits until it has all records below this LSN. Default: `None`.
    pub min_lsn: Option<Lsn>,
    /// Stop before this sequence number. Default: `None`.
    pub to: Option<u64>,
    /// Read at most this many records. Default: `None`.
    pub count: Option<u64>,
    /// Wait for more records at the end, until the stream is closed. Default: false.
    pub follows: bool,
    /// Treat the [stable end](StreamInfo::stable_end) as the end of the stream, like Kafka's
    /// `read_committed`. The reader then gets no record that is aborted later. Default: true.
    ///
    /// [`StreamReader::open_transaction`] reports whether a read has ended there.
    pub stable: bool,
}

impl Default for StreamReadOptions {
    fn default() -> StreamReadOptions {
        StreamReadOptions {
            start: StreamStart::default(),
            id: None,
            consumer: None,
            min_lsn: None,
            to: None,
            count: None,
            follows: false,
            stable: true,
        }
    }
}

impl StreamReadOptions {
    setters! {
        with_to(to: u64 => Some(to)),
        with_count(count: u64 => Some(count)),
        with_follow(follows: bool),
        with_stable(stable: bool),
    }

    /// Makes the server wait until it has the record at `last_lsn` before it serves the read.
    #[must_use]
    pub fn after(mut self, last_lsn: Lsn) -> StreamReadOptions {
        self.min_lsn = Some(last_lsn.next());
        self
    }

    /// Reads only the stream with this id, and not a later one of the same name.
    pub fn identified(mut self, id: Lsn) -> StreamReadOptions {
        self.id = Some(id);
        self
    }

    /// Begins at this sequence number.
    #[must_use]
    pub fn with_from(mut self, sequence: u64) -> StreamReadOptions {
        self.start = StreamStart::Sequence(sequence);
        self
    }

    /// Begins with the first record that was appended at or after this time, in milliseconds
    /// since 1970.
    #[must_use]
    pub fn with_since_ms(mut self, time_ms: u64) -> StreamReadOptions {
        self.start = StreamStart::TimeMs(time_ms);
        self
    }

    /// Begins at this consumer's position: the first record that it has not processed, or the
    /// oldest record that is still stored. See [`StreamReader::missing`].
    #[must_use]
    pub fn with_consumer(mut self, consumer: impl Into<String>) -> StreamReadOptions {
        self.consumer = Some(consumer.into());
        self
    }

    /// Begins after the newest record.
    #[must_use]
    pub fn at_end(mut self) -> StreamReadOptions {
        self.start = StreamStart::End;
        self
    }
}

/// A record of a stream.
pub type StreamRecord = cairnlog_engine::streams::StreamRecord<Record>;

/// Reads the records of a stream in order. Continues at another server if the connection breaks.
#[derive(Debug)]
pub struct StreamReader {
    client: Client,
    /// How many more redirects to another log the reader follows.
    redirects_left: u32,
    lane: ReadLane,
    /// The request for the records that the caller does not have yet.
    remaining: StreamRead,
    /// The requested start, if it is the oldest record or a time: a trim can change which offset
    /// that means. `None` after the first record.
    relative_start: Option<StreamStart>,
    /// The last offset that `relative_start` resolved to, and that was trimmed before it was read.
    trimmed_start: Option<u64>,
    /// The offset to stop before.
    to: Option<u64>,
    /// See [`StreamReadOptions::stable`].
    stable: bool,
    missing: Option<Range<u64>>,
    /// Received records that were not returned yet.
    received: VecDeque<StreamRecord>,
    /// The sequence number of the next record on the lane; `None` before the lane's first response.
    next_on_lane: Option<u64>,
    has_ended: bool,
    /// The history to which the reader's position belongs.
    history: History,
    /// The reader depends on the log below this LSN, which has the creation of the stream and its
    /// records before the reader's position. Histories are compared up to here.
    next_lsn: Lsn,
    /// Where the history of the last server diverges from the reader's, until the leader is asked.
    divergence_at_server: Option<Lsn>,
}

impl StreamReader {
    /// The sequence number at which the read continues. The next record has a higher one if it
    /// follows a hole. `None` if the reader has not begun yet, unless it begins at a given number.
    #[must_use]
    pub fn next_sequence(&self) -> Option<u64> {
        match self.remaining.from {
            StreamStart::Sequence(sequence) => Some(sequence),
            _ => None,
        }
    }

    /// The sequence numbers of records that were removed before the consumer processed them, as of
    /// the start of the read. `None` if the consumer has missed no records, or if the read did not
    /// use [`StreamReadOptions::with_consumer`].
    #[must_use]
    pub fn missing(&self) -> Option<Range<u64>> {
        self.missing.clone()
    }

    /// The next record, or `None` at the end of the stream or of the requested records. With
    /// [`StreamReadOptions::follows`] it waits for new records, as long as it takes, until the
    /// stream is closed. Cancel-safe: if the future is dropped, the next call returns the same
    /// record.
    ///
    /// A read from the oldest record or from a time skips the records that are trimmed before it
    /// has returned its first one.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if there is no such stream or record, also if the stream was deleted
    /// and created again. [`ErrorKind::HistoryChanged`] if a restore, a rollback, a forced
    /// promotion or a return to a disk snapshot has removed records before the reader's position.
    /// Other errors mean that no server
    /// sent the record before the deadline; the next call tries the same record again.
    pub async fn next_record(&mut self) -> Result<Option<StreamRecord>, ClientError> {
        let mut deadline = self.lane.cluster().deadline();
        loop {
            if self.to.is_some_and(|to| self.next_sequence() >= Some(to)) {
                self.lane.close();
                return Ok(None);
            }
            if let Some(next) = self.received.pop_front() {
                self.relative_start = None;
                self.remaining.from = StreamStart::Sequence(next.sequence.saturating_add(1));
                self.remaining.count = self.remaining.count.map(|count| count.saturating_sub(1));
                self.remaining.min_lsn = Some(next.record.lsn.next());
                // A branch inherits records that are older than its creation.
                self.next_lsn = next.record.lsn.max(self.remaining.id.unwrap_or_default()).next();
                self.lane.reset_backoff();
                return Ok(Some(next));
            }
            if self.has_ended || self.remaining.count == Some(0) {
                self.lane.close();
                return Ok(None);
            }

            let Err(error) = self.receive_response(deadline).await else {
                if !self.lane.is_open() {
                    // The read starts again, perhaps after a long wait for records.
                    deadline = self.lane.cluster().deadline();
                }
                continue;
            };
            // Boxed, because this large future would otherwise be part of every call.
            let error = Box::pin(self.blame_history(error)).await;
            if self.restart_if_trimmed(&error) {
                continue;
            }
            match self.client.redirect_target(&error) {
                Some(cluster) if self.redirects_left > 0 => {
                    self.lane = ReadLane::start(cluster).await?;
                    self.redirects_left -= 1;
                }
                _ => {
                    let at_end = if self.remaining.follows { AtEnd::Wait } else { AtEnd::Stop };
                    self.lane.handle_failure(error, at_end, &mut deadline).await?;
                }
            }
        }
    }

    /// After the last record: the offset of the next record, if an open Kafka transaction has kept
    /// the read from returning it. This needs no leader.
    ///
    /// # Errors
    /// As for [`next_record`](Self::next_record).
    pub async fn open_transaction(&self) -> Result<Option<u64>, ClientError> {
        let is_at_end = self.has_ended && self.received.is_empty();
        if !self.stable || !is_at_end || self.remaining.count == Some(0) {
            return Ok(None);
        }
        let StreamRead { ref stream, id, from, min_lsn, .. } = self.remaining;
        let first = StreamReadOptions::default().with_count(1);
        let rest = StreamReadOptions { start: from, id, min_lsn, to: self.to, ..first };

        let mut unstable = self.client.read_stream(stream, rest.clone().with_stable(false)).await?;
        let Some(next) = unstable.next_record().await? else { return Ok(None) };
        // That record may simply be newer than the end of the read. A transaction holds it back
        // only if a stable read still does not return it.
        let mut stable = self.client.read_stream(stream, rest.after(next.record.lsn)).await?;
        Ok(stable.next_record().await?.is_none().then_some(next.sequence))
    }

    /// Requests the relative start again, if `error` says that a trim has removed the record that
    /// it resolved to (STREAM-READER-3). Returns whether it did.
    fn restart_if_trimmed(&mut self, error: &ClientError) -> bool {
        let (Some(start), ClientError::Stream(StreamError::OutOfRange { sequence, range, .. })) =
            (self.relative_start, error)
        else {
            return false;
        };
        // A trim moves the start forward. If the same offset fails twice, the cause is another one.
        if *sequence >= range.start || Some(*sequence) <= self.trimmed_start {
            return false;
        }
        self.trimmed_start = Some(*sequence);
        self.lane.close();
        self.remaining.from = start;
        // The reader has no position until the next lane gives it one.
        self.history = History::default();
        self.next_lsn = Lsn::NONE;
        true
    }

    /// After a refusal, or a server with another history: asks the leader whether records before
    /// the reader's position were replaced. If so, returns `HistoryChanged` with the offset to
    /// resume at, and otherwise `error` (STREAM-READER-2).
    async fn blame_history(&mut self, error: ClientError) -> ClientError {
        let at_server = self.divergence_at_server.take();
        let is_refusal =
            matches!(error.kind(), ErrorKind::Stream | ErrorKind::HistoryChanged { .. });
        let (Some(id), Some(next_offset)) = (self.remaining.id, self.next_sequence()) else {
            return error;
        };
        if self.history.is_unknown() || !(is_refusal || at_server.is_some()) {
            return error;
        }

        // If this future is dropped, the next call must not use the rest of the lane.
        self.lane.close();
        let cluster = self.lane.cluster();
        let divergence = cluster.divergence_at_leader(&self.history, self.next_lsn);
        let Ok(Some(divergence_lsn)) = divergence.await else { return error };
        let stream = &self.remaining.stream;
        let wanted = ResumeOffset { stream: stream.clone(), id, divergence_lsn };
        match cluster.resume_offset(wanted).await {
            Ok(offset) => {
                ClientError::permanent(stream_changed_message(stream, offset.min(next_offset)))
            }
            Err(error) => error,
        }
    }

    /// Handles the next response. Opens a lane and sends the request first, if no lane is open.
    #[inline(never)]
    fn receive_response(&mut self, deadline: Instant) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            if !self.lane.is_open() {
                self.lane.open(deadline).await?;
                self.next_on_lane = None;
                let read = self.remaining.clone();
                let request = ReadWithHoles { read, to: self.to, stable: self.stable };
                self.lane.send(&Request::json(JsonRequest::ReadWithHoles(request)));
            }

            let waits_for_new_records = self.remaining.follows && self.next_on_lane.is_some();
            let deadline = if waits_for_new_records { None } else { Some(deadline) };
            match self.lane.response(deadline).await? {
                Response::Json(text) => self.handle_first_response(&text)?,
                Response::Records(records) => self.handle_records(records)?,
                Response::End(_) => {
                    self.has_ended = true;
                    // The read may have ended in a hole.
                    if let Some(sequence) = self.next_on_lane {
                        self.remaining.from = StreamStart::Sequence(sequence);
                    }
                }
                _ => {
                    return Err(ClientError::retryable(
                        "the server sent an unexpected response to a read",
                    ));
                }
            }
            Ok(())
        })
    }

    /// Checks that the server begins with the expected record of the expected stream and history.
    fn handle_first_response(&mut self, text: &str) -> Result<(), ClientError> {
        let wrong_start =
            || ClientError::retryable("the server started the read at an unexpected record");
        let ReadOpening { start: read_start, history, next_lsn } =
            serde_json::from_str(text).map_err(|_| wrong_start())?;
        self.divergence_at_server = history.divergence_from(&self.history, self.next_lsn);
        if self.divergence_at_server.is_some() {
            return Err(server_lacks_history());
        }
        if self.next_sequence().is_some_and(|next| next != read_start.first_sequence) {
            return Err(wrong_start());
        }
        if self.remaining.id.is_some_and(|id| id != read_start.id) {
            return Err(ClientError::Stream(StreamError::Deleted(self.remaining.stream.clone())));
        }

        self.history.move_to(history, self.next_lsn);
        if self.next_lsn == Lsn::NONE {
            self.next_lsn = next_lsn;
        }
        // Ids and LSNs are valid in one log only, so from now on the reader stays in this log.
        self.redirects_left = 0;
        self.remaining.id = Some(read_start.id);
        self.remaining.from = StreamStart::Sequence(read_start.first_sequence);
        self.next_on_lane = Some(read_start.first_sequence);
        Ok(())
    }

    fn handle_records(&mut self, records: Vec<WireRecord>) -> Result<(), ClientError> {
        let Some(sequence) = &mut self.next_on_lane else {
            return Err(ClientError::retryable(
                "the server sent records before it reported their starting offset",
            ));
        };
        let mut decoded = VecDeque::with_capacity(records.len());
        for record in records {
            match hole_of(&record) {
                None if !self.history.accepts_committed(record.lsn, record.epoch) => {
                    // The next lane begins with a history that has the epoch of this record.
                    self.lane.close();
                    break;
                }
                None => {
                    decoded.push_back(StreamRecord::new(*sequence, Record::decode(record)?));
                    *sequence = sequence.saturating_add(1);
                }
                Some(hole) if hole.start == *sequence && !hole.is_empty() => {
                    *sequence = hole.end;
                }
                Some(_) => {
                    return Err(ClientError::retryable("the server skipped unexpected offsets"));
                }
            }
        }
        self.received = decoded;
        Ok(())
    }
}
