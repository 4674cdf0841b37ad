//! Runs mutation tests: each mutation plants a bug in a copy of a package, and the test that it
//! names must fail.
//!
//! A mutation replaces texts that occur exactly once in their files, ignoring white space. If the
//! source has changed, the run ends before anything is built, and the mutation must be rewritten.
//!
//! Building the package for each mutation would take hours. So one build contains all mutations
//! that stay inside the bodies of functions, and a variable selects one of them when the test runs
//! (`source`). Only the others get builds of their own. Each test first runs without a mutation,
//! and must pass.
//!
//! | variable | selects |
//! | --- | --- |
//! | `CAIRNLOG_MUTATION=TEXT,TEXT` | those with one of these texts in their name or in a path |
//! | `CAIRNLOG_MUTATIONS=1/4` | every fourth one, from the second on; `0/4` starts with the first |
//!
//! This module is included by the tests of each package that has mutations.

mod copy;
mod run;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use copy::PackageCopy;
use run::{Outcome, TestRun};
use source::Sources;

/// A file, a text in it, and its replacement. The path starts at [`Subject::sources`], and can
/// lead to a package that the subject is made of, as `../../engine/src/lib.rs` does.
pub(super) type Edit = (&'static str, &'static str, &'static str);

pub(super) struct Mutation {
    pub(super) what: &'static str,
    pub(super) edits: &'static [Edit],
    /// The test that must fail: a test binary, or `binary::text` for its tests with that text in
    /// their names.
    pub(super) test: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[allow(dead_code, reason = "the engine's tests have only a library as their subject")]
pub(super) enum Kind {
    Library,
    /// A library of the program. It has no feature `sim`.
    FrontEnd,
    /// Its tests start the program from cargo's target directory, which holds only the last build.
    /// So all its mutations must be inside the bodies of functions. Each must name a single test:
    /// the first failure kills the test binary, and other tests would leave their servers running.
    Program,
}

/// The package whose tests must notice the mutations.
pub(super) struct Subject {
    pub(super) package: &'static str,
    pub(super) kind: Kind,
    /// The folder of the package.
    pub(super) folder: &'static str,
    /// The folder at which the paths of its mutations start.
    pub(super) sources: &'static str,
    /// The internal crates in its folder. Each name also stands for the binary of that crate's unit
    /// tests.
    pub(super) crates: &'static [&'static str],
    /// The folders of the packages in this workspace that it depends on.
    pub(super) made_of: &'static [&'static str],
    /// Lines to leave out of the copy so that it builds faster: a file, and the beginnings of these
    /// lines.
    pub(super) without: &'static [(&'static str, &'static [&'static str])],
    /// Environment variables for the tests.
    pub(super) env: &'static [(&'static str, &'static str)],
    pub(super) mutations: &'static [&'static [Mutation]],
}

/// The binary of the unit tests with this name, built for the model checker.
pub(super) const INTERLEAVINGS: &str = "interleavings";
/// The binary of the unit tests.
pub(super) const UNIT: &str = "unit";

/// A test with threads can miss a mutation by chance, so it gets this many attempts.
const ATTEMPTS: usize = 3;
/// The time limit of a test without a mutation.
const UNCHANGED_TIME_MAX: Duration = Duration::from_secs(1200);
/// With a mutation, a test hangs if it takes this many times as long as without, plus the margin.
const HANG_FACTOR: u32 = 3;
const HANG_MARGIN: Duration = Duration::from_secs(20);
/// A test of the program fails by itself after waiting for 60 s, and then stops its servers.
const PROGRAM_HANG_MARGIN: Duration = Duration::from_secs(90);

/// A mutation, and the binary that contains it.
struct Mutant {
    mutation: &'static Mutation,
    binary: PathBuf,
    /// Selects the mutation in that binary.
    number: usize,
}

impl Mutation {
    /// The name of the test binary.
    fn binary(&self) -> &'static str {
        self.test.split_once("::").map_or(self.test, |(binary, _)| binary)
    }

    /// Selects the tests in that binary.
    fn filter(&self) -> Option<&'static str> {
        match self.test.split_once("::") {
            Some((_, filter)) => Some(filter),
            // The other unit tests of that build are not for the model checker.
            None if self.test == INTERLEAVINGS => Some(INTERLEAVINGS),
            None => None,
        }
    }
}

