//! The part of `status` about compaction: the living and dead bytes of each log on each node, and
//! how far compaction has come.

use std::fmt::Write;

use cairnlog_http::health::{ClusterHealth, replicas_of};
use indicatif::BinaryBytes;
use serde_json::Value;

use super::table;
use crate::output::escape_controls;

const HEADINGS: [&str; 8] =
    ["node", "log", "living", "dead", "horizon", "freed", "written", "compaction"];

/// A table, and a line for each replica in which compaction waits. Empty unless a log has
/// compaction turned on, or would gain from it.
pub(super) fn to_text(health: &ClusterHealth<'_>) -> String {
    let mut rows = vec![HEADINGS.map(str::to_owned)];
    let mut waits = String::new();
    let mut is_relevant = false;
    for node in health.nodes() {
        let node_id = &node["node_id"];
        for replica in replicas_of(node) {
            let compaction = &replica.status["compaction"];
            let streams = &replica.status["streams"];
            // Witnesses, older nodes and logs without streams report none.
            if !compaction.is_object() {
                continue;
            }
            is_relevant |= compaction["on"] == true || streams["held_back_because"].is_string();
            let horizon_lsn = number(&compaction["horizon_lsn"]);
            rows.push([
                node_id.to_string(),
                replica.log.to_string(),
                size(&streams["bytes"]),
                size(&streams["dead_bytes"]),
                if horizon_lsn == 0 { "-".to_owned() } else { horizon_lsn.to_string() },
                size(&compaction["freed_bytes"]),
                size(&compaction["written_bytes"]),
                describe_progress(compaction),
            ]);
            if let Some(reason) = compaction["waits_because"].as_str() {
                let work = if is_erasing(compaction) { "the erasure" } else { "compaction" };
                let reason = escape_controls(reason);
                // Writing to a string does not fail.
                let _ =
                    writeln!(waits, "node {node_id}, log {}: {work} waits: {reason}", replica.log);
            }
        }
    }
    if is_relevant { format!("\n{}{waits}", table(&rows)) } else { String::new() }
}

fn describe_progress(compaction: &Value) -> String {
    if compaction["on"] != true {
        return "off".to_owned();
    }
    let state = if is_erasing(compaction) { "erasing" } else { "on" };
    match number(&compaction["segments_total"]) {
        0 => state.to_owned(),
        total => format!("{state}, {} of {total} segments done", compaction["segments_done"]),
    }
}

fn is_erasing(compaction: &Value) -> bool {
    number(&compaction["erased_lsn"]) < number(&compaction["erase_lsn"])
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn size(bytes: &Value) -> String {
    BinaryBytes(number(bytes)).to_string()
}
