//! What the front end for Kafka's clients reports about groups with the `consumer` protocol
//! (KIP-848), in which the server assigns the partitions.

use serde::{Deserialize, Serialize};

/// The status field `kafka_groups`. A node has it if it serves Kafka's clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaGroups {
    /// Whether any group has used that protocol.
    pub in_use: bool,
    /// The nodes that lack that protocol. Always empty: every supported version has it.
    pub older_nodes: Vec<u64>,
    /// On the leader of log 1: how many subscribed partitions are assigned to no member, because of
    /// a limit.
    pub unassigned_partitions: u64,
}
