//! The handle of a running event loop: sends events to the loop, and reads what the loop publishes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::lineages::{Conflict, Lineages};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::pacing::SUSPENSION_MS;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

use super::ack_progress::AckProgress;
use super::clock::Clock;
use super::event::Event;
use super::log_wakeup::LogWakeup;
use super::node_status::NodeStatus;

/// A handle to a running event loop. Clones control the same loop.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) events: UnboundedSender<Event>,
    pub(super) log_wakeup: LogWakeup,
    pub(super) append_checks: watch::Receiver<u64>,
    pub(super) ack_progress: watch::Receiver<AckProgress>,
    pub(super) leaders: watch::Receiver<Option<(Epoch, NodeId)>>,
    pub(super) conflicts: watch::Receiver<Option<Conflict>>,
    pub(super) status: Arc<Mutex<NodeStatus>>,
    /// When [`Event::FollowersAwaited`] must be sent again.
    pub(super) next_awaited_ms: Arc<AtomicU64>,
    pub(super) clock: Clock,
    pub(super) lease_ms: u64,
}

// Unwind safety: the holder of the status lock only replaces or clones the entire status, so a
// panic cannot leave the status inconsistent.
impl std::panic::UnwindSafe for Handle {}
impl std::panic::RefUnwindSafe for Handle {}

impl Handle {
    /// Sends an event to the loop. Does nothing if the loop has ended.
    pub(crate) fn send(&self, event: Event) {
        // The send fails only if the loop has ended. Callers detect that through
        // `Handle::ack_progress`, which is then closed.
        let _ = self.events.send(event);
    }

    /// Reports that records were appended, so that the loop sends them to the followers.
    pub(crate) fn notify_appended(&self) {
        self.log_wakeup.wake();
    }

    /// Reports that a client waits for a follower. For a while, the leader then sends new records
    /// to all followers at once, including those that commits do not need (see `protocol::pacing`).
    pub(crate) fn notify_followers_awaited(&self) {
        let now_ms = self.now_ms();
        if now_ms >= self.next_awaited_ms.load(Ordering::Relaxed) {
            self.next_awaited_ms.store(now_ms + SUSPENSION_MS / 2, Ordering::Relaxed);
            self.send(Event::FollowersAwaited);
        }
    }

    /// A counter that changes whenever appends may have become durable or failed. An async task can
    /// wait for it and then poll its appends, instead of blocking a thread on them. Closed when the
    /// loop has ended.
    pub(crate) fn append_checks(&self) -> watch::Receiver<u64> {
        self.append_checks.clone()
    }

    /// How far the log is durable and committed. Closed when the loop has ended.
    pub(crate) fn ack_progress(&self) -> watch::Receiver<AckProgress> {
        self.ack_progress.clone()
    }

    /// The current leader and its epoch, as far as this node knows. Closed when the loop has ended.
    pub(crate) fn leaders(&self) -> watch::Receiver<Option<(Epoch, NodeId)>> {
        self.leaders.clone()
    }

    /// Passes what the backup knows of the lineages to the loop, which stores and spreads it.
    pub(crate) fn report_lineages(&self, lineages: Lineages) {
        let (response, _) = oneshot::channel();
        self.send(Event::Lineages(lineages, response));
    }

    /// Stops this loop's log whenever a conflict of lineages stops log 1, whose loop is `first`
    /// (LINEAGE-5). The present conflict is queued before this function returns.
    pub(crate) fn follow_conflicts_of(&self, first: &Handle) {
        let mut conflicts = first.conflicts.clone();
        let events = self.events.clone();
        self.send(Event::FirstLogConflict(*conflicts.borrow_and_update()));
        // The task ends with the loop of log 1.
        tokio::spawn(async move {
            while conflicts.changed().await.is_ok() {
                let conflict = *conflicts.borrow_and_update();
                // The send fails only if the loop has ended.
                let _ = events.send(Event::FirstLogConflict(conflict));
            }
        });
    }

    /// Whether this node acknowledges appends without a quorum. `None` unless it leads `epoch`.
    pub(crate) fn is_degraded_in(&self, epoch: Epoch) -> Option<bool> {
        let progress = self.ack_progress.borrow();
        (progress.led == Some(epoch)).then_some(progress.degraded)
    }

    /// See [`AckProgress::lacks_majority`].
    pub(crate) fn lacks_majority(&self) -> bool {
        self.ack_progress.borrow().lacks_majority
    }

    /// The epoch that this node leads, if it does.
    pub(crate) fn led(&self) -> Option<Epoch> {
        self.ack_progress.borrow().led
    }

    /// The current time in milliseconds, on the clock of [`AckProgress::confirmed_ms`].
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Whether the `commit_lsn` of `progress` is current enough for a linearizable read that was
    /// requested at `requested_ms`; see [`AckProgress::is_confirmed`].
    pub(crate) fn is_confirmed(&self, progress: &AckProgress, requested_ms: u64) -> bool {
        progress.is_confirmed(requested_ms, self.now_ms(), self.lease_ms)
    }

    /// Why this leader refuses records, if the full disks of its followers are the cause.
    pub(crate) fn quorum_refusal(&self) -> Option<String> {
        self.status.lock().quorum_refusal()
    }

    /// Whether this leader holds records that it cannot commit because followers' disks are full.
    /// False before the first commit of its epoch, when it does not know yet what is committed.
    pub(crate) fn is_ahead_of_capacity(&self) -> bool {
        let is_ahead = self.status.lock().is_ahead_of_capacity;
        is_ahead && self.ack_progress.borrow().has_committed
    }

    /// Whether a handover could give this leader's log a disk with free space.
    pub(crate) fn has_successor_with_capacity(&self) -> bool {
        let status = self.status.lock();
        status.members.len() > 1 && !status.are_followers_full
    }

    /// The status that the loop published last.
    pub(crate) fn status(&self) -> NodeStatus {
        self.status.lock().clone()
    }

    /// The only member, if there is just one.
    pub(crate) fn sole_member(&self) -> Option<NodeId> {
        let [member] = self.status.lock().members[..] else { return None };
        Some(member)
    }

    /// The number of voters that the cluster should have, by this node's own configuration.
    pub(crate) fn intended_voter_count(&self) -> usize {
        self.status.lock().intended_voters.len()
    }

    /// The number of members in [`Handle::status`].
    pub(crate) fn member_count(&self) -> usize {
        self.status.lock().members.len()
    }
}
