//! A regression test for each bug that was found in a review.

use std::any::Any;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cairnlog_engine::disk::{Access, Aligned, BackendChoice, DiskFile, DurableWrite, OsDisk};
use cairnlog_engine::errors::{AppendError, OpenError, ReadError};
use cairnlog_engine::offline::{verify, verify_on};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, LogReader, Lsn, Verdict};

use crate::common::hooked::{Call, HookedDisk, Hooks};
use crate::common::{config as small, sim, within};

fn scratch(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("cairn-finding-{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&path);
    path
}

/// Faults that the simulated disk does not have itself.
#[derive(Debug, Default)]
struct Faults {
    skip_directory_syncs: AtomicBool,
    on_list: Mutex<Option<Hook>>,
    /// The one file that this user must not open.
    forbidden: Mutex<&'static str>,
}
struct Hook(Box<dyn FnOnce() + Send>);
impl std::fmt::Debug for Hook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hook")
    }
}
impl Hooks for Faults {
    fn before(&self, call: Call<'_>) -> io::Result<()> {
        match call {
            Call::List => {
                if let Some(hook) = self.on_list.lock().unwrap().take() {
                    (hook.0)();
                }
                Ok(())
            }
            Call::Open(name) if *self.forbidden.lock().unwrap() == name => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
            Call::SyncDirectory if self.skip_directory_syncs.load(Ordering::SeqCst) => {
                Err(io::Error::other("the process was killed here"))
            }
            _ => Ok(()),
        }
    }
}

/// A process is killed between the rename of a prepared segment and the directory sync. The next
/// process must sync the directory before it uses the file. Otherwise a power cut would remove the
/// file with its acknowledged records.
#[test]
fn a_prepared_segment_of_a_killed_process_is_synced() {
    let disk = SimDisk::new(1);
    let hooked = Arc::new(HookedDisk::<Faults>::new(&disk));
    let (log, _) = Log::open_on(hooked.clone(), small()).unwrap();
    log.append(b"first").unwrap();
    // From here on every directory sync fails, as if the process had been killed just before it.
    hooked.hooks.skip_directory_syncs.store(true, Ordering::SeqCst);
    // Segment 2 is prepared already. Fill segment 1, so that segment 3 is prepared and its sync
    // fails.
    let record = vec![7; 15 << 10];
    // The failed sync poisons the log. Everything acknowledged before is durable.
    while log.append(&record).is_ok() {}
    assert!(disk.files().iter().any(|f| f.ends_with("3.seg")), "{:?}", disk.files());
    drop(log);
    hooked.hooks.skip_directory_syncs.store(false, Ordering::SeqCst);
    // A new process on the same machine, without a power cut.
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    // On a full disk no later segment can be created, which would also sync the directory.
    disk.set_free_bytes(Some(0));
    let mut acked = Lsn::NONE;
    while let Ok(lsn) = log.append(&record) {
        acked = lsn;
    }
    std::mem::forget(log);
    disk.restart_losing_all();
    let opened = Log::open_on(sim(&disk), small());
    let (_, report) = opened.unwrap_or_else(|e| panic!("acknowledged {acked}: {e}"));
    assert!(report.end_lsn > acked, "acknowledged {acked}, kept below {}", report.end_lsn);
}

/// Makes the file of segment 2 a [`SlowFile`].
#[derive(Debug, Default)]
struct SlowSecondSegment {
    is_written: Arc<AtomicBool>,
}

impl Hooks for SlowSecondSegment {
    fn wrap(&self, name: &str, _: Access, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        if name.ends_with("2.seg.tmp") {
            Arc::new(SlowFile { file, is_written: Arc::clone(&self.is_written) })
        } else {
            file
        }
    }
}

/// A file that must be filled with zeros to get its space, and takes 1 s for each write.
#[derive(Debug)]
struct SlowFile {
    file: Arc<dyn DiskFile>,
    is_written: Arc<AtomicBool>,
}

