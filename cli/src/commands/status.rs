//! `status`: requests the state of servers. A server that does not respond does not hide the
//! others.
//!
//! A terminal gets an overview, and a pipe the detailed tables. Both show every cluster member,
//! even if the user specified only one server. The verdict, which rates the health of the cluster,
//! also covers all members. Apart from the verdict, the exit code, JSON and the fields of
//! `--verbose` cover only the given servers.

pub(crate) mod can_stop;
mod catch_up;
mod compaction;
pub(super) mod left_out;
mod nodes;
mod overview;
pub(crate) mod ready;
#[cfg(test)]
mod tests;
mod tiering;
mod transactions;
mod verification;
mod watch;

use std::time::Duration;

use cairnlog_health::{
    ClusterHealth, KnownAddress, Level, NodeHealth, Outlook, SilentServer, Verdict,
};
use cairnlog_replication::Status;
use futures_util::future::join_all;
use serde_json::Value;

use super::connecting::{self, REQUEST_TIMEOUT};
use super::{facts, log};
use crate::args::{Cluster, Format, StatusArgs};
use crate::exit::{Exit, Failure};
use crate::output::{self, print_message};

/// The timeout for servers that were discovered, not specified by the user.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The failure of a server that has sent nothing.
const SILENT: &str = "does not answer";

/// The response of a server to a status request.
struct Response {
    server: String,
    /// The server's status, or the reason why the request failed.
    status: Result<Status, String>,
    /// For output: the status as it was sent, also with the fields of a newer version, and with the
    /// field `server`. `null` without a status.
    json: Value,
}

/// A server that has responded to a status request.
#[derive(Clone)]
pub(super) struct Reached {
    pub(super) server: String,
    pub(super) status: Status,
}

impl Response {
    /// The JSON of the status, with the node's health. `None` if the request failed.
    fn json_with_health(&self) -> Option<Value> {
        let mut json = self.json.clone();
        NodeHealth::add_to_json(self.status.as_ref().ok()?, &mut json);
        Some(json)
    }
}

pub(crate) fn run(args: &StatusArgs) -> Result<(), Failure> {
    if args.watch {
        return watch::run(&args.cluster);
    }
    let mut responses = query_each(&args.cluster, &args.cluster.servers, REQUEST_TIMEOUT)?;
    print_failures(&responses);
    let is_silent = |response: &Response| response.status.as_ref().is_err_and(|why| why == SILENT);
    if responses.len() > 1 && responses.iter().all(is_silent) {
        connecting::advice::print_for_wrong_address();
    }
    let have_all_responded = responses.iter().all(|response| response.status.is_ok());
    match args.format {
        Format::Json => {
            let mut objects: Vec<Value> =
                responses.iter().filter_map(Response::json_with_health).collect();
            query_connected_members(&args.cluster, &mut responses)?;
            let verdict = verdict_of(&responses).to_json();
            for object in &mut objects {
                if let Some(field) = object.get_mut("verdict") {
                    field.clone_from(&verdict);
                }
                output::print_json(object)?;
            }
        }
        Format::Text if args.check => {
            query_connected_members(&args.cluster, &mut responses)?;
            output::print(&describe_verdict(&responses))?;
        }
        Format::Text if args.verbose => {
            let texts: Vec<String> = responses
                .iter()
                .filter_map(Response::json_with_health)
                .map(to_verbose_text)
                .collect();
            if output::is_terminal() {
                query_other_members(&args.cluster, &mut responses)?;
                let outlook = Outlook::of(&ClusterHealth::of(statuses(&responses)));
                let verdict = describe_verdict(&responses);
                let tables = to_detailed_text(&responses);
                output::print(&format!("{verdict}\n{outlook}\n\n{tables}\n"))?;
            }
            output::print(&output::escape_controls(&texts.join("\n")))?;
        }
        Format::Text => {
            query_other_members(&args.cluster, &mut responses)?;
            if output::is_terminal() {
                output::print(&overview::to_text(&responses))?;
            } else {
                print_verdict_beside_pipe(&responses);
                output::print(&to_detailed_text(&responses))?;
            }
        }
    }
    if args.check && statuses(&responses).next().is_some() {
        return if verdict_of(&responses).is_safe() { Ok(()) } else { Err(Exit::No.into()) };
    }
    if have_all_responded { Ok(()) } else { Err(Exit::Failed.into()) }
}

