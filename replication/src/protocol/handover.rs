//! Decides when a leader hands over: its disk is full or slow, or it is about to stop. Part of
//! `failover`.
//!
//! Heartbeats need no disk, so followers do not miss a leader with such a disk. It asks another
//! replica to lead, and leads until that one does.
//!
//! Invariants
//!
//! - O1. The leader asks only replicas that have all records which are committed, or durable on its
//!   own disk. If it is about to stop, the successor may lack a few that are not committed: it gets
//!   them from this leader. Test: `a_full_leader_asks_a_complete_replica`.
//! - O2. Leadership does not circulate when all disks are full or slow. A node declines for 30 s
//!   after its own disk was full, or after it asked another one to lead. Test:
//!   `a_full_replica_declines`.
//! - O3. A disk that is slow only now and then may lead. Test:
//!   `a_slow_disk_of_a_leader_is_detected`.
//! - O4. A slow disk still counts as slow while it creates a segment, although no other replica
//!   gets records then. Test: `a_slow_disk_stays_slow_while_it_creates_a_segment`.
//! - O5. A node that is about to stop waits only for a successor that can commit records without
//!   it.
//!   Test: `a_stopping_leader_waits_only_for_a_successor`.
//!
//! Times are milliseconds of the node's clock.

use std::cmp::Reverse;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::LogPosition;

use super::failover::is_behind_of;
use super::node::Node;
use super::node_id::NodeId;
use super::quorum::commit_quorum;
use super::view::PeerView;

/// A leader's disk is slow if it stores records this much later than the other replicas.
pub(super) const LAG_MS: u64 = 200;
/// The leader hands over when its disk has been slow for this time.
pub(super) const SLOW_MS_MAX: u64 = 3000;
/// Measurements older than this do not matter.
const FORGETS_MS: u64 = 1000;
/// The leader hands over when its log has refused records for this time.
pub(super) const REFUSAL_MS_MAX: u64 = 1000;
/// A refusal older than this does not show that the disk is still full.
pub(super) const REFUSED_MS: u64 = 3000;
/// Time between two handover requests. They go to the suitable replicas in turn. By then, the
/// previous one has an epoch or will not get one.
pub(super) const ASK_AGAIN_MS: u64 = 3000;
/// A node declines handovers for this time after its disk was full, or after it asked another node
/// to lead.
pub(super) const DECLINES_MS: u64 = 30_000;
/// A leader that is about to stop asks this many times for a successor.
const STOP_REQUESTS: u64 = 4;

/// A log that refuses records, and has stored none since it began to.
#[derive(Clone, Copy, Debug)]
struct RefusingLog {
    durable: LogPosition,
    since_ms: u64,
    last_ms: u64,
}

impl RefusingLog {
    fn is_of(&self, durable: LogPosition, now_ms: u64) -> bool {
        self.durable == durable && now_ms < self.last_ms + REFUSED_MS
    }
}

/// A period in which the disk is slow.
#[derive(Clone, Copy, Debug)]
struct Slow {
    since_ms: u64,
    last_ms: u64,
    /// The end of the durable records at the last measurement.
    durable_lsn: Lsn,
}

/// How much later a leader's disk stores records than the other replicas.
#[derive(Clone, Copy, Debug, Default)]
struct Lag {
    epoch: Epoch,
    /// A time, and the `commit_lsn` at that time, until the records below it are durable here.
    behind: Option<(u64, Lsn)>,
    slow: Option<Slow>,
    /// With two replicas: since when this disk makes no progress, and its last record.
    stuck: Option<(u64, Lsn)>,
    /// Whether appenders wait until the log accepts records again.
    is_waited_for: bool,
    measured_ms: u64,
}

impl Lag {
    /// Returns since when this disk has stored nothing although the other replica has more records.
    /// With two replicas, each commit needs both disks, whichever node leads. So a handover from a
    /// disk that is only slow would not help.
    fn measure_one_of_two(&mut self, now_ms: u64, durable_lsn: Lsn, acked_lsn: Lsn) -> Option<u64> {
        let is_paused = now_ms >= self.measured_ms + FORGETS_MS;
        self.measured_ms = now_ms;
        let stuck = self.stuck.filter(|(_, lsn)| *lsn == durable_lsn && !is_paused);
        self.stuck = (durable_lsn < acked_lsn).then(|| stuck.unwrap_or((now_ms, durable_lsn)));
        self.stuck.map(|(since_ms, _)| since_ms)
    }

    /// Updates the measurement. Returns since when the disk is slow, if it is slow now.
    fn measure(&mut self, now_ms: u64, durable_lsn: Lsn, commit_lsn: Lsn) -> Option<u64> {
        // After a gap the old values say nothing about the disk: the process may have been paused.
        self.behind.take_if(|_| now_ms >= self.measured_ms + FORGETS_MS);
        self.slow.take_if(|slow| now_ms >= slow.last_ms + FORGETS_MS);
        self.measured_ms = now_ms;
        let behind_ms = self.behind.map(|(at_ms, _)| at_ms);
        let mut since_ms = behind_ms.filter(|at_ms| now_ms >= at_ms + LAG_MS);
        // While this node creates a segment, no replica gets records, so its disk cannot fall
        // behind. A slow disk remains slow meanwhile.
        let is_stuck = |slow: &Slow| self.is_waited_for && slow.durable_lsn == durable_lsn;
        if since_ms.is_some() || self.slow.as_ref().is_some_and(is_stuck) {
            since_ms = self.slow.map(|slow| slow.since_ms).or(since_ms);
        }
        if let Some(since_ms) = since_ms {
            self.slow = Some(Slow { since_ms, last_ms: now_ms, durable_lsn });
        }
        if self.behind.take_if(|(_, lsn)| durable_lsn >= *lsn).is_some() && since_ms.is_none() {
            self.slow = None;
        }
        if self.behind.is_none() && durable_lsn < commit_lsn {
            self.behind = Some((now_ms, commit_lsn));
        }
        since_ms
    }
}

