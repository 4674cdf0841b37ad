//! Decides whether a new segment waits for packing, and for how long. No I/O, clock or lock.

use crate::log::space::Level;

/// At `Level::Low` and `Level::NearlyFull`, a new segment waits until this many others are packed.
/// So a long backlog shrinks, but does not stop appends until it is gone.
const PACKED_PER_NEW_SEGMENT: u64 = 2;
/// A segment stops waiting if the scrub has made no progress for this long.
pub(super) const SILENCE_MS_MAX: u64 = 5000;

/// What to do about the segment that the writer needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log::segment_pool) enum NextSegment {
    Prepare,
    WaitForPacking,
}

/// How scarce space is, and what packing could do about it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pressure {
    pub(super) level: Level,
    /// A segment can be packed now.
    pub(super) is_packing_urgent: bool,
    /// The number of segments that were packed since the last new one.
    pub(super) packed_count: u64,
    /// A segment can be packed as soon as another one is sealed.
    pub(super) is_sealing_due: bool,
}

impl Pressure {
    /// Nothing has to wait.
    pub(super) const NONE: Pressure = Pressure {
        level: Level::Ample,
        is_packing_urgent: false,
        packed_count: 0,
        is_sealing_due: false,
    };

    /// Whether packing has to free space before a new file may take any.
    pub(super) fn needs_packing_first(self) -> bool {
        match self.level {
            Level::Ample | Level::Short => false,
            Level::Low | Level::NearlyFull => {
                self.is_packing_urgent && self.packed_count < PACKED_PER_NEW_SEGMENT
            }
            Level::Critical | Level::Full => self.is_packing_urgent || self.is_sealing_due,
        }
    }
}

/// The wait of a new segment for packing. All times are on the clock of `Disk::running_ms`.
#[derive(Debug, Default)]
pub(in crate::log::segment_pool) struct Hold {
    /// `None` while no segment is held.
    start_ms: Option<u64>,
}

impl Hold {
    pub(super) fn has_begun(&self) -> bool {
        self.start_ms.is_some()
    }

    /// Holds the next segment, but lets it pass if the scrub seems stuck (PRESSURE-2).
    pub(super) fn begin_or_continue(&mut self, now_ms: u64, scrub_progress_ms: u64) -> NextSegment {
        let start_ms = *self.start_ms.get_or_insert(now_ms);
        let silence_ms = now_ms.saturating_sub(start_ms.max(scrub_progress_ms));
        if silence_ms < SILENCE_MS_MAX { NextSegment::WaitForPacking } else { NextSegment::Prepare }
    }

    pub(super) fn end(&mut self) {
        self.start_ms = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_decides_how_long_a_segment_waits() {
        let due = Pressure { is_packing_urgent: true, ..Pressure::NONE };
        let after_two = Pressure { packed_count: 2, ..due };
        let sealing = Pressure { is_sealing_due: true, ..Pressure::NONE };
        for (level, packing, expected) in [
            (Level::Short, due, false),
            (Level::Low, due, true),
            (Level::NearlyFull, after_two, false),
            (Level::NearlyFull, sealing, false),
            (Level::Critical, after_two, true),
            (Level::Critical, sealing, true),
            (Level::Critical, Pressure::NONE, false),
        ] {
            let pressure = Pressure { level, ..packing };
            assert_eq!(pressure.needs_packing_first(), expected, "{pressure:?}");
        }
    }
}
