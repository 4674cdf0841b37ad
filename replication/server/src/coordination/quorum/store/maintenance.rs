//! The task that opens this node's voter (its member of the register's Raft group), and keeps the
//! set of voters equal to the members of the cluster. If the voter may have forgotten votes, the
//! task retires it: a voter with a new id replaces it. `store` lists the invariants.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnlog_engine::raft_log::RaftLog;
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;
use openraft::{Raft, SnapshotPolicy};
use tokio::time::{Instant, sleep, timeout_at};

use super::Shared;
use super::candidacy::Candidacy;
use super::timing::{self, Intervals, Timing};
use super::voter::{Handover, Voter};
use crate::coordination::quorum::network::VoterNetwork;
use crate::coordination::quorum::types::{Types, VoterRequest, VoterResponse};
use crate::coordination::quorum::voter_config::VoterConfig;
use crate::coordination::quorum::voter_files::{
    self, OpenFailure, VoterFiles, VoterId, first_voter_id,
};
use crate::coordination::register_from_json;
use crate::ticks;

/// Time between two maintenance rounds of this node's voter.
pub(super) const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two checks that the voter's folder exists. Each check wakes another thread.
const FOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed attempt to transfer the leadership of the voters.
const HANDOVER_PAUSE: Duration = Duration::from_secs(10);
/// Pause before the voter is reopened after an error.
pub(super) const REOPEN_PAUSE: Duration = Duration::from_secs(1);
/// Pause before a voter whose folder is gone is retired. If the whole directory of the log is gone,
/// the server exits during this pause.
const LOST_FOLDER_PAUSE: Duration = Duration::from_secs(3);
/// Number of consecutive read errors after which the voter is retired.
pub(super) const READ_FAILURES_MAX: u32 = 10;
/// Number of log entries after which a snapshot is taken, and number of entries kept before it.
const ENTRIES_KEPT: u64 = 1000;
/// Maximum number of entries in a message. An entry is a few hundred bytes long.
const ENTRIES_PER_MESSAGE_MAX: u64 = 16;

/// Why a running voter has to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    /// The voter could not write, has lost its folder, or has committed entries that the other
    /// voters have lost.
    Failed,
    /// The node is a witness whose voter belongs to another lineage.
    OtherLineage,
    /// The voter must restart with different timeouts, which openraft cannot change at run time.
    NeedsOtherTimeouts,
}

/// The result of [`Shared::join_voters`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JoinOutcome {
    /// The voter has joined, or the next maintenance round retries.
    NotRefused,
    /// The leader of the voters reports that the voter belongs to another lineage.
    OtherLineage,
}

impl Shared {
    /// Opens and maintains the voter. Reopens it after errors.
    pub(super) async fn run_voter(self: Arc<Shared>) {
        let mut read_failures = 0;
        loop {
            let opened = self.open().await;
            let is_unreadable = matches!(opened, Err(OpenFailure::Unreadable));
            read_failures = if is_unreadable { read_failures + 1 } else { 0 };

            let must_retire = match opened {
                Ok((voter, log)) => match self.run_until_stopped(&voter, log).await {
                    StopReason::NeedsOtherTimeouts => continue,
                    StopReason::OtherLineage => true,
                    StopReason::Failed => {
                        voter.is_abandoned() || self.wait_if_folder_lost(&voter).await
                    }
                },
                // QUORUM-STORE-4. Only a leader of the other voters can accept a new voter.
                Err(OpenFailure::Unreadable) => {
                    read_failures >= READ_FAILURES_MAX && self.others_have_a_leader().await
                }
                Err(OpenFailure::Other) => false,
            };

            if must_retire {
                self.retire_voter().await;
                read_failures = 0;
            } else {
                sleep(REOPEN_PAUSE).await;
            }
        }
    }

    /// Publishes the voter, maintains it until it must stop, and shuts it down.
    async fn run_until_stopped(&self, voter: &Voter, log: RaftLog<Types>) -> StopReason {
        self.voter.send_replace(Some(voter.clone()));
        let end = self.maintain(voter).await;
        self.voter.send_replace(None);

        // This fails only if the voter's task has panicked, and then it has stopped too.
        let _ = voter.raft.shutdown().await;
        // Closing the log waits for the disk, and the event loop shares this thread.
        let _ = tokio::task::spawn_blocking(move || drop(log)).await;
        end
    }

