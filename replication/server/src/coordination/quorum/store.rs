//! Reads and changes the register (the epoch store) through the Raft group that replicates it.
//!
//! A voter is a node's member in that group. The group has its own leader, the leader of the
//! voters. To retire a voter is to set its files aside, and to replace it by one with a new id. A
//! witness is a node that has a voter, but stores no records. A lineage is one branch of the log's
//! history; a forced recovery starts a new one.
//!
//! The voter joins the others when this node becomes a member. While this node leads the log, it
//! hands the leadership of the voters to another node. This file handles requests; `maintenance`
//! has the task that opens and maintains the voter.
//!
//! Invariants
//!  QUORUM-STORE-1. Only members may vote. With a witness, all configured nodes may. Test:
//!      `a_wiped_node_votes_again` in `tests/quorum.rs`.
//!  QUORUM-STORE-2. A voter ignores requests that are addressed to another voter id: an earlier
//!      voter of this node may have cast votes that this voter does not know. Test:
//!      `a_voter_ignores_requests_to_others`.
//!  QUORUM-STORE-3. A voter votes in one lineage only, because its log contains entries that the
//!      voters of another lineage never wrote. Test: `a_witness_of_an_older_cluster_starts_over` in
//!      `tests/pair.rs`.
//!  QUORUM-STORE-4. An unreadable voter is retired only after 10 failed attempts, and only if the
//!      others have a leader and can accept a new voter. Test: `an_unreadable_voter_is_retried`.
//!  QUORUM-STORE-5. No node creates a register if another member may have one. Test:
//!      `a_manual_cluster_changes_to_quorum` in `tests/quorum.rs`.
//!  QUORUM-STORE-6. A voter whose folder was removed while it ran may have forgotten votes. It is
//!      retired too, as soon as the others have a leader. Test:
//!      `a_voter_without_its_folder_is_replaced`.
//!  QUORUM-STORE-7. If a leader lacks entries that this voter has committed, the other voters were
//!      restored from older copies. They continue without those entries, so this voter is retired
//!      too. Test: `a_voter_with_an_abandoned_history_is_replaced`.
//!
//! `voter_config` limits the time of requests to other nodes, and `timing` adapts these limits to
//! measured delays. The caller limits the time of requests to the register.

mod candidacy;
mod maintenance;
mod timing;
mod voter;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_protocol::members::Members;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use self::timing::DELAY_MAX;
use self::voter::{Voter, leader};
use super::exchange::Exchange;
use super::types::{RegisterValue, VoterRequest, VoterResponse};
use super::voter_config::VoterConfig;
use crate::coordination::{self, ConfigStore, Outcome, Register, StoreError, Versioned};
use crate::coordination::{register_from_json, register_to_json};

/// Maximum pause before the next attempt to find the leader of the voters.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A node that has just become leader of the voters delays its own request. Another node then wins
/// the epoch and leads the log, so one failure does not take out both leaders.
const LEADER_DELAY: Duration = Duration::from_millis(30);
/// How long a request waits for this node to learn of any voters. This is long enough for a new
/// cluster to form, and shorter than the callers' timeout, so that they get a helpful error.
const VOTER_DISCOVERY_TIMEOUT: Duration = Duration::from_millis(1500);

/// A register that the nodes store themselves.
#[derive(Debug)]
pub struct QuorumStore {
    shared: Arc<Shared>,
    /// The task that opens and maintains the voter.
    voter_task: AbortHandle,
}

/// The voters of the register, as one of them knows them.
#[derive(Debug)]
pub(crate) struct VoterGroup {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) leader: Option<NodeId>,
    /// The voters wait at most this long for a silent leader.
    pub(crate) election_ms: u64,
}

/// The state that the store shares with its tasks.
#[derive(Debug)]
struct Shared {
    voter_config: VoterConfig,
    exchange: Arc<Exchange>,
    /// `None` while the voter is not open.
    voter: watch::Sender<Option<Voter>>,
    members: watch::Sender<Members>,
    /// Whether this node leads the log.
    leads_log: AtomicBool,
}

impl QuorumStore {
    /// Opens the voter of this node, in tasks of the current runtime. Pass its messages to
    /// [`QuorumStore::handle_message`].
    #[must_use]
    pub fn start(voter_config: VoterConfig, exchange: Exchange) -> QuorumStore {
        let shared = Arc::new(Shared {
            voter_config,
            exchange: Arc::new(exchange),
            voter: watch::Sender::new(None),
            members: watch::Sender::new(Members::default()),
            leads_log: AtomicBool::new(false),
        });
        let voter_task = tokio::spawn(Arc::clone(&shared).run_voter()).abort_handle();
        QuorumStore { shared, voter_task }
    }

    /// Handles a request or response of another node.
    pub fn handle_message(&self, from: NodeId, message: Message) {
        match message {
            Message::ControlRequest { number, bytes } => {
                let shared = Arc::clone(&self.shared);
                // Detach the task: it ends once it has responded.
                drop(tokio::spawn(async move {
                    if let Ok(request) = serde_json::from_slice(&bytes) {
                        let response = shared.handle_request(from, request).await;
                        shared.exchange.respond(from, number, &response);
                    }
                }));
            }
            Message::ControlResponse { number, bytes } => {
                self.shared.exchange.handle_response(from, number, bytes);
            }
            _ => {}
        }
    }

