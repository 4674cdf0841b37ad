//! The lock on the table of streams, which poisons the log if its holder panics.
//!
//! A server runs its jobs as tasks, and starts a job again after its panic. Without the poison, the
//! node would look healthy, save a wrong table in its checkpoints, and remove records by them.
//!
//! Invariant TABLE-GUARD-1. After a panic under the lock, the log is poisoned before another thread
//! gets the table.

use std::ops::{Deref, DerefMut};
use std::{io, thread};

use super::{LiveTable, Streams};
use crate::error::IoFailure;
use crate::read::View;
use crate::sync::plain::MutexGuard;

/// The locked table.
pub(in crate::streams) struct TableGuard<'a> {
    streams: &'a Streams,
    live: MutexGuard<'a, LiveTable>,
    /// A destructor may lock the table while its thread unwinds from an unrelated panic.
    was_panicking: bool,
}

impl<'a> TableGuard<'a> {
    pub(super) fn lock(streams: &'a Streams) -> TableGuard<'a> {
        TableGuard { streams, live: streams.live.lock(), was_panicking: thread::panicking() }
    }
}

impl Deref for TableGuard<'_> {
    type Target = LiveTable;

    fn deref(&self) -> &LiveTable {
        &self.live
    }
}

impl DerefMut for TableGuard<'_> {
    fn deref_mut(&mut self) -> &mut LiveTable {
        &mut self.live
    }
}

impl Drop for TableGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking()
            && !self.was_panicking
            && let View::Live(shared) = self.streams.view()
        {
            let error = io::Error::other("a thread panicked while it held the table of streams");
            shared.health.fail(IoFailure::new("run", &shared.disk.describe(), error));
        }
    }
}
