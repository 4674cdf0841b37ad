//! A second checkpoint at one LSN replaces the first atomically.

use std::io::{self, Read, Write};

use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::{Log, Lsn};

use super::{newest_text, open, save_text};

/// A log with checkpoints at LSN 2 and 3.
fn with_checkpoints(disk: &SimDisk) -> Log {
    let (log, _) = open(disk).unwrap();
    for text in ["no tables", "tables 1 2"] {
        log.append(b"put").unwrap();
        log.checkpoint(log.durable_lsn(), save_text(text)).unwrap();
    }
    log
}

#[test]
fn the_second_checkpoint_at_an_lsn_replaces_the_first() {
    let disk = SimDisk::new(4);
    let log = with_checkpoints(&disk);
    let mut old = log.newest_checkpoint().unwrap().unwrap();
    // Backups rely on the later time, whatever the clock shows.
    disk.set_now_ms(5);
    log.checkpoint(Lsn::new(3), save_text("table 3")).unwrap();
    assert_eq!(newest_text(&log), Some((Lsn::new(3), "table 3".to_owned())));
    assert!(log.newest_checkpoint().unwrap().unwrap().time_ms() > old.time_ms());
    assert_eq!(log.checkpoints(), [Lsn::new(3), Lsn::new(2)]);

    let mut text = String::new();
    old.read_to_string(&mut text).unwrap();
    assert_eq!(text, "tables 1 2");

    let failing = |_: &mut dyn Write| Err(io::Error::other("error of the caller"));
    assert!(matches!(log.checkpoint(Lsn::new(3), failing), Err(ChangeError::NotTaken(_))));
    assert_eq!(newest_text(&log), Some((Lsn::new(3), "table 3".to_owned())));
}

#[test]
fn every_power_cut_leaves_the_first_or_the_second_checkpoint() {
    for operation in 1.. {
        let disk = SimDisk::new(4);
        let log = with_checkpoints(&disk);
        disk.cut_at(disk.operations() + operation);
        let is_taken = log.checkpoint(Lsn::new(3), save_text("table 3")).is_ok();
        let seeded = (0..20).map(|seed| disk.after(PowerCut::Seeded(seed)));
        for outcome in disk.every_outcome().take(100).chain(seeded) {
            let (lsn, text) = newest_text(&open(&outcome).unwrap().0).unwrap();
            assert_eq!(lsn, Lsn::new(3), "operation {operation}");
            let may_be_old = !is_taken && text == "tables 1 2";
            assert!(text == "table 3" || may_be_old, "operation {operation}: {text}");
        }
        if is_taken {
            assert!(operation > 4, "the cuts reached the write");
            return;
        }
    }
}
