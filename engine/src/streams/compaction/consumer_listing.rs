//! Caches the position of the slowest consumer for one round of compaction, among those that store
//! their position in a file. Listing these files reads the whole directory, so it takes time in
//! proportion to the number of segments.
//!
//! A consumer that appears or moves back is noticed only by the next listing. That is harmless
//! while the round only reads a segment, so it lists them again only before a rewrite
//! (COMPACTION-3).

use std::io;

use crate::Lsn;
use crate::directory::consumer_files;
use crate::log::shared::LogShared;

#[derive(Debug, Default)]
pub(super) struct ConsumerListing {
    /// All consumers had read up to this LSN. 0 without a listing.
    consumed_lsn: Lsn,
}

impl ConsumerListing {
    /// The position of the slowest consumer in the last listing, if there was a listing.
    pub(super) fn consumed_lsn(&self) -> Option<Lsn> {
        (self.consumed_lsn != Lsn::NONE).then_some(self.consumed_lsn)
    }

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
        let truncations = shared.maintenance.lock().superblock.current().truncations;
        let slowest = consumer_files::slowest(&*shared.disk, shared.log_id, &truncations)?;
        self.consumed_lsn = slowest.as_ref().map_or(Lsn::MAX, |(_, next_lsn)| *next_lsn);
        Ok(match slowest {
            Some((name, next_lsn)) if next_lsn < lsn => Some(name),
            _ => None,
        })
    }
}
