//! Runs the `cairnlog` binary: commands with input and output, and commands that a test talks to
//! while they run.
#![allow(dead_code, reason = "each test crate uses some of it")]

pub(crate) mod http;
pub(crate) mod load;
pub(crate) mod moto;
pub(crate) mod mounted;
pub(crate) mod needs;
pub(crate) mod processes;
pub(crate) mod releases;
pub(crate) mod replicas;
pub(crate) mod serving;

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Output, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairnlog_datadir::wall_clock::{now_ms, utc};

// A test's server has the product's defaults. A test that needs one of these flags says why.

/// Segments so short that tests fill several of them.
pub(crate) const SEGMENT: [&str; 2] = ["--segment-bytes", "64KiB"];
/// Leaves old segments, and the objects of a backup, uncompressed.
pub(crate) const NO_PACKING: [&str; 2] = ["--pack", "off"];

/// Waits until no other test has the lock with this name, and has it until the result is dropped.
/// It is the lock of a file, because each test may have a process of its own.
#[must_use]
pub(crate) fn take_lock(name: &str) -> File {
    let file = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name)).unwrap();
    file.lock().unwrap();
    file
}

/// A temporary directory, deleted when it is dropped.
pub(crate) struct Scratch(tempfile::TempDir);

impl Scratch {
    pub(crate) fn new() -> Scratch {
        Scratch(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// The path for a log in it. Not created.
    pub(crate) fn log(&self) -> PathBuf {
        self.path().join("log")
    }
}

/// `cairnlog COMMAND --dir DIR`, with pipes.
pub(crate) fn cairnlog(command: &str, directory: &Path) -> Command {
    let mut cairnlog = bare(command);
    cairnlog.arg("--dir").arg(directory);
    cairnlog
}

/// A program that inherits no `CAIRNLOG_*` variable, except the one that selects the disk driver.
pub(crate) fn without_variables(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CAIRNLOG_") && name != "CAIRNLOG_BACKEND" {
            command.env_remove(name);
        }
    }
    command
}

/// `cairnlog COMMAND`, with pipes and [without variables](without_variables). The command may have
/// several words.
pub(crate) fn bare(command: &str) -> Command {
    let mut cairnlog = without_variables(env!("CARGO_BIN_EXE_cairnlog"));
    cairnlog.args(command.split(' '));
    cairnlog.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    cairnlog
}

/// The command as a shell starts it in front. The tests may run in a background job or under
/// `nohup`, where SIGINT or SIGHUP is ignored.
pub(crate) fn in_front(command: &Command) -> Command {
    let mut env = Command::new("env");
    env.arg("--default-signal=INT,HUP").arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => env.env(name, value),
            None => env.env_remove(name),
        };
    }
    env.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    env
}

/// A command with the arguments of `command` that runs another program.
pub(crate) fn of_program(program: &Path, command: &Command) -> Command {
    let mut other = Command::new(program);
    other.args(command.get_args()).stdin(Stdio::null()).stdout(Stdio::piped());
    for (name, _) in command.get_envs().filter(|(_, value)| value.is_none()) {
        other.env_remove(name);
    }
    other
}

/// Runs a command with this input, and waits for its end.
pub(crate) fn feed(command: &mut Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // A command may end before it has read all of its input.
        scope.spawn(move || stdin.write_all(input).is_ok());
        child.wait_with_output().unwrap()
    })
}

/// Runs a command that must succeed. Returns its standard output.
pub(crate) fn stdout_of(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert_code(&output, 0);
    output.stdout
}

/// Appends lines to a log with short segments. Must succeed. Returns the printed LSNs.
pub(crate) fn append(directory: &Path, input: impl AsRef<[u8]>) -> Vec<u8> {
    let mut command = cairnlog("append", directory);
    let output = feed(command.args(SEGMENT).arg("--print-lsn"), input.as_ref());
    assert_code(&output, 0);
    output.stdout
}

