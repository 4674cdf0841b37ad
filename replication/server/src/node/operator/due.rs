//! [`DueAppender`]: appends the trims, deletions and removals for which an operator waits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use cairnlog_client::wire::request::Failure;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::{AllDue, DueOperation, ReplicaStreams};
use cairnlog_engine::{Lsn, OrderedAppender};

use crate::node::append::WAIT_MAX;
use crate::node::streams::DueAppend;
use crate::node::{ColdReads, Log};

/// The result of [`DueAppender::enforce_all_limits`].
pub(super) struct EnforcedLimits {
    /// A commit LSN after all trims and deletions.
    pub(super) end_lsn: Lsn,
    /// The error of a stream that was left out.
    pub(super) search_error: Option<StreamError>,
}

/// Appends operations that are due, such as the trim of a stream that exceeds its limit. The leader
/// finds them by searching its table of streams. Create the appender before that search, so that it
/// notices if the log discards records on which the operations were based.
pub(super) struct DueAppender<'a> {
    log: &'a Arc<Log>,
    epoch: Epoch,
    /// Tells whether a write has failed since this appender was created.
    lane: OrderedAppender,
}

impl<'a> DueAppender<'a> {
    pub(super) fn new(log: &'a Arc<Log>, epoch: Epoch) -> DueAppender<'a> {
        DueAppender { log, epoch, lane: log.new_lane() }
    }

    /// On the leader: appends all trims and deletions that are due, and waits for their commit.
    pub(super) async fn enforce_all_limits(log: &Arc<Log>) -> Result<EnforcedLimits, Failure> {
        let (epoch, _) = log.wait_for_leader_streams().await?;
        let appender = DueAppender::new(log, epoch);
        let search = ColdReads::waiting(log, |streams| Ok(streams.all_due()));
        let AllDue { operations, search_error } = search.await?;
        let end_lsn = appender.commit(operations).await?;
        Ok(EnforcedLimits { end_lsn, search_error })
    }

    /// Appends the operations that are not obsolete, and returns a commit LSN after them.
    pub(super) async fn commit(&self, operations: Vec<DueOperation>) -> Result<Lsn, Failure> {
        let log = self.log;
        let epoch = self.epoch;
        let mut pending = VecDeque::from(operations);
        let mut deadline = Instant::now() + WAIT_MAX;
        loop {
            let count_before = pending.len();
            let shared_log = Arc::clone(log);
            let left =
                log.with_streams(move |streams| submit_some(&shared_log, streams, epoch, pending));
            pending = left.await?;
            let end_lsn = log.wait_until_all_committed().await?;
            self.check_nothing_discarded()?;
            if pending.is_empty() {
                return Ok(end_lsn);
            }
            if pending.len() < count_before {
                deadline = Instant::now() + WAIT_MAX;
            } else if log.replica().is_quorum_room_used_up() {
                log.wait_for_quorum_capacity(deadline).await?;
            } else {
                // This fails if a full disk has no space left for the operations.
                let waited = log.storage.wait_for_room().await;
                waited.map_err(|error| log.stream_failure(&error.into()))?;
            }
        }
    }

    /// Fails if another leader or a failed write may have discarded records since this appender was
    /// created.
    pub(super) fn check_nothing_discarded(&self) -> Result<(), Failure> {
        if self.log.led() != Some(self.epoch) {
            return Err(self.log.not_leading());
        }
        self.lane.check_refusals().map_err(|error| self.log.stream_failure(&error.into()))
    }
}

/// Appends operations until the log has no capacity, and returns the rest.
fn submit_some(
    log: &Log,
    streams: &ReplicaStreams,
    epoch: Epoch,
    mut pending: VecDeque<DueOperation>,
) -> Result<VecDeque<DueOperation>, StreamError> {
    while let Some(due) = pending.front() {
        if log.append_due(streams, epoch, due)? != DueAppend::Done {
            break;
        }
        pending.pop_front();
    }
    Ok(pending)
}
