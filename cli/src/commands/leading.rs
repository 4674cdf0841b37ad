//! Who leads, and who votes: `promote`, `handover` and `member`. `promote --force` starts a new
//! cluster from one surviving directory.
//!
//! A refusal is exit code 1: each final one, whatever its reason, and that of a server that does
//! not lead. So is a lost election.
//!
//! Bounds: a server that is down is reported after [`connecting::REQUEST_MAX`], the result of an
//! election after [`PROMOTION_MAX`].

use std::path::Path;
use std::time::Duration;

use cairnlog_replication::lineage::{self, LineageError};
use cairnlog_replication::{ClientError, MembershipChange, Outcome};
use serde_json::{Value, json};

use super::ownership::create_for_owner_of;
use super::server_logs::{LeftOut, note_left_out};
use super::status::left_out;
use super::{connecting, facts, status};
use crate::args::{
    Cluster, Format, HandoverArgs, MemberArgs, MemberChange, Place, PromoteArgs, Servers,
};
use crate::exit::{Context, Exit, Failure};
use crate::output::print_message;

/// Longer than the 15 s in which a server reports the result. A shorter limit would turn a known
/// result into an unknown one.
const PROMOTION_MAX: Duration = Duration::from_secs(20);

pub(crate) fn promote(args: &PromoteArgs) -> Result<(), Failure> {
    match &args.target.place {
        Place::Directory(directory) if args.force => start_new_cluster(directory, args),
        Place::Directory(_) => Err("name the server that should lead with --server. To continue \
                                    without the other nodes, use --force"
            .into()),
        Place::Servers(cluster) => match &cluster.servers[..] {
            [server] => {
                ask_to_lead(cluster, server, args.dry_run, args.target.format)?;
                left_out::note(cluster);
                Ok(())
            }
            _ => Err("only one server can lead: name only that one with --server".into()),
        },
    }
}

/// Makes the directory the first node of a new cluster, or with `--keep-members` gives up another
/// cluster. With `--dry-run`, only reports its content.
fn start_new_cluster(directory: &Path, args: &PromoteArgs) -> Result<(), Failure> {
    create_for_owner_of(directory);
    let go_on = if args.keep_members { lineage::go_on_with_members } else { lineage::go_on_alone };
    let left = match go_on(directory, args.node_id, args.dry_run) {
        Err(LineageError::Open(error)) => return Err(Failure::open(directory, &error)),
        Err(error @ LineageError::Nameless) => {
            return Err(format!("{error}: give its number with --node-id").into());
        }
        left => left.context(directory.display())?,
    };
    let warning = match args.keep_members {
        true => "the nodes of the other cluster accept no appends from now on. They keep their records, and can join this one \
                 with `serve --adopt`"
            .to_owned(),
        false => format!(
            "records from LSN {} on that only other nodes had are lost, even if they were acknowledged at `quorum`. Their number \
             is unknown here. If another node returns, restart it with `serve --adopt`: it accepts no appends before. If you \
             use etcd, give this cluster a new --etcd-key",
            left.commit_lsn
        ),
    };
    let answer = json!({
        "done": !args.dry_run,
        "node_id": left.node.get(),
        "end_lsn": left.end_lsn.get(),
        "commit_lsn": left.commit_lsn.get(),
        "last_record_ms": left.last_ms,
        "missing_lsn": left.missing_lsn.map(|lsn| lsn.get()),
        "epoch": left.epoch.get(),
        "warning": warning,
    });
    facts::print(&answer, args.target.format)?;
    if args.target.log.0.is_none() {
        note_left_out(directory, LeftOut::UseLogFlag);
    }
    Ok(())
}

/// Asks this server to lead, and prints its answer. With `dry_run`, the server only reports whether
/// it could.
fn ask_to_lead(
    cluster: &Cluster,
    server: &str,
    dry_run: bool,
    format: Format,
) -> Result<(), Failure> {
    let answer = connecting::run(async {
        let connect = |deadline| connecting::connect_to(cluster, server, deadline);
        connect(connecting::REQUEST_MAX).await?.close().await;
        let promoted = connect(PROMOTION_MAX).await?.promote(server, dry_run).await;
        connecting::parse(&promoted.map_err(failure_of)?)
    })?;
    facts::print(&answer, format)?;
    if answer["leads"] == false {
        let because = answer["because"].as_str().unwrap_or("no reason given");
        return Err(Failure::no(format!("{server} is not the leader: {because}")));
    }
    Exit::No.unless(answer["would_lead"] != false)
}

