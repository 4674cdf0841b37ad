//! The descriptor of a file, which an idle log closes until the next use.
//!
//! Invariants
//!  DESCRIPTOR-1. A file is reopened only if its name still refers to the same file. Test:
//!      `a_closed_file_is_never_mistaken_for_another`.
//!  DESCRIPTOR-2. A descriptor that is in use or holds a lock stays open. Test:
//!      `a_locked_file_stays_open`.
//!  DESCRIPTOR-3. If the process cannot open the file again, nothing was written. The error is
//!      then that of a full disk, which poisons no log. Test:
//!      `idle_logs_are_cheap_and_independent`.
//!
//! Threads: any. No lock is held during a system call.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::system::Directory;
use super::{OpenMode, direct};
use crate::disk::is_process_error;
use crate::sync::plain::RwLock;

/// Identifies a file even while it is closed. A new file may get the inode number of a removed one,
/// but not its time of creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux closes files"))]
pub(super) struct LastingId {
    pub(super) device: u64,
    pub(super) inode: u64,
    pub(super) created_seconds: i64,
    pub(super) created_nanoseconds: u32,
}

/// A descriptor that is open, or can be opened again.
#[derive(Debug)]
pub(super) struct Descriptor {
    state: RwLock<State>,
    /// Set before the descriptor is used to take a lock.
    may_hold_lock: AtomicBool,
}

#[derive(Clone, Debug)]
enum State {
    Open(Arc<File>),
    Closed(Arc<ClosedFile>),
}

/// Where a closed file is.
#[derive(Debug)]
struct ClosedFile {
    directory: Arc<Directory>,
    name: String,
    id: LastingId,
    is_direct: bool,
}

impl ClosedFile {
    fn reopen(&self) -> io::Result<File> {
        let opened = if self.is_direct {
            direct::open(&self.directory, &self.name, OpenMode::Write)
                .map(|opened| opened.map(|(file, _)| file))
        } else {
            self.directory.open_file(&self.name, OpenMode::Write).map(Some)
        };
        match opened {
            Ok(Some(file)) if direct::lasting_id(&file) == Some(self.id) => Ok(file),
            Ok(_) => {
                let text = "the file was replaced while the log was open";
                Err(io::Error::new(io::ErrorKind::NotFound, text))
            }
            Err(error) => Err(into_reopen_error(error)),
        }
    }
}

/// The error for a file that could not be opened again. A lack of descriptors, memory or
/// permissions becomes `QuotaExceeded`, which callers retry like a full disk (DESCRIPTOR-3).
pub(crate) fn into_reopen_error(error: io::Error) -> io::Error {
    if !is_process_error(&error) {
        return error;
    }
    let text = format!("the process cannot reopen the file: {error}");
    io::Error::new(io::ErrorKind::QuotaExceeded, text)
}

impl Descriptor {
    pub(super) fn new(file: File) -> Descriptor {
        let state = RwLock::new(State::Open(Arc::new(file)));
        Descriptor { state, may_hold_lock: AtomicBool::new(false) }
    }

    /// The open file. It stays open while the result exists.
    pub(super) fn get(&self) -> io::Result<Arc<File>> {
        let state = self.state.read().clone();
        let reopened = match state {
            State::Open(file) => return Ok(file),
            State::Closed(closed) => Arc::new(closed.reopen()?),
        };
        let mut state = self.state.write();
        if let State::Open(of_other_thread) = &*state {
            return Ok(Arc::clone(of_other_thread));
        }
        *state = State::Open(Arc::clone(&reopened));
        Ok(reopened)
    }

    /// Like [`Descriptor::get`]. The file stays open until [`Descriptor::handle_unlocked`].
    pub(super) fn get_for_lock(&self) -> io::Result<Arc<File>> {
        self.may_hold_lock.store(true, Ordering::SeqCst);
        self.get()
    }

    pub(super) fn handle_unlocked(&self) {
        self.may_hold_lock.store(false, Ordering::SeqCst);
    }

    pub(super) fn get_if_open(&self) -> Option<Arc<File>> {
        match &*self.state.read() {
            State::Open(file) => Some(Arc::clone(file)),
            State::Closed(_) => None,
        }
    }

