//! Transactions in backups, restores, rollbacks, repairs, packed segments and digests.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use cairnlog_format::checkpoint::{Kind, parse_file_name};
use kafka_protocol::error::ResponseError as Error;
use serde_json::Value;

use super::producer::{Producer, read_committed};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_directory, text};
use crate::common::{
    NO_PACKING, SEGMENT, Scratch, bare, cairnlog, complaint, contents, feed, stdout_of,
};
use crate::kafka::client::{Connection, record};
use crate::kafka::{KAFKA, create_topic, json_of, messages, run};

fn start(directory: &Path, flags: &[&str]) -> Node {
    serve_directory(directory, &[&KAFKA[..], flags].concat())
}

fn status(node: &Node) -> Value {
    serde_json::from_str(&node.status()).unwrap()
}

/// Retries a request, each time on a new connection, until it gets the `expected` error code.
pub(crate) fn retry(
    node: &Node,
    producer: &mut Producer,
    expected: i16,
    request: impl Fn(&mut Producer) -> i16,
) {
    eventually("the expected error code", || {
        producer.reconnect(node);
        let code = request(producer);
        if code == expected { Ok(()) } else { Err(code.to_string()) }
    });
}

/// Sends a record to partition 0 of the topic `a`.
pub(crate) fn send(node: &Node, producer: &mut Producer, value: &str) {
    retry(node, producer, 0, |producer| producer.try_add("a", 0));
    retry(node, producer, 0, |producer| {
        producer.try_produce("a", 0, None, value).err().unwrap_or(0)
    });
}

pub(crate) fn wait_for_values(node: &Node, expected: &[&str]) {
    eventually("the committed records", || {
        let values = read_committed(node, "a", 0);
        if values == expected { Ok(()) } else { Err(format!("{values:?}")) }
    });
}

fn stage(node: &Node, producer: &mut Producer, offset: i64) {
    retry(node, producer, 0, |producer| producer.try_add_group("billing"));
    retry(node, producer, 0, |producer| {
        producer.try_stage(producer.stage_request("billing", "a", 0, offset))
    });
}

fn group_offset(node: &Node, topic: &str) -> i64 {
    eventually("an offset", || {
        Connection::to(node).committed(topic).map_err(|code| code.to_string())
    })
    .0
}

/// Commits one transaction, aborts one, and leaves one open. The open one has the offsets 4 and 6
/// of partition 0, all of partition 1, and a move of the group from offset 2 to 6.
fn write_history(node: &Node) -> Producer {
    let mut kafka = Connection::to(node);
    assert_eq!(kafka.create("a", 2, &[]), 0);
    let mut producer = Producer::init(node, "shop");
    send(node, &mut producer, "committed");
    producer.commit();
    stage(node, &mut producer, 2);
    producer.commit();
    send(node, &mut producer, "aborted");
    producer.abort();
    send(node, &mut producer, "open 4");
    assert_eq!(kafka.produce("a", 0, &record("plain")), (0, 5));
    send(node, &mut producer, "open 6");
    producer.send("a", 1, None, "open 0");
    stage(node, &mut producer, 6);
    producer
}

/// Partition 0 after the open transaction of [`write_history`] has ended.
const IF_ABORTED: [&str; 2] = ["committed", "plain"];
const IF_COMMITTED: [&str; 4] = ["committed", "open 4", "plain", "open 6"];

/// Checks that the server aborts the open transaction by itself, which leaves the `kept` values,
/// and that only a new producer can continue.
fn assert_fenced(node: &Node, producer: &mut Producer, kept: &[&str]) {
    retry(node, producer, Error::ProducerFenced.code(), Producer::try_commit);
    wait_for_values(node, kept);
    assert_eq!(producer.try_produce("a", 0, None, "late"), Err(Error::InvalidProducerEpoch.code()));

    let mut successor = Producer::init(node, "shop");
    assert_ne!(successor.producer_id, producer.producer_id);
    send(node, &mut successor, "new");
    successor.commit();
    assert_eq!(read_committed(node, "a", 0), [kept, &["new"]].concat());
}

fn back_up(node: &Node, scratch: &Scratch) {
    stdout_of(node.client("backup").arg("--to").arg(scratch.path().join("backup")));
}

fn restore(mut command: Command, scratch: &Scratch, directory: &str) -> String {
    command.arg("--from").arg(scratch.path().join("backup"));
    command.arg("--dir").arg(scratch.path().join(directory));
    messages(command, 0)
}

/// Appends enough to another stream to seal the segment that has the transactions, if the node has
/// the short segments of [`SEGMENT`].
fn seal_segment(node: &Node) {
    let lines = format!("{}\n", "x".repeat(999)).repeat(200);
    text(feed(&mut node.client("append --stream filler --create"), lines.as_bytes()));
}

