//! `append` when it resumes by a producer and a count: a buffer that is copied, damaged or on a
//! small disk, and a name of `--producer` that is used again.

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::common::mounted::{Mounted, free_bytes};
use crate::common::releases::{release_of_format_4, released};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{
    Running, Scratch, assert_code, bare, cairnlog, contents, feed, of_program, stdout_of,
};

/// The log itself, and a stream.
const PLACES: [&[&str]; 2] = [&[], &["--stream", "events"]];

/// A server, and the place in it that lines go to.
struct Target {
    scratch: Scratch,
    node: Node,
    place: &'static [&'static str],
}

impl Target {
    fn start(place: &'static [&'static str]) -> Target {
        let scratch = Scratch::new();
        let node = serve(&scratch, &[]);
        let target = Target { scratch, node, place };
        if !place.is_empty() {
            stdout_of(target.command("append").arg("--create"));
        }
        target
    }

    fn command(&self, name: &str) -> Command {
        let mut command = bare(name);
        command.args(["--server", &self.node.quic]).args(self.place);
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn append(&self, buffer: &Path) -> Command {
        let mut append = self.command("append");
        append.arg("--buffer").arg(buffer);
        append
    }

    /// Sends lines through a buffer, which must succeed.
    fn send(&self, buffer: &Path, lines: &str) {
        assert_code(&feed(&mut self.append(buffer), lines.as_bytes()), 0);
    }

    /// `append` without a server that responds.
    fn append_in_outage(&self, buffer: &Path) -> Command {
        let mut append = bare("append");
        append.args(["--server", "127.0.0.1:9", "--timeout", "1"]).args(self.place);
        append.arg("--buffer").arg(buffer);
        append
    }

    /// Adds lines to a buffer, and kills the command when they are durable.
    fn keep(&self, buffer: &Path, lines: &str) {
        keep_with(&mut self.append_in_outage(buffer), buffer, lines);
    }

    fn stored(&self) -> String {
        String::from_utf8(stdout_of(&mut self.command("read"))).unwrap()
    }
}

fn keep_with(append: &mut Command, buffer: &Path, lines: &str) {
    let mut running = Running::start(append);
    running.write(lines);
    let last = format!("{}\n", lines.lines().last().unwrap());
    eventually("the kept lines", || {
        let kept = cairnlog("read", buffer).output().unwrap().stdout;
        kept.ends_with(last.as_bytes()).then_some(()).ok_or("they are not durable".to_owned())
    });
}

fn lines(name: &str, numbers: Range<u32>) -> String {
    numbers.map(|number| format!("{name} {number:06}\n")).collect()
}

/// Lines of 1,000 bytes.
fn long_lines(numbers: Range<u32>) -> String {
    lines(&"w".repeat(992), numbers)
}

fn copy(from: &Path, to: &Path) {
    stdout_of(Command::new("cp").arg("-a").arg(from).arg(to));
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// BOOKMARK-1.
#[test]
#[ignore = "slow"]
fn a_copy_of_a_buffer_loses_no_line() {
    for place in PLACES {
        let target = Target::start(place);
        let [original, empty, filled] = ["original", "empty", "filled"].map(|n| target.path(n));
        target.send(&original, &lines("trial", 0..5));
        copy(&original, &empty);
        target.keep(&original, &lines("shared", 0..20));
        copy(&original, &filled);
        target.send(&original, &lines("original", 0..30));
        target.keep(&empty, &lines("empty", 0..70));
        target.send(&empty, &lines("empty", 70..80));
        target.keep(&filled, &lines("filled", 0..90));
        target.send(&filled, &lines("filled", 90..95));
        target.send(&original, &lines("original", 30..33));
        let stored = target.stored();
        let of = |name: &str| -> String {
            stored.split_inclusive('\n').filter(|line| line.starts_with(name)).collect()
        };
        assert_eq!(of("original"), lines("original", 0..33), "{place:?}");
        assert_eq!(of("empty"), lines("empty", 0..80), "{place:?}");
        assert_eq!(of("filled"), lines("filled", 0..95), "{place:?}");
        // In a stream, the first copy may have taken the producer of the shared lines.
        let shared = lines("shared", 0..20);
        assert!(of("shared") == shared || (!place.is_empty() && of("shared") == shared.repeat(2)));
        target.node.stop();
    }
}

/// A snapshot of a running machine has unsent lines, which the original sends, and more.
#[test]
#[ignore = "slow"]
fn lines_that_two_buffers_have_are_stored_once() {
    for place in PLACES {
        let target = Target::start(place);
        let [original, snapshot] = ["original", "snapshot"].map(|name| target.path(name));
        target.keep(&original, &lines("shared", 0..40));
        copy(&original, &snapshot);
        target.send(&original, &lines("original", 0..10));
        target.send(&snapshot, &lines("snapshot", 0..25));
        let parts = [lines("shared", 0..40), lines("original", 0..10), lines("snapshot", 0..25)];
        assert_eq!(target.stored(), parts.concat(), "{place:?}");
        target.node.stop();
    }
}

/// Several machines start from one image, and take turns.
#[test]
#[ignore = "slow"]
fn copies_run_side_by_side() {
    for place in PLACES {
        let target = Target::start(place);
        target.send(&target.path("image"), "trial\n");
        let mut machines = ["a", "b", "c"].map(|name| {
            copy(&target.path("image"), &target.path(name));
            (name, Running::start(&mut target.append(&target.path(name))))
        });
        let mut expected = "trial\n".to_owned();
        for round in 0..3 {
            for (name, machine) in &mut machines {
                let new = lines(name, round * 4..round * 4 + 4);
                machine.write(&new);
                expected += &new;
                eventually("the lines", || match target.stored() {
                    stored if stored == expected => Ok(()),
                    stored => Err(stored),
                });
            }
        }
        for (_, machine) in machines {
            assert_eq!(machine.end(), Some(0));
        }
        target.node.stop();
    }
}

/// Overwrites the sector that has this text, in a segment of the directory.
fn destroy(directory: &Path, text: &str) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let Ok(bytes) = std::fs::read(&path) else { continue };
        if let Some(at) = bytes.windows(text.len()).position(|found| found == text.as_bytes()) {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(&[0xa5; 512], (at / 512 * 512) as u64).unwrap();
            return file.sync_all().unwrap();
        }
    }
    panic!("no file has {text:?}");
}