impl DiskFile for SlowFile {
    fn as_any(&self) -> &dyn Any {
        self.file.as_any()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(bytes, offset)
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.file.read_direct_at(bytes, offset)
    }

    fn is_preallocated(&self) -> bool {
        false
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.is_written.store(true, Ordering::SeqCst);
        std::thread::sleep(Duration::from_secs(1));
        self.file.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// A close must not wait until the next segment, of up to 4 GiB, is filled with zeros.
#[test]
fn a_close_does_not_wait_for_the_next_segment() {
    within(120, || {
        let disk = SimDisk::new(1);
        let slow = Arc::new(HookedDisk::<SlowSecondSegment>::new(&disk));
        // The zeros take 16 writes, which is 16 s.
        let config = Config::with_segment_bytes(64 << 20);
        let (log, _) = Log::open_with_threads_on(slow.clone(), config).unwrap();
        log.append(b"one").unwrap();
        while !slow.hooks.is_written.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        log.close().unwrap();
        let files = disk.files();
        assert!(!files.iter().any(|name| name.contains("2.seg")), "{files:?}");
    });
}

/// An append must not be acknowledged after a failed directory sync, even if a later sync succeeds.
#[test]
fn a_failed_directory_sync_is_final() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    let record = vec![7; 15 << 10];
    let mut acked = log.append(&record).unwrap();
    disk.fail_nth(OperationKind::SyncDirectory, 1, io::ErrorKind::Other);
    let mut refused = 0;
    for _ in 0..12 {
        match log.append(&record) {
            Ok(lsn) => acked = lsn,
            Err(_) => refused += 1,
        }
    }
    eprintln!("refused {refused}, acknowledged up to {acked}");
    std::mem::forget(log);
    disk.restart_losing_all();
    let (_, report) = Log::open_on(sim(&disk), small()).expect("opens");
    assert!(report.end_lsn > acked, "acknowledged {acked}, kept below {}", report.end_lsn);
}

/// If buffered records are dropped, `sync` must return an error.
#[test]
fn a_sync_reports_dropped_buffered_records() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    disk.set_free_bytes(Some(0));
    // Fill the existing segments to the last block.
    for bytes in [15 << 10, 4 << 10, 100] {
        while log.append(&vec![7; bytes]).is_ok() {}
    }
    let buffered = log.append_buffered(b"buffered").unwrap();
    // The append of another thread detects the full disk, and the buffered record is dropped.
    let other = log.clone();
    let other = std::thread::spawn(move || other.append(b"other")).join().unwrap();
    assert!(matches!(other, Err(AppendError::Full(_))));
    disk.set_free_bytes(None);
    // The sync returns the error once.
    assert!(matches!(log.sync(), Err(AppendError::Full(_))));
    let later = log.append_buffered(b"later").unwrap();
    assert_eq!(later, buffered, "the dropped record's LSN is assigned again");
    log.sync().unwrap();
    assert_eq!(log.read(later.lsn_if_durable()).unwrap().bytes(), b"later");
}

/// A power cut while footers are written can leave an unsealed segment between sealed ones. It must
/// be sealed, so that retention can drop it.
#[test]
#[ignore = "slow"]
fn an_unsealed_segment_between_sealed_ones_is_sealed() {
    let record = vec![7; 15 << 10];
    let mut stuck = Vec::new();
    let run = |cut: Option<u64>| -> (SimDisk, std::ops::RangeInclusive<u64>) {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
        let before = disk.operations();
        if let Some(cut) = cut {
            disk.cut_at(cut);
        }
        let tickets: Vec<_> = (0..14).map_while(|_| log.submit(&record).ok()).collect();
        for ticket in tickets {
            let _ = ticket.wait();
        }
        std::mem::forget(log);
        let after = disk.operations();
        (disk, before + 1..=after)
    };
    let (_, operations) = run(None);
    for cut in operations {
        let (disk, _) = run(Some(cut));
        disk.restart_losing_all();
        let Ok((log, _)) = Log::open_on(sim(&disk), small()) else { continue };
        for _ in 0..14 {
            log.append(&record).unwrap();
        }
        let end = log.durable_lsn();
        let first = log.trim(end).unwrap();
        if end.since(first) > 8 {
            stuck.push((cut, first, end));
        }
    }
    assert!(stuck.is_empty(), "a trim to the end leaves whole segments: {stuck:?}");
}

