//! The [`Source`] of a backup: a log in this process, or a directory that another process may have
//! open.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnlog_datadir::cluster_state;
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::answers::CheckpointReader;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::replica::{DirectoryReader, Identity, LogPosition, LogStart, RawReader};
use cairnlog_engine::{Lsn, Verdict};
use cairnlog_format::segment::file_name;
use cairnlog_protocol::members::is_same_directory;

use super::elements::intact_batches;
use super::remote::ServedLog;

/// The identity and the extent of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceState {
    /// The id of the log.
    pub log_id: u128,
    /// The lineage of the log.
    pub lineage_id: u128,
    /// The cell (the metadata that a program stores with its embedded log). `None` for the log of a
    /// server.
    pub cell: Option<Vec<u8>>,
    /// Where the log starts.
    pub start: SourceStart,
    /// The oldest record kept.
    pub first_lsn: Lsn,
    /// Records below this LSN are committed.
    pub commit_lsn: Lsn,
    /// The LSN of the next record.
    pub end_lsn: Lsn,
    /// Every record with an earlier timestamp is committed. In milliseconds since 1970. `None` if
    /// this is known only up to the last committed record.
    pub complete_ms: Option<u64>,
}

/// Where a log starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceStart {
    /// With its first record.
    First,
    /// After records that were deleted.
    Trimmed(LogStart),
    /// After records that version 0.1.0 deleted. That version did not store the new start position.
    Unknown,
}

/// Why a log could not be read.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The directory cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The log cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The log has deleted records while they were copied. Try again.
    #[error("the log deleted or replaced records while they were being copied: try again")]
    Moved,
    /// Durable records at the end of the log are damaged or missing.
    #[error("{0}. A backup would lack the records from that point on: repair the log first")]
    Damaged(Verdict),
    /// The server failed, or has no such log.
    #[error("{0}")]
    Server(String),
}

/// A checkpoint (a snapshot of the application's state) to be copied.
pub struct SourceCheckpoint {
    /// The state contains every record below this LSN.
    pub lsn: Lsn,
    /// When it was taken, in milliseconds since 1970.
    pub time_ms: u64,
    /// The checkpoint's content.
    pub content: Box<dyn Read>,
}

impl From<CheckpointReader> for SourceCheckpoint {
    fn from(reader: CheckpointReader) -> SourceCheckpoint {
        let lsn = reader.lsn();
        let time_ms = reader.time_ms();
        SourceCheckpoint { lsn, time_ms, content: Box::new(reader) }
    }
}

/// A log that can be copied. All calls may wait for the disk or the network.
pub trait Source {
    /// Returns the current state of the log. [`Source::read`] does not see later records.
    ///
    /// # Errors
    /// [`SourceError`]
    fn state(&mut self) -> Result<SourceState, SourceError>;

    /// Reads the batches after `from`, all from one segment. Returns at least one batch, and stops
    /// once `bytes_max` bytes are reached. The result is empty at the end of the log, and `None` if
    /// the log does not contain `from`. The last batches may be uncommitted.
    ///
    /// # Errors
    /// [`SourceError`]
    fn read(&mut self, from: LogPosition, bytes_max: usize)
    -> Result<Option<Vec<u8>>, SourceError>;

    /// The newest checkpoint; `None` if there is none.
    ///
    /// # Errors
    /// [`SourceError`]
    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError>;

    /// The checkpoint by which the log was compacted, and which it has checked against its records
    /// before. Called only after [`Source::read`] has returned compacted batches.
    ///
    /// # Errors
    /// [`SourceError`]
    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        Ok(None)
    }

    /// Whether the log is known to be tiered, without a read. A continuous backup then copies each
    /// new checkpoint, until it has a tiered one. Nothing else depends on the result.
    fn is_tiered(&self) -> bool {
        false
    }

    /// The time of the clock that dates the records, in milliseconds since 1970. By default, that
    /// of this machine.
    fn now_ms(&self) -> u64 {
        now_ms()
    }
}

