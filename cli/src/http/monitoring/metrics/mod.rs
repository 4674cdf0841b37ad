//! Renders `/metrics` for Prometheus. Most metrics are read from the JSON status of the node, and
//! are listed in `fields`. A node can host several logs, which the label `log` distinguishes.
//!
//! Bounds: for each log, one sample for each follower, role, kind of problem and kind of event, and
//! for ten consumers. One sample for each certificate.

mod fields;
#[cfg(test)]
pub(super) mod tests;

use std::fmt::Display;

use cairnlog_replication::Role;
use cairnlog_replication::events::{EventKind, Level};
use serde_json::Value;

use self::fields::{CERTIFICATE_METRICS, CONSUMER_METRICS, FOLLOWER_METRICS, LOG_METRICS, Metric};
use super::exposition::{Exposition, Label};
use super::observed::{Counter, EventCount, LogCounts, Observed};
use crate::health::{Kind, NodeHealth, replicas_of};

const ROLES: [Role; 5] =
    [Role::Leader, Role::Follower, Role::Learner, Role::Candidate, Role::Witness];

/// The text for a scraper. While a log is not open, its numbers are left out instead of being 0.
pub(super) fn to_text(observed: &Observed) -> String {
    let mut exposition = Exposition::default();
    let version = Label::new("version", env!("CARGO_PKG_VERSION"));
    exposition.add("build_info", "Version of the server, as a label.", &[version], 1);

    let health = NodeHealth::of(&observed.status);
    for replica in replicas_of(&observed.status) {
        let mut samples = Samples::of_log(&mut exposition, replica.log);
        samples.add_status(replica.status);
        for kind in Kind::ALL {
            let help = "Whether the log has a problem of this kind on this node.";
            let has_problem = health.has(replica.log, *kind);
            samples.add("problem", help, &[Label::new("kind", kind.name())], u8::from(has_problem));
        }
    }

    let mut samples = Samples::of_node(&mut exposition);
    for certificate in elements(&observed.status, "/certificates") {
        let label = Label::new("certificate", string_field(certificate, "certificate"));
        samples.add_fields(CERTIFICATE_METRICS, certificate, &[label]);
    }

    for counts in &observed.counts {
        Samples::of_log(&mut exposition, counts.log).add_counts(counts);
    }
    exposition.into_text()
}

/// Adds the samples of one log, or of the whole node, to an exposition.
struct Samples<'a> {
    exposition: &'a mut Exposition,
    /// The value of the label `log`, which follows the other labels of each sample.
    log: Option<String>,
}

impl<'a> Samples<'a> {
    fn of_node(exposition: &'a mut Exposition) -> Samples<'a> {
        Samples { exposition, log: None }
    }

    /// Log 1 gets no label, so that its time series stay the same when `cairnlog log add` creates a
    /// second log.
    fn of_log(exposition: &'a mut Exposition, log: u32) -> Samples<'a> {
        Samples { exposition, log: (log != 1).then(|| log.to_string()) }
    }

    fn add(&mut self, name: &str, help: &str, labels: &[Label<'_>], value: impl Display) {
        let mut labels = labels.to_vec();
        if let Some(log) = &self.log {
            labels.push(Label::new("log", log));
        }
        self.exposition.add(name, help, &labels, value);
    }

    /// Adds those of the `metrics` for which `object` has a value.
    fn add_fields(&mut self, metrics: &[Metric], object: &Value, labels: &[Label<'_>]) {
        for metric in metrics {
            if let Some(value) = metric.value_in(object) {
                self.add(metric.name, metric.help, labels, value);
            }
        }
    }

    /// Adds the metrics in the status of a log.
    fn add_status(&mut self, status: &Value) {
        self.add_fields(LOG_METRICS, status, &[]);

        // The field is missing while the log is not open, and `null` while no leader is known.
        if let Some(leader) = status.get("leader") {
            let help = "Number of the leader; 0 if unknown.";
            self.add("leader_node_id", help, &[], leader.as_u64().unwrap_or(0));
            for role in ROLES.map(Role::name) {
                let help = "1 for the current role of this node.";
                let is_current = status["role"] == role;
                self.add("role", help, &[Label::new("role", role)], u8::from(is_current));
            }
        }

        for follower in elements(status, "/followers") {
            let node_id = follower["node_id"].to_string();
            self.add_fields(FOLLOWER_METRICS, follower, &[Label::new("node", &node_id)]);
        }

        for consumer in elements(status, "/streams/slowest_consumers") {
            let stream = string_field(consumer, "stream");
            let name = string_field(consumer, "consumer");
            // Both names may contain colons, so the joined name alone can be ambiguous.
            let joined = format!("{stream}:{name}");
            let labels = [
                Label::new("consumer", &joined),
                Label::new("stream", stream),
                Label::new("name", name),
            ];
            self.add_fields(CONSUMER_METRICS, consumer, &labels);
        }
    }

    fn add_counts(&mut self, counts: &LogCounts) {
        for Counter { name, help, value } in &counts.counters {
            self.add(name, help, &[], value);
        }
        for EventCount { kind, count } in &counts.events {
            let labels = [Label::new("event", kind)];
            self.add("events_total", "Number of events of each kind.", &labels, count);
            if is_error(kind) {
                let help = "Number of events of each kind of level `error`.";
                self.add("error_events_total", help, &labels, count);
            }
        }
    }
}

/// Whether the kind of event with this name has the level `error`.
fn is_error(name: &str) -> bool {
    EventKind::all().any(|kind| kind.name() == name && kind.level() == Level::Error)
}

/// The elements of the list at a JSON pointer. There are none if the list is missing.
fn elements<'a>(status: &'a Value, pointer: &str) -> &'a [Value] {
    match status.pointer(pointer) {
        Some(Value::Array(elements)) => elements,
        _ => &[],
    }
}

fn string_field<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
