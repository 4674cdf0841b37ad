//! What `failover` does in a planned change of leader. The leader drains: it pauses appends until
//! its successor has the records (see `drain`). Then it sends `HandOver` to its successor. A
//! follower that an operator promotes sends the same message to its leader first, to request that.
//!
//! Invariant TRANSFER-1. A promoted follower campaigns only when its leader has handed over, has
//! fallen silent, or runs a version that cannot drain. Test:
//! `a_promoted_follower_waits_for_its_leader`.

use cairnlog_engine::answers::Epoch;

use super::{ElectionTask, Failover};
use crate::drain::{Cause, DRAIN_MS_MAX, Intake, LogEnd};
use crate::message::Message;
use crate::node::Node;
use crate::node_id::NodeId;
use crate::view::RoleKind;

/// A promoted follower repeats its request for this long, because the leader ignores it during
/// another attempt. This is shorter than a drain, so that one promotion pauses the appends once.
const REQUESTS_MS: u64 = 2000;
const REQUEST_INTERVAL_MS: u64 = 200;
/// After this time, the drain for the last request has ended, and its result has arrived.
const PROMOTION_MS_MAX: u64 = REQUESTS_MS + DRAIN_MS_MAX + 1000;
/// With manual coordination, nothing extends the election timeout of a busy machine. So a leader
/// counts as lost only this much later.
const MANUAL_PATIENCE_MS: u64 = 1000;
/// The time between two offers of a leader. It exceeds a drain, so that appends continue between.
const OFFER_INTERVAL_MS: u64 = DRAIN_MS_MAX + 1000;

/// A follower that an operator has promoted, and that waits for its leader to hand over.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promotion {
    /// The epoch of the leader that was asked last.
    epoch: Epoch,
    /// When that leader was asked first.
    since_ms: u64,
    next_request_ms: u64,
}

impl Failover {
    /// Makes this node the leader at an operator's request. A follower first asks its leader to
    /// hand over, unless that leader is among `older_nodes`, whose version cannot drain.
    pub fn promote(&mut self, now_ms: u64, older_nodes: &[NodeId], node: &Node) {
        match node.epoch_and_leader() {
            Some((epoch, leader))
                if node.role() == RoleKind::Follower && !older_nodes.contains(&leader) =>
            {
                self.promotion =
                    Some(Promotion { epoch, since_ms: now_ms, next_request_ms: now_ms });
                self.advance_promotion(now_ms, node);
            }
            _ => self.campaign(now_ms, node),
        }
    }

    /// Whether an operator has promoted this node, and its leader has yet to hand over.
    pub fn awaits_handover(&self) -> bool {
        self.promotion.is_some()
    }

    /// Asks the leader to hand over, campaigns if that leader is lost, or gives up.
    pub(super) fn advance_promotion(&mut self, now_ms: u64, node: &Node) {
        let Some(mut promotion) = self.promotion.take() else { return };
        let patience_ms = if self.manual.is_some() { MANUAL_PATIENCE_MS } else { 0 };
        let is_leader_lost = now_ms >= self.election_timeout_at_ms(node) + patience_ms;
        match node.role() {
            // The end of the campaign is the result of the promotion.
            RoleKind::Candidate | RoleKind::Leader => return,
            RoleKind::Follower if is_leader_lost => return self.campaign(now_ms, node),
            _ => {}
        }

        if let Some((epoch, leader)) = node.epoch_and_leader() {
            if epoch != promotion.epoch {
                promotion = Promotion { epoch, since_ms: now_ms, next_request_ms: now_ms };
            }
            if now_ms >= promotion.next_request_ms && now_ms < promotion.since_ms + REQUESTS_MS {
                promotion.next_request_ms = now_ms + REQUEST_INTERVAL_MS;
                self.tasks.push_back(ElectionTask::Send(leader, Message::HandOver));
            }
        }
        if now_ms >= promotion.since_ms + PROMOTION_MS_MAX {
            self.tasks.push_back(ElectionTask::AbandonPromotion);
        } else {
            self.promotion = Some(promotion);
        }
    }

