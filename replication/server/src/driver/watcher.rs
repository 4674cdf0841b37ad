//! Turns changes of the node and its log into events for operators. The watcher has no I/O and no
//! clock: the `handle_*` methods receive the current state, and [`Watcher::poll_report`] returns
//! the events. Replication does not depend on the watcher.
//!
//! Invariants
//!
//! - WATCHER-1. A state that changes often is logged up to 4 times at once, then once in 10 s with
//!   the number of changes. Every change is counted, and the last state is always logged. Test:
//!   `a_flapping_link_is_logged_seldom`.
//! - WATCHER-2. The state of a healthy member at startup causes no events. Test:
//!   `a_start_is_no_event`.
//!
//! Times are milliseconds of the loop's clock.

mod flap;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_client::status::report::FollowerStatus;
use cairnlog_datadir::wall_clock::utc;
use cairnlog_engine::answers::{DropReason, Dropped, Epoch};
use cairnlog_engine::replica::LogPosition;
use cairnlog_protocol::action::{Notice, Reason};
use cairnlog_protocol::anti_entropy::Mismatch;
use cairnlog_protocol::node::Settings;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::segment_offset::SegmentOffset;
use cairnlog_protocol::view::RoleKind;

use self::flap::{Flap, FlapReport};
use super::leaderless::explain_failed_campaign;
use super::node_status::{MISSED_HEARTBEATS, NodeStatus};
use super::storage::Discarded;
use crate::events::{Event, EventKind};

/// A handover request within this time of the previous request is a retry, and is not reported.
const HANDOVER_REPORT_GAP_MS: u64 = 600_000;
/// The disk is reported as stalled if appended records make no progress towards durability for this
/// long.
const DISK_STALL_TIMEOUT_MS: u64 = 5000;
/// How long the node must be without a leader before the reason is reported. Also the minimum time
/// between two such reports.
const LEADERLESS_REPORT_INTERVAL_MS: u64 = 10_000;
/// Once there is free space again, a refusal is forgotten this long after it happened.
const REFUSAL_EXPIRY_MS: u64 = 3000;
/// Interval between checks for damaged segments.
const DAMAGE_CHECK_INTERVAL_MS: u64 = 1000;

/// What to do with an event.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// Count the event and log it.
    Event(Event),
    /// Only count the event, because logging it is rate-limited.
    Count(EventKind),
    /// Only log the event, which was counted before.
    Log(Event),
}

/// The leader that this node follows.
#[derive(Clone, Copy, Debug)]
struct FollowedLeader {
    node: NodeId,
    /// When the leader's last heartbeat arrived, or else when this node began to follow it.
    last_contact_ms: u64,
    /// Whether the leader was reported as lost.
    is_lost: bool,
}

/// A promise, as the status shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PromisedEpoch {
    epoch: Epoch,
    node: u64,
}

/// The last known state of the node, and the events that were not fetched yet.
#[derive(Debug)]
pub(super) struct Watcher {
    own: NodeId,
    /// Whether the cluster has members.
    is_formed: bool,
    role: RoleKind,
    /// A leader is reported as lost after this time without a heartbeat.
    leader_timeout_ms: u64,
    leader: Option<FollowedLeader>,
    /// The last time at which any node was known to be the leader.
    leader_last_seen_ms: Option<u64>,
    /// `None` before the first status.
    promised: Option<PromisedEpoch>,
    /// The last time at which this leader sent a handover request because of its disk.
    last_handover_request_ms: Option<u64>,
    /// Whether the election timeouts are extended.
    is_backed_off: bool,
    /// The start of the period without a leader, or the time of the last report about that period.
    leaderless_since_ms: u64,
    /// The last reported reason why no node leads.
    leaderless_reason: String,
    /// Members that are not connected.
    absent: Vec<NodeId>,
    election_failure: Option<String>,
    /// Whether each peer is connected.
    links: BTreeMap<NodeId, Flap>,
    /// Whether appends are acknowledged on fewer nodes than requested.
    degraded: Flap,
    /// Whether the log refuses records.
    refusing: Flap,
    /// Why the log refused records. `None` as soon as a record becomes durable again, or there is
    /// free space.
    refused: Option<String>,
    /// The time of the last refusal.
    last_refusal_ms: u64,
    followers: BTreeMap<NodeId, FollowerStatus>,
    durable: LogPosition,
    /// When the disk last made progress, or had nothing to write.
    last_disk_progress_ms: u64,
    is_stalled: bool,
    /// The segments that were reported as damaged.
    damaged: BTreeSet<u64>,
    /// Whether the replica has lost records.
    has_missing_records: bool,
    /// The number of blocks that parity had repaired at the last check.
    repaired_blocks: u64,
    /// When the next check for damage is due.
    next_damage_check_ms: u64,
    reports: VecDeque<Report>,
}

