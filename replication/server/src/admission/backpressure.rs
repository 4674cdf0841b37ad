//! Notices backlogs that grow, and limits the rate of appends while one of them puts data at risk.
//! No I/O or clock.
//!
//! A backlog is the bytes that background work has yet to process: parity, packing, compaction, or
//! the catch-up of a follower. While the backlog of a job is a risk, appends get the rate that the
//! job sustains, with a small correction that holds the backlog level. The limit stays while the
//! overload lasts, because the backlog would grow again without it. A follower has to catch up, so
//! appends get two thirds of its rate until it has.
//!
//! Invariants
//!  BACKPRESSURE-1. The limit changes gradually, and is never below [`FLOOR_BYTES_PER_SECOND`].
//!      Tests: `appends_slow_down_until_a_follower_has_caught_up`, `the_limit_has_a_floor`.
//!  BACKPRESSURE-2. Work without progress limits nothing, because that would not help it. Test:
//!      `only_progressing_work_at_risk_limits_appends`.
//!  BACKPRESSURE-3. Under a lasting overload, the rate of appends settles at the rate of the job.
//!      Test: `appends_settle_at_the_rate_of_the_job`.

use std::collections::BTreeMap;

/// The lowest limit.
const FLOOR_BYTES_PER_SECOND: u64 = 8 << 20;
/// With each sample, the limit changes by at most itself divided by this number.
const STEP_DIVISOR: u64 = 4;
/// A limit that is no longer needed rises step by step. It is removed when it reaches this multiple
/// of the rate of appends.
const UNUSED_FACTOR: u64 = 2;
/// The rate of the work is an average over about this time. Single samples vary much, because the
/// work completes whole segments.
const AVERAGE_MS: u64 = 30_000;
/// Appends make up the distance of a backlog from its goal over this time. It is long, so that one
/// segment hardly moves the limit, and so that a late effect of the limit causes no oscillation.
const CORRECTION_MS: u64 = 120_000;
/// A job has recovered when its backlog has stayed small for this time.
const RECOVERY_MS: u64 = 30_000;
/// A backlog that limits nothing is reported after this time. Until then, it may be a burst.
const BURST_MS_MAX: u64 = 60_000;
/// A follower with a shorter lag has caught up.
const CAUGHT_UP_BYTES: u64 = 64 << 20;

/// An append waits no longer than this, so that it does not time out.
const DELAY_US_MAX: u64 = 2_000_000;
/// If appends have stayed below the limit, later ones may use up to this much of the unused time.
const LATENESS_US_MAX: u64 = 10_000;

/// Background work that follows the appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Parity,
    Packing,
    Compaction,
    /// The catch-up of the node with this ID.
    CatchUp(u64),
}

impl Work {
    /// The work counts as stopped after this time without progress.
    fn stall_ms(self) -> u64 {
        match self {
            Work::Parity | Work::Packing | Work::Compaction => 30_000,
            Work::CatchUp(_) => 1000,
        }
    }

    /// A grown backlog limits appends only after this time. That of compaction jumps whenever a
    /// round begins, before the rate of the round is known.
    fn grace_ms(self) -> u64 {
        match self {
            Work::Compaction => 10_000,
            Work::Parity | Work::Packing | Work::CatchUp(_) => 0,
        }
    }
}

/// One measurement of a backlog.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    pub(crate) work: Work,
    pub(crate) waiting_bytes: u64,
    /// A running total of the bytes that the work has processed.
    pub(crate) done_bytes: u64,
    /// The backlog may grow by this much before the work counts as behind. At least two segments.
    pub(crate) tolerated_bytes: u64,
    /// Whether appends may be slowed for it.
    pub(crate) is_risk: bool,
}

/// How a backlog has developed.
#[derive(Clone, Copy, Debug)]
struct Trend {
    last: Backlog,
    /// The smallest backlog so far. Growth is measured from it.
    lowest_bytes: u64,
    done_bytes_per_second: u64,
    /// The time that this average covers.
    averaged_ms: u64,
    /// When the backlog was last not small.
    large_ms: u64,
    /// When the work last processed any bytes.
    progress_ms: Option<u64>,
    /// Since when the backlog has grown by more than is tolerated; `None` once it has recovered.
    behind_since_ms: Option<u64>,
    /// Growth from before the backlog became a risk is reported until the backlog is this small.
    reported_above_bytes: Option<u64>,
}

