//! Stops appends, checkpoints and background work while the log is truncated.

use crate::log::append::CallGuard;
use crate::log::health::PoisonOnPanic;
use crate::log::maintenance::Maintenance;
use crate::log::shared::LogShared;
use crate::sync::{Arc, MutexGuard, thread};
use crate::{AppendError, ChangeError};

/// While this guard exists, only its thread changes the log. The fields are dropped in declaration
/// order, which is the reverse of their acquisition.
pub(crate) struct ChangesStopped<'a> {
    _appends: AppendsPaused<'a>,
    _guard: CallGuard<'a>,
    _checkpoint_lock: MutexGuard<'a, ()>,
    _poison_on_panic: PoisonOnPanic<'a>,
}

/// Lets appends continue when it is dropped.
struct AppendsPaused<'a>(&'a LogShared);

impl Drop for AppendsPaused<'_> {
    fn drop(&mut self) {
        self.0.state.lock().paused_by = None;
        self.0.state.notify_resumed();
    }
}

impl LogShared {
    /// Makes appends, checkpoints and other truncations wait until the returned value is dropped.
    pub(crate) fn stop_changes(&self) -> Result<ChangesStopped<'_>, ChangeError> {
        self.health.check_process().map_err(ChangeError::Poisoned)?;
        let poison_on_panic = self.health.poison_on_panic();
        let checkpoint_lock = self.checkpoints.lock();
        let guard = self.lock_calls();
        let appends = self.pause_appends()?;
        Ok(ChangesStopped {
            _appends: appends,
            _guard: guard,
            _checkpoint_lock: checkpoint_lock,
            _poison_on_panic: poison_on_panic,
        })
    }

    /// Locks `maintenance`, and waits until no thread writes batches.
    pub(crate) fn lock_maintenance_when_idle(
        &self,
    ) -> Result<MutexGuard<'_, Maintenance>, ChangeError> {
        let maintenance = self.maintenance.lock_with_timeout().map_err(ChangeError::Poisoned)?;
        while self.state.lock().has_driver() {
            thread::yield_now();
        }
        self.health.check_changes_allowed()?;
        Ok(maintenance)
    }

    /// Makes all appending threads wait, and waits until every appended record is durable or has
    /// failed.
    fn pause_appends(&self) -> Result<AppendsPaused<'_>, ChangeError> {
        let mut state = self.state.lock();
        while state.is_paused_by_any_thread() {
            self.state.wait_for_resume(&mut state);
        }
        if state.closed {
            return Err(ChangeError::Closed);
        }

        state.paused_by = Some(thread::current().id());
        let paused = AppendsPaused(self);
        while let Some(commit) = state.writer.last_commit().map(Arc::clone) {
            // If the disk is full, records of other threads are refused, and those threads get the
            // error, so it is ignored here.
            if let Err(AppendError::Poisoned(failure)) = self.drive_or_wait(state, &commit) {
                return Err(ChangeError::Poisoned(failure));
            }
            state = self.state.lock();
        }
        drop(state);
        Ok(paused)
    }
}
