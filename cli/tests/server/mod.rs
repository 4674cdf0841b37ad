//! A single server: records are returned unchanged, as with a directory. Health checks, signals,
//! and `kill -9`.

mod contract;
mod crowd;
mod health;
mod install;
pub(crate) mod memory;
mod predecessor;

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use crate::common::serving::{
    ANY_PORTS, Node, TIMEOUT, serve, serve_in_own_session, serve_short_segments, text,
};
use crate::common::{
    Running, Scratch, append, assert_code, bare, cairnlog, complaint, contents, feed, has_time,
    in_front, lines_of, stdout_of, warns_of_open_files,
};
use rcgen::{CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

fn status_of(node: &Node) -> Value {
    serde_json::from_str(&node.status()).unwrap()
}

#[test]
fn numbers_come_back() {
    let scratch = Scratch::new();
    // The reads must cross segments.
    let node = serve_short_segments(&scratch.log(), &[]);
    let numbers = lines_of(1..50_001);
    let output = feed(node.client("append").arg("--print-lsn"), numbers.as_bytes());
    assert_eq!(text(output), numbers);
    assert_eq!(stdout_of(&mut node.client("read")), numbers.as_bytes());
    let some = stdout_of(node.client("read").args(["--from", "7", "--to", "900", "--count", "3"]));
    assert_eq!(some, b"7\n8\n9\n");
    // The same records through the server and from its directory, before and after it ends.
    let json = ["--format", "json"];
    let through = stdout_of(node.client("read").args(json));
    assert!(through == stdout_of(cairnlog("read", &scratch.log()).args(json)));
    node.stop();
    assert!(through == stdout_of(cairnlog("read", &scratch.log()).args(json)));
    stdout_of(&mut cairnlog("verify", &scratch.log()));
}

/// A producer that lost the printed LSNs gets the same ones again, also if other records are
/// between them.
#[test]
fn a_named_input_gets_its_lsns_again() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let input = scratch.path().join("input");
    let import = |lines: String| {
        std::fs::write(&input, lines).unwrap();
        let mut command = node.client("append");
        command.args(["--producer", "import", "--print-lsn", "--input"]).arg(&input);
        command.output().unwrap()
    };
    assert_eq!(import(lines_of(1..601)).stdout, lines_of(1..601).as_bytes());
    stdout_of(node.client("append").stdin(std::fs::File::open(&input).unwrap()));
    let lsns = lines_of((1..601).chain(1201..1401));
    for _ in 0..2 {
        let output = import(lines_of(1..801));
        assert_code(&output, 0);
        assert!(output.stdout == lsns.as_bytes(), "{output:?}");
    }
    let output = import(lines_of(1..11));
    assert_code(&output, 2);
    let talk = String::from_utf8(output.stderr).unwrap();
    assert!(talk.contains("the input has only 10"), "{talk}");
    assert_eq!(status_of(&node)["end_lsn"], 1401);
    node.stop();
}

#[test]
fn a_file_and_any_bytes_come_back() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.lock");
    stdout_of(node.client("append").arg("--input").arg(&path));
    assert_eq!(stdout_of(&mut node.client("read")), std::fs::read(path).unwrap());
    let before = status_of(&node)["end_lsn"].as_u64().unwrap();
    let bytes: Vec<u8> = (0..=255).filter(|byte| *byte != b'\n').collect();
    text(feed(&mut node.client("append"), &bytes));
    let mut read = node.client("read");
    let found = stdout_of(read.args(["--from", &before.to_string()]));
    assert_eq!(found, [&bytes[..], b"\n"].concat());
}

#[test]
fn what_arrived_is_acknowledged_at_once() {
    for ack in ["buffered", "local", "quorum", "all"] {
        let scratch = Scratch::new();
        let node = serve(&scratch, &[]);
        let mut command = node.client("append");
        let mut running = Running::start(command.args(["--print-lsn", "--ack", ack]));
        running.write("one\n");
        assert_eq!(running.read_line(), "1\n", "{ack}");
        running.write("two\nthree\nfo");
        assert_eq!(running.read_line(), "2\n");
        assert_eq!(running.read_line(), "3\n");
        running.write("ur\nfive");
        assert_eq!(running.read_line(), "4\n");
        running.close_stdin();
        assert_eq!(running.read_line(), "5\n");
        assert_eq!(running.end(), Some(0));
    }
}

