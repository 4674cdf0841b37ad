//! Reads the two ends of a segment file: its header and its trailer.
//!
//! If either is damaged, both are rebuilt from parity. Without parity, a damaged header is derived
//! from the trailer. This module changes nothing on disk.

use std::io;
use std::sync::Arc;

use super::{Examiner, read_header, read_trailer};
use crate::Fault;
use crate::directory::files::read_blocks;
use crate::disk::DiskFile;
use crate::error::{if_readable, is_file_content_error};
use crate::format::batch::Kind;
use crate::format::{BatchHeader, SegmentHeader, Trailer, segment_bytes_are_possible, to_usize};
use crate::segment::parity::{Parity, rebuilt};

/// The header and the trailer of a segment of this log.
pub(super) struct Ends {
    pub(super) header: SegmentHeader,
    pub(super) header_source: HeaderSource,
    /// `None` if the segment is not sealed, or if its trailer is damaged, or discarded by an
    /// unfinished truncation.
    pub(super) trailer: Option<Trailer>,
}

/// Where the header of a segment comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderSource {
    /// It was read from the file, or rebuilt from parity.
    Stored,
    /// It was derived from the trailer, the first batch and the previous segment, and is exact.
    Derived,
    /// It was derived, but some fields may differ from those of the lost header.
    Estimated,
}

impl Examiner<'_> {
    /// Reads the header and trailer of the segment `number`, which is `plain_bytes` long when
    /// uncompressed. The inner error says why the file is not a started segment of this log.
    pub(super) fn read_ends(
        &mut self,
        number: u64,
        plain_bytes: u64,
        file: &Arc<dyn DiskFile>,
    ) -> io::Result<Result<Ends, Fault>> {
        let block_bytes = self.superblock.block_bytes;
        let mut header_error = None;
        let mut header = match read_header(&**file, block_bytes) {
            Err(error) if is_file_content_error(&error) => {
                header_error = Some(error);
                Err(Fault::Unreadable)
            }
            other => other?,
        };
        let mut trailer = if_readable(read_trailer(&**file, plain_bytes, block_bytes))?.flatten();

        if (header.is_err() || trailer.is_none())
            && let Some(rebuilt) = self.rebuild_from_parity(number, plain_bytes, file)
        {
            header = read_header(&*rebuilt, block_bytes)?;
            trailer = read_trailer(&*rebuilt, plain_bytes, block_bytes)?;
            self.found
                .notes
                .push(format!("segment {number} is corrupt, and was rebuilt from parity"));
        }

        let log_id = self.superblock.log_id;
        let trailer = trailer.filter(|t| {
            t.log_id == log_id && t.segment == number && !self.superblock.cut.voids_trailer(t)
        });
        let fault = match header {
            Ok(header) if header.log_id != log_id => Fault::ForeignLog,
            Ok(header) if header.segment != number => Fault::Misplaced,
            Ok(header) if header.segment_bytes != plain_bytes => {
                let expected = header.segment_bytes;
                self.found.notes.push(format!(
                    "segment {number}: the file has {plain_bytes} bytes, but should have {expected}"
                ));
                if plain_bytes < expected { Fault::Short } else { Fault::Long }
            }
            Ok(header) => {
                return Ok(Ok(Ends { header, header_source: HeaderSource::Stored, trailer }));
            }
            Err(fault @ Fault::Version(_)) => return Ok(Err(fault)),
            Err(fault) => fault,
        };

        if let Some(trailer) = trailer {
            if !segment_bytes_are_possible(plain_bytes, block_bytes) {
                return Ok(Err(fault));
            }
            return Ok(Ok(self.derive_header(trailer, plain_bytes, &**file)));
        }
        // If the header is unreadable, check the block of the first batch. If that block has only
        // zeros, the segment was never started, and the read error is harmless.
        match header_error {
            Some(error) if !self.is_blank(&**file, block_bytes.into()) => Err(error),
            _ => Ok(Err(fault)),
        }
    }

    /// Returns a view of the segment in which damage is rebuilt from parity. Returns `None` without
    /// parity, or if the result has no valid trailer: only sealed segments have parity.
    fn rebuild_from_parity(
        &self,
        number: u64,
        plain_bytes: u64,
        file: &Arc<dyn DiskFile>,
    ) -> Option<Arc<dyn DiskFile>> {
        let parity = Parity::open(self.disk, self.superblock.log_id, number, plain_bytes).ok()?;
        let rebuilt = rebuilt(Arc::clone(file), parity);
        let trailer = read_trailer(&*rebuilt, plain_bytes, self.superblock.block_bytes).ok()??;
        let is_own = trailer.segment == number && trailer.log_id == self.superblock.log_id;
        (is_own && !self.superblock.cut.voids_trailer(&trailer)).then_some(rebuilt)
    }

    /// Derives the header that the segment with this trailer must have had.
    fn derive_header(&self, trailer: Trailer, plain_bytes: u64, file: &dyn DiskFile) -> Ends {
        let mut header = SegmentHeader {
            segment: trailer.segment,
            base_lsn: trailer.base_lsn,
            epoch: trailer.last_epoch,
            time_ms: trailer.first_time_ms,
            ..self.found.end.segment_header(plain_bytes)
        };
        let mut header_source = HeaderSource::Estimated;

        if let Some(first) = self.first_batch(&trailer, file) {
            let is_oldest_segment = self.found.segments.is_empty();
            if is_oldest_segment {
                // There is no previous segment to take this checksum from.
                header.prev_checksum = first.prev_checksum;
            }
            // If the first batch holds records, the header was written together with it, and has
            // the same epoch and time. If the first batch opens a new epoch instead, another leader
            // may have written the header.
            if first.kind == Kind::Records {
                header.epoch = first.epoch;
                header.time_ms = first.time_ms;
                if !is_oldest_segment {
                    header_source = HeaderSource::Derived;
                }
            }
        }
        Ends { header, header_source, trailer: Some(trailer) }
    }

    /// The first batch of the segment with this trailer; `None` if it is damaged or unreadable.
    fn first_batch(&self, trailer: &Trailer, file: &dyn DiskFile) -> Option<BatchHeader> {
        let block_bytes = u64::from(self.superblock.block_bytes);
        let block = read_blocks(file, block_bytes, to_usize(block_bytes)).ok()?;
        let batch = BatchHeader::decode(&block).ok()?;
        let is_first = batch.log_id == trailer.log_id
            && batch.segment == trailer.segment
            && batch.offset == block_bytes
            && batch.base_lsn == trailer.base_lsn;
        is_first.then_some(batch)
    }
}
