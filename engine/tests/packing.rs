//! Packed segments: readers get the same records, and no power cut loses one.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_engine::errors::{ChangeError, OpenError};
use cairnlog_engine::offline::{Inspected, inspect_on, repair_copy_on, verify_on};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, LogReader, Lsn, Records};
use cairnlog_format::segment::file_name;

use crate::common::{Model, config, config_of};

fn packing() -> Config {
    let mut config = config();
    config.pack = true;
    config
}

fn open(disk: &SimDisk, config: Config) -> Log {
    Log::open_on(Arc::new(disk.clone()), config).expect("it is whole").0
}

fn record(lsn: u64) -> Vec<u8> {
    let text =
        format!("{{\"number\":{lsn},\"level\":\"info\",\"text\":\"a request was answered\"}}");
    text.repeat(usize::try_from(lsn % 9).expect("below 9")).into_bytes()
}

fn append(log: &Log, segments: u64) {
    while log.stats().segments < segments {
        log.append(&record(log.end_lsn().get())).expect("nothing fails");
    }
}

fn check(records: Records, end: Lsn) {
    let mut next = Lsn::FIRST;
    for found in records {
        let found = found.expect("it is whole");
        assert_eq!((found.lsn, found.bytes()), (next, &record(next.get())[..]));
        next = next.next();
    }
    assert_eq!(next, end);
}

fn packed(disk: &SimDisk) -> Vec<String> {
    let is_packed =
        |name: &String| name.ends_with(".seg") && disk.read_file(name).starts_with(b"CLpk");
    disk.files().into_iter().filter(is_packed).collect()
}

fn copy(disk: &SimDisk) -> SimDisk {
    let copied = SimDisk::new(9);
    for name in disk.files() {
        copied.write_file(&name, &disk.read_file(&name));
    }
    copied
}

/// One closed log in both forms, and its end.
struct TwoForms {
    plain: SimDisk,
    packed: SimDisk,
    end: Lsn,
}

/// A closed log with six segments, as it is plain and as it is packed.
fn plain_and_packed() -> TwoForms {
    let plain = SimDisk::new(1);
    let log = open(&plain, config());
    append(&log, 6);
    let end = log.end_lsn();
    log.close().expect("nothing fails");
    let disk = copy(&plain);
    open(&disk, packing()).close().expect("nothing fails");
    TwoForms { plain, packed: disk, end }
}

#[test]
fn a_packed_log_reads_as_before() {
    let TwoForms { plain, packed: disk, end } = plain_and_packed();
    let names = packed(&disk);
    // Not the newest sealed one, nor the one that is being written.
    assert_eq!(names, (1..=4).map(file_name).collect::<Vec<_>>());
    for name in &names {
        // Header and parity alone take 40 KiB, of a segment of 64 KiB.
        let short = disk.read_file(name).len();
        let long = plain.read_file(name).len();
        assert!(short * 5 < long * 4, "{name}: {short} of {long}");
    }
    assert!(disk.files().iter().filter(|name| name.ends_with(".parity")).count() <= 1);
    for _ in 0..2 {
        let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
        check(reader.iter(..).expect("in range"), end);
        let log = open(&disk, config());
        check(log.iter(..).expect("in range"), end);
        for lsn in (1..end.get()).step_by(7) {
            assert_eq!(log.read(Lsn::new(lsn)).expect("it is whole").bytes(), record(lsn));
        }
        log.scrub().expect("nothing fails");
        assert!(log.damage().is_empty() && log.stats().units_damaged == 0);
        log.close().expect("nothing fails");
        let verified = verify_on(&disk, &mut |_, _| {}).expect("there is a log");
        assert!(verified.is_whole(), "{verified:?}");
        // The second time without the table of segments.
        for name in disk.files().iter().filter(|name| name.ends_with(".segments")) {
            disk.remove_file(name);
        }
    }
    assert_eq!(packed(&disk), names, "without the setting, they stay as they are");
}

