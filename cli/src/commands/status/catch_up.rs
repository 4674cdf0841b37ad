//! The part of `status` about nodes that lag: how much they lack, and when they will have it.

use cairnlog_health::{ClusterHealth, format_estimate, or_null};
use cairnlog_replication::internals::{Nullable, ParsedStatus};

use crate::output::human;

/// A paragraph with a line for each replica that lags. Empty if all are in sync.
pub(super) fn to_text(health: &ClusterHealth<'_>) -> String {
    let logs = health.logs();
    let mut lines = Vec::new();
    for &log in &logs {
        let Some(leader) = health.leader(log) else { continue };
        let prefix = if logs.len() > 1 { format!("log {log}: ") } else { String::new() };
        lines.extend(describe_lagging(leader).iter().map(|text| format!("{prefix}{text}\n")));
    }
    if lines.is_empty() { String::new() } else { format!("\n{}", lines.concat()) }
}

/// A sentence for each connected follower or learner of this leader that is not in sync.
pub(super) fn describe_lagging(leader: &ParsedStatus) -> Vec<String> {
    let mut sentences = Vec::new();
    for follower in &leader.followers {
        // An older leader makes no estimate.
        if follower.connected == Some(true) && follower.catch_up_ms != Nullable::Missing {
            let catch_up_ms = follower.catch_up_ms.value().copied();
            sentences.extend(describe(follower.node_id, follower.behind_bytes, catch_up_ms));
        }
    }
    for (node_id, catch_up_ms) in &leader.learners_catch_up_ms {
        let behind_bytes = leader.learners_behind_bytes.get(node_id).copied();
        sentences.extend(describe(Some(*node_id), behind_bytes, *catch_up_ms));
    }
    sentences
}

/// `None` if the node is in sync.
fn describe(
    node_id: Option<u64>,
    behind_bytes: Option<u64>,
    catch_up_ms: Option<u64>,
) -> Option<String> {
    let behind = human::size(behind_bytes.filter(|bytes| *bytes > 0)?);
    let prospect = match catch_up_ms {
        Some(0) => return None,
        Some(ms) => format!("has about {} left to catch up", format_estimate(ms)),
        None => "is not gaining on the leader".to_owned(),
    };
    Some(format!("node {} is {behind} behind, and {prospect}", or_null(node_id)))
}
