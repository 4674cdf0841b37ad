//! Accepts the sealed segments that the segment table lists. That table is the engine's own
//! checkpoint, which saves an open from reading each segment.
//!
//! The file of a listed segment is opened only to find epochs that the table lacks, or if the
//! length of the file leaves in doubt whether it is packed.

use std::io;

use super::Examiner;
use crate::Lsn;
use crate::checkpoint::Table;
use crate::directory::superblock::SuperblockStore;
use crate::disk::Access;
use crate::epoch_history::EpochHistory;
use crate::format::packed::may_be_packed;
use crate::format::{SegmentHeader, Superblock, TableEntry, parity};
use crate::segment::open_segment;
use crate::segment::packed::PackedFile;
use crate::segment::{Extent, Segment};

impl Examiner<'_> {
    /// Adds the listed segments, up to the first one whose file is missing or has an unexpected
    /// length. The caller examines the remaining segments from their files. A replica also accepts
    /// a missing segment, if it can fetch it from other replicas.
    pub(super) fn accept_table(&mut self, table: Table) {
        let first = self.superblock.first_segment;
        // If this is unknown, the files of packed segments are examined one by one.
        let may_have_packed_segments =
            SuperblockStore::read_requirements(self.disk).is_ok_and(|stated| stated.packing);
        // If the horizon is unknown, any segment may have been compacted.
        let horizon_lsn =
            SuperblockStore::read_horizon_lsn(self.disk, self.superblock).unwrap_or(Lsn::MAX);
        let entries = table.entries.into_iter().skip_while(|entry| entry.header.segment < first);
        for mut entry in entries {
            // A segment before the horizon may have been compacted since the table was written,
            // which changes its digest. So the listed digest is kept apart until the scrub has
            // checked that.
            let listed_digest = entry.digest.take_if(|_| entry.trailer.end_lsn <= horizon_lsn);
            let header = &entry.header;
            // A table that starts after the first segment of the log does not describe this log.
            if header.segment != first + self.found.segments_listed {
                break;
            }

            let file_bytes = self.files.get(&header.segment).copied().unwrap_or_default();
            let is_present = file_bytes == header.segment_bytes
                || (may_have_packed_segments
                    && may_be_packed(file_bytes)
                    && self.is_packed(header.segment));
            let is_available = is_present || self.can_be_fetched(header);
            let is_void = self.superblock.cut.voids_trailer(&entry.trailer);
            if !is_available || is_void || !self.continues_in(header) {
                break;
            }

            if !is_present {
                let note =
                    "the file is missing or too short; fetch the segment from another replica";
                self.found.notes.push(format!("segment {}: {note}", header.segment));
            }
            // Give a missing file its plain length, so that the segment is not taken to be packed.
            let file_bytes = if is_present { file_bytes } else { header.segment_bytes };
            self.accept_sealed(entry, file_bytes);
            let accepted = self.found.segments.last_mut().expect("a segment was just added");
            accepted.listed_digest = listed_digest;
            self.found.segments_listed += 1;
        }

        let end_segment = first + self.found.segments_listed;
        let Superblock { cut, first_epoch, .. } = *self.superblock;
        self.found.epochs =
            EpochHistory::of_table(first_epoch, table.epochs, first..end_segment, cut);
        self.load_older_epochs();
        self.found.epochs.trim(self.superblock.first_lsn, first);
    }

    /// Whether a file whose length suggests a packed segment really is packed, rather than a
    /// truncated plain segment. Opening every packed file would be slow. A packed segment contains
    /// its own parity (repair data), so a segment without a separate parity file is assumed to be
    /// packed, and only the others are opened.
    fn is_packed(&self, number: u64) -> bool {
        let parity_file = self.disk.open(&parity::file_name(number), Access::Read);
        if parity_file.is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return true;
        }
        open_segment(self.disk, number, Access::Read)
            .is_ok_and(|file| PackedFile::of(&*file).is_some())
    }

    /// Reads the epochs from the listed segments, if the table may lack older ones.
    ///
    /// A table omits the epochs before an epoch start that was unreadable when the table was
    /// written. That epoch start may be readable again, and replicas need a common epoch to compare
    /// their logs.
    fn load_older_epochs(&mut self) {
        let Superblock { cut, first_epoch, first_lsn, .. } = *self.superblock;
        if !self.found.epochs.may_have_older(first_lsn) {
            return;
        }
        // Start again from an empty table, and read the epochs from the segments themselves.
        self.found.epochs = EpochHistory::of_table(first_epoch, Vec::new(), 0..0, cut);
        let listed: Vec<_> = self.found.segments.iter().filter_map(Segment::table_entry).collect();
        for TableEntry { header, trailer, .. } in listed {
            self.load_epochs(&header, &Extent::sealed(&trailer));
        }
    }

    /// Whether a listed segment may be missing: other replicas have it, and the log continues after
    /// the segment. Reading from the segment fails until it is fetched.
    fn can_be_fetched(&self, header: &SegmentHeader) -> bool {
        let has_later_file = self.files.range(header.segment + 1..).next().is_some();
        self.superblock.is_replicated() && !self.is_only_copy && has_later_file
    }
}
