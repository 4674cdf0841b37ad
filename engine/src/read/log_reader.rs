//! Reads a log that another process may be writing, and changes nothing.
//!
//! A [`LogReader`] shows the state of the directory at one moment, and can be refreshed. If a
//! writer is active, it shows the records that are *proven* durable, either by the watermark or by
//! the durable LSN in the header of a later batch. Otherwise it shows what recovery would keep. It
//! syncs those records first, because a killed writer may not have done so. If that sync fails, it
//! shows only the proven records, followed by an error.
//!
//! Invariants
//!  LOG-READER-1. A reader returns all records that were durable when it opened the log, or an
//!     error. Tests: tests/reader_end.rs.
//!
//! Bounds: those of `recovery::examine`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::log_methods::range_of;
use super::records::Records;
use super::reverse::ReverseRecords;
use super::view::View;
use crate::checkpoint;
use crate::cold::ColdState;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{Disk, device_error};
use crate::error::{IoFailure, OpenError, ReadError};
use crate::format::checkpoint::Kind;
use crate::format::version::FormatLevel;
use crate::format::{Superblock, file_name};
use crate::recovery::{
    ATTEMPTS_MAX, DirectoryState, Examined, REFRESH_INTERVAL, observe, open_existing,
    read_superblock, sync_tail,
};
use crate::segment::{Segment, Segments};
use crate::sync::plain::Mutex;
use crate::{Lsn, LsnRange, Verdict};

/// A change detector for a directory. It is cheap to read, and changes soon after a writer has made
/// records durable, has dropped records, or has exited.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LogVersion {
    superblock_sequence: u64,
    watermark_sequence: Option<u64>,
    writer_lives: bool,
}

impl LogVersion {
    fn of(disk: &dyn Disk) -> Result<LogVersion, OpenError> {
        let read_error = |error| IoFailure::new("read", &disk.describe(), error);
        Ok(LogVersion {
            superblock_sequence: read_superblock(disk)?.sequence,
            watermark_sequence: WatermarkStore::read(disk)
                .map_err(read_error)?
                .map(|watermark| watermark.sequence),
            writer_lives: disk.is_locked().map_err(read_error)?,
        })
    }
}

/// The state of a directory at one moment.
#[derive(Debug)]
pub(crate) struct Snapshot {
    version: LogVersion,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) segments: Segments,
    /// The records below this LSN are durable, and are shown to readers.
    pub(crate) end_lsn: Lsn,
    /// The end of the batches that were found. From `end_lsn` on, they may not survive a power cut.
    written_lsn: Lsn,
    /// The error that a reader gets at `end_lsn`, if later records exist but their durability could
    /// not be confirmed, or if a block that may hold such records is unreadable.
    pub(crate) unproven: Option<IoFailure>,
    pub(crate) verdict: Verdict,
    pub(crate) writer_lives: bool,
    pub(crate) superblock: Superblock,
    /// The format level of the log.
    pub(crate) level: FormatLevel,
    /// Only a reader of streams learns whether the log is tiered.
    pub(crate) cold: ColdState,
}

impl Snapshot {
    /// Whether records below `lsn` are written, but an active writer has not proven them durable.
    fn has_unproven_records(&self, lsn: Lsn) -> bool {
        self.writer_lives && self.end_lsn < lsn.min(self.written_lsn)
    }
}

/// Caches the latest end of the log that a reader has seen. The reader's consumers share the cache,
/// so that they can validate a commit without scanning the log.
#[derive(Debug, Default)]
pub(crate) struct KnownEnd(Mutex<ObservedEnd>);

/// The end of the log at one moment. `truncations` comes first, so that a later observation
/// compares greater even if a truncation has lowered the LSN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ObservedEnd {
    truncations: u64,
    lsn: Lsn,
}

impl KnownEnd {
    /// Stores the end of `snapshot`, unless a later end is already known.
    fn advance_to(&self, snapshot: &Snapshot) {
        let truncations = snapshot.superblock.truncations.count;
        let mut newest = self.0.lock();
        *newest = (*newest).max(ObservedEnd { truncations, lsn: snapshot.end_lsn });
    }