impl Trend {
    fn new(backlog: Backlog) -> Trend {
        Trend {
            last: backlog,
            lowest_bytes: backlog.waiting_bytes,
            done_bytes_per_second: 0,
            averaged_ms: 0,
            large_ms: 0,
            progress_ms: None,
            behind_since_ms: None,
            reported_above_bytes: None,
        }
    }

    /// Measures growth anew when a backlog becomes a risk, so that appends do not pay for the time
    /// when it was harmless.
    fn restart(&mut self, now_ms: u64, backlog: Backlog) {
        let small_bytes = self.lowest_bytes + self.last.tolerated_bytes / 2;
        let reported_above_bytes =
            self.reported_above_bytes.or(self.is_reported(now_ms).then_some(small_bytes));
        *self = Trend { reported_above_bytes, ..Trend::new(backlog) };
    }

    fn update(&mut self, now_ms: u64, elapsed_ms: u64, backlog: Backlog) {
        let done_bytes = backlog.done_bytes.saturating_sub(self.last.done_bytes);
        if done_bytes > 0 {
            self.progress_ms = Some(now_ms);
        }
        self.last = backlog;
        self.lowest_bytes = self.lowest_bytes.min(backlog.waiting_bytes);
        self.reported_above_bytes.take_if(|bytes| backlog.waiting_bytes <= *bytes);
        self.update_rate(done_bytes, elapsed_ms);

        if !self.is_small() {
            self.large_ms = now_ms;
        }
        let has_recovered = match backlog.work {
            Work::Parity | Work::Packing | Work::Compaction => {
                now_ms >= self.large_ms + RECOVERY_MS
            }
            Work::CatchUp(_) => self.is_small(),
        };
        let was_burst = self.is_small() && !self.is_behind(now_ms);
        if has_recovered || was_burst {
            self.behind_since_ms = None;
        } else if self.growth_bytes() > backlog.tolerated_bytes {
            self.behind_since_ms.get_or_insert(now_ms);
        }
    }

    /// Adds a sample to the average rate of the work. Work with a small backlog may have been idle,
    /// and so could do more than such a sample shows.
    fn update_rate(&mut self, done_bytes: u64, elapsed_ms: u64) {
        let earlier_bytes = self.done_bytes_per_second.saturating_mul(self.averaged_ms) / 1000;
        let total_ms = self.averaged_ms + elapsed_ms;
        let average = per_second(earlier_bytes.saturating_add(done_bytes), total_ms);
        if !self.is_small() {
            self.done_bytes_per_second = average;
            self.averaged_ms = total_ms.min(AVERAGE_MS);
        } else if self.behind_since_ms.is_some() {
            self.done_bytes_per_second = self.done_bytes_per_second.max(average);
        } else {
            self.averaged_ms = 0;
        }
    }

    fn growth_bytes(&self) -> u64 {
        self.last.waiting_bytes - self.lowest_bytes
    }

    fn is_small(&self) -> bool {
        match self.last.work {
            // This is at least one segment, so the one that the job is working on does not count.
            Work::Parity | Work::Packing | Work::Compaction => {
                self.growth_bytes() <= self.last.tolerated_bytes / 2
            }
            // The limit holds until the follower has caught up. If it ended earlier, the lag would
            // grow again each time, and the catch-up would never end.
            Work::CatchUp(_) => self.last.waiting_bytes < CAUGHT_UP_BYTES,
        }
    }

    /// The rate of appends that this backlog allows (BACKPRESSURE-3).
    fn target_bytes_per_second(&self) -> u64 {
        let draining_rate = self.done_bytes_per_second / 3 * 2;
        if matches!(self.last.work, Work::CatchUp(_)) {
            return draining_rate;
        }
        let goal_bytes = self.last.tolerated_bytes;
        let holding_rate = (self.done_bytes_per_second + per_second(goal_bytes, CORRECTION_MS))
            .saturating_sub(per_second(self.growth_bytes(), CORRECTION_MS));
        holding_rate.max(draining_rate)
    }

    /// Whether appends must slow down for this backlog: it is a risk, has grown too much, and its
    /// work still makes progress (BACKPRESSURE-2).
    fn limits_appends(&self, now_ms: u64) -> bool {
        self.last.is_risk && self.is_behind(now_ms) && self.is_progressing(now_ms)
    }

    fn is_behind(&self, now_ms: u64) -> bool {
        self.behind_since_ms.is_some_and(|ms| now_ms >= ms + self.last.work.grace_ms())
    }

