//! Slow and hung disks.
//!
//! While a disk hangs, nothing is acknowledged, and records in memory can be read. Everything
//! continues when the disk responds. After `stall_deadline_ms` the log is poisoned instead, and
//! every waiting caller gets the error, except for the thread that is blocked in the system call.
//! The tests hang the disk for a short time only.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use cairnlog_engine::disk::DurableWrite;
use cairnlog_engine::errors::{AppendError, OpenError};
use cairnlog_engine::{Log, Lsn};
use rustix::process::Signal;

use crate::common::serving::{ANY_PORTS, Node, eventually};
use crate::common::{Random, Running, Scratch, assert_code, bare, cairnlog, feed, lines_of};
use crate::fuse::faults::{Faults, Operation};
use crate::fuse::filesystem::Way;
use crate::fuse::mount::{Mount, guarded, under_each_driver};
use crate::fuse::program::{append, lines_in};
use crate::fuse::store::{Lost, Store};
use crate::fuse::workload::{Model, config};

/// A response that has not come by then does not come while the disk hangs.
const A_WHILE: Duration = Duration::from_millis(250);

#[test]
#[ignore = "needs root and FUSE"]
fn d18_slow_disk_stays_bounded() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Direct);
        let mut config = config(backend, DurableWrite::Dsync);
        config.segment_bytes = 1 << 20;
        config.record_bytes_max = 4096;
        config.batch_bytes_max = 16 << 10;
        config.inflight_bytes_max = (16 << 10) + (256 << 10) + 4;
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        log.append(b"first").unwrap();
        mount.device.faults(|faults| faults.delay = Some(Duration::from_millis(4)));
        let mut tickets = Vec::new();
        let mut most = 0;
        for _ in 0..600 {
            tickets.push(log.submit(&[7; 4096]).unwrap());
            // Read in this order, so that the difference is never overestimated.
            let end_lsn = log.end_lsn();
            most = most.max(end_lsn.since(log.durable_lsn()) * 4096);
        }
        let bytes_max = config.inflight_bytes_max as u64;
        assert!(most <= bytes_max, "{most} bytes were on their way, {bytes_max} may be");
        assert!(most > bytes_max / 2, "{most}: the disk was not slow");
        for ticket in tickets {
            ticket.wait().unwrap();
        }
        mount.device.faults(Faults::lift);
        log.close().unwrap();
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d19_a_hung_disk_acknowledges_nothing_until_it_responds() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Direct);
        let config = config(backend, DurableWrite::WriteThenSync);
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        let mut model = Model::default();
        model.append_together(&log, 3).unwrap();
        for held in [Operation::Write, Operation::Sync] {
            let durable_lsn = log.durable_lsn();
            mount.device.faults(|faults| faults.held.push(held));
            let (appended, response) = channel();
            std::thread::scope(|scope| {
                let log = &log;
                let model = &mut model;
                scope.spawn(move || {
                    let result = model.append_together(log, 2).and_then(|()| model.append(log));
                    appended.send(result).unwrap();
                });
                let waited = response.recv_timeout(A_WHILE);
                assert!(matches!(waited, Err(RecvTimeoutError::Timeout)), "{waited:?}");
                assert_eq!(log.durable_lsn(), durable_lsn);
                assert_eq!(log.read(Lsn::FIRST).unwrap().lsn, Lsn::FIRST);
                mount.device.faults(Faults::lift);
                response.recv_timeout(Duration::from_secs(30)).unwrap().unwrap();
            });
            assert!(log.durable_lsn() > durable_lsn);
        }
        log.close().unwrap();
        model.check(&mount.log(), &config);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d19_a_deadline_turns_a_hung_disk_into_an_error() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Direct);
        let mut config = config(backend, DurableWrite::Dsync);
        config.stall_deadline_ms = 2000;
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        let mut model = Model::default();
        model.append_together(&log, 3).unwrap();
        let durable_lsn = log.durable_lsn();
        mount.device.faults(|faults| faults.held.extend([Operation::Write, Operation::Sync]));
        // The writing thread is blocked in the system call. Other threads and tickets are not.
        let tickets: Vec<_> = (0..3).map(|_| log.submit(b"in doubt").unwrap()).collect();
        std::thread::scope(|scope| {
            let appends: Vec<_> = (0..3).map(|_| scope.spawn(|| log.append(b"in doubt"))).collect();
            for ticket in tickets {
                let error = ticket.wait().unwrap_err();
                let AppendError::Poisoned(failure) = &error else { panic!("{error:?}") };
                assert_eq!(failure.source.kind(), std::io::ErrorKind::TimedOut, "{failure}");
            }
            assert!(matches!(log.append(b"later"), Err(AppendError::Poisoned(_))));
            assert_eq!(log.durable_lsn(), durable_lsn);
            assert_eq!(log.read(Lsn::FIRST).unwrap().lsn, Lsn::FIRST, "reads go on");
            mount.device.faults(Faults::lift);
            for append in appends {
                // The write succeeded in the end, but was not acknowledged.
                assert!(matches!(append.join().unwrap(), Err(AppendError::Poisoned(_))));
            }
        });
        assert!(matches!(log.close(), Err(AppendError::Poisoned(_))));
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d19_a_log_on_a_hung_disk_can_be_closed() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Direct);
        let mut config = config(backend, DurableWrite::Dsync);
        config.stall_deadline_ms = 2000;
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        log.append(b"one").unwrap();
        mount.device.faults(|faults| faults.held.extend([Operation::Write, Operation::Sync]));
        let ticket = log.submit(b"in doubt").unwrap();
        let (closed, response) = channel();
        let closing = std::thread::spawn(move || closed.send(log.close()).unwrap());
        let ended = response.recv_timeout(Duration::from_secs(20)).unwrap();
        assert!(matches!(ended, Err(AppendError::Poisoned(_))), "{ended:?}");
        closing.join().unwrap();
        assert!(ticket.wait().is_err());
        // The blocked write may still reach the disk, so the lock stays until then.
        let opened = Log::open(mount.log(), config.clone());
        assert!(matches!(opened, Err(OpenError::Locked(_))), "{opened:?}");
        mount.device.faults(Faults::lift);
        let deadline = Instant::now() + Duration::from_secs(20);
        let log = loop {
            match Log::open(mount.log(), config.clone()) {
                Ok((log, _)) => break log,
                Err(OpenError::Locked(_)) if Instant::now() < deadline => {}
                Err(error) => panic!("{error}"),
            }
        };
        assert_eq!(log.read(Lsn::FIRST).unwrap().bytes(), b"one");
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d19_a_hung_disk_that_dies_poisons_the_log() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Cached);
        let config = config(backend, DurableWrite::Dsync);
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        let mut model = Model::default();
        model.append_together(&log, 3).unwrap();
        mount.device.faults(|faults| faults.held.extend([Operation::Write, Operation::Sync]));
        std::thread::scope(|scope| {
            let appending = scope.spawn(|| model.append_together(&log, 4));
            std::thread::sleep(A_WHILE);
            assert!(!appending.is_finished());
            mount.device.cut();
            assert!(appending.join().unwrap().is_err());
        });
        assert!(matches!(log.close(), Err(AppendError::Poisoned(_))));
        let mount = mount.after_power_cut(Lost::Some, &mut Random::new());
        model.check(&mount.log(), &config);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d19_a_hung_read_delays_no_append() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Direct);
        let config = config(backend, DurableWrite::Dsync);
        let mut model = Model::default();
        model.run(&mount.log(), &config).unwrap();
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        mount.device.faults(|faults| faults.held.push(Operation::Read));
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| log.iter(..).unwrap().all(|record| record.is_ok()));
            std::thread::sleep(A_WHILE);
            assert!(!reading.is_finished(), "nothing was read from the disk");
            for _ in 0..3 {
                model.append(&log).unwrap();
            }
            mount.device.faults(Faults::lift);
            assert!(reading.join().unwrap());
        });
        log.close().unwrap();
        model.check(&mount.log(), &config);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d19_hung_disk_under_the_program() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Cached);
        let mut running = Running::start(&mut append(&mount.log(), backend));
        running.write("one\n");
        assert_eq!(running.read_line(), "1\n");
        mount.device.faults(|faults| faults.held.push(Operation::Write));
        running.write("two\n");
        let (heard, response) = channel();
        let hearing = std::thread::spawn(move || {
            let line = running.read_line();
            heard.send(()).unwrap();
            (line, running)
        });
        assert_eq!(response.recv_timeout(A_WHILE), Err(RecvTimeoutError::Timeout), "no LSN");
        mount.device.cut();
        let (line, mut running) = hearing.join().unwrap();
        assert_eq!(line, "", "an LSN that is not durable");
        assert_eq!(running.child.wait().unwrap().code(), Some(3));
        let mount = mount.after_power_cut(Lost::All, &mut Random::new());
        assert_eq!(lines_in(&mount.log()), ["one"]);
    });
}

