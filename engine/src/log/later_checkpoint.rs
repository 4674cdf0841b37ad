//! Lets a replica with a full disk free space by a *later checkpoint*: one that it has fetched from
//! another replica, at an LSN beyond the end of its own log.
//!
//! A full replica cannot store the records before the deletion that would free it. The later
//! checkpoint has that deletion, and only committed records. So what is dead in it is dead for
//! every future leader, and this replica may remove it.
//!
//! Bounds: the disk has no space, so up to three checkpoints are in memory: the newest one, the one
//! that a round of compaction is using, and one that is arriving.
//! Crash: nothing is stored. The replica fetches another one.

use std::fmt;

use super::shared::LogShared;
use crate::Lsn;
use crate::sync::Arc;
use crate::sync::plain::Mutex;

/// The shortest pause between two later checkpoints. Another replica may have to write each one.
const PAUSE_MS_MIN: u64 = 2000;
/// The pause grows with the checkpoint, so that the transfers average at most 1 MB/s.
const BYTES_PER_PAUSE_MS: u64 = 1000;

/// What a later checkpoint allows this replica to drop or compact.
pub(crate) struct LaterCheckpoint {
    pub(crate) lsn: Lsn,
    /// No stream and no consumer needs the records before this LSN.
    pub(crate) needed_lsn: Lsn,
    /// The position of the slowest consumer of the whole log, or [`Lsn::MAX`] if there is none.
    pub(crate) consumed_lsn: Lsn,
    /// The length of the live records, without compression.
    pub(crate) live_bytes: u64,
    /// The length of this replica's segments when the checkpoint arrived.
    pub(crate) segment_bytes: u64,
    /// The bytes of the checkpoint. `None` if compaction is off in it.
    pub(crate) content: Option<Vec<u8>>,
}

impl fmt::Debug for LaterCheckpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LaterCheckpoint").field("lsn", &self.lsn).finish_non_exhaustive()
    }
}

/// The newest later checkpoint, and the request for the next one. The parameter `log` of its
/// methods is the log that owns it.
#[derive(Debug, Default)]
pub(crate) struct LaterCheckpoints(Mutex<Slot>);

#[derive(Debug, Default)]
struct Slot {
    newest: Option<Arc<LaterCheckpoint>>,
    /// The LSN of the last received checkpoint, usable or not.
    received_lsn: Lsn,
    /// The LSN that the next one has to reach. It does not follow a growing log, because no
    /// checkpoint would ever be new enough.
    wanted_lsn: Lsn,
    /// When the next one may be requested, on the clock of `Disk::elapsed_ms`.
    next_request_ms: u64,
}

impl LaterCheckpoints {
    /// The LSN that the next checkpoint has to reach; `None` if none is due.
    pub(crate) fn wanted_lsn(&self, log: &LogShared, leader_commit_lsn: Lsn) -> Option<Lsn> {
        if !log.superblock.has_streams() || !log.space.is_full() {
            return None;
        }
        let lsn_min = log.reads.progress().durable_lsn().next().max(log.horizon.lsn());
        let now_ms = log.disk.elapsed_ms();
        let mut slot = self.0.lock();
        let lsn_min = lsn_min.max(slot.received_lsn.next());
        if now_ms < slot.next_request_ms || leader_commit_lsn < lsn_min {
            return None;
        }
        if slot.wanted_lsn < lsn_min {
            slot.wanted_lsn = leader_commit_lsn;
        }
        Some(slot.wanted_lsn)
    }

    /// Notes that a checkpoint of `bytes` has arrived, which delays the next request.
    pub(crate) fn handle_received(&self, log: &LogShared, lsn: Lsn, bytes: u64) {
        let now_ms = log.disk.elapsed_ms();
        let mut slot = self.0.lock();
        slot.received_lsn = lsn;
        slot.next_request_ms = now_ms + PAUSE_MS_MIN + bytes / BYTES_PER_PAUSE_MS;
    }

    pub(crate) fn set(&self, checkpoint: LaterCheckpoint) {
        self.0.lock().newest = Some(Arc::new(checkpoint));
    }

    /// The checkpoint by which the log may free space now: only while the disk is full. Forgets one
    /// that the log has reached.
    pub(crate) fn usable(&self, log: &LogShared) -> Option<Arc<LaterCheckpoint>> {
        let durable_lsn = log.reads.progress().durable_lsn();
        let is_full = log.space.is_full();
        let mut slot = self.0.lock();
        slot.newest.take_if(|newest| newest.lsn <= durable_lsn);
        if is_full { slot.newest.clone() } else { None }
    }
}