/// Caches a reader between calls, because a read usually continues where the previous one ended.
#[derive(Debug, Default)]
pub struct CachedRawReader {
    reader: Option<RawReader>,
}

impl CachedRawReader {
    /// Implements [`Source::read`]. If the cached reader cannot continue at `from`, calls `open` to
    /// create a reader there.
    pub fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
        open: impl FnOnce() -> Result<Option<RawReader>, ReadError>,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        let can_continue = |reader: &RawReader| reader.place() == from && reader.is_current();
        let reader = match self.reader.take().filter(can_continue) {
            Some(reader) => Some(reader),
            None => open()?,
        };
        let Some(mut reader) = reader else { return Ok(None) };
        let raw = reader.next(bytes_max)?;
        self.reader = Some(reader);
        Ok(Some(raw.map_or_else(Vec::new, |raw| raw.bytes)))
    }
}

fn source_start(first_lsn: Lsn, beginning: Option<LogStart>) -> SourceStart {
    match beginning {
        _ if first_lsn == Lsn::FIRST => SourceStart::First,
        Some(start) => SourceStart::Trimmed(start),
        None => SourceStart::Unknown,
    }
}

/// The cell of an embedder's log. `None` for a server's cell, which holds the cluster membership
/// and is useless after a restore.
fn embedder_cell(cell: &[u8]) -> Option<Vec<u8>> {
    let state = cluster_state::decode(cell);
    let is_server = state.is_some_and(|state| !state.members.directories.is_empty());
    (!is_server).then(|| cell.to_vec())
}

/// Whether the log belongs to a cluster with other voters.
fn has_other_members(reader: &DirectoryReader) -> bool {
    let members = cluster_state::decode(reader.cell()).unwrap_or_default().members;
    let incarnation = reader.identity().incarnation;
    members.directories.values().any(|member| !is_same_directory(*member, incarnation))
}

/// Returns the state of a log that this server has open. `now_ms` comes from the clock that
/// timestamps records.
pub fn server_source_state(served: ServedLog<'_>, now_ms: u64) -> SourceState {
    let replica = served.replica;
    let log = replica.log();
    let Identity { log_id, lineage_id, .. } = served.identity;

    let end_lsn = log.end_lsn();
    let commit_lsn = replica.commit_lsn().min(log.durable_lsn());
    let start = source_start(log.first_lsn(), replica.beginning());
    SourceState {
        log_id,
        lineage_id,
        cell: None,
        start,
        first_lsn: log.first_lsn(),
        commit_lsn,
        end_lsn,
        // Records that the leader appends from now on get later times. A follower does not know
        // which records are in flight.
        complete_ms: (replica.leads() && commit_lsn >= end_lsn).then_some(now_ms),
    }
}

/// Reads a log from its directory, whether or not another process has the log open.
#[derive(Debug)]
pub struct DirectorySource {
    /// For shortcuts that bypass the reader. `None` on a simulated disk.
    directory: Option<PathBuf>,
    reader: DirectoryReader,
    cached_reader: CachedRawReader,
    /// The end of the batches that were read last.
    end: LogPosition,
}

impl DirectorySource {
    /// Opens the log in a directory, read-only.
    ///
    /// # Errors
    /// [`SourceError::Open`]
    pub fn open(directory: &Path) -> Result<DirectorySource, SourceError> {
        Ok(DirectorySource::new(DirectoryReader::open(directory)?, Some(directory.to_owned())))
    }

    /// Like [`DirectorySource::open`], on any disk.
    ///
    /// # Errors
    /// [`SourceError::Open`]
    pub fn open_on(disk: Arc<dyn Disk>) -> Result<DirectorySource, SourceError> {
        Ok(DirectorySource::new(DirectoryReader::open_on(disk)?, None))
    }

