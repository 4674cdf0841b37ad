//! Reads records of the log and of streams, and says which of them a reader may see on this node.
//!
//! Invariants
//!  R1. A read to the end contains all records that this node's leader calls committed, or is
//!      directed to the leader (test `a_node_that_catches_up_does_not_end_a_read_early` in
//!      tests/reading.rs).
//!  R2. Records before a damaged one can be read (test `records_before_the_damage_can_be_read`
//!      there).
//!  R3. A reader waits only on a node that can get new records (test
//!      `a_tail_leaves_a_partitioned_node` there).
//!  R4. A reader of records that the log has lost gets an error, and so does one that starts behind
//!      the end (test `a_reader_of_lost_records_gets_an_error` there).

pub(crate) mod look;
pub(crate) mod prefix;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_engine::streams::{ReplicaStreams, StreamError, StreamRecord, StreamRecords};
use cairnlog_engine::{Lsn, LsnRange, ReadError, RecordRef, Records};
use tokio::time::timeout;

use super::{Log, failure};
use crate::driver::node_status::AckProgress;
use crate::wire::request::{Failure, Outcome, Reason, Visibility};
use look::Stopped;

/// A leader without a confirmed lease after this time, or three round trips, may have been
/// replaced.
const CONFIRM_MAX: Duration = Duration::from_secs(1);
/// A restarted node learns of the leader within this time.
const HEARD_MAX: Duration = Duration::from_secs(4);
/// A node that has not caught up within this time directs readers to another one.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// Waiting reads check the state of the node at least this often.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without a leader, a waiting read is ended. It is longer than a client's pause
/// between two retries.
const UNLED_MAX: Duration = Duration::from_secs(3);

/// What a reader does with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Take {
    AndMore,
    AndStop,
    /// The next read begins with it.
    Not,
}

/// How far a read came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reached {
    Enough,
    /// There is no further record yet. With the end of a closed stream: this LSN must be committed.
    End(Option<Lsn>),
}

/// The place of a reader. Its segment stays open until an error, or a record that was not taken.
#[derive(Debug)]
pub struct Cursor {
    place: Place,
    open: Option<Open>,
}

#[derive(Debug)]
enum Place {
    Log(LsnRange),
    /// Name and id of a stream, and the number of the next record.
    Stream(String, Lsn, u64),
}

#[derive(Debug)]
enum Open {
    Log(Box<Records>),
    Stream(StreamRecords),
}

impl Cursor {
    pub(crate) fn of_log(range: LsnRange) -> Cursor {
        Cursor { place: Place::Log(range), open: None }
    }

    pub(crate) fn of_stream(stream: &str, id: Lsn, sequence: u64) -> Cursor {
        Cursor { place: Place::Stream(stream.to_owned(), id, sequence), open: None }
    }

    /// The next record of a read of the log.
    pub(crate) fn next_lsn(&self) -> Option<Lsn> {
        if let Place::Log(range) = &self.place { Some(range.start) } else { None }
    }

    /// Frees the buffers of the segment, which have up to 2 MiB. The next read opens it again.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }

    /// Reads until `take` has enough.
    fn read(
        &mut self,
        log: &Log,
        mut take: impl FnMut(u64, RecordRef<'_>) -> Take,
    ) -> Result<Reached, StreamError> {
        if let (Place::Stream(..), Some(streams)) = (&self.place, log.streams.get()) {
            streams.follow()?;
        }
        let mut open = self.open.take().map_or_else(|| self.place.open(log), Ok)?;
        let mut is_first = true;
        let mut last = None;
        loop {
            let next = match open.next(&mut last) {
                Ok(Some(next)) => next,
                Ok(None) => {
                    let ended = match &open {
                        Open::Log(_) => None,
                        Open::Stream(records) => records.ended_at(),
                    };
                    self.open = Some(open);
                    return Ok(Reached::End(ended));
                }
                Err(error) if is_first => return Err(error),
                // The next read returns the error.
                Err(_) => return Ok(Reached::Enough),
            };
            let sequence = next.0;
            let lsn = next.1.lsn;
            let taken = take(sequence, next.1);
            if taken == Take::Not {
                return Ok(Reached::Enough);
            }
            match &mut self.place {
                Place::Log(range) => range.start = lsn.next(),
                Place::Stream(.., next) => *next = sequence + 1,
            }
            if taken == Take::AndStop {
                self.open = Some(open);
                return Ok(Reached::Enough);
            }
            is_first = false;
        }
    }
}

impl Place {
    fn open(&self, log: &Log) -> Result<Open, StreamError> {
        match self {
            Place::Log(range) => {
                Ok(Open::Log(Box::new(log.storage.replica().log().iter(range.clone())?)))
            }
            Place::Stream(name, id, next) => {
                let unknown = || StreamError::Unknown(name.clone());
                let streams = log.streams.get().ok_or_else(unknown)?;
                let records = streams.read(name, *next);
                // Checked last, because another stream can get the name at any moment.
                check_id(streams, name, *id)?;
                Ok(Open::Stream(records?))
            }
        }
    }
}

/// Checks that the stream with this id still has its name.
pub(crate) fn check_id(streams: &ReplicaStreams, name: &str, id: Lsn) -> Result<(), StreamError> {
    if streams.info(name).0?.id != id {
        return Err(StreamError::Deleted(name.to_owned()));
    }
    Ok(())
}

impl Open {
    /// The next record, and its number in its stream. `last` keeps it.
    fn next<'a>(
        &'a mut self,
        last: &'a mut Option<StreamRecord>,
    ) -> Result<Option<(u64, RecordRef<'a>)>, StreamError> {
        Ok(match self {
            Open::Log(records) => records.next_record()?.map(|record| (0, record)),
            Open::Stream(records) => {
                *last = records.next_record()?;
                last.as_ref().map(|next| (next.sequence, next.record.borrowed()))
            }
        })
    }
}

