//! Hands the claims, which are the workers' leases on records, over from one leader to the next.
//!
//! Claims exist only in the leader's memory. A new leader fetches them from its predecessor,
//! and grants no claim until it has them. This covers every change of leader that the old leader
//! survives, whoever requested the change. A leader that is shutting down waits until its claims
//! are fetched.
//!
//! If leaders change in quick succession, the claims may be with a node whose short epoch the new
//! leader has missed, or still with the leader before that. So the new leader tries the other
//! members if the former leader has no claims, or is gone. A node forgets its claims when it has
//! passed them, so only one node has them.
//!
//! Invariants
//!  PASSING-1. A node passes the claims of an epoch only when it no longer leads that epoch, so
//!      they do not change afterwards.
//!      Test: `claims_survive_planned_changes` in cli/tests/work/claims.rs.
//!  PASSING-2. A node that has told a leader that it has no claims fetches none for an earlier
//!      epoch: that leader does not ask again. Test: `an_overtaken_leader_fetches_no_claims`.
//!
//! Bounds: both nodes wait for [`HANDOVER_TIMEOUT`], and only while they are connected. A response
//! contains at most [`PAGE_CLAIMS`] claims.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_client::wire::claims::ClaimsPage;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::claims::Claims;
use super::{LeaderClaims, WorkQueues};
use crate::node::{LocalNode, Log, failure};

/// How long a new leader waits for the claims of its predecessor. It grants no claims meanwhile.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// With the longest names, this many claims fill half of a frame.
const PAGE_CLAIMS: usize = 1024;
/// The pause before a failed request is retried, and between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leadership {
    epoch: Epoch,
    node: NodeId,
}

/// Fetches the claims whenever this node becomes the leader, and forgets them if no successor
/// fetches them in time. Runs until the node stops. The log must be open.
pub(in crate::node) async fn hand_over_on_leader_change(node: Weak<LocalNode>) {
    let Some(log) = log_of(&node) else { return };
    let this_node = log.context.config.node;
    let mut leaders = log.leaders();
    let mut ending = log.context.ending.subscribe();
    // The log closes when its last user is gone, so this task must not hold it.
    drop(log);

    let mut last: Option<Leadership> = None;
    let mut forget_at = None;
    loop {
        let current = leaders.borrow_and_update().map(|(epoch, node)| Leadership { epoch, node });
        if let Some(current) = current
            && Some(current) != last
        {
            let former_leader = last.replace(current).map(|former| former.node);
            if current.node == this_node {
                forget_at = None;
                let Some(node) = node.upgrade() else { return };
                tokio::select! {
                    () = node.take_over_claims(current.epoch, former_leader) => {}
                    _ = ending.wait_for(|ending| *ending) => return,
                }
            } else if former_leader == Some(this_node) {
                forget_at = Some(Instant::now() + HANDOVER_TIMEOUT);
            }
        }

        let must_forget = tokio::select! {
            changed = leaders.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            () = sleep_until_if_set(forget_at) => true,
            _ = ending.wait_for(|ending| *ending) => return,
        };
        if must_forget {
            forget_at = None;
            let Some(log) = log_of(&node) else { return };
            // This fails only after a panic, or if the runtime shuts down.
            let _ = log.work_queues.change_claims(|state, _| state.forget()).await;
        }
    }
}

fn log_of(node: &Weak<LocalNode>) -> Option<Arc<Log>> {
    node.upgrade()?.log().cloned()
}

