//! D19: each operation of a workload hangs once.
//!
//! A thread inside the operation returns when the disk does. All others get a typed error after the
//! deadline. No backlog grows meanwhile, and after a power cut every acknowledged record is there.
//! The disk has a simulated clock, which the test advances.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use cairnlog_engine::errors::{AppendError, ChangeError, StateError};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn, RecordRef, StateLogOptions, StateMachine};

const RECORD_BYTES: usize = 3000;
const DEADLINE_MS: u32 = 40;
/// Polls, 1 ms apart, until the test gives up. A paused machine does not poll, so it causes no
/// failure.
const POLLS: u32 = 3000;
/// Attempts of a test that depends on which of two threads is first.
const ATTEMPTS: u32 = 100;

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.record_bytes_max = 4 << 10;
    config.batch_bytes_max = 8 << 10;
    config.inflight_bytes_max = 300 << 10;
    config.watermark_interval_ms = 1;
    config.stall_deadline_ms = DEADLINE_MS;
    config
}

/// Numbers each record when it is created, because two threads append.
#[derive(Default)]
struct Appended {
    made: AtomicU64,
    /// By LSN, the numbers of the acknowledged records.
    acknowledged: Mutex<BTreeMap<Lsn, u64>>,
}

impl Appended {
    fn make(&self) -> (u64, Vec<u8>) {
        let number = self.made.fetch_add(1, Ordering::SeqCst);
        let mut record = vec![7; RECORD_BYTES];
        record[..8].copy_from_slice(&number.to_le_bytes());
        (number, record)
    }

    fn acknowledge(&self, lsn: Lsn, number: u64) {
        self.acknowledged.lock().expect("no thread panics").insert(lsn, number);
    }

    fn append(&self, log: &Log) -> Option<()> {
        let (number, record) = self.make();
        self.acknowledge(unless_stalled(log.append(&record))?, number);
        Some(())
    }

    fn submit_some(&self, log: &Log) -> Option<()> {
        let mut tickets = Vec::new();
        for _ in 0..8 {
            let (number, record) = self.make();
            tickets.push((number, unless_stalled(log.submit(&record))?));
            let bytes = log.end_lsn().since(log.durable_lsn()) * RECORD_BYTES as u64;
            assert!(bytes <= config().inflight_bytes_max as u64, "{bytes} bytes are in flight");
        }
        for (number, ticket) in tickets {
            self.acknowledge(unless_stalled(ticket.wait())?, number);
        }
        Some(())
    }

    fn append_buffered(&self, log: &Log) -> Option<()> {
        let (number, record) = self.make();
        let buffered = unless_stalled(log.append_buffered(&record))?;
        unless_stalled(log.sync())?;
        self.acknowledge(buffered.lsn_if_durable(), number);
        Some(())
    }

    /// Checks that every acknowledged record is there.
    fn check(&self, disk: &SimDisk) {
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("nothing is damaged");
        for (lsn, number) in self.acknowledged.lock().expect("no thread panics").iter() {
            if *lsn >= log.first_lsn() {
                let found = log.read(*lsn).expect("it was acknowledged");
                assert_eq!(found.bytes()[..8], number.to_le_bytes(), "LSN {lsn}");
            }
        }
        log.close().expect("nothing hangs any more");
    }
}

/// The result of a call. `None` if the disk hangs, or if the power cut ended the operation. Any
/// other error fails the test.
fn unless_stalled<T>(result: Result<T, AppendError>) -> Option<T> {
    match result {
        Ok(response) => Some(response),
        Err(AppendError::Poisoned(failure) | AppendError::NoSegment(failure)) => {
            let timed_out = failure.source.kind() == io::ErrorKind::TimedOut;
            assert!(timed_out || failure.to_string().contains("power"), "{failure}");
            None
        }
        Err(other) => panic!("{other:?}"),
    }
}

fn changed<T>(result: Result<T, ChangeError>) -> Option<()> {
    match result {
        Ok(_) => Some(()),
        Err(ChangeError::Poisoned(failure) | ChangeError::NotTaken(failure)) => {
            unless_stalled(Err(AppendError::Poisoned(failure)))
        }
        Err(other) => panic!("{other:?}"),
    }
}

