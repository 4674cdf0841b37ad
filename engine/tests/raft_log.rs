//! The log of a Raft node: openraft's test suite for storages, power cuts, and refused calls. Each
//! test runs with all versions of openraft.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_engine::raft_log::RaftLogError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log};

mod power_cut;
mod v0_10;
mod v0_9;

/// Term and index of an entry.
type Id = (u64, u64);
type Text = (Id, String);

/// A Raft log with the types of one version of openraft. Entries are texts.
trait Store: Sized {
    type Error: std::error::Error;

    fn open(directory: &Path, config: Config) -> Result<Self, RaftLogError>;
    fn open_on(disk: &SimDisk) -> Result<Self, RaftLogError>;
    async fn save_vote(&mut self, term: u64, node: u64) -> Result<(), Self::Error>;
    async fn vote(&mut self) -> Result<Option<(u64, u64)>, Self::Error>;
    async fn save_committed(&mut self, committed: Option<Id>) -> Result<(), Self::Error>;
    async fn committed(&mut self) -> Result<Option<Id>, Self::Error>;
    async fn append(&mut self, entries: Vec<Text>) -> Result<(), Self::Error>;
    async fn truncate_after(&mut self, last: Option<Id>) -> Result<(), Self::Error>;
    async fn purge(&mut self, last: Id) -> Result<(), Self::Error>;
    /// The last purged and the last entry.
    async fn ends(&mut self) -> Result<(Option<Id>, Option<Id>), Self::Error>;
    async fn entries(&mut self, start: u64, end: u64) -> Result<Vec<Text>, Self::Error>;
    async fn first_entries(&mut self, start: u64, end: u64) -> Result<Vec<Text>, Self::Error>;
}

/// A temporary directory, removed when this is dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Scratch {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("cairnlog-raft-{name}-{}-{number}", std::process::id());
        Scratch(std::env::temp_dir().join(name))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config
}

fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(future)
}

/// The result of a call that must succeed.
fn ok<T, E: Debug>(future: impl Future<Output = Result<T, E>>) -> T {
    run(future).expect("nothing fails")
}