/// A torn tail across two segments must not be reported as damage. The unused end of a segment does
/// not count as bytes in flight.
#[test]
#[ignore = "slow"]
fn a_torn_tail_across_two_segments_is_not_damage() {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.record_bytes_max = 300 << 10;
    config.batch_bytes_max = 32 << 10;
    config.inflight_bytes_max = (300 << 10) + 4 + 4 * 65536;
    let mut refused = Vec::new();
    let rounds = 100;
    for seed in 0..rounds {
        let disk = SimDisk::new(seed);
        let (log, _) = Log::open_on(sim(&disk), config.clone()).unwrap();
        for bytes in [300 << 10, 300 << 10, 80_000] {
            log.append(&vec![1; bytes]).unwrap();
        }
        // Submitted at once: a small batch, the header of segment 2 (the large batch lacks one
        // block of space), the large batch and another one. Together 395 KiB, well below
        // `inflight_bytes_max`.
        let tickets: Vec<_> = [16 << 10, 300 << 10, 66 << 10]
            .iter()
            .map(|bytes| log.submit(&vec![2; *bytes]).unwrap())
            .collect();
        disk.cut_at(disk.operations() + 5 + seed % 3);
        for ticket in tickets {
            let _ = ticket.wait();
        }
        std::mem::forget(log);
        disk.restart(seed);
        if let Err(error) = Log::open_on(sim(&disk), config.clone()) {
            refused.push(format!("seed {seed}: {error}"));
        }
    }
    let count = refused.len();
    refused.truncate(3);
    assert_eq!(count, 0, "of {rounds} power cuts: {refused:#?}");
}

/// A missing segment before one that was never started must not be reported as damage.
#[test]
fn a_prepared_file_after_a_gap_is_not_damage() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    log.append(b"one").unwrap();
    log.close().unwrap();
    // A crash in `clean_up` leaves this, if only some of its removals reach the medium.
    disk.remove_file("00000000000000000002.seg");
    disk.write_file("00000000000000000003.seg", &vec![0; 64 << 10]);
    let opened = Log::open_on(sim(&disk), small());
    assert!(opened.is_ok(), "{}", opened.unwrap_err());
}

/// `verify` and `LogReader` beside a busy writer must not report damage.
#[test]
#[ignore = "slow"]
fn verify_during_writes_reports_no_damage() {
    let path = scratch("verify");
    let mut config = Config::with_segment_bytes(64 << 20);
    config.retain_bytes = None;
    let (log, _) = Log::open(&path, config).unwrap();
    log.append(b"first").unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let log = Arc::new(log);
    let writers: Vec<_> = (0..2)
        .map(|_| {
            let log = Arc::clone(&log);
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    log.append(&[1; 100]).unwrap();
                }
            })
        })
        .collect();
    let mut damaged = Vec::new();
    let start = Instant::now();
    let mut checks = 0;
    while start.elapsed() < Duration::from_secs(4) {
        checks += 1;
        let report = verify(&path, &mut |_, _| {}).unwrap();
        if !report.is_whole() {
            damaged.push(report.verdict.to_string());
        }
        let reader = LogReader::open(&path).unwrap();
        if !matches!(reader.verdict(), Verdict::Clean | Verdict::TornTail { .. }) {
            damaged.push(reader.verdict().to_string());
        }
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.join().unwrap();
    }
    let _ = std::fs::remove_dir_all(&path);
    let count = damaged.len();
    damaged.truncate(2);
    assert_eq!(count, 0, "of {checks} verifies and {checks} readers: {damaged:#?}");
}

