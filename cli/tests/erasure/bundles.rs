//! Erasure of single records from Kafka's batches that are stored compressed.

use std::path::Path;

use bytes::Bytes;
use cairnlog_engine::Config;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};
use cairnlog_format::bundle::BundleCodec;
use cairnlog_format::bundle::samples::{bundle_of, records_that_resist_removal};
use kafka_protocol::records::{Compression, Record};

use super::repeating::next_command;
use super::search::search;
use super::{PATIENT, printed, read};
use crate::common::serving::serve;
use crate::common::{Scratch, bare, cairnlog, stdout_of};
use crate::kafka::batches::{batches_with_bundles, encoded};
use crate::kafka::client::{Connection, produce_request, record};

/// Each has every fourth record of a batch. The texts are so alike that a compressed frame has at
/// most the first one verbatim.
const CUSTOMERS: [&str; 4] = ["customer-dora", "customer-ann", "customer-bob", "customer-carl"];

/// The key `k07`, with the value after it. The key alone would also match random bytes.
const RESISTING_KEY: &str = "k07\x02v";

fn orders() -> Vec<Record> {
    let order = |(number, customer): (i32, &&'static str)| Record {
        offset: number.into(),
        sequence: number,
        key: Some(Bytes::from(*customer)),
        ..record(&format!("order {number} for {customer}: {}", "a plum ".repeat(40)))
    };
    (0..41).zip(CUSTOMERS.iter().cycle()).map(order).collect()
}

/// The customers that the files of a folder have.
fn customers_in(folder: &Path) -> Vec<&'static str> {
    CUSTOMERS.into_iter().filter(|customer| !search(folder, customer).is_empty()).collect()
}

fn erase_two_keys(codec: Compression) {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let node = serve(&scratch, &["--kafka", "127.0.0.1:0"]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("shop", 1, &[]), 0);
    let response = kafka.call(9, produce_request("shop", 0, encoded(&orders(), codec)));
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    assert_eq!(batches_with_bundles(&scratch.log()), 1);
    stdout_of(node.client("backup").arg("--to").arg(&backup));
    let all = read(node.client("read"), "shop");

    let mut customers = CUSTOMERS.to_vec();
    for key in ["customer-ann", "customer-bob"] {
        // The search does find what a bundle has, also after it was rewritten.
        assert_eq!(customers_in(&backup), customers);
        let mut erase = node.client("topic erase shop");
        printed(erase.args(["--key", key]).args(PATIENT).arg("--backup").arg(&backup), 0);
        customers.retain(|customer| *customer != key);
    }
    node.stop();
    let restored = scratch.path().join("restored");
    stdout_of(cairnlog("restore", &restored).arg("--from").arg(&backup));
    let recovered = scratch.path().join("recovered");
    let config = scratch.path().join("serve.toml");
    std::fs::write(&config, format!("dir = {recovered:?}\nbackup_to = {backup:?}\n")).unwrap();
    stdout_of(bare("recover --confirm").arg("--config").arg(&config));
    for folder in [&scratch.log(), &backup, &restored, &recovered] {
        assert_eq!(customers_in(folder), customers, "{}", folder.display());
    }

    let is_kept = |line: &&str| customers.iter().any(|customer| line.contains(customer));
    let kept: Vec<&str> = all.lines().filter(is_kept).collect();
    assert_eq!(kept.len(), 21);
    for directory in [&scratch.log(), &restored, &recovered] {
        stdout_of(&mut cairnlog("verify", directory));
        assert!(read(cairnlog("read", directory), "shop").lines().eq(kept.iter().copied()));
    }
}

#[test]
fn two_keys_leave_a_producers_lz4_batch_in_all_files_and_the_backup() {
    erase_two_keys(Compression::Lz4);
}

#[test]
#[ignore = "slow"]
fn two_keys_leave_a_batch_that_the_leader_has_compressed() {
    erase_two_keys(Compression::None);
}

/// Writes the stream `shop`: a bundle that outgrows its batch without a key, and one more record.
fn write_resisting_bundle(directory: &Path) {
    let config = Config::with_segment_bytes(1 << 20);
    StreamLog::open(directory, config.clone()).unwrap().close().unwrap();
    Replica::open(directory, config.clone()).unwrap().0.raise_to_level_10().unwrap();
    let log = StreamLog::open(directory, config).unwrap();
    let bundle = bundle_of(&records_that_resist_removal(4000), BundleCodec::Zstd).unwrap();
    log.create("shop", StreamSettings::default()).unwrap();
    let mut append = StreamAppend::to("shop");
    append.push_bundle(&bundle);
    log.append_all(&[append]).unwrap();
    log.append("shop", &["later"]).unwrap();
    log.close().unwrap();
}

/// ERASE-COMMAND-1, ERASE-COMMAND-3.
#[test]
#[ignore = "slow"]
fn the_printed_trim_completes_an_erasure_that_does_not_fit() {
    for has_server in [false, true] {
        let scratch = Scratch::new();
        let backup = scratch.path().join("backup");
        write_resisting_bundle(&scratch.log());
        let url = backup.to_str().unwrap();
        let node = has_server.then(|| serve(&scratch, &["--backup-to", url]));
        let command = |name| match &node {
            Some(node) => node.client(name),
            None => cairnlog(name, &scratch.log()),
        };
        let mut erase = command("stream erase shop --key k07");
        if !has_server {
            stdout_of(command("backup").args(["--to", url]));
            erase.args(["--backup", url]);
        }

        let first = printed(erase.args(PATIENT), 1);
        assert_eq!(first.matches("not erased: a compressed batch").count(), 2, "{first}");
        let second = printed(&mut next_command(&first), 1);
        for folder in [&scratch.log(), &backup] {
            assert_ne!(search(folder, RESISTING_KEY), []);
        }

        let (_, rest) = second.split_once("\ntrim     cairnlog ").unwrap();
        let trim = rest.lines().next().unwrap();
        assert!(trim.starts_with("stream trim --before 4000 "), "{trim}");
        stdout_of(&mut bare(trim));
        printed(&mut next_command(&second), 0);
        assert_eq!(read(command("read"), "shop"), "later\n");
        assert_eq!(search(scratch.path(), RESISTING_KEY), []);
    }
}
