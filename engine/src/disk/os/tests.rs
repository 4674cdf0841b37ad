//! Tests of the real disk in a temporary directory.

use super::*;

struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Scratch {
        let path = std::env::temp_dir().join(format!("cairnlog-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&path);
        Scratch(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Row S5 of FAULTS.md.
#[cfg(unix)]
#[test]
fn links_are_refused() {
    let scratch = Scratch::new("links");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    disk.create("target", 4096).unwrap();
    std::os::unix::fs::symlink("target", scratch.0.join("link")).unwrap();
    assert!(disk.open("link", Access::Read).is_err());
    std::fs::create_dir(scratch.0.join("folder")).unwrap();
    assert!(disk.open("folder", Access::Read).is_err());
    let kinds: Vec<EntryKind> = disk.list().unwrap().into_iter().map(|e| e.kind).collect();
    assert_eq!(kinds.iter().filter(|k| **k == EntryKind::Other).count(), 2);
    let names = disk.names().unwrap();
    assert!(disk.list().unwrap().iter().all(|entry| names.contains(&entry.name)), "{names:?}");
}

/// The directories `control` and `logs` are not listed. Files and links of these names are.
#[cfg(unix)]
#[test]
fn directories_of_the_application_are_not_listed() {
    let scratch = Scratch::new("control");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    for name in [CONTROL_DIRECTORY, LOGS_DIRECTORY] {
        let path = scratch.0.join(name);
        std::fs::create_dir(&path).unwrap();
        assert_eq!(disk.list().unwrap(), []);
        std::fs::remove_dir(&path).unwrap();
        std::os::unix::fs::symlink("/", &path).unwrap();
        assert_eq!(disk.list().unwrap().len(), 1);
        std::fs::remove_file(&path).unwrap();
    }
}

/// Row S5 of FAULTS.md. Opening a pipe must not wait for a process at its other end.
#[test]
fn pipes_are_refused_and_linked_files_not_recycled() {
    let scratch = Scratch::new("names");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    if cfg!(unix) {
        let made = std::process::Command::new("mkfifo").arg(scratch.0.join("pipe")).status();
        assert!(made.unwrap().success());
        assert!(disk.open("pipe", Access::Read).is_err());
    }
    let file = disk.create("file", 4096).unwrap();
    assert!(file.try_lock_exclusive().unwrap());
    file.unlock().unwrap();
    std::fs::hard_link(scratch.0.join("file"), scratch.0.join("backup")).unwrap();
    assert!(!file.try_lock_exclusive().unwrap(), "it would be recycled");
}

/// The directory of a running process is moved away, and a copy takes its place.
#[cfg(unix)]
#[test]
fn a_moved_directory_stays_the_same_log() {
    let scratch = Scratch::new("moved");
    let path = scratch.0.join("log");
    let moved = scratch.0.join("moved");
    let disk = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
    disk.create("file", 4096).unwrap();
    std::fs::rename(&path, &moved).unwrap();
    std::fs::create_dir(&path).unwrap();
    std::fs::write(path.join("file"), [7; 8192]).unwrap();
    assert_eq!(disk.open("file", Access::Write).unwrap().len().unwrap(), 4096);
    disk.create("new", 4096).unwrap();
    assert!(moved.join("new").exists() && !path.join("new").exists());
    let names: Vec<String> = disk.list().unwrap().into_iter().map(|entry| entry.name).collect();
    assert!(names.contains(&"new".to_owned()), "{names:?}");
    let _held = disk.lock().unwrap();
    let other = OsDisk::open(&path, false, BackendChoice::Blocking).unwrap();
    assert!(!other.is_locked().unwrap(), "the copy is another log");
    other.lock().unwrap();
}

/// D13. Each way to lose the name of a directory that is in use.
#[cfg(unix)]
#[test]
fn a_directory_without_its_name_is_not_in_place() {
    let scratch = Scratch::new("place");
    let parent = scratch.0.join("parent");
    let link = scratch.0.join("link");
    let path = parent.join("log");
    let other = scratch.0.join("other");
    std::fs::create_dir_all(&path).unwrap();
    std::os::unix::fs::symlink(&path, &link).unwrap();
    let open = |path: &Path| OsDisk::open(path, false, BackendChoice::Blocking).unwrap();
    let disk = open(&path);
    let linked = open(&link);
    assert!(disk.is_in_place() && linked.is_in_place());
    std::fs::rename(&parent, &other).unwrap();
    assert!(!disk.is_in_place(), "a parent was renamed");
    std::fs::rename(&other, &parent).unwrap();
    assert!(disk.is_in_place(), "it is back");
    std::fs::rename(&path, &other).unwrap();
    std::fs::create_dir(&path).unwrap();
    assert!(!disk.is_in_place(), "another directory has its name");
    std::fs::remove_dir(&path).unwrap();
    std::fs::rename(&other, &path).unwrap();
    std::fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink(&parent, &link).unwrap();
    assert!(disk.is_in_place() && !linked.is_in_place(), "the link leads elsewhere");
    std::fs::remove_dir(&path).unwrap();
    assert!(!disk.is_in_place(), "it was removed");
}

#[test]
fn a_file_without_its_name_is_noticed() {
    let scratch = Scratch::new("nameless");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    let path = scratch.0.join("file");
    let moved = scratch.0.join("moved");
    let file = disk.create("file", 4096).unwrap();
    assert!(disk.has_file("file", &*file));
    std::fs::rename(&path, &moved).unwrap();
    assert!(!disk.has_file("file", &*file), "it was moved");
    std::fs::copy(&moved, &path).unwrap();
    assert!(!disk.has_file("file", &*file), "a copy has its name");
    disk.rename("moved", "file").unwrap();
    assert!(disk.has_file("file", &*file));
    disk.remove("file").unwrap();
    assert!(!disk.has_file("file", &*file), "it was removed");
}

#[test]
fn the_lock_excludes_a_second_writer() {
    let scratch = Scratch::new("lock");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Auto).unwrap();
    assert!(!disk.is_locked().unwrap());
    let held = disk.lock().unwrap();
    assert!(disk.is_locked().unwrap());
    assert_eq!(disk.lock().err().map(|e| e.kind()), Some(io::ErrorKind::WouldBlock));
    drop(held);
    assert!(!disk.is_locked().unwrap());
    disk.lock().unwrap();
}

/// Row S6 of FAULTS.md. The lock file is removed while a writer holds it.
#[cfg(unix)]
#[test]
fn the_lock_outlives_its_file() {
    let scratch = Scratch::new("unlocked");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    let held = disk.lock().unwrap();
    std::fs::remove_file(scratch.0.join(LOCK_NAME)).unwrap();
    assert!(disk.is_locked().unwrap());
    assert_eq!(disk.lock().err().map(|e| e.kind()), Some(io::ErrorKind::WouldBlock));
    assert!(disk.is_locked().unwrap());
    drop(held);
    disk.lock().unwrap();
}

/// LOCK-1. Every release takes these two locks, and `flock(1)` takes one of them.
#[cfg(unix)]
#[test]
fn each_lock_alone_excludes_a_writer() {
    let scratch = Scratch::new("each-lock");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    for path in [scratch.0.join(LOCK_NAME), scratch.0.clone()] {
        let held = disk.lock().unwrap();
        let other = File::open(&path).unwrap();
        assert!(other.try_lock_shared().is_err(), "{path:?} is not locked");
        drop(held);

        other.lock().unwrap();
        assert_eq!(disk.lock().err().map(|e| e.kind()), Some(io::ErrorKind::WouldBlock));
        other.unlock().unwrap();
    }
}

#[test]
fn the_self_test_leaves_zeros() {
    let scratch = Scratch::new("selftest");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    let file = disk.create("file", 64 << 10).unwrap();
    disk.self_test(&*file, 64 << 10).unwrap();
    let mut read = Aligned::zeroed(64 << 10);
    assert_eq!(file.read_direct_at(&mut read, 0).unwrap(), 64 << 10);
    assert!(read.iter().all(|b| *b == 0));
    let mut block = Aligned::zeroed(4096);
    block.fill(9);
    file.write_durable_at(&block, 8192).unwrap();
    let mut bytes = [0; 4096];
    assert_eq!(file.read_at(&mut bytes, 8192).unwrap(), 4096);
    assert_eq!(bytes, [9; 4096]);
}

/// The first ring was only a probe.
#[cfg(target_os = "linux")]
#[test]
fn blocking_calls_replace_a_ring_that_cannot_be_made() {
    let scratch = Scratch::new("ring");
    let mut disk = OsDisk::open(&scratch.0, true, BackendChoice::Auto).unwrap();
    disk.probe = Probe { backend: Backend::Uring, backend_reason: String::new() };
    disk.ring_or_fallback_queue(Err(io::ErrorKind::OutOfMemory.into())).unwrap();
    assert_eq!(disk.backend_name(), "blocking");
    assert!(disk.backend_reason().contains("io_uring"), "{}", disk.backend_reason());
    disk.driver = Driver::Linux(BackendChoice::Uring);
    assert!(
        disk.ring_or_fallback_queue(Err(io::ErrorKind::OutOfMemory.into())).is_err(),
        "io_uring was requested"
    );
}

#[test]
fn the_portable_driver_syncs_after_each_write() {
    let scratch = Scratch::new("portable");
    let disk = OsDisk::open_portable(&scratch.0, true).unwrap();
    disk.set_durable_write(DurableWrite::Dsync);
    let file = disk.create("file", 64 << 10).unwrap();
    disk.self_test(&*file, 64 << 10).unwrap();
    assert_eq!(disk.durable_write(), DurableWrite::WriteThenSync);
    assert_eq!((disk.backend_name(), disk.backend_reason()), ("portable", ""));
    assert!(!file.reads_medium(), "recovery must not trust the page cache");

    // A reader syncs what a dead writer has left.
    disk.open("file", Access::Read).unwrap().sync().unwrap();
    disk.sync_directory().unwrap();
    disk.sync_own_name().unwrap();
    assert!(free_bytes(&scratch.0).unwrap() > 0);
}

/// The locks of Windows would block writes, and would stack.
#[test]
fn locks_of_files_are_advisory_and_do_not_stack() {
    let scratch = Scratch::new("advisory");
    let disk = OsDisk::open_portable(&scratch.0, true).unwrap();
    let writer = disk.create("file", 4096).unwrap();
    let reader = disk.open("file", Access::Read).unwrap();
    reader.lock_shared().unwrap();
    reader.lock_shared().unwrap();
    writer.write_durable_at(&Aligned::zeroed(4096), 0).unwrap();
    assert!(!writer.try_lock_exclusive().unwrap());

    reader.unlock().unwrap();
    writer.lock_shared().unwrap();
    assert!(writer.try_lock_exclusive().unwrap(), "its own lock is converted");
    assert_eq!(reader.lock_shared().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!(reader.read_at(&mut [1; 8192], 0).unwrap(), 4096);
    drop(writer);
    reader.lock_shared().unwrap();
}

/// OS-6. A child that another thread starts has such a copy until its `exec`.
#[cfg(unix)]
#[test]
fn a_dropped_lock_ends_although_its_descriptor_has_a_copy() {
    let scratch = Scratch::new("copied");
    let disk = OsDisk::open_portable(&scratch.0, true).unwrap();
    let file = disk.open_file("file", OpenMode::CreateNew).unwrap();
    let other = disk.open("file", Access::Read).unwrap();
    assert!(file.try_lock().unwrap());
    let _copy = file.writer().unwrap().try_clone().unwrap();
    assert!(other.lock_shared().is_err());
    drop(file);
    other.lock_shared().unwrap();
}

/// Packing, repairs and recovery replace files that readers still use.
#[test]
fn an_open_file_outlives_its_name() {
    let scratch = Scratch::new("replaced");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    let old = disk.create("file", 4096).unwrap();
    let new = disk.create("new", 8192).unwrap();
    disk.rename("new", "file").unwrap();
    assert!(disk.has_file("file", &*new) && !disk.has_file("file", &*old));
    disk.remove("file").unwrap();
    assert_eq!(disk.list().unwrap(), []);
    disk.create("file", 4096).unwrap();
    assert_eq!(old.read_at(&mut [1; 9000], 0).unwrap(), 4096);
    assert_eq!(new.read_at(&mut [1; 9000], 0).unwrap(), 8192);
}

/// The way to read a file that is open for writing if `/proc` is not mounted.
#[test]
fn direct_reads_serve_any_range() {
    let scratch = Scratch::new("unaligned");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    let content: Vec<u8> = (0..=250).cycle().take(3 * 4096).collect();
    std::fs::write(scratch.0.join("file"), &content).unwrap();
    let file = disk.open_file("file", OpenMode::Write).unwrap();
    for (start, length) in [(0, 0), (0, 4096), (1, 1), (4000, 5000), (12_000, 999), (20_000, 9)] {
        let mut bytes = vec![0; length];
        let read = file.read_unaligned_at(&mut bytes, start.try_into().unwrap()).unwrap();
        let expected: Vec<u8> = content.iter().copied().skip(start).take(length).collect();
        assert_eq!(bytes[..read], expected, "{length} bytes at {start}");
    }
}

/// OS-5.
#[cfg(windows)]
#[test]
fn a_locked_directory_cannot_lose_its_lock_file() {
    let scratch = Scratch::new("pinned");
    let disk = OsDisk::open_portable(&scratch.0, true).unwrap();
    let held = disk.lock().unwrap();
    assert!(std::fs::remove_file(scratch.0.join(LOCK_NAME)).is_err());
    assert!(disk.is_locked().unwrap() && disk.is_in_place());
    drop(held);
    std::fs::remove_dir_all(&scratch.0).unwrap();
    assert!(!disk.is_in_place());
}

#[cfg(windows)]
#[test]
fn a_rename_waits_for_a_virus_scanner() {
    use std::os::windows::fs::OpenOptionsExt;

    let scratch = Scratch::new("scanned");
    let disk = OsDisk::open_portable(&scratch.0, true).unwrap();
    for scanned_name in ["new", "file"] {
        drop(disk.create("new", 4096).unwrap());
        let scanned = File::options().read(true).share_mode(0).open(scratch.0.join(scanned_name));
        let scanned = scanned.unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(300));
            drop(scanned);
        });
        disk.rename("new", "file").unwrap();
    }
}

#[test]
#[cfg(unix)]
fn a_copy_is_no_more_open_than_its_source() {
    use std::os::unix::fs::PermissionsExt;

    let scratch = Scratch::new("modes");
    let disk = OsDisk::open(&scratch.0, true, BackendChoice::Blocking).unwrap();
    let close = |name: &str| {
        let private = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(scratch.0.join(name), private).unwrap();
    };
    let mode_of_new = |name: &str| {
        disk.create(name, 4096).unwrap();
        scratch.0.join(name).metadata().unwrap().permissions().mode() & 0o777
    };
    let _lock = disk.lock().unwrap();
    let usual = mode_of_new("1.wal");
    assert_eq!(usual & !0o640, 0);
    close("1.wal");
    assert_eq!(mode_of_new("1.wal.splice.tmp"), 0o600);
    assert_eq!(mode_of_new("2.wal"), usual);
    close("lock");
    assert_eq!(mode_of_new("3.wal"), 0o600);
}
