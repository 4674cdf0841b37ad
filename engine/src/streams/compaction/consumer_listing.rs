//! Lets a round use one listing of the consumers' files for many segments. A listing takes time in
//! proportion to the number of segments, because it reads the whole directory.
//!
//! A consumer that appears or moves back is noticed by the next listing. Reading a segment harms
//! no consumer, so only a rewrite needs a recent one.

use std::io;

use crate::Lsn;
use crate::directory::consumer_files;
use crate::format::to_u64;
use crate::log::shared::LogShared;

/// A listing is recent for one millisecond for each of this many segments, and at most for
/// [`RECENT_MS_MAX`]. So a short log is listed before each rewrite.
const SEGMENTS_PER_RECENT_MS: u64 = 16;
const RECENT_MS_MAX: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct ConsumerListing {
    /// All consumers had read up to this LSN. 0 without a listing.
    consumed_lsn: Lsn,
    /// When the listing began, on the clock of `Disk::elapsed_ms`.
    listed_ms: u64,
}

impl ConsumerListing {
    /// The name of a consumer that has not read up to `lsn`. Lists the consumers, unless all had
    /// passed that LSN in the last listing.
    pub(super) fn consumer_before(
        &mut self,
        shared: &LogShared,
        lsn: Lsn,
    ) -> io::Result<Option<String>> {
        if lsn <= self.consumed_lsn {
            return Ok(None);
        }
        let listed_ms = shared.disk.elapsed_ms();
        let truncations = shared.lock_maintenance().superblock.current().truncations;
        let slowest = consumer_files::slowest(&*shared.disk, shared.log_id, &truncations)?;
        let consumed_lsn = slowest.as_ref().map_or(Lsn::MAX, |(_, next_lsn)| *next_lsn);
        *self = ConsumerListing { consumed_lsn, listed_ms };
        Ok(match slowest {
            Some((name, next_lsn)) if next_lsn < lsn => Some(name),
            _ => None,
        })
    }

    pub(super) fn forget_unless_recent(&mut self, shared: &LogShared) {
        let recent_ms = (to_u64(shared.segments.len()) / SEGMENTS_PER_RECENT_MS).min(RECENT_MS_MAX);
        if shared.disk.elapsed_ms() >= self.listed_ms + recent_ms {
            self.consumed_lsn = Lsn::NONE;
        }
    }
}
