//! Streams from the command line: the same commands on a directory and on servers.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output};

use crate::common::serving::{ANY_PORTS, Node, eventually, serve, serve_short_segments};
use crate::common::{
    NO_PACKING, SEGMENT, Scratch, assert_code, bare, cairnlog, complaint, feed, lines_of, stdout_of,
};
use serde_json::Value;

/// `cairnlog stream COMMAND NAME PLACE`
fn stream(command: &str, name: &str, place: &[&str]) -> Command {
    let mut stream = bare("stream");
    stream.arg(command).args((!name.is_empty()).then_some(name)).args(place);
    stream
}

fn on(command: &str, place: &[&str]) -> Command {
    let mut cairnlog = bare(command);
    cairnlog.args(place);
    cairnlog
}

fn text(output: Output) -> String {
    assert_code(&output, 0);
    String::from_utf8(output.stdout).unwrap()
}

fn refused(command: &mut Command, code: i32) -> String {
    let output = command.output().unwrap();
    assert_code(&output, code);
    complaint(&output)
}

/// What a command says that succeeds.
fn said(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_code(&output, 0);
    complaint(&output)
}

/// Consumers of `orders/eu`, which begins with number 2990 and has `mailer` at 2995, and of the
/// log.
fn consumers_hear_what_they_miss(place: &[&str]) {
    let at = |command: &str, name: &str, args: &str| {
        let args: Vec<&str> = args.split(' ').collect();
        stream(command, name, &[place, &args].concat())
    };
    let read = |consumer: &str| {
        let mut read = on("read", place);
        read.args(["--stream", "orders/eu", "--consumer", consumer]);
        read
    };
    let new = said(&mut read("malier"));
    assert!(
        new.contains("\"malier\" has no committed offset") && new.contains("\"mailer\""),
        "{new}"
    );
    let refused =
        refused(&mut at("commit", "orders/eu", "--consumer mailer --next 7 --forward"), 1);
    assert!(
        refused.contains("offset 7: the consumer \"mailer\" is already at offset 2995"),
        "{refused}"
    );
    let back = said(&mut at("commit", "orders/eu", "--consumer mailer --next 7"));
    assert!(back.contains("\"mailer\" moved backward from 2995 to 7"), "{back}");
    let missed = said(&mut read("mailer"));
    assert!(missed.contains("2983 records were deleted") && missed.contains(": offsets 7 to 2989"));
    let again = at("trim", "orders/eu", "--before 2991").output().unwrap();
    assert_code(&again, 0);
    let again = String::from_utf8(again.stderr).unwrap();
    assert!(again.contains(": offsets 7 to 2990"), "{again}");
    assert_eq!(text(read("mailer").output().unwrap()), lines_of(2991..3000));
    stdout_of(&mut at("commit", "orders/eu", "--consumer mailer --next 2995 --forward"));

    let new = said(&mut at("commit-log", "", "--consumer archive --next 9"));
    assert!(new.contains("is new"), "{new}");
    let listed = || text(stream("log-consumers", "", place).output().unwrap());
    assert!(listed().starts_with("archive 9 "), "{}", listed());
    let back = said(&mut at("commit-log", "", "--consumer archive --next 3"));
    assert!(back.contains("from 9 to 3"), "{back}");
    let unknown = at("remove-consumer", "", "--consumer mailer").output().unwrap();
    assert_code(&unknown, 1);
    let unknown = complaint(&unknown);
    assert!(
        unknown.contains("no committed offset to delete; other consumers: \"archive\""),
        "{unknown}"
    );
    stdout_of(&mut at("remove-consumer", "", "--consumer archive"));
    assert_eq!(listed(), "");
}

#[test]
fn only_an_append_advises_to_create_a_missing_stream() {
    let scratch = Scratch::new();
    let log = scratch.log();
    stdout_of(&mut cairnlog("stream create a", &log));
    for words in ["stream delete b", "stream describe b", "read --stream b"] {
        let message = refused(&mut cairnlog(words, &log), 1);
        assert!(message.trim_end().ends_with("there is no stream \"b\""), "{words}: {message}");
    }
    assert!(refused(&mut cairnlog("append --stream b", &log), 1).contains("add --create"));
}

