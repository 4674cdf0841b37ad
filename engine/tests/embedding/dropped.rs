//! Buffered records that a full disk drops: who gets the error, and when.

use std::pin::pin;
use std::sync::{Arc, Barrier};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamSettings};
use cairnlog_engine::{Config, Log};

use super::open;

const CHANGE: &[u8] = b"a change";
const COMMIT: &[u8] = b"its commit";

/// One of the ways to append to a log, or to sync it.
type Call<L, E> = fn(&L) -> Result<(), E>;

fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join().unwrap())
}

/// Makes the log drop what is buffered, by the append of a bystander. Then frees the disk.
fn drop_buffered(disk: &SimDisk, log: &Log) {
    disk.set_copy_on_write(true);
    disk.set_free_bytes(Some(0));
    let refused = on_new_thread(|| log.clone().append(b"of a bystander"));
    assert!(matches!(refused, Err(AppendError::Full(_))), "{refused:?}");
    assert_eq!(log.end_lsn(), log.durable_lsn());
    disk.set_free_bytes(None);
}

/// Like [`drop_buffered`], and the bystander then syncs, so that appends continue.
fn drop_and_report(disk: &SimDisk, log: &Log) {
    drop_buffered(disk, log);
    assert_reported(on_new_thread(|| log.clone().sync()));
}

fn new_log() -> (SimDisk, Log) {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    log.append(b"first").unwrap();
    (disk, log)
}

#[track_caller]
fn assert_reported<T: std::fmt::Debug>(result: Result<T, AppendError>) {
    let error = result.unwrap_err();
    assert!(matches!(error, AppendError::Full(_)), "{error:?}");
    assert!(error.to_string().contains("buffered records"), "{error}");
}

struct Task;

impl Wake for Task {
    fn wake(self: Arc<Self>) {}
}

fn new_task() -> Waker {
    Arc::new(Task).into()
}

/// Runs a call as a step of `task`. In a log without threads, a call only yields.
fn run_in<T>(task: &Waker, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    loop {
        if let Poll::Ready(result) = call.as_mut().poll(&mut Context::from_waker(task)) {
            return result;
        }
    }
}

/// DROPPED-1.
#[test]
fn no_append_follows_a_dropped_record() {
    let calls: [Call<Log, AppendError>; 14] = [
        |log| log.append(COMMIT).map(drop),
        |log| log.append_vectored(&[COMMIT]).map(drop),
        |log| log.append_batch(&[COMMIT]).map(drop),
        |log| log.submit(COMMIT).map(drop),
        |log| log.submit_vectored(&[COMMIT]).map(drop),
        |log| log.submit_batch_as(7, 0, &[COMMIT]).map(drop),
        |log| log.append_buffered(COMMIT).map(drop),
        |log| log.try_append_buffered(COMMIT).map(drop),
        |log| log.sync().map(drop),
        |log| log.in_order().submit_batch(&[COMMIT]).map(drop),
        |log| run_in(&new_task(), log.append_async(COMMIT)).map(drop),
        |log| run_in(&new_task(), log.submit_batch_async(&[COMMIT])).map(drop),
        |log| run_in(&new_task(), log.append_buffered_async(COMMIT)).map(drop),
        |log| run_in(&new_task(), log.sync_async()).map(drop),
    ];
    for call in calls {
        let (disk, log) = new_log();
        let lsn = log.append_buffered(CHANGE).unwrap().lsn_if_durable();
        drop_buffered(&disk, &log);
        // An invalid call is no report.
        assert!(matches!(log.append_batch::<&[u8]>(&[]), Err(AppendError::Empty)));
        assert_reported(call(&log));
        assert_eq!(log.end_lsn(), lsn);
        // Fails, unless the call was a sync itself.
        let _ = log.sync();

        log.append_buffered(CHANGE).unwrap();
        call(&log).unwrap();
        log.sync().unwrap();
        assert_eq!(log.read(lsn).unwrap().bytes(), CHANGE);
        log.close().unwrap();
    }
}

