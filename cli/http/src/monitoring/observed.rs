//! A snapshot of a node's state, from which probes, status and metrics are rendered.

use cairnlog_replication::Status;
use cairnlog_server::frontend::NodeMonitor;
use serde_json::{Value, json};

/// A snapshot of a node's state.
pub struct NodeSnapshot {
    /// Unless the log is open, only the node's ID, its liveness and its readiness mean anything.
    pub(crate) status: Status,
    pub(super) is_open: bool,
    /// The web UI uses this to request the status of the other nodes. `None` while the log is not
    /// open.
    pub(crate) node: Option<NodeMonitor>,
}

impl From<Status> for NodeSnapshot {
    fn from(status: Status) -> NodeSnapshot {
        NodeSnapshot { status, is_open: true, node: None }
    }
}

impl NodeSnapshot {
    /// Takes a snapshot of a node. `None` if its server no longer exists.
    pub fn of(node: NodeMonitor) -> Option<NodeSnapshot> {
        let status = node.status()?;
        Some(NodeSnapshot { status, is_open: true, node: Some(node) })
    }

    /// Builds the snapshot for a node whose log is being opened or closed.
    pub fn without_log(node_id: u64, reason: &str) -> NodeSnapshot {
        let status = Status {
            node_id,
            is_live: true,
            not_ready_because: Some(reason.to_owned()),
            ..Status::default()
        };
        NodeSnapshot { status, is_open: false, node: None }
    }

    /// The JSON of the status. While the log is not open, it lacks most fields: an LSN of 0 would
    /// look like a lost log.
    pub(crate) fn status_json(&self) -> Value {
        if self.is_open {
            return self.status.to_json();
        }
        json!({
            "node_id": self.status.node_id,
            "live": self.status.is_live,
            "ready": self.status.is_ready,
            "not_ready_because": self.status.not_ready_because,
        })
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_health::{NodeHealth, samples};
    use cairnlog_server::frontend::Permissions;

    use super::*;

    #[test]
    fn hidden_names_are_not_in_the_problems() {
        let streams = json!({"overruled": ["retain_bytes removes records of salaries"],
            "held_back_because": "stream salaries keeps the oldest segment"});
        let compaction = json!({"waits_for": "consumer", "waits_because": "consumer salaries"});
        let job = json!({"name": "index", "failing": true, "last_error": "stream salaries"});
        let log = json!({"log": 2, "ready": true, "streams": streams, "compaction": compaction,
            "jobs": [job]});
        let mut node = samples::status(json!({"ready": true, "logs": [log]}));
        Permissions::none().redact_status(&mut node);
        let mut reported = node.to_json();
        NodeHealth::add_to_json(&node, &mut reported);
        assert_eq!(reported["problems"][0]["kind"], "job_fails");
        assert_eq!(reported["problems"][1]["kind"], "retention_overrules");
        assert!(!reported.to_string().contains("salaries"), "{reported}");
    }
}
