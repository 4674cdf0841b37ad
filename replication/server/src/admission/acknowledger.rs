//! Holds admitted appends until their responses may be sent.
//!
//! An append with new records first waits for their write, unless its level is `buffered`. Then
//! every append waits for its ack level.
//!
//! Invariants
//!  ACKNOWLEDGER-1. Above `buffered`, an append is acknowledged only after its own write has
//!      succeeded. The progress of the log is not enough: the LSNs of refused records are assigned
//!      again. Asserted in [`Acknowledger::poll_response`]. Test:
//!      `a_full_disk_stores_no_refused_records`.
//!  ACKNOWLEDGER-2. For the same reason, a response that depends on earlier records in flight fails
//!      if the log has refused records since the admission. Test:
//!      `a_retry_is_not_acknowledged_for_refused_records`.
//!  ACKNOWLEDGER-3. Each ack level's queue is sorted by epoch and LSN, so only its first append has
//!      to be checked. Asserted in `Acknowledger::wait_for_level`.
//!
//! Bounds: the driver limits the bytes of writes in flight. Appends whose callers are gone are
//! dropped before the queue of a level grows.

use std::collections::VecDeque;

use cairnlog_client::wire::request::Ack;
use cairnlog_datadir::producers::Admitted;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::streams::StreamPlace;
use cairnlog_engine::{Lsn, LsnRange, OrderedAppender, Ticket};
use cairnlog_protocol::node_id::NodeId;

use super::append::{Basis, Effect, PendingAppend, Write};
use super::level::{AckTarget, ReachedLevel};
use super::rejection::Rejection;
use crate::driver::ack_progress::AckProgress;

/// The number of ack levels.
const LEVELS: usize = Ack::All as usize + 1;

/// The receiver of the response to an append.
pub(crate) trait Caller {
    /// Whether the caller has stopped waiting.
    fn is_gone(&self) -> bool;
}

/// The response to an append, and its receiver.
pub(crate) struct Reply<C> {
    pub(crate) caller: C,
    pub(crate) result: Result<Acknowledgement, Rejection>,
}

/// The confirmation that an append is stored.
#[derive(Debug)]
pub(crate) struct Acknowledgement {
    pub(crate) lsns: LsnRange,
    pub(crate) epoch: Epoch,
    pub(crate) level: ReachedLevel,
    /// For an append to streams, the position of each part in its stream.
    pub(crate) positions: Option<Vec<StreamPlace>>,
    /// When the records were appended, in milliseconds since 1970. `None` for new records at the
    /// level `buffered`, for a duplicate outside of streams, and for an append that adds nothing.
    pub(crate) time_ms: Option<u64>,
}

/// The result of the write of one append, for
/// [`Admitter::handle_finished_write`](super::Admitter::handle_finished_write).
#[derive(Debug)]
pub(crate) struct FinishedWrite {
    pub(super) epoch: Epoch,
    /// The entry of an idempotent append in the table of producers; `None` for other appends.
    pub(super) admitted: Option<Admitted>,
    pub(super) is_durable: bool,
    bytes: usize,
}

impl FinishedWrite {
    /// Whether the append carries a producer id and a sequence number. The admitter ignores other
    /// writes.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.admitted.is_some()
    }

    /// The bytes that are no longer in flight.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The appends that wait for their responses.
///
/// After [`Acknowledger::add`], and whenever the log has made progress, the driver calls
/// [`Acknowledger::handle_write_result`] for each write that has ended, and then
/// [`Acknowledger::poll_response`] until that returns `None`.
pub(crate) struct Acknowledger<C> {
    /// This node.
    leader: NodeId,
    /// The writes in flight, in the order in which they were added.
    writes: VecDeque<WriteInFlight<C>>,
    /// The appends whose writes have failed.
    failed: VecDeque<Reply<C>>,
    /// The appends that wait for their level, indexed by [`Ack`].
    levels: [VecDeque<Waiter<C>>; LEVELS],
}

struct WriteInFlight<C> {
    write: Write,
    epoch: Epoch,
    /// `None` at the level `buffered`, whose response does not wait for the write.
    waiter: Option<Waiter<C>>,
}

/// A caller, with the response that it will get.
struct Waiter<C> {
    caller: C,
    target: AckTarget,
    effect: Effect,
    /// Set if the response depends on earlier records that are still in flight. This handle fails
    /// if the log refuses those records. See [`Basis::RecordsInFlight`].
    earlier_records: Option<OrderedAppender>,
    /// Whether the response needs a write that has not succeeded yet.
    awaits_write: bool,
    /// Set when the write of the records has succeeded.
    time_ms: Option<u64>,
}

impl<C: Caller> Acknowledger<C> {
    pub(crate) fn new(leader: NodeId) -> Acknowledger<C> {
        Acknowledger {
            leader,
            writes: VecDeque::new(),
            failed: VecDeque::new(),
            levels: Default::default(),
        }
    }

