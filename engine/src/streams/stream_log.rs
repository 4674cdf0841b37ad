//! A log of many streams, as embedders hold it: a cluster of one.
//!
//! Owns [`StreamLog`]. `replica_streams` does the work, `background` what no caller waits for.
//!
//! Invariants
//!  S1. An append to several streams is in all of them or in none, also after a crash.
//!                                                    test `an_append_is_whole_after_a_power_cut`
//!                                                    in tests/streams
//!  S2. A refusal rests on durable records only.
//!      test `a_refusal_waits_for_what_it_rests_on` in tests/streams

use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::append::{StreamAppend, check_json};
use super::background::Background;
use super::error::StreamError;
use super::reading::{StreamRecords, StreamTail};
use super::replica_streams::{Placed, Push, Pushed, ReplicaStreams, place};
use super::settings::StreamSettings;
use super::shared::LiveTable;
use super::table::{ConsumerInfo, StreamInfo, StreamTable};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::bytes::to_u32;
use crate::format::stream_runs::StreamRun;
use crate::format::version::LEVEL_STREAMS;
use crate::log::Ticket;
use crate::log::shared::LogShared;
use crate::read::Waiter;
use crate::wal::commit::Commit;
use crate::{AppendError, Config, Log, Lsn, RecoveryReport};

/// Changes of the table that are settled together.
const UNSETTLED_MAX: usize = 1024;

/// A directory with many named streams of records. One process writes to it, from any number of
/// threads and tasks.
///
/// Clones are cheap and are the same log. See the [module](crate::streams) for an example.
///
/// Old segments are dropped as [`Config::retain_bytes`] and [`Config::retain_seconds`] say, for all
/// streams together. By default everything is kept; [`StreamLog::drop_unused`] drops what no stream
/// needs.
#[derive(Clone, Debug)]
pub struct StreamLog {
    streams: Arc<ReplicaStreams>,
    background: Arc<Background>,
    recovery: Arc<RecoveryReport>,
}

