//! [`Membership`]: adds or removes a voting member, or forgets a standby, for an operator. A
//! standby is a node that copies the log, but is not meant to vote.
//!
//! The protocol decides when and how the members change. This file refuses impossible changes at
//! once, and passes the others to the event loop repeatedly, until they are complete.
//!
//! Bounds: a request times out after [`CHANGE_TIMEOUT`]. The operator may have to retry it, because
//! a new node must first catch up with the whole log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnlog_client::status::report::Role;
use cairnlog_client::wire::frame::MEMBERS_MAX;
use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_protocol::members::{MEMBERS_MIN, MembershipChange};
use cairnlog_protocol::node_id::NodeId;
use serde_json::json;

use crate::driver::event::Event;
use crate::driver::handle::Handle;
use crate::driver::node_status::NodeStatus;
use crate::node::config::{Coordination, ServerConfig};
use crate::node::{Log, NodeContext, failure};

/// The longest time for which a request waits for its change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause between two steps of a change.
const STEP_PAUSE: Duration = Duration::from_millis(50);
/// A leader that is being removed offers its leadership to each follower for this many seconds.
const HANDOVER_TURN_SECONDS: u64 = 4;

/// The voters of one log, and their changes. A change borrows the log to redirect its client.
pub(crate) struct Membership {
    context: Arc<NodeContext>,
    handle: Handle,
    /// The number of the newest request for a change.
    newest_request: AtomicU64,
}

impl Membership {
    pub(in crate::node) fn new(context: Arc<NodeContext>, handle: Handle) -> Membership {
        Membership { context, handle, newest_request: AtomicU64::new(0) }
    }

    /// Whether this is the only replica, as far as this node knows.
    pub(in crate::node) fn is_only_replica(&self) -> bool {
        let status = self.handle.status();
        !self.context.config.has_other_replicas()
            && status.members.len() <= 1
            && status.connected.is_empty()
    }

    /// The number of voters that the cluster should have.
    pub(crate) fn intended_voter_count(&self) -> usize {
        match self.voters_intended_by_other_node() {
            Some(voters) => voters.len(),
            None => self.handle.intended_voter_count(),
        }
    }

    /// The IDs of the nodes that should be voters, but have not joined yet.
    pub(super) fn awaited_voters(&self, status: &NodeStatus) -> Vec<u64> {
        let Some(mut voters) = self.voters_intended_by_other_node() else {
            return status.awaited.iter().map(|node| node.get()).collect();
        };
        voters.retain(|node| !status.members.contains(node));
        voters.into_iter().map(NodeId::get).collect()
    }

    /// If another node is the only member: that node, and the replicas in its setting `peer`. This
    /// node's own setting does not count, because it may be a standby.
    fn voters_intended_by_other_node(&self) -> Option<BTreeSet<NodeId>> {
        let member = self.handle.sole_member().filter(|node| *node != self.context.config.node)?;
        let mut voters = self.context.peers.replicas_configured_on(member).unwrap_or_default();
        voters.insert(member);
        Some(voters)
    }

    /// Checks that this node is the leader, and that `change` is allowed or already in effect.
    pub(crate) fn check_change(&self, log: &Log, change: MembershipChange) -> Result<(), Failure> {
        let status = self.handle.status();
        if status.role != Role::Leader {
            return Err(log.not_leading());
        }
        if is_in_effect(&status, change) {
            return Ok(());
        }
        let Some(text) = rejection_reason(&self.context.config, &status, change) else {
            return Ok(());
        };
        // A new node opens the other logs only after log 1, so it may not have connected to them
        // yet. For those logs, a retry can succeed.
        let outcome =
            if self.context.log_number() == 1 { Outcome::Final } else { Outcome::Retryable };
        Err(failure(outcome, Reason::Invalid, text))
    }