    /// The cached end, or `None` if it is stale. `truncations` is the log's current truncation
    /// count.
    pub(crate) fn get_if_current(&self, truncations: u64) -> Option<Lsn> {
        let newest = *self.0.lock();
        (newest.truncations == truncations).then_some(newest.lsn)
    }

    /// Scans the log for the end of its batches. The writer may have acknowledged all of them,
    /// although it has not proven that to other processes yet.
    pub(crate) fn scan_for_written_end(&self, disk: &Arc<dyn Disk>) -> Result<Lsn, OpenError> {
        let snapshot = take_snapshot(Arc::clone(disk))?;
        self.advance_to(&snapshot);
        Ok(snapshot.written_lsn)
    }
}

/// A log opened for reading. Any number of processes can read beside one writer.
#[derive(Clone, Debug)]
pub struct LogReader {
    pub(super) snapshot: Arc<Snapshot>,
    known_end: Arc<KnownEnd>,
    /// Whether the records that the directory does not show to be committed are left out.
    stops_at_commit: bool,
}

impl LogReader {
    /// Opens the log in a directory.
    ///
    /// # Errors
    /// [`OpenError::NotFound`] if there is no log, [`OpenError::Superblock`] if its superblock is
    /// damaged, [`OpenError::Io`] if reads fail. Damaged records and lost sectors are not an error
    /// here, because the other records can still be read: see [`LogReader::verdict`].
    pub fn open(directory: impl AsRef<Path>) -> Result<LogReader, OpenError> {
        LogReader::open_on(Arc::new(open_existing(directory.as_ref())?))
    }

