//! A full disk, and a process without free file descriptors.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::serving::{ANY_PORTS, Node, eventually};
use crate::common::{NO_PACKING, Random, SEGMENT, assert_code, bare, cairnlog, feed, lines_of};
use crate::fuse::faults::Faults;
use crate::fuse::filesystem::Way;
use crate::fuse::mount::{Mount, under_each_driver};
use crate::fuse::program::{append, append_lines, assert_refused, line, lines_in, lsns};
use crate::fuse::store::{Lost, Store};
use crate::fuse::workload::{Model, Stop, config};
use cairnlog_engine::Log;
use cairnlog_engine::disk::DurableWrite;
use cairnlog_engine::errors::{AppendError, OpenError};

/// More file descriptors than the program needs.
const DESCRIPTORS_MAX: u32 = 60;

#[test]
#[ignore = "needs root and FUSE"]
fn d5_enospc_is_retryable_and_appends_resume() {
    under_each_driver(|backend| {
        for durable_write in [DurableWrite::Dsync, DurableWrite::WriteThenSync] {
            let mount = Mount::new(Store::default(), Way::Cached);
            let config = config(backend, durable_write);
            let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
            let mut model = Model::default();
            model.append(&log).unwrap();
            // Space for two more segments.
            mount.device.faults(|faults| faults.bytes_max = Some(300 << 10));
            while model.refused() < 5 {
                model.append_together(&log, 2).unwrap();
            }
            assert!(model.errors[0].starts_with("the disk is full"), "{:?}", model.errors);
            let refused = log.append(&[0; 40_000]);
            assert!(matches!(refused, Err(AppendError::Full(_))), "{refused:?}");
            // Acknowledged records can be read.
            model.check_open(&log);
            let acknowledged = model.acknowledged();
            let refused = model.refused();
            mount.device.faults(|faults| faults.bytes_max = None);
            for _ in 0..10 {
                model.append(&log).unwrap();
            }
            assert_eq!((model.acknowledged(), model.refused()), (acknowledged + 10, refused));
            log.close().unwrap();
            let mount = mount.after_power_cut(Lost::All, &mut Random::new());
            model.check(&mount.log(), &config);
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d5_a_log_on_a_full_disk_opens_and_reads() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Direct);
        let config = config(backend, DurableWrite::Dsync);
        let mut model = Model::default();
        model.run(&mount.log(), &config).unwrap();
        mount.device.faults(|faults| faults.bytes_max = Some(0));
        let (log, _) = Log::open(mount.log(), config.clone()).unwrap();
        model.check_open(&log);
        drop(log);
        mount.device.faults(|faults| faults.bytes_max = None);
        model.check(&mount.log(), &config);

        let mount = Mount::new(Store::default(), Way::Direct);
        for bytes_max in [0, 4096, 10_000, 20_000] {
            mount.device.faults(|faults| faults.bytes_max = Some(bytes_max));
            match Model::default().run(&mount.log(), &config) {
                Err(Stop::Open(OpenError::Full(_))) => {}
                // There was space for the files of the log, but not for a segment.
                Ok(()) => assert!(bytes_max > 4096, "{bytes_max}"),
                other => panic!("{bytes_max}: {other:?}"),
            }
        }
        mount.device.faults(|faults| faults.bytes_max = None);
        Model::default().check(&mount.log(), &config);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d5_the_program_reports_a_full_disk() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Cached);
        mount.device.faults(|faults| faults.bytes_max = Some(300 << 10));
        let all: Vec<String> = (0..1500).map(|number| line(0, number)).collect();
        let output = append_lines(&mount.log(), backend, &all);
        assert_refused(&output, 2, "the disk is full");
        let printed = lsns(&output.stdout);
        assert!(printed.len() > 100, "{}", printed.len());
        assert_eq!(lines_in(&mount.log()), all[..printed.len()]);
        mount.device.faults(|faults| faults.bytes_max = None);
        let rest = &all[printed.len()..];
        assert_code(&append_lines(&mount.log(), backend, rest), 0);
        let mount = mount.after_power_cut(Lost::All, &mut Random::new());
        assert_eq!(lines_in(&mount.log()), all);
    });
}

