//! The power is cut during every operation of a workload. After recovery:
//!  P1. Every acknowledged record is there.
//!  P2. The log is exactly a prefix of what was appended, byte for byte.
//!  P3, P4. A torn write damages no acknowledged record, and recovery removes it.
//!
//! The disk is simulated: at a cut, each unsynced sector survives, is lost or is torn
//! independently.

use std::sync::Arc;

use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn, Verdict};

use crate::common::{Model, config};

/// Outcomes of each cut: everything unsynced is lost, everything survives, and random mixtures.
/// `CAIRNLOG_OUTCOMES` sets the number.
fn outcomes() -> u64 {
    let asked = std::env::var("CAIRNLOG_OUTCOMES").ok().and_then(|text| text.parse().ok());
    asked.unwrap_or(4)
}

fn operations_of_workload(config: &Config, depth: usize) -> u64 {
    let disk = SimDisk::new(1);
    disk.set_queue_depth(depth);
    Model::default().run(&disk, config).expect("nothing fails without a cut");
    disk.operations()
}

fn cut_everywhere(depth: usize) {
    let config = config();
    let operations = operations_of_workload(&config, depth);
    assert!(operations > 300, "the workload is too short: {operations}");
    let mut torn = 0;
    let mut rolled = 0;
    for cut in 1..=operations {
        for outcome in 0..outcomes() {
            let disk = SimDisk::new(1);
            disk.set_queue_depth(depth);
            disk.cut_at(cut);
            let mut model = Model::default();
            let ended = model.run(&disk, &config);
            assert!(ended.is_err() || cut == operations, "cut {cut} had no effect");
            match outcome {
                0 => disk.restart_losing_all(),
                1 => disk.restart_keeping_all(),
                seed => disk.restart(seed * 7919 + cut),
            }
            disk.set_queue_depth(depth);
            let report = model.check(&disk, &config);
            torn += u64::from(matches!(report.verdict, Verdict::TornTail { .. }));
            rolled += u64::from(report.segments > 1);
        }
    }
    let states = operations * outcomes();
    println!("{states} power cuts, {torn} torn tails, {rolled} with several segments");
    assert!(torn > 20 && rolled > states / 4, "too few torn tails or segments");
}

#[test]
#[ignore = "slow"]
fn a_cut_at_every_operation_with_several_writes_in_flight() {
    cut_everywhere(4);
}

#[test]
#[ignore = "long"]
fn a_cut_at_every_operation_with_one_write_in_flight() {
    cut_everywhere(1);
}

/// C8. A second power cut during each operation of a recovery.
#[test]
#[ignore = "long"]
fn crash_during_recovery() {
    let config = config();
    let operations = operations_of_workload(&config, 4);
    for cut in (10..operations).step_by(7) {
        let mut second = 1;
        loop {
            let disk = SimDisk::new(1);
            disk.cut_at(cut);
            let mut model = Model::default();
            let _ = model.run(&disk, &config);
            disk.restart(cut);
            disk.cut_at(disk.operations() + second);
            let recovered = Log::open_on(Arc::new(disk.clone()), config.clone());
            let was_cut = match recovered {
                Ok((log, _)) => log.close().is_err(),
                Err(_) => true,
            };
            disk.restart(cut + second);
            model.check(&disk, &config);
            if !was_cut {
                break;
            }
            second += 1;
        }
    }
}

/// Whether the disk supports reads that bypass the page cache.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reads {
    Direct,
    Cached,
}

/// A process ends after a write that was not synced, and the next process finds the bytes. It must
/// make them durable before it acknowledges records after them.
fn appends_after_recovered_records(reads: Reads, free_bytes: Option<u64>) {
    let direct_reads = reads == Reads::Direct;
    let mut kept = 0;
    for seed in 0..40 {
        let disk = SimDisk::new(seed);
        disk.set_direct_reads(direct_reads);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("an empty disk");
        log.append(b"acknowledged").expect("nothing fails yet");
        disk.fail_nth(OperationKind::Write, 1, std::io::ErrorKind::Other);
        assert!(log.append(b"in doubt").is_err());
        // A poisoned log writes nothing when it is dropped.
        drop(log);
        disk.set_free_bytes(free_bytes);
        let (log, report) = Log::open_on(Arc::new(disk.clone()), config()).expect("it recovers");
        kept += u64::from(report.end_lsn > Lsn::new(2));
        let last = log.append(b"on top of it").expect("a repaired log takes records");
        std::mem::forget(log);
        disk.restart_losing_all();
        let (log, report) = Log::open_on(Arc::new(disk.clone()), config()).expect("it recovers");
        assert_eq!(report.end_lsn, last.next(), "seed {seed}");
        assert_eq!(log.read(last).expect("acknowledged").bytes(), b"on top of it");
    }
    assert!(kept > 5, "the case is too rare: {kept}");
}