/// What `inspect` shows of the segments, without their file lengths.
fn inspected(disk: &SimDisk) -> Vec<String> {
    let mut shown = Vec::new();
    inspect_on(disk, &mut |item| {
        match item {
            Inspected::Segment { number, header, trailer, .. } => {
                shown.push(format!("{number} {header:?} {trailer:?}"));
            }
            Inspected::Batch { .. } | Inspected::Damage(_) => shown.push(format!("{item:?}")),
            _ => {}
        }
        std::ops::ControlFlow::Continue(())
    })
    .expect("there is a log");
    shown
}

/// PACKEDFILE-1.
#[test]
#[ignore = "slow"]
fn damage_of_a_packed_segment() {
    let TwoForms { packed: whole, end, .. } = plain_and_packed();
    let name = file_name(2);
    let bytes = whole.read_file(&name);
    for at in (0..bytes.len()).step_by(512) {
        let disk = copy(&whole);
        disk.flip_bit(&name, at as u64 * 8 + 3);
        let verified = verify_on(&disk, &mut |_, _| {}).expect("there is a log");
        assert!(!verified.is_whole(), "byte {at} was not noticed");
        let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
        check(reader.iter(..).expect("in range"), end);
        let log = open(&disk, config());
        check(log.iter(..).expect("in range"), end);
        log.scrub().expect("nothing fails");
        assert!(log.damage().is_empty(), "{:?}", log.damage());
        log.close().expect("nothing fails");
        assert!(disk.read_file(&name) == bytes, "byte {at} was not repaired");
    }
}

/// Header and table are at both ends of the file, so parity need not rebuild them.
#[test]
fn damage_of_the_table_and_of_parity() {
    let TwoForms { packed: whole, end, .. } = plain_and_packed();
    let name = file_name(3);
    let bytes = whole.read_file(&name);
    let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
    let table_at = number(40);
    let parity_at = number(48);
    let last = bytes.len() as u64 - 4096;
    let headers_of_parity = [parity_at, last - 3 * 4096];
    for damaged in [
        // A parity unit, so that one other block can be rebuilt.
        &[0, table_at, parity_at + 2 * 4096][..],
        &[0, table_at, last, parity_at + 2 * 4096],
        &[0, last],
        &[table_at, last - 4096],
        &[0, table_at, headers_of_parity[0], headers_of_parity[1]],
    ] {
        let disk = copy(&whole);
        for at in damaged {
            disk.flip_bit(&name, (at + 9) * 8);
        }
        let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
        check(reader.iter(..).expect("in range"), end);
        let log = open(&disk, config());
        log.scrub().expect("nothing fails");
        assert!(log.damage().is_empty(), "{damaged:?}: {:?}", log.damage());
        log.close().expect("nothing fails");
        assert!(disk.read_file(&name) == bytes, "{damaged:?} was not repaired");
    }
}

/// A plain segment that was cut short may have the length of a packed one.
#[test]
fn a_short_plain_segment_keeps_its_parity() {
    let TwoForms { packed: disk, .. } = plain_and_packed();
    let name = file_name(5);
    let parity = "00000000000000000005.parity".to_owned();
    assert!(disk.files().contains(&parity));
    disk.write_file(&name, &disk.read_file(&name)[..36 << 10]);
    let opened = Log::open_on(Arc::new(disk.clone()), packing());
    assert!(matches!(opened, Err(OpenError::Damaged { .. })), "{opened:?}");
    assert!(disk.files().contains(&parity));
}

/// Packing them would cost more than it saves.
#[test]
fn records_that_do_not_get_shorter_stay_plain() {
    let disk = SimDisk::new(1);
    let mut seed = 1_u64;
    let log = open(&disk, packing());
    while log.stats().segments < 6 {
        let noise = std::iter::repeat_with(|| {
            seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(9);
            seed.to_le_bytes()[7]
        });
        log.append(&noise.take(3000).collect::<Vec<_>>()).expect("nothing fails");
    }
    log.scrub().expect("nothing fails");
    assert!(packed(&disk).is_empty());
    assert_eq!((log.archive().waiting, log.archive().error), (0, None));
}