impl Watcher {
    /// A watcher for a node that starts with this log.
    pub(super) fn new(settings: &Settings, durable: LogPosition, now_ms: u64) -> Watcher {
        let leader_timeout_ms =
            settings.heartbeat_interval_ms.saturating_mul(u64::from(MISSED_HEARTBEATS));
        Watcher {
            own: settings.node,
            leader_timeout_ms,
            is_formed: !settings.members.is_empty(),
            role: RoleKind::Follower,
            leader: None,
            leader_last_seen_ms: None,
            promised: None,
            last_handover_request_ms: None,
            is_backed_off: false,
            leaderless_since_ms: now_ms,
            leaderless_reason: String::new(),
            absent: Vec::new(),
            election_failure: None,
            links: BTreeMap::new(),
            degraded: Flap::new(),
            refusing: Flap::new(),
            refused: None,
            last_refusal_ms: now_ms,
            followers: BTreeMap::new(),
            durable,
            last_disk_progress_ms: now_ms,
            is_stalled: false,
            damaged: BTreeSet::new(),
            has_missing_records: false,
            repaired_blocks: 0,
            next_damage_check_ms: now_ms,
            reports: VecDeque::new(),
        }
    }

    /// Removes and returns the oldest pending report.
    pub(super) fn poll_report(&mut self) -> Option<Report> {
        self.reports.pop_front()
    }

    fn emit(&mut self, event: Event) {
        self.reports.push_back(Report::Event(event));
    }

    /// Translates a notice from the protocol state machine into an event for operators.
    pub(super) fn handle_notice(&mut self, notice: Notice, now_ms: u64) {
        let event = match notice {
            Notice::Leads(epoch) => {
                self.last_handover_request_ms = None;
                let event = Event::new(EventKind::Leads).epoch(epoch);
                match self.leader_last_seen_ms {
                    Some(seen_ms) => event.number("leaderless_ms", now_ms.saturating_sub(seen_ms)),
                    None => event,
                }
            }
            Notice::StoppedLeading(epoch) => Event::new(EventKind::LeadershipLost).epoch(epoch),
            Notice::Follows(leader, epoch) => {
                self.leader =
                    Some(FollowedLeader { node: leader, last_contact_ms: now_ms, is_lost: false });
                Event::new(EventKind::Follows).node(leader).epoch(epoch)
            }
            Notice::DidNotLead(epoch, reason) => {
                let reason = self.explain_failure(reason);
                self.election_failure = Some(reason.clone());
                Event::new(EventKind::PromotionFailed).epoch(epoch).text("reason", reason)
            }
            Notice::TooFarBehind(peer) => Event::new(EventKind::PeerTooFarBehind).node(peer),
            Notice::RolledBack(peer) => Event::new(EventKind::PeerCameWithLess).node(peer),
            Notice::Misbehaves(peer) => Event::new(EventKind::PeerMisbehaved).node(peer),
            Notice::ForeignLog(peer) => Event::new(EventKind::PeerIsStrange).node(peer),
            Notice::Lineage(Some(conflict)) => {
                Event::new(EventKind::LineageStopped).text("reason", conflict.to_string())
            }
            Notice::Lineage(None) => Event::new(EventKind::LineageResumed),
        };
        self.emit(event);
    }

    /// Reports that this leader has sent a handover request. The leader retries until another node
    /// takes over, and only the first request is reported.
    pub(super) fn handle_handover(&mut self, to: NodeId, now_ms: u64) {
        let is_retry = self
            .last_handover_request_ms
            .is_some_and(|last_ms| now_ms < last_ms + HANDOVER_REPORT_GAP_MS);
        self.last_handover_request_ms = Some(now_ms);
        if !is_retry {
            self.emit(Event::new(EventKind::HandsOver).node(to));
        }
    }

    /// Reports when the election timeouts start to back off, and when they stop.
    pub(super) fn handle_backoff(&mut self, backoff_ms: u64) {
        let is_backed_off = backoff_ms > 0;
        if is_backed_off == self.is_backed_off {
            return;
        }
        self.is_backed_off = is_backed_off;
        if is_backed_off {
            self.emit(Event::new(EventKind::TimeoutsExtended).number("backoff_ms", backoff_ms));
        } else {
            self.emit(Event::new(EventKind::TimeoutsRestored));
        }
    }

