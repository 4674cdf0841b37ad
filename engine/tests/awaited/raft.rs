//! The log of a Raft node blocks no executor. Both versions of openraft share the code for that.

use std::io::Cursor;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use cairnlog_engine::disk::Disk;
use cairnlog_engine::raft_log::RaftLog;
use cairnlog_engine::sim::{OperationKind, SimDisk};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftLogReader, Vote};

use super::watched::WatchedDisk;
use super::{RECORD_BYTES, block_on, config};

openraft::declare_raft_types!(
    /// Entries are texts.
    pub Types: D = String, R = (), NodeId = u64, SnapshotData = Cursor<Vec<u8>>
);

fn open(disk: impl Disk + 'static) -> RaftLog<Types> {
    RaftLog::open_with_threads_on(Arc::new(disk), config()).unwrap().0
}

fn id(index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn entry(index: u64) -> Entry<Types> {
    Entry { log_id: id(index), payload: EntryPayload::Normal("x".repeat(RECORD_BYTES)) }
}

#[test]
fn entries_are_read_and_purged_by_other_threads() {
    let sim = SimDisk::new(1);
    // More than the 4 MiB of entries that stay in memory.
    block_on(open(sim.clone()).blocking_append((0..1600).map(entry))).unwrap();
    let disk = WatchedDisk::new(&sim);
    let mut log = open(disk.clone());
    let files_before = sim.files().len();
    disk.run(async {
        let entries = log.try_get_log_entries(..).await.unwrap();
        assert!(entries.iter().map(|entry| entry.log_id.index).eq(0..1600));
        log.purge(id(1000)).await.unwrap();
        log.save_vote(&Vote::new(1, 1)).await.unwrap();
        log.blocking_append([entry(1600)]).await.unwrap();
    });
    assert!(sim.files().len() < files_before, "the append has trimmed the log");
}

#[test]
fn an_append_waits_for_capacity_without_blocking() {
    let disk = SimDisk::new(1);
    let mut log = open(disk.clone());
    disk.hang_nth(OperationKind::Create, 1);
    block_on(async {
        let append = pin!(log.blocking_append((0..400).map(entry)));
        assert!(append.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    });
    disk.restart_losing_all();
}
