//! `StateLog`:
//!  C9 after a power cut at any operation, the old or the new checkpoint exists, and every
//!  acknowledged record is applied once; D8 if the newest checkpoint is damaged, the one before it
//!  is used, and more records are replayed.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{ScopedJoinHandle, sleep};
use std::time::{Duration, Instant};

use cairnlog_engine::answers::StateReport;
use cairnlog_engine::errors::{ChangeError, ReadError, StateError};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Lsn, RecordRef, StateLog, StateLogOptions, StateMachine};
use cairnlog_format::checkpoint::{Kind, file_name};

use super::{config, open};

/// A record that makes [`Sums`] panic.
const BUG: &[u8] = b"bug";
/// A record that [`Sums`] refuses before it is stored.
const MALFORMED: &[u8] = b"malformed";

/// Sums the LSNs of records by their first byte, and checks the order.
#[derive(Default)]
struct Sums {
    sums: BTreeMap<u8, u64>,
    last: u64,
}

impl StateMachine for Sums {
    fn check_record(record: &[u8]) -> io::Result<()> {
        if record == MALFORMED { Err(io::Error::other("no key")) } else { Ok(()) }
    }

    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        let Some(first) = record.bytes().first() else {
            return Err(io::Error::other("an empty record"));
        };
        assert_eq!(record.lsn.get(), self.last + 1, "each record is applied once, in order");
        self.last = record.lsn.get();
        assert!(!record.bytes().starts_with(BUG), "a bug in the state machine");
        *self.sums.entry(*first).or_default() += record.lsn.get();
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.last.to_le_bytes())?;
        for (key, sum) in &self.sums {
            out.write_all(&[*key])?;
            out.write_all(&sum.to_le_bytes())?;
        }
        Ok(())
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
        let (last, rest) = bytes.split_at(8);
        self.last = number(last);
        self.sums = rest.chunks_exact(9).map(|entry| (entry[0], number(&entry[1..]))).collect();
        Ok(())
    }
}

/// The sums after this number of records.
fn expected_sums(records: u64) -> BTreeMap<u8, u64> {
    let mut sums = BTreeMap::new();
    for lsn in 1..=records {
        *sums.entry(key_of(lsn)).or_default() += lsn;
    }
    sums
}

fn key_of(lsn: u64) -> u8 {
    u8::try_from(lsn * 31 % 7).expect("below 7")
}

fn options() -> StateLogOptions {
    StateLogOptions::new().config(config()).checkpoint_every_bytes(20_000)
}

fn open_state(disk: &SimDisk) -> Result<(StateLog<Sums>, StateReport), StateError> {
    options().open_on(Arc::new(disk.clone()), Sums::default())
}

/// Appends `count` records. `acknowledged` becomes the LSN of the last acknowledged one.
fn append_some(
    store: &StateLog<Sums>,
    count: u64,
    acknowledged: &mut u64,
) -> Result<(), StateError> {
    for _ in 0..count {
        let mut record = vec![0; 1500];
        record[0] = key_of(store.applied_lsn().get());
        *acknowledged = store.append(&record)?.get();
    }
    Ok(())
}

#[test]
fn a_checkpoint_is_at_an_exact_lsn() {
    let disk = SimDisk::new(1);
    let (store, report) = open_state(&disk).expect("an empty disk opens");
    assert_eq!((report.checkpoint_lsn, report.records_replayed), (None, 0));
    let mut acknowledged = 0;
    append_some(&store, 200, &mut acknowledged).expect("nothing fails");
    assert!(store.checkpoint_failure().is_none());
    assert!(store.log().first_lsn() > Lsn::FIRST, "records before the checkpoints are dropped");
    store.close().expect("nothing fails");
    let (store, report) = open_state(&disk).expect("the log is intact");
    let checkpoint_lsn = report.checkpoint_lsn.expect("a checkpoint was due");
    assert_eq!(report.records_replayed, 201 - checkpoint_lsn.get());
    assert!(report.records_replayed < 40, "{report:?}");
    store.read(|state| assert_eq!(state.sums, expected_sums(200)));
}

