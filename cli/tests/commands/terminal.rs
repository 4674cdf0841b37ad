//! What commands tell a person at a terminal, that a script hears none of it, and what `append`
//! does for a service.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, ChildStderr, ChildStdin, Command, ExitStatus, Stdio};
use std::time::Duration;

use crate::common::processes::{send_signal, wait_until_idle};
use crate::common::serving::{ANY_PORTS, Node, eventually};
use crate::common::{
    SEGMENT, Scratch, assert_code, bare, cairnlog, feed, in_front, lines_of, stdout_of,
    without_variables,
};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

/// A command whose input and messages are a terminal.
struct Typing {
    child: Child,
    terminal: File,
    said: String,
}

impl Typing {
    fn start(typed: Command) -> Typing {
        let mut command = in_front(&typed);
        // Without a type of terminal, no progress bar is drawn.
        command.env("TERM", "xterm");
        let terminal =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&terminal).unwrap();
        unlockpt(&terminal).unwrap();
        let name = ptsname(&terminal, Vec::new()).unwrap();
        let other_end = || {
            Stdio::from(
                open(
                    name.as_c_str(),
                    OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC,
                    Mode::empty(),
                )
                .unwrap(),
            )
        };
        command.stdin(other_end()).stdout(other_end()).stderr(other_end());
        let child = command.spawn().unwrap();
        Typing { child, terminal: File::from(terminal), said: String::new() }
    }

    fn write(&mut self, text: &str) {
        self.terminal.write_all(text.as_bytes()).unwrap();
    }

    /// Reads more text. Returns false after the end of the command.
    fn read(&mut self) -> bool {
        let mut buffer = [0; 4096];
        // Linux has an error for a terminal without another end.
        let length = self.terminal.read(&mut buffer).unwrap_or(0);
        self.said += &String::from_utf8_lossy(&buffer[..length]);
        length > 0
    }

    fn read_until(&mut self, text: &str) {
        while !self.said.contains(text) {
            assert!(self.read(), "{text:?} is not in {}", self.said);
        }
    }

    fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    fn end(mut self) -> (ExitStatus, String) {
        while self.read() {}
        (self.child.wait().unwrap(), self.said)
    }
}

/// The number of records that the last message counts.
fn told_records(said: &str, front: &str) -> usize {
    let (_, rest) = said.rsplit_once(front).unwrap_or_else(|| panic!("{front:?} is not in {said}"));
    rest.split(' ').next().unwrap().parse().unwrap()
}

fn records_in(directory: &Path) -> usize {
    stdout_of(&mut cairnlog("read", directory)).split(|byte| *byte == b'\n').count() - 1
}

#[test]
fn typed_lines_are_explained_and_counted() {
    let scratch = Scratch::new();
    let mut typing = Typing::start(cairnlog("append", &scratch.log()));
    typing.read_until("cairnlog: type one record per line, and press Ctrl-D to finish\r\n");
    assert!(typing.said.contains(&format!("created a new log in {}\r\n", scratch.log().display())));
    typing.write("one\ntwo\n\x04");
    let (status, said) = typing.end();
    assert!(status.success());
    assert!(said.ends_with("cairnlog: 2 records stored, LSN 1 to 2\r\n"), "{said}");
    // The second time the log is there.
    let mut typing = Typing::start(cairnlog("append", &scratch.log()));
    typing.write("three\n\x04");
    let (_, said) = typing.end();
    assert!(!said.contains("new log"), "{said}");
    assert!(said.ends_with("cairnlog: 1 record stored, LSN 3\r\n"), "{said}");
}

#[test]
fn help_fits_a_terminal_and_a_pipe_keeps_long_lines() {
    let width = |text: &str| {
        let lines = text.lines().take_while(|line| !line.starts_with("Example"));
        lines.map(|line| line.trim_end().chars().count()).max().unwrap()
    };
    for command in ["serve -h", "serve --help", "stream"] {
        let mut help = bare(command);
        // This terminal reports no size.
        help.env("COLUMNS", "60").env("NO_COLOR", "1");
        let piped = help.output().unwrap();
        assert!(width(&String::from_utf8([piped.stdout, piped.stderr].concat()).unwrap()) > 60);
        let (status, said) = Typing::start(help).end();
        assert_eq!(status.code(), piped.status.code());
        assert!((50..=60).contains(&width(&said)), "{said}");
    }
}

