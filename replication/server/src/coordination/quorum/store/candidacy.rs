//! Decides when this node's voter may campaign in the Raft group that stores the register. Left
//! alone, openraft campaigns forever, and each attempt writes to disk. An *elector* is a node that
//! should have a voter.
//!
//! Invariants
//!  CANDIDACY-1. A voter that cannot be elected stops campaigning, because each attempt adds log
//!      entries that cannot be trimmed. Tests: `an_isolated_voter_stops_campaigning` in
//!      `tests/quorum.rs`, `a_voter_behind_a_cut_link_stops_campaigning`.

use std::time::Duration;

use cairnlog_protocol::members::Members;
use tokio::time::Instant;

use super::Shared;
use super::voter::Voter;
use crate::coordination::quorum::exchange::RequestError;
use crate::coordination::quorum::types::{VoterRequest, VoterResponse};

/// After this time without a leader, the voter campaigns only if enough others could vote for
/// it.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// How often a leaderless voter checks whether it could win an election.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Schedules the checks that decide whether this node's voter may campaign.
#[derive(Debug)]
pub(super) struct Candidacy {
    next_check_at: Instant,
}

impl Default for Candidacy {
    fn default() -> Candidacy {
        Candidacy { next_check_at: Instant::now() + LEADERLESS_MAX }
    }
}

impl Candidacy {
    /// Enables or disables campaigning, on a node that should have a vote.
    pub(super) async fn update_as_elector(
        &mut self,
        shared: &Shared,
        voter: &Voter,
        members: &Members,
    ) {
        if !is_among_voters(voter) || voter.has_leader() {
            self.next_check_at = Instant::now() + LEADERLESS_MAX;
            voter.raft.runtime_config().elect(true);
        } else if Instant::now() >= self.next_check_at {
            self.next_check_at = Instant::now() + CHECK_INTERVAL;
            let may_campaign = shared.may_be_elected(members).await;
            voter.raft.runtime_config().elect(may_campaign);
        }
    }

    /// Enables or disables campaigning, on a node that should no longer have a vote. Such a voter
    /// does not notice that its leader is gone, so it checks the other voters regularly.
    pub(super) async fn update_as_outsider(
        &mut self,
        shared: &Shared,
        voter: &Voter,
        members: &Members,
    ) {
        if !is_among_voters(voter) {
            self.next_check_at = Instant::now() + LEADERLESS_MAX;
            voter.raft.runtime_config().elect(false);
        } else if Instant::now() >= self.next_check_at {
            self.next_check_at = Instant::now() + CHECK_INTERVAL;
            // A removed voter may still be needed if the others have no leader either.
            let may_campaign =
                !shared.others_have_a_leader().await && shared.may_be_elected(members).await;
            voter.raft.runtime_config().elect(may_campaign);
        }
    }
}

fn is_among_voters(voter: &Voter) -> bool {
    voter.voters().contains_key(&voter.voter_id)
}

impl Shared {
    /// Whether a majority of the voters responds and follows no leader, so that this voter could be
    /// elected.
    pub(super) async fn may_be_elected(&self, members: &Members) -> bool {
        let electors = self.voter_config.electors(members);
        let mut votes = 0;
        for elector in &electors {
            if *elector == self.voter_config.node {
                votes += 1;
                continue;
            }
            match self.exchange.request(*elector, &VoterRequest::Read, self.request_timeout()).await
            {
                // A voter that follows a leader rejects other candidates.
                Ok(VoterResponse::Led) | Err(RequestError::Disconnected | RequestError::Late) => {}
                _ => votes += 1,
            }
        }
        votes > electors.len() / 2
    }

    /// Whether the other voters have a leader. Then they can work without this node's voter, and
    /// accept a new one.
    pub(super) async fn others_have_a_leader(&self) -> bool {
        let electors = self.voter_config.electors(&self.members.borrow());
        for other in electors.into_iter().filter(|other| *other != self.voter_config.node) {
            let read =
                self.exchange.request(other, &VoterRequest::Read, self.quorum_request_timeout());
            // Only a leader responds to a read with the register's value.
            if matches!(read.await, Ok(VoterResponse::Held(_))) {
                return true;
            }
        }
        false
    }
}
