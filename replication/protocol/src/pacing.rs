//! Delays records for a few milliseconds on their way to followers that commits do not wait for.
//!
//! A *spare follower* had not acknowledged the newest commit when the leader made it. While small
//! appends follow each other closely, it gets them together, once in `INTERVAL_MS`. That saves
//! most of its packets and syncs. If it acknowledges them first, another follower becomes spare.
//!
//! Held records have a deadline, which each first append after a commit postpones. So the deadline
//! passes only if a commit is late, or if the appends have ended. A commit does not cancel it: a
//! timer that is then set to an earlier time would cost the driver system calls with each append.
//!
//! Invariants
//!
//! - PACING-1. Without a commit, no record is held for longer than `LATE_MS`, so a follower that
//!   stalls delays commits by at most that time. Tests: `a_spare_follower_replaces_a_silent_one`,
//!   and `a_stalled_follower_delays_a_commit_only_briefly` in the simulated cluster.
//! - PACING-2. Nothing is held while clients wait for all replicas. Test:
//!   `nothing_is_held_while_clients_wait_for_all_replicas`.
//! - PACING-3. While appends and commits follow each other closely, the deadline never passes.
//!   Test: `timely_commits_need_no_timeout`.

use cairnlog_engine::replica::LogPosition;

use super::handover::REQUEST_INTERVAL_MS;
use super::node::Node;
use super::node_id::NodeId;

/// Records are held for this long after an append that went to all followers at once. The next
/// append does so again, and the fastest followers commit it.
const INTERVAL_MS: u64 = 5;
/// A commit is late after this time. The clock counts whole milliseconds, so 1 could pass at once.
pub const LATE_MS: u64 = 2;
/// Held records are sent once they reach this size: a larger write would save little more.
const HELD_BYTES_MAX: u64 = 512 << 10;
/// How long a client that waits for a follower turns pacing off.
pub const SUSPENSION_MS: u64 = 1000;

/// When a leader serves its spare followers.
#[derive(Clone, Debug, Default)]
pub(super) struct Pacing {
    /// The members that had acknowledged the newest commit. Empty before the first one.
    quorum: Vec<NodeId>,
    last_release: Option<Release>,
    held: Option<Held>,
    suspended_until_ms: u64,
}

/// What all followers were last sent.
#[derive(Clone, Copy, Debug)]
struct Release {
    /// When an append last went to all of them at once.
    at_ms: u64,
    end: LogPosition,
}

/// The records that the spare followers have not been sent.
#[derive(Clone, Copy, Debug)]
struct Held {
    end: LogPosition,
    due_ms: u64,
    /// Whether there was a commit since `due_ms` was set.
    has_progress: bool,
}

impl Pacing {
    /// Remembers the members that had acknowledged the newest commit. All others are now spare.
    pub(super) fn handle_commit(&mut self, quorum: impl Iterator<Item = NodeId>) {
        self.quorum.clear();
        self.quorum.extend(quorum);
        if let Some(held) = &mut self.held {
            held.has_progress = true;
        }
    }

    /// When the held records must be sent.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.held.map(|held| held.due_ms)
    }

    /// Whether to hold back the records before `end` from the spare followers. If not, records that
    /// they are released now.
    fn holds(&mut self, now_ms: u64, end: LogPosition) -> bool {
        if let Some(release) = self.last_release {
            if end == release.end {
                return false;
            }
            if self.held.is_some_and(|held| held.end == end) {
                return true;
            }
            let is_small = end.segment == release.end.segment
                && end.offset.abs_diff(release.end.offset) < HELD_BYTES_MAX;
            let is_early = now_ms < release.at_ms + INTERVAL_MS;
            let is_enabled = !self.quorum.is_empty() && now_ms >= self.suspended_until_ms;
            if is_small && is_early && is_enabled {
                let due_ms = match self.held {
                    Some(held) if !held.has_progress => held.due_ms,
                    _ => now_ms + LATE_MS,
                };
                self.held = Some(Held { end, due_ms, has_progress: false });
                return true;
            }
        }
        self.last_release = Some(Release { at_ms: now_ms, end });
        self.held = None;
        false
    }
}