/// Runs the workload until the log is poisoned.
fn run(log: &Log, appended: &Appended) -> Option<()> {
    for _ in 0..3 {
        appended.submit_some(log)?;
        for _ in 0..4 {
            appended.append(log)?;
        }
        changed(log.set_cell(b"cell"))?;
        changed(log.checkpoint(log.durable_lsn(), |out| out.write_all(b"state")))?;
        changed(log.trim(log.durable_lsn()))?;
        appended.append_buffered(log)?;
        changed(log.scrub())?;
    }
    Some(())
}

/// Advances the clock until a thread ends. Returns false if it hangs, or is itself inside the
/// operation.
fn ends<T>(disk: &SimDisk, thread: &JoinHandle<T>) -> bool {
    let is_inside = || disk.hung_threads().contains(&thread.thread().id());
    for _ in 0..POLLS {
        if thread.is_finished() || is_inside() {
            break;
        }
        disk.pass_ms(u64::from(DEADLINE_MS));
        sleep(Duration::from_millis(1));
    }
    thread.is_finished()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// The workload has fewer operations of this kind.
    NotReached,
    /// Every call got an error.
    AllCalls,
    /// One thread was inside the operation. All others got an error.
    AllButOne,
}

fn one_hang(kind: OperationKind, nth: u64) -> Ended {
    let what = format!("{kind:?} {nth}");
    let disk = SimDisk::new(1);
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config());
    let log = Arc::new(opened.expect("an empty disk opens").0);
    let appended = Arc::new(Appended::default());
    disk.hang_nth(kind, nth);
    let worker = {
        let log = Arc::clone(&log);
        let appended = Arc::clone(&appended);
        std::thread::spawn(move || _ = run(&log, &appended))
    };
    while !worker.is_finished() && disk.hung_threads().is_empty() {
        sleep(Duration::from_micros(100));
    }
    let mut is_inside = disk.hung_threads().contains(&worker.thread().id());
    if !disk.hung_threads().is_empty() {
        let witness = {
            let log = Arc::clone(&log);
            let appended = Arc::clone(&appended);
            std::thread::spawn(move || _ = appended.append(&log))
        };
        assert!(ends(&disk, &witness), "{what}: an append never returns");
        witness.join().expect("every error is typed");
        let ended = is_inside || ends(&disk, &worker);
        // A thread that opens or reads a sealed segment may hold a lock that another call needs,
        // such as that of a frame.
        let holds_a_segment = matches!(kind, OperationKind::Open | OperationKind::Read);
        assert!(ended || holds_a_segment, "{what}: a call never returns");
        is_inside |= !ended;
    }
    if is_inside {
        disk.restart_losing_all();
        worker.join().expect("the power cut ends the operation");
        drop(log);
    } else {
        worker.join().expect("every error is typed");
        let log = Arc::into_inner(log).expect("the others are done with it");
        let closing = std::thread::spawn(move || _ = unless_stalled(log.close()));
        let ended = ends(&disk, &closing);
        disk.restart_losing_all();
        let is_inside = disk.hung_threads().contains(&closing.thread().id());
        assert!(ended || is_inside, "{what}: it cannot be closed");
        closing.join().expect("every error is typed");
    }
    appended.check(&disk);
    match disk.hung_threads().len() {
        0 => Ended::NotReached,
        _ if is_inside => Ended::AllButOne,
        _ => Ended::AllCalls,
    }
}

#[test]
#[ignore = "slow"]
fn d19_each_operation_hangs() {
    use OperationKind::{
        Create, List, Open, Read, Remove, Rename, Submit, Sync, SyncDirectory, Write,
    };
    for kind in [Create, Open, Rename, Remove, List, SyncDirectory, Read, Write, Sync, Submit] {
        let mut all_calls = 0;
        let mut all_but_one = 0;
        for nth in 1.. {
            let ended = one_hang(kind, nth);
            println!("{kind:?} {nth}: {ended:?}");
            match ended {
                Ended::NotReached => break,
                Ended::AllCalls => all_calls += 1,
                Ended::AllButOne => all_but_one += 1,
            }
        }
        println!(
            "{kind:?}: all calls got an error {all_calls} times, all but one {all_but_one} times"
        );
    }
}

struct HungLog {
    disk: SimDisk,
    log: Log,
    appended: Appended,
}

