//! What `failover` does while the node leads: it marks the epoch as active in the register, changes
//! the members, hands over, and decides when the leader steps down. In a cluster of two, it also
//! decides when the leader continues alone, as the only voter.
//!
//! The register is the store that grants each epoch to one node. An epoch is active once its leader
//! has committed a batch, and has recorded that there.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;

use super::{
    ACTIVATION_RETRY_MS, CampaignMode, ElectionTask, Failover, MEMBER_CHANGE_PAUSE_MS, Step,
};
use crate::grant::ActivationResult;
use crate::node::Node;
use crate::node_id::NodeId;

impl Failover {
    /// The leader's next deadline: to step down, activate its epoch, or change the membership.
    pub(super) fn leader_due_ms(&self, node: &Node) -> u64 {
        let mut due_ms = self.step_down_at_ms(node).min(self.continue_alone_at_ms(node));
        if self.epoch_to_activate(node).is_some() {
            due_ms = due_ms.min(self.next_activation_ms);
        }
        if self.wanted_directories(node).is_some() {
            due_ms = due_ms.min(self.next_change_ms);
        }
        due_ms
    }

    /// When this leader steps down because no quorum responds.
    pub(super) fn step_down_at_ms(&self, node: &Node) -> u64 {
        // Allow for delays in both directions: a stalled follower reads the heartbeat late, and a
        // stalled leader reads the response late.
        let delays_ms = self.timeouts.round_trip_ms().saturating_add(self.timeouts.backoff_ms());
        node.step_down_at_ms().saturating_add(delays_ms)
    }

    /// Starts the leader's tasks that are due: handover, epoch activation and membership change.
    pub(super) fn check_leader(&mut self, now_ms: u64, node: &Node) {
        self.check_handover(now_ms, node);
        if let Some(epoch) = self.epoch_to_activate(node)
            && now_ms >= self.next_activation_ms
        {
            self.activation_requested = epoch;
            self.tasks.push_back(ElectionTask::Activate(epoch));
        }
        if now_ms >= self.continue_alone_at_ms(node) {
            self.acquire_epoch(now_ms, node, CampaignMode::Forced, Some(node.own_directory()));
        } else if now_ms >= self.next_change_ms
            && let Some(wanted) = self.wanted_directories(node)
        {
            assert!(
                node.led_epoch() == Some(self.active_epoch) || self.is_ahead_of_capacity,
                "FAILOVER-5: the members change only in an active epoch"
            );
            self.next_change_ms = now_ms + MEMBER_CHANGE_PAUSE_MS;
            self.acquire_epoch(now_ms, node, CampaignMode::Forced, Some(wanted));
        }
    }

    /// When this leader will request an epoch in which it is the only voter. Its current epoch need
    /// not be active, because an activation needs a commit by both replicas.
    fn continue_alone_at_ms(&self, node: &Node) -> u64 {
        let alone_at_ms = node.continue_alone_at_ms();
        let quiet_until_ms = if Some(self.max_granted_epoch) > node.led_epoch() {
            // The other replica was granted a later epoch, and gets its full time to become leader.
            self.quiet_until_ms
        } else {
            // `quiet_until_ms` stems from this node's own campaign here. After failed campaigns it
            // can lie beyond the time at which this leader steps down, and the node would never
            // continue alone. So it adds at most one round trip.
            self.quiet_until_ms.min(alone_at_ms.saturating_add(self.timeouts.round_trip_ms()))
        };
        alone_at_ms.max(self.next_attempt_ms).max(quiet_until_ms)
    }

    /// The members that this leader wants next, each with the id of its data directory. `None` if
    /// no change is wanted. Before the epoch is active, the only change is to admit a replaced
    /// directory, if full disks prevent the first commit (FAILOVER-5).
    fn wanted_directories(&self, node: &Node) -> Option<BTreeMap<NodeId, u128>> {
        if node.led_epoch() == Some(self.active_epoch) {
            node.wanted_directories()
        } else if self.is_ahead_of_capacity {
            node.directories_for_first_commit()
        } else {
            None
        }
    }

    /// The epoch of this leader, if that epoch has a committed batch and its activation has not
    /// been requested yet.
    fn epoch_to_activate(&self, node: &Node) -> Option<Epoch> {
        let epoch = node.led_epoch()?;
        let is_due = node.has_committed() && epoch != self.activation_requested;
        is_due.then_some(epoch)
    }

    /// Result of [`ElectionTask::Activate`]. If a later epoch was granted, this leader first waits
    /// for that epoch's owner to take over. If the owner fails to do so, this leader requests a new
    /// epoch, because the members can change only in an active epoch.
    pub fn handle_activated(
        &mut self,
        now_ms: u64,
        epoch: Epoch,
        result: ActivationResult,
        node: &Node,
    ) {
        if epoch != self.activation_requested {
            return;
        }
        match result {
            ActivationResult::Active => {
                self.timeouts.reset_register_timeout();
                self.active_epoch = epoch;
                self.next_change_ms = now_ms + MEMBER_CHANGE_PAUSE_MS;
            }
            ActivationResult::Unknown => {
                self.retry_activation(now_ms);
                self.timeouts.double_register_timeout();
            }
            ActivationResult::Superseded => {
                self.retry_activation(now_ms);
                // The owner of the later epoch has until the retry to depose this leader.
                let was_already_superseded = self.superseded_epoch == epoch;
                self.superseded_epoch = epoch;
                if was_already_superseded
                    && self.step == Step::Idle
                    && node.led_epoch() == Some(epoch)
                {
                    self.acquire_epoch(now_ms, node, CampaignMode::Forced, None);
                }
            }
        }
    }

    fn retry_activation(&mut self, now_ms: u64) {
        self.activation_requested = Epoch::NONE;
        self.next_activation_ms = now_ms + ACTIVATION_RETRY_MS;
    }
}
