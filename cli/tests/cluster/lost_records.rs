//! Runs the table "Lost records" of the manual. A client for each row runs through one failover,
//! which loses records that were acknowledged below `quorum`. The rows about a leader without a
//! majority use the same nodes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Output, Stdio};

use cairnlog_replication::{
    Ack, AppendOptions, Appended, Appender, Client, ClientConfig, ErrorKind, ReadOptions, Reader,
    StreamAppend, Visibility,
};
use tokio::runtime::Runtime;

use crate::common::http::{Response, exchange};
use crate::common::replicas::{Cluster, Loopback, NODES};
use crate::common::serving::{TIMEOUT, eventually, text};
use crate::common::{Running, Scratch, assert_code, feed, stdout_of};

const GUARANTEES: &str = include_str!("../../docs/reference/guarantees.md");
const ALL: [usize; NODES] = [1, 2, 3];
const PLAIN: &str = "Content-Type: text/plain\r\n";
const STREAMS: [&str; 10] =
    ["stream", "key", "json", "last", "buffer", "idle", "rust", "http", "jobs", "alone"];

/// The first cells of the table's rows that have not been checked yet.
struct Rows(BTreeSet<&'static str>);

impl Rows {
    fn of_manual() -> Rows {
        let (_, section) = GUARANTEES.split_once("\n## Lost records\n").unwrap();
        let lines = section.lines().skip_while(|line| !line.starts_with('|'));
        let rows = lines.take_while(|line| line.starts_with('|')).skip(2);
        Rows(rows.map(|row| row.split('|').nth(1).unwrap().trim()).collect())
    }

    fn check(&mut self, row: &str, check: impl FnOnce()) {
        assert!(self.0.remove(row), "the manual has no row {row:?}");
        check();
    }
}

/// A running `append`, whose line N is `NAME-N`. It keeps line 1, and loses line 2.
struct Writer {
    name: &'static str,
    child: Child,
}

impl Writer {
    fn start(cluster: &Cluster<Loopback>, name: &'static str, flags: &[&str]) -> Writer {
        let mut command = cluster.client("append --timeout 60", &ALL);
        Writer { name, child: command.args(flags).stdin(Stdio::piped()).spawn().unwrap() }
    }

    fn write(&mut self, number: u64) {
        let mut line = format!("{}-{number}", self.name);
        if self.name == "json" {
            line = format!(r#"{{"data":"{line}"}}"#);
        }
        self.child.stdin.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    /// Waits for the end of the command, without closing its input.
    fn end(mut self) -> Output {
        eventually(self.name, || self.child.try_wait().unwrap().ok_or("it runs".to_owned()));
        let stderr = std::io::read_to_string(self.child.stderr.take().unwrap()).unwrap().into();
        Output { status: self.child.wait().unwrap(), stdout: Vec::new(), stderr }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The commands. Line 3 shows them the gap, except for `last` and `idle`.
struct Commands {
    without_buffer: Vec<Writer>,
    with_buffer: Vec<Writer>,
}

impl Commands {
    fn start(cluster: &Cluster<Loopback>, scratch: &Scratch) -> Commands {
        let start =
            |name, flags: &str| Writer::start(cluster, name, &flags.split(' ').collect::<Vec<_>>());
        let with_buffer = |name, flags: &[&str]| {
            let buffer = scratch.path().join(name);
            let own = ["--ack", "local", "--buffer", buffer.to_str().unwrap()];
            Writer::start(cluster, name, &[&own, flags].concat())
        };
        Commands {
            without_buffer: vec![
                start("log", "--ack buffered"),
                start("named", "--ack local --producer named"),
                start("stream", "--ack local --stream stream"),
                start("key", "--ack buffered --stream key --key k"),
                start("json", "--ack local --stream json --input-format json"),
                start("topic", "--ack local --topic topic"),
                start("last", "--ack local --stream last"),
            ],
            with_buffer: vec![
                with_buffer("spool", &[]),
                with_buffer("buffer", &["--stream", "buffer"]),
                with_buffer("idle", &["--stream", "idle"]),
            ],
        }
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Writer> {
        self.without_buffer.iter_mut().chain(&mut self.with_buffer)
    }

    /// Writes a line to each command, and waits until node 1 has them at this visibility.
    fn store(&mut self, cluster: &Cluster<Loopback>, number: u64, visibility: &str) {
        self.all().for_each(|writer| writer.write(number));
        eventually("the lines", || {
            let log = read_log(cluster, 1, visibility);
            let has_all =
                self.all().all(|writer| log.contains(&format!("{}-{number}", writer.name)));
            if has_all { Ok(()) } else { Err(log) }
        });
    }

    fn finish_input(&mut self) {
        for writer in self.all().filter(|writer| writer.name != "idle") {
            if writer.name != "last" {
                writer.write(3);
            }
            writer.child.stdin = None;
        }
    }
}

fn read_log(cluster: &Cluster<Loopback>, node: usize, visibility: &str) -> String {
    let log = stdout_of(cluster.client("read", &[node]).args(["--visibility", visibility]));
    String::from_utf8_lossy(&log).into_owned()
}

/// The numbers of a writer's lines in the log of the new leader.
fn stored(cluster: &Cluster<Loopback>, name: &str) -> String {
    let log = read_log(cluster, 2, "linearizable");
    log.split(&format!("{name}-")).skip(1).map(|rest| &rest[..1]).collect()
}

fn said(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

fn check_commands(cluster: &Cluster<Loopback>, writers: Vec<Writer>) {
    for writer in writers {
        let name = writer.name;
        let output = writer.end();
        assert_code(&output, 1);
        let advice = if name == "named" {
            "run the command again with the same input"
        } else {
            "resume at line 2"
        };
        let expected = format!("has lost line 2 of the input: {advice}; lines stored: 1\n");
        assert!(said(&output).ends_with(&expected), "{name}: {output:?}");
        assert_eq!(stored(cluster, name), "1", "{name}");
    }
    let mut again = cluster.client("append --ack local --producer named", &ALL);
    text(feed(&mut again, b"named-1\nnamed-2\nnamed-3\n"));
    assert_eq!(stored(cluster, "named"), "123");
}

/// The run counts the lost line as stored when it starts, and has no line to send.
fn check_rerun(writer: Writer) {
    let output = writer.end();
    assert_code(&output, 1);
    assert!(said(&output).contains("has lost some or all of lines 1 to 2"), "{output:?}");
}

fn check_buffers(cluster: &Cluster<Loopback>, writers: Vec<Writer>) {
    for mut writer in writers {
        let name = writer.name;
        let expected = if name == "idle" { "12" } else { "123" };
        eventually(name, || match stored(cluster, name) {
            numbers if numbers.len() >= expected.len() => Ok(()),
            numbers => Err(numbers),
        });
        writer.child.stdin = None;
        assert_code(&writer.end(), 0);
        assert_eq!(stored(cluster, name), expected, "{name}");
    }
}

/// A Rust program with each kind of writer, and a reader of durable records.
struct Program {
    client: Client,
    /// Single appends of one client share a producer, so only the first would see the gap.
    stream_client: Client,
    appenders: [Appender; 2],
    appends: Vec<Appended>,
    reader: Reader,
}

fn local() -> AppendOptions {
    AppendOptions::default().with_ack(Ack::Local)
}

impl Program {
    async fn start(cluster: &Cluster<Loopback>) -> Program {
        let config = |addresses: &[String]| {
            let config = ClientConfig::new(addresses).with_deadline(TIMEOUT);
            config.with_tls_folder(cluster.certificates("client"))
        };
        let client = Client::connect(config(&cluster.addresses)).await.unwrap();
        let stream_client = Client::connect(config(&cluster.addresses)).await.unwrap();
        let appenders = [
            client.appender(local()).await.unwrap(),
            client.stream_appender("rust", local()).await.unwrap(),
        ];
        let of_node_1 = Client::connect(config(&cluster.addresses[..1])).await.unwrap();
        let durable = ReadOptions::default().with_visibility(Visibility::Durable).with_follow(true);
        let reader = of_node_1.read(durable).await.unwrap();
        Program { client, stream_client, appenders, appends: Vec::new(), reader }
    }

    /// Appends once with each of the four writers. Returns the kinds of their errors.
    async fn append(&mut self, record: &str) -> Vec<ErrorKind> {
        let part = [StreamAppend::to("rust").record(record)];
        let mut results = vec![
            self.client.append(&[record], local()).await,
            self.stream_client.append_to_streams(&part, local()).await.map(Appended::from),
        ];
        for appender in &mut self.appenders {
            appender.submit(&[record]).await.unwrap();
            results.push(appender.next().await.unwrap());
        }
        self.appends.extend(results.iter().flatten().cloned());
        results.into_iter().filter_map(|result| Some(result.err()?.kind())).collect()
    }

    async fn read_until(&mut self, last: &str) {
        while !self.reader.next().await.unwrap().unwrap().ends_with(last.as_bytes()) {}
    }

    async fn check_writers(&mut self) {
        assert_eq!(self.append("rust-3").await, vec![ErrorKind::SequenceGap(1); 4]);
        let lost = self.client.lost_appends(&self.appends, Ack::Quorum).await;
        assert_eq!(lost, Ok(vec![4, 5, 6, 7]));
    }
}

fn request(
    cluster: &Cluster<Loopback>,
    node: usize,
    line: &str,
    headers: &str,
    body: &str,
) -> Response {
    exchange(&cluster.nodes[&node].http, line, headers, body).unwrap()
}

/// Sends request `number` of an idempotent producer over HTTP.
fn post(cluster: &Cluster<Loopback>, node: usize, number: u64, ack: &str) -> Response {
    let headers = format!(
        "{PLAIN}Cairnlog-Ack: {ack}\r\nProducer-Id: p\r\nProducer-Epoch: 0\r\n\
         Producer-Seq: {number}\r\n"
    );
    request(cluster, node, "POST /v1/stream/http", &headers, &format!("http-{number}"))
}

fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    let value = response.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.unwrap_or_else(|| panic!("{name}: {response:?}"))
}

/// The writer repeats its last request at `quorum`.
fn check_http_writer(cluster: &Cluster<Loopback>) {
    let refused = post(cluster, 2, 2, "quorum");
    assert_eq!((refused.status, header(&refused, "producer-expected-seq")), (409, "1"));
    let statuses = [1, 2, 2].map(|number| post(cluster, 2, number, "quorum").status);
    assert_eq!(statuses, [200, 200, 204]);
    assert_eq!(stored(cluster, "http"), "012");
}

fn add_job(cluster: &Cluster<Loopback>, node: usize, job: &str, ack: &str) {
    let headers = format!("{PLAIN}Cairnlog-Ack: {ack}\r\n");
    assert_eq!(request(cluster, node, "POST /v1/stream/jobs", &headers, job).status, 204);
}

fn worker(cluster: &Cluster<Loopback>, consumer: &str, flags: &[&str]) -> Command {
    let mut command = cluster.client("work --stream jobs --count 1", &ALL);
    command.args(["--consumer", consumer]).args(flags).args(["--", "cat"]);
    command
}

fn create_streams(cluster: &Cluster<Loopback>) {
    for name in STREAMS {
        eventually("a stream", || {
            let response = request(cluster, 1, &format!("PUT /v1/stream/{name}"), PLAIN, "");
            if response.status < 300 { Ok(()) } else { Err(format!("{response:?}")) }
        });
    }
    stdout_of(&mut cluster.client("topic create topic --partitions 2", &[1]));
}

/// Runs `append --buffer` with one input, for the log and for a stream at the same time. The lines
/// are `NAME-NUMBER`. Both commands must exit with one of `codes`.
fn run_buffers(
    cluster: &Cluster<Loopback>,
    scratch: &Scratch,
    node: usize,
    number: u64,
    codes: &[i32],
) {
    let timeout = if codes == [0] { "60" } else { "5" };
    let run = |name: &'static str, flags: &str| {
        let mut command = cluster.client(&format!("append --ack local{flags}"), &[node]);
        command.args(["--timeout", timeout, "--buffer"]).arg(scratch.path().join(name));
        move || feed(&mut command, format!("{name}-{number}\n").as_bytes())
    };
    std::thread::scope(|scope| {
        let runs =
            [run("cron", ""), run("timer", " --stream alone --create")].map(|run| scope.spawn(run));
        for run in runs {
            let output = run.join().unwrap();
            assert!(codes.contains(&output.status.code().unwrap()), "{output:?}");
        }
    });
}

/// Node 1 has no followers.
fn check_lone_leader(cluster: &Cluster<Loopback>, scratch: &Scratch) {
    let mut append = cluster.client("append --ack local --stream alone --create --timeout 5", &[1]);
    std::thread::scope(|scope| {
        let unconfirmed = scope.spawn(|| feed(&mut append, b"one\n"));
        run_buffers(cluster, scratch, 1, 1, &[1]);
        assert_unconfirmed(&unconfirmed.join().unwrap());
    });
}

#[track_caller]
fn assert_unconfirmed(output: &Output) {
    assert_code(output, 1);
    assert!(said(output).contains("line 1 of the input may be lost"), "{output:?}");
}

/// Lets node 2 take over from node 1, and restarts all nodes. Returns the first lost LSN.
fn fail_over(cluster: &mut Cluster<Loopback>) -> u64 {
    cluster.start(2);
    cluster.start(3);
    cluster.promote(2);
    cluster.start(1);
    let event = cluster.nodes[&1].wait_for_log(&[" suffix_cut: "]);
    event.split(' ').find_map(|field| field.strip_prefix("first_lsn=")).unwrap().parse().unwrap()
}

/// Node 2 leads, and acknowledges alone. The worker has not seen the two jobs.
fn check_degraded_leader(cluster: &mut Cluster<Loopback>, scratch: &Scratch) {
    cluster.kill(2);
    cluster.start_with(2, &["--degrade-after-ms", "300"]);
    cluster.promote(2);
    cluster.wait_until_equal(2);
    cluster.kill(1);
    cluster.kill(3);
    assert_unconfirmed(&feed(&mut cluster.client("append", &[2]), b"degraded\n"));
    // The second run must keep the lines of the first.
    run_buffers(cluster, scratch, 2, 3, &[1]);
    run_buffers(cluster, scratch, 2, 4, &[1, 2]);
    add_job(cluster, 2, "uncommitted", "quorum");

    let read = request(cluster, 2, "GET /v1/stream/jobs?offset=-1", "", "");
    assert_eq!((read.status, &*read.body), (200, "keptnew"));
    let mut worker = Running::start(&mut worker(cluster, "late", &["--once"]));
    assert_eq!(worker.read_line(), "kept\n");
    cluster.start(3);
    assert_eq!(worker.read_all(), "new\nuncommitted\n");
    assert_eq!(worker.end(), Some(0));
    run_buffers(cluster, scratch, 2, 5, &[0]);
    assert_eq!([stored(cluster, "cron"), stored(cluster, "timer")], ["12345"; 2]);
}

/// The readers of the command line, and a worker. They have got the records that are kept.
struct Readers {
    durable: Child,
    committed: Running,
    worker: Running,
}

impl Readers {
    fn start(cluster: &Cluster<Loopback>) -> Readers {
        add_job(cluster, 1, "kept", "quorum");
        let durable = cluster.client("read --follow --visibility durable", &[1]).spawn().unwrap();
        let mut committed =
            Running::start(&mut cluster.client("read --follow --stream jobs", &ALL));
        let mut worker = Running::start(&mut worker(cluster, "early", &[]));
        assert_eq!([committed.read_line(), worker.read_line()], ["kept\n"; 2]);
        Readers { durable, committed, worker }
    }

    fn read_durable_until(&mut self, last: &str) {
        let mut lines = BufReader::new(self.durable.stdout.as_mut().unwrap()).split(b'\n');
        assert!(lines.any(|line| line.unwrap().ends_with(last.as_bytes())));
    }

    fn check_durable(&mut self, lost_lsn: u64) {
        let status = eventually("a reader's end", || {
            self.durable.try_wait().unwrap().ok_or("it runs".to_owned())
        });
        let said = std::io::read_to_string(self.durable.stderr.take().unwrap()).unwrap();
        assert_eq!(status.code(), Some(1), "{said}");
        assert!(said.ends_with(&format!("Resume at LSN {lost_lsn}\n")), "{said}");
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.durable.kill();
        let _ = self.durable.wait();
    }
}

/// K15.
#[test]
#[ignore = "long"]
fn the_table_of_lost_records_holds() {
    let mut rows = Rows::of_manual();
    let scratch = Scratch::new();
    let runtime = Runtime::new().unwrap();
    let mut cluster = Cluster::manual(Loopback, &[]);
    create_streams(&cluster);
    let mut readers = Readers::start(&cluster);
    let mut program = runtime.block_on(Program::start(&cluster));
    let mut commands = Commands::start(&cluster, &scratch);
    assert_eq!(runtime.block_on(program.append("rust-1")), []);
    assert_eq!(post(&cluster, 1, 0, "local").status, 200);
    commands.store(&cluster, 1, "committed");
    cluster.wait_until_equal(1);

    // Only node 1 gets the next records.
    cluster.kill(2);
    cluster.kill(3);
    commands.store(&cluster, 2, "durable");
    // This run has only lines that the first one has sent.
    let mut rerun = Writer::start(&cluster, "named", &["--ack", "local", "--producer", "named"]);
    rerun.write(1);
    assert_eq!(runtime.block_on(program.append("rust-2")), []);
    let lost_offset = header(&post(&cluster, 1, 1, "local"), "stream-next-offset").to_owned();
    assert_eq!(post(&cluster, 1, 2, "buffered").status, 200);
    add_job(&cluster, 1, "lost job", "local");
    runtime.block_on(program.read_until("lost job"));
    readers.read_durable_until("lost job");
    // This takes seconds, in which the commands get their acknowledgements.
    rows.check("`cairnlog append`, to a leader without a majority", || {
        check_lone_leader(&cluster, &scratch);
    });

    cluster.kill(1);
    commands.finish_input();
    let lost_lsn = fail_over(&mut cluster);
    add_job(&cluster, 2, "new", "quorum");

    rows.check("`cairnlog append`", || {
        check_rerun(rerun);
        check_commands(&cluster, commands.without_buffer);
    });
    rows.check("`cairnlog append --buffer`", || {
        check_buffers(&cluster, commands.with_buffer);
        // These buffers have kept the lines that only node 1 had.
        run_buffers(&cluster, &scratch, 2, 2, &[0]);
    });
    rows.check("a Rust writer", || runtime.block_on(program.check_writers()));
    rows.check("an HTTP writer with `Producer-Id`", || check_http_writer(&cluster));
    rows.check("a reader of committed records, or a worker", || {
        assert_eq!(readers.committed.read_line(), "new\n");
        // The commit of the first job may have been lost.
        let mut jobs = std::iter::repeat_with(|| readers.worker.read_line());
        assert_eq!(jobs.find(|job| job != "kept\n").unwrap(), "new\n");
    });
    rows.check("any writer of Durable Streams", || {
        let read = format!("GET /v1/stream/http?offset={lost_offset}");
        assert_eq!(request(&cluster, 2, &read, "", "").status, 410);
    });
    rows.check("a reader at `durable`", || {
        readers.check_durable(lost_lsn);
        let error = runtime.block_on(async {
            loop {
                if let Err(error) = program.reader.next().await {
                    break error;
                }
            }
        });
        assert_eq!(error.kind(), ErrorKind::HistoryChanged { resume_at: lost_lsn });
    });
    drop(readers);
    rows.check("a client of a degraded leader", || check_degraded_leader(&mut cluster, &scratch));
    assert!(rows.0.is_empty(), "these rows are not checked: {:?}", rows.0);
}
