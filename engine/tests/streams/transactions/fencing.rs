//! The epochs of a transactional id, and the instances that they fence.

use cairnlog_engine::Log;
use cairnlog_engine::offline::repair_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{ProducerEpoch, ReplicaStreams, TransactionFault};
use cairnlog_engine::streams::{ProducerBatch, StreamLog};
use cairnlog_format::segment::parse_file_name;

use super::fixture::{Leader, PRODUCER, Producer, Writer, init, records};
use crate::common::{config, config_of, sim};
use crate::streams::{create, open, remove_checkpoints_and_index};

const SUCCESSOR: ProducerEpoch = ProducerEpoch { producer: PRODUCER + 1, epoch: 1 };

fn assert_fenced(writer: &impl Writer, x: &Producer, fault: &TransactionFault) {
    let batch = x.send("t", "z").with_batch(ProducerBatch::new(PRODUCER, 0, 5, 1));
    for part in [x.begin(), batch, x.offset("s", "g", 0), x.commit(), x.abort()] {
        assert_eq!(&writer.fault(part), fault);
    }
}

/// ENDING-2.
#[test]
fn a_new_instance_aborts_and_fences_the_old_one() {
    let leader = Leader::new();
    let old = leader.start("x");
    let new = Producer::new("x", 1);
    leader.run([old.send("s", "a"), init("x", PRODUCER + 1), new.begin(), new.send("s", "b")]);
    assert_fenced(&leader, &old, &TransactionFault::Fenced);
    assert_eq!(leader.fault(old.bump()), TransactionFault::Fenced);
    assert_fenced(&leader, &Producer::with("x", SUCCESSOR), &TransactionFault::UnknownProducer);
    assert_fenced(&leader, &Producer::new("y", 0), &TransactionFault::UnknownProducer);
    leader.run([new.commit()]);
    assert_eq!(leader.stable_text("s"), "|b|");
}

/// ENDING-2.
#[test]
fn a_timeout_fences_a_producer_until_it_asks_for_the_next_epoch() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.time_out();
    assert_fenced(&leader, &x, &TransactionFault::Aborted);

    let resumed = Producer::new("x", 1);
    leader.run([x.bump(), resumed.begin(), resumed.send("s", "a"), x.bump(), resumed.commit()]);
    assert_eq!(leader.stable_text("s"), "a|");
    leader.run([resumed.bump(), resumed.bump()]);
    assert_eq!(leader.id("x").producer.epoch, 2);
    leader.run([init("x", PRODUCER)]);
    assert_eq!(leader.fault(resumed.bump()), TransactionFault::Fenced);
}

/// ENDING-4.
#[test]
fn the_last_epoch_leads_to_a_new_producer_but_not_to_epoch_0() {
    let leader = Leader::with(config_of(1 << 20));
    leader.run_many((0..32_767).flat_map(|_| [init("x", PRODUCER), init("y", PRODUCER)]));
    leader.run([init("y", PRODUCER + 1)]);
    assert_eq!(leader.id("y").producer, SUCCESSOR);

    let x = Producer::new("x", 32_766);
    leader.run([x.begin()]);
    leader.time_out();
    assert_fenced(&leader, &Producer::new("x", 32_767), &TransactionFault::Fenced);
    leader.run([x.bump(), x.bump()]);
    assert_eq!(leader.id("x").producer, SUCCESSOR);
}

/// Checks ENDING-5 for a log that has lost records of the open transaction of `x`.
fn assert_begins_anew(disk: &SimDisk, log: &StreamLog, x: &Producer) {
    assert_fenced(log, x, &TransactionFault::Restored);
    assert_eq!(log.fault(x.bump()), TransactionFault::Restored);
    disk.pass_ms(1000);
    // Without threads, an append runs the scan.
    log.run([records("t", "z")]);
    assert_eq!(log.text("s"), "|");

    let new = Producer::with("x", SUCCESSOR);
    log.run([init("x", PRODUCER + 1), new.begin(), new.send("s", "c"), new.commit()]);
    assert_eq!(log.text("s"), "|c|");
}

