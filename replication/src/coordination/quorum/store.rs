//! The voter of this node, and access to the register through the leader of the voters.
//!
//! The voter joins the others when this node becomes a member. While this node leads the log, it
//! hands the leadership of the voters to another one.
//!
//! Invariants
//!
//! - Q1. Only members may vote. With a witness, all configured nodes may. Test:
//!   `a_wiped_node_votes_again` in `tests/quorum.rs`.
//! - Q2. A voter ignores requests to other voters: an earlier directory of this node may have
//!   given votes that this voter does not know. Test: `a_voter_ignores_requests_to_others`.
//! - Q3. A voter votes in one lineage only, because its log contains entries that the voters of
//!   another lineage never wrote. Test: `a_witness_of_an_older_cluster_starts_over` in
//!   `tests/pair.rs`.
//! - Q4. An unreadable voter is retired only after 10 failed attempts, and only if the others have
//!   a leader and can accept a new one. Test: `an_unreadable_voter_is_retried`.
//! - Q5. No node creates a register if another member may have one. Test:
//!   `a_manual_cluster_changes_to_quorum` in `tests/quorum.rs`.
//! - Q6. A voter whose folder was removed while it ran may have forgotten votes. It is retired too,
//!   as soon as the others have a leader. Test: `a_voter_without_its_folder_is_replaced`.
//! - Q7. A leader that never had what this voter has committed was elected by voters that were
//!   restored from older copies. They continue without that history, so this voter is retired too.
//!   Test: `a_voter_with_an_abandoned_history_is_replaced`.
//!
//! `voter_config` limits the time of requests to other nodes, and `timing` lets these limits back
//! off. The caller limits the time of requests to the register.

mod timing;
mod voter;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_engine::raft_log::RaftLog;
use openraft::{Raft, SnapshotPolicy};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use self::timing::{DELAY_MAX, Intervals, Timing};
use self::voter::{Candidacy, Voter, hand_over, leader};
use super::exchange::{Exchange, Voters};
use super::types::{Answer, Held, Question, Types};
use super::voter_config::{OpenFailure, VoterConfig, VoterId, first_number, open};
use crate::coordination::{
    Answer as Answered, ConfigStore, Outcome, Register, StoreError, Versioned,
};
use crate::protocol::{Members, Message, NodeId};

/// Maximum pause before the next attempt to find the leader of the voters.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A node that has just become leader of the voters delays its own request. So another node gets
/// the epoch, and one failure does not stop both leaders.
const LEADER_DELAY: Duration = Duration::from_millis(30);
/// Interval of the maintenance of this node's voter.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a failed handover.
const HANDOVER_PAUSE: Duration = Duration::from_secs(10);
/// Pause before the voter is reopened after an error.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);
/// Pause before a voter whose folder is gone is retired. If the whole directory of the log is gone,
/// the server ends meanwhile.
const LOST_PAUSE: Duration = Duration::from_secs(3);
/// Number of read errors in a row after which the voter is retired.
const READ_FAILURES_MAX: u32 = 10;
/// A new cluster has voters after this time. It is shorter than the time limit of the callers.
const VOTELESS_MAX: Duration = Duration::from_millis(1500);
/// Number of log entries after which a snapshot is taken, and number of entries kept behind it.
const ENTRIES_KEPT: u64 = 1000;
/// Maximum number of entries in a message. An entry has a few hundred bytes.
const PAYLOAD_ENTRIES: u64 = 16;

/// A register that the nodes store themselves.
#[derive(Debug)]
pub struct QuorumStore {
    shared: Arc<Shared>,
    /// The task that opens and maintains the voter.
    voter_task: AbortHandle,
}

