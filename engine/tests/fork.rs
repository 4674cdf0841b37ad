//! Reading the discarded records of a truncation from its fork.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::offline::{ForkError, ForkReader};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Log, Lsn, Record};

use crate::common::{Model, config};

/// The parts of a record that a fork preserves.
#[derive(Debug, PartialEq, Eq)]
struct Stored {
    lsn: Lsn,
    epoch: Epoch,
    bytes: Vec<u8>,
}

impl Stored {
    fn of(record: &Record) -> Stored {
        Stored { lsn: record.lsn, epoch: record.epoch, bytes: record.to_vec() }
    }
}

fn discarded(disk: &SimDisk, lsn: Lsn, epoch: Epoch) -> Result<Vec<Stored>, ForkError> {
    let mut fork = ForkReader::open_on(disk, lsn, epoch)?;
    let mut records = Vec::new();
    while let Some(record) = fork.next_record()? {
        records.push(Stored::of(&record));
    }
    Ok(records)
}

fn in_log(log: &Log, from: Lsn) -> Vec<Stored> {
    let records = log.iter(from..).expect("it is in the log");
    records.map(|record| Stored::of(&record.expect("it is whole"))).collect()
}

#[test]
fn a_fork_contains_the_discarded_records() {
    let config = config();
    for part in 0..5 {
        let disk = SimDisk::new(part);
        let mut model = Model::default();
        let mut log = model.open(&disk, &config).expect("nothing fails");
        for _ in 0..2 {
            model.append_some(&log).expect("nothing fails");
            model.append_large(&log, 5).expect("nothing fails");
            model.append_some(&log).expect("nothing fails");
            model.close(log).expect("nothing fails");
            log = model.open(&disk, &config).expect("nothing fails");
        }
        model.sync(&log).expect("nothing fails");
        let lsn = Lsn::new(1 + (log.end_lsn().get() - 1) * part / 5);
        let expected = in_log(&log, lsn);
        assert!(!expected.is_empty());
        model.truncate(&log, lsn).expect("nothing fails").expect("there is a fork");
        let forks = ForkReader::list_on(&disk).expect("a directory");
        let [(forked, epoch)] = forks[..] else { panic!("{forks:?}") };
        assert_eq!(forked, lsn);
        assert_eq!(discarded(&disk, lsn, epoch).expect("it is whole"), expected);
        // P9: a flipped bit never yields a wrong record.
        let name = format!("{:020}-{:020}.fork", lsn.get(), epoch.get());
        for bit in (0..8 * disk.read_file(&name).len() as u64).step_by(7919) {
            disk.flip_bit(&name, bit);
            match discarded(&disk, lsn, epoch) {
                Ok(records) => assert_eq!(records, expected, "zeros behind a header"),
                Err(ForkError::Damaged { .. }) => {}
                Err(error) => panic!("{error}"),
            }
            disk.flip_bit(&name, bit);
        }
        let mut fork = ForkReader::open_on(&disk, lsn, epoch).expect("it is whole");
        fork.append_to(&log).expect("the log ends where the records began");
        let restored = in_log(&log, lsn).into_iter().map(|record| (record.lsn, record.bytes));
        let expected = expected.into_iter().map(|record| (record.lsn, record.bytes));
        assert!(restored.eq(expected), "with the epochs that begin between them");
        log.close().expect("it closes");
    }
}
