//! What an exploration needs and returns: the trait of the code under test, the report, and the
//! names of states.
//!
//! A name is `seed:cut:outcome`, followed by a second `:cut:outcome` if the power was cut again
//! during recovery. A cut is the number of an operation, counted from 1; during recovery, from its
//! first operation. An outcome is the number of a random outcome or, after an `x`, its number in
//! the enumeration of all outcomes.

use std::fmt;
use std::str::FromStr;

use super::{PowerCut, SimDisk};

/// One seed of an exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// Number of operations without a power cut.
    pub operations: u64,
    /// A hash of these operations ([`SimDisk::trace`](super::SimDisk::trace)). It is the same in
    /// every process and on every machine while the code does not change.
    pub trace: u64,
}

/// The result of an exploration without a failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The seeds, in order.
    pub seeds: Vec<SeedReport>,
    /// Power cuts, including those during recovery.
    pub cuts: u64,
    /// States after the cuts, one for each outcome. If outcomes of a cut are equal, each is counted
    /// but only one is checked.
    pub states: u64,
    /// Number of distinct states by names and content. States of different seeds nearly always
    /// differ, because their ids and records do.
    pub distinct_states: u64,
    /// Cuts of which every possible outcome was checked. Only with
    /// [`Explorer::every_outcome`](super::Explorer::every_outcome).
    pub cuts_exhausted: u64,
    /// Cuts with more outcomes than the limit. The first ones up to the limit were checked, and
    /// random ones.
    pub cuts_over_bound: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for SeedReport { seed, operations, trace } in &self.seeds {
            writeln!(f, "seed {seed}: {operations} operations, trace {trace:016x}")?;
        }
        let Report { cuts, states, distinct_states, .. } = self;
        write!(f, "{cuts} power cuts, {states} states, {distinct_states} of them distinct")?;
        let exhausted = self.cuts_exhausted;
        let over = self.cuts_over_bound;
        match (exhausted, over) {
            (0, 0) => Ok(()),
            (_, 0) => write!(f, "; every possible outcome of each cut was checked"),
            _ => write!(
                f,
                "; every possible outcome of {exhausted} cuts was checked, {over} cuts had too many"
            ),
        }
    }
}

/// A broken promise, or a scenario that cannot be explored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// What went wrong: the message of the check or of a panic, or why the scenario cannot be
    /// explored.
    pub message: String,
    /// The name of the state, for [`REPLAY_VARIABLE`]. If the scenario is not deterministic, only
    /// the seed.
    pub replay: String,
    /// The command given to [`Explorer::new`](super::Explorer::new).
    pub command: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { message, replay, command } = self;
        write!(f, "{message}\nreplay with: {REPLAY_VARIABLE}={replay} {command}")
    }
}

impl std::error::Error for Failure {}

/// Work on a disk, and what must be true after a power cut during it.
///
/// A panic in any method counts as a failure, so assertions can be used.
pub trait Scenario: Sync {
    /// What the code promised before the cut: for example the acknowledged records, and those that
    /// may also exist.
    type Evidence;

    /// Does the work on an empty disk until it is finished or the disk returns an error. After the
    /// cut, every operation returns [`POWER_CUT`](super::POWER_CUT). Returns what was promised
    /// until then.
    ///
    /// Must be deterministic: the same seed causes the same operations. It may inject faults.
    fn run(&self, disk: &SimDisk, seed: u64) -> Self::Evidence;

    /// Restarts after a power cut and closes again, without other work. With
    /// `Explorer::second_cuts`, the explorer also cuts the power during this. The default does
    /// nothing, and is an error with second cuts.
    fn recover(&self, disk: &SimDisk) {
        let _ = disk;
    }

    /// Checks the disk after a cut: every promise in `evidence` must be kept. It may continue to
    /// use the disk and cut its power ([`SimDisk::restart_losing_all`]) to check new promises.
    ///
    /// # Errors
    /// A message that names the broken promise.
    fn check(&self, disk: &SimDisk, evidence: &Self::Evidence) -> Result<(), String>;
}

/// The environment variable that makes [`Explorer::explore`](super::Explorer::explore) check only
/// one state: the one named by a [`Failure`](super::Failure).
pub const REPLAY_VARIABLE: &str = "CAIRNLOG_REPLAY";

/// One of the states that a cut can leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chosen {
    Random(u64),
    Enumerated(u64),
}

/// A power cut and its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub(super) operation: u64,
    pub(super) chosen: Chosen,
}

/// A named state; see the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Replay {
    pub(super) seed: u64,
    pub(super) cut: Cut,
    pub(super) second: Option<Cut>,
}

/// The outcome with this number: first the two extremes, then random ones.
pub(super) fn random_cut(seed: u64, operation: u64, number: u64) -> PowerCut {
    match number {
        0 => PowerCut::LosingAll,
        1 => PowerCut::KeepingAll,
        _ => PowerCut::Seeded(pseudo_random(seed, operation, number)),
    }
}

/// A pseudo-random number from three others.
pub(super) fn pseudo_random(one: u64, two: u64, three: u64) -> u64 {
    let mut state = 0;
    for number in [one, two, three] {
        state = (state ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        state = (state ^ (state >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
        state ^= state >> 32;
    }
    state
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.chosen {
            Chosen::Random(number) => write!(f, "{}:{number}", self.operation),
            Chosen::Enumerated(number) => write!(f, "{}:x{number}", self.operation),
        }
    }
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.seed, self.cut)?;
        self.second.map_or(Ok(()), |second| write!(f, ":{second}"))
    }
}

impl FromStr for Replay {
    type Err = String;

    fn from_str(text: &str) -> Result<Replay, String> {
        let wrong = || format!("{text:?} is not of the form seed:cut:outcome");
        let number = |text: &str| text.parse::<u64>().map_err(|_| wrong());
        let cut = |operation: &str, chosen: &str| -> Result<Cut, String> {
            let chosen = match chosen.strip_prefix('x') {
                Some(walked) => Chosen::Enumerated(number(walked)?),
                None => Chosen::Random(number(chosen)?),
            };
            Ok(Cut { operation: number(operation)?, chosen })
        };
        let parts: Vec<&str> = text.split(':').collect();
        match parts[..] {
            [seed, at, chosen] => {
                Ok(Replay { seed: number(seed)?, cut: cut(at, chosen)?, second: None })
            }
            [seed, at, chosen, again, then] => {
                let second = Some(cut(again, then)?);
                Ok(Replay { seed: number(seed)?, cut: cut(at, chosen)?, second })
            }
            _ => Err(wrong()),
        }
    }
}
