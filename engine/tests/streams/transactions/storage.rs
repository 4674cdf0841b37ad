//! Transactions and the disk: the format level, a full disk, erasure and packing.

use cairnlog_engine::disk::sim::SimDisk;
use cairnlog_engine::internals::TransactionFault;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamLog, StreamReader};

use super::fixture::{Leader, PRODUCER, Producer, Writer, init, letters, records};
use crate::common::{config, config_of, sim};
use crate::streams::{create, level_of, open, remove_checkpoints_and_index};

#[test]
fn only_the_first_id_raises_the_level() {
    let disk = SimDisk::new(1);
    let mut limited = config();
    limited.level_max = Some(8);
    let log = StreamLog::open_on(sim(&disk), limited).unwrap();
    create(&log, &["s"]);
    let refused = log.attempt(init("x", PRODUCER));
    assert_eq!(refused, Err(StreamError::LevelMax { needed: 9, level_max: 8 }));
    log.close().unwrap();

    let log = open(&disk);
    let x = Producer::new("x", 0);
    for part in [x.begin(), x.send("s", "a"), x.offset("s", "g", 0), x.commit()] {
        assert_eq!(log.fault(part), TransactionFault::UnknownProducer);
    }
    log.run([records("s", "ab")]);
    log.erase_key("s", b"b").unwrap();
    assert_eq!(level_of(&disk), 8);
    log.run([init("x", PRODUCER)]);
    disk.restart_losing_all();
    assert_eq!(level_of(&disk), 9);
}

#[test]
fn a_full_disk_lets_each_transaction_end() {
    let leader = Leader::with(config_of(1 << 20));
    let [w, x, y, z] = ["w", "x", "y", "z"].map(|id| leader.start(id));
    leader.run([w.send("s", "a"), x.send("s", "b"), y.send("s", "c"), z.send("s", "d")]);
    leader.node.disk.set_free_bytes(Some(0));
    for bytes in [16_000, 1] {
        while leader.attempt(StreamAppend::to("t").record(&vec![7_u8; bytes])).is_ok() {}
    }

    leader.attempt(w.send("s", "e")).unwrap_err();
    leader.run([w.offset("t", "g", 1), w.commit(), x.abort(), init("y", PRODUCER)]);
    leader.attempt(w.begin()).unwrap_err();
    leader.time_out();
    assert_eq!(leader.stable_text("s"), "a||||");
    assert_eq!((leader.info("t").next_of("g"), leader.streams.open_transaction_count()), (1, 0));
}

#[test]
fn plain_commits_leave_room_for_the_end_on_a_full_disk() {
    let leader = Leader::with(config_of(1 << 20));
    let x = leader.start("x");
    leader.run([x.send("s", "a")]);
    leader.node.disk.set_free_bytes(Some(0));
    for bytes in [16_000, 1] {
        while leader.attempt(StreamAppend::to("t").record(&vec![7_u8; bytes])).is_ok() {}
    }
    let commit = |next| StreamAppend::to("t").committing("g", next);
    let refused = (1..).find(|next| leader.attempt(commit(*next)).is_err()).unwrap();
    assert!(refused > 1);

    leader.run([x.commit(), commit(refused)]);
    assert_eq!(leader.stable_text("s"), "a|");
}

#[test]
fn steps_that_the_disk_refuses_leave_no_trace() {
    let x = Producer::new("x", 0);
    for refused in [x.send("s", "b"), x.offset("s", "g", 0), x.commit(), x.abort(), x.bump()] {
        let leader = Leader::new();
        leader.start("x");
        leader.run([x.send("s", "a"), x.offset("s", "g", 1)]);
        let before = (leader.info("s"), leader.id("x"));
        leader.node.disk.set_copy_on_write(true);
        leader.node.disk.set_free_bytes(Some(0));
        leader.attempt(refused).unwrap_err();
        leader.node.disk.set_free_bytes(None);
        leader.node.disk.pass_ms(5000);
        leader.streams.follow().unwrap();
        assert_eq!((leader.info("s"), leader.id("x")), before);

        leader.run([records("s", "c"), x.commit()]);
        assert_eq!(leader.stable_text("s"), "ac|");
        assert_eq!(leader.info("s").next_of("g"), 1);
    }
}

#[test]
fn an_erasure_removes_aborted_records_and_keeps_open_ones() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.hot_bytes_max = 0;
    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    create(&log, &["s"]);
    let [x, y] = ["x", "y"].map(|id| log.start(id));
    log.run([x.send("s", "a"), y.send("s", "b")]);
    let lsns: Vec<_> = log.read("s", 0).unwrap().map(|one| one.unwrap().record.lsn).collect();
    for (producer, expected) in [(y, [true, false]), (x, [false, false])] {
        log.run([producer.abort()]);
        assert!(log.erase().unwrap().is_complete());
        assert_eq!([0, 1].map(|index| log.log().read(lsns[index]).is_ok()), expected);
    }
}

#[test]
fn transactions_are_replayed_from_packed_segments() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.pack = true;
    let reopen = || StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    let log = reopen();
    create(&log, &["s"]);
    let [x, y] = ["x", "y"].map(|id| log.start(id));
    log.run([y.send("s", "c")]);
    for _ in 0..80 {
        log.run([x.begin(), x.send("s", "a"), x.commit(), x.begin(), x.send("s", "b"), x.abort()]);
    }
    log.close().unwrap();
    reopen().close().unwrap();
    assert!(disk.files().iter().any(|name| disk.read_file(name).starts_with(b"CLpk")));

    remove_checkpoints_and_index(&disk);
    let log = reopen();
    assert_eq!(log.info("s").unwrap().stable_end(), 0);
    log.run([y.abort()]);
    log.close().unwrap();
    let reader = StreamReader::open_on(sim(&disk)).unwrap();
    assert_eq!(letters(reader.read("s", 0).unwrap()), "a||".repeat(80) + "|");
}