/// `orders/eu` has numbers and keeps them for 7 days, `orders/us` has words.
fn settings_stay_unless_they_are_named(place: &[&str]) {
    let set = |name: &str, args: &[&str]| stream("set", name, &[place, args].concat());
    let settings = || {
        let info =
            stdout_of(&mut stream("info", "orders/eu", &[place, &["--format", "json"]].concat()));
        serde_json::from_slice::<Value>(&info).unwrap()["settings"].to_string()
    };
    assert_eq!(set("orders/eu", &[]).output().unwrap().status.code(), Some(2));
    stdout_of(&mut set(
        "orders/eu",
        &["--content-type", "application/json", "--keep-bytes", "1GB"],
    ));
    stdout_of(&mut set("orders/eu", &["--keep-for", "8d", "--expire-at", "2999-01-01"]));
    stdout_of(&mut set("orders/eu", &["--keep-bytes", "none", "--expire-at", "none"]));
    assert_eq!(settings(), r#"{"content_type":"application/json","retain_seconds":691200}"#);
    let unfit = refused(&mut set("orders/us", &["--content-type", "application/json"]), 1);
    assert!(unfit.contains("the record at offset 0 is not valid JSON"), "{unfit}");
    stdout_of(&mut set("orders/us", &["--content-type", "text/plain"]));
    stdout_of(&mut set("orders/eu", &["--content-type", "none", "--keep-for", "7d"]));
    assert_eq!(settings(), r#"{"retain_seconds":604800}"#);
}

/// Everything that the commands can do, at any place.
fn streams_work(place: &[&str]) {
    let lines = lines_of(0..3000);
    let to = |name: &str| {
        let mut append = on("append", place);
        append.args(["--stream", name]);
        append
    };
    let said = refused(&mut to("orders/eu"), 1);
    assert!(said.contains("there is no stream \"orders/eu\"; create it first"), "{said}");
    stdout_of(&mut stream("create", "orders/eu", &[place, &["--keep-for", "7d"]].concat()));
    assert!(refused(&mut stream("create", "orders/eu", place), 1).contains("already exists"));
    text(feed(&mut to("orders/eu"), lines.as_bytes()));
    // The second time, it exists.
    text(feed(to("orders/us").arg("--create"), b"one\n"));
    text(feed(to("orders/us").arg("--create"), b"two"));

    let read = |args: &[&str]| text(on("read", place).args(args).output().unwrap());
    assert_eq!(read(&["--stream", "orders/eu"]), lines);
    let some = ["--stream", "orders/eu", "--from", "7", "--to", "900", "--count", "3"];
    assert_eq!(read(&some), "7\n8\n9\n");
    assert_eq!(read(&["--stream", "orders/eu", "--since", "1h ago", "--count", "1"]), "0\n");
    let json = read(&["--stream", "orders/us", "--from", "1", "--format", "json"]);
    let record: Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&record["sequence"], &record["data"]), (&1.into(), &"two".into()));
    let all = read(&["--format", "json", "--count", "1"]);
    assert!(all.contains("\"operation\":true"), "{all}");

    let listed = text(stream("list", "", place).output().unwrap());
    assert!(listed.starts_with("orders/eu 0..3000 ") && listed.contains("\norders/us 0..2 6\n"));
    stdout_of(&mut stream("trim", "orders/eu", &[place, &["--before", "2990"]].concat()));
    let commit = ["--consumer", "mailer", "--next", "2995"];
    stdout_of(&mut stream("commit", "orders/eu", &[place, &commit].concat()));
    let info =
        stdout_of(&mut stream("info", "orders/eu", &[place, &["--format", "json"]].concat()));
    let info: Value = serde_json::from_slice(&info).unwrap();
    assert_eq!((&info["first_sequence"], &info["consumers"][0]["lag"]), (&2990.into(), &5.into()));
    assert_eq!(info["settings"]["retain_seconds"], 7 * 24 * 3600);
    let rest = read(&["--stream", "orders/eu", "--consumer", "mailer"]);
    assert_eq!(rest, lines_of(2995..3000));
    consumers_hear_what_they_miss(place);
    settings_stay_unless_they_are_named(place);
    let remove = [place, &["--consumer", "mailer"]].concat();
    stdout_of(&mut stream("remove-consumer", "orders/eu", &remove));
    assert_eq!(read(&["--stream", "orders/eu", "--consumer", "mailer"]), lines_of(2991..3000));
    let gone = refused(on("read", place).args(["--stream", "orders/eu", "--from", "1"]), 1);
    assert!(gone.contains("from 2991 up to"), "{gone}");

    stdout_of(&mut stream("close", "orders/us", place));
    // A closed stream ends also for readers that follow it.
    assert_eq!(read(&["--stream", "orders/us", "--follow"]), "one\ntwo\n");
    let output = feed(&mut to("orders/us"), b"three\n");
    assert_code(&output, 1);
    assert!(complaint(&output).contains("is closed"));
    stdout_of(&mut stream("delete", "orders/us", place));
    assert!(refused(&mut stream("info", "orders/us", place), 1).contains("was deleted"));
    let past = [place, &["--expire-at", "2000-01-01"]].concat();
    let output = stream("create", "old", &past).output().unwrap();
    assert_code(&output, 2);
    assert!(String::from_utf8_lossy(&output.stderr).contains("is in the past"));
    let strange = refused(&mut stream("create", "a\nb", place), 1);
    assert!(strange.contains("invalid stream name"), "{strange}");
}