#[test]
fn damage_beyond_parity_is_reported() {
    let TwoForms { packed: disk, end, .. } = plain_and_packed();
    let name = file_name(2);
    for block in 1..6 {
        disk.flip_bit(&name, (block * 4096 + 900) * 8);
    }
    let verified = verify_on(&disk, &mut |_, _| {}).expect("there is a log");
    assert!(verified.damage.iter().all(|damage| damage.segment == 2) && !verified.is_whole());
    let log = open(&disk, packing());
    log.scrub().expect("nothing fails");
    assert_eq!(log.damage().iter().map(|damage| damage.segment).collect::<Vec<_>>(), [2]);
    let after = log.iter(Lsn::new(end.get() - 9)..).expect("in range");
    assert_eq!(after.filter(|found| found.is_ok()).count(), 9, "the others are served");
}

#[test]
#[ignore = "slow"]
fn a_truncation_into_a_packed_segment() {
    let TwoForms { packed: whole, end, .. } = plain_and_packed();
    for lsn in (1..end.get()).step_by(3) {
        let disk = copy(&whole);
        let log = open(&disk, packing());
        log.truncate(Lsn::new(lsn)).expect("nothing fails");
        check(log.iter(..).expect("in range"), Lsn::new(lsn));
        append(&log, log.stats().segments + 1);
        let end = log.end_lsn();
        log.close().expect("nothing fails");
        let log = open(&disk, packing());
        check(log.iter(..).expect("in range"), end);
    }
}

struct DamagedLog {
    disk: SimDisk,
    config: Config,
    /// The first LSN that cannot be read.
    damaged_lsn: Lsn,
}

/// A closed log whose packed first segment is damaged beyond parity, in its second half.
fn damaged_in_the_middle() -> DamagedLog {
    let disk = SimDisk::new(1);
    let mut config = config_of(512 << 10);
    config.pack = true;
    let log = open(&disk, config.clone());
    let mut seed = 1_u64;
    while log.stats().segments < 4 {
        // Letters of 4 bits, so that the packed file has many blocks.
        let letters = std::iter::repeat_with(|| {
            seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(9);
            b'a' + seed.to_le_bytes()[7] % 16
        });
        log.append(&letters.take(15_000).collect::<Vec<_>>()).expect("nothing fails");
    }
    log.close().expect("nothing fails");
    assert_eq!(packed(&disk)[0], file_name(1));
    for block in 36..56 {
        disk.flip_bit(&file_name(1), (block * 4096 + 900) * 8);
    }
    let reader = LogReader::open_on(Arc::new(disk.clone())).expect("there is a log");
    let readable = reader.iter(..).expect("in range").take_while(Result::is_ok).count() as u64;
    assert!((10..30).contains(&readable), "{readable}");
    DamagedLog { disk, config, damaged_lsn: Lsn::new(readable + 1) }
}

#[test]
#[ignore = "slow"]
fn a_truncation_removes_the_damage_of_a_packed_segment() {
    let DamagedLog { disk: damaged, config, damaged_lsn } = damaged_in_the_middle();
    let records = |log: &Log, end: Lsn| -> Vec<Vec<u8>> {
        let all = log.iter(Lsn::FIRST..end).expect("in range");
        all.map(|record| record.expect("it is intact").bytes().to_vec()).collect()
    };
    let log = open(&copy(&damaged), config.clone());
    let end_lsn = log.end_lsn();
    let kept = records(&log, damaged_lsn);
    let refused = log.truncate(damaged_lsn.next());
    assert!(matches!(refused, Err(ChangeError::Unreadable(_))), "{refused:?}");
    assert_eq!(log.end_lsn(), end_lsn);
    for cut in 1.. {
        let disk = copy(&damaged);
        let log = open(&disk, config.clone());
        let cut_at = disk.operations() + cut * 3;
        disk.cut_at(cut_at);
        let truncated = log.truncate(damaged_lsn);
        assert!(truncated.is_ok() || disk.operations() + 1 >= cut_at, "{truncated:?}");
        drop(log);
        disk.restart(cut);
        let log = open(&disk, config.clone());
        assert!(log.end_lsn() == damaged_lsn || truncated.is_err() && log.end_lsn() == end_lsn);
        assert!(records(&log, damaged_lsn) == kept, "cut {cut}");
        if truncated.is_ok() {
            assert_eq!(log.append(b"next").expect("nothing fails"), damaged_lsn);
            log.close().expect("nothing fails");
            assert!(verify_on(&disk, &mut |_, _| {}).expect("there is a log").is_whole());
            break;
        }
    }
}

