//! Plans the requests about a Kafka transactional id: a new producer epoch, and the beginning and
//! the end of a transaction.
//!
//! A marker is the record that ends a transaction in one stream. "The fence" is an operation that
//! fences all earlier producers after the log may have lost its end (`replica_streams::fencing`).
//!
//! The owner of an id is the producer instance that may use it. A timeline is the history of the
//! log since its last restore or rollback. Each id has a stream without records, whose stream id is
//! the `key` of its transactions.
//!
//! Invariants, with tests in tests/streams/transactions
//!  ENDING-1. One append has the outcome, the commits of the offsets, and the markers.
//!  ENDING-2. An abort that the producer has not requested raises the epoch in the same append.
//!     Otherwise the producer would commit the rest of its transaction.
//!  ENDING-3. No request ends a transaction to which a later connection has added. The client has
//!     given up the earlier connection, so the request was meant for an earlier transaction.
//!  ENDING-4. Only an unused id gets epoch 0. Flink searches for open transactions by that.
//!  ENDING-5. A producer of another timeline, or from before the fence, is fenced, and its
//!     successor gets another producer id. Otherwise two instances could have the same epoch.
//!  ENDING-6. A transaction that has lost records to a trim or to the log's retention cannot
//!     commit. The leader's next scan aborts it.

use super::Planner;
use crate::Lsn;
use crate::streams::append::conditions::Target;
use crate::streams::append::{ClientConnection, StreamAppend, TransactionRequest};
use crate::streams::error::{StreamError, TransactionFault};
use crate::streams::names::{FENCE_STREAM, TRANSACTIONS_PREFIX, stream_of_transactional_id};
use crate::streams::operation::Operation;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::transaction::{
    LastConnection, Owner, ProducerEpoch, TransactionOutcome, TransactionStep,
};
use crate::streams::table::{IdState, LOST_TIMELINE, PendingEnds, Phase, STREAMS_MAX, StreamTable};
use crate::wal::space_use::SpaceUse;

/// The maximum number of transactional ids. Beyond it, a new id replaces the longest idle one.
const IDS_MAX: usize = 100_000;
/// No producer gets this epoch, so that the one before it can still be fenced.
const LAST_EPOCH: u16 = i16::MAX.cast_unsigned();

/// The stream id and the state of a transactional id, if `producer` may use it.
pub(super) fn owned_by<'t>(
    table: &'t StreamTable,
    id: &str,
    producer: ProducerEpoch,
) -> Result<(Lsn, &'t IdState), StreamError> {
    let Some((stream, state)) = table.transactional_id(id) else {
        return Err(TransactionFault::UnknownProducer.of(id));
    };
    let owner = &state.owner;
    let fault = if table.is_restored(state) {
        TransactionFault::Restored
    } else if owner.previous == Some(producer) {
        // The epoch was raised for this very producer, usually by an abort (ENDING-2).
        TransactionFault::Aborted
    } else if owner.current.producer != producer.producer {
        TransactionFault::UnknownProducer
    } else if owner.current.epoch != producer.epoch || producer.epoch >= LAST_EPOCH {
        TransactionFault::Fenced
    } else {
        return Ok((stream.id, state));
    };
    Err(fault.of(id))
}

/// The error for a request about a transactional id that shares its append with anything else.
pub(super) fn not_alone() -> StreamError {
    StreamError::setting("transaction", "a request about an id must be the whole append")
}

impl ClientConnection {
    /// The oldest connection of this leader that may end a transaction (ENDING-3).
    fn oldest_allowed(&self, last: LastConnection) -> u64 {
        if last.leader_epoch == self.leader_epoch { last.number } else { self.first_number }
    }
}

