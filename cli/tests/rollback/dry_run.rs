//! A dry run refuses what the rollback would, and says what the rollback cannot bring back.

use std::path::Path;

use cairnlog_engine::streams::{
    KeyOptions, NewRecord, OptionsChange, StreamAppend, StreamLog, StreamSettings,
};
use cairnlog_engine::{Config, Lsn};

use super::refusal;
use crate::common::{Scratch, assert_code, cairnlog};

/// Gives each key a value. Eight values fill a segment.
fn update(log: &StreamLog, keys: &[&str]) {
    for key in keys {
        let record = NewRecord::new(&[7; 7000]).key(*key);
        log.append_all(&[StreamAppend::to("prices").whole(record)]).unwrap();
    }
}

/// A log that has dropped the segment in which two keys had their last values at the returned LSN.
/// The record before that LSN precedes all checkpoints.
fn with_dropped_values(directory: &Path) -> Lsn {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.compact = Some(false);
    let log = StreamLog::open(directory, config).unwrap();
    let keys = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    let create = StreamAppend::to("prices").creating(StreamSettings::default());
    log.append_all(&[create.configuring(keys)]).unwrap();
    update(&log, &["quiet", "calm"]);
    update(&log, &["busy"; 19]);
    log.clean("prices").unwrap();
    log.checkpoint().unwrap();
    let lsn = log.log().end_lsn();
    update(&log, &["quiet", "calm", "busy"]);
    log.clean("prices").unwrap();
    log.checkpoint().unwrap();
    log.log().trim(Lsn::new(lsn.get() - 4)).unwrap();
    assert!(log.log().first_lsn() > Lsn::new(5));
    log.close().unwrap();
    lsn
}

#[test]
fn a_dry_run_refuses_a_point_before_the_oldest_checkpoint() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let lsn = (with_dropped_values(log).get() - 1).to_string();
    let said = refusal(log, &["--to-lsn", &lsn, "--dry-run"]);
    assert!(said.contains("without an earlier checkpoint"), "{said}");
    assert_eq!(said, refusal(log, &["--to-lsn", &lsn]));
}

#[test]
fn a_dry_run_counts_the_last_values_that_are_gone() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let lsn = with_dropped_values(log).to_string();
    for flags in [&["--dry-run"][..], &[]] {
        let output = cairnlog("rollback", log).args(["--to-lsn", &lsn]).args(flags).output();
        let output = output.unwrap();
        assert_code(&output, 0);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(said.contains("2 of \"prices\"") && said.contains("last values"), "{said}");
    }
}