/// `applied_lsn` can be called inside `read`, even if an append waits, and matches the state.
#[test]
fn a_state_matches_its_lsn() {
    let (store, _) = open_state(&SimDisk::new(1)).expect("an empty disk opens");
    std::thread::scope(|scope| {
        let appending = scope.spawn(|| append_some(&store, 500, &mut 0));
        while !appending.is_finished() {
            let (last, lsn) = store.read(|state| {
                sleep(Duration::from_micros(100));
                (state.last, store.applied_lsn())
            });
            assert_eq!(last + 1, lsn.get());
        }
        appending.join().expect("no thread panicked").expect("nothing fails");
    });
}

/// Records from earlier opens count towards the next checkpoint. Otherwise a process that restarts
/// often would never take one.
#[test]
fn checkpoints_are_taken_despite_many_restarts() {
    let hourly = options().checkpoint_every_bytes(None).checkpoint_every_seconds(3600);
    for (options, has_threads) in [(options(), false), (options(), true), (hourly, false)] {
        let disk = SimDisk::new(1);
        for _ in 0..40 {
            disk.pass_ms(600_000);
            let disk = Arc::new(disk.clone());
            let options = options.clone();
            let opened = if has_threads {
                options.open_with_threads_on(disk, Sums::default())
            } else {
                options.open_on(disk, Sums::default())
            };
            let (store, report) = opened.expect("the log is intact");
            assert!(report.records_replayed < 30, "{has_threads}, {report:?}");
            append_some(&store, 3, &mut 0).expect("nothing fails");
            store.close().expect("nothing fails");
        }
    }
}

/// A state whose `save` is a closure of the test.
struct SaveWith<F>(F);

