//! A repair gives up only what is corrupt, or what the disk has lost for good (REPAIR-4).

use std::io;

use cairnlog_engine::offline::{RepairError, RepairStep, repair_on};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_format::checkpoint::{Kind, file_name as checkpoint_name};
use cairnlog_format::segment::file_name;

use super::fixture::{Content, FORMS, Form, copy, plain_log, stream_log, streams_of};
use crate::common::hooked::{Call, HookedDisk, Hooks};
use crate::common::sweep::sweep;

/// The first original that was kept of a file has the bytes that it had before.
fn keeps_originals(before: &SimDisk, after: &SimDisk) -> bool {
    let is_true_copy = |kept: &String| match kept.strip_suffix(".replaced-1") {
        Some(name) => after.read_file(kept) == before.read_file(name),
        None => true,
    };
    after.files().iter().all(is_true_copy)
}

fn sweep_repair(name: &str, damaged: &SimDisk) {
    let repair = |disk: &SimDisk| repair_on(disk, true);
    sweep(
        name,
        || copy(damaged),
        repair,
        |disk, report| {
            assert_eq!(report.unreadable, []);
            (Content::of(disk), keeps_originals(damaged, disk))
        },
    );
}

/// D4.
#[test]
fn an_intact_log_is_not_changed() {
    for form in FORMS {
        let intact = plain_log(form);
        let repair = |disk: &SimDisk| repair_on(disk, true);
        let outcome = |disk: &SimDisk, report| (report, disk.fingerprint());
        sweep(&format!("repair intact {form:?}"), || copy(&intact), repair, outcome);
    }
}

#[test]
fn corrupt_segments() {
    for form in FORMS {
        let damaged = plain_log(form);
        damaged.flip_bit(&file_name(3), 8 * 5000);
        damaged.flip_bit(&file_name(5), 8 * 5000);
        sweep_repair(&format!("repair segments {form:?}"), &damaged);
    }
}

/// Parity rebuilds too little, so the repair writes an interim file.
#[test]
fn more_corruption_than_parity() {
    let damaged = plain_log(Form::WithParity);
    for offset in (5000..50_000).step_by(8192) {
        damaged.flip_bit(&file_name(3), 8 * offset);
    }
    sweep_repair("repair beyond parity", &damaged);
}

#[test]
fn corrupt_metadata() {
    let damaged = plain_log(Form::Bare);
    let older = Form::Bare.open(&copy(&damaged)).unwrap().checkpoints()[1];
    damaged.write_file(&checkpoint_name(Kind::State, older), &[7; 8192]);
    damaged.write_file("superblock", &[7; 8192]);
    sweep_repair("repair metadata", &damaged);
}

#[test]
fn streams_outlast_a_repair() {
    let intact = stream_log(Form::Packed);
    let repair = |disk: &SimDisk| repair_on(disk, true);
    sweep(
        "repair streams",
        || copy(&intact),
        repair,
        |disk, report| (report, streams_of(disk).unwrap()),
    );
}

fn without_space(disk: SimDisk) -> SimDisk {
    disk.set_free_bytes(Some(0));
    disk.report_space();
    disk
}

/// The segment is changed in place.
#[test]
fn on_a_full_disk() {
    let damaged = plain_log(Form::Bare);
    damaged.flip_bit(&file_name(3), 8 * 5000);
    let damaged = without_space(damaged);
    assert!(!repair_on(&damaged, false).unwrap().keeps_originals);
    sweep_repair("repair full", &damaged);
}

/// There is space for the new file of 64 KiB and the margin, but not for a copy of the old one.
#[test]
fn a_hard_link_needs_no_space() {
    let damaged = plain_log(Form::Bare);
    damaged.flip_bit(&file_name(3), 8 * 5000);
    damaged.set_free_bytes(Some(160 << 10));
    damaged.report_space();
    let before = damaged.fingerprint();
    assert!(repair_on(&damaged, false).unwrap().keeps_originals);
    assert_eq!(damaged.fingerprint(), before);

    let disk = copy(&damaged);
    disk.set_free_bytes(Some(160 << 10));
    disk.report_space();
    let report = repair_on(&disk, true).unwrap();
    assert_eq!(disk.read_file(&report.kept[0]), damaged.read_file(&file_name(3)));

    // The simulated disk counts a link as a rename.
    damaged.fail_nth(OperationKind::Rename, 1, io::ErrorKind::Unsupported);
    let report = repair_on(&damaged, true).unwrap();
    assert!(report.is_done && !report.keeps_originals, "{report:?}");
}