/// A log whose background thread hangs. The second write after an append is usually that of the
/// watermark. If it belongs to the append instead, the result is `None`.
fn hung_in_the_background(config: Config) -> Option<HungLog> {
    let disk = SimDisk::new(1);
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config);
    let log = opened.expect("an empty disk opens").0;
    let appended = Appended::default();
    appended.append(&log).expect("nothing hangs yet");
    sleep(Duration::from_millis(20));
    disk.hang_nth(OperationKind::Write, 2);
    let appending = std::thread::spawn(move || {
        appended.append(&log);
        (log, appended)
    });
    while disk.hung_threads().is_empty() {
        sleep(Duration::from_millis(1));
    }
    if disk.hung_threads().contains(&appending.thread().id()) {
        disk.restart_losing_all();
        return None;
    }
    let (log, appended) = appending.join().expect("no thread panics");
    Some(HungLog { disk, log, appended })
}

/// Appends do not wait for the watermark, but a close does.
#[test]
fn d19_a_log_whose_background_work_hangs_can_be_closed() {
    let hung = (0..100).find_map(|_| hung_in_the_background(config()));
    let HungLog { disk, log, appended } = hung.expect("mostly it is the background");
    let closing = std::thread::spawn(move || unless_stalled(log.close()).is_none());
    assert!(ends(&disk, &closing), "it cannot be closed");
    assert!(closing.join().expect("the error is typed"), "it is poisoned");
    disk.restart_losing_all();
    appended.check(&disk);
}

/// An empty state.
struct Nothing;

impl StateMachine for Nothing {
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

/// Closing a state log does not wait for ever for a hanging checkpoint.
#[test]
fn d19_a_log_whose_checkpoint_hangs_can_be_closed() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.fork_reserve_bytes = 0;
    let options =
        StateLogOptions::new().config(config).checkpoint_every_bytes(2 * RECORD_BYTES as u64);
    let opened = options.open_with_threads_on(Arc::new(disk.clone()), Nothing);
    let (store, _) = opened.expect("an empty disk opens");
    store.append(&[7; RECORD_BYTES]).expect("nothing hangs yet");
    while store.log().stats().segments_created < 2 {
        sleep(Duration::from_millis(1));
    }
    // The segments exist already, so the next rename belongs to a checkpoint.
    disk.hang_nth(OperationKind::Rename, 1);
    store.append(&[7; RECORD_BYTES]).expect("appends do not wait for the checkpoint");
    while disk.hung_threads().is_empty() {
        sleep(Duration::from_millis(1));
    }
    let closing = std::thread::spawn(move || store.close());
    let ended = ends(&disk, &closing);
    disk.restart_losing_all();
    assert!(ended, "it cannot be closed");
    let closed = closing.join().expect("every error is typed");
    assert!(matches!(closed, Err(StateError::Append(AppendError::Poisoned(_)))), "{closed:?}");
}

/// A durable record is acknowledged even if the next one waits for a segment that the disk does not
/// create. No deadline ends that wait here.
#[test]
fn a_durable_record_does_not_wait_for_the_next_segment() {
    for _ in 0..ATTEMPTS {
        let mut config = config();
        config.parity = false;
        config.scrub_bytes_per_second = 0;
        config.stall_deadline_ms = 0;
        let disk = SimDisk::new(1);
        let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config);
        let log = Arc::new(opened.expect("an empty disk opens").0);
        let record = [7; RECORD_BYTES];
        let fill = |segments: u64| {
            let mut appends = 0;
            while log.stats().segments < segments {
                log.append(&record).expect("nothing hangs yet");
                appends += 1;
            }
            appends
        };
        fill(2);
        let in_a_segment = fill(3);
        while log.stats().segments_created < 4 {
            sleep(Duration::from_micros(100));
        }
        disk.hang_nth(OperationKind::Create, 1);
        // Up to the last record that fits into the fourth segment.
        fill(4);
        for _ in 2..in_a_segment {
            log.append(&record).expect("there is space");
        }
        let last = log.submit(&record).expect("there is space");
        let waits_for_a_segment = log.submit(&record).expect("it is taken");
        let waiting = std::thread::spawn(move || last.wait());
        for _ in 0..POLLS {
            if !waiting.is_finished() {
                sleep(Duration::from_millis(1));
            }
        }
        let is_acknowledged = waiting.is_finished();
        disk.restart_losing_all();
        assert!(waits_for_a_segment.wait().is_err());
        let last = waiting.join().expect("no thread panics");
        assert!(is_acknowledged && last.is_ok(), "the record is durable but was not acknowledged");
    }
}