#[derive(Debug)]
struct Shared {
    voter_config: VoterConfig,
    exchange: Arc<Exchange>,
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
            voter: watch::channel(None).0,
            members: watch::channel(Members::default()).0,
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
                // The task ends with its response.
                drop(tokio::spawn(async move {
                    if let Ok(question) = serde_json::from_slice(&bytes) {
                        let answer = shared.answer(from, question).await;
                        shared.exchange.answer(from, number, &answer);
                    }
                }));
            }
            Message::ControlResponse { number, bytes } => {
                self.shared.exchange.handle_answer(from, number, bytes);
            }
            _ => {}
        }
    }

    /// Whether the voters are exactly the nodes that should vote, including this one, and a
    /// majority knows it. Before that, the cluster may not survive the loss of a node.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let voter = self.shared.voter.borrow();
        let Some(voter) = voter.as_ref() else { return false };
        let voters = voter.voters();
        let mut nodes: Vec<u64> = voters.values().copied().collect();
        nodes.sort_unstable();
        let electors = self.shared.voter_config.electors(&self.shared.members.borrow());
        let electors = electors.iter().map(|node| node.get());
        voter.is_membership_committed()
            && voters.contains_key(&voter.voter_id)
            && electors.eq(nodes)
    }

    /// The content of the register, as far as this node knows. It may be outdated. `None` if the
    /// register is empty, or this node's voter is not open.
    #[must_use]
    pub fn heard(&self) -> Option<Register> {
        let held = self.shared.voter.borrow().as_ref()?.machine.held();
        Register::from_json(&held.register).ok()
    }

    /// Stops the voter. Then its directory can be opened again.
    pub async fn close(&self) {
        self.voter_task.abort();
        let voter = self.shared.voter.send_replace(None);
        if let Some(Voter { raft, .. }) = voter {
            // `shutdown` fails only if the voter's task has panicked. Then it has ended too.
            let _ended = raft.shutdown().await;
        }
    }
}

impl Drop for QuorumStore {
    fn drop(&mut self) {
        self.voter_task.abort();
    }
}

impl ConfigStore for QuorumStore {
    fn read(&self) -> Answered<'_, Versioned> {
        Box::pin(async {
            match self.shared.ask(&Question::Read).await? {
                Answer::Held(Held { version: 0, .. }) => Ok(Versioned::default()),
                Answer::Held(Held { version, register }) => {
                    Ok(Versioned { version, register: Register::from_json(&register)? })
                }
                _ => Err(StoreError("the response does not match the request".to_owned())),
            }
        })
    }

    fn compare_and_set(&self, version: u64, register: Register) -> Answered<'_, Outcome> {
        let change = Question::Change(Held { version, register: register.to_json() });
        Box::pin(async move {
            match self.shared.ask(&change).await? {
                Answer::Changed(true) => Ok(Outcome::Set),
                Answer::Changed(false) => Ok(Outcome::Changed),
                _ => Err(StoreError("the response does not match the request".to_owned())),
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
            let is_news = known != members;
            if is_news {
                known.clone_from(members);
            }
            is_news
        });
    }
}

/// Why the maintenance of a voter ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoterEnd {
    /// The voter could not write, has lost its folder, or was abandoned.
    Failed,
    /// The node is a witness whose voter belongs to another lineage.
    Foreign,
    /// The voter needs other timeouts.
    Retime,
}

impl Shared {
    /// The configuration whose time limits fit the measured delays.
    fn measured_config(&self) -> VoterConfig {
        let delay = self.exchange.delay();
        // Distant nodes always have a delay, which their configured interval tolerates.
        let tolerated = Duration::from_millis(self.voter_config.heartbeat_ms());
        let delay = if delay > tolerated { delay.min(DELAY_MAX) } else { Duration::ZERO };
        self.voter_config.with_delay(delay)
    }

    fn request_max(&self) -> Duration {
        self.measured_config().request_max()
    }

