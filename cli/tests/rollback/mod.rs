//! `rollback`: a log goes back to an earlier record, alone, behind a server, and in a cluster.

mod digests;
mod dry_run;
mod readers;
mod snapshots;

use std::path::Path;
use std::time::Duration;

use crate::common::replicas::{Cluster, Loopback, logs_of};
use crate::common::serving::{Node, eventually, serve_directory, text};
use crate::common::{
    SEGMENT, Scratch, append, assert_code, bare, cairnlog, complaint, contents, feed, lines_of,
    needs, stdout_of,
};
use serde_json::{Value, json};

/// `cairnlog rollback` with these flags. Must succeed.
fn roll_back(directory: &Path, flags: &[&str]) -> Value {
    let mut command = cairnlog("rollback", directory);
    serde_json::from_slice(&stdout_of(command.args(["--format", "json"]).args(flags))).unwrap()
}

/// The message of a refused rollback.
fn refusal(directory: &Path, flags: &[&str]) -> String {
    let output = cairnlog("rollback", directory).args(flags).output().unwrap();
    assert_code(&output, 2);
    let said = String::from_utf8(output.stderr).unwrap();
    said.lines().last().unwrap_or_default().to_owned()
}

fn read(directory: &Path) -> String {
    text(cairnlog("read", directory).output().unwrap())
}

#[test]
fn a_directory_goes_back() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    append(log, lines_of(1..6));
    std::thread::sleep(Duration::from_millis(2));
    append(log, lines_of(6..10));
    let before = contents(log);
    let sixth = cairnlog("read", log).args(["--from", "6", "--format", "json"]).output().unwrap();
    let sixth: Value = serde_json::from_str(text(sixth).lines().next().unwrap()).unwrap();
    let time = chrono::DateTime::from_timestamp_millis(sixth["time_ms"].as_i64().unwrap());
    let time = time.unwrap().to_rfc3339();
    let plan = roll_back(log, &["--to-time", &time, "--dry-run"]);
    assert_eq!((&plan["done"], &plan["end_lsn"]), (&false.into(), &6.into()), "{plan}");
    assert!(plan["removed_records"] == 4 && plan["fork_bytes"].as_u64() > Some(0), "{plan}");
    assert_eq!(contents(log), before);
    assert_eq!(roll_back(log, &["--to-time", &time])["removed_records"], 4);
    assert_eq!(read(log), lines_of(1..6));
    // In the middle of a batch.
    assert_eq!(roll_back(log, &["--to-lsn", "3"])["removed_records"], 3);
    assert_eq!(read(log), lines_of(1..3));
    for (lsn, expected) in [("6", lines_of(6..10)), ("3", lines_of(3..6))] {
        let removed = stdout_of(cairnlog("fork", log).args(["--lsn", lsn]));
        assert_eq!(String::from_utf8(removed.clone()).unwrap(), expected);
        if lsn == "3" {
            append(log, removed);
        }
    }
    assert_eq!(read(log), lines_of(1..6));
    assert_eq!(roll_back(log, &["--to-time", "now"])["removed_records"], 0);
    assert!(refusal(log, &["--to-lsn", "7"]).contains("the log ends at LSN 6"));
    assert!(refusal(log, &["--to-checkpoint", "3"]).ends_with("available checkpoints: none"));
}

#[test]
fn a_trimmed_log_says_how_far_it_goes_back() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    append(log, lines_of(1..30_001));
    stdout_of(cairnlog("trim --confirm", log).args(["--before", "20000"]));
    let said = refusal(log, &["--to-lsn", "2"]);
    assert!(
        said.contains("LSN 2: the log begins with LSN") && said.contains("were trimmed"),
        "{said}"
    );
    let said = refusal(log, &["--to-time", "2020-01-01T00:00:00Z"]);
    assert!(said.contains("2020-01-01T00:00:00Z: older records were trimmed"), "{said}");
    assert_eq!(roll_back(log, &["--to-lsn", "25000"])["removed_records"], 5001);
}

