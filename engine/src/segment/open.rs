//! Opens the file of a segment, plain or packed.
//!
//! [`open_segment`] is the one place that knows how a segment is stored. Its callers read the same
//! bytes at the same offsets from both kinds of file.

use std::io;
use std::sync::Arc;

use super::parity::{Parity, RebuiltFile};

use crate::directory::files::read_blocks;
use crate::disk::{Access, Disk, DiskFile};
use crate::format::packed::{PackedHeader, header_places, may_be_packed};
use crate::format::parity::HEADER_BYTES;
use crate::format::segment;
use crate::format::version::MAGIC_SEGMENT;
use crate::segment::packed::PackedFile;

/// Opens the file of a segment. A packed one reads as the plain file that it stands for.
pub(crate) fn open_segment(
    disk: &dyn Disk,
    number: u64,
    access: Access,
) -> io::Result<Arc<dyn DiskFile>> {
    let raw = disk.open(&segment::file_name(number), access)?;
    let Some(start) = parity_in(&*raw)? else { return Ok(raw) };
    if let Some(packed) = PackedFile::open(Arc::clone(&raw)) {
        return Ok(Arc::new(packed));
    }
    // Header or table are damaged.
    let parity = Parity::load(Arc::clone(&raw), start, start).ok();
    let rebuilt = parity.map(|parity| RebuiltFile::new(Arc::clone(&raw), parity));
    Ok(match rebuilt.and_then(|rebuilt| PackedFile::open(Arc::new(rebuilt))) {
        Some(packed) => Arc::new(packed.through(raw)),
        None => raw,
    })
}

/// Where the parity starts in a packed file; `None` for a plain one.
pub(super) fn parity_in(file: &dyn DiskFile) -> io::Result<Option<u64>> {
    let bytes = file.len()?;
    if !may_be_packed(bytes) {
        return Ok(None);
    }
    for at in header_places(bytes) {
        // An unreadable block says as little as a damaged one.
        let block = read_blocks(file, at, HEADER_BYTES).unwrap_or_default();
        if let Ok(header) = PackedHeader::decode(&block) {
            return Ok(Some(header.parity_at));
        }
        // The end of a plain segment may have records with any bytes.
        if block.starts_with(&MAGIC_SEGMENT.to_le_bytes()) {
            break;
        }
    }
    Ok(None)
}
