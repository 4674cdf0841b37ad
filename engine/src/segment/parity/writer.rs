//! Computes and writes the parity of a segment.
//!
//! The caller creates the file, and gives it its final name after [`ParityWriter::finish`].
//!
//! Bounds: one `SlabEncoder`.

use std::io;
use std::sync::Arc;

use super::encoder::{Arithmetic, SlabEncoder};

use crate::Lsn;
use crate::disk::{Aligned, DiskFile};
use crate::format::parity::{HEADER_BYTES, Layout, ParityHeader, UNIT_BYTES, UnitChecksums};
use crate::format::{Digest, SegmentHeader};

/// Computes and writes the parity of a segment that is read from start to end.
pub(crate) struct ParityWriter {
    file: Arc<dyn DiskFile>,
    /// The offset of the parity in `file`: 0 in a separate parity file, and after the data in a
    /// compressed segment.
    start: u64,
    /// Length of the data that the parity protects.
    protected_bytes: u64,
    layout: Layout,
    checksums: UnitChecksums,
    /// The number of the slab that `encoder` works on.
    slab: usize,
    encoder: SlabEncoder,
    arithmetic: Arithmetic,
}

impl ParityWriter {
    /// Creates a writer for the parity of `protected_bytes` bytes of data. The parity goes to the
    /// offset `start` of `file`.
    pub(crate) fn new(file: Arc<dyn DiskFile>, start: u64, protected_bytes: u64) -> ParityWriter {
        let arithmetic = Arithmetic::for_next(protected_bytes);
        let layout = Layout::of(protected_bytes);
        let checksums = UnitChecksums::new(layout);
        let encoder = SlabEncoder::new(arithmetic, layout.data_units(0), layout.parity_units(0));
        ParityWriter {
            file,
            start,
            protected_bytes,
            layout,
            checksums,
            slab: 0,
            encoder,
            arithmetic,
        }
    }

    /// Adds the next complete units. The caller pads the last unit of the segment with zeros.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> io::Result<()> {
        assert!(bytes.len().is_multiple_of(UNIT_BYTES), "units come whole");
        for unit in bytes.chunks_exact(UNIT_BYTES) {
            self.checksums.set_data(self.slab, self.encoder.added_units(), unit);
            self.encoder.add(unit);
            if self.encoder.added_units() == self.layout.data_units(self.slab) {
                self.finish_slab()?;
            }
        }
        Ok(())
    }

    /// Writes the parity units of the current slab, and starts the next slab.
    fn finish_slab(&mut self) -> io::Result<()> {
        let slab = self.slab;
        let layout = self.layout;
        let mut units = Aligned::zeroed(layout.parity_units(slab) * UNIT_BYTES);
        let targets = units.chunks_exact_mut(UNIT_BYTES);
        for (unit, (bytes, target)) in self.encoder.finish().zip(targets).enumerate() {
            self.checksums.set_parity(slab, unit, bytes);
            target.copy_from_slice(bytes);
        }
        self.file.write_at(&units, self.start + layout.parity_offset(slab, 0))?;

        self.slab += 1;
        if self.slab < layout.slabs() {
            let data_units = layout.data_units(self.slab);
            let parity_units = layout.parity_units(self.slab);
            self.encoder = SlabEncoder::new(self.arithmetic, data_units, parity_units);
        }
        Ok(())
    }

    /// Writes both copies of the header and the table of checksums, and syncs the file.
    pub(crate) fn finish(
        &self,
        segment: &SegmentHeader,
        end_lsn: Lsn,
        digest: Digest,
    ) -> io::Result<()> {
        self.write_metadata(|table_checksum| ParityHeader {
            log_id: segment.log_id,
            segment: segment.segment,
            base_lsn: segment.base_lsn,
            end_lsn,
            segment_bytes: self.protected_bytes,
            digest,
            table_checksum,
        })?;
        self.file.sync()
    }

    /// Writes both copies of the table of checksums, and of the header that `header_for` returns
    /// for the checksum of that table. The last block of the parity is written last.
    pub(crate) fn write_metadata(
        &self,
        header_for: impl FnOnce(u32) -> ParityHeader,
    ) -> io::Result<()> {
        assert_eq!(self.slab, self.layout.slabs(), "all of the data was added");
        let mut table = Aligned::zeroed(self.layout.table_bytes());
        let header = header_for(self.checksums.encode(&mut table));
        let mut block = Aligned::zeroed(HEADER_BYTES);
        header.encode(&mut block);

        for (header_at, table_at) in self.layout.copies() {
            self.file.write_at(&table, self.start + table_at)?;
            self.file.write_at(&block, self.start + header_at)?;
        }
        Ok(())
    }
}
