//! Decides whether the other nodes forbid a recovery (RECOVERPLAN-1). No I/O.

use std::collections::BTreeMap;

use crate::commands::recover::facts::{Facts, Peer, PeerState};

/// The reason to refuse the recovery, if a member cannot be asked because `peer` lacks it.
pub(super) fn refusal_by_members(facts: &Facts) -> Option<String> {
    let is_known = |node_id: u64| {
        node_id == facts.node_id
            || facts.lost.contains(&node_id)
            || facts.peers.iter().any(|peer| peer.node_id == node_id)
    };
    let node_id = facts.members.iter().find(|node_id| !is_known(**node_id))?;
    Some(format!(
        "node {node_id} is a member, and may run with more records, but `peer` does not list it: \
         correct `peer`. If that node is permanently lost, add --lost {node_id}"
    ))
}

/// The nodes in `peer` that the directory does not store as members: removed nodes and standbys.
/// Empty if the directory stores no other member.
pub(super) fn new_voters(facts: &Facts) -> Vec<u64> {
    if facts.members.is_empty() {
        return Vec::new();
    }
    let is_new = |node_id: &u64| {
        *node_id != facts.node_id
            && Some(*node_id) != facts.witness
            && !facts.members.contains(node_id)
    };
    facts.peers.iter().map(|peer| peer.node_id).filter(is_new).collect()
}

/// The reason to refuse the recovery, if a node that responds has or may have a log or a vote
/// (RECOVERPLAN-1). `peers` may be newer than those of `facts`.
pub(super) fn refusal_by_peers(peers: &[Peer], facts: &Facts) -> Option<String> {
    let mut running = Vec::new();
    let mut replaced = Vec::new();
    let mut unreadable = None;
    for Peer { node_id, state } in peers {
        match state {
            PeerState::Silent => {}
            _ if *node_id == facts.node_id && !matches!(state, PeerState::Unreadable(_)) => {
                return Some(format!("node {node_id}, which is this node, runs: stop it first"));
            }
            PeerState::Empty => {}
            PeerState::KnowsLeader { log, leader } => {
                return Some(explain_leader(*node_id, *log, *leader, facts));
            }
            PeerState::Unreadable(reason) => unreadable = Some((node_id, reason)),
            PeerState::Replaced { end_lsns } => replaced.push((*node_id, end_lsns)),
            PeerState::Leaderless { end_lsns } => running.push((*node_id, end_lsns)),
        }
    }
    if let Some((node_id, reason)) = unreadable {
        return Some(format!(
            "node {node_id} may be running, but cannot be asked ({reason}): correct that, or stop \
             the node"
        ));
    }

    let Some((first_id, _)) = running.first() else { return refusal_by_ends(&replaced, facts) };
    let has_log = facts.directories().any(|own| !own.is_alone);
    if 2 * (running.len() + usize::from(has_log)) > peers.len() {
        return Some(format!(
            "node {first_id} runs, and a majority of the nodes may still have their directories: \
             start this node, and no record is lost. If `cairnlog status` then shows no leader, \
             stop all nodes, and compare their plans"
        ));
    }
    if let Some(reason) = refusal_by_ends(&running, facts) {
        return Some(reason);
    }
    Some(format!("node {first_id} runs, and may join nodes that do not answer here: stop it first"))
}

/// The reason to refuse, if one of these nodes has more records than this node would continue with.
fn refusal_by_ends(nodes: &[(u64, &BTreeMap<u32, u64>)], facts: &Facts) -> Option<String> {
    for (node_id, end_lsns) in nodes {
        for (log, end_lsn) in *end_lsns {
            let known_lsn = facts.logs.get(log).and_then(|log| match &log.directory {
                Some(own) if facts.is_directory_chosen => Some(own.end_lsn),
                _ => log.usable_end_lsn(),
            });
            if known_lsn < Some(*end_lsn) {
                return Some(format!(
                    "node {node_id} has more of log {log}, up to LSN {end_lsn}: stop it, and run \
                     the command there"
                ));
            }
        }
    }
    None
}

fn explain_leader(node_id: u64, log: u32, leader: u64, facts: &Facts) -> String {
    let is_recovered = facts.directories().any(|own| own.is_alone);
    let step = if is_recovered {
        "This directory is a cluster of its own, and its start can stop that leader: to rejoin, \
         empty the directory first"
    } else {
        "Start this node to rejoin. If that leader is lost, stop the nodes that still run"
    };
    format!("node {node_id} reports that node {leader} leads log {log}. {step}")
}
