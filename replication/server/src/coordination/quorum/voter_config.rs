//! The configuration of this node's voter: which nodes take part, and the timeouts between them.
//!
//! openraft drops a response that takes longer than one heartbeat interval. So the timeouts leave
//! time for slow disks, and grow with the round trip. Tests: `distant_nodes_elect_a_leader` in
//! `tests/weather.rs`, `d18_nodes_on_slow_disks_elect_a_leader` in the tests of the command line.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;

/// The request timeout is this duration or four round trips, whichever is longer.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// The heartbeat interval is this duration or two round trips, whichever is longer. A vote, which
/// must be durable, may take twice this time. Longer intervals delay the next leader if the failed
/// node led both the log and the voters.
pub(super) const HEARTBEAT_MIN: Duration = Duration::from_millis(150);
/// The timeout of a leadership transfer is this duration or 25 round trips, whichever is longer.
const HANDOVER_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The configuration of this node's voter.
#[derive(Clone, Debug)]
pub struct VoterConfig {
    /// This node.
    pub node: NodeId,
    /// The unique id of this node's log directory.
    pub incarnation: u128,
    /// All configured nodes.
    pub nodes: BTreeSet<NodeId>,
    /// The node that stores no log, if there is one. With a witness, all configured nodes vote,
    /// even those that are not currently members: a group of only two voters would tolerate no
    /// failure.
    pub witness: Option<NodeId>,
    /// Maximum round-trip time to the farthest node.
    pub round_trip: Duration,
    /// Directory for the voter's log and votes. Created if it does not exist.
    pub folder: PathBuf,
}

impl VoterConfig {
    /// This configuration with time limits for responses that take `delay`.
    pub(super) fn with_delay(&self, delay: Duration) -> VoterConfig {
        VoterConfig { round_trip: self.round_trip.max(delay), ..self.clone() }
    }

    pub(super) fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT_MIN.max(4 * self.round_trip)
    }

    /// Time limit for a chunk of a snapshot.
    pub(super) fn snapshot_timeout_ms(&self) -> u64 {
        u64::try_from(5 * self.request_timeout().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn handover_timeout(&self) -> Duration {
        HANDOVER_TIMEOUT_MIN.max(25 * self.round_trip)
    }

    pub(super) fn heartbeat_ms(&self) -> u64 {
        let heartbeat = HEARTBEAT_MIN.max(2 * self.round_trip);
        u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn is_witness(&self) -> bool {
        self.witness == Some(self.node)
    }

    /// The nodes that should have a voter: the members, or all configured nodes if there is a
    /// witness.
    pub(super) fn electors(&self, members: &Members) -> BTreeSet<NodeId> {
        match self.witness {
            Some(_) => self.nodes.clone(),
            None => members.directories.keys().copied().collect(),
        }
    }
}
