//! The commands that change the leader: `promote` and `handover`.
//! `promote --force` starts a new cluster from one surviving directory.
//!
//! The exit code is 1 if the server rejects the request permanently, is not the leader, or loses
//! the election.
//!
//! Bounds: the command waits [`connecting::REQUEST_TIMEOUT`] for a connection, and
//! [`PROMOTION_TIMEOUT`] for the result of an election.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use cairnlog_datadir::lineage::{self, LineageError};
use cairnlog_replication::{ClientError, Outcome};
use cairnlog_server::frontend::IN_SYNC_MS;
use serde_json::json;

use super::known_backups::{self, Backups};
use super::ownership::switch_to_owner_of;
use super::server_logs::{LeftOut, report_uncovered_logs};
use super::status::{Reached, left_out};
use super::{connecting, facts, new_history, status, tiered};
use crate::args::{Cluster, Format, HandoverArgs, Location, PromoteArgs};
use crate::exit::{Context, Exit, Failure};
use crate::output::print_message;

/// A server reports the result of an election within 15 s. This timeout is longer, so that the
/// command does not give up before the result arrives.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn promote(args: &PromoteArgs) -> Result<(), Failure> {
    match &args.target.location {
        Location::Directory(directory) if args.force => start_new_cluster(directory, args),
        Location::Directory(_) => {
            Err("cannot use `promote --dir` without --force. To start a new cluster without the \
                 other nodes, add --force. To make a running server the leader, use --server \
                 instead"
                .into())
        }
        Location::Servers(cluster) => match &cluster.servers[..] {
            [server] => {
                let mode = if args.dry_run { Mode::DryRun } else { Mode::Promote };
                request_promotion(cluster, server, mode, args.target.format)?;
                left_out::connect_and_report(cluster);
                Ok(())
            }
            _ => {
                Err("--server lists several servers: specify only the one that should become the \
                     leader"
                    .into())
            }
        },
    }
}

