//! The status of the node and its followers, as published for `status` and for acknowledgements.
//!
//! Times are milliseconds of the loop's clock, or ages where stated.
//!
//! # Progress
//!
//! How far the log is durable and committed. Appends wait for this until they reach their
//! acknowledgement level.
//!
//! # No leader
//!
//! Says why no node leads, and what an operator can do.
//!
//! Every message that reports a missing leader uses this text. It names the nodes that are needed,
//! and the next step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use cairnlog_engine::{Epoch, LogPosition, Lsn};
use serde::Serialize;

use crate::protocol::{Conflict, Mismatch, Node, NodeId, RoleKind, commit_quorum, vote_quorum};

/// After this many missed heartbeats, the leader counts as lost.
pub(crate) const MISSED_HEARTBEATS: u32 = 25;

/// The loop updates the status at least ten times a second. After a longer gap than this, the
/// process was suspended.
const GAP_MS_MAX: u64 = 1000;

/// A follower, as its leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FollowerStatus {
    /// The number of its node.
    pub node_id: u64,
    /// Its address for clients; empty if the leader does not know it.
    pub address: String,
    /// It has all records below this LSN on disk.
    pub durable_lsn: u64,
    /// Bytes of the log that it does not have on disk yet.
    pub behind_bytes: u64,
    /// Milliseconds since it had the whole log.
    pub behind_ms: u64,
    /// Whether [`Ack::All`](crate::Ack::All) waits for it.
    pub in_service: bool,
    /// Whether the leader is connected to it.
    pub connected: bool,
    /// Whether the leader still has the next records that this follower needs. If not, retention no
    /// longer waits for it, and it needs a snapshot.
    pub retained: bool,
}

/// What the register of epochs says to a node without a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegisterState {
    /// Why it does not answer, if it does not.
    pub(crate) failure: Option<String>,
    /// The members of its newest set, if this node is not one of them.
    pub(crate) newest: Vec<NodeId>,
}

/// The status of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStatus {
    /// When the status was published. `None`: never.
    pub(crate) at: Option<Instant>,
    /// The role of the node.
    pub(crate) role: RoleKind,
    /// The current leader, if known.
    pub(crate) leader: Option<NodeId>,
    /// The highest epoch that this node has promised.
    pub(crate) epoch: Epoch,
    /// The node that has the promise; 0 for none.
    pub(crate) promised_to: u64,
    /// Time since the last heartbeat of the leader. `None`: never.
    pub(crate) heard_ms: Option<u64>,
    /// On the leader: its followers.
    pub(crate) followers: BTreeMap<NodeId, FollowerStatus>,
    /// Whether acknowledged records may be on fewer nodes than requested, because too few followers
    /// keep up or the node leads alone.
    pub(crate) degraded: bool,
    /// Whether the node leads, and has committed a record of its epoch.
    pub(crate) has_committed: bool,
    /// Whether the node leads alone, without the other one of two replicas.
    pub(crate) is_alone: bool,
    /// The configured nodes that do not count yet, while this leader is the only member.
    pub(crate) awaited: Vec<NodeId>,
    /// The connected nodes.
    pub(crate) connected: Vec<NodeId>,
    /// Connected nodes with another log or lineage.
    pub(crate) foreign: Vec<NodeId>,
    /// Whether the cluster has members.
    pub(crate) is_made: bool,
    /// The members of the cluster.
    pub(crate) members: Vec<NodeId>,
    /// Connected ones, or this node, whose directory is new or has lost records. They cannot vote.
    pub(crate) lacking: Vec<NodeId>,
    /// The directories that count, by node.
    pub(crate) directories: BTreeMap<NodeId, u128>,
    /// Sealed segments whose digests differ between replicas.
    pub(crate) mismatches: Vec<Mismatch>,
    /// Records below it were durable in this directory, and some of them are lost.
    pub(crate) missing_lsn: Option<Lsn>,
    /// Records below it were committed when this process first had a leader, and some of them are
    /// still missing here.
    pub(crate) lacks_lsn: Option<Lsn>,
    /// Why this node has stopped, if another lineage continues its log.
    pub(crate) conflict: Option<Conflict>,
    /// Why the log refused records. `None` as soon as a record becomes durable again, or there is
    /// room.
    pub(crate) refused: Option<String>,
    /// What the register of epochs says while no node leads.
    pub(crate) register: RegisterState,
    /// Whether an operator chooses the leader.
    pub(crate) is_manual: bool,
    /// Why this node did not become the leader the last time. `None` if it has known a leader
    /// since.
    pub(crate) election_failure: Option<String>,
    /// How long the register took to mark an epoch as active the last time, in milliseconds. `None`
    /// if unknown.
    pub(crate) register_ms: Option<u64>,
}

