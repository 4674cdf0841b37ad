//! Runs the `cairnlog` binary on the mounted file system, once or with endless input.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::common::{SEGMENT, assert_code, cairnlog, feed, stdout_of};
use crate::fuse::backend::Backend;

/// `cairnlog append --print-lsn` with short segments and this disk driver.
pub(crate) fn append(log: &Path, backend: Backend) -> Command {
    let mut command = cairnlog("append", log);
    command.args(SEGMENT).args(["--print-lsn", "--backend", backend.flag()]);
    command
}

/// Appends lines. The command may fail.
pub(crate) fn append_lines(log: &Path, backend: Backend, lines: &[String]) -> Output {
    feed(&mut append(log, backend), (lines.join("\n") + "\n").as_bytes())
}

/// The printed LSNs. The last line may be incomplete: it does not count.
pub(crate) fn lsns(printed: &[u8]) -> Vec<usize> {
    let text = std::str::from_utf8(printed).unwrap();
    let whole = text.rfind('\n').map_or(0, |end| end + 1);
    text[..whole].lines().map(|lsn| lsn.parse().unwrap()).collect()
}

/// All lines of the log, after `verify` and `inspect` have succeeded.
pub(crate) fn lines_in(log: &Path) -> Vec<String> {
    stdout_of(&mut cairnlog("verify", log));
    stdout_of(&mut cairnlog("inspect", log));
    let shown = String::from_utf8(stdout_of(&mut cairnlog("read", log))).unwrap();
    shown.lines().map(str::to_owned).collect()
}

/// Checks that a command failed with this exit code and this message.
pub(crate) fn assert_refused(output: &Output, code: i32, complaint: &str) {
    assert_code(output, code);
    let talk = String::from_utf8_lossy(&output.stderr);
    assert!(talk.contains(complaint) && !talk.contains("panicked"), "{talk}");
}

/// An `append` that gets the lines of one round until it ends.
pub(crate) struct Writer {
    child: Child,
    feeding: JoinHandle<()>,
    hearing: JoinHandle<Vec<u8>>,
    first_lsn: Receiver<()>,
}

/// A line that names its round and number. Lengths differ, so that batches end at different
/// offsets.
pub(crate) fn line(round: u64, number: u64) -> String {
    let padding = usize::try_from((round * 7 + number * 131) % 900).unwrap();
    format!("{round} {number} {}", "x".repeat(padding))
}

impl Writer {
    /// Starts the command, and feeds it `at_once` lines at a time.
    pub(crate) fn start(log: &Path, backend: Backend, round: u64, at_once: u64) -> Writer {
        let mut command = append(log, backend);
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let (first_is_printed, first_lsn) = channel();
        let feeding = std::thread::spawn(move || {
            for first in (0..).step_by(usize::try_from(at_once).unwrap()) {
                let lines: String =
                    (first..first + at_once).map(|number| line(round, number) + "\n").collect();
                // The process was killed.
                if stdin.write_all(lines.as_bytes()).is_err() {
                    break;
                }
            }
        });
        let hearing = std::thread::spawn(move || {
            let mut printed = Vec::new();
            stdout.read_until(b'\n', &mut printed).unwrap();
            // The receiver may be gone.
            let _ = first_is_printed.send(());
            stdout.read_to_end(&mut printed).unwrap();
            printed
        });
        Writer { child, feeding, hearing, first_lsn }
    }

    pub(crate) fn wait_for_first_lsn(&self) {
        self.first_lsn.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    /// Kills the process with SIGKILL. Returns the LSNs that it printed.
    pub(crate) fn kill(mut self) -> Vec<usize> {
        // It may have ended already.
        let _ = self.child.kill();
        self.feeding.join().unwrap();
        let printed = self.hearing.join().unwrap();
        self.child.wait().unwrap();
        lsns(&printed)
    }
}