/// Checks that the stored lines are all but those that the command reports as lost, in order.
fn assert_only_reported_lines_are_lost(output: &Output, all: &str, stored: &str) {
    assert_code(output, 1);
    let said = said(output);
    let mut expected: Vec<Option<&str>> = all.lines().map(Some).collect();
    for report in said.lines().filter_map(|line| line.split_once("is corrupt: lines ")) {
        let numbers: Vec<usize> =
            report.1.split(' ').filter_map(|word| word.parse().ok()).collect();
        expected[numbers[0] - 1..numbers[1]].fill(None);
    }
    let lost = expected.iter().filter(|line| line.is_none()).count();
    assert!((1..=1536).contains(&lost), "{said}");
    assert!(said.contains(&format!("{lost} unsent lines were lost")), "{said}");
    assert!(stored.lines().eq(expected.into_iter().flatten()), "{said}");
}

/// LINEBUFFER-4, in the newest segment: the log does not open as it is.
#[test]
#[ignore = "long"]
fn damage_costs_only_the_damaged_lines() {
    for place in PLACES {
        let target = Target::start(place);
        let buffer = target.path("buffer");
        target.keep(&buffer, &lines("line", 0..5000));
        destroy(&buffer, "line 000700");
        destroy(&buffer, "line 003100");
        if place.is_empty() {
            stdout_of(cairnlog("repair", &buffer).arg("--confirm"));
        }
        let output = feed(&mut target.append(&buffer), lines("line", 5000..5010).as_bytes());
        assert_only_reported_lines_are_lost(&output, &lines("line", 0..5010), &target.stored());
        target.send(&buffer, "later\n");
        assert!(target.stored().ends_with("line 005009\nlater\n"));
        target.node.stop();
    }
}

/// LINEBUFFER-4, in older segments: only the reader finds the damage.
#[test]
#[ignore = "needs root"]
fn damage_in_sealed_segments_is_passed() {
    let target = Target::start(PLACES[1]);
    let disk = Mounted::in_memory(target.scratch.path(), 16 << 20);
    let buffer = disk.folder().join("buffer");
    let all = long_lines(0..9000);
    target.keep(&buffer, &all);
    // In the middle of the first segment, and in its last batch.
    let first = std::fs::read(buffer.join(format!("{:020}.seg", 1))).unwrap();
    let last = first.windows(3).rposition(|found| found == b"w 0").unwrap();
    destroy(&buffer, "w 001000");
    destroy(&buffer, std::str::from_utf8(&first[last..last + 8]).unwrap());
    let output = feed(&mut target.append(&buffer), b"");
    assert_only_reported_lines_are_lost(&output, &all, &target.stored());
    target.node.stop();
}

#[test]
fn a_buffer_without_its_superblock_sends_its_lines() {
    let target = Target::start(PLACES[1]);
    let buffer = target.path("buffer");
    target.keep(&buffer, &lines("line", 0..50));
    let superblock = buffer.join("superblock");
    std::fs::write(&superblock, vec![0; std::fs::read(&superblock).unwrap().len()]).unwrap();
    let output = feed(&mut target.append(&buffer), lines("line", 50..60).as_bytes());
    assert_code(&output, 0);
    assert!(said(&output).contains("may store duplicates"), "{output:?}");
    assert_eq!(target.stored(), lines("line", 0..60));
    target.node.stop();
}