#[test]
fn readers_follow() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let mut following = Running::start(node.client("read").args(["--follow", "--count", "4"]));
    for (line, others) in [("one\n", "two\n"), ("three\n", "four\n")] {
        text(feed(&mut node.client("append"), line.as_bytes()));
        assert_eq!(following.read_line(), line);
        text(feed(&mut node.client("append"), others.as_bytes()));
        assert_eq!(following.read_line(), others);
    }
    assert_eq!(following.end(), Some(0));
    // A reader whose output is closed ends by itself.
    let mut unheard = Running::start(node.client("read").arg("--follow"));
    assert_eq!(unheard.read_line(), "one\n");
    unheard.close_stdout();
    assert_eq!(unheard.end(), Some(0));
}

#[test]
fn status_and_health_checks_respond() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    text(feed(&mut node.client("append"), lines_of(1..11).as_bytes()));
    let json = text(node.client("status").args(["--format", "json"]).output().unwrap());
    for status in [status_of(&node), serde_json::from_str::<Value>(&json).unwrap()] {
        assert_eq!(status["node_id"], 1, "{status}");
        assert_eq!(status["role"], "leader", "{status}");
        assert_eq!(status["leader"], 1, "{status}");
        assert_eq!(status["first_lsn"], 1, "{status}");
        for key in ["durable_lsn", "commit_lsn", "end_lsn"] {
            assert_eq!(status[key], 11, "{key} of {status}");
        }
        assert_eq!(status["degraded"], false, "{status}");
        assert!(status["epoch"].as_u64().unwrap() >= 1, "{status}");
    }
    assert!(text(node.client("status").output().unwrap()).contains("leader"));
    assert_eq!(node.get("/livez").unwrap().0, 200);
    let (code, metrics) = node.get("/metrics").unwrap();
    assert_eq!(code, 200);
    for line in ["cairnlog_commit_lsn 11", "cairnlog_role{role=\"leader\"} 1", "cairnlog_ready 1"] {
        assert!(metrics.lines().any(|found| found == line), "{line} in\n{metrics}");
    }
    assert_eq!(node.get("/nothing").unwrap().0, 404);
}

#[test]
#[ignore = "slow"]
fn connections_are_measured() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    for (ack, writers, in_flight) in [("buffered", 1, 1), ("quorum", 3, 8)] {
        let writers = format!("{writers}");
        let in_flight = format!("{in_flight}");
        let mut command = node.client("bench");
        command.args(["--format", "json", "--seconds", "2", "--ack", ack]);
        command.args(["--writers", &writers, "--in-flight", &in_flight]);
        let response: Value = serde_json::from_slice(&stdout_of(&mut command)).unwrap();
        assert_eq!(response["ack"], ack);
        assert!(response["appends_per_second"].as_f64().unwrap() > 0.0, "{response}");
        assert!(response["p50_us"].as_f64().unwrap() <= response["max_us"].as_f64().unwrap());
    }
}

#[test]
fn signals_end_the_server_cleanly() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        let scratch = Scratch::new();
        let heard = UnixDatagram::bind(scratch.path().join("notify")).unwrap();
        heard.set_read_timeout(Some(TIMEOUT)).unwrap();
        let hear = || {
            let mut buffer = [0; 64];
            let length = heard.recv(&mut buffer).unwrap();
            String::from_utf8(buffer[..length].to_vec()).unwrap()
        };
        let mut command = cairnlog("serve", &scratch.log());
        command.args(ANY_PORTS).env("NOTIFY_SOCKET", scratch.path().join("notify"));
        let node = Node::start(&mut in_front(&command));
        assert_eq!(hear(), "READY=1");
        // Records in memory become durable when the server ends.
        let mut append = Running::start(&mut node.client("append --ack buffered --print-lsn"));
        append.write("one\ntwo\n");
        assert_eq!([append.read_line(), append.read_line()], ["1\n", "2\n"]);
        // `timeout` signals the process and its process group: two signals at the same time count
        // as one.
        (0..2).for_each(|_| node.signal(signal));
        assert_eq!(hear(), "STOPPING=1");
        node.wait_for_log(&[" info stopped: "]);
        assert_eq!(node.wait(), Some(0));
        assert_eq!(stdout_of(&mut cairnlog("read", &scratch.log())), b"one\ntwo\n");
    }
}

