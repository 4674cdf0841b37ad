//! The tables of a node: that of producers, and that of streams.
//!
//! Owns the task that updates the tables from the log on every node, and saves them in checkpoints.
//! When this node starts to lead, the task brings a copy of the first one to the end of the log.
//! `numbered` uses that copy for appends.
//!
//! The table contains only committed records, so a truncation does not affect it. The leader's copy
//! reaches the end of its log, and is dropped when it stops leading.
//!
//! Invariants
//!  B1. A checkpoint contains only committed records (`Tables::follow_committed`).
//!  B2. No numbered append is missing in a leader's copy. From `LogEnd::begin` on, no append of an
//!      earlier epoch is accepted, and earlier ones are durable or refused before the copy is read
//!      to the end (test `a_new_table_contains_pending_appends`).
//!
//! A log with streams has their table in the same checkpoints, in front of that of producers. The
//! engine keeps that table (`ReplicaStreams`); this task calls it. Upkeep that may read much of the
//! log has a thread of its own (`keep_streams`).
//!
//! A node that installs a snapshot gets the leader's table as a checkpoint. It continues from there
//! when its log has reached the LSN of the checkpoint.
//!
//! Crash: the table is read again from an older checkpoint on.
//! Bounds: a checkpoint has at most about 20 MiB (`producers::table::Limits`). The task takes one
//! for each [`CHECKPOINT_BYTES`] of the log, which a start then reads again, and spends at most
//! 1/[`CHECKPOINT_SHARE`] of its time on them. Trimming stops at the older one of two checkpoints.
//! So that a log without new records can drop all segments but the newest one, one checkpoint is at
//! or after the start of that segment, and another one follows it. If segments that are due still
//! wait for one of these two, the engine asks for it. The one at the start of the segment is then
//! rebuilt from the log (`take_earlier_checkpoint`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::streams::{ReplicaStreams, SavedStreams, StreamError};
use cairnlog_engine::{AppendError, ChangeError, CheckpointSchedule, Epoch, Lsn};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::Log;
use crate::driver::event_loop::Clock;
use crate::driver::storage::{StorageError, is_final};
use crate::events::{Event, EventKind};
use crate::producers::{
    Limits, Numbering, ProducerTable, encode, follow, replayed_table, stored_table,
};
use crate::transport::{LOGS_VERSION, STREAMS_VERSION};

/// Interval between two updates while the log grows. The new records are still in memory.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(10);
/// Pause after an error, and between two looks at the settings of streams.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Bytes of the log between two checkpoints. Each new segment also causes one.
const CHECKPOINT_BYTES: u64 = 16 << 20;
/// The pause after a checkpoint is this many times as long as it took.
const CHECKPOINT_SHARE: u64 = 20;
/// A checkpoint of streams waits this long until its records are committed.
const COMMIT_WAIT: Duration = Duration::from_secs(1);
/// Pause between the checkpoint at the start of a segment and the one that follows it.
const SECOND_CHECKPOINT_MS: u64 = 1000;

pub(super) async fn run(log: Arc<Log>) {
    let mut progress = log.handle.ack_progress();
    let mut leads = log.handle.ack_progress();
    let mut ending = log.site.ending.subscribe();
    let mut tables = Tables::new();
    let mut keeping = None::<JoinHandle<_>>;
    let earlier = Arc::new(Mutex::new(EarlierCheckpoints::new()));
    loop {
        let step = log.in_thread(move |log| {
            let stepped = tables.step(log);
            (tables, stepped)
        });
        let Ok((back, stepped)) = step.await else { return };
        tables = back;
        let led = tables.led;
        let due_in = tables.due_in;
        if keeping.as_ref().is_none_or(JoinHandle::is_finished) {
            let log = Arc::clone(&log);
            let earlier = Arc::clone(&earlier);
            // What fails is tried again after the next step.
            keeping = Some(tokio::task::spawn_blocking(move || {
                earlier.lock().take_if_needed(&log);
                keep_streams(&log)
            }));
        }
        let pause = if stepped.is_ok() { FOLLOW_INTERVAL } else { RETRY_PAUSE };
        let grown = async {
            tokio::time::sleep(pause).await;
            if stepped.is_err() {
                return Ok(());
            }
            tokio::time::timeout(due_in, progress.changed()).await.unwrap_or(Ok(()))
        };
        let is_alive = tokio::select! {
            // The next start reads the records that are missing in the tables.
            _ = ending.wait_for(|ending| *ending) => false,
            grown = grown => grown.is_ok(),
            () = log.streams_on.notified() => true,
            led = leads.wait_for(|progress| progress.led != led), if stepped.is_ok() => led.is_ok(),
        };
        if !is_alive {
            // A panic in it was reported.
            let _ = log.in_thread(move |log| tables.end(log)).await;
            return;
        }
    }
}

