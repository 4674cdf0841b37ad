//! Formats the detailed table of `status`: one row for each log on each node, with its problems.

use cairnlog_health::{ClusterHealth, replicas_of};
use cairnlog_replication::{Role, Status};
use indicatif::BinaryBytes;

use super::{Response, statuses};
use crate::output::human::or_dash;
use crate::output::table;

const HEADER: [&str; 10] =
    ["node", "log", "role", "server", "version", "epoch", "durable", "behind", "ready", "problem"];
const LOG_COLUMN: usize = 1;

/// One line of the table. `None` means unknown, and is printed as `-`.
#[derive(Default)]
pub(super) struct Row {
    pub(super) node_id: Option<u64>,
    /// `None` if the node did not respond, in which case one row stands for all of its logs.
    pub(super) log: Option<u32>,
    pub(super) role: Option<Role>,
    pub(super) server: Option<String>,
    pub(super) version: Option<String>,
    epoch: Option<u64>,
    durable_lsn: Option<u64>,
    pub(super) behind_bytes: Option<u64>,
    pub(super) is_ready: Option<bool>,
    pub(super) problem: String,
}

impl Row {
    fn into_cells(self) -> Vec<String> {
        vec![
            or_dash(self.node_id),
            self.log.map_or_else(|| "all".to_owned(), |log| log.to_string()),
            or_dash(self.role.map(Role::name)),
            or_dash(self.server),
            or_dash(self.version),
            or_dash(self.epoch),
            or_dash(self.durable_lsn),
            or_dash(self.behind_bytes.map(BinaryBytes)),
            or_dash(self.is_ready.map(|is_ready| if is_ready { "yes" } else { "no" })),
            self.problem,
        ]
    }
}

/// The rows for the servers that were queried, and for the members that they report, by node.
pub(super) fn rows_of_cluster(responses: &[Response]) -> Vec<Row> {
    let health = ClusterHealth::of(statuses(responses));
    let mut rows = Vec::new();
    for response in responses {
        match &response.status {
            Ok(node) => rows.extend(rows_of_node(&health, &response.server, node)),
            Err(reason) => rows.push(row_of_unresponsive(&health, &response.server, reason)),
        }
    }
    // List members without a known address, unless an unidentified server failed to respond: that
    // server could be any of them.
    if rows.iter().all(|row| row.node_id.is_some()) {
        for node_id in health.missing_members() {
            if !rows.iter().any(|row| row.node_id == Some(node_id)) {
                let problem = "the node's address is unknown: add it to --server".to_owned();
                rows.push(Row { node_id: Some(node_id), problem, ..Row::default() });
            }
        }
    }
    // Servers with an unknown id come last.
    rows.sort_by_key(|row| row.node_id.unwrap_or(u64::MAX));
    rows
}

pub(super) fn to_text(responses: &[Response]) -> String {
    let rows = rows_of_cluster(responses);
    let mut header = HEADER.map(str::to_owned).to_vec();
    // Omit the heading of the last column, "problem", if there are no problems.
    if rows.iter().all(|row| row.problem.is_empty()) {
        header[HEADER.len() - 1].clear();
    }
    let mut lines = vec![header];
    lines.extend(rows.into_iter().map(Row::into_cells));
    // With a single log, the "log" column carries no information.
    if ClusterHealth::of(statuses(responses)).logs().len() <= 1 {
        for line in &mut lines {
            line.remove(LOG_COLUMN);
        }
    }
    table(&lines)
}

fn rows_of_node(health: &ClusterHealth<'_>, server: &str, node: &Status) -> Vec<Row> {
    let node_id = node.node_id;
    let replicas = replicas_of(node);
    let problems = health.problems(node);
    let mut rows = Vec::new();
    for log in health.logs() {
        let log_problems = problems.iter().filter(|problem| problem.log == log);
        let texts: Vec<&str> = log_problems.map(|problem| problem.text.as_str()).collect();
        let mut row = Row {
            node_id: Some(node_id),
            log: Some(log),
            server: Some(server.to_owned()),
            version: Some(version_of(node)),
            problem: texts.join("; "),
            ..Row::default()
        };
        if let Some(replica) = replicas.iter().find(|replica| replica.log == log) {
            row.role = replica.role();
            if row.role.is_some() {
                row.epoch = Some(replica.status.epoch);
            }
            row.is_ready = Some(replica.status.is_ready);
            if replica.is_open() {
                row.durable_lsn = Some(replica.status.durable_lsn);
                let progress = health.progress(node_id, log);
                row.behind_bytes = progress.map(|progress| progress.behind_bytes);
            }
        }
        rows.push(row);
    }
    rows
}

/// The row of a server that does not respond. Other nodes may know its id and its progress.
fn row_of_unresponsive(health: &ClusterHealth<'_>, server: &str, reason: &str) -> Row {
    let known = health.addresses().into_iter().find(|known| known.address == server);
    let node_id = known.map(|known| known.node_id);
    // The node gets a single row, which cannot show the progress of several logs.
    let has_one_log = health.logs().len() == 1;
    let progress = match node_id {
        Some(node_id) if has_one_log => health.progress(node_id, 1),
        _ => None,
    };
    Row {
        node_id,
        server: Some(server.to_owned()),
        durable_lsn: progress.map(|progress| progress.durable_lsn),
        behind_bytes: progress.map(|progress| progress.behind_bytes),
        problem: reason.to_owned(),
        ..Row::default()
    }
}

/// The node's version, followed by `+COMMIT` if the build commit is known.
fn version_of(node: &Status) -> String {
    match &node.build_commit {
        None => node.version.clone(),
        Some(commit) => format!("{}+{}", node.version, commit.replace('\n', " ")),
    }
}