    /// Like [`LogReader::open`], on any disk.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn open_on(disk: Arc<dyn Disk>) -> Result<LogReader, OpenError> {
        let mut snapshot = take_snapshot(Arc::clone(&disk))?;
        // A writer that has just opened the log, or is still recovering it, has not proven the last
        // records yet.
        let written_lsn = snapshot.written_lsn;
        for _ in 0..ATTEMPTS_MAX {
            if !snapshot.has_unproven_records(written_lsn) {
                break;
            }
            std::thread::sleep(REFRESH_INTERVAL);
            snapshot = take_snapshot(Arc::clone(&disk))?;
        }
        if snapshot.has_unproven_records(written_lsn) {
            let error = io::Error::other(
                "the writer of this log has not made these records durable yet: try again",
            );
            snapshot.unproven = Some(IoFailure::new("read", "the newest records", error));
        }
        let known_end = Arc::new(KnownEnd::default());
        known_end.advance_to(&snapshot);
        Ok(LogReader { snapshot: Arc::new(snapshot), known_end, stops_at_commit: false })
    }

    /// Like [`LogReader::open`], for one of several replicas: leaves out the records from the
    /// stored commit LSN on, also after each refresh.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn open_committed(directory: impl AsRef<Path>) -> Result<LogReader, OpenError> {
        let mut reader = LogReader::open(directory)?;
        reader.stops_at_commit = true;
        reader.refresh()?;
        Ok(reader)
    }

    pub(crate) fn known_end(&self) -> Arc<KnownEnd> {
        Arc::clone(&self.known_end)
    }

    pub(crate) fn snapshot(&self) -> &Arc<Snapshot> {
        &self.snapshot
    }

    /// Reads the state of the directory again.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn refresh(&mut self) -> Result<(), OpenError> {
        let disk = Arc::clone(&self.snapshot.disk);
        let take = if self.stops_at_commit { take_committed_snapshot } else { take_snapshot };
        self.snapshot = Arc::new(take(disk)?);
        self.known_end.advance_to(&self.snapshot);
        Ok(())
    }

    /// The records that can be read.
    #[must_use]
    pub fn range(&self) -> LsnRange {
        View::Snapshot(Arc::clone(&self.snapshot)).range()
    }

    /// Compaction may have removed records before this LSN; 0 if the log was never compacted. The
    /// value is read from the disk, and may be later than the end of [`LogReader::range`].
    ///
    /// # Errors
    /// The superblock cannot be read.
    pub fn horizon_lsn(&self) -> Result<Lsn, ReadError> {
        View::Snapshot(Arc::clone(&self.snapshot)).horizon_lsn()
    }

    /// What recovery would have found at the last `open` or `refresh`.
    #[must_use]
    pub fn verdict(&self) -> &Verdict {
        &self.snapshot.verdict
    }

    /// Whether a writer had the log open.
    #[must_use]
    pub fn writer_lives(&self) -> bool {
        self.snapshot.writer_lives
    }

    /// Iterates over the records of a range.
    ///
    /// # Errors
    /// [`ReadError::OutOfRange`] if the start is neither in the log nor its next LSN.
    pub fn iter(&self, range: impl std::ops::RangeBounds<Lsn>) -> Result<Records, ReadError> {
        let view = View::Snapshot(Arc::clone(&self.snapshot));
        let range = range_of(&range, view.first_lsn());
        Records::new(view, range)
    }

    /// Like [`LogReader::iter`], from the newest record to the oldest.
    ///
    /// # Errors
    /// As for [`LogReader::iter`], and [`ReadError::Io`] if it cannot be confirmed that the newest
    /// records are durable.
    pub fn iter_rev(
        &self,
        range: impl std::ops::RangeBounds<Lsn>,
    ) -> Result<ReverseRecords, ReadError> {
        ReverseRecords::new(View::Snapshot(Arc::clone(&self.snapshot)), &range)
    }

    /// The first record whose batch was closed at or after `time_ms`, in milliseconds since 1970.
    /// The end of the log if there is none.
    ///
    /// # Errors
    /// The segment cannot be read, or the record may lie behind damage at the end of the log.
    pub fn lsn_at_time(&self, time_ms: u64) -> Result<Lsn, ReadError> {
        View::Snapshot(Arc::clone(&self.snapshot)).lsn_at_time(time_ms)
    }

    /// Waits for 10 ms, and refreshes if the writer has changed something, so that `records` can
    /// continue. Returns true if there are new records, or if the log was truncated and `records`
    /// has to report it.
    ///
    /// ```no_run
    /// # use cairnlog_engine::LogReader;
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mut reader = LogReader::open("my-log")?;
    /// let mut records = reader.iter(..)?;
    /// loop {
    ///     while let Some(record) = records.next_record()? {
    ///         println!("{}: {} bytes", record.lsn, record.len());
    ///     }
    ///     reader.follow(&mut records)?;
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn follow(&mut self, records: &mut Records) -> Result<bool, OpenError> {
        std::thread::sleep(REFRESH_INTERVAL);
        if LogVersion::of(&*self.snapshot.disk)? == self.snapshot.version {
            return Ok(false);
        }
        self.refresh()?;
        records.set_view(View::Snapshot(Arc::clone(&self.snapshot)));
        Ok(records.next_lsn() < records.view.end_lsn() || records.was_truncated())
    }
}

/// Reads the state of the directory, and locks the files of unsealed segments so that the writer
/// does not recycle them. Sealed segments are locked later, when they are read. Retries if a lock
/// fails while a writer is active.
fn observe_and_lock_unsealed(disk: &dyn Disk) -> Result<DirectoryState, OpenError> {
    // The last attempt follows the loop, and its result is used without locks.
    for _ in 1..ATTEMPTS_MAX {
        let state = observe(disk)?;
        let all_locked = state
            .found
            .segments
            .iter()
            .all(|segment| segment.lock_unsealed_against_reuse(disk).is_ok());
        if all_locked || !state.writer_lives {
            return Ok(state);
        }
    }
    observe(disk)
}