impl NodeStatus {
    /// Why acknowledged records are on fewer nodes than requested, if they are.
    pub(crate) fn degraded_because(&self) -> Option<&'static str> {
        if !self.awaited.is_empty() {
            return Some(
                "only this node counts for a quorum: appends at `quorum` and `all` are acknowledged at `local`",
            );
        }
        match (self.is_alone, self.degraded) {
            (true, _) => {
                Some("the other node is unavailable: records are stored on this node only")
            }
            (_, true) => Some(
                "too few followers keep up: appends at `quorum` and `all` are acknowledged at `local`",
            ),
            _ => None,
        }
    }
}

/// Derives [`AckProgress`] and [`NodeStatus`] from the state of the node.
#[derive(Debug, Default)]
pub(super) struct StatusSource {
    /// Size of a segment, to calculate distances.
    segment_bytes: u64,
    out_of_service_ms: u64,
    /// Time of the last update.
    updated_ms: u64,
    /// Time of the leader's last heartbeat.
    pub(super) heard_ms: Option<u64>,
    /// The epoch that this node leads, if it does.
    led: Option<Epoch>,
    /// The other members' progress in that epoch.
    progress: BTreeMap<NodeId, Progress>,
    degradation: Degradation,
    /// The configured nodes that do not count, if this leader is the only member.
    pub(super) awaited: BTreeSet<NodeId>,
    /// The `commit_lsn` of the first leader that this process had.
    first_commit_lsn: Option<Lsn>,
    /// The same, until all records below it are durable here.
    lacks_lsn: Option<Lsn>,
}

/// Decides when records are acknowledged without a quorum.
#[derive(Debug, Default)]
struct Degradation {
    /// Time without a commit, while records wait for one, until the node stops waiting. `None`:
    /// never.
    after_ms: Option<u64>,
    commit_lsn: Lsn,
    /// Time of the last commit, or when the first waiting record was appended.
    progress_ms: u64,
    was_complete: bool,
    /// While degraded: records below it must be committed before the node waits for a quorum again.
    until: Option<Lsn>,
}

impl Degradation {
    fn note(&mut self, (commit_lsn, durable_lsn): (Lsn, Lsn), now_ms: u64) {
        let moved = commit_lsn > self.commit_lsn;
        let is_complete = commit_lsn >= durable_lsn;
        let was_complete = std::mem::replace(&mut self.was_complete, is_complete);
        self.commit_lsn = commit_lsn;
        if moved || was_complete {
            self.progress_ms = now_ms;
        }
        match self.until {
            Some(until) if commit_lsn >= until => self.until = None,
            // The quorum is catching up. Records appended meanwhile don't extend its target.
            Some(_)
                if self.after_ms.is_some_and(|after_ms| now_ms < self.progress_ms + after_ms) => {}
            Some(_) => self.until = Some(durable_lsn),
            None => {
                let waits_ms = now_ms.saturating_sub(self.progress_ms);
                if self.after_ms.is_some_and(|after_ms| !is_complete && waits_ms >= after_ms) {
                    self.until = Some(durable_lsn);
                }
            }
        }
    }

    fn stop(&mut self, now_ms: u64) {
        self.until = None;
        self.progress_ms = now_ms;
    }
}

