//! A power cut during a drop loses no record.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::cold::ColdAccess;
use cairnlog_engine::sim::PowerCut;

use super::node::{Node, config, creating};
use super::query::Query;
use super::twins::Twins;

#[test]
fn every_record_is_readable_after_a_power_cut_in_a_drop() {
    let mut twins = Twins::empty(1);
    twins.append(&creating("s/quiet").record("rare"));
    twins.each(|node| node.fill("s/busy", 2));
    twins.each(Node::checkpoint);
    twins.tiered.streams.save_index().unwrap();
    twins.tiered.archive();
    let archived = twins.tiered.log().archived();
    let memory = Arc::clone(&twins.tiered.memory);
    let before = twins.tiered.disk.after(PowerCut::KeepingAll);
    let queries = [Query::Merged, Query::Log { from_lsn: Lsn::FIRST, records_max: usize::MAX }];
    let expected =
        queries.each_ref().map(|query| query.ask(&twins.whole, ColdAccess::Cached).unwrap());

    let mut local_starts = BTreeSet::new();
    for operation in 1.. {
        let node = Node::open(before.after(PowerCut::KeepingAll), config(), Arc::clone(&memory));
        node.log().set_archived(archived);
        let cut = node.disk.operations() + operation;
        node.disk.cut_at(cut);
        let result = node.log().trim(node.log().durable_lsn());
        let is_complete = node.disk.operations() < cut;
        assert!(result.is_ok() || !is_complete, "{result:?}");

        for outcome in [PowerCut::LosingAll, PowerCut::Seeded(operation)] {
            twins.tiered = Node::open(node.disk.after(outcome), config(), Arc::clone(&memory));
            local_starts.insert(twins.tiered.log().first_lsn());
            for (query, expected) in queries.iter().zip(&expected) {
                let found = query.ask(&twins.tiered, ColdAccess::Wait).unwrap();
                assert_eq!(&found, expected, "{outcome:?} at operation {operation}");
            }
            // The drop can be finished.
            twins.tiered.log().set_archived(archived);
            assert_eq!(twins.tiered.trim_log(), archived.end_lsn);
        }
        if is_complete {
            break;
        }
    }
    assert!(local_starts.len() >= 3, "{local_starts:?}");
}