    /// Renames the voter's folder, so that the next `open` creates a voter with a new id.
    async fn retire_voter(&self) {
        let voter_config = self.voter_config.clone();
        let retire =
            move || VoterId::find(&voter_config.folder, voter_config.incarnation)?.retire();
        // After an error, the next round tries again.
        let _ = tokio::task::spawn_blocking(retire).await;
    }

    /// Returns false at once if the voter's folder exists. Otherwise waits until the other voters
    /// can accept a replacement, and returns true. Always returns false in a single-node cluster,
    /// whose voter cannot have voted for another node.
    async fn wait_if_folder_lost(&self, voter: &Voter) -> bool {
        if voter.machine.has_folder().await || self.voter_config.nodes.len() == 1 {
            return false;
        }
        sleep(LOST_FOLDER_PAUSE).await;
        while !self.others_have_a_leader().await {
            sleep(REOPEN_PAUSE).await;
        }
        true
    }

    /// Runs maintenance rounds until the voter must stop, and returns the reason. A round checks
    /// the timeouts, and joins the group if necessary. The leader of the voters also removes those
    /// of former members, and hands over if this node leads the log too.
    async fn maintain(&self, voter: &Voter) -> StopReason {
        let mut timing = Timing::new(Instant::now());
        let mut members = self.members.subscribe();
        let mut next_handover_at = Instant::now();
        let mut candidacy = Candidacy::default();
        let mut next_folder_check_at = Instant::now();
        while voter.raft.metrics().borrow().running_state.is_ok() && !voter.is_abandoned() {
            if Instant::now() >= next_folder_check_at {
                next_folder_check_at = ticks::next(FOLDER_CHECK_INTERVAL);
                if !voter.machine.has_folder().await {
                    break;
                }
            }

            // React to new members at once, and check everything else periodically.
            let _ = timeout_at(ticks::next(MAINTENANCE_INTERVAL), members.changed()).await;

            if voter.has_leader() {
                timing.add_time_with_leader(Instant::now());
            } else {
                timing.add_time_without_leader(Instant::now());
            }
            let intervals = Intervals {
                current_ms: voter.heartbeat_ms(),
                configured_ms: self.voter_config.heartbeat_ms(),
                measured_ms: self.measured_config().heartbeat_ms(),
            };
            if timing.needs_restart(intervals) {
                return StopReason::NeedsOtherTimeouts;
            }
            if intervals.is_backed_off() && voter.leads() {
                // Send an extra heartbeat, because the other voters may run with shorter timeouts.
                // If this fails, openraft has stopped, which the loop condition detects.
                let _ = voter.raft.trigger().heartbeat().await;
            }

            let known_members = members.borrow_and_update().clone();
            let VoterConfig { node, incarnation, .. } = self.voter_config;
            let may_vote =
                self.voter_config.witness.is_some() || known_members.counts(node, incarnation);
            if may_vote {
                candidacy.update_as_elector(self, voter, &known_members).await;
                let joining = self.join_voters(voter, &known_members).await;
                if joining == JoinOutcome::OtherLineage && self.voter_config.is_witness() {
                    return StopReason::OtherLineage;
                }
            } else {
                candidacy.update_as_outsider(self, voter, &known_members).await;
            }
            if voter.leads() {
                voter.finish_membership_change().await;
                self.remove_voters(voter, &known_members).await;
            }

            let leads_log_and_voters = self.leads_log.load(Ordering::Relaxed) && voter.leads();
            // While the voters are slow, the election after a handover would take too long.
            if leads_log_and_voters
                && !intervals.is_backed_off()
                && Instant::now() >= next_handover_at
            {
                let handover = voter.hand_over(self.voter_config.handover_timeout()).await;
                if handover == Handover::TimedOut {
                    next_handover_at = Instant::now() + HANDOVER_PAUSE;
                }
            }
        }
        StopReason::Failed
    }

    /// Whether the node with this number should keep its voter.
    fn should_keep_vote(&self, node: u64, members: &Members) -> bool {
        let Some(node) = NodeId::new(node) else { return false };
        // Keep members even if the witness was configured without them.
        let is_member_known_to_witness =
            self.voter_config.is_witness() && members.directories.contains_key(&node);
        is_member_known_to_witness || self.voter_config.electors(members).contains(&node)
    }