/// EVENTLOG-1, from the start with its version to the end.
#[test]
fn every_line_has_a_time_and_a_node() {
    let scratch = Scratch::new();
    let mut command = cairnlog("serve", &scratch.log());
    command.args(ANY_PORTS).args(["--node-id", "3"]).env("CAIRNLOG_XYZ", "1");
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let mut said: Vec<String> = Vec::new();
    while !said.iter().any(|line| line.contains(" serving: ")) {
        said.push(lines.next().unwrap());
    }
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    said.extend(lines);
    assert!(child.wait().unwrap().success());
    let names_node = |line: &String| line.contains("node 3, ") || line.ends_with(" node_id=3");
    assert!(said.iter().all(|line| has_time(line) && names_node(line)), "{said:#?}");
    said.retain(|line| !warns_of_open_files(line));
    assert!(said[0].contains("CAIRNLOG_XYZ is ignored"), "{said:#?}");
    let version = format!(" info starting: cairnlog {}, node 3, ", env!("CARGO_PKG_VERSION"));
    assert!(said[1].contains(&version), "{said:#?}");
    assert!(said.last().unwrap().contains(" info stopped: "), "{said:#?}");
    let about_buffers = said.iter().filter(|line| line.contains("UDP buffer"));
    assert!(about_buffers.count() <= 1, "{said:#?}");
}

/// `nohup` starts a command with SIGHUP ignored, so that it survives the end of the terminal.
#[test]
fn an_ignored_hangup_stays_ignored() {
    let scratch = Scratch::new();
    let serve = cairnlog("serve", &scratch.log());
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' HUP; exec \"$@\"", "sh"]).arg(serve.get_program());
    command.args(serve.get_args()).args(ANY_PORTS).env_clear();
    let node = Node::start(&mut command);
    node.signal(Signal::HUP);
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(node.get("/livez").unwrap().0, 200);
    node.stop();
}

/// A server without requests in progress does not wait for clients that are gone.
#[test]
#[ignore = "alone: a server must stop in 2 s"]
fn an_idle_server_ends_at_once() {
    let scratch = Scratch::new();
    for _ in 0..5 {
        let node = serve(&scratch, &[]);
        text(feed(&mut node.client("append"), b"one\n"));
        let start = Instant::now();
        node.stop();
        // Waiting for clients would take 3 s.
        assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
    }
}

#[test]
fn a_kill_loses_nothing_acknowledged() {
    let scratch = Scratch::new();
    let mut acknowledged = Vec::new();
    for round in 0..5 {
        // With short segments, a kill can meet the change to the next one.
        let node = serve_short_segments(&scratch.log(), &[]);
        let mut running = Running::start(node.client("append").arg("--print-lsn"));
        let lines: Vec<String> = (0..2000).map(|number| format!("{round} {number}")).collect();
        running.write(&(lines.join("\n") + "\n"));
        for line in &lines[..500] {
            let lsn: usize = running.read_line().trim().parse().unwrap();
            acknowledged.push((lsn, line.clone()));
        }
        node.kill();
        drop(running);
        let read = text(cairnlog("read", &scratch.log()).output().unwrap());
        let found: Vec<&str> = read.lines().collect();
        for (lsn, line) in &acknowledged {
            assert_eq!(found[lsn - 1], line, "{lsn}");
        }
    }
    stdout_of(&mut cairnlog("verify", &scratch.log()));
}

