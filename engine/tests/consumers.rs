//! Consumers: named readers whose positions the log keeps, in the same process and in others.

mod commits;
mod creation;

use std::io::{self, Read, Write};
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnlog_engine::offline::{Inspected, inspect_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{
    Config, ConsumerError, Log, LogReader, Lsn, RecordRef, StateLog, StateLogOptions, StateMachine,
};

const RECORD: [u8; 1000] = [7; 1000];

fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config
}

/// The number of records.
#[derive(Default)]
struct Count(u64);

impl StateMachine for Count {
    fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

/// Checkpoints after each segment, which trim.
fn counting(disk: &SimDisk) -> StateLog<Count> {
    let options = StateLogOptions::new().config(config()).checkpoint_every_bytes(64 << 10);
    options.open_on(Arc::new(disk.clone()), Count::default()).expect("nothing is damaged").0
}

fn reader(disk: &SimDisk) -> LogReader {
    LogReader::open_on(Arc::new(disk.clone())).expect("there is a log")
}

fn append(log: &StateLog<Count>, records: u64) {
    for _ in 0..records {
        log.append(&RECORD).expect("there is space");
    }
}

/// CONSUMER-1.
#[test]
fn a_trim_waits_for_consumers() {
    let disk = SimDisk::new(1);
    let log = counting(&disk);
    append(&log, 10);
    let mut mailer = reader(&disk).consumer("mailer").expect("it is new");
    assert_eq!((mailer.next_lsn(), mailer.missing()), (Lsn::FIRST, None));
    append(&log, 1000);
    assert_eq!(log.log().first_lsn(), Lsn::FIRST);

    // It reads in two halves, and is stopped in between.
    let mut records = reader(&disk).iter(mailer.next_lsn()..).expect("they are there");
    for _ in 0..500 {
        assert_eq!(records.next_record().expect("it is whole").expect("it is there").len(), 1000);
    }
    mailer.commit(records.next_lsn()).expect("there is space");
    append(&log, 300);
    let first = log.log().first_lsn();
    assert!(first > Lsn::new(400) && first <= Lsn::new(501), "{first}");
    assert_eq!(log.log().consumers().expect("it can be read")[0].next_lsn, Lsn::new(501));
    drop(mailer);
    let mailer = reader(&disk).consumer("mailer").expect("it is free again");
    assert_eq!((mailer.next_lsn(), mailer.missing()), (Lsn::new(501), None));

    // Without it the records go.
    let in_use = log.log().remove_consumer("mailer");
    assert!(matches!(in_use, Err(ConsumerError::InUse(_))), "{in_use:?}");
    drop(mailer);
    log.log().remove_consumer("mailer").expect("it is free");
    append(&log, 100);
    assert!(log.log().first_lsn() > Lsn::new(1000));
}

/// CONSUMER-2.
#[test]
fn a_late_consumer_learns_what_is_missing() {
    let disk = SimDisk::new(1);
    let log = counting(&disk);
    append(&log, 1000);
    let first = log.log().first_lsn();
    assert!(first > Lsn::new(500), "{first}");
    let late = reader(&disk).consumer("late").expect("it is new");
    assert_eq!((late.next_lsn(), late.missing()), (first, Some(Lsn::FIRST..first)));
    assert!(reader(&disk).iter(late.next_lsn()..).is_ok());
}

/// CONSUMER-1. Retention bounds what an absent consumer costs.
#[test]
fn retention_does_not_wait_for_consumers() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.retain_bytes = Some(256 << 10);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config).expect("an empty disk opens");
    drop(log.consumer("absent").expect("it is new"));
    for _ in 0..1000 {
        log.append(&RECORD).expect("there is space");
    }
    let absent = log.consumer("absent").expect("it is free");
    assert_eq!(absent.missing(), Some(Lsn::FIRST..log.first_lsn()));
    assert!(log.first_lsn() > Lsn::new(500));
}

/// CONSUMER-2.
#[test]
fn a_truncation_moves_consumers_back() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(disk), config()).expect("an empty disk opens");
    for _ in 0..100 {
        log.append(&RECORD).expect("there is space");
    }
    for (name, lsn) in [("behind", 20), ("ahead", 90)] {
        log.consumer(name).expect("it is new").commit(Lsn::new(lsn)).expect("there is space");
    }
    log.truncate(Lsn::new(50)).expect("the records are there");
    for _ in 0..100 {
        log.append(&RECORD).expect("there is space");
    }
    assert_eq!(log.consumer("behind").expect("it is free").next_lsn(), Lsn::new(20));
    let mut ahead = log.consumer("ahead").expect("it is free");
    assert_eq!(ahead.next_lsn(), Lsn::new(50));
    ahead.commit(Lsn::new(60)).expect("there is space");
    drop(ahead);
    assert_eq!(log.consumer("ahead").expect("it is free").next_lsn(), Lsn::new(60));
}

