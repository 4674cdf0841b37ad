//! The part of `status` about compaction: the live and dead bytes of each log on each node, and
//! how far compaction has come.

use std::fmt::Write;

use cairnlog_client::CompactionProgress;
use cairnlog_health::{ClusterHealth, replicas_of};
use indicatif::BinaryBytes;

use crate::output::{escape_controls, table};

const HEADINGS: [&str; 8] =
    ["node", "log", "live", "dead", "horizon", "freed", "written", "compaction"];

/// A table, and a line for each replica in which compaction waits. Empty unless a log has
/// compaction turned on, or would gain from it.
pub(super) fn to_text(health: &ClusterHealth<'_>) -> String {
    let mut rows = vec![HEADINGS.map(str::to_owned)];
    let mut waits = String::new();
    let mut is_relevant = false;
    for node in health.nodes() {
        let node_id = node.node_id;
        for replica in replicas_of(node) {
            // Witnesses report none, and only streams are compacted.
            let Some(compaction) = &replica.status.compaction else { continue };
            let Some(streams) = &replica.status.streams else { continue };
            is_relevant |= compaction.is_on || streams.held_back_because.is_some();
            let horizon_lsn = compaction.horizon_lsn;
            rows.push([
                node_id.to_string(),
                replica.log.to_string(),
                size(streams.bytes),
                size(streams.dead_bytes),
                if horizon_lsn == 0 { "-".to_owned() } else { horizon_lsn.to_string() },
                size(compaction.freed_bytes),
                size(compaction.written_bytes),
                describe_progress(compaction),
            ]);
            let seconds = streams.cleaning_wait_ms / 1000;
            if seconds > 0 {
                is_relevant = true;
                let wait = format!("streams have waited up to {seconds} s for compaction by key");
                let _ = writeln!(waits, "node {node_id}, log {}: {wait}", replica.log);
            }
            if let Some(reason) = compaction.waits_because.as_deref() {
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

fn describe_progress(compaction: &CompactionProgress) -> String {
    if !compaction.is_on {
        return "off".to_owned();
    }
    let state = if is_erasing(compaction) { "erasing" } else { "on" };
    match compaction.segments_total {
        0 => state.to_owned(),
        total => format!("{state}, {} of {total} segments done", compaction.segments_done),
    }
}

fn is_erasing(compaction: &CompactionProgress) -> bool {
    compaction.erased_lsn < compaction.erase_lsn
}

fn size(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
}