/// INPUT-1.
fn a_bad_line_costs_no_other_one(place: &[&str]) {
    let scratch = Scratch::new();
    let rejected = scratch.path().join("rejected");
    stdout_of(&mut stream(
        "create",
        "app",
        &[place, &["--content-type", "application/json"]].concat(),
    ));
    let mut append = on("append", place);
    append.args(["--stream", "app", "--rejected"]).arg(&rejected);
    let good: Vec<String> = (0..700).map(|n| format!("{{\"user\": [{n}, \"é\"]}}\r\n")).collect();
    // Two files, each with a mark.
    let first = good[..9].concat();
    let second = good[9..].concat();
    let input = format!("\u{feff}{first}plain \u{1b}[31mtext\n\u{feff}{second}\n");
    let output = feed(&mut append, input.as_bytes());
    assert_code(&output, 1);
    let said = String::from_utf8(output.stderr).unwrap();
    let first =
        "line 10 is skipped: it is not valid JSON (expected value): \"plain \\u{1b}[31mtext\"\n";
    assert!(said.contains(first) && said.contains("line 702 is skipped"), "{said}");
    assert!(said.ends_with("2 lines were skipped; lines stored: 700\n"), "{said}");
    let stored = good.concat().replace('\r', "");
    assert_eq!(stdout_of(on("read", place).args(["--stream", "app"])), stored.as_bytes());
    // The next run adds to the file.
    assert_code(&feed(&mut append, b"{}\n{\n[]"), 1);
    assert_eq!(std::fs::read(&rejected).unwrap(), b"plain \x1b[31mtext\n\n{\n");
    assert!(stdout_of(on("read", place).args(["--stream", "app"])).ends_with(b"\n{}\n[]\n"));
    stdout_of(&mut stream("delete", "app", place));
}

