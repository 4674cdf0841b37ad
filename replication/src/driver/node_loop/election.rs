//! What the loop does for elections: campaigns, and answers operators who promote this node.

use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use tokio::sync::oneshot;

use super::NodeLoop;
use crate::protocol::failover::{ElectionTask, EpochGrant};
use crate::protocol::message::Message;
use crate::protocol::view::RoleKind;

impl NodeLoop {
    /// Campaigns or steps down, if it is time to.
    pub(super) fn run_election(&mut self) {
        let now_ms = self.now_ms;
        let node = &mut self.node;
        let failover = &mut self.failover;
        let mut register = self.outputs.register.as_mut();
        if let Some(register) = &mut register {
            failover.yields = register.note_node(node, now_ms);
        }
        let is_stopping = failover.handover.awaits_successor(now_ms, node);
        failover.check_node(now_ms, &mut self.outputs.random, node);
        self.watcher.handle_backoff(failover.backoff_ms());
        let limit = Duration::from_millis(failover.register_ms_max());
        while let Some(task) = failover.poll_task() {
            match (task, &register) {
                (ElectionTask::Send(to, message), _) => {
                    // A handover before an orderly stop needs no attention.
                    if message == Message::HandOver && !is_stopping {
                        self.watcher.handle_handover(to, now_ms);
                    }
                    if let Some((_, link)) = self.links.get(&to) {
                        link.send(message);
                    }
                }
                (ElectionTask::Take { number, claim }, Some(register)) => {
                    register.acquire_epoch(number, claim, node.promised(), limit);
                }
                (ElectionTask::Activate(epoch), Some(register)) => register.activate(epoch, limit),
                (ElectionTask::Stand(epoch, sets), _) => node.campaign_for(now_ms, epoch, sets),
                (ElectionTask::StepDown, _) => node.stop_leading(),
                (ElectionTask::Take { .. } | ElectionTask::Activate(_), None) => {}
            }
        }
        if register.is_none() {
            node.campaign_with_replaced(now_ms);
        }
    }

    /// Handles the register's response to a request for an epoch.
    pub(super) fn handle_taken(&mut self, number: u64, given: EpochGrant) {
        let is_given = matches!(given, EpochGrant::Yours(..));
        let now = (self.now_ms, (self.outputs.random)());
        self.failover.handle_taken(now, number, given, &self.node);
        if !is_given && self.node.role() == RoleKind::Follower {
            self.answer_promotion(Err("the register did not grant an epoch".to_owned()));
        }
    }

    /// Campaigns for an operator who waits for the outcome.
    pub(super) fn campaign(&mut self, answer: oneshot::Sender<Result<Epoch, String>>) {
        self.promotion = Some(answer);
        self.failover.campaign(self.now_ms, &self.node);
        if self.failover.manual.is_some() && self.node.role() == RoleKind::Follower {
            self.run_election();
        }
        // The register may have to answer first.
        if self.node.role() != RoleKind::Candidate && !self.failover.is_taking() {
            let led = self.node.led_epoch();
            self.answer_promotion(led.ok_or_else(|| self.why_it_cannot_lead()));
        }
    }

    fn why_it_cannot_lead(&self) -> String {
        if let Some(conflict) = self.node.lineage_conflict() {
            return conflict.to_string();
        }
        let text = if self.node.missing().is_some() {
            "this directory has lost records: the node must first fetch them from a leader"
        } else {
            "this node does not vote: its directory is not a member of the cluster"
        };
        text.to_owned()
    }

    pub(super) fn answer_promotion(&mut self, answer: Result<Epoch, String>) {
        if let Some(promotion) = self.promotion.take() {
            // The send fails only if the operator no longer waits.
            let _ = promotion.send(answer);
        }
    }
}
