//! Turns changes of the node and its log into events for operators. It has no I/O and no clock:
//! `handle_*` takes the current state, and [`Watcher::poll_report`] returns the events. Replication
//! does not depend on it.
//!
//! - W1. A state that changes often is logged up to [`BURST`] times at once, then once in 10 s with
//!   the number of changes. Every change is counted, and the last state is always logged. Test:
//!   `a_flapping_link_is_logged_seldom`.
//! - W2. The state of a healthy member at startup causes no events. Test: `a_start_is_no_event`.
//!
//! Times are milliseconds of the loop's clock.

mod flap;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::answers::Dropped;
use cairnlog_engine::replica::LogPosition;

use self::flap::Flap;
use super::node_status::{FollowerStatus, MISSED_HEARTBEATS, NodeStatus, list_of};
use super::storage::GivenUp;
use crate::events::{Event, EventKind, utc};
use crate::protocol::action::{Notice, Reason};
use crate::protocol::anti_entropy::Mismatch;
use crate::protocol::node::Settings;
use crate::protocol::node_id::NodeId;
use crate::protocol::view::RoleKind;

/// A handover is reported again if the node still leads, and has asked no other node for this time.
const HANDS_OVER_AGAIN_MS: u64 = 600_000;
/// If waiting records do not become durable for this time, the disk is reported as stalled.
const STALLED_MS: u64 = 5000;
/// After this time without a leader, and at most once in this time, the reason is reported.
const LEADERLESS_MS: u64 = 10_000;
/// If there is room, a refusal counts for this time.
const REFUSED_MS: u64 = 3000;
/// Interval between checks for damaged segments.
const DAMAGE_CHECK_MS: u64 = 1000;

/// What to do with an event.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// Count and log it.
    Event(Event),
    Count(EventKind),
    Log(Event),
}

/// The last known state of the node, and the events that were not fetched yet.
#[derive(Debug)]
pub(super) struct Watcher {
    own: NodeId,
    is_made: bool,
    role: RoleKind,
    missed_ms: u64,
    /// The leader that the node follows, since when, and whether it was reported as lost.
    leader: Option<(NodeId, u64, bool)>,
    /// The last time at which a node was known to lead.
    led_ms: Option<u64>,
    promised: Option<(u64, u64)>,
    /// The last time at which this leader asked another node to take over because of its disk.
    handed_over_ms: Option<u64>,
    is_backed_off: bool,
    /// Since when no node leads, or when that was reported; and the reported reason.
    leaderless_ms: u64,
    leaderless_because: String,
    /// Members that are not connected.
    absent: Vec<NodeId>,
    election_failure: Option<String>,
    links: BTreeMap<NodeId, Flap>,
    degraded: Flap,
    refusing: Flap,
    /// Why the log refused records. `None` as soon as a record becomes durable again, or there is
    /// room.
    refused: Option<String>,
    refused_ms: u64,
    followers: BTreeMap<NodeId, FollowerStatus>,
    durable: LogPosition,
    durable_ms: u64,
    is_stalled: bool,
    damaged: BTreeSet<u64>,
    is_missing: bool,
    units_mended: Option<u64>,
    damage_check_ms: u64,
    reports: VecDeque<Report>,
}

impl Watcher {
    /// A watcher for a node that starts with this log.
    pub(super) fn new(settings: &Settings, durable: LogPosition, now_ms: u64) -> Watcher {
        let missed_ms = settings.heartbeat_interval_ms.saturating_mul(u64::from(MISSED_HEARTBEATS));
        Watcher {
            own: settings.node,
            missed_ms,
            is_made: !settings.members.is_empty(),
            role: RoleKind::Follower,
            leader: None,
            led_ms: None,
            promised: None,
            handed_over_ms: None,
            is_backed_off: false,
            leaderless_ms: now_ms,
            leaderless_because: String::new(),
            absent: Vec::new(),
            election_failure: None,
            links: BTreeMap::new(),
            degraded: Flap::new(false),
            refusing: Flap::new(false),
            refused: None,
            refused_ms: now_ms,
            followers: BTreeMap::new(),
            durable,
            durable_ms: now_ms,
            is_stalled: false,
            damaged: BTreeSet::new(),
            is_missing: false,
            units_mended: None,
            damage_check_ms: now_ms,
            reports: VecDeque::new(),
        }
    }