/// What a member has acknowledged.
#[derive(Clone, Copy, Debug)]
struct Progress {
    acked: LogPosition,
    /// The member has all records below it. `None` if the member does not count, or has not
    /// reported its log.
    held_lsn: Option<Lsn>,
    /// Time of the last progress, or when there was nothing left to acknowledge.
    progress_ms: u64,
    /// When the member last had the whole log.
    complete_ms: u64,
    /// Whether the leader still has the records that the member needs next.
    retained: bool,
}

impl Progress {
    fn is_in_service(&self, now_ms: u64, out_of_service_ms: u64) -> bool {
        now_ms.saturating_sub(self.progress_ms) < out_of_service_ms
    }
}

impl StatusSource {
    pub(super) fn new(
        segment_bytes: u64,
        out_of_service_ms: u64,
        degrade_after_ms: Option<u64>,
    ) -> StatusSource {
        StatusSource {
            segment_bytes,
            out_of_service_ms,
            degradation: Degradation { after_ms: degrade_after_ms, ..Degradation::default() },
            ..StatusSource::default()
        }
    }

    /// Updates the progress of the followers. Must be called before the node forgets a peer,
    /// because the peer keeps the records that it acknowledged.
    pub(super) fn note_acked(
        &mut self,
        node: &Node,
        (own, durable): (NodeId, LogPosition),
        now_ms: u64,
    ) {
        if node.led_epoch() != self.led {
            self.progress.clear();
            self.led = node.led_epoch();
        }
        if self.led.is_none() {
            return;
        }
        self.skip_suspension(now_ms);
        // A member that never connected has the same time limit as one that stopped.
        for member in node.members().filter(|member| *member != own) {
            let new = Progress {
                acked: LogPosition::START,
                held_lsn: None,
                progress_ms: now_ms,
                complete_ms: now_ms,
                retained: true,
            };
            self.progress.entry(member).or_insert(new);
        }
        for peer in node.peers() {
            let Some(progress) = self.progress.get_mut(&peer.node) else { continue };
            match peer.counts {
                Some(true) => {}
                // The peer has not reported its log on this connection. It may still have what it
                // acknowledged before.
                None => continue,
                Some(false) => {
                    progress.held_lsn = None;
                    continue;
                }
            }
            let Some(acked) = peer.acked else { continue };
            let is_complete = (acked.segment, acked.offset) >= (durable.segment, durable.offset);
            if is_complete {
                progress.complete_ms = now_ms;
            }
            if is_complete || progress.acked != acked {
                progress.progress_ms = now_ms;
            }
            progress.acked = acked;
            progress.held_lsn = Some(acked.lsn);
        }
    }

    /// While this process was suspended, no follower could make progress: that time does not count.
    fn skip_suspension(&mut self, now_ms: u64) {
        let gap_ms = now_ms.saturating_sub(std::mem::replace(&mut self.updated_ms, now_ms));
        if gap_ms > GAP_MS_MAX {
            self.degradation.progress_ms += gap_ms;
            self.progress.values_mut().for_each(|progress| progress.progress_ms += gap_ms);
        }
    }

    /// How far the log is durable and committed.
    pub(super) fn ack_progress(
        &mut self,
        node: &Node,
        (own, durable): (NodeId, LogPosition),
        commit_lsn: Lsn,
        now_ms: u64,
    ) -> AckProgress {
        self.note_acked(node, (own, durable), now_ms);
        self.first_commit_lsn = self.first_commit_lsn.or(node.told_lsn);
        self.lacks_lsn = self.first_commit_lsn.filter(|lsn| *lsn > durable.lsn);
        let Some(led) = self.led else {
            self.degradation.stop(now_ms);
            let durable_lsn = durable.lsn;
            let told_lsn = node.told_lsn;
            return AckProgress { durable_lsn, commit_lsn, told_lsn, ..AckProgress::default() };
        };
        let held = self.progress.iter();
        let held = held.filter_map(|(peer, progress)| Some((*peer, progress.held_lsn?)));
        let replicas: Vec<_> = std::iter::once((own, durable.lsn)).chain(held).collect();
        // Commits of earlier leaders don't show that a quorum follows this one.
        let committed = if node.has_committed() { commit_lsn } else { Lsn::NONE };
        self.degradation.note((committed, durable.lsn), now_ms);
        let in_service = self.progress.values();
        let in_service = in_service.filter(|p| p.is_in_service(now_ms, self.out_of_service_ms));
        let all_lsn = in_service.map(|progress| progress.acked.lsn).fold(commit_lsn, Lsn::min);
        AckProgress {
            led: Some(led),
            degraded: self.degradation.until.is_some() || !self.awaited.is_empty(),
            awaits_members: !self.awaited.is_empty(),
            confirmed_ms: node.confirmed_ms(now_ms),
            durable_lsn: durable.lsn,
            commit_lsn,
            told_lsn: None,
            all_lsn: all_lsn.min(durable.lsn),
            replicas: replicas.into(),
            has_committed: node.has_committed(),
        }
    }