#[test]
fn a_restore_aborts_what_was_open_and_fences_every_producer() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    let mut producer = write_history(&node);
    back_up(&node, &scratch);
    restore(bare("restore"), &scratch, "open");
    let open_lsn = status(&node)["end_lsn"].clone();
    producer.commit();
    back_up(&node, &scratch);
    node.kill();
    restore(bare(&format!("restore --to-lsn {open_lsn}")), &scratch, "earlier");
    restore(bare("restore"), &scratch, "ended");

    for (name, kept, offset) in
        [("open", &IF_ABORTED[..], 2), ("earlier", &IF_ABORTED, 2), ("ended", &IF_COMMITTED, 6)]
    {
        let directory = scratch.path().join(name);
        let node = start(&directory, &[]);
        assert_fenced(&node, &mut producer, kept);
        assert_eq!(group_offset(&node, "a"), offset, "{name}");
        node.stop();
        stdout_of(&mut cairnlog("verify", &directory));
    }
}

#[test]
fn copies_of_topics_and_streams_lack_open_transactions() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    let mut producer = write_history(&node);
    back_up(&node, &scratch);

    let said = restore(node.client("restore --topic a --as copy"), &scratch, "spool");
    assert!(said.contains("lacks their 3 records and 1 offsets"), "{said}");
    assert_eq!(group_offset(&node, "copy"), 2);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.produce("copy", 0, &record("new")), (0, 7));
    assert_eq!(kafka.produce("copy", 1, &record("new")), (0, 1));
    assert_eq!(read_committed(&node, "copy", 0), ["committed", "plain", "new"]);
    assert_eq!(read_committed(&node, "copy", 1), ["new"]);
    assert_eq!(run(&node, "read --stream copy --from 5 --count 1", &[]), "plain\n");

    // The first copy comes from the backup, and the second from a restored log.
    restore(bare("restore"), &scratch, "restored");
    for name in ["spool", "restored"] {
        let said = restore(node.client(&format!("restore --stream a --as {name}")), &scratch, name);
        assert!(said.contains("lacks their 2 records"), "{said}");
        assert_eq!(run(&node, "read --stream", &[name]), "committed\nplain\n");
    }

    producer.commit();
    back_up(&node, &scratch);
    let said = restore(node.client("restore --topic a --as later"), &scratch, "spool");
    assert!(!said.contains("count as aborted"), "{said}");
    assert_eq!(read_committed(&node, "later", 0), IF_COMMITTED);
    assert_eq!(group_offset(&node, "later"), 6);
}

#[test]
fn a_copy_of_a_topic_splits_no_step_of_a_transaction() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    create_topic(&node, "a");
    let mut producer = Producer::init(&node, "shop");
    send(&node, &mut producer, "open");
    let record_lsn = json_of(node.client("stream info a"))["last_lsn"].as_u64().unwrap();
    stage(&node, &mut producer, 1);
    producer.commit();
    let end_lsn = status(&node)["end_lsn"].as_u64().unwrap();
    back_up(&node, &scratch);

    for lsn in record_lsn + 1..=end_lsn {
        let name = format!("copy-{lsn}");
        let command = format!("restore --topic a --as {name} --to-lsn {lsn}");
        restore(node.client(&command), &scratch, "spool");
        let copied = (read_committed(&node, &name, 0).len(), group_offset(&node, &name));
        assert_eq!(copied, if lsn == end_lsn { (1, 1) } else { (0, -1) }, "LSN {lsn}");
    }
}

#[test]
fn a_rollback_undoes_a_whole_commit() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    let mut producer = write_history(&node);
    producer.commit();
    let last_marker_lsn = json_of(node.client("stream info a~1"))["last_lsn"].clone();
    node.stop();
    stdout_of(&mut cairnlog(&format!("rollback --to-lsn {last_marker_lsn}"), &scratch.log()));

    let node = start(&scratch.log(), &[]);
    assert_fenced(&node, &mut producer, &IF_ABORTED);
    assert!(read_committed(&node, "a", 1).is_empty());
    assert_eq!(group_offset(&node, "a"), 2);
}

#[test]
fn a_rollback_is_undone_after_its_open_transaction_was_aborted() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    let mut producer = write_history(&node);
    let lsn = status(&node)["end_lsn"].clone();
    producer.commit();
    node.stop();
    let roll_back =
        || stdout_of(&mut cairnlog(&format!("rollback --to-lsn {lsn}"), &scratch.log()));
    roll_back();
    let fork = stdout_of(&mut cairnlog("fork --format json", &scratch.log()));
    let epoch = serde_json::from_slice::<Value>(&fork).unwrap()["epoch"].clone();
    let node = start(&scratch.log(), &[]);
    wait_for_values(&node, &IF_ABORTED);
    node.stop();

    let undo = format!("fork --lsn {lsn} --epoch {epoch} --restore");
    let said = complaint(&cairnlog(&undo, &scratch.log()).output().unwrap());
    assert!(said.contains(&format!("`cairnlog rollback --to-lsn {lsn}`")), "{said}");
    roll_back();
    stdout_of(&mut cairnlog(&undo, &scratch.log()));
    let node = start(&scratch.log(), &[]);
    wait_for_values(&node, &IF_COMMITTED);
    assert_eq!(group_offset(&node, "a"), 6);
}