fn verdict_of(responses: &[Response]) -> Verdict {
    let health = ClusterHealth::of(statuses(responses));
    let addresses = health.addresses();
    let mut silent = Vec::new();
    for Response { server, status, .. } in responses {
        if let Err(reason) = status {
            let known = addresses.iter().find(|known| known.address == server);
            let node_id = known.map(|known| known.node_id);
            silent.push(SilentServer { node_id, address: server.clone(), reason: reason.clone() });
        }
    }
    Verdict::of(&health.with_silent(silent))
}

/// Scripts expect only the tables in a pipe, so a verdict other than `ok` goes to standard error.
fn print_verdict_beside_pipe(responses: &[Response]) {
    if statuses(responses).next().is_some() && verdict_of(responses).level() != Some(Level::Ok) {
        print_message(format_args!("{}", describe_verdict(responses).trim_end()));
    }
}

fn describe_verdict(responses: &[Response]) -> String {
    output::escape_controls(&verdict_of(responses).to_string())
}

/// The tables of replicas, logs, compaction and tiering, and the notes on the backup.
fn to_detailed_text(responses: &[Response]) -> String {
    let health = ClusterHealth::of(statuses(responses));
    let mut parts = vec![nodes::to_text(responses)];
    if health.logs().len() > 1 {
        parts.push(format!("\n{}", log::to_text(&health)));
    }
    parts.push(catch_up::to_text(&health));
    parts.push(compaction::to_text(&health));
    parts.push(tiering::to_text(&health));
    parts.push(transactions::to_text(&health));
    parts.push(verification::to_text(statuses(responses)));
    parts.concat()
}

/// Formats a node's full status: first log 1, then a paragraph for each additional log.
fn to_verbose_text(mut node: Value) -> String {
    let mut other_logs = Value::Null;
    if let Some(fields) = node.as_object_mut() {
        other_logs = fields.remove("logs").unwrap_or_default();
        fields.remove("verdict");
    }
    let mut paragraphs = vec![facts::to_text(&node)];
    for status in other_logs.as_array().into_iter().flatten() {
        paragraphs.push(format!("log {}:\n{}", status["log"], facts::to_text(status)));
    }
    paragraphs.join("\n")
}

/// Returns the status of every cluster member that responds, including members that the user did
/// not specify. Prints an error for each member that does not respond.
pub(super) fn query_cluster(cluster: &Cluster) -> Result<Vec<Status>, Failure> {
    let mut responses = query_each(cluster, &cluster.servers, REQUEST_TIMEOUT)?;
    query_other_members(cluster, &mut responses)?;
    print_failures(&responses);
    Ok(responses.into_iter().filter_map(|response| response.status.ok()).collect())
}

/// Returns the members that respond, and a sentence about each one that does not.
pub(super) fn query_all_members(cluster: &Cluster) -> Result<(Vec<Reached>, Vec<String>), Failure> {
    let mut responses = query_each(cluster, &cluster.servers, REQUEST_TIMEOUT)?;
    query_other_members(cluster, &mut responses)?;
    let missing = ClusterHealth::of(statuses(&responses)).missing_members();
    let mut reached = Vec::new();
    let mut failures = Vec::new();
    for Response { server, status, .. } in responses {
        match status {
            Ok(status) => reached.push(Reached { server, status }),
            Err(reason) => failures.push(format!("{server}: {reason}")),
        }
    }
    // A server that does not respond could be any of the missing members.
    if failures.is_empty() {
        for node_id in missing {
            failures.push(format!("the address of node {node_id} is unknown: add it to --server"));
        }
    }
    Ok((reached, failures))
}

/// Queries the members that the user did not specify, and adds their responses. This takes two
/// rounds: a follower reports the address of the leader, and the leader then reports the addresses
/// of its followers.
fn query_other_members(cluster: &Cluster, responses: &mut Vec<Response>) -> Result<(), Failure> {
    for _ in 0..2 {
        let others = unqueried_addresses(responses);
        responses.extend(query_each(cluster, &others, OTHERS_TIMEOUT)?);
    }
    Ok(())
}

/// Like [`query_other_members`], but skips members that the others report as disconnected, to avoid
/// their timeouts. If the cluster seems down, all are asked: the nodes that have responded may be
/// the ones that are cut off.
fn query_connected_members(
    cluster: &Cluster,
    responses: &mut Vec<Response>,
) -> Result<(), Failure> {
    for _ in 0..2 {
        let health = ClusterHealth::of(statuses(responses));
        let is_down = Verdict::of(&health).level() == Some(Level::Down);
        let mut lost = health.addresses();
        lost.retain(|known| !is_down && health.is_disconnected(known.node_id));
        let mut others = unqueried_addresses(responses);
        others.retain(|address| lost.iter().all(|known| known.address != address));
        responses.extend(query_each(cluster, &others, OTHERS_TIMEOUT)?);
    }
    Ok(())
}