#[test]
fn a_script_hears_nothing() {
    let scratch = Scratch::new();
    let output = feed(&mut cairnlog("append", &scratch.log()), b"one\n");
    assert_code(&output, 0);
    assert_eq!((output.stdout, output.stderr), (Vec::new(), Vec::new()));
    let input = scratch.path().join("input");
    std::fs::write(&input, "two\n").unwrap();
    let output = cairnlog("append", &scratch.log()).arg("--input").arg(&input).output().unwrap();
    assert_eq!((output.stdout, output.stderr), (Vec::new(), Vec::new()));
}

/// A script that runs `append` in the background does not want it to end with what is in front.
#[test]
fn an_ignored_ctrl_c_stays_ignored() {
    let scratch = Scratch::new();
    let mut shell = without_variables("sh");
    shell.args(["-c", "trap '' INT; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_cairnlog")]);
    shell.args(["append", "--dir"]).arg(scratch.log());
    let mut typing = Typing::start(shell);
    typing.read_until("Ctrl-D to finish");
    // The hint comes before the command would install a handler.
    wait_until_idle(&typing.child);
    typing.signal(Signal::INT);
    typing.write("one\n\x04");
    let (status, said) = typing.end();
    assert!(status.success() && said.ends_with("1 record stored, LSN 1\r\n"), "{said}");
}

/// TERMINAL-1.
#[test]
fn ctrl_c_says_how_many_records_are_stored() {
    let scratch = Scratch::new();
    // Typed lines.
    let mut typing = Typing::start(cairnlog("append", &scratch.log()));
    typing.write("one\ntwo\nthr");
    typing.read_until("Ctrl-D to finish");
    eventually("two records", || match records_in(&scratch.log()) {
        count @ ..2 => Err(format!("the log has {count}")),
        _ => Ok(()),
    });
    typing.signal(Signal::INT);
    let (status, said) = typing.end();
    assert_eq!(status.signal(), Some(Signal::INT.as_raw()), "a shell has to see the signal");
    assert!(
        said.ends_with("\r\ncairnlog: interrupted: 2 records stored, LSN 1 to 2\r\n"),
        "{said}"
    );

    // A file, which has a progress bar after a second.
    let input = scratch.path().join("input");
    let log = scratch.path().join("other");
    std::fs::write(&input, lines_of(1..1_000_000)).unwrap();
    let mut command = cairnlog("append", &log);
    command.args(SEGMENT).arg("--input").arg(&input);
    let mut typing = Typing::start(command);
    typing.read_until("created a new log");
    typing.signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(1100));
    typing.signal(Signal::CONT);
    typing.read_until("iB/6.57 MiB, ");
    typing.signal(Signal::INT);
    let (status, said) = typing.end();
    assert_eq!(status.signal(), Some(Signal::INT.as_raw()));
    assert_eq!(told_records(&said, "interrupted: "), records_in(&log), "{said}");
}