/// Records on their way to the disk, with the sequence numbers that they will have.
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
    /// A log that has only records without streams can be opened too, and keeps them.
    ///
    /// # Errors
    /// [`StreamError::Open`], [`StreamError::AnotherState`], [`StreamError::NoTable`] or
    /// [`StreamError::Newer`].
    pub fn open(directory: impl AsRef<Path>, config: Config) -> Result<StreamLog, StreamError> {
        StreamLog::start(Log::open(directory, of_streams(config))?)
    }

    /// Like [`StreamLog::open`], on any disk and without threads; see [`Log::open_on`].
    ///
    /// # Errors
    /// As for [`StreamLog::open`].
    pub fn open_on(disk: Arc<dyn Disk>, config: Config) -> Result<StreamLog, StreamError> {
        StreamLog::start(Log::open_on(disk, of_streams(config))?)
    }

    /// Opens the streams on any disk, with the threads that [`StreamLog::open`] has.
    ///
    /// # Errors
    /// As for [`StreamLog::open`].
    pub fn open_with_threads_on(
        disk: Arc<dyn Disk>,
        config: Config,
    ) -> Result<StreamLog, StreamError> {
        StreamLog::start(Log::open_with_threads_on(disk, of_streams(config))?)
    }

    fn start((log, recovery): (Log, RecoveryReport)) -> Result<StreamLog, StreamError> {
        let streams = Arc::new(ReplicaStreams::of(&log)?);
        streams.lead(log.shared().epoch())?;
        let background = Background::start(&streams).map_err(OpenError::from)?;
        Ok(StreamLog { streams, background: Arc::new(background), recovery: Arc::new(recovery) })
    }

    /// What happened to the log when it was opened.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.recovery
    }

    /// The log under the streams. Its records include those of all streams, and the operations on
    /// them. Records that are appended to it directly belong to no stream. Do not truncate it while
    /// this is open.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.streams.log
    }

    /// Creates a stream. It exists durably when this returns.
    ///
    /// The first stream of a log makes it unreadable for versions that know no streams.
    ///
    /// # Errors
    /// [`StreamError::Name`], [`StreamError::Exists`], [`StreamError::Setting`] or
    /// [`StreamError::TooMany`].
    pub fn create(&self, stream: &str, settings: StreamSettings) -> Result<(), StreamError> {
        self.change(StreamAppend::to(stream).creating_new(settings))
    }

    /// Appends records to a stream, all or none. They are durable when this returns their sequence
    /// numbers.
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
        let (sequences, (_, commit)) = self.push(stream, records, LogShared::try_append)?;
        self.end(&commit)?;
        Ok(sequences)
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
        let (sequences, submitted) = self.push(stream, records, LogShared::try_submit)?;
        let ticket = Ticket::new(self.log().shared(), submitted, records.len());
        self.background.keep_up_inline();
        Ok(StreamTicket { ticket, sequences })
    }

    /// Appends to several streams, all or nothing: either all records are in their streams, or
    /// none, also after a crash. Returns the sequence numbers for each stream.
    ///
    /// # Errors
    /// That of the first stream that refuses its records; [`StreamError::Unexpected`] for a number
    /// that was not expected.
    pub fn append_all(&self, appends: &[StreamAppend<'_>]) -> Result<Vec<Range<u64>>, StreamError> {
        let shared = self.log().shared();
        shared.check_process().map_err(AppendError::Poisoned)?;
        if appends.iter().any(StreamAppend::may_begin_streams) {
            shared.raise_level(LEVEL_STREAMS)?;
        }
        let mut appends = Cow::Borrowed(appends);
        if appends.iter().any(StreamAppend::needs_preparation) {
            self.streams.prepare(appends.to_mut())?;
        }
        let push = LogShared::try_append;
        let places = loop {
            let refusals = shared.lock_state().refusals;
            let Placed { places, pushed } =
                self.admit(|live| place(live, shared, &appends, None, push))?;
            match pushed {
                Some(ticket) => self.end(&ticket.commit)?,
                // It may not be durable yet, and may still be refused.
                None if !self.is_durable(Lsn::MAX, refusals)? => continue,
                None => {}
            }
            break places;
        };
        Ok(places.into_iter().map(|place| place.sequences).collect())
    }

    /// Closes a stream: it takes no more records, and its readers get the end.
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

    /// Stores that a consumer of a stream has processed all records before `next`. To do so
    /// together with an append, use [`StreamAppend::committing`]. [`StreamLog::info`] has the
    /// positions of all consumers. Those that have not committed for 30 days give way to a new one
    /// if there are 1,000.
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
        self.settled(ReplicaStreams::log_consumers)
    }

    /// Whether streams and their records expire, as their settings say. After the log was restored
    /// or cut back, they do not until [`StreamLog::resume_expiry`]: otherwise the restored data
    /// could be gone at once.
    #[must_use]
    pub fn expires(&self) -> bool {
        self.streams.expires().0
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
        self.settled(|streams| streams.info(stream))?
    }

    /// Describes up to `max` streams whose names begin with `prefix`, by name. To get the next
    /// ones, pass the last name as `after`.
    ///
    /// # Errors
    /// [`StreamError::Append`] if the log has failed.
    pub fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, StreamError> {
        self.settled(|streams| streams.streams.list(prefix, after, max))?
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
    /// since 1970. That of the next record if there is none.
    ///
    /// # Errors
    /// As for [`StreamLog::read`].
    pub fn sequence_at_time(&self, stream: &str, time_ms: u64) -> Result<u64, StreamError> {
        self.streams.sequence_at_time(stream, time_ms)
    }

    /// Reads a stream from a sequence number on, and waits for new records.
    ///
    /// # Errors
    /// As for [`StreamLog::read`].
    pub fn tail(&self, stream: &str, sequence: u64) -> Result<StreamTail, StreamError> {
        Ok(StreamTail(Waiter::new(self.log().shared(), self.read(stream, sequence)?)))
    }

    /// Accepts that a repair gave up records of this log, and perhaps operations on streams:
    /// deleted streams may be back, and sequence numbers may be given again.
    ///
    /// # Errors
    /// [`StreamError::Append`].
    pub fn accept_loss(&self) -> Result<(), StreamError> {
        self.change(StreamAppend::to_log().accepting_loss())
    }

    /// Drops the segments before the first one that a stream or a [consumer of the
    /// log](StreamLog::commit_log) needs, and returns the first LSN kept. Records that belong to no
    /// stream are dropped with them. What was appended since the second newest checkpoint stays.
    ///
    /// # Errors
    /// [`StreamError::Change`].
    pub fn drop_unused(&self) -> Result<Lsn, StreamError> {
        self.background.checkpoint()?;
        let needed = |streams: &ReplicaStreams| streams.streams.look(StreamTable::first_needed_lsn);
        Ok(self.log().trim(self.settled(needed)?.min(self.log().durable_lsn()))?)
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
        Ok(self.log().clone().close()?)
    }

    fn end(&self, commit: &Arc<Commit>) -> Result<(), StreamError> {
        self.log().shared().end_append(commit)?;
        self.background.keep_up_inline();
        Ok(())
    }

    /// Gives records their place in a stream and in the log.
    fn push<R: AsRef<[u8]>>(
        &self,
        stream: &str,
        records: &[R],
        push: Push<R>,
    ) -> Result<(Range<u64>, Pushed), StreamError> {
        let shared = self.log().shared();
        let count = to_u32(records.len());
        self.admit(|live| {
            live.table.check_complete()?;
            let (slot, found) = live.table.find_open(stream)?;
            if found.settings().is_some_and(StreamSettings::is_json) {
                check_json(stream, records)?;
            }
            let stream_id = found.id;
            let first_sequence = found.next_sequence;
            let runs = [
                StreamRun::Records { stream_id, first_sequence }.over(0, count),
                StreamRun::Append.over(0, count),
            ];
            let runs = if count > 1 { &runs[..] } else { &runs[..1] };
            let Some((first, pushed)) = push(shared, records, runs, Some(live.refusals))? else {
                return Ok(None);
            };
            let lengths = records.iter().map(|record| record.as_ref().len());
            live.table.take_records(slot, first, first_sequence, lengths);
            live.table.advance(first.plus(count.into()));
            Ok(Some((first_sequence..first_sequence + u64::from(count), (first, pushed))))
        })
    }

    /// Repeats an attempt until the log has room for its records.
    fn admit<T>(
        &self,
        mut attempt: impl FnMut(&mut LiveTable) -> Result<Option<T>, StreamError>,
    ) -> Result<T, StreamError> {
        let shared = self.log().shared();
        shared.check_process().map_err(AppendError::Poisoned)?;
        loop {
            let mut live = self.streams.streams.lock();
            if live.table.unsettled() >= UNSETTLED_MAX {
                // Read first: what is refused later may be replaced by other records.
                let durable_lsn = shared.progress.durable_lsn();
                live.note_refused(shared);
                live.table.settle(durable_lsn);
            }
            let refused = match attempt(&mut live) {
                Ok(Some(done)) => return Ok(done),
                Ok(None) => {
                    drop(live);
                    shared.wait_for_room()?;
                    continue;
                }
                Err(_) if live.note_refused(shared) => continue,
                Err(refused) => refused,
            };
            let end_lsn = live.table.end_lsn();
            let refusals = live.refusals;
            drop(live);
            if self.is_durable(end_lsn, refusals)? {
                return Err(refused);
            }
        }
    }

    /// Looks at the streams, and waits until the answer rests on durable records only.
    fn settled<T>(&self, look: impl Fn(&ReplicaStreams) -> (T, Lsn)) -> Result<T, StreamError> {
        loop {
            let refusals = {
                let mut live = self.streams.streams.lock();
                live.note_refused(self.log().shared());
                live.refusals
            };
            let (found, end_lsn) = look(&self.streams);
            if self.is_durable(end_lsn, refusals)? {
                return Ok(found);
            }
        }
    }

    /// Waits until all records below an LSN are durable. Returns false if the log has refused some
    /// since `refusals`.
    fn is_durable(&self, end_lsn: Lsn, refusals: u64) -> Result<bool, StreamError> {
        let shared = self.log().shared();
        let is_there = end_lsn <= shared.progress.durable_lsn();
        let synced = if is_there { Ok(end_lsn) } else { self.log().sync() };
        if shared.lock_state().refusals != refusals {
            return Ok(false);
        }
        synced?;
        Ok(true)
    }

    fn change(&self, change: StreamAppend<'_>) -> Result<(), StreamError> {
        self.append_all(&[change]).map(drop)
    }
}

fn of_streams(config: Config) -> Config {
    // Streams whose creating records are gone are only in a checkpoint.
    Config { trim_needs_checkpoint: true, ..config }
}