    /// Updates which followers can still get the records that they need. `first_segment` is the
    /// first segment of the log, and `front` the position where the log starts.
    pub(super) fn note_retained(&mut self, node: &Node, first_segment: u64, front: (u64, u64)) {
        for (peer, progress) in &mut self.progress {
            let needed = node.needed_by(*peer);
            let is_kept = |at: (u64, u64)| at.0.max(1) >= first_segment || at == front;
            progress.retained = needed.is_none_or(is_kept);
        }
    }

    pub(super) fn status(&self, node: &Node, now_ms: u64, end: LogPosition) -> NodeStatus {
        let peers = node.peers();
        let connected: Vec<NodeId> = peers.iter().map(|peer| peer.node).collect();
        let foreign = peers.iter().filter(|peer| peer.is_foreign).map(|peer| peer.node).collect();
        let lacks = |member: &NodeId| match peers.iter().find(|peer| peer.node == *member) {
            Some(peer) => peer.counts == Some(false) && !peer.is_foreign,
            None => *member == node.settings.node && node.role() == RoleKind::Learner,
        };
        let follower = |peer: &NodeId, progress: &Progress| FollowerStatus {
            node_id: peer.get(),
            // The event loop knows none.
            address: String::new(),
            durable_lsn: progress.acked.lsn.get(),
            behind_bytes: self.distance(&progress.acked, &end),
            behind_ms: now_ms.saturating_sub(progress.complete_ms),
            in_service: progress.is_in_service(now_ms, self.out_of_service_ms),
            connected: connected.contains(peer),
            retained: progress.retained,
        };
        NodeStatus {
            at: Some(Instant::now()),
            role: node.role(),
            leader: node.leader(),
            epoch: node.promised().epoch,
            promised_to: node.promised().leader.node,
            heard_ms: self.heard_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
            followers: self.progress.iter().map(|(peer, of)| (*peer, follower(peer, of))).collect(),
            degraded: self.degradation.until.is_some()
                || node.is_alone()
                || !self.awaited.is_empty(),
            has_committed: node.has_committed(),
            is_alone: node.is_alone(),
            awaited: self.awaited.iter().copied().collect(),
            connected,
            foreign,
            is_made: node.is_made(),
            members: node.members().collect(),
            lacking: node.members().filter(lacks).collect(),
            directories: node.settings.members.counting().collect(),
            missing_lsn: node.missing().map(|missing| missing.end_lsn),
            lacks_lsn: self.lacks_lsn,
            conflict: node.lineage_conflict(),
            ..NodeStatus::default()
        }
    }

    /// Bytes between two positions, if all segments in between have the configured size.
    fn distance(&self, from: &LogPosition, to: &LogPosition) -> u64 {
        let segments = to.segment.saturating_sub(from.segment);
        (segments * self.segment_bytes + to.offset).saturating_sub(from.offset)
    }
}

