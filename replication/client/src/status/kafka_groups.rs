//! What the front end for Kafka's clients reports about the new group protocol.

use serde::{Deserialize, Serialize};

/// The status field `kafka_groups`. A node has it if it serves Kafka's clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaGroups {
    /// Whether a group has had the new protocol.
    pub in_use: bool,
    /// Always empty: every supported version has that protocol.
    pub older_nodes: Vec<u64>,
    /// On the leader of log 1: the subscribed partitions that a limit keeps from their groups.
    pub unassigned_partitions: u64,
}