/// PIPELINE-1. Many batches are in flight when the stream refuses a line.
#[test]
fn a_late_bad_line_keeps_the_order() {
    let scratch = Scratch::new();
    // Short segments limit the size of a batch.
    let node = serve_short_segments(&scratch.log(), &[]);
    let place = ["--server", &node.quic];
    stdout_of(stream("create", "app", &place).args(["--content-type", "application/json"]));

    let too_long = "1".repeat(17 << 20);
    let input = format!(
        "{}bad\n{}{too_long}\n{}worse\n",
        lines_of(0..20_000),
        lines_of(20_000..30_000),
        lines_of(30_000..40_000)
    );
    let rejected = scratch.path().join("rejected");
    let mut append = on("append", &place);
    append.args(["--stream", "app", "--rejected"]).arg(&rejected);
    let output = feed(&mut append, input.as_bytes());
    assert_code(&output, 1);
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("line 20001 is skipped") && said.contains("line 40003 is"), "{said}");
    assert!(said.ends_with("3 lines were skipped; lines stored: 40000\n"), "{said}");
    assert!(std::fs::read_to_string(&rejected).unwrap() == format!("bad\n{too_long}\nworse\n"));
    let stored = stdout_of(on("read", &place).args(["--stream", "app"]));
    assert!(stored == lines_of(0..40_000).as_bytes());
}

#[test]
fn bench_appends_to_a_stream() {
    let scratch = Scratch::new();
    let flags = ["--stream", "load", "--in-flight", "8", "--record-bytes", "9", "--seconds", "0.1"];
    assert!(refused(cairnlog("bench", &scratch.log()).args(flags), 2).contains("--server"));

    let node = serve(&scratch, &[]);
    let place = ["--server", &node.quic];
    assert_code(&on("bench", &place).args(flags).output().unwrap(), 0);
    let first = stdout_of(on("read", &place).args(["--stream", "load", "--count", "1"]));
    assert_eq!(first.len(), "123456789\n".len());
}

#[test]
fn a_directory_has_streams() {
    let scratch = Scratch::new();
    stdout_of(&mut cairnlog("append", &scratch.log()));
    let directory = scratch.log();
    let typo = scratch.path().join("typo");
    for command in ["close", "delete"] {
        let place = ["--dir", typo.to_str().unwrap()];
        assert!(refused(&mut stream(command, "a", &place), 2).contains("no log found"));
    }
    streams_work(&["--dir", directory.to_str().unwrap()]);
    a_bad_line_costs_no_other_one(&["--dir", directory.to_str().unwrap()]);
    stdout_of(&mut cairnlog("verify", &scratch.log()));
}

#[test]
fn a_server_has_streams_and_gets_some_back() {
    let scratch = Scratch::new();
    let start = || serve(&scratch, &[]);
    let node = start();
    streams_work(&["--server", &node.quic]);
    // An empty range needs no answer.
    for range in [["--to", "1"], ["--count", "0"]] {
        let mut read = on("read", &["--server", &node.quic, "--stream", "orders/eu"]);
        assert_eq!(stdout_of(read.args(["--from", "1"]).args(range)), b"");
    }
    a_bad_line_costs_no_other_one(&["--server", &node.quic]);
    let backup = scratch.path().join("backup");
    let copy = scratch.path().join("copy");
    let backup = backup.to_str().unwrap();
    stdout_of(on("backup", &["--server", &node.quic]).args(["--to", backup]));
    stdout_of(&mut stream("delete", "orders/eu", &["--server", &node.quic]));
    node.kill();
    let node = start();
    let restore = |new: &str| {
        let mut restore = cairnlog("restore", &copy);
        restore.args(["--from", backup, "--stream", "orders/", "--as", new]);
        restore.args(["--server", &node.quic, "--format", "json"]);
        restore
    };
    for new in ["back/", "again/"] {
        text(restore(new).output().unwrap());
        let name = format!("{new}eu");
        let read = stdout_of(on("read", &["--server", &node.quic]).args(["--stream", &name]));
        assert_eq!(read, lines_of(2991..3000).as_bytes());
    }
    let said = refused(&mut restore("back/"), 1);
    assert!(said.contains("\"back/eu\" already exists"), "{said}");
    let mut restore = cairnlog("restore", &scratch.path().join("all"));
    let output = restore.args(["--from", backup]).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("`cairnlog stream resume-expiry`"), "{said}");
    node.stop();
}