/// How far the log is durable and committed. It acknowledges an append only while the node leads
/// the same epoch as when it appended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AckProgress {
    /// The epoch that this node leads, if it does.
    pub(crate) led: Option<Epoch>,
    /// Records below it are durable on this node.
    pub(crate) durable_lsn: Lsn,
    /// Records below it are durable on a commit quorum.
    pub(crate) commit_lsn: Lsn,
    /// On a follower: the leader's `commit_lsn`. `None` until the follower hears from a leader.
    pub(crate) told_lsn: Option<Lsn>,
    /// Records below it are committed, and durable on every replica in service.
    pub(crate) all_lsn: Lsn,
    /// When the leader sent the newest heartbeat that a commit quorum answered; see
    /// [`Node::confirmed_ms`].
    ///
    /// [`Node::confirmed_ms`]: crate::protocol::node::Node::confirmed_ms
    pub(crate) confirmed_ms: Option<u64>,
    /// Whether `quorum` and `all` are acknowledged at `local`, because too few followers keep up
    /// and the configuration allows it.
    pub(crate) degraded: bool,
    /// Whether this node alone counts although its operator configured others, so that no record is
    /// on a quorum.
    pub(crate) awaits_members: bool,
    /// On the leader: for each voting replica that has reported its log, the LSN below which it has
    /// all records. Includes this node.
    pub(crate) replicas: Arc<[(NodeId, Lsn)]>,
    /// Whether a record of this epoch is committed. Before that, the leader does not know which
    /// replicas have the records that earlier leaders committed.
    pub(crate) has_committed: bool,
}

impl AckProgress {
    /// Whether all records below an LSN are committed, and the leader knows which replicas have
    /// them.
    pub(crate) fn is_on_quorum(&self, end: Lsn) -> bool {
        self.has_committed
            && !self.awaits_members
            && self.commit_lsn >= end
            && self.durable_lsn >= end
    }

    /// The replicas that have all records below an LSN.
    pub(crate) fn having(&self, end: Lsn) -> Vec<NodeId> {
        self.replicas.iter().filter(|(_, lsn)| *lsn >= end).map(|(node, _)| *node).collect()
    }
}

/// Nodes as text.
pub(crate) fn list_of(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", numbers.join(", "))
}

impl NodeStatus {
    /// The members that are not connected to this node, `own`.
    pub(crate) fn absent(&self, own: NodeId) -> Vec<NodeId> {
        let is_there = |node: &NodeId| *node == own || self.connected.contains(node);
        self.members.iter().copied().filter(|node| !is_there(node)).collect()
    }

    /// Why this node, `own`, knows no leader, and the next step. `unreachable`: the configured
    /// nodes without a connection.
    pub(crate) fn leaderless_because(&self, own: NodeId, unreachable: &[NodeId]) -> String {
        if let Some(conflict) = self.conflict {
            return conflict.to_string();
        }
        let absent = self.absent(own);
        let members = self.members.len();
        if !self.register.newest.is_empty() {
            let nodes = list_of(&self.register.newest);
            return format!(
                "{nodes} continued alone, and has records that this node lacks: start {nodes}"
            );
        }
        if let Some(lacking) = self.older_copies(&absent) {
            return lacking;
        }
        let needed = if self.is_manual { vote_quorum(members) } else { commit_quorum(members) };
        // With a register, one of two replicas can lead.
        let needed = if members == 2 { 1 } else { needed };
        if members - absent.len() < needed {
            let nodes = list_of(&absent);
            return format!(
                "{} of {members} members are connected, and {needed} are needed: start {nodes}. If they are gone for \
                 good, continue with `promote --force`",
                members - absent.len()
            );
        }
        let voters = members - absent.len() - self.lacking.len();
        if voters < needed {
            return format!(
                "the directories of {} are new or have lost records: {voters} of {members} members can vote, and {needed} \
                 are needed. Put the old directories back, or continue with the node that has most (`promote --force`)",
                list_of(&self.lacking)
            );
        }
        if self.is_manual {
            return match NodeId::new(self.promised_to).filter(|leader| absent.contains(leader)) {
                Some(leader) => format!("node {leader} led: start it, or `promote` another node"),
                None => "an operator chooses the leader: `promote` the node with the most records"
                    .to_owned(),
            };
        }
        if let Some(reason) = &self.register.failure {
            let step = match unreachable {
                [] => "check the register of epochs".to_owned(),
                nodes => format!("start {}", list_of(nodes)),
            };
            return format!("the register of epochs does not answer ({reason}): {step}");
        }
        match &self.election_failure {
            Some(reason) => format!("the last election failed, the next one starts soon: {reason}"),
            None => "an election starts soon".to_owned(),
        }
    }

