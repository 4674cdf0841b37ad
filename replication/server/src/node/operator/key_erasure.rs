//! Finds and removes the records of one key in a stream, one step for each request. The client
//! keeps the state of the search, so the leader holds nothing between two steps, and the next
//! leader can go on.

use std::sync::Arc;

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{
    CleaningStep, ConsumerFilter, KeyRemoval, KeySearch, KeyStep, StreamUse,
};

use super::due::DueAppender;
use crate::node::ColdReads;
use crate::node::Log;
use crate::node::error::RequestError;
use crate::traffic::changes::PendingChanges;

/// An operator's request to erase the records of one key.
pub(crate) struct KeyErasure<'a> {
    log: &'a Arc<Log>,
    key: Vec<u8>,
}

impl<'a> KeyErasure<'a> {
    pub(crate) fn new(log: &'a Arc<Log>, key: Vec<u8>) -> KeyErasure<'a> {
        KeyErasure { log, key }
    }

    /// On the leader: takes one step, and returns the new state of the search once all records that
    /// the step has seen are committed. The step calls `begin_change` before a removal, so
    /// that the caller can report it as an event.
    pub(crate) async fn step(
        self,
        search: Box<KeySearch>,
        begin_change: impl FnOnce() -> PendingChanges,
    ) -> Result<KeySearch, RequestError> {
        let KeyErasure { log, key } = self;
        // This redirects the client if another log has the stream.
        log.describe_stream(search.stream(), StreamUse::Look, ConsumerFilter::None).await?;
        let (epoch, _) = log.wait_for_leader_streams().await?;
        let appender = DueAppender::new(log, epoch);
        // The search reads only committed records, and must not miss one that is in flight.
        log.wait_until_all_committed().await?;

        let before = KeySearch::clone(&search);
        let next = match ColdReads::waiting(log, move |streams| search.step(streams, &key)).await? {
            KeyStep::Next(next) => next,
            // The newest record of a stream cannot be removed, and it has the key. Append a record
            // without effect after it, and let the client repeat the step.
            KeyStep::NeedsMarker => {
                log.append_operation(before.marker(), Ack::Quorum).await?;
                before
            }
            KeyStep::Remove { removal, next } => {
                // A removal that ends early may have removed some records: its outcome is unknown.
                let change = begin_change();
                if remove_records(log, epoch, removal).await? {
                    change.succeed();
                    next
                } else {
                    before
                }
            }
        };

        log.wait_until_all_committed().await?;
        // The step may have skipped a deleted branch (a stream that inherits records of this one).
        // Fail if another leader or a failed write may have undone that deletion.
        appender.check_nothing_discarded()?;
        Ok(next)
    }
}

/// Runs a removal to its end, and commits its operations. Returns false if it was cancelled.
async fn remove_records(
    log: &Arc<Log>,
    epoch: Epoch,
    mut removal: KeyRemoval,
) -> Result<bool, RequestError> {
    let appender = DueAppender::new(log, epoch);
    loop {
        let stepped = ColdReads::waiting(log, move |streams| Ok((removal.step(streams)?, removal)));
        let (step, rest) = stepped.await?;
        removal = rest;
        match step {
            CleaningStep::Done { .. } => return Ok(true),
            CleaningStep::Cancelled => return Ok(false),
            CleaningStep::Submit(operation) => appender.commit(vec![operation]).await?,
            // `AwaitCommit` needs this wait, and it does the other steps no harm.
            _ => log.wait_until_all_committed().await?,
        };
    }
}