impl<F: Fn(&mut dyn Write) -> io::Result<()> + Send + Sync> StateMachine for SaveWith<F> {
    fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        (self.0)(out)
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

/// While a state is saved, appends wait and reads do not. Appends do not wait for the sync that
/// follows.
#[test]
fn only_appends_wait_for_a_state_to_be_saved() {
    let (begins, has_begun) = mpsc::channel();
    let (goes_on, may_go_on) = mpsc::channel();
    let may_go_on = Mutex::new(may_go_on);
    let state = SaveWith(move |_: &mut dyn Write| {
        begins.send(()).expect("the test waits");
        may_go_on.lock().expect("no thread panicked").recv().map_err(io::Error::other)
    });
    let disk = SimDisk::new(1);
    let opened = options().open_on(Arc::new(disk.clone()), state);
    let (store, _) = opened.expect("an empty disk opens");
    store.append(b"one").expect("nothing fails");
    std::thread::scope(|scope| {
        let checkpoint = scope.spawn(|| store.checkpoint());
        has_begun.recv().expect("the state is being saved");
        let append = scope.spawn(|| store.append(b"two"));
        while store.log().durable_lsn() < Lsn::new(3) {
            sleep(Duration::from_millis(1));
        }
        // The record is durable and waits to be applied.
        sleep(Duration::from_millis(50));
        let read = scope.spawn(|| store.applied_lsn());
        let was_read = ends(&read);
        disk.hang_nth(OperationKind::Rename, 1);
        goes_on.send(()).expect("the save waits");
        let was_applied = ends(&append);
        disk.restart_losing_all();
        assert!(
            checkpoint.join().expect("no thread panicked").is_err(),
            "the power cut came before the rename"
        );
        assert!(was_read && was_applied, "{was_read}, {was_applied}");
        assert_eq!(read.join().expect("no thread panicked"), Lsn::new(2));
    });
}

/// Whether a thread ends within 3 s.
fn ends<T>(thread: &ScopedJoinHandle<'_, T>) -> bool {
    let start = Instant::now();
    while !thread.is_finished() && start.elapsed() < Duration::from_secs(3) {
        sleep(Duration::from_millis(1));
    }
    thread.is_finished()
}

/// `close` waits only for a quarter of `stall_deadline_ms`, however large the state is.
#[test]
fn close_does_not_wait_for_a_large_state() {
    let (begins, has_begun) = mpsc::channel();
    let state = SaveWith(move |out: &mut dyn Write| {
        let _ = begins.send(());
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(20) {
            out.write_all(b"more")?;
            sleep(Duration::from_millis(1));
        }
        Ok(())
    });
    let disk = SimDisk::new(1);
    let always = options().checkpoint_every_bytes(1);
    let opened = always.open_with_threads_on(Arc::new(disk.clone()), state);
    let (store, _) = opened.expect("an empty disk opens");
    store.append(b"one").expect("nothing fails");
    has_begun.recv().expect("a checkpoint is due");
    std::thread::scope(|scope| {
        let closing = scope.spawn(|| store.close());
        sleep(Duration::from_millis(50));
        let mut has_ended = false;
        for _ in 0..3 {
            // Each step exceeds a quarter of the deadline. All together stay below it.
            disk.pass_ms(8000);
            has_ended = has_ended || ends(&closing);
        }
        assert!(has_ended, "`close` waits for the whole state");
        closing.join().expect("no thread panicked").expect("nothing fails");
    });
    let (log, _) = open(&disk).expect("the log is intact");
    assert_eq!((log.checkpoints(), log.durable_lsn()), (vec![], Lsn::new(2)));
}

/// A state machine that takes long before it writes does not poison the log.
#[test]
fn a_slow_state_machine_does_not_poison_the_log() {
    let (begins, has_begun) = mpsc::channel();
    let (goes_on, may_go_on) = mpsc::channel::<()>();
    let may_go_on = Mutex::new(may_go_on);
    let state = SaveWith(move |out: &mut dyn Write| {
        let _ = begins.send(());
        let _ = may_go_on.lock().expect("no thread panicked").recv();
        out.write_all(b"late")
    });
    let disk = SimDisk::new(1);
    let always = options().checkpoint_every_bytes(1);
    let opened = always.open_with_threads_on(Arc::new(disk.clone()), state);
    let (store, _) = opened.expect("an empty disk opens");
    store.append(b"one").expect("nothing fails");
    has_begun.recv().expect("a checkpoint is due");
    std::thread::scope(|scope| {
        let closing = scope.spawn(|| store.close());
        sleep(Duration::from_millis(50));
        for _ in 0..5 {
            disk.pass_ms(8000);
            sleep(Duration::from_millis(50));
        }
        // On a busy machine, `close` may have begun to wait only after these steps.
        while !ends(&closing) {
            disk.pass_ms(8000);
        }
        closing.join().expect("no thread panicked").expect("all records are durable");
    });
    drop(goes_on);
}

/// After a panic in `save`, the checkpoint thread reports the reason and tries again.
#[test]
fn checkpoints_continue_after_a_panic_in_save() {
    let tries = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&tries);
    let state = SaveWith(move |out: &mut dyn Write| {
        assert!(counted.fetch_add(1, Ordering::SeqCst) > 0, "a bug in the state machine");
        out.write_all(b"state")
    });
    let disk = SimDisk::new(1);
    let always = options().checkpoint_every_bytes(1);
    let opened = always.open_with_threads_on(Arc::new(disk.clone()), state);
    let (store, _) = opened.expect("an empty disk opens");
    store.append(b"one").expect("nothing fails");
    let wait_until = |what: &str, condition: &dyn Fn() -> bool| {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < Duration::from_secs(10), "{what}");
            sleep(Duration::from_millis(1));
        }
    };
    let failure = || store.checkpoint_failure();
    wait_until("the failure is reported", &|| {
        failure().is_some_and(|reason| reason.contains("panicked"))
    });
    disk.pass_ms(1000);
    wait_until("the checkpoint is taken", &|| failure().is_none());
    assert_eq!(store.log().checkpoints(), [Lsn::new(2)]);
}

/// The pause after a failed checkpoint doubles. Otherwise each append on a full disk would write
/// the whole state.
#[test]
fn failed_checkpoints_are_retried_with_backoff() {
    let tries = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&tries);
    let state = SaveWith(move |_: &mut dyn Write| {
        counted.fetch_add(1, Ordering::SeqCst);
        Err(io::ErrorKind::StorageFull.into())
    });
    let disk = SimDisk::new(1);
    let always = options().checkpoint_every_bytes(1);
    let opened = always.open_on(Arc::new(disk.clone()), state);
    let (store, _) = opened.expect("an empty disk opens");
    let mut tried = Vec::new();
    for _ in 0..8 {
        for _ in 0..3 {
            store.append(b"one").expect("nothing fails");
        }
        assert!(store.checkpoint_failure().is_some());
        tried.push(tries.load(Ordering::SeqCst));
        disk.pass_ms(1000);
    }
    // Each attempt writes twice, because the first failure frees the reserve.
    assert_eq!(tried, [1, 2, 2, 3, 3, 3, 3, 4].map(|attempts| 2 * attempts));
}