/// Tests all selected mutations of these subjects.
pub(super) fn check_all(subjects: &[&'static Subject]) {
    let selections: Vec<_> = subjects.iter().map(|subject| (subject, subject.selected())).collect();
    let has_any = selections.iter().any(|(_, selected)| !selected.is_empty());
    assert!(has_any, "CAIRNLOG_MUTATION and CAIRNLOG_MUTATIONS select no mutation");
    for (subject, selected) in selections {
        if !selected.is_empty() {
            subject.check(&selected);
        }
    }
}

impl Subject {
    fn workspace(&self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
    }

    fn sources(&self) -> Sources {
        Sources::new(self.workspace().join(self.sources))
    }

    fn all(&self) -> impl Iterator<Item = &'static Mutation> {
        self.mutations.iter().copied().flatten()
    }

    /// Checks that every text occurs exactly once in the source, that the subject's kind allows its
    /// place, and that the package has the named test binary.
    pub(super) fn check_texts(&self) {
        let sources = self.sources();
        let mut stale = Vec::new();
        for mutation in self.all() {
            for (file, text, _) in mutation.edits {
                let count = sources.count(file, text);
                if count != 1 {
                    stale.push(format!("{}: {count} times in {file}: {text}", mutation.what));
                }
            }
        }
        assert!(stale.is_empty(), "these mutations have to be written anew:\n{}", stale.join("\n"));

        let manifest = copy::read(&self.workspace().join(self.folder).join("Cargo.toml"));
        for mutation in self.all() {
            let binary = mutation.binary();
            let exists = [UNIT, INTERLEAVINGS].contains(&binary)
                || self.crates.contains(&binary)
                || manifest.contains(&format!("name = {binary:?}"));
            assert!(exists, "{}: no test binary is called {binary}", mutation.what);
        }

        if self.kind == Kind::Program {
            for mutation in self.all() {
                assert!(sources.is_switchable(mutation), "{} needs its own build", mutation.what);
            }
        }
    }

    /// Checks that each mutation names a test of the two tiers. `.ci/tests` lists them in the
    /// directory `TEST_LISTS`, in one file for each binary.
    pub(super) fn check_tests(&self) {
        let lists = std::env::var_os("TEST_LISTS").expect("TEST_LISTS is not set: run .ci/tests");
        let lists = Path::new(&lists).join(self.folder);
        let mut missing = Vec::new();
        // The tests for the model checker are only in a build of their own.
        for mutation in self.all().filter(|mutation| mutation.binary() != INTERLEAVINGS) {
            let mut list = lists.join(mutation.binary());
            if self.crates.contains(&mutation.binary()) {
                list.push(UNIT);
            }
            let listing = copy::read(&list);
            let mut tests = listing.lines().filter_map(run::test_of_a_tier);
            if !tests.any(|name| name.contains(mutation.filter().unwrap_or_default())) {
                missing.push(format!("{}: {}", mutation.what, mutation.test));
            }
        }
        assert!(missing.is_empty(), "these mutations name no test: {missing:#?}");
    }

    fn check(&'static self, selected: &[&'static Mutation]) {
        self.check_texts();
        let copy = PackageCopy::make(self);
        let sources = self.sources();
        let (switchable, others): (Vec<_>, Vec<_>) =
            selected.iter().partition(|mutation| sources.is_switchable(mutation));

        let shared_source = sources.with_switches(&switchable);
        let names: BTreeSet<&str> = selected.iter().map(|mutation| mutation.binary()).collect();
        let shared_binaries = copy.build("shared", &shared_source, &names);
        let mut mutants = Vec::new();
        for (number, mutation) in (1..).zip(switchable) {
            let binary = shared_binaries[mutation.binary()].clone();
            mutants.push(Mutant { mutation, binary, number });
        }
        for (index, mutation) in others.into_iter().enumerate() {
            println!("a build of its own for: {}", mutation.what);
            let name = mutation.binary();
            let built = copy.build(&index.to_string(), &sources.with(mutation), &[name].into());
            mutants.push(Mutant { mutation, binary: built[name].clone(), number: 0 });
        }

        let time_limits = self.run_unchanged(selected, &shared_binaries);
        let missed = Mutex::new(Vec::new());
        in_parallel(mutants, |mutant| {
            let shared_binary = &shared_binaries[mutant.mutation.binary()];
            if !self.is_noticed(&mutant, shared_binary, time_limits[mutant.mutation.test]) {
                missed.lock().expect("no panic under the lock").push(mutant.mutation.what);
            }
        });
        let missed = missed.into_inner().expect("no panic under the lock");
        assert!(missed.is_empty(), "not noticed: {missed:#?}");
        println!("{} of {} mutations, each noticed", selected.len(), self.all().count());
    }

    fn selected(&self) -> Vec<&'static Mutation> {
        let texts = std::env::var("CAIRNLOG_MUTATION").unwrap_or_default();
        let has_text = |mutation: &&Mutation| {
            texts.split(',').any(|text| {
                mutation.what.contains(text)
                    || mutation.edits.iter().any(|(file, _, _)| file.contains(text))
            })
        };
        let (first, step) = selected_part();
        self.all().skip(first).step_by(step).filter(has_text).collect()
    }

    /// Runs each test without a mutation. Returns its time limit for the runs with one.
    fn run_unchanged(
        &self,
        mutations: &[&'static Mutation],
        binaries: &BTreeMap<&str, PathBuf>,
    ) -> BTreeMap<&'static str, Duration> {
        let one_for_each_test: BTreeMap<_, _> =
            mutations.iter().map(|mutation| (mutation.test, *mutation)).collect();
        let margin = match self.kind {
            Kind::Library | Kind::FrontEnd => HANG_MARGIN,
            Kind::Program => PROGRAM_HANG_MARGIN,
        };
        let time_limits = Mutex::new(BTreeMap::new());
        let failures = Mutex::new(Vec::new());
        in_parallel(one_for_each_test.into_values().collect(), |mutation| {
            let run = TestRun {
                binary: &binaries[mutation.binary()],
                filter: mutation.filter(),
                env: self.env,
                mutation_number: 0,
            };
            match run.execute(UNCHANGED_TIME_MAX) {
                Outcome::Passed(duration) => {
                    let limit = duration * HANG_FACTOR + margin;
                    let mut time_limits = time_limits.lock().expect("no panic under the lock");
                    time_limits.insert(mutation.test, limit);
                }
                outcome => {
                    let mut failures = failures.lock().expect("no panic under the lock");
                    failures.push(format!("{}: {outcome:?}", mutation.test));
                }
            }
        });
        let failures = failures.into_inner().expect("no panic under the lock");
        assert!(failures.is_empty(), "these tests fail without a mutation: {failures:#?}");
        time_limits.into_inner().expect("no panic under the lock")
    }

    fn is_noticed(&self, mutant: &Mutant, shared_binary: &Path, time_limit: Duration) -> bool {
        let what = mutant.mutation.what;
        let run = TestRun {
            binary: &mutant.binary,
            filter: mutant.mutation.filter(),
            env: self.env,
            mutation_number: mutant.number,
        };
        let unchanged = TestRun { binary: shared_binary, mutation_number: 0, ..run };
        let started = std::time::Instant::now();
        for _ in 0..ATTEMPTS {
            let reason = match run.execute(time_limit) {
                Outcome::Passed(_) => continue,
                Outcome::Failed(reason) => reason,
                Outcome::TimedOut => match unchanged.execute(time_limit) {
                    Outcome::Passed(_) => "a hang".to_owned(),
                    // The machine has become slow, so the timeout says nothing.
                    Outcome::Failed(_) | Outcome::TimedOut => continue,
                },
            };
            println!("{what} ({} s): {reason}", started.elapsed().as_secs());
            return true;
        }
        println!("{what} ({} s): MISSED", started.elapsed().as_secs());
        false
    }
}

/// Calls `work` for each item, with one thread for each processor.
fn in_parallel<T: Send>(items: Vec<T>, work: impl Fn(T) + Sync) {
    let queue = Mutex::new(items.into_iter());
    let next = || queue.lock().expect("no panic under the lock").next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(item) = next() {
                    work(item);
                }
            });
        }
    });
}

/// From `CAIRNLOG_MUTATIONS`: the index of the first mutation, and the distance to the next.
fn selected_part() -> (usize, usize) {
    let Ok(part) = std::env::var("CAIRNLOG_MUTATIONS") else { return (0, 1) };
    if let Some((first, step)) = part.split_once('/')
        && let (Ok(first), Ok(step)) = (first.parse(), step.parse())
        && first < step
    {
        return (first, step);
    }
    panic!("CAIRNLOG_MUTATIONS is {part}, not a part like 0/4");
}