impl<'a: 't, 't> Planner<'a, 't> {
    /// Adds the operations for a request to the plan. Kafka's clients do not announce a
    /// transaction: it begins with the first `Add` of a partition or a group.
    pub(super) fn add_transaction_request(
        &mut self,
        part: &StreamAppend<'_>,
        request: &TransactionRequest,
    ) -> Result<(), StreamError> {
        let is_alone = part.is_reserved && part.changes.len() == 1 && part.record_count() == 0;
        let id = part.stream_name().and_then(|name| name.strip_prefix(TRANSACTIONS_PREFIX));
        let id = id.filter(|_| is_alone).ok_or_else(not_alone)?;
        self.plan.push_empty_part();
        match *request {
            TransactionRequest::Init { timeout_ms, new_producer, known } => {
                if let Some(current) = self.next_epoch(id, new_producer, known)? {
                    let timeline = self.table.timeline().to_owned();
                    self.replace_owner(
                        id,
                        Owner { current, previous: known, timeout_ms, timeline },
                    )?;
                }
                Ok(())
            }
            TransactionRequest::Add(producer, connection) => self.begin(id, producer, connection),
            TransactionRequest::End(producer, connection, outcome) => {
                self.end(id, producer, connection, outcome)
            }
            TransactionRequest::Abort(first_lsn) => self.abort(id, first_lsn),
        }
    }

    pub(super) fn add_step(&mut self, id: &str, step: TransactionStep) {
        self.plan.push_operation(Operation::Transaction { id: id.to_owned(), step });
    }

    /// The producer id and epoch for an `Init` request. `None` if the producer only has to learn
    /// the current ones: it is retrying, or the leader has aborted its transaction.
    ///
    /// `known` has the id and epoch with which the producer has worked so far. A producer that has
    /// just started has none, and always takes the transactional id over.
    fn next_epoch(
        &self,
        id: &str,
        new_producer: u64,
        known: Option<ProducerEpoch>,
    ) -> Result<Option<ProducerEpoch>, StreamError> {
        let Some((_, state)) = self.table.transactional_id(id) else {
            return Ok(Some(ProducerEpoch { producer: new_producer, epoch: 0 }));
        };
        let owner = &state.owner;
        let is_restored = self.table.is_restored(state);
        match known {
            // The producer is from before a restore (ENDING-5).
            Some(_) if is_restored => return Err(TransactionFault::Restored.of(id)),
            // The epoch has been raised for this producer already.
            Some(_) if known == owner.previous && owner.current.epoch < LAST_EPOCH => {
                return Ok(None);
            }
            // Another instance has taken the id over.
            Some(other) if other != owner.current && known != owner.previous => {
                return Err(TransactionFault::Fenced.of(id));
            }
            _ => {}
        }
        Ok(Some(if is_restored || owner.current.epoch >= LAST_EPOCH - 1 {
            ProducerEpoch { producer: new_producer, epoch: 1 }
        } else {
            ProducerEpoch { epoch: owner.current.epoch + 1, ..owner.current }
        }))
    }

    /// Gives the id to `owner`. Creates the id, or aborts its open transaction first (ENDING-2).
    fn replace_owner(&mut self, id: &str, owner: Owner) -> Result<(), StreamError> {
        if self.table.must_store_fence() {
            self.add_fence()?;
        }
        match self.table.transactional_id(id) {
            Some((stream, state)) if state.is_open() => {
                self.add_end(id, stream.id, TransactionOutcome::Abort)?
            }
            Some(_) => {}
            None => self.create_id(id)?,
        }
        self.add_step(id, TransactionStep::Init(owner));
        Ok(())
    }

    /// Stores the fence in the log. Only `replace_owner` has to call this: every other step needs
    /// an owner that is not fenced, so none can come first.
    fn add_fence(&mut self) -> Result<(), StreamError> {
        let stream = FENCE_STREAM.to_owned();
        let operation = if self.table.stored_fence_lsn().is_some() {
            Operation::Renew { stream }
        } else {
            self.table.check_new_even_if_reserved(&stream)?;
            self.created_streams += 1;
            let settings = StreamSettings::default();
            Operation::Create { stream, time_ms: self.now_ms, settings, branch: None }
        };
        // A full disk must not keep the fenced transactions open, so the operation may use the
        // space that is reserved for the positions of consumers.
        self.plan.push_operation_as(operation, SpaceUse::Positions);
        Ok(())
    }

    fn create_id(&mut self, id: &str) -> Result<(), StreamError> {
        let stream = stream_of_transactional_id(id);
        self.table.check_new_even_if_reserved(&stream)?;
        if self.table.len() + self.created_streams >= STREAMS_MAX {
            return Err(StreamError::TooMany(STREAMS_MAX));
        }
        if self.table.transactional_id_count() >= IDS_MAX {
            let Some(idlest) = self.table.idlest_transactional_id() else {
                let text = format!("the limit of {IDS_MAX} open transactions is reached");
                return Err(TransactionFault::Limit(text).of(id));
            };
            self.plan.push_operation(Operation::Delete {
                stream: idlest.name.to_string(),
                is_expired: true,
            });
        }
        let settings = StreamSettings::default();
        self.plan.push_operation(Operation::Create {
            stream,
            time_ms: self.now_ms,
            settings,
            branch: None,
        });
        Ok(())
    }

    /// Begins a transaction. If one is open, only records that a later connection now adds to it
    /// (ENDING-3).
    fn begin(
        &mut self,
        id: &str,
        producer: ProducerEpoch,
        client: ClientConnection,
    ) -> Result<(), StreamError> {
        let (_, state) = owned_by(self.table, id, producer)?;
        let connection =
            LastConnection { leader_epoch: client.leader_epoch, number: client.number };
        match state.phase {
            Phase::Open { connection: last, .. }
                if client.number <= client.oldest_allowed(last) => {}
            Phase::Open { .. } => self.add_step(id, TransactionStep::Reconnect(connection)),
            Phase::Unused | Phase::Ended(_) => {
                self.plan.added_ends = PendingEnds::of_beginning(&stream_of_transactional_id(id));
                self.add_step(id, TransactionStep::Begin { time_ms: self.now_ms, connection });
            }
        }
        Ok(())
    }

    /// Commits or aborts the open transaction for its producer. A retry adds nothing.
    fn end(
        &mut self,
        id: &str,
        producer: ProducerEpoch,
        client: ClientConnection,
        outcome: TransactionOutcome,
    ) -> Result<(), StreamError> {
        let (key, state) = owned_by(self.table, id, producer)?;
        match state.phase {
            Phase::Open { connection, .. } if client.number < client.oldest_allowed(connection) => {
                Err(TransactionFault::OldConnection.of(id))
            }
            Phase::Open { .. } => {
                if outcome == TransactionOutcome::Commit {
                    self.plan.committed_id = Some(id.to_owned());
                }
                self.add_end(id, key, outcome)
            }
            Phase::Ended(last) if last == outcome => Ok(()),
            Phase::Unused | Phase::Ended(_) => Err(TransactionFault::NotOpen.of(id)),
        }
    }

    /// Aborts the transaction that began at `first_lsn` without its producer's request, and so
    /// raises the epoch (ENDING-2).
    fn abort(&mut self, id: &str, first_lsn: Lsn) -> Result<(), StreamError> {
        let state = self.table.transactional_id(id).map(|(_, state)| state);
        let Some(state) = state.filter(|state| state.is_open() && state.since_lsn == first_lsn)
        else {
            return Err(TransactionFault::NotOpen.of(id));
        };
        let mut owner = state.owner.clone();
        owner.previous = Some(owner.current);
        owner.current.epoch = owner.current.epoch.saturating_add(1);
        if self.table.is_restored(state) {
            // The abort makes the id newer than the fence, which then no longer applies to it. A
            // timeline that no log has keeps the owner fenced.
            LOST_TIMELINE.clone_into(&mut owner.timeline);
        }
        self.replace_owner(id, owner)
    }

    /// Adds the outcome, the commits of the offsets, and the markers (ENDING-1). The markers come
    /// last, so a replica that has one also has the outcome.
    fn add_end(
        &mut self,
        id: &str,
        key: Lsn,
        outcome: TransactionOutcome,
    ) -> Result<(), StreamError> {
        let table = self.table;
        self.add_step(id, TransactionStep::End(outcome));
        for (stream, share) in
            table.shares_of(key).filter(|_| outcome == TransactionOutcome::Commit)
        {
            for offset in share.offsets.iter().filter(|offset| !offset.is_superseded()) {
                self.supersede_offsets(stream, &offset.consumer, Some(offset.next), Some(key));
                self.plan.push_operation(Operation::Commit {
                    consumer: offset.consumer.clone(),
                    stream: Some(stream.name.to_string()),
                    next: Some(offset.next),
                    time_ms: stream.consumers.time_without_renewals(self.now_ms),
                    metadata: offset.metadata.clone(),
                });
            }
        }
        for (stream, _) in table.shares_of(key).filter(|(_, share)| !share.ranges.is_empty()) {
            let marker =
                self.with_stamping(&Target::Existing(stream), stream.options(), |stamping| {
                    stamping.stamp_marker()
                });
            let slot = table.slot_of(stream.id).expect("a deleted stream has no share");
            self.plan.push_marker(stream, slot, marker?);
        }
        Ok(())
    }
}