/// Returns the status of each specified server that responds. If none of them is the leader, also
/// queries the leader that they report. Prints an error for each failed request.
pub(super) fn query_with_leader(cluster: &Cluster) -> Vec<Reached> {
    let query =
        |servers: &[String]| query_each(cluster, servers, REQUEST_TIMEOUT).unwrap_or_default();
    let mut responses = query(&cluster.servers);
    if ClusterHealth::of(statuses(&responses)).leader(1).is_none() {
        let address = statuses(&responses).find_map(|status| status.leader_address.as_deref());
        if let Some(address) = address.map(str::to_owned)
            && !cluster.servers.contains(&address)
        {
            responses.extend(query(&[address]));
        }
    }
    print_failures(&responses);
    let reached = |Response { server, status, .. }| Some(Reached { server, status: status.ok()? });
    responses.into_iter().filter_map(reached).collect()
}

/// Queries all servers concurrently, so that their timeouts do not add up.
fn query_each(
    cluster: &Cluster,
    servers: &[String],
    time_limit: Duration,
) -> Result<Vec<Response>, Failure> {
    let response = async |server: &String| {
        query(cluster, server, time_limit).await.unwrap_or_else(|failure| Response {
            server: server.clone(),
            status: Err(describe_failure(server, failure)),
            json: Value::Null,
        })
    };
    connecting::run(async { Ok(join_all(servers.iter().map(response)).await) })
}

/// Describes why a status request failed, leaving out the server's address.
fn describe_failure(server: &str, failure: Failure) -> String {
    let text = failure.message.unwrap_or_default();
    if text.ends_with("did not answer in time") {
        return SILENT.to_owned();
    }
    text.trim_start_matches(&format!("cannot reach {server}: ")).to_owned()
}

fn print_failures(responses: &[Response]) {
    for Response { server, status, .. } in responses {
        if let Err(reason) = status {
            // "ADDR does not answer" is a sentence, while other reasons follow a colon.
            let colon = if reason.starts_with("does not") { "" } else { ":" };
            print_message(format_args!("{server}{colon} {reason}"));
        }
    }
}

/// The leader among these nodes.
///
/// # Errors
/// None of these servers is the leader. The message includes a server's reason, if there is one.
pub(super) fn leader_of(nodes: &[Reached]) -> Result<&Reached, String> {
    if let Some(leader) = nodes.iter().find(|node| node.status.is_leader()) {
        return Ok(leader);
    }
    for Reached { status, .. } in nodes {
        if let Some(reason) = status.not_ready_because.as_deref() {
            let node_id = status.node_id;
            return Err(format!(
                "none of the specified servers is the leader. Node {node_id} reports: {reason}"
            ));
        }
    }
    Err("none of the specified servers is the leader: list all servers in --server".to_owned())
}

/// Requests one server's status, and adds its address to the JSON as the field `server`.
async fn query(cluster: &Cluster, server: &str, time_limit: Duration) -> Result<Response, Failure> {
    let client = connecting::connect_to(cluster, server, time_limit).await?;
    let text = client.status_of(server).await?;
    let status = connecting::parse_status(&text)?;
    let mut json = connecting::parse_json(&text)?;
    if let Value::Object(facts) = &mut json {
        facts.insert("server".to_owned(), server.into());
    }
    Ok(Response { server: server.to_owned(), status: Ok(status), json })
}

/// The addresses of nodes that were not queried, and have not responded at another address.
fn unqueried_addresses(responses: &[Response]) -> Vec<String> {
    let health = ClusterHealth::of(statuses(responses));
    let mut found: Vec<KnownAddress<'_>> = Vec::new();
    for known in health.addresses() {
        let is_queried = responses.iter().any(|response| response.server == known.address)
            || health.node(known.node_id).is_some();
        if !is_queried && !found.iter().any(|other| other.node_id == known.node_id) {
            found.push(known);
        }
    }
    found.into_iter().map(|known| known.address.to_owned()).collect()
}

fn statuses(responses: &[Response]) -> impl Iterator<Item = &Status> {
    responses.iter().filter_map(|response| response.status.as_ref().ok())
}
