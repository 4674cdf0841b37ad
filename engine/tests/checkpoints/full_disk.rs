//! A `StateLog` on a disk that is too small for its records: it frees the disk, and keeps a state
//! that survives power cuts and a damaged checkpoint.

use std::io::{self, Read, Write};
use std::sync::Arc;

use cairnlog_engine::errors::{AppendError, StateError};
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Lsn, RecordRef, StateLog, StateLogOptions, StateMachine};
use cairnlog_format::checkpoint::{Kind, file_name};

use super::config;

const RECORD: [u8; 9000] = [7; 9000];
/// Four segments, the reserve, and some checkpoints.
const DISK_BYTES: u64 = 340 << 10;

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

fn small_disk(bytes: u64) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.set_free_bytes(Some(bytes));
    disk
}

fn options() -> StateLogOptions {
    StateLogOptions::new().config(config())
}

fn open(disk: &SimDisk, options: StateLogOptions) -> StateLog<Count> {
    options.open_on(Arc::new(disk.clone()), Count::default()).expect("the log is intact").0
}

fn count(store: &StateLog<Count>) -> u64 {
    store.read(|count| count.0)
}

/// Appends until the disk is full.
fn fill(store: &StateLog<Count>) {
    let error = (0..1000).find_map(|_| store.append(&RECORD).err());
    assert!(matches!(error, Some(StateError::Append(AppendError::Full(_)))), "{error:?}");
}

/// A disk that a log without checkpoints has filled to the last byte, and its number of records.
fn full_disk() -> (SimDisk, u64) {
    let disk = small_disk(DISK_BYTES);
    let store = open(&disk, options().trim(false));
    fill(&store);
    let records = count(&store);
    store.close().expect("all records are durable");
    disk.set_free_bytes(Some(0));
    (disk, records)
}

/// STATE-5. The longest records leave no space for a second one in their segment.
#[test]
fn appends_continue_on_a_small_disk() {
    for record_bytes in [3000, 45_000] {
        let disk = small_disk(DISK_BYTES);
        let store = open(&disk, options());
        let records = 3 * DISK_BYTES / record_bytes;
        let record = vec![7; usize::try_from(record_bytes).expect("it is small")];
        for _ in 0..records {
            store.append(&record).expect("the log frees the disk");
        }
        drop(store);
        assert_eq!(count(&open(&disk, options())), records);
    }
}

#[test]
fn threads_and_tasks_continue_on_a_small_disk() {
    let disk = small_disk(DISK_BYTES);
    let opened = options().open_with_threads_on(Arc::new(disk.clone()), Count::default());
    let (store, _) = opened.expect("an empty disk opens");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("it has no driver");
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..50 {
                    store.append(&RECORD).expect("the log frees the disk");
                }
            });
        }
        for _ in 0..50 {
            runtime.block_on(store.append_async(RECORD)).expect("the log frees the disk");
        }
    });
    store.close().expect("all records are durable");
    assert_eq!(count(&open(&disk, options())), 150);
}

#[test]
fn every_kind_of_append_frees_a_full_disk() {
    let (disk, records) = full_disk();
    let store = open(&disk, options());
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("it has no driver");
    runtime.block_on(store.append_async(RECORD)).expect("the log frees the disk");
    assert_eq!(count(&store), records + 1);

    // A ticket does not keep its record, so the caller has to repeat it.
    let (disk, records) = full_disk();
    let store = open(&disk, options());
    let submit = || store.submit(RECORD)?.wait();
    submit().or_else(|_| submit()).expect("the first attempt has freed the disk");
    assert_eq!(count(&store), records + 1);
}

