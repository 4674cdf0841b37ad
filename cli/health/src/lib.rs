//! The health report: what is wrong with each log on each node.
//!
//! A part of the `cairnlog` program. **Its Rust API may change in any release.**
//!
//! `status`, `log list`, `ready --all-logs`, `/status`, `/metrics` and the web UI all show this
//! report, so a new kind of problem is added in `kinds` and `problems` alone. The report derives
//! from the statuses of the nodes.
//!
//! `problems` checks one node, `cluster` compares the nodes, and `figures` aggregates numbers
//! across logs. `settings` words the differences between settings. `tiering` checks a tiered
//! log. `outlook` says what the next failure would do, and `verdict` how bad the present state is.
//! Nothing here does I/O.

#![forbid(unsafe_code)]

mod cluster;
mod figures;
mod kinds;
mod memory_limits;
mod outlook;
mod problems;
#[cfg(any(test, feature = "samples"))]
pub mod samples;
mod settings;
mod tiering;
mod verdict;

use cairnlog_client::{Role, Status};

pub use cluster::{ClusterHealth, KnownAddress, Progress, SilentServer};
pub use figures::{Growth, highest, sum};
pub use kinds::{Kind, Level};
pub use outlook::{Outlook, Prediction, format_estimate};
pub use problems::{NodeHealth, Problem};
pub use verdict::Verdict;

/// One log on one node.
#[derive(Clone, Copy, Debug)]
pub struct Replica<'a> {
    /// The number of the log.
    pub log: u32,
    /// What the node reports about this log.
    pub status: &'a Status,
}

impl Replica<'_> {
    /// Whether the node has opened the log. If not, it reports 0 for its LSNs.
    pub fn is_open(&self) -> bool {
        self.status.log_id.is_some()
    }

    /// The role to display. `None` for a node that has not opened the log, although such a node
    /// reports itself as a learner.
    pub fn role(&self) -> Option<Role> {
        let has_role = self.is_open() || self.status.is_witness();
        has_role.then_some(self.status.role)
    }
}

/// The replicas in the status of a node. The top level of the status describes log 1, and its array
/// `logs` describes the other logs.
pub fn replicas_of(node: &Status) -> Vec<Replica<'_>> {
    node.all_logs().map(|(log, status)| Replica { log, status }).collect()
}

/// Formats log numbers for a message, for example `log 2`, or `logs 2, 3`.
pub fn format_log_numbers(logs: &[u32]) -> String {
    let noun = if logs.len() == 1 { "log" } else { "logs" };
    let numbers: Vec<String> = logs.iter().map(u32::to_string).collect();
    format!("{noun} {}", numbers.join(", "))
}
