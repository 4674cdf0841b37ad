//! Mounts the file system, and removes it however a test ends.
//!
//! Each test thread has its own mount namespace, so the kernel removes the mounts with the last
//! process in it. A watchdog ends a test that takes too long. It first fails all requests, because
//! a thread that waits for a file system of its own process cannot be killed. For the same reason a
//! shell beside the test forces the mounts away if the test is killed from outside.
//!
//! Bounds: [`CASE_MAX`] for each test; [`SERVERS`] or [`SERVERS_OF_HUNG`] requests at once.
#![allow(unsafe_code, reason = "a namespace for one thread")]

use parking_lot::Mutex;
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use fuser::{Session, SessionACL};
use rustix::io::ReadWriteFlags;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::UnshareFlags;

use crate::common::{Random, needs};
use crate::fuse::backend::Backend;
use crate::fuse::faults::Operation;
use crate::fuse::filesystem::{CachedDsync, Device, Served, Way};
use crate::fuse::store::{Lost, Store};

/// For one disk driver. On an idle machine no test needs a fifth of it.
const CASE_MAX: Duration = Duration::from_secs(120);
/// Enough if every request gets a response soon.
const SERVERS: usize = 4;
/// More than the requests in flight of one log, held ones included.
const SERVERS_OF_HUNG: usize = 12;

/// All devices, for the watchdog.
static DEVICES: Mutex<Vec<Weak<Device>>> = Mutex::new(Vec::new());
/// Whether `O_DSYNC` of a write has to make it durable (see `filesystem`).
static DSYNC_COUNTS: OnceLock<bool> = OnceLock::new();

/// A mounted file system. Unmounted when it is dropped.
#[derive(Debug)]
pub(crate) struct Mount {
    pub(crate) device: Arc<Device>,
    way: Way,
    directory: tempfile::TempDir,
    serving: Option<JoinHandle<io::Result<()>>>,
}

impl Mount {
    pub(crate) fn new(store: Store, way: Way) -> Mount {
        Mount::with_servers(store, way, SERVERS)
    }

    /// A file system that responds to other requests while some are held.
    pub(crate) fn that_hangs(way: Way) -> Mount {
        Mount::with_servers(Store::default(), way, SERVERS_OF_HUNG)
    }

    fn with_servers(store: Store, way: Way, servers: usize) -> Mount {
        let dsync_counts = *DSYNC_COUNTS.get().expect("in a case");
        let cached_dsync = if dsync_counts { CachedDsync::ByFlag } else { CachedDsync::BySync };
        let mounted = Mount::try_new(store, way, cached_dsync, servers);
        mounted.expect("it could be mounted before")
    }

    fn try_new(
        store: Store,
        way: Way,
        cached_dsync: CachedDsync,
        servers: usize,
    ) -> io::Result<Mount> {
        let device = Device::new(store, way, cached_dsync);
        let directory = tempfile::tempdir()?;
        let fuse = OpenOptions::new().read(true).write(true).open("/dev/fuse")?;
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", fuse.as_raw_fd());
        let options = CString::new(options).expect("no zero in it");
        let flags = MountFlags::NODEV | MountFlags::NOSUID;
        rustix::mount::mount("cairnlog-tests", directory.path(), "fuse", flags, &*options)?;
        let mut mount = Mount { device, way, directory, serving: None };
        let mut config = fuser::Config::default();
        config.n_threads = Some(servers);
        let served = Served(Arc::clone(&mount.device));
        let session = Session::from_fd(served, fuse.into(), SessionACL::All, config)?;
        mount.serving = Some(session.spawn()?.guard);
        let mut devices = DEVICES.lock();
        devices.retain(|device| device.strong_count() > 0);
        devices.push(Arc::downgrade(&mount.device));
        Ok(mount)
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// The path for a log. Not created.
    pub(crate) fn log(&self) -> PathBuf {
        self.path().join("log")
    }

    /// Cuts the power, and mounts the remaining files again. Programs that still use the old mount
    /// get errors.
    pub(crate) fn after_power_cut(self, lost: Lost, random: &mut Random) -> Mount {
        self.device.cut();
        let left = self.device.left(lost, random);
        let way = self.way;
        drop(self);
        Mount::new(left, way)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.device.cut();
        // FORCE fails all requests in flight. DETACH works while a program has files open.
        let flags = UnmountFlags::FORCE | UnmountFlags::DETACH;
        if let Err(error) = rustix::mount::unmount(self.directory.path(), flags) {
            report(&format!(
                "{}: could not be unmounted: {error}",
                self.directory.path().display()
            ));
        }
        if let Some(serving) = self.serving.take() {
            // The thread ends with the mount. Its result does not matter.
            let _ = serving.join();
        }
    }
}

/// Runs a test with each disk driver.
pub(crate) fn under_each_driver(case: impl Fn(Backend)) {
    for backend in Backend::selected() {
        let _guard = guarded();
        case(backend);
    }
}

/// The watchdog of a test. It ends when this is dropped.
pub(crate) struct Guard {
    _ended: Sender<()>,
    shell: Option<Child>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(shell) = &mut self.shell {
            // The shell only waits for the end of this process.
            let _ = shell.kill();
            let _ = shell.wait();
        }
    }
}

/// Waits for the death of the process `$0`, then unmounts its file systems by force.
const SHELL: &str = r#"
while [ -e "/proc/$0" ] && ! grep -q '^State:.*Z' "/proc/$0/status"; do sleep 0.5; done
grep '^cairnlog-tests ' /proc/self/mounts | while read -r _ path _; do umount -f -l "$path"; done
"#;

/// Moves this thread to its own mount namespace and starts the watchdog. Panics if FUSE does not
/// work here.
pub(crate) fn guarded() -> Guard {
    needs::root();
    // SAFETY: only the mount namespace (and with it the working directory) is unshared, no
    // descriptors.
    let unshared = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) };
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    let is_private = unshared.and_then(|()| rustix::mount::mount_change("/", private));
    is_private.expect("this test needs a mount namespace");
    DSYNC_COUNTS.get_or_init(|| probe().expect("this test needs /dev/fuse: run `modprobe fuse`"));
    let (ended, watched) = channel();
    std::thread::spawn(move || {
        if watched.recv_timeout(CASE_MAX) == Err(RecvTimeoutError::Timeout) {
            report(&format!("a test took more than {CASE_MAX:?}: aborted"));
            for device in &*DEVICES.lock() {
                if let Some(device) = device.upgrade() {
                    device.cut();
                }
            }
            std::process::abort();
        }
    });
    let mut shell = Command::new("sh");
    shell.args(["-c", SHELL, &std::process::id().to_string()]);
    shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Without the shell, only a test that is killed from outside may leave a mount behind.
    Guard { _ended: ended, shell: shell.spawn().ok() }
}

/// Whether the kernel sends no FSYNC after a write with `RWF_DSYNC`.
fn probe() -> io::Result<bool> {
    let mount = Mount::try_new(Store::default(), Way::Cached, CachedDsync::BySync, SERVERS)?;
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(0o640);
    let file = options.open(mount.path().join("probe"))?;
    let bytes = [io::IoSlice::new(&[1; 512])];
    rustix::io::pwritev2(&file, &bytes, 0, ReadWriteFlags::DSYNC)?;
    Ok(mount.device.faults(|faults| faults.count(Operation::Sync)) == 0)
}

/// Writes to standard error directly: the test harness hides what a passing test prints.
pub(crate) fn report(message: &str) {
    // If standard error is closed, nothing can be reported.
    let _ = writeln!(io::stderr(), "fuse tests: {message}");
}
