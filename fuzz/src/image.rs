//! A log whose files were damaged, truncated, swapped, removed or forged.
//!
//! Properties
//!  I1. `LogReader`, `verify` and `inspect` never panic or hang, and change no byte.
//!  I2. They return the same verdict as `open`.
//!  I3. If `open` refuses a directory, it changes no byte, except to restore a damaged copy of the
//!      superblock.
//!  I4. Unless checksums were forged, reads return the records that were appended, at their LSNs,
//!      without gaps.
//!  I5. If superblock and watermark are intact, all records below the watermark's `durable_lsn`
//!      exist, or `open` refuses.
//!  I6. After a successful `open` the log accepts a record, and still has it after the next open.
//!  I7. Planning a repair changes no byte. After a repair the log opens, and reports each lost
//!      record. An impossible repair returns an error.
//!
//! Bounds: [`EDITS_MAX`] edits of a log with a few small segments.

mod build;
mod edit;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use arbitrary::{Arbitrary, Unstructured};
use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::offline::{inspect_on, repair_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Log, LogReader, Lsn, LsnRange, RecoveryReport, Verdict};
use cairnlog_format::superblock::COPY_BYTES;

use self::build::{Image, image};
use self::edit::{Edit, Files};
use crate::model::config;

const EDITS_MAX: usize = 8;
/// Free disk space. A forged header may claim a segment of gigabytes, which a repair would write.
/// The space suffices for a segment of the default length, which a repair creates if none is left.
const FREE_BYTES: u64 = 96 << 20;
/// Number of records that are read one by one.
const READS_MAX: u64 = 40;

/// A log, and the damage to its files.
#[derive(Debug)]
pub struct Case {
    image: u8,
    edits: Vec<Edit>,
}

impl<'a> Arbitrary<'a> for Case {
    fn arbitrary(u: &mut Unstructured<'a>) -> arbitrary::Result<Case> {
        let image = u.arbitrary()?;
        let mut edits = Vec::new();
        while !u.is_empty() && edits.len() < EDITS_MAX {
            edits.push(u.arbitrary()?);
        }
        Ok(Case { image, edits })
    }
}

/// What the edits have left of an image. It decides which properties can be checked.
#[derive(Clone, Copy)]
struct Condition {
    /// Whether a structure has a correct checksum, but is not from the image.
    is_forged: bool,
    /// Whether superblock and watermark are unchanged.
    has_intact_roots: bool,
    /// Whether a directory has the name of a file.
    has_directories: bool,
}

/// Checks I1 to I7 on one damaged directory.
pub fn check(case: &Case) {
    let image = image(case.image);
    let mut files = Files::of(image);
    for edit in &case.edits {
        files.apply(edit);
    }
    let disk = SimDisk::new(1);
    files.write_to(&disk);
    disk.set_free_bytes(Some(FREE_BYTES));
    let condition = Condition {
        is_forged: image.is_forged(&files.bytes),
        has_intact_roots: files.are_roots_of(image),
        has_directories: files.has_directories(),
    };
    let before = contents(&disk);
    let for_readers = read_only(&disk, image, condition);
    assert_eq!(contents(&disk), before, "I1: reading changes no file");
    match Log::open_on(Arc::new(disk.clone()), config()) {
        Ok((log, report)) => {
            let verdict = for_readers.as_ref().map_or(&Verdict::Clean, |(verdict, _)| verdict);
            assert_eq!(verdict, &report.verdict, "I2");
            assert!(
                for_readers.is_some() || report.created,
                "I2: `open` finds a log, readers do not"
            );
            check_opened(&disk, log, &report, image, condition);
            let end = for_readers.map_or(report.end_lsn, |(_, end)| end);
            assert!(
                condition.is_forged || end == report.end_lsn,
                "I2: the log ends at {end} for readers, at {} after open",
                report.end_lsn
            );
        }
        Err(error) => {
            if let OpenError::Damaged { report, .. } = &error
                && let Some((verdict, _)) = for_readers
            {
                assert_eq!(report.verdict, verdict, "I2");
            }
            // If a directory has the name of a file that `open` creates, `open` fails halfway.
            if !(condition.has_directories && matches!(error, OpenError::Io(_))) {
                check_refused(&before, &contents(&disk), condition, &error);
            }
            check_repair(&disk, image, condition);
        }
    }
}

