//! Decides how far the wall clock is trusted when streams and their records expire.
//!
//! A state machine without I/O: the caller reads the clocks. A wall clock that leaps ahead by more
//! than `CLOCK_JUMP_MAX_MS` has jumped, and is not believed at once (see `clock_jumps`). An age or
//! deadline from before the jump is measured by a clock that catches up slowly. One from after the
//! jump is measured by a new clock, so that a lease still ends on time.
//!
//! Bounds: [`JUMPS_MAX`] jumps are remembered. An interval that began after a forgotten jump is
//! measured as if it began before that jump.

use crate::Lsn;
use crate::clock_jumps::{CLOCK_JUMP_MAX_MS, catch_up_limit_ms, trusted_time_ms};

/// The maximum number of jumps that are remembered.
const JUMPS_MAX: usize = 32;
/// The margin for the error of a reading. The wall clock and the monotonic clock are read one after
/// the other, and the thread may be descheduled in between.
const READING_ERROR_MS: u64 = 60_000;

/// The clocks at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::streams) struct ClockReading {
    /// Records that are appended after this reading have at least this LSN.
    pub(in crate::streams) end_lsn: Lsn,
    /// The timestamp of the newest record.
    pub(in crate::streams) newest_ms: u64,
    pub(in crate::streams) wall_ms: u64,
    /// `Disk::elapsed_ms`, which never jumps.
    pub(in crate::streams) elapsed_ms: u64,
}

/// Follows the wall clock, but never backward, and at most twice as fast as time passes.
#[derive(Clone, Copy, Debug, Default)]
struct SteadyClock {
    time_ms: u64,
}

impl SteadyClock {
    fn advance(&mut self, wall_ms: u64, delta_ms: u64) {
        self.time_ms = wall_ms.clamp(self.time_ms, catch_up_limit_ms(self.time_ms, delta_ms));
    }

    /// The latest wall-clock time that is still trusted. A later time counts as a jump.
    fn limit_ms(self) -> u64 {
        self.time_ms.saturating_add(CLOCK_JUMP_MAX_MS)
    }
}

/// A forward jump of the wall clock that [`TrustedClock::steady`] has not caught up with.
#[derive(Clone, Copy, Debug)]
struct Jump {
    /// No record that was appended after the jump has a lower LSN.
    from_lsn: Lsn,
    /// A lower bound for the timestamps of the records that were appended after the jump.
    from_ms: u64,
    /// A clock that started at the time which the wall clock showed after the jump.
    clock: SteadyClock,
}

/// For the records with a timestamp from `from_ms` on, the trusted present time is `now_ms`.
#[derive(Clone, Copy, Debug)]
pub(in crate::streams) struct Period {
    pub(in crate::streams) from_ms: u64,
    pub(in crate::streams) now_ms: u64,
}

/// A wall clock that distrusts forward jumps. Its methods report the state at the last reading.
#[derive(Clone, Debug, Default)]
pub(in crate::streams) struct TrustedClock {
    last: Option<ClockReading>,
    /// When the timestamp of the newest record was first seen, by `Disk::elapsed_ms`.
    newest_seen_ms: u64,
    /// Since when this process serves the log, by `Disk::elapsed_ms`.
    serving_since_ms: Option<u64>,
    /// Started when the log was opened, and not reset by any jump.
    steady: SteadyClock,
    /// Oldest first.
    jumps: Vec<Jump>,
}

impl TrustedClock {
    /// Restarts [`TrustedClock::served_ms`] at the next reading. Earlier jumps are still
    /// remembered.
    pub(in crate::streams) fn begin_serving(&mut self) {
        self.serving_since_ms = None;
    }

    /// Advances all clocks to `reading`, and detects a new jump.
    pub(in crate::streams) fn handle_reading(&mut self, reading: ClockReading) {
        let last = self.last.unwrap_or(reading);
        // Ignore a stale reading: another thread may have delivered a newer one first.
        let Some(delta_ms) = reading.elapsed_ms.checked_sub(last.elapsed_ms) else { return };
        if self.last.is_none() {
            // Start no earlier than the newest record, in case the wall clock is temporarily
            // behind.
            self.steady.time_ms = reading.wall_ms.max(reading.newest_ms);
        }
        if self.serving_since_ms.is_none() || reading.newest_ms != last.newest_ms {
            self.newest_seen_ms = reading.elapsed_ms;
        }
        self.serving_since_ms.get_or_insert(reading.elapsed_ms);
        self.last = Some(reading);

        self.steady.advance(reading.wall_ms, delta_ms);
        for jump in &mut self.jumps {
            jump.clock.advance(reading.wall_ms, delta_ms);
        }
        self.forget_settled_jumps(reading.wall_ms);

        let latest_jump_clock = self.jumps.last().map_or(self.steady, |jump| jump.clock);
        if reading.wall_ms > latest_jump_clock.limit_ms() {
            if self.jumps.len() == JUMPS_MAX {
                self.jumps.remove(0);
            }
            self.jumps.push(Jump {
                from_lsn: last.end_lsn,
                from_ms: reading.wall_ms.saturating_sub(delta_ms.saturating_add(READING_ERROR_MS)),
                clock: SteadyClock { time_ms: reading.wall_ms },
            });
        }
    }

    /// Forgets the jumps that the steady clock has caught up with, and those that were corrected.
    fn forget_settled_jumps(&mut self, wall_ms: u64) {
        let steady_ms = self.steady.time_ms;
        self.jumps.retain(|jump| {
            let is_caught_up = steady_ms >= jump.clock.time_ms;
            let is_corrected = wall_ms.saturating_add(CLOCK_JUMP_MAX_MS) < jump.clock.time_ms;
            !is_caught_up && !is_corrected
        });
    }

