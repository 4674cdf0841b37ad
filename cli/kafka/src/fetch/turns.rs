//! Chooses which partitions get the rest of a Fetch response, after the oldest records have filled
//! its first part. This is round 3 in `response`.
//!
//! With an equal share for every partition, the server would read a whole stored batch for each,
//! and send only a little of it. So a few partitions get a large share, and they take turns.

use std::cmp::Reverse;

/// The free part of a response is divided into at most this many shares.
const SHARES_MAX: usize = 8;

/// A partition that has records to send, but none in the response yet. The sizes are estimates.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) index: usize,
    /// How many responses in a row had none of its records.
    pub(super) misses: u32,
    pub(super) record_bytes: usize,
    pub(super) wanted_bytes: usize,
}

/// What each of `count` partitions may take of `free_bytes`, if it is chosen.
pub(super) fn share_of(free_bytes: usize, count: usize) -> usize {
    free_bytes / count.clamp(1, SHARES_MAX)
}

/// Returns the indices of the partitions that fit into `free_bytes`. It prefers those that need no
/// more than a share, then those that have waited longest, then those that take the fewest bytes.
pub(super) fn choose(
    mut candidates: Vec<Candidate>,
    mut free_bytes: usize,
    share_bytes: usize,
) -> Vec<usize> {
    let cost = |one: &Candidate| one.wanted_bytes.min(share_bytes).max(one.record_bytes);
    candidates.sort_by_key(|one| (one.wanted_bytes > share_bytes, Reverse(one.misses), cost(one)));
    let mut chosen = Vec::new();
    for candidate in &candidates {
        if let Some(left) = free_bytes.checked_sub(cost(candidate)) {
            free_bytes = left;
            chosen.push(candidate.index);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_backlogs_and_long_waits_come_first() {
        let behind = |index| Candidate { index, misses: 0, record_bytes: 10, wanted_bytes: 5000 };
        let mut candidates: Vec<_> = (0..100).map(behind).collect();
        candidates[0].record_bytes = 900;
        candidates[50].misses = 1;
        candidates[99].wanted_bytes = 10;
        assert_eq!(choose(candidates, 800, share_of(800, 100)), [99, 50, 1, 2, 3, 4, 5, 6]);
    }
}
