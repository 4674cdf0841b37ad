//! Foreign files in the log's directory, and directories that have the name of a log file.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnlog_engine::errors::OpenError;
use cairnlog_engine::offline::{inspect_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Log, LogReader};
use cairnlog_format::segment::file_name;

use super::fixture::{ACTIVE, Fixture, assert_same, config, files};

/// D14.
#[test]
fn foreign_files_are_reported_and_left_alone() {
    let fixture = Fixture::new(1);
    let names = ["notes.txt", "7.seg", "00000000000000000001.seg.bak", "superblock.old", "x.tmp"];
    for name in names {
        fixture.disk.write_file(name, b"foreign");
    }
    fixture.disk.plant_directory("folder");
    let report = fixture.opens_intact();
    let mut foreign = report.foreign;
    foreign.sort();
    let mut expected: Vec<String> = names.map(str::to_owned).into();
    expected.push("folder".to_owned());
    expected.sort();
    assert_eq!(foreign, expected);
    let mut verified = fixture.verify().foreign;
    verified.sort();
    assert_eq!(verified, expected);
    for name in names {
        assert_eq!(fixture.disk.read_file(name), b"foreign");
    }
}

#[test]
fn a_directory_of_another_program_is_refused() {
    let disk = SimDisk::new(1);
    disk.write_file("PG_VERSION", b"17");
    let error = Log::open_on(Arc::new(disk.clone()), config()).expect_err("not a log");
    assert!(matches!(&error, OpenError::NotALog { found, .. } if found == "PG_VERSION"), "{error}");
    assert_eq!(disk.files(), ["PG_VERSION"]);
    let _ = inspect_on(&disk, &mut |_| ControlFlow::Continue(()));
    assert!(verify_on(&disk, &mut |_, _| {}).is_err());
    assert_eq!(disk.files(), ["PG_VERSION"]);
}

#[test]
fn a_log_is_not_created_without_create() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.create = false;
    let error = Log::open_on(Arc::new(disk.clone()), config).expect_err("there is no log");
    assert!(matches!(error, OpenError::NotFound(_)), "{error:?}");
    assert!(LogReader::open_on(Arc::new(disk.clone())).is_err());
    assert!(disk.files().is_empty());
}

/// S5.
#[test]
fn a_directory_in_place_of_a_file() {
    let names = (1..=ACTIVE + 1).map(file_name).chain(["superblock".to_owned()]);
    for name in names {
        let fixture = Fixture::new(1);
        fixture.disk.plant_directory(&name);
        fixture.check_readers();
        let before = files(&fixture.disk);
        let error = fixture.open().expect_err("it is a directory");
        assert!(matches!(&error, OpenError::NotAFile(n) if *n == name), "{name}: {error:?}");
        assert_same(&before, &files(&fixture.disk));
    }
}

#[test]
fn a_directory_in_place_of_the_watermark() {
    let fixture = Fixture::new(1);
    fixture.disk.plant_directory("watermark");
    fixture.check_readers();
    let before = files(&fixture.disk);
    let error = fixture.open().expect_err("it is a directory");
    assert!(matches!(&error, OpenError::NotAFile(n) if n == "watermark"), "{error:?}");
    assert_same(&before, &files(&fixture.disk));
}
