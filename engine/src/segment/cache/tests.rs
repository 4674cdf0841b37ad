//! Tests of what readers cost, and of what they leave open.

use super::*;
use crate::disk::Access;
use crate::disk::sim::SimDisk;
use crate::segment::{Segment, Segments};
use crate::{Config, Log, LogReader, Lsn};

/// Where the first batch of a segment begins.
const BATCH_AT: u64 = 512;

fn plain() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.record_bytes_max = 20 << 10;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 512 << 10;
    config
}

fn packing() -> Config {
    let mut config = plain();
    config.pack = true;
    config
}

/// A log of five segments whose records consist of `byte`. No reader has used it.
fn filled(disk: &SimDisk, config: Config, byte: u8) -> Log {
    let is_packed = config.pack;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    while log.stats().segments < 5 {
        log.append(&[byte; 15_000]).unwrap();
    }
    log.scrub().unwrap();
    assert_eq!(first(&log).packed_bytes().is_some(), is_packed);
    log.shared().reads.segments().cache().release(Release::All);
    log
}

fn first(log: &Log) -> Arc<Segment> {
    log.shared().reads.segments().first().unwrap()
}

/// Reads one byte from the first record of a segment.
fn read_byte(disk: &SimDisk, segments: &Segments, number: u64) -> u8 {
    let file = segments.get(number).unwrap().file(disk).unwrap();
    let mut byte = [0];
    file.read_at(&mut byte, BATCH_AT + 1000).unwrap();
    byte[0]
}

fn bytes_read_by<T>(disk: &SimDisk, work: impl FnOnce() -> T) -> u64 {
    let before = disk.bytes_read();
    work();
    disk.bytes_read() - before
}

#[test]
fn opening_a_segment_reads_few_bytes() {
    for (config, bytes_max) in [(plain(), 32), (packing(), 256)] {
        let disk = SimDisk::new(1);
        let log = filled(&disk, config, 7);
        let bytes = bytes_read_by(&disk, || first(&log).file(&disk).unwrap());
        assert!(bytes <= bytes_max, "{bytes}");
    }
}

#[test]
#[cfg(not(windows))]
fn ten_readers_unpack_a_frame_once() {
    let disk = SimDisk::new(1);
    let log = filled(&disk, packing(), 7);
    let segments = &log.shared().reads.segments();
    let read = || {
        for number in [1, 2, 1, 2] {
            assert_eq!(read_byte(&disk, segments, number), 7);
        }
    };
    let cost_of = |readers: usize| {
        segments.cache().release(Release::All);
        for number in [1, 2] {
            segments.get(number).unwrap().file(&disk).unwrap();
        }
        bytes_read_by(&disk, || {
            std::thread::scope(|scope| {
                for _ in 0..readers {
                    scope.spawn(read);
                }
            });
        })
    };
    assert_eq!(cost_of(10), cost_of(1));
    assert_eq!(bytes_read_by(&disk, read), 0);
}

#[test]
fn a_kept_file_hides_no_removal() {
    for config in [plain(), packing()] {
        let disk = SimDisk::new(1);
        let log = filled(&disk, config, 7);
        first(&log).file(&disk).unwrap();
        disk.remove_file(&file_name(1));
        assert_eq!(first(&log).file(&disk).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}

#[test]
#[cfg(not(windows))]
fn kept_files_are_released() {
    let changes: [fn(&SimDisk, Log); 5] = [
        |_, log| assert!(first(&log).retire(), "the file can be recycled"),
        |_, log| first(&log).handle_replaced(),
        |_, log| assert!(log.truncate(Lsn::new(2)).is_ok()),
        |_, log| log.close().unwrap(),
        |disk, log| {
            for _ in 0..2 {
                disk.pass_ms(UNUSED_MS);
                log.shared().run_maintenance();
            }
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let disk = SimDisk::new(1);
        let log = filled(&disk, plain(), 7);
        let file = Arc::downgrade(&first(&log).file(&disk).unwrap());
        assert_eq!(file.strong_count(), 1);
        change(&disk, log.clone());
        assert_eq!(file.strong_count(), 0, "change {number}");
    }
}

#[test]
fn another_process_keeps_frames_and_no_file() {
    let disk = SimDisk::new(1);
    filled(&disk, packing(), 7).close().unwrap();
    let reader = LogReader::open_on(Arc::new(disk.clone())).unwrap();
    assert_eq!(reader.range().start, Lsn::FIRST);
    let read = || assert_eq!(read_byte(&disk, &reader.snapshot().segments, 1), 7);
    read();
    let header_bytes = IDENTITY_BYTES + HEADER_FIELDS_BYTES + CHECKSUM_BYTES;
    assert_eq!(bytes_read_by(&disk, read), to_u64(header_bytes + CHECKSUM_BYTES));
    let file = disk.open(&file_name(1), Access::Write).unwrap();
    assert!(file.try_lock_exclusive().unwrap());
}

#[test]
fn another_process_follows_a_replaced_file() {
    let disk = SimDisk::new(1);
    filled(&disk, packing(), 7).close().unwrap();
    let other = SimDisk::new(1);
    filled(&other, packing(), 8).close().unwrap();

    let reader = LogReader::open_on(Arc::new(disk.clone())).unwrap();
    assert_eq!(read_byte(&disk, &reader.snapshot().segments, 1), 7);
    disk.write_file(&file_name(1), &other.read_file(&file_name(1)));
    assert_eq!(read_byte(&disk, &reader.snapshot().segments, 1), 8);
}
