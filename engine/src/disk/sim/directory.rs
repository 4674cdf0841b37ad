//! The simulated disk as the engine sees it: directory operations, the writer's lock, clocks and
//! random IDs.

use std::any::Any;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::file::{Inode, SimFile};
use super::names::{Names, Node};
use super::queue::SimQueue;
use super::state::{OperationKind, READ_ONLY, Shared, State, Step};
use crate::disk::{Access, Aligned, Disk, DiskFile, DiskSpace, Entry, WriteQueue};
use crate::sync::{Arc, MutexGuard};

/// The maximum length of a file name on Linux.
const NAME_BYTES_MAX: usize = 255;

/// A handle to a simulated disk with one directory. A clone is another handle to the same disk.
///
/// After a restart or a killed process, all previously opened files and all handles return errors
/// forever, except the handle on which the test called the restart or kill. So an engine from
/// before the power cut cannot change the disk of its successor. Keep one handle in the test, and
/// give each engine a clone.
pub struct SimDisk {
    pub(super) shared: Arc<Shared>,
    /// The generation in which this handle is valid.
    generation: AtomicU64,
}

impl SimDisk {
    /// An empty disk with the power on.
    #[must_use]
    pub fn new(seed: u64) -> SimDisk {
        SimDisk { shared: Arc::new(Shared::new(seed)), generation: AtomicU64::new(0) }
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Relaxed)
    }

    pub(super) fn set_generation(&self, generation: u64) {
        self.generation.store(generation, Ordering::Relaxed);
    }

    pub(super) fn from_shared(shared: Shared) -> SimDisk {
        SimDisk { shared: Arc::new(shared), generation: AtomicU64::new(0) }
    }

    fn begin(&self, kind: OperationKind) -> io::Result<(MutexGuard<'_, State>, Step)> {
        self.shared.begin(self.generation(), kind)
    }

    /// Locks the state, if the power is on and this handle is still valid.
    fn lock_if_valid(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.shared.state();
        state.check_handle(self.generation())?;
        Ok(state)
    }

    fn new_handle(
        &self,
        state: &mut State,
        inode: Arc<Inode>,
        access: Access,
    ) -> Arc<dyn DiskFile> {
        let shared = Arc::clone(&self.shared);
        let generation = self.generation();
        Arc::new(SimFile { shared, generation, inode, access, handle: state.next_number() })
    }

    /// Runs an operation that modifies the directory entries `names`. If the power is cut during
    /// the operation, the change is still recorded as unsynced, so it may or may not survive.
    fn change_entries(
        &self,
        kind: OperationKind,
        names: &[&str],
        change: impl FnOnce(&mut Names) -> io::Result<()>,
    ) -> io::Result<()> {
        for name in names {
            check_name(name)?;
        }

        let (mut state, step) = self.begin(kind)?;
        for name in names {
            state.trace.add_bytes(name.as_bytes());
        }
        step.check_takes_effect()?;
        let changed = change(&mut state.names);
        step.result().and(changed)
    }
}

/// Rejects a name that no file in a real directory can have.
fn check_name(name: &str) -> io::Result<()> {
    let is_special = ["", ".", ".."].contains(&name);
    if is_special || name.len() > NAME_BYTES_MAX || name.contains(['/', '\0']) {
        let text = format!(
            "{name:?} is not a file name: a disk is one flat directory, and a name has 1 to \
             {NAME_BYTES_MAX} bytes without `/`"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
    }
    Ok(())
}

impl Clone for SimDisk {
    fn clone(&self) -> SimDisk {
        let generation = AtomicU64::new(self.generation());
        SimDisk { shared: Arc::clone(&self.shared), generation }
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimDisk(start {})", self.generation())
    }
}

/// The writer's lock. `number` identifies this acquisition, so that dropping a lock from before a
/// restart does not release a newer one.
struct Lock {
    shared: Arc<Shared>,
    number: u64,
}

impl Drop for Lock {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        if state.lock == Some(self.number) {
            state.lock = None;
        }
    }
}

