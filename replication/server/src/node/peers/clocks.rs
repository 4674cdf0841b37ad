//! Compares the clocks of the nodes, and decides which clock timestamps the records.
//!
//! Each node sends its wall clock to the others when they connect, and every [`SEND_INTERVAL`].
//! Records get their timestamps from the local system clock, unless it differs from the majority by
//! more than [`DIFFERENCE_MAX_MS`]. In that case the time of the majority is used. If the clocks
//! are split into two equal halves, the tie goes to the half that is closer to the clock on which
//! all nodes last agreed. If they have never agreed, the timestamp of the newest record is used
//! instead.
//!
//! Invariants
//!  CLOCKS-1. A clock that differs from the majority timestamps no records. Test:
//!      `most_clocks_date_records`.
//!  CLOCKS-2. If all clocks agree, they are used, whatever they showed before. Test:
//!      `clocks_that_jump_together_count`.
//!  CLOCKS-3. A node without peers follows a jump of its clock only after [`JUMP_DELAY_MS`], so
//!            that a short-lived jump does not affect timestamps. Test:
//!            `a_short_jump_dates_no_records`.
//!
//! Units: a wall clock is stored as its offset: its time minus the time of the monotonic clock of
//! this node, in milliseconds. An offset stays the same until its clock jumps.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use cairnlog_backup::has_log;
use cairnlog_datadir::dates_ahead::{NotedDates, SKEW_MS_MAX};
use cairnlog_datadir::wall_clock::{now_ms as system_ms, utc};
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::driver::clock::Clock;
use crate::events::{Event, EventKind};
use crate::node::{LocalNode, NodeContext};

const SEND_INTERVAL: Duration = Duration::from_secs(5);
/// Two clocks agree if they differ by no more than this.
const DIFFERENCE_MAX_MS: u64 = SKEW_MS_MAX;
/// A single node follows a jump of its clock after this time.
const JUMP_DELAY_MS: u64 = 10_000;

/// The clocks of all nodes, as this node knows them.
pub(crate) struct Clocks {
    monotonic: Clock,
    /// A copy of [`ClockOffsets::agreed`], which each batch reads without the lock.
    agreed: AtomicI64,
    offsets: Mutex<ClockOffsets>,
    /// The periods in which records had timestamps in the future, because a clock was ahead. A copy
    /// of the file in the log's directory.
    noted_dates: Mutex<NotedDates>,
}

#[derive(Debug, Default)]
struct ClockOffsets {
    /// The clock of this system.
    own: i64,
    others: BTreeMap<NodeId, i64>,
    /// The last clock on which all nodes agreed. Initially derived from the timestamp of the newest
    /// record.
    trusted: Option<i64>,
    /// The clock that timestamps records.
    agreed: i64,
    /// The monotonic time at which the clock of a single node jumped. `None` once the node has
    /// followed the jump.
    jumped_ms: Option<u64>,
    /// The nodes whose clock skew has been reported.
    reported: BTreeSet<NodeId>,
}

impl ClockOffsets {
    /// Updates the clock that timestamps records. `own` is the clock of this system at
    /// `monotonic_ms`.
    fn update(&mut self, own: i64, monotonic_ms: u64) {
        self.own = own;
        let majority = self.update_trusted_and_find_majority();
        let has_jumped_alone = self.others.is_empty() && differs(majority, self.agreed);
        if has_jumped_alone {
            let jumped_ms = *self.jumped_ms.get_or_insert(monotonic_ms);
            if monotonic_ms < jumped_ms + JUMP_DELAY_MS {
                return;
            }
        }
        self.agreed = majority;
        self.jumped_ms = None;
    }

    /// The clock on which most nodes agree. If the local clock is part of that majority, returns
    /// the local clock. Also updates `trusted`.
    fn update_trusted_and_find_majority(&mut self) -> i64 {
        let mut sorted: Vec<i64> = self.others.values().copied().chain([self.own]).collect();
        sorted.sort_unstable();
        let count = sorted.len();
        if count > 1 && !differs(sorted[0], sorted[count - 1]) {
            self.trusted = Some(self.own);
        }

        // With an odd count, both are the same clock.
        let low_median = sorted[(count - 1) / 2];
        let high_median = sorted[count / 2];
        let median = match self.trusted {
            Some(trusted) if differs(low_median, high_median) => {
                let is_low_nearer = trusted.abs_diff(low_median) <= trusted.abs_diff(high_median);
                if is_low_nearer { low_median } else { high_median }
            }
            // The medians agree, or nothing breaks the tie: use the value between them that is
            // closest to the local clock.
            _ => self.own.clamp(low_median, high_median),
        };
        if differs(self.own, median) { median } else { self.own }
    }