/// The disk shrinks until no second segment of the active one's length fits.
#[test]
fn a_shorter_segment_follows_the_last_one() {
    let disk = SimDisk::new(1);
    let mut config = Config::with_segment_bytes(512 << 10);
    config.starts_small = Some(true);
    let options = || StateLogOptions::new().config(config.clone());
    let store = open(&disk, options().trim(false));
    for _ in 0..100 {
        store.append(&RECORD).expect("there is space");
    }
    disk.set_free_bytes(Some(0));
    fill(&store);
    drop(store);
    let store = open(&disk, options());
    store.checkpoint().expect("the reserve has space");
    assert_eq!((store.log().stats().segments, store.log().stats().segment_bytes), (1, 512 << 10));
    let records = count(&store);
    drop(store);

    // Another program takes most of the freed space. The first segment file is the active one.
    let files = disk.files();
    let prepared = files.iter().filter(|name| name.ends_with(".seg")).skip(1);
    for name in prepared.chain(files.iter().filter(|name| name.ends_with(".spare"))) {
        disk.remove_file(name);
    }
    disk.set_free_bytes(Some(300 << 10));
    let store = open(&disk, options());
    for _ in 0..100 {
        store.append(&RECORD).expect("the log frees the disk");
    }
    assert_eq!(count(&store), records + 100);
}

#[test]
fn a_small_disk_gets_checkpoints_before_it_is_full() {
    for (disk_bytes, has_checkpoint) in [(8 << 20, true), (8 << 30, false)] {
        let disk = small_disk(disk_bytes);
        disk.report_space();
        let store = open(&disk, options());
        for _ in 0..30 {
            store.append(&[7; 45_000]).expect("there is space");
        }
        assert_eq!(!store.log().checkpoints().is_empty(), has_checkpoint, "{disk_bytes}");
    }
}

#[test]
fn without_automatic_checkpoints_only_a_call_frees_the_disk() {
    let disk = small_disk(DISK_BYTES);
    let store = open(&disk, options().checkpoint_every_bytes(None));
    for _ in 0..3 {
        let first_lsn = store.log().first_lsn();
        fill(&store);
        assert_eq!(store.log().first_lsn(), first_lsn);
        store.checkpoint().expect("the reserve has space");
        store.append(&RECORD).expect("the checkpoint has freed the disk");
    }
}

/// The next segment is prepared already, so nothing else has found the disk full.
#[test]
fn a_checkpoint_that_finds_the_disk_full_uses_the_reserve() {
    let disk = SimDisk::new(1);
    let store = open(&disk, options());
    store.append(&RECORD).expect("there is space");
    store.checkpoint().expect("there is space");
    store.append(&RECORD).expect("there is space");
    disk.set_free_bytes(Some(0));
    store.checkpoint().expect("the reserve has space");
}

/// A state whose checkpoint is longer than a segment and the reserve together.
struct Large;

impl StateMachine for Large {
    fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&vec![7; 300 << 10])
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        io::copy(input, &mut io::sink()).map(drop)
    }
}

/// The second copy from an earlier time must not be a fourth file.
#[test]
fn a_full_disk_is_freed_with_space_for_three_checkpoints() {
    let (disk, _) = full_disk();
    disk.set_free_bytes(None);
    let manual = options().checkpoint_every_bytes(None);
    let (store, _) = manual.open_on(Arc::new(disk.clone()), Large).expect("the log is intact");
    let fill_disk = || {
        disk.set_free_bytes(Some(0));
        assert!((0..1000).any(|_| store.append(&RECORD).is_err()));
    };
    fill_disk();
    disk.set_free_bytes(None);
    store.checkpoint().expect("there is space");
    store.append(&RECORD).expect("there is space");
    store.checkpoint().expect("there is space");
    let files = disk.files();
    assert_eq!(files.iter().filter(|name| name.ends_with(".horizon")).count(), 1, "{files:?}");

    fill_disk();
    store.checkpoint().expect("it takes the space of the old copy");
    store.append(&RECORD).expect("the disk was freed");
}

#[test]
fn a_full_disk_keeps_the_records_of_a_consumer() {
    let disk = small_disk(DISK_BYTES);
    let store = open(&disk, options());
    let mut mailer = store.log().consumer("mailer").expect("it is new");
    fill(&store);
    let checkpoints = store.log().checkpoints();
    fill(&store);
    assert_eq!(store.log().first_lsn(), Lsn::FIRST);
    assert_eq!(store.log().checkpoints(), checkpoints, "another checkpoint would not help");

    mailer.commit(store.applied_lsn()).expect("the position has its space");
    store.append(&RECORD).expect("the consumer has released its records");
}

