//! Decides when a leader hands over: its disk is full or slow, or it is about to stop. Part of
//! `failover`.
//!
//! Heartbeats need no disk, so followers never time out on a leader whose disk is full or slow. The
//! leader chooses a successor here, and sends it a handover request after a `drain`. It remains the
//! leader until that replica takes over.
//!
//! Invariants
//!
//! - HANDOVER-1. The leader chooses only replicas that have all records which are committed, or
//!   durable on its own disk. If it is about to stop, the successor may lack a few uncommitted
//!   records, which it gets in the drain. Test: `a_full_leader_asks_a_complete_replica`.
//! - HANDOVER-2. Leadership does not circulate when all disks are full or slow. A node declines
//!   handovers for 30 s after its own disk was full, or after it sent a handover request. Test:
//!   `a_full_replica_declines`.
//! - HANDOVER-3. A leader whose disk is only occasionally slow keeps leading. Test:
//!   `a_slow_disk_of_a_leader_is_detected`.
//! - HANDOVER-4. A slow disk still counts as slow while it creates a segment, although no other
//!   replica gets records then. Test: `a_slow_disk_stays_slow_while_it_creates_a_segment`.
//! - HANDOVER-5. A node that is about to stop waits only for a successor that can commit records
//!   without it. Test: `a_stopping_leader_waits_only_for_a_successor`.
//! - HANDOVER-6. A node is *impaired* if it cannot load its tables, or its disk hangs. It then
//!   hands over, and declines handovers. Test: `an_impaired_node_hands_over_and_declines`.
//! - HANDOVER-7. Of the suitable replicas, the one with the highest priority is asked first. Test:
//!   `a_stopping_leader_asks_the_preferred_replica_first`.
//!
//! Times are milliseconds of the node's clock.

use std::cmp::Reverse;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;

use super::divergence::is_far_behind;
use super::node::Node;
use super::node_id::NodeId;
use super::priorities::Priorities;
use super::quorum::commit_quorum;
use super::view::PeerView;

/// A leader's disk is slow if it stores records this much later than the other replicas.
pub(super) const LAG_MS: u64 = 200;
/// The leader hands over when its disk has been slow for this time.
pub(super) const SLOW_DISK_MS_MAX: u64 = 3000;
/// Measurements older than this are discarded.
const MEASUREMENT_AGE_MS_MAX: u64 = 1000;
/// The leader hands over when its log has refused records for this time.
pub(super) const REFUSAL_MS_MAX: u64 = 1000;
/// A refusal older than this does not show that the disk is still full.
pub(super) const REFUSAL_EXPIRY_MS: u64 = 3000;
/// Time between two handover requests. The requests go to the suitable replicas in turn. After this
/// time, the replica that got the previous request has either obtained an epoch or failed.
pub(super) const REQUEST_INTERVAL_MS: u64 = 3000;
/// A node declines handovers for this time after its disk was full, or after it sent a handover
/// request.
pub(super) const DECLINES_MS: u64 = 30_000;
/// A leader that is about to stop sends at most this many handover requests.
const STOP_REQUESTS: u64 = 4;

/// A period in which the log refuses records and makes no progress.
#[derive(Clone, Copy, Debug)]
struct RefusalPeriod {
    durable: LogPosition,
    since_ms: u64,
    last_ms: u64,
}

impl RefusalPeriod {
    /// Whether the refusals continue: the log has stored nothing, and the last refusal is recent.
    fn continues(&self, durable: LogPosition, now_ms: u64) -> bool {
        self.durable == durable && now_ms < self.last_ms + REFUSAL_EXPIRY_MS
    }
}

/// A period in which the disk is slow.
#[derive(Clone, Copy, Debug)]
struct SlowPeriod {
    since_ms: u64,
    last_ms: u64,
    /// The end of the durable records at the last measurement.
    durable_lsn: Lsn,
}

/// An LSN, and the time at which it was observed.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at_ms: u64,
    lsn: Lsn,
}

/// How much later a leader's disk stores records than the other replicas.
#[derive(Clone, Copy, Debug, Default)]
struct DiskLag {
    /// The epoch to which the measurements belong.
    epoch: Epoch,
    /// A `commit_lsn` that this disk has not reached yet, so the followers were faster.
    pending_commit: Option<Sample>,
    /// The current period of slowness, if there is one.
    slow: Option<SlowPeriod>,
    /// With two replicas: the end of the durable records, while this disk makes no progress.
    stuck: Option<Sample>,
    /// Whether appends are blocked until the log accepts records again.
    are_appends_blocked: bool,
    /// The time of the last measurement.
    last_measured_ms: u64,
}