/// Defines each test for all versions of openraft.
macro_rules! for_each_version {
    ($($(#[$attribute:meta])* $test:ident)*) => {
        $(mod $test {
            #[test]
            $(#[$attribute])*
            fn v0_9() {
                super::$test::<crate::raft_log::v0_9::Log>();
            }

            #[test]
            $(#[$attribute])*
            fn v0_10() {
                super::$test::<crate::raft_log::v0_10::Log>();
            }
        })*
    };
}
use for_each_version;

for_each_version! {
    entries_come_back_from_the_disk
    a_purge_frees_segments
    a_purge_alone_does_not_outlive_a_crash
    gaps_and_other_logs_are_refused
}

/// More entries than memory keeps, so that most are read from the disk, with a truncation and a
/// purge in between.
fn entries_come_back_from_the_disk<S: Store>() {
    let scratch = Scratch::new("disk");
    let open = || S::open(&scratch.0, Config::default()).expect("it opens");
    let entry = |term: u64, index: u64| ((term, index), format!("{term}.{index} ").repeat(2000));
    let mut store = open();
    ok(store.append((0..800).map(|index| entry(1, index)).collect()));
    ok(store.truncate_after(Some((1, 499))));
    ok(store.save_vote(2, 1));
    ok(store.append((500..1000).map(|index| entry(2, index)).collect()));
    ok(store.purge((1, 99)));
    ok(store.save_vote(2, 1));
    for round in 0..2 {
        let all = ok(store.entries(0, u64::MAX));
        let term = |index: u64| if index < 500 { 1 } else { 2 };
        assert!(
            all.into_iter().eq((100..1000).map(|index| entry(term(index), index))),
            "round {round}"
        );
        assert_eq!(ok(store.entries(100, 101)), [entry(1, 100)]);
        let some = ok(store.first_entries(200, 1000));
        assert!((2..700).contains(&some.len()), "it is bounded: {}", some.len());
        assert_eq!(some[0], entry(1, 200));
        assert_eq!(ok(store.entries(0, 100)), []);
        drop(store);
        store = open();
    }
}

/// Purged entries are removed from the disk, live ones are not.
fn a_purge_frees_segments<S: Store>() {
    let disk = SimDisk::new(1);
    let mut store = S::open_on(&disk).expect("an empty disk");
    let segments = || disk.files().into_iter().filter(|name| name.ends_with(".seg")).count();
    ok(store.save_vote(3, 1));
    for index in 0..200 {
        ok(store.append(vec![((3, index), "x".repeat(2000))]));
        if index % 10 == 9 {
            ok(store.purge((3, index - 5)));
        }
    }
    let kept = ok(store.entries(0, u64::MAX)).into_iter().map(|((_, index), _)| index);
    assert_eq!(kept.collect::<BTreeSet<_>>(), (195..200).collect());
    assert!(segments() <= 4, "{} segments for 5 entries", segments());
    ok(store.save_vote(3, 1));
    drop(store);
    let mut store = S::open_on(&disk).expect("it opens again");
    assert_eq!(ok(store.vote()), Some((3, 1)));
    assert_eq!(ok(store.ends()), (Some((3, 194)), Some((3, 199))));
    // A snapshot of another node is ahead of the log.
    ok(store.purge((4, 1000)));
    assert_eq!(ok(store.ends()), (Some((4, 1000)), Some((4, 1000))));
    let far = run(store.append(vec![((4, 1002), String::new())])).expect_err("1001 is missing");
    assert!(far.to_string().contains("entry 1002 would leave a gap"), "{far}");
    ok(store.append(vec![((4, 1001), String::new())]));
}

/// JOURNAL-4 of `raft_log::journal`: the snapshot may not be installed yet.
fn a_purge_alone_does_not_outlive_a_crash<S: Store>() {
    let disk = SimDisk::new(1);
    let mut store = S::open_on(&disk).expect("an empty disk");
    ok(store.append((0..60).map(|index| ((3, index), "x".repeat(3000))).collect()));
    ok(store.save_vote(3, 1));
    for to in [5000, 6000] {
        ok(store.purge((4, to)));
        assert_eq!(ok(store.ends()).0, Some((4, to)));
    }
    disk.restart_losing_all();
    drop(store);
    let mut store = S::open_on(&disk).expect("it opens again");
    assert_eq!(ok(store.ends()), (None, Some((3, 59))));
    assert_eq!(ok(store.entries(0, u64::MAX)).len(), 60);
    // A purge that is followed by an entry survives.
    ok(store.purge((4, 5000)));
    ok(store.append(vec![((4, 5001), String::new())]));
    disk.restart_losing_all();
    drop(store);
    let mut store = S::open_on(&disk).expect("it opens again");
    assert_eq!(ok(store.ends()), (Some((4, 5000)), Some((4, 5001))));
}

fn gaps_and_other_logs_are_refused<S: Store>() {
    let disk = SimDisk::new(1);
    let mut store = S::open_on(&disk).expect("an empty disk");
    let entry = |index| ((1, index), String::new());
    ok(store.append((5..8).map(entry).collect()));
    for entries in [[4, 5], [9, 10], [8, 10]] {
        run(store.append(entries.map(entry).into())).expect_err("there is a gap");
    }
    let large = ((1, 8), "x".repeat(1 << 20));
    run(store.append(vec![large])).expect_err("it fits into no segment");
    // All that is as before.
    ok(store.append(vec![entry(8)]));
    assert_eq!(ok(store.entries(0, u64::MAX)).len(), 4);
    drop(store);
    let other = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(other.clone()), config()).expect("an empty disk");
    log.append(b"a foreign record").expect("nothing fails");
    drop(log);
    assert!(matches!(S::open_on(&other), Err(RaftLogError::Foreign)));
    // Another program writes to the log.
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("it is there");
    let lsn = log.append(b"\x01 a foreign record").expect("nothing fails");
    drop(log);
    assert!(matches!(S::open_on(&disk), Err(RaftLogError::Record { lsn: at }) if at == lsn));
}
