//! Certificates of a company's CA, which also signs for machines that must have no access.

pub(crate) mod company;
mod ending;
#[cfg(feature = "kafka")]
mod kafka;
mod names;
mod public;
mod refused;

use serde_json::Value;

use crate::common::serving::{Node, eventually};

fn has_problem(node: &Node, kind: &str) -> bool {
    let status: Value = serde_json::from_str(&node.status()).unwrap();
    status["problems"].as_array().unwrap().iter().any(|problem| problem["kind"] == kind)
}

fn wait_for_problem(node: &Node, kind: &str, is_wanted: bool) {
    eventually(kind, || {
        if has_problem(node, kind) == is_wanted { Ok(()) } else { Err(node.status()) }
    });
}

/// Waits until a node has counted a failed handshake, and has logged it with the client's address.
fn wait_for_failed_handshake(node: &Node, listener: &str, reason: &str) -> String {
    let series = format!(
        "cairnlog_tls_handshake_failures_total{{listener=\"{listener}\",reason=\"{reason}\"}} "
    );
    eventually("a counted failure", || {
        let (_, metrics) = node.get("/metrics")?;
        match metrics.lines().find_map(|line| line.strip_prefix(&series)) {
            Some("0") | None => Err(series.clone()),
            Some(_) => Ok(()),
        }
    });
    let origin = format!("listener={listener} address=127.");
    node.wait_for_log(&["handshake_failed: ", &origin, &format!("reason={reason} ")])
}
