//! [`Health`] owns the decision that a log has failed: it poisons the log, and tells whether it is
//! poisoned, closed, or used by a forked child. `stall` detects a disk that does not respond.
//!
//! It may call the writer, and wakes those who wait for it: readers, and the replication. It calls
//! no other owner, so that all of them can call it.
//!
//! Threads: any.

mod stall;

pub(super) use stall::POLL_PAUSE;

use std::io;

use stall::StallTimers;

use super::read_state::ReadState;
use super::state::StateLock;
use crate::disk::{Disk, Process};
use crate::events::report_failure;
use crate::sync::{Arc, thread};
use crate::wal::replication_buffer::{LogEvent, ReplicationBuffer};
use crate::{AppendError, ChangeError, IoFailure};

/// What [`Health`] works with.
pub(super) struct HealthInputs {
    pub(super) disk: Arc<dyn Disk>,
    /// The process that opened the log.
    pub(super) process: Process,
    pub(super) has_threads: bool,
    pub(super) stall_deadline_ms: u32,
    pub(super) state: Arc<StateLock>,
    pub(super) reads: Arc<ReadState>,
    pub(super) replication_buffer: Arc<ReplicationBuffer>,
}

/// Whether an open log still works.
pub(crate) struct Health {
    disk: Arc<dyn Disk>,
    process: Process,
    has_threads: bool,
    stall_deadline_ms: u32,
    state: Arc<StateLock>,
    reads: Arc<ReadState>,
    replication_buffer: Arc<ReplicationBuffer>,
    timers: StallTimers,
}

impl Health {
    pub(super) fn new(inputs: HealthInputs) -> Health {
        Health {
            disk: inputs.disk,
            process: inputs.process,
            has_threads: inputs.has_threads,
            stall_deadline_ms: inputs.stall_deadline_ms,
            state: inputs.state,
            reads: inputs.reads,
            replication_buffer: inputs.replication_buffer,
            timers: StallTimers::default(),
        }
    }

    /// Returns the failure that poisoned the log, if any.
    pub(crate) fn check(&self) -> Result<(), IoFailure> {
        self.check_process()?;
        match self.state.lock().writer.poison() {
            Some(AppendError::Poisoned(failure)) => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    /// Checks that the log is open and has not failed.
    pub(crate) fn check_open(&self) -> Result<(), AppendError> {
        self.check_process().map_err(AppendError::Poisoned)?;
        let state = self.state.lock();
        // The failure comes first: a poisoned log still reports it after it was closed.
        state.check_not_poisoned()?;
        state.check_open()
    }

    /// Fails in a forked child of the process that opened the log. Call it before taking any lock:
    /// the child has none of the threads that may hold one.
    #[inline]
    pub(crate) fn check_process(&self) -> Result<(), IoFailure> {
        if self.process.is_current() { Ok(()) } else { Err(self.fork_failure()) }
    }

    #[cold]
    fn fork_failure(&self) -> IoFailure {
        let text = "this process was forked after the log was opened, so parent and child would \
                    overwrite each other's records; open the log after the fork";
        IoFailure::new("use", &self.disk.describe(), io::Error::other(text))
    }

    /// Checks that the log is neither poisoned nor closed. The caller must hold `maintenance`:
    /// shutdown waits for that lock before it unlocks the directory.
    pub(crate) fn check_changes_allowed(&self) -> Result<(), ChangeError> {
        self.check().map_err(ChangeError::Poisoned)?;
        if self.state.lock().closed { Err(ChangeError::Closed) } else { Ok(()) }
    }

    /// Poisons the log from outside the write path.
    pub(crate) fn fail(&self, failure: IoFailure) {
        let mut state = self.state.lock();
        let was_poisoned = state.writer.is_poisoned();
        let failed_commits = state.writer.handle_failure(failure);
        let Some(poison) = state.writer.poison().cloned() else { return };
        drop(state);

        for commit in failed_commits {
            commit.finish(Err(poison.clone()));
        }
        // Release a driver that waits for zeros.
        self.state.notify_resumed();
        // Release the readers that wait for a truncation or for new records.
        self.reads.progress().end_truncation();
        self.reads.progress().notify();
        self.replication_buffer.send_event(LogEvent::Failed);
        if !was_poisoned {
            report_failure(&*self.disk, &poison);
        }
    }

    /// Poisons the log, and returns the error for the change that failed.
    pub(crate) fn poison_with(&self, failure: IoFailure) -> ChangeError {
        self.fail(failure.clone());
        ChangeError::Poisoned(failure)
    }

    /// Converts a failed superblock write into an error. Poisons the log unless the disk was full.
    pub(crate) fn handle_superblock_failure(&self, failure: IoFailure) -> ChangeError {
        if failure.is_full() { ChangeError::Full(failure) } else { self.poison_with(failure) }
    }

    /// Syncs the directory. A failure poisons the log: it is unknown which directory entries are
    /// durable, and a second sync would succeed without making them durable.
    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory().inspect_err(|error| {
            let error = io::Error::new(error.kind(), error.to_string());
            self.fail(IoFailure::new("sync", &self.disk.describe(), error));
        })
    }

    /// Poisons the log if this thread panics while the returned guard exists, so that no thread
    /// waits forever for a batch that nobody writes. Create it before taking any lock.
    pub(crate) fn poison_on_panic(&self) -> PoisonOnPanic<'_> {
        PoisonOnPanic { health: self, was_panicking: thread::panicking() }
    }
}

/// Poisons the log if it is dropped by a panic.
#[must_use]
pub(crate) struct PoisonOnPanic<'a> {
    health: &'a Health,
    /// A destructor may append while its thread unwinds; that panic does not concern the log.
    was_panicking: bool,
}

impl Drop for PoisonOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            let error = io::Error::other("a thread of the log panicked");
            self.health.fail(IoFailure::new("run", &self.health.disk.describe(), error));
        }
    }
}
