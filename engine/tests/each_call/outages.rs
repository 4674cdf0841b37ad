//! One file is unreadable for a while, and the rest of the disk works.

use cairnlog_engine::errors::OpenError;
use cairnlog_engine::replica::DirectoryReader;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_format::checkpoint::{Kind, file_name as checkpoint_name};
use cairnlog_format::segment::file_name;

use super::fixture::{Form, copy, plain_log};
use crate::common::sim;

const OUTAGE_MS: u64 = 5000;
/// The length of a copy of the superblock, and of a block of a consumer's file.
const COPY_BYTES: u64 = 4096;

fn begin_outage(disk: &SimDisk, name: &str) {
    disk.make_unreadable_for(name, 0..disk.read_file(name).len() as u64, OUTAGE_MS);
}

fn corrupt_last_batch(disk: &SimDisk) {
    let name = file_name(5);
    let end = disk.read_file(&name).iter().rposition(|byte| *byte == b'.').unwrap();
    disk.flip_bit(&name, 8 * end as u64);
}

#[test]
fn an_open_waits_for_the_watermark() {
    let disk = plain_log(Form::Bare);
    corrupt_last_batch(&disk);
    let before = disk.fingerprint();
    begin_outage(&disk, "watermark");
    assert!(matches!(Form::Bare.open(&disk), Err(OpenError::Damaged { .. })));
    assert_eq!(disk.fingerprint(), before);
}

#[test]
fn an_open_waits_for_a_checkpoint_after_the_end() {
    let disk = plain_log(Form::Bare);
    let log = Form::Bare.open(&disk).unwrap();
    log.append(b"the last record.").unwrap();
    let lsn = log.durable_lsn();
    log.checkpoint(lsn, |out| out.write_all(b"state")).unwrap();
    log.close().unwrap();
    disk.remove_file("watermark");
    corrupt_last_batch(&disk);

    let before = disk.fingerprint();
    begin_outage(&disk, &checkpoint_name(Kind::State, lsn));
    assert!(Form::Bare.open(&disk).is_err());
    assert!(matches!(Form::Bare.open(&disk), Err(OpenError::Damaged { .. })));
    assert_eq!(disk.fingerprint(), before);
}

/// A full disk can leave the second copy behind, although the change was acknowledged.
#[test]
fn an_open_keeps_the_newer_copy_of_the_superblock() {
    let disk = plain_log(Form::Bare);
    let older = disk.read_file("superblock");
    let log = Form::Bare.open(&disk).unwrap();
    log.set_cell(b"newer").unwrap();
    log.close().unwrap();
    let newer = disk.read_file("superblock");
    let middle = newer.len() / 2;
    disk.write_file("superblock", &[&newer[..middle], &older[middle..]].concat());

    disk.make_unreadable_for("superblock", 0..COPY_BYTES, OUTAGE_MS);
    let log = Form::Bare.open(&disk).or_else(|_| Form::Bare.open(&disk)).unwrap();
    assert_eq!(log.cell(), b"newer");
}

#[test]
fn a_backup_waits_for_the_newest_checkpoint() {
    let disk = plain_log(Form::Bare);
    let reader = DirectoryReader::open_on(sim(&disk)).unwrap();
    let lsns = reader.records().checkpoints().unwrap();
    let name = checkpoint_name(Kind::State, lsns[0]);
    begin_outage(&disk, &name);
    assert_eq!(reader.newest_checkpoint().unwrap().unwrap().lsn(), lsns[0]);

    disk.make_unreadable(&name, 0..1);
    assert_eq!(reader.newest_checkpoint().unwrap().unwrap().lsn(), lsns[1]);
}

#[test]
fn a_consumer_does_not_go_back() {
    let closed = plain_log(Form::Bare);
    let reader = LogReader::open_on(sim(&closed)).unwrap();
    let lsn = Lsn::new(reader.range().start.get() + 2);
    reader.consumer("worker").unwrap().commit(lsn).unwrap();
    let name = closed.files().into_iter().find(|name| name.ends_with(".consumer")).unwrap();

    for offset in [0, COPY_BYTES] {
        let disk = copy(&closed);
        let reader = LogReader::open_on(sim(&disk)).unwrap();
        disk.make_unreadable_for(&name, offset..offset + 1, 50);
        assert_eq!(reader.consumer("worker").unwrap().next_lsn(), lsn);
    }
}