impl Log {
    /// Reads records in a thread that may wait for the disk, and has `take` add them to `all`.
    pub(crate) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        mut cursor: Cursor,
        mut all: T,
        mut take: impl FnMut(&mut T, u64, RecordRef<'_>) -> Take + Send + 'static,
    ) -> Result<(Cursor, T, Reached), Stopped> {
        let is_of_log = matches!(cursor.place, Place::Log(_));
        if !is_of_log {
            self.wait_until(|| Ok(self.streams.get().map(|_| ()))).await?;
        }
        let read = self.in_thread(move |log| {
            let reached = cursor.read(log, |sequence, record| take(&mut all, sequence, record))?;
            Ok((cursor, all, reached))
        });
        read.await?.map_err(|error| match error {
            StreamError::Read(error) if is_of_log => self.unread(&error).into(),
            error => self.stopped(error),
        })
    }

    fn unread(&self, error: &ReadError) -> Failure {
        match error {
            ReadError::OutOfRange { lsn, range } => out_of_range(*lsn, range.clone(), ""),
            // No other node has the record.
            ReadError::Lost { .. } | ReadError::Corrupt(_) if self.is_only_replica() => {
                failure(Outcome::Final, Reason::Storage, error.to_string())
            }
            _ => failure(Outcome::Retryable, Reason::Storage, error.to_string()),
        }
    }

    /// Records below this LSN are visible.
    pub(crate) fn visible(&self, visibility: Visibility) -> Lsn {
        let replica = self.storage.replica();
        let durable_lsn = replica.log().durable_lsn();
        match visibility {
            Visibility::Committed | Visibility::Linearizable => {
                replica.commit_lsn().min(durable_lsn)
            }
            Visibility::Durable => durable_lsn,
        }
    }

    /// Records below this LSN are committed, and on this node.
    pub(crate) fn committed_lsn(&self) -> Lsn {
        self.visible(Visibility::Committed)
    }

    /// Waits until this leader knows that no other node led when this was called. Its committed
    /// records are then complete.
    pub(crate) async fn confirm(&self) -> Result<(), Failure> {
        let asked_ms = self.handle.now_ms();
        let mut progress = self.handle.ack_progress();
        let known = progress.wait_for(|progress| {
            progress.led.is_none() || self.handle.is_confirmed(progress, asked_ms)
        });
        match timeout(CONFIRM_MAX.max(3 * self.site.config.round_trip), known).await {
            Ok(Ok(progress)) if progress.led.is_some() => Ok(()),
            Ok(_) => Err(self.not_leading()),
            Err(_) => {
                let text = "too few followers answer, so another node may lead";
                Err(failure(Outcome::Retryable, Reason::NotLeading(None), text))
            }
        }
    }

    /// Waits until a follower has all records before `to` that its leader called committed, or
    /// until a new leader knows what earlier ones had committed. Only then may a read end at the
    /// last record. Without a leader, the node sends what it has.
    pub(crate) async fn catch_up(&self, to: Option<Lsn>) -> Result<(), Failure> {
        let mut progress = self.handle.ack_progress();
        let heard =
            progress.wait_for(|progress| progress.led.is_some() || progress.told_lsn.is_some());
        let told_lsn = match timeout(HEARD_MAX, heard).await {
            Ok(Ok(progress)) => progress.told_lsn,
            _ => return Ok(()),
        };
        let lsn = told_lsn.map(|told_lsn| told_lsn.min(to.unwrap_or(Lsn::MAX)));
        let is_level = |progress: &AckProgress| match progress.led {
            Some(_) => progress.has_committed,
            // A former leader has not received `commit_lsn` from another one. A new leader follows
            // in a moment.
            None => lsn.is_some_and(|lsn| self.committed_lsn() >= lsn),
        };
        match timeout(CATCH_UP_MAX, progress.wait_for(is_level)).await {
            Err(_) if self.led().is_none() && self.site.hears_leader(&self.handle.status()) => {
                Err(self.not_leading())
            }
            _ => Ok(()),
        }
    }

