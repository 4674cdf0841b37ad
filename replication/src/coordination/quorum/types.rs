//! The types for openraft, and the messages between nodes.
//!
//! Their names appear in the JSON that is stored and sent. Nodes of neighbouring versions must be
//! able to read it.

use std::io::Cursor;

use openraft::error::{InstallSnapshotError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// Types of the replicated register. Each voter has an id (see `voter_config`), and belongs to
    /// a node.
    pub(super) Types:
        D = Held,
        R = bool,
        NodeId = u64,
        Node = u64,
        SnapshotData = Cursor<Vec<u8>>
);

/// The content of the register with its version. The text is empty before the first change. As a
/// change, it replaces the register if that still has this version. The response is whether it had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Held {
    pub(super) version: u64,
    /// As [`Register::to_json`](crate::coordination::Register::to_json) has it.
    pub(super) register: String,
}

/// A request to another node. Requests to a voter contain its id, because the node may have a new
/// voter that does not know the votes of the old one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Question {
    Append(u64, AppendEntriesRequest<Types>),
    Vote(u64, VoteRequest<u64>),
    Snapshot(u64, InstallSnapshotRequest<Types>),
    /// To the leader of the voters: read the register.
    Read,
    /// To the leader of the voters: change the register.
    Change(Held),
    /// To the leader of the voters: let this voter vote for my node, whose directory has this
    /// incarnation.
    Sit {
        seat: u64,
        incarnation: String,
        /// The lineage in which this voter has voted before. `None` if it is new.
        #[serde(default)]
        lineage: Option<String>,
    },
}

/// The response to a [`Question`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Append(Result<AppendEntriesResponse<u64>, RaftError<u64>>),
    Vote(Result<VoteResponse<u64>, RaftError<u64>>),
    Snapshot(Result<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>>),
    Held(Held),
    Changed(bool),
    /// This voter has votes of another lineage, so it cannot vote here.
    Strange,
    /// The node does not have this voter, does not lead the voters, or is not sure that it does. It
    /// also refuses a voter of a node that may not vote. Try again.
    NotNow,
    /// Like [`Answer::NotNow`], in response to a read: the node follows another leader. Older
    /// versions send [`Answer::NotNow`].
    Led,
    /// Like [`Answer::NotNow`], in response to a request to vote: the node knows no voters. Older
    /// versions send [`Answer::NotNow`].
    Voteless,
}

#[cfg(test)]
mod tests {
    use openraft::error::{Fatal, RaftError};
    use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Membership, SnapshotMeta, Vote};

    use super::*;
    use crate::golden_tests::assert_kept;

    fn entries() -> Vec<Entry<Types>> {
        let change = Held { version: 3, register: "{}".to_owned() };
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
        let change = Held { version: 3, register: "{}".to_owned() };
        let lineage = Some("f".to_owned());
        let questions = [
            Question::Append(12, append),
            Question::Vote(12, VoteRequest { vote: Vote::new(3, 12), last_log_id: log }),
            Question::Snapshot(12, snapshot),
            Question::Read,
            Question::Change(change),
            Question::Sit { seat: 13, incarnation: "a".to_owned(), lineage },
        ];
        let answers = [
            Answer::Append(Ok(AppendEntriesResponse::Success)),
            Answer::Append(Ok(AppendEntriesResponse::PartialSuccess(log))),
            Answer::Append(Ok(AppendEntriesResponse::Conflict)),
            Answer::Append(Ok(AppendEntriesResponse::HigherVote(vote))),
            Answer::Append(Err(RaftError::Fatal(Fatal::Stopped))),
            Answer::Vote(Ok(VoteResponse { vote, vote_granted: true, last_log_id: log })),
            Answer::Snapshot(Ok(InstallSnapshotResponse { vote })),
            Answer::Held(Held { version: 4, register: "{}".to_owned() }),
            Answer::Changed(true),
            Answer::Strange,
            Answer::NotNow,
            Answer::Led,
            Answer::Voteless,
        ];
        let questions =
            questions.map(|one| (format!("{one:?}"), serde_json::to_vec(&one).unwrap()));
        let answers = answers.map(|one| (format!("To{one:?}"), serde_json::to_vec(&one).unwrap()));
        assert_kept("votes", questions.into_iter().chain(answers));
    }
}
