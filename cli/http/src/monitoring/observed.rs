//! A snapshot of a node's state, from which probes, status and metrics are rendered.

use cairnlog_replication::frontend::NodeMonitor;
use cairnlog_replication::{LogStatus, Status};
use serde_json::{Value, json};

use cairnlog_health::{ParsedStatus, PeerLink};

/// A snapshot of a node's state.
pub struct NodeSnapshot {
    /// The node's status as JSON. While the log is being opened or closed, most fields are missing.
    pub(crate) status: Value,
    /// Whether the log is open, in which case `status` is complete.
    pub(super) is_open: bool,
    /// For each log, the metrics that are not fields of the status.
    pub(super) counts: Vec<LogCounts>,
    /// The web UI uses this to request the status of the other nodes. `None` while the log is not
    /// open.
    pub(crate) node: Option<NodeMonitor>,
}

/// The counters of one log.
pub(super) struct LogCounts {
    pub(super) log: u32,
    pub(super) counters: Vec<Counter>,
    pub(super) events: Vec<EventCount>,
    pub(super) links: Vec<PeerLink>,
}

pub(super) struct Counter {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) value: f64,
}

/// How often one kind of event has happened.
pub(super) struct EventCount {
    pub(super) kind: &'static str,
    pub(super) count: u64,
}

impl LogCounts {
    fn of(log: u32, status: &Status) -> LogCounts {
        let counters = status.counters.iter().copied();
        let events = status.events.iter().copied();
        LogCounts {
            log,
            counters: counters.map(|(name, help, value)| Counter { name, help, value }).collect(),
            events: events.map(|(kind, count)| EventCount { kind, count }).collect(),
            links: status.links.clone(),
        }
    }
}

impl From<Status> for NodeSnapshot {
    fn from(status: Status) -> NodeSnapshot {
        // The top level of a node's status describes log 1. Any further logs are nested in it.
        let mut counts = vec![LogCounts::of(1, &status)];
        for LogStatus { entry, status, .. } in &status.logs {
            counts.push(LogCounts::of(entry.number, status));
        }
        NodeSnapshot { status: status.to_json(), is_open: true, counts, node: None }
    }
}

impl NodeSnapshot {
    /// Takes a snapshot of a node. `None` if its server no longer exists.
    pub fn of(node: NodeMonitor) -> Option<NodeSnapshot> {
        let status = node.status()?;
        Some(NodeSnapshot { node: Some(node), ..status.into() })
    }

    /// Builds the snapshot for a node whose log is being opened or closed.
    pub fn without_log(node_id: u64, reason: &str) -> NodeSnapshot {
        let status =
            json!({"node_id": node_id, "live": true, "ready": false, "not_ready_because": reason});
        NodeSnapshot { status, is_open: false, counts: Vec::new(), node: None }
    }

    /// Parses `status`. The snapshot keeps JSON, because the names of streams are hidden there.
    pub(super) fn parse_status(&self) -> ParsedStatus {
        self.status.clone().into()
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_replication::frontend::Permissions;

    use super::*;
    use cairnlog_health::NodeHealth;

    #[test]
    fn hidden_names_are_not_in_the_problems() {
        let streams = json!({"overruled": ["retain_bytes removes records of salaries"],
            "held_back_because": "stream salaries keeps the oldest segment"});
        let compaction = json!({"waits_for": "consumer", "waits_because": "consumer salaries"});
        let job = json!({"name": "index", "failing": true, "last_error": "stream salaries"});
        let log = json!({"log": 2, "ready": true, "streams": streams, "compaction": compaction,
            "jobs": [job]});
        let mut node = json!({"ready": true, "logs": [log]});
        Permissions::none().redact_status(&mut node);
        let reported = NodeHealth::added_to(&node.into());
        assert_eq!(reported["problems"][0]["kind"], "job_fails");
        assert_eq!(reported["problems"][1]["kind"], "retention_overrules");
        assert!(!reported.to_string().contains("salaries"), "{reported}");
    }
}
