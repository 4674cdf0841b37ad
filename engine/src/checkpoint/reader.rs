//! Reads a checkpoint file, and verifies each chunk before it returns the content.
//!
//! The checkpoint by which compaction removes records (the one at its horizon) has a second file
//! with the same bytes. What is damaged in the first file is read from the second. What neither
//! file has intact is rebuilt from parity.

use std::io::{self, Read};
use std::sync::Arc;

use super::parity::{self, Protection};
use crate::directory::file_names::{Name, classify, horizon_name};
use crate::directory::files::read_blocks;
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::error::{fault_of, is_file_content_error};
use crate::format::checkpoint::{
    HEADER_BYTES, Kind, PIECE_BYTES, PIECE_CONTENT_BYTES, chunk_offset, file_name, open_chunk,
};
use crate::format::{CheckpointHeader, to_u64, to_usize};
use crate::{Fault, IoFailure, Lsn, is_of_the_medium};

/// How many times to open a checkpoint whose file keeps being replaced during the open.
const OPEN_ATTEMPTS_MAX: u32 = 4;

/// An open checkpoint, whose content is read through [`Read`]. Every chunk is verified before it is
/// returned.
#[derive(Debug)]
pub struct CheckpointReader {
    file: Arc<dyn DiskFile>,
    /// The second copy, if there is one with the same header.
    copy: Option<Arc<dyn DiskFile>>,
    /// Whether the files may have parity that this reader does not use yet.
    has_untried_parity: bool,
    pub(crate) header: CheckpointHeader,
    /// The start value of the chunks' checksums.
    seed: u32,
    next_chunk_number: u64,
    /// The chunk that was read last.
    chunk: Aligned,
    /// The content in `chunk` that was not returned yet.
    unread: std::ops::Range<usize>,
    passed_over: Vec<String>,
}

impl CheckpointReader {
    /// Opens a checkpoint, and verifies its header and the length of its file.
    pub(crate) fn open(
        disk: &dyn Disk,
        kind: Kind,
        lsn: Lsn,
        log_id: u128,
    ) -> io::Result<CheckpointReader> {
        let open = |name: String| CheckpointReader::open_file(disk, &name, kind, lsn, log_id);
        let original = open(file_name(kind, lsn));
        if kind != Kind::State {
            return original;
        }
        match (original, open(horizon_name(lsn))) {
            (Ok(original), Ok(copy)) if copy.header == original.header => {
                Ok(CheckpointReader { copy: Some(copy.file), ..original })
            }
            (Err(_), Ok(copy)) => Ok(copy),
            (original, _) => original,
        }
    }

    /// Like [`CheckpointReader::open`], for a single file with any name.
    pub(crate) fn open_file(
        disk: &dyn Disk,
        name: &str,
        kind: Kind,
        lsn: Lsn,
        log_id: u128,
    ) -> io::Result<CheckpointReader> {
        let file = open_current(disk, name)?;
        let read = |file| CheckpointReader::of_file(file, kind, lsn, log_id);
        let reader = match read(Arc::clone(&file)) {
            Ok(reader) => reader,
            Err(error) => parity::rebuilt(&file).and_then(|file| read(file).ok()).ok_or(error)?,
        };
        Ok(CheckpointReader { has_untried_parity: true, ..reader })
    }

    /// Reads a file as it is, without its parity.
    fn of_file(
        file: Arc<dyn DiskFile>,
        kind: Kind,
        lsn: Lsn,
        log_id: u128,
    ) -> io::Result<CheckpointReader> {
        let header = CheckpointHeader::decode(&read_blocks(&*file, 0, HEADER_BYTES)?)?;
        if header.log_id != log_id {
            return Err(Fault::ForeignLog.into());
        }
        if header.kind != kind || header.lsn != lsn {
            return Err(Fault::Misplaced.into());
        }
        if header.file_bytes() > file.len()? {
            return Err(Fault::Short.into());
        }

        Ok(CheckpointReader {
            file,
            copy: None,
            has_untried_parity: false,
            seed: header.seed(),
            header,
            next_chunk_number: 0,
            chunk: Aligned::zeroed(PIECE_BYTES),
            unread: 0..0,
            passed_over: Vec::new(),
        })
    }

