//! Runs mutation tests: each mutation replaces a few texts in a copy of a package, and the test
//! that it names must fail.
//!
//! Each text must occur exactly once in the source. If the source has changed, the run ends before
//! anything is built, and the mutation must be rewritten. A mutation that does not compile ends the
//! run too. The unchanged copy runs first and must pass. While one mutation is tested, the next one
//! is built, in cargo's directory for temporary files.
//!
//! `CAIRNLOG_MUTATION` selects mutations by a part of their name. `CAIRNLOG_MUTATIONS=1/4` selects
//! every fourth one, starting with the second (`0/4` starts with the first).
//!
//! This file is included by the tests of each package that has mutations.

mod copy;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use copy::Copy;

/// A file below `src`, a text in it, and its replacement.
pub(super) type Edit = (&'static str, &'static str, &'static str);

pub(super) struct Mutation {
    pub(super) what: &'static str,
    pub(super) edits: &'static [Edit],
    /// The test that must fail: a test binary, or `binary::test` for its tests with that text in
    /// their names.
    /// For the binary `all`, the text begins with a module.
    pub(super) test: &'static str,
}

/// The package to mutate.
pub(super) struct Subject {
    pub(super) package: &'static str,
    /// The folder of the package.
    pub(super) folder: &'static str,
    /// The folders of the packages in this workspace that it depends on.
    pub(super) made_of: &'static [&'static str],
    /// Lines to leave out of the copy so that it builds faster: a file, and the beginnings of these
    /// lines.
    pub(super) without: &'static [(&'static str, &'static [&'static str])],
    /// Environment variables for the tests.
    pub(super) env: &'static [(&'static str, &'static str)],
    pub(super) mutations: &'static [&'static [Mutation]],
}

/// The binary whose tests are modules of `tests/all.rs`.
const ALL: &str = "all";
/// The unit tests of that name, built for the model checker.
pub(super) const INTERLEAVINGS: &str = "interleavings";
/// The unit tests.
pub(super) const UNIT: &str = "unit";

/// A test with threads can miss a mutation by chance, so it gets this many attempts.
const ATTEMPTS: usize = 3;
/// A test that runs longer counts as failed, because it hangs.
const TEST_SECONDS_MAX: u64 = 90;

impl Subject {
    /// The folder of the workspace.
    fn root(&self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
    }

    fn all(&self) -> impl Iterator<Item = &'static Mutation> {
        self.mutations.iter().copied().flatten()
    }

    /// Checks that every text occurs exactly once in the source.
    pub(super) fn check_texts(&self) {
        let source = self.root().join(self.folder).join("src");
        let mut stale = Vec::new();
        for mutation in self.all() {
            for (file, find, _) in mutation.edits {
                let count = copy::read(&source.join(file)).matches(find).count();
                if count != 1 {
                    stale.push(format!("{}: {count} times in {file}: {find}", mutation.what));
                }
            }
        }
        assert!(stale.is_empty(), "these mutations have to be written anew:\n{}", stale.join("\n"));
    }

    /// Tests all selected mutations.
    pub(super) fn check_all(&'static self) {
        self.check_texts();
        let only = std::env::var("CAIRNLOG_MUTATION").unwrap_or_default();
        let (first, step) = part_asked();
        let mutations = self.all().skip(first).step_by(step);
        let mutations: Vec<_> = mutations.filter(|m| m.what.contains(&only)).collect();
        assert!(!mutations.is_empty(), "no mutation is called {only}");
        let tests: BTreeSet<&str> = mutations.iter().map(|mutation| mutation.test).collect();
        let copy = Copy::make(self);
        for test in tests {
            let unbroken = copy.build(0, &[], test).unwrap_or_else(|said| panic!("{said}"));
            let by = self.noticed(&unbroken, parts(test).1);
            assert_eq!(by, None, "{test} fails on what is not broken");
        }
        let (send, receive) = mpsc::sync_channel::<(&Mutation, PathBuf)>(1);
        let runner = std::thread::spawn(move || {
            let mut missed = Vec::new();
            for (mutation, binary) in receive {
                let start = Instant::now();
                let name = parts(mutation.test).1;
                let by = (0..ATTEMPTS).find_map(|_| self.noticed(&binary, name));
                fs::remove_file(binary).expect("a binary is removed");
                let seconds = start.elapsed().as_secs();
                println!("{} ({seconds} s): {}", mutation.what, by.as_deref().unwrap_or("MISSED"));
                if by.is_none() {
                    missed.push(mutation.what);
                }
            }
            missed
        });
        for (number, mutation) in (1..).zip(&mutations) {
            match copy.build(number, mutation.edits, mutation.test) {
                Ok(binary) => send.send((mutation, binary)).expect("the runner has not stopped"),
                Err(said) => panic!("{} does not compile:\n{said}", mutation.what),
            }
        }
        drop(send);
        let missed = runner.join().expect("the runner ends");
        assert!(missed.is_empty(), "not noticed: {missed:#?}");
        println!("{} of {} mutations, each noticed", mutations.len(), self.all().count());
    }

    /// Runs a test binary, or some of its tests, until the first failure. Returns the failed tests,
    /// or `None` if all passed.
    fn noticed(&self, binary: &Path, test: Option<&str>) -> Option<String> {
        let log = binary.with_extension("log");
        let out = fs::File::create(&log).expect("a file is made");
        let mut child = Command::new(binary)
            .args(test)
            .envs(self.env.iter().copied())
            .env("RUST_BACKTRACE", "0")
            .stdout(out)
            .stderr(Stdio::null())
            .spawn()
            .expect("a test binary runs");
        let said = || {
            let said = fs::read(&log).expect("what it said is kept");
            String::from_utf8_lossy(&said).into_owned()
        };
        let deadline = Instant::now() + Duration::from_secs(TEST_SECONDS_MAX);
        let status = loop {
            if let Some(status) = child.try_wait().expect("a child is waited for") {
                break status;
            }
            let by = failed(&said());
            if by.is_some() || Instant::now() > deadline {
                child.kill().expect("a child is killed");
                child.wait().expect("a child ends");
                return by.or_else(|| Some("a timeout".to_owned()));
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        let said = said();
        assert!(!said.contains("running 0 tests"), "{} has no test {test:?}", binary.display());
        (!status.success()).then(|| failed(&said).unwrap_or_else(|| status.to_string()))
    }
}

/// The selected mutations: the index of the first one, and the distance between them.
fn part_asked() -> (usize, usize) {
    let Ok(part) = std::env::var("CAIRNLOG_MUTATIONS") else { return (0, 1) };
    let parsed = part.split_once('/').and_then(|(k, n)| Some((k.parse().ok()?, n.parse().ok()?)));
    match parsed {
        Some((first, step)) if first < step => (first, step),
        _ => panic!("CAIRNLOG_MUTATIONS is {part}, not a part like 0/4"),
    }
}

/// The tests that have failed so far.
fn failed(said: &str) -> Option<String> {
    let name =
        |line: &str| Some(line.strip_prefix("test ")?.strip_suffix(" ... FAILED")?.to_owned());
    let names: Vec<String> = said.lines().filter_map(name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// The binary and the name filter of a test.
fn parts(test: &str) -> (&str, Option<&str>) {
    match test.split_once("::") {
        Some((binary, name)) => (binary, Some(name)),
        // The other unit tests of that build are not for the model checker.
        None if test == INTERLEAVINGS => (test, Some(test)),
        None => (test, None),
    }
}