    /// Waits until everything below an LSN is visible, at most [`LOOK_INTERVAL`]. Returns whether
    /// it is.
    pub(crate) async fn wait_for(&self, lsn: Lsn, visibility: Visibility) -> bool {
        let is_there = || self.visible(visibility) >= lsn;
        let mut progress = self.handle.ack_progress();
        let comes = async {
            if progress.wait_for(|_| is_there()).await.is_err() {
                // The event loop has ended. Callers would spin until `ending` is set.
                let _ = self.site.ending.subscribe().wait_for(|is_ending| *is_ending).await;
            }
        };
        if !is_there() {
            let _ = timeout(LOOK_INTERVAL, comes).await;
        }
        is_there()
    }

    /// Checks a reader that continues behind a record that was read before. The log may have lost
    /// that record with most nodes, or may have been emptied and begun again. The reader would then
    /// miss the records that replaced it.
    pub(crate) async fn check_not_lost(
        &self,
        from: Option<Lsn>,
        min_lsn: Lsn,
        visibility: Visibility,
    ) -> Result<(), Failure> {
        let log = self.storage.replica().log();
        let continues = |from: &Lsn| [*from, from.next()].contains(&min_lsn);
        let Some(from) = from.filter(continues) else { return Ok(()) };
        let has_committed = self.handle.ack_progress().borrow().has_committed;
        // Records that are only durable may leave the log.
        if visibility == Visibility::Durable || !has_committed || log.end_lsn() >= min_lsn {
            return Ok(());
        }
        // Another node may lead and have the record.
        self.confirm().await?;
        let range = log.first_lsn()..log.end_lsn();
        if range.end >= min_lsn {
            return Ok(());
        }
        let why = ": records behind its end were lost or belonged to an earlier log, or are not written yet";
        Err(out_of_range(from, range, why))
    }
}

/// The failure for a record that the log does not have.
pub(crate) fn out_of_range(lsn: Lsn, range: LsnRange, why: &str) -> Failure {
    let text = match range.is_empty() {
        true => format!("which is empty; the next record has LSN {}", range.end),
        false => format!("which has LSN {} up to, not including, {}", range.start, range.end),
    };
    let text = format!("LSN {lsn} is not in the log, {text}{why}");
    failure(Outcome::Final, Reason::OutOfRange(range), text)
}

/// Whether a node can still get new records.
pub(crate) struct Supply {
    led_at: Instant,
    last_seen: Lsn,
}

impl Supply {
    pub(crate) fn new() -> Supply {
        Supply { led_at: Instant::now(), last_seen: Lsn::NONE }
    }

    pub(crate) fn renew(&mut self) {
        self.led_at = Instant::now();
    }

    /// Records below the returned LSN are visible. `min_lsn`: the reader waits until everything
    /// below it is.
    ///
    /// # Errors
    /// The node has had no supply for [`UNLED_MAX`], or stops.
    pub(crate) fn check(
        &mut self,
        log: &Log,
        visibility: Visibility,
        min_lsn: Option<Lsn>,
    ) -> Result<Lsn, Failure> {
        if *log.site.ending.borrow() {
            let text = "this node is shutting down";
            return Err(failure(Outcome::Retryable, Reason::ShuttingDown, text));
        }
        let told_lsn = log.handle.ack_progress().borrow().told_lsn;
        let seen = log.visible(visibility);
        // A node may hear its leader and still store nothing, because its disk is full.
        let is_stuck = seen == self.last_seen && told_lsn.is_some_and(|told_lsn| told_lsn > seen);
        self.last_seen = seen;
        // Other nodes may have that record, and the leader knows whether it can still come.
        let is_missing = log.led().is_none() && min_lsn.is_some_and(|min_lsn| min_lsn > seen);
        let is_led = log.led().is_some() || log.site.hears_leader(&log.handle.status());
        if visibility == Visibility::Durable || (is_led && !is_stuck && !is_missing) {
            self.led_at = Instant::now();
        } else if self.led_at.elapsed() > UNLED_MAX {
            // Other nodes may have the record.
            return Err(log.not_leading());
        }
        Ok(seen)
    }
}