#[test]
fn ctrl_c_counts_on_servers_too() {
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    let node = Node::start_ready(serve.args(ANY_PORTS));
    let append = || {
        let mut command = bare("append");
        command.args(["--server", &node.quic]);
        command
    };
    let mut typing = Typing::start(append());
    typing.read_until("Ctrl-D to finish");
    typing.write("one\ntwo\n\x04");
    assert!(typing.end().1.ends_with("cairnlog: 2 records stored, LSN 1 to 2\r\n"));
    let mut printing = append();
    printing.arg("--print-lsn");
    let mut typing = Typing::start(printing);
    typing.read_until("Ctrl-D to finish\r\n");
    typing.write("three\n");
    // A record is in the directory before it is acknowledged, which Ctrl-C awaits for only 2 s.
    typing.read_until("\n3\r\n");
    assert_eq!(records_in(&scratch.log()), 3);
    typing.signal(Signal::INT);
    let (status, said) = typing.end();
    assert_eq!(status.signal(), Some(Signal::INT.as_raw()));
    assert!(said.ends_with("cairnlog: interrupted: 1 record stored, LSN 3\r\n"), "{said}");
    // A server that does not respond delays the end by 2 s.
    let mut typing = Typing::start(append());
    typing.read_until("Ctrl-D to finish");
    node.signal(Signal::STOP);
    typing.write("four\n");
    // After the echo the command can read the line, and it sleeps again once it has submitted it.
    typing.read_until("four\r\n");
    wait_until_idle(&typing.child);
    typing.signal(Signal::INT);
    let (_, said) = typing.end();
    assert!(
        said.contains("interrupted: 0 records stored; the last lines were not acknowledged"),
        "{said}"
    );
    node.signal(Signal::CONT);
    node.stop();
}

/// `append` as the last part of a pipe.
struct Piped {
    child: Child,
    stdin: Option<ChildStdin>,
    stderr: BufReader<ChildStderr>,
}

impl Piped {
    /// Starts it, and waits until it has stored a line.
    fn start(append: &Command, first: &str, is_stored: impl Fn() -> bool) -> Piped {
        let mut child = in_front(append).stdin(Stdio::piped()).spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let stdin = child.stdin.take();
        let mut piped = Piped { child, stdin, stderr };
        piped.write(first);
        eventually("the first line", || if is_stored() { Ok(()) } else { Err("none".to_owned()) });
        piped
    }

    fn write(&mut self, text: &str) {
        if let Err(error) = self.stdin.as_mut().unwrap().write_all(text.as_bytes()) {
            let mut said = String::new();
            self.stderr.read_to_string(&mut said).unwrap();
            panic!("{error}: {said}");
        }
    }

    fn wait_for(&mut self, text: &str) {
        let mut line = String::new();
        while !line.contains(text) {
            line.clear();
            assert!(self.stderr.read_line(&mut line).unwrap() > 0, "it ended without {text:?}");
        }
    }

    fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    /// Ends the input.
    fn end(mut self) -> ExitStatus {
        drop(self.stdin.take());
        self.child.wait().unwrap()
    }
}

/// TERMINAL-2.
#[test]
fn what_a_service_says_while_it_stops_is_stored() {
    for (signal, code) in [(Signal::TERM, Some(0)), (Signal::INT, None)] {
        let scratch = Scratch::new();
        let read = || cairnlog("read", &scratch.log()).output().unwrap().stdout;
        let start = |first: &str, args: &[&str]| {
            let mut append = cairnlog("append", &scratch.log());
            Piped::start(append.args(args), first, || read().ends_with(first.as_bytes()))
        };
        let mut piped = start("begins\n", &[]);
        piped.signal(signal);
        // The command has noticed the signal before these lines come.
        wait_until_idle(&piped.child);
        piped.write("stopping: 3 payments are open\n");
        piped.write("stopped");
        let status = piped.end();
        // A script in a shell ends with Ctrl-C.
        assert_eq!((status.code(), status.signal().is_some()), (code, code.is_none()));
        assert_eq!(read(), b"begins\nstopping: 3 payments are open\nstopped\n");
        // The writer does not end. A second signal stops the command, or its time limit.
        let mut piped = start("again\n", if code.is_some() { &["--timeout", "1"] } else { &[] });
        piped.signal(signal);
        if code.is_none() {
            // Two signals that are pending together count as one.
            wait_until_idle(&piped.child);
            piped.signal(signal);
        }
        assert_eq!(piped.child.wait().unwrap().signal(), Some(signal.as_raw()));
    }
}

const PLACES: [&[&str]; 2] = [&[], &["--stream", "audit"]];

/// Starts a server with a stream. `listen`: an address that it had before, or any.
fn serve(log: &Path, listen: &str) -> Node {
    let mut serve = cairnlog("serve", log);
    let node = Node::start_ready(serve.args(["--listen", listen, "--http", "127.0.0.1:0"]));
    stdout_of(to(&node.quic, "append", PLACES[1]).arg("--create"));
    node
}

