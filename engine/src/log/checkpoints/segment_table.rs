//! Writes the segment table: a checkpoint of the list of sealed segments, which shortens an open.

use std::io;

use super::Checkpoints;
use crate::checkpoint::{self, Protection};
use crate::config::CHECKPOINTS_KEPT_MIN;
use crate::directory::files::{DirectoryInDoubt, Target};
use crate::format::checkpoint::{Kind, file_name};
use crate::format::table;
use crate::log::maintenance::Maintenance;
use crate::{IoFailure, Lsn};

/// Number of segment tables kept.
const TABLES_KEPT: usize = CHECKPOINTS_KEPT_MIN;

/// How far the newest segment table reaches. The maintenance lock guards this, but only
/// `Checkpoints` can read or change it.
#[derive(Debug)]
pub(in crate::log) struct SegmentTableState {
    /// The first segment that the table does not list.
    first_unlisted_segment: u64,
}

impl SegmentTableState {
    pub(in crate::log) fn new(first_unlisted_segment: u64) -> SegmentTableState {
        SegmentTableState { first_unlisted_segment }
    }
}

impl Checkpoints {
    /// Removes a damaged table. All segments then count as unlisted, so a new table is due sooner.
    pub(in crate::log) fn remove_segment_table(
        &self,
        maintenance: &mut Maintenance,
        lsn: Lsn,
    ) -> io::Result<()> {
        checkpoint::remove(&*self.disk, Kind::Segments, lsn)?;
        let first_segment = maintenance.superblock.current().first_segment;
        maintenance.segment_table.first_unlisted_segment = first_segment;
        Ok(())
    }

    /// Writes the segment table if at least `unlisted_max` sealed segments are missing from it.
    /// Only a failed sync of the directory is an error.
    pub(crate) fn write_segment_table_if_due(
        &self,
        maintenance: &mut Maintenance,
        unlisted_max: u64,
    ) -> Result<(), IoFailure> {
        let sealed_end = self.reads.segments().sealed_end();
        if sealed_end
            < maintenance.segment_table.first_unlisted_segment.saturating_add(unlisted_max)
        {
            return Ok(());
        }

        // Stop at a segment whose damaged header had to be reconstructed. It stays out of the
        // table, so that every open tries to read the real header until the segment is repaired.
        let segments = self.reads.segments().all();
        let entries: Vec<_> = segments
            .iter()
            .take_while(|segment| !segment.header_is_derived)
            .map_while(|segment| segment.table_entry())
            .collect();
        let Some(last) = entries.last() else { return Ok(()) };
        let lsn = last.trailer.end_lsn;
        let first_unlisted_segment = last.header.segment + 1;
        if first_unlisted_segment <= maintenance.segment_table.first_unlisted_segment {
            return Ok(());
        }

        let mut epochs = self.epochs.lock().list();
        epochs.retain(|started| started.segment < first_unlisted_segment);
        let content = table::encode(&entries, &epochs);
        let header = self.new_header(Kind::Segments, lsn);
        let written = checkpoint::write(
            Target::free_space(&*self.disk),
            header,
            Protection::Checksums,
            &mut |out| out.write_all(&content),
        );

        // Advance even if the write failed: the only cost is that the next open reads more files,
        // and the table is written again after more segments are sealed.
        maintenance.segment_table.first_unlisted_segment = first_unlisted_segment;
        match written {
            Ok(_) => {
                // If pruning fails, the surplus table is removed when the next table is written.
                let committed_lsn = self.config.is_replica.then(|| self.reads.commit_lsn());
                let _ =
                    checkpoint::prune(&*self.disk, Kind::Segments, TABLES_KEPT, committed_lsn, &[]);
                Ok(())
            }
            Err(error) if error.get_ref().is_some_and(|e| e.is::<DirectoryInDoubt>()) => {
                Err(IoFailure::new("write", &file_name(Kind::Segments, lsn), error))
            }
            Err(_) => Ok(()),
        }
    }
}
