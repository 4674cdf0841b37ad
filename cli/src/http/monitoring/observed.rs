//! A snapshot of a node's state, from which probes, status and metrics are rendered.

use std::sync::{Arc, Weak};

use cairnlog_replication::{LogStatus, Server, Status};
use serde_json::{Value, json};

/// Replaces each entry of the status field `streams.overruled`. The entries are warnings that
/// contain stream names.
const REDACTED_OVERRULED: &str = "a limit of the log removes records that a stream would keep";
/// Replaces the status field `streams.held_back_because`, a warning that contains a stream name.
const REDACTED_HELD_BACK: &str = "an old record keeps removed records on the disk";

/// A snapshot of a node's state.
pub(crate) struct NodeSnapshot {
    /// The node's status as JSON. While the log is being opened or closed, most fields are missing.
    pub(in crate::http) status: Value,
    /// Whether the log is open, in which case `status` is complete.
    pub(super) is_open: bool,
    /// For each log, the metrics that are not fields of the status.
    pub(super) counts: Vec<LogCounts>,
    /// The web UI uses the server to request the status of the other nodes.
    pub(in crate::http) server: Weak<Server>,
}

/// The counters of one log.
pub(super) struct LogCounts {
    pub(super) log: u32,
    pub(super) counters: Vec<Counter>,
    pub(super) events: Vec<EventCount>,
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
        NodeSnapshot { status: status.to_json(), is_open: true, counts, server: Weak::new() }
    }
}

impl NodeSnapshot {
    /// Takes a snapshot of a running server.
    pub(crate) fn of(server: &Arc<Server>) -> NodeSnapshot {
        NodeSnapshot { server: Arc::downgrade(server), ..server.status().into() }
    }

    /// Builds the snapshot for a node whose log is being opened or closed.
    pub(crate) fn without_log(node_id: u64, reason: &str) -> NodeSnapshot {
        let status =
            json!({"node_id": node_id, "live": true, "ready": false, "not_ready_because": reason});
        NodeSnapshot { status, is_open: false, counts: Vec::new(), server: Weak::new() }
    }
}

/// Removes stream names from a node's status, for a client that lacks permission to read all
/// streams.
pub(in crate::http) fn hide_stream_names(status: &mut Value) {
    if let Some(Value::Array(logs)) = status.get_mut("logs") {
        for log in logs {
            hide_stream_names(log);
        }
    }

    let Some(Value::Object(streams)) = status.get_mut("streams") else { return };
    streams.insert("oldest".to_owned(), Value::Null);
    streams.insert("slowest_consumers".to_owned(), Value::Array(Vec::new()));
    if let Some(Value::Array(overruled)) = streams.get_mut("overruled") {
        overruled.fill(REDACTED_OVERRULED.into());
    }
    if let Some(Value::String(reason)) = streams.get_mut("held_back_because") {
        REDACTED_HELD_BACK.clone_into(reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::NodeHealth;

    #[test]
    fn hidden_names_are_not_in_the_problems() {
        let streams = json!({"overruled": ["retain_bytes removes records of salaries"],
            "held_back_because": "stream salaries keeps the oldest segment"});
        let mut node =
            json!({"ready": true, "logs": [{"log": 2, "ready": true, "streams": streams}]});
        hide_stream_names(&mut node);
        let reported = NodeHealth::added_to(&node);
        assert_eq!(reported["problems"][0]["kind"], "retention_overrules");
        assert!(!reported.to_string().contains("salaries"), "{reported}");
    }
}
