//! `cli/docs/reference` lists exactly the events and metrics of a server, and
//! `cli/http/status.schema.json` the fields of its status.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::eventually;
use crate::common::{Scratch, assert_code, bare, feed, stdout_of};
use cairnlog_health::samples;
use cairnlog_replication::Status;
use cairnlog_replication::events::EventKind;
use serde_json::{Value, json};

const EVENTS: &str = include_str!("../../docs/reference/events.md");
const STATUS: &str = include_str!("../../docs/reference/status.md");
const STATUS_SCHEMA: &str = include_str!("../../http/status.schema.json");
const METRICS: &str = include_str!("../../docs/reference/metrics.md");
const ALERTS: &str = include_str!("../../packaging/alerts.yaml");

/// The table under a headline: its rows, each a list of cells. The first cell is without
/// backquotes.
fn rows(page: &str, headline: &str) -> Vec<Vec<String>> {
    let section = page.split("\n## ").find(|section| section.starts_with(headline)).unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| `"));
    let cells = |row: &str| {
        let mut cells: Vec<String> =
            row.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect();
        cells[0] = cells[0].trim_matches('`').to_owned();
        cells
    };
    rows.map(cells).collect()
}

#[test]
fn every_event_is_on_the_page() {
    let rows = rows(EVENTS, "All events");
    let mut listed = Vec::new();
    for row in &rows {
        let [name, level, meaning, _fields] = &row[..] else { panic!("{row:?}") };
        assert!(meaning.ends_with('.'), "no sentence explains {name}");
        listed.push((name.as_str(), level.as_str()));
    }
    let kinds = EventKind::all().map(|kind| (kind.name(), kind.level().name()));
    assert_eq!(listed, kinds.collect::<Vec<_>>());
}

/// Collects the type of each field, by name. Fields of an object have its name in front, and of
/// objects in a list its name and `[]`.
fn fields(value: &Value, front: &str, found: &mut BTreeMap<String, BTreeSet<&'static str>>) {
    for (name, value) in value.as_object().unwrap() {
        let kind = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if !number.is_f64() => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
            Value::Number(_) => "number",
        };
        found.entry(format!("{front}{name}")).or_default().insert(kind);
        // The keys of `without` are node IDs.
        if value.is_object() && name != "without" {
            fields(value, &format!("{front}{name}."), found);
        }
        for object in value.as_array().into_iter().flatten().filter(|value| value.is_object()) {
            fields(object, &format!("{front}{name}[]."), found);
        }
    }
}

/// Collects the types that a schema gives each field, under the same names as [`fields`]. It leaves
/// out optional fields.
fn schema_fields(schema: &Value, front: &str, found: &mut BTreeMap<String, BTreeSet<String>>) {
    let Some(properties) = schema["properties"].as_object() else { return };
    for (name, field) in properties {
        let description = field["description"].as_str().unwrap_or_default();
        assert!(description.ends_with('.'), "no sentence explains {front}{name}");
        if field.get("x-present").is_some() {
            continue;
        }
        let types = match &field["type"] {
            Value::Array(types) => types.clone(),
            only => vec![only.clone()],
        };
        let types = types.iter().map(|kind| kind.as_str().unwrap().to_owned());
        found.insert(format!("{front}{name}"), types.collect());
        schema_fields(field, &format!("{front}{name}."), found);
        schema_fields(&field["items"], &format!("{front}{name}[]."), found);
    }
}

/// The page has a selection of the fields, and the schema has all of them.
fn assert_fields_are_documented(mut found: BTreeMap<String, BTreeSet<&'static str>>) {
    for row in rows(STATUS, "Fields") {
        assert!(found.contains_key(&row[0]), "no status has {row:?}");
    }
    let schema: Value = serde_json::from_str(STATUS_SCHEMA).unwrap();
    let mut documented = BTreeMap::new();
    schema_fields(&schema, "", &mut documented);
    for (name, types) in &documented {
        let types: BTreeSet<&str> = types.iter().map(String::as_str).collect();
        assert_eq!(found.remove(name), Some(types), "the types of {name}");
    }
    assert!(found.is_empty(), "not in the schema: {found:?}");
}

