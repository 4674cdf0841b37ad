//! The lock that lets one thread at a time change the files of a log and its superblock.
//!
//! Its holder may wait for the disk, so most callers wait for it only until the disk counts as
//! stalled.

use super::Maintenance;
use crate::directory::superblock::SuperblockStore;
use crate::log::health::Health;
use crate::sync::{Arc, Mutex, MutexGuard};
use crate::{ChangeError, IoFailure};

/// Guards [`Maintenance`].
pub(crate) struct MaintenanceLock {
    maintenance: Mutex<Maintenance>,
    health: Arc<Health>,
}

impl MaintenanceLock {
    pub(in crate::log) fn new(maintenance: Maintenance, health: Arc<Health>) -> MaintenanceLock {
        MaintenanceLock { maintenance: Mutex::new(maintenance), health }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Maintenance> {
        let maintenance = self.maintenance.lock();
        self.health.reset_maintenance_stall_timer();
        maintenance
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, Maintenance>> {
        self.maintenance.try_lock()
    }

    /// Waits for the lock until the disk stalls. Also succeeds if the log has failed before.
    pub(crate) fn lock_unless_stalled(&self) -> Result<MutexGuard<'_, Maintenance>, IoFailure> {
        let response_ms = self.health.maintenance_response_ms();
        self.health.lock_with_stall_timeout(&self.maintenance, response_ms)
    }

    /// Like `lock`, but fails if the disk stalls, or the log has failed.
    pub(crate) fn lock_with_timeout(&self) -> Result<MutexGuard<'_, Maintenance>, IoFailure> {
        self.health.check_process()?;
        let maintenance = self.lock_unless_stalled()?;
        // The previous holder may have failed, and then the state in memory may not match the disk.
        self.health.check()?;
        self.health.reset_maintenance_stall_timer();
        Ok(maintenance)
    }

    /// Like `lock_unless_stalled`, but gives up with `None` once `is_done` returns true.
    pub(crate) fn lock_or_cancel(
        &self,
        is_done: impl Fn() -> bool,
    ) -> Result<Option<MutexGuard<'_, Maintenance>>, IoFailure> {
        let response_ms = self.health.maintenance_response_ms();
        self.health.lock_or_cancel(&self.maintenance, response_ms, is_done)
    }

    /// Like `lock_with_timeout`, and checks that the log may be changed.
    pub(crate) fn lock_for_change(&self) -> Result<MutexGuard<'_, Maintenance>, ChangeError> {
        let maintenance = self.lock_with_timeout().map_err(ChangeError::Poisoned)?;
        self.health.check_changes_allowed()?;
        Ok(maintenance)
    }

    /// Changes the superblock durably.
    pub(crate) fn change_superblock<T>(
        &self,
        change: impl FnOnce(&mut SuperblockStore) -> Result<T, IoFailure>,
    ) -> Result<T, ChangeError> {
        let mut maintenance = self.lock_for_change()?;
        let changed = change(&mut maintenance.superblock);
        // Poison under the lock: its next holder must not trust a superblock that was not stored.
        changed.map_err(|failure| self.health.handle_superblock_failure(failure))
    }
}
