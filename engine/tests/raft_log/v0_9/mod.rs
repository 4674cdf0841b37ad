//! openraft 0.9: its test suite, and what only concerns this version.

use std::io::Cursor;
use std::sync::Arc;

use cairnlog_engine::raft_log::{RaftLog, RaftLogError};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader, StorageError, Vote};

use super::{Config, Id, Path, Scratch, SimDisk, Store, Text, config, run};

mod machine;

openraft::declare_raft_types!(
    /// Entries are texts.
    pub Types: D = String, R = (), NodeId = u64, SnapshotData = Cursor<Vec<u8>>
);

openraft::declare_raft_types!(
    /// Entries are numbers.
    pub Numbers: D = f64, R = (), NodeId = u64, SnapshotData = Cursor<Vec<u8>>
);

pub(crate) struct Log(pub(crate) RaftLog<Types>);

type Result<T> = std::result::Result<T, StorageError<u64>>;

pub(crate) fn id((term, index): Id) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(term, 1), index)
}

fn parts(id: LogId<u64>) -> Id {
    (id.leader_id.term, id.index)
}

fn text(entry: Entry<Types>) -> Text {
    match entry.payload {
        EntryPayload::Normal(text) => (parts(entry.log_id), text),
        other => panic!("{other:?} was never written"),
    }
}

impl Store for Log {
    type Error = StorageError<u64>;

    fn open(directory: &Path, config: Config) -> std::result::Result<Log, RaftLogError> {
        RaftLog::open(directory, config).map(|(log, _)| Log(log))
    }

    fn open_on(disk: &SimDisk) -> std::result::Result<Log, RaftLogError> {
        RaftLog::open_on(Arc::new(disk.clone()), config()).map(|(log, _)| Log(log))
    }

    async fn save_vote(&mut self, term: u64, node: u64) -> Result<()> {
        self.0.save_vote(&Vote::new(term, node)).await
    }

    async fn vote(&mut self) -> Result<Option<(u64, u64)>> {
        let vote = self.0.read_vote().await?;
        Ok(vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id)))
    }

    async fn save_committed(&mut self, committed: Option<Id>) -> Result<()> {
        self.0.save_committed(committed.map(id)).await
    }

    async fn committed(&mut self) -> Result<Option<Id>> {
        Ok(self.0.read_committed().await?.map(parts))
    }

    async fn append(&mut self, entries: Vec<Text>) -> Result<()> {
        let entry = |(at, text)| Entry { log_id: id(at), payload: EntryPayload::Normal(text) };
        self.0.blocking_append(entries.into_iter().map(entry)).await
    }

    async fn truncate_after(&mut self, last: Option<Id>) -> Result<()> {
        self.0.truncate(id(last.map_or((0, 0), |(term, index)| (term, index + 1)))).await
    }

    async fn purge(&mut self, last: Id) -> Result<()> {
        self.0.purge(id(last)).await
    }

    async fn ends(&mut self) -> Result<(Option<Id>, Option<Id>)> {
        let state = self.0.get_log_state().await?;
        Ok((state.last_purged_log_id.map(parts), state.last_log_id.map(parts)))
    }

    async fn entries(&mut self, start: u64, end: u64) -> Result<Vec<Text>> {
        Ok(self.0.try_get_log_entries(start..end).await?.into_iter().map(text).collect())
    }

    async fn first_entries(&mut self, start: u64, end: u64) -> Result<Vec<Text>> {
        Ok(self.0.limited_get_log_entries(start, end).await?.into_iter().map(text).collect())
    }
}

struct Builder;

impl StoreBuilder<Types, RaftLog<Types>, machine::Machine, Scratch> for Builder {
    async fn build(&self) -> Result<(Scratch, RaftLog<Types>, machine::Machine)> {
        let scratch = Scratch::new("suite-0-9");
        let (store, _) = RaftLog::open(&scratch.0, config()).expect("an empty directory");
        Ok((scratch, store, machine::Machine::default()))
    }
}

#[test]
fn it_passes_the_test_suite_of_openraft() {
    Suite::test_all(Builder).expect("every test of it passes");
}

/// RAFT-0-9-1.
#[test]
fn a_leader_that_restarts_starts_an_election() {
    let disk = SimDisk::new(1);
    let Log(mut log) = Log::open_on(&disk).expect("an empty disk");
    let led = Vote::new_committed(3, 1);
    run(async {
        log.save_vote(&led).await.expect("nothing fails");
        assert_eq!(log.read_vote().await.expect("it is there"), Some(led));
    });
    drop(log);
    let Log(mut log) = Log::open_on(&disk).expect("it opens again");
    run(async {
        assert_eq!(log.read_vote().await.expect("it is there"), Some(Vote::new(3, 1)));
    });
}

/// A node could not start again with an acknowledged entry that it cannot decode.
#[test]
fn an_entry_that_cannot_be_decoded_is_refused() {
    let disk = SimDisk::new(1);
    let open = || {
        let opened = RaftLog::<Numbers>::open_on(Arc::new(disk.clone()), config());
        opened.expect("it opens").0
    };
    let entry =
        |index, number| Entry { log_id: id((1, index)), payload: EntryPayload::Normal(number) };
    // Many JSON parsers read this number as its neighbour.
    let number = 507.429_999_999_999_95;
    let mut store = open();
    run(async {
        store.blocking_append([entry(0, number)]).await.expect("a number");
        let refused = store.blocking_append([entry(1, f64::NAN)]).await;
        refused.expect_err("JSON has no such number");
    });
    drop(store);
    let entries = run(open().try_get_log_entries(..)).expect("they can be read");
    let [Entry { payload: EntryPayload::Normal(read), .. }] = &entries[..] else {
        panic!("{entries:?}")
    };
    assert_eq!(read.to_bits(), number.to_bits());
}
