//! A dry run of a truncation: reports where the log would end, and how much disk space the fork
//! would need. Also lists the checkpoints, which limit how far a log can be truncated.

use super::log_reader::LogReader;
use crate::segment::Segment;

use crate::error::{IoFailure, ReadError};
use crate::format::checkpoint::Kind;
use crate::format::stream_runs::align_to_append_start;
use crate::segment::batches::{Cursor, ReadMode};
use crate::{Lsn, checkpoint};

/// Where a truncation would cut a segment.
struct PlannedCut {
    /// The offset of the first batch that is copied to the fork.
    offset: u64,
    /// The end of the log after the truncation.
    end_lsn: Lsn,
}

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

    /// Bytes that [`Log::truncate`](crate::Log::truncate) at `lsn` would copy to a fork: the batch
    /// that contains this record, and all later batches.
    ///
    /// # Errors
    /// The segment with the record cannot be read.
    pub fn fork_bytes(&self, lsn: Lsn) -> Result<u64, ReadError> {
        let (_, bytes) = self.truncated_at(lsn)?;
        Ok(bytes)
    }

    /// Where the log would end after [`Log::truncate`](crate::Log::truncate) at `lsn`, and the
    /// bytes that this would copy to a fork. The log may end before `lsn`, because a truncation
    /// never splits an atomic append to streams.
    ///
    /// # Errors
    /// As for [`LogReader::fork_bytes`].
    pub fn truncated_at(&self, lsn: Lsn) -> Result<(Lsn, u64), ReadError> {
        let mut end_lsn = lsn;
        let mut bytes = 0;
        for segment in self.snapshot.segments.all() {
            let extent = segment.extent();
            if extent.end_lsn <= lsn {
                continue;
            }

            let mut first_removed_offset = u64::from(segment.header.block_bytes);
            if segment.header.base_lsn < lsn {
                let cut = self.find_cut(&segment, extent.end_offset, lsn)?;
                first_removed_offset = cut.offset;
                end_lsn = cut.end_lsn;
            }
            bytes += extent.end_offset.saturating_sub(first_removed_offset);
        }
        Ok((end_lsn, bytes))
    }

    /// Finds the batch with the record at `lsn`, in a segment whose batches end at `end_offset`.
    fn find_cut(
        &self,
        segment: &Segment,
        end_offset: u64,
        lsn: Lsn,
    ) -> Result<PlannedCut, ReadError> {
        let disk = &*self.snapshot.disk;
        // The index only speeds up the search, so an error in reading it is ignored.
        let index = self.snapshot.segments.index(segment, disk).ok().flatten();
        let mut cursor =
            Cursor::near(disk, segment, ReadMode::OtherProcess, index.as_deref(), lsn)?;
        while cursor.chain.offset < end_offset {
            let offset = cursor.chain.offset;
            let (header, batch) = cursor.next(disk)?;
            if header.end_lsn() > lsn {
                return Ok(PlannedCut {
                    offset,
                    end_lsn: align_to_append_start(&header, &batch, lsn),
                });
            }
        }
        Ok(PlannedCut { offset: cursor.chain.offset, end_lsn: lsn })
    }
}
