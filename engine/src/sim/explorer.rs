//! Cuts the power at every operation of a scenario, and checks the result.
//!
//! `SimDisk` decides what can survive a cut. The [`Scenario`] decides what must be true afterwards.
//!
//! Invariants
//!  L1. The same settings and code check the same states and report the same first failure, with
//!      any number of threads.
//!                                                      test
//!                                                      `the_number_of_threads_changes_no_result`
//!  L2. A replay checks exactly the named state.        test `a_failure_is_replayed_exactly`
//!  L3. A scenario that is not deterministic is refused.
//!                                                      test
//!                                                      `a_nondeterministic_scenario_is_refused`
//!
//! Memory: 8 bytes for each distinct state, and one disk for each thread.

use std::any::Any;
use std::collections::HashSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use super::report::{Chosen, Cut, REPLAY_VARIABLE, Replay, pseudo_random, random_cut};
use super::{Failure, Report, Scenario, SeedReport, SimDisk};
use crate::format::{to_u64, to_usize};
use crate::sync::plain::Mutex;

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

/// The counts of one worker thread, and the states that it has seen.
#[derive(Default)]
struct Found {
    report: Report,
    fingerprints: HashSet<u64>,
    second_cuts: u64,
}

impl Found {
    fn add(&mut self, Found { report, fingerprints, second_cuts }: Found) {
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

    /// Stops after the seed with which this many distinct states were reached.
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
    /// The exploration fails if that method never uses the disk, as its default.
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
        let mut found = Found::default();
        for seed in self.seeds.clone() {
            let dry_run = self.dry_run(scenario, seed)?;
            found.add(self.explore_seed(scenario, &dry_run)?);
            found.report.seeds.push(dry_run);
            if to_u64(found.fingerprints.len()) >= self.states_wanted {
                break;
            }
        }
        if self.second_cuts > 0 && found.second_cuts == 0 && !self.seeds.is_empty() {
            let message = "`second_cuts` has nothing to cut, because `Scenario::recover` never used \
                           the disk: open the store there";
            return Err(self.failure(&self.seeds.start.to_string(), message.to_owned()));
        }
        let distinct_states = to_u64(found.fingerprints.len());
        Ok(Report { distinct_states, ..found.report })
    }

    /// Checks one state, named by [`Failure::replay`].
    ///
    /// # Errors
    /// The failure, or an error if the state does not exist.
    pub fn replay<S: Scenario>(&self, scenario: &S, replay: &str) -> Result<Report, Failure> {
        let parsed: Replay = replay.parse().map_err(|message| self.failure(replay, message))?;
        let dry_run = self.dry_run(scenario, parsed.seed)?;
        let attempt = Attempt { explorer: self, scenario, seed: parsed.seed };
        let (disk, evidence) = attempt.run(parsed.cut.operation)?;
        let missing = || self.failure(replay, "the state does not exist".to_owned());
        let mut state = attempt.state(&disk, parsed.cut).ok_or_else(missing)?;
        if let Some(second) = parsed.second {
            attempt.recover(&state, second.operation, &parsed)?;
            state = attempt.state(&state, second).ok_or_else(missing)?;
        }
        let distinct_states = 1;
        attempt.check(&state, &evidence, &parsed)?;
        let seeds = vec![dry_run];
        Ok(Report { seeds, cuts: 1, states: 1, distinct_states, ..Report::default() })
    }

    /// Runs the scenario twice without a cut and compares the traces.
    fn dry_run<S: Scenario>(&self, scenario: &S, seed: u64) -> Result<SeedReport, Failure> {
        let attempt = Attempt { explorer: self, scenario, seed };
        let once = || -> Result<SeedReport, Failure> {
            let (disk, _) = attempt.run(u64::MAX)?;
            Ok(SeedReport { seed, operations: disk.operations(), trace: disk.trace() })
        };
        let one = once()?;
        let other = once()?;
        if one == other {
            return Ok(one);
        }
        let message = format!("the scenario is not deterministic: {one:?}, then {other:?}");
        Err(self.failure(&seed.to_string(), message))
    }

    fn explore_seed<S: Scenario>(
        &self,
        scenario: &S,
        dry_run: &SeedReport,
    ) -> Result<Found, Failure> {
        let seed = dry_run.seed;
        let first = 1 + pseudo_random(seed, 0, 0) % self.cut_every;
        let last = dry_run.operations + 1;
        // The last cut is always the one after the last operation.
        let cuts = last.saturating_sub(first).div_ceil(self.cut_every);
        let next = AtomicU64::new(0);
        let failed: Mutex<Option<(u64, Failure)>> = Mutex::new(None);
        let failed_at = AtomicU64::new(u64::MAX);
        let work = || {
            let mut found = Found::default();
            let attempt = Attempt { explorer: self, scenario, seed };
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let cut = if number < cuts { first + number * self.cut_every } else { last };
                // Cuts before a failed one are still checked, so that the earliest failure is
                // reported.
                if number > cuts || cut > failed_at.load(Ordering::Relaxed) {
                    return found;
                }
                if let Err(failure) = attempt.explore_cut(cut, &mut found) {
                    failed_at.fetch_min(cut, Ordering::Relaxed);
                    let mut failed = failed.lock();
                    if failed.as_ref().is_none_or(|(earlier, _)| cut < *earlier) {
                        *failed = Some((cut, failure));
                    }
                }
            }
        };
        let mut found = Found::default();
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.threads).map(|_| scope.spawn(work)).collect();
            for worker in workers {
                // `catch_panic` catches panics of the scenario.
                found.add(worker.join().unwrap_or_default());
            }
        });
        match failed.into_inner() {
            Some((_, failure)) => Err(failure),
            None => Ok(found),
        }
    }

    fn failure(&self, replay: &str, message: String) -> Failure {
        Failure { message, replay: replay.to_owned(), command: self.command.clone() }
    }
}