/// `logs/a` was deleted, and `logs/ab` is in use.
#[test]
fn exactly_one_stream_comes_back() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let place = ["--server", &node.quic];
    let backup_to = |name: &str| {
        let url = scratch.path().join(name);
        stdout_of(on("backup", &place).arg("--to").arg(&url));
        url
    };
    let restore = |from: &Path, copy: &str, stream: &str, new: &str| {
        let mut restore = cairnlog("restore", &scratch.path().join(copy));
        restore.arg("--from").arg(from).args(["--stream", stream, "--as", new]).args(place);
        restore
    };
    for name in ["logs/a", "logs/ab"] {
        let mut append = on("append", &place);
        text(feed(append.args(["--stream", name, "--create"]), format!("of {name}\n").as_bytes()));
    }
    let first = backup_to("first");
    stdout_of(&mut stream("delete", "logs/a", &place));
    let second = backup_to("second");

    let said = refused(&mut restore(&second, "new", "logs/a", "logs/a"), 1);
    assert!(said.contains("\"logs/a\" was deleted") && said.contains("--to-time"), "{said}");
    stdout_of(&mut restore(&first, "old", "logs/a", "logs/a"));
    assert_eq!(stdout_of(on("read", &place).args(["--stream", "logs/a"])), b"of logs/a\n");
    // `log` is the log of the server.
    for other in ["old", "log"] {
        let said = refused(&mut restore(&second, other, "logs/ab", "logs/b"), 2);
        assert!(said.contains("was not restored from"), "{said}");
    }
    stdout_of(&mut restore(&second, "new", "logs/", "more/"));
    assert_eq!(stdout_of(on("read", &place).args(["--stream", "more/ab"])), b"of logs/ab\n");
    node.stop();
}

#[test]
#[ignore = "slow"]
fn a_limit_on_disk_is_named_when_it_removes_records() {
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    // Retention removes only sealed segments, and packed ones could stay below the limit.
    serve.env("CAIRNLOG_RETAIN_DISK_BYTES", "512KiB").args(NO_PACKING);
    let node = Node::start_ready(serve.args(ANY_PORTS).args(SEGMENT));
    let place = ["--server", &*node.quic];
    stdout_of(&mut stream("create", "books", &[&place[..], &["--keep-for", "2d"]].concat()));
    let lines = lines_of(0..99_999);
    text(feed(on("append", &place).args(["--stream", "books"]), lines.as_bytes()));
    node.wait_for_log(&["records_dropped", "retain_disk_bytes"]);
    node.wait_for_log(&["the log's retain_disk_bytes (524288) deletes records of stream books"]);
}

