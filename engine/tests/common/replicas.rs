//! Replicas of one log on simulated disks, in one thread.

use std::sync::Arc;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise, Replica};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log};
use cairnlog_format::segment::{SegmentHeader, parse_file_name};

use super::{Random, config};

/// The identity of the log.
pub(crate) const LOG: u128 = 0x10c;

/// A replica on its own disk.
pub(crate) struct Node {
    pub(crate) number: u64,
    pub(crate) disk: SimDisk,
    pub(crate) replica: Replica,
}

pub(crate) fn replica_config() -> Config {
    let mut config = config();
    config.feed_bytes_max = 64 << 10;
    config
}

impl Node {
    /// Creates a log and its first replica.
    pub(crate) fn new(number: u64, log_id: u128) -> Node {
        let mut config = replica_config();
        config.log_id = Some(log_id);
        config.lineage_id = Some(log_id + 1);
        Node::open_with(number, SimDisk::new(number), config)
    }

    pub(crate) fn open(number: u64, disk: SimDisk) -> Node {
        Node::open_with(number, disk, replica_config())
    }

    pub(crate) fn open_with(number: u64, disk: SimDisk, config: Config) -> Node {
        let opened = Replica::open_on(Arc::new(disk.clone()), config);
        Node { number, replica: opened.expect("a log").0, disk }
    }

    pub(crate) fn log(&self) -> &Log {
        self.replica.log()
    }

    pub(crate) fn id(&self) -> LeaderId {
        let identity = self.replica.identity();
        LeaderId { node: self.number, incarnation: identity.incarnation, nonce: identity.nonce }
    }

    pub(crate) fn lead(&self, epoch: u64) {
        let promise = Promise { epoch: Epoch::new(epoch), leader: self.id() };
        self.replica.promise(promise).expect("a greater epoch");
        self.replica.lead().expect("it is promised").wait().expect("nothing fails");
    }

    /// Promises the epoch of the leader.
    pub(crate) fn promise_to(&self, leader: &Node) {
        self.replica.promise(leader.replica.promised()).expect("a greater epoch");
    }

    pub(crate) fn append(&self, bytes: usize) {
        let lsn = self.log().end_lsn().get();
        let record = vec![lsn.to_le_bytes()[0] ^ self.number.to_le_bytes()[0]; bytes];
        self.log().append(&record).expect("it leads");
    }

    /// Leaves no free space, and appends until the log has begun its last segment.
    pub(crate) fn fill_up_to_last_segment(&self) {
        self.disk.set_free_bytes(Some(0));
        while !self.replica.is_in_last_segment() {
            self.append(16_000);
        }
    }

    pub(crate) fn append_some(&self, random: &mut Random) {
        for _ in 0..20 {
            let bytes = [0, 1, 90, 600, 5000, 13_000];
            self.append(bytes[usize::try_from(random.below(6)).expect("below 6")]);
        }
    }

    /// Copies everything durable after its own end from another node, in parts of random length.
    pub(crate) fn catch_up(&self, other: &Node, random: &mut Random) {
        let mut reader = other.replica.read_raw(self.replica.end_place()).expect("readable");
        let reader = reader.as_mut().unwrap_or_else(|| panic!("{:?} is no place", self.place()));
        let bytes_max = usize::try_from(1 + random.below(60_000)).expect("small");
        while let Some(raw) = reader.next(bytes_max).expect("readable") {
            let appended = self.replica.append_raw(&raw.bytes);
            appended.unwrap_or_else(|e| panic!("{:?} behind {:?}: {e}", raw.end, self.place()));
            assert_eq!(self.replica.end_place(), raw.end);
        }
        assert_eq!(self.replica.durable_place(), other.replica.durable_place());
    }

    pub(crate) fn place(&self) -> LogPosition {
        self.replica.durable_place()
    }
}

/// Checks that all written bytes of all segments are equal.
pub(crate) fn assert_identical(one: &Node, other: &Node) {
    assert_eq!(one.place(), other.place());
    let files = |node: &Node| -> Vec<String> {
        let files = node.disk.files().into_iter();
        files
            .filter(|name| parse_file_name(name).is_some())
            .filter(|name| SegmentHeader::decode(&node.disk.read_file(name)).is_ok())
            .collect()
    };
    assert_eq!(files(one), files(other));
    for name in files(one) {
        let mine = one.disk.read_file(&name);
        let theirs = other.disk.read_file(&name);
        let number = parse_file_name(&name).expect("a segment");
        let end = match one.place() {
            place if place.segment == number => usize::try_from(place.offset).expect("small"),
            _ => mine.len(),
        };
        assert!(mine[..end] == theirs[..end], "{name} differs");
    }
}