    /// Reports that a sealed (immutable) segment differs between replicas, and which replica is
    /// wrong, if that is known.
    pub(super) fn handle_mismatch(&mut self, mismatch: Mismatch) {
        let event = Event::new(EventKind::DigestsDiffer).number("segment", mismatch.segment);
        self.emit(match mismatch.node {
            Some(node) => event.node(node),
            None => event,
        });
    }

    /// Reports records that were discarded by a truncation or by the installation of a snapshot.
    pub(super) fn handle_discarded(&mut self, discarded: &Discarded) {
        let Discarded { lsns, fork, unsaved_records, state_lsn } = discarded;
        let event = match state_lsn {
            Some(lsn) => Event::new(EventKind::LogBegunAnew).number("state_lsn", lsn.get()),
            None if lsns.is_empty() => return,
            None => Event::new(EventKind::SuffixCut),
        };
        let event = event.given_up(lsns, fork.as_deref());
        self.emit(match *unsaved_records {
            0 => event,
            count => event.number("unsaved_records", count),
        });
    }

    /// Reports old records that retention has deleted, or that have become cold.
    pub(super) fn handle_dropped(&mut self, dropped: &Dropped) {
        let kind = match dropped.reason {
            DropReason::Archived => EventKind::RecordsTiered,
            _ => EventKind::RecordsDropped,
        };
        let event = Event::new(kind)
            .number("first_lsn", dropped.lsns.start.get())
            .number("end_lsn", dropped.lsns.end.get())
            .text("first_time", utc(dropped.first_time_ms))
            .text("last_time", utc(dropped.last_time_ms))
            .text("reason", dropped.reason.name());
        self.emit(event);
    }

    /// Reports that a segment was repaired with data from a peer.
    pub(super) fn handle_repaired(&mut self, segment: u64) {
        if !self.damaged.remove(&segment) {
            // The repair was faster than the periodic check, so the damage was not reported yet.
            self.emit(Event::new(EventKind::SegmentDamaged).number("segment", segment));
        }
        self.emit(Event::new(EventKind::SegmentMended).number("segment", segment));
    }

    /// Returns whether [`Watcher::handle_damaged`] is due and, if so, schedules the next check.
    pub(super) fn poll_damage_check(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.next_damage_check_ms;
        if is_due {
            self.next_damage_check_ms = now_ms.saturating_add(DAMAGE_CHECK_INTERVAL_MS);
        }
        is_due
    }

    /// Reports new damage. `segments` are those that parity cannot repair, and `repaired_blocks` is
    /// the number of blocks that parity has repaired since the log was opened.
    pub(super) fn handle_damaged(&mut self, segments: &[u64], repaired_blocks: u64) {
        // Forget segments that were trimmed or are intact again, so that new damage is reported.
        self.damaged.retain(|segment| segments.contains(segment));
        for segment in segments {
            if self.damaged.insert(*segment) {
                self.emit(Event::new(EventKind::SegmentDamaged).number("segment", *segment));
            }
        }
        let new_blocks = repaired_blocks.saturating_sub(self.repaired_blocks);
        self.repaired_blocks = repaired_blocks;
        if new_blocks > 0 {
            self.emit(Event::new(EventKind::BlocksMended).number("blocks", new_blocks));
        }
    }

    /// Remembers why the log refused records. The next [`Watcher::handle_status`] reports the
    /// reason.
    pub(super) fn handle_refused(&mut self, reason: String, now_ms: u64) {
        self.refused = Some(reason);
        self.last_refusal_ms = now_ms;
    }

    /// Called when the log has free space again. A node that reports itself as not ready may
    /// receive no appends that would show its recovery, so a refusal is forgotten after
    /// [`REFUSAL_EXPIRY_MS`] even without progress.
    pub(super) fn handle_free_space(&mut self, now_ms: u64) {
        if now_ms >= self.last_refusal_ms + REFUSAL_EXPIRY_MS {
            self.refused = None;
        }
    }

    /// Why the log refuses records, if it does.
    pub(super) fn refused(&self) -> Option<&str> {
        self.refused.as_deref()
    }

    /// Whether the disk was reported as stalled, and has not responded since.
    pub(super) fn is_disk_stalled(&self) -> bool {
        self.is_stalled
    }