#[test]
fn a_commit_that_is_refused_with_its_changes_names_them() {
    let (disk, log) = new_log();
    log.append_buffered(CHANGE).unwrap();
    disk.set_copy_on_write(true);
    disk.set_free_bytes(Some(0));
    assert_reported(log.append(COMMIT));
    disk.set_free_bytes(None);
    assert_reported(log.sync());
    log.append(b"next").unwrap();
    log.close().unwrap();
}

#[test]
fn the_sync_of_a_bystander_takes_no_error_away() {
    let (disk, log) = new_log();
    let bystander = log.clone();
    on_new_thread(|| {
        bystander.append_buffered(b"durable in time").unwrap();
        bystander.sync().unwrap();
    });
    log.append_buffered(CHANGE).unwrap();
    drop_buffered(&disk, &log);
    on_new_thread(|| {
        // A sync covers the records of all threads.
        assert_reported(bystander.sync());
        bystander.append(b"unrelated").unwrap();
    });
    assert_reported(log.close());
}

/// DROPPED-2.
#[test]
fn each_thread_of_a_shared_handle_gets_the_error() {
    const THREADS: usize = 3;
    let (disk, log) = new_log();
    let step = Barrier::new(THREADS + 1);
    let transact = || {
        let buffered = log.append_buffered(CHANGE);
        step.wait();
        step.wait();
        buffered.unwrap();
        assert_reported(log.append(COMMIT));
        log.append_buffered(CHANGE).unwrap();
        log.sync().unwrap();
    };
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(transact);
        }
        step.wait();
        drop_and_report(&disk, &log);
        step.wait();
    });
    log.close().unwrap();
}

#[test]
fn each_handle_gets_the_error_on_any_thread() {
    let (disk, log) = new_log();
    let handles = [log.clone(), log.clone()];
    for handle in &handles {
        on_new_thread(|| handle.append_buffered(CHANGE)).unwrap();
    }
    drop_and_report(&disk, &log);
    for handle in &handles {
        assert_reported(handle.append(COMMIT));
        handle.append_buffered(CHANGE).unwrap();
        handle.sync().unwrap();
    }
}

/// DROPPED-4. Each call runs on another thread, as in a pool.
#[test]
fn a_transaction_gets_the_error_through_any_of_its_clones() {
    type HandleFor = fn(&Arc<Log>) -> Arc<Log>;
    let ways: [HandleFor; 3] =
        [Arc::clone, |own| Arc::new(Log::clone(own)), |own| Arc::new(Log::clone(&Log::clone(own)))];
    let (disk, log) = new_log();
    let mut transactions = Vec::new();
    for (for_change, for_commit) in ways.iter().flat_map(|one| ways.map(|other| (one, other))) {
        for keeps_clone in [false, true] {
            let own = Arc::new(log.clone());
            let handle = for_change(&own);
            on_new_thread(|| handle.append_buffered(CHANGE)).unwrap();
            transactions.push((own, for_commit, keeps_clone.then_some(handle)));
        }
    }
    drop_and_report(&disk, &log);
    for (own, for_commit, _kept_clone) in &transactions {
        assert_reported(on_new_thread(|| for_commit(own).append(COMMIT)));
        on_new_thread(|| for_commit(own).append(b"the next attempt")).unwrap();
    }
}

/// The transactions have no clone of their own, so only their appenders link their calls.
#[test]
fn each_ordered_appender_gets_the_error_through_its_clones() {
    let (disk, log) = new_log();
    let appenders = [log.in_order(), log.in_order(), log.in_order()];
    for appender in &appenders {
        on_new_thread(|| appender.clone().append_buffered(CHANGE)).unwrap();
    }
    drop_and_report(&disk, &log);
    for appender in &appenders {
        let commit = on_new_thread(|| appender.clone().submit_batch(&[COMMIT]).map(drop));
        assert!(matches!(commit, Err(AppendError::Full(_))), "{commit:?}");
    }
}