impl Node {
    /// Sends newly appended batches, which end at `end`, to the followers. Spare followers may get
    /// them later.
    pub fn handle_appended(&mut self, now_ms: u64, end: LogPosition) {
        let has_peers = !self.peers.is_empty();
        if !has_peers || !self.pacing().is_some_and(|pacing| pacing.holds(now_ms, end)) {
            self.handle_log_growth();
            return;
        }
        for peer in self.peer_ids() {
            if self.pacing().is_some_and(|pacing| pacing.quorum.contains(&peer)) {
                self.resume_flow(peer);
            }
        }
    }

    /// Serves all followers at once for [`SUSPENSION_MS`], because a client waits for one of them.
    pub fn suspend_pacing(&mut self, now_ms: u64) {
        self.suspend_pacing_for(now_ms, SUSPENSION_MS);
    }

    /// Keeps all followers up to date during a handover of leadership. If the chosen follower
    /// declines, the next request can then go to a spare one.
    pub fn suspend_pacing_for_handover(&mut self, now_ms: u64) {
        self.suspend_pacing_for(now_ms, REQUEST_INTERVAL_MS + SUSPENSION_MS);
    }

    fn suspend_pacing_for(&mut self, now_ms: u64, duration_ms: u64) {
        let Some(pacing) = self.pacing() else { return };
        pacing.suspended_until_ms = pacing.suspended_until_ms.max(now_ms + duration_ms);
        self.release_held_records();
    }

    /// Sends the held records if their deadline has passed (PACING-1).
    pub(super) fn release_held_records_if_due(&mut self, now_ms: u64) {
        if self.pacing().and_then(|pacing| pacing.due_ms()).is_some_and(|due_ms| due_ms <= now_ms) {
            self.release_held_records();
        }
    }

