//! A read-only view of a damaged segment, which rebuilds damaged units from parity in memory.
//!
//! The view lets readers continue before the file itself is repaired.
//!
//! Bounds: one slab (4 MiB).

use std::any::Any;
use std::io;
use std::sync::Arc;

use super::{Parity, SLAB_BYTES};

use crate::disk::{Aligned, DiskFile};
use crate::format::{to_u64, to_usize};
use crate::segment::packed::PackedFile;
use crate::sync::plain::Mutex;

/// A view of a sealed segment whose damaged units are rebuilt when they are read. Units that cannot
/// be rebuilt are returned as they are, and the reader then detects the damage through the batch
/// checksums.
pub(crate) fn rebuilt(file: Arc<dyn DiskFile>, parity: Parity) -> Arc<dyn DiskFile> {
    match PackedFile::of(&*file) {
        Some(packed) if parity.is_embedded() => {
            // Embedded parity covers the compressed bytes, so rebuild first, then decompress.
            let raw = RebuiltFile::new(Arc::clone(packed.raw()), parity);
            Arc::new(packed.with_raw_file(Arc::new(raw)))
        }
        _ => Arc::new(RebuiltFile::new(file, parity)),
    }
}

/// A file that is read slab by slab, with the help of the parity that protects it.
#[derive(Debug)]
pub(crate) struct RebuiltFile {
    segment: Arc<dyn DiskFile>,
    parity: Parity,
    /// The slab that was read last.
    cache: Mutex<Option<CachedSlab>>,
}

#[derive(Debug)]
struct CachedSlab {
    number: usize,
    bytes: Aligned,
}

impl RebuiltFile {
    pub(crate) fn new(segment: Arc<dyn DiskFile>, parity: Parity) -> RebuiltFile {
        RebuiltFile { segment, parity, cache: Mutex::new(None) }
    }

    /// Fills `bytes` from `offset` on, and returns the number of bytes read, which is smaller only
    /// at the end of the file.
    fn read(&self, bytes: &mut [u8], offset: u64) -> usize {
        let end = self.parity.header.segment_bytes.min(offset + to_u64(bytes.len()));
        let mut from = offset;
        while from < end {
            let number = to_usize(from / to_u64(SLAB_BYTES));
            let slab_start = to_u64(number * SLAB_BYTES);
            let to = end.min(slab_start + to_u64(SLAB_BYTES));

            let mut cache = self.cache.lock();
            let slab = match &mut *cache {
                Some(slab) if slab.number == number => slab,
                stale_entry => stale_entry.insert(self.load_slab(number)),
            };
            let source = &slab.bytes[to_usize(from - slab_start)..to_usize(to - slab_start)];
            bytes[to_usize(from - offset)..to_usize(to - offset)].copy_from_slice(source);
            from = to;
        }
        to_usize(end.saturating_sub(offset))
    }

    /// Reads a slab: rebuilt if that is possible, and otherwise as it is on disk.
    fn load_slab(&self, number: usize) -> CachedSlab {
        let slab = match self.parity.rebuilt_slab(&*self.segment, number) {
            Ok(slab) => slab,
            Err(_) => self.parity.read_slab(&*self.segment, number),
        };
        CachedSlab { number, bytes: slab.bytes }
    }
}

impl DiskFile for RebuiltFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.parity.header.segment_bytes)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        Ok(self.read(bytes, offset))
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        Ok(self.read(bytes, offset))
    }

    fn direct_block_bytes(&self) -> usize {
        self.segment.direct_block_bytes()
    }
}
