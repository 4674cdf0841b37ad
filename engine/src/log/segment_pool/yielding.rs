//! Deletes this log's prepared segment, when a replica of another log on the same file system needs
//! that space to catch up with its leader.
//!
//! A prepared segment has no records. On a full disk, it must not keep another log from storing
//! records that already exist.
//!
//! Invariant YIELDING-1. A log gives up its prepared segment only while its active one has space
//!     for an election and a deletion. Test: `the_last_space_is_kept`.
//!
//! Crash: the file may or may not be removed. Both states are those of an unused segment.

use super::SegmentPool;
use crate::directory::files::remove_if_exists;
use crate::format::file_name;
use crate::log::maintenance::Maintenance;

impl SegmentPool {
    /// Removes the prepared segment while another log claims its space, unless this log needs it.
    pub(in crate::log) fn yield_next_segment_if_claimed(&self, maintenance: &Maintenance) {
        if !self.space.must_yield_next_segment() {
            return;
        }
        let mut state = self.state.lock();
        let writer = &mut state.writer;
        let can_free_disk = writer.has_space_for_election() && !writer.is_in_election_segment();
        if !can_free_disk || self.awaited_segment(maintenance, writer).is_some() {
            return;
        }
        // Records that are not written yet may count on the prepared segment.
        if writer.has_prepared_segment() && writer.has_pending() {
            return;
        }
        let prepared = writer.take_prepared();
        // Otherwise a leader would wait for the segment, instead of reporting a full disk.
        self.space.record_yielded_segment();
        drop(state);

        let Some(segment) = prepared else { return };
        let name = file_name(segment.number);
        // An open file keeps its space.
        drop(segment);
        // After a failure, the next segment replaces the file.
        let _ = remove_if_exists(&*self.disk, &name);
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use crate::disk::sim::SimDisk;
    use crate::format::file_name;
    use crate::format::version::FormatLevel;
    use crate::sync::Arc;
    use crate::{Config, Log};

    const SEGMENT_BYTES: u64 = 256 << 10;

    /// A log with streams in its first segment, which has prepared the second.
    fn open_log(disk: &SimDisk) -> Log {
        let config = Config::with_segment_bytes(SEGMENT_BYTES);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("the disk is new");
        log.shared.raise_level(FormatLevel::WITH_STREAMS).expect("the disk has space");
        log.append(b"first").expect("the disk has space");
        assert!(has_second_segment(&log, disk));
        log
    }

    fn has_second_segment(log: &Log, disk: &SimDisk) -> bool {
        log.shared.run_maintenance();
        disk.files().contains(&file_name(2))
    }

    #[test]
    fn the_segment_returns_after_the_claim() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        let claim = log.shared.space.claim_for_other_log(SEGMENT_BYTES);
        assert!(!has_second_segment(&log, &disk));
        assert!(log.shared.space.is_full());
        drop(claim);
        assert!(has_second_segment(&log, &disk));
        assert!(!log.shared.space.is_full());
    }

    #[test]
    fn records_get_their_segment_during_a_claim() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        let _claim = log.shared.space.claim_for_other_log(SEGMENT_BYTES);
        assert!(!has_second_segment(&log, &disk));
        for _ in 0..3 {
            log.append(&vec![7; 100_000]).unwrap();
        }
        assert!(has_second_segment(&log, &disk));
    }

    #[test]
    fn a_log_that_has_only_its_reserved_end_left_yields() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        while !log.shared.state.lock().writer.has_reached_reserve() {
            log.append(b"one block").unwrap();
        }
        let _claim = log.shared.space.claim_for_other_log(SEGMENT_BYTES);
        assert!(!has_second_segment(&log, &disk));
    }

    /// YIELDING-1.
    #[test]
    fn the_last_space_is_kept() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        while log.shared.state.lock().writer.has_space_for_election() {
            log.append(b"one block").unwrap();
        }
        let _claim = log.shared.space.claim_for_other_log(SEGMENT_BYTES);
        assert!(has_second_segment(&log, &disk));
    }
}