fn to(address: &str, command: &str, args: &[&str]) -> Command {
    let mut command = bare(command);
    command.args(["--server", address]).args(args);
    command
}

/// The lines for a place: each begins with the number of its arguments, because the log has those
/// of its stream, too.
fn lines_for(place: &[&str], numbers: Range<u64>) -> String {
    numbers.map(|number| format!("{} {number}\n", place.len())).collect()
}

fn lines_at(place: &[&str], address: &str) -> String {
    let all = String::from_utf8(stdout_of(&mut to(address, "read", place))).unwrap();
    let is_own = |line: &&str| line.starts_with(&format!("{} ", place.len()));
    all.split_inclusive('\n').filter(is_own).collect()
}

/// Row N9, and OUTAGE-1.
#[test]
#[ignore = "slow"]
fn a_service_outlives_an_outage() {
    let scratch = Scratch::new();
    let node = serve(&scratch.log(), "127.0.0.1:0");
    let address = node.quic.clone();
    let limit = ["--timeout", "1"];
    let mut services = PLACES.map(|place| {
        let append = to(&address, "append", &[place, &limit].concat());
        let first = lines_for(place, 0..1);
        (place, Piped::start(&append, &first, || lines_at(place, &address) == first))
    });
    node.kill();
    for (place, service) in &mut services {
        service.write(&lines_for(place, 1..2000));
        service.wait_for("no server has accepted appends for ");
    }
    // Longer than the time limit, which holds only for input that has ended.
    std::thread::sleep(Duration::from_millis(1500));
    assert_code(&feed(&mut to(&address, "append", &limit), b"of a script\n"), 2);
    let node = serve(&scratch.log(), &address);
    for (place, mut service) in services {
        service.write(&lines_for(place, 2000..3000));
        service.wait_for("the servers accept appends again");
        // Once its input has ended, the command waits only 1 s for the server.
        eventually("all lines", || match lines_at(place, &address).lines().count() {
            3000.. => Ok(()),
            count => Err(count.to_string()),
        });
        assert_eq!(service.end().code(), Some(0));
        assert!(lines_at(place, &address) == lines_for(place, 0..3000), "each one once");
    }
    node.stop();
}

/// LINEBUFFER-1.
#[test]
#[ignore = "slow"]
fn a_buffer_survives_its_command() {
    let scratch = Scratch::new();
    let node = serve(&scratch.log(), "127.0.0.1:0");
    let address = node.quic.clone();
    let buffer = |place: &[&str]| scratch.path().join(format!("buffer{}", place.len()));
    let append = |place: &[&str]| {
        let mut append = to(&address, "append", place);
        append.arg("--buffer").arg(buffer(place));
        append
    };
    // Killed while it sends.
    let stored = PLACES.map(|place| {
        let is_stored = || lines_at(place, &address).len() > 1000;
        let mut piped = Piped::start(&append(place), &lines_for(place, 0..10_000), is_stored);
        piped.child.kill().unwrap();
        piped.child.wait().unwrap();
        assert_code(&feed(&mut append(place), b""), 0);
        let stored = lines_at(place, &address);
        assert!(lines_for(place, 0..10_000).starts_with(&stored), "each one once, in order");
        stored
    });
    // Killed while there is no server.
    node.kill();
    for place in PLACES {
        let is_kept = || {
            let kept = cairnlog("read", &buffer(place)).output().unwrap();
            kept.stdout.ends_with(lines_for(place, 12_999..13_000).as_bytes())
        };
        let mut impatient = append(place);
        impatient.args(["--timeout", "1"]);
        let mut piped = Piped::start(&impatient, &lines_for(place, 10_000..13_000), is_kept);
        piped.child.kill().unwrap();
        piped.child.wait().unwrap();
        let output = feed(&mut impatient, lines_for(place, 13_000..13_010).as_bytes());
        assert_code(&output, 2);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(said.contains("3010 unsent lines remain in the buffer"), "{said}");
    }
    let node = serve(&scratch.log(), &address);
    for (place, stored) in PLACES.into_iter().zip(stored) {
        let last = lines_for(place, 13_010..13_011);
        assert_code(&feed(&mut append(place), last.as_bytes()), 0);
        let expected = stored + &lines_for(place, 10_000..13_011);
        assert!(lines_at(place, &address) == expected, "each one once, in order");
    }
    // Another log knows nothing of the buffer, and gets what is new.
    node.kill();
    let node = serve(&scratch.path().join("other"), &address);
    for place in PLACES {
        let new = lines_for(place, 7..9);
        assert_code(&feed(&mut append(place), new.as_bytes()), 0);
        assert_eq!(lines_at(place, &address), new);
    }
    // A log that is not a buffer stays as it is.
    let own = scratch.path().join("own");
    assert_code(&feed(&mut cairnlog("append", &own), b"of another program\n"), 0);
    let output = feed(to(&address, "append", &["--buffer"]).arg(own), b"x\n");
    assert_code(&output, 2);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("was not created by `append --buffer`"),
        "{output:?}"
    );
    node.stop();
}

