//! The files of a log that is trimmed: they follow the records that it needs, and are reused.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, Lsn};
use cairnlog_format::segment::parse_file_name;

use super::{MIB, default_config, file_bytes, scaled_config, segment_lengths};
use crate::common::replicas::{LOG, Node};
use crate::common::sim;

/// The shortest segment of [`scaled_config`].
const SHORTEST_BYTES: u64 = 64 << 10;
/// It has space for this many batches of one block.
const BATCHES_PER_SEGMENT: usize = 13;
const RECORD: [u8; 1000] = [7; 1000];

fn open(disk: &SimDisk, config: Config) -> Log {
    Log::open_on(sim(disk), config).unwrap().0
}

/// Appends `count` batches of one block, and trims the log to its last two records.
fn append_and_trim(log: &Log, count: usize) {
    for _ in 0..count {
        log.append(&RECORD).unwrap();
    }
    log.trim(Lsn::new(log.durable_lsn().get() - 2)).unwrap();
}

fn directory_bytes(disk: &SimDisk) -> u64 {
    disk.files().iter().map(|name| file_bytes(disk, name)).sum()
}

/// The total length of segments, spares and reserve.
fn allocated_bytes(disk: &SimDisk) -> u64 {
    let mut names = disk.files();
    names.retain(|name| {
        parse_file_name(name).is_some() || name.ends_with(".spare") || name == "fork.reserve"
    });
    names.iter().map(|name| file_bytes(disk, name)).sum()
}

#[test]
fn a_log_that_needs_few_records_stays_within_6_mib() {
    for retain_bytes in [None, Some(10_000)] {
        let disk = SimDisk::new(1);
        let mut config = default_config();
        config.retain_bytes = retain_bytes;
        let log = open(&disk, config);
        for _ in 0..20 {
            for _ in 0..70 {
                log.append(&RECORD).unwrap();
            }
            assert!(directory_bytes(&disk) <= 6 * MIB, "{:?}", disk.files());
            if retain_bytes.is_none() {
                append_and_trim(&log, 0);
            }
        }
        let stats = log.stats();
        assert!(stats.segments_created <= 4 && stats.segments_recycled >= 4, "{stats:?}");
    }
}

#[test]
fn the_files_shrink_after_a_burst() {
    for reopens in [false, true] {
        let disk = SimDisk::new(1);
        let mut log = open(&disk, scaled_config());
        while log.stats().segments < 5 {
            log.append(&[1; 30_000]).unwrap();
        }
        append_and_trim(&log, 5);
        if reopens {
            log.close().unwrap();
            log = open(&disk, scaled_config());
        }
        // The segment that was active in the burst has to fill up first.
        for _ in 0..60 {
            append_and_trim(&log, 5);
        }
        assert!(allocated_bytes(&disk) <= 6 * SHORTEST_BYTES, "{:?}", segment_lengths(&disk));
    }
}

#[test]
fn the_segments_grow_again_when_the_trims_stop() {
    let disk = SimDisk::new(1);
    let log = open(&disk, scaled_config());
    for _ in 0..20 {
        append_and_trim(&log, 5);
    }
    while log.stats().segment_bytes < 12 * MIB {
        log.append(&[1; 12_000]).unwrap();
    }
    assert!(log.stats().segments <= 21, "{:?}", log.stats());
    assert!(!disk.files().iter().any(|name| name.ends_with(".spare")));
    assert_eq!(file_bytes(&disk, "fork.reserve"), MIB);
}

/// Each trim drops more segments than `spare_segments_max`.
#[test]
fn rare_trims_reuse_all_their_segments() {
    let disk = SimDisk::new(1);
    let log = open(&disk, scaled_config());
    let created_after_trims = || {
        for _ in 0..8 {
            append_and_trim(&log, 3 * BATCHES_PER_SEGMENT);
        }
        log.stats().segments_created
    };
    let created = created_after_trims();
    assert_eq!(created_after_trims(), created);
}

#[test]
fn no_short_spare_is_kept_if_spares_are_off() {
    let disk = SimDisk::new(1);
    let mut config = scaled_config();
    config.spare_segments_max = 0;
    let log = open(&disk, config);
    for _ in 0..20 {
        append_and_trim(&log, 5);
    }
    assert_eq!(log.stats().segments_recycled, 0);
}

#[test]
fn large_writes_get_longer_segments() {
    let disk = SimDisk::new(1);
    let log = open(&disk, scaled_config());
    for _ in 0..100 {
        log.append(&[1; 40_000]).unwrap();
        log.trim(log.durable_lsn()).unwrap();
    }
    assert!(segment_lengths(&disk).iter().all(|bytes| *bytes >= 4 * SHORTEST_BYTES));
}

#[test]
fn a_full_disk_does_not_keep_the_next_segment_from_shrinking() {
    let disk = SimDisk::new(1);
    let log = open(&disk, scaled_config());
    log.append(&RECORD).unwrap();
    assert_eq!(segment_lengths(&disk), [SHORTEST_BYTES, 2 * SHORTEST_BYTES]);
    disk.set_free_bytes(Some(0));
    append_and_trim(&log, 3);
    assert_eq!(segment_lengths(&disk), [SHORTEST_BYTES, SHORTEST_BYTES]);
    for _ in 0..20 {
        append_and_trim(&log, 5);
    }
}

/// Other nodes calculate with the planned lengths.
#[test]
fn a_trimmed_replica_keeps_the_planned_lengths() {
    let mut config = scaled_config();
    config.log_id = Some(LOG);
    let node = Node::open_with(1, SimDisk::new(1), config);
    node.lead(1);
    while node.place().segment < 4 {
        node.append(RECORD.len());
        node.replica.set_commit_lsn(node.log().durable_lsn());
        node.log().trim(node.log().durable_lsn()).unwrap();
    }
    assert_eq!(segment_lengths(&node.disk), [8 * SHORTEST_BYTES, 16 * SHORTEST_BYTES]);
}
