//! Read-only access to a replica's directory, for copying its log. Another process may have the log
//! open meanwhile.

use std::path::Path;

use super::{Identity, LogStart, RawReader};
use crate::checkpoint::{CheckpointReader, newest_reliably};
use crate::directory::watermark::WatermarkStore;
use crate::disk::Disk;
use crate::error::{IoFailure, OpenError, ReadError};
use crate::read::View;
use crate::sync::Arc;
use crate::wal::scan::LogPosition;
use crate::{LogReader, Lsn};

/// The directory of a log, at the moment of the last `open` or `refresh`.
#[derive(Clone, Debug)]
pub struct DirectoryReader {
    reader: LogReader,
    commit_lsn: Lsn,
}

impl DirectoryReader {
    /// Opens the log in a directory.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<DirectoryReader, OpenError> {
        DirectoryReader::over(LogReader::open(directory)?)
    }

    /// Like [`DirectoryReader::open`], on any disk.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn open_on(disk: Arc<dyn Disk>) -> Result<DirectoryReader, OpenError> {
        DirectoryReader::over(LogReader::open_on(disk)?)
    }

    fn over(reader: LogReader) -> Result<DirectoryReader, OpenError> {
        let mut reader = DirectoryReader { reader, commit_lsn: Lsn::NONE };
        reader.commit_lsn = reader.stored_commit_lsn()?;
        Ok(reader)
    }

    /// Reads the state of the directory again.
    ///
    /// # Errors
    /// As for [`LogReader::open`].
    pub fn refresh(&mut self) -> Result<(), OpenError> {
        self.commit_lsn = self.stored_commit_lsn()?;
        self.reader.refresh()
    }

    fn stored_commit_lsn(&self) -> Result<Lsn, OpenError> {
        let disk = &*self.reader.snapshot().disk;
        let watermark = WatermarkStore::read(disk);
        let watermark =
            watermark.map_err(|error| IoFailure::new("read", &disk.describe(), error))?;
        Ok(watermark.map_or(Lsn::NONE, |watermark| watermark.commit_lsn))
    }

    /// The records of the log.
    #[must_use]
    pub fn records(&self) -> &LogReader {
        &self.reader
    }

    /// The ids of the log. The nonce, which identifies one open by a writer, is 0.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity::of(&self.reader.snapshot().superblock, 0)
    }

    /// The small durable value that the embedder stores with the log; see
    /// [`Log::cell`](crate::Log::cell).
    #[must_use]
    pub fn cell(&self) -> &[u8] {
        &self.reader.snapshot().superblock.cell
    }

    /// The last stored commit LSN. The records below it are committed.
    #[must_use]
    pub fn commit_lsn(&self) -> Lsn {
        self.commit_lsn.min(self.reader.range().end)
    }

    /// The start of a trimmed log; see [`Replica::beginning`](crate::replica::Replica::beginning).
    #[must_use]
    pub fn beginning(&self) -> Option<LogStart> {
        LogStart::of(&self.reader.snapshot().superblock)
    }

    /// Reads the log after a position; `None` if the log does not contain it. Also returns records
    /// that are not durable yet: compare with the end of [`records`](Self::records).
    ///
    /// # Errors
    /// As for [`Replica::read_raw`](crate::replica::Replica::read_raw).
    pub fn read_raw(&self, from: LogPosition) -> Result<Option<RawReader>, ReadError> {
        RawReader::over(View::Snapshot(Arc::clone(self.reader.snapshot())), from)
    }

    /// The newest undamaged checkpoint of the embedder; `None` if there is none.
    ///
    /// # Errors
    /// The directory cannot be read. An unreadable checkpoint counts as damaged only if it stays so
    /// for 10 seconds, while the disk reads other blocks.
    pub fn newest_checkpoint(&self) -> Result<Option<CheckpointReader>, ReadError> {
        self.first_intact(&self.reader.checkpoints()?)
    }

    /// The oldest undamaged checkpoint at or after the horizon of compaction.
    ///
    /// # Errors
    /// As for [`DirectoryReader::newest_checkpoint`].
    pub fn horizon_checkpoint(&self) -> Result<Option<CheckpointReader>, ReadError> {
        let horizon_lsn = self.reader.horizon_lsn()?;
        let mut lsns = self.reader.checkpoints()?;
        lsns.retain(|lsn| *lsn >= horizon_lsn);
        // Oldest first, so that `first_intact` finds the oldest.
        lsns.reverse();
        self.first_intact(&lsns)
    }

    fn first_intact(&self, lsns: &[Lsn]) -> Result<Option<CheckpointReader>, ReadError> {
        let snapshot = self.reader.snapshot();
        newest_reliably(&*snapshot.disk, lsns, snapshot.superblock.log_id).map_err(ReadError::Io)
    }
}