/// LINEBUFFER-2.
#[test]
fn a_lasting_error_ends_a_command_with_a_buffer() {
    let scratch = Scratch::new();
    let node = serve(&scratch.log(), "127.0.0.1:0");
    let append = |stream: &str| {
        let mut append = to(&node.quic, "append", &["--stream", stream]);
        append.arg("--buffer").arg(scratch.path().join(stream));
        append
    };
    let ends = |mut piped: Piped, why: &str| {
        // Its input is open.
        let status =
            eventually("the end", || piped.child.try_wait().unwrap().ok_or("it runs".into()));
        let mut said = String::new();
        piped.stderr.read_to_string(&mut said).unwrap();
        assert!(status.code() == Some(1) && said.contains(why), "{said}");
        said
    };
    ends(Piped::start(&append("adit"), "x\n", || true), "there is no stream \"adit\"");
    let read = || stdout_of(&mut to(&node.quic, "read", PLACES[1]));
    let mut piped = Piped::start(&append("audit"), "one\n", || read() == b"one\n");
    let mut close = bare("stream");
    stdout_of(close.args(["close", "audit", "--server", &node.quic]));
    piped.write("two\n");
    let said = ends(piped, "is closed after 1 records");
    assert!(said.contains("1 unsent lines remain in the buffer"), "{said}");
    node.stop();
}

/// LINEBUFFER-3.
#[test]
fn kept_lines_stay_with_their_stream() {
    let scratch = Scratch::new();
    let node = serve(&scratch.log(), "127.0.0.1:0");
    let address = node.quic.clone();
    let append = |stream: &[&str], line: &str| {
        let mut append = to(&address, "append", stream);
        feed(append.arg("--buffer").arg(scratch.path().join("buffer")), line.as_bytes())
    };
    let bills = ["--stream", "bills", "--create"];
    let mails = ["--stream", "mails", "--create"];
    assert_code(&append(&bills, "one\n"), 0);
    stdout_of(bare("stream").args(["close", "bills", "--server", &address]));
    assert_code(&append(&bills, "two\n"), 1);
    let refused = |output: std::process::Output, place: &str| {
        let said = String::from_utf8(output.stderr).unwrap();
        let expected = format!("has 1 unsent lines for {place}");
        assert!(output.status.code() == Some(2) && said.contains(&expected), "{said}");
    };
    refused(append(&mails, "three\n"), "the stream \"bills\"");
    refused(append(&[], "three\n"), "the stream \"bills\"");
    node.kill();
    let node = serve(&scratch.path().join("other"), &address);
    refused(append(&bills, ""), "another log");
    node.stop();
}

