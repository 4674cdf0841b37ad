//! Describes streams on a leader in degraded mode, which acknowledges records without a quorum.
//!
//! Readers get only committed records, so a description ends with those. Writers depend on the
//! streams, settings and consumer offsets that were acknowledged, so it has the newest of these. A
//! stream whose creation is not committed is empty.

use std::collections::HashMap;
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::internals::{ConsumerFilter, StreamPage};
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::{ReplicaStreams, StreamError, StreamInfo};

use super::visibility::visible_lsn;
use crate::driver::ack_progress::AckProgress;
use crate::node::Log;
use crate::node::error::RequestError;
use crate::wire::request::{Failure, Outcome, Visibility};

impl Log {
    /// Whether this leader acknowledges records that it cannot commit. A single node that waits for
    /// its first peers is degraded too, but commits alone.
    pub(crate) fn lacks_quorum(&self) -> bool {
        let progress = self.ack_progress();
        let progress = progress.borrow();
        progress.degraded && !progress.awaits_members
    }

    /// See [`has_every_commit`].
    pub(crate) fn has_every_commit(&self) -> bool {
        let progress = self.ack_progress().borrow().clone();
        progress.degraded
            && has_every_commit(&progress, self.replica(), self.protocol_status().members.len())
    }

    /// Whether a [`Log::leader_view`] of the records before `lsn` must be cut to committed records.
    pub(super) fn leaves_out(&self, lsn: Lsn) -> bool {
        let is_on_majority = {
            let progress = self.ack_progress();
            let progress = progress.borrow();
            progress.awaits_members || progress.is_on_quorum(lsn)
        };
        !is_on_majority && self.committed_lsn() < lsn && self.knows_commit_lsn()
    }

    fn knows_commit_lsn(&self) -> bool {
        let progress = self.ack_progress().borrow().clone();
        knows_commit_lsn(&progress, self.replica())
    }

    /// A description without the records that are not committed.
    pub(super) async fn committed_part(
        self: &Arc<Self>,
        newest: StreamInfo,
    ) -> Result<StreamInfo, RequestError> {
        self.with_streams(move |streams| cut(streams, newest, None)).await
    }

    /// [`Log::committed_part`] for a page that lists the streams of `prefix` that follow `after`.
    pub(super) async fn committed_parts(
        self: &Arc<Self>,
        mut page: StreamPage,
        prefix: String,
        after: Option<String>,
    ) -> Result<StreamPage, Failure> {
        let page = self.with_streams(move |streams| {
            // Each query passes over all uncommitted changes, so one serves the whole page.
            let (found, _) =
                streams.committed_page(&prefix, after.as_deref(), page.streams.len())?;
            let mut by_id: HashMap<Lsn, StreamInfo> =
                found.streams.into_iter().map(|info| (info.id, info)).collect();
            for newest in std::mem::take(&mut page.streams) {
                let committed = by_id.remove(&newest.id);
                page.streams.push(cut(streams, newest, committed)?);
            }
            Ok(page)
        });
        // A stream may have been deleted since it was listed.
        page.await.map_err(|error| Failure { outcome: Outcome::Retryable, ..error.into() })
    }
}

/// Whether a linearizable read needs no confirmation of a degraded leader: the only other member
/// cannot commit a record without it.
pub(crate) fn has_every_commit(progress: &AckProgress, replica: &Replica, members: usize) -> bool {
    progress.degraded
        && !progress.awaits_members
        && members <= 2
        && knows_commit_lsn(progress, replica)
}

/// False for a leader that has begun without a quorum, and has records that an earlier leader may
/// have committed. A reader may have seen them, so no stream may seem to end before them.
fn knows_commit_lsn(progress: &AckProgress, replica: &Replica) -> bool {
    let Some(epoch) = progress.led.filter(|_| !progress.has_committed) else { return true };
    let committed_lsn = visible_lsn(replica, Visibility::Committed);
    replica.log().epochs().last().is_some_and(|own| own.epoch == epoch && own.lsn <= committed_lsn)
}

/// Gives `newest` the records that its stream has at the commit LSN. `committed` is the description
/// at that LSN, if the caller has it.
fn cut(
    streams: &ReplicaStreams,
    mut newest: StreamInfo,
    committed: Option<StreamInfo>,
) -> Result<StreamInfo, StreamError> {
    let mut committed = match committed {
        Some(committed) => committed,
        None if newest.id >= streams.committed_lsn() => {
            newest.sequences.end = newest.sequences.start;
            newest.last_lsn = Lsn::NONE;
            newest.bytes = 0;
            newest.removed_records = 0;
            newest.stable_sequence = None;
            newest.is_closed = false;
            return Ok(newest);
        }
        None => streams.committed_info(&newest.name, &ConsumerFilter::None).0?,
    };
    // A trim takes effect before it is committed.
    committed.sequences.start = newest.sequences.start.min(committed.sequences.end);
    committed.stable_sequence =
        committed.stable_sequence.map(|sequence| sequence.max(committed.sequences.start));
    committed.settings = newest.settings;
    committed.options = newest.options;
    committed.fencing_token = newest.fencing_token;
    committed.overruled = newest.overruled;
    committed.consumers = newest.consumers;
    committed.pending_consumers = newest.pending_consumers;
    Ok(committed)
}
