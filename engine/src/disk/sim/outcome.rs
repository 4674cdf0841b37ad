//! Decides which unsynced changes survive a simulated power cut.
//!
//! `image` and `names` ask for one decision at a time. With a seed, every possible outcome can
//! occur. The survival probability is drawn per write and is often 0 or 1, because deciding each
//! sector independently would almost never keep or lose a whole write. [`Choices`] enumerates all
//! outcomes instead.
//!
//! Invariants
//!  OUTCOME-1. The enumeration visits each sequence of choices once, provided that the same choices
//!      lead to the same next decision. Asserted in `Choices::choose`.

use std::collections::BTreeMap;

use super::image::SECTOR_BYTES;
use super::random::Random;

/// Probabilities are counted in eighths.
const ODDS_MAX: usize = 8;

/// Makes the decisions of one power cut.
pub(super) enum Outcome {
    /// Only durable changes survive.
    LoseAll,
    /// Everything survives, in its newest version.
    KeepAll,
    /// A random outcome, determined by a seed.
    Seeded(RandomChoices),
    /// The next outcome of the enumeration.
    Listed(Choices),
}

/// A version of a sector that can be on the medium.
pub(super) struct Candidate<'a> {
    /// The ID of the write that created this version.
    pub(super) write: u64,
    pub(super) bytes: &'a [u8],
}

/// Enumerates all outcomes, as a depth-first walk through the tree of decisions.
#[derive(Default)]
pub(super) struct Choices {
    /// The decisions of the current outcome, in order.
    path: Vec<Decision>,
    /// The index in `path` of the next decision.
    depth: usize,
}

struct Decision {
    choice: usize,
    option_count: usize,
}

impl Choices {
    /// The current outcome's choice for its next decision, which has `option_count` options.
    fn choose(&mut self, option_count: usize) -> usize {
        if option_count < 2 {
            return 0;
        }
        if self.depth == self.path.len() {
            self.path.push(Decision { choice: 0, option_count });
        }
        let decision = &self.path[self.depth];
        assert_eq!(
            decision.option_count, option_count,
            "the same answers lead to the same questions"
        );
        self.depth += 1;
        decision.choice
    }

    /// Moves to the next outcome. Returns false after the last one.
    pub(super) fn advance(&mut self) -> bool {
        self.path.truncate(self.depth);
        self.depth = 0;
        while let Some(last) = self.path.last_mut() {
            last.choice += 1;
            if last.choice < last.option_count {
                return true;
            }
            self.path.pop();
        }
        false
    }
}

/// Random choices from a seed.
pub(super) struct RandomChoices {
    random: Random,
    /// The probability, in eighths, that a directory change survives.
    change_odds: usize,
    /// The probability, in eighths, that a sector survives, keyed by write ID.
    write_odds: BTreeMap<u64, usize>,
}

impl Outcome {
    pub(super) fn seeded(seed: u64) -> Outcome {
        let mut random = Random::new(seed);
        let change_odds = draw_odds(&mut random);
        Outcome::Seeded(RandomChoices { random, change_odds, write_odds: BTreeMap::new() })
    }

    /// Whether the next change of a directory entry survives.
    pub(super) fn keeps_change(&mut self) -> bool {
        match self {
            Outcome::LoseAll => false,
            Outcome::KeepAll => true,
            Outcome::Seeded(seeded) => seeded.random.below(ODDS_MAX) < seeded.change_odds,
            Outcome::Listed(choices) => choices.choose(2) == 1,
        }
    }

    /// Whether one sector of a write reached the medium.
    pub(super) fn keeps_sector(&mut self, write: u64) -> bool {
        match self {
            Outcome::LoseAll => false,
            Outcome::KeepAll => true,
            Outcome::Seeded(RandomChoices { random, write_odds, .. }) => {
                let odds = *write_odds.entry(write).or_insert_with(|| draw_odds(random));
                random.below(ODDS_MAX) < odds
            }
            Outcome::Listed(choices) => choices.choose(2) == 1,
        }
    }

    /// Returns the index of the version that is on the medium after the power cut, or `None` if the
    /// sector keeps its durable content, `before`. The enumeration skips duplicate versions.
    pub(super) fn surviving_version(
        &mut self,
        before: &[u8],
        versions: &[Candidate<'_>],
    ) -> Option<usize> {
        if let Outcome::Listed(choices) = self {
            let mut distinct: Vec<usize> = Vec::new();
            for (number, version) in versions.iter().enumerate() {
                let is_duplicate = |n: &usize| versions[*n].bytes == version.bytes;
                if version.bytes != before && !distinct.iter().any(is_duplicate) {
                    distinct.push(number);
                }
            }
            // Choice 0 is the durable version, and choice n is `distinct[n - 1]`.
            let choice = choices.choose(distinct.len() + 1);
            return choice.checked_sub(1).map(|choice| distinct[choice]);
        }

        let mut reached_medium = Vec::new();
        for (index, version) in versions.iter().enumerate() {
            if self.keeps_sector(version.write) {
                reached_medium.push(index);
            }
        }
        self.pick_last_written(&reached_medium)
    }

    /// Of the versions of one sector that reached the medium, the one that stays there. With a seed
    /// it can be any of them, because writes reach the medium in any order. Otherwise it is the
    /// newest.
    fn pick_last_written(&mut self, versions: &[usize]) -> Option<usize> {
        match self {
            Outcome::Seeded(seeded) if versions.len() > 1 => {
                Some(versions[seeded.random.below(versions.len())])
            }
            _ => versions.last().copied(),
        }
    }

    /// The length of a file after the power cut, between its `durable` and its `current` length.
    pub(super) fn surviving_len(&mut self, durable: usize, current: usize) -> usize {
        match self {
            Outcome::LoseAll => durable,
            Outcome::KeepAll => current,
            Outcome::Seeded(RandomChoices { random, .. }) => match random.below(3) {
                0 => durable,
                1 => current,
                _ => durable + random.below(current - durable + 1),
            },
            // Enumerate whole sectors only: other lengths add no interesting outcome.
            Outcome::Listed(choices) => {
                let sectors = (current - durable).div_ceil(SECTOR_BYTES);
                current.min(durable + choices.choose(sectors + 1) * SECTOR_BYTES)
            }
        }
    }
}

/// Draws a probability: never, always, or something in between, each equally often.
fn draw_odds(random: &mut Random) -> usize {
    match random.below(3) {
        0 => 0,
        1 => ODDS_MAX,
        _ => 1 + random.below(ODDS_MAX - 1),
    }
}