impl Disk for SimDisk {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let mut state = self.lock_if_valid()?;
        if state.lock.is_some() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let number = state.next_number();
        state.lock = Some(number);
        Ok(Box::new(Lock { shared: Arc::clone(&self.shared), number }))
    }

    fn space(&self) -> Option<DiskSpace> {
        let state = self.lock_if_valid().ok()?;
        let total_bytes = state.capacity_bytes.filter(|_| state.reports_space)?;
        Some(DiskSpace {
            free_bytes: total_bytes.saturating_sub(state.names.used_bytes()),
            total_bytes,
        })
    }

    fn is_locked(&self) -> io::Result<bool> {
        Ok(self.lock_if_valid()?.lock.is_some())
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        let (state, step) = self.begin(OperationKind::List)?;
        step.result()?;
        Ok(state.names.list())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        check_name(name)?;
        let (mut state, mut step) = self.begin(OperationKind::Create)?;
        state.trace.add_bytes(name.as_bytes());
        state.trace.add_number(bytes);

        let exists = state.names.get(name).is_ok();
        if exists {
            step = step.fail_with(io::ErrorKind::AlreadyExists);
        }
        let step = state.apply_space_limit(step, bytes);
        step.check_takes_effect()?;

        let inode = Inode::zeros(bytes)?;
        // `exists` can be true here only after a power cut, which `fail_with` does not override.
        if !exists {
            state.names.create(name, Arc::clone(&inode));
        }
        step.result()?;
        Ok(self.new_handle(&mut state, inode, Access::Write))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let (mut state, mut step) = self.begin(OperationKind::Open)?;
        state.trace.add_bytes(name.as_bytes());
        if state.read_only && access == Access::Write {
            step = step.fail_with(READ_ONLY);
        }
        step.result()?;

        let inode = match state.names.get(name)? {
            Node::File(inode) => Arc::clone(inode),
            Node::Directory(_) => {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
            }
        };
        Ok(self.new_handle(&mut state, inode, access))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change_entries(OperationKind::Rename, &[from, to], |names| names.rename(from, to))
    }

    fn link(&self, name: &str, other: &str) -> io::Result<()> {
        self.change_entries(OperationKind::Rename, &[name, other], |names| names.link(name, other))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change_entries(OperationKind::Remove, &[name], |names| names.remove(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        let (mut state, step) = self.begin(OperationKind::SyncDirectory)?;
        match step {
            Step::Done => state.names.sync(),
            Step::Failed(_) => state.names.fail_sync(),
            _ => {}
        }
        step.result()
    }

    fn is_in_place(&self) -> bool {
        // A stale handle cannot check the path, and the trait requires `true` in that case.
        self.lock_if_valid().map_or(true, |state| !state.is_moved)
    }

    fn has_file(&self, name: &str, file: &dyn DiskFile) -> bool {
        let file = file.as_any().downcast_ref::<SimFile>();
        let inode = file.and_then(|file| file.inode_on(&self.shared, self.generation()));
        // The trait requires `true` if the name cannot be checked.
        let Ok(state) = self.lock_if_valid() else { return true };
        let Some(inode) = inode else { return true };
        matches!(state.names.get(name), Ok(Node::File(found)) if Arc::ptr_eq(found, inode))
    }

    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>> {
        let depth = self.lock_if_valid()?.queue_depth;
        Ok(Box::new(SimQueue::new(&self.shared, self.generation(), depth)))
    }

    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        let zeros = Aligned::zeroed(usize::try_from(bytes).expect("usize is 64 bits wide"));
        file.write_durable_at(&zeros, 0)
    }

    fn now_ms(&self) -> u64 {
        self.shared.state().now_ms
    }

    fn elapsed_ms(&self) -> u64 {
        self.shared.state().elapsed_ms
    }

    /// Returns at once and advances the clocks.
    fn pause(&self, time: Duration) {
        let do_clocks_run = self.shared.state().operation_ms > 0;
        if do_clocks_run {
            self.pass_ms(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        }
    }

    fn random_id(&self) -> io::Result<u128> {
        let mut state = self.lock_if_valid()?;
        Ok(u128::from(state.random.next()) << 64 | u128::from(state.random.next()))
    }

    fn describe(&self) -> String {
        "sim".to_owned()
    }

    fn backend_name(&self) -> &'static str {
        "sim"
    }
}
