//! Detects that the replica of this node no longer follows its leader, although the node runs: its
//! disk is full or hangs, or its tables cannot be loaded. Also detects that it follows too slowly.
//!
//! Invariants
//!  FOLLOWING-1. Such a replica serves no reads of streams, because it learns neither of new
//!      records nor of deletions. Test: `live_readers_leave_a_full_follower` in cli/tests.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::wire::request::Visibility;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::visibility::visible_lsn;
use crate::driver::event::Event;
use crate::driver::handle::Handle;
use crate::driver::storage::Storage;
use crate::node::Log;

/// A replica that lacks committed records is stuck if it gets none of them for this long.
pub(super) const STUCK_AFTER: Duration = Duration::from_secs(1);
/// A replica lags if it still lacks records that were committed this long ago. By then its leader
/// counts it as out of sync, so readers that move to the leader are not sent back.
const LAGS_AFTER: Duration = Duration::from_secs(2);

/// Watches how the replica of one log keeps up with the commits of its leader.
pub(crate) struct Following {
    storage: Arc<Storage>,
    handle: Handle,
    progress: Mutex<Progress>,
}

/// The decisions of [`Following`], without a clock.
#[derive(Debug, Default)]
struct Progress {
    /// The last commit LSN that a leader has reported to the readers of this node. It can be newer
    /// than the event loop's, which ignores a new leader if the disk cannot store the promise to
    /// follow it.
    reported_lsn: Lsn,
    /// For `is_stuck`: where the replica stands still, and since when.
    lag: Option<Lag>,
    /// For `lags`: the commit that the replica has to reach next, and since when.
    awaited: Option<AwaitedCommit>,
}

/// A commit LSN of the leader that the replica has not reached yet.
#[derive(Clone, Copy, Debug)]
struct AwaitedCommit {
    lsn: Lsn,
    since: Instant,
}

/// A commit LSN of the replica that is behind the leader's.
#[derive(Clone, Copy, Debug)]
struct Lag {
    committed_lsn: Lsn,
    since: Instant,
}

impl Progress {
    fn is_stuck(&mut self, committed_lsn: Lsn, leader_lsn: Lsn, now: Instant) -> bool {
        if committed_lsn >= leader_lsn.max(self.reported_lsn) {
            self.lag = None;
            return false;
        }
        self.lag.take_if(|lag| lag.committed_lsn != committed_lsn);
        let lag = self.lag.get_or_insert(Lag { committed_lsn, since: now });
        now.duration_since(lag.since) >= STUCK_AFTER
    }

    fn lags(&mut self, committed_lsn: Lsn, leader_lsn: Lsn, now: Instant) -> bool {
        let lsn = leader_lsn.max(self.reported_lsn);
        self.awaited.take_if(|awaited| committed_lsn >= awaited.lsn.min(lsn));
        if committed_lsn >= lsn {
            return false;
        }
        let awaited = self.awaited.get_or_insert(AwaitedCommit { lsn, since: now });
        now.duration_since(awaited.since) >= LAGS_AFTER
    }
}

impl Following {
    pub(in crate::node) fn new(storage: Arc<Storage>, handle: Handle) -> Following {
        Following { storage, handle, progress: Mutex::default() }
    }

    /// Notifies a follower that the leader of `epoch` has committed the records before `lsn`.
    pub(crate) fn report_leader_commit(&self, leader: NodeId, epoch: Epoch, lsn: Lsn) {
        self.progress.lock().reported_lsn = lsn;
        self.handle.send(Event::LeaderCommitted { leader, epoch, commit_lsn: lsn });
    }

    fn is_stuck(&self) -> bool {
        let leader_lsn = self.leader_commit_lsn();
        let committed_lsn = visible_lsn(self.storage.replica(), Visibility::Committed);
        self.progress.lock().is_stuck(committed_lsn, leader_lsn, Instant::now())
    }

    fn lags(&self) -> bool {
        let leader_lsn = self.leader_commit_lsn();
        let committed_lsn = visible_lsn(self.storage.replica(), Visibility::Committed);
        self.progress.lock().lags(committed_lsn, leader_lsn, Instant::now())
    }

    fn leader_commit_lsn(&self) -> Lsn {
        self.handle.ack_progress().borrow().leader_commit_lsn.unwrap_or(Lsn::NONE)
    }
}

impl Log {
    /// Whether readers should use another node, because this follower makes no progress.
    pub(crate) fn cannot_follow(&self) -> bool {
        if self.leads() {
            return false;
        }
        self.following.is_stuck()
            || (self.appends.table_error().is_some() && !self.membership.is_only_replica())
    }

    /// Whether readers get new records much sooner from the leader than from this follower. The lag
    /// counts from the first call that sees it.
    pub(crate) fn lags(&self) -> bool {
        !self.leads() && (self.following.lags() || self.cannot_follow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lag_without_progress_is_stuck() {
        let start = Instant::now();
        let mut progress = Progress::default();
        let mut is_stuck = |committed, leader, seconds| {
            let now = start + Duration::from_secs(seconds);
            progress.is_stuck(Lsn::new(committed), Lsn::new(leader), now)
        };
        assert!(!is_stuck(5, 5, 0));
        assert!(!is_stuck(5, 9, 60), "the log was idle");
        assert!(!is_stuck(6, 9, 62), "the replica is slow");
        assert!(is_stuck(6, 9, 64));
        assert!(!is_stuck(7, 9, 65));
    }

    #[test]
    fn a_replica_lags_by_the_age_of_what_it_lacks() {
        let start = Instant::now();
        let mut progress = Progress::default();
        let mut lags = |committed, leader, seconds| {
            let now = start + Duration::from_secs(seconds);
            progress.lags(Lsn::new(committed), Lsn::new(leader), now)
        };
        assert!(!lags(5, 10, 0));
        assert!(!lags(10, 20, 5), "it is always a little behind");
        assert!(!lags(12, 30, 6));
        assert!(lags(14, 40, 7), "progress is not enough");
        assert!(!lags(40, 40, 8));
    }
}