/// See the module. The streams are in [`Log`].
struct Tables {
    /// The committed table of producers; `None` before the first update.
    producers: Option<ProducerTable>,
    /// The same at the start of the newest segment, until a checkpoint contains it.
    at_segment: Option<ProducerTable>,
    led: Option<Epoch>,
    clock: Clock,
    schedule: CheckpointSchedule,
    /// The LSN of the last checkpoint, if that is the first one since the start of a segment.
    segment_lsn: Option<Lsn>,
    /// Whether segments that are due wait for a checkpoint of all committed records.
    is_checkpoint_needed: bool,
    /// When the next step is due if nothing changes.
    due_in: Duration,
}

impl Tables {
    fn new() -> Tables {
        Tables {
            producers: None,
            at_segment: None,
            led: None,
            clock: Clock::start(),
            schedule: CheckpointSchedule::by_bytes(CHECKPOINT_BYTES, CHECKPOINT_SHARE),
            segment_lsn: None,
            is_checkpoint_needed: false,
            due_in: Duration::ZERO,
        }
    }

    fn step(&mut self, log: &Log) -> Result<(), StorageError> {
        let stepped = self.follow_and_lead(log);
        let streams = self.follow_streams(log).err().map(|error| error.to_string());
        log.end.lock().stuck = stepped.as_ref().err().map(StorageError::to_string).or(streams);
        self.checkpoint_if_due(log);
        let engine = &log.site.config.engine;
        if log.has_streams() || engine.retain_seconds.or(engine.retain_bytes).is_some() {
            // Also if nothing else changes: try again, renew the summary, remove what has expired,
            // and take the checkpoints that retention waits for.
            self.due_in = self.due_in.min(RETRY_PAUSE);
        }
        stepped
    }

    fn follow_and_lead(&mut self, log: &Log) -> Result<(), StorageError> {
        self.follow_committed(log)?;
        let led = log.handle.ack_progress().borrow().led;
        if led == self.led { Ok(()) } else { self.lead(log, led) }
    }

    fn follow_committed(&mut self, log: &Log) -> Result<(), StorageError> {
        let replica = log.storage.replica();
        let table = match &mut self.producers {
            Some(table) => table,
            none => {
                // Without a checkpoint, the table starts empty.
                let restored = stored_table(replica)?;
                none.insert(
                    restored.unwrap_or_else(|| ProducerTable::new(Limits::default(), Lsn::FIRST)),
                )
            }
        };
        let committed_lsn = log.committed_lsn();
        let segment_lsn = replica.newest_segment_lsn();
        if table.end_lsn() < segment_lsn && segment_lsn <= committed_lsn {
            follow(table, replica, segment_lsn)?;
            self.at_segment = Some(table.clone());
        }
        Ok(follow(table, replica, committed_lsn)?)
    }

    /// Brings a copy of the table to the end of the log when an epoch has started.
    fn lead(&mut self, log: &Log, led: Option<Epoch>) -> Result<(), StorageError> {
        log.end.lock().begin(led);
        log.changed.notify_waiters();
        if led.is_some() {
            let replica = log.storage.replica();
            // Appends of the previous epoch may still be pending.
            replica.log().sync().map(drop).or_else(refused_or_failed)?;
            let mut table = self.producers.clone().expect("`follow_committed` has set it");
            follow(&mut table, replica, replica.log().durable_lsn())?;
            // The table contains committed records only, and a leader has all of them. If it is
            // ahead of the log, it came from a node that reported wrong data, and numbered appends
            // stay refused.
            if table.end_lsn() <= replica.log().end_lsn() {
                log.end.lock().admit_from_now(Numbering::new(table), replica.log().in_order());
                log.changed.notify_waiters();
            }
        }
        self.led = led;
        Ok(())
    }

