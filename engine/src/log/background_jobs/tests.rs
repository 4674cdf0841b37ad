//! Tests of what a cycle of the scrub thread costs.

use super::*;
use crate::Log;
use crate::disk::sim::SimDisk;
use crate::log::compaction_control::CompactionBacklog;

#[test]
fn a_cycle_does_not_visit_the_segments_that_wait_for_compaction() {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.packs_by_default = true;
    config.scrub_bytes_per_second = 0;
    let (log, _) = Log::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
    while log.stats().segments < 300 {
        log.append(&[7; 40_000]).unwrap();
    }
    let shared = log.shared();
    shared.seal_now().unwrap();
    let backlog = CompactionBacklog { segments: 296, numbers: 1..297, ..Default::default() };
    shared.compaction.set_backlog(backlog);

    let segments = shared.reads.segments();
    let lookups_before = segments.lookups.load(Ordering::Relaxed);
    shared.background_jobs.advance_parity_round(&mut VecDeque::new());
    let packed_next = shared.packing.next_segment().map(|segment| segment.number());
    let lookups = segments.lookups.load(Ordering::Relaxed) - lookups_before;

    assert!(lookups < 200, "{lookups}");
    assert_eq!(packed_next, Some(297));
    assert!(segments.get(297).unwrap().has_parity());
    assert!(!segments.get(296).unwrap().has_parity());
}
