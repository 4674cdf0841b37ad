//! Writes zeros ahead of the appends: to the start of a new segment, and to the active segment as
//! the log advances. The first write to a block also changes metadata of the file system, and the
//! zeros spare the appends that cost. `wal::writer::prewrite` decides where they go.

use std::io;
use std::ops::Range;

use super::SegmentPool;
use crate::disk::{Aligned, DiskFile};
use crate::format::{chunks, to_u64, to_usize};
use crate::log::maintenance::Maintenance;
use crate::wal::steps::Prewrite;
use crate::wal::writer::ZERO_CHUNK_BYTES;

/// A round of maintenance writes at most this many ranges to the active segment, so that its other
/// steps also run while the log keeps pace with the zeros.
const RANGES_PER_ROUND_MAX: usize = 64;

impl SegmentPool {
    /// Writes the zeros that are due in the active segment. The parameter shows that the caller
    /// holds the lock of maintenance, which keeps the segment from being sealed or truncated.
    ///
    /// The zeros are not synced. A sync could consume the error of a concurrent batch, whose own
    /// sync would then succeed.
    pub(in crate::log) fn prewrite_active_segment(&self, _locked: &mut Maintenance) {
        if self.horizon.is_catching_up() {
            // This replica is copying compacted segments. Most of such a file is never written, so
            // zeros would be wasted.
            return;
        }
        for _ in 0..RANGES_PER_ROUND_MAX {
            let mut state = self.state.lock();
            // After the log was closed, another process may own the file.
            let prewrite = if state.closed { None } else { state.writer.start_prewrite() };
            drop(state);
            let Some(Prewrite { file, offsets }) = prewrite else { return };
            let result = write_zeros(&*file, offsets, || Ok(()));
            self.health.reset_maintenance_stall_timer();
            self.state.lock().writer.handle_prewritten(&result);
            self.state.notify_resumed();
        }
    }

    /// Writes zeros to the start of a new segment file of `bytes` bytes. Returns where they end.
    pub(super) fn prewrite_new_segment(
        &self,
        maintenance: &mut Maintenance,
        file: &dyn DiskFile,
        bytes: u64,
    ) -> io::Result<u64> {
        let end = if self.horizon.is_catching_up() {
            0
        } else if self.config.prewrites_segments && !file.is_preallocated() {
            // Only writing claims the space, so that a full disk shows now and not in an append.
            bytes
        } else if self.state.lock().writer.wants_zeros() {
            let block_bytes = u64::from(self.config.block_bytes);
            self.config.prewrite_bytes.min(bytes).next_multiple_of(block_bytes)
        } else {
            0
        };

        write_zeros(file, 0..end, || {
            self.health.reset_stall_timers();
            // Zeroing a large segment takes many seconds, and neither the periodic check for
            // deleted files nor closing the log must wait that long.
            maintenance
                .check_directory_entries(&*self.disk, &self.state, &self.health)
                .map_err(io::Error::other)?;
            if self.threads.is_stopping() {
                return Err(io::Error::other("the log is closed"));
            }
            Ok(())
        })?;
        Ok(end)
    }
}

/// Fills a range with zeros. Calls `before_next_chunk` between two writes, and stops if it fails.
fn write_zeros(
    file: &dyn DiskFile,
    offsets: Range<u64>,
    mut before_next_chunk: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    if offsets.is_empty() {
        return Ok(());
    }
    let bytes = (offsets.end - offsets.start).min(to_u64(ZERO_CHUNK_BYTES));
    let zeros = Aligned::zeroed(to_usize(bytes));
    for (offset, length) in chunks(offsets.clone(), ZERO_CHUNK_BYTES) {
        if offset > offsets.start {
            before_next_chunk()?;
        }
        file.write_at(&zeros[..length], offset)?;
    }
    Ok(())
}
