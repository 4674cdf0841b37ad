//! The streams of a log that this process writes: those of a replica, or of a directory, which is a
//! cluster of one.
//!
//! The table of a follower has the committed records only, so a truncation does not change it. That
//! of a leader goes to the end of the log, because it decides about appends. What is not committed
//! is taken back when the replica leads no more.
//!
//! An append is checked, its records get their LSNs, and the table takes them, all under one lock.
//! Waiting for room and for the disk comes before or after that.
//!
//! Invariants
//!  R1. The table never keeps a record that the log has lost.
//!      test `no_promise_is_broken` in replication/tests/cluster.rs
//!  R2. Readers get committed records only. see `Streams::end_lsn`
//!
//! Threads: any. No call waits for the disk while it holds the table, except
//! [`ReplicaStreams::follow`] on a follower.

use std::borrow::Cow;
use std::io::{self, BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::append::{Plan, StreamAppend, StreamPlace};
use super::error::StreamError;
use super::expiry::{StreamUse, Usage, line_of};
use super::index::ENTRIES_IN_MEMORY;
use super::logs::LogList;
use super::operation::Operation;
use super::reading::StreamRecords;
use super::reclaim::DeadFront;
use super::shared::{LiveTable, Streams, follow, places_of, stored_table};
use super::summary::Looked;
use super::table::{ConsumerInfo, StreamInfo, StreamTable};
use crate::error::{AppendError, ChangeError, IoFailure, ReadError};
use crate::format::batch::ProducerRun;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::format::version::LEVEL_STREAMS;
use crate::log::run_of;
use crate::log::shared::LogShared;
use crate::read::{Records, View};
use crate::replica::Replica;
use crate::sync::plain::{Mutex, MutexGuard};
use crate::wal::commit::Commit;
use crate::{Epoch, Log, Lsn, LsnRange, Ticket};

/// Bytes of batches after which a file of the index is due.
const INDEX_BYTES: u64 = 16 << 20;
/// See [`ReplicaStreams::changes`].
const LOOKED_BYTES: usize = 16 << 20;

/// See the module documentation.
#[derive(Debug)]
pub struct ReplicaStreams {
    pub(super) log: Log,
    pub(super) streams: Arc<Streams>,
    /// Only of a leader. Taken with the lock on the table, or alone.
    pub(super) usage: Mutex<Usage>,
    pub(super) looked: Mutex<Looked>,
    pub(super) dead_front: Mutex<DeadFront>,
    /// Length of the batches written when the last file of the index was written.
    indexed_bytes: Mutex<u64>,
    /// See [`ReplicaStreams::expect_logs`].
    expects_logs: AtomicBool,
}

/// The result of [`ReplicaStreams::submit`].
#[derive(Debug)]
pub enum StreamSubmission {
    /// The records have their place in each stream.
    New(Ticket, Vec<StreamPlace>),
    /// The log has the append already, or it changes nothing. That is final once everything below
    /// this LSN is committed.
    Repeated(Vec<StreamPlace>, Lsn),
    /// A condition does not hold. That is final once everything below this LSN is committed.
    Refused(StreamError, Lsn),
    /// The log has no room at the moment.
    NoRoom,
}

/// A change that readers of a stream wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamChange<'a> {
    /// The stream with this id got records.
    Records(Lsn),
    /// The stream with this name was closed or deleted.
    Ended(&'a str),
    /// The position of a consumer of this stream has changed.
    Committed {
        /// The name of the stream.
        stream: &'a str,
        /// The consumer.
        consumer: &'a str,
        /// The first record that it has not processed.
        next: u64,
    },
}

impl ReplicaStreams {
    /// Reads the streams of a log from its newest checkpoint, and from the records since.
    ///
    /// # Errors
    /// As for [`StreamLog::open`](super::StreamLog::open).
    pub fn open(replica: &Replica) -> Result<ReplicaStreams, StreamError> {
        ReplicaStreams::of(replica.log())
    }

    pub(super) fn of(log: &Log) -> Result<ReplicaStreams, StreamError> {
        let view = View::Live(Arc::clone(log.shared()));
        let log_id = log.shared().log_id;
        let streams = Streams::open(view, log_id, log.newest_checkpoint()?, log.has_streams())?;
        Ok(ReplicaStreams {
            log: log.clone(),
            streams: Arc::new(streams),
            usage: Mutex::default(),
            looked: Mutex::default(),
            dead_front: Mutex::default(),
            indexed_bytes: Mutex::default(),
            expects_logs: AtomicBool::new(false),
        })
    }

    fn shared(&self) -> &Arc<LogShared> {
        self.log.shared()
    }

    /// Whether the log has or had streams. Its checkpoints then begin with a table of them.
    #[must_use]
    pub fn are_on(replica: &Replica) -> bool {
        replica.log().has_streams()
    }

    /// Notes durably that the log has streams. Versions that know none cannot open it any more.
    ///
    /// # Errors
    /// The superblock cannot be written.
    pub fn switch_on(replica: &Replica) -> Result<(), ChangeError> {
        replica.log().shared().raise_level(LEVEL_STREAMS)
    }

    /// Takes the committed records into the table.
    ///
    /// # Errors
    /// The log cannot be read, or needs a newer version.
    pub fn follow(&self) -> Result<(), StreamError> {
        let mut live = self.streams.lock();
        let committed_lsn = self.streams.end_lsn();
        // Asked after the LSN was read: what is committed is then in this log.
        if self.still_leads(&mut live) {
            live.table.advance(committed_lsn);
            live.table.settle(committed_lsn);
            return Ok(());
        }
        self.take(&mut live, committed_lsn, true)
    }

    fn leads(&self, epoch: Epoch) -> bool {
        let shared = self.shared();
        // The log of a directory has no other writer.
        let is_only = || !shared.config.is_replica;
        let leads = || shared.epoch() == epoch && shared.lock_state().writer.leads();
        epoch != Epoch::NONE && (is_only() || leads())
    }

    /// Takes back what the log has refused, and what is not committed if this replica leads no
    /// more. Returns whether it leads.
    fn still_leads(&self, live: &mut LiveTable) -> bool {
        let leads = self.leads(live.led);
        if leads {
            live.note_refused(self.shared());
        } else {
            live.step_down();
        }
        leads
    }

    fn take(&self, live: &mut LiveTable, end_lsn: Lsn, is_final: bool) -> Result<(), StreamError> {
        let view = self.streams.view();
        if live.table.end_lsn() < view.first_lsn() {
            // The checkpoint of another replica has replaced the log.
            live.table = stored_table(&view, self.log.newest_checkpoint()?, true)?;
        }
        follow(&view, &mut live.table, end_lsn, is_final)
    }

    /// Lets the table go to the end of the log, for appends in an epoch that this replica leads.
    /// All earlier records are durable or refused.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::follow`].
    pub fn lead(&self, epoch: Epoch) -> Result<(), StreamError> {
        self.usage.lock().begin();
        // The table gets newer streams.
        self.looked.lock().next_ms = 0;
        // Without the lock of the table, because this may wait for the disk.
        let line = line_of(self.shared());
        let mut live = self.streams.lock();
        live.step_down();
        {
            let mut state = self.shared().lock_state();
            // Older refusals are about records that the table never had.
            state.refused_lsn = Lsn::MAX;
            live.refusals = state.refusals;
            live.led = epoch;
        }
        let taken = self.take(&mut live, self.streams.end_lsn(), true);
        let taken = taken.and_then(|()| self.take(&mut live, self.log.durable_lsn(), false));
        let expects_logs = live.table.rest.logs.is_some() || self.expects_logs.load(Relaxed);
        live.table.lineage = line.get(..8).unwrap_or_default().to_owned();
        live.table.line = expects_logs.then_some(line);
        taken.inspect_err(|_| live.step_down())
    }

    /// Looks up what an append needs to know. May read the disk if
    /// [`StreamAppend::needs_preparation`].
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn prepare(&self, appends: &mut [StreamAppend<'_>]) -> Result<(), StreamError> {
        appends.iter_mut().try_for_each(|append| append.prepare(&self.streams, self.shared()))
    }

    /// The committed list of logs; that of [`LogList::default`] if there is only log 1.
    #[must_use]
    pub fn logs(&self) -> Arc<LogList> {
        let committed_lsn = self.streams.end_lsn();
        let live = self.streams.lock();
        live.table.logs_at(committed_lsn).map(|logs| Arc::clone(&logs.list)).unwrap_or_default()
    }

    /// Whether this is the newest list that the log had. After the log was restored, cut back or
    /// promoted, it begins no stream until the newest list is stored again.
    #[must_use]
    pub fn has_newest_logs(&self) -> bool {
        let line = self.streams.lock().table.rest.logs.as_ref().map(|logs| logs.line.clone());
        // Without the lock, because this may wait for the disk.
        line.map_or(!self.expects_logs.load(Relaxed), |line| line == line_of(self.shared()))
    }

    /// Lets the log begin no stream before it has a list of logs, because there are others. Call it
    /// before [`ReplicaStreams::lead`].
    pub fn expect_logs(&self) {
        self.expects_logs.store(true, Relaxed);
    }

    /// The table, for appends in an epoch that this replica leads.
    pub(super) fn lock_led(&self, epoch: Epoch) -> Result<MutexGuard<'_, LiveTable>, StreamError> {
        let live = self.streams.lock();
        if live.led == epoch { Ok(live) } else { Err(AppendError::NotLeading.into()) }
    }

    /// Appends at the end of the log of a leader, without waiting. `number`: the producer and the
    /// number of this append.
    ///
    /// # Errors
    /// [`AppendError::NotLeading`], or the log failed.
    pub fn submit(
        &self,
        epoch: Epoch,
        appends: &[StreamAppend<'_>],
        number: Option<(u128, u64)>,
    ) -> Result<StreamSubmission, StreamError> {
        let run = |(producer_id, number)| run_of(producer_id, number, 1);
        let number = number.map(run).transpose()?;
        let mut live = self.lock_led(epoch)?;
        let names = || appends.iter().filter_map(StreamAppend::stream_name);
        for stream in names() {
            self.note_use_in(&mut live, stream, StreamUse::Look)?;
        }
        let placed = place(&mut live, self.shared(), appends, number, LogShared::try_submit);
        let rests_on = live.table.end_lsn();
        match placed {
            Ok(None) => Ok(StreamSubmission::NoRoom),
            Ok(Some(Placed { places, pushed: Some(ticket) })) => {
                // A refused append is no use of the stream.
                names().for_each(|stream| self.note_append(&live, stream));
                Ok(StreamSubmission::New(ticket, places))
            }
            Ok(Some(Placed { places, pushed: None })) => {
                Ok(StreamSubmission::Repeated(places, rests_on))
            }
            // The caller looks again at what it knows.
            Err(_) if live.note_refused(self.shared()) => Ok(StreamSubmission::NoRoom),
            Err(refused) if refused.is_refusal() => {
                Ok(StreamSubmission::Refused(refused, rests_on))
            }
            Err(error) => Err(error),
        }
    }

    /// The epoch up to whose end the table goes; `NONE` while it has committed records only.
    #[must_use]
    pub fn led(&self) -> Epoch {
        self.streams.lock().led
    }

    /// The LSNs of an append that the log has, and the places of its parts, which have so many
    /// records. Its first record has this LSN.
    ///
    /// # Errors
    /// The record cannot be read.
    pub fn places_at(
        &self,
        lsn: Lsn,
        counts: &[u32],
    ) -> Result<(LsnRange, Vec<StreamPlace>), StreamError> {
        let mut records = Records::new(self.streams.view(), lsn..Lsn::MAX)?;
        let missing = || ReadError::OutOfRange { lsn, range: self.streams.view().range() };
        let (header, batch) = records.next_batch()?.ok_or_else(missing)?;
        let is_append = |run: &ProducerRun| StreamRun::of(run) == Some(StreamRun::Append);
        let (whole, runs): (Vec<_>, Vec<_>) =
            stream_runs(&header, &batch).into_iter().partition(is_append);
        let mut next = u32::try_from(lsn.since(header.base_lsn)).unwrap_or(u32::MAX);
        let run_at = |runs: &[ProducerRun], record: u32| {
            let after = runs.partition_point(|run| run.first_record <= record);
            let run =
                runs[..after].last().filter(|run| record - run.first_record < run.record_count)?;
            Some((StreamRun::of(run)?, *run))
        };
        let records = run_at(&whole, next).map_or(1, |(_, append)| append.record_count);
        let mut places = Vec::new();
        for count in counts {
            if *count == 0 {
                places.push(StreamPlace::default());
                continue;
            }
            while matches!(run_at(&runs, next), Some((StreamRun::Operations, _))) {
                next += 1;
            }
            let lsn = header.base_lsn.plus(next.into());
            let first = match run_at(&runs, next) {
                Some((StreamRun::Records { first_sequence, .. }, run)) => {
                    first_sequence + u64::from(next - run.first_record)
                }
                // Records of the log itself.
                _ => lsn.get(),
            };
            let sequences = first..first + u64::from(*count);
            let last_lsn = lsn.plus(u64::from(*count) - 1);
            places.push(StreamPlace { sequences, last_lsn, request: None });
            next += count;
        }
        Ok((lsn..lsn.plus(records.into()), places))
    }

    /// Describes a stream. The answer is final once everything below the LSN is committed.
    ///
    /// # Errors
    /// [`StreamError::Unknown`] or [`StreamError::Deleted`].
    pub fn info(&self, stream: &str) -> (Result<StreamInfo, StreamError>, Lsn) {
        let (info, lsn) = self.streams.info(stream);
        let overruled = |table: &StreamTable| self.overruled(table.find(stream).ok()?.1);
        (info.map(|info| StreamInfo { overruled: self.streams.look(overruled).0, ..info }), lsn)
    }

    /// Whether there is a stream of this name. Never waits for the disk.
    #[must_use]
    pub fn has(&self, stream: &str) -> bool {
        self.streams.look(|table| table.find(stream).is_ok()).0
    }

    /// Lists streams like [`StreamLog::list`](super::StreamLog::list), and the LSN as for
    /// [`ReplicaStreams::info`].
    ///
    /// # Errors
    /// The index of streams cannot be read.
    pub fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<(Vec<StreamInfo>, Lsn), StreamError> {
        let (found, lsn) = self.streams.list(prefix, after, max);
        Ok((found?, lsn))
    }

    /// The consumers of the whole log, and the LSN as for [`ReplicaStreams::info`].
    #[must_use]
    pub fn log_consumers(&self) -> (Vec<ConsumerInfo>, Lsn) {
        self.streams.log_consumers()
    }

    /// Whether streams and their records expire, and the LSN as for [`ReplicaStreams::info`].
    #[must_use]
    pub fn expires(&self) -> (bool, Lsn) {
        let line = line_of(self.shared());
        self.streams.look(|table| table.expires_in(&line).unwrap_or(true))
    }

    /// Number of streams.
    #[must_use]
    pub fn stream_count(&self) -> usize {
        self.streams.lock().table.len()
    }

    /// The LSN of the record before a sequence number; `None` if the log does not have it, and 0
    /// for the first number.
    ///
    /// # Errors
    /// As for [`ReplicaStreams::info`], or the record cannot be read.
    pub fn lsn_before(&self, stream: &str, sequence: u64) -> Result<Option<Lsn>, StreamError> {
        let found = self.streams.lock().table.find(stream)?.1.clone();
        let Some(last) = sequence.checked_sub(1) else { return Ok(Some(Lsn::NONE)) };
        self.streams.lsn_of_record(&found, last)
    }

    /// Records below this LSN are committed.
    #[must_use]
    pub fn committed_lsn(&self) -> Lsn {
        self.streams.end_lsn()
    }

    /// Tells which streams the committed records from an LSN on have changed. Returns the next LSN
    /// to look at, which may be before the end: a look takes up to [`LOOKED_BYTES`].
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn changes(
        &self,
        from_lsn: Lsn,
        mut tell: impl FnMut(StreamChange<'_>),
    ) -> Result<Lsn, StreamError> {
        let view = self.streams.view();
        let end_lsn = self.streams.end_lsn();
        if from_lsn >= end_lsn {
            return Ok(from_lsn);
        }
        let mut records = Records::new(view, from_lsn..end_lsn)?;
        let mut looked = 0;
        while looked < LOOKED_BYTES {
            let Some((header, batch)) = records.next_batch()? else { return Ok(end_lsn) };
            looked += batch.len();
            let runs = stream_runs(&header, &batch);
            for run in &runs {
                if let Some(StreamRun::Records { stream_id, .. }) = StreamRun::of(run) {
                    tell(StreamChange::Records(stream_id));
                }
            }
            let is_operations =
                |run: &&ProducerRun| StreamRun::of(run) == Some(StreamRun::Operations);
            if runs.iter().any(|run| is_operations(&run)) {
                let places = places_of(&header, &batch)?;
                for run in runs.iter().filter(is_operations) {
                    let text = &batch[places[run.first_record as usize].clone()];
                    match &Operation::decode(text) {
                        Ok(Operation::Close { stream } | Operation::Delete { stream, .. }) => {
                            tell(StreamChange::Ended(stream));
                        }
                        Ok(Operation::Commit { stream: Some(stream), consumer, next, .. }) => {
                            let next = next.unwrap_or(0);
                            tell(StreamChange::Committed { stream, consumer, next });
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(records.next_lsn())
    }

    /// Reads the committed records of a stream from a sequence number on.
    ///
    /// # Errors
    /// As for [`StreamLog::read`](super::StreamLog::read).
    pub fn read(&self, stream: &str, sequence: u64) -> Result<StreamRecords, StreamError> {
        StreamRecords::new(&self.streams, stream, sequence)
    }

    /// As for [`StreamLog::sequence_at_time`](super::StreamLog::sequence_at_time).
    ///
    /// # Errors
    /// The same.
    pub fn sequence_at_time(&self, stream: &str, time_ms: u64) -> Result<u64, StreamError> {
        self.streams.sequence_at_time(stream, time_ms)
    }

    /// Keeps the index up to date. Call it often: the newest batches are then still in memory.
    ///
    /// # Errors
    /// The log or the index cannot be read or written. Call it again.
    pub fn keep_index(&self) -> Result<(), StreamError> {
        self.note_time();
        self.write_index(false)?;
        self.summarize();
        Ok(())
    }

    /// Reads the newest batches into the index. Writes a file if there are enough entries, or some
    /// with `is_last`.
    pub(super) fn write_index(&self, is_last: bool) -> Result<(), StreamError> {
        self.streams.cover()?;
        let bytes = self.shared().counters.lock().batch_bytes;
        let mut indexed_bytes = self.indexed_bytes.lock();
        let is_due = is_last || bytes >= *indexed_bytes + INDEX_BYTES;
        let written = self.streams.write_index(if is_due { 1 } else { ENTRIES_IN_MEMORY });
        if written.map_err(|error| IoFailure::new("write", "the index of streams", error))? {
            *indexed_bytes = bytes;
        }
        Ok(())
    }

    /// Begins to save the table as it is now. Save it when everything below the LSN is committed,
    /// and [`ReplicaStreams::may_save`] agrees.
    #[must_use]
    pub fn begin_saving(&self) -> SavedStreams<'_> {
        let mut live = self.streams.lock();
        self.still_leads(&mut live);
        let lsn = live.table.begin_saving();
        SavedStreams { streams: &self.streams, lsn, led: live.led }
    }

    /// Whether the records of the table are those that are committed. Ask after everything below
    /// its LSN is: another leader may have committed other records. If the log has refused some,
    /// [`SavedStreams::write`] fails.
    #[must_use]
    pub fn may_save(&self, saved: &SavedStreams<'_>) -> bool {
        saved.led == Epoch::NONE
            || self.still_leads(&mut self.streams.lock()) && self.leads(saved.led)
    }
}

/// A table on its way to a checkpoint.
#[derive(Debug)]
pub struct SavedStreams<'a> {
    streams: &'a Streams,
    lsn: Lsn,
    /// The epoch in which the last records were appended here; `NONE` if all were committed.
    led: Epoch,
}

impl SavedStreams<'_> {
    /// The table has all records below this LSN.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Writes the table.
    ///
    /// # Errors
    /// Those of `out`, and if the log has lost records of the table.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        self.streams.save(self.lsn, out)
    }
}

impl Drop for SavedStreams<'_> {
    fn drop(&mut self) {
        self.streams.lock().table.stop_saving();
    }
}

/// Passes over the table of streams at the start of a checkpoint, if there is one.
///
/// # Errors
/// Those of `input`.
pub fn skip_streams(input: &mut dyn BufRead) -> io::Result<()> {
    StreamTable::skip(input)
}

/// Records that have their place in the log: the first LSN and the commit that makes them durable.
pub(super) type Pushed = (Lsn, Arc<Commit>);

/// A way to give records their place in the log; `None` if it has no room.
pub(super) type Push<R> =
    fn(&LogShared, &[R], &[ProducerRun], Option<u64>) -> Result<Option<Pushed>, AppendError>;

/// An append that has its place in the log.
pub(super) struct Placed {
    /// Where its records are, for each part.
    pub(super) places: Vec<StreamPlace>,
    /// `None` if the log had the append already.
    pub(super) pushed: Option<Ticket>,
}

/// Gives the records of a prepared append their places, if its conditions hold; `None` if the log
/// has no room. `number`: a run for its first record.
pub(super) fn place<'a>(
    live: &mut LiveTable,
    shared: &Arc<LogShared>,
    appends: &'a [StreamAppend<'a>],
    number: Option<ProducerRun>,
    push: Push<Cow<'a, [u8]>>,
) -> Result<Option<Placed>, StreamError> {
    let mut plan = Plan::check(&live.table, appends, shared.now_ms())?;
    if plan.is_done && live.note_refused(shared) {
        // The log has refused what was done.
        plan = Plan::check(&live.table, appends, shared.now_ms())?;
    }
    if plan.is_done {
        return Ok(Some(Placed { places: plan.places, pushed: None }));
    }
    plan.runs.extend(number);
    let pushed = push(shared, &plan.records, &plan.runs, Some(live.refusals))?;
    Ok(pushed.map(|pushed| {
        plan.carry_out(&mut live.table, pushed.0);
        let ticket = Ticket::new(shared, pushed, plan.records.len());
        Placed { places: plan.places, pushed: Some(ticket) }
    }))
}

/// Gives an operation its place, if it is possible.
pub(super) fn place_operation(
    live: &mut LiveTable,
    shared: &LogShared,
    operation: &Operation,
) -> Result<Option<Pushed>, StreamError> {
    live.table.check(operation)?;
    let mut plan = Plan::of(operation.clone());
    let pushed = shared.try_submit(&plan.records, &plan.runs, Some(live.refusals))?;
    Ok(pushed.inspect(|(first, _)| plan.carry_out(&mut live.table, *first)))
}