/// Sleeps until `deadline`, or forever if it is `None`.
async fn sleep_until_if_set(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The order in which a new leader asks the reachable nodes for the claims.
fn order_of_sources(mut reachable: Vec<NodeId>, former_leader: Option<NodeId>) -> Vec<NodeId> {
    reachable.sort_by_key(|node| (Some(*node) != former_leader, *node));
    reachable.dedup();
    reachable
}

impl LeaderClaims {
    /// Returns whether this node may fetch claims for `epoch` (PASSING-2). A node that is elected
    /// again keeps the claims that no other node has fetched.
    fn begin_epoch(&mut self, epoch: Epoch) -> bool {
        self.epoch = epoch;
        self.is_ready = false;
        self.claims.begin_epoch(epoch.get());
        self.asked_in < epoch
    }

    /// See [`WorkQueues::pass_claims`]. `led` is the epoch that this node leads.
    fn pass_page(
        &mut self,
        epoch: Epoch,
        skip: usize,
        led: Option<Epoch>,
        now_ms: u64,
    ) -> Result<ClaimsPage, Failure> {
        self.asked_in = self.asked_in.max(epoch);
        if self.epoch == Epoch::NONE || self.epoch >= epoch {
            return Ok(ClaimsPage::default());
        }
        if !self.is_ready || led == Some(self.epoch) {
            let text = "this node cannot transfer its claims to the new leader yet: it has not \
                        stepped down, or is still loading the claims";
            return Err(failure(Outcome::Retryable, Reason::Busy, text));
        }
        let claims = self.claims.export_page(skip, PAGE_CLAIMS, now_ms);
        let page = ClaimsPage { claims, next_lsn: self.next_lsn };
        if page.claims.is_empty() {
            self.forget();
        }
        Ok(page)
    }

    fn forget(&mut self) {
        *self = LeaderClaims { asked_in: self.asked_in, ..LeaderClaims::default() };
    }
}

impl LocalNode {
    /// Prepares the claims for an epoch that this node leads.
    async fn take_over_claims(self: &Arc<Self>, epoch: Epoch, former_leader: Option<NodeId>) {
        let Some(log) = self.log() else { return };
        let queues = &log.work_queues;
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        let may_fetch = queues.change_claims(move |state, _| state.begin_epoch(epoch));
        let Ok(may_fetch) = may_fetch.await else { return };

        let mut fetched = ClaimsPage::default();
        if may_fetch && log.has_streams() {
            let mut reachable = Vec::from_iter(log.protocol_status().members);
            reachable.extend(former_leader);
            reachable.retain(|node| queues.can_exchange_claims_with(*node));
            for source in order_of_sources(reachable, former_leader) {
                tokio::select! {
                    () = self.fetch_claims(source, epoch, &mut fetched) => {}
                    () = queues.wait_until_disconnected(source) => {}
                    () = sleep_until(deadline) => {}
                }
                if !fetched.claims.is_empty() {
                    break;
                }
            }
            // Before its first commit, a leader does not see all records that workers hold.
            let mut progress = log.ack_progress();
            let first_commit =
                progress.wait_for(|progress| progress.led != Some(epoch) || progress.has_committed);
            drop(timeout_at(deadline, first_commit).await);
        }

        let imported = queues.change_claims(move |state, now_ms| {
            if !fetched.claims.is_empty() {
                state.claims.import(fetched.claims, now_ms);
                state.next_lsn = fetched.next_lsn;
            }
            state.is_ready = true;
        });
        // This fails only after a panic, or if the runtime shuts down.
        let _ = imported.await;
    }

    /// Adds the claims that `source` has from before `epoch` to `fetched`, page by page. Retries
    /// without a limit.
    async fn fetch_claims(
        self: &Arc<Self>,
        source: NodeId,
        epoch: Epoch,
        fetched: &mut ClaimsPage,
    ) {
        let Some(address) = self.context.address_of(source) else { return };
        while fetched.claims.len() <= Claims::PASSED_MAX {
            let skip = fetched.claims.len();
            match self.other_nodes().fetch_claims(self, &address, epoch, skip).await {
                Ok(page) if page.claims.is_empty() => return,
                Ok(page) => {
                    fetched.claims.extend(page.claims);
                    fetched.next_lsn = page.next_lsn;
                }
                Err(error) if error.is_final() => return,
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl WorkQueues {
    /// Responds to the leader of `epoch` with a page of the claims from an earlier epoch. When this
    /// node returns the empty page that marks the end, it discards its claims.
    pub(crate) async fn pass_claims(
        self: &Arc<Self>,
        epoch: Epoch,
        skip: usize,
    ) -> Result<ClaimsPage, Failure> {
        let handle = self.handle.clone();
        let page = self
            .change_claims(move |state, now_ms| state.pass_page(epoch, skip, handle.led(), now_ms));
        page.await?
    }

    /// Waits until the next leader has fetched the claims of this node, if there is such a leader.
    pub(crate) async fn wait_until_claims_are_passed(&self) {
        let passed = async {
            while self.may_have_successor() && self.may_have_claims() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _timed_out = timeout(HANDOVER_TIMEOUT, passed).await;
    }

    fn may_have_claims(&self) -> bool {
        // The thread that holds the lock may be blocked on the disk, and this thread must not
        // block. If the lock is taken, assume that there are claims.
        self.claims.try_lock().is_none_or(|state| state.may_have_claims())
    }

    /// Whether a node that would fetch the claims leads, or may be about to.
    fn may_have_successor(&self) -> bool {
        let known_leader = *self.handle.leaders().borrow();
        match known_leader {
            Some((_, leader)) => self.can_exchange_claims_with(leader),
            None => {
                let members = self.handle.status().members;
                members.into_iter().any(|node| self.can_exchange_claims_with(node))
            }
        }
    }

    /// Whether `node` is a different, connected node.
    fn can_exchange_claims_with(&self, node: NodeId) -> bool {
        node != self.context.config.node && self.context.peers.is_connected(node)
    }

    async fn wait_until_disconnected(&self, node: NodeId) {
        while self.context.peers.is_connected(node) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Calls `change` with the claims and the time, in a thread that may wait for their lock.
    async fn change_claims<T: Send + 'static>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut LeaderClaims, u64) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let queues = Arc::clone(self);
        let task = spawn_blocking(move || {
            let mut state = queues.claims.lock();
            change(&mut state, queues.handle.now_ms())
        });
        task.await.map_err(|panic| failure(Outcome::Unknown, Reason::Storage, panic.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_members_are_asked_if_the_former_leader_is_gone() {
        let [two, three, four] = [2, 3, 4].map(|number| NodeId::new(number).expect("not 0"));
        assert_eq!(order_of_sources(vec![two, three, three], Some(three)), [three, two]);
        assert_eq!(order_of_sources(vec![two, three], Some(four)), [two, three]);
    }

    #[test]
    fn an_overtaken_leader_fetches_no_claims() {
        let mut state = LeaderClaims::default();
        let page = state.pass_page(Epoch::new(13), 0, None, 0).expect("a page");
        assert!(page.claims.is_empty());
        state.forget();
        assert!(!state.begin_epoch(Epoch::new(12)));
        assert!(state.begin_epoch(Epoch::new(14)));
    }
}
