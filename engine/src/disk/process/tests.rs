//! A forked child cannot change the logs of its parent, and does not hang in them.
//!
//! The test is here because `fork` is unsafe.

use std::ffi::{c_int, c_uint};
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;

use crate::disk::{Disk, OsDisk};
use crate::streams::{StreamLog, StreamSettings};
use crate::{AppendError, Config, Log, Lsn, ReadError, RecordRef, StateLogOptions, StateMachine};

unsafe extern "C" {
    fn fork() -> c_int;
    fn alarm(seconds: c_uint) -> c_uint;
    fn waitpid(pid: c_int, status: *mut c_int, options: c_int) -> c_int;
    fn _exit(status: c_int) -> !;
}

/// Set for the process in which the test runs alone.
const DIRECTORY_VARIABLE: &str = "CAIRNLOG_FORK_TEST_DIRECTORY";
/// Less than the default of `stall_deadline_ms`, which would end a wait for missing threads.
const CHILD_SECONDS_MAX: c_uint = 25;

/// Passes a copy of `value` to a forked child, and checks that the child succeeds.
fn in_child<T>(value: T, child: impl FnOnce(T)) -> T {
    // SAFETY: the child uses only the allocator and the code under test, and never returns.
    let pid = unsafe { fork() };
    assert!(pid >= 0, "{}", io::Error::last_os_error());
    if pid == 0 {
        // SAFETY: no preconditions. The signal ends a child that hangs.
        unsafe { alarm(CHILD_SECONDS_MAX) };
        let has_failed = catch_unwind(AssertUnwindSafe(|| child(value))).is_err();
        // SAFETY: no preconditions.
        unsafe { _exit(c_int::from(has_failed)) }
    }
    let mut status = 0;
    // SAFETY: `status` is valid for the call.
    assert_eq!(unsafe { waitpid(pid, &raw mut status, 0) }, pid);
    assert_eq!(status, 0, "the child has failed or hung");
    value
}

struct NoState;

impl StateMachine for NoState {
    fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

fn config() -> Config {
    Config::with_segment_bytes(64 << 10)
}

/// Whether a descriptor of this process has an exclusive `flock`.
#[cfg(target_os = "linux")]
fn has_exclusive_lock() -> bool {
    let descriptors = std::fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
    let mut texts = descriptors.filter_map(|entry| std::fs::read_to_string(entry.path()).ok());
    texts.any(|text| text.lines().any(|line| line.contains("FLOCK") && line.contains("WRITE")))
}

fn check_log(directory: &Path) {
    let (log, _) = Log::open(directory, config()).unwrap();
    log.append(b"before").unwrap();
    let tail = log.tail(log.durable_lsn()).unwrap();
    let ticket = log.submit(b"in flight").unwrap();
    let (log, _, ticket) = in_child((log, tail, ticket), |(log, mut tail, ticket)| {
        let refused = log.append(b"child").unwrap_err();
        assert!(matches!(refused, AppendError::Poisoned(_)), "{refused:?}");
        assert!(refused.to_string().contains("fork"), "{refused}");
        assert!(log.submit(b"child").is_err());
        assert!(log.append_buffered(b"child").is_err());
        assert!(log.sync().is_err());
        assert!(log.health().is_err());
        assert!(log.set_cell(b"child").is_err());
        assert!(log.trim(Lsn::FIRST).is_err());
        assert!(log.truncate(Lsn::FIRST).is_err());
        assert!(log.checkpoint(Lsn::FIRST, |_| Ok(())).is_err());
        assert!(ticket.wait().is_err());
        assert!(matches!(tail.next_record(), Err(ReadError::Poisoned(_))));
        assert!(log.close().is_err());
    });
    ticket.wait().unwrap();
    let log = in_child(log, |log| {
        #[cfg(target_os = "linux")]
        assert!(has_exclusive_lock());
        drop(log);
        #[cfg(target_os = "linux")]
        assert!(!has_exclusive_lock(), "LOCK-2: the lock would outlast the parent");
        let (own, _) = Log::open(directory.with_extension("child"), config()).unwrap();
        own.append(b"a log of the child works").unwrap();
    });
    let disk = OsDisk::open_portable(directory, false).unwrap();
    assert!(disk.is_locked().unwrap(), "the children have released the lock of the parent");
    log.append(b"after").unwrap();
    log.close().unwrap();

    let (log, _) = Log::open(directory, config()).unwrap();
    let records: Vec<_> = log.iter(..).unwrap().map(|record| record.unwrap().to_vec()).collect();
    assert_eq!(records, [&b"before"[..], b"in flight", b"after"]);
}

fn check_state_log(directory: &Path) {
    let (log, _) = StateLogOptions::new().config(config()).open(directory, NoState).unwrap();
    let log = in_child(log, |log| {
        assert!(log.append(b"child").is_err());
        assert!(log.checkpoint().is_err());
    });
    assert_eq!(log.append(b"parent").unwrap(), Lsn::FIRST);
}

fn check_stream_log(directory: &Path) {
    let log = StreamLog::open(directory, config()).unwrap();
    log.create("orders", StreamSettings::default()).unwrap();
    let log = in_child(log, |log| {
        assert!(log.append("orders", &["child"]).is_err());
        assert!(log.delete("orders").is_err());
    });
    assert_eq!(log.append("orders", &["parent"]).unwrap(), 0..1);
}

#[test]
fn a_forked_child_changes_nothing_and_does_not_hang() {
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        let directory = Path::new(&directory);
        check_log(&directory.join("log"));
        check_state_log(&directory.join("state"));
        check_stream_log(&directory.join("streams"));
        return;
    }
    // In a process of its own: a child would inherit the mutexes that other tests hold.
    let directory = std::env::temp_dir().join(format!("cairnlog-fork-{}", std::process::id()));
    // A run that was killed may have had the same process ID.
    let _ = std::fs::remove_dir_all(&directory);
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["a_forked_child_changes_nothing_and_does_not_hang", "--nocapture"])
        .env(DIRECTORY_VARIABLE, &directory)
        .output()
        .unwrap();
    let removed = std::fs::remove_dir_all(&directory);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    removed.expect("the test has run, and made the directory");
}