/// Adds a token to a file with `cairnlog token ARGUMENTS`. Returns its secret.
pub(crate) fn add_token(file: &Path, arguments: &[&str]) -> String {
    let secret = stdout_of(bare("token").args(arguments).arg("--file").arg(file));
    String::from_utf8(secret).unwrap().trim().to_owned()
}

pub(crate) fn assert_code(output: &Output, code: i32) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    if code != 0 {
        assert!(!output.stderr.is_empty(), "{output:?}");
    }
}

/// Returns standard error, which must be one line: a message, or of `serve` an event with its time.
pub(crate) fn complaint(output: &Output) -> String {
    let lines = std::str::from_utf8(&output.stderr).unwrap().split_inclusive('\n');
    let is_remark =
        |line: &str| warns_of_open_files(line) || line.starts_with("cairnlog: created the stream ");
    let talk: String = lines.filter(|line| !is_remark(line)).collect();
    let is_event = has_time(&talk) && talk.contains(" error failed: ");
    assert!((talk.starts_with("cairnlog: ") || is_event) && talk.ends_with('\n'), "{talk}");
    assert_eq!(talk.lines().count(), 1, "{talk}");
    talk
}

/// Whether a line is the warning with which `serve` starts if the user may open only few files.
pub(crate) fn warns_of_open_files(line: &str) -> bool {
    line.contains("warning") && line.contains("the limit on open files is ")
}

/// Whether a line begins with a time such as `2026-01-31T23:59:59.999Z`.
pub(crate) fn has_time(line: &str) -> bool {
    let digits: String = line.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    digits.starts_with("0000-00-00T00:00:00.000Z ")
}

/// One number a line.
pub(crate) fn lines_of(numbers: impl Iterator<Item = u64>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}

/// A time that no record has.
pub(crate) fn moment() -> String {
    std::thread::sleep(Duration::from_millis(2));
    let time = utc(now_ms());
    std::thread::sleep(Duration::from_millis(2));
    time
}

/// Names and contents of all files in a directory.
pub(crate) fn contents(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match std::fs::read(&path) {
        // A running server has renamed or deleted the file.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        bytes => Some((path, bytes.unwrap())),
    };
    let mut contents: Vec<_> = entries.filter_map(read).collect();
    contents.sort();
    contents
}

/// A command that runs while the test writes to it and reads from it.
pub(crate) struct Running {
    pub(crate) child: Child,
    stdout: Option<BufReader<ChildStdout>>,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Running {
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap();
        let stdout = child.stdout.take().map(BufReader::new);
        Running { child, stdout }
    }

    pub(crate) fn write(&mut self, text: &str) {
        let stdin = self.child.stdin.as_mut().unwrap();
        stdin.write_all(text.as_bytes()).unwrap();
    }

    pub(crate) fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.as_mut().unwrap().read_line(&mut line).unwrap();
        line
    }

    /// Reads until the command closes its output.
    pub(crate) fn read_all(&mut self) -> String {
        let mut text = String::new();
        self.stdout.as_mut().unwrap().read_to_string(&mut text).unwrap();
        text
    }

    /// Closes the pipe that the command writes to.
    pub(crate) fn close_stdout(&mut self) {
        self.stdout = None;
    }

    pub(crate) fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Closes the input, reads the rest of the output, and returns the exit code.
    pub(crate) fn end(mut self) -> Option<i32> {
        self.close_stdin();
        if self.stdout.is_some() {
            self.read_all();
        }
        self.child.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Random numbers from a seed (SplitMix64).
pub(crate) struct Random(u64);

impl Random {
    /// Takes a new seed each time, and prints it, so that a failure can be repeated.
    pub(crate) fn new() -> Random {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let seed = u64::try_from(since.as_nanos()).unwrap();
        println!("seed {seed}");
        Random::of(seed)
    }

    pub(crate) fn of(seed: u64) -> Random {
        Random(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }
}