    /// Handles [`Message::HandOver`]: on a leader as a request, and on a follower as the signal to
    /// campaign.
    pub(super) fn handle_handover(&mut self, now_ms: u64, from: NodeId, node: &Node) {
        if node.leads() {
            self.start_planned_drain(now_ms, from, node);
        } else if node.leader() == Some(from) {
            let is_promoted = self.promotion.take().is_some();
            if is_promoted || (self.manual.is_none() && self.handover.accepts(now_ms)) {
                self.campaign(now_ms, node);
            }
        }
    }

    /// Hands over to `successor`, which may decline. Does nothing soon after an earlier offer.
    pub fn offer_leadership(&mut self, now_ms: u64, successor: NodeId, node: &Node) {
        if node.leads()
            && self.manual.is_none()
            && now_ms >= self.next_offer_ms
            && self.start_planned_drain(now_ms, successor, node)
        {
            self.next_offer_ms = now_ms + OFFER_INTERVAL_MS;
        }
    }

    /// Starts to drain to `successor`. Returns false if another attempt is in progress, or
    /// `successor` is not a voter that receives this leader's log.
    fn start_planned_drain(&mut self, now_ms: u64, successor: NodeId, node: &Node) -> bool {
        let is_follower = successor != node.own() && node.acked_by(successor).is_some();
        let may_start = is_follower && !self.drain.is_busy(now_ms);
        if may_start {
            self.drain.start(now_ms, successor, Cause::Planned, node);
        }
        may_start
    }

    /// Starts a drain if this leader has a fault or is about to stop, and `handover` has chosen a
    /// successor.
    pub(super) fn check_handover(&mut self, now_ms: u64, node: &Node) {
        let Some(successor) = self.handover.successor(now_ms, node) else { return };
        // A node that stops has no time for a successor that does not catch up.
        if self.drain.has_rested(now_ms) || self.drain.is_stopping() {
            let cause = if self.handover.has_fault { Cause::Fault } else { Cause::Planned };
            self.drain.start(now_ms, successor, cause, node);
        }
    }

    /// Prepares a shutdown. A leader drains and, unless coordination is manual, hands over.
    pub fn prepare_stop(&mut self, now_ms: u64, node: &Node) {
        self.drain.prepare_stop(now_ms, node);
        if self.manual.is_none() {
            let lead_time_ms = self.timeouts.handover_ms();
            self.handover.prepare_stop(now_ms, lead_time_ms, node);
        }
    }

    /// Whether a shutdown should wait for the followers or for a successor.
    pub fn delays_stop(&self, now_ms: u64, node: &Node) -> bool {
        self.drain.delays_stop(now_ms, node) || self.handover.awaits_successor(now_ms, node)
    }

    /// Which appends the node may admit. Unless the result is `Intake::Open`, the driver restricts
    /// the appends, and then calls [`Failover::handle_log_end`].
    pub fn intake(&self, now_ms: u64, node: &Node) -> Intake {
        if self.drain.is_stopping() && node.leads() {
            return if self.delays_stop(now_ms, node) { Intake::Paused } else { Intake::Closed };
        }
        match self.drain.intake(now_ms) {
            Intake::Open if self.resignation.is_imminent() => Intake::QuorumOnly,
            intake => intake,
        }
    }

    /// Continues the drain with the end of the log, which the driver has read after it restricted
    /// the appends. Asks the successor to lead once it has the records.
    pub fn handle_log_end(&mut self, now_ms: u64, log: LogEnd, node: &Node) {
        self.resignation.weak_ack_end_lsn = log.weak_ack_end_lsn;
        if let Some(successor) = self.drain.advance(now_ms, log, &self.timeouts, node) {
            self.tasks.push_back(ElectionTask::Send(successor, Message::HandOver));
        }
        if self.drain.delays_stop(now_ms, node) {
            self.handover.restart_stop_wait(now_ms);
        }
    }
}

#[cfg(test)]
mod tests;
