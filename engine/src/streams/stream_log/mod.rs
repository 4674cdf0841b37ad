//! [`StreamLog`]: a log of many streams for a program that embeds the engine.
//!
//! It works like a cluster of one node that is always the leader. `replica_streams` implements the
//! calls without blocking, and `background` runs the maintenance. `waiting` adds the blocking: it
//! waits for capacity in the log, and until every record that a result depends on is durable.
//! `fast_path` appends plain records without the planner.
//!
//! Invariants, with tests in tests/streams
//!  STREAM-LOG-1. An append to several streams is atomic, also across a crash.
//!     Test: `an_append_is_whole_after_a_power_cut`.
//!  STREAM-LOG-2. An append fails a condition only because of durable records, never because of
//!     records that may still be rolled back.
//!     Test: `a_refusal_waits_for_what_it_rests_on`.

mod async_api;
mod background;
mod cleaning;
mod compacting;
mod erasing_keys;
mod fast_path;
mod waiting;

use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use self::background::Background;
use self::fast_path::{Accepted, FastPath};
use self::waiting::Waited;
use super::append::new_record::NewRecord;
use super::append::{Admitted, StreamAppend, Writing, admit_append};
use super::error::StreamError;
use super::operation::settings::StreamSettings;
use super::reading::{StreamRecords, StreamTail};
use super::replica_streams::ReplicaStreams;
use super::shared::LiveTable;
use super::table::{ConsumerInfo, StreamInfo, StreamTable};
use crate::disk::Disk;
use crate::error::{AppendError, OpenError};
use crate::format::version::FormatLevel;
use crate::log::shared::LogShared;
use crate::log::{Manager, Ticket};
use crate::read::Waiter;
use crate::{Config, Log, Lsn, RecoveryReport};

/// A directory with many named streams of records. One process writes to it, from any number of
/// threads and tasks.
///
/// Clones are cheap and share the same log. See the [module](crate::streams) for an example.
///
/// Old segments are dropped according to [`Config::retain_bytes`] and [`Config::retain_seconds`],
/// for all streams together. By default everything is kept; [`StreamLog::drop_unused`] drops what
/// no stream needs.
#[derive(Clone, Debug)]
pub struct StreamLog {
    streams: Arc<ReplicaStreams>,
    background: Arc<Background>,
    recovery: Arc<RecoveryReport>,
    /// The handle of the program, which differs for each clone.
    log: Log,
}

/// Records that are not durable yet, with the sequence numbers that they will have.
///
/// Wait with [`StreamTicket::wait`], or `.await` it in any runtime.
#[derive(Debug)]
#[must_use = "the records are durable only when the ticket says so"]
pub struct StreamTicket {
    ticket: Ticket,
    sequences: Range<u64>,
}

impl StreamTicket {
    /// Waits until the records are durable, and returns their sequence numbers.
    ///
    /// # Errors
    /// As for [`StreamLog::append`].
    pub fn wait(self) -> Result<Range<u64>, StreamError> {
        self.ticket.wait()?;
        Ok(self.sequences)
    }
}

impl Future for StreamTicket {
    type Output = Result<Range<u64>, StreamError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        ready!(Pin::new(&mut self.ticket).poll(context))?;
        Poll::Ready(Ok(self.sequences.clone()))
    }
}

impl StreamLog {
    /// Opens the streams in a directory. With [`Config::create`], creates the log if there is none.
    /// An existing log without streams can be opened too, and keeps its records.
    ///
    /// # Errors
    /// [`StreamError::Open`], [`StreamError::AnotherState`], [`StreamError::NoTable`] or
    /// [`StreamError::Newer`].
    pub fn open(directory: impl AsRef<Path>, config: Config) -> Result<StreamLog, StreamError> {
        let (log, recovery) = Log::open(directory, config_for_streams(config))?;
        StreamLog::start(&log, recovery)
    }