    /// The interval continues. Otherwise a slow follower would keep its place in the quorum,
    /// because no append would reach a faster one at the same time.
    fn release_held_records(&mut self) {
        let Some(pacing) = self.pacing() else { return };
        if let (Some(held), Some(release)) = (pacing.held.take(), &mut pacing.last_release) {
            release.end = held.end;
            self.handle_log_growth();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::action::{Action, Lookup, SentPiece};
    use crate::common_tests::{self, actions, new_leader_of_three, node_id, promise};
    use crate::divergence::Summary;
    use crate::message::Message;

    const FLOW: u64 = 99;

    fn end(epoch: u64, lsn: u64) -> LogPosition {
        LogPosition { segment: 1, offset: lsn * 512, ..common_tests::end(epoch, lsn) }
    }

    /// A leader that has sent a record at 1000 ms, which only node 2 has acknowledged.
    fn leader() -> Node {
        let mut node = new_leader_of_three();
        let own = Summary { promised: promise(1), end: end(1, 1), ..Summary::empty(11) };
        for peer in [2, 3] {
            let summary = Summary { promised: promise(1), ..Summary::empty(10 + u128::from(peer)) };
            let hello = Message::Hello { summary, wants_summary: false };
            node.handle_message(1000, node_id(peer), hello, &own);
            node.register_flow(node_id(peer), FLOW, LogPosition::START, None);
            node.handle_ready(node_id(peer), FLOW);
        }
        node.handle_durable(end(1, 20), &own);
        assert_eq!(append(&mut node, 1000, 2), [2, 3]);
        node.handle_ack(node_id(2), FLOW, end(1, 2));
        node
    }

    /// Serves the requested reads from a log that ends at `lsn`. Returns who gets records.
    fn receivers(node: &mut Node, lsn: u64) -> Vec<u64> {
        let mut receivers = Vec::new();
        for action in actions(node) {
            let Action::LookUp(Lookup::Read(read)) = action else { continue };
            if read.from != end(1, lsn) {
                node.handle_sent(read.peer, FLOW, Some(SentPiece { end: end(1, lsn), bytes: 1 }));
                receivers.push(read.peer.get());
            }
            node.handle_sent(read.peer, FLOW, None);
        }
        actions(node);
        receivers
    }

    fn append(node: &mut Node, now_ms: u64, lsn: u64) -> Vec<u64> {
        node.handle_appended(now_ms, end(1, lsn));
        receivers(node, lsn)
    }

    #[test]
    fn a_spare_follower_gets_close_appends_together() {
        let mut node = leader();
        assert_eq!(append(&mut node, 1001, 3), [2]);
        assert_eq!(append(&mut node, 1002, 4), [2]);
        assert_eq!(append(&mut node, 1000 + INTERVAL_MS, 5), [2, 3]);
        assert_eq!(append(&mut node, 1100, 6), [2, 3]);
    }

    /// PACING-1.
    #[test]
    fn a_spare_follower_replaces_a_silent_one() {
        let mut node = leader();
        node.handle_timeout(1000);
        assert_eq!(append(&mut node, 1001, 3), [2]);
        assert_eq!(append(&mut node, 1002, 4), [2]);
        let due_ms = 1001 + LATE_MS;
        assert!(node.poll_timeout().is_some_and(|at_ms| at_ms <= due_ms));
        node.handle_timeout(due_ms);
        assert_eq!(receivers(&mut node, 4), [3]);
        node.handle_ack(node_id(3), FLOW, end(1, 4));
        assert_eq!(node.commit_lsn(), end(1, 4).lsn);
        assert_eq!(append(&mut node, due_ms, 5), [3]);
        assert_eq!(append(&mut node, 1000 + INTERVAL_MS, 6), [2, 3]);
    }

    /// PACING-3.
    #[test]
    fn timely_commits_need_no_timeout() {
        let mut node = leader();
        node.handle_timeout(1000);
        for elapsed_ms in 1..=3 * INTERVAL_MS {
            let (now_ms, lsn) = (1000 + elapsed_ms, 2 + elapsed_ms);
            assert!(node.poll_timeout().is_some_and(|due_ms| due_ms > now_ms), "{now_ms}");
            let expected: &[u64] = if elapsed_ms % INTERVAL_MS == 0 { &[2, 3] } else { &[2] };
            assert_eq!(append(&mut node, now_ms, lsn), expected);
            node.handle_ack(node_id(2), FLOW, end(1, lsn));
        }
    }

    #[test]
    fn a_spare_follower_gets_the_last_append_of_a_series() {
        let mut node = leader();
        assert_eq!(append(&mut node, 1001, 3), [2]);
        node.handle_ack(node_id(2), FLOW, end(1, 3));
        // The driver reports the same end again when the leader's own write ends.
        assert!(append(&mut node, 1002, 3).is_empty());
        node.handle_timeout(1001 + LATE_MS);
        assert_eq!(receivers(&mut node, 3), [3]);
    }

    #[test]
    fn nothing_is_held_between_two_requests_for_a_handover() {
        let mut node = leader();
        node.suspend_pacing_for_handover(1000);
        node.suspend_pacing(1001);
        assert_eq!(append(&mut node, 1000 + REQUEST_INTERVAL_MS, 3), [2, 3]);
        assert_eq!(append(&mut node, 1001 + REQUEST_INTERVAL_MS, 4), [2, 3]);
    }

    /// PACING-2.
    #[test]
    fn nothing_is_held_while_clients_wait_for_all_replicas() {
        let mut node = leader();
        assert_eq!(append(&mut node, 1001, 3), [2]);
        node.suspend_pacing(1001);
        assert_eq!(receivers(&mut node, 3), [3]);
        assert_eq!(append(&mut node, 1002, 4), [2, 3]);
        assert_eq!(append(&mut node, 1001 + SUSPENSION_MS, 5), [2, 3]);
        assert_eq!(append(&mut node, 1002 + SUSPENSION_MS, 6), [2]);
    }
}