/// `cairnlog digest` for this stream, or for the records without one. Returns its text.
fn digest(place: &[&str], stream: &str, file: &Path) -> String {
    let mut digest = bare("digest");
    digest.args(place).arg("--file").arg(file);
    let named = (!stream.is_empty()).then_some(["--stream", stream]);
    let printed = stdout_of(digest.args(named.into_iter().flatten()));
    assert_eq!(printed, std::fs::read(file).unwrap());
    String::from_utf8(printed).unwrap()
}

/// The exit code of `cairnlog verify --against`, and its output.
fn compare(place: &[&str], files: &[&Path], flags: &[&str]) -> (i32, String) {
    let mut verify = bare("verify");
    let output = verify.args(place).args(flags).arg("--against").args(files).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

/// What the program in the manual says about each line of a file.
fn checked(log: &Path, stream: &str, file: &Path) -> Vec<String> {
    let manual = include_str!("../../../engine/FORMAT.md");
    let program = manual.split("```python\n").nth(1).unwrap().split("```").next().unwrap();
    let mut read = cairnlog("read", log);
    let named = (!stream.is_empty()).then_some(["--stream", stream]);
    let records = stdout_of(read.args(["--format", "json"]).args(named.into_iter().flatten()));
    let mut python = needs::program("python3", "python3");
    python.args(["-c", program]).arg(file).stdout(std::process::Stdio::piped());
    let said = text(feed(&mut python, &records));
    said.lines().map(|line| line.splitn(4, ' ').nth(3).unwrap().to_owned()).collect()
}

#[test]
#[ignore = "needs python3"]
fn digests_show_replaced_records() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let place = ["--dir", log.to_str().unwrap()];
    let [payments, plain, chat] =
        ["payments", "plain", "chat"].map(|name| scratch.path().join(name));
    let pay = |text: &[u8]| {
        let mut append = cairnlog("append", log);
        assert_code(
            &feed(append.args(["--stream", "payments", "--create"]).args(SEGMENT), text),
            0,
        );
    };
    pay(b"1: 50 to Bob\n2: 100 to Ada\n");
    append(log, b"plain\n\n\xff\0\n");
    let mut other = cairnlog("append", log);
    assert_code(&feed(other.args(["--stream", "chat", "--create"]), b"hello\n"), 0);
    assert_eq!(digest(&place, "payments", &payments).lines().count(), 2);
    assert_eq!(digest(&place, "payments", &payments).lines().count(), 2, "nothing is new");
    digest(&place, "", &plain);
    digest(&place, "chat", &chat);
    pay(b"3: 7 to Eve\n");
    append(log, "more\n");
    // An editor on another system may have saved it.
    let saved = std::fs::read_to_string(&payments).unwrap().replace('\n', "\r\n");
    std::fs::write(&payments, format!("\u{feff}{}", saved.trim_end())).unwrap();
    let mut again = bare("digest");
    again.args(place).args(["--stream", "payments", "--file"]).arg(&payments);
    let clean = stdout_of(&mut again);
    assert_eq!(clean.iter().filter(|byte| **byte == b'\n').count(), 3);
    digest(&place, "", &plain);
    let files = [&*payments, &*plain, &*chat];
    let (code, said) = compare(&place, &files, &["--since", "yesterday"]);
    assert!(code == 0 && said.starts_with("verdict   whole\n"), "{said}");
    std::fs::write(&payments, &clean).unwrap();
    for (stream, file) in [("payments", &payments), ("", &plain), ("chat", &chat)] {
        assert!(checked(log, stream, file).iter().all(|line| line == "whole"), "{stream}");
    }

    // The second payment gets another content.
    let read = stdout_of(cairnlog("read", log).args(["--format", "json"]));
    let records = read.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let records: Vec<Value> = records.map(|line| serde_json::from_slice(line).unwrap()).collect();
    let second = records.iter().find(|record| record["data"] == "2: 100 to Ada").unwrap();
    assert_eq!(second["stream"], "payments");
    roll_back(log, &["--to-lsn", &second["lsn"].to_string()]);
    let mut refused = bare("digest");
    let refused = refused.args(place).args(["--stream", "payments", "--file"]).arg(&payments);
    let refused = refused.output().unwrap();
    assert_code(&refused, 1);
    assert!(complaint(&refused).contains("covers record 2, which is missing from the log"));
    pay(b"2: 900 to Ada\n3: 7 to Eve\n");
    let (code, said) = compare(&place, &[&payments], &[]);
    assert!(code == 1 && said.starts_with("verdict   changed\n"), "{said}");
    assert!(
        said.contains("payments: records 0 to 1 do not match the digest that was taken at 20"),
        "{said}"
    );
    let (code, said) = compare(&place, &[&chat], &["--format", "json"]);
    let said: Value = serde_json::from_str(&said).unwrap();
    assert!(
        code == 1 && said["digests"][0]["error"].as_str().is_some(),
        "the stream is gone: {said}"
    );
    assert_eq!(checked(log, "payments", &payments), ["changed", "changed"]);
}