#[test]
fn a_commit_survives_a_power_cut() {
    for cut in 0..40 {
        let disk = SimDisk::new(1);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("it opens");
        log.append_batch(&[RECORD; 20]).expect("there is space");
        disk.cut_at(disk.operations() + 1 + cut);
        let mut committed = Lsn::FIRST;
        if let Ok(mut consumer) = log.consumer("mailer") {
            for lsn in 2..8 {
                match consumer.commit(Lsn::new(lsn)) {
                    Ok(()) => committed = Lsn::new(lsn),
                    Err(_) => break,
                }
            }
        }
        drop(log);
        disk.restart(cut);
        let (log, _) = Log::open_on(Arc::new(disk), config()).expect("it opens");
        let found = log.consumer("mailer").expect("it is free").next_lsn();
        assert!(found == committed || found == committed.next(), "cut {cut}: {found}");
    }
}

#[test]
fn names_are_checked_and_shown() {
    let disk = SimDisk::new(1);
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("an empty disk opens");
    for name in ["", "a\nb", &"x".repeat(1025)] {
        assert!(matches!(log.consumer(name), Err(ConsumerError::Name(_))), "{name:?}");
    }
    let _held = log.consumer("../é/..").expect("a name is no path");
    let twice = log.consumer("../é/..");
    assert!(matches!(twice, Err(ConsumerError::InUse(_))), "{twice:?}");
    let mut shown = Vec::new();
    let inspected = inspect_on(&disk, &mut |found| {
        if let Inspected::Consumer { content, .. } = found {
            shown.push(content.expect("it is whole").name);
        }
        ControlFlow::Continue(())
    });
    inspected.expect("it can be read");
    assert_eq!(shown, ["../é/.."]);
}

fn plain(disk: &SimDisk, records: u64) -> Log {
    let (log, _) = Log::open_on(Arc::new(disk.clone()), config()).expect("nothing is damaged");
    for _ in 0..records {
        log.append(&RECORD).expect("there is space");
    }
    log
}

/// CONSUMER-1. CONSUMER-2. Also for a consumer that was ahead of a cut, and after a second cut.
#[test]
fn trims_and_cuts_leave_what_a_consumer_needs() {
    let log = plain(&SimDisk::new(1), 900);
    log.consumer("ahead").expect("it is new").commit(Lsn::new(900)).expect("there is space");
    log.consumer("behind").expect("it is new").commit(Lsn::new(500)).expect("there is space");
    log.trim(Lsn::new(400)).expect("the records are there");
    for lsn in [800, 790] {
        log.truncate(Lsn::new(lsn)).expect("the records are there");
        for _ in 0..900 {
            log.append(&RECORD).expect("there is space");
        }
    }
    log.trim(Lsn::new(1500)).expect("the records are there");
    for (name, next) in [("ahead", 790), ("behind", 500)] {
        let consumer = log.consumer(name).expect("it is free");
        assert_eq!((consumer.next_lsn(), consumer.missing()), (Lsn::new(next), None), "{name}");
    }
}

#[test]
fn a_reader_from_before_a_trim_learns_what_is_missing() {
    let disk = SimDisk::new(1);
    let log = plain(&disk, 900);
    let old = reader(&disk);
    let first = log.trim(Lsn::new(400)).expect("the records are there");
    let mailer = old.consumer("mailer").expect("it is new");
    assert_eq!((mailer.next_lsn(), mailer.missing()), (first, Some(Lsn::FIRST..first)));
}

#[test]
fn damage_is_reported_and_removed() {
    let disk = SimDisk::new(1);
    let log = plain(&disk, 500);
    let mut mailer = log.consumer("mailer").expect("it is new");
    mailer.commit(log.durable_lsn()).expect("there is space");
    mailer.commit(log.durable_lsn()).expect("there is space");
    drop(mailer);
    let next_lsn = log.consumer("mailer").expect("it is free").next_lsn();
    assert_eq!(next_lsn, log.end_lsn());
    let name = disk.files().into_iter().find(|name| name.ends_with(".consumer"));
    let name = name.expect("its position has a file");
    for block in 0..2 {
        disk.flip_bit(&name, 8 * (4096 * block + 100));
    }
    assert!(matches!(log.consumer("mailer"), Err(ConsumerError::Damaged { .. })));
    assert!(matches!(log.consumers(), Err(ConsumerError::Damaged { .. })));
    assert_eq!(log.trim(Lsn::new(400)).expect("it waits"), Lsn::FIRST);
    log.remove_consumer("mailer").expect("it is free");
    assert!(log.trim(Lsn::new(400)).expect("nothing waits") > Lsn::FIRST);
}

/// Two processes that start the same consumer: one of them gets it.
#[test]
fn one_of_two_creators_wins() {
    let disk = SimDisk::new(1);
    let log = plain(&disk, 1);
    for round in 0..100 {
        let name = format!("consumer {round}");
        let open = || log.consumer(&name);
        let held = std::thread::scope(|scope| {
            let threads = [scope.spawn(open), scope.spawn(open)];
            threads.map(|thread| thread.join().expect("no panic"))
        });
        let failed: Vec<_> = held.iter().filter_map(|held| held.as_ref().err()).collect();
        assert!(matches!(failed[..], [ConsumerError::InUse(_)]), "{failed:?}");
    }
}
