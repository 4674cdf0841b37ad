//! Cuts the power at every operation of a scenario, and checks the result.
//!
//! `SimDisk` decides what can survive a cut. The [`Scenario`] decides what must be true afterwards.
//!
//! Invariants
//!  EXPLORER-1. The same settings and code check the same states and report the same first failure,
//!     with any number of threads. Test: `the_number_of_threads_changes_no_result`.
//!  EXPLORER-2. A replay checks exactly the named state. Test: `a_failure_is_replayed_exactly`.
//!  EXPLORER-3. A scenario that is not deterministic is refused.
//!     Test: `a_nondeterministic_scenario_is_refused`.
//!
//! Memory: 8 bytes for each distinct state, and one disk for each thread.

use std::any::Any;
use std::collections::HashSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use super::replay::{Cut, FIRST_SEEDED_OUTCOME, Outcome, Replay, pseudo_random, random_cut};
use super::{Failure, REPLAY_VARIABLE, Report, Scenario, SeedReport, SimDisk};
use crate::format::{to_u64, to_usize};
use crate::sync::plain::Mutex;

/// An operation number that is never reached, for runs without a power cut.
const NO_CUT: u64 = u64::MAX;
/// At most this many outcomes of each cut during recovery are checked.
const SECOND_CUT_OUTCOMES_MAX: u64 = 3;

/// Runs a scenario repeatedly, cuts the power, restarts and checks.
///
/// By default it uses one seed, cuts at every operation, checks 8 outcomes of each cut, and uses
/// all cores.
#[derive(Clone, Debug)]
pub struct Explorer {
    command: String,
    seeds: Range<u64>,
    states_wanted: u64,
    cut_every: u64,
    outcomes: u64,
    enumerated_max: u64,
    second_cuts: u64,
    threads: usize,
}

/// The earliest cut of a seed at which a worker has found a failure.
struct FailedCut {
    operation: u64,
    failure: Failure,
}

/// The counts of one worker thread, and the states that it has seen.
#[derive(Default)]
struct Tally {
    report: Report,
    fingerprints: HashSet<u64>,
    second_cuts: u64,
}

impl Tally {
    fn add(&mut self, other: Tally) {
        let Tally { report, fingerprints, second_cuts } = other;
        self.second_cuts += second_cuts;
        self.report.cuts += report.cuts;
        self.report.states += report.states;
        self.report.cuts_exhausted += report.cuts_exhausted;
        self.report.cuts_over_bound += report.cuts_over_bound;
        self.fingerprints.extend(fingerprints);
    }
}

impl Explorer {
    /// Creates an explorer. `command` is the command that reproduces a failure, such as
    /// `cargo test --test NAME`. With the environment variable [`REPLAY_VARIABLE`] it must call
    /// [`Explorer::explore`] with the same scenario.
    #[must_use]
    pub fn new(command: &str) -> Explorer {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Explorer {
            command: command.to_owned(),
            seeds: 1..2,
            states_wanted: u64::MAX,
            cut_every: 1,
            outcomes: 8,
            enumerated_max: 0,
            second_cuts: 0,
            threads,
        }
    }

    /// Sets the seeds to explore.
    #[must_use]
    pub fn seeds(mut self, seeds: Range<u64>) -> Explorer {
        self.seeds = seeds;
        self
    }

    /// Stops at the end of the first seed after which this many distinct states have been checked.
    #[must_use]
    pub fn states_wanted(mut self, states: u64) -> Explorer {
        self.states_wanted = states;
        self
    }

    /// Cuts at every `stride`-th operation only, and after the last one. The first cut depends on
    /// the seed.
    #[must_use]
    pub fn cut_every(mut self, stride: u64) -> Explorer {
        self.cut_every = stride.max(1);
        self
    }

    /// Sets how many outcomes of each cut are checked. In the first, everything that was not
    /// durable is lost; in the second, everything survives; the others are random.
    #[must_use]
    pub fn outcomes(mut self, outcomes: u64) -> Explorer {
        self.outcomes = outcomes;
        self
    }

    /// Checks every possible outcome of each cut instead of random ones. Use it for short
    /// scenarios, because each sector that is not durable at least doubles the number of outcomes.
    /// If a cut has more than `states_max` outcomes, only `states_max` are enumerated, and random
    /// ones are checked too. The [`Report`] counts these cuts.
    #[must_use]
    pub fn every_outcome(mut self, states_max: u64) -> Explorer {
        self.enumerated_max = states_max;
        self
    }