#[test]
#[ignore = "slow"]
fn a_directory_has_one_owner() {
    let scratch = Scratch::new();
    append(&scratch.log(), "one\n");
    let node = serve(&scratch, &[]);
    // Records that were in the directory are served.
    assert_eq!(stdout_of(&mut node.client("read")), b"one\n");
    assert_code(&feed(&mut cairnlog("append", &scratch.log()), b"two\n"), 2);
    let mut second = cairnlog("serve", &scratch.log());
    let output = second.args(ANY_PORTS).args(["--log-format", "json"]).output().unwrap();
    assert_code(&output, 2);
    let events = String::from_utf8(output.stderr).unwrap();
    let event: Value = serde_json::from_str(events.lines().last().unwrap()).unwrap();
    assert_eq!(event["event"], "failed");
    assert!(event["reason"].as_str().unwrap().contains("another writer"), "{event}");
    // The HTTP address is in use by the other server.
    let other = scratch.path().join("other");
    let mut command = cairnlog("serve", &other);
    let output = command.args(["--listen", "127.0.0.1:0", "--http", &node.http]).output().unwrap();
    assert_code(&output, 2);
    assert!(complaint(&output).contains("--http"), "{output:?}");
    assert!(!other.exists());
    // A copy of the directory under another node number would have the first node's vote.
    node.stop();
    let mut copied = cairnlog("serve", &scratch.log());
    let output = copied.args(ANY_PORTS).args(["--node-id", "2"]).output().unwrap();
    assert_code(&output, 2);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("directory of node 1"), "{said}");
}

#[test]
fn the_environment_takes_precedence_over_the_file() {
    let scratch = Scratch::new();
    let file = scratch.path().join("cairnlog.toml");
    std::fs::write(&file, "node_id = 7\npeer = ['1=127.0.0.1:1']\n").unwrap();
    let refused = |flag: Option<&str>, variable: Option<&str>| {
        let mut command = cairnlog("serve", &scratch.log());
        command.args(ANY_PORTS).arg("--config").arg(&file);
        if let Some(flag) = flag {
            command.args(["--node-id", flag]);
        }
        if let Some(variable) = variable {
            command.env("CAIRNLOG_NODE_ID", variable);
        }
        let output = command.output().unwrap();
        assert_code(&output, 2);
        complaint(&output)
    };
    assert!(refused(None, None).contains("not list this node (node 7)"));
    let named = refused(None, Some("8"));
    assert!(
        named.contains("not list this node (node 8)") && named.contains("CAIRNLOG_NODE_ID"),
        "{named}"
    );
    assert!(refused(Some("9"), Some("8")).contains("not list this node (node 9)"));
    std::fs::write(&file, "node_id = 7\npeer = ['1=127.0.0.1:1']\nadopt = true\ngso = true\n")
        .unwrap();
    assert!(refused(None, None).contains("not list this node (node 7)"));
    for text in ["speed = 1\n", "retain_bytes = '1X'\n", "dir = [\n"] {
        std::fs::write(&file, text).unwrap();
        assert!(refused(None, None).contains("cairnlog.toml: "), "{text}");
    }
    // No attempt has made a directory.
    assert_eq!(contents(scratch.path()).len(), 1);
}

/// Without a certificate, or with one of another authority, a command fails at once and says what
/// to do.
#[test]
fn wrong_certificates_are_reported() {
    let scratch = Scratch::new();
    let made = scratch.path().join("tls");
    stdout_of(bare("cert").args(["create", "--nodes", "2", "--out"]).arg(&made));
    let serve = |folder: &str| {
        let mut command = cairnlog("serve", &scratch.log());
        command.args(ANY_PORTS).arg("--tls-dir").arg(made.join(folder));
        command
    };
    for (folder, whose) in [("node-2", "node 2"), ("client", "no name like node-N.cairnlog")] {
        let output = serve(folder).output().unwrap();
        assert_code(&output, 2);
        assert!(complaint(&output).contains(whose), "{output:?}");
    }
    let node = Node::start(&mut serve("node-1"));
    let start = Instant::now();
    let output = feed(&mut node.client("append"), b"one\n");
    assert_code(&output, 2);
    assert!(complaint(&output).contains("--tls-dir"), "{output:?}");
    assert!(start.elapsed() < Duration::from_secs(20), "the connection was retried");
    stdout_of(node.client("status").arg("--tls-dir").arg(made.join("client")));
    node.stop();
}