/// Replicas with different records are too rare for a running cluster, so this status is made up.
fn with_mismatches() -> Value {
    let streams = json!({
        "slowest_consumers": [{"stream": null, "consumer": "archive", "lag": 3}],
        "expiry_paused_because": "restored",
        "log_retain_seconds": 60,
        "oldest_transaction": {"id": "pay", "age_ms": 7, "waiting": []},
        "held_back_because": "stream audit keeps the oldest segment",
    });
    let backup = json!({
        "error": "no bucket",
        "damage": "an object is missing",
        "state_because": "no bucket",
        "gaps": [{"first_lsn": 1, "end_lsn": 2}],
        "forks": [{"lineage_id": "0a", "end_lsn": 2, "complete_until_ms": 3}],
        "keep_seconds": 60,
        "older_folders": ["s3://bucket/recovered/0"],
    });
    let status = samples::status(json!({
        "role": "learner",
        "members": [1],
        "degraded_because": "few",
        "refuses_because": "full",
        "clients_refused_because": "too many",
        "not_ready_because": "it waits",
        "dates_ahead_because": "a jump",
        "build_commit": "0badc0de",
        "zone": "eu-west-1a",
        "damaged_segments": [3],
        "mismatches": [{"segment": 3, "node_id": null}, {"segment": 3, "node_id": 2}],
        "missing_lsn": 9,
        "append_p50_ms": 0.2,
        "append_p99_ms": 1.5,
        "archive": {"error": "no room"},
        "backup": backup,
        "streams": streams,
        "compaction": {"waits_for": "backup", "waits_because": "the backup is behind"},
        "compaction_refused_because": "node 3 is too old",
        "jobs": [{"last_error": "no permission", "last_error_age_ms": 7}],
        "certificates": [{"starts_ms": 0, "warning": "it has ended long ago"}],
    }));
    status.to_json()
}

/// A status whose backup can be restored, with or without the times.
fn with_backup_period(time_ms: Option<u64>) -> Value {
    let period = json!({"first_lsn": 1, "first_ms": time_ms, "end_lsn": 2, "last_ms": time_ms});
    samples::status(json!({"backup": {"state": "restorable", "restorable": period}})).to_json()
}

/// Adds the fields and types that a running cluster seldom has.
fn add_rare_fields(found: &mut BTreeMap<String, BTreeSet<&'static str>>) {
    fields(&with_mismatches(), "", found);
    fields(&Status::default().to_json(), "", found);
    fields(&with_backup_period(None), "", found);
    fields(&with_backup_period(Some(1)), "", found);
    // `a_restart_during_an_outage_changes_no_figure` has a server that reports this.
    fields(&json!({"lost_with_cluster": null}), "survival.", found);
    // These need a backlog of 1 GiB.
    let slowed = json!({"falls_behind_because": "", "append_limit_bytes_per_second": 1});
    fields(&slowed, "", found);
}

/// Whether the leader reports what it estimates only while the log survives a failure.
fn has_all_estimates(status: &Value, metrics: &str) -> bool {
    let names = ["failover_seconds ", "pause_seconds ", "follower_catch_up_seconds{"];
    status["survival"]["spare_nodes"] == 1
        && status["survival"]["warning"].is_null()
        && status["followers"][0]["catch_up_ms"] == 0
        && names.iter().all(|name| metrics.contains(&format!("cairnlog_{name}")))
}

#[test]
fn every_field_and_metric_is_on_the_page() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup").display().to_string();
    let flags = ["--backup-to", backup.as_str()];
    let mut cluster = Cluster::automatic(Loopback, &flags);
    let mut append = cluster.client("append", &[1, 2, 3]);
    assert_code(&feed(append.args(["--stream", "orders", "--create"]), b"two apples\n"), 0);
    let mut commit = bare("stream");
    commit.args(["commit", "orders", "--consumer", "mailer", "--next", "0"]);
    commit.args(["--server", &cluster.addresses.join(",")]);
    stdout_of(commit.arg("--tls-dir").arg(cluster.certificates("client")));
    eventually("a quota, once the log has level 10", || {
        let set = cluster.client("quota set --prefix orders --bytes 1MiB", &[1, 2, 3]).output();
        if set.as_ref().unwrap().status.success() { Ok(()) } else { Err(format!("{set:?}")) }
    });
    // The leader may change between the two requests.
    let (status, text) = eventually("a leader that knows how long a failover takes", || {
        let leader = cluster.leader();
        let (_, metrics) = cluster.nodes[&leader].get("/metrics")?;
        let status = cluster.status(leader);
        let leads = status["role"] == "leader" && status["ready"] == true;
        let is_verified =
            status["backup"]["verified_ms"].is_u64() && status["backup"]["listed_ms"].is_u64();
        let has_streams = status["streams"]["consumers"] == 1
            && status["streams"]["kafka_producers_max"].is_u64()
            && metrics.contains("slow_consumer_lag_records{")
            && metrics.contains("quota_bytes{")
            && metrics.contains("group_lag_records{");
        let is_told = metrics.contains("cairnlog_role{role=\"leader\"} 1");
        let is_known = has_all_estimates(&status, &metrics);
        if leads && is_verified && is_told && is_known && has_streams {
            Ok((status, metrics))
        } else {
            Err(status.to_string())
        }
    });
    // Followers report the streams that they have, too.
    eventually("streams on every node", || {
        let each = cluster.nodes.keys().map(|number| cluster.status(*number)["streams"].clone());
        let lacking =
            each.into_iter().find(|found| found["streams"] != 1 || found["consumers"] != 1);
        lacking.map_or(Ok(()), |found| Err(found.to_string()))
    });
    let mut found = BTreeMap::new();
    fields(&status, "", &mut found);
    assert!(found.contains_key("followers[].retained"), "{found:?}");
    let follower = *cluster.nodes.keys().find(|number| status["node_id"] != **number).unwrap();
    let following = eventually("a follower that knows no problem", || {
        let status = cluster.status(follower);
        if status["verdict"]["level"].is_null() { Ok(status) } else { Err(status.to_string()) }
    });
    for name in ["leader_heard_ms", "verdict"] {
        fields(&json!({name: following[name]}), "", &mut found);
    }
    cluster.kill(follower);
    let troubled = eventually("a problem", || match cluster.status(cluster.leader()) {
        status if status["survival"]["warning"].is_string() => Ok(status),
        status => Err(status.to_string()),
    });
    fields(&troubled, "", &mut found);
    add_rare_fields(&mut found);
    // The schema marks these fields as optional.
    found.retain(|name, _| !name.starts_with("advertised") && !name.starts_with("quotas"));
    assert_fields_are_documented(found);
    assert_metrics_are_on_the_page(&text);
}