/// A reader must not report a segment as missing that was dropped between its reads of the
/// superblock and of the directory.
#[test]
fn a_trim_during_an_open_of_a_reader_is_not_damage() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    let log = Arc::new(log);
    let record = vec![7; 15 << 10];
    for _ in 0..12 {
        log.append(&record).unwrap();
    }
    let hooked = Arc::new(HookedDisk::<Faults>::new(&disk));
    let trimmer = Arc::clone(&log);
    let trim = move || {
        trimmer.trim(Lsn::new(6)).unwrap();
    };
    *hooked.hooks.on_list.lock().unwrap() = Some(Hook(Box::new(trim)));
    let reader = LogReader::open_on(hooked.clone()).unwrap();
    assert_eq!(*reader.verdict(), Verdict::Clean, "readable: {:?}", reader.range());
}

/// A reader in another process marks a file after the writer checked it, and before the writer
/// recycles it.
#[cfg(unix)]
#[test]
fn a_file_marked_by_a_reader_is_not_recycled() {
    let path = scratch("recycle");
    let config = Config::with_segment_bytes(64 << 10);
    let (log, _) = Log::open(&path, config).unwrap();
    let record = vec![7; 15 << 10];
    for _ in 0..12 {
        log.append(&record).unwrap();
    }
    while log.trim(Lsn::new(1)).is_err() {}
    std::thread::sleep(Duration::from_millis(50));
    // Like `Segment::file_locked`, with the trim at the worst moment: after the open and before the
    // lock.
    let file = std::fs::File::open(path.join("00000000000000000001.seg")).unwrap();
    log.trim(Lsn::new(6)).unwrap();
    file.try_lock_shared().expect("a reader marks it, and it is marked from now on");
    use std::os::unix::fs::FileExt;
    let mut before = vec![0; 64 << 10];
    file.read_exact_at(&mut before, 0).unwrap();
    for _ in 0..12 {
        log.append(&[9; 15 << 10]).unwrap();
    }
    let mut after = vec![0; 64 << 10];
    file.read_exact_at(&mut after, 0).unwrap();
    let same = before == after;
    drop(log);
    let _ = std::fs::remove_dir_all(&path);
    assert!(same, "the file was overwritten while a reader held its lock");
}

/// The segment that is active when a reader opens must not be recycled while the reader uses it.
#[test]
fn the_active_segment_of_a_reader_is_not_recycled() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    for _ in 0..3 {
        log.append(&[7; 15 << 10]).unwrap();
    }
    let reader = LogReader::open_on(sim(&disk)).unwrap();
    let range = reader.range();
    let mut records = reader.iter(..).unwrap();
    for _ in 0..9 {
        log.append(&[8; 15 << 10]).unwrap();
    }
    log.trim(Lsn::new(5)).unwrap();
    for _ in 0..12 {
        log.append(&[9; 15 << 10]).unwrap();
    }
    let mut next = range.start;
    for record in &mut records {
        match record {
            Ok(record) => {
                assert_eq!(record.lsn, next);
                next = next.next();
            }
            Err(ReadError::Corrupt(corruption)) => panic!("corrupt, of {range:?}: {corruption}"),
            // The records were dropped, which is a valid answer.
            Err(_) => return,
        }
    }
}

/// A segment of another log must not be overwritten.
#[test]
fn a_foreign_segment_is_not_overwritten() {
    let one = SimDisk::new(1);
    let other = SimDisk::new(2);
    for (disk, text) in [(&one, &b"one"[..]), (&other, b"other")] {
        let (log, _) = Log::open_on(sim(disk), small()).unwrap();
        for _ in 0..8 {
            log.append(&[text, &[0; 14 << 10]].concat()).unwrap();
        }
        log.close().unwrap();
    }
    eprintln!("{:?} {:?}", one.files(), other.files());
    let next = "00000000000000000004.seg";
    one.remove_file(next);
    let foreign = other.read_file("00000000000000000002.seg");
    one.write_file(next, &foreign);
    if let Ok((log, _)) = Log::open_on(sim(&one), small()) {
        for _ in 0..10 {
            log.append(&[1; 14 << 10]).unwrap();
        }
    }
    assert_eq!(one.read_file(next), foreign, "records of another log were overwritten");
}

