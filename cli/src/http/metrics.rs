//! `/metrics`: the metrics of a node. Their names are an interface for dashboards and alerts.
//!
//! Most are fields of the status. Units: seconds, bytes and LSNs. Yes and no are 1 and 0.
//!
//! Bounds: for each log, one sample for each follower, role, kind of problem and kind of event, and
//! for ten consumers. One for each certificate.

use cairnlog_replication::Role;
use cairnlog_replication::events::{EventKind, Level};
use serde_json::Value;

use super::exposition::Page;
use super::router::{Counts, Observed};
use crate::health::{Kind, NodeHealth, replicas_of};

const ROLES: [Role; 5] =
    [Role::Leader, Role::Follower, Role::Learner, Role::Candidate, Role::Witness];

/// A metric: its name, its field of the status, and its help text. With `?` it says whether the
/// field has a value. Without one, other metrics are left out.
type Metric = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const OF_NODE: &[Metric] = &[
    ("node_id", "/node_id", "Number of this node."),
    ("live", "/live", "Whether the storage and the threads of this node work."),
    ("ready", "/ready", "Whether this node can serve clients."),
    ("forming", "/forming", "Whether the cluster is still being created."),
    ("degraded", "/degraded", "Whether records are stored on fewer nodes than usual."),
    ("refuses", "/refuses_because?", "Whether the log refuses records, for example on a full disk."),
    ("lacks_records", "/missing_lsn?", "Whether records that were durable on this node are damaged or lost."),
    ("epoch", "/epoch", "Highest epoch that this node has promised."),
    ("first_lsn", "/first_lsn", "Oldest record kept."),
    ("commit_lsn", "/commit_lsn", "Records below this LSN are durable on a majority."),
    ("durable_lsn", "/durable_lsn", "Records below this LSN are durable on this node."),
    ("end_lsn", "/end_lsn", "LSN of the next record."),
    ("log_bytes", "/log_bytes", "Size of the log on the disk of this node."),
    ("archive_packed_segments", "/archive/packed", "Packed segments."),
    ("archive_waiting_segments", "/archive/waiting", "Old segments that are not packed."),
    ("archive_bytes", "/archive/bytes", "Length of the files of packed segments."),
    ("archive_plain_bytes", "/archive/plain_bytes", "Length of the plain files that they replace."),
    ("archive_could_save_bytes", "/archive/could_save_bytes", "About how much disk space packing all old segments would free."),
    ("archive_fails", "/archive/error?", "Whether a segment cannot be packed."),
    ("clock_ahead_seconds", "/clock_ahead_ms", "How far the clock of this node is ahead of that of most nodes."),
    ("dates_ahead_seconds", "/dates_ahead_ms", "How far the newest record is dated ahead of now."),
    ("at_risk_records", "/at_risk_records", "Records that no majority has."),
    ("at_risk_bytes", "/at_risk_bytes", "Bytes of the log that no majority has."),
    ("at_risk_seconds", "/at_risk_ms", "Time since a majority last had all records."),
    ("failover_seconds", "/failover_ms", "Estimated time without appends if this node failed now."),
    ("backup_age_seconds", "/backup/age_ms", "Time since the backup had every committed record."),
    ("backup_end_lsn", "/backup/end_lsn", "Records below this LSN are in the backup."),
    ("backup_fails", "/backup/error?", "Whether the backup cannot be written or read."),
    ("streams", "/streams/streams", "Number of streams."),
    ("stream_bytes", "/streams/bytes", "Length of the records of all streams."),
    ("stream_dead_bytes", "/streams/dead_bytes", "Length of removed records in segments that other records need."),
    ("stream_expiry_paused", "/streams/expiry_paused_because?",
     "Whether streams do not expire before `cairnlog stream resume-expiry`, as after a restore."),
    ("consumers", "/streams/consumers", "Number of consumers."),
    ("consumers_lag_records", "/streams/lag", "Records that consumers have not processed."),
];

#[rustfmt::skip]
const OF_FOLLOWER: &[Metric] = &[
    ("follower_durable_lsn", "/durable_lsn", "Records below this LSN are durable on the follower."),
    ("follower_behind_bytes", "/behind_bytes", "Bytes of the log that the follower does not have yet."),
    ("follower_behind_seconds", "/behind_ms", "Time since the follower had the whole log."),
    ("follower_in_service", "/in_service", "Whether the ack level `all` waits for the follower."),
    ("follower_connected", "/connected", "Whether the follower is connected."),
    ("follower_retained", "/retained", "Whether this node still has the records that the follower needs next."),
];

