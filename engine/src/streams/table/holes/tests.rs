//! Tests of how the table applies, rolls back and saves holes.

use std::iter::{once, repeat_n};
use std::ops::Range;

use super::*;
use crate::streams::operation::{Branch, Operation};
use crate::streams::{KeyOptions, OptionsChange, StreamSettings};

const ID: Lsn = Lsn::FIRST;

fn apply(table: &mut StreamTable, operation: Operation) -> Lsn {
    let lsn = table.end_lsn();
    table.apply_operation(lsn, &Operation::decode(&operation.encode()).expect("it was encoded"));
    table.advance(lsn.next());
    lsn
}

fn create(name: &str, branch: Option<Branch>) -> Operation {
    let settings = StreamSettings::default();
    Operation::Create { stream: name.to_owned(), time_ms: 0, settings, branch }
}

/// The stream `a` has 100 records of 10 bytes, from LSN 2 on.
fn table() -> StreamTable {
    let mut table = StreamTable::new(ID);
    apply(&mut table, create("a", None));
    table.apply_records(0, Lsn::new(2), 0, repeat_n(10, 100));
    table.advance(Lsn::new(102));
    table
}

fn hole(sequences: Range<u64>) -> Holes {
    once(sequences).collect()
}

fn removing(sequences: Range<u64>) -> Remove {
    let ranges = hole(sequences);
    Remove { bytes: 10 * ranges.count(), ranges, ..Remove::new("a", ID) }
}

fn remove(table: &mut StreamTable, remove: Remove) -> Lsn {
    apply(table, Operation::Remove(remove))
}

fn trim(table: &mut StreamTable, first_sequence: u64) -> Lsn {
    apply(table, Operation::Trim { stream: "a".to_owned(), first_sequence, first_lsn: 0 })
}

#[test]
fn a_remove_is_a_line_of_json_of_limited_length() {
    let text = br#"{"operation":"remove","stream":"a","id":1,"ranges":[3,2],"bytes":20,"first_lsn":1,"cleaned":9,"dated":"set"}"#;
    let last = Remove {
        first_lsn: Some(ID),
        cleaned: Some(9),
        dated: Some(Dating::Set),
        ..removing(3..5)
    };
    assert_eq!(Operation::Remove(last).encode(), text);

    let all: Holes = (0..20_000).map(|number| 12 * number..12 * number + 10).collect();
    let longest = Remove {
        bytes: u64::MAX,
        first_lsn: Some(Lsn::MAX),
        cleaned: Some(u64::MAX),
        dated: Some(Dating::Clear),
        ..Remove::new(&"\"".repeat(1024), Lsn::MAX)
    };
    let mut taken = Holes::default();
    while taken.span() != all.span() {
        let part = longest.clone().with_ranges(&all, taken.span().end, usize::MAX);
        taken = taken.union(&part.ranges);
        assert!(Operation::Remove(part).encode().len() <= 32 << 10);
    }
    assert_eq!(taken, all);
}

/// REMOVE-1.
#[test]
fn a_remove_is_clipped() {
    let mut table = table();
    remove(&mut table, Remove { id: Lsn::new(7), ..removing(0..50) });
    assert_eq!(table.at(0).revision(), Lsn::NONE, "it was meant for another stream");

    let branch = Branch { source_id: ID, next_sequence: 50, last_lsn: ID, copied_bytes: 0 };
    let id = apply(&mut table, create("b", Some(branch)));
    remove(&mut table, Remove { ranges: hole(0..9), ..Remove::new("b", id) });
    assert!(table.at(1).holes().is_empty());

    trim(&mut table, 10);
    let beyond = Remove { cleaned: Some(200), first_lsn: Some(Lsn::MAX), ..removing(0..200) };
    let lsn = remove(&mut table, beyond);
    let stream = table.at(0);
    assert_eq!((stream.holes(), stream.kept_records(), stream.bytes), (&hole(10..99), 1, 10));
    assert_eq!(stream.cleaned(), Some(PassPoint { sequence: 100, lsn }));
    assert_eq!((stream.first_lsn, stream.revision()), (stream.last_lsn, lsn));
}

/// REMOVE-2.
#[test]
fn a_remove_releases_the_front_of_the_log_but_no_offset() {
    let mut table = table();
    let lsn = remove(&mut table, Remove { first_lsn: Some(Lsn::new(52)), ..removing(0..50) });
    assert_eq!((table.first_needed_lsn(), table.removal_lsn()), (Lsn::new(52), lsn));
    assert_eq!(table.at(0).sequences(), 0..100);
}

/// REMOVE-3.
#[test]
fn a_trim_drops_holes_and_divides_by_kept_records() {
    let mut table = table();
    remove(&mut table, removing(10..90));
    trim(&mut table, 80);
    assert_eq!((table.at(0).holes(), table.at(0).bytes), (&hole(80..90), 100));
    trim(&mut table, 95);
    assert_eq!((table.at(0).kept_records(), table.at(0).bytes, table.hole_bytes()), (5, 50, 0));
}

