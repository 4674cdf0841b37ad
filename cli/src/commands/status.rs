//! `status`: asks the servers for their state. One that does not answer does not hide the others.
//!
//! The table for people has one line for each log on each member of the cluster, also if only one
//! server is named. Exit code, JSON and `--verbose` are about the named servers alone.

pub(super) mod left_out;
mod nodes;
pub(crate) mod ready;
#[cfg(test)]
mod tests;
mod watch;

use std::fmt::Write;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;

use super::connecting::{self, REQUEST_MAX};
use super::{facts, log};
use crate::args::{Cluster, Format, StatusArgs};
use crate::exit::{Exit, Failure};
use crate::health::{ClusterHealth, KnownAddress, NodeHealth, items};
use crate::output::{self, print_message};

/// Time limit for the answer of a server that was not named.
const OTHERS_MAX: Duration = Duration::from_secs(2);

/// The answer of a server.
struct Answer {
    server: String,
    /// Its status, or why there is none.
    status: Result<Value, String>,
}

pub(crate) fn run(args: &StatusArgs) -> Result<(), Failure> {
    if args.watch {
        return watch::run(&args.cluster);
    }
    let mut answers = ask_each(&args.cluster, &args.cluster.servers, REQUEST_MAX)?;
    print_failures(&answers);
    let is_complete = answers.iter().all(|one| one.status.is_ok());
    match args.format {
        Format::Json => {
            for status in statuses(&answers) {
                output::print_json(&NodeHealth::added_to(status))?;
            }
        }
        Format::Text if args.verbose => {
            let texts: Vec<String> = statuses(&answers).map(to_verbose_text).collect();
            output::print(&output::without_controls(&texts.join("\n")))?;
        }
        Format::Text => {
            ask_others(&args.cluster, &mut answers)?;
            output::print(&nodes::to_text(&answers))?;
            let health = ClusterHealth::of(statuses(&answers));
            if health.logs().len() > 1 {
                output::print(&format!("\n{}", log::to_text(&health)))?;
            }
        }
    }
    Exit::Failed.unless(is_complete)
}

/// All facts of a node: first those of log 1, then a paragraph for each further log.
fn to_verbose_text(node: &Value) -> String {
    let mut first = NodeHealth::added_to(node);
    if let Some(fields) = first.as_object_mut() {
        fields.remove("logs");
    }
    let mut paragraphs = vec![facts::to_text(&first)];
    for status in items(node, "logs") {
        paragraphs.push(format!("log {}:\n{}", status["log"], facts::to_text(status)));
    }
    paragraphs.join("\n")
}

/// The status of every node that answers, named or not. Prints the errors of the others.
pub(super) fn ask_cluster(cluster: &Cluster) -> Result<Vec<Value>, Failure> {
    let mut answers = ask_each(cluster, &cluster.servers, REQUEST_MAX)?;
    ask_others(cluster, &mut answers)?;
    print_failures(&answers);
    Ok(answers.into_iter().filter_map(|answer| answer.status.ok()).collect())
}

/// Asks the members that were not named. A follower names the leader, and the leader names its
/// followers.
fn ask_others(cluster: &Cluster, answers: &mut Vec<Answer>) -> Result<(), Failure> {
    for _ in 0..2 {
        let others = unasked(answers);
        answers.extend(ask_each(cluster, &others, OTHERS_MAX)?);
    }
    Ok(())
}

/// The status of every server that answers, and of the leader if one of them knows its address.
/// Prints the errors of the others.
pub(super) fn ask_all(cluster: &Cluster) -> Vec<Value> {
    let ask = |servers: &[String]| ask_each(cluster, servers, REQUEST_MAX).unwrap_or_default();
    let mut answers = ask(&cluster.servers);
    if ClusterHealth::of(statuses(&answers)).leader(1).is_none() {
        let known = statuses(&answers).find_map(|status| status["leader_address"].as_str());
        let known = known.map(str::to_owned).filter(|address| !cluster.servers.contains(address));
        answers.extend(known.into_iter().flat_map(|address| ask(&[address])));
    }
    print_failures(&answers);
    answers.into_iter().filter_map(|answer| answer.status.ok()).collect()
}

