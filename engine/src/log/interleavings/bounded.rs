//! A scheduler that tries every interleaving with a bounded number of deviations.
//!
//! By default a thread runs until it waits, ends or yields, and then the next one runs, round
//! robin. A run may deviate from that a limited number of times. With [`Cost::Preemption`], only
//! interrupting a thread that could continue counts. With [`Cost::Departure`], choosing another
//! thread after one that waits counts too, for scenarios with too many waits.
//!
//! The depth-first search of the checker has no such bound. Three threads of ten steps have too
//! many interleavings for it, and almost all errors need only two or three deviations.
//!
//! Invariant: each schedule within the bound is tried exactly once. Without a bound, there are as
//! many as in the checker's own search. test `without_a_bound_it_tries_all_schedules`

use shuttle::scheduler::{Schedule, Scheduler, Task, TaskId};

/// Which deviations count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cost {
    /// Interrupting a thread that could continue.
    Preemption,
    /// Any choice except the default.
    Departure,
}

/// A choice of the current schedule.
#[derive(Debug)]
struct Level {
    chosen: TaskId,
    left: Vec<TaskId>,
    /// What each of the remaining choices would cost.
    costs: u32,
    /// What the current choice cost.
    spends: u32,
}

/// A scheduler that tries every schedule up to a bound on its cost.
#[derive(Debug)]
pub(super) struct Bounded {
    cost: Cost,
    spent_max: u32,
    schedules_max: usize,
    schedules: usize,
    levels: Vec<Level>,
    step: usize,
    spent: u32,
}

impl Bounded {
    /// Creates a scheduler that stops after `schedules_max` schedules.
    pub(super) fn new(cost: Cost, spent_max: u32, schedules_max: usize) -> Bounded {
        let levels = Vec::new();
        Bounded { cost, spent_max, schedules_max, schedules: 0, levels, step: 0, spent: 0 }
    }

    /// A new choice. `goes_on` says whether the current thread can continue and does not yield.
    fn choose(&self, runnable: &[&Task], current: Option<TaskId>, goes_on: bool) -> Level {
        let mut left: Vec<TaskId> = runnable.iter().map(|task| task.id()).collect();
        if let Some(current) = current {
            let place = left.iter().position(|id| *id >= current).unwrap_or(0);
            left.rotate_left(place);
            if left[0] == current && !goes_on {
                left.rotate_left(1);
            }
        }
        let chosen = left.remove(0);
        left.reverse();
        let costs = u32::from(goes_on || self.cost == Cost::Departure);
        if self.spent + costs > self.spent_max {
            left.clear();
        }
        Level { chosen, left, costs, spends: 0 }
    }
}

impl Scheduler for Bounded {
    fn new_execution(&mut self) -> Option<Schedule> {
        if self.schedules > 0 {
            while self.levels.last()?.left.is_empty() {
                self.levels.pop();
            }
            let level = self.levels.last_mut()?;
            level.chosen = level.left.pop()?;
            level.spends = level.costs;
        }
        if self.schedules == self.schedules_max {
            return None;
        }
        self.schedules += 1;
        self.step = 0;
        self.spent = 0;
        Some(Schedule::new(0))
    }

    fn next_task(
        &mut self,
        runnable: &[&Task],
        current: Option<TaskId>,
        is_yielding: bool,
    ) -> Option<TaskId> {
        if self.step == self.levels.len() {
            let is_runnable = runnable.iter().any(|task| Some(task.id()) == current);
            self.levels.push(self.choose(runnable, current, is_runnable && !is_yielding));
        }
        let level = &self.levels[self.step];
        self.step += 1;
        self.spent += level.spends;
        Some(level.chosen)
    }

    fn next_u64(&mut self) -> u64 {
        unreachable!("this scheduler uses no random numbers")
    }
}

mod tests {
    use super::super::run;
    use super::{Bounded, Cost};
    use crate::sync::atomic::{AtomicU32, Ordering};
    use crate::sync::{Arc, thread};
    use shuttle::scheduler::DfsScheduler;

    fn two_threads() {
        let word: Arc<AtomicU32> = Arc::default();
        let threads = [(); 2].map(|()| {
            let word = Arc::clone(&word);
            thread::spawn(move || {
                for _ in 0..3 {
                    word.fetch_add(1, Ordering::SeqCst);
                }
            })
        });
        for thread in threads {
            thread.join().expect("no thread panics");
        }
    }

    #[test]
    fn without_a_bound_it_tries_all_schedules() {
        let all = run("all", DfsScheduler::new(None, false), two_threads);
        let unbounded =
            run("unbounded", Bounded::new(Cost::Preemption, 100, usize::MAX), two_threads);
        let bounded = [0, 1, 2]
            .map(|max| run("bounded", Bounded::new(Cost::Preemption, max, all), two_threads));
        let departing =
            run("departing", Bounded::new(Cost::Departure, 100, usize::MAX), two_threads);
        assert_eq!((unbounded, departing), (all, all));
        assert!(bounded[0] < bounded[1] && bounded[1] < bounded[2] && bounded[2] < all);
    }
}
