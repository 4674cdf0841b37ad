//! Sends fewer heartbeats while a log is idle, so that a server can hold many logs cheaply.
//!
//! The leader of an idle log follows a heartbeat with [`Message::Pause`]. A follower that accepts
//! the *pause* waits longer for the next heartbeat, and responds with [`Message::Paused`]. Once all
//! connected peers have responded, the leader skips the heartbeats until the next multiple of
//! `idle_heartbeat_interval_ms`. Each pause needs a new agreement. If that fails, because a message
//! is lost or late, the leader keeps the usual rate for a while. Any activity ends the pause at
//! once.
//!
//! A pause affects only liveness. The lease of the leader keeps its duration, and expires during
//! the pause. A linearizable read then asks for a heartbeat, and waits one round trip.
//!
//! Invariants
//!
//! - IDLE-1. A leader skips heartbeats only if a commit quorum has acknowledged the last one, and
//!   every connected peer has accepted the pause. Test: `a_pause_needs_every_connected_peer`.
//! - IDLE-2. A pause lengthens the timeouts only until the next heartbeat. Test:
//!   `the_next_heartbeat_ends_the_pause_of_a_follower`.
//!
//! Times are milliseconds of the node's clock.

use std::collections::BTreeSet;

use cairnlog_engine::answers::Epoch;

use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::quorum::commit_quorum;

/// A log is idle after this many heartbeat intervals without activity.
pub(super) const IDLE_AFTER_HEARTBEATS: u64 = 25;

/// How idle the log of a leader is.
#[derive(Clone, Debug)]
pub(super) struct Idleness {
    /// The time of the last activity, or of the last failed offer.
    active_ms: u64,
    /// The pause that was offered after the last heartbeat, until it begins.
    offer: Option<Offer>,
    /// When the current pause ends. `None` if there is none.
    paused_until_ms: Option<u64>,
    /// When the last pause has ended.
    resumed_ms: u64,
}

#[derive(Clone, Debug)]
struct Offer {
    /// The heartbeat that the pause follows, and its send time.
    sequence: u64,
    sent_ms: u64,
    accepted_by: BTreeSet<NodeId>,
}

/// The newest heartbeat that a follower has received.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NewestHeartbeat {
    epoch: Epoch,
    sequence: u64,
    /// Whether the follower has accepted a pause after it.
    has_pause: bool,
}

impl Idleness {
    pub(super) fn new(now_ms: u64) -> Idleness {
        Idleness { active_ms: now_ms, offer: None, paused_until_ms: None, resumed_ms: 0 }
    }

    /// When the current pause ends. `None` if there is none.
    pub(super) fn paused_until_ms(&self) -> Option<u64> {
        self.paused_until_ms
    }

    /// The followers owe no responses before this time, because they got no heartbeats.
    pub(super) fn silent_until_ms(&self) -> u64 {
        self.paused_until_ms.unwrap_or(self.resumed_ms)
    }

    /// Ends the current pause. An offer that is still open has failed, which delays the next one.
    pub(super) fn resume(&mut self, now_ms: u64) {
        if self.offer.take().is_some() {
            self.active_ms = now_ms;
        }
        if let Some(until_ms) = self.paused_until_ms.take() {
            self.resumed_ms = until_ms.min(now_ms);
        }
    }
}

impl Node {
    /// The time by which a pause delays a heartbeat at most. 0 if this node makes no pauses.
    pub(super) fn pause_ms_max(&self) -> u64 {
        self.settings.idle_heartbeat_interval_ms.saturating_sub(self.settings.heartbeat_interval_ms)
    }

    /// How much later than usual the next heartbeat may be sent or received. 0 unless a pause is
    /// offered or agreed.
    pub fn heartbeat_pause_ms(&self) -> u64 {
        let may_pause = match &self.role {
            Role::Leader(leader) => {
                leader.idleness.offer.is_some() || leader.idleness.paused_until_ms.is_some()
            }
            Role::Follower { .. } => {
                let newest = self.newest_heartbeat;
                newest.has_pause && newest.epoch == self.promised().epoch
            }
            Role::Candidate(_) => false,
        };
        if may_pause { self.pause_ms_max() } else { 0 }
    }

