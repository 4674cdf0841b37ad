//! The reserve: a file without content, which holds space for the jobs that free a full disk.
//!
//! Another program could take any space that is free, so the reserve is never deleted for use. A
//! short file gets only the bytes that it writes, cut off the end of the reserve. A long file is
//! written into the reserve itself. Afterwards the reserve grows back to its *goal*.
//!
//! Invariants
//!  RESERVE-1. What the reserve lacks of its goal is claimed in the budget, so no new segment takes
//!      it. Test: `the_reserve_comes_before_a_segment`.
//!  RESERVE-4. Only the holder of the lock opens, renames or resizes the file, and only while the
//!      log may be changed.
//!
//! Crash: the file may have any length, and the content of a file that was written into it.
//! Threads: any. The lock comes after the maintenance lock.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::budget::{Budget, Entry, Purpose};
use crate::directory::file_names::RESERVE_FILE_NAME;
use crate::directory::files::remove_if_exists;
use crate::disk::{ALIGNMENT, Access, Disk, DiskFile};
use crate::error::is_full;
use crate::log::health::Health;
use crate::sync::{Mutex, MutexGuard};

/// The least that is cut off at a time. A reserve that cannot reach its goal also leaves this much
/// free, for directory entries and the superblock.
pub(super) const STEP_BYTES: u64 = 128 << 10;

/// The reserve of one log.
pub(super) struct Reserve {
    state: Mutex<State>,
    /// What the file lacks of its goal.
    deficit: Entry,
    /// A sync has found the disk full, although no write had.
    had_full_sync: AtomicBool,
    budget: Arc<Budget>,
    disk: Arc<dyn Disk>,
    health: Arc<Health>,
}

#[derive(Default)]
pub(in crate::log) struct State {
    /// The length that the file had before any use.
    goal_bytes: u64,
    /// Whether the file may have changed since the deficit was computed.
    is_unknown: bool,
    /// Whether the file has been checked for holes since the log was opened.
    is_checked_for_holes: bool,
    /// The number of unfinished jobs that have taken space. The file does not grow meanwhile.
    user_count: usize,
}