    /// The state contains every record below this LSN, and no other.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        self.header.lsn
    }

    /// The length of the content, in bytes.
    #[must_use]
    pub fn content_bytes(&self) -> u64 {
        self.header.content_bytes
    }

    /// Wall-clock time at which the checkpoint was taken, in milliseconds since 1970.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.header.time_ms
    }

    /// Newer checkpoints that were skipped, and what is wrong with each. Their files stay on disk
    /// until later checkpoints supersede them.
    #[must_use]
    pub fn passed_over(&self) -> &[String] {
        &self.passed_over
    }

    /// Makes the next read begin at this offset of the content, or at its end if that is earlier.
    ///
    /// # Errors
    /// The chunk with that offset cannot be read.
    pub fn seek_to(&mut self, offset: u64) -> io::Result<()> {
        let chunk_content_bytes = to_u64(PIECE_CONTENT_BYTES);
        self.next_chunk_number = offset / chunk_content_bytes;
        self.unread = 0..0;
        self.load_next_chunk().map_err(|error| self.describe_fault(error))?;
        self.unread.start = to_usize(offset % chunk_content_bytes).min(self.unread.end);
        Ok(())
    }

    /// Verifies all of the content. If it is valid, the reader goes back to its start. Calls
    /// `progress` for each chunk.
    pub(crate) fn check(&mut self, progress: &dyn Fn()) -> io::Result<()> {
        while self.load_next_chunk()? {
            progress();
        }
        self.next_chunk_number = 0;
        self.unread = 0..0;
        Ok(())
    }

    /// Reads and verifies the next chunk. Returns false if no chunk is left.
    fn load_next_chunk(&mut self) -> io::Result<bool> {
        let content_bytes = self.header.chunk_content_bytes(self.next_chunk_number);
        if content_bytes == 0 {
            return Ok(false);
        }
        let offset = chunk_offset(self.next_chunk_number);
        let mut load_from = |file: &dyn DiskFile| -> io::Result<()> {
            let filled = file.read_direct_at(&mut self.chunk, offset)?;
            open_chunk(&self.chunk[..filled], content_bytes, self.next_chunk_number, self.seed)?;
            Ok(())
        };
        if let Err(error) = load_from(&*self.file)
            && self.copy.as_deref().is_none_or(|copy| load_from(copy).is_err())
        {
            if !self.has_untried_parity {
                return Err(error);
            }
            self.use_parity();
            return self.load_next_chunk();
        }
        self.unread = 0..content_bytes;
        self.next_chunk_number += 1;
        Ok(true)
    }

    /// From now on, reads each file with the help of its parity, if it has any.
    fn use_parity(&mut self) {
        self.has_untried_parity = false;
        for file in std::iter::once(&mut self.file).chain(&mut self.copy) {
            if let Some(rebuilt) = parity::rebuilt(file) {
                *file = rebuilt;
            }
        }
    }

    /// Adds the checkpoint's LSN and the chunk number to an error that reports damage.
    fn describe_fault(&self, error: io::Error) -> io::Error {
        let Some(fault) = fault_of(&error) else { return error };
        let lsn = self.lsn();
        let chunk = self.next_chunk_number;
        let message = format!("the checkpoint at LSN {lsn} is corrupt in chunk {chunk}: {fault}");
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}

impl Read for CheckpointReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            let has_chunk = self.load_next_chunk().map_err(|error| self.describe_fault(error))?;
            if !has_chunk {
                return Ok(0);
            }
        }
        let copied = out.len().min(self.unread.len());
        let from = self.unread.start;
        out[..copied].copy_from_slice(&self.chunk[from..from + copied]);
        self.unread.start += copied;
        Ok(copied)
    }
}

/// Opens a file that another thread may be replacing.
fn open_current(disk: &dyn Disk, name: &str) -> io::Result<Arc<dyn DiskFile>> {
    let mut file = disk.open(name, Access::Read)?;
    for _ in 1..OPEN_ATTEMPTS_MAX {
        // `Disk::open` opens two file descriptors. If the checkpoint was replaced in between, they
        // refer to different files, and the length would not match the header. So open it again
        // unless the name still refers to this file.
        if disk.has_file(name, &*file) {
            break;
        }
        file = disk.open(name, Access::Read)?;
    }
    Ok(file)
}

/// A checkpoint file without any damage.
#[derive(Debug)]
pub(crate) struct IntactFile {
    pub(crate) header: CheckpointHeader,
    pub(crate) protection: Protection,
}

