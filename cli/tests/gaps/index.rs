//! The index of streams in a directory that this version and the last release use in turn.

use std::path::Path;

use super::{KEPT_RECORDS, append_to, open, write_streams};
use crate::common::releases::released;
use crate::common::{Scratch, assert_code, bare, cairnlog, contents, feed, of_program, stdout_of};

/// Whether an index file has the format with checksums of records.
fn has_checksums(directory: &Path) -> bool {
    contents(directory).iter().any(|(_, bytes)| bytes.starts_with(b"CLir"))
}

#[test]
#[ignore = "needs the last release"]
fn the_last_release_reads_erases_and_rolls_back_an_indexed_log() {
    let released = &released();
    let scratch = Scratch::new();
    let directory = scratch.log();
    let assert_both_read = |expected: &str| {
        let mut read = cairnlog("read", &directory);
        read.args(["--stream", "kept"]);
        assert_eq!(stdout_of(&mut of_program(released, &read)), expected.as_bytes());
        assert_eq!(stdout_of(&mut read), expected.as_bytes());
    };
    let lines: Vec<String> = (0..KEPT_RECORDS).map(|number| format!("kept {number}\n")).collect();
    let kept = lines.concat();

    write_streams(&directory);
    let log = open(&directory);
    append_to(&log, "customer-17", &["private".to_owned()]);
    log.close().unwrap();
    assert!(has_checksums(&directory));
    assert_both_read(&kept);

    let mut erase = bare("stream erase customer-17 --confirm");
    stdout_of(&mut of_program(released, erase.arg("--dir").arg(&directory)));
    assert_both_read(&kept);

    let log = open(&directory);
    append_to(&log, "kept", &["stays".to_owned()]);
    let lsn = log.log().durable_lsn().to_string();
    append_to(&log, "kept", &["wrong".to_owned()]);
    log.close().unwrap();
    assert!(has_checksums(&directory));

    stdout_of(&mut of_program(released, cairnlog("rollback", &directory).args(["--to-lsn", &lsn])));
    assert_both_read(&format!("{kept}stays\n"));
    let mut append = cairnlog("append", &directory);
    append.args(["--stream", "kept"]);
    assert_code(&feed(&mut of_program(released, &append), b"right\n"), 0);
    assert_both_read(&format!("{kept}stays\nright\n"));
    open(&directory).close().unwrap();
    assert_both_read(&format!("{kept}stays\nright\n"));
}
