//! A log that starts small and grows: the lengths of its files, a disk that is full at any step,
//! and the zeros that are written ahead of the appends.

mod held_zeros;
mod trimmed;

use std::sync::Arc;

use cairnlog_engine::errors::AppendError;
use cairnlog_engine::offline::{repair_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, RECORD_BYTES_MAX};
use cairnlog_format::segment::{file_name, parse_file_name};

use crate::common::replicas::{Node, assert_identical, replica_config};
use crate::common::{Random, config_of, sim, within};
use crate::concurrency::Scratch;
use held_zeros::HeldZeros;

const MIB: u64 = 1 << 20;

/// The default settings, without the parity that would only slow these tests down.
fn default_config() -> Config {
    let mut config = Config::default();
    config.scrub_bytes_per_second = 0;
    config
}

/// The default settings at a sixteenth of their size: segments of 64 KiB to 4 MiB.
fn scaled_config() -> Config {
    let mut config = default_config();
    config.segment_bytes = 4 * MIB;
    config.starts_small = Some(true);
    config.record_bytes_max = 1 << 20;
    config.fork_reserve_bytes = MIB;
    config.prewrite_bytes = MIB / 2;
    config
}

fn file_bytes(disk: &SimDisk, name: &str) -> u64 {
    disk.read_file(name).len() as u64
}

/// The lengths of the segment files, including the prepared one.
fn segment_lengths(disk: &SimDisk) -> Vec<u64> {
    let mut names = disk.files();
    names.retain(|name| parse_file_name(name).is_some());
    names.sort();
    names.iter().map(|name| file_bytes(disk, name)).collect()
}

/// Closes the log, and checks that it opens with exactly these records and has no damage.
fn assert_reopens_with(log: Log, disk: &SimDisk, config: Config, records: &[Vec<u8>]) {
    log.close().unwrap();
    disk.restart_losing_all();
    let (log, _) = Log::open_on(sim(disk), config).unwrap();
    let mut reader = log.iter(..).unwrap();
    for record in records {
        assert!(reader.next_record().unwrap().unwrap().bytes() == &record[..]);
    }
    assert!(reader.next_record().unwrap().is_none());
    drop(reader);
    log.close().unwrap();
    assert!(verify_on(disk, &mut |_, _| {}).unwrap().is_whole());
}

#[test]
fn a_log_with_one_record_takes_at_most_8_mib() {
    let directory = Scratch::new("small");
    // The second open finds the next segment and the reserve missing, if the first one was too
    // short to create them.
    for _ in 0..2 {
        let (log, _) = Log::open(&directory.0, Config::default()).unwrap();
        log.append(b"x").unwrap();
        log.close().unwrap();
    }
    let files = std::fs::read_dir(&directory.0).unwrap();
    let bytes: u64 = files.map(|file| allocated_bytes(&file.unwrap().metadata().unwrap())).sum();
    assert!(bytes <= 8 * MIB, "{bytes}");

    // Without threads, all background work is done when the append returns.
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), Config::default()).unwrap();
    log.append(b"x").unwrap();
    let bytes: u64 = disk.files().iter().map(|name| file_bytes(&disk, name)).sum();
    assert!((4 * MIB..=5 * MIB).contains(&bytes), "{bytes}");
}