/// Verifies one file of a checkpoint as it is on the disk, with its parity. Calls `progress` after
/// each chunk that was read.
pub(crate) fn check_file(
    disk: &dyn Disk,
    name: &str,
    log_id: u128,
    progress: &dyn Fn(),
) -> io::Result<IntactFile> {
    let (kind, lsn) = match classify(name) {
        Name::Checkpoint(kind, lsn) => (kind, lsn),
        Name::Horizon(lsn) => (Kind::State, lsn),
        _ => return Err(Fault::Misplaced.into()),
    };
    let mut reader = CheckpointReader::of_file(open_current(disk, name)?, kind, lsn, log_id)?;
    reader.check(progress)?;
    let protection = parity::check(&reader.file, &reader.header)?;
    Ok(IntactFile { header: reader.header, protection })
}

/// The newest valid checkpoint among `lsns` (newest first), and why newer ones were skipped. Calls
/// `progress` after each chunk that was read.
pub(crate) fn newest(
    disk: &dyn Disk,
    kind: Kind,
    lsns: &[Lsn],
    log_id: u128,
    progress: &dyn Fn(),
) -> (Option<CheckpointReader>, Vec<String>) {
    let mut notes = Vec::new();
    for lsn in lsns {
        let open = |disk: &dyn Disk| open_verified(disk, kind, *lsn, log_id, progress);
        // Try again before skipping the checkpoint, in case a read failed only for a moment. Do so
        // after any error, because a failed read of the parity or the second copy is reported as
        // the damage that it could not repair.
        let opened = open(disk).or_else(|error| {
            let again = |disk: &dyn Disk| Ok::<_, IoFailure>(open(disk));
            let read = read_reliably(disk, Patience::Brief, progress, again);
            read.map_or(Err(error), |read| read.value)
        });
        match opened {
            Ok(mut reader) => {
                reader.passed_over.clone_from(&notes);
                return (Some(reader), notes);
            }
            Err(error) => notes.push(format!("{}: {error}; skipped", file_name(kind, *lsn))),
        }
    }
    (None, notes)
}

/// Like [`newest`] for checkpoints of the state, but skips an unreadable one only if its blocks
/// stay unreadable for 10 s while the disk reads others.
pub(crate) fn newest_reliably(
    disk: &dyn Disk,
    lsns: &[Lsn],
    log_id: u128,
) -> Result<Option<CheckpointReader>, IoFailure> {
    let find = |disk: &dyn Disk| newest(disk, Kind::State, lsns, log_id, &|| ());
    let (reader, notes) = find(disk);
    if notes.is_empty() {
        return Ok(reader);
    }
    let again = |disk: &dyn Disk| Ok::<_, IoFailure>(find(disk).0);
    Ok(read_reliably(disk, Patience::Full, &|| (), again)?.value)
}

/// Whether a checkpoint of the state is unusable because of its content. False if any read fails,
/// including those of its parity and its second copy.
pub(crate) fn is_corrupt(disk: &dyn Disk, lsn: Lsn, log_id: u128) -> bool {
    let read = read_reliably(disk, Patience::Brief, &|| (), |disk| {
        Ok::<_, IoFailure>(open_verified(disk, Kind::State, lsn, log_id, &|| ()))
    });
    read.is_ok_and(|read| read.value.is_err() && read.lost.is_empty())
}

/// Whether a checkpoint of the state is unusable for another reason than a passing outage of the
/// disk, or a limit of the process. Takes 10 s if one of its blocks is unreadable.
pub(crate) fn stays_unusable(disk: &dyn Disk, lsn: Lsn, log_id: u128) -> bool {
    let read = read_reliably(disk, Patience::Full, &|| (), |disk| {
        Ok::<_, IoFailure>(open_verified(disk, Kind::State, lsn, log_id, &|| ()))
    });
    match read {
        Ok(read) => read.value.is_err(),
        Err(failure) => {
            is_file_content_error(&failure.source) && !is_of_the_medium(&failure.source)
        }
    }
}

fn open_verified(
    disk: &dyn Disk,
    kind: Kind,
    lsn: Lsn,
    log_id: u128,
    progress: &dyn Fn(),
) -> io::Result<CheckpointReader> {
    let mut reader = CheckpointReader::open(disk, kind, lsn, log_id)?;
    reader.check(progress)?;
    Ok(reader)
}

/// Reads all of the content, which must not be longer than `bytes_max`.
pub(crate) fn content(reader: &mut CheckpointReader, bytes_max: u64) -> io::Result<Vec<u8>> {
    let bytes = reader.content_bytes();
    if bytes > bytes_max {
        let message = format!(
            "the checkpoint has {bytes} bytes of content, which exceeds the limit of {bytes_max} \
             bytes"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut content = Vec::with_capacity(to_usize(bytes));
    reader.read_to_end(&mut content)?;
    Ok(content)
}