    /// The next event.
    pub(super) fn poll_report(&mut self) -> Option<Report> {
        self.reports.pop_front()
    }

    fn emit(&mut self, event: Event) {
        self.reports.push_back(Report::Event(event));
    }

    /// Handles an event of the node.
    pub(super) fn handle_notice(&mut self, notice: Notice, now_ms: u64) {
        let event = match notice {
            Notice::Leads(epoch) => {
                self.handed_over_ms = None;
                let event = Event::new(EventKind::Leads).epoch(epoch);
                match self.led_ms {
                    Some(led_ms) => event.number("leaderless_ms", now_ms.saturating_sub(led_ms)),
                    None => event,
                }
            }
            Notice::StoppedLeading(epoch) => Event::new(EventKind::LeadershipLost).epoch(epoch),
            Notice::Follows(leader, epoch) => {
                self.leader = Some((leader, now_ms, false));
                Event::new(EventKind::Follows).node(leader).epoch(epoch)
            }
            Notice::DidNotLead(epoch, reason) => {
                let reason = self.text_of(reason);
                self.election_failure = Some(reason.clone());
                Event::new(EventKind::PromotionFailed).epoch(epoch).text("reason", reason)
            }
            Notice::TooFarBehind(peer) => Event::new(EventKind::PeerTooFarBehind).node(peer),
            Notice::CameWithLess(peer) => Event::new(EventKind::PeerCameWithLess).node(peer),
            Notice::Misbehaves(peer) => Event::new(EventKind::PeerMisbehaved).node(peer),
            Notice::IsStrange(peer) => Event::new(EventKind::PeerIsStrange).node(peer),
            Notice::Lineage(Some(conflict)) => {
                Event::new(EventKind::LineageStopped).text("reason", conflict.to_string())
            }
            Notice::Lineage(None) => Event::new(EventKind::LineageResumed),
        };
        self.emit(event);
    }

