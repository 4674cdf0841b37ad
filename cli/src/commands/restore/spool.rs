//! Holds the records of the selected streams between the backup and the servers. They arrive in the
//! order of the log, and leave stream by stream.
//!
//! What does not fit into memory is compressed into a subdirectory of the scratch directory. Each
//! file is deleted when it is read, so on a node's own disk the spool shrinks as the copy grows.
//! It leaves such a node the space that it needs to go on.
//!
//! Bounds: memory for twice [`BUFFERED_BYTES_MAX`], and for one file.

use std::cell::OnceCell;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::mem::take;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cairnlog_engine::disk::free_bytes;
use cairnlog_engine::streams::{Envelope, StreamRecord};
use cairnlog_format::packed::{pack_object, unpack_object, unpacked_bytes};
use cairnlog_server::disk_id;
use indicatif::BinaryBytes;
use tempfile::TempDir;

use super::scratch::{SPOOL_PREFIX, Scratch, names_in};
use super::selection::Selected;
use super::space::{CopySize, VoterDisk, disks_of};
use crate::args::Cluster;
use crate::commands::status::query_all_members;
use crate::exit::{Context, Failure};
use crate::progress::Progress;

/// The records of all streams are written when they have this size.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// A stream gets a new file when its last one has this size.
const FILE_BYTES: u64 = 4 << 20;
/// The size of the length prefix that a batch stores for each record.
const LENGTH_BYTES: usize = 4;
/// The appends that create and complete a stream take a block of the log each.
const STREAM_OVERHEAD_BYTES: u64 = 12 << 10;
/// The file that the running command keeps locked.
const LOCK: &str = "lock";

/// A record that is copied.
pub(super) struct SpooledRecord {
    pub(super) sequence: u64,
    pub(super) stream_time_ms: u64,
    envelope: Vec<u8>,
    pub(super) body: Vec<u8>,
}

impl SpooledRecord {
    pub(super) fn envelope(&self) -> Envelope<'_> {
        Envelope::of_valid(&self.envelope)
    }

    /// Its size in a batch.
    pub(super) fn stored_bytes(&self) -> usize {
        self.envelope.len() + self.body.len() + LENGTH_BYTES
    }
}

pub(super) struct Spool {
    // The lock is declared first, so that it is closed before its directory is removed.
    _lock: File,
    folder: TempDir,
    disk_id: Option<String>,
    cluster: Cluster,
    /// The free space that belongs to voters on the same disk. Known from the first write on.
    reserved_bytes: OnceCell<u64>,
    streams: Vec<SpooledStream>,
    buffered_bytes: usize,
    /// The size of all records that were pushed, and of those that were read again.
    plain_bytes: u64,
    read_bytes: u64,
    /// The compressed size of the files.
    file_bytes: u64,
    progress: Option<Progress>,
}

#[derive(Default)]
struct SpooledStream {
    /// The records after those in the files.
    buffer: Vec<u8>,
    /// The size of its records in the batches of a log.
    record_bytes: u64,
    /// The numbers of its files, and the size of the last one.
    files: Range<u64>,
    last_file_bytes: u64,
    /// The sequence numbers that are still to come, and the average size for each.
    awaited: Range<u64>,
    bytes_per_sequence: u64,
}

/// The records of one stream.
pub(super) struct SpoolReader<'a> {
    spool: &'a mut Spool,
    index: usize,
    /// The compressed chunks of the current file, and the records of the current chunk.
    file: Bytes,
    chunk: Bytes,
}

impl Spool {
    /// Creates an empty spool in the scratch directory. Also removes the spools of commands that
    /// were killed.
    pub(super) fn new(
        scratch: &Scratch,
        selected: &[Selected],
        cluster: &Cluster,
    ) -> Result<Spool, Failure> {
        let directory = &scratch.directory;
        remove_abandoned(directory).context(directory.display())?;
        let private = fs::Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new()
            .prefix(SPOOL_PREFIX)
            .permissions(private)
            .tempdir_in(directory);
        let folder = folder.context(directory.display())?;
        let lock = File::create(folder.path().join(LOCK)).context(directory.display())?;
        // Some file systems have no locks. No command removes a spool there.
        let _ = lock.try_lock();

        let streams = selected.iter().map(|Selected { info, .. }| {
            let length = info.sequences.end.saturating_sub(info.sequences.start);
            SpooledStream {
                awaited: info.sequences.clone(),
                bytes_per_sequence: info.bytes.div_ceil(length.max(1)),
                ..SpooledStream::default()
            }
        });
        Ok(Spool {
            _lock: lock,
            disk_id: disk_id(folder.path()),
            folder,
            cluster: Cluster { log: None, ..cluster.clone() },
            reserved_bytes: OnceCell::new(),
            streams: streams.collect(),
            buffered_bytes: 0,
            plain_bytes: 0,
            read_bytes: 0,
            file_bytes: 0,
            progress: None,
        })
    }