    /// Reports when the disk stalls or resumes: it stalls if `durable` stops advancing towards
    /// `end`, the end of the appended records. Any progress also clears the reason for a refusal.
    pub(super) fn handle_log_progress(
        &mut self,
        durable: LogPosition,
        end: LogPosition,
        now_ms: u64,
    ) {
        if durable != self.durable {
            self.refused = None;
        }
        let is_all_durable = SegmentOffset::of(&durable) >= SegmentOffset::of(&end);
        let stalled_ms = now_ms.saturating_sub(self.last_disk_progress_ms);
        if is_all_durable || durable != self.durable {
            self.durable = durable;
            self.last_disk_progress_ms = now_ms;
            if std::mem::take(&mut self.is_stalled) {
                self.emit(Event::new(EventKind::DiskAnswers).number("stalled_ms", stalled_ms));
            }
        } else if stalled_ms >= DISK_STALL_TIMEOUT_MS && !self.is_stalled {
            self.is_stalled = true;
            self.emit(Event::new(EventKind::DiskStalled).number("stalled_ms", stalled_ms));
        }
    }

    /// Reports what has changed since the previous status of the node.
    pub(super) fn handle_status(&mut self, status: &NodeStatus, now_ms: u64) {
        self.check_cluster_formed(status);
        self.check_role(status);
        self.check_leader(status, now_ms);
        self.check_leaderless(status, now_ms);
        self.check_promise(status);
        self.check_links(status, now_ms);
        self.check_followers(status);
        self.check_missing_records(status);
        self.check_degraded(status, now_ms);
        self.check_refused(status, now_ms);
    }

    fn check_degraded(&mut self, status: &NodeStatus, now_ms: u64) {
        let report = self.degraded.set(status.degraded, now_ms);
        let kind =
            if status.degraded { EventKind::DegradedBegan } else { EventKind::DegradedEnded };
        let mut event = Event::new(kind);
        if let Some(reason) = status.degraded_because() {
            event = event.text("reason", reason);
        }
        self.emit_flap(event, report);
    }

    fn check_refused(&mut self, status: &NodeStatus, now_ms: u64) {
        let refused = self.refused.clone().or_else(|| status.quorum_refusal());
        let report = self.refusing.set(refused.is_some(), now_ms);
        let event = match refused {
            Some(reason) => Event::new(EventKind::StorageRefuses).text("reason", reason),
            None => Event::new(EventKind::StorageTakes),
        };
        self.emit_flap(event, report);
    }

    fn check_cluster_formed(&mut self, status: &NodeStatus) {
        if status.is_formed && !self.is_formed {
            self.is_formed = true;
            let members: Vec<String> = status.members.iter().map(NodeId::to_string).collect();
            self.emit(Event::new(EventKind::ClusterFounded).text("members", members.join(",")));
        }
    }

    fn check_missing_records(&mut self, status: &NodeStatus) {
        let had_missing_records = self.has_missing_records;
        self.has_missing_records = status.missing_lsn.is_some();
        match status.missing_lsn {
            Some(lsn) if !had_missing_records => {
                self.emit(Event::new(EventKind::RecordsMissing).number("lsn", lsn.get()));
            }
            None if had_missing_records => self.emit(Event::new(EventKind::RecordsRefilled)),
            _ => {}
        }
    }

    fn check_role(&mut self, status: &NodeStatus) {
        let is_new = self.role != status.role;
        self.role = status.role;
        match status.role {
            // Before the cluster exists, every node is a learner, which is not worth an event.
            // Store `Follower` instead, so that the role appears to change, and is reported, if the
            // node is still a learner once the cluster exists.
            RoleKind::Learner if !status.is_formed => self.role = RoleKind::Follower,
            RoleKind::Learner if is_new => self.emit(Event::new(EventKind::Learns)),
            RoleKind::Candidate if is_new => {
                self.emit(Event::new(EventKind::Stands).epoch(status.epoch));
            }
            _ => {}
        }
    }

    /// Reports why there is no leader if the outage persists, and again when the reason changes.
    fn check_leaderless(&mut self, status: &NodeStatus, now_ms: u64) {
        self.absent = status.absent(self.own);
        let is_leader_lost = self.leader.is_some_and(|leader| leader.is_lost);
        let has_leader = status.leader.is_some() && !is_leader_lost;
        if has_leader || status.members.is_empty() {
            self.leaderless_since_ms = now_ms;
            self.leaderless_reason = String::new();
            self.election_failure = None;
            return;
        }
        if now_ms.saturating_sub(self.leaderless_since_ms) < LEADERLESS_REPORT_INTERVAL_MS {
            return;
        }
        let reason = status.explain_missing_leader(self.own, &[]);
        if reason != self.leaderless_reason {
            self.emit(Event::new(EventKind::NoLeader).text("reason", reason.clone()));
            self.leaderless_since_ms = now_ms;
            self.leaderless_reason = reason;
        }
    }

