//! A small LRU cache of values that belong to segments, such as open files.
//!
//! Each value has a *cost*. A list may hold values up to its own *allowance*, and takes the cost of
//! further ones from a budget that the lists of all logs share.
//!
//! Invariants
//!  LRU-1. The lists that share a [`Budget`] hold at most that budget together, beyond their own
//!      allowances. Test: `lists_share_a_budget`.
//!
//! Bounds: a search is linear, so a list suits a few hundred values.
//! Threads: any. Values are dropped outside the lock, because closing a file can wait for the disk.
//! Lists share only a counter, so a stalled disk or a `fork` cannot block another log.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::sync::plain::Mutex;

/// The cost that the lists of all logs may still add.
#[derive(Debug)]
pub(super) struct Budget(AtomicUsize);

impl Budget {
    pub(super) const fn new(cost: usize) -> Budget {
        Budget(AtomicUsize::new(cost))
    }

    fn try_take(&self, cost: usize) -> bool {
        let take = |left: usize| left.checked_sub(cost);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    fn give_back(&self, cost: usize) {
        self.0.fetch_add(cost, Ordering::Relaxed);
    }
}

/// A list whose values have a cost, such as their bytes.
pub(super) struct Lru<V> {
    /// The cost that needs no budget.
    allowance: usize,
    budget: Option<&'static Budget>,
    state: Mutex<State<V>>,
}

struct State<V> {
    /// The most recently used one is first.
    entries: VecDeque<Entry<V>>,
    cost: usize,
    is_closed: bool,
}

struct Entry<V> {
    segment: u64,
    value: V,
    cost: usize,
    /// Whether it was used since the last [`Lru::release`] of [`Release::Unused`].
    is_used: bool,
}

/// Which values to release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// Those of the segment with this number.
    Segment(u64),
    /// Those that were not used since the previous release of this kind.
    Unused,
    All,
    /// All, and no value is kept afterwards.
    Forever,
}

impl<V: Clone> State<V> {
    fn find(&mut self, segment: u64, matches: impl Fn(&V) -> bool) -> Option<V> {
        let is_wanted = |entry: &Entry<V>| entry.segment == segment && matches(&entry.value);
        let position = self.entries.iter().position(is_wanted)?;
        let mut entry = self.entries.remove(position)?;
        entry.is_used = true;
        let value = entry.value.clone();
        self.entries.push_front(entry);
        Some(value)
    }
}

impl<V: Clone> Lru<V> {
    /// A value of the segment that `matches` accepts.
    pub(super) fn find(&self, segment: u64, matches: impl Fn(&V) -> bool) -> Option<V> {
        self.state.lock().find(segment, matches)
    }

    /// Like [`Lru::find`]. Without a match, returns `value`, and keeps it if there can be capacity.
    pub(super) fn find_or_keep(
        &self,
        segment: u64,
        matches: impl Fn(&V) -> bool,
        value: V,
        cost: usize,
    ) -> V {
        // Declared first, so that it is dropped after the guard.
        let mut evicted = Vec::new();
        let mut state = self.state.lock();
        if let Some(found) = state.find(segment, matches) {
            return found;
        }
        if state.is_closed {
            return value;
        }
        while !self.try_add_cost(&mut state, cost) {
            let Some(oldest) = state.entries.pop_back() else { return value };
            self.remove_cost(&mut state, oldest.cost);
            evicted.push(oldest);
        }
        state.entries.push_front(Entry { segment, value: value.clone(), cost, is_used: true });
        value
    }
}

impl<V> Lru<V> {
    pub(super) fn new(allowance: usize, budget: Option<&'static Budget>) -> Lru<V> {
        let state = State { entries: VecDeque::new(), cost: 0, is_closed: false };
        Lru { allowance, budget, state: Mutex::new(state) }
    }

    pub(super) fn release(&self, which: Release) {
        // Declared first, so that it is dropped after the guard.
        let mut released = Vec::new();
        let mut state = self.state.lock();
        state.is_closed |= which == Release::Forever;
        for mut entry in std::mem::take(&mut state.entries) {
            let stays = match which {
                Release::Segment(number) => entry.segment != number,
                Release::Unused => std::mem::take(&mut entry.is_used),
                Release::All | Release::Forever => false,
            };
            if stays {
                state.entries.push_back(entry);
            } else {
                self.remove_cost(&mut state, entry.cost);
                released.push(entry);
            }
        }
    }

    fn try_add_cost(&self, state: &mut State<V>, cost: usize) -> bool {
        let borrowed = cost.min((state.cost + cost).saturating_sub(self.allowance));
        let fits = borrowed == 0 || self.budget.is_some_and(|budget| budget.try_take(borrowed));
        if fits {
            state.cost += cost;
        }
        fits
    }

    fn remove_cost(&self, state: &mut State<V>, cost: usize) {
        if let Some(budget) = self.budget {
            budget.give_back(cost.min(state.cost.saturating_sub(self.allowance)));
        }
        state.cost -= cost;
    }
}

impl<V> Drop for Lru<V> {
    fn drop(&mut self) {
        if let Some(budget) = self.budget {
            budget.give_back(self.state.get_mut().cost.saturating_sub(self.allowance));
        }
    }
}

impl<V> fmt::Debug for Lru<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lru").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers ten values, and returns those that the list has afterwards.
    fn fill(list: &Lru<u64>) -> Vec<u64> {
        for number in 0..10 {
            list.find_or_keep(number, |_| true, number, 1);
        }
        (0..10).filter_map(|number| list.find(number, |_| true)).collect()
    }

    #[test]
    fn lists_share_a_budget() {
        static BUDGET: Budget = Budget::new(3);
        let first = Lru::new(1, Some(&BUDGET));
        let second = Lru::new(1, Some(&BUDGET));
        assert_eq!(fill(&first), [6, 7, 8, 9]);
        assert_eq!(fill(&second), [9]);
        first.release(Release::Segment(7));
        assert_eq!(fill(&second), [8, 9]);
        drop(first);
        assert_eq!(fill(&second), [6, 7, 8, 9]);
        second.release(Release::Forever);
        assert!(fill(&second).is_empty());
        assert_eq!(BUDGET.0.load(Ordering::Relaxed), 3);
    }
}