#[test]
fn a_thread_gets_the_error_through_any_handle() {
    let (disk, log) = new_log();
    log.clone().append_buffered(CHANGE).unwrap();
    drop_and_report(&disk, &log);
    assert_reported(log.clone().append(COMMIT));
    log.close().unwrap();
}

#[test]
fn each_task_of_a_shared_handle_gets_the_error_on_any_thread() {
    let (disk, log) = new_log();
    let tasks = [new_task(), new_task(), new_task()];
    for task in &tasks {
        on_new_thread(|| run_in(task, log.append_buffered_async(CHANGE))).unwrap();
    }
    drop_and_report(&disk, &log);
    for task in &tasks {
        assert_reported(run_in(task, log.append_async(COMMIT)));
        run_in(task, log.append_buffered_async(CHANGE)).unwrap();
        run_in(task, log.append_async(COMMIT)).unwrap();
    }
}

#[test]
fn a_new_ordered_appender_continues_after_a_loss() {
    let (disk, log) = new_log();
    let appender = log.in_order();
    appender.append_buffered(CHANGE).unwrap();
    drop_buffered(&disk, &log);
    appender.check().unwrap_err();
    let appender = log.in_order();
    appender.append_buffered(CHANGE).unwrap();
    appender.sync().unwrap();
    assert_reported(log.sync());

    // A commit that bypasses the appender does not follow a loss either.
    appender.append_buffered(CHANGE).unwrap();
    drop_buffered(&disk, &log);
    assert_reported(log.append(COMMIT));
    assert_reported(log.close());
}

/// DROPPED-3. As in a thread pool, the transactions share the handle, and change their threads.
#[test]
fn all_appends_fail_until_a_sync_has_reported_the_loss() {
    let (disk, log) = new_log();
    for _ in 0..3 {
        on_new_thread(|| log.append_buffered(CHANGE)).unwrap();
    }
    drop_buffered(&disk, &log);
    let end_lsn = log.end_lsn();
    for _ in 0..3 {
        assert_reported(on_new_thread(|| log.append(COMMIT)));
        assert_reported(on_new_thread(|| log.clone().append_buffered(CHANGE)));
        assert_reported(on_new_thread(|| log.in_order().submit_batch(&[COMMIT]).map(drop)));
    }
    assert_eq!(log.end_lsn(), end_lsn);

    assert_reported(log.sync());
    assert_eq!(log.append(b"the next attempt").unwrap(), end_lsn);
    log.close().unwrap();
}

#[test]
fn a_loss_of_an_ended_thread_is_reported() {
    for syncs in [true, false] {
        let (disk, log) = new_log();
        on_new_thread(|| log.clone().append_buffered(CHANGE)).unwrap();
        drop_buffered(&disk, &log);
        if syncs {
            assert_reported(log.sync());
            log.close().unwrap();
        } else {
            assert_reported(log.close());
        }
    }
}

#[test]
fn no_append_to_a_stream_follows_a_dropped_record() {
    let calls: [Call<StreamLog, StreamError>; 2] = [
        |streams| streams.append("commits", &[COMMIT]).map(drop),
        |streams| streams.append_all(&[StreamAppend::to("commits").record(COMMIT)]).map(drop),
    ];
    let disk = SimDisk::new(1);
    let config = Config::with_segment_bytes(256 << 10);
    let streams = StreamLog::open_on(Arc::new(disk.clone()), config).unwrap();
    streams.create("commits", StreamSettings::default()).unwrap();
    for (count, call) in (0..).zip(calls) {
        streams.log().append_buffered(CHANGE).unwrap();
        drop_buffered(&disk, streams.log());
        assert_eq!(streams.info("commits").unwrap().sequences, 0..count);
        let Err(StreamError::Append(error)) = call(&streams) else { panic!("it is not refused") };
        assert_reported::<()>(Err(error));
        call(&streams).unwrap_err();
        assert_reported(streams.log().sync());
        call(&streams).unwrap();
    }
    streams.close().unwrap();
}
