//! Late requests, old instances and timeouts.

use std::io::Read;
use std::thread::sleep;
use std::time::Duration;

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::{ApiVersionsRequest, InitProducerIdRequest};

use super::producer::{HOUR_MS, Producer, init_request, read_committed};
use super::{ends, stable_offset, start_with_topic};
use crate::common::Scratch;
use crate::common::serving::{Node, eventually, serve};
use crate::kafka::client::{Connection, text};
use crate::kafka::{json_of, start};

/// Requests the next epoch as the same instance. Returns that epoch, or the error code.
fn raise_epoch(producer: &mut Producer, version: i16) -> Result<i16, i16> {
    let request = init_request(&producer.id, HOUR_MS)
        .with_producer_id(producer.producer_id.into())
        .with_producer_epoch(producer.epoch);
    let response = producer.kafka.call(version, request);
    if response.error_code == 0 { Ok(response.producer_epoch) } else { Err(response.error_code) }
}

/// Opens a transaction with a record and an offset. `None` if the timeout came first.
fn try_open(node: &Node, timeout_ms: i32) -> Option<Producer> {
    let mut producer = Producer::try_init(Connection::to(node), "t", timeout_ms).unwrap();
    let is_open = producer.try_add("a", 0) == 0
        && producer.try_produce("a", 0, None, "first half").is_ok()
        && producer.try_stage(producer.stage_request("billing", "a", 0, 1)) == 0;
    is_open.then_some(producer)
}

/// Timeouts in ms. A test takes the next one if the machine was too slow.
const TIMEOUTS: [i32; 4] = [1500, 5000, 15_000, 45_000];

/// STAGING-1.
#[test]
fn a_late_batch_or_offset_opens_no_transaction() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let not_open = Error::InvalidTxnState.code();
    assert_eq!(producer.try_produce("a", 0, None, "early"), Err(not_open));
    for end in [Producer::commit, Producer::abort] {
        let retry = producer.produce_request("a", 0, None, "x");
        let offset = producer.send("a", 0, None, "x");
        end(&mut producer);
        assert_eq!(producer.try_produce("a", 0, None, "late"), Err(not_open));
        assert_eq!(producer.try_stage(producer.stage_request("billing", "a", 0, 1)), not_open);
        producer.kafka.send(9, &[retry]);
        assert_eq!(producer.kafka.produced(), Some((0, offset)));
    }
    assert_eq!(ends(&node), (4, 4));
    assert_eq!(read_committed(&node, "a", 0), ["x"]);
    assert_eq!(stable_offset(&mut producer.kafka), Ok(-1));
    node.wait_for_log(&["transactional id \"t\"", "has already ended"]);
}

/// ENDING-2.
#[test]
fn a_new_instance_aborts_and_fences_the_old_one() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut old = try_open(&node, HOUR_MS).unwrap();
    let mut new = Producer::init(&node, "t");
    assert_eq!((old.epoch, new.epoch, new.producer_id), (0, 1, old.producer_id));
    assert_eq!(ends(&node), (2, 2));
    new.send("a", 0, None, "new");

    let fenced = Error::ProducerFenced.code();
    let old_epoch = Error::InvalidProducerEpoch.code();
    // Partition 1 has never seen the new epoch.
    assert_eq!(old.try_produce("a", 1, None, "second half"), Err(old_epoch));
    assert_eq!(old.try_produce("a", 0, None, "second half"), Err(old_epoch));
    assert_eq!(old.try_stage(old.stage_request("billing", "a", 0, 2)), old_epoch);
    assert_eq!([old.try_add("a", 0), old.try_add_group("billing")], [fenced; 2]);
    assert_eq!([old.try_commit(), old.try_abort()], [fenced; 2]);
    assert_eq!(old.kafka.call(1, old.commit_request()).error_code, old_epoch);
    assert_eq!(raise_epoch(&mut old, 3), Err(old_epoch));
    assert_eq!(raise_epoch(&mut old, 4), Err(fenced));
    // A client cannot raise its epoch without the coordinator.
    old.epoch = 2;
    assert_eq!(old.try_produce("a", 0, None, "ahead"), Err(old_epoch));
    node.wait_for_log(&["transactional id \"t\"", "another instance"]);

    new.commit();
    assert_eq!(read_committed(&node, "a", 0), ["new"]);
    assert_eq!(stable_offset(&mut new.kafka), Ok(-1));
}

#[test]
fn each_instance_gets_its_own_epoch_and_a_retry_the_same_one() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut instances = [(); 6].map(|()| Connection::to(&node));
    for kafka in &mut instances {
        kafka.send(4, &[init_request("t", HOUR_MS)]);
    }
    let mut epochs =
        instances.map(|mut kafka| kafka.receive::<InitProducerIdRequest>().unwrap().producer_epoch);
    epochs.sort_unstable();
    assert_eq!(epochs, [0, 1, 2, 3, 4, 5]);

    let mut producer = Producer::init(&node, "t");
    assert_eq!([(); 2].map(|()| raise_epoch(&mut producer, 4)), [Ok(7); 2]);
}