/// Certificates for a name and their authority, valid between these days from now.
fn write_dated(folder: &Path, name: &str, days: [i64; 2], authority: &CertifiedIssuer<KeyPair>) {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let day = |days: i64| {
        let seconds = now.as_secs().checked_add_signed(days * 86400 + 600).unwrap();
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds)
    };
    params.not_before = day(days[0]);
    params.not_after = day(days[1]);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, authority).unwrap();
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    std::fs::write(folder.join("cert.pem"), certificate.pem()).unwrap();
    std::fs::write(folder.join("key.pem"), key.serialize_pem()).unwrap();
    let names = "admins = ['client.cairnlog']\n[nodes]\n1 = 'node-1.cairnlog'\n";
    std::fs::write(folder.join("names.toml"), names).unwrap();
}

#[test]
fn certificates_warn_before_they_end() {
    let scratch = Scratch::new();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let make = |folder: &str, name: &str, days| {
        let folder = scratch.path().join(folder);
        write_dated(&folder, name, days, &authority);
        folder
    };
    let check = |folder: &Path| {
        let mut command = bare("config");
        command.args(["check", "--dir", "x", "--tls-dir"]).arg(folder).output().unwrap()
    };
    for (name, days, because) in
        [("ended", [-9, -2], "expired 47 hours ago"), ("early", [2, 9], "not valid yet")]
    {
        let output = check(&make(name, "node-1.cairnlog", days));
        assert_code(&output, 2);
        assert!(complaint(&output).contains(because), "{output:?}");
    }
    let node = make("node-1", "node-1.cairnlog", [-345, 20]);
    let client = make("client", "client.cairnlog", [-355, 10]);
    let output = check(&node);
    assert_code(&output, 0);
    assert!(complaint(&output).contains("cert.pem expires in 20 days"), "{output:?}");
    let mut command = cairnlog("serve", &scratch.log());
    let node = Node::start(command.args(ANY_PORTS).arg("--tls-dir").arg(node));
    node.wait_for_log(&[" warn certificate_ends: ", "days=20", "certificate=own"]);
    node.wait_until_ready();
    assert!(
        node.get("/metrics")
            .unwrap()
            .1
            .contains("cairnlog_certificate_end_seconds{certificate=\"own\"} ")
    );
    let output = node.client("status").arg("--tls-dir").arg(client).output().unwrap();
    let said = String::from_utf8(output.stderr.clone()).unwrap();
    let (warning, verdict) = said.split_once('\n').unwrap();
    assert!(warning.contains("client: the certificate in cert.pem expires in 10 days"), "{said}");
    assert!(verdict.starts_with("cairnlog: attention: "), "{said}");
    let line = text(output);
    assert!(
        line.ends_with("  the certificate in cert.pem expires in 20 days: replace it\n"),
        "{line}"
    );
    node.stop();
}

#[test]
fn status_is_shown_again_and_again() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let mut watching = Running::start(node.client("status").arg("--watch"));
    for part in ["node 1 leads, epoch 1", "records/s  "].repeat(2) {
        loop {
            let line = watching.read_line();
            assert!(!line.is_empty(), "it ended");
            if line.contains(part) {
                break;
            }
        }
    }
    node.stop();
}