/// While space comes and goes, the log never holds a line without the lines before it. Otherwise
/// the next run, which continues after the last stored line, would leave a gap.
#[test]
#[ignore = "needs root and FUSE"]
fn d5_a_repeated_import_leaves_no_gap() {
    under_each_driver(|backend| {
        let input: Vec<String> = (0..2500).map(|number| line(0, number)).collect();
        let mount = Mount::new(Store::default(), Way::Direct);
        let done = AtomicBool::new(false);
        let mut refused = 0;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::SeqCst) {
                    mount.device.faults(|faults| faults.bytes_max = Some(0));
                    std::thread::sleep(Duration::from_millis(5));
                    mount.device.faults(|faults| faults.bytes_max = None);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
            let _ends = Raise(&done);
            loop {
                let mut command = append(&mount.log(), backend);
                command.args(["--producer", "import"]);
                let output = feed(&mut command, (input.join("\n") + "\n").as_bytes());
                if output.status.success() {
                    break;
                }
                assert_refused(&output, 2, "the disk is full");
                refused += 1;
                assert!(refused < 500, "too many refusals");
            }
        });
        println!("{backend:?}: {refused} were refused");
        let there = lines_in(&mount.log());
        for (number, (there, appended)) in there.iter().zip(&input).enumerate() {
            assert_eq!(there, appended, "line {number}");
        }
        assert_eq!(there.len(), input.len());
    });
}

/// Sets the flag also if the test fails.
struct Raise<'a>(&'a AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn d5_ordered_tickets_leave_no_gap() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Direct);
        let (log, _) = Log::open(mount.log(), config(backend, DurableWrite::Dsync)).unwrap();
        // The first segment is full, and there is no space for another one.
        log.append(b"first").unwrap();
        mount.device.faults(|faults| faults.bytes_max = Some(0));
        while log.append(&[1; 3000]).is_ok() {}
        let in_order = log.in_order();
        let first = in_order.submit_batch(&[[2; 3000]]).unwrap();
        // Wait until the append was refused. Its ticket was not waited for.
        while log.end_lsn() > first.lsns_if_durable().start {
            std::thread::yield_now();
        }
        mount.device.faults(Faults::lift);
        let behind = in_order.submit_batch(&[[3; 3000]]);
        assert!(matches!(behind, Err(AppendError::Full(_))), "{behind:?}");
        let lsn = first.lsns_if_durable().start;
        assert!(matches!(first.wait(), Err(AppendError::Full(_))));
        // A new handle accepts appends again.
        let again = log.in_order();
        for fill in [2, 3] {
            again.submit_batch(&[[fill; 3000]]).unwrap().wait().unwrap();
        }
        assert_eq!(log.read(lsn).unwrap()[0], 2);
        assert_eq!(log.read(lsn.next()).unwrap()[0], 3);
        log.close().unwrap();
    });
}

/// Runs with 4 descriptors, then 5, and so on, until they are enough.
#[test]
#[ignore = "needs root and FUSE"]
fn d21_emfile() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Cached);
        let mut there = Vec::new();
        for (refused, descriptors) in (4..DESCRIPTORS_MAX).enumerate() {
            let new: Vec<String> =
                (0..400).map(|number| line(descriptors.into(), number)).collect();
            let mut shell = limited(&append(&mount.log(), backend), descriptors);
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut child = shell.spawn().unwrap();
            let mut stdin = child.stdin.take().unwrap();
            let input = new.join("\n") + "\n";
            let output = std::thread::scope(|scope| {
                scope.spawn(move || stdin.write_all(input.as_bytes()).is_ok());
                child.wait_with_output().unwrap()
            });
            let printed = lsns(&output.stdout);
            if mount.log().join("superblock").exists() {
                there = look(&mount, there, &new, &printed);
            } else {
                assert!(printed.is_empty(), "{printed:?}");
            }
            if output.status.success() {
                assert_eq!(printed.len(), new.len());
                assert!(refused > 5, "{refused} limits were too low");
                return;
            }
            assert_refused(&output, output.status.code().unwrap_or(-1), "open files");
            assert!(matches!(output.status.code(), Some(2 | 3)), "{output:?}");
        }
        panic!("the program needs more than {DESCRIPTORS_MAX} descriptors");
    });
}

