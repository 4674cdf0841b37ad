//! Nothing uses up the reserve of a full disk that an operator or an election needs.

use cairnlog_engine::Config;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamSettings};

use crate::common::replicas::{LOG, Node};
use crate::common::{Random, config_of};

fn config() -> Config {
    let mut config = config_of(1 << 20);
    config.block_bytes = 4096;
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config.trim_needs_checkpoint = true;
    config.undo_seconds = Some(24 * 3600);
    config
}

/// A replica that leads alone, with the background work of a node.
struct Leader {
    node: Node,
    streams: ReplicaStreams,
    epoch: Epoch,
}

impl Leader {
    fn elect(disk: SimDisk, epoch: u64) -> Leader {
        let node = Node::open_with(1, disk, config());
        node.lead(epoch);
        ReplicaStreams::switch_on(&node.replica).unwrap();
        node.replica.set_commit_lsn(node.log().durable_lsn());
        let streams = ReplicaStreams::open(&node.replica).unwrap();
        let epoch = Epoch::new(epoch);
        streams.lead(epoch).unwrap();
        Leader { node, streams, epoch }
    }

    fn restart(self) -> Leader {
        let disk = self.node.disk.clone();
        let epoch = self.epoch.get() + 1;
        drop(self);
        disk.restart_losing_all();
        Leader::elect(disk, epoch)
    }

    fn append(&self, append: StreamAppend<'_>) -> Result<(), StreamError> {
        let mut appends = [append];
        self.streams.prepare(&mut appends)?;
        loop {
            match self.streams.submit(self.epoch, &appends, None) {
                Ok(StreamSubmission::New(..)) => return self.commit(),
                Ok(StreamSubmission::NoRoom) => self.node.log().wait_for_room()?,
                Ok(other) => panic!("{other:?}"),
                Err(StreamError::Unprepared(needed)) => self.streams.fulfill(needed)?,
                Err(error) => return Err(error),
            }
        }
    }

    fn commit(&self) -> Result<(), StreamError> {
        self.node.replica.set_commit_lsn(self.node.log().sync()?);
        self.streams.follow()
    }

    /// Appends a record of this length after one second.
    fn write(&self, stream: &str, bytes: usize) -> Result<(), StreamError> {
        self.node.disk.pass_ms(1000);
        let record = vec![b'x'; bytes];
        self.append(StreamAppend::to(stream).creating(StreamSettings::default()).record(&record))
    }

    fn keep_for(&self, stream: &str, seconds: u64) -> Result<(), StreamError> {
        let settings = StreamSettings::default().retain_seconds(seconds);
        self.append(StreamAppend::to(stream).setting(settings))
    }

    fn fill_disk(&self) {
        self.node.disk.set_free_bytes(Some(0));
        for bytes in [16_000, 1] {
            while self.write("bulk", bytes).is_ok() {}
        }
    }

    /// Commits positions until their space is used up, and returns their number.
    fn use_up_commits(&self) -> usize {
        let commit = |next| self.append(StreamAppend::to("bulk").committing("reader", next));
        (1..).take_while(|next| commit(next % 2).is_ok()).count()
    }

    /// Lets time pass. Returns in how many of these seconds retention has appended.
    fn run_for(&self, seconds: u64) -> usize {
        let mut rounds = 0;
        for _ in 0..seconds {
            self.node.disk.pass_ms(1000);
            let end_lsn = self.node.log().end_lsn();
            for due in self.streams.due().unwrap() {
                self.streams.submit_due(self.epoch, &due).unwrap();
            }
            self.commit().unwrap();
            rounds += usize::from(self.node.log().end_lsn() > end_lsn);
            let _ = self.streams.drop_dead();
            if self.node.log().needs_checkpoint() {
                let saved = self.streams.begin_saving();
                // The first attempt finds no space, and deletes the reserve.
                let _ = self.node.log().checkpoint(saved.lsn(), |out| saved.write(out));
            }
            if let Some(lsn) = self.streams.needs_earlier_checkpoint() {
                let table = self.streams.table_at(lsn).unwrap();
                let _ = self.node.replica.checkpoint_earlier(lsn, |out| out.write_all(&table));
            }
        }
        rounds
    }
}

