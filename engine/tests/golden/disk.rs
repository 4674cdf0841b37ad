//! A disk whose bytes depend only on what is written.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_engine::sim::SimDisk;

use crate::common::hooked::{HookedDisk, Hooks};

const START_MS: u64 = 1_700_000_000_000;
const STEP_MS: u64 = 1000;

/// A simulated disk with a stopped clock and sequential ids.
pub(crate) type FixedDisk = HookedDisk<Counters>;

#[derive(Debug, Default)]
pub(crate) struct Counters {
    steps: AtomicU64,
    ids: AtomicU64,
}

pub(crate) fn fixed_id(number: u64) -> u128 {
    u128::from(number) << 64 | 0x0123_4567_89ab_cdef
}

impl FixedDisk {
    pub(crate) fn step(&self) {
        self.hooks.steps.fetch_add(1, Ordering::Relaxed);
    }
}

impl Hooks for Counters {
    fn now_ms(&self, _: &SimDisk) -> u64 {
        START_MS + STEP_MS * self.steps.load(Ordering::Relaxed)
    }

    fn random_id(&self, _: &SimDisk) -> io::Result<u128> {
        // The configuration has the first two.
        Ok(fixed_id(self.ids.fetch_add(1, Ordering::Relaxed) + 3))
    }
}
