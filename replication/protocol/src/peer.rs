//! What a node knows about one connected peer. All of it is discarded when the connection ends.

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use super::divergence::Summary;
use super::flows::PendingLookup;
use super::outbound::Outbound;
use super::rollback_detection::SuspectedRollback;

/// The state of the current connection to a peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    /// The peer's newest description of its replica (ids, promise, end of the log) on this
    /// connection.
    pub(super) summary: Option<Summary>,
    /// The flow that this node sends to the peer: the transfer of its log from one position on.
    pub(super) outbound: Option<Outbound>,
    /// Whether the peer refused the previous flow.
    pub(super) has_refused: bool,
    /// Whether the peer has records of this leader's epoch that are not durable here yet, which
    /// delays its flow.
    pub(super) is_flow_delayed: bool,
    /// The flow whose start is being looked up.
    pub(super) lookup: Option<PendingLookup>,
    /// Set while the peer must confirm a summary which suggests that its data directory was
    /// restored from an older copy.
    pub(super) suspicion: Option<SuspectedRollback>,
    /// Whether the peer has another log or lineage.
    pub(super) is_foreign: bool,
    /// The `commit_lsn` of this node when the peer connected.
    pub(super) connected_lsn: Lsn,
    /// The first LSN of the peer's log, from its last answer to a `Message::Question`.
    pub(super) answered_first_lsn: Lsn,
    /// How often this node has asked the peer to resume a checkpoint since the last chunk.
    pub(super) resume_requests: u32,
}

impl Peer {
    /// The position up to which the peer has this node's log on disk; `None` before its flow has
    /// started.
    pub(super) fn acked(&self) -> Option<LogPosition> {
        self.outbound.as_ref()?.acked()
    }

    /// The peer's summary, unless the peer has lost data or is suspected of a rollback.
    pub(super) fn intact_summary(&self) -> Option<&Summary> {
        let summary = self.summary.as_ref()?;
        let is_intact = self.suspicion.is_none() && summary.missing.is_none();
        is_intact.then_some(summary)
    }
}