/// Damages the record that contains `part`.
fn lose_record(scratch: &Scratch, part: &[u8]) {
    for (path, bytes) in contents(&scratch.log()) {
        if let Some((Kind::State, _)) = parse_file_name(path.file_name().unwrap().to_str().unwrap())
        {
            // After a checkpoint, a loss needs no acceptance.
            std::fs::remove_file(path).unwrap();
        } else if path.extension().is_some_and(|name| name == "seg")
            && let Some(at) = bytes.windows(part.len()).position(|window| window == part)
        {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"?", at as u64).unwrap();
        }
    }
}

#[test]
fn an_accepted_loss_aborts_the_rest_of_a_transaction() {
    let scratch = Scratch::new();
    // The test finds a record in a sealed segment, and damages it beyond repair.
    let flags = [SEGMENT, NO_PACKING, ["--parity", "off"]].concat();
    let node = start(&scratch.log(), &flags);
    let mut producer = write_history(&node);
    producer.send("a", 1, None, "<gone>");
    seal_segment(&node);
    node.kill();
    lose_record(&scratch, b"<gone>");
    let salvaged = feed(&mut cairnlog("read --salvage --stream a", &scratch.log()), b"");
    let values = String::from_utf8_lossy(&salvaged.stdout);
    assert_eq!(Vec::from_iter(values.lines().filter(|line| !line.is_empty())), IF_COMMITTED);
    feed(&mut cairnlog("repair --confirm --alone", &scratch.log()), b"");

    let node = start(&scratch.log(), &flags);
    run(&node, "stream accept-loss", &[]);
    assert_fenced(&node, &mut producer, &IF_ABORTED);
}

/// A part of the record that revokes a token.
const REVOCATION: &[u8] = br#""operation":"delete""#;

/// Writes a log with the tokens `kept` and `revoked`, and revokes the second. Returns the server,
/// and its token file.
fn revoke_token(scratch: &Scratch, flags: &[&str]) -> (Node, String) {
    let file = scratch.path().join("tokens.toml").display().to_string();
    std::fs::write(&file, "").unwrap();
    let node = start(&scratch.log(), &[flags, &["--token-file", file.as_str()]].concat());
    stdout_of(&mut node.client("token create kept --read a"));
    stdout_of(&mut node.client("token create revoked --read a"));
    text(feed(&mut node.client("append --stream a --create"), b"before\n"));
    stdout_of(&mut node.client("token revoke revoked"));
    text(feed(&mut node.client("append --stream a"), b"after\n"));
    (node, file)
}

/// Waits until the server refuses this many stored tokens.
fn wait_for_suspended(node: &Node, count: u64) {
    eventually("the suspended tokens", || {
        let found = status(node)["suspended_tokens"].as_u64().unwrap_or(0);
        if found == count { Ok(()) } else { Err(found.to_string()) }
    });
}

/// STORED-1.
#[test]
fn a_lost_revocation_revives_no_token() {
    let scratch = Scratch::new();
    // The test finds a record in a sealed segment, and damages it beyond repair.
    let flags = [SEGMENT, NO_PACKING, ["--parity", "off"]].concat();
    let (node, file) = revoke_token(&scratch, &flags);
    seal_segment(&node);
    node.kill();
    lose_record(&scratch, REVOCATION);
    feed(&mut cairnlog("repair --confirm --alone", &scratch.log()), b"");
    // If the repaired node is lost, the others have its log, but no other file of it.
    let start_without_mark = |more_flags: &[&str]| {
        let _ = std::fs::remove_file(scratch.log().join("suspends-tokens"));
        start(&scratch.log(), &[&flags[..], more_flags].concat())
    };

    let node = start_without_mark(&["--token-file", &file]);
    wait_for_suspended(&node, 2);
    node.kill();
    let node = start_without_mark(&[]);
    assert!(messages(node.client("stream accept-loss"), 0).contains("token resume"));
    node.stop();

    let node = start_without_mark(&["--token-file", &file]);
    wait_for_suspended(&node, 2);
    stdout_of(&mut node.client("token revoke revoked"));
    wait_for_suspended(&node, 1);
    stdout_of(&mut node.client("token resume --confirm"));
    wait_for_suspended(&node, 0);
}