    /// Sets how many additional power cuts during [`Scenario::recover`] are tried for each cut.
    /// The exploration fails if that method never uses the disk, which is its default.
    #[must_use]
    pub fn second_cuts(mut self, second_cuts: u64) -> Explorer {
        self.second_cuts = second_cuts;
        self
    }

    /// Sets the number of threads. Each run of the scenario uses one thread.
    #[must_use]
    pub fn threads(mut self, threads: usize) -> Explorer {
        self.threads = threads.max(1);
        self
    }

    /// Runs the exploration. If [`REPLAY_VARIABLE`] is set in the environment, checks only the
    /// state that it names.
    ///
    /// # Errors
    /// The failure at the earliest operation of the first seed that fails. Also an error if the
    /// scenario is not deterministic, or if the state to replay does not exist.
    pub fn explore<S: Scenario>(&self, scenario: &S) -> Result<Report, Failure> {
        match std::env::var(REPLAY_VARIABLE) {
            Ok(replay) => self.replay(scenario, &replay),
            Err(_) => self.explore_seeds(scenario),
        }
    }

    fn explore_seeds<S: Scenario>(&self, scenario: &S) -> Result<Report, Failure> {
        let mut tally = Tally::default();
        for seed in self.seeds.clone() {
            let dry_run = self.dry_run(scenario, seed)?;
            tally.add(self.explore_seed(scenario, &dry_run)?);
            tally.report.seeds.push(dry_run);
            if to_u64(tally.fingerprints.len()) >= self.states_wanted {
                break;
            }
        }
        if self.second_cuts > 0 && tally.second_cuts == 0 && !self.seeds.is_empty() {
            let message = "`second_cuts` has nothing to cut, because `Scenario::recover` never used \
                           the disk: open the store there";
            return Err(self.failure(&self.seeds.start.to_string(), message.to_owned()));
        }
        let distinct_states = to_u64(tally.fingerprints.len());
        Ok(Report { distinct_states, ..tally.report })
    }

    /// Checks one state, named by [`Failure::replay`].
    ///
    /// # Errors
    /// The failure, or an error if the state does not exist.
    pub fn replay<S: Scenario>(&self, scenario: &S, replay: &str) -> Result<Report, Failure> {
        let parsed: Replay = replay.parse().map_err(|message| self.failure(replay, message))?;
        let dry_run = self.dry_run(scenario, parsed.seed)?;
        let runner = SeedRunner { explorer: self, scenario, seed: parsed.seed };
        let (disk, evidence) = runner.run(parsed.cut.operation)?;
        let missing = || self.failure(replay, "the state does not exist".to_owned());
        let mut state = runner.state(&disk, parsed.cut).ok_or_else(missing)?;
        if let Some(second) = parsed.second {
            runner.recover(&state, second.operation, &parsed)?;
            state = runner.state(&state, second).ok_or_else(missing)?;
        }
        runner.check(&state, &evidence, &parsed)?;
        Ok(Report {
            seeds: vec![dry_run],
            cuts: 1,
            states: 1,
            distinct_states: 1,
            ..Report::default()
        })
    }

    /// Runs the scenario twice without a cut and compares the traces.
    fn dry_run<S: Scenario>(&self, scenario: &S, seed: u64) -> Result<SeedReport, Failure> {
        let runner = SeedRunner { explorer: self, scenario, seed };
        let first = runner.run_uncut()?;
        let second = runner.run_uncut()?;
        if first == second {
            return Ok(first);
        }
        let message = format!("the scenario is not deterministic: {first:?}, then {second:?}");
        Err(self.failure(&seed.to_string(), message))
    }

