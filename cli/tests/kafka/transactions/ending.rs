//! The end of a transaction is atomic, can be retried, and is never refused by a stream.

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::DeleteTopicsRequest;
use serde_json::json;

use super::producer::{Producer, read_committed};
use super::{READ_COMMITTED, ends, stable_offset, start_with_topic};
use crate::common::mounted::Mounted;
use crate::common::serving::{Node, eventually, serve_directory};
use crate::common::{NO_PACKING, Scratch, assert_code, feed};
use crate::kafka::client::{Connection, fetch_request, record, records_in, topic};
use crate::kafka::full_disk::takes;
use crate::kafka::{KAFKA, create_topic, run, start};

#[test]
fn only_the_last_outcome_can_be_repeated() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    let invalid = Error::InvalidTxnState.code();
    assert_eq!([producer.try_commit(), producer.try_abort()], [invalid; 2]);
    producer.send("a", 0, None, "x");
    producer.commit();
    assert_eq!([producer.try_abort(), producer.try_commit()], [invalid, 0]);

    // A partition without records gets no marker.
    assert_eq!(producer.try_add("a", 0), 0);
    producer.abort();
    assert_eq!([producer.try_commit(), producer.try_abort()], [invalid, 0]);
    assert_eq!(ends(&node), (2, 2));
    assert_eq!(read_committed(&node, "a", 0), ["x"]);
}

/// ENDING-1. The connection that commits has a lower number than the one that has added.
#[test]
fn a_transaction_and_its_outcome_survive_restarts() {
    let scratch = Scratch::new();
    let mut node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    for _ in 0..10 {
        producer.reconnect(&node);
    }
    producer.send("a", 0, None, "debit");
    producer.send("a", 1, None, "credit");
    producer.stage("billing", "a", 0, 1);

    let open = (Err(Error::UnstableOffsetCommit.code()), (0, 1));
    for (stop, expected) in [(Node::stop as fn(Node), open), (Node::kill, (Ok(1), (2, 2)))] {
        stop(node);
        node = start(&scratch, &[]);
        assert_eq!((stable_offset(&mut Connection::to(&node)), ends(&node)), expected);
        producer.reconnect(&node);
        producer.commit();
        assert_eq!([0, 1].map(|index| read_committed(&node, "a", index)), [["debit"], ["credit"]]);
    }
}

#[test]
fn a_deleted_topic_leaves_the_transaction() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    for (name, end) in [("b", Producer::commit as fn(&mut Producer)), ("c", Producer::abort)] {
        create_topic(&node, name);
        producer.send("a", 0, None, name);
        producer.send(name, 0, None, "deleted");
        producer.stage("billing", name, 0, 1);
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![topic(name)]);
        assert_eq!(producer.kafka.call(5, delete).responses[0].error_code, 0);
        create_topic(&node, name);
        assert_eq!(producer.kafka.produce(name, 0, &record("successor")), (0, 0));

        end(&mut producer);
        assert_eq!(read_committed(&node, name, 0), ["successor"]);
        assert_eq!(producer.kafka.offset_at(name, -1).0, 1);
        assert_eq!(producer.kafka.committed(name).unwrap().0, -1);
    }
    assert_eq!(read_committed(&node, "a", 0), ["b"]);
}

#[test]
fn a_trim_of_open_records_aborts_their_transaction() {
    let scratch = Scratch::new();
    let node = start_with_topic(&scratch, &[]);
    let mut producer = Producer::init(&node, "t");
    for partition in [0, 0, 1] {
        producer.send("a", partition, None, "open");
    }
    for partition in [0, 1] {
        assert_eq!(producer.kafka.produce("a", partition, &record("plain")).0, 0);
    }
    let warning_of = |command: &str| {
        let output = feed(&mut node.client(command), b"");
        assert_code(&output, 0);
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(warning_of("stream trim a~0 --before 1 --dry-run").contains("would be aborted"));
    assert!(warning_of("stream trim a~0 --before 1").contains("is aborted"));
    assert_eq!(producer.try_commit(), Error::ProducerFenced.code());
    node.wait_for_log(&["aborted the transaction", "to a trim"]);
    eventually("the abort", || match read_committed(&node, "a", 1) {
        values if values == ["plain"] => Ok(()),
        values => Err(format!("{values:?}")),
    });
    let request = fetch_request("a", &[1, 1], 1 << 20).with_isolation_level(READ_COMMITTED);
    for partition in producer.kafka.fetch(request) {
        assert_eq!(records_in(&partition)[0].value, record("plain").value);
    }

    let mut other = Producer::init(&node, "u");
    let end = other.send("a", 0, None, "open") + 1;
    let preview = warning_of(&format!("topic trim a --partition 0 --before {end} --dry-run"));
    assert!(preview.contains("would be aborted"), "{preview}");
    let warning = warning_of(&format!("topic trim a --partition 0 --before {end}"));
    assert!(warning.contains("is aborted"), "{warning}");
    assert_eq!(other.try_commit(), Error::ProducerFenced.code());
}

#[test]
fn no_guard_of_a_stream_refuses_the_marker() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    run(&node, "stream create", &["a", "--content-type", "application/json"]);
    let mut producer = Producer::init(&node, "t");
    assert_eq!(producer.kafka.create("keyed", 1, &[("cleanup.policy", "compact")]), 0);
    producer.send("keyed", 0, Some("k"), "1");
    producer.send("a", 0, None, "1");
    let fence = json!({"records": [{"headers": [["", "fence"]], "body": "token"}]});
    assert_eq!(crate::http::s2::ask(&node, "POST", "streams/a/records", fence).0, 200);
    let refused = node.client("stream close a").output().unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("transaction is open"),
        "{refused:?}"
    );

    producer.commit();
    assert_eq!(["a", "keyed"].map(|name| read_committed(&node, name, 0)), [["1"]; 2]);
    run(&node, "stream close", &["a"]);
}

#[test]
#[ignore = "needs root"]
fn transactions_end_on_a_full_disk() {
    let scratch = Scratch::new();
    let mounted = Mounted::in_memory(scratch.path(), 16 << 20);
    // Fixed, uncompressed segments fill the small disk predictably.
    let flags = [KAFKA, ["--segment-bytes", "2MiB"], NO_PACKING].concat();
    let node = serve_directory(&mounted.folder().join("log"), &flags);
    create_topic(&node, "a");
    create_topic(&node, "big");
    let [mut committing, mut aborting, _] = ["commits", "aborts", "is replaced"].map(|id| {
        let mut producer = Producer::init(&node, id);
        producer.send("a", 0, None, id);
        producer
    });
    committing.stage("billing", "a", 0, 1);
    for _ in 0..50 {
        assert_eq!(committing.kafka.produce("big", 0, &record(&"x".repeat(200_000))).0, 0);
    }
    for bytes in [200_000, 20_000, 1] {
        while takes(&node, bytes) {}
    }

    committing.commit();
    aborting.abort();
    Producer::init(&node, "is replaced");
    assert_eq!(ends(&node), (6, 6));
    assert_eq!(read_committed(&node, "a", 0), ["commits"]);
    assert_eq!(stable_offset(&mut committing.kafka), Ok(1));
    assert!(!takes(&node, 1), "the disk was full all along");
}