impl DiskLag {
    /// Measures the disk in a cluster of two. If the other replica has more records, returns the
    /// time since which this disk has stored nothing.
    ///
    /// Only a stuck disk is detected. With two replicas, each commit needs both disks, whichever
    /// node leads, so a handover from a disk that is merely slow would not help.
    fn measure_stuck_disk(&mut self, now_ms: u64, durable_lsn: Lsn, acked_lsn: Lsn) -> Option<u64> {
        let was_paused = now_ms >= self.last_measured_ms + MEASUREMENT_AGE_MS_MAX;
        self.last_measured_ms = now_ms;
        if durable_lsn >= acked_lsn {
            self.stuck = None;
            return None;
        }

        let stuck = match self.stuck {
            Some(stuck) if stuck.lsn == durable_lsn && !was_paused => stuck,
            _ => Sample { at_ms: now_ms, lsn: durable_lsn },
        };
        self.stuck = Some(stuck);
        Some(stuck.at_ms)
    }

    /// Updates the measurement. If the disk is slow now, returns the start of the slow period.
    fn measure(&mut self, now_ms: u64, durable_lsn: Lsn, commit_lsn: Lsn) -> Option<u64> {
        // After a gap the old values say nothing about the disk: the process may have been paused.
        if now_ms >= self.last_measured_ms + MEASUREMENT_AGE_MS_MAX {
            self.pending_commit = None;
        }
        if self.slow.is_some_and(|slow| now_ms >= slow.last_ms + MEASUREMENT_AGE_MS_MAX) {
            self.slow = None;
        }
        self.last_measured_ms = now_ms;

        let slow_since_ms = self.slow_since_ms(now_ms, durable_lsn);
        if let Some(since_ms) = slow_since_ms {
            self.slow = Some(SlowPeriod { since_ms, last_ms: now_ms, durable_lsn });
        }

        if self.pending_commit.is_some_and(|commit| durable_lsn >= commit.lsn) {
            self.pending_commit = None;
            if slow_since_ms.is_none() {
                // The disk has reached the commit in time, which ends a slow period.
                self.slow = None;
            }
        }
        if self.pending_commit.is_none() && durable_lsn < commit_lsn {
            self.pending_commit = Some(Sample { at_ms: now_ms, lsn: commit_lsn });
        }
        slow_since_ms
    }

    /// The start of the slow period, if the disk is slow now.
    fn slow_since_ms(&self, now_ms: u64, durable_lsn: Lsn) -> Option<u64> {
        let overdue_commit = self.pending_commit.filter(|commit| now_ms >= commit.at_ms + LAG_MS);
        let Some(slow) = self.slow else {
            return overdue_commit.map(|commit| commit.at_ms);
        };
        // While this node creates a segment, no replica gets records, so its disk cannot fall
        // behind. A slow disk remains slow meanwhile (HANDOVER-4).
        let is_creating_segment = self.are_appends_blocked && slow.durable_lsn == durable_lsn;
        if overdue_commit.is_some() || is_creating_segment { Some(slow.since_ms) } else { None }
    }
}

/// Watches a leader's disk, and chooses successors.
#[derive(Debug, Default)]
pub struct Handover {
    /// Whether the tables of streams and producers cannot be loaded or updated.
    pub lacks_tables: bool,
    /// Whether the disk has stopped responding to writes.
    pub is_disk_stalled: bool,
    /// Whether too many followers are full for a successor to commit records without this node.
    pub are_followers_full: bool,
    /// Which nodes the operator prefers as leader.
    pub priorities: Priorities,
    /// Whether the disk was full or slow, or the node impaired, at the last check.
    pub(super) has_fault: bool,
    /// The latest period in which the log refused records because the disk was full.
    refusing: Option<RefusalPeriod>,
    /// This node accepts no handover before this time.
    declines_until_ms: u64,
    lag: DiskLag,
    /// The next handover request is not sent before this time.
    next_request_ms: u64,
    /// The number of handover requests so far. It selects the successors in round-robin order.
    requests: usize,
    stop: Option<ShutdownSchedule>,
}

/// The schedule of a node that is about to stop.
#[derive(Clone, Copy, Debug)]
struct ShutdownSchedule {
    /// The node waits for a successor until this time.
    until_ms: u64,
    /// Time between two handover requests.
    request_interval_ms: u64,
}

impl Handover {
    /// Records that the log has refused records because the disk is full.
    pub fn record_refusal(&mut self, now_ms: u64, node: &Node) {
        let durable = node.durable;
        let since_ms = match self.refusing {
            Some(refusing) if refusing.continues(durable, now_ms) => refusing.since_ms,
            _ => now_ms,
        };
        self.refusing = Some(RefusalPeriod { durable, since_ms, last_ms: now_ms });
        self.declines_until_ms = now_ms + DECLINES_MS;
    }

    /// Sets whether appenders wait until the log accepts records again.
    pub fn set_appends_blocked(&mut self, are_appends_blocked: bool) {
        self.lag.are_appends_blocked = are_appends_blocked;
    }

    /// Whether this node could not serve clients as their leader.
    pub fn is_impaired(&self) -> bool {
        self.lacks_tables || self.is_disk_stalled
    }

    /// Whether this node accepts a handover.
    pub(super) fn accepts(&self, now_ms: u64) -> bool {
        self.stop.is_none() && now_ms >= self.declines_until_ms && !self.is_impaired()
    }