    /// Adds the next record of the stream with this index.
    pub(super) fn push(&mut self, index: usize, record: &StreamRecord) -> Result<(), Failure> {
        let stream = &mut self.streams[index];
        let old_bytes = stream.buffer.len();
        stream.buffer.extend(record.sequence.to_le_bytes());
        stream.buffer.extend(record.record.stream_time_ms().to_le_bytes());
        let envelope = record.record.envelope().encoded();
        let body = record.record.bytes();
        put_with_length(envelope, &mut stream.buffer);
        put_with_length(body, &mut stream.buffer);
        stream.record_bytes += (envelope.len() + body.len() + LENGTH_BYTES) as u64;
        stream.awaited.start = record.sequence + 1;

        let added_bytes = stream.buffer.len() - old_bytes;
        self.buffered_bytes += added_bytes;
        self.plain_bytes += added_bytes as u64;
        if self.buffered_bytes >= BUFFERED_BYTES_MAX {
            self.write_buffers()?;
        }
        Ok(())
    }

    /// Compresses the buffer of each stream into a chunk, and appends that to the stream's last
    /// file.
    fn write_buffers(&mut self) -> Result<(), Failure> {
        let folder = self.folder.path().to_owned();
        let mut chunks = Vec::new();
        for (index, stream) in self.streams.iter_mut().enumerate() {
            if !stream.buffer.is_empty() {
                let packed = pack_object(&take(&mut stream.buffer)).context(folder.display())?;
                let mut chunk = Vec::new();
                put_with_length(&packed, &mut chunk);
                chunks.push((index, chunk));
            }
        }
        self.buffered_bytes = 0;
        let new_bytes = chunks.iter().map(|(_, chunk)| chunk.len() as u64).sum();
        self.check_space(new_bytes)?;
        self.file_bytes += new_bytes;

        for (index, chunk) in chunks {
            let stream = &mut self.streams[index];
            if stream.files.is_empty() || stream.last_file_bytes >= FILE_BYTES {
                stream.files.end += 1;
                stream.last_file_bytes = 0;
            }
            stream.last_file_bytes += chunk.len() as u64;
            let path = file_path(&folder, index, stream.files.end - 1);
            let file = OpenOptions::new().create(true).append(true).open(&path);
            file.and_then(|mut file| file.write_all(&chunk)).context(path.display())?;
        }
        Ok(())
    }

    /// Fails unless `new_bytes` and all later records fit, if these compress as the earlier ones
    /// did. The first check precedes the first write.
    fn check_space(&self, new_bytes: u64) -> Result<(), Failure> {
        let folder = self.folder.path();
        // Some file systems do not report their size.
        let Ok(free_bytes) = free_bytes(folder) else { return Ok(()) };
        let reserved_bytes = *self.reserved_bytes.get_or_init(|| self.ask_reserved_bytes());
        let free_bytes = free_bytes.saturating_sub(reserved_bytes);
        let awaited_bytes = self.streams.iter().map(|stream| {
            let count = stream.awaited.end.saturating_sub(stream.awaited.start);
            u128::from(count) * u128::from(stream.bytes_per_sequence)
        });
        let later_bytes = awaited_bytes.sum::<u128>() * u128::from(self.file_bytes + new_bytes)
            / u128::from(self.plain_bytes.max(1));
        let needed_bytes = u64::try_from(later_bytes + u128::from(new_bytes)).unwrap_or(u64::MAX);
        if needed_bytes <= free_bytes {
            return Ok(());
        }
        let beside =
            if reserved_bytes > 0 { " beside what the server on that disk needs" } else { "" };
        Err(format!(
            "nothing was copied: the records need about {} of space in {}, and {} are \
             free{beside}. Free some space, or use a --dir on another disk",
            BinaryBytes(needed_bytes.saturating_add(self.file_bytes)),
            folder.parent().unwrap_or(folder).display(),
            BinaryBytes(free_bytes.saturating_add(self.file_bytes))
        )
        .into())
    }

    /// Asks the servers how much free space they need on the spool's disk. 0 if they use another
    /// disk, or do not respond, which the copy reports.
    fn ask_reserved_bytes(&self) -> u64 {
        let Ok((nodes, _)) = query_all_members(&self.cluster) else { return 0 };
        let disks = disks_of(nodes.iter().map(|node| &node.status));
        disks.iter().find(|disk| self.is_on(disk)).map_or(0, VoterDisk::reserved_bytes)
    }

    /// Whether the files are known to be on this disk.
    pub(super) fn is_on(&self, disk: &VoterDisk) -> bool {
        self.disk_id.is_some() && self.disk_id == disk.id
    }