/// Records of a client wait for a segment that cannot be prepared. The server responds to other
/// requests meanwhile, and stores the records when the disk responds.
#[test]
#[ignore = "needs root and FUSE"]
fn d19_a_server_on_a_hung_disk_goes_on() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Direct);
        let mut serve = cairnlog("serve", &mount.log());
        // The records must not fit into the prepared segments.
        serve.args(["--segment-bytes", "64KiB", "--backend", backend.flag()]);
        serve.args(ANY_PORTS);
        let node = Node::start_ready(&mut serve);
        mount.device.faults(|faults| faults.held.extend([Operation::Write, Operation::Create]));
        let mut client = bare("append");
        client.args(["--server", &node.quic, "--ack", "buffered"]);
        // More than two segments hold.
        let lines = lines_of(0..40_000);
        std::thread::scope(|scope| {
            let appending = scope.spawn(|| feed(&mut client, lines.as_bytes()));
            let start = Instant::now();
            // A server whose event loop is blocked for 5 s reports that it is not live.
            while start.elapsed() < Duration::from_secs(7) {
                eventually("an answer", || match node.get("/livez")? {
                    (200, _) => Ok(()),
                    (_, reason) => Err(reason),
                });
                eventually("a status", || {
                    let asked = bare("status").args(["--server", &node.quic]).output().unwrap();
                    if asked.status.success() { Ok(()) } else { Err(format!("{asked:?}")) }
                });
                std::thread::sleep(A_WHILE);
            }
            assert!(!appending.is_finished(), "the log had room for everything");
            mount.device.faults(Faults::lift);
            assert_code(&appending.join().unwrap(), 0);
        });
        node.stop();
    });
}

