//! The readers of a directory, and what an unreadable block at its end means for them.

use cairnlog_engine::errors::{Fault, ReadError};
use cairnlog_engine::offline::{Salvaged, salvage_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{LogReader, Lsn, Verdict};
use cairnlog_format::segment::file_name;

use super::Error;
use super::fixture::{Content, Digest, FORMS, Form, copy, plain_log, stream_log, streams_of};
use crate::common::sim;
use crate::common::sweep::sweep;

#[test]
fn a_read_of_records() {
    for form in FORMS {
        let closed = plain_log(form);
        let read = |disk: &SimDisk| -> Result<_, Error> {
            let reader = LogReader::open_on(sim(disk))?;
            let forwards = Digest::of(reader.iter(..)?)?;
            Ok((reader.range(), forwards, Digest::of(reader.iter_rev(..)?)?))
        };
        sweep(&format!("read {form:?}"), || copy(&closed), read, |_, found| found);
    }
}

/// D4.
#[test]
fn a_read_of_streams() {
    for form in [Form::Bare, Form::Packed] {
        let closed = stream_log(form);
        sweep(&format!("read streams {form:?}"), || copy(&closed), streams_of, |_, found| found);
    }
}

#[test]
fn a_search_by_time() {
    for form in FORMS {
        let closed = plain_log(form);
        let records = LogReader::open_on(sim(&closed)).unwrap().iter(..).unwrap();
        let times: Vec<u64> = records.map(|record| record.unwrap().time_ms).collect();
        let last_ms = times[times.len() - 1];
        let search = |disk: &SimDisk| -> Result<_, Error> {
            let reader = LogReader::open_on(sim(disk))?;
            let mut found = Vec::new();
            for time_ms in [times[times.len() / 3], last_ms, last_ms + 1] {
                found.push(reader.truncated_at(reader.lsn_at_time(time_ms)?)?);
            }
            Ok(found)
        };
        sweep(&format!("search {form:?}"), || copy(&closed), search, |_, found| found);
    }
}

#[test]
fn a_verification() {
    let closed = plain_log(Form::Packed);
    let verify = |disk: &SimDisk| verify_on(disk, &mut |_, _| ());
    sweep("verify", || copy(&closed), verify, |_, report| report);
}

#[test]
fn a_salvage() {
    let damaged = plain_log(Form::Bare);
    damaged.flip_bit(&file_name(3), 8 * 20_000);
    let salvage = |disk: &SimDisk| -> Result<_, Error> {
        let mut digest = Digest::default();
        let mut lost = Vec::new();
        for found in salvage_on(disk, Lsn::FIRST)? {
            match found? {
                Salvaged::Record(record) => digest.add(&record),
                Salvaged::Lost(lsns) => lost.push(lsns),
            }
        }
        Ok((digest, lost))
    };
    sweep("salvage", || copy(&damaged), salvage, |_, found| found);
}

#[test]
fn a_lost_sector_is_not_the_end_of_the_log() {
    let disk = plain_log(Form::Bare);
    let whole = Content::of(&disk);
    disk.make_unreadable(&file_name(5), 4096..4097);
    let reader = LogReader::open_on(sim(&disk)).unwrap();
    let verdict = reader.verdict();
    assert!(matches!(verdict, Verdict::Damaged(damage) if damage.fault == Fault::Unreadable));
    assert!(reader.range().end < whole.lsns.end);

    let mut records: Vec<_> = reader.iter(..).unwrap().collect();
    assert!(matches!(records.pop(), Some(Err(ReadError::Io(_)))));
    assert!(!records.is_empty() && records.iter().all(Result::is_ok));
    assert!(reader.iter_rev(..).is_err());
    assert_eq!(reader.lsn_at_time(0).unwrap(), whole.lsns.start);
    reader.lsn_at_time(u64::MAX).expect_err("the record may be in the unreadable part");
}
