//! The types of the requests and responses of a group with the new consumer protocol (KIP-848).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::assignors::Assignor;

/// The epoch with which a member joins.
pub const JOIN_EPOCH: i32 = 0;
/// The epoch with which a static member leaves, and keeps its partitions for its successor. Other
/// members leave with -1.
pub const SUSPEND_EPOCH: i32 = -2;
/// The interval between the heartbeats of a member that waits for partitions.
pub const WAITING_INTERVAL_MS: i32 = 300;
/// The limits for the topics and the partitions of a member. They keep its heartbeat within the
/// limit for a request.
pub const MEMBER_TOPICS_MAX: usize = 10_000;
pub const MEMBER_PARTITIONS_MAX: usize = 10_000;
pub const GROUP_PARTITIONS_MAX: usize = 100_000;

/// The name of a topic. All its partitions share one copy.
pub type TopicName = Arc<str>;

/// What a lookup has found for the name of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicShape {
    pub id: [u8; 16],
    pub partitions: i32,
}

/// A partition, with the name of its topic and not the id, as commits and classic members have it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    pub topic: TopicName,
    pub index: i32,
}

/// Some partitions of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicPartitions {
    pub id: [u8; 16],
    pub name: TopicName,
    pub indices: Vec<i32>,
}

/// A ConsumerGroupHeartbeat request. `None` means "unchanged".
#[derive(Clone, Debug, Default)]
pub struct Heartbeat {
    pub group: String,
    /// If a join has none, the coordinator chooses one.
    pub member_id: String,
    pub epoch: i32,
    pub instance_id: Option<String>,
    pub rack_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    pub rebalance_ms: Option<u64>,
    pub topics: Option<BTreeSet<TopicName>>,
    /// An empty pattern removes the pattern.
    pub pattern: Option<String>,
    /// The topics that match the member's pattern, and that it may read.
    pub matches: Option<BTreeSet<TopicName>>,
    pub assignor: Option<Assignor>,
    /// The partitions that the member says it has, each with the id of its topic.
    pub listed: Option<BTreeSet<([u8; 16], i32)>>,
}

/// The response to a [`Heartbeat`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatOutcome {
    pub member_id: String,
    pub epoch: i32,
    pub interval_ms: i32,
    /// `None` if the member knows it.
    pub assignment: Option<Vec<TopicPartitions>>,
    /// The response must wait until the change of the coordinator with this number is stored.
    pub change: u64,
}

/// A group in ConsumerGroupDescribe.
#[derive(Clone, Debug)]
pub struct ConsumerGroupDescription {
    /// Kafka's name of the state.
    pub state: &'static str,
    pub epoch: i32,
    pub assignor: Assignor,
    pub members: Vec<ConsumerDescription>,
}

/// A member in ConsumerGroupDescribe.
#[derive(Clone, Debug)]
pub struct ConsumerDescription {
    pub member_id: String,
    pub instance_id: Option<String>,
    pub rack_id: Option<String>,
    pub epoch: i32,
    pub client_id: String,
    pub client_host: String,
    pub is_classic: bool,
    pub subscription: Arc<Subscription>,
    pub assignment: Vec<TopicPartitions>,
    pub target: Vec<TopicPartitions>,
}

/// The topics that a member wants to read. Members with equal subscriptions share one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    pub names: BTreeSet<TopicName>,
    pub pattern: Option<String>,
    /// The topics that match `pattern`, and that the member may read. They are stored with the
    /// group, because a new coordinator does not know the member's permissions yet.
    pub matches: BTreeSet<TopicName>,
}

impl Subscription {
    pub(crate) fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.names.union(&self.matches)
    }

    pub(super) fn has(&self, topic: &str) -> bool {
        self.names.contains(topic) || self.matches.contains(topic)
    }
}
