//! The rule by which the retention of logs and the expiry of streams distrust the wall clock.
//!
//! When the wall clock jumps ahead, either it is wrong or the machine was off, and the two cases
//! are indistinguishable. So the trusted time advances at most twice as fast as the monotonic
//! clock, with a tolerance of one hour. A wrong clock then removes little, and a right one is
//! caught up with.

/// The largest forward jump of the wall clock that is trusted at once.
pub(crate) const CLOCK_JUMP_MAX_MS: u64 = 3600 * 1000;

/// How far a trusted time may advance from `start_ms` while `passed_ms` pass on the monotonic
/// clock, without the tolerance.
pub(crate) fn catch_up_limit_ms(start_ms: u64, passed_ms: u64) -> u64 {
    start_ms.saturating_add(passed_ms.saturating_mul(2))
}

/// The wall clock, as far as it is trusted `passed_ms` after the time was `start_ms`.
pub(crate) fn trusted_time_ms(wall_ms: u64, start_ms: u64, passed_ms: u64) -> u64 {
    wall_ms.min(catch_up_limit_ms(start_ms, passed_ms).saturating_add(CLOCK_JUMP_MAX_MS))
}