    fn new(reader: DirectoryReader, directory: Option<PathBuf>) -> DirectorySource {
        let cached_reader = CachedRawReader::default();
        DirectorySource { directory, reader, cached_reader, end: LogPosition::START }
    }

    fn open_segment(&self, segment: u64) -> Option<File> {
        File::open(self.directory.as_ref()?.join(file_name(segment))).ok()
    }

    /// Asks the kernel to prefetch twice `bytes`, in this segment and the next, so that reading
    /// overlaps with uploading. This is only a hint, so errors are ignored.
    #[cfg(target_os = "linux")]
    fn read_ahead(&self, from: LogPosition, bytes: usize) {
        use rustix::fs::{Advice, fadvise};

        let length = std::num::NonZeroU64::new(2 * bytes as u64);
        for (segment, offset) in [(from.segment, from.offset), (from.segment + 1, 0)] {
            if let Some(file) = self.open_segment(segment) {
                let _ = fadvise(&file, offset, length, Advice::WillNeed);
            }
        }
    }

    /// Fast path that continues the previous read within a sealed segment. The file is read
    /// straight into the result, which saves two copies of each batch. `None` if the fast path does
    /// not apply, or if a batch is damaged.
    fn read_sealed(&mut self, from: LogPosition, bytes_max: usize) -> Option<Vec<u8>> {
        let (segment, end_offset) = self.cached_reader.reader.as_ref()?.sealed_end()?;
        if from != self.end || from.segment != segment {
            return None;
        }
        let mut file = self.open_segment(segment)?;
        file.seek(SeekFrom::Start(from.offset)).ok()?;
        let mut bytes = Vec::with_capacity(bytes_max);
        let remaining_bytes = end_offset.saturating_sub(from.offset);
        file.take(remaining_bytes.min(bytes_max as u64)).read_to_end(&mut bytes).ok()?;
        let (length, end) = intact_batches(&bytes, from);
        bytes.truncate(length);
        self.end = end;
        (length > 0).then_some(bytes)
    }
}

impl Source for DirectorySource {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        let now_ms = now_ms();
        self.reader.refresh()?;
        self.cached_reader = CachedRawReader::default();
        let reader = &self.reader;
        let range = self.reader.records().range();
        let verdict = reader.records().verdict();
        if matches!(verdict, Verdict::Damaged(_) | Verdict::LostDurable { .. }) {
            return Err(SourceError::Damaged(verdict.clone()));
        }
        // After a failed sync, `range` omits the records that may not be durable. A read at its end
        // then fails, so that the backup does not silently lack them.
        reader.records().iter(range.end..)?.next().transpose()?;
        let identity = reader.identity();
        // Without other voters, every record counts as committed.
        let has_other_members = has_other_members(reader);
        let commit_lsn = if has_other_members { reader.commit_lsn() } else { range.end };
        Ok(SourceState {
            log_id: identity.log_id,
            lineage_id: identity.lineage_id,
            cell: embedder_cell(reader.cell()),
            start: source_start(range.start, reader.beginning()),
            first_lsn: range.start,
            commit_lsn,
            end_lsn: range.end,
            // Without a running writer or other members, no records can be in flight.
            complete_ms: (!reader.records().writer_lives() && !has_other_members).then_some(now_ms),
        })
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        #[cfg(target_os = "linux")]
        self.read_ahead(from, bytes_max);
        if let Some(bytes) = self.read_sealed(from, bytes_max) {
            return Ok(Some(bytes));
        }
        let read = self.cached_reader.read(from, bytes_max, || self.reader.read_raw(from));
        self.end = self.cached_reader.reader.as_ref().map_or(LogPosition::START, RawReader::place);
        read
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        Ok(self.reader.newest_checkpoint()?.map(SourceCheckpoint::from))
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        Ok(self.reader.horizon_checkpoint()?.map(SourceCheckpoint::from))
    }
}