#[test]
#[ignore = "slow"]
fn a_server_warns_of_records_that_are_removed_early() {
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    let limits = ["--retain-seconds", "60", "--retain-bytes", "256KiB"];
    // Retention removes only sealed segments.
    let node = Node::start_ready(serve.args(ANY_PORTS).args(SEGMENT).args(limits));
    let place = ["--server", &*node.quic];
    for (name, seconds) in [("short", "59s"), ("books", "2d")] {
        stdout_of(&mut stream("create", name, &[&place[..], &["--keep-for", seconds]].concat()));
    }
    text(feed(on("append", &place).args(["--stream", "short"]), b"a\nb\nc\n"));
    let commit = ["--consumer", "slow", "--next", "1"];
    stdout_of(&mut stream("commit", "short", &[&place[..], &commit].concat()));
    stdout_of(&mut stream("trim", "short", &[&place[..], &["--before", "3"]].concat()));
    let commit = ["--consumer", "archive", "--next", "2"];
    stdout_of(&mut stream("commit-log", "", &[&place[..], &commit].concat()));
    let lines = lines_of(0..99_999);
    text(feed(on("append", &place).args(["--stream", "bulk", "--create"]), lines.as_bytes()));
    let warnings = [
        "warning: the log's retain_seconds (1m) deletes records of stream books, although the \
         stream's own retention is 2d",
        "warning: the log's retain_bytes (262144) deletes records of stream short, although the \
         stream's own retention is 59s",
        "records 1 to 2 of stream short were removed before consumer slow had processed them",
        "of the log were removed before consumer archive had processed them",
    ];
    eventually("the warnings", || {
        let told = node.log_lines();
        let is_missing = |warning: &&&str| !told.iter().any(|line| line.contains(**warning));
        let Some(missing) = warnings.iter().find(is_missing) else { return Ok(()) };
        // Old records may stay until the log grows.
        text(feed(on("append", &place).args(["--stream", "bulk"]), lines.as_bytes()));
        Err((*missing).to_owned())
    });
    let is_wrong =
        |line: &String| line.contains("retain_seconds (1m) deletes records of stream short");
    assert!(!node.log_lines().iter().any(is_wrong));
    let warning = "retain_seconds (1m) deletes records of stream books, although the stream's \
                   own retention is 3d";
    let keep = [&place[..], &["--keep-for", "3d"]].concat();
    assert!(said(&mut stream("set", "books", &keep)).contains(warning));
    eventually("a warning in the status", || {
        let status = text(on("status", &place).output().unwrap());
        if status.contains(warning) { Ok(()) } else { Err(status) }
    });
    node.stop();
}

/// The new stream has more records than the reader has seen of the old one.
#[test]
fn a_reader_of_a_directory_ends_with_its_stream() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let place = ["--server", &*node.quic];
    let append = |lines: &[u8]| {
        text(feed(on("append", &place).args(["--stream", "a", "--create"]), lines));
    };
    append(b"old\n");
    let mut reader = cairnlog("read", &scratch.log());
    let mut reader = reader.args(["--stream", "a", "--follow"]).spawn().unwrap();
    let mut line = String::new();
    let mut lines = BufReader::new(reader.stdout.take().unwrap());
    lines.read_line(&mut line).unwrap();
    stdout_of(&mut stream("delete", "a", &place));
    append(b"new\nnew\nnew\n");
    let output = reader.wait_with_output().unwrap();
    assert_code(&output, 1);
    assert!(line == "old\n" && complaint(&output).contains("was deleted"), "{output:?}");
    node.stop();
}

#[test]
fn a_reader_of_a_directory_ends_if_nothing_can_come() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let place = ["--dir", log.to_str().unwrap()];
    text(feed(on("append", &place).args(["--stream", "a", "--create"]), b"0\n1\n2\n3\n"));
    stdout_of(stream("commit", "a", &place).args(["--consumer", "slow", "--next", "1"]));
    let trim = |before: &str| {
        let both = scratch.path().join("both");
        let file = File::create(&both).unwrap();
        let mut trim = stream("trim", "a", &place);
        trim.args(["--before", before, "--format", "json"]).stdout(file.try_clone().unwrap());
        stdout_of(trim.stderr(file));
        std::fs::read_to_string(both).unwrap()
    };
    let shown = trim("2");
    assert!(
        shown.starts_with('{') && shown.ends_with("processed them: offsets 1 to 1\n"),
        "{shown}"
    );
    let read = |args: &[&str]| {
        text(on("read", &place).args(["--stream", "a"]).args(args).output().unwrap())
    };
    // The later start counts.
    assert_eq!(read(&["--from", "0", "--since", "1h ago"]), "2\n3\n");
    assert_eq!(read(&["--follow", "--since", "now", "--to", "4"]), "");
    trim("4");
    assert_eq!(read(&["--follow", "--to", "3"]), "");
}

