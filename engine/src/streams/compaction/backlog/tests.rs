//! Tests of which segments count as the backlog of compaction.

use super::*;
use crate::Config;
use crate::disk::sim::SimDisk;
use crate::log::Placement;
use crate::log::compaction_control::CompactionHolds;
use crate::streams::compaction::Inputs;
use crate::streams::{StreamAppend, StreamLog, StreamSettings};
use crate::sync::Arc;

const SEGMENT_BYTES: u64 = 192 << 10;

#[test]
fn only_lasting_growth_counts() {
    let mut trend = BacklogTrend::default();
    let mut falls_behind = |segments, seconds: u64| trend.handle_backlog(segments, 1000 * seconds);
    assert!(!falls_behind(1000, 0));
    assert!(!falls_behind(500, 100), "a long round");
    assert!(!falls_behind(600, 200));
    assert!(!falls_behind(500, 230), "a burst");
    assert!(!falls_behind(600, 300));
    assert!(falls_behind(700, 360));
    assert!(!falls_behind(400, 400));
}

/// A log on a nearly full disk. A round has just been planned for its dead first segments, and the
/// segments after these are within the undo window.
struct PlannedRound {
    log: StreamLog,
    /// The number of the first segment that is not in the round.
    round_end: u64,
}

impl PlannedRound {
    fn new() -> PlannedRound {
        let mut config = Config::with_segment_bytes(SEGMENT_BYTES);
        config.compact = Some(true);
        // The segments stay without parity until the round gets to them.
        config.scrub_bytes_per_second = 0;
        let log = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        let fill = |stream: &str, segments: u64| {
            log.create(stream, StreamSettings::default()).unwrap();
            while log.log().stats().segments < segments {
                log.append_all(&[StreamAppend::to(stream).record(&[7; 16_000])]).unwrap();
            }
        };
        log.create("kept", StreamSettings::default()).unwrap();
        log.append_all(&[StreamAppend::to("kept").record("living")]).unwrap();
        fill("doomed", 5);
        log.delete("doomed").unwrap();
        let undo_lsn = log.log().durable_lsn();
        fill("later", 9);
        let shared = log.log().shared();
        shared.seal_now().unwrap();
        let table = log.replica_streams().table_at(undo_lsn).unwrap();
        shared
            .checkpoints
            .write(undo_lsn, Placement::Earlier, &mut |out| out.write_all(&table))
            .unwrap();

        let compactor = &log.replica_streams().compactor;
        *compactor.inputs.lock() = Inputs {
            erase_lsn: Some(Lsn::NONE),
            undo_checkpoint_lsn: undo_lsn,
            is_nearly_full: true,
            ..Inputs::default()
        };
        assert!(compactor.step(), "{:?}", compactor.status());
        let round_end = compactor.first_segment_beyond(undo_lsn);
        PlannedRound { log, round_end }
    }

    fn compactor(&self) -> &Compactor {
        &self.log.replica_streams().compactor
    }

    fn waiting_segments(&self) -> Option<u64> {
        self.compactor().publish_progress(&mut self.compactor().work.lock());
        let backlog = self.log.log().backlogs().compaction?;
        Some(backlog.waiting_bytes / SEGMENT_BYTES)
    }

    fn pass_undo_window(&self) {
        self.compactor().inputs.lock().undo_checkpoint_lsn = self.log.log().end_lsn();
    }

    fn hold(&self, holds: CompactionHolds) {
        *self.compactor().shared.compaction.holds.lock() = Some(holds);
    }
}

#[test]
fn each_step_of_a_round_is_progress() {
    let planned = PlannedRound::new();
    let backlog = || planned.log.log().backlogs().compaction;
    let mut earlier = backlog().unwrap();
    let mut steps_with_progress = 0;
    while planned.compactor().step() {
        let later = backlog().unwrap();
        assert_eq!(
            later.done_bytes - earlier.done_bytes,
            earlier.waiting_bytes - later.waiting_bytes
        );
        steps_with_progress += u64::from(later.done_bytes > earlier.done_bytes);
        earlier = later;
    }
    assert_eq!(planned.compactor().status().segments_compacted, 4);
    assert_eq!((steps_with_progress, earlier.waiting_bytes), (4 * STEPS_PER_SEGMENT, 0));
    assert!(backlog().is_none());
}

/// BACKLOG-1.
#[test]
fn only_a_routine_round_on_a_nearly_full_disk_may_slow_appends() {
    let planned = PlannedRound::new();
    let inputs = &planned.compactor().inputs;
    assert_eq!(planned.waiting_segments(), Some(4));
    inputs.lock().is_nearly_full = false;
    assert_eq!(planned.waiting_segments(), None);
    inputs.lock().is_nearly_full = true;
    inputs.lock().requested_lsn = planned.log.log().end_lsn();
    assert_eq!(planned.waiting_segments(), None);
}

/// BACKLOG-1.
#[test]
fn segments_that_are_held_back_slow_no_append() {
    let planned = PlannedRound::new();
    assert_eq!(planned.waiting_segments(), Some(4), "the undo window holds the others");
    planned.pass_undo_window();
    assert_eq!(planned.waiting_segments(), Some(8));

    let within_round = Some(planned.round_end - 1);
    let after_round = Some(planned.round_end + 1);
    for (segment, waiting) in [(after_round, Some(5)), (within_round, None)] {
        planned.hold(CompactionHolds { backup_segment: segment, ..Default::default() });
        assert_eq!(planned.waiting_segments(), waiting);
        planned.hold(CompactionHolds { replica_segment: segment, ..Default::default() });
        assert_eq!(planned.waiting_segments(), waiting);
    }
    planned.hold(CompactionHolds::default());
    planned.compactor().inputs.lock().slowest_consumer = Some(("slow".to_owned(), Lsn::FIRST));
    assert_eq!(planned.waiting_segments(), None);
}

#[test]
fn a_segment_that_compaction_protects_is_progress_of_parity() {
    let planned = PlannedRound::new();
    let before = planned.log.log().backlogs().parity;
    while planned.compactor().step() {}
    let after = planned.log.log().backlogs().parity;
    assert_eq!(before.waiting_bytes - after.waiting_bytes, 4 * SEGMENT_BYTES);
    assert_eq!(after.done_bytes - before.done_bytes, 4 * SEGMENT_BYTES);
}