    /// Removes voters of nodes that should no longer vote.
    async fn remove_voters(&self, voter: &Voter, known_members: &Members) {
        let voters = voter.voters();
        // A witness does not learn the members. With a witness, the configured nodes vote.
        let are_members_unknown = known_members.is_empty() && self.voter_config.witness.is_none();
        if are_members_unknown
            || voters.values().all(|node| self.should_keep_vote(*node, known_members))
        {
            return;
        }

        // This node's view of the members may be outdated, so read the register.
        let VoterResponse::Held(value) = voter.read().await else { return };
        let Ok(register) = register_from_json(&value.register) else { return };
        let members = &register.sets.members;
        let remaining: BTreeSet<u64> = voters
            .iter()
            .filter(|(_, node)| self.should_keep_vote(**node, members))
            .map(|(voter_id, _)| *voter_id)
            .collect();
        if register.is_active && !remaining.is_empty() && remaining.len() < voters.len() {
            // If this fails, the next maintenance round retries.
            let _ = voter.raft.change_membership(remaining, false).await;
        }
    }

    /// Starts the voter. Also returns its log, which stays open as long as a clone exists.
    async fn open(&self) -> Result<(Voter, RaftLog<Types>), OpenFailure> {
        let voter_config = self.voter_config.clone();
        let opened = tokio::task::spawn_blocking(move || voter_files::open(&voter_config)).await;
        let VoterFiles { voter_id, log, machine } = opened.map_err(|_| OpenFailure::Other)??;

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
            install_snapshot_timeout: measured.snapshot_timeout_ms(),
            max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
            ..openraft::Config::default()
        };
        let config = config.validate().map_err(|_| OpenFailure::Other)?;

        let network = VoterNetwork(Arc::clone(&self.exchange));
        let raft =
            Raft::new(voter_id, Arc::new(config), network, log.clone(), machine.clone()).await;
        // This fails, for example, if power failed during the installation of a snapshot, after the
        // log entries before it were purged.
        let raft = raft.map_err(|_| OpenFailure::Unreadable)?;
        Ok((Voter::new(raft, machine, voter_id), log))
    }

    /// Adds this node's voter to the group, unless it already belongs to the group.
    async fn join_voters(&self, voter: &Voter, members: &Members) -> JoinOutcome {
        let voters = voter.voters();
        // A removed voter is not notified of its removal. It only notices that it has no leader.
        if voters.contains_key(&voter.voter_id) && voter.has_leader() {
            return JoinOutcome::NotRefused;
        }

        let VoterConfig { node, incarnation, .. } = self.voter_config;
        let is_new = voters.is_empty() && voter.voter_id == first_voter_id(incarnation);
        let may_initialize = is_new && members.counts(node, incarnation);
        // The membership of a new cluster dates from epoch 0.
        if may_initialize && members.since.get() == 0 {
            // All nodes of a new cluster initialize it with the same members.
            voter.initialize(members).await;
            return JoinOutcome::NotRefused;
        }

        let request = VoterRequest::Sit {
            seat: voter.voter_id,
            incarnation: format!("{incarnation:x}"),
            lineage: voter.lineage(),
        };
        let electors = self.voter_config.electors(members);
        // The count includes this node.
        let mut nodes_without_voters = 1;
        for other in electors.iter().filter(|other| **other != node) {
            match self.exchange.request(*other, &request, self.quorum_request_timeout()).await {
                Ok(VoterResponse::Changed(true)) => return JoinOutcome::NotRefused,
                Ok(VoterResponse::Strange) => return JoinOutcome::OtherLineage,
                Ok(VoterResponse::Voteless) => nodes_without_voters += 1,
                _ => {}
            }
        }

        // QUORUM-STORE-5. If no node has voters, the cluster used `manual` or etcd until now. Only
        // the first member initializes the voters, because the nodes may disagree about the
        // membership.
        let is_first_member = members.directories.keys().next() == Some(&node);
        if may_initialize && is_first_member && nodes_without_voters == electors.len() {
            voter.initialize(members).await;
        }
        JoinOutcome::NotRefused
    }
}