    /// Queues an admitted append. Its response goes to `caller`.
    pub(crate) fn add(&mut self, append: PendingAppend, caller: C) {
        let PendingAppend { target, effect, basis } = append;
        let epoch = target.epoch;
        let mut waiter = Waiter {
            caller,
            target,
            effect,
            earlier_records: None,
            awaits_write: false,
            time_ms: None,
        };
        match basis {
            Basis::Write(write) if waiter.target.ack == Ack::Buffered => {
                self.writes.push_back(WriteInFlight { write, epoch, waiter: None });
                self.wait_for_level(waiter);
            }
            Basis::Write(write) => {
                waiter.awaits_write = true;
                self.writes.push_back(WriteInFlight { write, epoch, waiter: Some(waiter) });
            }
            Basis::DurableRecords => self.wait_for_level(waiter),
            Basis::FirstAttempt { time_ms } => {
                waiter.time_ms = Some(time_ms);
                self.wait_for_level(waiter);
            }
            Basis::RecordsInFlight(appender) => {
                waiter.earlier_records = Some(appender);
                self.wait_for_level(waiter);
            }
        }
    }

    /// The ticket of the oldest write in flight.
    pub(crate) fn oldest_write(&mut self) -> Option<&mut Ticket> {
        self.writes.front_mut().map(|oldest| &mut oldest.write.ticket)
    }

    /// Handles the result of the ticket that [`Acknowledger::oldest_write`] returned.
    pub(crate) fn handle_write_result(
        &mut self,
        result: Result<Lsn, AppendError>,
    ) -> FinishedWrite {
        let WriteInFlight { write, epoch, waiter } =
            self.writes.pop_front().expect("the result belongs to the oldest write");
        let is_durable = result.is_ok();
        if let Some(mut waiter) = waiter {
            match result {
                Ok(_) => {
                    waiter.awaits_write = false;
                    waiter.time_ms = write.ticket.time_ms();
                    self.wait_for_level(waiter);
                }
                Err(error) => {
                    let result = Err(Rejection::from(error));
                    self.failed.push_back(Reply { caller: waiter.caller, result });
                }
            }
        }
        FinishedWrite { epoch, admitted: write.admitted, is_durable, bytes: write.bytes }
    }

    /// The next response that may be sent. `progress` must have been read after the admission of
    /// every queued append.
    pub(crate) fn poll_response(&mut self, progress: &AckProgress) -> Option<Reply<C>> {
        if let Some(reply) = self.failed.pop_front() {
            return Some(reply);
        }
        for queue in &mut self.levels {
            let Some(first) = queue.front() else { continue };
            let level = match first.target.check(progress, self.leader) {
                Ok(None) => continue,
                Ok(Some(level)) => Ok(level),
                Err(rejection) => Err(rejection),
            };
            let waiter = queue.pop_front().expect("the queue has a first append");
            assert!(!waiter.awaits_write, "ACKNOWLEDGER-1: {:?}", waiter.target);
            return Some(waiter.reply(level));
        }
        None
    }

    /// Returns the writes in flight whose callers are waiting for them, and drops all other
    /// appends. Call this after the event loop has ended, when no append can reach its ack level
    /// any more.
    pub(crate) fn into_awaited_writes(self) -> Vec<(Ticket, C)> {
        let writes = self.writes.into_iter();
        writes.filter_map(|entry| Some((entry.write.ticket, entry.waiter?.caller))).collect()
    }

    pub(crate) fn has_writes_in_flight(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Whether an append waits for its ack level.
    pub(crate) fn needs_progress(&self) -> bool {
        self.levels.iter().any(|queue| !queue.is_empty())
    }

    /// Inserts an append into the sorted queue of its ack level.
    fn wait_for_level(&mut self, waiter: Waiter<C>) {
        let queue = &mut self.levels[waiter.target.ack as usize];
        // Before the queue reallocates, drop the appends whose callers have stopped waiting.
        if queue.len() == queue.capacity() {
            queue.retain(|queued| !queued.caller.is_gone());
        }
        // The append does not always belong at the back: a duplicate has the LSNs of its first
        // attempt, which may be lower than those of appends that arrived earlier.
        let index = queue.partition_point(|queued| queued.order() <= waiter.order());
        let next = queue.get(index);
        assert!(next.is_none_or(|next| waiter.order() < next.order()), "ACKNOWLEDGER-3");
        queue.insert(index, waiter);
    }
}

impl<C> Waiter<C> {
    /// The sort key of the queues: appends reach their ack level in this order.
    fn order(&self) -> (Epoch, Lsn) {
        (self.target.epoch, self.target.lsns.end)
    }

    /// The response, now that the level is reached or never will be.
    fn reply(self, level: Result<ReachedLevel, Rejection>) -> Reply<C> {
        let Waiter { caller, target, effect, earlier_records, time_ms, .. } = self;
        let result = level.and_then(|level| {
            if let Some(appender) = earlier_records {
                appender.check_refusals().map_err(Rejection::EarlierRecordsRefused)?;
            }
            let positions = match effect {
                Effect::Records => None,
                Effect::Streams(positions) => Some(positions),
                Effect::Refusal(error) => return Err(Rejection::Stream(error)),
            };
            Ok(Acknowledgement {
                lsns: target.lsns,
                epoch: target.epoch,
                level,
                positions,
                time_ms,
            })
        });
        Reply { caller, result }
    }
}