/// A failed open must not rewrite a copy of the superblock.
#[test]
fn a_failed_open_changes_nothing() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    for _ in 0..3 {
        log.append(b"one").unwrap();
    }
    log.close().unwrap();
    disk.flip_bit("superblock", 8 * 4200);
    disk.flip_bit("00000000000000000001.seg", 8 * 1100);
    let before = disk.read_file("superblock");
    let Err(error) = Log::open_on(sim(&disk), small()) else { panic!("opened") };
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    assert_eq!(disk.read_file("superblock"), before, "{error}");
}

/// An unreadable sector must not end `verify` or an open with an I/O error.
#[test]
fn verify_continues_after_an_unreadable_sector() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    for _ in 0..12 {
        log.append(&[1; 15 << 10]).unwrap();
    }
    log.close().unwrap();
    let mut ended = Vec::new();
    for nth in 1..60 {
        disk.fail_nth(OperationKind::Read, nth, io::ErrorKind::Other);
        if let Err(error) = verify_on(&disk.clone(), &mut |_, _| {})
            && error.to_string().contains(".seg")
        {
            ended.push(format!("read {nth}: {error}"));
        }
    }
    ended.truncate(3);
    assert!(ended.is_empty(), "verify gave up: {ended:#?}");
}

/// The producer runs count for the length of a batch. Otherwise records of many producers make a
/// batch that fits into no segment.
#[test]
fn producer_runs_count_for_the_batch_length() {
    let disk = SimDisk::new(1);
    let config = Config::with_segment_bytes(64 << 10);
    let (log, _) = Log::open_on(sim(&disk), config).unwrap();
    let mut tickets = Vec::new();
    for n in 0..4000u64 {
        tickets.push(log.submit_batch_as(u128::from(n), 0, &[b""]).unwrap());
    }
    for ticket in tickets {
        ticket.wait().unwrap();
    }
}

/// Two threads can use a log without background threads.
#[test]
fn two_threads_can_use_a_log_without_threads() {
    within(60, || {
        let path = scratch("inline");
        let disk = OsDisk::open(&path, true, BackendChoice::Blocking).unwrap();
        let (log, _) = Log::open_on(Arc::new(disk), small()).unwrap();
        let log = Arc::new(log);
        let threads: Vec<_> = (0..2)
            .map(|t| {
                let log = Arc::clone(&log);
                std::thread::spawn(move || {
                    for _ in 0..2000 {
                        if t == 0 {
                            log.append(b"a").map(|_| ()).unwrap();
                        } else {
                            log.submit(b"b").unwrap().wait().map(|_| ()).unwrap();
                        }
                    }
                })
            })
            .collect();
        for thread in threads {
            thread.join().expect("no panic");
        }
        let _ = std::fs::remove_dir_all(&path);
    });
}

/// A tail must get the last record even if the log is closed at that moment.
#[test]
#[ignore = "slow"]
fn a_tail_gets_the_last_record() {
    for round in 0..300 {
        within(60, move || {
            let path = scratch(&format!("tail-{round}"));
            let mut config = Config::with_segment_bytes(64 << 10);
            config.durable_write = Some(DurableWrite::Dsync);
            config.watermark_interval_ms = 1;
            let (log, _) = Log::open(&path, config).unwrap();
            let mut tail = log.tail(Lsn::FIRST).unwrap();
            let got = Arc::new(AtomicU64::new(0));
            let reader = {
                let got = Arc::clone(&got);
                std::thread::spawn(move || {
                    while let Some(record) = tail.next_record().unwrap() {
                        got.store(record.lsn.get(), Ordering::SeqCst);
                    }
                })
            };
            let lsn = log.append(b"x").unwrap();
            log.close().unwrap();
            reader.join().unwrap();
            assert_eq!(got.load(Ordering::SeqCst), lsn.get(), "round {round}");
            let _ = std::fs::remove_dir_all(&path);
        });
    }
}