    /// Brings the table of streams up to date, if there are any. Their errors do not stop other
    /// appends.
    fn follow_streams(&self, log: &Log) -> Result<(), StreamError> {
        if !log.has_streams() {
            return Ok(());
        }
        let replica = log.storage.replica();
        let events = &log.site.event_sink;
        let streams = match log.streams.get() {
            Some(streams) => streams,
            None => {
                let streams = ReplicaStreams::open(replica)?;
                if log.site.endpoint.log() > 1 || !log.site.directories().is_empty() {
                    streams.expect_logs();
                }
                let streams = log.streams.get_or_init(|| streams);
                // Requests wait for them on every node.
                log.changed.notify_waiters();
                streams
            }
        };
        let has_logs = streams.logs().version > 0;
        log.site.peers.require(if has_logs { LOGS_VERSION } else { STREAMS_VERSION });
        streams.follow()?;
        let list = streams.logs();
        let known = log.site.logs.borrow().clone();
        // The newest list stays that as long as the log is open. To ask again may wait for the
        // disk.
        if list.version == 0 || known != (Arc::clone(&list), true) {
            let now = (list, streams.has_newest_logs());
            if now != known {
                log.site.logs.send_replace(now);
            }
        }
        if let Some(epoch) = self.led.filter(|epoch| streams.led() != *epoch) {
            // Appends of the previous epoch may still be pending.
            replica.log().sync().map(drop).or_else(refused_or_failed)?;
            streams.lead(epoch)?;
            if !streams.expires().0 {
                events.emit(Event::new(EventKind::ExpiryPaused));
            }
            log.changed.notify_waiters();
        }
        Ok(())
    }

    fn checkpoint_if_due(&mut self, log: &Log) {
        let place = log.storage.replica().durable_place();
        let begun_ms = self.clock.now_ms();
        self.schedule.set_interval(log.streams.get().and_then(ReplicaStreams::drop_dead));
        let bytes = place.segment * log.site.config.engine.segment_bytes + place.offset;
        self.is_checkpoint_needed = log.storage.replica().log().needs_checkpoint();
        if self.next_checkpoint(bytes) == Some(Duration::ZERO) {
            let begun = self.at_segment.take();
            let at_segment = begun.as_ref().filter(|_| !log.has_streams());
            let first = begun.as_ref().and(at_segment.or(self.producers.as_ref()));
            self.segment_lsn = first.map(ProducerTable::end_lsn);
            let saved = match at_segment {
                Some(table) => Some(save(log, None, Some(table))),
                None => self.save_all(log),
            };
            if saved != Some(true) {
                self.at_segment = begun;
            }
            self.schedule.note(bytes, begun_ms, self.clock.now_ms(), saved != Some(false));
        }
        self.due_in = self.next_checkpoint(bytes).unwrap_or(Duration::MAX);
    }

