//! Cache-busting cursors of the Durable Streams protocol. A cursor is not a position in a stream:
//! it is a number, derived from the time, that a client copies from a live response into the URL of
//! its next request.
//!
//! Clients that wait at the same time get the same cursor, so a cache can combine their requests. A
//! client never gets the same cursor twice, so no cache returns the same response to it forever.

use std::hash::{BuildHasher, RandomState};
use std::time::{SystemTime, UNIX_EPOCH};

/// Cursors count intervals of this length.
const INTERVAL_SECONDS: u64 = 20;
/// The start of interval 0, which the protocol defines: 2024-10-09, in seconds since 1970.
const EPOCH_SECONDS: u64 = 1_728_432_000;
/// If a client would get the same cursor again, the cursor advances by a random number of
/// intervals, up to this many (one hour).
const JITTER_INTERVALS_MAX: u64 = 3600 / INTERVAL_SECONDS;

/// The cursor for the present time.
pub(super) fn current() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_secs().saturating_sub(EPOCH_SECONDS) / INTERVAL_SECONDS
}

/// Returns the cursor for a response. It is greater than `previous`, the cursor in the request.
pub(super) fn after(previous: Option<u64>) -> u64 {
    let current = current();
    match previous {
        Some(previous) if previous >= current => {
            previous.saturating_add(1 + random_below(JITTER_INTERVALS_MAX))
        }
        _ => current,
    }
}

/// A random number below `limit`, for jitter. It is not cryptographically secure.
pub(super) fn random_below(limit: u64) -> u64 {
    // Each `RandomState` has different keys, so hashing a constant yields a random number.
    RandomState::new().hash_one(0) % limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_go_on() {
        let now = after(None);
        assert!((1..=JITTER_INTERVALS_MAX).contains(&(after(Some(now + 5)) - now - 5)));
        assert!(after(Some(3)) >= now);
        assert_eq!(after(Some(u64::MAX)), u64::MAX);
    }
}
