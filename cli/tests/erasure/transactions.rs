//! Erasure of records in open and aborted transactions.

use super::search::search;
use super::{CUSTOMER, MARKER, PATIENT, assert_erased, printed};
use crate::common::serving::{Node, serve};
use crate::common::{Scratch, assert_code, stdout_of};
use crate::kafka::client::Connection;
use crate::kafka::transactions::producer::{Producer, read_committed};

fn start(scratch: &Scratch) -> (Node, Producer) {
    let node = serve(scratch, &["--kafka", "127.0.0.1:0"]);
    assert_eq!(Connection::to(&node).create("a", 1, &[]), 0);
    let producer = Producer::init(&node, "shop");
    (node, producer)
}

/// Returns what the command prints.
fn erase_key(node: &Node, code: i32) -> String {
    let output =
        node.client("stream erase a").args(["--key", CUSTOMER]).args(PATIENT).output().unwrap();
    assert_code(&output, code);
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn a_key_in_an_open_transaction_is_erased_after_the_commit() {
    let scratch = Scratch::new();
    let (node, mut producer) = start(&scratch);
    producer.send("a", 0, Some(CUSTOMER), MARKER);
    producer.send("a", 0, Some("other"), "stays");
    producer.commit();
    producer.send("a", 0, Some(CUSTOMER), MARKER);
    let said = erase_key(&node, 1);
    assert!(said.contains("a transaction is open from offset 3"), "{said}");
    assert_eq!(read_committed(&node, "a", 0), ["stays"]);
    producer.commit();
    assert_eq!(read_committed(&node, "a", 0), ["stays", MARKER]);

    producer.send("a", 0, Some("other"), "open");
    erase_key(&node, 0);
    producer.commit();
    assert_eq!(read_committed(&node, "a", 0), ["stays", "open"]);
    node.stop();
    assert_erased(scratch.path());
}

#[test]
fn aborted_records_leave_the_disk_and_the_backup() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let (node, mut producer) = start(&scratch);
    producer.send("a", 0, Some(CUSTOMER), MARKER);
    producer.abort();
    producer.send("a", 0, Some("other"), "open");
    stdout_of(node.client("backup").arg("--to").arg(&backup));
    let said = erase_key(&node, 1);
    assert!(said.contains("no record has the key") && said.contains("aborted"), "{said}");
    assert_ne!(search(&backup, MARKER), []);

    printed(node.client("stream erase").args(PATIENT).arg("--backup").arg(&backup), 0);
    // Only the backup's checkpoint still tells that the transaction is open.
    let mut restore = node.client("restore --topic a --as copy");
    stdout_of(restore.arg("--from").arg(&backup).arg("--dir").arg(scratch.path().join("spool")));
    assert!(read_committed(&node, "copy", 0).is_empty());
    producer.commit();
    assert_eq!(read_committed(&node, "a", 0), ["open"]);
    node.stop();
    assert_erased(scratch.path());
}
