//! `/page/api/disk`: what fills the disks of all nodes, for `disk.js`.

use axum::http::Uri;
use cairnlog_kafka::topic_of_stream;
use cairnlog_server::frontend::Permissions;
use serde_json::{Value, json};

use super::operator::parameter;
use super::streams::PAGE_ROWS;
use crate::monitoring::Monitor;

/// The largest streams below the parameter `prefix`, and the disk usage of each replica. A
/// replica's `remedy` is the `cairnlog` command that would free its deleted records, if any.
pub(super) async fn describe(monitor: &Monitor, permissions: &Permissions, uri: &Uri) -> Value {
    let prefix = parameter(uri, "prefix").unwrap_or_default();
    let node = monitor.observe().node;
    let usage = match node {
        Some(node) => node.disk_usage(permissions, prefix, PAGE_ROWS).await,
        None => Default::default(),
    };

    let mut json = json!(usage.largest);
    for (at, entry) in usage.largest.entries.iter().enumerate() {
        if json["entries"][at]["kind"] == "topic" {
            json["entries"][at]["topic"] = json!(topic_of_stream(&entry.name));
        }
    }
    json["missing"] = json!(usage.missing);
    json["replicas"] = json!(usage.replicas);
    for (at, replica) in usage.replicas.iter().enumerate() {
        let remedy = replica.usage.hold.as_ref().and_then(|hold| hold.remedy());
        json["replicas"][at]["remedy"] = json!(remedy);
    }
    json
}