    /// How long this process has been serving the log, on the monotonic clock.
    pub(in crate::streams) fn served_ms(&self) -> u64 {
        let elapsed_ms = self.last.unwrap_or_default().elapsed_ms;
        elapsed_ms.saturating_sub(self.serving_since_ms.unwrap_or(elapsed_ms))
    }

    /// Whether a deadline has passed. `set_lsn` is the record that set the deadline.
    pub(in crate::streams) fn has_passed(&self, deadline_ms: u64, set_lsn: Lsn) -> bool {
        // Find the last jump before the deadline was set. The LSN alone cannot decide that, because
        // `from_lsn` is only a lower bound. But deadlines in the past are rejected, so a deadline
        // that lies before the target of a jump must have been set before that jump.
        let preceding_jump =
            self.jumps.iter().rfind(|jump| jump.from_lsn <= set_lsn && jump.from_ms < deadline_ms);
        let clock = preceding_jump.map_or(self.steady, |jump| jump.clock);
        deadline_ms <= self.now_ms().min(clock.limit_ms())
    }

    /// The trusted current time for each period. The first period covers all records, and each
    /// further period covers the records that were appended after one jump.
    pub(in crate::streams) fn periods(&self) -> Vec<Period> {
        let now_ms = self.now_ms();
        let mut periods = vec![Period { from_ms: 0, now_ms: now_ms.min(self.steady.limit_ms()) }];
        for jump in &self.jumps {
            let now_ms = now_ms.min(jump.clock.limit_ms());
            periods.push(Period { from_ms: jump.from_ms, now_ms });
        }
        periods
    }

    /// The trusted time, counted from the timestamp of the newest record. Unlike the steady clocks,
    /// this limit outlasts a restart.
    fn now_ms(&self) -> u64 {
        let last = self.last.unwrap_or_default();
        let delta_ms = last.elapsed_ms.saturating_sub(self.newest_seen_ms);
        trusted_time_ms(last.wall_ms, last.newest_ms, delta_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = CLOCK_JUMP_MAX_MS;
    const DAY: u64 = 24 * HOUR;
    const START: u64 = 1000 * DAY;

    /// A machine whose log gets a record before each reading.
    struct Machine {
        clock: TrustedClock,
        reading: ClockReading,
    }

    impl Machine {
        fn new() -> Machine {
            let reading = ClockReading { end_lsn: Lsn::FIRST, ..ClockReading::default() };
            let mut machine = Machine { clock: TrustedClock::default(), reading };
            machine.set_wall(START);
            machine
        }

        fn set_wall(&mut self, wall_ms: u64) {
            self.reading.wall_ms = wall_ms;
            self.pass(0);
        }

        /// Returns the LSN of the new record.
        fn pass(&mut self, time_ms: u64) -> Lsn {
            let lsn = self.reading.end_lsn;
            self.reading.end_lsn = lsn.next();
            self.reading.wall_ms += time_ms;
            self.reading.elapsed_ms += time_ms;
            self.reading.newest_ms = self.reading.newest_ms.max(self.reading.wall_ms);
            self.clock.handle_reading(self.reading);
            lsn
        }
    }

    #[test]
    fn a_clock_that_jumps_removes_nothing() {
        let mut clock = TrustedClock::default();
        let mut now_ms = |newest_ms, wall_ms, elapsed_ms| {
            let end_lsn = Lsn::FIRST;
            clock.handle_reading(ClockReading { end_lsn, newest_ms, wall_ms, elapsed_ms });
            clock.now_ms()
        };
        assert_eq!(now_ms(START, START + 5, 10), START + 5);
        assert_eq!(now_ms(START, START + DAY, 10), START + HOUR);
        // After a weekend without power it catches up.
        assert_eq!(now_ms(START, START + DAY, 10 + 2 * HOUR), START + 5 * HOUR);
        assert_eq!(now_ms(START, START + DAY, 10 + DAY), START + DAY);
        assert_eq!(now_ms(START + DAY, START + DAY, 10 + DAY), START + DAY);
    }

    #[test]
    fn each_jump_protects_the_deadlines_before_it() {
        let mut machine = Machine::new();
        let first_lsn = machine.pass(1000);
        machine.set_wall(START + 10 * DAY);
        let second_lsn = machine.pass(1000);
        machine.set_wall(START + 20 * DAY);
        let third_lsn = machine.pass(1000);
        machine.pass(2 * HOUR);
        assert!(!machine.clock.has_passed(START + 2 * DAY, first_lsn));
        assert!(!machine.clock.has_passed(START + 20 * DAY + HOUR, first_lsn));
        assert!(machine.clock.has_passed(START + 10 * DAY + HOUR, second_lsn));
        assert!(!machine.clock.has_passed(START + 12 * DAY, second_lsn));
        assert!(machine.clock.has_passed(START + 20 * DAY + HOUR, third_lsn));
        assert!(!machine.clock.has_passed(START + 20 * DAY + 3 * HOUR, third_lsn));
        machine.pass(20 * DAY);
        assert!(machine.clock.has_passed(START + 40 * DAY, first_lsn));
        assert_eq!(machine.clock.periods().len(), 1, "the clock has caught up");
    }

    #[test]
    fn a_jump_that_was_corrected_does_not_excuse_the_next_one() {
        let mut machine = Machine::new();
        machine.set_wall(START + 400 * DAY);
        machine.set_wall(START);
        let set_lsn = machine.pass(1000);
        machine.set_wall(START + 400 * DAY);
        machine.pass(2 * HOUR);
        assert!(!machine.clock.has_passed(START + 400 * DAY + HOUR, set_lsn));
    }
}
