//! `member list`: shows the voters and learners, from the statuses of the nodes.

use std::collections::BTreeSet;

use cairnlog_health::ClusterHealth;
use serde::Serialize;
use serde_json::json;

use crate::args::Servers;
use crate::commands::status::{Reached, query_all_members};
use crate::exit::Failure;
use crate::output::human::or_dash;
use crate::output::{self, print_message, table};

#[derive(Debug, Serialize)]
struct Member {
    node_id: u64,
    voter: bool,
    /// The role in log 1. `None` if the node does not respond.
    role: Option<&'static str>,
    server: Option<String>,
    zone: Option<String>,
}

pub(super) fn run(servers: &Servers) -> Result<(), Failure> {
    let (nodes, failures) = query_all_members(&servers.cluster)?;
    for failure in failures {
        print_message(failure);
    }
    let Some(members) = members_of(&nodes) else {
        return Err("no node has reported the members: see `cairnlog status`".into());
    };
    let mut rows = vec![["node", "voter", "role", "server", "zone"].map(str::to_owned)];
    for member in &members {
        rows.push([
            member.node_id.to_string(),
            if member.voter { "yes" } else { "no" }.to_owned(),
            or_dash(member.role),
            or_dash(member.server.as_deref()),
            or_dash(member.zone.as_deref()),
        ]);
    }
    output::print_as(servers.format, &table(&rows), &json!({ "members": members }))
}

/// The nodes in the order of their IDs. The leader decides which of them vote, if it has responded.
fn members_of(nodes: &[Reached]) -> Option<Vec<Member>> {
    let health = ClusterHealth::of(nodes.iter().map(|node| &node.status));
    let best = health.best(1)?;
    let voters = &best.members;
    let mut node_ids: BTreeSet<u64> = voters.iter().copied().collect();
    node_ids.extend(best.learners_behind_bytes.keys());
    node_ids.extend(best.standbys.iter().map(|standby| standby.node_id));
    node_ids.extend(nodes.iter().map(|node| node.status.node_id));

    let addresses = health.addresses();
    let member = |node_id: u64| {
        let reached = nodes.iter().find(|node| node.status.node_id == node_id);
        let known = addresses.iter().find(|known| known.node_id == node_id);
        let server = reached.map(|node| node.server.as_str()).or(known.map(|known| known.address));
        Member {
            node_id,
            voter: voters.contains(&node_id),
            role: reached.map(|node| node.status.role.name()),
            server: server.map(str::to_owned),
            zone: reached.and_then(|node| node.status.zone.clone()),
        }
    };
    Some(node_ids.into_iter().map(member).collect())
}

#[cfg(test)]
mod tests {
    use cairnlog_health::samples;

    use super::*;

    #[test]
    fn silent_voters_and_learners_are_listed() {
        let status = json!({
            "node_id": 2, "role": "leader", "members": [1, 2], "learners_behind_bytes": {"4": 0},
        });
        let members =
            members_of(&[Reached { server: "a:1".to_owned(), status: samples::status(status) }]);
        let expected = json!([
            {"node_id": 1, "voter": true, "role": null, "server": null, "zone": null},
            {"node_id": 2, "voter": true, "role": "leader", "server": "a:1", "zone": null},
            {"node_id": 4, "voter": false, "role": null, "server": null, "zone": null},
        ]);
        assert_eq!(json!(members), expected);
        assert!(members_of(&[]).is_none());
    }
}