#[test]
fn a_truncation_splits_no_end_and_fences_the_producer() {
    // The end has four records: the outcome, the commit, and two markers.
    for kept_records in 0..4 {
        let disk = SimDisk::new(1);
        let log = open(&disk);
        create(&log, &["s", "t"]);
        log.resume_expiry().unwrap();
        let x = log.start("x");
        log.run([x.send("s", "a"), x.send("t", "b"), x.offset("t", "g", 1)]);
        let lsn = log.log().end_lsn();
        log.run([x.commit()]);
        log.close().unwrap();
        let (plain, _) = Log::open_on(sim(&disk), config()).unwrap();
        plain.truncate(lsn.plus(kept_records)).unwrap();
        assert_eq!(plain.end_lsn(), lsn);
        plain.close().unwrap();

        let log = open(&disk);
        assert!(!log.expires());
        assert_begins_anew(&disk, &log, &x);
        assert!(log.info("t").unwrap().consumers.is_empty());
    }
}

#[test]
fn an_accepted_loss_fences_the_producer() {
    let disk = SimDisk::new(1);
    let mut config = config();
    config.parity = false;
    let log = StreamLog::open_on(sim(&disk), config.clone()).unwrap();
    create(&log, &["s", "t"]);
    let x = log.start("x");
    log.run([x.send("s", "a"), x.send("t", "").record(&[17_u8; 3000])]);
    for _ in 0..30 {
        log.append("t", &[[18_u8; 3000]]).unwrap();
    }
    log.close().unwrap();
    for name in disk.files().iter().filter(|name| parse_file_name(name).is_some()) {
        if let Some(at) = disk.read_file(name).windows(64).position(|bytes| bytes == [17; 64]) {
            disk.flip_bit(name, (at as u64 + 100) * 8);
        }
    }
    remove_checkpoints_and_index(&disk);
    assert_eq!(repair_on(&disk, true).unwrap().lost().len(), 1);

    let log = StreamLog::open_on(sim(&disk), config).unwrap();
    log.attempt(x.commit()).unwrap_err();
    log.accept_loss().unwrap();
    assert_begins_anew(&disk, &log, &x);
}

/// FENCING-1.
#[test]
fn a_requested_fence_binds_all_earlier_producers_and_all_later_leaders() {
    let leader = Leader::new();
    let is_settled = || leader.streams.settle_fence(leader.streams.led()).unwrap();
    // The second round renews the fence of the first.
    for [open, idle, uncommitted, later] in [["a", "b", "c", "d"], ["e", "f", "g", "h"]] {
        let old = [leader.start(open), leader.start(idle), Producer::new(uncommitted, 0)];
        leader.run([old[0].send("s", "a"), old[1].commit()]);
        for part in [init(uncommitted, PRODUCER), old[2].begin()] {
            leader.submit(part).unwrap();
        }
        leader.node.log().sync().unwrap();
        let assert_all_fenced =
            || old.iter().for_each(|x| assert_fenced(&leader, x, &TransactionFault::Restored));

        ReplicaStreams::request_fence(&leader.node.replica).unwrap();
        for _ in 0..2 {
            leader.lead_again();
            assert_all_fenced();
            assert!(!is_settled());
        }
        leader.submit(init(later, PRODUCER)).unwrap();
        assert!(!is_settled());
        let new = Producer::new(later, 0);
        leader.run([new.begin(), new.send("t", "n")]);
        assert!(is_settled());

        leader.lead_again();
        assert_all_fenced();
        leader.pass_ms(1000);
        assert_all_fenced();
        leader.run([new.commit(), init(open, PRODUCER + 1)]);
        assert_eq!(leader.id(open).producer, SUCCESSOR);
        assert_eq!(leader.streams.open_transaction_count(), 0);
    }
    assert_eq!([leader.stable_text("s"), leader.stable_text("t")], ["||", "n|n|"]);
}

/// FENCING-1.
#[test]
fn a_request_ends_if_the_running_leader_needs_no_fence() {
    let leader = Leader::new();
    let x = leader.start("x");
    ReplicaStreams::request_fence(&leader.node.replica).unwrap();
    assert!(leader.streams.settle_fence(leader.streams.led()).unwrap());
    leader.lead_again();
    leader.run([x.send("s", "a"), x.commit()]);
    assert_eq!(leader.stable_text("s"), "a|");
}
