//! Single disk errors and their exact results: failed writes, syncs and reads, short writes, and a
//! file system that turns read-only.

use cairnlog_engine::disk::DurableWrite;
use cairnlog_engine::errors::{AppendError, OpenError, ReadError, is_of_the_medium};
use cairnlog_engine::{Log, LogReader, Lsn, Record, Verdict};
use fuser::Errno;

use crate::common::{Random, assert_code, cairnlog, stdout_of};
use crate::fuse::backend::Backend;
use crate::fuse::faults::{Effect, Faults, Operation};
use crate::fuse::filesystem::Way;
use crate::fuse::mount::{Mount, under_each_driver};
use crate::fuse::program::{append_lines, assert_refused, line, lines_in, lsns};
use crate::fuse::store::{Lost, Store};
use crate::fuse::workload::{Model, config};

const EIO: Effect = Effect::Fail(Errno::EIO);

fn lines(count: u64) -> Vec<String> {
    (0..count).map(|number| line(0, number)).collect()
}

/// Fails one operation below the binary. The exit code must match the error, and every printed LSN
/// must survive a power cut. Returns the exit code, or `None` if the run had fewer operations.
fn program_meets(backend: Backend, operation: Operation, nth: u64) -> Option<i32> {
    let mount = Mount::new(Store::default(), Way::Cached);
    let first = lines(10);
    assert_code(&append_lines(&mount.log(), backend, &first), 0);
    mount.device.faults(|faults| faults.arm(operation, ".seg", nth, EIO));
    let output = append_lines(&mount.log(), backend, &lines(1000));
    let struck = mount.device.faults(|faults| faults.hits() > 0);
    let printed = lsns(&output.stdout);
    let code = output.status.code().unwrap();
    match code {
        // A segment could not be prepared, and then the second attempt succeeded.
        0 => assert_eq!(printed.len(), 1000),
        // The log could not be opened, or no segment was ready in time.
        2 => assert_refused(&output, 2, "Input/output error"),
        _ => assert_refused(&output, 3, "poisoned"),
    }
    let mount = mount.after_power_cut(Lost::All, &mut Random::new());
    let there = lines_in(&mount.log());
    assert_eq!(there[..10], first);
    assert_eq!(printed, (11..11 + printed.len()).collect::<Vec<_>>());
    assert!(there.len() >= 10 + printed.len(), "{} of {}", there.len(), 10 + printed.len());
    for (number, shown) in (0..).zip(&there[10..]) {
        assert_eq!(*shown, line(0, number));
    }
    assert_code(&append_lines(&mount.log(), backend, &first), 0);
    struck.then_some(code)
}

