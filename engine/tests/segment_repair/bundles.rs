//! Repairs of a segment with a bundle, from a replica that has not erased.

use cairnlog_engine::Config;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_format::bundle::{BundleCodec, NewBundle};
use cairnlog_format::segment::file_name;

use super::compacted::{checkpoint, run_compaction, streams_of, submit};
use super::pair::{LOG, Node, mend};
use crate::common::bundled::{ORDERS, assert_has_bundles, bundle_to, creation, orders, resisting};

/// A replica that has tried to erase the first record of a bundle, and one that has paused
/// compaction.
fn erased_and_slower(bundle: &NewBundle) -> [Node; 2] {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.parity = false;
    config.log_id = Some(LOG);
    config.lineage_id = Some(LOG + 1);
    let leader = Node::open(SimDisk::new(1), &config);
    config.compact = Some(false);
    let slower = Node::open(SimDisk::new(2), &config);

    leader.lead(1);
    leader.replica.raise_to_level_10().unwrap();
    ReplicaStreams::switch_on(&leader.replica).unwrap();
    let streams = streams_of(&leader);
    streams.lead(Epoch::new(1)).unwrap();
    submit(&leader, &streams, creation("s"));
    submit(&leader, &streams, bundle_to("s", bundle));
    assert_has_bundles(leader.log());
    leader.replica.set_commit_lsn(leader.log().durable_lsn());
    let mut trim = [StreamAppend::to("s").trimming(1)];
    streams.prepare(&mut trim).unwrap();
    let [trim] = trim;
    submit(&leader, &streams, trim);
    submit(&leader, &streams, StreamAppend::to_log().erasing(leader.log().durable_lsn()));
    while leader.log().stats().segments < 2 {
        submit(&leader, &streams, StreamAppend::to("s").record(&[7; 100_000]));
    }
    drop(streams);
    leader.replica.set_commit_lsn(leader.log().durable_lsn());
    slower.catch_up(&leader);
    leader.scrub();
    checkpoint(&leader);
    run_compaction(&leader);
    assert!(leader.replica.has_compacted(1));
    [leader, slower]
}

fn destroy_first_segment(node: &Node) {
    node.disk.write_file(&file_name(1), &vec![0xee; node.segment(1).len()]);
    node.scrub();
    assert_eq!(node.replica.damaged_segments(), [1]);
}

/// COMPACTED-REPAIR-2.
#[test]
fn a_repair_removes_erased_records_from_a_bundle() {
    let [node, slower] = erased_and_slower(&orders(BundleCodec::Lz4));
    let _streams = streams_of(&node);
    destroy_first_segment(&node);
    mend(&node, &slower, 1).unwrap();
    let records = node.log().iter(..).unwrap().skipping_removed().map(Result::unwrap);
    let keyed = records.filter(|record| record.envelope().key().is_some());
    assert_eq!(keyed.count() as u64, ORDERS - 1);
}

/// COMPACTED-REPAIR-4.
#[test]
fn a_repair_refuses_a_bundle_that_keeps_erased_records() {
    let [node, slower] = erased_and_slower(&resisting());
    let _streams = streams_of(&node);
    destroy_first_segment(&node);
    let refused = mend(&node, &slower, 1).unwrap_err().to_string();
    assert!(refused.contains("before offset 4000"), "{refused}");
    assert_eq!(node.replica.damaged_segments(), [1]);
}