    /// Whether the voters are exactly the nodes that should vote, including this node, and that
    /// membership is committed. Before that, the cluster may not survive the loss of a node.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let voter = self.shared.voter.borrow();
        let Some(voter) = voter.as_ref() else { return false };
        let voters = voter.voters();
        let mut nodes: Vec<u64> = voters.values().copied().collect();
        nodes.sort_unstable();
        let members = self.shared.members.borrow().clone();
        let mut electors = self.shared.voter_config.electors(&members);
        // A node that has not joined cannot have a voter, and the others must not wait for it.
        electors.retain(|node| !members.has_placeholder(*node));
        let electors = electors.iter().map(|node| node.get());
        voter.is_membership_committed()
            && voters.contains_key(&voter.voter_id)
            && electors.eq(nodes)
    }

    /// `None` while this node's voter is not open.
    pub(crate) fn group(&self) -> Option<VoterGroup> {
        let voter = self.shared.voter.borrow().clone()?;
        let nodes = voter.voters().into_values().filter_map(NodeId::new).collect();
        let leader = leader(&voter.raft.server_metrics().borrow());
        Some(VoterGroup { nodes, leader, election_ms: voter.raft.config().election_timeout_max })
    }

    /// The content of the register, as far as this node knows. It may be outdated. `None` if the
    /// register is empty, or this node's voter is not open.
    #[must_use]
    pub fn heard(&self) -> Option<Register> {
        let held = self.shared.voter.borrow().as_ref()?.machine.register_value();
        register_from_json(&held.register).ok()
    }

    /// Stops the voter. Then its directory can be opened again.
    pub async fn close(&self) {
        self.voter_task.abort();
        let voter = self.shared.voter.send_replace(None);
        if let Some(Voter { raft, .. }) = voter {
            // `shutdown` fails only if the voter's task has panicked. Then it has ended too.
            let _ = raft.shutdown().await;
        }
    }
}

impl Drop for QuorumStore {
    fn drop(&mut self) {
        self.voter_task.abort();
    }
}

impl ConfigStore for QuorumStore {
    fn read(&self) -> coordination::Answer<'_, Versioned> {
        Box::pin(async {
            match self.shared.request_from_leader(&VoterRequest::Read).await? {
                VoterResponse::Held(RegisterValue { version: 0, .. }) => Ok(Versioned::default()),
                VoterResponse::Held(RegisterValue { version, register }) => {
                    Ok(Versioned { version, register: register_from_json(&register)? })
                }
                _ => Err(StoreError("another node sent an unexpected response".to_owned())),
            }
        })
    }

    fn compare_and_set(
        &self,
        version: u64,
        register: Register,
    ) -> coordination::Answer<'_, Outcome> {
        let change =
            VoterRequest::Change(RegisterValue { version, register: register_to_json(&register) });
        Box::pin(async move {
            match self.shared.request_from_leader(&change).await? {
                VoterResponse::Changed(true) => Ok(Outcome::Set),
                VoterResponse::Changed(false) => Ok(Outcome::Changed),
                _ => Err(StoreError("another node sent an unexpected response".to_owned())),
            }
        })
    }

    fn is_kept_here(&self) -> bool {
        self.shared.voter.borrow().as_ref().is_some_and(Voter::leads)
    }

    fn note_leading(&self, leads: bool) {
        self.shared.leads_log.store(leads, Ordering::Relaxed);
    }

    fn note_members(&self, members: &Members) {
        self.shared.members.send_if_modified(|known| {
            let has_changed = known != members;
            if has_changed {
                known.clone_from(members);
            }
            has_changed
        });
    }
}

impl Shared {
    /// The configuration, with its timeouts adapted to the measured delays.
    fn measured_config(&self) -> VoterConfig {
        let delay = self.exchange.delay();
        // Ignore delays up to the configured heartbeat interval: they are normal for distant nodes.
        let tolerated = Duration::from_millis(self.voter_config.heartbeat_ms());
        let delay = if delay > tolerated { delay.min(DELAY_MAX) } else { Duration::ZERO };
        self.voter_config.with_delay(delay)
    }

    fn request_timeout(&self) -> Duration {
        self.measured_config().request_timeout()
    }

    /// Time limit of a request for which the leader of the voters may have to reach a majority.
    fn quorum_request_timeout(&self) -> Duration {
        5 * self.request_timeout()
    }

