//! A repair on a full disk, and the repair of parity.

use super::*;

/// A copy of a disk, with this much free space.
fn with_free_bytes(disk: &SimDisk, bytes: u64) -> SimDisk {
    let disk = copy(disk);
    disk.set_free_bytes(Some(bytes));
    disk.report_space();
    disk
}

/// A log whose sealed segments of 1 MiB are packed, and its end.
fn packed_log() -> (SimDisk, Lsn) {
    let mut config = Config::with_segment_bytes(1 << 20);
    config.block_bytes = 512;
    config.pack = true;
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).unwrap();
    while log.stats().segments < 4 {
        log.append(&record(log.end_lsn().get())).unwrap();
    }
    log.scrub().unwrap();
    let end = log.end_lsn();
    log.close().unwrap();
    disk.restart_losing_all();
    assert!(disk.read_file(&file_name(1)).len() < 1 << 19);
    (disk, end)
}

fn is_whole(disk: &SimDisk) -> bool {
    verify_on(disk, &mut |_, _| {}).unwrap().is_whole()
}

/// Damage beyond parity, within parity, and in the active segment.
fn damaged_thrice() -> (SimDisk, Lsn) {
    let ClosedLog { disk, end, .. } = closed_log(Parity::On);
    zero(&disk, 1, 5000..45_000);
    flip(&disk, 2, 9000);
    flip(&disk, 4, 6000);
    (disk, end)
}

#[test]
fn plain_segments_are_repaired_without_free_space() {
    let (damaged, end) = damaged_thrice();
    let usual = repaired(&copy(&damaged));
    assert!(usual.keeps_originals && usual.lost().len() == 2, "{usual:?}");

    let disk = with_free_bytes(&damaged, 0);
    let report = repaired(&disk);
    assert!(!report.keeps_originals && report.kept.is_empty());
    assert_eq!(report.steps, usual.steps);
    disk.set_free_bytes(None);
    assert_lost_only(&disk, &usual.lost(), end);
}

/// Cuts the power at every `stride`-th operation of a repair on a full disk, and repairs again.
/// Calls `check` with each disk, which then has free space.
fn cut_and_repair_again(damaged: &SimDisk, stride: usize, check: impl Fn(&SimDisk)) {
    let disk = with_free_bytes(damaged, 0);
    let before = disk.operations();
    repair_on(&disk, false).unwrap();
    // Until then, the repair only reads.
    for cut in (disk.operations() - before..).step_by(stride) {
        let disk = with_free_bytes(damaged, 0);
        disk.cut_at(disk.operations() + cut);
        let is_done = repair_on(&disk, true).is_ok();
        disk.restart(cut);
        repair_on(&disk, true).expect("a second repair finishes the first");
        disk.set_free_bytes(None);
        check(&disk);
        if is_done {
            break;
        }
    }
}

/// LOWSPACE-1.
#[test]
fn a_power_cut_during_a_low_space_repair() {
    let (damaged, end) = damaged_thrice();
    let usual = copy(&damaged);
    let lost = repaired(&usual).lost();
    let batches = |disk: &SimDisk| disk.read_file(&file_name(1))[..60_000].to_vec();
    cut_and_repair_again(&damaged, 1, |disk| {
        assert!(batches(disk) == batches(&usual), "no remains of lost records stay");
        assert_lost_only(disk, &lost, end);
    });
}

/// LOWSPACE-1, where the loss includes what tells the ends of a segment.
#[test]
#[ignore = "slow"]
fn a_power_cut_during_a_low_space_repair_of_headers_and_footers() {
    let damages = [
        vec![(2, 0..20_000)],
        vec![(2, 30_000..SEGMENT_BYTES)],
        vec![(2, 30_000..45_000), (3, 0..512)],
        vec![(4, 0..512), (4, 6000..6100)],
    ];
    for damage in damages {
        let ClosedLog { disk: damaged, end, .. } = closed_log(Parity::Off);
        for (segment, offsets) in damage {
            zero(&damaged, segment, offsets);
        }
        let lost = repair_on(&damaged, false).unwrap().lost();
        cut_and_repair_again(&damaged, 1, |disk| assert_lost_only(disk, &lost, end));
    }
}

/// The unfinished file of the first repair has the space that the second one needs.
#[test]
#[ignore = "slow"]
fn a_power_cut_during_the_repair_of_a_packed_segment() {
    let (damaged, _) = packed_log();
    flip(&damaged, 1, 5000);
    damaged.remove_file("fork.reserve");
    let missing = repair_on(&with_free_bytes(&damaged, 0), false).unwrap().missing_bytes;
    assert!(missing > 0);
    damaged.write_file("fork.reserve", &vec![0; usize::try_from(missing).unwrap()]);
    cut_and_repair_again(&damaged, 3, |disk| assert!(is_whole(disk)));
}

#[test]
fn a_packed_segment_is_repaired_with_the_reserve_or_names_the_missing_bytes() {
    let (damaged, end) = packed_log();
    flip(&damaged, 1, 5000);
    damaged.remove_file(&file_name(2));
    damaged.write_file("fork.reserve", &vec![0; 256 << 10]);
    let disk = with_free_bytes(&damaged, 0);
    let lost = repaired(&disk).lost();
    disk.set_free_bytes(None);
    assert_lost_only(&disk, &lost, end);

    damaged.remove_file("fork.reserve");
    let disk = with_free_bytes(&damaged, 0);
    let missing = repair_on(&disk, false).unwrap().missing_bytes;
    let error = repair_on(&disk, true).unwrap_err();
    assert!(matches!(error, RepairError::NoSpace { missing_bytes } if missing_bytes == missing));
    assert!(files(&disk) == files(&damaged));
    assert_eq!(repaired(&with_free_bytes(&damaged, missing)).lost(), lost);
}

#[test]
fn a_repair_fixes_the_parity_that_verify_reports() {
    let (packed, _) = packed_log();
    let last_header = packed.read_file(&file_name(2)).len() as u64 - 4096;
    flip(&packed, 2, last_header + 20);
    let ClosedLog { disk: plain, .. } = closed_log(Parity::On);
    plain.flip_bit("00000000000000000002.parity", 100);
    for disk in [packed, plain] {
        assert!(!is_whole(&disk));
        let report = repaired(&disk);
        assert!(report.steps.len() == 1 && report.lost().is_empty(), "{report:?}");
        assert!(is_whole(&disk));
    }
}