/// The failure for an error of a server. Every final refusal is exit code 1, whatever its reason.
fn failure_of(error: ClientError) -> Failure {
    let is_refused = error.reason().is_some() && error.outcome() == Outcome::Final;
    let failure = Failure::from(error);
    if is_refused { Failure { exit: Exit::No, ..failure } } else { failure }
}

/// Finds the leader, which adds or removes the member.
pub(crate) fn change_members(args: &MemberArgs) -> Result<(), Failure> {
    let Servers { cluster, format } = &args.servers;
    let statuses = status::ask_all(cluster);
    let leader = status::leader_of(&statuses).map_err(Failure::no)?;
    let server = leader["server"].as_str().unwrap_or_default();
    let wish = MembershipChange { node: args.node, counts: args.change == MemberChange::Add };
    let answer = connecting::run(async {
        let client = connecting::connect_to(cluster, server, PROMOTION_MAX).await?;
        let changed = client.change_member(server, wish).await;
        connecting::parse(&changed.map_err(failure_of)?)
    })?;
    facts::print(&answer, *format)
}

/// Chooses the next leader, and then works like `promote`.
pub(crate) fn hand_over(args: &HandoverArgs) -> Result<(), Failure> {
    let cluster = Cluster { log: args.log.number, ..args.servers.cluster.clone() };
    let statuses = status::ask_all(&cluster);
    if cluster.log.is_none() {
        left_out::note_in(&statuses);
    }
    let leads =
        |status: &&Value| status["role"] == "leader" && status["node_id"].as_u64() == args.to;
    if let Some(leader) = statuses.iter().find(leads) {
        print_message(format_args!("node {} is already the leader", leader["node_id"]));
        return Ok(());
    }
    let (node, server) = choose(&statuses, args.to).map_err(Failure::no)?;
    print_message(format_args!("asking node {node} to lead"));
    ask_to_lead(&cluster, &server, false, args.servers.format)
}

/// The number and address of the next leader: the node `to`, or the follower with the most records.
fn choose(statuses: &[Value], to: Option<u64>) -> Result<(u64, String), String> {
    let leader = status::leader_of(statuses)?;
    let followers = leader["followers"].as_array().map(Vec::as_slice).unwrap_or_default();
    let can_lead = |follower: &&Value| {
        let is_wanted = to.is_none_or(|to| follower["node_id"] == to);
        is_wanted && follower["connected"] == true && follower["in_service"] == true
    };
    let best = followers.iter().filter(can_lead).min_by_key(|f| f["behind_bytes"].as_u64());
    let best = best.ok_or("no suitable follower keeps up with the leader")?;
    let node = best["node_id"].as_u64().unwrap_or_default();
    let server = statuses.iter().find(|status| status["node_id"] == node);
    let server = server.and_then(|status| status["server"].as_str());
    let server = server.or(best["address"].as_str().filter(|address| !address.is_empty()));
    let server = server.ok_or_else(|| {
        format!(
            "node {node} should lead, but its address is missing: name all servers with --server"
        )
    })?;
    Ok((node, server.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_follower_with_the_most_records_is_chosen() {
        let follower = |node: u64, behind: u64, connected: bool| json!({"node_id": node, "behind_bytes": behind, "connected": connected, "in_service": true});
        let followers = [follower(1, 0, false), follower(3, 9, true), follower(4, 5, true)];
        let leader =
            json!({"node_id": 2, "role": "leader", "server": "b:1", "followers": followers});
        let others = [1, 3, 4].map(|node: u64| {
            json!({"node_id": node, "role": "follower", "server": format!("n{node}:1")})
        });
        let all = [&[leader][..], &others].concat();
        assert_eq!(choose(&all, None), Ok((4, "n4:1".to_owned())));
        assert_eq!(choose(&all, Some(3)), Ok((3, "n3:1".to_owned())));
        assert!(choose(&all, Some(1)).unwrap_err().contains("keeps up"), "it is not connected");
        assert!(choose(&all[..1], None).unwrap_err().contains("--server"));
        let mut known = all[0].clone();
        known["followers"][2]["address"] = "n4:2".into();
        assert_eq!(choose(&[known], None), Ok((4, "n4:2".to_owned())));
        let mut others = all[1..].to_vec();
        assert!(choose(&others, None).unwrap_err().contains("--server"));
        others[0]["not_ready_because"] = "there is no leader: start node 2".into();
        assert!(
            choose(&others, None)
                .unwrap_err()
                .contains("Node 1 says: there is no leader: start node 2")
        );
    }
}
