//! Decides how many objects a copier uploads at the same time. No I/O.
//!
//! The copiers of all logs of a server share their slots, which bounds their memory.
//!
//! Invariants, with their tests below
//!  UPLOADSLOT-1. A copier can always run one upload, so a log never waits for another one.
//!  UPLOADSLOT-2. A further upload starts only while a slot is free, and its copier has less than
//!      an equal share.
//!  UPLOADSLOT-3. Slow or failed uploads lower the limit, down to one. Otherwise the uploads would
//!      divide a narrow link until all of them time out.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// An upload that takes longer is slow. It counts as stalled only after four times as long.
const QUICK_UPLOAD_MAX: Duration = Duration::from_secs(10);

/// The uploads that some copiers may run together.
#[derive(Clone, Debug)]
pub struct UploadSlots {
    count: usize,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    uploads: usize,
    /// The number of copiers that have uploads.
    copiers: usize,
}

/// The limit of one copier.
#[derive(Debug)]
pub(super) struct UploadLimit {
    slots: UploadSlots,
    /// How many uploads at a time the link to the store carries, judging by the last ones.
    window: usize,
    /// The number of slots that this copier occupies.
    held: usize,
}

impl UploadSlots {
    /// Slots for this many uploads at a time.
    pub fn new(count: usize) -> UploadSlots {
        UploadSlots { count: count.max(1), usage: Arc::default() }
    }
}

impl UploadLimit {
    pub(super) fn new(slots: UploadSlots) -> UploadLimit {
        UploadLimit { window: slots.count, slots, held: 0 }
    }

    /// Takes a slot for one more upload, if there is one for this copier.
    pub(super) fn try_start(&mut self) -> bool {
        let mut usage = self.slots.usage.lock();
        if self.held == 0 {
            usage.copiers += 1;
        } else {
            let share = self.slots.count.div_ceil(usage.copiers);
            if usage.uploads >= self.slots.count || self.held >= share.min(self.window) {
                return false;
            }
        }
        usage.uploads += 1;
        self.held += 1;
        true
    }

    /// Returns the slot of an upload that has succeeded after `time`.
    pub(super) fn handle_success(&mut self, time: Duration) {
        let window = if time <= QUICK_UPLOAD_MAX { self.window + 1 } else { self.window / 2 };
        self.window = window.clamp(1, self.slots.count);
        self.release(1);
    }

    pub(super) fn handle_failure(&mut self) {
        self.window = 1;
    }

    /// Returns all slots, after the threads of a copy have ended.
    pub(super) fn release_all(&mut self) {
        if self.held > 0 {
            self.release(self.held);
        }
    }

    fn release(&mut self, count: usize) {
        let mut usage = self.slots.usage.lock();
        usage.uploads -= count;
        self.held -= count;
        if self.held == 0 {
            usage.copiers -= 1;
        }
    }
}

impl Drop for UploadLimit {
    fn drop(&mut self) {
        self.release_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts as many uploads as possible, and returns how many run.
    fn fill(limit: &mut UploadLimit) -> usize {
        while limit.try_start() {}
        limit.held
    }

    #[test]
    fn logs_share_the_slots_equally() {
        let slots = UploadSlots::new(8);
        let [mut first, mut second] = [(); 2].map(|()| UploadLimit::new(slots.clone()));
        assert_eq!((fill(&mut first), fill(&mut second)), (8, 1), "UPLOADSLOT-1");
        for _ in 0..8 {
            first.handle_success(Duration::ZERO);
            assert!(fill(&mut first) + fill(&mut second) <= 8, "UPLOADSLOT-2");
        }
        assert_eq!((first.held, second.held), (4, 4), "UPLOADSLOT-2");
        drop(first);
        assert_eq!(fill(&mut second), 8);
    }

    #[test]
    fn a_narrow_link_gets_one_upload_at_a_time() {
        let mut limit = UploadLimit::new(UploadSlots::new(8));
        for _ in 0..fill(&mut limit) {
            limit.handle_success(2 * QUICK_UPLOAD_MAX);
        }
        assert_eq!(fill(&mut limit), 1, "UPLOADSLOT-3");
        limit.handle_success(QUICK_UPLOAD_MAX);
        assert_eq!(fill(&mut limit), 2);
        limit.handle_failure();
        limit.release_all();
        assert_eq!(fill(&mut limit), 1, "UPLOADSLOT-3");
    }
}