    /// Returns the nodes whose clocks have begun to differ from most clocks since the last call,
    /// each with the milliseconds by which it is ahead.
    fn take_newly_skewed(&mut self, this_node: NodeId) -> Vec<(NodeId, i64)> {
        let mut wrong = BTreeMap::new();
        if !self.others.is_empty() {
            for (node, offset) in self.others.iter().chain([(&this_node, &self.own)]) {
                if differs(*offset, self.agreed) {
                    wrong.insert(*node, offset.saturating_sub(self.agreed));
                }
            }
        }
        let reported = std::mem::replace(&mut self.reported, wrong.keys().copied().collect());
        wrong.into_iter().filter(|(node, _)| !reported.contains(node)).collect()
    }
}

/// Whether two clock offsets are too far apart to count as the same time.
fn differs(a: i64, b: i64) -> bool {
    a.abs_diff(b) > DIFFERENCE_MAX_MS
}

/// The offset of a wall clock that shows `time_ms` now.
fn offset_of(monotonic: &Clock, time_ms: u64) -> i64 {
    let monotonic_ms = i64::try_from(monotonic.now_ms()).unwrap_or(i64::MAX);
    // Saturate, because a peer may send an arbitrary time.
    i64::try_from(time_ms).unwrap_or(i64::MAX).saturating_sub(monotonic_ms)
}

impl Clocks {
    pub(super) fn new() -> Arc<Clocks> {
        let monotonic = Clock::start();
        let own = offset_of(&monotonic, system_ms());
        let offsets = ClockOffsets { own, agreed: own, ..ClockOffsets::default() };
        Arc::new(Clocks {
            monotonic,
            agreed: AtomicI64::new(own),
            offsets: Mutex::new(offsets),
            noted_dates: Mutex::default(),
        })
    }

    /// The periods in which this node has seen records that were dated ahead.
    pub(crate) fn noted_dates(&self) -> NotedDates {
        self.noted_dates.lock().clone()
    }

    /// The time for records that are appended now.
    pub(crate) fn now_ms(&self) -> u64 {
        let system_ms = system_ms();
        let agreed = self.agreed.load(Ordering::Relaxed);
        if differs(offset_of(&self.monotonic, system_ms), agreed) {
            self.monotonic.now_ms().saturating_add_signed(agreed)
        } else {
            system_ms
        }
    }

    /// Stores the wall clock that another node has sent.
    pub(super) fn set_peer_clock(&self, node: NodeId, time_ms: u64) {
        let offset = offset_of(&self.monotonic, time_ms);
        self.offsets.lock().others.insert(node, offset);
        self.update();
    }

    /// Uses the timestamp of the newest record of a log that was just opened to break ties between
    /// clocks. `time_ms` is 0 if the log has no records.
    pub(in crate::node) fn trust_newest_record_time(&self, time_ms: u64) {
        self.offsets.lock().trusted = (time_ms > 0).then(|| offset_of(&self.monotonic, time_ms));
    }

    fn update(&self) {
        let own = offset_of(&self.monotonic, system_ms());
        let mut offsets = self.offsets.lock();
        offsets.update(own, self.monotonic.now_ms());
        self.agreed.store(offsets.agreed, Ordering::Relaxed);
    }

    /// How far the clock of this system is ahead of the majority.
    pub(in crate::node) fn ahead_ms(&self) -> i64 {
        offset_of(&self.monotonic, system_ms()).saturating_sub(self.agreed.load(Ordering::Relaxed))
    }

    /// The message that sends the clock of this system to another node.
    pub(super) fn message() -> Message {
        Message::Clock { time_ms: system_ms() }
    }
}

/// Starts the task that exchanges and compares the clocks, until the node shuts down.
pub(in crate::node) fn spawn(node: &Arc<LocalNode>) {
    let node = Arc::clone(node);
    tokio::spawn(async move {
        let context = &node.context;
        let mut ending = context.ending.subscribe();
        let directory = context.config.directory.clone();
        if let Ok(Ok(noted)) = spawn_blocking(move || NotedDates::load(&directory)).await {
            *context.peers.clocks.noted_dates.lock() = noted;
        }
        let mut were_timestamps_ahead = false;
        // The timeout serves as a sleep that a shutdown interrupts.
        while timeout(SEND_INTERVAL, ending.wait_for(|ending| *ending)).await.is_err() {
            context.peers.broadcast(&Clocks::message());
            context.peers.clocks.update();
            report_clock_skew(context);

            let ahead_ms =
                node.log().map_or(0, |log| context.peers.clocks.dates_ahead_ms(log.engine()));
            let are_timestamps_ahead = ahead_ms > DIFFERENCE_MAX_MS;
            if are_timestamps_ahead && !were_timestamps_ahead {
                context
                    .event_sink
                    .emit(Event::new(EventKind::DatesAhead).number("ahead_ms", ahead_ms));
            }
            were_timestamps_ahead = are_timestamps_ahead;
            if are_timestamps_ahead && let Some(log) = node.log() {
                // After a failure, the next round tries again.
                let noted = log.run_blocking(|log| {
                    let directory = &log.context.config.directory;
                    log.context.peers.clocks.note_dates_ahead(log.engine(), directory)
                });
                let _ = noted.await;
            }
        }
    });
}

