//! The types for openraft, and the messages between nodes.
//!
//! The names of variants and fields appear in the JSON that is stored and sent. Other versions must
//! be able to read that JSON, so the names cannot change.

use std::io::Cursor;

use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// Types of the replicated register. openraft's `NodeId` is the id of a voter (see
    /// `voter_files`), and its `Node` is the number of the node that runs the voter.
    pub(super) Types:
        D = RegisterValue,
        R = bool,
        NodeId = u64,
        Node = u64,
        SnapshotData = Cursor<Vec<u8>>
);

/// The content of the register with its version. `register` is empty before the first change.
///
/// As an entry of the Raft log, this is a compare-and-set: it replaces the register if the register
/// is still at `version`. Applying the entry returns whether it did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegisterValue {
    pub(super) version: u64,
    /// The output of [`register_to_json`](crate::coordination::register_to_json).
    pub(super) register: String,
}

/// A request to another node. Requests to a voter contain its id, because the node may have a new
/// voter that does not know the votes of the old one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum VoterRequest {
    Append(u64, AppendEntriesRequest<Types>),
    Vote(u64, VoteRequest<u64>),
    Snapshot(u64, InstallSnapshotRequest<Types>),
    /// To the leader of the voters: read the register.
    Read,
    /// To the leader of the voters: change the register.
    Change(RegisterValue),
    /// To the leader of the voters: add the sender's voter to the group.
    Sit {
        /// The id of the voter.
        seat: u64,
        /// The unique id of the sender's data directory, in hexadecimal.
        incarnation: String,
        /// The lineage in which this voter has voted before. `None` if it is new.
        #[serde(default)]
        lineage: Option<String>,
    },
}

/// The response to a [`VoterRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum VoterResponse {
    Append(Result<AppendEntriesResponse<u64>, RaftError<u64>>),
    Vote(Result<VoteResponse<u64>, RaftError<u64>>),
    Snapshot(Result<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>>),
    /// The content of the register.
    Held(RegisterValue),
    /// Whether the register was changed, or the voter was added.
    Changed(bool),
    /// The voter that asks to join has voted in another lineage, and is rejected.
    Strange,
    /// Try again later. The node does not run the addressed voter, does not lead the voters, or
    /// cannot confirm its leadership; or the node that asks to join may not vote.
    NotNow,
    /// Like [`VoterResponse::NotNow`], in response to a read: the node follows another leader.
    Led,
    /// Like [`VoterResponse::NotNow`], in response to a request to join: the node knows no voters.
    Voteless,
}

#[cfg(test)]
mod tests {
    use openraft::error::{Fatal, RaftError};
    use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Membership, SnapshotMeta, Vote};

    use super::*;
    use crate::golden_tests::assert_kept;

    fn entries() -> Vec<Entry<Types>> {
        let change = RegisterValue { version: 3, register: "{}".to_owned() };
        let nodes = std::collections::BTreeMap::from([(11, 1), (12, 2)]);
        let membership = Membership::new(vec![[11, 12].into()], nodes);
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(change),
            EntryPayload::Membership(membership),
        ];
        (4..).zip(payloads).map(|(index, payload)| Entry { log_id: at(index), payload }).collect()
    }

    fn at(index: u64) -> LogId<u64> {
        LogId::new(CommittedLeaderId::new(2, 11), index)
    }

    #[test]
    fn message_bytes_stay() {
        let vote = Vote::new_committed(2, 11);
        let log = Some(at(3));
        let append =
            AppendEntriesRequest { vote, prev_log_id: log, entries: entries(), leader_commit: log };
        let meta = SnapshotMeta { last_log_id: log, ..SnapshotMeta::default() };
        let snapshot = InstallSnapshotRequest { vote, meta, offset: 5, data: vec![7], done: true };
        let change = RegisterValue { version: 3, register: "{}".to_owned() };
        let lineage = Some("f".to_owned());
        let requests = [
            VoterRequest::Append(12, append),
            VoterRequest::Vote(12, VoteRequest { vote: Vote::new(3, 12), last_log_id: log }),
            VoterRequest::Snapshot(12, snapshot),
            VoterRequest::Read,
            VoterRequest::Change(change),
            VoterRequest::Sit { seat: 13, incarnation: "a".to_owned(), lineage },
        ];
        let responses = [
            VoterResponse::Append(Ok(AppendEntriesResponse::Success)),
            VoterResponse::Append(Ok(AppendEntriesResponse::PartialSuccess(log))),
            VoterResponse::Append(Ok(AppendEntriesResponse::Conflict)),
            VoterResponse::Append(Ok(AppendEntriesResponse::HigherVote(vote))),
            VoterResponse::Append(Err(RaftError::Fatal(Fatal::Stopped))),
            VoterResponse::Vote(Ok(VoteResponse { vote, vote_granted: true, last_log_id: log })),
            VoterResponse::Snapshot(Ok(InstallSnapshotResponse { vote })),
            VoterResponse::Held(RegisterValue { version: 4, register: "{}".to_owned() }),
            VoterResponse::Changed(true),
            VoterResponse::Strange,
            VoterResponse::NotNow,
            VoterResponse::Led,
            VoterResponse::Voteless,
        ];
        let requests = requests.map(|one| (format!("{one:?}"), serde_json::to_vec(&one).unwrap()));
        let responses =
            responses.map(|one| (format!("To{one:?}"), serde_json::to_vec(&one).unwrap()));
        assert_kept("votes", requests.into_iter().chain(responses));
    }
}