    /// On the leader: applies `change`, and responds with the new membership.
    pub(crate) async fn change(&self, log: &Log, change: MembershipChange) -> Response {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        // `fetch_add` returns the previous number.
        let this_request = self.newest_request.fetch_add(1, Ordering::SeqCst) + 1;
        loop {
            // Only the newest request drives a change. Older requests give up.
            if self.newest_request.load(Ordering::SeqCst) != this_request {
                let text = "a newer membership change has superseded this one";
                return Response::Failed(failure(Outcome::Unknown, Reason::TimedOut, text));
            }
            match self.advance_change(log, change, deadline) {
                Ok(Some(response)) => return response,
                Ok(None) => {}
                Err(failure) => return Response::Failed(failure),
            }
            if Instant::now() > deadline {
                let text = "the membership change has not finished yet, and may still take \
                            effect. Retry the command when all members are connected and any new \
                            node has caught up. If the new node never catches up, check its \
                            server log for the event `peer_is_strange`, which means that its data \
                            belongs to another cluster";
                return Response::Failed(failure(Outcome::Unknown, Reason::TimedOut, text));
            }
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }

    /// Advances a membership change by one step. Returns the response if the change is complete.
    fn advance_change(
        &self,
        log: &Log,
        change: MembershipChange,
        deadline: Instant,
    ) -> Result<Option<Response>, Failure> {
        let status = self.handle.status();
        self.context.peers.change_roster(|roster| roster.note_members(&status.members));
        match status.role {
            Role::Leader => {}
            // The leader campaigns for a new epoch with the new members.
            Role::Candidate => return Ok(None),
            Role::Follower | Role::Learner | Role::Witness => return Err(log.not_leading()),
        }

        if is_in_effect(&status, change) {
            if self.context.are_voters_changing() {
                // A removed node still votes in the register, and may be needed there.
                return Ok(None);
            }
            self.context.peers.change_roster(|roster| roster.forget_standby(change.node));
            // The change is already in effect. Send it anyway, to cancel any earlier change that is
            // still pending.
            self.handle.send(Event::ChangeMembers(change));
            let members: Vec<u64> = status.joined_members().map(NodeId::get).collect();
            return Ok(Some(Response::Json(json!({ "members": members }).to_string())));
        }

        // `counts` is true to add a member, and false to remove one.
        let removes_leader = change.node == self.context.config.node && !change.counts;
        // In log 1, the operator has to choose the next leader first.
        if removes_leader && self.context.log_number() > 1 {
            self.offer_leadership(&status, deadline.saturating_duration_since(Instant::now()));
        } else {
            self.check_change(log, change)?;
            self.handle.send(Event::ChangeMembers(change));
        }
        Ok(None)
    }

    /// Offers the leadership to one follower. As `time_left` runs down, the offer rotates to
    /// another follower every [`HANDOVER_TURN_SECONDS`].
    fn offer_leadership(&self, status: &NodeStatus, time_left: Duration) {
        let candidates = status
            .followers
            .iter()
            .filter(|(_, follower)| follower.connected && follower.in_service);
        let turn = usize::try_from(time_left.as_secs() / HANDOVER_TURN_SECONDS).unwrap_or(0);
        if let Some((successor, _)) = candidates.cycle().nth(turn) {
            self.handle.send(Event::OfferLeadership(*successor));
        }
    }
}

/// Whether the node is already a member (`change.counts` is true) or already removed (false).
fn is_in_effect(status: &NodeStatus, change: MembershipChange) -> bool {
    if change.counts {
        status.joined_members().any(|member| member == change.node)
    } else {
        !status.members.contains(&change.node)
    }
}

/// Why a leader refuses a change. `None` if it accepts the change.
fn rejection_reason(
    config: &ServerConfig,
    status: &NodeStatus,
    change: MembershipChange,
) -> Option<String> {
    if matches!(config.coordination, Coordination::Manual) {
        let text = "the membership cannot be changed under manual coordination. Restart all \
                    servers with `--coordination quorum` or --etcd, and give each a --peer for \
                    every server. If no leader is elected once all of them are running, `promote` \
                    this node";
        return Some(text.to_owned());
    }
    if change.counts {
        reason_not_to_add(config, status, change.node)
    } else {
        reason_not_to_remove(config, status, change.node)
    }
}

fn reason_not_to_add(config: &ServerConfig, status: &NodeStatus, node: NodeId) -> Option<String> {
    if !config.peers.contains_key(&node) && !status.connected.contains(&node) {
        return Some(format!(
            "node {node} is not connected: start it with a --peer for every server, including \
             itself"
        ));
    }
    if status.foreign.contains(&node) {
        return Some(format!(
            "cannot add node {node}: its data belongs to another cluster, or to an old cluster \
             that `promote --force` replaced. Restart the node with `serve --adopt`, and add it \
             when it has caught up"
        ));
    }
    if status.members.len() >= MEMBERS_MAX && !status.members.contains(&node) {
        return Some(format!(
            "cannot add node {node}: the cluster has reached the limit of {MEMBERS_MAX} members. \
             Remove a member first"
        ));
    }
    None
}

fn reason_not_to_remove(
    config: &ServerConfig,
    status: &NodeStatus,
    node: NodeId,
) -> Option<String> {
    if node == config.node {
        return Some(format!(
            "cannot remove node {node} while it is the leader: make another node the leader first \
             (`handover`)"
        ));
    }
    if status.members.len() <= MEMBERS_MIN {
        return Some(format!(
            "cannot remove node {node}: too few members would remain. A cluster needs at least \
             {MEMBERS_MIN} to survive the loss of one: add a node first"
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Immediate refusals, and changes that are tried.
    #[test]
    fn impossible_changes_are_refused() {
        let node = |number: usize| NodeId::new(number as u64).expect("not zero");
        let mut config = ServerConfig::new("");
        let refused = |config: &ServerConfig, members: usize, number: usize, counts: bool| {
            let members = (1..=members).map(node).collect();
            let connected = vec![node(97), node(99)];
            let foreign = vec![node(97)];
            let status = NodeStatus { members, connected, foreign, ..NodeStatus::default() };
            rejection_reason(config, &status, MembershipChange { node: node(number), counts })
                .unwrap_or_default()
        };
        assert!(refused(&config, 3, 99, true).contains("`--coordination quorum`"));
        config.coordination = Coordination::Quorum;
        for (members, number, counts, expected) in [
            (3, 99, true, ""),
            (3, 98, true, "node 98 is not connected"),
            (3, 97, true, "`serve --adopt`"),
            (MEMBERS_MAX - 1, 99, true, ""),
            (MEMBERS_MAX, 99, true, "has reached the limit"),
            (MEMBERS_MIN + 1, 2, false, ""),
            (MEMBERS_MIN + 1, 1, false, "node 1 while it is the leader"),
            (MEMBERS_MIN, 2, false, "at least"),
        ] {
            let text = refused(&config, members, number, counts);
            let is_expected = text.contains(expected) && text.is_empty() == expected.is_empty();
            assert!(is_expected, "{members} members, node {number}, {counts}: {text}");
        }
    }
}
