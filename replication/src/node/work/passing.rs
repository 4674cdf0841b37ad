//! Passes the claims of a leader to the next one.
//!
//! Claims are in the memory of the leader. A new leader fetches them from the node that led before,
//! and gives out none until it has them. This covers every change of leader that the old leader
//! survives, whoever has asked for it. A leader that stops stays until its claims are fetched.
//!
//! If leaders change in quick succession, the claims may be with a node whose short epoch the new
//! leader has missed, or still with the node before it. So it asks the other members if the former
//! leader has none. A node forgets its claims when it has passed them, so one node has them.
//!
//! Invariant P1. A node passes the claims of an epoch only when it no longer leads that epoch, so
//! they do not change afterwards.
//!                            test `claims_survive_planned_changes` in cli/tests/work/claims.rs
//!
//! Bounds: both nodes wait for [`PASS_MAX`], and only while they are connected. A response has
//! [`PAGE_CLAIMS`] claims.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::Epoch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::Working;
use crate::node::work::claims::Claims;
use crate::node::{Log, Node, failure};
use crate::protocol::node_id::NodeId;
use crate::wire::claims::{CLAIMS_VERSION, ClaimsPage};
use crate::wire::request::{Failure, Outcome, Reason};

/// Longest time for which workers get nothing, because the former leader does not respond.
const PASS_MAX: Duration = Duration::from_secs(5);
/// With the longest names, this many claims take half of a frame.
const PAGE_CLAIMS: usize = 1024;
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leader {
    epoch: Epoch,
    node: NodeId,
}

/// Follows the changes of leader until the node stops. The log must be open.
pub(in crate::node) async fn follow_leaders(node: Weak<Node>) {
    let Some(log) = node.upgrade().and_then(|node| node.log().cloned()) else { return };
    let own = log.site.config.node;
    let mut leaders = log.handle.leaders();
    let mut ending = log.site.ending.subscribe();
    // The log closes when its last user is gone.
    drop(log);

    let mut last: Option<Leader> = None;
    let mut forget_at = None;
    loop {
        let known = leaders.borrow_and_update().map(|(epoch, node)| Leader { epoch, node });
        if let Some(leader) = known.filter(|leader| Some(*leader) != last) {
            let former = last.replace(leader);
            if leader.node == own {
                forget_at = None;
                let Some(node) = node.upgrade() else { return };
                tokio::select! {
                    () = node.take_claims_over(leader.epoch, former) => {}
                    _ = ending.wait_for(|ending| *ending) => return,
                }
            } else if former.is_some_and(|former| former.node == own) {
                forget_at = Some(Instant::now() + PASS_MAX);
            }
        }
        let is_due = tokio::select! {
            changed = leaders.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            () = sleep_until(forget_at.unwrap_or_else(Instant::now)), if forget_at.is_some() => true,
            _ = ending.wait_for(|ending| *ending) => return,
        };
        if is_due {
            forget_at = None;
            let Some(log) = node.upgrade().and_then(|node| node.log().cloned()) else { return };
            log.change_working(|working, _| *working = Working::default()).await;
        }
    }
}

impl Node {
    /// Prepares the claims for an epoch that this node leads.
    async fn take_claims_over(self: &Arc<Self>, epoch: Epoch, former: Option<Leader>) {
        let Some(log) = self.log() else { return };
        let deadline = Instant::now() + PASS_MAX;
        log.change_working(move |working, _| {
            // A node that is elected again keeps the claims that no other node has fetched.
            working.epoch = epoch;
            working.is_ready = false;
            working.claims.begin_epoch(epoch.get());
        })
        .await;

        let mut fetched = ClaimsPage::default();
        if log.has_streams() {
            for source in log.sources_of_claims(former.map(|former| former.node)) {
                tokio::select! {
                    () = self.fetch_claims(source, epoch, &mut fetched) => {}
                    () = log.until_disconnected(source) => {}
                    () = sleep_until(deadline) => {}
                }
                if !fetched.claims.is_empty() {
                    break;
                }
            }
            // Before its first commit, a leader does not see all records that workers have.
            let mut progress = log.handle.ack_progress();
            let committed =
                progress.wait_for(|progress| progress.led != Some(epoch) || progress.has_committed);
            drop(timeout_at(deadline, committed).await);
        }

        log.change_working(move |working, now_ms| {
            if !fetched.claims.is_empty() {
                working.claims.accept(fetched.claims, now_ms);
                working.next_lsn = fetched.next_lsn;
            }
            working.is_ready = true;
        })
        .await;
    }