/// Commands that only read must not report damage when they cannot open a file.
#[test]
#[ignore = "long: needs root and FUSE"]
fn d21_emfile_is_no_damage() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Cached);
        let all: Vec<String> = (0..400).map(|number| line(0, number)).collect();
        assert_code(&append_lines(&mount.log(), backend, &all), 0);
        for command in ["verify", "read", "inspect"] {
            let codes = (4..30).map(|descriptors| {
                let output =
                    limited(&cairnlog(command, &mount.log()), descriptors).output().unwrap();
                let talk = String::from_utf8_lossy(&output.stderr).into_owned();
                let code = output.status.code().unwrap();
                assert!(code == 0 || talk.contains("open files"), "{descriptors} {output:?}");
                code
            });
            let codes: Vec<i32> = codes.collect();
            assert!(codes.is_sorted_by(|a, b| a >= b), "{command}: {codes:?}");
            assert_eq!((codes.iter().max(), codes.iter().min()), (Some(&2), Some(&0)));
        }
    });
}

/// Wraps a command in a shell that limits its file descriptors.
fn limited(command: &Command, descriptors: u32) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -n $0 && exec \"$@\"", &descriptors.to_string()]);
    shell.arg(command.get_program()).args(command.get_args());
    shell
}

/// Checks that the log holds the old lines and a prefix of the new ones, with all printed ones.
/// Returns all lines.
fn look(mount: &Mount, there: Vec<String>, new: &[String], printed: &[usize]) -> Vec<String> {
    let now = lines_in(&mount.log());
    assert!(now.len() >= there.len(), "{} of {}", now.len(), there.len());
    let (old, added) = now.split_at(there.len());
    assert!(old == there, "an old line has changed");
    for (number, (added, new)) in added.iter().zip(new).enumerate() {
        assert_eq!(added, new, "line {number}, {} printed", printed.len());
    }
    assert!(added.len() >= printed.len(), "an acknowledged line is lost");
    assert_eq!(*printed, (there.len() + 1..=there.len() + printed.len()).collect::<Vec<_>>());
    now
}

#[test]
#[ignore = "needs root and FUSE"]
fn s6_a_second_process_is_refused_until_the_first_one_dies() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Cached);
        let writer = crate::fuse::program::Writer::start(&mount.log(), backend, 0, 1);
        writer.wait_for_first_lsn();
        assert_refused(&append_lines(&mount.log(), backend, &[line(1, 1)]), 2, "another writer");
        assert_code(&cairnlog("verify", &mount.log()).output().unwrap(), 0);
        let printed = writer.kill();
        assert_code(&append_lines(&mount.log(), backend, &[line(1, 1)]), 0);
        assert!(lines_in(&mount.log()).len() > printed.len());
    });
}

/// A server on a full disk reports it, and reports when there is space again. Appends wait until
/// then.
#[test]
#[ignore = "needs root and FUSE"]
fn d5_a_server_on_a_full_disk_reports_it_and_resumes() {
    under_each_driver(|backend| {
        let mount = Mount::new(Store::default(), Way::Cached);
        let mut serve = cairnlog("serve", &mount.log());
        // Fixed, uncompressed segments fill the small disk.
        serve.args(SEGMENT).args(NO_PACKING).args(["--backend", backend.flag()]);
        serve.args(ANY_PORTS);
        let node = Node::start_ready(&mut serve);
        mount.device.faults(|faults| faults.bytes_max = Some(1 << 20));
        let mut client = bare("append");
        client.args(["--server", &node.quic, "--ack", "local"]);
        let lines = lines_of(0..100_000);
        std::thread::scope(|scope| {
            let appending = scope.spawn(|| feed(&mut client, lines.as_bytes()));
            node.wait_for_log(&[" error storage_refuses: ", "reason=\"the disk is full: "]);
            let (code, body) = node.get("/livez").unwrap();
            assert_eq!(code, 200, "{body}");
            // It is ready for a moment whenever the log tries again.
            eventually("a node that is not ready", || match node.get("/readyz")? {
                (503, body) if body.contains("the disk is full: ") => Ok(()),
                (code, body) => Err(format!("{code}: {body}")),
            });
            assert!(!appending.is_finished(), "the append did not wait for room");
            mount.device.faults(Faults::lift);
            assert_code(&appending.join().unwrap(), 0);
        });
        node.wait_for_log(&[" info storage_takes: "]);
        node.wait_until_ready();
        node.stop();
    });
}
