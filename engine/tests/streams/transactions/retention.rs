//! The retention of streams and of the log, with open and aborted records.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::TransactionFault;
use cairnlog_engine::streams::{KeyOptions, OptionsChange, StreamAppend, StreamSettings};

use super::fixture::{Leader, Writer, records};
use crate::common::config_of;
use crate::streams::{create, open};

/// SPARING-1.
#[test]
fn retention_waits_for_a_transaction_and_its_readers() {
    let limits = StreamSettings::default;
    for settings in [limits().retain_seconds(5), limits().retain_bytes(1000)] {
        let leader = Leader::new();
        let x = leader.start("x");
        let long = || StreamAppend::to("s").record(&[b'l'; 2000]);
        leader.run([StreamAppend::to("s").setting(settings), records("s", "a"), x.send("s", "b")]);
        leader.run([long(), x.send("s", "c"), long(), long()]);
        leader.pass_ms(90_000);
        assert_eq!([leader.stable_text("s"), leader.text("s")], ["", "blcll"]);

        leader.run([x.commit()]);
        leader.pass_ms(59_000);
        assert_eq!(leader.stable_text("s"), "blcll|");
        leader.pass_ms(1000);
        assert!(leader.info("s").sequences.start > 3);
    }
}

/// ENDING-6.
#[test]
fn a_trim_of_open_records_aborts_their_transaction() {
    let leader = Leader::new();
    let [x, y] = ["x", "y"].map(|id| leader.start(id));
    leader.run([x.send("s", "a"), y.send("s", "b"), x.send("s", "c"), x.send("t", "d")]);
    leader.run([StreamAppend::to("s").trimming(1)]);
    assert_eq!(leader.fault(x.commit()), TransactionFault::Aborted);
    leader.pass_ms(1000);
    leader.run([y.commit()]);
    assert_eq!([leader.stable_text("s"), leader.stable_text("t")], ["b||", "|"]);
}

/// ENDING-6.
#[test]
fn a_full_disk_aborts_the_transaction_that_holds_up_retention() {
    let leader = Leader::with(config_of(1 << 20));
    let x = leader.start("x");
    let settings = StreamSettings::default().retain_bytes(1000);
    leader.run([StreamAppend::to("s").setting(settings), x.send("s", "a"), x.send("t", "b")]);
    leader.node.disk.set_free_bytes(Some(0));
    for bytes in [16_000, 1] {
        while leader.attempt(StreamAppend::to("s").record(&vec![7_u8; bytes])).is_ok() {}
    }
    for _ in 0..3 {
        leader.pass_ms(5000);
    }
    assert!(leader.info("s").sequences.start > 0);
    assert_eq!(leader.fault(x.commit()), TransactionFault::Aborted);
    assert_eq!(leader.stable_text("t"), "|");
}

/// ENDING-6.
#[test]
fn a_transaction_cannot_commit_after_the_log_has_dropped_its_records() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["s", "t"]);
    let x = log.start("x");
    log.run([x.send("s", "a")]);
    let first_lsn = log.info("s").unwrap().last_lsn;
    for _ in 0..12 {
        log.append("t", &[[7_u8; 16_000]]).unwrap();
        log.checkpoint().unwrap();
    }
    log.run([x.send("s", "b")]);
    assert!(log.log().trim(log.info("s").unwrap().last_lsn).unwrap() > first_lsn);
    assert_eq!(log.fault(x.commit()), TransactionFault::Aborted);
    disk.pass_ms(1000);
    // Without threads, an append runs the scan.
    log.run([records("t", "z")]);
    assert_eq!(log.text("s"), "|");
}

#[test]
fn a_size_limit_holds_while_transactions_abort() {
    // The size of a stream that ever had the option `keys` is measured by reading it.
    for keys in [None, Some(KeyOptions::default())] {
        let leader = Leader::new();
        let x = leader.start("x");
        let part = || StreamAppend::to("s");
        leader.run([
            part().setting(StreamSettings::default().retain_bytes(2000)),
            part().configuring(OptionsChange::default().keys(keys)),
            part().configuring(OptionsChange::default().keys(None)),
        ]);
        for _ in 0..120 {
            let trims = leader.scan_after(1000);
            leader.run([part().record(&[b'a'; 100]), x.begin(), x.send("s", "b"), x.abort()]);
            leader.apply(&trims);
        }
        let kept = leader.text("s").matches('a').count();
        assert!((10..=45).contains(&kept), "{kept} records with {keys:?}");
    }
}

#[test]
fn the_holes_that_the_log_has_dropped_leave_the_table() {
    let disk = SimDisk::new(1);
    let log = open(&disk);
    create(&log, &["s", "t"]);
    let x = log.start("x");
    for _ in 0..2200 {
        log.run([x.send("s", "a"), records("s", "b")]);
    }
    log.run([x.abort()]);
    let checkpoint_bytes = || {
        log.append("t", &[[7_u8; 16_000]]).unwrap();
        log.checkpoint().unwrap();
        let mut checkpoint = log.log().newest_checkpoint().unwrap().unwrap();
        std::io::copy(&mut checkpoint, &mut std::io::sink()).unwrap()
    };
    for _ in 0..6 {
        assert!(checkpoint_bytes() > 4400);
    }
    log.run([records("s", "c")]);
    log.log().trim(log.info("s").unwrap().last_lsn).unwrap();
    disk.pass_ms(61_000);
    assert!(checkpoint_bytes() < 2000);
    assert_eq!(log.text("s"), "c");
}