#[test]
fn a_short_outage_costs_nothing() {
    let disk = plain_log(Form::Bare);
    let before = disk.fingerprint();
    disk.make_unreadable_for(&file_name(5), 0..64 << 10, 5000);
    assert_eq!(repair_on(&disk, true).unwrap().steps, []);
    assert_eq!(disk.fingerprint(), before);
}

#[test]
fn lost_sectors_are_repaired_and_named() {
    let disk = plain_log(Form::Bare);
    let original = disk.read_file(&file_name(3));
    disk.make_unreadable(&file_name(3), 5120..6144);
    let plan = repair_on(&disk, false).unwrap();
    let report = repair_on(&disk, true).unwrap();
    assert_eq!((&plan.steps, &plan.unreadable), (&report.steps, &report.unreadable));
    let [unreadable] = &report.unreadable[..] else { panic!("{report:?}") };
    assert_eq!((&unreadable.name, &unreadable.offsets), (&file_name(3), &(5120..6144)));
    assert!(matches!(report.steps[..], [RepairStep::GiveUp { segment: 3, .. }]), "{report:?}");
    assert_eq!(Content::of(&disk).lost, report.lost());
    // If the disk recovers, the records are still there.
    assert_eq!(disk.read_file(&report.kept[0]), original);
}

#[test]
fn an_unreadable_file_is_never_destroyed() {
    let disk = plain_log(Form::Bare);
    disk.make_unreadable(&file_name(3), 0..64 << 10);
    disk.write_file("fork.reserve", &[0; 160 << 10]);
    let disk = without_space(disk);
    let before = disk.fingerprint();
    let error = repair_on(&disk, true).unwrap_err();
    assert!(matches!(error, RepairError::Impossible(_)), "{error}");
    assert_eq!(disk.fingerprint(), before);
}

/// A [`HookedDisk`] has no hard links.
#[derive(Debug, Default)]
struct NoLinks;

impl Hooks for NoLinks {}

#[test]
fn without_hard_links() {
    let damaged = plain_log(Form::Bare);
    damaged.flip_bit(&file_name(3), 8 * 5000);
    let repair = |disk: &SimDisk| repair_on(&HookedDisk::<NoLinks>::new(disk), true);
    let outcome = |disk: &SimDisk, _| (Content::of(disk), keeps_originals(&damaged, disk));
    sweep("repair without links", || copy(&damaged), repair, outcome);

    // The last segment is not full, and a repair needs none of its last blocks.
    let mut original = damaged.read_file(&file_name(5));
    damaged.make_unreadable(&file_name(5), 4096..8192);
    damaged.make_unreadable(&file_name(5), 57_344..57_345);
    let report = repair(&damaged).unwrap();
    assert_eq!(report.unreadable.len(), 2, "{report:?}");
    original[4096..8192].fill(0);
    assert_eq!(damaged.read_file(&format!("{}.replaced-1", file_name(5))), original);
}

/// The device cannot open any file of parity.
#[derive(Debug, Default)]
struct LostParity;

impl Hooks for LostParity {
    fn before(&self, call: Call<'_>) -> io::Result<()> {
        match call {
            // EIO, or its equivalent on Windows.
            Call::Open(name) if name.ends_with(".parity") => {
                Err(io::Error::from_raw_os_error(if cfg!(windows) { 1117 } else { 5 }))
            }
            _ => Ok(()),
        }
    }
}

#[test]
fn a_file_that_cannot_be_opened_is_lost_too() {
    let disk = plain_log(Form::WithParity);
    disk.flip_bit(&file_name(5), 8 * 5000);
    let report = repair_on(&HookedDisk::<LostParity>::new(&disk), true).unwrap();
    assert!(!report.unreadable.is_empty());
    assert!(report.unreadable.iter().all(|range| range.name.ends_with(".parity")));
    assert_eq!(Content::of(&disk).lost, report.lost());
}