    /// Prepares a graceful shutdown. The node accepts no handover from now on and, if it leads,
    /// sends handover requests. Each successor gets `lead_time_ms` to become leader.
    pub(super) fn prepare_stop(&mut self, now_ms: u64, lead_time_ms: u64, node: &Node) {
        let wait_ms = if node.leads() { STOP_REQUESTS * lead_time_ms } else { 0 };
        self.stop = Some(ShutdownSchedule {
            until_ms: now_ms + wait_ms,
            request_interval_ms: lead_time_ms,
        });
        self.next_request_ms = now_ms;
        self.requests = 0;
    }

    /// Restarts the time for which a stopping leader waits for a successor. Called while the
    /// followers still lack records, so that their catch-up does not use up that time.
    pub(super) fn restart_stop_wait(&mut self, now_ms: u64) {
        if let Some(stop) = &mut self.stop {
            stop.until_ms = now_ms + STOP_REQUESTS * stop.request_interval_ms;
        }
    }

    /// Whether this node should wait for a successor before it stops.
    pub fn awaits_successor(&self, now_ms: u64, node: &Node) -> bool {
        let Some(stop) = self.stop else { return false };
        let is_replaced = node.leader().is_some_and(|leader| leader != node.own());
        if now_ms >= stop.until_ms || is_replaced {
            return false;
        }

        let set_size = node.set().len();
        let may_continue_alone = set_size == 2 && node.settings.partner.is_some();
        // The successor must be able to commit without this node (HANDOVER-5).
        let voters_needed = if may_continue_alone { 1 } else { commit_quorum(set_size) };
        node.connected_voters() >= voters_needed
    }

    /// Measures the disk, and returns the replica that should get a handover request now, if any.
    /// The request is recorded as sent.
    pub(super) fn successor(&mut self, now_ms: u64, node: &Node) -> Option<NodeId> {
        let is_slow = self.measure_slowness(now_ms, node);
        let is_full = self.is_full(now_ms, node) && !self.are_followers_full;
        let stop = if self.awaits_successor(now_ms, node) { self.stop } else { None };
        self.has_fault = is_slow || is_full || self.is_impaired();
        let should_hand_over = self.has_fault || stop.is_some();
        if !should_hand_over || now_ms < self.next_request_ms {
            return None;
        }

        let mut successors = node.peers();
        successors.retain(|peer| {
            let Some(acked) = peer.acked else { return false };
            let is_caught_up = match stop {
                // The successor gets the few remaining records in the drain.
                Some(_) => acked.lsn >= node.commit_lsn && !is_far_behind(&acked, &node.durable),
                None => acked.lsn >= node.durable.lsn.max(node.commit_lsn),
            };
            peer.is_voter() && is_caught_up
        });
        if successors.is_empty() {
            return None;
        }

        // Among equals, the replica with the most records probably has the fastest disk.
        successors.sort_by_key(|peer| {
            Reverse((self.priorities.of(peer.node), peer.acked.map(|acked| acked.lsn)))
        });
        let successor = successors[self.requests % successors.len()];
        assert!(
            successor.acked.is_some_and(|acked| acked.lsn >= node.commit_lsn),
            "HANDOVER-1: a successor has all committed records"
        );

        self.requests = self.requests.wrapping_add(1);
        self.next_request_ms =
            now_ms + stop.map_or(REQUEST_INTERVAL_MS, |stop| stop.request_interval_ms);
        self.declines_until_ms = now_ms + DECLINES_MS;
        Some(successor.node)
    }

    /// Measures the leader's disk. Returns whether it has been slow for [`SLOW_DISK_MS_MAX`].
    fn measure_slowness(&mut self, now_ms: u64, node: &Node) -> bool {
        let epoch = node.led_epoch().unwrap_or(Epoch::NONE);
        if self.lag.epoch != epoch {
            self.lag = DiskLag { epoch, ..DiskLag::default() };
        }
        // Only with three or more members can the followers commit without this disk.
        let since_ms = if node.settings.members.len() > 2 {
            self.lag.measure(now_ms, node.durable.lsn, node.commit_lsn)
        } else {
            self.lag.measure_stuck_disk(now_ms, node.durable.lsn, acked_lsn(node))
        };
        since_ms.is_some_and(|since_ms| now_ms >= since_ms + SLOW_DISK_MS_MAX)
    }

    /// Whether the log has refused records for [`REFUSAL_MS_MAX`], and still does.
    fn is_full(&self, now_ms: u64, node: &Node) -> bool {
        self.refusing.is_some_and(|refusing| {
            refusing.continues(node.durable, now_ms)
                && refusing.last_ms >= refusing.since_ms + REFUSAL_MS_MAX
        })
    }
}

/// The highest LSN that a connected voter has acknowledged.
fn acked_lsn(node: &Node) -> Lsn {
    let peers = node.peers().into_iter().filter(PeerView::is_voter);
    peers.filter_map(|peer| peer.acked).map(|acked| acked.lsn).max().unwrap_or(Lsn::NONE)
}

#[cfg(test)]
mod tests;
