//! `/page/api/cluster`: the health report of all logs on all nodes, for `cluster.js`.
//!
//! Bounds: one request to each connected node, within [`PEERS_MAX`].

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_replication::events::now_ms;
use serde_json::{Value, json};

use crate::health::{ClusterHealth, replicas_of};
use crate::http::access::{Right, Rights};
use crate::http::router::hide_names;
use crate::http::site::Site;

/// Time limit for the status of another node.
const PEERS_MAX: Duration = Duration::from_secs(2);

pub(super) async fn describe(site: &Site, rights: &Rights) -> Value {
    let observed = site.observe();
    let peers = match observed.server.upgrade() {
        Some(server) => server.peer_statuses(PEERS_MAX).await,
        None => BTreeMap::new(),
    };
    let mut nodes = vec![observed.status];
    let mut silent = BTreeMap::new();
    for (node_id, response) in peers {
        match response {
            Ok(status) => nodes.push(status),
            Err(reason) => _ = silent.insert(node_id.get(), reason),
        }
    }
    if !rights.may(Right::Read, "") {
        nodes.iter_mut().for_each(hide_names);
    }
    let health = ClusterHealth::of(&nodes);
    json!({
        "now_ms": now_ms(),
        "status": nodes[0],
        "problems": problems(&health, &silent),
        "logs": health.logs().into_iter().map(|log| describe_log(&health, log)).collect::<Value>(),
        "replicas": replicas(&health, &silent),
        "samples": site.history.to_json(),
        "events": (site.events)(),
    })
}

/// Sentences for the operator. `silent` has the nodes without a status, each with the reason.
fn problems(health: &ClusterHealth<'_>, silent: &BTreeMap<u64, String>) -> Vec<String> {
    let mut lines = Vec::new();
    for (node_id, reason) in silent {
        lines.push(format!("Node {node_id} does not answer: {reason}"));
    }
    let has_one_log = health.logs().len() == 1;
    for node in health.nodes() {
        for problem in health.problems(node) {
            let log = if has_one_log { String::new() } else { format!(", log {}", problem.log) };
            lines.push(format!("Node {}{log}: {}", node["node_id"], problem.text));
        }
    }
    lines
}

/// A log, as its leader knows it.
fn describe_log(health: &ClusterHealth<'_>, log: u32) -> Value {
    let status = health.best(log).unwrap_or(&Value::Null);
    let mut described =
        json!({"log": log, "leader": health.leader(log).map(|one| &one["node_id"])});
    for field in [
        "folder",
        "epoch",
        "commit_lsn",
        "log_bytes",
        "streams",
        "backup",
        "at_risk_records",
        "at_risk_bytes",
        "at_risk_ms",
    ] {
        described[field] = status[field].clone();
    }
    described
}

/// One object for each log on each node, in the order of the nodes.
fn replicas(health: &ClusterHealth<'_>, silent: &BTreeMap<u64, String>) -> Vec<Value> {
    let mut node_ids: Vec<u64> = silent.keys().copied().collect();
    node_ids.extend(health.nodes().iter().filter_map(|node| node["node_id"].as_u64()));
    node_ids.sort_unstable();
    let mut rows = Vec::new();
    for node_id in node_ids {
        for log in health.logs() {
            rows.push(describe_replica(health, node_id, log));
        }
    }
    rows
}

fn describe_replica(health: &ClusterHealth<'_>, node_id: u64, log: u32) -> Value {
    let node = health.node(node_id);
    let replicas = node.map(replicas_of).unwrap_or_default();
    let replica = replicas.iter().find(|replica| replica.log == log);
    let is_ready = replica.is_some_and(|replica| replica.status["ready"] == true);
    let state = match replica.and_then(|replica| replica.role()) {
        Some(role) if is_ready => role.to_owned(),
        Some(role) => format!("{role}, not ready"),
        None if node.is_some() => "not open".to_owned(),
        None => "no answer".to_owned(),
    };
    // What the leader remembers of a replica that is closed says nothing about its files.
    let is_closed = replica.is_some_and(|replica| !replica.is_open());
    let progress = health.progress(node_id, log).filter(|_| !is_closed);
    let own_lsn = replica.filter(|_| !is_closed).and_then(|one| one.status["durable_lsn"].as_u64());
    let known = health.addresses().into_iter().find(|known| known.node_id == node_id);
    json!({
        "node_id": node_id,
        "log": log,
        "address": known.map(|known| known.address),
        "state": state,
        "ready": is_ready,
        "behind_bytes": progress.map(|progress| progress.behind_bytes),
        "behind_ms": progress.map(|progress| progress.behind_ms),
        "durable_lsn": own_lsn.or(progress.map(|progress| progress.durable_lsn)),
    })
}
