//! Prepares the standard input for a run of the user's command, and decides which records go into
//! one run.
//!
//! The input is a pipe, because scripts test for a pipe (`[ -p /dev/stdin ]`) or reopen
//! `/dev/stdin`. Input that is too large for a pipe goes into an anonymous file. In both cases the
//! worker can find out afterwards how much the command has read.
//!
//! A command that handles one record often reads through a buffer, as `head -n 1` does, and would
//! seem to have read all records. So the pipe has only the first record until that is read. The
//! others follow in one write that cannot block, so the command never sees a partial record.

use std::fs::File;
use std::future::pending;
use std::io::{self, BufWriter, PipeReader, PipeWriter, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use cairnlog_replication::StreamRecord;
use tokio::time::sleep;

use crate::args::RecordFormat;
use crate::commands::read::format::{OutputRecord, RecordWriter};
use crate::exit::{Context, Failure};

const CONTEXT: &str = "cannot prepare the standard input of the command";

/// The maximum pipe capacity for an unprivileged process on Linux.
const PIPE_BYTES_MAX: usize = 1 << 20;
/// An upper bound on the size of the JSON fields that surround a record's data.
const JSON_FIELDS_BYTES: usize = 256;
/// Programs fill their buffers in multiples of this size.
const BUFFER_UNIT_BYTES: u64 = 512;
/// No event reports that a pipe has become empty. The pauses between two looks double within these
/// limits.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(32);

enum Source {
    Pipe(Pipe),
    File(File),
}

struct Pipe {
    reader: PipeReader,
    written_bytes: u64,
    /// `None` once the pipe has got all records.
    rest: Option<Rest>,
}

/// The records after the first one.
struct Rest {
    writer: PipeWriter,
    bytes: Vec<u8>,
}

pub(super) struct Input {
    source: Source,
    /// The offset after each record.
    record_ends: Vec<u64>,
}

impl Input {
    pub(super) fn new(records: &[StreamRecord], format: RecordFormat) -> Result<Input, Failure> {
        let mut file = create_anonymous_file().context(CONTEXT)?;
        let mut writer =
            RecordWriter::new(BufWriter::new(file.try_clone().context(CONTEXT)?), format);
        let mut record_ends = Vec::with_capacity(records.len());
        for record in records {
            let written = writer.write(&OutputRecord::from(record)).and_then(|()| writer.flush());
            written.map_err(|failure| failure.with_note(CONTEXT))?;
            record_ends.push(file.stream_position().context(CONTEXT)?);
        }
        if let Ok(pipe) = Pipe::with_first_record(&file, &record_ends) {
            return Ok(Input { source: Source::Pipe(pipe), record_ends });
        }
        file.rewind().context(CONTEXT)?;
        Ok(Input { source: Source::File(file), record_ends })
    }

    /// Writes the other records when the command has read the first. Completes only if that fails.
    pub(super) async fn feed(&mut self) -> io::Error {
        if let Source::Pipe(pipe) = &mut self.source
            && let Err(error) = pipe.write_rest().await
        {
            return error;
        }
        pending().await
    }

    /// The number of records of which the command has read at least one byte.
    pub(super) fn records_begun(&self) -> usize {
        let bytes = self.bytes_read();
        let earlier_records = self.record_ends.partition_point(|end| *end < bytes);
        if bytes == 0 { 0 } else { earlier_records + 1 }
    }

    /// The number of records that the command has read. 0 if it has stopped within a record, or at
    /// the end of a buffer: such a command reads ahead, so it is unknown what it has processed.
    pub(super) fn records_read(&self) -> usize {
        let bytes = self.bytes_read();
        let count = self.record_ends.partition_point(|end| *end <= bytes);
        if count == self.record_ends.len() {
            return count;
        }
        let Some(last_end) = self.record_ends[..count].last() else { return 0 };
        let buffered_bytes = match self.source {
            Source::Pipe(_) => bytes - self.record_ends[0],
            Source::File(_) => bytes,
        };
        let has_filled_buffer =
            buffered_bytes > 0 && buffered_bytes.is_multiple_of(BUFFER_UNIT_BYTES);
        if *last_end == bytes && !has_filled_buffer { count } else { 0 }
    }

    /// How much the command has read. 0 if that is unknown, as for a file that it has opened again
    /// as `/dev/stdin`.
    fn bytes_read(&self) -> u64 {
        match &self.source {
            Source::Pipe(pipe) => {
                pipe.unread_bytes().map_or(0, |unread| pipe.written_bytes.saturating_sub(unread))
            }
            Source::File(file) => (&*file).stream_position().unwrap_or(0),
        }
    }
}

impl AsFd for Input {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.source {
            Source::Pipe(pipe) => pipe.reader.as_fd(),
            Source::File(file) => file.as_fd(),
        }
    }
}

impl Pipe {
    /// Creates a pipe that holds only the first record. Fails unless all records of `file` would
    /// fit.
    fn with_first_record(file: &File, record_ends: &[u64]) -> io::Result<Pipe> {
        let length = |end: Option<&u64>| match usize::try_from(end.copied().unwrap_or(0)) {
            Ok(bytes) if bytes <= PIPE_BYTES_MAX => Ok(bytes),
            _ => Err(io::Error::from(io::ErrorKind::FileTooLarge)),
        };
        let mut content = vec![0; length(record_ends.last())?];
        file.read_exact_at(&mut content, 0)?;
        let (mut reader, mut writer) = io::pipe()?;
        #[cfg(target_os = "linux")]
        rustix::pipe::fcntl_setpipe_size(&writer, content.len().max(1))?;
        // Nothing reads yet, so a write that does not fit must fail instead of blocking.
        rustix::io::ioctl_fionbio(&writer, true)?;
        // Only a trial shows on every system that the later write fits.
        writer.write_all(&content)?;
        reader.read_exact(&mut content)?;

        let bytes = content.split_off(length(record_ends.first())?);
        writer.write_all(&content)?;
        let rest = (!bytes.is_empty()).then_some(Rest { writer, bytes });
        Ok(Pipe { reader, written_bytes: content.len() as u64, rest })
    }

    fn unread_bytes(&self) -> io::Result<u64> {
        Ok(rustix::io::ioctl_fionread(&self.reader)?)
    }

    /// Waits until the pipe is empty, writes the rest, and closes the write end.
    async fn write_rest(&mut self) -> io::Result<()> {
        let mut pause = PAUSE_MIN;
        while self.rest.is_some() && self.unread_bytes()? > 0 {
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
        if let Some(rest) = &mut self.rest {
            rest.writer.write_all(&rest.bytes)?;
            self.written_bytes += rest.bytes.len() as u64;
        }
        self.rest = None;
        Ok(())
    }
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
/// one. A multi-line record is alone, so that it fails without the others.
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