#[test]
fn recovered_records_are_synced_before_new_ones() {
    appends_after_recovered_records(Reads::Direct, None);
}

/// Like the previous test, on a disk without direct reads. After a failed write-back, the cache
/// shows bytes that are not on the medium and that no sync writes.
#[test]
fn records_only_in_the_cache_are_rewritten() {
    appends_after_recovered_records(Reads::Cached, None);
}

#[test]
fn a_full_disk_has_them_rewritten_in_place() {
    appends_after_recovered_records(Reads::Cached, Some(0));
}

/// A disk whose process ended with several writes in flight. One batch is only in the cache. With
/// most seeds, a gap and another batch follow.
fn left_torn_in_the_cache(seed: u64) -> (SimDisk, Model) {
    let disk = SimDisk::new(seed);
    let mut model = Model::default();
    disk.set_direct_reads(false);
    disk.set_queue_depth(4);
    let log = model.open(&disk, &config()).expect("an empty disk");
    model.append(&log).expect("nothing fails yet");
    disk.fail_nth(OperationKind::Write, 1, std::io::ErrorKind::Other);
    disk.shorten_nth_write(3, 512);
    assert!(model.submit_four(&log).is_err());
    drop(log);
    (disk, model)
}

/// A recovery is interrupted while it truncates a torn tail. The next one, which finds the
/// unfinished cut, loses power at each operation. The cut must not count as evidence that bytes in
/// the cache are durable.
#[test]
#[ignore = "long"]
fn an_unfinished_cut_is_not_evidence() {
    let open = |disk: &SimDisk| Log::open_on(Arc::new(disk.clone()), config());
    let is_torn = |seed: &u64| {
        let opened = open(&left_torn_in_the_cache(*seed).0);
        opened.is_ok_and(|(_, report)| matches!(report.verdict, Verdict::TornTail { .. }))
    };
    for seed in (0..).filter(is_torn).take(3) {
        for (first, cut) in (1..30).step_by(2).flat_map(|first| (1..40).map(move |c| (first, c))) {
            let (disk, mut model) = left_torn_in_the_cache(seed);
            let first = disk.operations() + first;
            if cut % 2 == 0 {
                disk.kill_at(first);
                let _ = open(&disk);
                disk.kill_process();
            } else {
                disk.cut_at(first);
                let _ = open(&disk);
                disk.restart_losing_all();
            }
            disk.cut_at(disk.operations() + cut);
            let _ = open(&disk);
            disk.restart_losing_all();
            model.check(&disk, &config());
        }
    }
}

/// A power cut during each operation of an open that rewrites the end of the log.
#[test]
#[ignore = "long"]
fn a_power_cut_while_the_tail_is_rewritten() {
    let config = config();
    let operations = operations_of_workload(&config, 4);
    for cut in (10..operations).step_by(29) {
        for second in 1.. {
            let disk = SimDisk::new(1);
            disk.set_direct_reads(false);
            disk.cut_at(cut);
            let mut model = Model::default();
            let _ = model.run(&disk, &config);
            disk.restart(cut);
            // On a full disk, the end of the log is rewritten in place.
            disk.set_free_bytes(cut.is_multiple_of(2).then_some(0));
            disk.cut_at(disk.operations() + second);
            let opened = Log::open_on(Arc::new(disk.clone()), config.clone());
            let was_cut =
                !matches!(opened, Ok(_) | Err(cairnlog_engine::errors::OpenError::Full(_)));
            drop(opened);
            disk.restart(cut + second);
            disk.set_free_bytes(None);
            model.check(&disk, &config);
            if !was_cut {
                break;
            }
        }
    }
}