/// Packing on a full disk uses the space that is kept for a fork, and gets it back.
#[test]
fn packing_frees_a_full_disk() {
    let disk = SimDisk::new(1);
    let mut config = packing();
    config.fork_reserve_bytes = 64 << 10;
    config.pack = false;
    let log = open(&disk, config.clone());
    append(&log, 6);
    let end = log.end_lsn();
    log.close().expect("nothing fails");
    disk.set_free_bytes(Some(0));
    config.pack = true;
    let log = open(&disk, config);
    append(&log, 8);
    check(log.iter(..).expect("in range"), log.end_lsn());
    assert!(packed(&disk).len() >= 4 && log.end_lsn() > end);
    assert!(disk.files().contains(&"fork.reserve".to_owned()));
}

/// A log that has filled its disk gets space when packing is turned on, although clients take each
/// free byte at once.
#[test]
#[ignore = "slow"]
fn packing_goes_on_beside_appends() {
    let disk = SimDisk::new(1);
    let mut config = packing();
    config.segment_bytes = 256 << 10;
    config.fork_reserve_bytes = 64 << 10;
    config.pack = false;
    let open = |config: &Config| {
        Log::open_with_threads_on(Arc::new(disk.clone()), config.clone()).expect("it is whole").0
    };
    let log = open(&config);
    append(&log, 9);
    // Without packing, the appends do not wait for the reserve, which another thread creates.
    let begun = Instant::now();
    while !disk.files().contains(&"fork.reserve".to_owned()) {
        assert!(begun.elapsed() < Duration::from_secs(60), "the log has no reserve");
        sleep(Duration::from_millis(1));
    }
    log.close().expect("nothing fails");
    disk.set_free_bytes(Some(32 << 10));
    config.pack = true;
    let log = open(&config);
    let begun = Instant::now();
    while log.stats().segments < 24 {
        if log.append(&record(log.end_lsn().get())).is_err() {
            assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", log.archive());
            sleep(Duration::from_millis(1));
        }
    }
    check(log.iter(..).expect("in range"), log.end_lsn());
    log.close().expect("nothing fails");
}

/// C3, with packing and the reuse of files.
#[test]
#[ignore = "long"]
fn a_power_cut_at_every_operation_of_packing() {
    let run = |disk: &SimDisk, model: &mut Model| -> Result<(), crate::common::Stopped> {
        let log = model.open(disk, &packing())?;
        model.append_large(&log, 19)?;
        model.trim(&log, 6)?;
        model.append_large(&log, 11)?;
        model.close(log)
    };
    let whole = SimDisk::new(1);
    run(&whole, &mut Model::default()).expect("nothing fails without a cut");
    assert!(!packed(&whole).is_empty());
    let mut found = 0;
    for cut in 1..=whole.operations() {
        for outcome in 0..3 {
            let disk = SimDisk::new(1);
            let mut model = Model::default();
            disk.cut_at(cut);
            let _ = run(&disk, &mut model);
            disk.restart(cut * 31 + outcome);
            let is_packed = !packed(&disk).is_empty();
            found += u64::from(is_packed);
            let superblock = disk
                .files()
                .iter()
                .any(|n| n == "superblock")
                .then(|| disk.read_file("superblock"));
            // PACKING-1.
            let says = |block: &[u8]| block[4..8] == [4, 0, 1, 1];
            assert!(
                !is_packed || superblock.is_some_and(|s| says(&s) || says(&s[4096..])),
                "{cut}"
            );
            model.check(&disk, &packing());
            let verified = verify_on(&disk, &mut |_, _| {}).expect("there is a log");
            assert!(verified.is_whole(), "cut {cut}: {verified:?}");
        }
    }
    assert!(found > 50, "{found} cuts left a packed segment");
}

