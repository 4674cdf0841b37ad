//! Two replicas with the same five sealed segments, and the repair of one from the other.

use std::sync::Arc;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::offline::{Inspected, inspect_on};
use cairnlog_engine::replica::{
    LeaderId, Promise, Replica, SegmentRepair, SegmentRepairError, Wanted,
};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log};
use cairnlog_format::segment::file_name;

use crate::common::{Parity, config};

pub(crate) const LOG: u128 = 0x10c;
/// Length of a segment.
pub(crate) const SEGMENT_BYTES: usize = 64 << 10;
/// Number of sealed segments.
pub(crate) const SEALED: u64 = 5;

pub(crate) fn replica_config(parity: Parity) -> Config {
    let mut config = config();
    config.parity = parity == Parity::On;
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    config
}

pub(crate) struct Node {
    pub(crate) disk: SimDisk,
    pub(crate) replica: Replica,
    pub(crate) config: Config,
}

impl Node {
    pub(crate) fn open(disk: SimDisk, config: &Config) -> Node {
        let opened = Replica::open_on(Arc::new(disk.clone()), config.clone());
        let node = Node { disk, replica: opened.expect("a log").0, config: config.clone() };
        // In these tests, durable records are on all replicas.
        node.replica.set_commit_lsn(node.log().durable_lsn());
        node
    }

    /// Kills the process and opens the log again. The engine's checkpoint does not list further
    /// segments then.
    pub(crate) fn reopened(self) -> Node {
        let disk = self.disk.clone();
        let config = self.config.clone();
        disk.kill_process();
        drop(self);
        Node::open(disk, &config)
    }

    pub(crate) fn log(&self) -> &Log {
        self.replica.log()
    }

    pub(crate) fn lead(&self, epoch: u64) {
        let identity = self.replica.identity();
        let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
        self.replica
            .promise(Promise { epoch: Epoch::new(epoch), leader })
            .expect("the epoch is greater");
        self.replica.lead().expect("the epoch is promised").wait().expect("nothing fails");
    }

    pub(crate) fn append(&self, count: u64, salt: u64) {
        for _ in 0..count {
            let lsn = self.log().end_lsn().get();
            let bytes = [0, 40, 900, 3000, 9000][usize::try_from(lsn % 5).expect("below 5")];
            let record = vec![(lsn ^ salt).to_le_bytes()[0]; bytes + 1];
            self.log().append(&record).expect("the node is the leader");
        }
        self.replica.set_commit_lsn(self.log().durable_lsn());
    }

    /// Copies the whole log of the other replica, and marks it as committed.
    pub(crate) fn catch_up(&self, other: &Node) {
        self.take_all(other);
        self.replica.set_commit_lsn(self.log().durable_lsn());
    }

    pub(crate) fn take_all(&self, other: &Node) {
        self.replica.promise(other.replica.promised()).expect("the epoch is not smaller");
        let reader = other.replica.read_raw(self.replica.end_place()).expect("readable");
        let mut reader = reader.expect("the other log contains this position");
        while let Some(raw) = reader.next(60_000).expect("readable") {
            self.replica.append_raw(&raw.bytes).expect("the batches continue the log");
        }
    }

    pub(crate) fn scrub(&self) {
        self.log().scrub().expect("the log is not poisoned");
    }

    pub(crate) fn segment(&self, number: u64) -> Vec<u8> {
        self.disk.read_file(&file_name(number))
    }

    pub(crate) fn flip(&self, segment: u64, byte: usize) {
        self.disk.flip_bit(&file_name(segment), byte as u64 * 8 + 3);
    }

    pub(crate) fn reads_all(&self) -> bool {
        self.log().iter(..).expect("in range").all(|record| record.is_ok())
    }

    /// Offsets of the batches of a segment.
    pub(crate) fn batches(&self, segment: u64) -> Vec<usize> {
        let mut found = Vec::new();
        let mut see = |seen| {
            if let Inspected::Batch { header, .. } = seen
                && header.segment == segment
            {
                found.push(usize::try_from(header.offset).expect("small"));
            }
            std::ops::ControlFlow::Continue(())
        };
        inspect_on(&self.disk, &mut see).expect("the directory can be read");
        found
    }
}

/// A leader with five sealed segments and two epochs, and a follower with the same log.
pub(crate) fn pair(parity: Parity) -> [Node; 2] {
    let config = replica_config(parity);
    let [one, other] = [1, 2].map(|seed| Node::open(SimDisk::new(seed), &config));
    one.lead(1);
    one.append(20, 0);
    one.lead(2);
    while one.log().stats().segments <= SEALED {
        one.append(3, 0);
    }
    other.catch_up(&one);
    for node in [&one, &other] {
        node.scrub();
        assert_eq!(node.log().stats().segments_unprotected, 0);
    }
    [one, other]
}

pub(crate) fn ask(other: &Node, wanted: Wanted, bytes_max: usize) -> Option<Vec<u8>> {
    other.replica.read_range(wanted.at, wanted.to, bytes_max).expect("the range is intact")
}

/// Fetches all missing batches, in pieces.
pub(crate) fn fetch(
    mut repair: SegmentRepair,
    other: &Node,
    bytes_max: usize,
) -> Result<(), SegmentRepairError> {
    while let Some(wanted) = repair.wanted() {
        let bytes = ask(other, wanted, bytes_max).expect("the other log contains this position");
        repair.supply(&bytes)?;
    }
    repair.finish()
}

pub(crate) fn mend(node: &Node, other: &Node, segment: u64) -> Result<(), SegmentRepairError> {
    fetch(node.replica.repair_segment(segment)?, other, 20_000)
}

pub(crate) fn assert_mended(node: &Node, other: &Node) {
    for segment in 1..=SEALED {
        assert!(node.segment(segment) == other.segment(segment), "segment {segment} differs");
    }
    assert!(node.reads_all());
    node.scrub();
    assert!(node.log().damage().is_empty(), "{:?}", node.log().damage());
    assert_eq!(node.log().stats().segments_unprotected, 0);
}
