//! The appends that only a replica makes: writes received from another replica, markers for records
//! that the other replica has lost, and the batch that starts a leader's epoch.
//!
//! The writer in `wal` decides which writes are accepted, but never blocks. This module waits for
//! buffer capacity and for new segments, and then retries.
//!
//! Threads: one thread appends writes. Writes from several threads do no harm, because those that
//! do not continue the log are refused.

use std::io;

use super::{Promise, PromiseError, Replica, stored_promise};
use crate::error::{AppendError, ChangeError};
use crate::format::batch::Lost;
use crate::format::version::Fault;
use crate::format::{EpochStart, file_name, to_usize};
use crate::log::append::no_segment_error;
use crate::log::commit_thread::should_wake_commit_thread;
use crate::log::state::StateGuard;
use crate::log::truncate::LastSegment;
use crate::segment::rewriter::lost_range;
use crate::segment_lengths::segment_bytes_reaching;
use crate::sync::Arc;
use crate::sync::atomic::Ordering;
use crate::wal::commit::Commit;
use crate::wal::raw::{RawWrite, greatest_horizon_lsn, parse};
use crate::wal::scan::{Chain, LogPosition};
use crate::wal::writer::RawPush;
use crate::{Epoch, IoFailure, Lsn, Ticket};

/// Why bytes of another replica's log were not appended.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RawError {
    /// The bytes are damaged or do not continue this log. Some of the bytes before the fault may
    /// have been appended. Compare the logs again, and continue from
    /// [`Replica::end_place`](crate::replica::Replica::end_place).
    #[error(
        "cannot append the replicated data, which is corrupt or does not start at the end of this \
         log: {0}"
    )]
    Refused(Fault),
    /// A batch belongs to an epoch that was not promised. Nothing was appended.
    #[error("cannot append a replicated batch from epoch {epoch}: the newest epoch that this \
             replica has accepted is {}", .promised.epoch)]
    Unpromised {
        /// The epoch of the batch.
        epoch: Epoch,
        /// The promise of this replica.
        promised: Promise,
    },
    /// A batch was compacted by a checkpoint that this replica lacks. Nothing was appended. Install
    /// a checkpoint at `horizon_lsn` or later first.
    #[error("cannot append a compacted batch without a checkpoint at LSN {horizon_lsn} or later")]
    NeedsCheckpoint {
        /// The LSN of the checkpoint by which the batch was compacted.
        horizon_lsn: Lsn,
    },
    /// This replica leads. Nothing was appended.
    #[error("this replica is the leader, so it accepts no data from another replica")]
    Leads,
    /// The log did not accept the bytes; see [`AppendError`].
    #[error(transparent)]
    Append(#[from] AppendError),
}

impl Replica {
    /// Starts the epoch that this replica promised to itself. The ticket reports when the epoch
    /// start is durable; records may be appended at once. An epoch is started only once.
    ///
    /// # Errors
    /// [`PromiseError::Promised`] if the promise was made to another replica or before the log was
    /// last opened, or if its epoch was already started. [`PromiseError::CatchingUp`] if the log
    /// has not reached its horizon.
    pub fn lead(&self) -> Result<Ticket, PromiseError> {
        self.lead_after(Epoch::NONE)
    }

    /// Like [`Replica::lead`], for a process that has led or followed in the epoch `witnessed`. If
    /// the log ends in that epoch, it is no older copy, and the new epoch keeps the serial.
    ///
    /// # Errors
    /// As for [`Replica::lead`].
    pub fn lead_after(&self, witnessed: Epoch) -> Result<Ticket, PromiseError> {
        let shared = self.shared();
        let maintenance = shared.maintenance.lock();
        let start = maintenance.superblock.current().epoch_start(shared.nonce);
        let promise = stored_promise(&maintenance);
        drop(maintenance);
        let is_promised_to_self =
            promise.leader.incarnation == start.incarnation && promise.leader.nonce == start.nonce;
        if !is_promised_to_self || promise.epoch <= self.end_place().epoch {
            return Err(PromiseError::Promised(promise));
        }
        self.log.sync()?;
        let (end_lsn, horizon_lsn) = (self.log.durable_lsn(), shared.horizon.lsn());
        if end_lsn < horizon_lsn {
            return Err(PromiseError::CatchingUp { end_lsn, horizon_lsn });
        }
        let now_ms = shared.clock.now_ms();
        let serial = shared.epochs.lock().serial_after(witnessed, start.lineage_id, now_ms);
        Ok(self.begin_epoch(promise.epoch, start.with_serial(serial))?)
    }