#[derive(Debug, Default)]
pub(crate) struct Handover {
    refusing: Option<RefusingLog>,
    declines_until_ms: u64,
    lag: Lag,
    ask_ms: u64,
    asked: usize,
    stop: Option<Stop>,
}

/// This node is about to stop.
#[derive(Clone, Copy, Debug)]
struct Stop {
    /// How long it waits for a successor.
    until_ms: u64,
    /// Time between two handover requests.
    ask_again_ms: u64,
}

impl Handover {
    /// The log refused records because the disk is full.
    pub(crate) fn note_refused(&mut self, now_ms: u64, node: &Node) {
        let durable = node.durable;
        let before = self.refusing.filter(|refusing| refusing.is_of(durable, now_ms));
        let since_ms = before.map_or(now_ms, |refusing| refusing.since_ms);
        self.refusing = Some(RefusingLog { durable, since_ms, last_ms: now_ms });
        self.declines_until_ms = now_ms + DECLINES_MS;
    }

    /// Sets whether appenders wait until the log accepts records again.
    pub(crate) fn note_waited_for(&mut self, is_waited_for: bool) {
        self.lag.is_waited_for = is_waited_for;
    }

    /// Whether this node accepts a handover.
    pub(super) fn accepts(&self, now_ms: u64) -> bool {
        self.stop.is_none() && now_ms >= self.declines_until_ms
    }

    /// This node is about to stop. It accepts no handover from now on and, if it leads, asks other
    /// replicas. Each one gets `lead_time_ms` to become leader.
    pub(super) fn prepare_stop(&mut self, now_ms: u64, lead_time_ms: u64, node: &Node) {
        let wait_ms = if node.leads() { STOP_REQUESTS * lead_time_ms } else { 0 };
        self.stop = Some(Stop { until_ms: now_ms + wait_ms, ask_again_ms: lead_time_ms });
        self.ask_ms = now_ms;
    }

    /// Whether this node should wait for a successor before it stops.
    pub(crate) fn awaits_successor(&self, now_ms: u64, node: &Node) -> bool {
        let is_replaced = node.leader().is_some_and(|leader| leader != node.own());
        let others = node.peers().iter().filter(|peer| peer.counts == Some(true)).count();
        let needed = match (node.set().len(), node.settings.partner) {
            // The other replica may continue alone.
            (2, Some(_)) => 1,
            (replicas, _) => commit_quorum(replicas),
        };
        self.stop.is_some_and(|stop| now_ms < stop.until_ms) && !is_replaced && others >= needed
    }

    /// The replica that the leader should ask now to take over.
    pub(super) fn successor(&mut self, now_ms: u64, node: &Node) -> Option<NodeId> {
        let is_slow = self.is_slow(now_ms, node);
        let is_full = self.is_full(now_ms, node);
        let stop = self.stop.filter(|_| self.awaits_successor(now_ms, node));
        if !(is_slow || is_full || stop.is_some()) || now_ms < self.ask_ms {
            return None;
        }
        let needed_lsn = node.durable.lsn.max(node.commit_lsn);
        let has_all = |acked: LogPosition| match stop {
            Some(_) => acked.lsn >= node.commit_lsn && !is_behind_of(&acked, &node.durable),
            None => acked.lsn >= needed_lsn,
        };
        let is_able =
            |peer: &PeerView| peer.counts == Some(true) && peer.acked.is_some_and(has_all);
        let mut able = node.peers();
        able.retain(is_able);
        // The replica with the most records probably has the fastest disk.
        able.sort_by_key(|peer| Reverse(peer.acked.map(|acked| acked.lsn)));
        let next = able.get(self.asked % able.len().max(1))?.node;
        let ask_again_ms = stop.map_or(ASK_AGAIN_MS, |stop| stop.ask_again_ms);
        self.asked = self.asked.wrapping_add(1);
        self.ask_ms = now_ms + ask_again_ms;
        self.declines_until_ms = now_ms + DECLINES_MS;
        Some(next)
    }

    fn is_slow(&mut self, now_ms: u64, node: &Node) -> bool {
        let epoch = node.led_epoch().unwrap_or(Epoch::NONE);
        if self.lag.epoch != epoch {
            self.lag = Lag { epoch, ..Lag::default() };
        }
        let since_ms = if node.settings.members.len() > 2 {
            self.lag.measure(now_ms, node.durable.lsn, node.commit_lsn)
        } else {
            self.lag.measure_one_of_two(now_ms, node.durable.lsn, acked_lsn(node))
        };
        since_ms.is_some_and(|since_ms| now_ms >= since_ms + SLOW_MS_MAX)
    }

    fn is_full(&self, now_ms: u64, node: &Node) -> bool {
        self.refusing.is_some_and(|refusing| {
            refusing.is_of(node.durable, now_ms)
                && refusing.last_ms >= refusing.since_ms + REFUSAL_MS_MAX
        })
    }
}

/// The end of the records on the other disks that count.
fn acked_lsn(node: &Node) -> Lsn {
    let peers = node.peers().into_iter().filter(|peer| peer.counts == Some(true));
    peers.filter_map(|peer| peer.acked).map(|acked| acked.lsn).max().unwrap_or(Lsn::NONE)
}

#[cfg(test)]
mod tests;