#[test]
fn segments_and_reserve_grow_with_the_log() {
    let disk = SimDisk::new(1);
    let mut records = Vec::new();
    let (mut log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
    while log.stats().segments < 7 {
        let record = vec![u8::try_from(records.len() % 251).unwrap(); 30_000];
        log.append(&record).unwrap();
        records.push(record);
        assert_eq!(file_bytes(&disk, "fork.reserve"), log.stats().segment_bytes.min(MIB));
        if records.len() % 40 == 0 {
            log.close().unwrap();
            log = Log::open_on(sim(&disk), scaled_config()).unwrap().0;
            assert_eq!(log.stats().segments_created, 0, "the prepared file is used");
        }
    }

    let kib: Vec<u64> = segment_lengths(&disk).iter().map(|bytes| bytes >> 10).collect();
    assert_eq!(kib, [64, 128, 256, 512, 1024, 2048, 4096, 4096]);
    assert_reopens_with(log, &disk, scaled_config(), &records);
}

#[test]
#[ignore = "slow"]
fn the_largest_record_gets_a_longer_segment() {
    let large = vec![7; RECORD_BYTES_MAX];
    for records in [[large.clone(), vec![1]], [vec![1], large]] {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(sim(&disk), default_config()).unwrap();
        for record in &records {
            log.append(record).unwrap();
        }
        assert!(segment_lengths(&disk).contains(&(32 * MIB)));
        assert_reopens_with(log, &disk, default_config(), &records);
    }
}

/// Each record needs a longer segment than the planned one, or just does not.
#[test]
fn records_near_the_length_of_a_segment_fit() {
    for bytes in (44_000..66_000).step_by(2000).chain((108_000..132_000).step_by(2000)) {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
        let records = [vec![1; bytes], vec![2; 2 * bytes], vec![3; 8 * bytes], vec![4; 1]];
        for record in &records {
            log.submit(record).unwrap().wait().unwrap();
        }
        assert_reopens_with(log, &disk, scaled_config(), &records);
    }
}

#[test]
#[ignore = "slow"]
fn a_full_disk_at_any_step_refuses_records_and_poisons_nothing() {
    let mut random = Random(1);
    for free_bytes in (0..3 * MIB).step_by(96 << 10) {
        let disk = SimDisk::new(free_bytes);
        let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
        disk.set_free_bytes(Some(free_bytes));
        let mut records = Vec::new();
        let mut refusals = 0;
        while refusals < 5 {
            let bytes_max = if random.below(8) == 0 { 300_000 } else { 30_000 };
            let record = vec![7; usize::try_from(random.below(bytes_max)).unwrap()];
            match log.append(&record) {
                Ok(_) => records.push(record),
                Err(AppendError::Full(_)) => refusals += 1,
                Err(error) => panic!("with {free_bytes} bytes free: {error}"),
            }
        }

        log.health().unwrap();
        disk.set_free_bytes(None);
        records.push(vec![8; 1 << 20]);
        log.append(&records[records.len() - 1]).unwrap();
        assert_reopens_with(log, &disk, scaled_config(), &records);
    }
}

/// Dropping the short segments frees less than the next segment needs. The first disk has just
/// enough space for two full segments and the reserve, and the second one not even for one segment.
#[test]
fn retention_keeps_a_growing_log_on_a_small_disk() {
    for (free_kib, retain_kib) in [(10 << 10, 6400), (2560, 256)] {
        let disk = SimDisk::new(1);
        disk.set_free_bytes(Some(free_kib << 10));
        let mut config = scaled_config();
        config.retain_bytes = Some(retain_kib << 10);
        let open = || Log::open_on(sim(&disk), config.clone()).unwrap().0;
        for _ in 0..4 {
            let log = open();
            for _ in 0..200 {
                log.append(&[7; 30_000]).unwrap_or_else(|error| panic!("{free_kib}: {error}"));
            }
            log.close().unwrap();
        }
    }
}

/// The last segment keeps its planned length, and with it the space for deletions.
#[test]
fn a_log_that_drops_nothing_gets_no_shorter_segments() {
    let disk = SimDisk::new(1);
    disk.set_free_bytes(Some(4 * MIB));
    let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
    while log.append(&[7; 30_000]).is_ok() {}
    assert!(segment_lengths(&disk).is_sorted_by(|earlier, later| 2 * earlier == *later));
}

#[test]
fn the_reserve_grows_when_there_is_space_again() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
    // The third segment fits, but not the reserve for the first two.
    disk.set_free_bytes(Some(300 << 10));
    while log.stats().segments < 2 {
        log.append(&[7; 30_000]).unwrap();
    }
    assert_eq!(file_bytes(&disk, "fork.reserve"), 64 << 10);

    disk.set_free_bytes(None);
    disk.pass_ms(1000);
    log.append(b"later").unwrap();
    assert_eq!(file_bytes(&disk, "fork.reserve"), 192 << 10);
}

#[test]
fn a_follower_has_no_space_until_the_segment_of_its_leader_fits() {
    let node = |number, starts_small| {
        let mut config = replica_config();
        config.segment_bytes = 256 << 10;
        config.starts_small = Some(starts_small);
        config.log_id = Some(9);
        Node::open_with(number, SimDisk::new(number), config)
    };
    let leader = node(1, false);
    let follower = node(2, true);
    leader.lead(1);
    follower.promise_to(&leader);
    let mut reader = leader.replica.read_raw(follower.place()).unwrap().unwrap();
    let bytes = reader.next(1 << 20).unwrap().unwrap().bytes;

    follower.disk.set_free_bytes(Some(100 << 10));
    follower.replica.append_raw(&bytes).unwrap_err();
    assert!(!follower.replica.has_room());
    follower.disk.set_free_bytes(None);
    assert!(follower.replica.has_room());
    follower.replica.append_raw(&bytes).unwrap();
}

/// The longer segment does not fit onto the disk, but the prepared one is still there.
#[test]
fn a_refused_large_record_leaves_the_prepared_segment() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
    log.append(&[1; 40_000]).unwrap();
    disk.set_free_bytes(Some(0));
    assert!(matches!(log.append(&vec![2; 1 << 20]), Err(AppendError::Full(_))));
    log.append(&[3; 40_000]).unwrap();
    assert_eq!(log.stats().segments, 2);
}