/// The servers have short segments, and take no line that is longer.
#[test]
#[ignore = "slow"]
fn a_line_over_the_limit_of_the_servers_is_skipped() {
    let scratch = Scratch::new();
    let mut serve = cairnlog("serve", &scratch.log());
    let node = Node::start_ready(serve.args(ANY_PORTS).args(SEGMENT));
    stdout_of(to(&node.quic, "append", PLACES[1]).arg("--create"));
    let status = stdout_of(&mut to(&node.quic, "status", &["--format", "json"]));
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    let most = usize::try_from(status["record_bytes_max"].as_u64().unwrap()).unwrap();
    for (place, is_buffered) in PLACES.into_iter().flat_map(|place| [(place, false), (place, true)])
    {
        let name = format!("{} {is_buffered}", place.len());
        let rejected = scratch.path().join(format!("rejected {name}"));
        let mut append = to(&node.quic, "append", place);
        append.arg("--rejected").arg(&rejected);
        if is_buffered {
            append.arg("--buffer").arg(scratch.path().join(&name));
        }
        let line = |bytes: usize| format!("{name} {}\n", "x".repeat(bytes - name.len() - 1));
        // With what a stream needs, the limit is a little lower.
        let near: String = (most - 700..most).step_by(175).map(line).collect();
        let short = format!("{name} {}\n", "y".repeat(300)).repeat(250);
        let input =
            [&*short, &line(most + 1), &line(100_000), &near, &short, &line(2 << 20)].concat();
        let output = feed(&mut append, input.as_bytes());
        assert_code(&output, 2);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(said.contains("line 251 is skipped: its length exceeds the limit of "), "{said}");
        let skipped = std::fs::read_to_string(&rejected).unwrap();
        assert!(skipped.starts_with(&[line(most + 1), line(100_000)].concat()), "{said}");
        assert!(skipped.ends_with(&line(2 << 20)), "{said}");
        // The next start skips none of them again.
        assert_code(&feed(&mut append, format!("{name} last").as_bytes()), 0);
        let all = String::from_utf8(stdout_of(&mut to(&node.quic, "read", place))).unwrap();
        let stored: Vec<&str> = all.lines().filter(|line| line.starts_with(&name)).collect();
        let last = format!("{name} last");
        let is_stored = |line: &&str| !skipped.lines().any(|skipped| skipped == *line);
        let expected: Vec<&str> = input.lines().filter(is_stored).chain([&*last]).collect();
        assert!(stored == expected, "{name}: {} of {}", stored.len(), expected.len());
    }
    node.stop();
}

#[test]
fn a_skipped_line_leaves_the_buffer() {
    let scratch = Scratch::new();
    let node = serve(&scratch.log(), "127.0.0.1:0");
    let mut create = bare("stream");
    create.args(["create", "app", "--content-type", "application/json", "--server", &node.quic]);
    stdout_of(&mut create);
    let mut append = to(&node.quic, "append", &["--stream", "app"]);
    append.arg("--buffer").arg(scratch.path().join("buffer"));
    for bad in ["stack\ntrace\n", "{\"a\": 1}\n{\n"] {
        assert_code(&feed(&mut append, bad.as_bytes()), 1);
        assert_code(&feed(&mut append, b""), 0);
    }
    assert_code(&feed(&mut append, b"[2]\n"), 0);
    let read = stdout_of(&mut to(&node.quic, "read", &["--stream", "app"]));
    assert_eq!(String::from_utf8(read).unwrap(), "{\"a\": 1}\n[2]\n");
    node.stop();
}

