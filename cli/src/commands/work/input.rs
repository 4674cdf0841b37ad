//! The standard input of a run: a file without a name.
//!
//! Unlike a pipe, the file is complete before the command starts, so the command never sees a part
//! of a record. Its offset also shows afterwards how far the command has read.

use std::fs::{File, FileTimes};
use std::io::{self, BufWriter, Seek};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::UNIX_EPOCH;

use cairnlog_replication::StreamRecord;

use crate::args::RecordFormat;
use crate::commands::read::format::{Shown, Sink};
use crate::exit::{Context, Failure};

const WHAT: &str = "the input of the command";

pub(super) struct Input {
    file: File,
    /// The offset at which each record begins.
    starts: Vec<u64>,
}

impl Input {
    pub(super) fn new(records: &[StreamRecord], format: RecordFormat) -> Result<Input, Failure> {
        let mut file = unnamed_file().context(WHAT)?;
        let mut sink = Sink::new(BufWriter::new(file.try_clone().context(WHAT)?), format);
        let mut starts = Vec::with_capacity(records.len());
        for record in records {
            starts.push(file.stream_position().context(WHAT)?);
            let written = sink.write(&Shown::from(record)).and_then(|()| sink.flush());
            written.map_err(|failure| failure.and(&format!("this is {WHAT}")))?;
        }
        file.rewind().context(WHAT)?;
        // If this fails, `records_read` cannot tell that nothing was read.
        let _ = file.set_times(FileTimes::new().set_accessed(UNIX_EPOCH));
        Ok(Input { file, starts })
    }

    /// The number of records that the command has read, in whole or in part. If that is not known,
    /// all of them. A command may have read records into a buffer that it never looks at.
    pub(super) fn records_read(&self) -> usize {
        let Ok(offset) = (&self.file).stream_position() else { return self.starts.len() };
        // A command that opens `/dev/stdin` has an offset of its own.
        let accessed = self.file.metadata().and_then(|metadata| metadata.accessed());
        if offset == 0 && accessed.ok() != Some(UNIX_EPOCH) {
            return self.starts.len();
        }
        self.starts.partition_point(|start| *start < offset)
    }
}

impl AsFd for Input {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// In memory, so that the worker needs no directory to write to.
#[cfg(target_os = "linux")]
fn unnamed_file() -> io::Result<File> {
    use rustix::fs::{MemfdFlags, memfd_create};
    Ok(memfd_create("records", MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn unnamed_file() -> io::Result<File> {
    tempfile::tempfile()
}

/// Whether the command would get this record as several lines.
pub(super) fn has_several_lines(record: &StreamRecord, format: RecordFormat) -> bool {
    matches!(format, RecordFormat::Raw) && record.record.data.contains(&b'\n')
}
