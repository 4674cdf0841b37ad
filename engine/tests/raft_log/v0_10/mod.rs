//! openraft 0.10: its test suite, and what only concerns this version.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use cairnlog_engine::raft_log::{RaftLog, RaftLogError};
use openraft_0_10::entry::RaftEntry;
use openraft_0_10::impls::{Vote, leader_id_std};
use openraft_0_10::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft_0_10::testing::log::{StoreBuilder, Suite};
use openraft_0_10::type_config::alias::{EntryOf, LogIdOf};
use openraft_0_10::{EntryPayload, StorageError};

use super::{Config, Id, Path, Scratch, SimDisk, Store, Text, config, run, v0_9};

mod machine;

openraft_0_10::declare_raft_types!(
    /// Entries are texts.
    pub Types: D = String, R = ()
);

openraft_0_10::declare_raft_types!(
    /// Each term has one leader, as in the Raft paper.
    pub OneLeader: D = String, R = (), LeaderId = leader_id_std::LeaderId<u64, u64>
);

pub(crate) struct Log(RaftLog<Types>);

fn id((term, index): Id) -> LogIdOf<Types> {
    openraft_0_10::testing::log_id::<Types>(term, 1, index)
}

fn parts(id: LogIdOf<Types>) -> Id {
    (id.leader_id.term, id.index)
}

fn text(entry: EntryOf<Types>) -> Text {
    match entry.payload {
        EntryPayload::Normal(text) => (parts(entry.log_id), text),
        other => panic!("{other:?} was never written"),
    }
}

impl Store for Log {
    type Error = io::Error;

    fn open(directory: &Path, config: Config) -> Result<Log, RaftLogError> {
        RaftLog::open(directory, config).map(|(log, _)| Log(log))
    }

    fn open_on(disk: &SimDisk) -> Result<Log, RaftLogError> {
        RaftLog::open_on(Arc::new(disk.clone()), config()).map(|(log, _)| Log(log))
    }

    async fn save_vote(&mut self, term: u64, node: u64) -> io::Result<()> {
        self.0.save_vote(&Vote::new(term, node)).await
    }

    async fn vote(&mut self) -> io::Result<Option<(u64, u64)>> {
        let vote = self.0.read_vote().await?;
        Ok(vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id)))
    }

    async fn save_committed(&mut self, committed: Option<Id>) -> io::Result<()> {
        self.0.save_committed(committed.map(id)).await
    }

    async fn committed(&mut self) -> io::Result<Option<Id>> {
        Ok(self.0.read_committed().await?.map(parts))
    }

    async fn append(&mut self, entries: Vec<Text>) -> io::Result<()> {
        let entry = |(at, text)| EntryOf::<Types>::new_normal(id(at), text);
        let appended = self.0.blocking_append(entries.into_iter().map(entry)).await;
        appended.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<Id>) -> io::Result<()> {
        self.0.truncate_after(last.map(id)).await
    }

    async fn purge(&mut self, last: Id) -> io::Result<()> {
        self.0.purge(id(last)).await
    }

    async fn ends(&mut self) -> io::Result<(Option<Id>, Option<Id>)> {
        let state = self.0.get_log_state().await?;
        Ok((state.last_purged_log_id.map(parts), state.last_log_id.map(parts)))
    }

    async fn entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Text>> {
        Ok(self.0.try_get_log_entries(start..end).await?.into_iter().map(text).collect())
    }

    async fn first_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Text>> {
        Ok(self.0.limited_get_log_entries(start, end).await?.into_iter().map(text).collect())
    }
}

struct Builder;

impl StoreBuilder<Types, RaftLog<Types>, machine::Machine, Scratch> for Builder {
    async fn build(
        &self,
    ) -> Result<(Scratch, RaftLog<Types>, machine::Machine), StorageError<Types>> {
        let scratch = Scratch::new("suite-0-10");
        let (store, _) = RaftLog::open(&scratch.0, config()).expect("an empty directory");
        Ok((scratch, store, machine::Machine::default()))
    }
}

#[test]
fn it_passes_the_test_suite_of_openraft() {
    run(Suite::test_all(Builder)).expect("every test of it passes");
}

/// RAFT-0-10-1.
#[test]
fn a_restart_keeps_the_vote() {
    let disk = SimDisk::new(1);
    let Log(mut log) = Log::open_on(&disk).expect("an empty disk");
    let led = Vote::new_committed(3, 1);
    run(log.save_vote(&led)).expect("nothing fails");
    drop(log);
    let Log(mut log) = Log::open_on(&disk).expect("it opens again");
    assert_eq!(run(log.read_vote()).expect("it is there"), Some(led));
}

/// A program can move from openraft 0.9 to 0.10 with its data.
#[test]
fn a_log_of_openraft_0_9_opens() {
    use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
    use openraft::{Entry, EntryPayload, Membership};

    let disk = SimDisk::new(1);
    let v0_9::Log(mut old) = v0_9::Log::open_on(&disk).expect("an empty disk");
    let nodes = [1, 2].map(|node| (node, openraft::BasicNode::new(format!("node{node}:1"))));
    let membership = Membership::new(vec![[1].into(), [1, 2].into()], BTreeMap::from(nodes));
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Membership(membership),
        EntryPayload::Normal("one".to_owned()),
    ];
    let written: Vec<Entry<v0_9::Types>> = (7..)
        .zip(payloads)
        .map(|(index, payload)| Entry { log_id: v0_9::id((3, index)), payload })
        .collect();
    run(async {
        old.blocking_append(written.clone()).await.expect("nothing fails");
        old.purge(v0_9::id((2, 6))).await.expect("nothing fails");
        old.save_committed(Some(v0_9::id((3, 8)))).await.expect("nothing fails");
        old.save_vote(&openraft::Vote::new_committed(4, 2)).await.expect("nothing fails");
    });
    drop(old);

    let Log(mut log) = Log::open_on(&disk).expect("it opens");
    run(async {
        assert_eq!(log.read_vote().await.expect("it is there"), Some(Vote::new_committed(4, 2)));
        assert_eq!(log.read_committed().await.expect("it is there"), Some(id((3, 8))));
        let state = log.get_log_state().await.expect("it is there");
        assert_eq!(state.last_purged_log_id, Some(id((2, 6))));
        assert_eq!(state.last_log_id, Some(id((3, 9))));
        let read = log.try_get_log_entries(..).await.expect("they can be read");
        let json = |entry| serde_json::to_value(entry).expect("JSON");
        assert_eq!(
            read.iter().map(json).collect::<Vec<_>>(),
            written
                .iter()
                .map(|entry| serde_json::to_value(entry).expect("JSON"))
                .collect::<Vec<_>>()
        );
        let membership = read[1].get_membership().expect("the membership");
        assert!(membership.voter_ids().eq([1, 2]));
        log.blocking_append([EntryOf::<Types>::new_blank(id((4, 10)))]).await.expect("it follows");
    });
}

/// The leader ids of the log are not those of the configuration.
#[test]
fn another_kind_of_leader_id_is_an_error() {
    let disk = SimDisk::new(1);
    let mut old = v0_9::Log::open_on(&disk).expect("an empty disk");
    run(old.save_vote(1, 1)).expect("nothing fails");
    drop(old);
    let (mut log, _) =
        RaftLog::<OneLeader>::open_on(Arc::new(disk.clone()), config()).expect("it opens");
    let error = run(log.read_vote()).expect_err("it has other fields").to_string();
    assert!(error.contains("missing field `voted_for`"), "{error}");
    run(log.save_vote(&Vote::new(2, 1))).expect_err("the old vote is not overwritten");
}