    /// Like [`StreamLog::open`], on any disk and without threads; see [`Log::open_on`].
    ///
    /// # Errors
    /// As for [`StreamLog::open`].
    pub fn open_on(disk: Arc<dyn Disk>, config: Config) -> Result<StreamLog, StreamError> {
        let (log, recovery) = Log::open_on(disk, config_for_streams(config))?;
        StreamLog::start(&log, recovery)
    }

    /// Opens the streams on any disk, with the threads that [`StreamLog::open`] has.
    ///
    /// # Errors
    /// As for [`StreamLog::open`].
    pub fn open_with_threads_on(
        disk: Arc<dyn Disk>,
        config: Config,
    ) -> Result<StreamLog, StreamError> {
        let (log, recovery) = Log::open_with_threads_on(disk, config_for_streams(config))?;
        StreamLog::start(&log, recovery)
    }

    fn start(log: &Log, recovery: RecoveryReport) -> Result<StreamLog, StreamError> {
        let streams = Arc::new(ReplicaStreams::of(log)?);
        streams.lead(log.shared().superblock.epoch())?;
        let background = Background::start(&streams).map_err(OpenError::from)?;
        let log = StreamLog {
            streams,
            background: Arc::new(background),
            recovery: Arc::new(recovery),
            log: log.managed_by(Manager::StreamLog),
        };
        if log.streams.needs_compaction_turned_on() {
            match log.change(StreamAppend::to_log().compacting()) {
                // The log has to open, so that the operator can accept the loss.
                Ok(()) | Err(StreamError::Lost(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(log)
    }

    /// What happened to the log when it was opened.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.recovery
    }

    /// The log under the streams. Its records include those of all streams, and the operations on
    /// them. Records that are appended to it directly belong to no stream.
    ///
    /// The streams are stored in the checkpoints, and cannot follow a truncation. So this handle
    /// and its clones refuse [`Log::checkpoint`], [`Log::checkpoint_unless_taken`] and
    /// [`Log::truncate`] with [`ChangeError::Managed`](crate::ChangeError::Managed).
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    #[cfg(test)]
    pub(super) fn replica_streams(&self) -> &ReplicaStreams {
        &self.streams
    }

    /// Creates a stream. It exists durably when this returns.
    ///
    /// # Errors
    /// [`StreamError::Name`], [`StreamError::Exists`], [`StreamError::Setting`] or
    /// [`StreamError::TooMany`].
    pub fn create(&self, stream: &str, settings: StreamSettings) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).creating_new(settings))
    }

    /// Appends records to a stream atomically, and returns their sequence numbers when they are
    /// durable.
    ///
    /// ```
    /// # use cairnlog_engine::streams::{StreamError, StreamLog};
    /// # fn example(log: &StreamLog) -> Result<(), StreamError> {
    /// let sequences = log.append("orders/eu", &["two apples", "a pear"])?;
    /// println!("the first one has number {}", sequences.start);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StreamError::Unknown`], [`StreamError::Deleted`] or [`StreamError::Closed`], or
    /// [`StreamError::Append`].
    pub fn append<R: AsRef<[u8]>>(
        &self,
        stream: &str,
        records: &[R],
    ) -> Result<Range<u64>, StreamError> {
        match self.append_without_plan(stream, records, LogShared::try_append)? {
            FastPath::Accepted(accepted) => {
                self.wait_for_commit(&accepted.commit)?;
                Ok(accepted.sequences)
            }
            FastPath::NeedsPlan => {
                self.submit_part(StreamAppend::to(stream).records(records))?.wait()
            }
        }
    }