    /// This leader asks another node to take over. It repeats that until another one leads, which
    /// is reported once.
    pub(super) fn handle_handover(&mut self, to: NodeId, now_ms: u64) {
        let is_again = |asked_ms: u64| now_ms < asked_ms + HANDS_OVER_AGAIN_MS;
        if !self.handed_over_ms.replace(now_ms).is_some_and(is_again) {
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
        self.emit(match is_backed_off {
            true => Event::new(EventKind::TimeoutsExtended).number("backoff_ms", backoff_ms),
            false => Event::new(EventKind::TimeoutsRestored),
        });
    }

    /// A sealed segment differs between replicas, or it became known which replica is wrong.
    pub(super) fn handle_mismatch(&mut self, mismatch: Mismatch) {
        let event = Event::new(EventKind::DigestsDiffer).number("segment", mismatch.segment);
        self.emit(match mismatch.node {
            Some(node) => event.node(node),
            None => event,
        });
    }

    /// The log discarded records.
    pub(super) fn handle_discarded(&mut self, discarded: &GivenUp) {
        let GivenUp { lsns, fork, state_lsn } = discarded;
        let event = match state_lsn {
            Some(lsn) => Event::new(EventKind::LogBegunAnew).number("state_lsn", lsn.get()),
            None if lsns.is_empty() => return,
            None => Event::new(EventKind::SuffixCut),
        };
        self.emit(event.given_up(lsns, fork.as_deref()));
    }

    /// The log dropped old records.
    pub(super) fn handle_dropped(&mut self, dropped: &Dropped) {
        let first_lsn = dropped.lsns.start.get();
        let end_lsn = dropped.lsns.end.get();
        let event = Event::new(EventKind::RecordsDropped).number("first_lsn", first_lsn);
        let event = event.number("end_lsn", end_lsn).text("first_time", utc(dropped.first_time_ms));
        let event = event.text("last_time", utc(dropped.last_time_ms));
        self.emit(event.text("reason", dropped.reason.name()));
    }

    /// A segment was repaired with data of a peer.
    pub(super) fn handle_repaired(&mut self, segment: u64) {
        if !self.damaged.remove(&segment) {
            // It was repaired before the next check for damage.
            self.emit(Event::new(EventKind::SegmentDamaged).number("segment", segment));
        }
        self.emit(Event::new(EventKind::SegmentMended).number("segment", segment));
    }

    /// Whether [`Watcher::handle_damaged`] is due. If so, it is due again only after the check
    /// interval.
    pub(super) fn is_damage_check_due(&mut self, now_ms: u64) -> bool {
        let is_due = now_ms >= self.damage_check_ms;
        if is_due {
            self.damage_check_ms = now_ms.saturating_add(DAMAGE_CHECK_MS);
        }
        is_due
    }

    /// Takes the segments that parity cannot repair, and the number of blocks that parity has
    /// repaired since the log was opened.
    pub(super) fn handle_damaged(&mut self, segments: &[u64], units_mended: u64) {
        // Forget segments that were trimmed or are intact again, so that new damage is reported.
        self.damaged.retain(|segment| segments.contains(segment));
        for segment in segments {
            if self.damaged.insert(*segment) {
                self.emit(Event::new(EventKind::SegmentDamaged).number("segment", *segment));
            }
        }
        let before = self.units_mended.replace(units_mended).unwrap_or(0);
        if units_mended > before {
            self.emit(Event::new(EventKind::BlocksMended).number("blocks", units_mended - before));
        }
    }

    /// The log refused records, for example because the disk is full.
    pub(super) fn handle_refused(&mut self, reason: String, now_ms: u64) {
        (self.refused, self.refused_ms) = (Some(reason), now_ms);
    }

    /// The log has room for more records. It may get none while the node is not ready, so the
    /// refusal is forgotten unless it is repeated.
    pub(super) fn handle_room(&mut self, now_ms: u64) {
        self.refused.take_if(|_| now_ms >= self.refused_ms + REFUSED_MS);
    }

    /// Why the log refuses records, if it does.
    pub(super) fn refused(&self) -> Option<&str> {
        self.refused.as_deref()
    }

    /// Takes the durable end and the end of the log.
    pub(super) fn handle_log(&mut self, durable: LogPosition, end: LogPosition, now_ms: u64) {
        if durable != self.durable {
            self.refused = None;
        }
        let is_complete = (durable.segment, durable.offset) >= (end.segment, end.offset);
        let waits_ms = now_ms.saturating_sub(self.durable_ms);
        if is_complete || durable != self.durable {
            (self.durable, self.durable_ms) = (durable, now_ms);
            if std::mem::take(&mut self.is_stalled) {
                self.emit(Event::new(EventKind::DiskAnswers).number("stalled_ms", waits_ms));
            }
        } else if waits_ms >= STALLED_MS && !self.is_stalled {
            self.is_stalled = true;
            self.emit(Event::new(EventKind::DiskStalled).number("stalled_ms", waits_ms));
        }
    }

    /// Takes the current status of the node.
    pub(super) fn handle_status(&mut self, status: &NodeStatus, now_ms: u64) {
        self.check_cluster(status);
        self.check_role(status);
        self.check_leader(status, now_ms);
        self.check_leaderless(status, now_ms);
        self.check_promise(status);
        self.check_links(status, now_ms);
        self.check_followers(status);
        self.check_missing(status);
        let (changed, log_changes) = self.degraded.update(status.degraded, now_ms);
        let kind = match status.degraded {
            true => EventKind::DegradedBegan,
            false => EventKind::DegradedEnded,
        };
        let mut event = Event::new(kind);
        if let Some(reason) = status.degraded_because() {
            event = event.text("reason", reason);
        }
        self.emit_flap(event, changed, log_changes);
        self.check_refused(now_ms);
    }

    fn check_refused(&mut self, now_ms: u64) {
        let (changed, log_changes) = self.refusing.update(self.refused.is_some(), now_ms);
        let event = match &self.refused {
            Some(reason) => Event::new(EventKind::StorageRefuses).text("reason", reason.clone()),
            None => Event::new(EventKind::StorageTakes),
        };
        self.emit_flap(event, changed, log_changes);
    }

    fn check_cluster(&mut self, status: &NodeStatus) {
        if status.is_made && !std::mem::replace(&mut self.is_made, true) {
            let members: Vec<String> = status.members.iter().map(NodeId::to_string).collect();
            self.emit(Event::new(EventKind::ClusterFounded).text("members", members.join(",")));
        }
    }

    fn check_missing(&mut self, status: &NodeStatus) {
        let was = std::mem::replace(&mut self.is_missing, status.missing_lsn.is_some());
        match status.missing_lsn {
            Some(lsn) if !was => {
                self.emit(Event::new(EventKind::RecordsMissing).number("lsn", lsn.get()));
            }
            None if was => self.emit(Event::new(EventKind::RecordsRefilled)),
            _ => {}
        }
    }

    fn check_role(&mut self, status: &NodeStatus) {
        let was = std::mem::replace(&mut self.role, status.role);
        let is_new = was != status.role;
        match status.role {
            // Before the cluster exists, every node is a learner.
            RoleKind::Learner if !status.is_made => self.role = RoleKind::Follower,
            RoleKind::Learner if is_new => self.emit(Event::new(EventKind::Learns)),
            RoleKind::Candidate if is_new => {
                self.emit(Event::new(EventKind::Stands).epoch(status.epoch));
            }
            _ => {}
        }
    }

    /// Reports why no node leads, if that lasts, and again when the reason changes.
    fn check_leaderless(&mut self, status: &NodeStatus, now_ms: u64) {
        self.absent = status.absent(self.own);
        let is_silent = self.leader.is_some_and(|(.., is_missed)| is_missed);
        if status.leader.is_some() && !is_silent || status.members.is_empty() {
            self.leaderless_ms = now_ms;
            self.leaderless_because = String::new();
            self.election_failure = None;
            return;
        }
        if now_ms.saturating_sub(self.leaderless_ms) < LEADERLESS_MS {
            return;
        }
        let because = status.leaderless_because(self.own, &[]);
        if because != self.leaderless_because {
            self.emit(Event::new(EventKind::NoLeader).text("reason", because.clone()));
            self.leaderless_ms = now_ms;
            self.leaderless_because = because;
        }
    }

    /// Why this node did not become the leader.
    pub(super) fn text_of(&self, reason: Reason) -> String {
        text_of(reason, &self.absent)
    }

    /// Why this node did not become the leader the last time, if no node has led since.
    pub(super) fn election_failure(&self) -> Option<&str> {
        self.election_failure.as_deref()
    }

    /// Reports a lost leader, and when it is heard again. A new leader may not have sent a
    /// heartbeat yet, so its silence counts from when the node began to follow it.
    fn check_leader(&mut self, status: &NodeStatus, now_ms: u64) {
        let heard_ms = if status.role == RoleKind::Leader { Some(0) } else { status.heard_ms };
        self.led_ms = self.led_ms.max(heard_ms.map(|heard_ms| now_ms.saturating_sub(heard_ms)));
        let Some((leader, since_ms, was_missed)) =
            self.leader.take_if(|(leader, ..)| status.leader == Some(*leader))
        else {
            // A new promise, or that this node leads, has its own event.
            self.leader = None;
            return;
        };
        let followed_ms = now_ms.saturating_sub(since_ms);
        let silent_ms = status.heard_ms.map_or(followed_ms, |heard_ms| heard_ms.min(followed_ms));
        let is_missed = silent_ms > self.missed_ms;
        let since_ms = if is_missed { since_ms } else { now_ms - silent_ms };
        self.leader = Some((leader, since_ms, is_missed));
        match (was_missed, is_missed) {
            (false, true) => self.emit(
                Event::new(EventKind::LeaderLost).node(leader).number("silent_ms", silent_ms),
            ),
            (true, false) => self.emit(Event::new(EventKind::LeaderHeard).node(leader)),
            _ => {}
        }
    }

    fn check_promise(&mut self, status: &NodeStatus) {
        let promised = (status.epoch.get(), status.promised_to);
        let is_new = self.promised.replace(promised).is_some_and(|before| before != promised);
        if let Some(node) =
            NodeId::new(status.promised_to).filter(|node| is_new && *node != self.own)
        {
            self.emit(Event::new(EventKind::Promised).node(node).epoch(status.epoch));
        }
    }

    fn check_links(&mut self, status: &NodeStatus, now_ms: u64) {
        for peer in &status.connected {
            self.links.entry(*peer).or_insert_with(|| Flap::new(false));
        }
        let mut reports = Vec::new();
        for (peer, link) in &mut self.links {
            let is_on = status.connected.contains(peer);
            let kind = if is_on { EventKind::Connected } else { EventKind::ConnectionLost };
            let (changed, log_changes) = link.update(is_on, now_ms);
            reports.push((Event::new(kind).node(*peer), changed, log_changes));
        }
        for (event, changed, log_changes) in reports {
            self.emit_flap(event, changed, log_changes);
        }
    }

    fn emit_flap(&mut self, event: Event, changed: bool, log_changes: Option<u64>) {
        if changed {
            self.reports.push_back(Report::Count(event.kind));
        }
        if let Some(changes) = log_changes {
            let event = if changes > 1 { event.number("changes", changes) } else { event };
            self.reports.push_back(Report::Log(event));
        }
    }

    fn check_followers(&mut self, status: &NodeStatus) {
        for (&node, is) in &status.followers {
            // A new follower counts as in service, with all records that it needs. So only a
            // problem causes an event.
            let was = self.followers.get(&node);
            let was_retained = was.is_none_or(|was| was.retained);
            match (was.is_none_or(|was| was.in_service), is.in_service) {
                (true, false) => self.emit(Event::new(EventKind::FollowerOutOfService).node(node)),
                (false, true) => self.emit(Event::new(EventKind::FollowerInService).node(node)),
                _ => {}
            }
            if was_retained && !is.retained {
                self.emit(Event::new(EventKind::FollowerLetGo).node(node));
            }
        }
        self.followers.clone_from(&status.followers);
    }
}

/// The reason as text, for events and for the operator who requested the promotion. `absent`:
/// members that are not connected.
fn text_of(reason: Reason, absent: &[NodeId]) -> String {
    match reason {
        Reason::TooFewPromises if absent.is_empty() => {
            "too few replicas promised in time".to_owned()
        }
        Reason::TooFewPromises => {
            format!("too few replicas promised in time: start {}", list_of(absent))
        }
        Reason::TooFarBehind(node) => {
            format!(
                "node {node} has newer records that this node cannot fetch: make node {node} lead"
            )
        }
        Reason::Fenced(promise) => {
            format!("epoch {} is promised to node {}", promise.epoch, promise.leader.node)
        }
        Reason::NoMember => {
            "this node does not vote: it is not a member, or its directory has lost data".to_owned()
        }
        Reason::Lineage => "another cluster continues this log".to_owned(),
        Reason::OldMembers => {
            "the members of the cluster have changed: the node tries again".to_owned()
        }
        Reason::NotBegun => {
            "the log cannot start the epoch: check whether the disk is full".to_owned()
        }
        Reason::NotFetched => {
            "records that only another replica has could not be fetched in time".to_owned()
        }
    }
}

#[cfg(test)]
mod tests;