/// Reads the state of a directory, and decides which records are shown.
fn take_snapshot(disk: Arc<dyn Disk>) -> Result<Snapshot, OpenError> {
    // The version is read first, so that later changes cause another refresh.
    let version = LogVersion::of(&*disk)?;
    let DirectoryState { superblock, found, verdict, writer_lives, .. } =
        observe_and_lock_unsealed(&*disk)?;

    let proven_lsn = found.facts.evidence_lsn.max(found.newest_durable_lsn);
    // The records before the horizon of compaction are proven durable too, unless the horizon came
    // with another replica's checkpoint (`state_lsn`). Readers of streams must see these records,
    // because no checkpoint before the horizon is left.
    let failed = |error| IoFailure::new("read", "the superblock", error);
    let horizon_lsn = SuperblockStore::read_horizon_lsn(&*disk, &superblock).map_err(failed)?;
    let own_horizon_lsn = Some(horizon_lsn).filter(|lsn| *lsn > superblock.beginning.state_lsn);
    let proven_lsn = proven_lsn.max(own_horizon_lsn.unwrap_or(Lsn::NONE));
    let proven_lsn = proven_lsn.max(superblock.first_lsn);
    let written_lsn = found.end.lsn.max(superblock.first_lsn);
    let mut end_lsn = written_lsn.min(proven_lsn);
    let mut unproven = None;
    if !writer_lives {
        match sync_last_records(&found) {
            Ok(()) => end_lsn = written_lsn,
            Err(failure) if end_lsn < written_lsn => unproven = Some(failure),
            // All records are proven durable, so the failure hides none.
            Err(_) => {}
        }
    }

    if let Some(segment) = verdict.unreadable_segment() {
        unproven = Some(IoFailure::new("read", &file_name(segment), device_error()));
    }
    let level = SuperblockStore::read_requirements(&*disk).map_err(failed)?.level;

    let segments = Segments::default();
    for segment in found.segments {
        segments.add(segment);
    }
    Ok(Snapshot {
        cold: ColdState::default(),
        version,
        disk,
        segments,
        end_lsn,
        written_lsn,
        unproven,
        verdict,
        writer_lives,
        superblock,
        level,
    })
}

/// Like [`take_snapshot`], without the records that another leader may still replace.
fn take_committed_snapshot(disk: Arc<dyn Disk>) -> Result<Snapshot, OpenError> {
    // The version is read before the commit LSN, so that a later commit causes another refresh.
    let version = LogVersion::of(&*disk)?;
    // The watermark and the checkpoints are read before the snapshot is taken. Afterwards, they
    // could refer to records that have replaced those of the snapshot.
    let failed = |error| IoFailure::new("read", &disk.describe(), error);
    let watermark = WatermarkStore::read(&*disk).map_err(failed)?;
    // A replica checkpoints only committed records, and its watermark can lag behind them.
    let checkpoint_lsns = checkpoint::list(&*disk, Kind::State).map_err(failed)?;

    let mut snapshot = take_snapshot(disk)?;
    snapshot.version = version;
    let own_watermark = watermark.filter(|stored| stored.log_id == snapshot.superblock.log_id);
    let stored_lsn = own_watermark.map_or(Lsn::NONE, |stored| stored.commit_lsn);
    let commit_lsn = checkpoint_lsns.into_iter().fold(stored_lsn, Lsn::max);
    snapshot.end_lsn = snapshot.end_lsn.min(commit_lsn.max(snapshot.superblock.first_lsn));
    Ok(snapshot)
}

/// Makes sure that the last records of a log without a writer are on the disk. On a file system
/// that became read-only after errors, a sync fails. It is then enough that the records were read
/// from the device and not from a cache.
fn sync_last_records(found: &Examined) -> Result<(), IoFailure> {
    let mut written = found.segments.iter().filter_map(Segment::writer);
    match sync_tail(found) {
        Err(failure)
            if failure.source.kind() == io::ErrorKind::ReadOnlyFilesystem
                && written.all(|file| file.reads_medium()) =>
        {
            Ok(())
        }
        result => result,
    }
}