/// The runs with one seed.
struct Attempt<'a, S> {
    explorer: &'a Explorer,
    scenario: &'a S,
    seed: u64,
}

impl<S: Scenario> Attempt<'_, S> {
    fn run(&self, cut: u64) -> Result<(SimDisk, S::Evidence), Failure> {
        let disk = SimDisk::new(self.seed);
        disk.cut_at(cut);
        let evidence = catch_panic(|| self.scenario.run(&disk, self.seed)).map_err(|message| {
            let name = Cut { operation: cut, chosen: Chosen::Random(0) };
            let replay = Replay { seed: self.seed, cut: name, second: None };
            self.explorer.failure(&replay.to_string(), format!("the scenario failed: {message}"))
        })?;
        Ok((disk, evidence))
    }

    fn explore_cut(&self, operation: u64, found: &mut Found) -> Result<(), Failure> {
        let (disk, evidence) = self.run(operation)?;
        found.report.cuts += 1;
        // Equal states after the same cut need only one check.
        let mut seen = HashSet::new();
        let mut check_state = |state: &SimDisk, replay: &Replay, found: &mut Found| {
            found.report.states += 1;
            let fingerprint = state.fingerprint();
            if !seen.insert(fingerprint) {
                return Ok(());
            }
            found.fingerprints.insert(fingerprint);
            self.check(state, &evidence, replay)
        };
        let name =
            |chosen| Replay { seed: self.seed, cut: Cut { operation, chosen }, second: None };
        let mut draws = self.explorer.outcomes;
        if self.explorer.enumerated_max > 0 {
            let mut is_over = false;
            for (number, state) in (0..).zip(disk.every_outcome()) {
                is_over = number == self.explorer.enumerated_max;
                if is_over {
                    break;
                }
                check_state(&state, &name(Chosen::Enumerated(number)), found)?;
            }
            if is_over {
                found.report.cuts_over_bound += 1;
            } else {
                found.report.cuts_exhausted += 1;
                draws = 0;
            }
        }
        for number in 0..draws {
            let chosen = Chosen::Random(number);
            check_state(
                &disk.after(random_cut(self.seed, operation, number)),
                &name(chosen),
                found,
            )?;
        }
        for number in 0..self.explorer.second_cuts {
            let first = Cut { operation, chosen: Chosen::Random(2 + number) };
            let Some((state, cut)) = self.cut_recovery(&disk, first)? else { continue };
            found.report.cuts += 1;
            found.second_cuts += 1;
            for number in 0..self.explorer.outcomes.clamp(1, 3) {
                let second = Some(Cut { operation: cut, chosen: Chosen::Random(number) });
                let replay = Replay { seed: self.seed, cut: first, second };
                check_state(&state.after(random_cut(self.seed, cut, number)), &replay, found)?;
            }
        }
        Ok(())
    }

    /// Cuts the power during a recovery. Returns the disk and the operation of the second cut, or
    /// `None` if the recovery has no operation.
    fn cut_recovery(&self, disk: &SimDisk, first: Cut) -> Result<Option<(SimDisk, u64)>, Failure> {
        let Some(dry_run) = self.state(disk, first) else { return Ok(None) };
        let name = Replay { seed: self.seed, cut: first, second: None };
        let before = dry_run.operations();
        self.recover(&dry_run, u64::MAX, &name)?;
        let operations = dry_run.operations() - before;
        if operations == 0 {
            return Ok(None);
        }
        let Some(state) = self.state(disk, first) else { return Ok(None) };
        let chosen = pseudo_random(self.seed, first.operation, before) % operations;
        let second = 1 + chosen;
        let chosen = Chosen::Random(0);
        let name = Replay { second: Some(Cut { operation: second, chosen }), ..name };
        self.recover(&state, second, &name)?;
        Ok(Some((state, second)))
    }

    fn state(&self, disk: &SimDisk, cut: Cut) -> Option<SimDisk> {
        match cut.chosen {
            Chosen::Random(number) => {
                Some(disk.after(random_cut(self.seed, cut.operation, number)))
            }
            Chosen::Enumerated(number) => disk.every_outcome().nth(to_usize(number)),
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
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a message")
}
