//! Creates the file of an election segment (`wal::writer::election`), with the space of the reserve
//! if there is no other. That is a short segment, which lets a new leader store the start of its
//! epoch on a full disk.
//!
//! Crash: may leave an unused segment file, which the next open removes, and a short reserve,
//! which maintenance restores as soon as it fits.

use std::io;

use super::{SegmentPool, UnusedSegment};
use crate::IoFailure;
use crate::format::file_name;
use crate::log::space::Purpose;
use crate::wal::steps::PreparedSegment;

impl SegmentPool {
    /// Prepares an election segment if the active segment is nearly used up, and this replica or
    /// its quorum has no space for an ordinary one. Call it before this replica starts an epoch.
    pub(crate) fn make_space_for_election(&self) {
        let state = self.state.lock();
        let Some(bytes) = state.writer.election_segment_bytes() else { return };
        if state.writer.has_space_for_election() {
            return;
        }
        drop(state);
        if !self.prepare_ordinary_segment() {
            // After a failure, the epoch start uses the last blocks, or reports the full disk.
            let _ = self.prepare_election_segment(bytes);
        }
    }

    /// Tries to prepare an ordinary next segment. Returns whether both this replica and its quorum
    /// have space for it.
    fn prepare_ordinary_segment(&self) -> bool {
        let quorum_can_roll = || self.state.lock().writer.quorum_can_roll();
        if !quorum_can_roll() || self.prepare_segment().is_err_and(|failure| failure.is_full()) {
            return false;
        }
        // A new file may have another length than those of the quorum.
        quorum_can_roll()
    }

    /// Gives the writer a next segment of this length, in place of any other. The disk still counts
    /// as full afterwards.
    pub(crate) fn prepare_election_segment(&self, bytes: u64) -> Result<(), IoFailure> {
        let mut maintenance = self.maintenance.lock_with_timeout()?;
        let mut state = self.state.lock();
        let number = state.writer.next_segment_number();
        // The rename below replaces the file of a prepared segment, so the writer must not begin
        // it meanwhile. After a failure, maintenance hands it back.
        if let Some(other) = state.writer.take_prepared() {
            maintenance.pool.prepared =
                Some(UnusedSegment { number: other.number, bytes: other.bytes });
        }
        drop(state);
        let failed = |error| IoFailure::new("prepare", &file_name(number), error);
        self.health.check_changes_allowed().map_err(|error| failed(io::Error::other(error)))?;
        self.health.reset_stall_timers();

        let claim = self.space.claim(Purpose::Election, bytes);
        let file = claim.create_whole(&file_name(number)).map_err(failed)?;
        file.sync().map_err(failed)?;
        maintenance.pool.prepared = None;
        let file = file.rename().map_err(failed)?;
        self.health.sync_directory().map_err(failed)?;

        let mut state = self.state.lock();
        if state.writer.next_segment_number() == number && !state.writer.has_prepared_segment() {
            // Declare the whole file as written, so that no zeros are written ahead of the appends:
            // they could need more space.
            let written_end = bytes;
            state.writer.handle_prepared(PreparedSegment { number, file, bytes, written_end });
        }
        Ok(())
    }
}