#[test]
fn an_accepted_loss_makes_the_cleaner_begin_again() {
    let mut table = table();
    let lsn =
        remove(&mut table, Remove { cleaned: Some(9), dated: Some(Dating::Set), ..removing(0..5) });
    table.apply_loss(lsn.next()..lsn.plus(2));
    remove(&mut table, Remove { first_lsn: Some(Lsn::new(52)), ..removing(40..50) });
    assert_eq!(table.at(0).first_lsn, Lsn::new(2), "the records from 5 on are still kept");
    assert_eq!(table.at(0).dated(), Some(PassPoint { sequence: 9, lsn }));

    apply(&mut table, Operation::AcceptLoss { end_lsn: u64::MAX });
    let stream = table.at(0);
    assert_eq!((stream.cleaned(), stream.dated(), stream.kept_records()), (None, None, 85));
}

#[test]
fn earlier_holes_stay_available_until_the_commit() {
    let mut table = table();
    let first_lsn = remove(&mut table, removing(0..5));
    let second_lsn = remove(&mut table, removing(5..9));
    let trim_lsn = trim(&mut table, 7);
    let delete_lsn = apply(&mut table, Operation::delete("a"));
    let holes_before = |lsn| table.removed_before(ID, lsn).map(|removed| removed.holes);
    let found = [first_lsn, second_lsn, trim_lsn, delete_lsn].map(holes_before);
    assert_eq!(found, [0..0, 0..5, 0..9, 7..9].map(|range| Some(hole(range))));
    assert_eq!(holes_before(delete_lsn.next()), None);
}

#[test]
fn a_settled_deletion_frees_the_holes_but_not_those_of_a_save() {
    let mut table = table();
    remove(&mut table, removing(0..5));
    table.begin_saving();
    let mut saved = table.save_head(ID).unwrap();
    let lsn = apply(&mut table, Operation::delete("a"));
    table.settle(lsn);
    assert_eq!(table.streams[0].holes(), &hole(0..5), "a rollback needs them");
    table.settle(lsn.next());
    assert!(table.streams[0].holes().is_empty());

    saved.extend(table.save_chunk(u32::MAX, usize::MAX).unwrap().bytes);
    let loaded = StreamTable::read(&mut saved.as_slice()).unwrap().unwrap();
    assert_eq!(loaded.at(0).holes(), &hole(0..5));
}

#[cfg(not(shuttle))]
#[test]
fn a_former_leader_hides_the_holes_that_it_has_not_committed() {
    use std::sync::Arc;

    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::StreamLog;

    let config = Config::with_segment_bytes(1 << 20);
    let log = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
    log.create("a", StreamSettings::default()).unwrap();
    log.append("a", &["of the new leader"; 200]).unwrap();
    let mut replaced = table();
    replaced.settle(replaced.end_lsn());
    remove(&mut replaced, removing(0..5));

    let streams = &log.replica_streams().streams;
    streams.lock().step_down();
    std::mem::swap(&mut streams.lock().table, &mut replaced);
    let removed = streams.committed_removed(ID).unwrap();
    streams.lock().table = replaced;
    assert!(removed.holes.is_empty());
}

#[test]
fn the_option_begins_a_revision() {
    let mut configured = table();
    let options = OptionsChange::default().keys(KeyOptions::default());
    let lsn = apply(&mut configured, Operation::Configure { stream: "a".to_owned(), options });
    assert!(configured.at(0).has_time_limits());
    assert_eq!(configured.at(0).revision(), lsn);
}

/// ENCODING-1.
#[test]
fn saved_holes_are_checked() {
    let mut table = table();
    remove(&mut table, removing(3..5));
    let saved = table.into_saved(ID);
    let mut rest = saved.as_slice();
    StreamTable::skip(&mut rest).unwrap();
    assert!(rest.is_empty());

    let start = saved.len() - 18;
    assert_eq!(saved[start..start + 10], [2, 0, 0, 0, 0, 0, 0, 0, 3, 2]);
    for (offset, byte) in [(7, 0xff), (8, 99), (9, 0), (9, 0x80)] {
        let mut changed = saved.clone();
        changed[start + offset] = byte;
        StreamTable::read(&mut changed.as_slice()).unwrap_err();
    }
}

#[test]
#[ignore = "slow"]
fn a_checkpoint_with_32_mib_of_holes_loads() {
    // Long runs have long varints, so that fewer ranges are needed.
    const RUN: u64 = 1 << 35;
    let holes: Holes = (1..2_800_000).map(|n| 2 * n * RUN..(2 * n + 1) * RUN).collect();
    assert!(holes.encoded_bytes() > 32 << 20);
    let mut table = table();
    table.at_mut(0).next_sequence = holes.span().end + 1;
    table.at_mut(0).revise(ID).holes = holes.clone();

    let loaded = StreamTable::read(&mut table.into_saved(ID).as_slice()).unwrap().unwrap();
    assert_eq!(loaded.hole_bytes(), holes.encoded_bytes());
    assert_eq!(loaded.at(0).holes().span(), holes.span());
    assert_eq!(loaded.at(0).holes().count(), holes.count());
}
