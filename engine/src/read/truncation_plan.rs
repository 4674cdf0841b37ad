//! A dry run of a truncation: reports where the log would end, how much disk space the fork would
//! need, and whether the log would refuse. Also lists the checkpoints, which limit how far a log
//! can be truncated.

use super::log_reader::LogReader;
use crate::segment::Segment;

use crate::directory::superblock::SuperblockStore;
use crate::error::{IoFailure, ReadError};
use crate::format::checkpoint::Kind;
use crate::format::stream_runs::align_to_append_start;
use crate::format::version::LEVEL_10;
use crate::log::truncate::{Reach, rollback_limit_before_horizon};
use crate::segment::batches::{Cursor, ReadMode};
use crate::{ChangeError, Lsn, checkpoint};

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

    /// Whether the directory belongs to a replica.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        self.snapshot.superblock.is_replicated()
    }

    /// Whether the log has or had streams.
    #[must_use]
    pub fn has_streams(&self) -> bool {
        self.snapshot.level.has_streams()
    }

    /// Whether the log has risen to format level 10, which release 0.1.5 cannot open.
    #[must_use]
    pub fn has_level_10(&self) -> bool {
        self.snapshot.level.number() >= LEVEL_10
    }

    /// Fails as a rollback to `lsn` would, and changes nothing.
    ///
    /// # Errors
    /// The log cannot go back to that LSN.
    pub fn check_truncation(&self, lsn: Lsn) -> Result<(), ChangeError> {
        let disk = &*self.snapshot.disk;
        let range = self.range();
        let state = SuperblockStore::read_compaction(disk).map_err(|error| {
            ChangeError::Unreadable(ReadError::Io(IoFailure::new("read", "the superblock", error)))
        })?;
        let horizon_lsn = self.horizon_lsn().map_err(ChangeError::Unreadable)?;
        // A log that ends before its horizon of compaction is a replica that still catches up. It
        // can rebuild its state only up to its rollback limit, so it must not end after that.
        if range.end < horizon_lsn && lsn != range.end {
            let segments = &self.snapshot.segments;
            let rollback_limit =
                rollback_limit_before_horizon(state, segments, range.end, horizon_lsn)?;
            if let Some(way_back_lsn) = rollback_limit.filter(|way_back_lsn| lsn > *way_back_lsn) {
                return Err(ChangeError::CatchingUp { lsn, way_back_lsn });
            }
        }
        let checkpoints = self.checkpoints().map_err(ChangeError::Unreadable)?;
        let reach = Reach {
            disk,
            log_id: self.snapshot.superblock.log_id,
            first_lsn: range.start,
            durable_lsn: range.end,
            horizon_lsn,
            own_horizon_lsn: state.horizon_lsn,
            checkpoints: &checkpoints,
        };
        reach.check(lsn, &|| ())?;

        // A range of lost records cannot be split.
        let last_kept_lsn = Lsn::new(lsn.get().saturating_sub(1)).max(range.start);
        let read = self.iter(last_kept_lsn..lsn).and_then(|mut kept| kept.next_record().map(drop));
        match read {
            Err(ReadError::Lost { range }) if range.end > lsn => {
                Err(ChangeError::Unreadable(ReadError::Lost { range }))
            }
            Err(error @ ReadError::Io(_)) => Err(ChangeError::Unreadable(error)),
            _ => Ok(()),
        }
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