    /// Appends the batch that starts an epoch. Records may be appended after that batch.
    fn begin_epoch(&self, epoch: Epoch, start: EpochStart) -> Result<Ticket, AppendError> {
        let shared = self.shared();
        let _guard = shared.health.poison_on_panic();
        let _guard = shared.lock_calls();
        let commit = Arc::new(Commit::default());
        shared.pool.make_space_for_election();
        loop {
            let mut state = shared.state.lock();
            while state.is_paused_by_other_thread() {
                shared.state.wait_for_resume(&mut state);
            }
            state.check_open()?;
            if epoch != shared.superblock.epoch() || state.writer.has_pending() {
                // Since the caller's check, this replica has promised an epoch to another leader,
                // or has received records from one.
                return Err(AppendError::NotLeading);
            }
            if state.writer.begin_epoch(epoch, start, shared.clock.now_ms(), &commit).is_ok() {
                let lsn = state.writer.end_lsn();
                drop(state);
                shared.replication_buffer.announce();
                shared.commit_waker.wake_if_sleeping();
                return Ok(Ticket::new(shared, (lsn, commit), 0));
            }
            // The writer needs a new segment first.
            drop(state);
            shared.pool.prepare_segment().map_err(no_segment_error)?;
        }
    }

    /// Closes the open batch, which assigns a position to every accepted record.
    /// [`Replica::read_buffer`] can then return the records before they are written. A log with
    /// threads does this by itself when the current write ends.
    ///
    /// # Errors
    /// As for [`Log::append`](crate::Log::append).
    pub fn place_all(&self) -> Result<(), AppendError> {
        let shared = self.shared();
        let _guard = shared.lock_calls();
        loop {
            let close_result = shared.state.lock().writer.close(shared.clock.now_ms());
            if close_result.is_ok() {
                shared.replication_buffer.announce();
                return Ok(());
            }
            shared.pool.prepare_segment().map_err(no_segment_error)?;
        }
    }

    /// Like [`Replica::place_all`], but only if nothing is being written and a segment is
    /// available. The node's thread can then send the records without waiting for another thread.
    /// Never waits for the disk. Read the buffer afterwards: [`Replica::notify`] does not report
    /// these records.
    pub fn place_if_idle(&self) {
        let shared = self.shared();
        let _guard = shared.lock_calls();
        let mut state = shared.state.lock();
        if state.writer.writes_in_flight() == 0 && !state.writer.has_ready() {
            // This fails if a new segment is needed. The commit thread then prepares one.
            let _ = state.writer.close(shared.clock.now_ms());
        }
        drop(state);
        shared.replication_buffer.take_unannounced();
    }

    /// Turns deferred writes on or off. While they are on, [`OrderedAppender::try_submit_batch`]
    /// and [`OrderedAppender::try_submit_batch_as`] only queue records, and the caller starts the
    /// write with [`Replica::start_write`]. The caller can thus send the records to other replicas
    /// first, so that all replicas write in parallel. Turning them off starts to write the pending
    /// records.
    ///
    /// [`OrderedAppender::try_submit_batch`]: crate::OrderedAppender::try_submit_batch
    /// [`OrderedAppender::try_submit_batch_as`]: crate::OrderedAppender::try_submit_batch_as
    pub fn defer_writes(&self, defers: bool) {
        self.shared().defers_writes.store(defers, Ordering::Release);
        if !defers {
            self.start_write();
        }
    }

    /// Starts to write all submitted records, without waiting for the disk. While writes are
    /// deferred, records that are submitted after the last call may never become durable.
    pub fn start_write(&self) {
        if should_wake_commit_thread(&self.shared().state.lock()) {
            self.shared().commit_waker.wake_if_sleeping();
        }
    }

    /// Appends bytes of another replica's log, as returned by [`Replica::read_buffer`] and
    /// [`RawReader`](super::RawReader), at the same positions. They are durable when this returns.
    ///
    /// # Errors
    /// See [`RawError`].
    pub fn append_raw(&self, bytes: &[u8]) -> Result<(), RawError> {
        let shared = self.shared();
        let writes = self.parse_raw(bytes)?;
        self.reopen_segment_for(&writes)?;
        let _guard = shared.health.poison_on_panic();
        let _guard = shared.lock_calls();
        let (state, ticket) = self.push_all(&writes)?;
        Ok(shared.drive_or_wait(state, &ticket.commit)?)
    }