/// Asks all servers at the same time, so that several dead ones take no longer than one.
fn ask_each(cluster: &Cluster, servers: &[String], most: Duration) -> Result<Vec<Answer>, Failure> {
    let answer = async |server: &String| {
        let status = ask(cluster, server, most).await;
        let status = status.map_err(|failure| reason_of(server, failure));
        Answer { server: server.clone(), status }
    };
    connecting::run(async { Ok(join_all(servers.iter().map(answer)).await) })
}

/// Why a server gives no status, without its address.
fn reason_of(server: &str, failure: Failure) -> String {
    let text = failure.message.unwrap_or_default();
    if text.ends_with("did not answer in time") {
        return "does not answer".to_owned();
    }
    text.trim_start_matches(&format!("cannot reach {server}: ")).to_owned()
}

fn print_failures(answers: &[Answer]) {
    for Answer { server, status } in answers {
        if let Err(reason) = status {
            let colon = if reason.starts_with("does not") { "" } else { ":" };
            print_message(format_args!("{server}{colon} {reason}"));
        }
    }
}

/// The status of the leader.
///
/// # Errors
/// None of these servers leads. The text has the reason and the next step, as one of them says.
pub(super) fn leader_of(statuses: &[Value]) -> Result<&Value, String> {
    let leader = statuses.iter().find(|status| status["role"] == "leader");
    leader.ok_or_else(|| {
        let says = |status: &Value| {
            let because = status["not_ready_because"].as_str()?;
            Some(format!("none of these servers leads. Node {} says: {because}", status["node_id"]))
        };
        let without = || "none of these servers leads: name all servers with --server".to_owned();
        statuses.iter().find_map(says).unwrap_or_else(without)
    })
}

/// The status of one server, with its address as `server`.
async fn ask(cluster: &Cluster, server: &str, most: Duration) -> Result<Value, Failure> {
    let client = connecting::connect_to(cluster, server, most).await?;
    let mut status = connecting::parse(&client.status_of(server).await?)?;
    if let Value::Object(facts) = &mut status {
        facts.insert("server".to_owned(), server.into());
    }
    Ok(status)
}

/// Aligns the columns.
pub(super) fn table(rows: &[impl AsRef<[String]>]) -> String {
    let mut widths: Vec<usize> = Vec::new();
    for row in rows {
        widths.resize(widths.len().max(row.as_ref().len()), 0);
        for (width, cell) in widths.iter_mut().zip(row.as_ref()) {
            *width = cell.chars().count().max(*width);
        }
    }
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (cell, width) in row.as_ref().iter().zip(&widths) {
            line.push_str(cell);
            line.push_str(&" ".repeat(width - cell.chars().count() + 2));
        }
        // Writing to a string does not fail.
        let _ = writeln!(text, "{}", line.trim_end());
    }
    text
}

/// The addresses of nodes that were not asked, and have not answered at another address.
fn unasked(answers: &[Answer]) -> Vec<String> {
    let health = ClusterHealth::of(statuses(answers));
    let mut found: Vec<KnownAddress<'_>> = Vec::new();
    for known in health.addresses() {
        let is_asked = answers.iter().any(|answer| answer.server == known.address)
            || health.node(known.node_id).is_some();
        if !is_asked && !found.iter().any(|other| other.node_id == known.node_id) {
            found.push(known);
        }
    }
    found.into_iter().map(|known| known.address.to_owned()).collect()
}

fn statuses(answers: &[Answer]) -> impl Iterator<Item = &Value> {
    answers.iter().filter_map(|answer| answer.status.as_ref().ok())
}
