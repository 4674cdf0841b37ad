//! The serial of an epoch: a number of 31 bits that rises whenever a replicated log may have lost
//! committed records. Kafka's clients need that.
//!
//! A leader that has seen the previous one at work keeps its serial. Any other leader may have been
//! started on a disk snapshot or a restored log, and takes a new one. That is at least the time in
//! seconds, so it also exceeds the lost serials, unless a clock was wrong.
//!
//! The serial replaces the upper half of the nonce in the epoch start, after a fixed tag. So it is
//! in every list of epochs, and release 0.1.5, which only compares nonces, keeps it.

use super::batch::EpochStart;

/// All serials are greater than this, and the epochs of a Kafka cluster are smaller.
pub const SERIAL_BASE: u32 = 1 << 20;
const SERIAL_MAX: u32 = i32::MAX.cast_unsigned();
/// A clock that gives a greater serial is ignored, so that later epochs have numbers left.
const CLOCK_SERIAL_MAX: u32 = SERIAL_MAX - (1 << 24);
/// The start of 2026, in seconds since 1970.
const ORIGIN_SECONDS: u64 = 1_767_225_600;

const TAG: u128 = 0x5e71_a1c7;
const TAG_SHIFT: u32 = 96;
const SERIAL_SHIFT: u32 = 64;
/// The bits that remain of the nonce of the process.
const PROCESS_BITS: u128 = (1 << SERIAL_SHIFT) - 1;

/// A new serial for an epoch that starts at `now_ms`, in a log whose newest serial is `previous`.
#[must_use]
pub fn next_serial(previous: Option<u32>, now_ms: u64) -> u32 {
    let seconds = (now_ms / 1000).saturating_sub(ORIGIN_SECONDS);
    let of_clock = u32::try_from(seconds + u64::from(SERIAL_BASE)).ok();
    let of_clock = of_clock.filter(|serial| *serial <= CLOCK_SERIAL_MAX).unwrap_or(0);
    previous.unwrap_or(SERIAL_BASE).saturating_add(1).max(of_clock).min(SERIAL_MAX)
}

impl EpochStart {
    /// The same identity, with a serial.
    #[must_use]
    pub fn with_serial(self, serial: u32) -> EpochStart {
        let upper_half = (TAG << TAG_SHIFT) | (u128::from(serial) << SERIAL_SHIFT);
        EpochStart { nonce: upper_half | (self.nonce & PROCESS_BITS), ..self }
    }

    /// `None` for an epoch of release 0.1.5, or of a log that is not replicated.
    #[must_use]
    pub fn serial(&self) -> Option<u32> {
        let without_tag = (self.nonce ^ (TAG << TAG_SHIFT)) >> SERIAL_SHIFT;
        u32::try_from(without_tag).ok().filter(|serial| *serial <= SERIAL_MAX)
    }

    /// Whether the process with this nonce has started the epoch.
    #[must_use]
    pub fn is_of_process(&self, nonce: u128) -> bool {
        self.nonce & PROCESS_BITS == nonce & PROCESS_BITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_rises_with_any_clock() {
        let now_ms = (ORIGIN_SECONDS + 500) * 1000;
        let first = next_serial(None, now_ms);
        assert_eq!(first, SERIAL_BASE + 500);
        for wrong_ms in [0, now_ms, now_ms * 3, u64::MAX] {
            assert_eq!(next_serial(Some(first), wrong_ms), first + 1);
        }
        assert_eq!(next_serial(Some(first), now_ms + 9000), first + 9);
        assert_eq!(next_serial(Some(SERIAL_MAX), now_ms), SERIAL_MAX);
    }

    #[test]
    fn the_nonce_has_the_serial_and_the_process() {
        let plain = EpochStart { lineage_id: 1, incarnation: 2, nonce: u128::MAX - 7 };
        assert_eq!(plain.serial(), None);
        let start = plain.with_serial(SERIAL_MAX);
        assert_eq!(start.serial(), Some(SERIAL_MAX));
        assert!(start.is_of_process(plain.nonce) && !start.is_of_process(plain.nonce - 1));
    }
}