impl Reserve {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        health: Arc<Health>,
        budget: &Arc<Budget>,
        is_wanted: bool,
    ) -> Reserve {
        let state = Mutex::new(State { is_unknown: is_wanted, ..State::default() });
        Reserve {
            state,
            deficit: Entry::new(budget, Purpose::Rewrite),
            had_full_sync: AtomicBool::new(false),
            budget: Arc::clone(budget),
            disk,
            health,
        }
    }

    /// Locks the file for a caller that uses it directly. It is measured again afterwards.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.is_unknown = true;
        state
    }

    /// Makes the next [`Reserve::restore`] measure the file.
    pub(super) fn forget_length(&self) {
        self.state.lock().is_unknown = true;
    }

    pub(super) fn goal_bytes(&self) -> u64 {
        self.state.lock().goal_bytes
    }

    /// The present length, as far as it is known.
    pub(super) fn held_bytes(&self) -> u64 {
        self.goal_bytes().saturating_sub(self.deficit.bytes())
    }

    /// A closed log does not restore its reserve.
    pub(super) fn end_claim(&self) {
        self.deficit.set(0);
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.state.lock().user_count > 0
    }

    /// Keeps the file from growing until [`Reserve::end_use`].
    pub(super) fn begin_use(&self) {
        self.state.lock().user_count += 1;
        self.budget.reserve_user_count.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn end_use(&self) {
        self.state.lock().user_count -= 1;
        self.budget.reserve_user_count.fetch_sub(1, Ordering::SeqCst);
        self.restore();
    }

    pub(super) fn record_full_sync(&self) {
        self.had_full_sync.store(true, Ordering::Relaxed);
    }

    /// Whether a sync has found the disk full since the last call.
    pub(super) fn take_full_sync(&self) -> bool {
        self.had_full_sync.swap(false, Ordering::Relaxed)
    }

    /// Gives the file this length, which becomes its goal. After an error, the old goal stays.
    pub(super) fn set_goal(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.user_count > 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let present_bytes = self.present_bytes(&mut state)?;
        self.resize(&mut state, present_bytes, bytes)?;
        state.goal_bytes = bytes;
        self.deficit.set(0);
        Ok(())
    }

    /// Lets the file grow back as far as it fits, unless a job uses the space of any reserve.
    pub(super) fn restore(&self) {
        let mut state = self.state.lock();
        let is_any_in_use = self.budget.reserve_user_count.load(Ordering::SeqCst) > 0;
        if !is_any_in_use && (state.is_unknown || self.deficit.bytes() > 0) {
            // The next round of maintenance tries again.
            let _ = self.grow_back(&mut state);
        }
    }

    /// Shortens a file from [`Reserve::take_file`], and at once moves the freed space to a new
    /// reserve.
    pub(super) fn take_back_rest(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        file.resize(bytes)?;
        // Some file systems hand out freed blocks only after a sync.
        file.sync()?;
        let _ = self.grow_back(&mut state);
        Ok(())
    }

    /// Creates a file that must not get the space of the reserve (RESERVE-1). The lock keeps a job
    /// from releasing that space between the check and the allocation.
    pub(super) fn create_beside(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        let needed_bytes = bytes.saturating_add(self.deficit.bytes());
        let fits = || self.disk.space().is_some_and(|space| space.free_bytes >= needed_bytes);
        if state.user_count > 0 && !fits() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk.create(name, bytes)
    }

    /// Frees up to `bytes`, but leaves `kept_bytes` in the file. Returns whether it has freed any.
    pub(super) fn release(&self, bytes: u64, kept_bytes: u64) -> bool {
        let mut state = self.state.lock();
        if state.goal_bytes == 0 && !state.is_unknown {
            return false;
        }
        let Ok(present_bytes) = self.present_bytes(&mut state) else { return false };
        let rest_bytes = whole_blocks(present_bytes.saturating_sub(bytes)).max(kept_bytes);
        rest_bytes < present_bytes && self.resize(&mut state, present_bytes, rest_bytes).is_ok()
    }

    /// Renames the file, which needs no space and no inode. The caller overwrites it.
    pub(super) fn take_file(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        let present_bytes = self.present_bytes(&mut state)?;
        let file = self.disk.open(RESERVE_FILE_NAME, Access::Write)?;
        // The caller has to shorten the file, which not every `Disk` can.
        file.resize(whole_blocks(present_bytes))?;
        self.disk.rename(RESERVE_FILE_NAME, name)?;
        self.deficit.set(state.goal_bytes);
        Ok(file)
    }

    fn grow_back(&self, state: &mut State) -> io::Result<()> {
        let present_bytes = self.present_bytes(state)?;
        let free_bytes = self.disk.space().map_or(u64::MAX, |space| space.free_bytes);
        let measured_bytes = restored_bytes(present_bytes, state.goal_bytes, free_bytes);
        let mut growth_bytes = measured_bytes - present_bytes;
        while let Err(error) = self.resize(state, present_bytes, present_bytes + growth_bytes) {
            if !is_full(&error) || growth_bytes < 2 * STEP_BYTES {
                return Err(error);
            }
            // The free space is unknown, or a quota is below it.
            growth_bytes = whole_blocks(growth_bytes / 2);
        }
        if measured_bytes == state.goal_bytes {
            return Ok(());
        }
        // Root can use more than the free space that the disk reports.
        let goal_bytes = state.goal_bytes;
        self.resize(state, present_bytes + growth_bytes, goal_bytes)
    }

    /// Measures the file (RESERVE-4). One that was found longer than the goal raises the goal.
    fn present_bytes(&self, state: &mut State) -> io::Result<u64> {
        self.health.check_changes_allowed().map_err(io::Error::other)?;
        let mut bytes = match self.disk.open(RESERVE_FILE_NAME, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            opened => opened?.len()?,
        };
        state.goal_bytes = state.goal_bytes.max(bytes);
        if bytes > 0 && !state.is_checked_for_holes && self.has_holes()? {
            // An empty file grows back like one that was used, and then has its blocks.
            self.resize(state, bytes, 0)?;
            bytes = 0;
        }
        state.is_checked_for_holes = true;
        state.is_unknown = false;
        self.deficit.set(state.goal_bytes - bytes);
        Ok(bytes)
    }

    /// A copy of the directory, as by `cp`, can keep the length of the file and drop its blocks.
    fn has_holes(&self) -> io::Result<bool> {
        Ok(!self.disk.open(RESERVE_FILE_NAME, Access::Write)?.is_preallocated())
    }

    fn resize(&self, state: &mut State, present_bytes: u64, bytes: u64) -> io::Result<()> {
        if bytes == present_bytes {
            return Ok(());
        }
        state.is_unknown = true;
        match self.disk.open(RESERVE_FILE_NAME, Access::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.create(bytes)?,
            opened => self.resize_in_place(opened?, present_bytes, bytes)?,
        }
        state.is_unknown = false;
        self.deficit.set(state.goal_bytes.saturating_sub(bytes));
        Ok(())
    }

    fn resize_in_place(
        &self,
        file: Arc<dyn DiskFile>,
        present_bytes: u64,
        bytes: u64,
    ) -> io::Result<()> {
        match file.resize(bytes) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                drop(file);
                self.disk.remove(RESERVE_FILE_NAME)?;
                self.create(bytes).inspect_err(|_| drop(self.create(present_bytes)))
            }
            Ok(()) if bytes < present_bytes => {
                // Some file systems hand out freed blocks only after a sync.
                let _ = file.sync();
                Ok(())
            }
            // The file must not keep a part of what did not fit.
            resized => resized.inspect_err(|_| drop(file.resize(present_bytes))),
        }
    }

    fn create(&self, bytes: u64) -> io::Result<()> {
        let created = self.disk.create(RESERVE_FILE_NAME, bytes);
        created.map(drop).inspect_err(|_| drop(remove_if_exists(&*self.disk, RESERVE_FILE_NAME)))
    }
}

/// How far a reserve that was used grows back.
fn restored_bytes(present_bytes: u64, goal_bytes: u64, free_bytes: u64) -> u64 {
    let reachable_bytes = present_bytes.saturating_add(free_bytes);
    if reachable_bytes >= goal_bytes {
        return goal_bytes;
    }
    whole_blocks(reachable_bytes.saturating_sub(STEP_BYTES)).max(present_bytes)
}

fn whole_blocks(bytes: u64) -> u64 {
    bytes - bytes % ALIGNMENT as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_reserve_takes_what_becomes_free() {
        for (present_kib, free_kib, restored_kib) in
            [(0, 5000, 1024), (24, 1000, 1024), (24, 999, 892), (0, 128, 0), (512, 100, 512)]
        {
            let restored = restored_bytes(present_kib << 10, 1024 << 10, free_kib << 10);
            assert_eq!(restored, restored_kib << 10, "{present_kib} {free_kib}");
        }
    }
}
