//! Locks, atomics, threads and the futex for the model checker (`shuttle`). At each call it can
//! switch to another thread.
//!
//! This module adds what the checker lacks: a futex, waits that time out, and a clock that depends
//! only on the schedule. All atomics are sequentially consistent here, so errors that need a weaker
//! order are not found.
//!
//! As with a kernel futex, `wake_one` wakes a thread that already waits, and a woken thread has not
//! timed out. A wait with a timeout, except `wait_while_for`, can end at any moment, but only
//! [`TIMEOUTS_MAX`] waits of a futex or condition variable do. An error that only a timeout would
//! hide therefore shows up as a deadlock, and the search ends.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::{Add, Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32 as Plain, Ordering};
use std::time::Duration;

pub(crate) use shuttle::sync::atomic;
pub(crate) use shuttle::thread;

/// Lets other threads run. The checker has no clock to sleep by.
pub(crate) fn pause(_time: Duration) {
    thread::yield_now();
}

/// The checker cannot tell. A join then waits, which it can schedule.
pub(crate) fn has_ended(_thread: &thread::JoinHandle<()>) -> bool {
    true
}

/// How many waits on one futex or condition variable can time out.
const TIMEOUTS_MAX: u32 = 2;
/// The clock advances by this much at each call.
const TICK: Duration = Duration::from_micros(10);

/// How many more waits can time out.
#[derive(Debug)]
struct Budget(Plain);

impl Default for Budget {
    fn default() -> Budget {
        Budget(Plain::new(TIMEOUTS_MAX))
    }
}

impl Budget {
    /// Takes one timeout, if the wait has a limit and one is left.
    fn take(&self, timeout: Option<Duration>) -> bool {
        let ends = timeout.is_some_and(|timeout| timeout < Duration::MAX);
        ends && self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
            .is_ok()
    }
}

const NO_PANICS: &str = "the checker stops at a panic";

/// The checker's mutex with the interface of `parking_lot`.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(shuttle::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Mutex<T> {
        Mutex(shuttle::sync::Mutex::new(value))
    }

    pub(crate) fn into_inner(self) -> T {
        self.0.into_inner().expect(NO_PANICS)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(Some(self.0.lock().expect(NO_PANICS)))
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().ok().map(|guard| MutexGuard(Some(guard)))
    }
}

/// Empty only while its thread waits on a [`Condvar`].
#[derive(Debug)]
pub(crate) struct MutexGuard<'a, T>(Option<shuttle::sync::MutexGuard<'a, T>>);

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("held")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("held")
    }
}

/// The checker's lock with the interface of `parking_lot`.
#[derive(Debug, Default)]
pub(crate) struct RwLock<T>(shuttle::sync::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn read(&self) -> shuttle::sync::RwLockReadGuard<'_, T> {
        self.0.read().expect(NO_PANICS)
    }

    pub(crate) fn write(&self) -> shuttle::sync::RwLockWriteGuard<'_, T> {
        self.0.write().expect(NO_PANICS)
    }
}

/// The checker's condition variable with the interface of `parking_lot`. `wait_for` can end without
/// a notification, but `wait_while_for` never times out.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    inner: Arc<shuttle::sync::Condvar>,
    timeouts: Budget,
}

impl Condvar {
    pub(crate) fn new() -> Condvar {
        Condvar::default()
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        let held = guard.0.take().expect("held");
        guard.0 = Some(self.inner.wait(held).expect(NO_PANICS));
    }

    pub(crate) fn wait_for<T>(&self, guard: &mut MutexGuard<'_, T>, timeout: Duration) {
        self.begin_timeout(timeout);
        let held = guard.0.take().expect("held");
        guard.0 = Some(self.inner.wait_timeout(held, timeout).expect(NO_PANICS).0);
    }

    pub(crate) fn wait_while<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
    ) {
        let held = guard.0.take().expect("held");
        guard.0 = Some(self.inner.wait_while(held, condition).expect(NO_PANICS));
    }

    pub(crate) fn wait_while_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
        timeout: Duration,
    ) {
        let held = guard.0.take().expect("held");
        let waited = self.inner.wait_timeout_while(held, timeout, condition);
        guard.0 = Some(waited.expect(NO_PANICS).0);
    }

    /// Simulates a timeout by a spurious wake. That is enough, because no caller asks whether the
    /// timeout was reached.
    fn begin_timeout(&self, timeout: Duration) {
        if self.timeouts.take(Some(timeout)) {
            let sleepers = Arc::clone(&self.inner);
            drop(thread::spawn(move || sleepers.notify_all()));
        }
    }

    pub(crate) fn notify_one(&self) {
        self.inner.notify_one();
    }

    pub(crate) fn notify_all(&self) {
        self.inner.notify_all();
    }
}

/// A word that threads can wait on.
#[derive(Debug, Default)]
pub(crate) struct Futex {
    word: atomic::AtomicU32,
    sleepers: Arc<Sleepers>,
    timeouts: Budget,
}

/// The threads that wait on a futex, in order.
#[derive(Debug, Default)]
struct Sleepers {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    asleep: VecDeque<u64>,
    timed_out: Vec<u64>,
    last: u64,
}

impl Sleepers {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn wake(&self, count: usize) {
        let mut queue = self.queue();
        let count = count.min(queue.asleep.len());
        queue.asleep.drain(..count);
        drop(queue);
        self.changed.notify_all();
    }

    fn time_out(&self, sleeper: u64) {
        let mut queue = self.queue();
        if let Some(place) = queue.asleep.iter().position(|asleep| *asleep == sleeper) {
            queue.asleep.remove(place);
            queue.timed_out.push(sleeper);
            drop(queue);
            self.changed.notify_all();
        }
    }
}

impl Futex {
    pub(crate) fn wait(&self, expected: u32, timeout: Option<Duration>) -> bool {
        let mut queue = self.sleepers.queue();
        // The lock is needed: a waker takes it after it changed the word.
        if self.word.load(Ordering::SeqCst) != expected {
            return false;
        }
        queue.last += 1;
        let me = queue.last;
        queue.asleep.push_back(me);
        if self.timeouts.take(timeout) {
            let sleepers = Arc::clone(&self.sleepers);
            drop(thread::spawn(move || sleepers.time_out(me)));
        }
        let is_asleep = |queue: &mut Queue| queue.asleep.contains(&me);
        self.sleepers.changed.wait_while(&mut queue, is_asleep);
        queue.timed_out.contains(&me)
    }

    pub(crate) fn wake_one(&self) {
        self.sleepers.wake(1);
    }

    pub(crate) fn wake_all(&self) {
        self.sleepers.wake(usize::MAX);
    }
}

impl Deref for Futex {
    type Target = atomic::AtomicU32;

    fn deref(&self) -> &atomic::AtomicU32 {
        &self.word
    }
}

/// A time of a clock that depends only on the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instant(Duration);

thread_local! {
    /// The checker runs all its threads in one thread of the system.
    static CLOCK: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

impl Instant {
    pub(crate) fn now() -> Instant {
        CLOCK.set(CLOCK.get() + TICK);
        Instant(CLOCK.get())
    }

    pub(crate) fn elapsed(self) -> Duration {
        Instant::now().0 - self.0
    }

    pub(crate) fn checked_add(self, duration: Duration) -> Option<Instant> {
        self.0.checked_add(duration).map(Instant)
    }

    pub(crate) fn saturating_duration_since(self, earlier: Instant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, duration: Duration) -> Instant {
        Instant(self.0 + duration)
    }
}