/// Also if the record before the offset was removed, so that nothing is left to compare.
#[test]
fn an_offset_belongs_to_one_stream() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let place = ["--server", &*node.quic];
    let append = || {
        text(feed(on("append", &place).args(["--stream", "a", "--create"]), b"x\n"));
        let info = stream("info", "a", &[&place[..], &["--format", "json"]].concat());
        let info: Value = serde_json::from_slice(&stdout_of(&mut { info })).unwrap();
        let [next, last_lsn] =
            ["next_sequence", "last_lsn"].map(|name| info[name].as_u64().unwrap());
        format!("{next:016}_{last_lsn:016}")
    };
    let old = append();
    stdout_of(&mut stream("delete", "a", &place));
    let new = append();
    append();
    let status = |offset: &str| node.get(&format!("/v1/stream/a?offset={offset}")).unwrap().0;
    assert_eq!((status(&old), status(&new)), (410, 200));
    stdout_of(&mut stream("trim", "a", &[&place[..], &["--before", "1"]].concat()));
    assert_eq!((status(&old), status(&new)), (410, 200));
    node.stop();
}

#[test]
fn a_trim_keeps_what_a_consumer_of_the_log_needs() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let place = ["--dir", log.to_str().unwrap()];
    crate::common::append(&log, lines_of(1..50_001));
    let commit = |next: &str| {
        let args = [&place[..], &["--consumer", "archive", "--next", next]].concat();
        stdout_of(&mut stream("commit-log", "", &args));
    };
    commit("20000");
    let trim = || {
        let output = cairnlog("trim --confirm", &log).args(["--before", "40000"]).output().unwrap();
        assert_code(&output, 0);
        let first =
            String::from_utf8_lossy(&output.stdout).trim_end().rsplit(' ').next().map(str::parse);
        (first.unwrap().unwrap(), String::from_utf8(output.stderr).unwrap())
    };
    assert!(
        refused(cairnlog("trim --confirm", &log).args(["--before", "40000"]), 2)
            .contains("checkpoint")
    );
    crate::common::append(&log, "one more\n");
    commit("30000");
    let (first, said): (u64, String) = trim();
    assert!(
        (10_000..=30_000).contains(&first) && said.contains("\"archive\" has not processed them"),
        "{said}"
    );
    stdout_of(&mut stream(
        "remove-consumer",
        "",
        &[&place[..], &["--consumer", "archive"]].concat(),
    ));
    assert!(trim().0 > 30_000);
}

#[test]
fn a_trim_writes_its_checkpoints_on_request() {
    let scratch = Scratch::new();
    let log = scratch.log();
    let mut append = cairnlog("append", &log);
    append.args(SEGMENT).args(["--stream", "a", "--create"]);
    assert_code(&feed(&mut append, lines_of(0..50_000).as_bytes()), 0);
    let mut trim = cairnlog("trim --confirm", &log);
    assert!(refused(trim.args(["--before", "40000"]), 2).contains("--checkpoint"));

    stdout_of(trim.arg("--checkpoint"));
    let rest =
        String::from_utf8(stdout_of(cairnlog("read", &log).args(["--stream", "a"]))).unwrap();
    let first: u64 = rest.lines().next().unwrap().parse().unwrap();
    assert!((20_000..40_000).contains(&first), "{first}");
    assert_eq!(rest, lines_of(first..50_000));
    stdout_of(&mut cairnlog("verify", &log));
}

#[test]
#[ignore = "slow"]
fn expired_chats_free_their_space() {
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    // Only sealed segments are dropped.
    let node = Node::start_ready(serve.args(ANY_PORTS).args(SEGMENT).args(["--undo-seconds", "1"]));
    let place = ["--server", &node.quic];
    stdout_of(&mut stream("create", "clock", &place));
    let lines = format!("{}\n", "z".repeat(9000)).repeat(50);
    let mut append = on("append", &place);
    text(feed(append.args(["--stream", "chat", "--create"]), lines.as_bytes()));
    // On a busy machine, it expires before the command has shown its new settings.
    stream("set", "chat", &place).args(["--expire-idle", "1s"]).output().unwrap();
    eventually("a short log", || {
        // Two checkpoints stay, so the log has to go on.
        stdout_of(stream("set", "clock", &place).args(["--keep-for", "1h"]));
        let status: Value = serde_json::from_str(&node.status()).unwrap();
        let first_lsn = status["first_lsn"].as_u64().unwrap();
        if first_lsn > 40 { Ok(()) } else { Err(first_lsn.to_string()) }
    });
    let event = node.wait_for_log(&[" info records_dropped: ", "reason=dead"]);
    assert!(event.contains("first_lsn=1 "), "{event}");
    node.stop();
}

