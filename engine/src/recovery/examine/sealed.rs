//! Takes sealed segments from the engine's checkpoint, and derives their unreadable headers.
//!
//! Opens the files of listed segments only if the epochs before them are not known.

use std::io;

use super::Examiner;
use crate::checkpoint::Table;
use crate::directory::files::read_blocks;
use crate::directory::superblock::SuperblockStore;
use crate::disk::{Access, DiskFile};
use crate::epoch_history::EpochHistory;
use crate::format::batch::Kind;
use crate::format::packed::may_be_packed;
use crate::format::{
    BatchHeader, SegmentHeader, Superblock, TableEntry, Trailer, parity, to_usize,
};
use crate::segment::packed::PackedFile;
use crate::segment::parity::open_segment;
use crate::segment::{Extent, Segment};

impl Examiner<'_> {
    /// Takes the listed segments without opening their files, up to the first whose file is missing
    /// or has another length. The remaining ones are examined one by one. A replica also takes a
    /// missing segment, if it can fetch it from others.
    pub(super) fn take_table(&mut self, table: Table) {
        let first = self.superblock.first_segment;
        let has_packed = SuperblockStore::read_needs(self.disk).packing;
        // Opening each of many packed files would take long. A plain one that was cut short has its
        // parity beside it.
        let is_packed = |number| {
            let beside = self.disk.open(&parity::file_name(number), Access::Read);
            beside.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
                || open_segment(self.disk, number, Access::Read)
                    .is_ok_and(|file| PackedFile::of(&*file).is_some())
        };
        for entry in table.entries.into_iter().skip_while(|entry| entry.header.segment < first) {
            let header = &entry.header;
            let bytes = self.files.get(&header.segment).copied().unwrap_or_default();
            let is_there = bytes == header.segment_bytes
                || has_packed && may_be_packed(bytes) && is_packed(header.segment);
            // A table that starts after the first segment of the log does not describe this log.
            if header.segment != first + self.found.segments_listed {
                break;
            }
            let is_void = self.superblock.cut.voids_trailer(&entry.trailer);
            if !(is_there || self.others_have(header)) || is_void || !self.continues_in(header) {
                break;
            }
            if !is_there {
                let note =
                    "the file is missing or too short; fetch the segment from another replica";
                self.found.notes.push(format!("segment {}: {note}", header.segment));
            }
            // A missing file counts as a plain one.
            let file_bytes = if is_there { bytes } else { header.segment_bytes };
            self.take_sealed(entry, file_bytes);
            self.found.segments_listed += 1;
        }
        let end_segment = first + self.found.segments_listed;
        let Superblock { cut, first_epoch, .. } = *self.superblock;
        self.found.epochs =
            EpochHistory::of_table(first_epoch, table.epochs, first..end_segment, cut);
        self.find_older_epochs();
        self.found.epochs.trim(self.superblock.first_lsn, first);
    }

    /// A table lists no epochs before an epoch start that was unreadable when the table was
    /// written. It may be readable again, and replicas need a common epoch to compare their logs.
    /// If many epochs are known, a common one is among them.
    fn find_older_epochs(&mut self) {
        let Superblock { cut, first_epoch, first_lsn, .. } = *self.superblock;
        if !self.found.epochs.may_have_older(first_lsn) {
            return;
        }
        self.found.epochs = EpochHistory::of_table(first_epoch, Vec::new(), 0..0, cut);
        let listed: Vec<_> = self.found.segments.iter().filter_map(Segment::table_entry).collect();
        for TableEntry { header, trailer, .. } in listed {
            self.find_epochs(&header, &Extent::sealed(&trailer));
        }
    }

    /// Whether a listed segment may be missing: other replicas have it, and the log continues after
    /// the segment. Reading from the segment fails until it is fetched.
    fn others_have(&self, header: &SegmentHeader) -> bool {
        let goes_on = self.files.range(header.segment + 1..).next().is_some();
        self.superblock.promised_to.node != 0 && !self.is_only_copy && goes_on
    }

    /// The header that a segment must have had, and whether all of it is certain. Epoch and time
    /// are those of the first batch if it has records, because both are written together. If the
    /// segment starts with an epoch start, another leader may have created it. For the oldest
    /// segment, only the first batch knows the previous checksum.
    pub(super) fn header_from(
        &self,
        trailer: &Trailer,
        bytes: u64,
        file: &dyn DiskFile,
    ) -> io::Result<(SegmentHeader, bool)> {
        let end = &self.found.end;
        let is_first = self.found.segments.is_empty();
        let block_bytes = u64::from(self.superblock.block_bytes);
        // An unreadable batch counts as a missing one.
        let block = read_blocks(file, block_bytes, to_usize(block_bytes)).unwrap_or_default();
        let first = BatchHeader::decode(&block).ok().filter(|first| {
            (first.log_id, first.segment, first.offset, first.base_lsn)
                == (trailer.log_id, trailer.segment, block_bytes, trailer.base_lsn)
        });
        let prev_checksum = match &first {
            Some(first) if is_first => first.prev_checksum,
            _ => end.checksum.unwrap_or_default(),
        };
        let told = first.filter(|first| first.kind == Kind::Records);
        let (epoch, time_ms) = told
            .as_ref()
            .map_or((trailer.last_epoch, trailer.first_time_ms), |told| (told.epoch, told.time_ms));
        let Trailer { segment, base_lsn, .. } = *trailer;
        let known = end.segment_header(bytes);
        let header = SegmentHeader { segment, base_lsn, epoch, time_ms, prev_checksum, ..known };
        Ok((header, told.is_some() && !is_first))
    }
}