/// ENDING-4.
#[test]
#[ignore = "deep: uses 32,767 epochs"]
fn an_id_outlasts_its_epochs() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    for epoch in 0..i16::MAX - 1 {
        assert_eq!(kafka.call(4, init_request("t", HOUR_MS)).producer_epoch, epoch);
    }
    let mut last = try_open(&node, HOUR_MS).unwrap();
    let mut next = Producer::init(&node, "t");
    assert_eq!((last.epoch, next.epoch), (i16::MAX - 1, 1));
    assert_ne!(next.producer_id, last.producer_id);
    next.send("a", 0, None, "next");
    assert_eq!(last.try_abort(), Error::ProducerFenced.code());
    next.commit();
    assert_eq!(read_committed(&node, "a", 0), ["next"]);
}

/// ENDING-2, COORDINATION-2.
#[test]
#[ignore = "slow"]
fn a_timeout_aborts_and_the_producer_goes_on() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut paused = TIMEOUTS.into_iter().find_map(|ms| try_open(&node, ms)).unwrap();
    let offset = eventually("the abort", || {
        stable_offset(&mut paused.kafka).map_err(|code| code.to_string())
    });
    assert_eq!(offset, -1);
    assert_eq!([paused.try_add_group("g"), paused.try_commit()], [Error::ProducerFenced.code(); 2]);
    // Without a new epoch, no further transaction begins.
    for _ in 0..2 {
        assert_eq!(paused.try_add("a", 1), Error::UnknownProducerId.code());
        paused.abort();
    }
    node.wait_for_log(&["transactional id \"t\"", "a timeout"]);

    assert_eq!(raise_epoch(&mut paused, 4), Ok(paused.epoch + 1));
    paused.epoch += 1;
    paused.send("a", 1, None, "again");
    paused.commit();
    assert!(read_committed(&node, "a", 0).is_empty());
    assert_eq!(read_committed(&node, "a", 1), ["again"]);
    Producer::init(&node, "t");
    paused.epoch -= 1;
    assert_eq!(paused.try_abort(), Error::ProducerFenced.code());
}

#[test]
#[ignore = "slow"]
fn a_server_without_kafka_aborts_what_is_overdue() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    TIMEOUTS.into_iter().find_map(|ms| try_open(&node, ms)).unwrap();
    node.kill();
    let node = serve(&scratch, &[]);
    eventually("the abort", || match json_of(node.client("stream info a")) {
        info if info["removed_records"].as_u64() > Some(0) => Ok(()),
        info => Err(info.to_string()),
    });
}

/// OVERDUE-1.
#[test]
#[ignore = "slow"]
fn an_outage_does_not_count_for_the_timeout() {
    let survives_outage = |timeout_ms: i32| {
        let scratch = Scratch::new();
        let node = start_with_topic(&scratch, &[]);
        let Some(mut producer) = try_open(&node, timeout_ms) else { return false };
        node.kill();
        sleep(Duration::from_millis(timeout_ms.try_into().unwrap()));
        let node = start(&scratch, &[]);
        // Time for the search for overdue transactions.
        sleep(Duration::from_millis(600));
        producer.reconnect(&node);
        producer.try_commit() == 0 && read_committed(&node, "a", 0) == ["first half"]
    };
    assert!(TIMEOUTS.into_iter().any(survives_outage));
}

/// ENDING-3.
#[test]
fn a_late_end_does_not_tear_the_next_transaction() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    for is_late_commit in [true, false] {
        let late_end = producer.commit_request().with_committed(is_late_commit);
        producer.send("a", 1, None, "earlier");
        let mut abandoned = std::mem::replace(&mut producer.kafka, Connection::to(&node));
        assert_eq!(producer.kafka.call(3, late_end.clone()).error_code, 0);

        // A late request can begin the next transaction, but does not own it.
        abandoned.call(3, producer.add_request("a", &[1]));
        producer.send("a", 0, None, "first half");
        abandoned.call(3, producer.add_request("a", &[1]));
        assert_eq!(abandoned.call(3, late_end).error_code, Error::NotCoordinator.code());
        assert_eq!(abandoned.socket.read(&mut [0]).unwrap(), 0);
        producer.send("a", 0, None, "second half");
        if is_late_commit { producer.abort() } else { producer.commit() }
    }
    assert_eq!(read_committed(&node, "a", 0), ["first half", "second half"]);
    assert_eq!(read_committed(&node, "a", 1), ["earlier"]);
    node.wait_for_log(&["transactional id \"t\"", "outdated connection"]);
}

/// After a refusal, franz-go would search for the coordinator, and fail at a dead broker.
#[test]
fn an_outdated_connection_of_franz_go_is_closed_without_a_response() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut outdated = Connection::to(&node);
    outdated.call(3, ApiVersionsRequest::default().with_client_software_name(text("kgo")));
    let mut producer = Producer::init(&node, "t");
    producer.send("a", 0, None, "x");
    assert_eq!(outdated.try_call(3, producer.commit_request()), None);
    producer.commit();
}
