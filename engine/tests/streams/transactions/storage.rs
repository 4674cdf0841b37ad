//! Transactions and the disk: a full disk, erasure and packing.

use cairnlog_engine::Config;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::TransactionFault;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamReader, StreamSettings};

use super::fixture::{Leader, PRODUCER, Producer, Writer, init, letters, records};
use crate::common::{config, config_of, sim};
use crate::streams::{create, open, remove_checkpoints_and_index};

#[test]
fn a_log_without_ids_knows_no_producer() {
    let log = open(&SimDisk::new(1));
    create(&log, &["s"]);
    let x = Producer::new("x", 0);
    for part in [x.begin(), x.send("s", "a"), x.offset("s", "g", 0), x.commit()] {
        assert_eq!(log.fault(part), TransactionFault::UnknownProducer);
    }
}

/// Each append takes 4 KiB of a segment of 1 MiB.
fn leader_with_default_blocks() -> Leader {
    Leader::with(Config::with_segment_bytes(1 << 20))
}

/// Leaves no free space, and appends to `t` until that is refused.
fn fill(leader: &Leader) {
    leader.node.disk.set_free_bytes(Some(0));
    for bytes in [16_000, 1] {
        while leader.attempt(StreamAppend::to("t").record(&vec![7_u8; bytes])).is_ok() {}
    }
}

#[test]
fn a_full_disk_lets_each_transaction_end() {
    let leader = leader_with_default_blocks();
    let [w, x, y, z] = ["w", "x", "y", "z"].map(|id| leader.start(id));
    leader.run([w.send("s", "a"), x.send("s", "b"), y.send("s", "c"), z.send("s", "d")]);
    fill(&leader);

    leader.attempt(w.send("s", "e")).unwrap_err();
    leader.run([w.offset("t", "g", 1), w.commit(), x.abort(), init("y", PRODUCER)]);
    leader.attempt(w.begin()).unwrap_err();
    leader.time_out();
    assert_eq!(leader.stable_text("s"), "a||||");
    assert_eq!((leader.info("t").next_of("g"), leader.streams.open_transaction_count()), (1, 0));
}

/// Begins a transaction with a record in `s` for each of `count` new ids.
fn begin_many(leader: &Leader, count: usize) -> Vec<Producer> {
    let producers: Vec<_> = (0..count).map(|n| Producer::new(&format!("p{n}"), 0)).collect();
    leader.run_many(producers.iter().flat_map(|producer| {
        [init(&producer.transaction.id, PRODUCER), producer.begin(), producer.send("s", "a")]
    }));
    producers
}

/// FULL-4.
#[test]
fn each_transaction_that_has_begun_ends() {
    for has_failover in [false, true] {
        let leader = Leader::with(config_of(1 << 20));
        let producers = begin_many(&leader, 120);
        if has_failover {
            leader.lead_again();
        }
        // Records of no stream bypass the table.
        leader.node.disk.set_free_bytes(Some(0));
        while leader.node.log().append(&[7; 16_000]).is_ok() {}
        fill(&leader);
        let commit = |next: u64| StreamAppend::to("t").committing("g", next % 2);
        assert!((1_u64..).find(|next| leader.attempt(commit(*next)).is_err()) > Some(1));
        let set = |seconds| StreamAppend::to("t").setting(keep_for(seconds));
        assert!((1000..).find(|seconds| leader.attempt(set(*seconds)).is_err()) > Some(1000));
        if has_failover {
            leader.lead_again();
        }

        for (number, producer) in producers[..110].iter().enumerate() {
            leader.run([match number % 3 {
                0 => producer.commit(),
                1 => producer.abort(),
                _ => init(&producer.transaction.id, PRODUCER),
            }]);
        }
        leader.time_out();
        assert_eq!(leader.streams.open_transaction_count(), 0);
        assert_eq!(leader.stable_text("s"), "a".repeat(37) + &"|".repeat(120));
        leader.run([StreamAppend::to("s").deleting()]);
    }
}

#[test]
fn no_transaction_begins_or_grows_without_space_for_its_end() {
    let leader = leader_with_default_blocks();
    let producers = begin_many(&leader, 300);
    leader.run_many(producers.iter().map(Producer::abort));
    leader.node.fill_up_to_last_segment();

    let begun = producers.iter().take_while(|one| leader.attempt(one.begin()).is_ok()).count();
    assert!((50..300).contains(&begun), "{begun}");
    let metadata = "m".repeat(1000);
    let groups: Vec<String> = (0..100).map(|number| format!("g{number}")).collect();
    let offsets =
        groups.iter().map(|g| producers[0].send("t", "").committing_with(g, 0, &metadata));
    let staged = offsets.take_while(|offset| leader.attempt(offset.clone()).is_ok()).count();
    assert!((1..100).contains(&staged), "{staged}");

    leader.run(producers[..begun].iter().map(Producer::commit));
    assert_eq!(leader.info("t").consumers.len(), staged);
}

#[test]
fn more_transactions_than_the_last_segment_can_end_block_no_trim() {
    let leader = leader_with_default_blocks();
    let producers = begin_many(&leader, 600);
    leader.run([records("t", "ab")]);
    leader.node.disk.set_free_bytes(Some(0));
    let ended = producers.iter().take_while(|one| leader.attempt(one.commit()).is_ok()).count();
    assert!((100..600).contains(&ended), "{ended}");

    leader.run([StreamAppend::to("t").trimming(1)]);
    leader.node.disk.set_free_bytes(None);
    leader.node.disk.pass_ms(5000);
    leader.run_many(producers[ended..].iter().map(Producer::commit));
}

fn keep_for(seconds: u64) -> StreamSettings {
    StreamSettings::default().retain_seconds(seconds)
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