/// A checkpoint contains exactly the records before its LSN, even during concurrent appends.
#[test]
fn a_checkpoint_during_appends() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    std::thread::scope(|scope| {
        let appends = scope.spawn(|| {
            for _ in 0..400 {
                append_some(&store, 1, &mut 0).expect("nothing fails");
            }
        });
        while !appends.is_finished() {
            store.checkpoint().expect("nothing fails");
            let newest = store.log().newest_checkpoint().expect("the log is intact");
            let mut newest = newest.expect("a checkpoint was taken");
            let mut last = [0; 8];
            newest.read_exact(&mut last).expect("the content was validated");
            assert_eq!(u64::from_le_bytes(last) + 1, newest.lsn().get());
        }
    });
}

/// D8: damage in each sector of the newest checkpoint.
#[test]
fn a_damaged_newest_checkpoint_replays_more() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    append_some(&store, 200, &mut 0).expect("nothing fails");
    let [newest, older] = store.log().checkpoints()[..] else { panic!("two are kept") };
    store.close().expect("nothing fails");
    let name = file_name(Kind::State, newest);
    let whole = disk.read_file(&name);
    for at in (0..whole.len()).step_by(512) {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        disk.write_file(&name, &damaged);
        let (store, report) = open_state(&disk).expect("the older checkpoint is used");
        assert_eq!(report.checkpoint_lsn, Some(older), "byte {at}");
        assert_eq!(report.passed_over.len(), 1, "{report:?}");
        store.read(|state| assert_eq!(state.sums, expected_sums(200)));
    }
    disk.flip_bit(&file_name(Kind::State, older), 8 * 5000);
    let error = open_state(&disk).expect_err("no checkpoint is intact, and the log was trimmed");
    assert!(matches!(error, StateError::Read(_)), "{error:?}");
}

/// Retention keeps the records that no checkpoint contains, whatever its limits are.
#[test]
fn retention_keeps_records_without_a_checkpoint() {
    let disk = SimDisk::new(1);
    let open = || {
        let mut config = config();
        config.retain_bytes = Some(1);
        let manual = options().config(config).checkpoint_every_bytes(None);
        manual.open_on(Arc::new(disk.clone()), Sums::default())
    };
    let (store, _) = open().expect("an empty disk opens");
    append_some(&store, 200, &mut 0).expect("nothing fails");
    store.close().expect("nothing fails");
    let (store, report) = open().expect("the log is intact");
    assert_eq!((report.checkpoint_lsn, report.records_replayed), (None, 200));
    store.read(|state| assert_eq!(state.sums, expected_sums(200)));
    for first_lsn in [Lsn::FIRST, Lsn::new(2)] {
        store.checkpoint().expect("nothing fails");
        append_some(&store, 50, &mut 0).expect("nothing fails");
        assert!(store.log().first_lsn() >= first_lsn, "records before two checkpoints are dropped");
    }
}

/// If a repair has removed all checkpoints, a trimmed log does not open as a state.
#[test]
fn a_state_does_not_open_without_its_first_records() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    append_some(&store, 200, &mut 0).expect("nothing fails");
    let checkpoints = store.log().checkpoints();
    let first_lsn = store.log().first_lsn();
    store.close().expect("nothing fails");
    for lsn in checkpoints {
        disk.remove_file(&file_name(Kind::State, lsn));
    }
    match open_state(&disk) {
        Err(StateError::NoCheckpoint { first_lsn: found }) => assert_eq!(found, first_lsn),
        other => panic!("{other:?}"),
    }
    // A checkpoint of an empty state at the first LSN allows it.
    let (log, _) = open(&disk).expect("the log is intact");
    let before = first_lsn.get() - 1;
    log.checkpoint(first_lsn, |out| out.write_all(&before.to_le_bytes()))
        .expect("the records are durable");
    log.close().expect("nothing fails");
    let (_, report) = open_state(&disk).expect("there is a checkpoint");
    assert_eq!(report.checkpoint_lsn, Some(first_lsn));
}

