//! What compaction does for the repair of a segment with the batches of another replica: it
//! advances the horizon to that of these batches, and says which of their records are alive.

use std::io::{self, BufReader};

use super::Compactor;
use super::round::{Purpose, Round, read_living};
use super::status::CompactionWait;
use crate::Lsn;
use crate::checkpoint::CheckpointReader;
use crate::format::checkpoint::Kind;
use crate::format::living::LivingRecords;
use crate::log::shared::LogShared;
use crate::streams::living::LivingStreams;

impl Compactor {
    /// The LSN that the horizon has to reach for a repair, once that LSN is committed here.
    pub(super) fn pending_repair(&self) -> Option<Lsn> {
        self.shared.requested_horizon().filter(|lsn| *lsn <= self.committed_lsn())
    }

    /// The round that only advances the horizon, to the oldest checkpoint from `lsn_min` on.
    pub(super) fn plan_repair(&self, lsn_min: Lsn) -> Result<Round, CompactionWait> {
        let lsn = self.usable_checkpoints().into_iter().rfind(|lsn| *lsn >= lsn_min);
        let living = read_living(&self.shared, lsn.ok_or(CompactionWait::Checkpoint)?)?;
        Ok(Round::new(Purpose::Repair, living, Vec::new()))
    }
}

/// The LSN from which the log can be replayed up to `end_lsn` without meeting a damaged segment.
pub(super) fn end_of_damage(shared: &LogShared, end_lsn: Lsn) -> Lsn {
    let damage = shared.scrub.damage();
    let damaged = damage.iter().filter_map(|damage| shared.segments.get(damage.segment));
    let before_end = damaged.filter(|segment| segment.header.base_lsn < end_lsn);
    let ends = before_end.map(|segment| segment.extent().end_lsn.min(end_lsn));
    ends.max().unwrap_or(Lsn::NONE)
}

/// The records that are alive in the checkpoint at the horizon.
pub(super) fn living_at_horizon(shared: &LogShared) -> io::Result<LivingRecords> {
    let lsn = shared.horizon_lsn();
    let reader = CheckpointReader::open(&*shared.disk, Kind::State, lsn, shared.log_id)?;
    match LivingStreams::read(&mut BufReader::new(reader))? {
        Some(living) if living.records.horizon_lsn() == lsn => Ok(living.records),
        _ => Err(io::Error::other(format!(
            "the checkpoint at LSN {lsn} does not say which records are alive"
        ))),
    }
}
