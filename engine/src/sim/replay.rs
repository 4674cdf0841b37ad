//! Names for the disk states after power cuts. A failure is reproduced by passing its name.
//!
//! A name is `seed:cut:outcome`, followed by a second `:cut:outcome` if the power was cut again
//! during recovery. `cut` is the number of the disk operation at which the power fails, counted
//! from 1. A second `cut` counts from the first operation of the recovery. `outcome` is `N` for the
//! Nth random outcome, or `xN` for the Nth outcome of the exhaustive enumeration.

use std::fmt;
use std::str::FromStr;

use super::PowerCut;

/// One of the states that a cut can leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Random(u64),
    Enumerated(u64),
}

/// A power cut and its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub(super) operation: u64,
    pub(super) outcome: Outcome,
}

/// The name of a state: the seed, and the power cuts that lead to the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Replay {
    pub(super) seed: u64,
    pub(super) cut: Cut,
    /// A further cut, during the recovery from the first one.
    pub(super) second: Option<Cut>,
}

/// Outcome 0 loses all unsynced writes, and outcome 1 keeps them all. The outcomes from this number
/// on are random.
pub(super) const FIRST_SEEDED_OUTCOME: u64 = 2;

/// The outcome with this number: first the two extremes, then random ones.
pub(super) fn random_cut(seed: u64, operation: u64, number: u64) -> PowerCut {
    match number {
        0 => PowerCut::LosingAll,
        1 => PowerCut::KeepingAll,
        _ => PowerCut::Seeded(pseudo_random(seed, operation, number)),
    }
}

/// Hashes a seed, the number of an operation and a salt into a pseudo-random number.
pub(super) fn pseudo_random(seed: u64, operation: u64, salt: u64) -> u64 {
    // A multiply-xorshift hash, in the style of SplitMix64.
    let mut state = 0;
    for number in [seed, operation, salt] {
        state = (state ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        state = (state ^ (state >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
        state ^= state >> 32;
    }
    state
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outcome {
            Outcome::Random(number) => write!(f, "{}:{number}", self.operation),
            Outcome::Enumerated(number) => write!(f, "{}:x{number}", self.operation),
        }
    }
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.seed, self.cut)?;
        if let Some(second) = self.second {
            write!(f, ":{second}")?;
        }
        Ok(())
    }
}

impl FromStr for Replay {
    type Err = String;

    fn from_str(text: &str) -> Result<Replay, String> {
        parse_replay(text).ok_or_else(|| format!("{text:?} is not of the form seed:cut:outcome"))
    }
}

fn parse_replay(text: &str) -> Option<Replay> {
    let parts: Vec<&str> = text.split(':').collect();
    let [seed, operation, outcome, second_cut @ ..] = parts.as_slice() else {
        return None;
    };
    let second = match second_cut {
        [] => None,
        [operation, outcome] => Some(parse_cut(operation, outcome)?),
        _ => return None,
    };
    Some(Replay { seed: seed.parse().ok()?, cut: parse_cut(operation, outcome)?, second })
}

fn parse_cut(operation: &str, outcome: &str) -> Option<Cut> {
    let outcome = match outcome.strip_prefix('x') {
        Some(number) => Outcome::Enumerated(number.parse().ok()?),
        None => Outcome::Random(outcome.parse().ok()?),
    };
    Some(Cut { operation: operation.parse().ok()?, outcome })
}