#[test]
fn a_failed_apply_stops_the_state() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    append_some(&store, 3, &mut 0).expect("nothing fails");
    let error = store.append(b"").expect_err("the record is refused");
    assert!(matches!(error, StateError::Apply { lsn, .. } if lsn == Lsn::new(4)), "{error:?}");
    assert!(
        matches!(store.append(b"x"), Err(StateError::Apply { .. })),
        "later records are refused too"
    );
    assert_eq!(store.applied_lsn(), Lsn::new(4));
    drop(store);
    assert!(matches!(open_state(&disk), Err(StateError::Apply { .. })));
}

/// Appends a record in each of the ways, and returns the errors.
fn refusals(store: &StateLog<Sums>, record: &[u8]) -> [StateError; 4] {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("it has no driver");
    [
        store.append(record).expect_err("it is refused"),
        store.append_batch(&[b"valid".as_slice(), record]).expect_err("it is refused"),
        store.submit(record).expect_err("it is refused"),
        runtime.block_on(store.append_async(record)).expect_err("it is refused"),
    ]
}

/// STATE-4. A truncation removes the record that stopped the state.
#[test]
fn appends_to_a_stopped_state_store_nothing() {
    for fatal_record in [&[], BUG] {
        let disk = SimDisk::new(1);
        let (store, _) = open_state(&disk).expect("an empty disk opens");
        append_some(&store, 3, &mut 0).expect("nothing fails");
        store.health().expect("nothing has failed");
        let appended = std::panic::catch_unwind(AssertUnwindSafe(|| store.append(fatal_record)));
        assert!(!matches!(appended, Ok(Ok(_))));

        let unhealthy = store.health().expect_err("the state has stopped");
        for error in refusals(&store, b"valid").into_iter().chain([unhealthy]) {
            assert!(matches!(error, StateError::Apply { lsn, .. } if lsn == Lsn::new(4)));
        }
        assert_eq!(store.log().end_lsn(), Lsn::new(5));

        store.log().truncate(Lsn::new(4)).expect("there is space");
        drop(store);
        let (store, _) = open_state(&disk).expect("all records are valid");
        store.read(|state| assert_eq!(state.sums, expected_sums(3)));
    }
}

#[test]
fn a_malformed_record_is_not_stored() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    for error in refusals(&store, MALFORMED) {
        assert!(matches!(error, StateError::Invalid { .. }), "{error:?}");
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::InvalidInput);
    }
    assert_eq!(store.append(b"valid").expect("the state continues"), Lsn::FIRST);
}

/// The next open would restore it as the state.
#[test]
fn a_foreign_checkpoint_is_refused() {
    let (store, _) = open_state(&SimDisk::new(1)).expect("an empty disk opens");
    append_some(&store, 3, &mut 0).expect("nothing fails");
    let taken = store.log().clone().checkpoint(store.applied_lsn(), |out| out.write_all(b"other"));
    assert!(matches!(taken, Err(ChangeError::Managed { .. })), "{taken:?}");
    assert!(store.log().checkpoints().is_empty());
}

/// The records that replace the removed ones have LSNs that the state has already applied.
#[test]
fn a_truncation_of_applied_records_stops_the_state() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    append_some(&store, 5, &mut 0).expect("nothing fails");
    store.log().truncate(Lsn::new(3)).expect("there is space");
    store.log().append_batch(&[[key_of(3)], [key_of(4)], [key_of(5)]]).expect("there is space");
    store.checkpoint().expect_err("the state contains removed records");
    for error in refusals(&store, b"valid") {
        assert!(error.to_string().contains("truncated to LSN 3"), "{error}");
    }
    drop(store);
    let (store, _) = open_state(&disk).expect("the log is intact");
    store.read(|state| assert_eq!(state.sums, expected_sums(5)));
}

#[test]
fn a_ticket_fails_if_its_record_is_truncated_before_it_is_applied() {
    let (store, _) = open_state(&SimDisk::new(1)).expect("an empty disk opens");
    append_some(&store, 3, &mut 0).expect("nothing fails");
    let blocking = store.submit(b"removed").expect("there is space");
    let awaited = store.submit(b"removed").expect("there is space");
    store.log().truncate(store.applied_lsn()).expect("there is space");

    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("it has no driver");
    for result in [blocking.wait(), runtime.block_on(awaited)] {
        assert!(matches!(result, Err(StateError::Read(ReadError::Truncated { .. }))), "{result:?}");
    }
    assert_eq!(store.append(b"valid").expect("the state continues"), Lsn::new(4));
}