#[test]
fn packing_changes_no_batch_that_inspect_shows() {
    let TwoForms { plain, packed, .. } = plain_and_packed();
    let of_packed = inspected(&packed);
    let mut batches = inspected(&plain);
    batches.retain(|line| line.starts_with("Batch"));
    assert!(batches.len() > 6 && batches.iter().all(|batch| of_packed.contains(batch)));
}

/// `retain_bytes` counts plain segments. So nodes that pack keep what the others keep.
#[test]
fn retention_keeps_the_same_records() {
    let retained = |pack| {
        let disk = SimDisk::new(1);
        let mut config = config();
        config.pack = pack;
        config.retain_bytes = Some(12 * config.segment_bytes);
        let log = open(&disk, config);
        let mut first = Vec::new();
        for _ in 0..1500 {
            log.append(&record(log.end_lsn().get())).expect("nothing fails");
            first.push(log.first_lsn());
        }
        (first, packed(&disk).len())
    };
    let plain = retained(false);
    let packing = retained(true);
    assert!(plain.0 == packing.0 && plain.0.last() > plain.0.first());
    assert!(plain.1 == 0 && packing.1 > 0);
}

/// A lost write must not replace a whole segment.
#[test]
fn a_packed_file_is_read_back() {
    let TwoForms { plain, end, .. } = plain_and_packed();
    let mut kept = 0;
    for nth in 1..40 {
        let disk = copy(&plain);
        let log = open(&disk, config());
        log.close().expect("nothing fails");
        disk.lose_nth_write(nth);
        if let Ok((log, _)) = Log::open_on(Arc::new(disk.clone()), packing()) {
            let _ = log.close();
        }
        disk.restart_losing_all();
        kept += u64::from(packed(&disk).len() < 4);
        match Log::open_on(Arc::new(disk.clone()), config()) {
            Ok((log, _)) => check(log.iter(..).expect("in range"), end),
            // A write of another file was lost.
            Err(error) => assert!(!matches!(error, OpenError::Damaged { .. }), "{nth}: {error}"),
        }
    }
    assert!(kept > 0, "no write of a packed file was lost");
}

/// `cp -a log/*` while the log packs its segments.
#[test]
fn a_copy_that_is_made_while_the_log_packs() {
    let TwoForms { plain, end, .. } = plain_and_packed();
    let names = plain.files();
    for packed_before in 0..names.len() {
        let disk = copy(&plain);
        let copied = SimDisk::new(3);
        for (nth, name) in names.iter().enumerate() {
            if nth == packed_before {
                let log = open(&disk, packing());
                append(&log, 7);
                log.close().expect("nothing fails");
            }
            if disk.files().contains(name) {
                copied.write_file(name, &disk.read_file(name));
            }
        }
        repair_copy_on(&copied, false, true).expect("it has the start");
        let log = open(&copied, config());
        assert!(log.end_lsn() >= end, "{packed_before}: {} of {end}", log.end_lsn());
        check(log.iter(..).expect("in range"), log.end_lsn());
    }
}

/// A full disk, or one that fails: the plain segment stays.
#[test]
fn a_segment_that_cannot_be_packed_stays() {
    let TwoForms { plain, end, .. } = plain_and_packed();
    for kind in [OperationKind::Create, OperationKind::Write, OperationKind::Rename] {
        for nth in 1..12 {
            let disk = copy(&plain);
            disk.fail_nth(kind, nth, std::io::ErrorKind::StorageFull);
            if let Ok((log, _)) = Log::open_on(Arc::new(disk.clone()), packing()) {
                check(log.iter(..).expect("in range"), end);
                let _ = log.close();
            }
            disk.restart(nth);
            let log = open(&disk, packing());
            check(log.iter(..).expect("in range"), end);
        }
    }
}