    /// Checks all cuts of one seed. The workers draw the cuts in order from a shared counter.
    fn explore_seed<S: Scenario>(
        &self,
        scenario: &S,
        dry_run: &SeedReport,
    ) -> Result<Tally, Failure> {
        let seed = dry_run.seed;
        // Operations are numbered from 1.
        let first_cut = 1 + pseudo_random(seed, 0, 0) % self.cut_every;
        // Besides every `cut_every`-th operation, there is always a cut after the last operation.
        let last_cut = dry_run.operations + 1;
        let stride_cuts = last_cut.saturating_sub(first_cut).div_ceil(self.cut_every);

        let next = AtomicU64::new(0);
        let failed: Mutex<Option<FailedCut>> = Mutex::new(None);
        // The operation of the earliest failed cut so far, which workers can read without the lock.
        let earliest_failed_cut = AtomicU64::new(u64::MAX);
        let work = || {
            let mut tally = Tally::default();
            let runner = SeedRunner { explorer: self, scenario, seed };
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let cut = if number < stride_cuts {
                    first_cut + number * self.cut_every
                } else {
                    last_cut
                };
                // Cuts before a failed one are still checked, so that the earliest failure is
                // reported.
                if number > stride_cuts || cut > earliest_failed_cut.load(Ordering::Relaxed) {
                    return tally;
                }
                if let Err(failure) = runner.explore_cut(cut, &mut tally) {
                    earliest_failed_cut.fetch_min(cut, Ordering::Relaxed);
                    let mut failed = failed.lock();
                    if failed.as_ref().is_none_or(|other| cut < other.operation) {
                        *failed = Some(FailedCut { operation: cut, failure });
                    }
                }
            }
        };

        let mut tally = Tally::default();
        std::thread::scope(|scope| {
            let start = |_| std::thread::Builder::new().spawn_scoped(scope, work).ok();
            let workers: Vec<_> = (0..self.threads).map_while(start).collect();
            if workers.is_empty() {
                tally.add(work());
            }
            for worker in workers {
                // A worker does not panic, because `catch_panic` catches the scenario's panics.
                tally.add(worker.join().unwrap_or_default());
            }
        });
        match failed.into_inner() {
            Some(FailedCut { failure, .. }) => Err(failure),
            None => Ok(tally),
        }
    }

    fn failure(&self, replay: &str, message: String) -> Failure {
        Failure { message, replay: replay.to_owned(), command: self.command.clone() }
    }
}

/// A run of the scenario that a power cut has ended.
struct CutRun<E> {
    operation: u64,
    disk: SimDisk,
    evidence: E,
    /// The fingerprints of the states after this cut that were already checked.
    checked: HashSet<u64>,
}

/// The runs with one seed.
struct SeedRunner<'a, S> {
    explorer: &'a Explorer,
    scenario: &'a S,
    seed: u64,
}