fn report_clock_skew(context: &NodeContext) {
    let unreported = context.peers.clocks.offsets.lock().take_newly_skewed(context.config.node);
    for (node, ahead_ms) in unreported {
        let field = if ahead_ms > 0 { "ahead_ms" } else { "behind_ms" };
        let event = Event::new(EventKind::ClockDiffers).node(node);
        context.event_sink.emit(event.number(field, ahead_ms.unsigned_abs()));
    }
}

/// The dates of the records in the engine's log.
impl Clocks {
    /// How far the time of the newest record is ahead of the current time.
    pub(in crate::node) fn dates_ahead_ms(&self, log: &cairnlog_engine::Log) -> u64 {
        log.newest_time_ms().saturating_sub(self.now_ms())
    }

    /// Adds the date of the newest record to the notes in the log's directory.
    fn note_dates_ahead(&self, log: &cairnlog_engine::Log, directory: &Path) -> io::Result<()> {
        // If the directory was emptied or its disk unmounted, do not create a file in it.
        if !has_log(directory) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut noted = NotedDates::load(directory)?;
        noted.note(log.newest_time_ms(), self.now_ms());
        self.noted_dates.lock().clone_from(&noted);
        noted.save(directory)
    }

    /// A warning for operators while the newest record has a timestamp in the future.
    pub(in crate::node) fn dates_ahead_because(
        &self,
        log: &cairnlog_engine::Log,
    ) -> Option<String> {
        (self.dates_ahead_ms(log) > DIFFERENCE_MAX_MS).then(|| {
            format!(
                "new records are dated {}, because the clock was ahead, or is behind now. Until \
                 then, a time cannot select them: check the clock, and use LSNs for restores and \
                 rollbacks",
                utc(log.newest_time_ms())
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600 * 1000;

    fn node(number: u64) -> NodeId {
        NodeId::new(number).expect("not 0")
    }

    fn offsets(others: &[i64], trusted: Option<i64>) -> ClockOffsets {
        let others = (2..).map(node).zip(others.iter().copied()).collect();
        ClockOffsets { others, trusted, ..ClockOffsets::default() }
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
            let mut offsets = offsets(others, log);
            offsets.update(own, 0);
            assert_eq!(offsets.agreed, expected, "{own} {others:?} {log:?}");
        }
    }

    #[test]
    fn clocks_that_jump_together_count() {
        let mut offsets = offsets(&[400 * DAY, 400 * DAY], Some(0));
        offsets.update(400 * DAY + 5, 0);
        assert_eq!(offsets.agreed, 400 * DAY + 5);
        assert_eq!(offsets.take_newly_skewed(node(1)), []);
    }

    #[test]
    fn of_two_clocks_the_one_that_jumped_is_wrong() {
        let mut offsets = offsets(&[0], None);
        offsets.update(5, 0);
        offsets.update(400 * DAY, 0);
        assert_eq!(offsets.agreed, 0);
        offsets.update(5, 0);
        offsets.others.insert(node(2), 400 * DAY);
        offsets.update(5, 0);
        assert_eq!(offsets.agreed, 5);
    }

    #[test]
    fn a_short_jump_dates_no_records() {
        let mut offsets = offsets(&[], None);
        for (own, monotonic_ms, expected) in [
            (5, 0, 5),
            (DAY, 1000, 5),
            (6, 2000, 6),
            (DAY, 3000, 6),
            (DAY, 3000 + JUMP_DELAY_MS - 1, 6),
            (DAY, 3000 + JUMP_DELAY_MS, DAY),
        ] {
            offsets.update(own, monotonic_ms);
            assert_eq!(offsets.agreed, expected, "at {monotonic_ms}");
        }
    }

    #[test]
    fn a_clock_that_differs_is_reported_once() {
        let mut offsets = offsets(&[0, -DAY], None);
        for expected in [&[(node(3), -DAY - 5)][..], &[]] {
            offsets.update(5, 0);
            assert_eq!(offsets.take_newly_skewed(node(1)), expected);
        }
        offsets.others.insert(node(3), 0);
        assert_eq!(offsets.take_newly_skewed(node(1)), []);
        offsets.others.insert(node(3), DAY);
        assert_eq!(offsets.take_newly_skewed(node(1)), [(node(3), DAY - 5)]);
    }
}