    /// Why this node did not become the leader.
    pub(super) fn explain_failure(&self, reason: Reason) -> String {
        explain_failed_campaign(reason, &self.absent)
    }

    /// Why this node's last campaign failed. `None` once any node has become the leader.
    pub(super) fn election_failure(&self) -> Option<&str> {
        self.election_failure.as_deref()
    }

    /// Reports a lost leader, and the return of its heartbeats. A new leader may not have sent a
    /// heartbeat yet, so its silence counts from when the node began to follow it.
    fn check_leader(&mut self, status: &NodeStatus, now_ms: u64) {
        if status.role == RoleKind::Leader {
            self.record_leader_seen(now_ms);
        } else if let Some(age_ms) = status.heard_ms {
            self.record_leader_seen(now_ms.saturating_sub(age_ms));
        }

        let Some(mut leader) = self.leader else { return };
        if status.leader != Some(leader.node) {
            // This node has made a new promise, or leads now. Both have events of their own.
            self.leader = None;
            return;
        }

        let mut silent_ms = now_ms.saturating_sub(leader.last_contact_ms);
        if let Some(age_ms) = status.heard_ms {
            silent_ms = silent_ms.min(age_ms);
        }
        let is_lost = silent_ms > self.leader_timeout_ms;
        if is_lost && !leader.is_lost {
            let event = Event::new(EventKind::LeaderLost).node(leader.node);
            self.emit(event.number("silent_ms", silent_ms));
        } else if !is_lost && leader.is_lost {
            self.emit(Event::new(EventKind::LeaderHeard).node(leader.node));
        }

        leader.is_lost = is_lost;
        if !is_lost {
            leader.last_contact_ms = now_ms - silent_ms;
        }
        self.leader = Some(leader);
    }

    /// Records that some node was the leader at this time.
    fn record_leader_seen(&mut self, at_ms: u64) {
        if self.leader_last_seen_ms.is_none_or(|seen_ms| seen_ms < at_ms) {
            self.leader_last_seen_ms = Some(at_ms);
        }
    }

    /// Reports a new promise to another node.
    fn check_promise(&mut self, status: &NodeStatus) {
        let promised = PromisedEpoch { epoch: status.epoch, node: status.promised_to };
        let is_new = self.promised.is_some_and(|previous| previous != promised);
        self.promised = Some(promised);
        if is_new
            && let Some(node) = NodeId::new(promised.node)
            && node != self.own
        {
            self.emit(Event::new(EventKind::Promised).node(node).epoch(promised.epoch));
        }
    }

    fn check_links(&mut self, status: &NodeStatus, now_ms: u64) {
        for peer in &status.connected {
            self.links.entry(*peer).or_insert_with(Flap::new);
        }

        let mut reports = Vec::new();
        for (peer, link) in &mut self.links {
            let is_connected = status.connected.contains(peer);
            let kind = if is_connected { EventKind::Connected } else { EventKind::ConnectionLost };
            reports.push((Event::new(kind).node(*peer), link.set(is_connected, now_ms)));
        }
        for (event, report) in reports {
            self.emit_flap(event, report);
        }
    }

    /// Counts and logs the event of a flapping state, subject to the rate limit in `report`
    /// (WATCHER-1).
    fn emit_flap(&mut self, event: Event, report: FlapReport) {
        if report.has_changed {
            self.reports.push_back(Report::Count(event.kind));
        }
        if let Some(changes) = report.changes_to_log {
            let event = if changes > 1 { event.number("changes", changes) } else { event };
            self.reports.push_back(Report::Log(event));
        }
    }

    fn check_followers(&mut self, status: &NodeStatus) {
        for (&node, follower) in &status.followers {
            // A new follower counts as in service, with all records that it needs. So only a
            // problem causes an event.
            let previous = self.followers.get(&node);
            let was_in_service = previous.is_none_or(|previous| previous.in_service);
            let was_retained = previous.is_none_or(|previous| previous.retained);

            if was_in_service && !follower.in_service {
                self.emit(Event::new(EventKind::FollowerOutOfService).node(node));
            } else if !was_in_service && follower.in_service {
                self.emit(Event::new(EventKind::FollowerInService).node(node));
            }
            if was_retained && !follower.retained {
                self.emit(Event::new(EventKind::FollowerLetGo).node(node));
            }
        }
        self.followers.clone_from(&status.followers);
    }
}

#[cfg(test)]
mod tests;
