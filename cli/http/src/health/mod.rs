//! The health report: what is wrong with each log on each node.
//!
//! `status`, `log list`, `ready --all-logs`, `/status`, `/metrics` and the web UI all show this
//! report, so a new kind of problem is added in `problems` alone. The report is derived from the
//! JSON status, which nodes of every version send. So it also covers a cluster during an upgrade.
//!
//! `problems` checks one node, `cluster` compares the nodes, and `figures` aggregates numbers
//! across logs. Nothing here does I/O.

mod cluster;
mod figures;
mod problems;

use serde_json::Value;

pub use cluster::{ClusterHealth, KnownAddress, Progress};
pub use figures::{Growth, highest, sum};
pub use problems::{Kind, NodeHealth, Problem};

/// One log on one node. A witness stores no records, and only votes for the leader of the log.
#[derive(Clone, Copy, Debug)]
pub struct Replica<'a> {
    /// The number of the log.
    pub log: u32,
    /// What the node reports about this log.
    pub status: &'a Value,
}

impl Replica<'_> {
    /// Whether the node reports itself as the leader.
    pub fn is_leader(&self) -> bool {
        self.status["role"] == "leader"
    }

    /// Whether the node only votes.
    pub fn is_witness(&self) -> bool {
        self.status["role"] == "witness"
    }

    /// Whether the node has opened the log. If not, it reports 0 for its LSNs.
    pub fn is_open(&self) -> bool {
        // `log_id` is `null` until the log is open. Old versions omit the field, and count as open.
        self.status.get("log_id") != Some(&Value::Null)
    }

    /// The role to display. `None` for a node that has not opened the log, although such a node
    /// reports itself as a learner.
    pub fn role(&self) -> Option<&str> {
        let has_role = self.is_open() || self.is_witness();
        self.status["role"].as_str().filter(|_| has_role)
    }
}

/// The replicas in the status of a node. The top level of the status describes log 1, and its array
/// `logs` describes the other logs.
pub fn replicas_of(node: &Value) -> Vec<Replica<'_>> {
    let mut replicas = vec![Replica { log: 1, status: node }];
    for status in items(node, "logs") {
        if let Some(log) = status["log"].as_u64().and_then(|log| u32::try_from(log).ok()) {
            replicas.push(Replica { log, status });
        }
    }
    replicas
}

/// Iterates over the JSON array `status[list]`. A missing array counts as empty.
pub fn items<'a>(status: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    status[list].as_array().into_iter().flatten()
}

/// Formats log numbers for a message, for example `log 2`, or `logs 2, 3`.
pub fn format_log_numbers(logs: &[u32]) -> String {
    let noun = if logs.len() == 1 { "log" } else { "logs" };
    let numbers: Vec<String> = logs.iter().map(u32::to_string).collect();
    format!("{noun} {}", numbers.join(", "))
}
