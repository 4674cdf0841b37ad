//! Directories that were copied while their log was written. Each file, and each part of a file, is
//! of another moment.

use super::*;

/// Bytes that are copied at once.
const PIECE_BYTES: usize = 24 << 10;

/// What happens to the log between the copies of two files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BetweenFiles {
    StaysOpen,
    Reopens,
}

/// Copies a log file by file, in the order that `sort` makes, and appends records between the
/// pieces. Returns the copy, and the end of the log when copying began.
fn copied(sort: fn(&mut [String]), records: u64, between: BetweenFiles) -> (SimDisk, Lsn) {
    let ClosedLog { disk, .. } = closed_log_of(7, Parity::On);
    let open = || Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("it is whole").0;
    let mut log = open();
    let append = |log: &Log, count| {
        for _ in 0..count {
            let next = log.end_lsn().get();
            log.append(&record(next)).expect("nothing fails");
        }
    };
    append(&log, 5);
    let begun = log.durable_lsn();
    let mut names = disk.files();
    sort(&mut names);
    let copy = SimDisk::new(3);
    for name in names {
        let mut content = Vec::new();
        while disk.files().contains(&name)
            && let Some(rest) = disk.read_file(&name).get(content.len()..)
            && !rest.is_empty()
        {
            content.extend_from_slice(&rest[..rest.len().min(PIECE_BYTES)]);
            append(&log, records);
        }
        copy.write_file(&name, &content);
        if between == BetweenFiles::Reopens {
            log.close().expect("nothing fails");
            log = open();
        }
    }
    (copy, begun)
}

fn by_name(_: &mut [String]) {}

fn backwards(names: &mut [String]) {
    names.reverse();
}

/// Whatever the order, a copy ends at a record, without a gap, and has everything from before.
#[test]
fn a_copy_of_a_log_in_use_ends_without_a_gap() {
    for (sort, records) in [by_name as fn(&mut [_]), backwards]
        .into_iter()
        .flat_map(|sort| [0, 1, 2, 7, 20].map(|records| (sort, records)))
    {
        let between =
            if records % 2 == 0 { BetweenFiles::Reopens } else { BetweenFiles::StaysOpen };
        let (disk, begun) = copied(sort, records, between);
        let is_refused = Log::open_on(Arc::new(copy(&disk)), config(Parity::On)).is_err();
        let before = files(&disk);
        let plan = repair_copy_on(&disk, false, false).expect("the start is there");
        assert!(files(&disk) == before, "planning changes no file");
        assert!(plan.lost().is_empty(), "{plan:?}");
        let ends = plan.steps.iter().any(|step| matches!(step, RepairStep::EndLog { .. }));
        assert!(ends || !is_refused, "{records}: {plan:?}");
        repair_copy_on(&disk, false, true).expect("the start is there");
        let (log, report) =
            Log::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("it ends");
        assert!(report.end_lsn >= begun, "{records}: {begun} of {report:?}");
        log.close().expect("nothing fails");
        assert_lost_only(&disk, &[], report.end_lsn);
    }
}

/// The copy of a replica does not count as the replica that was copied.
#[test]
fn a_copy_of_one_of_several_replicas_has_lost_records() {
    let (disk, _) = copied(by_name, 2, BetweenFiles::StaysOpen);
    repair_copy_on(&disk, true, true).expect("the start is there");
    let (replica, report) =
        Replica::open_on(Arc::new(disk.clone()), config(Parity::On)).expect("it ends");
    let missing = replica.missing().expect("the original may have acknowledged more");
    assert!(missing.end_lsn > report.end_lsn, "{missing:?}");
    drop(replica);
    repair_copy_on(&disk, true, true).expect("the start is there");
    let (replica, _) = Replica::open_on(Arc::new(disk), config(Parity::On)).expect("it ends");
    assert_eq!(replica.missing(), Some(missing));
}

/// Records after a gap at the start are worth more than an empty log.
#[test]
fn a_copy_without_its_first_segment_is_no_copy() {
    let ClosedLog { disk, .. } = closed_log(Parity::Off);
    disk.remove_file(&file_name(1));
    let refused = repair_copy_on(&disk, false, true);
    assert!(matches!(refused, Err(RepairError::Impossible(_))), "{refused:?}");
}