#[test]
fn digests_of_a_server_are_those_of_its_directory() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let node = serve_directory(log, &[]);
    let place = ["--server", &*node.quic];
    let add = |flags: &[&str], input: String| {
        let mut append = bare("append");
        assert_code(&feed(append.args(place).args(flags), input.as_bytes()), 0);
    };
    add(&["--stream", "a/é b", "--create"], lines_of(1..3000));
    let stream = scratch.path().join("stream");
    assert!(digest(&place, "a/é b", &stream).contains("\n0 2999 20"));
    assert_eq!(compare(&place, &[&stream], &[]).0, 0);
    let mut trim = bare("stream");
    stdout_of(trim.args(["trim", "a/é b", "--before", "2000"]).args(place));
    let (code, said) = compare(&place, &[&stream], &[]);
    assert!(code == 1 && said.contains("1 not checked (records partly kept)"), "{said}");
    assert_eq!(compare(&place, &[&stream], &["--since", "yesterday"]).0, 1);
    let mut refused = bare("digest");
    let refused = refused.args(place).arg("--file").arg(scratch.path().join("plain"));
    assert!(
        complaint(&refused.output().unwrap())
            .contains("use --dir, or digest one stream with --stream")
    );
    node.stop();
    let place = ["--dir", log.to_str().unwrap()];
    assert_eq!(compare(&place, &[&stream], &[]).0, 1);
    assert_eq!(compare(&place, &[&stream], &["--since", "2100-01-01"]).0, 0);
}

/// The server's checkpoint has later records than the log after the rollback.
#[test]
fn a_server_knows_the_producers_of_that_moment() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let serve = || serve_directory(log, &[]);
    let import = |node: &Node, name: &str, input: &str| {
        let mut append = node.client("append");
        text(feed(append.args(["--producer", name, "--print-lsn"]), input.as_bytes()))
    };
    let node = serve();
    assert_eq!(import(&node, "first", &lines_of(1..6)), lines_of(1..6));
    assert_eq!(import(&node, "second", &lines_of(6..9)), lines_of(6..9));
    let busy = cairnlog("rollback", log).args(["--to-lsn", "4"]).output().unwrap();
    assert_code(&busy, 2);
    assert!(complaint(&busy).contains("another writer holds"), "{busy:?}");
    node.stop();
    let checkpoints = refusal(log, &["--to-checkpoint", "4"]);
    assert!(checkpoints.contains("available checkpoints: 9"), "{checkpoints}");
    let done = roll_back(log, &["--to-lsn", "4"]);
    assert_eq!((&done["node_id"], &done["removed_records"]), (&1.into(), &5.into()));
    let node = serve();
    // The first producer continues after its third record, and the second one begins again.
    assert_eq!(import(&node, "second", "a\nb\n"), "4\n5\n");
    assert_eq!(import(&node, "first", &lines_of(1..6)), "1\n2\n3\n6\n7\n");
    assert_eq!(text(node.client("read").output().unwrap()), "1\n2\n3\na\nb\n4\n5\n");
    node.stop();
}

