//! A truncation overwrites what it discards, and leaves the rest of the segment alone.

use std::sync::Arc;

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, Verdict};
use cairnlog_format::segment::file_name;

/// Fills the discarded records.
const DISCARDED: u8 = 0xD1;
/// Fills the unused part of the segment, as the batches of a dropped one do in a reused file.
const STALE: u8 = 0x57;

#[test]
fn a_truncation_zeroes_only_the_discarded_batches() {
    let mut config = Config::with_segment_bytes(4 << 20);
    config.prewrites_segments = false;
    for discarded_count in [1, 40] {
        let disk = SimDisk::new(1);
        let open = || Log::open_on(Arc::new(disk.clone()), config.clone()).unwrap();
        let (log, _) = open();
        let cut = log.append(b"kept").unwrap().next();
        for _ in 0..discarded_count {
            log.append(&[DISCARDED; 30_000]).unwrap();
        }
        log.close().unwrap();
        let unused = 2 << 20..3 << 20;
        let mut bytes = disk.read_file(&file_name(1));
        bytes[unused.clone()].fill(STALE);
        disk.write_file(&file_name(1), &bytes);

        let (log, _) = open();
        log.truncate(cut).unwrap();
        disk.restart_losing_all();
        drop(log);
        let bytes = disk.read_file(&file_name(1));
        assert!(bytes[unused].iter().all(|byte| *byte == STALE));
        assert!(!bytes.chunks(64).any(|chunk| chunk == [DISCARDED; 64]));
        let (_, report) = open();
        assert_eq!((report.verdict, report.end_lsn), (Verdict::Clean, cut));
    }
}
