//! Plans the commits of consumer positions.
//!
//! An offset that is sent in a Kafka transaction is pending: it becomes the consumer's position
//! only if that transaction commits. A share is what one transaction has in one stream.
//!
//! Invariant SUPERSEDING-1. Of the offsets of a consumer that are committed, the one that was sent
//! last wins. Test: `the_offset_that_was_sent_last_wins` in tests/streams/transactions.

use std::ops::Range;

use super::{PartContext, Planner};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::names::transactional_id_of;
use crate::streams::operation::Operation;
use crate::streams::operation::transaction::{PendingOffset, TransactionStep};
use crate::streams::table::{ProposedCommit, Stream};

impl<'a: 't, 't> Planner<'a, 't> {
    /// Adds a commit that is refused if the consumer is already past `next`.
    pub(super) fn add_forward_commit(
        &mut self,
        context: &mut PartContext<'_>,
        consumer: &str,
        next: u64,
    ) -> Result<(), StreamError> {
        let position = self.table.position(context.stream, consumer).unwrap_or(0);
        if next < position {
            return Err(StreamError::Behind { consumer: consumer.to_owned(), next, position });
        }
        self.add_commit(context, consumer, Some(next), "")
    }

    /// Adds a commit of `range.end` that is refused unless the consumer is at `range.start`.
    pub(super) fn add_conditional_commit(
        &mut self,
        context: &mut PartContext<'_>,
        consumer: &str,
        range: &Range<u64>,
    ) -> Result<(), StreamError> {
        let stream_end = self.table.find(context.name())?.next_sequence;
        let position = self.table.position(context.stream, consumer).unwrap_or(0);
        if position != range.start {
            return Err(StreamError::Position {
                name: context.name().to_owned(),
                consumer: consumer.to_owned(),
                expected: range.start,
                position,
            });
        }
        if range.end == range.start {
            let reason =
                format!("the consumer is already at offset {position}: specify another offset");
            return Err(StreamError::setting("to", reason));
        }
        if range.end > stream_end {
            let reason = format!(
                "cannot move the consumer offset to {}: the stream ends at offset {stream_end}",
                range.end
            );
            return Err(StreamError::setting("to", reason));
        }

        // An end of 0 removes the consumer.
        let next = if range.end == 0 { None } else { Some(range.end) };
        self.add_commit(context, consumer, next, "")
    }

    /// Adds a commit of the position `next`. `None` removes the consumer.
    pub(super) fn add_commit(
        &mut self,
        context: &mut PartContext<'_>,
        consumer: &str,
        next: Option<u64>,
        metadata: &str,
    ) -> Result<(), StreamError> {
        self.table.check_commit(&ProposedCommit {
            metadata,
            stream: context.stream,
            consumer,
            next,
            time_ms: self.now_ms,
            pending_records: context.record_count,
            pending_commits: context.commit_count,
        })?;

        // Renew idle consumers once per part, before its first commit.
        if context.commit_count == 0 {
            self.renew_idle_consumers(context, consumer);
        }
        context.commit_count += 1;
        if self.staging.is_some()
            && let Some(next) = next
        {
            return self.stage_offset(context.name(), PendingOffset::new(consumer, next, metadata));
        }
        let table = self.table;
        if table.open_transaction_count() > 0
            && let Some(stream) = context.stream.and_then(|name| table.find(name).ok())
        {
            self.supersede_offsets(stream, consumer, next, None);
        }
        self.add_operation(Operation::Commit {
            consumer: consumer.to_owned(),
            stream: context.stream.map(str::to_owned),
            next,
            time_ms: context.commit_time_ms,
            metadata: metadata.to_owned(),
        })
    }

    /// Voids the pending offsets of `consumer` that were sent before its new position `next`.
    /// `committing` is the key of the transaction that has that position, if any (SUPERSEDING-1).
    /// The key is the id of the stream that stands for its transactional id.
    pub(super) fn supersede_offsets(
        &mut self,
        stream: &Stream,
        consumer: &str,
        next: Option<u64>,
        committing: Option<Lsn>,
    ) {
        let table = self.table;
        let mut pending = Vec::new();
        for (key, share) in stream.shares().iter() {
            if let Some(offset) = share.offsets.iter().find(|one| one.consumer == consumer)
                && !offset.is_superseded()
                && let Some((id_stream, state)) = table.transactional_id_by_key(key)
            {
                // A checkpoint of 0.1.4 does not say in which order the offsets were sent. They are
                // then ordered by the start of their transactions.
                pending.push(((offset.sent.0, state.since_lsn), id_stream, offset.next));
            }
        }
        pending.sort_by_key(|(order, ..)| *order);
        for (_, id_stream, old_next) in pending {
            if Some(id_stream.id) == committing {
                break;
            }
            let offset = PendingOffset::superseded(consumer, next.unwrap_or(old_next));
            let step = TransactionStep::Offset { stream: stream.name.to_string(), offset };
            self.add_step(transactional_id_of(&id_stream.name), step);
        }
    }

    /// Commits the positions of idle consumers again, because applying the commit of `consumer`
    /// would otherwise evict them from the table. Also sets the time for all commits of the part.
    fn renew_idle_consumers(&mut self, context: &mut PartContext<'_>, consumer: &str) {
        let Some(positions) = self.table.positions(context.stream) else {
            return;
        };
        let renewal = positions.idle_to_renew(consumer, self.now_ms);
        context.commit_time_ms = renewal.time_ms;
        for idle in renewal.consumers {
            self.plan.push_operation(Operation::Commit {
                consumer: idle.name.to_string(),
                stream: context.stream.map(str::to_owned),
                next: Some(idle.position.next),
                time_ms: renewal.time_ms,
                metadata: idle.position.metadata.text().to_owned(),
            });
        }
    }
}