#[test]
#[ignore = "slow"]
fn usage_is_checked() {
    let scratch = Scratch::new();
    for args in [
        &["serve"][..],
        &["serve", "--dir", "x", "--peer", "2=127.0.0.1:1"],
        &["serve", "--dir", "x", "--listen", "nowhere"],
        &["serve", "--dir", "x", "--coordination", "etcd"],
        &["serve", "--dir", "x", "--etcd", "nowhere"],
        &["append"],
        &["append", "--dir", "x", "--server", "127.0.0.1:1"],
        &["append", "--server", "127.0.0.1:1", "--producer", "a/b"],
        &["append", "--dir", "x", "--ack", "all"],
        &["bench", "--dir", "x", "--ack", "quorum"],
        &["read", "--server", "127.0.0.1:1", "--salvage"],
        &["read", "--server", "127.0.0.1:1", "--from", "5", "--to", "4"],
        &["promote", "--server", "127.0.0.1:1,127.0.0.1:2"],
        // No server listens there.
        &["status", "--server", "127.0.0.1:1"],
        &["cert", "create", "--out", "x", "--nodes", "0"],
    ] {
        let mut command = bare(args[0]);
        let output = command.args(&args[1..]).current_dir(scratch.path()).output().unwrap();
        assert_code(&output, 2);
    }
    assert_eq!(contents(scratch.path()), []);
    let output = bare("status").args(["--server", "127.0.0.1:1"]).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    let early = "cairnlog: no response from 127.0.0.1:1 yet; retrying for up to 5 s\n";
    let (advice, rest) = said.strip_prefix(early).unwrap().split_once('\n').unwrap();
    assert!(advice.contains("CAIRNLOG_SERVER") && advice.contains("7400"), "{said}");
    assert_eq!(rest, "cairnlog: 127.0.0.1:1 does not answer\n");
    // `--dir` takes precedence over `CAIRNLOG_SERVER`.
    append(&scratch.log(), "one\n");
    let mut command = cairnlog("read", &scratch.log());
    let output = command.env("CAIRNLOG_SERVER", "127.0.0.1:1").output().unwrap();
    assert_eq!(text(output), "one\n");
}

#[test]
fn events_as_json_are_objects_one_a_line() {
    let scratch = Scratch::new();
    let with = |flags: &[&str]| {
        let mut command = cairnlog("serve", &scratch.log());
        Node::start(command.args(ANY_PORTS).args(flags))
    };
    let node = with(&["--log-format", "json", "--log-level", "debug"]);
    node.wait_for_log(&["\"event\":\"leads\""]);
    text(feed(&mut node.client("append"), b"one\n"));
    node.wait_for_log(&["\"event\":\"client_gone\""]);
    let mut lines = node.log_lines();
    for line in &lines {
        for part in ["\"time\":\"20", "Z\"", "\"level\":\"", "\"text\":\"", "\"node_id\":1"] {
            assert!(line.contains(part) && line.ends_with('}'), "{part} in {line}");
        }
    }
    lines.retain(|line| !warns_of_open_files(line));
    assert!(lines[0].contains("\"event\":\"starting\"") && lines[0].contains("\"version\":"));
    assert!(lines[1].contains("\"event\":\"opened\"") && lines[1].contains("\"end_lsn\":1"));
    assert!(lines.iter().any(|line| line.contains("\"event\":\"client_connected\"")));
    node.stop();
    // Events below the level are not written.
    let node = with(&["--log-level", "warn"]);
    node.wait_until_ready();
    let said = node.log_lines();
    assert!(
        said.iter().all(|line| line.contains(" serving: ") || line.contains(" warning: ")),
        "only what is about the command itself: {said:?}"
    );
    node.stop();
}

#[test]
#[ignore = "slow"]
fn the_scrub_keeps_its_interval() {
    let scratch = Scratch::new();
    append(&scratch.log(), lines_of(1..40_001));
    let rounds = |node: &Node| {
        let (_, metrics) = node.get("/metrics").unwrap();
        let line = metrics.lines().find(|line| line.starts_with("cairnlog_scrub_rounds_total "));
        line.unwrap().rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let with = |bytes: &str| {
        let flags = ["--scrub-interval-seconds", "1", "--scrub-bytes-per-second", bytes];
        serve_in_own_session(&scratch.log(), &flags)
    };
    let node = with("64MiB");
    node.wait_for_round("scrub");
    assert!(rounds(&node) > 0);
    node.stop();
    let node = with("0");
    // Maintenance runs this job, and would start the scrub.
    node.wait_for_round("log_retention");
    assert_eq!(node.rounds_of("scrub"), None);
    assert_eq!(rounds(&node), 0, "the scrub is off");
    node.stop();
}