    /// Reports that the log is in use. A leader that has paused sends its next heartbeat at once.
    pub fn handle_activity(&mut self, now_ms: u64) {
        if let Role::Leader(leader) = &mut self.role {
            leader.idleness.active_ms = now_ms;
            leader.idleness.resume(now_ms);
        }
    }

    /// Offers a pause after the heartbeat `sequence`, if the log is idle.
    pub(super) fn offer_pause(&mut self, now_ms: u64, sequence: u64) {
        let may_pause = self.pause_ms_max() > 0 && self.commit_lsn == self.durable.lsn;
        let idle_after_ms = IDLE_AFTER_HEARTBEATS * self.settings.heartbeat_interval_ms;
        let Role::Leader(leader) = &mut self.role else { return };
        let is_idle = leader.has_committed() && now_ms >= leader.idleness.active_ms + idle_after_ms;
        if !may_pause || !is_idle {
            return;
        }

        leader.idleness.offer =
            Some(Offer { sequence, sent_ms: now_ms, accepted_by: BTreeSet::new() });
        let epoch = leader.promise.epoch;
        for peer in self.peer_ids() {
            self.send(peer, Message::Pause { epoch, sequence });
        }
        // A leader without peers needs no response.
        self.pause_if_accepted();
    }

    /// Records a heartbeat of this node's leader. A newer one ends the accepted pause (IDLE-2).
    pub(super) fn record_heartbeat(&mut self, epoch: Epoch, sequence: u64) {
        let newest = &mut self.newest_heartbeat;
        if (epoch, sequence) > (newest.epoch, newest.sequence) {
            *newest = NewestHeartbeat { epoch, sequence, has_pause: false };
        }
    }

    /// Accepts a pause that this node's leader has offered. It must follow the newest heartbeat
    /// that has arrived, because the election timeout counts from that one.
    pub(super) fn handle_pause(&mut self, from: NodeId, epoch: Epoch, sequence: u64) {
        let is_of_leader = self.epoch_and_leader() == Some((epoch, from));
        let newest = self.newest_heartbeat;
        let follows_newest = (epoch, sequence) == (newest.epoch, newest.sequence);
        if self.pause_ms_max() > 0 && is_of_leader && follows_newest {
            self.newest_heartbeat.has_pause = true;
            self.send(from, Message::Paused { epoch, sequence });
        }
    }

    /// Handles a peer's acceptance of a pause.
    pub(super) fn handle_paused(&mut self, from: NodeId, epoch: Epoch, sequence: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(offer) = &mut leader.idleness.offer
            && offer.sequence == sequence
            && leader.promise.epoch == epoch
        {
            offer.accepted_by.insert(from);
            self.pause_if_accepted();
        }
    }

    /// Begins the offered pause if IDLE-1 allows it.
    fn pause_if_accepted(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(offer) = &leader.idleness.offer else { return };
        let is_confirmed = commit_quorum(leader.members.len()) == 1
            || leader.rounds.confirmed_ms() == Some(offer.sent_ms);
        // A node with another log ignores the heartbeats anyway.
        let is_accepted = self
            .peers
            .iter()
            .all(|(node, peer)| peer.is_foreign || offer.accepted_by.contains(node));
        if !is_confirmed || !is_accepted {
            return;
        }
        // All idle logs of a node send their heartbeats after one wake-up.
        let interval_ms = self.settings.idle_heartbeat_interval_ms;
        leader.idleness.paused_until_ms = Some((offer.sent_ms + 1).next_multiple_of(interval_ms));
        leader.idleness.offer = None;
    }
}

#[cfg(test)]
mod tests;