    /// Like [`Replica::append_raw`], but returns a ticket for all of the bytes.
    ///
    /// # Errors
    /// As for [`Replica::append_raw`]. Errors of the write are reported by the ticket.
    pub fn submit_raw(&self, bytes: &[u8]) -> Result<Ticket, RawError> {
        let shared = self.shared();
        let writes = self.parse_raw(bytes)?;
        self.reopen_segment_for(&writes)?;
        let _guard = shared.health.poison_on_panic();
        let _guard = shared.lock_calls();
        let (state, ticket) = self.push_all(&writes)?;
        // If another thread is already driving writes, it picks up these too.
        let is_idle = !state.has_driver();
        drop(state);
        if is_idle {
            shared.commit_waker.wake_if_sleeping();
        }
        Ok(ticket)
    }

    /// Verifies and copies writes, and raises the format level of the log to what they need.
    fn parse_raw(&self, bytes: &[u8]) -> Result<Vec<RawWrite>, RawError> {
        let shared = self.shared();
        let config = &shared.config;
        let copy = |bytes: &[u8]| shared.receive_buffer.copy(bytes);
        let writes = parse(bytes, config.block_bytes, config.inflight_bytes_max, copy);
        let writes = writes.map_err(RawError::Refused)?;

        let newest_epoch = writes.iter().filter_map(RawWrite::epoch).max().unwrap_or(Epoch::NONE);
        if newest_epoch > shared.superblock.epoch() {
            return Err(RawError::Unpromised { epoch: newest_epoch, promised: self.promised() });
        }

        // A compacted batch is accepted only once this log has the checkpoint by which it was
        // compacted, or a later one. The LSN of that checkpoint is the batch's horizon
        // (CATCH-UP-1).
        let horizon_lsn = writes.iter().map(RawWrite::horizon_lsn).max().unwrap_or(Lsn::NONE);
        if horizon_lsn > shared.horizon.accepted_lsn() {
            return Err(RawError::NeedsCheckpoint { horizon_lsn });
        }

        let needed_level =
            writes.iter().fold(shared.superblock.level(), |level, write| write.level(level));
        // From now on, versions that do not support these writes must not open the log.
        shared.raise_level(needed_level).map_err(to_raw_error)?;
        Ok(writes)
    }

    /// Reopens the last segment if it is sealed, and `writes` continue it (TRUNCATE-4).
    fn reopen_segment_for(&self, writes: &[RawWrite]) -> Result<(), RawError> {
        let Some(RawWrite::Batches(headers, _)) = writes.first() else { return Ok(()) };
        let shared = self.shared();
        let state = shared.state.lock();
        if state.writer.has_active_segment() {
            return Ok(());
        }
        let end = state.writer.durable_end();
        drop(state);

        let continues_segment = headers.first().is_some_and(|first| {
            first.segment == end.segment && first.offset == end.offset && first.base_lsn == end.lsn
        });
        if !continues_segment || shared.reads.segments().get(end.segment).is_none() {
            return Ok(());
        }
        shared.truncate_to(end, LastSegment::Reopen).map(drop).map_err(|error| match error {
            ChangeError::NotTruncated(failure) => no_segment_error(failure).into(),
            ChangeError::Full(_) | ChangeError::Poisoned(_) | ChangeError::Closed => {
                to_raw_error(error)
            }
            other => {
                let name = file_name(end.segment);
                no_segment_error(IoFailure::new("reopen", &name, io::Error::other(other))).into()
            }
        })
    }

    /// Queues writes. Returns the locked state, and one ticket for all of them.
    fn push_all(&self, writes: &[RawWrite]) -> Result<(StateGuard<'_>, Ticket), RawError> {
        let mut state = self.lock_as_follower()?;
        let start_lsn = state.writer.end_lsn();
        let mut last_commit = None;
        for write in writes {
            if matches!(write, RawWrite::Segment(..)) && self.shared().horizon.is_catching_up() {
                state = self.pack_before_next_segment(state)?;
            }
            let commit = Arc::new(Commit::default());
            state = self.push_raw(state, write, &commit)?;
            last_commit = Some(commit);
        }

        let last_commit = last_commit.expect("there is at least one write");
        let records = to_usize(state.writer.end_lsn().since(start_lsn));
        Ok((state, Ticket::new(self.shared(), (start_lsn, last_commit), records)))
    }