const OF_CONSUMER: &[Metric] = &[(
    "slow_consumer_lag_records",
    "/lag",
    "Records that one of the ten slowest consumers has not processed.",
)];

const OF_CERTIFICATE: &[Metric] =
    &[("certificate_end_seconds", "/ends_ms", "When the certificate ends, in seconds since 1970.")];

/// The page for a scraper. While the log is not open, the numbers of the log are missing: they
/// would drop to 0.
pub(super) fn to_text(observed: &Observed) -> String {
    let status = &observed.status;
    let mut page = Page::default();
    let version = [("version", env!("CARGO_PKG_VERSION"))];
    page.add("build_info", "Version of the server, as a label.", &version, 1);
    let health = NodeHealth::of(status);
    for replica in replicas_of(status) {
        let number = replica.log.to_string();
        let label = log_label(&number);
        add_log(&mut page, replica.status, &label);
        for kind in Kind::ALL {
            let labels = [&[("kind", kind.name())], &label[..]].concat();
            let help = "Whether the log has a problem of this kind on this node.";
            page.add("problem", help, &labels, u8::from(health.has(replica.log, *kind)));
        }
    }
    for one in items(status, "/certificates") {
        let name = one["certificate"].as_str().unwrap_or_default();
        add(&mut page, one, &[("certificate", name)], OF_CERTIFICATE);
    }
    for counts in &observed.counts {
        add_counts(&mut page, counts);
    }
    page.into_text()
}

/// The label with the number of a log. Log 1 has none, so `log add` changes none of its series.
fn log_label(number: &str) -> Vec<(&str, &str)> {
    if number == "1" { Vec::new() } else { vec![("log", number)] }
}

fn add_counts(page: &mut Page, counts: &Counts) {
    let number = counts.log.to_string();
    let label = log_label(&number);
    for (name, help, value) in &counts.counters {
        page.add(name, help, &label, value);
    }
    for (name, count) in &counts.events {
        let labels = [&[("event", *name)], &label[..]].concat();
        page.add("events_total", "Number of events of each kind.", &labels, count);
        if EventKind::all().any(|kind| kind.name() == *name && kind.level() == Level::Error) {
            let help = "Number of events of each kind of level `error`.";
            page.add("error_events_total", help, &labels, count);
        }
    }
}

fn items<'a>(status: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    status.pointer(list).and_then(Value::as_array).into_iter().flatten()
}

/// Adds the metrics of a log. `label`: its number, if it is not log 1.
fn add_log(page: &mut Page, status: &Value, label: &[(&str, &str)]) {
    add(page, status, label, OF_NODE);
    if let Some(leader) = status.get("leader") {
        let leader = leader.as_u64().unwrap_or(0);
        page.add("leader_node_id", "Number of the leader; 0 if unknown.", label, leader);
        for role in ROLES.map(Role::name) {
            let labels = [&[("role", role)], label].concat();
            let is = status["role"] == role;
            page.add("role", "1 for the current role of this node.", &labels, u8::from(is));
        }
    }
    for one in items(status, "/followers") {
        let node = one["node_id"].to_string();
        add(page, one, &[&[("node", &*node)], label].concat(), OF_FOLLOWER);
    }
    for one in items(status, "/streams/slowest_consumers") {
        let text = |name: &str| one[name].as_str().unwrap_or_default();
        let consumer = format!("{}:{}", text("stream"), text("consumer"));
        // Both names may contain colons, so `consumer` alone can be the same for two consumers.
        let names =
            [("consumer", &*consumer), ("stream", text("stream")), ("name", text("consumer"))];
        add(page, one, &[&names, label].concat(), OF_CONSUMER);
    }
}