fn program_is_poisoned(operation: Operation) {
    under_each_driver(|backend| {
        // The first ten operations may belong to the self-test of a segment, which is then
        // repeated.
        let nths = (1..40).step_by(4);
        let codes: Vec<i32> =
            nths.map_while(|nth| program_meets(backend, operation, nth)).collect();
        // Each segment repeats the same few operations, so every fourth one may be a preparation.
        let mut each_code = (2..).map_while(|nth| program_meets(backend, operation, nth));
        assert!(codes.contains(&3) || each_code.any(|code| code == 3), "{codes:?}");
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d2_eio_on_write_ends_the_program() {
    program_is_poisoned(Operation::Write);
}

#[test]
#[ignore = "needs root and FUSE"]
fn d3_eio_on_fsync_ends_the_program() {
    program_is_poisoned(Operation::Sync);
}

/// Waits until the next segment is ready, and no background work is left.
fn wait_until_quiet(mount: &Mount) {
    let done = || {
        mount.device.faults(|faults| [Operation::Write, Operation::Sync].map(|o| faults.count(o)))
    };
    let mut last = done();
    let mut looks = 0;
    while looks < 10 {
        std::thread::sleep(std::time::Duration::from_millis(10));
        let now = done();
        looks = if now == last { looks + 1 } else { 0 };
        last = now;
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn d3_eio_on_fsync_is_final() {
    under_each_driver(|backend| {
        for together in [1, 4] {
            let mount = Mount::new(Store::default(), Way::Direct);
            let config = config(backend, DurableWrite::WriteThenSync);
            let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
            let mut model = Model::default();
            model.append_together(&log, 3).unwrap();
            wait_until_quiet(&mount);
            mount.device.faults(|faults| faults.arm(Operation::Sync, ".seg", 1, EIO));
            assert!(model.append_together(&log, together).is_err());
            // Syncs would succeed again. But none may be tried: the page cache has dropped the
            // bytes.
            let syncs = || mount.device.faults(|faults| faults.count(Operation::Sync));
            let before = syncs();
            model.check_poisoned(&log);
            model.check_open(&log);
            assert!(matches!(log.close(), Err(AppendError::Poisoned(_))));
            assert_eq!(syncs(), before, "the failed sync was retried");
            let mount = mount.after_power_cut(Lost::All, &mut Random::new());
            model.check(&mount.log(), &config);
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d1_short_write_is_completed() {
    under_each_driver(|backend| {
        let uring = backend == Backend::Uring;
        let mount = Mount::new(Store::default(), if uring { Way::Cached } else { Way::Direct });
        if uring {
            // Not every write, because FUSE cannot handle that: see `cases_nth`.
            for nth in [2, 5, 8, 11] {
                mount.device.faults(|f| f.arm(Operation::Write, ".seg", nth, Effect::Short));
            }
        } else {
            mount.device.faults(|f| f.arm_lasting(Operation::Write, "", Effect::Short));
        }
        let all = lines(300);
        let output = append_lines(&mount.log(), backend, &all);
        assert_code(&output, 0);
        assert_eq!(lsns(&output.stdout), (1..=300).collect::<Vec<_>>());
        assert!(mount.device.faults(|faults| faults.hits()) > 2);
        let mount = mount.after_power_cut(Lost::All, &mut Random::new());
        assert_eq!(lines_in(&mount.log()), all);
    });
}

struct SegmentedLog {
    mount: Mount,
    model: Model,
    /// The first LSN of each segment.
    starts: Vec<Lsn>,
}

/// Makes a log with several segments.
fn segments(backend: Backend) -> SegmentedLog {
    let mount = Mount::new(Store::default(), Way::Cached);
    let mut model = Model::default();
    let (log, _) = Log::open(mount.log(), config(backend, DurableWrite::Dsync)).unwrap();
    let mut starts = Vec::new();
    while starts.len() < 5 {
        let lsn = log.end_lsn();
        model.append(&log).unwrap();
        if log.stats().segments > starts.len() as u64 {
            starts.push(lsn);
        }
    }
    log.close().unwrap();
    // A new mount, so that the page cache is empty.
    let mount = mount.after_power_cut(Lost::All, &mut Random::new());
    SegmentedLog { mount, model, starts }
}

/// Reads until the first error. Returns the LSN after the last record, and the error.
fn read_on(
    records: impl Iterator<Item = Result<Record, ReadError>>,
    from: Lsn,
) -> (Lsn, Option<ReadError>) {
    let mut next = from;
    for record in records {
        match record {
            Ok(record) => {
                assert_eq!(record.lsn, next);
                next = next.next();
            }
            Err(error) => return (next, Some(error)),
        }
    }
    (next, None)
}

#[test]
#[ignore = "needs root and FUSE"]
fn d4_eio_on_read_of_a_sealed_segment() {
    under_each_driver(|backend| {
        let SegmentedLog { mount, mut model, starts } = segments(backend);
        let name = "00000000000000000002.seg";
        let (log, _) = Log::open(mount.log(), config(backend, DurableWrite::Dsync)).unwrap();
        let reader = LogReader::open(mount.log()).unwrap();
        mount.device.faults(|faults| faults.arm_lasting(Operation::Read, name, EIO));
        let read_live = |from: Lsn| read_on(log.iter(from..).unwrap(), from);
        let read_other = |from: Lsn| read_on(reader.iter(from..).unwrap(), from);
        for read in [&read_live as &dyn Fn(Lsn) -> (Lsn, Option<ReadError>), &read_other] {
            let (next, error) = read(starts[0]);
            assert_eq!(next, starts[1], "{error:?}");
            let Some(ReadError::Io(failure)) = error else { panic!("{error:?}") };
            assert!(failure.target.contains(name), "{failure}");
            assert!(is_of_the_medium(&failure.source), "{failure}");
            // Other ranges can be read.
            let (next, error) = read(starts[2]);
            assert!(error.is_none() && next > starts[4], "{next} {error:?}");
        }
        // Appends go on. A new reader gets the records before the error.
        model.append(&log).unwrap();
        let reader = LogReader::open(mount.log()).unwrap();
        let (next, error) = read_on(reader.iter(..).unwrap(), starts[0]);
        assert_eq!(next, starts[1], "{error:?}");
        // With a checkpoint after this segment, opening does not read it.
        let looked = matches!(reader.verdict(), Verdict::Damaged(_));
        assert!(looked || matches!(error, Some(ReadError::Io(_))), "{error:?}");
        drop(reader);
        log.close().unwrap();
        // Closing has written a checkpoint, so opening does not read sealed segments.
        let output = cairnlog("read", &mount.log()).output().unwrap();
        let talk = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{talk}");
        assert!(talk.contains(name), "{talk}");
        let records = output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        assert_eq!(records.count() as u64, starts[1].since(starts[0]));
        let from = starts[2].to_string();
        stdout_of(cairnlog("read", &mount.log()).args(["--from", &from]));
        let output = cairnlog("verify", &mount.log()).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(output.status.code(), Some(1), "{said}");
        assert!(said.contains("segment 2"), "{said}");
        mount.device.faults(Faults::lift);
        model.check(&mount.log(), &config(backend, DurableWrite::Dsync));
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d4_eio_at_the_end_of_the_log_is_no_torn_tail() {
    under_each_driver(|backend| {
        let SegmentedLog { mount, mut model, .. } = segments(backend);
        let config = config(backend, DurableWrite::Dsync);
        let last = "00000000000000000005.seg";
        mount.device.faults(|faults| faults.arm_lasting(Operation::Read, last, EIO));
        let before = mount.device.left(Lost::Nothing, &mut Random::new());
        let opened = Log::open(mount.log(), config.clone());
        assert!(matches!(opened, Err(OpenError::Io(_) | OpenError::Damaged { .. })), "{opened:?}");
        let after = mount.device.left(Lost::Nothing, &mut Random::new());
        assert!(before == after, "a refused open changed something");
        mount.device.faults(Faults::lift);
        model.check(&mount.log(), &config);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d20_read_only_remount() {
    under_each_driver(|backend| {
        for durable_write in [DurableWrite::Dsync, DurableWrite::WriteThenSync] {
            let SegmentedLog { mount, mut model, .. } = segments(backend);
            let config = config(backend, durable_write);
            let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
            model.append(&log).unwrap();
            mount.device.faults(|faults| faults.read_only = true);
            assert!(model.append_together(&log, 2).is_err());
            model.check_poisoned(&log);
            // Records can be read, from this log and by new readers.
            model.check_open(&log);
            assert!(matches!(log.close(), Err(AppendError::Poisoned(_))));
            for command in ["verify", "inspect", "read"] {
                stdout_of(&mut cairnlog(command, &mount.log()));
            }
            let opened = Log::open(mount.log(), config.clone());
            assert!(matches!(opened, Err(OpenError::Io(_))), "{opened:?}");
            assert_refused(&append_lines(&mount.log(), backend, &lines(1)), 2, "Read-only");
            mount.device.faults(|faults| faults.read_only = false);
            model.check(&mount.log(), &config);
        }
    });
}
