//! Reports the lines that cannot be stored, and saves them to the file given by `--rejected`.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::exit::{Context, Exit, Failure};
use crate::output::print_message;

/// This many rejected lines are reported individually. After that, only one line per
/// [`REPORT_INTERVAL_LINES`] is reported.
const FIRST_REPORTED_LINES: u64 = 10;
const REPORT_INTERVAL_LINES: u64 = 1000;
/// How many bytes of a rejected line are shown in the message.
const PREVIEW_BYTES: usize = 60;
/// The mode of the files of a log.
const FILE_MODE: u32 = 0o640;

#[derive(Debug)]
pub(super) struct Rejected {
    file: Option<File>,
    count: u64,
    /// The exit code of the command, which the first rejected line determines.
    exit: Option<Exit>,
}

impl Rejected {
    /// Opens the file for appending, if there is a path.
    pub(super) fn open(path: Option<&Path>) -> Result<Rejected, Failure> {
        let mut file = None;
        if let Some(path) = path {
            let opened = File::options().append(true).create(true).mode(FILE_MODE).open(path);
            file = Some(opened.context(path.display())?);
        }
        Ok(Rejected { file, count: 0, exit: None })
    }

    /// Counts and reports a line. `number` is the 1-based line number. `line` may be truncated.
    pub(super) fn report(&mut self, number: u64, line: &[u8], reason: Failure) {
        self.exit.get_or_insert(reason.exit);
        self.count += 1;
        if self.count <= FIRST_REPORTED_LINES || self.count.is_multiple_of(REPORT_INTERVAL_LINES) {
            let preview = String::from_utf8_lossy(&line[..line.len().min(PREVIEW_BYTES)]);
            let reason = reason.message.unwrap_or_default();
            print_message(format_args!("line {number} is skipped: {reason}: {preview:?}"));
        }
    }

    /// Appends bytes to the file, if there is one.
    pub(super) fn save(&mut self, bytes: &[u8]) {
        if let Some(file) = &mut self.file
            && let Err(error) = file.write_all(bytes)
        {
            print_message(format_args!(
                "cannot write a skipped line to the --rejected file: {error}"
            ));
        }
    }

    /// The result of the command if nothing else went wrong.
    pub(super) fn result(&self) -> Result<(), Failure> {
        let Some(exit) = self.exit else { return Ok(()) };
        let lines = if self.count == 1 { "line was" } else { "lines were" };
        Err(Failure::new(exit, format!("{} {lines} skipped", self.count)))
    }
}