/// After a panic in `apply`, the state may contain a part of the record. It is neither changed nor
/// saved any more.
#[test]
fn a_panic_in_apply_stops_the_state() {
    let disk = SimDisk::new(1);
    let (store, _) = open_state(&disk).expect("an empty disk opens");
    append_some(&store, 3, &mut 0).expect("nothing fails");
    std::panic::catch_unwind(AssertUnwindSafe(|| store.append(BUG))).expect_err("`apply` panics");
    for result in [store.append(b"x"), store.checkpoint()] {
        assert!(matches!(result, Err(StateError::Apply { lsn, .. }) if lsn == Lsn::new(4)));
    }
    assert_eq!((store.applied_lsn(), store.log().checkpoints()), (Lsn::new(4), vec![]));
}

/// C9: a power cut at every operation of a workload with checkpoints, trims, segment changes and
/// reopens.
#[test]
#[ignore = "long"]
fn a_power_cut_during_checkpoints() {
    let run = |disk: &SimDisk, acknowledged: &mut u64| -> Result<(), StateError> {
        for _ in 0..2 {
            let (store, _) = open_state(disk)?;
            append_some(&store, 60, acknowledged)?;
            store.close()?;
        }
        Ok(())
    };
    let disk = SimDisk::new(3);
    run(&disk, &mut 0).expect("nothing fails without a cut");
    let operations = disk.operations();
    let mut restored = 0;
    for cut in 1..=operations {
        for seed in 0..3 {
            let disk = SimDisk::new(3);
            disk.cut_at(cut);
            let mut acknowledged = 0;
            let _ = run(&disk, &mut acknowledged);
            disk.restart(cut * 31 + seed);
            let (store, report) = open_state(&disk).expect("the log opens after a power cut");
            restored += u64::from(report.checkpoint_lsn.is_some());
            let records = store.applied_lsn().get() - 1;
            assert!(records >= acknowledged, "cut {cut}: {records} of {acknowledged}");
            store.read(|state| assert_eq!(state.sums, expected_sums(records), "cut {cut}"));
            let files = disk.files();
            assert!(files.iter().all(|name| !name.ends_with(".tmp")), "{files:?}");
        }
    }
    assert!(restored > operations / 2, "{restored} of {operations}");
}

/// The trim behind a checkpoint fails. The checkpoint was taken nevertheless.
#[test]
fn a_failed_trim_is_no_failed_checkpoint() {
    let disk = SimDisk::new(1);
    let manual = options().checkpoint_every_bytes(None);
    let opened = manual.open_on(Arc::new(disk.clone()), Sums::default());
    let (store, _) = opened.expect("an empty disk opens");
    append_some(&store, 100, &mut 0).expect("nothing fails");
    store.checkpoint().expect("nothing fails");
    append_some(&store, 100, &mut 0).expect("nothing fails");
    // The first removal is that of an old temporary file.
    disk.fail_nth(OperationKind::Remove, 2, io::ErrorKind::Other);
    let lsn = store.checkpoint().expect("it was taken");
    store.append(b"1").expect_err("the trim has failed");
    drop(store);
    let (_, report) = open_state(&disk).expect("the log is intact");
    assert_eq!(report.checkpoint_lsn, Some(lsn));
}

#[test]
fn an_unchanged_state_is_not_saved_again() {
    let disk = SimDisk::new(1);
    let manual = options().checkpoint_every_bytes(None);
    let opened = manual.open_on(Arc::new(disk.clone()), Sums::default());
    let (store, _) = opened.expect("an empty disk opens");
    append_some(&store, 10, &mut 0).expect("nothing fails");
    let saved_ms = || store.log().newest_checkpoint().unwrap().unwrap().time_ms();
    let lsn = store.checkpoint().expect("nothing fails");
    let first_ms = saved_ms();
    assert_eq!(store.checkpoint().expect("nothing fails"), lsn);
    assert_eq!(saved_ms(), first_ms, "a replacement has a later time");
}
