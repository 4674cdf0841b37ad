//! Writes, verifies and uses the parity of a checkpoint, from which damaged blocks are rebuilt. It
//! has the format of a segment's parity, and follows the last chunk in the checkpoint's own file.
//! Versions without this parity ignore those bytes.
//!
//! Invariant CHECKPOINT-PARITY-1. Parity can reproduce the names of streams, so it has no file of
//! its own: any version that erases a checkpoint erases its parity. Test:
//! `an_erasure_by_the_last_release_leaves_no_parity`.
//!
//! Bounds: as for the parity of a segment. A checkpoint above [`DATA_BYTES_MAX`] has no parity.

use std::io;
use std::sync::Arc;

use crate::Fault;
use crate::directory::files::read_blocks;
use crate::disk::{Aligned, DiskFile};
use crate::format::checkpoint::{HEADER_BYTES, PIECE_BYTES};
use crate::format::parity::{DATA_BYTES_MAX, Layout, ParityHeader, UNIT_BYTES};
use crate::format::{CheckpointHeader, Digest, to_u64, to_usize};
use crate::segment::parity::{Parity, ParityWriter, RebuiltFile};

/// What a checkpoint file has against corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    /// Corruption is only detected.
    Checksums,
    /// Corrupt blocks can be rebuilt.
    Parity,
}

/// Adds the parity to a file that has its header and all chunks. The caller syncs the file.
pub(super) fn append(file: &Arc<dyn DiskFile>, header: &CheckpointHeader) -> io::Result<()> {
    let start = header.file_bytes();
    if start > DATA_BYTES_MAX {
        return Ok(());
    }
    let mut writer = ParityWriter::new(Arc::clone(file), start, start);
    let mut buffer = Aligned::zeroed(PIECE_BYTES);
    for offset in (0..start).step_by(PIECE_BYTES) {
        let bytes = to_usize((start - offset).min(to_u64(PIECE_BYTES)));
        if file.read_direct_at(&mut buffer, offset)? < bytes {
            return Err(Fault::Short.into());
        }
        writer.add(&buffer[..bytes])?;
    }
    writer.write_metadata(|table_checksum| ParityHeader {
        log_id: header.log_id,
        segment: header.lsn.get(),
        base_lsn: header.lsn,
        end_lsn: header.lsn,
        segment_bytes: start,
        digest: Digest::default(),
        table_checksum,
    })
}

/// Whether a file has the length of one with parity. A full disk can leave incomplete parity, which
/// counts as none.
pub(super) fn is_present(file: &dyn DiskFile, header: &CheckpointHeader) -> io::Result<bool> {
    let start = header.file_bytes();
    Ok(start <= DATA_BYTES_MAX && file.len()? >= length_with_parity(start))
}

/// Verifies the parity of a file, if it has any.
pub(super) fn check(file: &Arc<dyn DiskFile>, header: &CheckpointHeader) -> io::Result<Protection> {
    if !is_present(&**file, header)? {
        return Ok(Protection::Checksums);
    }
    if !Parity::load_embedded(Arc::clone(file), header.file_bytes())?.is_intact() {
        return Err(Fault::Checksum.into());
    }
    Ok(Protection::Parity)
}

/// A view of a file in which corrupt blocks are rebuilt. `None` if the file has no usable parity.
pub(super) fn rebuilt(file: &Arc<dyn DiskFile>) -> Option<Arc<dyn DiskFile>> {
    let block = read_blocks(&**file, 0, HEADER_BYTES).unwrap_or_default();
    let file_bytes = file.len().ok()?;
    let start = match CheckpointHeader::decode(&block) {
        Ok(header) => header.file_bytes(),
        Err(_) => start_in_file_of(file_bytes)?,
    };
    if start > DATA_BYTES_MAX || start >= file_bytes {
        return None;
    }
    let parity = Parity::load_embedded(Arc::clone(file), start).ok()?;
    Some(Arc::new(RebuiltFile::new(Arc::clone(file), parity)))
}

/// The length of a file whose parity begins at `start`.
fn length_with_parity(start: u64) -> u64 {
    start + Layout::of(start).file_bytes()
}

/// Where the parity begins in a file of this length.
fn start_in_file_of(file_bytes: u64) -> Option<u64> {
    let start_max = file_bytes.min(DATA_BYTES_MAX);
    // The parity is at most as long as that for the whole file.
    let start_min = file_bytes.saturating_sub(Layout::of(start_max).file_bytes());
    let mut starts = (start_min.max(to_u64(HEADER_BYTES))..=start_max).step_by(UNIT_BYTES);
    starts.find(|start| length_with_parity(*start) == file_bytes)
}