    /// Packs the compacted segments that are complete, so that at most two of them take their full
    /// length on disk. Unlocks the state meanwhile.
    fn pack_before_next_segment<'a>(
        &'a self,
        mut state: StateGuard<'a>,
    ) -> Result<StateGuard<'a>, RawError> {
        let shared = self.shared();
        // A segment is sealed only after the header of the next one is durable.
        while state.writer.first_commit().is_some() {
            shared.wait_for_oldest_write(state)?;
            state = self.lock_as_follower()?;
        }
        drop(state);
        // A failure only costs space. A full disk shows when the next segment is prepared.
        let _ = shared.seal_now().and_then(|()| shared.compressor.pack_compacted_segments());
        self.lock_as_follower()
    }

    /// Packs the compacted segments that were appended with [`Replica::append_raw`], and still take
    /// their full length on disk. An open log also does this in the background.
    ///
    /// # Errors
    /// [`ChangeError::NotTaken`] if a segment cannot be rewritten.
    pub fn pack_compacted_segments(&self) -> Result<(), ChangeError> {
        let _guard = self.shared().lock_calls();
        self.shared().compressor.pack_compacted_segments()
    }

    /// The LSN of the checkpoint that a replica needs before it accepts these batches of this log;
    /// 0 if none of them is compacted.
    #[must_use]
    pub fn horizon_of(&self, pieces: &[u8]) -> Lsn {
        greatest_horizon_lsn(pieces, self.shared().config.block_bytes)
    }

    /// Queues one write. Unlocks the state while it waits for a segment or for capacity.
    fn push_raw<'a>(
        &'a self,
        mut state: StateGuard<'a>,
        write: &RawWrite,
        commit: &Arc<Commit>,
    ) -> Result<StateGuard<'a>, RawError> {
        let shared = self.shared();
        loop {
            match state.writer.push_raw(write, commit) {
                RawPush::Pushed => return Ok(state),
                RawPush::Refused(fault) => {
                    // The commit thread must still perform the earlier writes, which were accepted.
                    drop(state);
                    shared.commit_waker.wake_if_sleeping();
                    return Err(RawError::Refused(fault));
                }
                RawPush::NeedSegment(bytes) => {
                    let is_for_election = state.writer.election_segment_bytes() == Some(bytes);
                    drop(state);
                    shared.commit_waker.wake_if_sleeping();
                    let prepared = if is_for_election {
                        shared.pool.prepare_election_segment(bytes)
                    } else {
                        shared.pool.prepare_segment_with_length(bytes)
                    };
                    prepared.map_err(no_segment_error)?;
                }
                RawPush::Backlogged => shared.wait_for_oldest_write(state)?,
            }
            state = self.lock_as_follower()?;
        }
    }

    /// Locks the state for appending writes. Waits while appends are paused, and fails if this
    /// replica leads or the log is closed.
    fn lock_as_follower(&self) -> Result<StateGuard<'_>, RawError> {
        let mut state = self.shared().state.lock();
        loop {
            state.check_open()?;
            if state.writer.leads() {
                return Err(RawError::Leads);
            }
            if !state.is_paused_by_any_thread() {
                return Ok(state);
            }
            self.shared().state.wait_for_resume(&mut state);
        }
    }

    /// Marks the records from the end of this log up to `to` as lost: readers get an error for
    /// them, and can continue after them. `to` is a position of the other log, in the same segment
    /// or in the next one. If a new segment is needed, its length is `segment_bytes`, doubled as
    /// often as necessary to contain `to`.
    ///
    /// # Errors
    /// As for [`Replica::append_raw`].
    pub fn append_lost(&self, to: LogPosition, segment_bytes: u64) -> Result<(), RawError> {
        let shared = self.shared();
        let block_bytes = shared.config.block_bytes;
        let end = self.end_place();
        let time_ms = self.log.newest_time_ms();
        let mut chain = Chain::after(end, time_ms, shared.log_id, block_bytes);
        let mut bytes = Vec::new();
        if to.segment != chain.segment {
            let segment_bytes = segment_bytes_reaching(to.offset, segment_bytes, block_bytes)
                .ok_or(RawError::Refused(Fault::Field))?;
            // A segment header needs an epoch, even in an empty log.
            chain.epoch = chain.epoch.max(Epoch::new(1));
            bytes.resize(to_usize(u64::from(block_bytes)), 0);
            chain.segment_header(segment_bytes).encode(&mut bytes);
            chain.segment += 1;
            chain.offset = u64::from(block_bytes);
        }

        chain.epoch = shared.superblock.epoch();
        let lost = Lost { end_lsn: to.lsn, end_offset: to.offset, link: to.link };
        bytes.extend(lost_range(&chain, lost).1);
        self.append_raw(&bytes)
    }
}

/// The error for writes that need a change of the superblock, which has failed.
fn to_raw_error(error: ChangeError) -> RawError {
    RawError::Append(match error {
        ChangeError::Full(failure) => AppendError::Full(failure),
        ChangeError::Poisoned(failure) => AppendError::Poisoned(failure),
        _ => AppendError::Closed,
    })
}
