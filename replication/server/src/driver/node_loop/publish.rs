//! Publishes the progress and the status of the node, emits its events, and tells the log which
//! records to retain.
//!
//! The watcher (`driver/watcher.rs`) turns changes of the status into events for operators. Dead
//! records are those that no stream needs any more.

use cairnlog_engine::replica::{CompactionHolds, LogPosition};
use cairnlog_protocol::action::Notice;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::segment_offset::SegmentOffset;
use tokio::sync::{oneshot, watch};

use super::NodeLoop;
use crate::driver::node_status::NodeStatus;
use crate::driver::watcher::Report;

/// Minimum time between two status updates while the only events are routine replication traffic.
/// Any other event updates the status at once.
const STATUS_INTERVAL_MS: u64 = 10;

impl NodeLoop {
    /// Merges what a client knows of the log's lineages, and responds with what this node knows. A
    /// restore, a rollback or a forced promotion starts a new lineage.
    pub(super) fn exchange_lineages(
        &mut self,
        reported: &Lineages,
        response: oneshot::Sender<Lineages>,
    ) {
        self.node.handle_lineages(reported);
        // The send fails only if the client is gone.
        let _ = response.send(self.node.lineages.clone());
    }

    /// Passes what the node reports to the manual election, a waiting operator and the watcher.
    pub(super) fn handle_notice(&mut self, notice: Notice) {
        if let Some(notices) = &self.outputs.notices {
            // The send fails only if the test has ended.
            let _ = notices.send(notice);
        }
        if let Some(manual) = &mut self.failover.manual {
            manual.handle_notice(notice, self.now_ms);
            if matches!(notice, Notice::DidNotLead(..)) && self.promotion_response.is_some() {
                manual.handle_failed_promotion();
            }
        }
        match notice {
            Notice::Leads(epoch) => self.finish_promotion(Ok(epoch)),
            Notice::DidNotLead(epoch, reason) => {
                let reason = self.watcher.explain_failure(reason);
                self.finish_promotion(Err(format!("epoch {epoch}: {reason}")));
            }
            // The peer cannot catch up only because a checkpoint of this node is damaged. That has
            // an event of its own, so do not report the peer.
            Notice::TooFarBehind(_) if self.storage.replica().wanted_checkpoint().is_some() => {
                return;
            }
            _ => {}
        }
        self.watcher.handle_notice(notice, self.now_ms);
        self.status_due_ms = 0;
    }

    /// Publishes how far the log is durable and committed, which acknowledges waiting appends. Also
    /// publishes the status, if that is due.
    pub(super) fn publish(&mut self, now_ms: u64) {
        let is_due = now_ms >= self.status_due_ms;
        if is_due {
            self.is_status_stale = false;
            self.status_due_ms = now_ms + STATUS_INTERVAL_MS;
            self.update_retention_and_followers();
            self.storage.set_awaited_peers(self.node.awaited_peers(now_ms));
        }
        self.status_source.lacks_majority =
            self.storage.awaits_majority() && self.node.leads_as_only_voter();
        let commit_lsn = self.node.commit_lsn();
        let progress =
            self.status_source.ack_progress(&self.node, self.durable, commit_lsn, now_ms);
        publish_if_changed(&self.ack_progress, progress);
        // Publish the leader after the progress: a task that wakes at a new leader reads from the
        // progress which epoch this node leads.
        publish_if_changed(&self.leaders, self.node.epoch_and_leader());
        publish_if_changed(&self.conflicts, self.node.lineage_conflict());

        if is_due {
            self.publish_status(now_ms);
        }
    }

    /// Makes the log retain the records that the followers and the backup still need, up to
    /// `bytes_max`.
    pub(crate) fn retain(&mut self, bytes_max: u64) {
        self.retain_for_followers_bytes = bytes_max;
        // This comes first, because it exempts the backup's dead records from the limit.
        self.hold_compaction();
        let first_needed_segment = self.node.needed_segment().min(self.storage.backup_segment());
        self.storage.replica().retain_from(first_needed_segment, bytes_max);
        self.storage.replica().retain_dead_from(self.node.first_lsn_of_leader());
        self.storage.replica().set_first_lsn_of_others(self.node.first_lsn_of_others());
    }

