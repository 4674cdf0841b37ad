//! What `status` shows on a terminal: the verdict with its causes, the outlook in one sentence,
//! and one row for each node.

use std::collections::BTreeSet;

use cairnlog_health::{ClusterHealth, Outlook, format_log_numbers};
use cairnlog_replication::Role;

use super::nodes::{Row, rows_of_cluster};
use super::{Response, catch_up, describe_verdict, statuses, tiering, transactions};
use crate::output::human::{self, or_dash};
use crate::output::table;

const HEADER: [&str; 7] = ["node", "role", "server", "zone", "version", "behind", "ready"];
const ZONE_COLUMN: usize = 3;

pub(super) fn to_text(responses: &[Response]) -> String {
    let health = ClusterHealth::of(statuses(responses));
    let rows = rows_of_cluster(responses);
    let mut lines = vec![HEADER.map(str::to_owned).to_vec()];
    let is_same_node = |a: &Row, b: &Row| a.node_id == b.node_id && a.server == b.server;
    lines.extend(rows.chunk_by(is_same_node).map(|rows| cells_of_node(&health, rows)));
    if health.nodes().iter().all(|node| node.zone.is_none()) {
        for line in &mut lines {
            line.remove(ZONE_COLUMN);
        }
    }
    format!(
        "{}\n{}\n\n{}{}{}{}",
        describe_verdict(responses),
        Outlook::of(&health),
        table(&lines),
        catch_up::to_text(&health),
        tiering::to_text(&health),
        transactions::to_text(&health)
    )
}

/// Merges the rows of one node, of which there is at least one.
fn cells_of_node(health: &ClusterHealth<'_>, rows: &[Row]) -> Vec<String> {
    let first = &rows[0];
    let status = first.node_id.and_then(|node_id| health.node(node_id));
    let behind_bytes = rows.iter().filter_map(|row| row.behind_bytes).reduce(u64::saturating_add);
    let is_ready = rows.iter().all(|row| row.is_ready == Some(true));
    vec![
        or_dash(first.node_id),
        describe_role(rows),
        or_dash(first.server.as_deref()),
        or_dash(status.and_then(|status| status.zone.as_deref())),
        or_dash(first.version.as_deref()),
        or_dash(behind_bytes.map(human::size)),
        if is_ready { "yes" } else { "no" }.to_owned(),
    ]
}

/// The logs that a node leads, or else its roles.
fn describe_role(rows: &[Row]) -> String {
    let leading = rows.iter().filter(|row| row.role == Some(Role::Leader));
    let led_logs: Vec<u32> = leading.filter_map(|row| row.log).collect();
    if rows.len() > 1 && !led_logs.is_empty() {
        return format!("leader of {}", format_log_numbers(&led_logs));
    }
    let roles: BTreeSet<&str> = rows.iter().filter_map(|row| row.role.map(Role::name)).collect();
    if roles.is_empty() { "-".to_owned() } else { Vec::from_iter(roles).join(", ") }
}
