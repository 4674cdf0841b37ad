//! What an open log costs. This test is a program of its own, because it counts the descriptors and
//! threads of its process.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use cairnlog_engine::errors::{AppendError, ChangeError, OpenError};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const LOGS: usize = 100;
const SHARED_THREADS: usize = 2;
const WAKE_UPS_PER_SECOND_MAX: u64 = 20;
static RECORD: [u8; 20_000] = [7; 20_000];

fn descriptors() -> usize {
    fs::read_dir("/proc/self/fd").unwrap().count()
}

/// An idle log keeps its directory and its active segment open, and on overlayfs its lock file.
fn descriptors_per_log(directory: &Path) -> usize {
    let is_overlay = rustix::fs::statfs(directory).unwrap().f_type == 0x794c_7630;
    if is_overlay { 3 } else { 2 }
}

/// The threads of this process, without the kernel's workers for io_uring.
fn threads() -> usize {
    let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| !name.starts_with("iou-")).count()
}

/// How often the threads of this process have gone to sleep.
fn wake_ups() -> u64 {
    let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
    let statuses = tasks.filter_map(|task| fs::read_to_string(task.path().join("status")).ok());
    let count_in = |status: String| {
        let mut lines = status.lines();
        let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")).unwrap();
        count.trim().parse::<u64>().unwrap()
    };
    statuses.map(count_in).sum()
}

fn wait_until(what: &str, is_true: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_true() {
        let counts = format!("{} descriptors, {} threads", descriptors(), threads());
        assert!(Instant::now() < deadline, "not within 60 s: {what} ({counts})");
        sleep(Duration::from_millis(10));
    }
}

fn config() -> Config {
    Config::with_segment_bytes(64 << 10)
}

/// Appends in both ways until the log has sealed segments, and reads all records.
fn use_log(log: &Log) {
    for _ in 0..3 {
        log.append(&RECORD).unwrap();
        log.submit(&RECORD).unwrap().wait().unwrap();
    }
    let records = log.iter(..).unwrap().filter(|read| read.as_ref().unwrap().bytes() == RECORD);
    assert_eq!(records.count() as u64, log.end_lsn().since(Lsn::FIRST));
}

#[test]
fn idle_logs_are_cheap_and_independent() {
    let limit = Rlimit { current: Some(1024), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).unwrap();
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("many-{}", std::process::id()));
    let descriptors_before = descriptors();
    let threads_before = threads();

    // The second round opens existing logs.
    let mut logs = Vec::new();
    for _ in 0..2 {
        logs.clear();
        assert_eq!(descriptors(), descriptors_before, "closed logs keep descriptors");
        for number in 0..LOGS {
            let (log, _) = Log::open(root.join(number.to_string()), config()).unwrap();
            use_log(&log);
            logs.push(log);
            // Each log with unfinished background work needs a few more descriptors. The files
            // that are kept for readers take up to 32.
            wait_until("at most 12 logs are busy", || {
                logs.iter().filter(|log| log.stats().segments_unprotected > 0).count() <= 12
            });
        }
        wait_until("the logs are idle", || {
            descriptors() <= descriptors_before + LOGS * descriptors_per_log(&root)
                && threads() <= threads_before + SHARED_THREADS
        });
    }

    wait_until("the logs sleep", || {
        let count_before = wake_ups();
        sleep(Duration::from_secs(1));
        wake_ups().abs_diff(count_before) <= WAKE_UPS_PER_SECOND_MAX
    });
    let second_writer = Log::open(root.join("0"), config()).map(drop);
    assert!(matches!(second_writer, Err(OpenError::Locked(_))), "{second_writer:?}");
    wake_without_descriptors(&logs[LOGS - 1]);
    remove_closed_files(&logs[LOGS - 2], &root.join((LOGS - 2).to_string()));

    // One more log hangs in its disk. The other logs continue their background work.
    let disk = SimDisk::new(1);
    let (stalled, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config()).unwrap();
    disk.hang_nth(OperationKind::Write, 1);
    thread::spawn(move || stalled.append(&RECORD));
    wait_until("the disk hangs", || !disk.hung_threads().is_empty());
    for log in &logs[..10] {
        use_log(log);
    }
    wait_until("sealed segments have parity", || {
        logs.iter().all(|log| log.stats().segments_unprotected == 0)
    });

    logs.clear();
    read_with_few_descriptors(&root.join("long"));
    fs::remove_dir_all(root).unwrap();
}

/// DESCRIPTOR-3. An idle log takes records until it needs its next segment, and is not poisoned.
fn wake_without_descriptors(log: &Log) {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(3), ..limit }).unwrap();
    log.append(b"fits").unwrap();
    log.submit(b"fits too").unwrap().wait().unwrap();
    assert!(matches!(log.set_cell(b"cell"), Err(ChangeError::Full(_))));
    let refusal = (0..4).find_map(|_| log.append(&RECORD).err()).unwrap();
    assert!(matches!(refusal, AppendError::Full(_)), "{refusal}");
    assert!(refusal.to_string().contains("Too many open files"), "{refusal}");

    setrlimit(Resource::Nofile, limit).unwrap();
    wait_until("appends continue", || log.append(&RECORD).is_ok());
    log.set_cell(b"cell").unwrap();
    assert_eq!(log.last_record().unwrap().unwrap().bytes(), RECORD);
}

/// An idle log creates its watermark again, and notices that its superblock was replaced.
fn remove_closed_files(log: &Log, directory: &Path) {
    fs::remove_file(directory.join("watermark")).unwrap();
    log.append(b"one more").unwrap();
    wait_until("the watermark is back", || directory.join("watermark").exists());
    log.health().unwrap();

    let superblock = fs::read(directory.join("superblock")).unwrap();
    fs::remove_file(directory.join("superblock")).unwrap();
    fs::write(directory.join("superblock"), superblock).unwrap();
    wait_until("the log is poisoned", || log.health().is_err());
}

/// A reader needs no descriptors for the segments that it has passed.
fn read_with_few_descriptors(directory: &Path) {
    let mut config = config();
    config.hot_bytes_max = 0;
    config.scrub_bytes_per_second = 0;
    let (log, _) = Log::open(directory, config.clone()).unwrap();
    for _ in 0..40 {
        log.append(&RECORD).unwrap();
    }
    log.close().unwrap();
    let (log, _) = Log::open(directory, config).unwrap();
    let current = Some(descriptors() as u64 + 14);
    setrlimit(Resource::Nofile, Rlimit { current, ..getrlimit(Resource::Nofile) }).unwrap();
    let records = log.iter(..).unwrap().filter(|read| read.as_ref().unwrap().bytes() == RECORD);
    assert_eq!(records.count(), 40);
}