/// A close must not wait for `watermark_interval_ms`.
#[test]
fn a_close_does_not_wait_for_the_watermark() {
    let path = scratch("close");
    let mut config = Config::with_segment_bytes(64 << 10);
    config.watermark_interval_ms = 60_000;
    let (log, _) = Log::open(&path, config).unwrap();
    log.append(b"x").unwrap();
    std::thread::sleep(Duration::from_millis(100));
    let start = Instant::now();
    log.close().unwrap();
    let _ = std::fs::remove_dir_all(&path);
    assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
}

/// A disk that was idle for longer than the deadline is not stalled.
#[test]
#[ignore = "slow"]
fn an_idle_disk_is_not_stalled() {
    let scratch = scratch("idle");
    let mut config = Config::with_segment_bytes(64 << 10);
    // A busy disk can need longer.
    config.stall_deadline_ms = 3000;
    // The first thread collects records for a while before it writes.
    config.commit_delay_us = 500_000;
    let (log, _) = Log::open(&scratch, config).expect("it is made");
    for round in 0..3 {
        std::thread::sleep(Duration::from_millis(3300));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| log.append(b"after a pause").expect("nothing fails"));
            }
        });
        log.submit(b"a ticket").expect("nothing fails").wait().expect("nothing fails");
        assert_eq!(log.durable_lsn().get(), (round + 1) * 9 + 1);
    }
    log.close().expect("nothing fails");
    std::fs::remove_dir_all(&scratch).expect("it is there");
}

/// If root opened the log once, the reserve belongs to root. The log's owner must still be able to
/// open the log.
#[test]
fn a_reserve_of_another_user_is_replaced() {
    let disk = SimDisk::new(1);
    let hooked = Arc::new(HookedDisk::<Faults>::new(&disk));
    let mut config = small();
    config.fork_reserve_bytes = 8192;
    let (log, _) = Log::open_on(hooked.clone(), config.clone()).unwrap();
    log.append(b"kept").unwrap();
    log.close().unwrap();
    let reserve = "fork.reserve";
    assert!(disk.files().iter().any(|file| file == reserve), "{:?}", disk.files());
    *hooked.hooks.forbidden.lock().unwrap() = reserve;
    config.fork_reserve_bytes = 0;
    let (log, report) = Log::open_on(hooked.clone(), config).unwrap();
    assert_eq!(report.verdict, Verdict::Clean);
    log.close().unwrap();
    assert!(disk.files().iter().all(|file| file != reserve), "{:?}", disk.files());
}

/// D4. A mapped page that the disk fails to read again is a SIGBUS, as in a file that was
///     shortened.
#[test]
fn a_failing_disk_kills_no_reader() {
    let path = scratch("sigbus");
    let mut config = Config::with_segment_bytes(512 << 10);
    config.hot_bytes_max = 0;
    let (log, _) = Log::open(&path, config).unwrap();
    let record = vec![7; 15 << 10];
    for _ in 0..40 {
        log.append(&record).unwrap();
    }
    log.trim(Lsn::FIRST).unwrap();
    let mut records = log.iter(..).unwrap();
    let first = records.next().unwrap().unwrap();
    let segment = path.join("00000000000000000001.seg");
    std::fs::File::options().write(true).open(segment).unwrap().set_len(0).unwrap();
    assert_eq!(first.bytes(), record);
    assert!(records.any(|record| record.is_err()), "what was not read is lost");
    drop(log);
    std::fs::remove_dir_all(&path).unwrap();
}