/// BUFFERDIR-1.
#[test]
fn a_damaged_log_that_is_no_buffer_stays() {
    let scratch = Scratch::new();
    let log = scratch.log();
    crate::common::append(&log, lines("own", 0..2000));
    destroy(&log, "own 000700");
    let before = contents(&log);
    let mut append = bare("append");
    let output = feed(append.args(["--server", "127.0.0.1:9", "--buffer"]).arg(&log), b"x\n");
    assert_code(&output, 2);
    assert!(contents(&log) == before, "{output:?}");
}

/// BUFFERDIR-2.
#[test]
#[ignore = "long: needs root"]
fn a_small_disk_is_enough() {
    for (place, disk_bytes) in [(PLACES[0], 3 << 20), (PLACES[1], 20 << 20)] {
        let target = Target::start(place);
        let disk = Mounted::in_memory(target.scratch.path(), disk_bytes);
        let all = long_lines(0..u32::try_from(disk_bytes / 800).unwrap());
        target.send(&disk.folder().join("buffer"), &all);
        target.send(&disk.folder().join("buffer"), "again\n");
        assert!(target.stored() == all + "again\n", "{place:?}");
        target.node.stop();
    }
}

#[test]
#[ignore = "needs root"]
fn a_disk_without_space_is_named() {
    let target = Target::start(PLACES[1]);
    let disk = Mounted::in_memory(target.scratch.path(), 8 << 20);
    let buffer = disk.folder().join("buffer");
    let filler = disk.folder().join("filler");
    std::fs::write(&filler, vec![1; 7 << 20]).unwrap();
    let refused = feed(&mut target.append(&buffer), b"x\n");
    assert_code(&refused, 2);
    assert!(said(&refused).contains("a buffer needs 2097152"), "{refused:?}");
    // Another program takes the space for the second segment.
    std::fs::remove_file(&filler).unwrap();
    target.send(&buffer, "first\n");
    for entry in std::fs::read_dir(&buffer).unwrap().flatten() {
        if entry.file_name().to_string_lossy().ends_with("2.seg") {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
    let bytes = usize::try_from(free_bytes(disk.folder())).unwrap();
    std::fs::write(&filler, vec![1; bytes - (256 << 10)]).unwrap();
    let mut append = target.append(&buffer);
    let output = feed(append.args(["--timeout", "2"]), long_lines(0..2500).as_bytes());
    assert_code(&output, 2);
    assert!(said(&output).contains("the disk is full, and the rest"), "{output:?}");
    target.node.stop();
}

#[test]
#[ignore = "needs the last release"]
fn a_buffer_of_the_last_release_is_sent() {
    share_buffer_with(&released());
}

#[test]
#[ignore = "deep: needs release 0.1.0"]
fn a_buffer_of_an_old_release_is_sent() {
    share_buffer_with(&release_of_format_4());
}

fn share_buffer_with(released: &Path) {
    for place in PLACES {
        let target = Target::start(place);
        let buffer = target.path("buffer");
        let mut send = of_program(released, &target.append(&buffer));
        assert_code(&feed(&mut send, lines("line", 0..10).as_bytes()), 0);
        let mut keep = of_program(released, &target.append_in_outage(&buffer));
        keep_with(&mut keep, &buffer, &lines("line", 10..30));
        target.send(&buffer, &lines("line", 30..40));
        // And after a downgrade.
        target.keep(&buffer, &lines("line", 40..50));
        assert_code(&feed(&mut send, lines("line", 50..60).as_bytes()), 0);
        assert_eq!(target.stored(), lines("line", 0..60), "{place:?}");
        target.node.stop();
    }
}

/// NAMEDINPUT-2.
#[test]
fn another_input_under_a_used_name_is_refused() {
    let target = Target::start(PLACES[0]);
    let directory = target.path("directory");
    let in_directory = |name: &str| cairnlog(name, &directory);
    let at_server = |name: &str| target.command(name);
    for command in [&in_directory as &dyn Fn(&str) -> Command, &at_server] {
        let import = |lines: String| {
            feed(command("append").args(["--producer", "nightly"]), lines.as_bytes())
        };
        assert_code(&import(lines("monday", 0..700)), 0);
        assert_code(&feed(&mut command("append"), lines("other", 0..3000).as_bytes()), 0);
        let refused = import(lines("tuesday", 0..900));
        assert_code(&refused, 2);
        assert!(said(&refused).contains("line 700 of the input differs"), "{refused:?}");
        assert_code(&import(lines("monday", 0..710)), 0);
        let parts = [lines("monday", 0..700), lines("other", 0..3000), lines("monday", 700..710)];
        assert!(stdout_of(&mut command("read")) == parts.concat().as_bytes());
    }
    target.node.stop();
}