    /// Takes a checkpoint of both tables. Does nothing if this node stops leading meanwhile, or no
    /// record is committed for
    /// [`COMMIT_WAIT`]: returns `None`. Otherwise as [`save`].
    fn save_all(&mut self, log: &Log) -> Option<bool> {
        let Some(streams) = log.streams.get() else {
            // If there are streams, they cannot be read at the moment. A checkpoint without them
            // would lose them.
            return (!log.has_streams()).then(|| save(log, None, self.producers.as_ref()));
        };
        let saved = streams.begin_saving();
        let deadline = Instant::now() + COMMIT_WAIT;
        while log.committed_lsn() < saved.lsn() {
            let led = log.handle.ack_progress().borrow().led;
            if led != self.led || Instant::now() > deadline {
                return None;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let may_save = streams.may_save(&saved) && self.follow_committed(log).is_ok();
        may_save.then(|| save(log, Some(&saved), self.producers.as_ref()))
    }

    /// When the next checkpoint is due, if the log has this length. `None` if none is wanted.
    fn next_checkpoint(&self, bytes: u64) -> Option<Duration> {
        let now_ms = self.clock.now_ms();
        let end_lsn = self.producers.as_ref().map(ProducerTable::end_lsn);
        let needs_second = self.segment_lsn.is_some() && end_lsn > self.segment_lsn;
        let is_wanted = self.at_segment.is_some() || needs_second || self.is_checkpoint_needed;
        let pause_ms = || self.schedule.pause_ms(SECOND_CHECKPOINT_MS, now_ms);
        let wanted = is_wanted.then(pause_ms);
        let due_in_ms = self.schedule.due_in_ms(bytes, now_ms).into_iter().chain(wanted).min();
        due_in_ms.map(Duration::from_millis)
    }

    fn end(&mut self, log: &Log) {
        if self.follow_committed(log).is_ok() {
            // Without them, the next start reads more of the log.
            let _ = self.follow_streams(log);
            if !log.has_streams() {
                save(log, None, self.at_segment.as_ref());
            }
            self.save_all(log);
        }
    }
}

/// Paces the checkpoints before the newest one. They may read much of the log, so the tables do not
/// wait for them.
struct EarlierCheckpoints {
    clock: Clock,
    schedule: CheckpointSchedule,
}

impl EarlierCheckpoints {
    fn new() -> EarlierCheckpoints {
        let schedule = CheckpointSchedule::by_bytes(u64::MAX, CHECKPOINT_SHARE);
        EarlierCheckpoints { clock: Clock::start(), schedule }
    }

    fn take_if_needed(&mut self, log: &Log) {
        let begun_ms = self.clock.now_ms();
        if self.schedule.pause_ms(SECOND_CHECKPOINT_MS, begun_ms) > 0 {
            return;
        }
        let needed_lsn = match log.streams.get() {
            Some(streams) => streams.needs_earlier_checkpoint(),
            None => log.storage.replica().log().needs_earlier_checkpoint(),
        };
        let Some(lsn) = needed_lsn else { return };
        // The log reports errors of the disk.
        let is_taken = take_earlier_checkpoint(log, lsn).unwrap_or(false);
        self.schedule.note(0, begun_ms, self.clock.now_ms(), is_taken);
    }
}

/// Takes a checkpoint of both tables as they were at an LSN. Returns false if they are not known.
fn take_earlier_checkpoint(log: &Log, lsn: Lsn) -> Result<bool, StreamError> {
    let replica = log.storage.replica();
    let streams = match log.streams.get() {
        Some(streams) => streams.table_at(lsn)?,
        // They cannot be read at the moment. A checkpoint without them would lose them.
        None if log.has_streams() => return Ok(false),
        None => Vec::new(),
    };
    let Some(producers) = replayed_table(replica, lsn)? else { return Ok(false) };
    let producers = encode(&producers);
    replica.checkpoint_earlier(lsn, |out| {
        out.write_all(&streams)?;
        out.write_all(&producers)
    })?;
    Ok(true)
}

/// Removes what the settings of streams say, and keeps their index. After a restore, that reads the
/// whole log: the tables do not wait for it.
fn keep_streams(log: &Log) -> Result<(), StreamError> {
    let Some(streams) = log.streams.get() else { return Ok(()) };
    let epoch = streams.led();
    if epoch != Epoch::NONE {
        for due in streams.due()? {
            let _end = log.end.lock();
            if log.led() != Some(epoch) {
                break;
            }
            streams.submit_due(epoch, &due)?;
            log.handle.tell_appended();
        }
    }
    streams.keep_index()?;
    for warning in streams.take_warnings() {
        log.site.event_sink.emit(Event::new(EventKind::Warning).text("reason", warning));
    }
    Ok(())
}

/// Takes a checkpoint. Returns false if the disk has refused it, for example because it is full.
/// Other errors are ignored: the next checkpoint replaces this one.
fn save(log: &Log, streams: Option<&SavedStreams<'_>>, producers: Option<&ProducerTable>) -> bool {
    let Some(table) = producers else { return true };
    let lsn = streams.map_or(Lsn::MAX, SavedStreams::lsn).min(table.end_lsn());
    if lsn <= Lsn::FIRST {
        return true;
    }
    let bytes = encode(table);
    let taken = log.storage.replica().log().checkpoint_unless_taken(lsn, |out| {
        streams.map_or(Ok(()), |streams| streams.write(out))?;
        out.write_all(&bytes)
    });
    !matches!(taken, Err(ChangeError::NotTaken(_)))
}

/// Refused records are not in the log, so only a failed or closed log is an error.
fn refused_or_failed(error: AppendError) -> Result<(), AppendError> {
    if is_final(&error) { Err(error) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
