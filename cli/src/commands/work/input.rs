//! The standard input of a run, and which records belong to one run.
//!
//! The input is complete before the command starts, so the command never sees a part of a record.
//! It is a pipe, because scripts test for one (`[ -p /dev/stdin ]`) or open `/dev/stdin` again.
//! Input that no pipe can hold is a file without a name. Both show afterwards how far the command
//! has read.

use std::fs::{File, FileTimes};
use std::io::{self, BufWriter, PipeReader, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::time::UNIX_EPOCH;

use cairnlog_replication::StreamRecord;

use crate::args::RecordFormat;
use crate::commands::read::format::{OutputRecord, RecordWriter};
use crate::exit::{Context, Failure};

const CONTEXT: &str = "the input of the command";

/// What a pipe of an unprivileged process can hold on Linux.
const PIPE_BYTES_MAX: usize = 1 << 20;
/// More than the fields around a record in JSON.
const JSON_FIELDS_BYTES: usize = 256;

enum Source {
    Pipe { reader: PipeReader, bytes: u64 },
    File(File),
}

pub(super) struct Input {
    source: Source,
    /// The offset at which each record begins.
    starts: Vec<u64>,
}

impl Input {
    pub(super) fn new(records: &[StreamRecord], format: RecordFormat) -> Result<Input, Failure> {
        let mut file = unnamed_file().context(CONTEXT)?;
        let mut writer =
            RecordWriter::new(BufWriter::new(file.try_clone().context(CONTEXT)?), format);
        let mut starts = Vec::with_capacity(records.len());
        for record in records {
            starts.push(file.stream_position().context(CONTEXT)?);
            let written = writer.write(&OutputRecord::from(record)).and_then(|()| writer.flush());
            written.map_err(|failure| failure.with_note(&format!("this is {CONTEXT}")))?;
        }
        let bytes = file.stream_position().context(CONTEXT)?;
        if let Ok(reader) = filled_pipe(&file, bytes) {
            return Ok(Input { source: Source::Pipe { reader, bytes }, starts });
        }
        file.rewind().context(CONTEXT)?;
        // If this fails, `records_read` cannot detect that nothing was read.
        let _ = file.set_times(FileTimes::new().set_accessed(UNIX_EPOCH));
        Ok(Input { source: Source::File(file), starts })
    }

    /// The number of records that the command has read, in whole or in part. If that is not known,
    /// all of them. A command may have read records into a buffer that it never looks at.
    pub(super) fn records_read(&self) -> usize {
        match self.source.bytes_read() {
            Some(bytes) => self.starts.partition_point(|start| *start < bytes),
            None => self.starts.len(),
        }
    }
}

impl Source {
    fn bytes_read(&self) -> Option<u64> {
        match self {
            Source::Pipe { reader, bytes } => {
                bytes.checked_sub(rustix::io::ioctl_fionread(reader).ok()?)
            }
            Source::File(file) => {
                let offset = (&*file).stream_position().ok()?;
                // A command that opens `/dev/stdin` has an offset of its own. So offset 0 only
                // counts if the access time shows that nothing was read.
                let accessed = file.metadata().and_then(|metadata| metadata.accessed()).ok()?;
                (offset > 0 || accessed == UNIX_EPOCH).then_some(offset)
            }
        }
    }
}

impl AsFd for Input {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.source {
            Source::Pipe { reader, .. } => reader.as_fd(),
            Source::File(file) => file.as_fd(),
        }
    }
}

/// A pipe with the first `bytes` of a file, whose other end is closed. Fails if they do not fit.
fn filled_pipe(file: &File, bytes: u64) -> io::Result<PipeReader> {
    let mut content = match usize::try_from(bytes) {
        Ok(bytes) if bytes <= PIPE_BYTES_MAX => vec![0; bytes],
        _ => return Err(io::ErrorKind::FileTooLarge.into()),
    };
    file.read_exact_at(&mut content, 0)?;
    let (reader, mut writer) = io::pipe()?;
    #[cfg(target_os = "linux")]
    rustix::pipe::fcntl_setpipe_size(&writer, content.len().max(1))?;
    // Nothing reads yet, so a write that does not fit must fail instead of blocking.
    rustix::io::ioctl_fionbio(&writer, true)?;
    writer.write_all(&content)?;
    Ok(reader)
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

/// The records at the start of `records` that get one run: those that fit into a pipe, and at
/// least one. A record with several lines is alone, because the command could not tell its lines
/// from other records.
pub(super) fn first_run(records: &[StreamRecord], format: RecordFormat) -> &[StreamRecord] {
    let mut bytes = 0;
    for (index, record) in records.iter().enumerate() {
        let length = record.record.data.len();
        bytes += match format {
            RecordFormat::Raw => length + 1,
            // Enough for Base64, and for text with few control characters.
            RecordFormat::Json => 2 * length + JSON_FIELDS_BYTES,
        };
        if bytes > PIPE_BYTES_MAX || has_several_lines(record, format) {
            return &records[..index.max(1)];
        }
    }
    records
}