    /// Too many directories were restored from older copies.
    fn older_copies(&self, absent: &[NodeId]) -> Option<String> {
        let members = self.members.len();
        if members <= 2 || self.directories.len() >= commit_quorum(members) {
            return None;
        }
        let is_older = |node: &NodeId| !self.directories.contains_key(node);
        let older: Vec<NodeId> = self.members.iter().copied().filter(is_older).collect();
        let step = match absent {
            _ if self.is_manual => {
                "Continue with the one that has most (`promote --force`)".to_owned()
            }
            [] => "None has all records that were acknowledged. Put back newer copies, or continue with the one that has \
                   most (`promote --force`)"
                .to_owned(),
            absent => format!("All members are needed to find the newest records: start {}", list_of(absent)),
        };
        Some(format!(
            "the directories of {} are older copies of themselves. {step}",
            list_of(&older)
        ))
    }
}

#[cfg(test)]
mod status_tests;

#[cfg(test)]
mod tests {
    use super::*;

    /// A client repeats an append that an earlier leader committed. The followers have not reported
    /// their logs yet.
    #[test]
    fn earlier_commits_are_acked_after_a_commit_of_this_epoch() {
        let lsn = Lsn::new(7);
        let progress = |has_committed| AckProgress {
            durable_lsn: lsn,
            commit_lsn: lsn,
            has_committed,
            ..AckProgress::default()
        };
        assert!(!progress(false).is_on_quorum(lsn));
        assert!(progress(true).is_on_quorum(lsn) && !progress(true).is_on_quorum(Lsn::new(8)));
    }
}

#[cfg(test)]
mod leaderless_tests {
    use super::*;
    use crate::driver::node_status::RegisterState;
    use crate::protocol::lineages::Conflict;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    fn status(connected: &[u64], counting: &[u64]) -> NodeStatus {
        NodeStatus {
            members: [1, 2, 3].map(node).to_vec(),
            connected: connected.iter().copied().map(node).collect(),
            directories: counting.iter().map(|number| (node(*number), 7)).collect(),
            ..NodeStatus::default()
        }
    }

    #[test]
    fn missing_nodes_and_the_next_step_are_named() {
        let because = |status: &NodeStatus| status.leaderless_because(node(1), &[node(3)]);
        let all = status(&[2, 3], &[1, 2, 3]);
        assert_eq!(because(&all), "an election starts soon");
        let alone = because(&status(&[], &[1, 2, 3]));
        assert!(alone.contains("1 of 3 members") && alone.contains("start nodes 2, 3"), "{alone}");
        let newest = vec![node(2)];
        let behind =
            NodeStatus { register: RegisterState { newest, failure: None }, ..all.clone() };
        assert!(because(&behind).ends_with("start node 2"), "{}", because(&behind));
        let silent = RegisterState { failure: Some("late".to_owned()), newest: Vec::new() };
        let silent = NodeStatus { register: silent, ..all.clone() };
        assert!(because(&silent).ends_with("(late): start node 3"), "{}", because(&silent));
        let manual = NodeStatus { is_manual: true, promised_to: 2, ..status(&[3], &[1, 2, 3]) };
        assert!(because(&manual).contains("node 2 led: start it"), "{}", because(&manual));
        let stopped = NodeStatus { conflict: Some(Conflict::Disputed), ..status(&[], &[1]) };
        assert!(because(&stopped).contains("--keep-members"), "{}", because(&stopped));
    }

    #[test]
    fn older_copies_are_not_given_up() {
        let restored = status(&[2], &[3]).leaderless_because(node(1), &[]);
        assert!(
            restored.contains("nodes 1, 2 are older") && restored.ends_with("start node 3"),
            "{restored}"
        );
        let lacking = status(&[2, 3], &[3]).leaderless_because(node(1), &[]);
        assert!(lacking.contains("promote --force"), "{lacking}");
    }
}