/// Adds the metrics of an object of the status.
fn add(page: &mut Page, object: &Value, labels: &[(&str, &str)], metrics: &[Metric]) {
    for (name, field, help) in metrics {
        let Some(value) = object.pointer(field.trim_end_matches('?')) else { continue };
        let value = match value {
            value if field.ends_with('?') => u8::from(!value.is_null()).to_string(),
            Value::Null => continue,
            Value::Bool(is) => u8::from(*is).to_string(),
            // Exact up to 2^53 milliseconds.
            value if field.ends_with("_ms") => {
                (value.as_f64().unwrap_or_default() / 1000.0).to_string()
            }
            value => value.to_string(),
        };
        page.add(name, help, labels, value);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use cairnlog_replication::{FollowerStatus, Status};

    use super::*;

    pub(in crate::http) fn leader() -> Status {
        let follower = |node_id, connected| {
            let mut follower = FollowerStatus::default();
            follower.node_id = node_id;
            follower.durable_lsn = 90;
            follower.behind_bytes = 4096;
            follower.behind_ms = 1500;
            follower.in_service = true;
            follower.connected = connected;
            follower.retained = connected;
            follower
        };
        let mut status = Status::default();
        status.node_id = 1;
        status.role = Role::Leader;
        status.leader = Some(1);
        status.epoch = 7;
        status.members = vec![1, 2, 3];
        status.failover_ms = Some(250);
        status.first_lsn = 1;
        status.commit_lsn = 91;
        status.durable_lsn = 101;
        status.end_lsn = 102;
        status.is_live = true;
        status.is_ready = true;
        status.log_bytes = 1 << 20;
        status.followers = vec![follower(2, true), follower(3, false)];
        status.counters = vec![("appends_total", "Appends that were acknowledged.", 12.0)];
        status.events = vec![("leads", 3), ("leader_lost", 0)];
        status
    }

    #[test]
    fn a_leader_has_numbers() {
        let text = to_text(&leader().into());
        for line in [
            "cairnlog_node_id 1",
            "cairnlog_role{role=\"leader\"} 1",
            "cairnlog_role{role=\"follower\"} 0",
            "cairnlog_ready 1",
            "cairnlog_degraded 0",
            "cairnlog_refuses 0",
            "cairnlog_commit_lsn 91",
            "cairnlog_log_bytes 1048576",
            "cairnlog_at_risk_records 11",
            "cairnlog_at_risk_bytes 4096",
            "cairnlog_at_risk_seconds 1.5",
            "cairnlog_failover_seconds 0.25",
            "cairnlog_follower_behind_seconds{node=\"2\"} 1.5",
            "cairnlog_follower_connected{node=\"3\"} 0",
            "# TYPE cairnlog_appends_total counter",
            "cairnlog_appends_total 12",
            "# TYPE cairnlog_events_total counter",
            "cairnlog_events_total{event=\"leads\"} 3",
            "cairnlog_events_total{event=\"leader_lost\"} 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }

    #[test]
    fn consumers_with_colons_have_series_of_their_own() {
        let slow = |stream: &str, consumer: &str| (Some(stream.to_owned()), consumer.to_owned(), 5);
        let mut streams = cairnlog_replication::StreamsSummary::default();
        streams.slowest = vec![slow("urn:x", "mail"), slow("urn", "x:mail")];
        let mut status = leader();
        status.streams = Some(streams);
        let text = to_text(&status.into());
        for labels in [r#"stream="urn:x",name="mail""#, r#"stream="urn",name="x:mail""#] {
            let line = format!("slow_consumer_lag_records{{consumer=\"urn:x:mail\",{labels}}} 5\n");
            assert!(text.contains(&line), "{line} in\n{text}");
        }
    }

    /// Each line is a comment, or a sample of the family in the comments before it.
    #[test]
    fn the_page_has_the_form() {
        let text = to_text(&leader().into());
        let samples: Vec<_> = text.lines().filter_map(|line| line.rsplit_once(' ')).collect();
        let names: BTreeSet<_> = samples.iter().map(|(name, _)| name).collect();
        assert_eq!(names.len(), samples.len(), "a sample is there twice: {text}");
        let mut family = String::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# ") {
                let mut words = rest.splitn(3, ' ');
                let word = words.next().unwrap();
                let name = words.next().unwrap();
                assert!(word == "HELP" || (word == "TYPE" && name == family), "{line}");
                name.clone_into(&mut family);
                continue;
            }
            let (name, value) = line.rsplit_once(' ').unwrap();
            assert_eq!(name.split('{').next(), Some(&family[..]), "{line}");
            assert!(value.parse::<f64>().is_ok(), "{line}");
        }
        let mut alone = leader();
        alone.followers.clear();
        assert!(!to_text(&alone.into()).contains("follower_"));
    }
}
