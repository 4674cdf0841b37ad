//! What an exploration returns: its report, or the failure that it has found.

use std::fmt;

/// One seed of an exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// The number of disk operations in a run without a power cut.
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
    /// Number of distinct states, compared by file names and file contents. States of different
    /// seeds nearly always differ, because their ids and records do.
    pub distinct_states: u64,
    /// The number of cuts for which every possible outcome was checked. Only with
    /// [`Explorer::every_outcome`](super::Explorer::every_outcome).
    pub cuts_exhausted: u64,
    /// Cuts with more outcomes than the limit. For these cuts, the outcomes were enumerated up to
    /// the limit, and random outcomes were checked in addition.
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
        if over > 0 {
            write!(
                f,
                "; every possible outcome of {exhausted} cuts was checked, {over} cuts had too many"
            )?;
        } else if exhausted > 0 {
            write!(f, "; every possible outcome of each cut was checked")?;
        }
        Ok(())
    }
}

/// A failed check, or a scenario that cannot be explored.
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

/// The environment variable that makes [`Explorer::explore`](super::Explorer::explore) check only
/// one state: the one named by a [`Failure`](super::Failure).
pub const REPLAY_VARIABLE: &str = "CAIRNLOG_REPLAY";
