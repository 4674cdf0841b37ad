//! Decides how long the responses to a consumer may be, so that a slow one holds little memory. No
//! I/O or clock.
//!
//! A response stays in memory until the socket has taken its last byte.

use std::time::Duration;

const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// The limit while other responses hold much of the memory.
const SCARCE_BYTES_MAX: usize = 1 << 20;
/// The limit while they hold most of it, and the least that a slow consumer gets.
const RESPONSE_BYTES_MIN: usize = 64 << 10;
/// A consumer is slow if a response waits longer than this for it.
pub(crate) const SEND_TIME_MAX: Duration = Duration::from_secs(1);
/// A slow consumer counts as fast again after this many quick responses in a row.
const QUICK_RESPONSES_MIN: u32 = 16;

/// How much of the memory for responses is in use.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scarcity {
    Plenty,
    Scarce,
    VeryScarce,
}

/// How fast a connection takes its responses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    /// The length of a response that the consumer is expected to receive within `SEND_TIME_MAX`.
    proven_bytes: usize,
    /// After a slow response: how many quick ones it still needs.
    quick_responses_needed: u32,
}

impl Pace {
    /// Takes note of a response that was sent.
    pub(super) fn handle_sent(&mut self, bytes: usize, took: Duration) {
        if took <= SEND_TIME_MAX {
            self.proven_bytes = self.proven_bytes.max(2 * bytes);
            self.quick_responses_needed = self.quick_responses_needed.saturating_sub(1);
            return;
        }
        let in_time = bytes as u128 * SEND_TIME_MAX.as_millis() / took.as_millis();
        self.proven_bytes = usize::try_from(in_time).unwrap_or(bytes);
        self.quick_responses_needed = QUICK_RESPONSES_MIN;
    }

    pub(super) fn is_slow(self) -> bool {
        self.quick_responses_needed > 0
    }

    /// The limit for the next response.
    pub(super) fn response_bytes_max(self, scarcity: Scarcity) -> usize {
        let proven_bytes = self.proven_bytes.clamp(RESPONSE_BYTES_MIN, SCARCE_BYTES_MAX);
        match scarcity {
            _ if self.is_slow() => proven_bytes,
            Scarcity::Plenty => RESPONSE_BYTES_MAX,
            Scarcity::Scarce => SCARCE_BYTES_MAX,
            Scarcity::VeryScarce => proven_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Scarcity::{Plenty, Scarce, VeryScarce};
    use super::*;

    fn limits_kib(pace: Pace) -> [usize; 3] {
        [Plenty, Scarce, VeryScarce].map(|scarcity| pace.response_bytes_max(scarcity) >> 10)
    }

    #[test]
    fn a_response_is_as_long_as_its_consumer_takes_in_time() {
        let mut pace = Pace::default();
        assert_eq!(limits_kib(pace), [8192, 1024, 64]);
        for (sent_kib, took_ms, limits) in [
            (64, 1, [8192, 1024, 128]),
            (8192, 10, [8192, 1024, 1024]),
            (8192, 32_000, [256, 256, 256]),
            (256, 8000, [64, 64, 64]),
            (64, 1, [128, 128, 128]),
            (4096, 1, [1024, 1024, 1024]),
        ] {
            pace.handle_sent(sent_kib << 10, Duration::from_millis(took_ms));
            assert_eq!(limits_kib(pace), limits, "after {sent_kib} KiB in {took_ms} ms");
        }
        for _ in 2..QUICK_RESPONSES_MIN {
            assert!(pace.is_slow());
            pace.handle_sent(100, Duration::ZERO);
        }
        assert_eq!(limits_kib(pace), [8192, 1024, 1024]);
    }
}
