//! Finds the intact batches in a damaged object. Each batch has its own checksums, and names its
//! log and its position.

use std::ops::Range;

use cairnlog_format::batch::BatchHeader;
use cairnlog_format::packed::unpack_intact_frames;

use crate::manifest::Object;
use crate::store::{OBJECT_BYTES_MAX, Store, StoreError};

/// Every batch begins at a multiple of the smallest block size.
const ALIGNMENT_BYTES: usize = 512;

/// The uncompressed content of an object, with zeros for the frames that cannot be unpacked. It is
/// empty if the object is missing.
pub(crate) fn read_damaged(store: &dyn Store, object: &Object) -> Result<Vec<u8>, StoreError> {
    let Some((stored, _)) = store.get(&object.name())? else { return Ok(Vec::new()) };
    if object.bytes > OBJECT_BYTES_MAX {
        return Ok(stored);
    }
    Ok(unpack_intact_frames(&stored, object.bytes).unwrap_or(stored))
}

/// The intact batches of this log and object, in order, each with its place in `content`.
pub(crate) fn intact_batches(
    content: &[u8],
    object: &Object,
    log_id: u128,
) -> Vec<(BatchHeader, Range<usize>)> {
    let mut batches = Vec::new();
    let mut next_lsn = object.start.lsn;
    let mut offset = 0;
    while offset < content.len() {
        let header = BatchHeader::decode(&content[offset..]).ok().filter(|header| {
            header.log_id == log_id
                && header.segment == object.end.segment
                && header.base_lsn >= next_lsn
                && header.end_lsn() <= object.end.lsn
        });
        let Some(header) = header else {
            offset += ALIGNMENT_BYTES;
            continue;
        };
        let place = offset..offset + header.length as usize;
        offset = place.end;
        if content.get(place.clone()).is_some_and(|batch| header.body_is_whole(batch)) {
            next_lsn = header.end_lsn();
            batches.push((header, place));
        }
    }
    batches
}
