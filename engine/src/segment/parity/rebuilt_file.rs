//! A read-only view of a damaged segment, which rebuilds damaged units from parity in memory.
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

/// A sealed segment whose damaged units are rebuilt when they are read. Units that cannot be
/// rebuilt are returned as they are, and the reader finds the damage by its checksums.
pub(crate) fn rebuilt(file: Arc<dyn DiskFile>, parity: Parity) -> Arc<dyn DiskFile> {
    match PackedFile::of(&*file) {
        Some(packed) if parity.is_inside() => {
            let raw = RebuiltFile::new(Arc::clone(&packed.raw), parity);
            Arc::new(packed.through(Arc::new(raw)))
        }
        _ => Arc::new(RebuiltFile::new(file, parity)),
    }
}

/// See [`rebuilt`].
#[derive(Debug)]
pub(crate) struct RebuiltFile {
    segment: Arc<dyn DiskFile>,
    parity: Parity,
    /// The slab that was read last.
    slab: Mutex<Option<(usize, Aligned)>>,
}

impl RebuiltFile {
    pub(crate) fn new(segment: Arc<dyn DiskFile>, parity: Parity) -> RebuiltFile {
        RebuiltFile { segment, parity, slab: Mutex::new(None) }
    }

    fn read(&self, bytes: &mut [u8], offset: u64) -> usize {
        let end = self.parity.header.segment_bytes.min(offset + to_u64(bytes.len()));
        let mut at = offset;
        while at < end {
            let slab = to_usize(at / to_u64(SLAB_BYTES));
            let slab_start = to_u64(slab * SLAB_BYTES);
            let stop = end.min(slab_start + to_u64(SLAB_BYTES));
            let mut kept = self.slab.lock();
            if kept.as_ref().is_none_or(|(number, _)| *number != slab) {
                let file = &*self.segment;
                let parity = &self.parity;
                let rebuilt = parity.rebuilt_slab(file, slab);
                let content = rebuilt.unwrap_or_else(|_| (parity.read_slab(file, slab).0, 0)).0;
                *kept = Some((slab, content));
            }
            let (_, content) = kept.as_ref().expect("read above");
            let from = &content[to_usize(at - slab_start)..to_usize(stop - slab_start)];
            bytes[to_usize(at - offset)..to_usize(stop - offset)].copy_from_slice(from);
            at = stop;
        }
        to_usize(end.saturating_sub(offset))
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
