//! What a truncation would do: its possible targets, and the disk space that it needs. Also appends
//! what one has removed.

use super::log_reader::LogReader;
use crate::format::batch;
use crate::format::checkpoint::Kind;
use crate::format::stream_runs::whole_appends;
use crate::segment::batches::{Cursor, ReadMode};
use crate::{Fault, ForkError, ForkReader, IoFailure, Log, Lsn, ReadError, checkpoint};

impl LogReader {
    /// LSNs of the embedder's checkpoints, newest first.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn checkpoints(&self) -> Result<Vec<Lsn>, ReadError> {
        let disk = &*self.snapshot.disk;
        checkpoint::list(disk, Kind::State)
            .map_err(|error| ReadError::Io(IoFailure::new("list", &disk.describe(), error)))
    }

    /// Bytes that [`Log::truncate`](crate::Log::truncate) at `lsn` would copy to a fork: the
    /// batches from the one with this record on.
    ///
    /// # Errors
    /// The segment with the record cannot be read.
    pub fn fork_bytes(&self, lsn: Lsn) -> Result<u64, ReadError> {
        self.truncated_at(lsn).map(|(_, bytes)| bytes)
    }

    /// Where the log would end after [`Log::truncate`](crate::Log::truncate) at `lsn`, and the
    /// bytes that this would copy to a fork. It may end earlier, because an append to streams stays
    /// or goes as a whole.
    ///
    /// # Errors
    /// As for [`LogReader::fork_bytes`].
    pub fn truncated_at(&self, lsn: Lsn) -> Result<(Lsn, u64), ReadError> {
        let disk = &*self.snapshot.disk;
        let mut end_lsn = lsn;
        let mut bytes = 0;
        for segment in self.snapshot.segments.all() {
            let extent = segment.extent();
            if extent.end_lsn <= lsn {
                continue;
            }
            let mut start = u64::from(segment.header.block_bytes);
            if segment.header.base_lsn < lsn {
                let index = self.snapshot.segments.index(&segment, disk).ok().flatten();
                let way = ReadMode::OtherProcess;
                let mut cursor = Cursor::near(disk, &segment, way, index.as_deref(), lsn)?;
                loop {
                    start = cursor.chain.offset;
                    if start >= extent.end_offset {
                        break;
                    }
                    let (header, batch) = cursor.next(disk)?;
                    if header.end_lsn() > lsn {
                        end_lsn = whole_appends(&header, &batch, lsn);
                        break;
                    }
                }
            }
            bytes += extent.end_offset.saturating_sub(start);
        }
        Ok((end_lsn, bytes))
    }
}

impl ForkReader {
    /// Appends the records to the log that they were removed from, if it ends where they began.
    /// They get their LSNs, streams, producers and times again.
    ///
    /// # Errors
    /// See [`ForkError`]. The log may have some of the records then.
    pub fn append_to(&mut self, log: &Log) -> Result<(), ForkError> {
        while let Some((header, bytes)) = self.next_batch()? {
            if header.kind != batch::Kind::Records {
                // The log has begun an epoch of its own.
                continue;
            }
            if header.base_lsn > log.end_lsn() {
                // Records before these were lost.
                return Err(self.refuse(header.length, Fault::Misplaced));
            }
            log.shared().append_again(&header, &bytes, header.end_lsn())?;
        }
        Ok(())
    }
}