#[test]
fn names_and_keys_cannot_control_a_terminal() {
    let scratch = Scratch::new();
    let name = "bills/\u{2067}fdp\u{202d}.exe";
    let run = |words: &str| cairnlog(&words.replace("NAME", name), &scratch.log());
    let line =
        "{\"key\":\"\u{9d}0;\",\"headers\":[[\"h\u{90}\",\"\u{2067}\"]],\"data\":\"é\u{85}\"}";
    let mut append = run("append --create --input-format json --stream NAME");
    assert_code(&feed(&mut append, line.as_bytes()), 0);
    let dangerous = ['\u{2067}', '\u{202d}', '\u{9d}', '\u{90}', '\u{85}'];

    for words in [
        "stream list",
        "stream info NAME",
        "stream list --format json",
        "read --stream NAME --format json",
    ] {
        let (_, shown) = Typing::start(run(words)).end();
        assert!(!shown.contains(dangerous) && shown.contains("\\u2067"), "{words}: {shown:?}");
        let piped = String::from_utf8(stdout_of(&mut run(words))).unwrap();
        assert!(piped.contains('\u{2067}'), "{words}: {piped:?}");
        if words.ends_with("json") {
            let parse = |text| serde_json::from_str::<serde_json::Value>(text).unwrap();
            assert_eq!(parse(&shown), parse(&piped));
        }
    }
    for failing in ["stream info NAME/absent", "read --count NAME", "serve --config NAME"] {
        let (_, shown) = Typing::start(run(failing)).end();
        assert!(!shown.contains(dangerous) && shown.contains("fdp"), "{failing}: {shown:?}");
    }
    assert_eq!(Typing::start(run("read --stream NAME")).end().1, "é\u{85}\r\n");
}

/// What a command shows on a terminal, with one space between its words.
fn shown(command: Command) -> String {
    let (status, said) = Typing::start(command).end();
    assert!(status.success(), "{said}");
    said.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn only_a_terminal_gets_heads_units_and_times() {
    let scratch = Scratch::new();
    let node = serve(&scratch.log(), "127.0.0.1:0");
    let run = |words: &str| {
        let mut command = node.client(words);
        command.env("TZ", "UTC");
        command
    };
    let line = format!("{{\"key\":\"k\",\"data\":\"{}\"}}", "x".repeat(2048));
    assert_code(&feed(&mut run("append --stream audit --input-format json"), line.as_bytes()), 0);
    stdout_of(&mut run("stream set audit --keep-for 90d --expire-at 2099-01-02"));
    stdout_of(&mut run("stream commit audit --consumer mailer --next 0"));
    stdout_of(&mut run("stream commit-log --consumer all --next 1"));

    for (words, for_person, for_script) in [
        ("stream list", "name first next size keeps created state audit 0 1 2.", "audit 0..1 2"),
        ("stream info audit", "keep-for 90d", "retain_seconds 7776000"),
        ("stream info audit", "expire-at 2099-01-02 00:00:00Z", "expire_at_ms 4070995200000"),
        ("stream info audit", "consumer next lag committed mailer 0 1 2", "name mailer, next 0"),
        ("stream log-consumers", "consumer next lag committed all 1 ", "all 1 "),
        ("status --verbose", "at_risk 0s", "at_risk_ms"),
    ] {
        let text = shown(run(words));
        assert!(text.contains(for_person), "{words}: {text}");
        let piped = String::from_utf8(stdout_of(&mut run(words))).unwrap();
        assert!(piped.contains(for_script) && !piped.contains("consumer  "), "{words}: {piped}");
    }
    let (_, overview) = Typing::start(run("status")).end();
    let lines: Vec<&str> = overview.lines().collect();
    assert_eq!(lines.len(), 6, "the verdict, a sentence, a heading and one row: {overview}");
    assert!(lines[0].starts_with("ok: "), "{overview}");
    assert!(lines[2].starts_with("No node may fail now: appends could stop, "), "{overview}");
    let verbose = shown(run("status --verbose"));
    assert!(verbose.starts_with("ok: ") && verbose.contains(" epoch durable "), "{verbose}");
    assert!(stdout_of(&mut run("status")).starts_with(b"node  role"));
    node.stop();
}

#[test]
fn the_name_of_a_topic_leads_to_its_stream() {
    let scratch = Scratch::new();
    stdout_of(&mut cairnlog("stream create orders/eu", &scratch.log()));
    for (words, advice) in [
        ("stream info orders.eu", "the stream \"orders/eu\""),
        ("stream close orders.eu", "the stream \"orders/eu\""),
        ("read --stream orders.eu", "`cairnlog topic describe orders.eu`"),
        ("stream info orders.us", "there is no stream \"orders.us\""),
    ] {
        let (status, said) = Typing::start(cairnlog(words, &scratch.log())).end();
        assert!(status.code() == Some(1) && said.contains(advice), "{words}: {said}");
    }
}
