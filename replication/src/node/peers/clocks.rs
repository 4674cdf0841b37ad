//! The clocks of the nodes, and the date of records.
//!
//! Each node tells its wall clock to the others when they connect, and every [`TELL_INTERVAL`].
//! Records are dated by the system's clock, unless it differs from most clocks by more than
//! [`DIFFERENCE_MAX_MS`]. Then the others' time counts. If one half of the clocks differs from the
//! other half, the half counts that is nearer to the time on which all nodes last agreed, or to the
//! newest record.
//!
//! Invariants
//!  K1. A clock that differs from most clocks dates no records.
//!      test `most_clocks_date_records`
//!  K2. If all clocks agree, they count, whatever they did before.
//!      test `clocks_that_jump_together_count`
//!  K3. The clock of a single node counts [`JUMP_MS`] after a jump, so that a short jump dates no
//!      records.
//!                                                                          test
//!                                                                          `a_short_jump_dates_no_records`
//!
//! Units: milliseconds. A clock is stored as its distance from the running clock of this node,
//! which never jumps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::driver::event_loop::Clock;
use crate::events::{Event, EventKind, now_ms as system_ms};
use crate::node::{LocalNode, Log};
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;

const TELL_INTERVAL: Duration = Duration::from_secs(5);
const DIFFERENCE_MAX_MS: u64 = 10_000;
const JUMP_MS: u64 = 10_000;

/// See the module documentation.
pub(crate) struct Clocks {
    running: Clock,
    /// The clock that dates records.
    agreed: AtomicI64,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    own: i64,
    others: BTreeMap<NodeId, i64>,
    /// The clock that all nodes had last, or the date of the newest record when the log was opened.
    trusted: Option<i64>,
    /// The clock that dates records.
    agreed: i64,
    /// When the clock of a single node jumped.
    jumped_ms: Option<u64>,
    /// Nodes whose difference was reported.
    reported: BTreeSet<NodeId>,
}

impl Known {
    /// Updates the clock that dates records. `own` is the system's clock at `running_ms`.
    fn update(&mut self, own: i64, running_ms: u64) {
        self.own = own;
        let agreed = self.most();
        let has_jumped = self.others.is_empty() && differs(agreed, self.agreed);
        self.jumped_ms = has_jumped.then(|| self.jumped_ms.unwrap_or(running_ms));
        if self.jumped_ms.is_none_or(|jumped_ms| running_ms >= jumped_ms + JUMP_MS) {
            self.agreed = agreed;
            self.jumped_ms = None;
        }
    }

    /// The clock on which most nodes agree.
    fn most(&mut self) -> i64 {
        let mut all: Vec<i64> = self.others.values().copied().chain([self.own]).collect();
        all.sort_unstable();
        if all.len() > 1 && !differs(all[0], all[all.len() - 1]) {
            self.trusted = Some(self.own);
        }
        let low = all[(all.len() - 1) / 2];
        let high = all[all.len() / 2];
        let most = match self.trusted {
            Some(trusted) if differs(low, high) => {
                if trusted.abs_diff(low) <= trusted.abs_diff(high) { low } else { high }
            }
            _ => self.own.clamp(low, high),
        };
        if differs(self.own, most) { most } else { self.own }
    }

    /// Clocks that differ from most, each reported once: the node, and how far it is ahead.
    fn unreported(&mut self, own: NodeId) -> Vec<(NodeId, i64)> {
        let all = self.others.iter().map(|(node, clock)| (*node, *clock)).chain([(own, self.own)]);
        let off = all.filter(|(_, clock)| !self.others.is_empty() && differs(*clock, self.agreed));
        let off: BTreeMap<NodeId, i64> =
            off.map(|(node, clock)| (node, clock.saturating_sub(self.agreed))).collect();
        let reported = std::mem::replace(&mut self.reported, off.keys().copied().collect());
        off.into_iter().filter(|(node, _)| !reported.contains(node)).collect()
    }
}

fn differs(one: i64, other: i64) -> bool {
    one.abs_diff(other) > DIFFERENCE_MAX_MS
}

impl Clocks {
    pub(in crate::node) fn new() -> Arc<Clocks> {
        let running = Clock::start();
        let known = Mutex::new(Known::default());
        let clocks = Clocks { running, agreed: AtomicI64::new(0), known };
        let own = clocks.distance(system_ms());
        (clocks.known.lock().agreed, clocks.known.lock().own) = (own, own);
        clocks.agreed.store(own, Ordering::Relaxed);
        Arc::new(clocks)
    }

    /// A wall clock that shows `time_ms` now.
    fn distance(&self, time_ms: u64) -> i64 {
        let running_ms = i64::try_from(self.running.now_ms()).unwrap_or(i64::MAX);
        // A clock of another node may show anything.
        i64::try_from(time_ms).unwrap_or(i64::MAX).saturating_sub(running_ms)
    }

    /// The date for records of this moment.
    pub(crate) fn now_ms(&self) -> u64 {
        let system_ms = system_ms();
        let agreed = self.agreed.load(Ordering::Relaxed);
        if differs(self.distance(system_ms), agreed) {
            self.running.now_ms().saturating_add_signed(agreed)
        } else {
            system_ms
        }
    }

    /// A node told its clock.
    pub(in crate::node) fn note(&self, node: NodeId, time_ms: u64) {
        let clock = self.distance(time_ms);
        self.known.lock().others.insert(node, clock);
        self.update();
    }