    /// Sends a request to the leader of the voters, until it is answered or the caller drops the
    /// future. Fails if this node is shutting down, or still knows no voters after `VOTELESS_MAX`.
    async fn ask(&self, question: &Question) -> Result<Answer, StoreError> {
        let mut opened = self.voter.subscribe();
        let mut has_waited = false;
        let asked = Instant::now();
        loop {
            let voter = opened.wait_for(Option::is_some).await.map(|voter| voter.clone());
            let Ok(Some(voter)) = voter else {
                return Err(StoreError("this node is shutting down".to_owned()));
            };
            let mut metrics = voter.raft.server_metrics();
            let current = leader(&metrics.borrow_and_update());
            let answer = match current {
                None => Answer::NotNow,
                Some(node) if node == self.voter_config.node => {
                    if std::mem::take(&mut has_waited) {
                        sleep(LEADER_DELAY).await;
                    }
                    self.answer_as_leader(&voter, node, question).await
                }
                Some(node) => tokio::select! {
                    answer = self.exchange.ask(node, question, self.request_max()) => {
                        answer.unwrap_or(Answer::NotNow)
                    }
                    // Don't wait for the old leader if it no longer leads.
                    () = voter.wait_for_another_leader_than(node) => Answer::NotNow,
                },
            };
            if !matches!(answer, Answer::NotNow | Answer::Led) {
                return Ok(answer);
            }
            if asked.elapsed() >= VOTELESS_MAX && voter.voters().is_empty() {
                let text = "this node has no vote, and finds no leader of the voters. If an operator chose the leader until \
                            now, start all nodes with `--coordination quorum`, without exception, or all of them with \
                            `--coordination manual`";
                return Err(StoreError(text.to_owned()));
            }
            has_waited = true;
            // Try again when the leader may have changed, and after the interval in any case.
            if let Ok(Err(_)) = timeout(RETRY_INTERVAL, metrics.changed()).await {
                // The voter has ended and is being reopened.
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn answer(&self, from: NodeId, question: Question) -> Answer {
        let Some(voter) = self.voter.borrow().clone() else { return Answer::NotNow };
        match question {
            // Q2.
            Question::Append(voter_id, _)
            | Question::Vote(voter_id, _)
            | Question::Snapshot(voter_id, _)
                if voter_id != voter.voter_id =>
            {
                Answer::NotNow
            }
            Question::Append(_, rpc) if voter.is_abandoned_by(&rpc) => Answer::NotNow,
            Question::Append(_, rpc) => Answer::Append(voter.raft.append_entries(rpc).await),
            Question::Vote(_, rpc) => Answer::Vote(voter.raft.vote(rpc).await),
            Question::Snapshot(_, rpc) => Answer::Snapshot(voter.raft.install_snapshot(rpc).await),
            question => self.answer_as_leader(&voter, from, &question).await,
        }
    }

    async fn answer_as_leader(&self, voter: &Voter, from: NodeId, question: &Question) -> Answer {
        match question {
            Question::Read if voter.follows() => Answer::Led,
            Question::Sit { .. } if voter.voters().is_empty() => Answer::Voteless,
            _ if !voter.leads() => Answer::NotNow,
            Question::Read => voter.read().await,
            Question::Change(change) => voter.change(change.clone()).await,
            Question::Sit { seat: voter_id, incarnation, lineage } => {
                let Answer::Held(held) = voter.read().await else { return Answer::NotNow };
                // Q1.
                let register = Register::from_json(&held.register).unwrap_or_default();
                let incarnation = u128::from_str_radix(incarnation, 16).unwrap_or_default();
                let may_vote = match self.voter_config.witness {
                    Some(_) => self.voter_config.nodes.contains(&from),
                    None => register.sets.members.counts(from, incarnation),
                };
                let is_known = voter.voters().contains_key(voter_id);
                let own = format!("{:x}", register.lineage_id);
                if !is_known && lineage.as_ref().is_some_and(|of| *of != own) {
                    return Answer::Strange;
                }
                if !may_vote {
                    return Answer::NotNow;
                }
                match voter.add_voter(from, *voter_id).await {
                    Some(()) => Answer::Changed(true),
                    None => Answer::NotNow,
                }
            }
            _ => Answer::NotNow,
        }
    }

    /// Opens and maintains the voter. Reopens it after errors.
    async fn run_voter(self: Arc<Shared>) {
        let mut read_failures = 0;
        loop {
            let opened = self.open().await;
            read_failures =
                if let Err(OpenFailure::Unreadable) = opened { read_failures + 1 } else { 0 };
            let retires = match opened {
                Ok((voter, log)) => {
                    self.voter.send_replace(Some(voter.clone()));
                    let end = self.maintain(&voter).await;
                    self.voter.send_replace(None);
                    let _ended = voter.raft.shutdown().await;
                    // Closing the log waits for the disk, and the event loop shares this thread.
                    let _closed = tokio::task::spawn_blocking(move || drop(log)).await;
                    if end == VoterEnd::Retime {
                        continue;
                    }
                    end == VoterEnd::Foreign || voter.is_abandoned() || self.is_lost(&voter).await
                }
                // Retire it only if the others have a leader, because only a leader can accept a
                // new voter.
                Err(OpenFailure::Unreadable) => {
                    read_failures >= READ_FAILURES_MAX && self.others_have_a_leader().await
                }
                Err(OpenFailure::Other) => false,
            };
            if retires {
                let voter_config = self.voter_config.clone();
                let retire =
                    move || VoterId::find(&voter_config.folder, voter_config.incarnation)?.retire();
                // After an error, the next round tries again.
                let _done = tokio::task::spawn_blocking(retire).await;
                read_failures = 0;
            } else {
                sleep(REOPEN_PAUSE).await;
            }
        }
    }

    /// Whether the folder of the voter is gone. If so, waits until the others can accept a new
    /// voter. A single node has no others, and no votes to forget.
    async fn is_lost(&self, voter: &Voter) -> bool {
        if voter.machine.has_folder().await || self.voter_config.nodes.len() == 1 {
            return false;
        }
        sleep(LOST_PAUSE).await;
        while !self.others_have_a_leader().await {
            sleep(REOPEN_PAUSE).await;
        }
        true
    }

    /// Maintains the voter until it has to end.
    async fn maintain(&self, voter: &Voter) -> VoterEnd {
        let mut timing = Timing::new(Instant::now());
        let mut members = self.members.subscribe();
        let mut hand_over_at = Instant::now();
        let mut candidacy = Candidacy::default();
        while voter.raft.metrics().borrow().running_state.is_ok()
            && !voter.is_abandoned()
            && voter.machine.has_folder().await
        {
            // React to new members at once, and check everything else periodically.
            let _over = timeout(MAINTENANCE_INTERVAL, members.changed()).await;
            match voter.has_leader() {
                true => timing.note_led(Instant::now()),
                false => timing.note_unled(Instant::now()),
            }
            let intervals = Intervals {
                current_ms: voter.heartbeat_ms(),
                configured_ms: self.voter_config.heartbeat_ms(),
                measured_ms: self.measured_config().heartbeat_ms(),
            };
            if timing.needs_restart(intervals) {
                return VoterEnd::Retime;
            }
            if intervals.is_backed_off() && voter.leads() {
                // The other voters may run with shorter timeouts. An error ends the loop.
                let _sent = voter.raft.trigger().heartbeat().await;
            }
            let known = members.borrow_and_update().clone();
            let VoterConfig { node, incarnation, .. } = self.voter_config;
            let may_vote = self.voter_config.witness.is_some() || known.counts(node, incarnation);
            candidacy.update(self, voter, &known, may_vote).await;
            if may_vote && self.join_voters(voter, &known).await && self.voter_config.is_witness() {
                return VoterEnd::Foreign;
            }
            if voter.leads() {
                voter.finish_change().await;
                self.remove_voters(voter, &known).await;
            }
            let is_both = self.leads_log.load(Ordering::Relaxed) && voter.leads();
            // An election takes too long while the voters are slow.
            if is_both
                && !intervals.is_backed_off()
                && Instant::now() >= hand_over_at
                && !hand_over(voter, self.voter_config.handover_max()).await
            {
                hand_over_at = Instant::now() + HANDOVER_PAUSE;
            }
        }
        VoterEnd::Failed
    }

    /// Removes voters of nodes that should no longer vote.
    async fn remove_voters(&self, voter: &Voter, known: &Members) {
        let voters = voter.voters();
        let stays = |node: u64, members: &Members| {
            let Some(node) = NodeId::new(node) else { return false };
            // Keep members even if the witness was configured without them.
            let counts = self.voter_config.is_witness() && members.directories.contains_key(&node);
            counts || self.voter_config.electors(members).contains(&node)
        };
        // A witness does not learn the members. With a witness, the configured nodes vote.
        let is_unknown = known.is_empty() && self.voter_config.witness.is_none();
        if is_unknown || voters.values().all(|node| stays(*node, known)) {
            return;
        }
        // This node's view of the members may be outdated, so read the register.
        let Answer::Held(held) = voter.read().await else { return };
        let Ok(register) = Register::from_json(&held.register) else { return };
        let members = &register.sets.members;
        let voter_ids = voters.iter().filter(|(_, node)| stays(**node, members));
        let voter_ids: BTreeSet<u64> = voter_ids.map(|(voter_id, _)| *voter_id).collect();
        if register.is_active && !voter_ids.is_empty() && voter_ids.len() < voters.len() {
            // The next maintenance tries again.
            let _done = voter.raft.change_membership(voter_ids, false).await;
        }
    }

    /// Starts the voter. Also returns its log, which stays open as long as a clone exists.
    async fn open(&self) -> Result<(Voter, RaftLog<Types>), OpenFailure> {
        let voter_config = self.voter_config.clone();
        let opened = tokio::task::spawn_blocking(move || open(&voter_config)).await;
        let (voter_id, log, machine) = opened.map_err(|_| OpenFailure::Other)??;
        let measured = self.measured_config();
        let heartbeat_ms = measured.heartbeat_ms();
        let configured_ms = self.voter_config.heartbeat_ms();
        let election_ms = timing::election_timeouts_ms(heartbeat_ms, configured_ms);
        let config = openraft::Config {
            heartbeat_interval: heartbeat_ms,
            election_timeout_min: election_ms.start,
            election_timeout_max: election_ms.end,
            cluster_name: "cairnlog".to_owned(),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_KEPT),
            max_in_snapshot_log_to_keep: ENTRIES_KEPT,
            // Long enough for distant nodes and slow connections.
            install_snapshot_timeout: measured.snapshot_ms(),
            max_payload_entries: PAYLOAD_ENTRIES,
            ..openraft::Config::default()
        };
        let config = config.validate().map_err(|_| OpenFailure::Other)?;
        let voters = Voters(Arc::clone(&self.exchange));
        let raft =
            Raft::new(voter_id, Arc::new(config), voters, log.clone(), machine.clone()).await;
        // This fails, for example, if power failed during the installation of a snapshot, after the
        // log entries before it were purged.
        let raft = raft.map_err(|_| OpenFailure::Unreadable)?;
        Ok((Voter { raft, machine, voter_id, is_abandoned: Arc::default() }, log))
    }

    /// Makes this node's voter one of the voters, if it is not. Returns true if their leader
    /// reports that it belongs to another lineage.
    async fn join_voters(&self, voter: &Voter, members: &Members) -> bool {
        let voters = voter.voters();
        // A removed voter is not told about its removal. It only notices that it has no leader.
        if voters.contains_key(&voter.voter_id) && voter.has_leader() {
            return false;
        }
        let VoterConfig { node, incarnation, .. } = self.voter_config;
        let is_new = voters.is_empty() && voter.voter_id == first_number(incarnation);
        let may_begin = is_new && members.counts(node, incarnation);
        if may_begin && members.since.get() == 0 {
            // All nodes of a new cluster initialize it with the same members.
            voter.initialize(members).await;
            return false;
        }
        let voter_id = voter.voter_id;
        let incarnation = format!("{incarnation:x}");
        let question = Question::Sit { seat: voter_id, incarnation, lineage: voter.lineage() };
        let electors = self.voter_config.electors(members);
        let mut voteless = 1;
        for other in electors.iter().filter(|other| **other != node) {
            let answer = self.exchange.ask(*other, &question, 5 * self.request_max()).await;
            match answer {
                Ok(Answer::Changed(true)) => return false,
                Ok(Answer::Strange) => return true,
                Ok(Answer::Voteless) => voteless += 1,
                _ => {}
            }
        }
        // Q5. The cluster used `manual` or etcd until now. Only the first member initializes the
        // voters, because the others may know other members.
        let is_lowest = members.directories.keys().next() == Some(&node);
        if may_begin && is_lowest && voteless == electors.len() {
            voter.initialize(members).await;
        }
        false
    }
}

#[cfg(test)]
mod tests;