/// No new checkpoint fits until the segments before the existing ones are dropped.
#[test]
fn a_consumer_releases_the_space_for_a_large_checkpoint() {
    for calls_checkpoint in [false, true] {
        let disk = SimDisk::new(1);
        let (store, _) = options().open_on(Arc::new(disk.clone()), Large).expect("it is empty");
        let mut mailer = store.log().consumer("mailer").expect("it is new");
        for _ in 0..2 {
            for _ in 0..80 {
                store.append(&RECORD).expect("there is space");
            }
            store.checkpoint().expect("there is space");
        }
        disk.set_free_bytes(Some(0));
        assert!((0..1000).any(|_| store.append(&RECORD).is_err()));
        assert!(store.checkpoint_failure().is_some());

        mailer.commit(store.applied_lsn()).expect("the position has its space");
        if calls_checkpoint {
            store.checkpoint().expect("the consumer has released its records");
        }
        store.append(&RECORD).expect("the consumer has released its records");
    }
}

/// A disk that was freed with a second copy of its only checkpoint, and its number of records.
fn freed_disk() -> (SimDisk, u64) {
    let (disk, records) = full_disk();
    let store = open(&disk, options());
    let lsn = store.checkpoint().expect("the reserve has space");
    assert_eq!(store.log().checkpoints(), [lsn]);
    assert!(store.log().first_lsn() > Lsn::FIRST);
    store.close().expect("all records are durable");
    (disk, records)
}

#[test]
fn the_only_checkpoint_of_a_freed_disk_may_be_damaged() {
    let (disk, records) = freed_disk();
    let name = file_name(Kind::State, Lsn::new(records + 1));
    disk.flip_bit(&name, 8 * 4096);
    assert_eq!(count(&open(&disk, options())), records);
    disk.remove_file(&name);
    assert_eq!(count(&open(&disk, options())), records);
}

/// The second copy is no sign of compaction, whose checkpoints a repair would compare with streams.
#[test]
fn a_freed_disk_is_repaired_without_its_superblock() {
    let (disk, records) = freed_disk();
    let store = open(&disk, options());
    store.append(&RECORD).expect("there is space");
    store.checkpoint().expect("there is space");
    store.close().expect("all records are durable");

    disk.remove_file("superblock");
    repair_on(&disk, true).expect("the segments are intact");
    let store = open(&disk, options());
    assert_eq!((count(&store), store.log().checkpoints().len()), (records + 1, 2));
    assert!(!store.log().has_streams());
}

/// SECOND-COPY-1: whenever the power fails, the state survives the loss of its checkpoint file.
#[test]
fn a_power_cut_while_the_disk_is_freed() {
    let (full, records) = full_disk();
    let copy_of_full = || {
        let disk = SimDisk::new(1);
        for name in full.files() {
            disk.write_file(&name, &full.read_file(&name));
        }
        disk.set_free_bytes(Some(0));
        disk
    };
    for operations in 1.. {
        let disk = copy_of_full();
        let store = open(&disk, options());
        disk.cut_at(disk.operations() + operations);
        let is_acknowledged = store.append(&RECORD).is_ok();
        drop(store);
        disk.restart(operations);

        let name = file_name(Kind::State, Lsn::new(records + 1));
        if disk.files().contains(&name) {
            disk.flip_bit(&name, 8 * 4096);
        }
        let found = count(&open(&disk, options()));
        let expected = records + u64::from(is_acknowledged)..=records + 1;
        assert!(expected.contains(&found), "cut {operations}: {found} of {expected:?}");
        if is_acknowledged {
            assert!(operations > 20, "the append has freed the disk");
            return;
        }
        assert!(operations < 1000, "the append ends");
    }
}