    /// The log was opened. `time_ms` is the date of its newest record, or 0.
    pub(in crate::node) fn note_log(&self, time_ms: u64) {
        self.known.lock().trusted = (time_ms > 0).then(|| self.distance(time_ms));
    }

    fn update(&self) {
        let own = self.distance(system_ms());
        let mut known = self.known.lock();
        known.update(own, self.running.now_ms());
        self.agreed.store(known.agreed, Ordering::Relaxed);
    }

    /// How far the system's clock is ahead of that of most nodes.
    pub(in crate::node) fn ahead_ms(&self) -> i64 {
        self.distance(system_ms()).saturating_sub(self.agreed.load(Ordering::Relaxed))
    }

    /// This node's clock, for the others.
    pub(in crate::node) fn message() -> Message {
        Message::Clock { time_ms: system_ms() }
    }
}

/// Starts the task that compares the clocks.
pub(in crate::node) fn spawn(node: &Arc<LocalNode>) {
    let node = Arc::clone(node);
    tokio::spawn(async move {
        let site = &node.site;
        let mut ending = site.ending.subscribe();
        let mut are_dates_ahead = false;
        while tokio::time::timeout(TELL_INTERVAL, ending.wait_for(|ending| *ending)).await.is_err()
        {
            site.peers.broadcast(&Clocks::message());
            let clocks = &site.peers.clocks;
            clocks.update();
            let unreported = clocks.known.lock().unreported(site.config.node);
            for (other, ahead_ms) in unreported {
                let field = if ahead_ms > 0 { "ahead_ms" } else { "behind_ms" };
                let event = Event::new(EventKind::ClockDiffers).node(other);
                site.event_sink.emit(event.number(field, ahead_ms.unsigned_abs()));
            }
            let ahead_ms = node.log().map_or(0, |log| log.dates_ahead_ms());
            if ahead_ms > DIFFERENCE_MAX_MS && !are_dates_ahead {
                let event = Event::new(EventKind::DatesAhead).number("ahead_ms", ahead_ms);
                site.event_sink.emit(event);
            }
            are_dates_ahead = ahead_ms > DIFFERENCE_MAX_MS;
        }
    });
}

impl Log {
    /// How far the newest record is dated ahead of now.
    pub(in crate::node) fn dates_ahead_ms(&self) -> u64 {
        let newest_ms = self.engine().newest_time_ms();
        newest_ms.saturating_sub(self.site.peers.clocks.now_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600 * 1000;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    fn known(others: &[i64], trusted: Option<i64>) -> Known {
        let others = (2..).map(node).zip(others.iter().copied()).collect();
        Known { others, trusted, ..Known::default() }
    }

    #[test]
    fn most_clocks_date_records() {
        for (own, others, log, expected) in [
            (400 * DAY, &[0, 7][..], None, 7),
            (-400 * DAY, &[0, 7], None, 0),
            (9, &[0, 400 * DAY], None, 9),
            (9, &[0, -400 * DAY], None, 9),
            // One of two differs.
            (400 * DAY, &[7], Some(-DAY), 7),
            (9, &[400 * DAY], Some(-DAY), 9),
            (-400 * DAY, &[7], Some(-DAY), 7),
            (400 * DAY, &[7], None, 400 * DAY),
            (400 * DAY, &[0, 0, 400 * DAY], Some(-DAY), 0),
        ] {
            let mut known = known(others, log);
            known.update(own, 0);
            assert_eq!(known.agreed, expected, "{own} {others:?} {log:?}");
        }
    }

    #[test]
    fn clocks_that_jump_together_count() {
        let mut known = known(&[400 * DAY, 400 * DAY], Some(0));
        known.update(400 * DAY + 5, 0);
        assert_eq!(known.agreed, 400 * DAY + 5);
        assert_eq!(known.unreported(node(1)), []);
    }

    #[test]
    fn of_two_clocks_the_one_that_jumped_is_wrong() {
        let mut known = known(&[0], None);
        known.update(5, 0);
        known.update(400 * DAY, 0);
        assert_eq!(known.agreed, 0);
        known.update(5, 0);
        known.others.insert(node(2), 400 * DAY);
        known.update(5, 0);
        assert_eq!(known.agreed, 5);
    }

    #[test]
    fn a_short_jump_dates_no_records() {
        let mut known = known(&[], None);
        for (own, running_ms, expected) in [
            (5, 0, 5),
            (DAY, 1000, 5),
            (6, 2000, 6),
            (DAY, 3000, 6),
            (DAY, 3000 + JUMP_MS - 1, 6),
            (DAY, 3000 + JUMP_MS, DAY),
        ] {
            known.update(own, running_ms);
            assert_eq!(known.agreed, expected, "at {running_ms}");
        }
    }

    #[test]
    fn a_clock_that_differs_is_reported_once() {
        let mut known = known(&[0, -DAY], None);
        for expected in [&[(node(3), -DAY - 5)][..], &[]] {
            known.update(5, 0);
            assert_eq!(known.unreported(node(1)), expected);
        }
        known.others.insert(node(3), 0);
        assert_eq!(known.unreported(node(1)), []);
        known.others.insert(node(3), DAY);
        assert_eq!(known.unreported(node(1)), [(node(3), DAY - 5)]);
    }
}