/// The records of a log, apart from their epochs.
fn records_of(directory: &Path) -> Vec<Value> {
    let lines = text(cairnlog("read", directory).args(["--format", "json"]).output().unwrap());
    let records = lines.lines().map(|line| {
        let mut record: Value = serde_json::from_str(line).unwrap();
        record.as_object_mut().unwrap().remove("epoch").unwrap();
        record
    });
    records.collect()
}

/// Runs the command that a rollback names to undo it.
fn undo(done: &Value) -> std::process::Output {
    let steps = done["next"].as_array().unwrap().iter().map(|step| step.as_str().unwrap());
    let step = steps.clone().find(|step| step.contains("undo")).unwrap();
    let mut words = step.split('`').nth(1).unwrap().split(' ');
    assert_eq!(words.next(), Some("cairnlog"));
    bare(words.next().unwrap()).args(words).output().unwrap()
}

#[test]
fn a_rollback_is_undone_with_its_streams() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let to = |stream: &str, input: &str| {
        let mut append = cairnlog("append", log);
        text(feed(append.args(["--stream", stream, "--create"]), input.as_bytes()));
    };
    to("visits", "ada\nbob\ncarl\n");
    append(log, "plain\n");
    stdout_of(bare("stream").args(["set", "visits", "--keep-for", "30d", "--dir"]).arg(log));
    std::thread::sleep(Duration::from_millis(5));
    to("visits", "dora\n");
    to("orders", "one\ntwo\n");
    let before = records_of(log);

    // Record 1 creates the stream. The next three were appended together.
    let plan = roll_back(log, &["--to-lsn", "3", "--dry-run"]);
    let done = roll_back(log, &["--to-lsn", "3"]);
    for response in [&plan, &done] {
        let removed = before.len() - 1;
        assert_eq!(
            (&response["end_lsn"], &response["removed_records"]),
            (&2.into(), &removed.into())
        );
    }
    assert_eq!(records_of(log), before[..1]);
    append(log, "newer\n");
    let refused = undo(&done);
    assert_code(&refused, 2);
    assert!(complaint(&refused).contains("`cairnlog rollback --to-lsn 2`"), "{refused:?}");
    let epoch = done["fork"].as_str().unwrap()[21..41].parse::<u64>().unwrap();
    roll_back(log, &["--to-lsn", "2"]);
    let mut restore = cairnlog("fork", log);
    let restore = restore.args(["--lsn", "2", "--restore", "--epoch", &epoch.to_string()]);
    let restored = restore.output().unwrap();
    assert_code(&restored, 0);
    let said = String::from_utf8(restored.stderr).unwrap();
    assert!(said.contains("from LSN 2 up to") && said.contains("stream resume-expiry"), "{said}");
    assert_eq!(records_of(log), before);
    to("visits", "emil\n");
    let read = |stream| text(cairnlog("read", log).args(["--stream", stream]).output().unwrap());
    assert_eq!(
        (read("visits"), read("orders")),
        ("ada\nbob\ncarl\ndora\nemil\n".into(), "one\ntwo\n".into())
    );
    stdout_of(&mut cairnlog("verify", log));
}

#[test]
fn a_server_has_its_records_again() {
    let scratch = Scratch::new();
    let log = &*scratch.log();
    let serve = || serve_directory(log, &[]);
    let import = |node: &Node, flags: &[&str], lines: std::ops::Range<u64>| {
        text(feed(node.client("append").args(flags), lines_of(lines).as_bytes()))
    };
    let node = serve();
    import(&node, &["--stream", "visits", "--create"], 0..100);
    let imported = import(&node, &["--producer", "shop", "--print-lsn"], 0..500);
    import(&node, &["--stream", "visits"], 100..2000);
    node.stop();
    let before = records_of(log);
    let done = roll_back(log, &["--to-lsn", "50"]);
    assert_eq!(done["node_id"], 1, "{done}");
    text(undo(&done));
    assert_eq!(records_of(log), before);
    // The node leads meanwhile, and so writes a batch that is newer than the records.
    let done = roll_back(log, &["--to-lsn", "50"]);
    serve().stop();
    text(undo(&done));
    assert_eq!(records_of(log), before);
    let node = serve();
    assert_eq!(import(&node, &["--producer", "shop", "--print-lsn"], 0..500), imported);
    import(&node, &["--stream", "visits"], 2000..2001);
    let mut read = node.client("read");
    let visits = text(read.args(["--stream", "visits"]).output().unwrap());
    assert_eq!(visits, lines_of(0..2001));
    node.stop();
}

