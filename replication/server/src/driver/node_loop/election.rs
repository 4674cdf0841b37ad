//! Carries out the election tasks of `protocol::failover`, and responds to operators who promote
//! this node.

use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::drain::{Intake, LogEnd};
use cairnlog_protocol::failover::ElectionTask;
use cairnlog_protocol::grant::EpochGrant;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::view::RoleKind;
use tokio::sync::oneshot;

use super::NodeLoop;

/// The error of a promotion that has not caught up with a leader that is still running.
const NOT_DRAINED: &str = "this node has not caught up with the leader in time, so the leader \
                           continues, and no record is lost. Try again when `cairnlog status` \
                           shows less lag, or choose another node";

impl NodeLoop {
    /// Runs the failover state machine against the current state of the node, and carries out the
    /// resulting tasks.
    pub(super) fn run_election(&mut self) {
        let now_ms = self.now_ms;
        if let Some(register) = &mut self.outputs.register {
            self.failover.yields = register.observe_node(&self.node, now_ms);
        }
        let is_stopping = self.failover.handover.awaits_successor(now_ms, &self.node);
        self.failover.check_node(now_ms, &mut self.outputs.random, &self.node);
        self.watcher.handle_backoff(self.failover.backoff_ms());
        self.apply_intake();

        let register_timeout = Duration::from_millis(self.failover.register_ms_max());
        while let Some(task) = self.failover.poll_task() {
            match task {
                ElectionTask::Send(to, message) => {
                    if message == Message::HandOver {
                        self.node.suspend_pacing_for_handover(now_ms);
                    }
                    // Only a handover because of a fault is reported. A planned one is routine.
                    let is_for_fault = self.failover.drain.is_for_fault() && !is_stopping;
                    if message == Message::HandOver && is_for_fault {
                        self.watcher.handle_handover(to, now_ms);
                    }
                    self.send(to, message);
                }
                ElectionTask::AcquireEpoch { number, request } => {
                    if let Some(register) = &self.outputs.register {
                        register.acquire_epoch(
                            number,
                            request,
                            self.node.promised(),
                            register_timeout,
                        );
                    }
                }
                ElectionTask::Activate(epoch) => {
                    if let Some(register) = &self.outputs.register {
                        register.activate(epoch, register_timeout);
                    }
                }
                ElectionTask::Campaign(epoch, sets) => self.node.campaign_for(now_ms, epoch, sets),
                ElectionTask::StepDown => self.node.stop_leading(),
                ElectionTask::AbandonPromotion => {
                    self.finish_promotion(Err(NOT_DRAINED.to_owned()))
                }
            }
        }

        // Without a register, the leader itself starts the epoch that admits a member's new disk.
        if self.outputs.register.is_none() {
            self.node.campaign_to_admit_directory(now_ms);
        }
    }

    /// Publishes the intake: which appends a leader admits during a planned handover. While appends
    /// are restricted, tells `failover` where the log ends, so that it sees when the successor has
    /// caught up.
    fn apply_intake(&mut self) {
        let intake = self.failover.intake(self.now_ms, &self.node);
        if *self.storage.intake.borrow() != intake {
            self.storage.intake.send_replace(intake);
            self.node.suspend_pacing(self.now_ms);
        }
        if intake != Intake::Open {
            let log = LogEnd {
                end_lsn: self.storage.replica().log().end_lsn(),
                weak_ack_end_lsn: self.storage.weak_acks.end_lsn(),
            };
            self.failover.handle_log_end(self.now_ms, log, &self.node);
        }
    }

    /// Handles the register's response to a request for an epoch.
    pub(super) fn handle_epoch_response(&mut self, number: u64, grant: EpochGrant) {
        let is_granted = matches!(grant, EpochGrant::Granted(..));
        let random = (self.outputs.random)();
        self.failover.handle_epoch_response(self.now_ms, random, number, grant, &self.node);
        if !is_granted && self.node.role() == RoleKind::Follower {
            self.finish_promotion(Err(
                "cannot get a new leader epoch from the epoch store (etcd or the election quorum)"
                    .to_owned(),
            ));
        }
    }

    /// Makes this node the leader at an operator's request. `response` receives the outcome.
    pub(super) fn promote(
        &mut self,
        older_nodes: &[NodeId],
        response: oneshot::Sender<Result<Epoch, String>>,
    ) {
        self.promotion_response = Some(response);
        let has_other_leader =
            self.node.leader().is_some_and(|node| self.links.contains_key(&node));
        if has_other_leader && self.failover.handover.is_impaired() {
            let reason = "this node cannot serve clients: `cairnlog status` has the reason";
            return self.finish_promotion(Err(reason.to_owned()));
        }
        self.failover.promote(self.now_ms, older_nodes, &self.node);
        // Start a manual campaign now, so that the role below shows whether it has started.
        if self.failover.manual.is_some() && self.node.role() == RoleKind::Follower {
            self.run_election();
        }
        // If an attempt is in progress, the response is sent when it ends.
        let is_in_progress = self.node.role() == RoleKind::Candidate
            || self.failover.is_acquiring_epoch()
            || self.failover.awaits_handover();
        if !is_in_progress {
            let led = self.node.led_epoch();
            self.finish_promotion(led.ok_or_else(|| self.explain_ineligibility()));
        }
    }

    /// Why this node cannot become the leader, for the operator who tried to promote it.
    fn explain_ineligibility(&self) -> String {
        if let Some(conflict) = self.node.lineage_conflict() {
            return conflict.to_string();
        }
        let text = if self.node.missing().is_some() {
            "this node has lost records, and must fetch them from a leader before it can become \
             the leader"
        } else {
            "this node is not a voter: it has not been added to the cluster, or its data \
             directory was replaced"
        };
        text.to_owned()
    }

    /// Sends the outcome of a promotion to the operator who waits for it, if any.
    pub(super) fn finish_promotion(&mut self, response: Result<Epoch, String>) {
        if let Some(promotion_response) = self.promotion_response.take() {
            // The send fails only if the operator no longer waits.
            let _ = promotion_response.send(response);
        }
    }
}