    /// Like [`StreamLog::append`], but returns a ticket without waiting for the disk.
    ///
    /// # Errors
    /// As for [`StreamLog::append`]. Errors of the write are reported by the ticket.
    pub fn submit<R: AsRef<[u8]>>(
        &self,
        stream: &str,
        records: &[R],
    ) -> Result<StreamTicket, StreamError> {
        match self.append_without_plan(stream, records, LogShared::try_submit)? {
            FastPath::Accepted(Accepted { sequences, first_lsn, commit }) => {
                let ticket = Ticket::new(self.log().shared(), (first_lsn, commit), records.len());
                self.background.run_inline_if_threadless();
                Ok(StreamTicket { ticket, sequences })
            }
            FastPath::NeedsPlan => self.submit_part(StreamAppend::to(stream).records(records)),
        }
    }

    /// Like [`StreamLog::submit`], for records with keys, headers or timestamps.
    ///
    /// # Errors
    /// As for [`StreamLog::submit`], and [`StreamError::InvalidRecord`].
    pub fn submit_whole<'a>(
        &self,
        stream: &'a str,
        records: impl IntoIterator<Item = NewRecord<'a>>,
    ) -> Result<StreamTicket, StreamError> {
        let mut part = StreamAppend::to(stream);
        for record in records {
            part.push_whole(&record);
        }
        self.submit_part(part)
    }

    /// Submits the records of one part through the planner.
    fn submit_part(&self, part: StreamAppend<'_>) -> Result<StreamTicket, StreamError> {
        let Admitted::Appended { ticket, mut positions } =
            self.admit_all(&[part], Writing::ByCommitThread)?
        else {
            return Err(AppendError::Empty.into());
        };
        self.background.run_inline_if_threadless();
        Ok(StreamTicket { ticket, sequences: positions.swap_remove(0).sequences })
    }

    /// Appends to several streams atomically: either all records are in their streams, or
    /// none, also after a crash. Returns the sequence numbers for each stream.
    ///
    /// # Errors
    /// The error of the first stream that refuses its part, such as [`StreamError::Unexpected`].
    pub fn append_all(&self, appends: &[StreamAppend<'_>]) -> Result<Vec<Range<u64>>, StreamError> {
        let positions = match self.admit_all(appends, Writing::ByCaller)? {
            Admitted::Appended { ticket, positions } => {
                self.wait_for_commit(&ticket.commit)?;
                positions
            }
            Admitted::Noop { positions } => positions,
        };
        Ok(positions.into_iter().map(|position| position.sequences).collect())
    }

    /// Passes an append to the log. If it changes nothing, waits until that result is final.
    pub(super) fn admit_all(
        &self,
        appends: &[StreamAppend<'_>],
        writing: Writing,
    ) -> Result<Admitted, StreamError> {
        let shared = self.log().shared();
        shared.health.check_process().map_err(AppendError::Poisoned)?;
        if appends.iter().any(StreamAppend::may_begin_streams) {
            shared.raise_level(FormatLevel::WITH_STREAMS)?;
        }
        let mut appends = Cow::Borrowed(appends);
        if appends.iter().any(StreamAppend::needs_preparation) {
            self.streams.prepare(appends.to_mut())?;
        }

        let caller = self.log.caller();
        loop {
            let known_refusals = shared.state.lock().refusal_count();
            let attempt =
                |live: &mut LiveTable| admit_append(live, shared, &appends, None, caller, writing);
            let admitted = match self.retry_until_admitted(attempt) {
                Err(StreamError::Unprepared(prerequisite)) => {
                    self.streams.fulfill(prerequisite)?;
                    continue;
                }
                admitted => admitted?,
            };
            // For a duplicate, the original append may not be durable yet, and could still be
            // rolled back. Wait for it, and plan again if there was a rollback.
            let is_noop = matches!(admitted, Admitted::Noop { .. });
            if !is_noop || self.wait_until_durable(Lsn::MAX, known_refusals)? == Waited::Durable {
                return Ok(admitted);
            }
        }
    }

    /// Closes a stream: it accepts no more records, and its tails end after its last record.
    ///
    /// # Errors
    /// As for [`StreamLog::append`].
    pub fn close_stream(&self, stream: &str) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).closing())
    }

    /// Removes the records of a stream before this sequence number.
    ///
    /// # Errors
    /// [`StreamError::Unknown`], [`StreamError::Deleted`], or [`StreamError::OutOfRange`] past the
    /// end of the stream.
    pub fn trim(&self, stream: &str, first_sequence: u64) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).trimming(first_sequence))
    }

    /// Deletes a stream with its records. Its name can be used again.
    ///
    /// # Errors
    /// [`StreamError::Unknown`] or [`StreamError::Deleted`].
    pub fn delete(&self, stream: &str) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).deleting())
    }

    /// Replaces the settings of a stream.
    ///
    /// # Errors
    /// [`StreamError::Unknown`], [`StreamError::Deleted`] or [`StreamError::Setting`].
    pub fn set(&self, stream: &str, settings: StreamSettings) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).setting(settings))
    }

    /// Commits the position of a consumer of a stream: the consumer has processed all records
    /// before `next`. To do so together with an append, use [`StreamAppend::committing`].
    /// [`StreamLog::info`] returns the positions of all consumers. If a stream has 1,000 consumers,
    /// a new one replaces those that have not committed for 30 days.
    ///
    /// # Errors
    /// [`StreamError::Client`], [`StreamError::OutOfRange`], [`StreamError::TooManyConsumers`], or
    /// as for [`StreamLog::info`].
    pub fn commit(&self, stream: &str, consumer: &str, next: u64) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).committing(consumer, next))
    }

    /// Removes a consumer of a stream. Does nothing if there is none.
    ///
    /// # Errors
    /// As for [`StreamLog::info`].
    pub fn remove_consumer(&self, stream: &str, consumer: &str) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).removing_consumer(consumer))
    }

    /// Like [`StreamLog::commit`], for a consumer of the whole log: it has processed all records
    /// before this LSN.
    ///
    /// # Errors
    /// As for [`StreamLog::commit`].
    pub fn commit_log(&self, consumer: &str, next_lsn: Lsn) -> Result<(), StreamError> {
        self.change(StreamAppend::to_log().committing(consumer, next_lsn.get()))
    }

    /// The consumers of the whole log.
    ///
    /// # Errors
    /// [`StreamError::Append`] if the log has failed.
    pub fn log_consumers(&self) -> Result<Vec<ConsumerInfo>, StreamError> {
        self.query_durable(ReplicaStreams::log_consumers)
    }

    /// Whether time-based expiry is in effect. After a restore or a truncation, expiry is paused
    /// until [`StreamLog::resume_expiry`], so that the restored data is not deleted immediately.
    #[must_use]
    pub fn expires(&self) -> bool {
        let (expires, _) = self.streams.expires();
        expires
    }

    /// Lets streams and their records expire again.
    ///
    /// # Errors
    /// [`StreamError::Append`].
    pub fn resume_expiry(&self) -> Result<(), StreamError> {
        self.change(StreamAppend::to_log().resuming_expiry())
    }

    /// Describes a stream.
    ///
    /// # Errors
    /// [`StreamError::Unknown`] or [`StreamError::Deleted`].
    pub fn info(&self, stream: &str) -> Result<StreamInfo, StreamError> {
        self.query_durable(|streams| streams.info(stream))?
    }

    /// Describes up to `max` streams whose names begin with `prefix`, in name order. To get the
    /// next page, pass the last name as `after`.
    ///
    /// # Errors
    /// [`StreamError::Append`] if the log has failed.
    pub fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, StreamError> {
        self.query_durable(|streams| streams.streams.list(prefix, after, max))?
    }

    /// Number of streams.
    #[must_use]
    pub fn stream_count(&self) -> usize {
        self.streams.stream_count()
    }

    /// Reads a stream from a sequence number on, up to its newest durable record.
    ///
    /// # Errors
    /// [`StreamError::Unknown`], [`StreamError::Deleted`] or [`StreamError::OutOfRange`].
    pub fn read(&self, stream: &str, sequence: u64) -> Result<StreamRecords, StreamError> {
        self.streams.read(stream, sequence)
    }

    /// The number of the first record that was appended at or after a time, in milliseconds
    /// since 1970. If there is none, the number that the next record gets.
    ///
    /// # Errors
    /// As for [`StreamLog::read`].
    pub fn sequence_at_time(&self, stream: &str, time_ms: u64) -> Result<u64, StreamError> {
        self.streams.sequence_at_time(stream, time_ms)
    }

    /// The number of the first record whose [stream time](super::Envelope::stream_time_ms) is at
    /// least `timestamp`. If there is none, the number that the next record gets.
    ///
    /// # Errors
    /// As for [`StreamLog::read`].
    pub fn sequence_at_timestamp(&self, stream: &str, timestamp: u64) -> Result<u64, StreamError> {
        self.streams.sequence_at_timestamp(stream, timestamp)
    }

    /// Reads a stream from a sequence number on, and waits for new records.
    ///
    /// # Errors
    /// As for [`StreamLog::read`].
    pub fn tail(&self, stream: &str, sequence: u64) -> Result<StreamTail, StreamError> {
        Ok(StreamTail(Waiter::new(self.log().shared(), self.read(stream, sequence)?)))
    }

    /// Accepts that a repair discarded records of this log, possibly including operations on
    /// streams: deleted streams may reappear, and sequence numbers may be assigned again.
    ///
    /// # Errors
    /// [`StreamError::Append`].
    pub fn accept_loss(&self) -> Result<(), StreamError> {
        self.change(StreamAppend::to_log().accepting_loss())
    }

    /// Drops the segments before the first one that a stream or a [consumer of the
    /// log](StreamLog::commit_log) needs, and returns the first LSN kept. Records that belong to no
    /// stream are dropped with them. Records appended since the second newest checkpoint are always
    /// kept.
    ///
    /// # Errors
    /// [`StreamError::Change`].
    pub fn drop_unused(&self) -> Result<Lsn, StreamError> {
        self.background.checkpoint()?;
        let needed_lsn = self.query_durable(|replica| {
            replica.streams.with_table_and_lsn(StreamTable::first_needed_lsn)
        })?;
        Ok(self.log().trim(needed_lsn.min(self.log().durable_lsn()))?)
    }

    /// Saves the state of all streams, so that the next open reads only the records after this. The
    /// log also does this by itself, after each 16 MiB, and when it is closed.
    ///
    /// # Errors
    /// [`StreamError::Change`] or [`StreamError::Append`]. Earlier checkpoints are still there.
    pub fn checkpoint(&self) -> Result<(), StreamError> {
        self.background.checkpoint()
    }

    /// Makes all appended records durable and closes the log, for every clone.
    ///
    /// # Errors
    /// The reason why the last records may not be durable.
    pub fn close(self) -> Result<(), StreamError> {
        self.background.stop();
        Ok(self.log.shut_down()?)
    }

    fn change(&self, change: StreamAppend<'_>) -> Result<(), StreamError> {
        self.append_all(&[change])?;
        Ok(())
    }
}

/// # For servers
///
/// These methods may change in any release.
impl StreamLog {
    /// Takes the checkpoints that let a trim drop all segments before the one with the last record.
    ///
    /// # Errors
    /// As for [`StreamLog::checkpoint`], or the records cannot be read.
    pub fn checkpoint_for_trim(&self) -> Result<(), StreamError> {
        self.background.checkpoint_for_trim()
    }
}

fn config_for_streams(config: Config) -> Config {
    // Once the record that created a stream is dropped, the stream exists only in checkpoints. So
    // no segment may be dropped before a checkpoint covers it.
    Config { trim_needs_checkpoint: true, ..config }
}