#[test]
#[ignore = "slow"]
fn a_cluster_goes_back() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    let append = |cluster: &Cluster<Loopback>, lines: &str| {
        let mut append = cluster.client("append", &[1, 2, 3]);
        text(feed(append.args(["--ack", "all"]), lines.as_bytes()));
        // `all` does not wait for a follower that is out of service.
        cluster.wait_until_equal(cluster.leader());
    };
    cluster.nodes.values().for_each(Node::wait_until_ready);
    append(&cluster, "one\ntwo\nthree\n");
    for number in 1..=3 {
        cluster.nodes.remove(&number).unwrap().stop();
    }
    let done = roll_back(&cluster.directory(2), &["--to-lsn", "3"]);
    assert_eq!((&done["node_id"], &done["removed_records"]), (&2.into(), &1.into()));
    let steps = done["next"].to_string();
    assert!(steps.contains("serve --adopt") && !steps.contains("member add"), "{steps}");
    cluster.start(2);
    assert_eq!(cluster.leader(), 2);
    // A node that has the removed record does not bring it back.
    cluster.start(3);
    cluster.nodes[&3].wait_for_log(&[" error lineage_stopped: ", "`serve --adopt`"]);
    cluster.kill(3);
    for number in [1, 3] {
        cluster.start_with(number, &["--adopt"]);
    }
    cluster.wait_until_equal(2);
    wait_for_voters(&cluster);
    append(&cluster, "four\n");
    let lines: Vec<String> =
        crate::common::replicas::by_lsn(&cluster.read(1)).into_values().collect();
    assert_eq!(lines, ["one", "two", "four"]);
}

/// Waits until the nodes that adopted the log of node 2 are voters in all logs, without a command.
fn wait_for_voters(cluster: &Cluster<Loopback>) {
    eventually("three voters", || {
        let status = cluster.status(2);
        let is_complete =
            |log: &Value| log["members"] == json!([1, 2, 3]) && log["awaited"] == json!([]);
        if logs_of(&status).all(is_complete) { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
#[ignore = "slow"]
fn one_log_of_a_cluster_goes_back() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.add_log(2, "media/");
    let append = |cluster: &Cluster<Loopback>, line: &str| {
        let mut append = cluster.client("append --stream media/a --create", &[1, 2, 3]);
        text(feed(append.args(["--ack", "all"]), line.as_bytes()));
        cluster.wait_until_logs_are_equal(2);
    };
    append(&cluster, "one\n");
    append(&cluster, "two\n");
    let mut read = cluster.client("read --stream media/a --format json", &[1]);
    let read = text(read.output().unwrap());
    let second: Value = serde_json::from_str(read.lines().last().unwrap()).unwrap();
    for number in 1..=3 {
        cluster.nodes.remove(&number).unwrap().stop();
    }
    let done =
        roll_back(&cluster.directory(2).join("logs/2"), &["--to-lsn", &second["lsn"].to_string()]);
    assert_eq!(done["removed_records"], 1, "{done}");
    cluster.start(2);
    for number in [1, 3] {
        cluster.start_with(number, &["--adopt"]);
    }
    wait_for_voters(&cluster);
    append(&cluster, "three\n");
    let mut read = cluster.client("read --stream media/a", &[3]);
    assert_eq!(text(read.output().unwrap()), "one\nthree\n");
}
