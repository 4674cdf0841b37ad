//! Rounds: every target has one turn in each round, and each round starts with another target.
//!
//! The position of each target changes from round to round, so that no target is always first or
//! last. If a target fails, it has no further turns, and the other targets go on.

use crate::Result;
use crate::report::{Figures, Summary};

/// One turn of one target.
#[derive(Clone, Copy, Debug)]
pub struct Turn {
    /// The round, starting with 0.
    pub round: usize,
    /// The index of the target.
    pub target: usize,
}

/// All turns, in order.
pub fn turns(targets: usize, rounds: usize) -> impl Iterator<Item = Turn> {
    (0..rounds).flat_map(move |round| {
        (0..targets).map(move |position| Turn { round, target: (round + position) % targets })
    })
}

/// Measures each target once in each round. Returns its summary or its error.
pub fn run(
    workload: &str,
    targets: &[&str],
    rounds: usize,
    mut measure: impl FnMut(usize) -> Result<Figures>,
) -> Vec<std::result::Result<Summary, String>> {
    let mut outcomes: Vec<_> = targets.iter().map(|_| Ok(Vec::new())).collect();
    for Turn { round, target } in turns(targets.len(), rounds) {
        let Ok(figures) = &mut outcomes[target] else { continue };
        eprintln!("{workload}: round {} of {rounds}, {}", round + 1, targets[target]);
        match measure(target) {
            Ok(measured) => figures.push(measured),
            Err(error) => outcomes[target] = Err(error.to_string()),
        }
    }
    outcomes.into_iter().map(|outcome| outcome.map(|figures| Summary::of(&figures))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_round_starts_with_another_target() {
        let order: Vec<usize> = turns(3, 3).map(|turn| turn.target).collect();
        assert_eq!(order, [0, 1, 2, 1, 2, 0, 2, 0, 1]);
    }

    #[test]
    fn a_failed_target_has_no_further_turns() {
        let mut measured = Vec::new();
        let outcomes = run("test", &["works", "fails"], 3, |target| {
            measured.push(target);
            if target == 1 { Err("broken".into()) } else { Ok(Figures::default()) }
        });
        assert_eq!(measured, [0, 1, 0, 0]);
        assert!(outcomes[0].is_ok());
        assert_eq!(outcomes[1].as_ref().err().map(String::as_str), Some("broken"));
    }
}
