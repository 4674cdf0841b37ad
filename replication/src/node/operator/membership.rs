//! Adds or removes a voting member at an operator's request.
//!
//! Owns the request to the node, repeated until the change is done, and its immediate refusal.
//! `protocol` decides when and how the members may change.
//!
//! Bounds: a request ends after [`ANSWER_MAX`]. The operator may repeat it: a new node needs all
//! records first.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::driver::handle::Event;
use crate::driver::node_status::NodeStatus;
use crate::node::config::{Coordination, ServerConfig};
use crate::node::{Log, failure};
use crate::protocol::members::{MEMBERS_MIN, MembershipChange};
use crate::protocol::message::Message;
use crate::protocol::view::RoleKind;
use crate::wire::frame::MEMBERS_MAX;
use crate::wire::request::{Failure, Outcome, Reason, Response};

const ANSWER_MAX: Duration = Duration::from_secs(15);
/// Interval between two requests to the node.
const ASK_AGAIN: Duration = Duration::from_millis(50);

impl Log {
    /// Checks whether this leader would change the members.
    pub(crate) fn check_member(&self, change: MembershipChange) -> Result<(), Failure> {
        let seen = self.protocol_status();
        if seen.role != RoleKind::Leader {
            return Err(self.not_leading());
        }
        let refusal = refusal(&self.site.config, &seen, change);
        let text = refusal.filter(|_| seen.members.contains(&change.node) != change.counts);
        // A new node opens the other logs after log 1.
        let is_first = self.site.log_number() == 1;
        let outcome = if is_first { Outcome::Final } else { Outcome::Retryable };
        text.map_or(Ok(()), |text| Err(failure(outcome, Reason::Invalid, text)))
    }

    /// Changes the members, if this node leads.
    pub(crate) async fn change_member(&self, change: MembershipChange) -> Response {
        let deadline = Instant::now() + ANSWER_MAX;
        // Only the latest request counts.
        let number = self.newest_member_request.fetch_add(1, Ordering::SeqCst) + 1;
        let is_settled = || self.site.quorum_store().is_none_or(|control| control.is_settled());
        let leaves = change.node == self.site.config.node && !change.counts;
        let is_done = |seen: &NodeStatus| seen.members.contains(&change.node) == change.counts;
        loop {
            if self.newest_member_request.load(Ordering::SeqCst) != number {
                let text = "another change has replaced this one";
                return Response::Failed(failure(Outcome::Unknown, Reason::TimedOut, text));
            }
            let seen = self.protocol_status();
            match seen.role {
                // The removed node still votes, and may be needed until the voters have changed.
                RoleKind::Leader if is_done(&seen) && !is_settled() => {}
                RoleKind::Leader if is_done(&seen) => {
                    // Replaces an earlier request that is not done yet.
                    self.handle.tell(Event::Wish(change));
                    let members: Vec<u64> =
                        seen.members.iter().map(|member| member.get()).collect();
                    return Response::Json(json!({ "members": members }).to_string());
                }
                // In log 1, the operator chooses the next leader.
                RoleKind::Leader if leaves && self.site.log_number() > 1 => {
                    self.hand_over(&seen, deadline.saturating_duration_since(Instant::now()));
                }
                RoleKind::Leader => {
                    if let Err(failure) = self.check_member(change) {
                        return Response::Failed(failure);
                    }
                    self.handle.tell(Event::Wish(change));
                }
                // The leader campaigns for a new epoch with the new set.
                RoleKind::Candidate => {}
                RoleKind::Follower | RoleKind::Learner | RoleKind::Witness => {
                    return Response::Failed(self.not_leading());
                }
            }
            if Instant::now() > deadline {
                let text = "the change is not done yet, and may still happen. A new node must get all records first, \
                            and the remaining nodes must be connected. Ask again. A node with another log never gets \
                            them: its event `peer_is_strange` has the next step";
                return Response::Failed(failure(Outcome::Unknown, Reason::TimedOut, text));
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    /// Asks the followers in turn to lead, each one for some seconds.
    fn hand_over(&self, seen: &NodeStatus, left: Duration) {
        let able = seen.followers.iter().filter(|(_, peer)| peer.connected && peer.in_service);
        let turn = usize::try_from(left.as_secs() / 4).unwrap_or(0);
        if let Some((next, _)) = able.cycle().nth(turn) {
            self.site.peers.send(*next, Message::HandOver);
        }
    }
}

/// Why a leader refuses this change for good.
fn refusal(config: &ServerConfig, seen: &NodeStatus, change: MembershipChange) -> Option<String> {
    let MembershipChange { node, counts } = change;
    if matches!(config.coordination, Coordination::Manual) {
        let text = "members can change only with `--coordination quorum` or --etcd. Restart all servers with it, \
                    and with all of them as --peer. All must be running. If none leads after that, `promote` this \
                    one";
        return Some(text.to_owned());
    }
    if counts && !config.peers.contains_key(&node) && !seen.connected.contains(&node) {
        return Some(format!(
            "node {node} is not connected: start it with all servers, itself included, as --peer"
        ));
    }
    if counts && seen.foreign.contains(&node) {
        return Some(format!(
            "node {node} has another log, or belongs to a cluster that was given up (`promote --force`): restart it \
             with `serve --adopt`, and add it when it has all records"
        ));
    }
    if counts && seen.members.len() >= MEMBERS_MAX {
        return Some(format!(
            "a cluster has at most {MEMBERS_MAX} members: remove another one first"
        ));
    }
    if !counts && node == config.node {
        return Some(format!("node {node} leads: make another node lead first (`handover`)"));
    }
    (!counts && seen.members.len() <= MEMBERS_MIN).then(|| {
        format!("a cluster needs at least {MEMBERS_MIN} members to survive the loss of one")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::node_id::NodeId;

    /// Immediate refusals, and changes that are tried.
    #[test]
    fn impossible_changes_are_refused() {
        let node = |number: usize| NodeId::new(number as u64).expect("not zero");
        let mut config = ServerConfig::new("");
        let refused = |config: &ServerConfig, members: usize, number: usize, counts: bool| {
            let members = (1..=members).map(node).collect();
            let connected = vec![node(97), node(99)];
            let foreign = vec![node(97)];
            let seen = NodeStatus { members, connected, foreign, ..NodeStatus::default() };
            refusal(config, &seen, MembershipChange { node: node(number), counts })
                .unwrap_or_default()
        };
        assert!(refused(&config, 3, 99, true).contains("`--coordination quorum`"));
        config.coordination = Coordination::Quorum;
        for (members, number, counts, expected) in [
            (3, 99, true, ""),
            (3, 98, true, "node 98 is not connected"),
            (3, 97, true, "`serve --adopt`"),
            (MEMBERS_MAX - 1, 99, true, ""),
            (MEMBERS_MAX, 99, true, "at most"),
            (MEMBERS_MIN + 1, 2, false, ""),
            (MEMBERS_MIN + 1, 1, false, "node 1 leads"),
            (MEMBERS_MIN, 2, false, "at least"),
        ] {
            let text = refused(&config, members, number, counts);
            let is_so = text.contains(expected) && text.is_empty() == expected.is_empty();
            assert!(is_so, "{members} members, node {number}, {counts}: {text}");
        }
    }
}