    /// The size of all records in the batches of a log.
    pub(super) fn record_bytes(&self) -> u64 {
        self.streams.iter().map(|stream| stream.record_bytes).sum()
    }

    /// The compressed size of the files.
    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The size of the records of a stream. Call it before the stream is read.
    pub(super) fn size_of(&self, index: usize) -> io::Result<CopySize> {
        let stream = &self.streams[index];
        let mut packed_bytes = pack_object(&stream.buffer)?.len() as u64;
        for number in stream.files.clone() {
            packed_bytes += fs::metadata(file_path(self.folder.path(), index, number))?.len();
        }
        Ok(CopySize { plain_bytes: stream.record_bytes + STREAM_OVERHEAD_BYTES, packed_bytes })
    }

    /// Each stream can be read once.
    pub(super) fn read(&mut self, index: usize) -> SpoolReader<'_> {
        SpoolReader { spool: self, index, file: Bytes::default(), chunk: Bytes::default() }
    }

    pub(super) fn clear_progress(&mut self) {
        if let Some(progress) = self.progress.take() {
            progress.clear();
        }
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.clear_progress();
    }
}

impl SpoolReader<'_> {
    /// The index of the stream.
    pub(super) fn index(&self) -> usize {
        self.index
    }

    pub(super) fn next_record(&mut self) -> Result<Option<SpooledRecord>, Failure> {
        self.read_record().context(self.spool.folder.path().display())
    }

    fn read_record(&mut self) -> io::Result<Option<SpooledRecord>> {
        if self.chunk.is_empty() && !self.load_chunk()? {
            return Ok(None);
        }
        let start = self.chunk.offset;
        let record = SpooledRecord {
            sequence: self.chunk.take_number()?,
            stream_time_ms: self.chunk.take_number()?,
            envelope: self.chunk.take_with_length()?.to_vec(),
            body: self.chunk.take_with_length()?.to_vec(),
        };
        Envelope::decode(&record.envelope).map_err(|_| corrupt())?;
        self.spool.read_bytes += (self.chunk.offset - start) as u64;
        Ok(Some(record))
    }

    /// Returns false at the end of the stream.
    fn load_chunk(&mut self) -> io::Result<bool> {
        let stream = &mut self.spool.streams[self.index];
        if self.file.is_empty()
            && let Some(number) = stream.files.next()
        {
            let path = file_path(self.spool.folder.path(), self.index, number);
            self.file = Bytes { bytes: fs::read(&path)?, offset: 0 };
            fs::remove_file(path)?;
            if self.file.is_empty() {
                return Err(corrupt());
            }
        }
        let bytes = if self.file.is_empty() {
            take(&mut stream.buffer)
        } else {
            let packed = self.file.take_with_length()?;
            let plain_bytes = unpacked_bytes(packed).ok_or_else(corrupt)?;
            unpack_object(packed, plain_bytes).map_err(|_| corrupt())?
        };
        self.chunk = Bytes { bytes, offset: 0 };
        Ok(!self.chunk.is_empty())
    }

    /// Shows how much of the whole spool has been read.
    pub(super) fn show_progress(&mut self) {
        let progress = self.spool.progress.get_or_insert_with(|| Progress::of_restore("copied"));
        progress.show(self.spool.read_bytes, self.spool.plain_bytes);
    }
}

/// Bytes that are read from the front.
#[derive(Default)]
struct Bytes {
    bytes: Vec<u8>,
    offset: usize,
}

impl Bytes {
    fn is_empty(&self) -> bool {
        self.offset == self.bytes.len()
    }

    fn take_number(&mut self) -> io::Result<u64> {
        let number = self.bytes[self.offset..].first_chunk::<8>().ok_or_else(corrupt)?;
        self.offset += number.len();
        Ok(u64::from_le_bytes(*number))
    }

    fn take_with_length(&mut self) -> io::Result<&[u8]> {
        let length = usize::try_from(self.take_number()?).map_err(|_| corrupt())?;
        let taken = self.bytes[self.offset..].get(..length).ok_or_else(corrupt)?;
        self.offset += length;
        Ok(taken)
    }
}

fn put_with_length(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend((bytes.len() as u64).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a temporary file is corrupt")
}

fn file_path(folder: &Path, index: usize, number: u64) -> PathBuf {
    folder.join(format!("{index}-{number}"))
}

/// Removes the spools that no running command has locked.
fn remove_abandoned(directory: &Path) -> io::Result<()> {
    for name in names_in(directory)?.iter().filter(|name| name.starts_with(SPOOL_PREFIX)) {
        let folder = directory.join(name);
        if File::open(folder.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_ok()) {
            fs::remove_dir_all(folder)?;
        }
    }
    Ok(())
}