    /// Tells compaction which segments must stay as they are. Unlike retention, it does not wait
    /// for an absent member, which can catch up from compacted segments.
    fn hold_compaction(&self) {
        let mut holds = CompactionHolds::default();
        holds.backup_segment = Some(self.storage.backup_segment()).filter(|at| *at != u64::MAX);
        holds.replica_segment = self.node.first_segment_in_flow();
        holds.disputed_segments = self.anti_entropy.disputed_segments();
        self.storage.replica().hold_compaction(holds);
    }

    /// Updates what the log retains for the followers and the backup, notifies the followers if the
    /// start of the log has moved, and records whether this leader awaits more voters.
    fn update_retention_and_followers(&mut self) {
        self.retain(self.retain_for_followers_bytes);
        let replica = self.storage.replica();
        let first_lsn = replica.log().first_lsn();
        if self.node.leads() && replica.log().has_streams() && first_lsn != self.announced_first_lsn
        {
            // A follower deletes dead records only after its leader has, so it must learn where the
            // leader's log starts now.
            self.announced_first_lsn = first_lsn;
            self.node.broadcast_summary(&self.storage.summary());
        }
        let log_start = SegmentOffset::of(&replica.front_place());
        self.status_source.update_retained(&self.node, replica.first_segment(), log_start);
        // A single server that has got peers acknowledges all appends at `local` until they have
        // joined. The first node of a new lineage refuses those at `quorum` instead.
        self.status_source.awaits_members =
            self.node.is_growing() && !self.storage.awaits_majority();
    }

    /// Runs the checks of disk space that are due with each status. Then builds and publishes the
    /// status, and emits the watcher's events.
    fn publish_status(&mut self, now_ms: u64) {
        self.check_free_space(now_ms);
        self.check_refused(now_ms);
        let end = self.storage.replica().end_place();
        self.status_source.measure_lags(&self.node, end, now_ms);
        let mut status = self.status_source.status(&self.node, now_ms, end);
        status.mismatches = self.anti_entropy.mismatches();
        self.agree_on_next_segment(now_ms);
        self.report_capacity();
        self.apply_capacity_limit(end.segment, &mut status);
        if let Some(register) = &self.outputs.register {
            let (state, activation_ms) = register.state();
            status.register = state;
            status.register_ms = activation_ms;
        } else {
            status.is_manual = true;
        }
        let backoff_ms = self.failover.backoff_ms();
        status.voters =
            self.status_source.voters(&self.node, &status, &self.capacity.peers, backoff_ms);
        let start = self.storage.replica().front_place();
        status.second_copy = self.status_source.second_copy(&self.node, start, end, now_ms);
        status.election_failure = self.watcher.election_failure().map(str::to_owned);
        status.refused = self.watcher.refused().map(str::to_owned);
        self.update_watcher(&status, end, now_ms);
        status.is_disk_stalled = self.watcher.is_disk_stalled();
        self.failover.handover.is_disk_stalled = status.is_disk_stalled;
        // The status is published before the events, so that a subscriber that reacts to an event
        // sees a status that is at least as new.
        *self.status.lock() = status;
        while let Some(report) = self.watcher.poll_report() {
            match report {
                Report::Event(event) => self.event_sink.emit(event),
                Report::Count(kind) => self.event_sink.count(kind),
                Report::Log(event) => self.event_sink.say(event),
            }
        }
    }

    /// Passes the state of the node and its log to the watcher, which derives events from changes.
    fn update_watcher(&mut self, status: &NodeStatus, end: LogPosition, now_ms: u64) {
        for discarded in self.storage.take_discarded() {
            self.watcher.handle_discarded(&discarded);
        }
        self.watch_log(end, now_ms);
        if self.watcher.poll_damage_check(now_ms) {
            let replica = self.storage.replica();
            let units_mended = replica.log().stats().units_mended;
            self.watcher.handle_damaged(&replica.damaged_segments(), units_mended);
            for dropped in replica.log().take_dropped() {
                self.watcher.handle_dropped(&dropped);
            }
        }
        self.watcher.handle_status(status, now_ms);
    }
}

/// Publishes a value. The receivers wake only if it differs from the previous one.
fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|published| {
        let has_changed = *published != value;
        if has_changed {
            *published = value;
        }
        has_changed
    });
}
