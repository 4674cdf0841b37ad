//! Opens the file of a segment, plain or packed.
//!
//! The callers of [`open_segment`] read the same bytes at the same offsets from both kinds of file.
//! It examines the medium, and copes with damage. Readers of records try `cache` first.

use std::io;
use std::sync::Arc;

use super::parity::{Parity, RebuiltFile};

use crate::directory::files::read_blocks;
use crate::disk::{Access, Disk, DiskFile};
use crate::format::packed::{PackedHeader, header_offsets, may_be_packed};
use crate::format::parity::HEADER_BYTES;
use crate::format::segment;
use crate::format::version::MAGIC_SEGMENT;
use crate::segment::packed::PackedFile;

/// Opens the file of a segment. Reading a packed file returns the bytes of the uncompressed
/// segment.
pub(crate) fn open_segment(
    disk: &dyn Disk,
    number: u64,
    access: Access,
) -> io::Result<Arc<dyn DiskFile>> {
    let raw = disk.open(&segment::file_name(number), access)?;
    let Some(parity_start) = packed_parity_offset(&*raw)? else { return Ok(raw) };
    if let Some(packed) = PackedFile::open(Arc::clone(&raw)) {
        return Ok(Arc::new(packed));
    }

    // Every copy of the header or of the frame table is damaged, so rebuild them from parity.
    match open_with_parity(&raw, parity_start) {
        Some(packed) => Ok(Arc::new(packed.with_raw_file(raw))),
        // Parity did not help. Return the compressed file as it is: readers will find no valid
        // batch in it, and will report the damage.
        None => Ok(raw),
    }
}

/// Opens a packed file through its parity; `None` if the header and the frame table
/// cannot be rebuilt.
fn open_with_parity(raw: &Arc<dyn DiskFile>, parity_start: u64) -> Option<PackedFile> {
    let parity = Parity::load_embedded(Arc::clone(raw), parity_start).ok()?;
    PackedFile::open(Arc::new(RebuiltFile::new(Arc::clone(raw), parity)))
}

/// The offset of the parity in a packed file; `None` if the file is a plain segment.
pub(super) fn packed_parity_offset(file: &dyn DiskFile) -> io::Result<Option<u64>> {
    let file_bytes = file.len()?;
    if !may_be_packed(file_bytes) {
        return Ok(None);
    }
    for offset in header_offsets(file_bytes) {
        // An unreadable block is treated like a damaged one.
        let block = read_blocks(file, offset, HEADER_BYTES).unwrap_or_default();
        if let Ok(header) = PackedHeader::decode(&block) {
            return Ok(Some(header.parity_at));
        }
        // This is a plain segment. Do not try the remaining offsets, which are at the end of the
        // file: a record there could look like a packed header.
        if block.starts_with(&MAGIC_SEGMENT.to_le_bytes()) {
            break;
        }
    }
    Ok(None)
}
