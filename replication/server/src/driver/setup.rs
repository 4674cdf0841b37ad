//! The parameters of the event loop. The server has validated them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use cairnlog_engine::replica::SegmentLengths;
use cairnlog_protocol::node::Settings;
use cairnlog_protocol::node_id::NodeId;

use super::storage::Storage;
use crate::coordination::ConfigStore;
use crate::events::queue::EventSink;

/// The parameters of [`start`](super::event_loop::start).
pub(crate) struct Setup {
    /// The settings of the protocol. `settings.members` is the membership stored in the log's
    /// metadata.
    pub(crate) settings: Settings,
    /// The log of the node.
    pub(crate) storage: Arc<Storage>,
    /// The directory of the log.
    pub(crate) directory: PathBuf,
    /// The nodes in the operator's configuration, including this one.
    pub(crate) configured: BTreeSet<NodeId>,
    /// The sizes of new segments.
    pub(crate) segment_lengths: SegmentLengths,
    /// While this node leads, up to this many bytes of trimmable segments are kept for replicas
    /// that need them.
    pub(crate) retain_for_followers_bytes: u64,
    /// A replica that lags without progress for this time is out of service: appends at level `all`
    /// no longer wait for it.
    pub(crate) out_of_service_ms: u64,
    /// If records have waited this long for a quorum, appends are acknowledged as soon as they are
    /// on the leader's disk (level `local`). `None`: never.
    pub(crate) degrade_after_ms: Option<u64>,
    /// Round-trip time to the farthest node.
    pub(crate) round_trip_ms: u64,
    /// The register that grants epochs. `None`: an operator chooses the leader.
    pub(crate) store: Option<Arc<dyn ConfigStore>>,
    /// Receives the events of the node.
    pub(crate) event_sink: Arc<EventSink>,
}
