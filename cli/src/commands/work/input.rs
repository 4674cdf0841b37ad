//! Prepares the standard input for a run of the user's command, and decides which records go into
//! one run.
//!
//! The input is written completely before the command starts, so the command never sees a partial
//! record. It is a pipe, because scripts test for a pipe (`[ -p /dev/stdin ]`) or reopen
//! `/dev/stdin`. Input that is too large for a pipe goes into an anonymous file. In both cases the
//! worker can find out afterwards how much the command has read.

use std::fs::{File, FileTimes};
use std::io::{self, BufWriter, PipeReader, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::time::UNIX_EPOCH;

use cairnlog_replication::StreamRecord;

use crate::args::RecordFormat;
use crate::commands::read::format::{OutputRecord, RecordWriter};
use crate::exit::{Context, Failure};

const CONTEXT: &str = "cannot prepare the standard input of the command";

/// The maximum pipe capacity for an unprivileged process on Linux.
const PIPE_BYTES_MAX: usize = 1 << 20;
/// An upper bound on the size of the JSON fields that surround a record's data.
const JSON_FIELDS_BYTES: usize = 256;

enum Source {
    Pipe { reader: PipeReader, bytes: u64 },
    File(File),
}

pub(super) struct Input {
    source: Source,
    /// The offset at which each record begins.
    record_offsets: Vec<u64>,
}

impl Input {
    pub(super) fn new(records: &[StreamRecord], format: RecordFormat) -> Result<Input, Failure> {
        let mut file = create_anonymous_file().context(CONTEXT)?;
        let mut writer =
            RecordWriter::new(BufWriter::new(file.try_clone().context(CONTEXT)?), format);
        let mut record_offsets = Vec::with_capacity(records.len());
        for record in records {
            record_offsets.push(file.stream_position().context(CONTEXT)?);
            let written = writer.write(&OutputRecord::from(record)).and_then(|()| writer.flush());
            written.map_err(|failure| failure.with_note(CONTEXT))?;
        }
        let bytes = file.stream_position().context(CONTEXT)?;
        if let Ok(reader) = copy_into_pipe(&file, bytes) {
            return Ok(Input { source: Source::Pipe { reader, bytes }, record_offsets });
        }
        file.rewind().context(CONTEXT)?;
        // Reset the access time, so that `bytes_read` can detect that the file was never read. If
        // this fails, all records count as read.
        let _ = file.set_times(FileTimes::new().set_accessed(UNIX_EPOCH));
        Ok(Input { source: Source::File(file), record_offsets })
    }

    /// The number of records that the command has read, fully or partly. Returns the total number
    /// if this is unknown. A record that was read may have been buffered but never processed.
    pub(super) fn records_read(&self) -> usize {
        match self.source.bytes_read() {
            Some(bytes) => self.record_offsets.partition_point(|start| *start < bytes),
            None => self.record_offsets.len(),
        }
    }
}

impl Source {
    fn bytes_read(&self) -> Option<u64> {
        match self {
            Source::Pipe { reader, bytes } => {
                // `FIONREAD` returns the number of unread bytes in the pipe.
                bytes.checked_sub(rustix::io::ioctl_fionread(reader).ok()?)
            }
            Source::File(file) => {
                let offset = (&*file).stream_position().ok()?;
                // A command that reopens `/dev/stdin` reads at its own offset, and leaves this one
                // at 0. So offset 0 is trusted only if the access time confirms that nothing was
                // read.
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

/// Returns a pipe that contains the first `bytes` bytes of `file`, with its write end closed. Fails
/// if the bytes do not fit into a pipe.
fn copy_into_pipe(file: &File, bytes: u64) -> io::Result<PipeReader> {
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

/// Creates an anonymous file in memory, so that the worker needs no writable directory.
#[cfg(target_os = "linux")]
fn create_anonymous_file() -> io::Result<File> {
    use rustix::fs::{MemfdFlags, memfd_create};
    Ok(memfd_create("records", MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn create_anonymous_file() -> io::Result<File> {
    tempfile::tempfile()
}

/// Whether the command would get this record as several lines.
pub(super) fn has_several_lines(record: &StreamRecord, format: RecordFormat) -> bool {
    matches!(format, RecordFormat::Raw) && record.record.data.contains(&b'\n')
}

/// Returns the leading records that go into the next run: as many as fit into a pipe, and at least
/// one. A multi-line record runs alone, because the command could not distinguish its lines from
/// other records.
pub(super) fn records_for_next_run(
    records: &[StreamRecord],
    format: RecordFormat,
) -> &[StreamRecord] {
    let mut bytes = 0;
    for (index, record) in records.iter().enumerate() {
        let length = record.record.data.len();
        bytes += match format {
            // One more byte for the newline.
            RecordFormat::Raw => length + 1,
            // Enough for Base64, and for text with few control characters. The key and the headers
            // are printed twice.
            RecordFormat::Json => {
                2 * length + 4 * record.record.envelope().encoded().len() + JSON_FIELDS_BYTES
            }
        };
        if bytes > PIPE_BYTES_MAX || has_several_lines(record, format) {
            // Stop before this record, unless it is the first: then it runs alone.
            return &records[..index.max(1)];
        }
    }
    records
}
