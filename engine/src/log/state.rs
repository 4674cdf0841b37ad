//! The state of the append path, which the lock `LogShared::state` guards: the writer, which thread
//! drives it, and whether the log accepts records.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use super::caller::Caller;
use super::dropped_records::DroppedRecords;
use crate::sync::thread::{self, ThreadId};
use crate::sync::{Condvar, Mutex, MutexGuard};
use crate::wal::finished_commits::FinishedCommits;
use crate::wal::steps::Refused;
use crate::wal::writer::{AssignedWrite, Writer};
use crate::{AppendError, Lsn};

/// Which thread currently submits writes to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Driver {
    None,
    /// A caller of `append` that writes its own batch.
    Appender,
    /// The background thread that writes batches for which no caller blocks.
    CommitThread,
}

/// How often the log has refused records that it had accepted before, as on a full disk.
///
/// The log rolls such records back, and assigns their LSNs again. So a caller that relies on
/// records which are not durable yet notes this count first. While the count is unchanged, the log
/// still has all these records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RefusalCount(u64);

/// The writer, and which thread drives it.
pub(crate) struct State {
    pub(crate) writer: Writer,
    pub(super) driver: Driver,
    pub(crate) closed: bool,
    /// The thread that truncates the log. Other threads that append wait until it resumes appends.
    pub(super) paused_by: Option<ThreadId>,
    refusal_count: RefusalCount,
    /// The error that caused the last refusal.
    last_refusal_error: Option<AppendError>,
    /// The lowest LSN that was refused since the last call of `take_lowest_refused_lsn`.
    lowest_refused_lsn: Lsn,
    /// Who must learn that buffered records, for which no caller waits, were refused.
    pub(super) dropped: DroppedRecords,
    /// A hint for group commit: how many threads are likely to append soon. When a write completes,
    /// it is set to the waiters of that write plus the waiters of the next batch.
    pub(super) expected_waiters: u32,
    /// While the commit thread waits for its writes: with how many pending bytes it would start
    /// another one. Waking it earlier is useless.
    pub(super) next_write_bytes: usize,
    /// Limits how long the driver waits for more threads to join a batch.
    pub(super) last_write_duration: Duration,
    /// Scratch space for handling a completed write, kept here to avoid an allocation.
    pub(super) durable_writes: Vec<AssignedWrite>,
}

impl State {
    fn new(writer: Writer) -> State {
        State {
            writer,
            driver: Driver::None,
            closed: false,
            paused_by: None,
            refusal_count: RefusalCount::default(),
            last_refusal_error: None,
            lowest_refused_lsn: Lsn::MAX,
            dropped: DroppedRecords::default(),
            expected_waiters: 0,
            next_write_bytes: 0,
            last_write_duration: Duration::ZERO,
            durable_writes: Vec::new(),
        }
    }

    /// Whether any thread is currently the driver.
    pub(crate) fn has_driver(&self) -> bool {
        self.driver != Driver::None
    }

    /// Whether any thread, this one included, has paused appends for a truncation.
    pub(crate) fn is_paused_by_any_thread(&self) -> bool {
        self.paused_by.is_some()
    }

    /// Whether this thread must wait because another one has paused appends.
    pub(crate) fn is_paused_by_other_thread(&self) -> bool {
        self.paused_by.is_some_and(|paused_by| paused_by != thread::current().id())
    }

    /// Checks that the log is open and has not failed.
    pub(crate) fn check_open(&self) -> Result<(), AppendError> {
        if self.closed {
            return Err(AppendError::Closed);
        }
        self.check_not_poisoned()
    }

    pub(super) fn check_not_poisoned(&self) -> Result<(), AppendError> {
        match self.writer.poison() {
            Some(poison) => Err(poison.clone()),
            None => Ok(()),
        }
    }

    /// Checks that the log accepts records, and that none that `caller` relies on were refused.
    pub(super) fn check_accepts_records(&self, caller: Caller<'_>) -> Result<(), AppendError> {
        self.check_open()?;
        if !self.writer.leads() {
            return Err(AppendError::NotLeading);
        }
        if let Some(error) = self.writer.disk_full_error() {
            return Err(error);
        }
        self.dropped.check(caller)?;
        match caller.known_refusals {
            Some(known_refusals) => self.check_refusals(known_refusals),
            None => Ok(()),
        }
    }

    /// Checks that no records were refused since [`State::refusal_count`] returned this number.
    pub(super) fn check_refusals(&self, known_refusals: RefusalCount) -> Result<(), AppendError> {
        if known_refusals == self.refusal_count {
            return Ok(());
        }
        Err(self.last_refusal_error.clone().expect("every refusal stores its error"))
    }

    pub(crate) fn refusal_count(&self) -> RefusalCount {
        self.refusal_count
    }

    /// The lowest LSN of the records refused since the last call, or `Lsn::MAX` if there are none.
    pub(crate) fn take_lowest_refused_lsn(&mut self) -> Lsn {
        std::mem::replace(&mut self.lowest_refused_lsn, Lsn::MAX)
    }

    /// Counts a refusal, and adds the commits of the refused records to `finished`.
    pub(super) fn record_refusal(&mut self, refused: Refused, finished: &mut FinishedCommits<'_>) {
        let Refused { error, commits, has_buffered_records } = refused;
        // The writer has already rolled back, so its end is the first refused LSN.
        let first_lsn = self.writer.end_lsn();
        if has_buffered_records {
            self.dropped.handle_refused(first_lsn, &error);
        }
        self.refusal_count.0 += 1;
        self.lowest_refused_lsn = self.lowest_refused_lsn.min(first_lsn);
        self.last_refusal_error = Some(error.clone());
        finished.add_failure(error.clone());

        for commit in commits {
            finished.add(commit, Err(error.clone()));
        }
    }
}

/// Guards [`State`].
pub(crate) struct StateLock {
    state: Mutex<State>,
    /// Notified when appends may continue: after a truncation, and after zeros were written ahead
    /// of them.
    resumed: Condvar,
}

impl StateLock {
    pub(super) fn new(writer: Writer) -> StateLock {
        StateLock { state: Mutex::new(State::new(writer)), resumed: Condvar::new() }
    }

    #[inline]
    pub(crate) fn lock(&self) -> StateGuard<'_> {
        StateGuard { state: self.state.lock(), was_panicking: thread::panicking() }
    }

    /// Releases the lock until [`StateLock::notify_resumed`] is called.
    pub(crate) fn wait_for_resume(&self, guard: &mut StateGuard<'_>) {
        self.resumed.wait(&mut guard.state);
    }

    pub(crate) fn notify_resumed(&self) {
        self.resumed.notify_all();
    }
}

/// The lock on the writer. A panic while it is held closes the log: the writer's methods assert
/// before they change anything, and after a failed assertion nothing more must be written.
pub(crate) struct StateGuard<'a> {
    state: MutexGuard<'a, State>,
    /// A destructor may append while its thread unwinds; that panic does not concern the log.
    was_panicking: bool,
}

impl Deref for StateGuard<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.state
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            self.state.closed = true;
        }
    }
}