/// The disk of log 2 hangs. Log 1 goes on, and the server still stops in order.
#[test]
#[ignore = "long: needs root and FUSE"]
fn d19_a_hung_second_disk_stops_one_log() {
    under_each_driver(|backend| {
        let mount = Mount::that_hangs(Way::Direct);
        let scratch = Scratch::new();
        let logs = scratch.log().join("logs");
        std::fs::create_dir_all(&logs).unwrap();
        std::fs::create_dir(mount.log()).unwrap();
        std::os::unix::fs::symlink(mount.log(), logs.join("2")).unwrap();
        let mut serve = cairnlog("serve", &scratch.log());
        serve.args(["--backend", backend.flag()]);
        let node = Node::start_ready(serve.args(ANY_PORTS));
        let ask = |command: &str, args: &[&str]| {
            let mut command = bare(command);
            command.args(args).args(["--server", &node.quic]);
            command
        };
        let add = ["add", "--prefix", "media/", "--confirm", "2"];
        assert_code(&ask("log", &add).output().unwrap(), 0);
        let place = ["--log", "2", "--stream", "media/a", "--create"];
        assert_code(&feed(&mut ask("append", &place), b"one\n"), 0);
        mount.device.faults(|faults| faults.held.extend([Operation::Write, Operation::Sync]));
        let mut hung = Running::start(&mut ask("append", &place));
        hung.write("two\n");
        for line in 0..5 {
            let line = format!("{line}\n");
            let create = ["--stream", "orders", "--create"];
            assert_code(&feed(&mut ask("append", &create), line.as_bytes()), 0);
        }
        node.signal(Signal::TERM);
        node.wait_for_log(&[" info stopped: "]);
        // The system lets no process end that waits for a disk.
        mount.device.faults(Faults::lift);
        assert_eq!(node.wait(), Some(0));
        let _ = hung.child.kill();
        let _ = hung.child.wait();
    });
}

/// An orchestrator kills a node that does not respond to its probes, so that it would never finish
/// its recovery.
#[test]
#[ignore = "needs root and FUSE"]
fn d19_probes_respond_while_the_log_opens() {
    let _guard = guarded();
    let mount = Mount::that_hangs(Way::Direct);
    // An address that no other test uses.
    let http =
        format!("127.77.{}.{}:7480", std::process::id() >> 8 & 255, std::process::id() & 255);
    let mut serve = cairnlog("serve", &mount.log());
    serve.args(["--listen", "127.0.0.1:0"]);
    mount.device.faults(|faults| faults.held.push(Operation::Create));
    let node = Node::start_opening(&mut serve, &http);
    let (code, body) = eventually("an answer", || node.get("/livez"));
    assert_eq!((code, &body[..]), (200, "live\n"));
    let (code, body) = node.get("/readyz").unwrap();
    assert!(code == 503 && body.starts_with("the log is being opened"), "{code} {body}");
    assert_eq!(node.get("/status").unwrap().0, 503);
    assert_eq!(node.get("/metrics").unwrap().0, 200);
    assert_eq!(node.log_lines().len(), 1, "{:?}", node.log_lines());
    mount.device.faults(Faults::lift);
    node.wait_until_ready();
    assert_eq!(node.get("/status").unwrap().0, 200);
    node.stop();
}