#[test]
fn a_repair_that_drops_the_end_suspends_the_tokens() {
    let scratch = Scratch::new();
    let (node, file) = revoke_token(&scratch, &[]);
    node.kill();
    lose_record(&scratch, REVOCATION);
    feed(&mut cairnlog("repair --copy --confirm --alone", &scratch.log()), b"");

    let node = start(&scratch.log(), &["--token-file", &file]);
    node.wait_for_log(&["2 stored tokens were suspended"]);
    wait_for_suspended(&node, 2);
}

#[test]
fn a_repair_that_drops_the_end_fences_the_producers() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    let mut producer = write_history(&node);
    producer.send("a", 1, None, "<gone>");
    producer.send("a", 1, None, "after it");
    node.kill();
    for (path, bytes) in contents(&scratch.log()) {
        if let Some(at) = bytes.windows(6).position(|window| window == b"<gone>") {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(b"?", at as u64).unwrap();
        }
    }
    feed(&mut cairnlog("repair --copy --confirm --alone", &scratch.log()), b"");
    assert!(scratch.log().join("fence").exists());
    let verified = cairnlog("verify", &scratch.log()).output().unwrap();
    assert!(!format!("{verified:?}").contains("fence"), "{verified:?}");

    let node = start(&scratch.log(), &[]);
    assert_fenced(&node, &mut producer, &IF_ABORTED);
    assert!(read_committed(&node, "a", 1).is_empty());
}

#[test]
#[ignore = "slow"]
fn a_transaction_survives_a_failover_but_not_the_promotion_of_a_standby() {
    let mut cluster = Cluster::manual(Loopback, &KAFKA);
    stdout_of(bare("cert create --nodes 4 --out").arg(cluster.certificates("")));
    cluster.addresses.push(cluster.addresses[0].replace(".1:", ".4:"));
    cluster.start(4);
    cluster.nodes[&4].wait_until_ready();
    create_topic(&cluster.nodes[&1], "a");
    let mut producer = Producer::init(&cluster.nodes[&1], "shop");
    send(&cluster.nodes[&1], &mut producer, "committed");
    cluster.wait_until_equal(1);
    cluster.kill(1);
    cluster.promote(2);
    retry(&cluster.nodes[&2], &mut producer, 0, Producer::try_commit);
    send(&cluster.nodes[&2], &mut producer, "open");
    cluster.wait_until_equal(2);
    for number in 2..=4 {
        cluster.kill(number);
    }

    stdout_of(&mut cairnlog("promote --force --node-id 4", &cluster.directory(4)));
    let node = start(&cluster.directory(4), &["--node-id", "4"]);
    assert_eq!(Connection::to(&node).produce("a", 0, &record("plain")).0, 0);
    assert_fenced(&node, &mut producer, &IF_ABORTED);
}

#[test]
fn a_transaction_survives_packing_and_a_restart() {
    let scratch = Scratch::new();
    // Only sealed segments are packed.
    let node = start(&scratch.log(), &SEGMENT);
    let mut producer = write_history(&node);
    seal_segment(&node);
    eventually("packed segments", || {
        if status(&node)["archive"]["packed"].as_u64() >= Some(2) {
            Ok(())
        } else {
            Err(node.status())
        }
    });
    node.kill();

    let node = start(&scratch.log(), &[]);
    assert_eq!(read_committed(&node, "a", 0), ["committed"]);
    retry(&node, &mut producer, 0, Producer::try_commit);
    assert_eq!(read_committed(&node, "a", 0), IF_COMMITTED);
    assert_eq!(group_offset(&node, "a"), 6);
}

/// DIGESTCMD-1.
#[test]
fn a_digest_stops_at_the_stable_end_and_so_outlasts_an_abort() {
    let scratch = Scratch::new();
    let node = start(&scratch.log(), &[]);
    let mut producer = write_history(&node);
    let digest = |mut command: Command, file: &str, range: &str| {
        command.args(["--stream", "a~0", "--file"]).arg(scratch.path().join(file));
        let printed = text(command.output().unwrap());
        assert!(printed.lines().last().unwrap().starts_with(range), "{printed}");
    };
    digest(node.client("digest"), "remote", "0 4 ");
    node.stop();
    digest(cairnlog("digest", &scratch.log()), "local", "0 4 ");

    // The next line begins and ends in a hole.
    let node = start(&scratch.log(), &[]);
    let mut other = Producer::init(&node, "other");
    send(&node, &mut other, "open 7");
    retry(&node, &mut producer, 0, Producer::try_abort);
    digest(node.client("digest"), "remote", "4 7 ");
    other.abort();
    digest(node.client("digest"), "remote", "7 10 ");
    let verify = |mut command: Command| {
        let printed =
            text(command.arg("--against").arg(scratch.path().join("remote")).output().unwrap());
        assert!(printed.contains("a: 3 of 3 digests match\n"), "{printed}");
    };
    verify(node.client("verify"));
    node.stop();
    verify(cairnlog("verify", &scratch.log()));
}
