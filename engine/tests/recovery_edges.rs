//! Regression tests for rare cases of sealing, trimming and opening.

use cairnlog_engine::disk::{Access, Aligned, Disk};
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::{OperationKind, PowerCut, SimDisk};
use cairnlog_engine::{Log, LogReader, Lsn};

use crate::common::{config as small, sim};

/// A power cut while a footer is written must not leave a trailer without its index.
#[test]
#[ignore = "slow"]
fn a_torn_footer_is_not_damage() {
    let mut damaged = Vec::new();
    for seed in 0..1000 {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
        for _ in 0..4 {
            log.append(&[7; 15 << 10]).unwrap();
        }
        disk.cut_at(disk.operations() + 1 + seed % 40);
        let _ = log.append(&[7; 15 << 10]);
        drop(log);
        disk.restart(seed);
        Log::open_on(sim(&disk), small()).unwrap().0.close().unwrap();
        let report = verify_on(&disk, &mut |_, _| {}).unwrap();
        if !report.is_whole() {
            damaged.push(format!("seed {seed}: {:?}", report.damage));
        }
    }
    let count = damaged.len();
    damaged.truncate(1);
    assert_eq!(count, 0, "of 1000: {damaged:#?}");
}

/// A flipped bit in the version of a segment header must not be reported as a newer version.
#[test]
fn a_flipped_version_bit_is_not_a_newer_version() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    for _ in 0..9 {
        log.append(&[7; 15 << 10]).unwrap();
    }
    log.close().unwrap();
    disk.flip_bit("00000000000000000001.seg", 8 * 4 + 3);
    match Log::open_on(sim(&disk), small()) {
        Ok((_, report)) => assert!(!report.notes.is_empty(), "the footer replaces the header"),
        Err(error) => panic!("{error}"),
    }
}

/// The trim point in the superblock is after the last segment.
#[test]
fn forged_trim_point() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    for _ in 0..9 {
        log.append(&[7; 15 << 10]).unwrap();
    }
    log.close().unwrap();
    let mut bytes = disk.read_file("superblock");
    for copy in 0..2 {
        let copy = &mut bytes[copy * 4096..(copy + 1) * 4096];
        copy[96..104].copy_from_slice(&1000u64.to_le_bytes());
        let mut h = crc32fast::Hasher::new();
        h.update(&copy[..4092]);
        let sum = h.finalize();
        copy[4092..4096].copy_from_slice(&sum.to_le_bytes());
    }
    disk.write_file("superblock", &bytes);
    if let Ok((log, _)) = Log::open_on(sim(&disk), small()) {
        let _ = log.trim(log.durable_lsn());
    }
}

/// A failed first open must not leave a superblock.
#[test]
fn a_failed_first_open_creates_nothing() {
    let disk = SimDisk::new(1);
    disk.plant_directory("00000000000000000001.seg.tmp");
    assert!(Log::open_on(sim(&disk), small()).is_err());
    assert!(disk.files().is_empty(), "{:?}", disk.files());
}

/// A log with one acknowledged record, whose process was killed while the next record was in
/// flight.
fn killed_with_a_record_in_flight() -> SimDisk {
    const SEGMENT: &str = "00000000000000000001.seg";
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    log.append(b"acknowledged").unwrap();
    let killed = disk.after(PowerCut::KeepingAll);
    log.append(b"in flight").unwrap();
    let mut bytes = Aligned::zeroed(disk.read_file(SEGMENT).len());
    bytes.copy_from_slice(&disk.read_file(SEGMENT));
    killed.open(SEGMENT, Access::Write).unwrap().write_at(&bytes, 0).unwrap();
    killed
}

/// Without a writer, a reader must not show a record that was in flight when the writer was killed
/// unless it survives a power cut.
#[test]
fn records_seen_by_a_reader_survive_a_power_cut() {
    let disk = killed_with_a_record_in_flight();
    let shown = LogReader::open_on(sim(&disk)).unwrap().range().end;
    assert_eq!(shown, Lsn::new(3), "without a writer, a reader shows what recovery keeps");
    disk.restart_losing_all();
    let (log, _) = Log::open_on(sim(&disk), small()).unwrap();
    assert_eq!(log.end_lsn(), shown);
}

#[test]
fn a_reader_shows_only_durable_records() {
    let disk = killed_with_a_record_in_flight();
    disk.fail_nth(OperationKind::Sync, 1, std::io::ErrorKind::Other);
    assert_eq!(LogReader::open_on(sim(&disk)).unwrap().range().end, Lsn::new(2));
}
