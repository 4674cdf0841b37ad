//! Hides uncommitted records from readers while a leader is in degraded mode.
//!
//! Such a leader acknowledges records without a quorum, so its table of streams is ahead of what is
//! committed. The description of a stream then has two sources:
//!
//! | part | source | because |
//! | --- | --- | --- |
//! | the records | the table at the commit LSN | readers get only committed records |
//! | existence, start, settings, consumers | the newest table | writers rely on acknowledgements |

use std::collections::HashMap;

use cairnlog_client::wire::request::Visibility;
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::{ConsumerFilter, ReplicaStreams, StreamPage};
use cairnlog_engine::streams::{StreamError, StreamInfo};

use super::visibility::visible_lsn;
use crate::driver::ack_progress::AckProgress;
use crate::node::Log;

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

    /// Whether a [`Log::leader_view`] of the records before `view_lsn` includes uncommitted ones,
    /// which a reader must not see.
    pub(super) fn must_hide_uncommitted(&self, view_lsn: Lsn) -> bool {
        let is_on_majority = {
            let progress = self.ack_progress();
            let progress = progress.borrow();
            progress.awaits_members || progress.is_on_quorum(view_lsn)
        };
        if is_on_majority || self.committed_lsn() >= view_lsn {
            return false;
        }
        // A reader may have seen records that an earlier leader has committed. If this leader
        // cannot tell which those are, it hides none.
        let progress = self.ack_progress().borrow().clone();
        knows_commit_lsn(&progress, self.replica())
    }
}

/// Whether this degraded leader is sure to have all committed records, so that a linearizable read
/// need not confirm its leadership. That holds with two members, because the other one cannot
/// commit a record alone.
pub(crate) fn has_every_commit(progress: &AckProgress, replica: &Replica, members: usize) -> bool {
    progress.degraded
        && !progress.awaits_members
        && members <= 2
        && knows_commit_lsn(progress, replica)
}

/// Whether the commit LSN of this node covers all that earlier leaders have committed. False for a
/// leader that has begun without a quorum, and has records that they may have committed.
fn knows_commit_lsn(progress: &AckProgress, replica: &Replica) -> bool {
    let Some(led_epoch) = progress.led else { return true };
    if progress.has_committed {
        return true;
    }
    // No record is in doubt if all those of earlier epochs are committed.
    let committed_lsn = visible_lsn(replica, Visibility::Committed);
    let epochs = replica.log().epochs();
    epochs.last().is_some_and(|newest| newest.epoch == led_epoch && newest.lsn <= committed_lsn)
}

/// Takes the `newest` description of a stream, and returns it with the committed records only.
pub(super) fn hide_uncommitted(
    streams: &ReplicaStreams,
    newest: StreamInfo,
) -> Result<StreamInfo, StreamError> {
    // The id of a stream is the LSN of the record that has created it.
    let is_creation_committed = newest.id < streams.committed_lsn();
    if !is_creation_committed {
        return Ok(without_records(newest));
    }
    let (committed, _) = streams.committed_info(&newest.name, &ConsumerFilter::None);
    Ok(with_committed_records(newest, committed?))
}

/// [`hide_uncommitted`] for each stream of a page that lists the streams of `prefix` after `after`.
pub(super) fn hide_uncommitted_in_page(
    streams: &ReplicaStreams,
    mut page: StreamPage,
    prefix: &str,
    after: Option<&str>,
) -> Result<StreamPage, StreamError> {
    // Each query passes over all uncommitted changes, so one serves the whole page.
    let (committed_page, _) = streams.committed_page(prefix, after, page.streams.len())?;
    let mut committed_by_id: HashMap<Lsn, StreamInfo> =
        committed_page.streams.into_iter().map(|info| (info.id, info)).collect();

    for newest in std::mem::take(&mut page.streams) {
        let described = match committed_by_id.remove(&newest.id) {
            Some(committed) => with_committed_records(newest, committed),
            // The stream is new, or the committed page has ended before it.
            None => hide_uncommitted(streams, newest)?,
        };
        page.streams.push(described);
    }
    Ok(page)
}

fn without_records(mut info: StreamInfo) -> StreamInfo {
    info.sequences.end = info.sequences.start;
    info.last_lsn = Lsn::NONE;
    info.bytes = 0;
    info.removed_records = 0;
    info.stable_sequence = None;
    info.is_closed = false;
    info
}

/// Combines two descriptions of one stream, as the table at the top of this file says.
fn with_committed_records(newest: StreamInfo, committed: StreamInfo) -> StreamInfo {
    let mut combined = committed;
    // A trim takes effect before it is committed.
    let start = newest.sequences.start.min(combined.sequences.end);
    combined.sequences.start = start;
    combined.stable_sequence = combined.stable_sequence.map(|sequence| sequence.max(start));
    combined.settings = newest.settings;
    combined.options = newest.options;
    combined.fencing_token = newest.fencing_token;
    combined.overruled = newest.overruled;
    combined.consumers = newest.consumers;
    combined.pending_consumers = newest.pending_consumers;
    combined
}