/// Makes the directory the first node of a new cluster. With `--keep-members`, the node keeps its
/// current members instead, and supersedes another cluster that was also started from this log.
/// With `--dry-run`, only reports what the directory contains.
fn start_new_cluster(directory: &Path, args: &PromoteArgs) -> Result<(), Failure> {
    switch_to_owner_of(directory);
    let continue_log =
        if args.keep_members { lineage::go_on_with_members } else { lineage::go_on_alone };
    let run = |dry_run| match continue_log(directory, args.node_id, dry_run) {
        Err(LineageError::Open(error)) => Err(Failure::open(directory, &error)),
        Err(error @ LineageError::Nameless) => {
            Err(format!("{error}: specify its node ID with --node-id").into())
        }
        survivor => survivor.context(directory.display()),
    };
    let mut survivor = run(true)?;
    let Backups { reports, objections } = if args.keep_members {
        Backups::default()
    } else {
        known_backups::compare(directory, survivor.end_lsn)?
    };
    if !objections.is_empty() && !args.confirm {
        let text = format!(
            "{}. `cairnlog recover` continues with the source that has the most. To continue \
             with this directory anyway, add --confirm",
            objections.join(". ")
        );
        if !args.dry_run {
            return Err(Failure::no(format!("nothing was changed: {text}")));
        }
        print_message(text);
    }
    let is_tiered = tiered::find(directory)?.is_some();
    if !args.dry_run {
        survivor = run(false)?;
    }
    let warning = if args.keep_members {
        "the split brain is resolved: the nodes of the other cluster reject appends from \
         now on. They keep their records, and can join this cluster with `serve --adopt`"
            .to_owned()
    } else {
        format!(
            "possible data loss: records from LSN {} on that only other nodes stored are lost, \
             even if they were acknowledged at `quorum`. If an old node returns, it rejects \
             appends until you restart it with `serve --adopt`. If you use etcd, give the new \
             cluster a new --etcd-key",
            survivor.commit_lsn
        )
    };

    let response = json!({
        "done": !args.dry_run,
        "node_id": survivor.node.get(),
        "end_lsn": survivor.end_lsn.get(),
        "commit_lsn": survivor.commit_lsn.get(),
        "last_record_ms": survivor.last_ms,
        "missing_lsn": survivor.missing_lsn.map(|lsn| lsn.get()),
        "epoch": survivor.epoch.get(),
        "warning": warning,
        "backups": reports,
    });
    facts::print(&response, args.target.format)?;
    if is_tiered {
        print_message(tiered::BECOMES_GUEST);
    }
    if !args.dry_run {
        new_history::advise_client_restart();
    }
    if !args.target.log.is_given() {
        report_uncovered_logs(directory, LeftOut::UseLogFlag);
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Promote,
    /// The server only reports whether it could lead.
    DryRun,
}

/// Requests that this server becomes the leader, and prints its response.
fn request_promotion(
    cluster: &Cluster,
    server: &str,
    mode: Mode,
    format: Format,
) -> Result<(), Failure> {
    let response = connecting::run(async {
        let connect = |deadline| connecting::connect_to(cluster, server, deadline);
        // A first connection with a short time limit detects quickly that the server is down.
        connect(connecting::REQUEST_TIMEOUT).await?.close().await;
        let promoted =
            connect(PROMOTION_TIMEOUT).await?.promote(server, mode == Mode::DryRun).await;
        connecting::parse_json(&promoted.map_err(rejection_failure)?)
    })?;
    facts::print(&response, format)?;
    if response["leads"] == false {
        let reason = response["because"].as_str().unwrap_or("no reason given");
        return Err(Failure::no(format!("{server} did not become the leader: {reason}")));
    }
    // `would_lead` is the result of a dry run. A missing field counts as success.
    if response["would_lead"] != false { Ok(()) } else { Err(Exit::No.into()) }
}

/// Converts a client error. Every permanent rejection by a server gets exit code 1.
pub(super) fn rejection_failure(error: ClientError) -> Failure {
    let is_refused = error.reason().is_some() && error.outcome() == Outcome::Final;
    let failure = Failure::from(error);
    if is_refused { Failure { exit: Exit::No, ..failure } } else { failure }
}

/// `handover`: chooses a follower as the next leader, and promotes it.
pub(crate) fn hand_over(args: &HandoverArgs) -> Result<(), Failure> {
    let cluster = Cluster { log: args.log.number, ..args.servers.cluster.clone() };
    let nodes = status::query_with_leader(&cluster);
    if cluster.log.is_none() {
        left_out::report_from_statuses(nodes.iter().map(|node| &node.status));
    }
    let is_target =
        |node: &&Reached| node.status.is_leader() && Some(node.status.node_id) == args.to;
    if let Some(leader) = nodes.iter().find(is_target) {
        print_message(format_args!("node {} is already the leader", leader.status.node_id));
        return Ok(());
    }

    let successor = choose_successor(&nodes, args.to).map_err(Failure::no)?;
    print_message(format_args!("transferring leadership to node {}", successor.node_id));
    request_promotion(&cluster, &successor.address, Mode::Promote, args.servers.format)
}

/// The node that should lead next.
#[derive(Debug, PartialEq, Eq)]
struct Successor {
    node_id: u64,
    address: String,
}

/// Chooses the node `to`. Without it, chooses the caught-up follower with the highest priority, and
/// among equals the one with the most records.
fn choose_successor(nodes: &[Reached], to: Option<u64>) -> Result<Successor, String> {
    let leader = status::leader_of(nodes)?;
    let priority_of = |node_id: u64| {
        let reached = nodes.iter().find(|node| node.status.node_id == node_id);
        reached.map_or(0, |node| node.status.leader_priority)
    };
    let follower = leader
        .status
        .followers
        .iter()
        .filter(|follower| to.is_none_or(|to| follower.node_id == to))
        .filter(|follower| follower.connected && follower.in_service)
        .min_by_key(|follower| {
            let is_caught_up = follower.behind_ms < IN_SYNC_MS;
            let priority = if is_caught_up { priority_of(follower.node_id) } else { 0 };
            (Reverse(priority), follower.behind_bytes)
        })
        .ok_or(
            "cannot transfer leadership: no eligible follower is connected and in sync with the \
             leader; check --to and `cairnlog status`",
        )?;
    let node_id = follower.node_id;

    // Prefer the address at which the node was just reached to the one that the leader reports.
    let reached = nodes.iter().find(|node| node.status.node_id == node_id);
    let reached_address = reached.map(|node| node.server.as_str());
    let reported_address = Some(follower.address.as_str()).filter(|address| !address.is_empty());
    let Some(address) = reached_address.or(reported_address) else {
        return Err(format!(
            "cannot transfer leadership to node {node_id}, because its address is unknown: list \
             all servers in --server"
        ));
    };
    Ok(Successor { node_id, address: address.to_owned() })
}

#[cfg(test)]
mod tests {
    use cairnlog_health::samples;

    use super::*;

    #[test]
    fn a_preferred_follower_is_chosen_unless_it_lags() {
        let chosen = |behind_ms: u64| {
            let follower = |node: u64, behind_bytes: u64, behind_ms: u64| {
                json!({
                    "node_id": node, "behind_bytes": behind_bytes, "behind_ms": behind_ms,
                    "connected": true, "in_service": true,
                })
            };
            let followers = [follower(2, 0, 0), follower(3, 900, behind_ms)];
            let statuses = [
                json!({"node_id": 1, "role": "leader", "followers": followers}),
                json!({"node_id": 2, "role": "follower"}),
                json!({"node_id": 3, "role": "follower", "leader_priority": 1}),
            ];
            let nodes = statuses.map(|status| Reached {
                server: "a:1".to_owned(),
                status: samples::status(status),
            });
            choose_successor(&nodes, None).unwrap().node_id
        };
        assert_eq!([40, 5000].map(chosen), [3, 2]);
    }

    #[test]
    fn the_follower_with_the_most_records_is_chosen() {
        let follower = |node: u64, behind: u64, connected: bool| json!({"node_id": node, "behind_bytes": behind, "connected": connected, "in_service": true});
        let followers = [follower(1, 0, false), follower(3, 9, true), follower(4, 5, true)];
        let leader = json!({"node_id": 2, "role": "leader", "followers": followers});
        let leader = Reached { server: "b:1".to_owned(), status: samples::status(leader) };
        let others = [1, 3, 4].map(|node: u64| Reached {
            server: format!("n{node}:1"),
            status: samples::status(json!({"node_id": node, "role": "follower"})),
        });
        let all = [&[leader][..], &others].concat();
        assert_eq!(
            choose_successor(&all, None),
            Ok(Successor { node_id: 4, address: "n4:1".to_owned() })
        );
        assert_eq!(
            choose_successor(&all, Some(3)),
            Ok(Successor { node_id: 3, address: "n3:1".to_owned() })
        );
        assert!(
            choose_successor(&all, Some(1)).unwrap_err().contains("no eligible follower"),
            "it is not connected"
        );
        assert!(choose_successor(&all[..1], None).unwrap_err().contains("--server"));
        let mut known = all[0].clone();
        known.status.followers[2].address = "n4:2".to_owned();
        assert_eq!(
            choose_successor(&[known], None),
            Ok(Successor { node_id: 4, address: "n4:2".to_owned() })
        );
        let mut others = all[1..].to_vec();
        assert!(choose_successor(&others, None).unwrap_err().contains("--server"));
        others[0].status.not_ready_because = Some("there is no leader: start node 2".into());
        assert!(
            choose_successor(&others, None)
                .unwrap_err()
                .contains("Node 1 reports: there is no leader: start node 2")
        );
    }
}