#[test]
fn a_repair_replaces_a_segment_that_was_longer_than_its_neighbours() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
    log.append(b"first").unwrap();
    log.append(&vec![1; 1 << 20]).unwrap();
    let mut last_lsn = log.end_lsn();
    while log.stats().segments < 3 {
        last_lsn = log.append(&[2; 30_000]).unwrap();
    }
    log.close().unwrap();
    disk.remove_file(&file_name(2));

    repair_on(&disk, true).unwrap();
    let (log, _) = Log::open_on(sim(&disk), scaled_config()).unwrap();
    assert_eq!(log.read(log.first_lsn()).unwrap().bytes(), b"first");
    assert_eq!(log.read(last_lsn).unwrap().bytes(), [2; 30_000]);
}

/// The follower's own plan differs from its leader's, in both directions.
#[test]
fn a_follower_adopts_the_lengths_of_its_leader() {
    for leader_starts_small in [true, false] {
        let node = |number, starts_small| {
            let mut config = replica_config();
            config.segment_bytes = 256 << 10;
            config.starts_small = Some(starts_small);
            config.log_id = Some(9);
            Node::open_with(number, SimDisk::new(number), config)
        };
        let leader = node(1, leader_starts_small);
        let follower = node(2, !leader_starts_small);
        leader.lead(1);
        follower.promise_to(&leader);
        let mut random = Random(1);
        while leader.place().segment < 4 {
            leader.append(10_000);
            follower.catch_up(&leader, &mut random);
        }
        assert_identical(&leader, &follower);
        assert_eq!(segment_lengths(&leader.disk), segment_lengths(&follower.disk));
    }
}

#[test]
fn zeros_are_written_only_under_light_load() {
    let simulated = SimDisk::new(1);
    let disk = HeldZeros::new(&simulated);
    let mut config = default_config();
    config.segment_bytes = 32 * MIB;
    config.starts_small = Some(true);
    config.prewrite_bytes = MIB;
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config.clone()).unwrap();
    let mut records = Vec::new();
    let mut zeros_during = |count, record: &[u8]| {
        let before = disk.zero_bytes();
        for _ in 0..count {
            log.append(record).unwrap();
            records.push(record.to_vec());
        }
        disk.zero_bytes() - before
    };

    zeros_during(4, &vec![1; 500_000]);
    assert_eq!(zeros_during(12, &vec![1; 500_000]), 0);
    // The load becomes light in the middle of a segment that has no zeros.
    let segments = log.stats().segments;
    assert!(zeros_during(100, b"small") >= MIB * 3 / 4);
    assert_eq!(log.stats().segments, segments);
    assert_reopens_with(log, &simulated, config, &records);
}

/// PREWRITE-1. The zeros reach the disk long after the batches in their range were submitted.
#[test]
fn batches_that_overtake_the_zeros_are_kept() {
    within(60, || {
        let simulated = SimDisk::new(1);
        let disk = HeldZeros::new(&simulated);
        let mut config = config_of(4 * MIB);
        config.prewrite_bytes = 64 << 10;
        let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config.clone()).unwrap();
        let mut records = vec![vec![1; 100]];
        log.append(&records[0]).unwrap();

        for waits_in_append in [true, false] {
            disk.hold();
            let appending = std::thread::spawn({
                let log = log.clone();
                let disk = disk.clone();
                move || {
                    let mut count = 0;
                    // Continue well past the held range, which lies within `prewrite_bytes`.
                    let mut count_since_held = 0;
                    while count_since_held < 100 {
                        if waits_in_append {
                            log.append(&[2; 1000]).unwrap();
                        } else {
                            log.submit(&[2; 1000]).unwrap().wait().unwrap();
                        }
                        count += 1;
                        if disk.has_held() {
                            count_since_held += 1;
                        } else {
                            std::thread::sleep(std::time::Duration::from_millis(1));
                        }
                    }
                    count
                }
            });
            disk.wait_until_held();
            std::thread::sleep(std::time::Duration::from_millis(200));
            disk.release();
            records.extend(vec![vec![2; 1000]; appending.join().unwrap()]);
        }

        // The zeros are never synced, so losing all unsynced writes would hide their damage.
        log.close().unwrap();
        simulated.restart_keeping_all();
        let (log, _) = Log::open_on(sim(&simulated), config.clone()).unwrap();
        assert_reopens_with(log, &simulated, config, &records);
    });
}

#[cfg(unix)]
fn allocated_bytes(file: &std::fs::Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::blocks(file) * 512
}

#[cfg(windows)]
fn allocated_bytes(file: &std::fs::Metadata) -> u64 {
    file.len()
}