    /// Sends a request to the leader of the voters, and retries until the leader responds or the
    /// caller drops the future. Fails if this node is shutting down, or still knows no voters after
    /// `VOTER_DISCOVERY_TIMEOUT`.
    async fn request_from_leader(
        &self,
        request: &VoterRequest,
    ) -> Result<VoterResponse, StoreError> {
        let mut voter_updates = self.voter.subscribe();
        let mut is_retry = false;
        let started = Instant::now();
        loop {
            let voter = voter_updates.wait_for(Option::is_some).await.map(|voter| voter.clone());
            let Ok(Some(voter)) = voter else {
                return Err(StoreError("this node is shutting down".to_owned()));
            };

            let mut metrics = voter.raft.server_metrics();
            let current_leader = leader(&metrics.borrow_and_update());
            let response = match current_leader {
                None => VoterResponse::NotNow,
                Some(node) if node == self.voter_config.node => {
                    if is_retry {
                        sleep(LEADER_DELAY).await;
                    }
                    self.handle_as_leader(&voter, node, request).await
                }
                Some(node) => tokio::select! {
                    response = self.exchange.request(node, request, self.request_timeout()) => {
                        response.unwrap_or(VoterResponse::NotNow)
                    }
                    // Don't wait for the old leader if it no longer leads.
                    () = voter.wait_for_another_leader_than(node) => VoterResponse::NotNow,
                },
            };
            // `Led` means that the addressed voter is a follower. Retry, as after `NotNow`.
            if !matches!(response, VoterResponse::NotNow | VoterResponse::Led) {
                return Ok(response);
            }

            if started.elapsed() >= VOTER_DISCOVERY_TIMEOUT && voter.voters().is_empty() {
                let text = "this node cannot find the nodes that elect the leader (the election \
                            quorum). If the cluster used manual coordination until now, start \
                            every node with `--coordination quorum`, or every node with \
                            `--coordination manual`";
                return Err(StoreError(text.to_owned()));
            }
            is_retry = true;
            // Try again when the leader may have changed, and after the interval in any case.
            if let Ok(Err(_)) = timeout(RETRY_INTERVAL, metrics.changed()).await {
                // The voter has ended and is being reopened.
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Passes another node's Raft message to this node's voter, or handles its request to the
    /// leader of the voters.
    async fn handle_request(&self, from: NodeId, request: VoterRequest) -> VoterResponse {
        let Some(voter) = self.voter.borrow().clone() else { return VoterResponse::NotNow };
        match request {
            // QUORUM-STORE-2.
            VoterRequest::Append(voter_id, _)
            | VoterRequest::Vote(voter_id, _)
            | VoterRequest::Snapshot(voter_id, _)
                if voter_id != voter.voter_id =>
            {
                VoterResponse::NotNow
            }
            // QUORUM-STORE-7.
            VoterRequest::Append(_, rpc) if voter.detect_abandonment(&rpc) => VoterResponse::NotNow,
            VoterRequest::Append(_, rpc) => {
                VoterResponse::Append(voter.raft.append_entries(rpc).await)
            }
            VoterRequest::Vote(_, rpc) => VoterResponse::Vote(voter.raft.vote(rpc).await),
            VoterRequest::Snapshot(_, rpc) => {
                VoterResponse::Snapshot(voter.raft.install_snapshot(rpc).await)
            }
            request => self.handle_as_leader(&voter, from, &request).await,
        }
    }

    /// Handles a request that is meant for the leader of the voters. If this voter does not lead,
    /// the response says so.
    async fn handle_as_leader(
        &self,
        voter: &Voter,
        from: NodeId,
        request: &VoterRequest,
    ) -> VoterResponse {
        match request {
            VoterRequest::Read if voter.follows() => VoterResponse::Led,
            // `Sit` is a request to join the voters.
            VoterRequest::Sit { .. } if voter.voters().is_empty() => VoterResponse::Voteless,
            _ if !voter.leads() => VoterResponse::NotNow,
            VoterRequest::Read => voter.read().await,
            VoterRequest::Change(change) => voter.change(change.clone()).await,
            VoterRequest::Sit { seat: voter_id, incarnation, lineage } => {
                self.admit_voter(voter, from, *voter_id, incarnation, lineage.as_deref()).await
            }
            _ => VoterResponse::NotNow,
        }
    }

    /// Handles the request of node `from` to add its voter `voter_id` to the group. `lineage` is
    /// the lineage in which that voter has voted before.
    async fn admit_voter(
        &self,
        leader: &Voter,
        from: NodeId,
        voter_id: u64,
        incarnation: &str,
        lineage: Option<&str>,
    ) -> VoterResponse {
        let VoterResponse::Held(held) = leader.read().await else { return VoterResponse::NotNow };
        let register = register_from_json(&held.register).unwrap_or_default();

        // QUORUM-STORE-3.
        let is_voter_already = leader.voters().contains_key(&voter_id);
        let own_lineage = format!("{:x}", register.lineage_id);
        if !is_voter_already && lineage.is_some_and(|lineage| lineage != own_lineage) {
            return VoterResponse::Strange;
        }

        // QUORUM-STORE-1.
        let incarnation = u128::from_str_radix(incarnation, 16).unwrap_or_default();
        let may_vote = match self.voter_config.witness {
            Some(_) => self.voter_config.nodes.contains(&from),
            None => register.sets.members.counts(from, incarnation),
        };
        if may_vote && leader.try_add_voter(from, voter_id).await {
            VoterResponse::Changed(true)
        } else {
            VoterResponse::NotNow
        }
    }
}

#[cfg(test)]
mod tests;