    /// Closes a descriptor that is open for writing, until the next `get`. Does nothing if it is in
    /// use or may hold a lock, or if the file could not be recognized later (no `LastingId`).
    pub(super) fn close(&self, directory: Arc<Directory>, name: &str, is_direct: bool) {
        let Some(file) = self.get_if_open() else { return };
        let Some(id) = direct::lasting_id(&file) else { return };
        // A disk that wraps this one may store the file under another name than the log uses.
        if !directory.has_file(name, &file) {
            return;
        }
        let closed = ClosedFile { directory, name: name.to_owned(), id, is_direct };

        let mut state = self.state.write();
        // One reference is in `state`, and the other one is `file`.
        let is_unused = Arc::strong_count(&file) == 2;
        if is_unused && !self.may_hold_lock.load(Ordering::SeqCst) {
            *state = State::Closed(Arc::new(closed));
        }
    }

    /// Whether `name` refers to this file. True if that cannot be checked.
    pub(super) fn has_name(&self, directory: &Directory, name: &str) -> bool {
        let state = self.state.read().clone();
        match state {
            State::Open(file) => directory.has_file(name, &file),
            State::Closed(closed) => direct::has_lasting_id(directory, name, closed.id),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::path::PathBuf;

    use super::super::{OsDisk, OsFile, close_until_used};
    use super::*;
    use crate::disk::{Access, Aligned, BackendChoice, Disk, DiskFile};

    fn scratch(name: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("cairnlog-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        path
    }

    fn close(file: &dyn DiskFile) -> bool {
        close_until_used(file, "file");
        let file = file.as_any().downcast_ref::<OsFile>().expect("a file of the real disk");
        file.descriptor.get_if_open().is_none()
    }

    /// DESCRIPTOR-1.
    #[test]
    fn a_closed_file_is_never_mistaken_for_another() {
        let path = scratch("closed");
        let direct = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
        for disk in [direct, OsDisk::open_portable(&path, false).unwrap()] {
            let file = disk.create("file", 4096).unwrap();
            let mut block = Aligned::zeroed(4096);
            block.fill(7);
            assert!(close(&*file), "this test needs a local file system");
            assert!(disk.has_file("file", &*file));
            file.write_durable_at(&block, 0).unwrap();
            assert_eq!(std::fs::read(path.join("file")).unwrap(), [7; 4096]);

            // The times of files have the resolution of the kernel's timer.
            std::thread::sleep(std::time::Duration::from_millis(30));
            assert!(close(&*file));
            disk.remove("file").unwrap();
            assert!(!disk.has_file("file", &*file));
            // On ext4, this file usually gets the same inode number.
            std::fs::write(path.join("file"), [1; 4096]).unwrap();
            assert!(!disk.has_file("file", &*file));
            let error = file.write_durable_at(&block, 0).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotFound);
            assert_eq!(std::fs::read(path.join("file")).unwrap(), [1; 4096]);
            disk.remove("file").unwrap();
        }
        std::fs::remove_dir_all(&path).unwrap();
    }

    #[test]
    fn a_file_with_another_name_stays_open() {
        let path = scratch("another-name");
        let disk = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
        let file = disk.create("prefixed-file", 4096).unwrap();
        assert!(!close(&*file));
        file.write_durable_at(&Aligned::zeroed(4096), 0).unwrap();
        std::fs::remove_dir_all(&path).unwrap();
    }

    /// DESCRIPTOR-2.
    #[test]
    fn a_locked_file_stays_open() {
        let path = scratch("stays-open");
        let disk = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
        let file = disk.create("file", 4096).unwrap();
        file.lock_shared().unwrap();
        assert!(!close(&*file));
        assert!(!disk.open("file", Access::Write).unwrap().try_lock().unwrap());
        file.unlock().unwrap();

        let in_use = file.as_any().downcast_ref::<OsFile>().unwrap().writer().unwrap();
        assert!(!close(&*file));
        drop(in_use);
        assert!(close(&*file), "this test needs a local file system");
        std::fs::remove_dir_all(&path).unwrap();
    }
}