/// `try_submit_batch` returns `None` instead of waiting for a segment, and `wait_for_room` returns
/// when there is one.
#[test]
fn try_submit_does_not_wait_for_a_segment() {
    let mut config = config();
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    let disk = SimDisk::new(1);
    let opened = Log::open_with_threads_on(Arc::new(disk.clone()), config);
    let log = Arc::new(opened.expect("an empty disk opens").0);
    disk.hang_nth(OperationKind::Create, 1);
    let handle = log.in_order();
    let mut tickets = Vec::new();
    // At most two segments exist.
    while let Some(ticket) = handle.try_submit_batch(&[[7; RECORD_BYTES]]).expect("nothing failed")
    {
        tickets.push(ticket);
        assert!(tickets.len() < 100, "records went where no segment is");
    }
    assert!(!tickets.is_empty());
    let waiting = {
        let log = Arc::clone(&log);
        std::thread::spawn(move || log.wait_for_room())
    };
    // This thread can be the one that creates the segment and hangs.
    let returns = ends(&disk, &waiting) || disk.hung_threads().contains(&waiting.thread().id());
    assert!(returns, "wait_for_room never returns");
    disk.restart_losing_all();
    let waited = waiting.join().expect("no thread panics");
    assert!(matches!(waited, Err(AppendError::Poisoned(_) | AppendError::NoSegment(_))));
    // The last records had no segment, unless the previous segment was exactly full.
    let is_durable: Vec<bool> = tickets.into_iter().map(|ticket| ticket.wait().is_ok()).collect();
    assert!(is_durable.is_sorted_by(|one, next| one >= next), "{is_durable:?}");

    let (log, _) =
        Log::open_on(Arc::new(disk.clone()), self::config()).expect("nothing is damaged");
    let handle = log.in_order();
    for _ in 0..100 {
        while handle.try_submit_batch(&[[7; RECORD_BYTES]]).expect("nothing failed").is_none() {
            log.wait_for_room().expect("the disk gives one");
        }
    }
    log.close().expect("nothing hangs any more");
}

/// A task that awaits a ticket checks no deadline, and every thread of the log can hang in the
/// disk.
#[test]
fn the_deadline_applies_to_awaited_tickets() {
    let mut config = config();
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    let hung = (0..100).find_map(|_| hung_in_the_background(config.clone()));
    let HungLog { disk, log, appended } = hung.expect("mostly it is the background");
    disk.hang_nth(OperationKind::Write, 1);
    let ticket = log.submit(&appended.make().1).expect("it is taken");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let awaiting = std::thread::spawn(move || runtime.block_on(ticket));
    while disk.hung_threads().len() < 2 {
        sleep(Duration::from_micros(100));
    }
    let ended = ends(&disk, &awaiting);
    disk.restart_losing_all();
    assert!(ended, "the ticket never completes");
    assert!(unless_stalled(awaiting.join().expect("the error is typed")).is_none());
    drop(log);
    appended.check(&disk);
}

/// The first of several waiting threads writes the batch and hangs. So does the only background
/// thread that checks the deadline.
#[test]
fn the_deadline_applies_to_all_waiting_appends() {
    let mut config = config();
    config.parity = false;
    config.scrub_bytes_per_second = 0;
    config.batch_bytes_max = 32 << 10;
    config.commit_delay_us = 50_000;
    let hung = (0..100).find_map(|_| hung_in_the_background(config.clone()));
    let HungLog { disk, log, appended } = hung.expect("mostly it is the background");
    let shared = Arc::new((log, appended));
    disk.hang_nth(OperationKind::Write, 1);
    let append =
        |shared: Arc<(Log, Appended)>| std::thread::spawn(move || _ = shared.1.append(&shared.0));
    let appending: Vec<_> = (0..6).map(|_| append(Arc::clone(&shared))).collect();
    while disk.hung_threads().len() < 2 {
        sleep(Duration::from_micros(100));
    }
    let writes = disk.hung_threads()[1];
    for thread in appending.iter().filter(|thread| thread.thread().id() != writes) {
        assert!(ends(&disk, thread), "an append never returns");
    }
    disk.restart_losing_all();
    for thread in appending {
        thread.join().expect("every error is typed");
    }
    shared.1.check(&disk);
}
