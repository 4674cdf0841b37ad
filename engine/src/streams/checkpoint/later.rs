//! Lets a follower with a full disk fetch a checkpoint from beyond the end of its own log. That
//! "later checkpoint" shows deletions which the follower has no space to store, so it can free
//! space by it: see `log::later_checkpoint`. The caller moves the bytes.

use std::io;

use crate::Lsn;
use crate::format::to_u64;
use crate::log::later_checkpoint::LaterCheckpoint;
use crate::replica::{Replica, WantedCheckpoint};
use crate::streams::compaction::live::LivingStreams;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::StreamTable;

impl ReplicaStreams {
    /// The checkpoint that may free the disk of a follower that cannot store the next records, if
    /// one is due. Get it from another replica with [`Replica::checkpoint_for`]. Does not wait for
    /// the disk.
    #[must_use]
    pub fn wanted_later_checkpoint(
        replica: &Replica,
        leader_commit_lsn: Lsn,
    ) -> Option<WantedCheckpoint> {
        let shared = replica.log().shared();
        let lsn_min = shared.later_checkpoints.wanted_lsn(shared, leader_commit_lsn)?;
        // Ask for no checkpoint beyond the leader's commit LSN. If that leader is deposed, it may
        // still send records that contradict a newer checkpoint.
        Some(WantedCheckpoint { lsn_min, lsn_max: leader_commit_lsn, must_be_horizon: false })
    }

    /// Accepts the content of that checkpoint. While the disk is full,
    /// [`ReplicaStreams::drop_dead`] then frees the space of what is dead in it.
    ///
    /// # Errors
    /// The content is damaged, or needs a newer version.
    pub fn accept_later_checkpoint(
        replica: &Replica,
        lsn: Lsn,
        content: Vec<u8>,
    ) -> io::Result<()> {
        let shared = replica.log().shared();
        shared.later_checkpoints.handle_received(shared, lsn, to_u64(content.len()));
        let live = LivingStreams::read(&mut content.as_slice())?;
        let Some(live) = live.filter(|live| live.records.horizon_lsn() == lsn) else {
            return Ok(());
        };
        let first_lsn = replica.log().first_lsn();
        let needed_lsn = StreamTable::needed_lsn(&mut content.as_slice(), first_lsn, true)?;
        shared.later_checkpoints.set(LaterCheckpoint {
            lsn,
            needed_lsn: needed_lsn.min(live.consumed_lsn),
            consumed_lsn: live.consumed_lsn,
            live_bytes: live.bytes,
            segment_bytes: shared.reads.segments().bytes(),
            content: live.is_compaction_on.then_some(content),
        });
        Ok(())
    }
}