    /// Adds the claims that `source` has from before `epoch` to `fetched`, page by page. Retries
    /// without a limit.
    async fn fetch_claims(
        self: &Arc<Self>,
        source: NodeId,
        epoch: Epoch,
        fetched: &mut ClaimsPage,
    ) {
        let Some(address) = self.site.address_of(source) else { return };
        loop {
            let skip = fetched.claims.len();
            match self.client().fetch_claims(&address, epoch, skip).await {
                Ok(page) if page.claims.is_empty() => return,
                Ok(page) => {
                    fetched.claims.extend(page.claims);
                    fetched.next_lsn = page.next_lsn;
                }
                Err(error) if error.outcome() == Outcome::Final => return,
                Err(_) => sleep(PAUSE).await,
            }
            if fetched.claims.len() > Claims::PASSED_MAX {
                return;
            }
        }
    }
}

impl Log {
    /// Responds to the leader of `epoch` with a page of the claims from an earlier epoch.
    pub(super) async fn pass_claims(
        self: &Arc<Self>,
        epoch: Epoch,
        skip: usize,
    ) -> Result<ClaimsPage, Failure> {
        let page = self.in_thread(move |log| {
            let mut working = log.working.lock();
            if working.epoch == Epoch::NONE || working.epoch >= epoch {
                return Ok(ClaimsPage::default());
            }
            if !working.is_ready || log.led() == Some(working.epoch) {
                let text = "the claims of this node can still change";
                return Err(failure(Outcome::Retryable, Reason::Busy, text));
            }
            let claims = working.claims.pass(skip, PAGE_CLAIMS, log.handle.now_ms());
            let page = ClaimsPage { claims, next_lsn: working.next_lsn };
            if page.claims.is_empty() {
                *working = Working::default();
            }
            Ok(page)
        });
        page.await?
    }

    /// The nodes that a new leader asks for claims, in this order. None after a crash of the
    /// former leader: the claims are lost, and workers should not wait for them.
    fn sources_of_claims(&self, former: Option<NodeId>) -> Vec<NodeId> {
        let former = former.filter(|former| *former != self.site.config.node);
        if former.is_some_and(|former| !self.can_pass_with(former)) {
            return Vec::new();
        }
        let members = self.handle.status().members;
        let others = members.into_iter().filter(|member| Some(*member) != former);
        former.into_iter().chain(others.filter(|member| self.can_pass_with(*member))).collect()
    }

    /// Waits until the next leader has fetched the claims of this node, if there is such a leader.
    pub(crate) async fn wait_until_claims_are_passed(&self) {
        let passed = async {
            // The holder of the lock may wait for the disk, and this thread must not.
            while self.may_have_successor()
                && self.working.try_lock().is_none_or(|working| working.may_have_claims())
            {
                sleep(PAUSE).await;
            }
        };
        let _late = timeout(PASS_MAX, passed).await;
    }

    /// Whether a node that would fetch claims leads, or may be about to.
    fn may_have_successor(&self) -> bool {
        let leader = *self.handle.leaders().borrow();
        match leader {
            Some((_, leader)) => self.can_pass_with(leader),
            None => self.handle.status().members.into_iter().any(|node| self.can_pass_with(node)),
        }
    }

    /// Whether this is another node, connected, and with a version that passes and fetches claims.
    fn can_pass_with(&self, node: NodeId) -> bool {
        node != self.site.config.node
            && self.site.peers.is_connected(node)
            && self.site.peers.without(CLAIMS_VERSION, std::iter::once(node)).is_empty()
    }

    async fn until_disconnected(&self, node: NodeId) {
        while self.site.peers.is_connected(node) {
            sleep(PAUSE).await;
        }
    }

    /// Calls `change` with the time of this node, in a thread that may wait for the lock.
    async fn change_working(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Working, u64) + Send + 'static,
    ) {
        let changed =
            self.in_thread(move |log| change(&mut log.working.lock(), log.handle.now_ms()));
        // The thread fails only when the runtime ends.
        let _ = changed.await;
    }
}
