//! Plans the records and offsets that join an open transaction.
//!
//! What a transaction has in one stream, records and consumer offsets, is its [`Share`]. Ending the
//! transaction appends a marker record and the commits of the offsets for each share. Their length
//! (`end_bytes`) is counted as the shares grow.
//!
//! Invariants, with tests in tests/streams/transactions
//!  STAGING-1. They are stored only while their id has an open transaction in their epoch, and the
//!     same append adds them to it.
//!  STAGING-2. All limits are checked when they arrive, so that nothing can refuse the end of a
//!     transaction.

use super::Planner;
use super::transactions::owned_by;
use crate::Lsn;
use crate::streams::append::{Change, StreamAppend};
use crate::streams::error::{StreamError, TransactionFault};
use crate::streams::operation::transaction::{PendingOffset, TransactionStep};
use crate::streams::table::{SHARE_BYTES, Share, Stream, StreamTable};

const STREAMS_PER_TRANSACTION_MAX: usize = 10_000;
const TRANSACTIONS_PER_STREAM_MAX: usize = 10_000;
const OFFSETS_PER_STREAM_MAX: usize = 1000;
/// The limit for the consumer names and the metadata of a stream's pending offsets. Committing them
/// may exceed the limits for consumers by this much.
const OFFSET_BYTES_PER_STREAM_MAX: usize = 256 << 10;
/// The limit for the total size of the shares of all open transactions.
const SHARE_BYTES_MAX: u64 = 32 << 20;

/// The transaction of an append, with the parts that are planned so far.
pub(super) struct Staging<'a> {
    id: &'a str,
    /// The key of its shares: the stream id of its transactional id.
    key: Lsn,
    stream_count: usize,
    end_bytes: u64,
    /// See [`StreamTable::share_bytes`].
    share_bytes: u64,
}

impl<'a> Staging<'a> {
    /// `None` if the parts are in no transaction. Checks STAGING-1.
    pub(super) fn of(
        table: &StreamTable,
        parts: &'a [StreamAppend<'a>],
    ) -> Result<Option<Staging<'a>>, StreamError> {
        let Some(transaction) = parts.iter().find_map(|part| part.transaction.as_ref()) else {
            return Ok(None);
        };
        if !parts
            .iter()
            .all(|part| part.transaction.as_ref() == Some(transaction) && can_be_aborted(part))
        {
            let reason =
                "each part must be in the same transaction, and have records or one commit";
            return Err(StreamError::setting("transaction", reason));
        }
        let id = transaction.id.as_str();
        let (key, state) = owned_by(table, id, transaction.producer)?;
        if !state.is_open() {
            return Err(TransactionFault::NotOpen.of(id));
        }
        let participants = table.participants(key);
        Ok(Some(Staging {
            id,
            key,
            stream_count: participants.stream_ids.len(),
            end_bytes: participants.end_bytes,
            share_bytes: table.share_bytes(),
        }))
    }

    /// Accounts for the share that `stream` has after the append. Returns how much the end of the
    /// transaction grows.
    fn grow_to(&mut self, stream: &Stream, share: &Share) -> Result<u64, StreamError> {
        let before = stream.shares().get(self.key);
        let bytes_before = before.map_or(0, |before| before.end_bytes(&stream.name));
        let added_bytes = share.end_bytes(&stream.name).saturating_sub(bytes_before);
        self.end_bytes += added_bytes;
        self.share_bytes += added_bytes;
        if before.is_none() {
            self.stream_count += 1;
            self.share_bytes += SHARE_BYTES;
        }

        let text = if self.stream_count > STREAMS_PER_TRANSACTION_MAX {
            format!("the transaction exceeds the limit of {STREAMS_PER_TRANSACTION_MAX} streams")
        } else if before.is_none() && stream.shares().len() >= TRANSACTIONS_PER_STREAM_MAX {
            let name = &stream.name;
            format!("{name:?} has reached the limit of {TRANSACTIONS_PER_STREAM_MAX} transactions")
        } else if self.share_bytes > SHARE_BYTES_MAX {
            format!("the open transactions exceed their limit of {} MiB", SHARE_BYTES_MAX >> 20)
        } else {
            return Ok(added_bytes);
        };
        Err(TransactionFault::Limit(text).of(self.id))
    }

    /// Checks the limits for the pending offsets of a stream, if this transaction had `share` in
    /// it.
    fn check_offsets(&self, stream: &Stream, share: &Share) -> Result<(), StreamError> {
        let others = stream.shares().iter().filter(|(key, _)| *key != self.key);
        let mut count = 0;
        let mut bytes = 0;
        for offset in others.flat_map(|(_, other)| &other.offsets).chain(&share.offsets) {
            count += 1;
            bytes += offset.consumer.len() + offset.metadata.len();
        }
        if count > OFFSETS_PER_STREAM_MAX || bytes > OFFSET_BYTES_PER_STREAM_MAX {
            let text = format!(
                "the pending offsets of {:?} exceed the limit of {OFFSETS_PER_STREAM_MAX} \
                 offsets with {OFFSET_BYTES_PER_STREAM_MAX} bytes",
                stream.name
            );
            return Err(TransactionFault::Limit(text).of(self.id));
        }
        Ok(())
    }
}

/// Whether an abort takes back all that a part does. The planner refuses commands.
fn can_be_aborted(part: &StreamAppend<'_>) -> bool {
    let has_valid_changes = match part.changes.as_slice() {
        [Change::Commit(_, Some(_)) | Change::CommitWith(..)] => part.record_count() == 0,
        changes => changes.iter().all(|change| matches!(change, Change::ProduceBatch(_))),
    };
    has_valid_changes && part.stream.is_some() && !part.is_reserved && part.mark.is_none()
}

impl<'a: 't, 't> Planner<'a, 't> {
    /// Adds the `count` records that were just planned to the transaction, if there is one.
    pub(super) fn stage_records(&mut self, name: &str, count: usize) -> Result<(), StreamError> {
        let Some(staging) = self.staging.as_mut().filter(|_| count > 0) else { return Ok(()) };
        let id = staging.id;
        let stream = self.table.find(name)?;
        if stream.shares().get(staging.key).is_none() {
            self.plan.added_ends.bytes += staging.grow_to(stream, &Share::default())?;
            self.plan.transaction_end = Some((id, staging.end_bytes));
        }
        let bytes = self.plan.last_bytes(count);
        self.add_step(
            id,
            TransactionStep::Records { stream: name.to_owned(), count: count as u64, bytes },
        );
        Ok(())
    }

    /// Adds a consumer offset to the transaction, unless that would change nothing.
    pub(super) fn stage_offset(
        &mut self,
        name: &str,
        offset: PendingOffset,
    ) -> Result<(), StreamError> {
        let staging = self.staging.as_mut().expect("the append is in a transaction");
        let id = staging.id;
        let stream = self.table.find(name)?;
        let mut share = stream.shares().get(staging.key).cloned().unwrap_or_default();
        // A repeated offset is left out, unless another transaction has an offset for the same
        // consumer: then it matters which one was sent last (SUPERSEDING-1).
        let rivals = stream.shares().offsets().filter(|other| other.consumer == offset.consumer);
        if share.offsets.contains(&offset) && rivals.count() == 1 {
            return Ok(());
        }
        share.set_offset(&offset);
        staging.check_offsets(stream, &share)?;
        self.plan.added_ends.bytes += staging.grow_to(stream, &share)?;
        self.plan.transaction_end = Some((id, staging.end_bytes));
        self.add_step(id, TransactionStep::Offset { stream: name.to_owned(), offset });
        Ok(())
    }
}