    fn is_progressing(&self, now_ms: u64) -> bool {
        self.progress_ms.is_some_and(|progress_ms| now_ms < progress_ms + self.last.work.stall_ms())
    }

    /// Whether the status shows this backlog. It omits a follower without progress: the load is not
    /// the cause of that, and it is reported as a problem of its own.
    fn is_reported(&self, now_ms: u64) -> bool {
        let is_lasting = self.reported_above_bytes.is_some()
            || self.behind_since_ms.is_some_and(|ms| now_ms >= ms + BURST_MS_MAX);
        let is_stalled_follower =
            matches!(self.last.work, Work::CatchUp(_)) && !self.is_progressing(now_ms);
        self.limits_appends(now_ms) || (is_lasting && !is_stalled_follower)
    }
}

fn per_second(bytes: u64, elapsed_ms: u64) -> u64 {
    bytes.saturating_mul(1000) / elapsed_ms.max(1)
}

/// Watches the backlogs of one log.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    trends: BTreeMap<Work, Trend>,
    sampled_ms: u64,
    appended_bytes: u64,
    limit_bytes_per_second: Option<u64>,
    /// The time at which the appends so far would have ended at the allowed rate.
    paid_until_us: u64,
}

impl Backpressure {
    /// Updates the trends and the limit from all backlogs, and from the bytes that the log has
    /// written so far. Call it every few seconds.
    pub(crate) fn handle_sample(&mut self, now_ms: u64, appended_bytes: u64, backlogs: &[Backlog]) {
        let elapsed_ms = now_ms - std::mem::replace(&mut self.sampled_ms, now_ms);
        let earlier_bytes = std::mem::replace(&mut self.appended_bytes, appended_bytes);
        let append_rate = per_second(appended_bytes.saturating_sub(earlier_bytes), elapsed_ms);

        self.trends.retain(|work, _| backlogs.iter().any(|backlog| backlog.work == *work));
        for backlog in backlogs {
            let trend = self.trends.entry(backlog.work).or_insert_with(|| Trend::new(*backlog));
            if backlog.is_risk && !trend.last.is_risk {
                trend.restart(now_ms, *backlog);
            }
            trend.update(now_ms, elapsed_ms, *backlog);
        }

        let limiting = self.trends.values().filter(|trend| trend.limits_appends(now_ms));
        let target = limiting.map(Trend::target_bytes_per_second).min();
        self.limit_bytes_per_second = next_limit(self.limit_bytes_per_second, target, append_rate);
    }

    /// The bytes of records that clients may append in a second.
    pub(crate) fn limit_bytes_per_second(&self) -> Option<u64> {
        self.limit_bytes_per_second
    }

    /// The backlogs that an operator should know of.
    pub(crate) fn grown(&self) -> impl Iterator<Item = &Backlog> {
        let grown = self.trends.values().filter(|trend| trend.is_reported(self.sampled_ms));
        grown.map(|trend| &trend.last)
    }

    /// Counts an append, and returns how long it has to wait.
    pub(crate) fn delay_us(&mut self, now_us: u64, bytes: u64) -> u64 {
        let Some(rate) = self.limit_bytes_per_second else { return 0 };
        let start_us =
            self.paid_until_us.clamp(now_us.saturating_sub(LATENESS_US_MAX), now_us + DELAY_US_MAX);
        self.paid_until_us = start_us + bytes.saturating_mul(1_000_000) / rate;
        start_us.saturating_sub(now_us)
    }
}

/// Moves the limit one step so that `append_rate` approaches `target` (BACKPRESSURE-1). Without a
/// target, raises the limit until it can be removed. All are in bytes per second.
///
/// `target` and `append_rate` include the padding of batches, and the limit does not. So the limit
/// is scaled by `target / append_rate`, instead of being set to `target`.
fn next_limit(limit: Option<u64>, target: Option<u64>, append_rate: u64) -> Option<u64> {
    let present = limit.unwrap_or(append_rate);
    let step = present / STEP_DIVISOR;
    let Some(target) = target else {
        return limit.map(|_| present + step).filter(|next| *next < UNUSED_FACTOR * append_rate);
    };
    let per_mille = target.saturating_mul(1000) / append_rate.max(1);
    let wanted = (present / 1000).saturating_mul(per_mille).min(present.max(target));
    Some(wanted.clamp(present - step, present + step).max(FLOOR_BYTES_PER_SECOND))
}

#[cfg(test)]
mod tests;