fn assert_metrics_are_on_the_page(text: &str) {
    let mut found = metrics(text);
    let known: BTreeSet<&str> = found.keys().map(String::as_str).collect();
    assert_alerts_use_only(&known);
    for row in rows(METRICS, "All metrics") {
        let [name, kind, unit, meaning] = &row[..] else { panic!("{row:?}") };
        // This cluster has no standby. The tests in cluster/standby.rs check those metrics.
        // It has no tiered log either. A unit test of the metrics has one.
        let is_absent = name.starts_with("standby_") || name.starts_with("tiering_");
        let expected = (!is_absent).then_some(kind);
        assert_eq!(found.remove(name).as_ref(), expected, "the type of {name}");
        assert!(meaning.ends_with('.'), "no sentence explains {name}");
        let plain = name.split('{').next().unwrap().trim_end_matches("_total");
        let plain = plain.trim_end_matches("_sum");
        for (end, is) in [("_bytes", "bytes"), ("_seconds", "seconds"), ("_lsn", "LSN")] {
            assert_eq!(plain.ends_with(end), unit == is, "the unit of {name} is {unit}");
        }
    }
    assert!(found.is_empty(), "not on the page: {found:?}");
}

/// The value of `key` in each alerting rule.
fn values_in_alerts(key: &str) -> Vec<&'static str> {
    let mut values = Vec::new();
    for rule in ALERTS.split("- alert: ").skip(1) {
        let value = rule.lines().find_map(|line| line.trim().strip_prefix(key)?.strip_prefix(": "));
        values.push(value.unwrap_or_else(|| panic!("{key} is missing in {rule}")));
    }
    assert!(values.len() > 10, "{values:?}");
    values
}

/// Checks that the alerting rules query only metrics and labels that a server exports.
fn assert_alerts_use_only(known: &BTreeSet<&str>) {
    for expression in values_in_alerts("expr") {
        for metric in expression.split("cairnlog_").skip(1) {
            let is_part = |c: char| c.is_ascii_lowercase() || c == '_';
            let end = metric.find(|c| !is_part(c)).unwrap_or(metric.len());
            let (name, rest) = metric.split_at(end);
            let label = rest.strip_prefix('{').and_then(|rest| rest.split(['=', '!']).next());
            let is_there = known.iter().any(|known| match label {
                Some(label) => *known == format!("{name}{{{label}}}"),
                None => known.split('{').next() == Some(name),
            });
            assert!(is_there, "no server has the metric {name} of {expression}");
        }
    }
}

#[test]
fn every_alert_has_a_summary_and_links_to_a_section() {
    for summary in values_in_alerts("summary") {
        assert!(summary.ends_with('.'), "{summary}");
    }
    for link in values_in_alerts("page") {
        let (file, anchor) = link.split_once('#').unwrap();
        let path = format!("{}/docs/{file}", env!("CARGO_MANIFEST_DIR"));
        let page = std::fs::read_to_string(path).unwrap();
        let headings = page.lines().filter_map(|line| line.strip_prefix("## "));
        let mut anchors = headings.map(|heading| heading.to_lowercase().replace(' ', "-"));
        assert!(anchors.any(|found| found == anchor), "{link} is not a section of the manual");
    }
}

/// The type of each metric, by its name and first label.
fn metrics(text: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut kind = "";
    for line in text.lines().filter(|line| !line.starts_with("# HELP ")) {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            kind = rest.split_once(' ').unwrap().1;
        } else {
            let name = line.rsplit_once(' ').unwrap().0.strip_prefix("cairnlog_").unwrap();
            let name = match name.split_once('{') {
                Some((name, labels)) => format!("{name}{{{}}}", labels.split('=').next().unwrap()),
                None => name.to_owned(),
            };
            found.insert(name, kind.to_owned());
        }
    }
    found
}