/// A full disk with 200 records of `bulk` and `ticks`. A record that stays keeps the first segment.
fn full_disk(tick_bytes: usize) -> Leader {
    let leader = Leader::elect(SimDisk::new(1), 1);
    leader.write("kept", 1).unwrap();
    for _ in 0..200 {
        leader.write("ticks", tick_bytes).unwrap();
        leader.write("bulk", 16_000).unwrap();
    }
    leader.fill_disk();
    leader
}

/// BATCHING-1.
#[test]
fn trims_that_free_nothing_wait() {
    let leader = full_disk(10);
    leader.append(StreamAppend::to_log().compacting()).unwrap();
    leader.use_up_commits();
    leader.keep_for("ticks", 600).unwrap();
    // Only the first round appends, to turn expiry on.
    assert_eq!(leader.run_for(300), 1, "BATCHING-1");
    assert!(leader.write("bulk", 1).is_err());

    leader.keep_for("bulk", 5).unwrap();
    leader.run_for(90);
    leader.write("bulk", 16_000).expect("the shorter retention has freed the disk");
}

/// BATCHING-2. Without compaction, these trims free nothing, however large they are.
#[test]
fn futile_releases_become_rare() {
    let leader = full_disk(9000);
    leader.keep_for("ticks", 600).unwrap();
    leader.keep_for("bulk", 600).unwrap();
    let rounds = leader.run_for(700);
    assert!((2..=7).contains(&rounds), "BATCHING-2: {rounds}");
    assert!(leader.use_up_commits() > 0, "commits still had room");
    leader.keep_for("bulk", 5).expect("so has the operator");
}

#[test]
fn a_small_trim_that_frees_the_first_segment_does_not_wait() {
    let leader = full_disk(10);
    leader.use_up_commits();
    leader.keep_for("kept", 5).unwrap();
    leader.append(StreamAppend::to("ticks").deleting()).unwrap();
    leader.append(StreamAppend::to("bulk").deleting()).unwrap();
    leader.run_for(90);
    leader.write("next", 16_000).expect("the segments are dropped");
}

/// A full disk on which no further small stream can be deleted.
fn after_small_deletions() -> Leader {
    let leader = Leader::elect(SimDisk::new(1), 1);
    let names: Vec<String> = (0..40).map(|number| format!("small/{number}")).collect();
    for name in &names {
        leader.append(StreamAppend::to(name).creating(StreamSettings::default())).unwrap();
    }
    for _ in 0..200 {
        leader.write("bulk", 16_000).unwrap();
    }
    leader.fill_disk();
    assert!(names.iter().any(|name| leader.append(StreamAppend::to(name).deleting()).is_err()));
    leader
}

#[test]
fn small_deletions_leave_space_for_a_large_one() {
    let leader = after_small_deletions();
    leader.append(StreamAppend::to("bulk").trimming(1)).unwrap_err();
    leader.append(StreamAppend::to("bulk").trimming(150)).unwrap();
    leader.run_for(90);
    leader.write("bulk", 16_000).expect("the trim has freed the disk");
}

/// ELECTION-CAPACITY-1.
#[test]
fn elections_outlast_the_reserve() {
    let mut leader = after_small_deletions();
    for _ in 0..45 {
        leader = leader.restart();
        assert!(leader.write("bulk", 1).is_err(), "ELECTION-CAPACITY-1");
    }
    assert!(leader.streams.read("bulk", 0).unwrap().all(|record| record.is_ok()));
    leader.append(StreamAppend::to("bulk").deleting()).unwrap();
    leader.run_for(90);
    for _ in 0..100 {
        leader.write("next", 16_000).expect("the deletion has freed the disk");
    }
}

#[test]
fn a_full_follower_stores_the_elections_of_a_leader_with_space() {
    let mut random = Random(1);
    let leader = after_small_deletions().node;
    let follower = Node::open_with(2, SimDisk::new(2), config());
    follower.promise_to(&leader);
    follower.catch_up(&leader, &mut random);
    follower.disk.set_free_bytes(Some(0));
    let full_segment = leader.place().segment;

    let disk = leader.disk.clone();
    drop(leader);
    disk.set_free_bytes(None);
    for epoch in 2..45 {
        disk.restart_losing_all();
        let leader = Node::open_with(1, disk.clone(), config());
        let last_segment = follower.place().segment;
        leader.replica.set_quorum_room(last_segment, last_segment, 1 << 20);
        leader.lead(epoch);
        follower.promise_to(&leader);
        follower.catch_up(&leader, &mut random);
    }
    assert_eq!(follower.place().segment, full_segment + 2);
}
