//! Lends the space of the prepared segment to another log on the same disk.
//!
//! A prepared segment has no records. On a full disk, it must not keep another log from storing
//! records that already exist.
//!
//! Invariant LENDING-1. A log lends its prepared segment only while its active one has room for an
//!     election and a deletion. Test: `the_last_room_is_not_lent`.
//!
//! Crash: the file may or may not be removed. Both states are those of an unused segment.

use std::io;

use super::SegmentPool;
use crate::directory::files::remove_if_exists;
use crate::format::file_name;
use crate::log::maintenance::Maintenance;

impl SegmentPool {
    /// Removes the prepared segment, unless the log needs it. Until `until_ms`, on the clock of
    /// `Disk::elapsed_ms`, only records that need a new segment prepare one.
    pub(crate) fn lend_next_segment(
        &self,
        maintenance: &mut Maintenance,
        until_ms: u64,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        let writer = &mut state.writer;
        let can_free_disk = writer.has_room_for_election() && !writer.is_in_election_segment();
        if !can_free_disk || maintenance.pool.awaited_segment(writer).is_some() {
            return Ok(());
        }
        // Records that are not written yet may count on the prepared segment.
        if writer.has_prepared_segment() && writer.has_pending() {
            return Ok(());
        }
        let prepared = writer.take_prepared();
        // Otherwise a leader would wait for the segment, instead of reporting a full disk.
        self.space.set_full(true);
        drop(state);

        // A log without a prepared segment must not take what another one lends.
        maintenance.pool.segment_lent_until_ms = until_ms;
        let Some(segment) = prepared else { return Ok(()) };
        let name = file_name(segment.number);
        // An open file keeps its space.
        drop(segment);
        remove_if_exists(&*self.disk, &name)
    }

    pub(super) fn is_segment_lent(&self, maintenance: &Maintenance) -> bool {
        self.disk.elapsed_ms() < maintenance.pool.segment_lent_until_ms
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use crate::disk::sim::SimDisk;
    use crate::format::file_name;
    use crate::format::version::LEVEL_STREAMS;
    use crate::sync::Arc;

    use crate::{Config, Log};

    const SEGMENT_BYTES: u64 = 256 << 10;
    const LOAN_MS: u64 = 3000;

    /// A log with streams in its first segment, which has prepared the second.
    fn open_log(disk: &SimDisk) -> Log {
        let config = Config::with_segment_bytes(SEGMENT_BYTES);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("the disk is new");
        log.shared.raise_level(LEVEL_STREAMS).expect("the disk has space");
        log.append(b"first").expect("the disk has space");
        assert!(has_second_segment(&log, disk));
        log
    }

    fn has_second_segment(log: &Log, disk: &SimDisk) -> bool {
        log.shared.run_maintenance();
        disk.files().contains(&file_name(2))
    }

    fn lend(log: &Log) {
        let until_ms = log.shared.disk.elapsed_ms() + LOAN_MS;
        let mut maintenance = log.shared.maintenance.lock();
        log.shared.pool.lend_next_segment(&mut maintenance, until_ms).expect("the disk works");
    }

    #[test]
    fn a_lent_segment_returns_after_the_last_loan() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        for _ in 0..2 {
            lend(&log);
            assert!(!has_second_segment(&log, &disk));
            assert!(log.shared.space.is_full());
            disk.pass_ms(LOAN_MS);
        }
        assert!(has_second_segment(&log, &disk));
        assert!(!log.shared.space.is_full());
    }

    #[test]
    fn records_get_their_segment_during_a_loan() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        lend(&log);
        for _ in 0..3 {
            log.append(&vec![7; 100_000]).unwrap();
        }
        assert!(has_second_segment(&log, &disk));
    }

    #[test]
    fn a_log_that_has_only_its_reserve_left_lends() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        while !log.shared.state.lock().writer.has_reached_reserve() {
            log.append(b"one block").unwrap();
        }
        lend(&log);
        assert!(!has_second_segment(&log, &disk));
    }

    /// LENDING-1.
    #[test]
    fn the_last_room_is_not_lent() {
        let disk = SimDisk::new(1);
        let log = open_log(&disk);
        while log.shared.state.lock().writer.has_room_for_election() {
            log.append(b"one block").unwrap();
        }
        lend(&log);
        assert!(has_second_segment(&log, &disk));
    }
}