/// `log create` in a running server, and `--log` on the server and on its directory.
#[test]
fn a_folder_gets_a_log_of_its_own() {
    let scratch = Scratch::new();
    let start = || serve(&scratch, &[]);
    let node = start();
    let log = |node: &Node, args: &[&str]| {
        let mut log = bare("log");
        log.args(args).args(["--server", &node.quic]);
        log
    };
    let append = |stream: &str, more: &[&str], line: &[u8]| {
        let mut append = on("append", &["--server", &node.quic]);
        text(feed(append.args(["--stream", stream, "--create"]).args(more), line));
    };
    append("debug/old", &[], b"before\n");

    let add = ["add", "--prefix", "debug/", "--retain-seconds", "30d"];
    let told = text(log(&node, &add).arg("--dry-run").output().unwrap());
    let first = "log 2 would get all new streams below debug/, and keep them for 30d\n";
    let stay = "\n  stay        1 existing streams";
    assert!(told.starts_with(first) && told.contains(stay), "{told}");
    let listed = |node: &Node| text(log(node, &["list"]).output().unwrap());
    assert_eq!(listed(&node).lines().count(), 2);
    // The second time, it is there.
    for _ in 0..2 {
        assert_eq!(stdout_of(&mut log(&node, &[&add[..], &["--confirm", "2"]].concat())), b"");
    }
    let lines = listed(&node);
    assert!(lines.contains("everything else") && lines.contains("30d"), "{lines}");
    let said = refused(&mut log(&node, &["set", "1", "--retain-bytes", "1GB"]), 2);
    assert!(said.contains("configuration"), "{said}");
    let set = ["set", "2", "--retain-seconds", "7d", "--retain-bytes", "8GB"];
    let told = text(log(&node, &set).arg("--dry-run").output().unwrap());
    assert!(told.starts_with("log 2 would keep its records for 7d, up to 7.45 GiB\n"), "{told}");
    stdout_of(&mut log(&node, &[&set[..], &["--confirm"]].concat()));
    assert!(listed(&node).contains("7d, 7.45 GiB"), "{}", listed(&node));

    append("debug/new", &[], b"after\n");
    append("debug/old", &[], b"still here\n");
    eventually("the metrics of log 2", || {
        let (_, metrics) = node.get("/metrics")?;
        let is_told = metrics.contains("\ncairnlog_streams{log=\"2\"} 1\n");
        is_told.then_some(()).ok_or(metrics)
    });
    let status = stdout_of(on("status", &["--server", &node.quic]).args(["--format", "json"]));
    let status: Value = serde_json::from_slice(&status).unwrap();
    assert_eq!(
        (&status["logs"][0]["log"], &status["logs"][0]["folder"]),
        (&2.into(), &"debug/".into())
    );
    node.stop();

    let directory = scratch.log();
    let read = |log: &str, stream: &str| {
        let mut read = cairnlog("read", &directory);
        read.args(["--log", log, "--stream", stream]);
        read
    };
    assert_eq!(stdout_of(&mut read("2", "debug/new")), b"after\n");
    assert_eq!(stdout_of(&mut read("1", "debug/old")), b"before\nstill here\n");
    let missing = read("3", "debug/new").output().unwrap();
    assert_code(&missing, 2);
    assert!(String::from_utf8_lossy(&missing.stderr).contains("log 3 does not exist in"));
    let node = start();
    eventually("the limits of log 2", || {
        let lines = listed(&node);
        if lines.contains("7d, 7.45 GiB") { Ok(()) } else { Err(lines) }
    });
    node.stop();
}