impl<S: Scenario> SeedRunner<'_, S> {
    fn run_uncut(&self) -> Result<SeedReport, Failure> {
        let (disk, _) = self.run(NO_CUT)?;
        Ok(SeedReport { seed: self.seed, operations: disk.operations(), trace: disk.trace() })
    }

    /// Runs the scenario on a new disk, and cuts the power at the operation `cut`.
    fn run(&self, cut: u64) -> Result<(SimDisk, S::Evidence), Failure> {
        let disk = SimDisk::new(self.seed);
        disk.cut_at(cut);
        let evidence = catch_panic(|| self.scenario.run(&disk, self.seed)).map_err(|message| {
            let replay = self.name_of(cut, Outcome::Random(0));
            self.explorer.failure(&replay.to_string(), format!("the scenario failed: {message}"))
        })?;
        Ok((disk, evidence))
    }

    /// Checks the outcomes of a power cut at one operation.
    fn explore_cut(&self, operation: u64, tally: &mut Tally) -> Result<(), Failure> {
        let (disk, evidence) = self.run(operation)?;
        tally.report.cuts += 1;
        let mut cut = CutRun { operation, disk, evidence, checked: HashSet::new() };

        let is_exhausted =
            self.explorer.enumerated_max > 0 && self.check_enumerated(&mut cut, tally)?;
        if !is_exhausted {
            for number in 0..self.explorer.outcomes {
                let state = cut.disk.after(random_cut(self.seed, operation, number));
                let name = self.name_of(operation, Outcome::Random(number));
                self.check_once(&state, &name, &cut.evidence, &mut cut.checked, tally)?;
            }
        }
        self.check_second_cuts(&mut cut, tally)
    }

    /// Checks the possible outcomes of a cut in order, up to the limit. Returns true if every
    /// possible outcome was checked.
    fn check_enumerated(
        &self,
        cut: &mut CutRun<S::Evidence>,
        tally: &mut Tally,
    ) -> Result<bool, Failure> {
        for (number, state) in (0..).zip(cut.disk.every_outcome()) {
            if number == self.explorer.enumerated_max {
                tally.report.cuts_over_bound += 1;
                return Ok(false);
            }
            let name = self.name_of(cut.operation, Outcome::Enumerated(number));
            self.check_once(&state, &name, &cut.evidence, &mut cut.checked, tally)?;
        }
        tally.report.cuts_exhausted += 1;
        Ok(true)
    }

    /// Cuts the power again while the scenario recovers from random outcomes of the first cut.
    fn check_second_cuts(
        &self,
        cut: &mut CutRun<S::Evidence>,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        for attempt in 0..self.explorer.second_cuts {
            let outcome = Outcome::Random(FIRST_SEEDED_OUTCOME + attempt);
            let first = Cut { operation: cut.operation, outcome };
            let Some((disk, operation)) = self.cut_during_recovery(&cut.disk, first)? else {
                continue;
            };
            tally.report.cuts += 1;
            tally.second_cuts += 1;

            for number in 0..self.explorer.outcomes.clamp(1, SECOND_CUT_OUTCOMES_MAX) {
                let state = disk.after(random_cut(self.seed, operation, number));
                let second = Some(Cut { operation, outcome: Outcome::Random(number) });
                let name = Replay { seed: self.seed, cut: first, second };
                self.check_once(&state, &name, &cut.evidence, &mut cut.checked, tally)?;
            }
        }
        Ok(())
    }

    /// Counts a state, and checks it unless an identical state was already checked after this cut.
    fn check_once(
        &self,
        state: &SimDisk,
        name: &Replay,
        evidence: &S::Evidence,
        checked: &mut HashSet<u64>,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        tally.report.states += 1;
        let fingerprint = state.fingerprint();
        if !checked.insert(fingerprint) {
            return Ok(());
        }
        tally.fingerprints.insert(fingerprint);
        self.check(state, evidence, name)
    }

    /// The name of a state after a single cut.
    fn name_of(&self, operation: u64, outcome: Outcome) -> Replay {
        Replay { seed: self.seed, cut: Cut { operation, outcome }, second: None }
    }

    /// Cuts the power during a recovery. Returns the disk and the operation of the second cut, or
    /// `None` if the recovery has no operation.
    fn cut_during_recovery(
        &self,
        disk: &SimDisk,
        first: Cut,
    ) -> Result<Option<(SimDisk, u64)>, Failure> {
        // A recovery without a cut shows how many operations there are to choose from.
        let Some(dry_run) = self.state(disk, first) else { return Ok(None) };
        let name = Replay { seed: self.seed, cut: first, second: None };
        let operations_before = dry_run.operations();
        self.recover(&dry_run, NO_CUT, &name)?;
        let operations = dry_run.operations() - operations_before;
        if operations == 0 {
            return Ok(None);
        }

        let Some(state) = self.state(disk, first) else { return Ok(None) };
        let second = 1 + pseudo_random(self.seed, first.operation, operations_before) % operations;
        let name =
            Replay { second: Some(Cut { operation: second, outcome: Outcome::Random(0) }), ..name };
        self.recover(&state, second, &name)?;
        Ok(Some((state, second)))
    }

    /// The disk after one outcome of a cut. `None` if there is no such outcome.
    fn state(&self, disk: &SimDisk, cut: Cut) -> Option<SimDisk> {
        match cut.outcome {
            Outcome::Random(number) => {
                Some(disk.after(random_cut(self.seed, cut.operation, number)))
            }
            Outcome::Enumerated(number) => disk.every_outcome().nth(to_usize(number)),
        }
    }

    /// Runs the scenario's recovery and cuts the power at its `cut`-th operation.
    fn recover(&self, disk: &SimDisk, cut: u64, name: &Replay) -> Result<(), Failure> {
        disk.cut_at(disk.operations().saturating_add(cut));
        catch_panic(|| self.scenario.recover(disk))
            .map_err(|message| self.explorer.failure(&name.to_string(), message))
    }

    fn check(&self, disk: &SimDisk, evidence: &S::Evidence, name: &Replay) -> Result<(), Failure> {
        catch_panic(|| self.scenario.check(disk, evidence))
            .and_then(|checked| checked)
            .map_err(|message| self.explorer.failure(&name.to_string(), message))
    }
}

/// The result of a call, or the message of its panic.
fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call))
        .map_err(|panic| format!("panicked: {}", panic_message(&*panic)))
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    if let Some(message) = panic.downcast_ref::<String>() {
        return message;
    }
    panic.downcast_ref::<&str>().copied().unwrap_or("without a message")
}
