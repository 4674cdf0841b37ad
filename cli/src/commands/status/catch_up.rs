//! The part of `status` about nodes that lag: how much they lack, and when they will have it.

use cairnlog_health::{ClusterHealth, format_estimate};
use cairnlog_replication::Status;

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
pub(super) fn describe_lagging(leader: &Status) -> Vec<String> {
    let mut sentences = Vec::new();
    for follower in &leader.followers {
        if follower.connected {
            sentences.extend(describe(
                follower.node_id,
                follower.behind_bytes,
                follower.catch_up_ms,
            ));
        }
    }
    for (node_id, catch_up_ms) in &leader.learners_catch_up_ms {
        let behind_bytes = leader.learners_behind_bytes.get(node_id).copied().unwrap_or(0);
        sentences.extend(describe(*node_id, behind_bytes, *catch_up_ms));
    }
    sentences
}

/// `None` if the node is in sync.
fn describe(node_id: u64, behind_bytes: u64, catch_up_ms: Option<u64>) -> Option<String> {
    if behind_bytes == 0 {
        return None;
    }
    let behind = human::size(behind_bytes);
    let prospect = match catch_up_ms {
        Some(0) => return None,
        Some(ms) => format!("has about {} left to catch up", format_estimate(ms)),
        None => "is not gaining on the leader".to_owned(),
    };
    Some(format!("node {node_id} is {behind} behind, and {prospect}"))
}