#[test]
fn packing_by_default_keeps_the_reserve_small() {
    let disk = SimDisk::new(1);
    let mut config = config_of(256 << 10);
    config.fork_reserve_bytes = 64 << 10;
    config.packs_by_default = true;
    let log = open(&disk, config);
    append(&log, 6);
    assert!(!packed(&disk).is_empty());
    assert!(disk.read_file("fork.reserve").len() < 128 << 10);
}

#[test]
fn packing_by_default_needs_no_free_space() {
    let mut config = config_of(256 << 10);
    let disk = SimDisk::new(1);
    let log = open(&disk, config.clone());
    append(&log, 6);
    log.close().unwrap();

    config.packs_by_default = true;
    disk.report_space();
    disk.set_free_bytes(Some(0));
    let log = open(&disk, config);
    assert_eq!(packed(&disk).len(), 4);
    append(&log, 8);
    check(log.iter(..).unwrap(), log.end_lsn());
}

/// PRESSURE-1. At its own rate, packing would take hours.
#[test]
fn appends_wait_for_packing_on_a_small_disk() {
    let mut config = config_of(256 << 10);
    config.packs_by_default = true;
    config.scrub_bytes_per_second = 1000;
    let disk = SimDisk::new(1);
    disk.report_space();
    disk.set_free_bytes(Some(8 * config.segment_bytes));
    let (log, _) = Log::open_with_threads_on(Arc::new(disk.clone()), config).unwrap();
    let text = record(8).repeat(30);
    while log.stats().segments < 20 {
        log.append(&text).unwrap();
    }
    let mut next = Lsn::FIRST;
    for found in log.iter(..).unwrap() {
        assert!(found.unwrap().bytes() == text);
        next = next.next();
    }
    assert_eq!(next, log.end_lsn());
}

fn directory_bytes(disk: &SimDisk) -> u64 {
    disk.files().iter().map(|name| u64::try_from(disk.read_file(name).len()).unwrap()).sum()
}

#[test]
fn a_limit_on_disk_counts_files_as_they_are() {
    let kept_segments = |pack| {
        let disk = SimDisk::new(1);
        let mut config = config();
        let segment_bytes = config.segment_bytes;
        let limit_bytes = 10 * segment_bytes;
        config.packs_by_default = pack;
        config.retain_disk_bytes = Some(limit_bytes);
        let log = open(&disk, config);
        let mut dropped_count = 0;
        while dropped_count < 5 {
            log.append(&record(8).repeat(30)).unwrap();
            log.sync().unwrap();
            let bytes = directory_bytes(&disk);
            assert!(bytes <= limit_bytes + 2 * segment_bytes, "{bytes}");
            for dropped in log.take_dropped() {
                assert_eq!(dropped.reason.name(), "retain_disk_bytes");
                assert!(bytes >= limit_bytes - 3 * segment_bytes, "{bytes}");
                dropped_count += 1;
            }
        }
        log.stats().segments
    };
    let plain_count = kept_segments(false);
    let packed_count = kept_segments(true);
    // Parity takes much of the file of so short a segment.
    assert!(
        plain_count < 10 && 2 * packed_count > 3 * plain_count,
        "{plain_count}, {packed_count}"
    );
}

/// DISK-LIMIT-1.
#[test]
fn a_limit_on_disk_waits_for_packing() {
    let plain = SimDisk::new(1);
    let mut config = config_of(256 << 10);
    let log = open(&plain, config.clone());
    append(&log, 12);
    let end = log.end_lsn();
    log.close().unwrap();

    config.retain_disk_bytes = Some(directory_bytes(&plain) / 2);
    for packs in [false, true] {
        let disk = copy(&plain);
        config.packs_by_default = packs;
        let log = open(&disk, config.clone());
        log.append(&record(end.get())).unwrap();
        assert_eq!(log.first_lsn() == Lsn::FIRST, packs);
    }
}