/// Checks I7. With forged structures or directories, the repaired log is not checked.
fn check_repair(disk: &SimDisk, image: &Image, condition: Condition) {
    let before = contents(disk);
    let planned = repair_on(disk, false);
    assert_eq!(contents(disk), before, "I7: planning changes no file");
    let Ok(report) = repair_on(disk, true) else { return };
    let steps = planned.map(|plan| plan.steps);
    assert!(steps.as_ref().is_ok_and(|s| *s == report.steps), "I7: {steps:?}, {:?}", report.steps);
    if condition.is_forged || condition.has_directories {
        return;
    }
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config())
        .unwrap_or_else(|error| panic!("I7: does not open after {:?}: {error}", report.steps));
    let mut next = log.first_lsn();
    while next < log.end_lsn() {
        match log.read(next) {
            Ok(record) => {
                assert!(image.model.record(next) == Some(record.bytes()), "I4");
                next = next.next();
            }
            Err(ReadError::Lost { range }) => {
                let is_reported = |lost: &LsnRange| lost.start <= next && next < lost.end;
                assert!(
                    report.lost().iter().any(is_reported),
                    "I7: {range:?} of {:?}",
                    report.steps
                );
                next = next.next();
            }
            Err(error) => panic!("I7: {error}"),
        }
    }
}

fn contents(disk: &SimDisk) -> BTreeMap<String, Vec<u8>> {
    disk.files().into_iter().map(|name| (name.clone(), disk.read_file(&name))).collect()
}

/// Runs everything that only reads. Returns the verdict and the end of the log for readers.
fn read_only(disk: &SimDisk, image: &Image, condition: Condition) -> Option<(Verdict, Lsn)> {
    let verified = verify_on(disk, &mut |_, _| {});
    let _ = inspect_on(disk, &mut |_| ControlFlow::Continue(()));
    let reader = match LogReader::open_on(Arc::new(disk.clone())) {
        Ok(reader) => reader,
        Err(_) => {
            assert!(verified.is_err(), "I2: `verify` finds a log, a reader does not");
            return None;
        }
    };
    if let Ok(report) = verified {
        assert_eq!(&report.verdict, reader.verdict(), "I2");
    }
    if let Ok(records) = reader.iter(..) {
        let records = records.filter(|record| !condition.is_forged || record.is_err());
        // Damage may end the iteration anywhere.
        let _ = image.model.check_records(reader.range().start, records);
    }
    let _ = reader.lsn_at_time(image.middle_ms);
    Some((reader.verdict().clone(), reader.range().end))
}

fn check_opened(
    disk: &SimDisk,
    log: Log,
    report: &RecoveryReport,
    image: &Image,
    condition: Condition,
) {
    let is_intact = condition.has_intact_roots && !condition.has_directories;
    let first = log.first_lsn();
    let end = log.end_lsn();
    if !condition.is_forged {
        assert!(
            end <= image.model.end_lsn(),
            "I4: the log ends at {end}, beyond the records appended"
        );
        assert!(
            !is_intact || end >= image.promised,
            "I5: the log ends at {end}, the watermark is at {}",
            image.promised
        );
        let _ = image.model.check_all(&log);
    }
    for lsn in (first.get()..end.get()).take(usize::try_from(READS_MAX).expect("few")) {
        if let Ok(record) = log.read(Lsn::new(lsn)) {
            assert_eq!(record.lsn, Lsn::new(lsn), "I4");
            assert!(
                condition.is_forged || image.model.record(record.lsn) == Some(record.bytes()),
                "I4"
            );
        }
    }
    let _ = log.lsn_at_time(image.middle_ms);
    let _ = log.next_sequence(1);
    let appended = log.append(b"after");
    let trimmed = log.trim(end);
    let closed = log.close();
    if condition.is_forged || !is_intact {
        return;
    }
    assert_eq!(appended.expect("I6: the log accepts a record"), report.end_lsn);
    assert!(trimmed.expect("durable records can be trimmed") <= end);
    closed.expect("I6: the log closes");
    let reopened = Log::open_on(Arc::new(disk.clone()), config());
    let (log, again) = reopened.unwrap_or_else(|error| panic!("I6: {error}"));
    assert_eq!((again.verdict, again.end_lsn), (Verdict::Clean, end.next()), "I6");
    assert_eq!(log.read(end).expect("I6: the record is still there").bytes(), b"after");
}

fn check_refused(
    before: &BTreeMap<String, Vec<u8>>,
    after: &BTreeMap<String, Vec<u8>>,
    condition: Condition,
    error: &OpenError,
) {
    for (name, bytes) in after {
        let was = before.get(name).unwrap_or_else(|| panic!("I3: created {name}: {error}"));
        let restored = name == "superblock" && (condition.is_forged || is_restored(was, bytes));
        assert!(bytes == was || restored, "I3: changed {name}: {error}");
    }
    assert_eq!(before.len(), after.len(), "I3: removed a file: {error}");
}

/// Whether the only change is that one copy of the superblock was rewritten from the other.
fn is_restored(before: &[u8], after: &[u8]) -> bool {
    let Some(copies) = after.get(..2 * COPY_BYTES) else { return false };
    let (copy, other) = copies.split_at(COPY_BYTES);
    let is_old_copy = before.chunks(COPY_BYTES).take(2).any(|before| before == copy);
    copy == other
        && is_old_copy
        && after.get(2 * COPY_BYTES..) == Some(before.get(2 * COPY_BYTES..).unwrap_or_default())
}
