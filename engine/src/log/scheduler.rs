//! The two threads that the logs of a process share: a timer, and a poller.
//!
//! A worker does one kind of background work of one log, and a poll is one short step of that
//! work on a shared thread; see `worker`. The timer starts the threads of workers, wakes workers
//! after a delay, and queues their periodic polls. These fall on multiples of their period, so one
//! wake-up serves all logs. The poller makes the polls, one after the other. Both exit when the
//! last log is closed.
//!
//! A thread inherits its [`ThreadContext`], such as its priority, from its creator. So only the
//! timer starts threads, and only logs that were opened in the same context share a scheduler.
//!
//! Invariants
//!  SCHEDULER-1. The timer never uses a disk. If polls are slow or stuck, it adds pollers, so a
//!      stalled disk delays only its own logs. Test: `stuck_polls_delay_no_others`.
//!  SCHEDULER-2. If no further thread can be started, polls do the work of all workers, and a write
//!      that stalls is still detected. Test: `a_log_works_without_further_threads`.
//!
//! Bounds: one queued poll and two alarms for each worker.
//! Threads: any. The lock of a scheduler is never held while another one is taken.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

use super::worker::{Host, Worker};
use crate::disk::{Process, ThreadContext};
use crate::sync::atomic::Ordering;
use crate::sync::plain::Mutex as PlainMutex;
use crate::sync::{Arc, Condvar, Instant, Mutex, Weak, thread};

/// While polls are queued, the timer checks their progress this often.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Pollers are added if fewer polls have begun between two checks.
const POLLS_PER_CHECK_MIN: usize = 8;
/// The child of a fork may inherit [`SHARED`] locked. After waiting this long for the lock, a log
/// starts a scheduler of its own.
const SHARED_WAIT_MAX: Duration = Duration::from_millis(200);

/// The schedulers that a new log may join.
static SHARED: PlainMutex<Vec<SharedScheduler>> = PlainMutex::new(Vec::new());

#[cfg(test)]
thread_local! {
    /// Whether each log that this thread opens gets a scheduler of its own.
    static IS_ALONE: std::cell::Cell<bool> = const { std::cell::Cell::new(cfg!(shuttle)) };
}

struct SharedScheduler {
    process: Process,
    context: ThreadContext,
    scheduler: Weak<Scheduler>,
}

/// Runs the workers of some logs. Its times count from `started_at`.
pub(super) struct Scheduler {
    started_at: Instant,
    state: Mutex<State>,
    wakes_timer: Condvar,
    wakes_poller: Condvar,
}

#[derive(Default)]
struct State {
    /// Once this is 0, it stays 0, and the threads exit.
    log_count: usize,
    alarms: BTreeMap<Duration, Vec<Alarm>>,
    /// The workers that wait for a thread of their own.
    starts: Vec<Arc<Worker>>,
    polls: VecDeque<Arc<Worker>>,
    /// The pollers that are not in a poll, including those that are still starting.
    free_pollers: usize,
    /// Set while polls are queued.
    backlog: Option<Backlog>,
    #[cfg(test)]
    refuses_threads: bool,
}

struct Alarm {
    worker: Arc<Worker>,
    /// The time between two polls. `None` wakes the worker once.
    period: Option<Duration>,
}

/// The progress of the queued polls.
struct Backlog {
    check_at: Duration,
    /// How many polls have begun since the last check.
    poll_count: usize,
    /// How many pollers the last check has added.
    added_pollers: usize,
}

impl State {
    fn add_alarm(&mut self, at: Duration, alarm: Alarm) {
        self.alarms.entry(at).or_default().push(alarm);
    }

    /// Schedules the next poll of the worker, at the next multiple of `period`.
    fn add_periodic_alarm(&mut self, worker: Arc<Worker>, period: Duration, now: Duration) {
        let past_ns = u64::try_from(now.as_nanos() % period.as_nanos()).expect("periods are short");
        let at = now + period - Duration::from_nanos(past_ns);
        self.add_alarm(at, Alarm { worker, period: Some(period) });
    }

    /// Queues the polls that are due, and returns the workers that have to be woken.
    fn take_due_alarms(&mut self, now: Duration) -> Vec<Arc<Worker>> {
        let mut to_wake = Vec::new();
        while let Some(first) = self.alarms.first_entry().filter(|first| *first.key() <= now) {
            for Alarm { worker, period } in first.remove() {
                match period {
                    Some(period) => {
                        self.queue_poll(&worker);
                        self.add_periodic_alarm(worker, period, now);
                    }
                    None => to_wake.push(worker),
                }
            }
        }
        to_wake
    }

    /// Queues a poll of the worker, unless one is queued. A poll that does not use the disk, and so
    /// cannot get stuck, goes to the front.
    fn queue_poll(&mut self, worker: &Arc<Worker>) {
        if worker.is_queued.swap(true, Ordering::SeqCst) {
            return;
        }
        if worker.assignment().uses_disk {
            self.polls.push_back(Arc::clone(worker));
        } else {
            self.polls.push_front(Arc::clone(worker));
        }
    }

    fn take_poll(&mut self) -> Option<Arc<Worker>> {
        let worker = self.polls.pop_front()?;
        worker.is_queued.store(false, Ordering::SeqCst);
        Some(worker)
    }

    fn take_poll_without_disk(&mut self) -> Option<Arc<Worker>> {
        if self.polls.front()?.assignment().uses_disk { None } else { self.take_poll() }
    }

    /// How many pollers have to be added. The number doubles while that does not help, because
    /// one stalled disk may have hundreds of logs.
    fn check_backlog(&mut self, now: Duration) -> usize {
        if self.polls.is_empty() {
            self.backlog = None;
            return 0;
        }
        let added_pollers = match &self.backlog {
            Some(backlog) if now < backlog.check_at => return 0,
            Some(backlog) if self.free_pollers == 0 && backlog.poll_count < POLLS_PER_CHECK_MIN => {
                (2 * backlog.added_pollers).clamp(1, self.polls.len())
            }
            _ => 0,
        };
        let check_at = now + CHECK_INTERVAL;
        self.backlog = Some(Backlog { check_at, poll_count: 0, added_pollers });
        added_pollers
    }

    /// When the timer has to wake up.
    fn next_deadline(&self) -> Option<Duration> {
        let alarm_at = self.alarms.keys().next().copied();
        let check_at = self.backlog.as_ref().map(|backlog| backlog.check_at);
        alarm_at.into_iter().chain(check_at).min()
    }
}

impl Scheduler {
    /// The scheduler for a new log, which must call [`Scheduler::leave`] once.
    pub(super) fn join(process: Process) -> io::Result<Arc<Scheduler>> {
        #[cfg(test)]
        if IS_ALONE.get() {
            return Scheduler::start();
        }
        let context = ThreadContext::current();
        let Some(mut shared) = SHARED.try_lock_for(SHARED_WAIT_MAX) else {
            return Scheduler::start();
        };
        // The threads of a parent process do not exist in its child.
        shared.retain(|entry| entry.process.is_current() && entry.scheduler.strong_count() > 0);
        for entry in shared.iter().filter(|entry| entry.context == context) {
            if let Some(scheduler) = entry.scheduler.upgrade()
                && scheduler.add_log()
            {
                return Ok(scheduler);
            }
        }

        let scheduler = Scheduler::start()?;
        shared.push(SharedScheduler { process, context, scheduler: Arc::downgrade(&scheduler) });
        Ok(scheduler)
    }

    /// Starts a scheduler for one log.
    fn start() -> io::Result<Arc<Scheduler>> {
        let scheduler = Arc::new(Scheduler {
            started_at: Instant::now(),
            state: Mutex::new(State { log_count: 1, ..State::default() }),
            wakes_timer: Condvar::new(),
            wakes_poller: Condvar::new(),
        });
        let timer = Arc::clone(&scheduler);
        scheduler
            .spawn("cairnlog-timer", move || timer.run_timer())
            .and_then(|()| scheduler.add_poller())
            .inspect_err(|_| scheduler.leave(&[]))?;
        Ok(scheduler)
    }

    /// Returns false if the last log has left already.
    fn add_log(&self) -> bool {
        let mut state = self.state.lock();
        let is_running = state.log_count > 0;
        if is_running {
            state.log_count += 1;
        }
        is_running
    }

    /// Removes a log, which has these workers.
    pub(super) fn leave(&self, workers: &[&Arc<Worker>]) {
        let mut state = self.state.lock();
        state.alarms.retain(|_, alarms| {
            alarms.retain(|alarm| !workers.iter().any(|worker| Arc::ptr_eq(worker, &alarm.worker)));
            !alarms.is_empty()
        });
        state.log_count -= 1;
        if state.log_count > 0 {
            return;
        }
        // Workers refer to their scheduler, so it must not keep any.
        state.alarms.clear();
        state.starts.clear();
        state.polls.clear();
        drop(state);
        self.wakes_timer.notify_one();
        self.wakes_poller.notify_all();
    }

    pub(super) fn poll_periodically(&self, worker: &Arc<Worker>, period: Duration) {
        let now = self.started_at.elapsed();
        self.change_plan(|state| state.add_periodic_alarm(Arc::clone(worker), period, now));
    }

    /// Calls [`Worker::handle_alarm`] after `delay`.
    pub(super) fn set_alarm(&self, worker: &Arc<Worker>, delay: Duration) {
        let at = self.started_at.elapsed() + delay;
        let alarm = Alarm { worker: Arc::clone(worker), period: None };
        self.change_plan(|state| state.add_alarm(at, alarm));
    }

    pub(super) fn request_thread(&self, worker: &Arc<Worker>) {
        self.change_plan(|state| state.starts.push(Arc::clone(worker)));
    }

    /// Gives the timer more to do, and wakes it if it would sleep too long.
    fn change_plan(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        if state.log_count == 0 {
            return;
        }
        let deadline = state.next_deadline();
        change(&mut state);
        let must_wake = !state.starts.is_empty() || state.next_deadline() != deadline;
        drop(state);
        if must_wake {
            self.wakes_timer.notify_one();
        }
    }

    /// The timer thread: starts the threads of workers, fires the alarms, and adds pollers if
    /// needed.
    fn run_timer(self: &Arc<Self>) {
        let mut state = self.state.lock();
        while state.log_count > 0 {
            let now = self.started_at.elapsed();
            let to_wake = state.take_due_alarms(now);
            let to_start = std::mem::take(&mut state.starts);
            let missing_pollers = state.check_backlog(now);
            if !state.polls.is_empty() {
                self.wakes_poller.notify_one();
            }

            if to_wake.is_empty() && to_start.is_empty() && missing_pollers == 0 {
                match state.next_deadline() {
                    Some(at) => self.wakes_timer.wait_for(&mut state, at.saturating_sub(now)),
                    None => self.wakes_timer.wait(&mut state),
                }
                continue;
            }

            drop(state);
            for worker in to_start {
                self.start_thread(&worker);
            }
            for worker in to_wake {
                worker.handle_alarm();
            }
            if (0..missing_pollers).any(|_| self.add_poller().is_err()) {
                self.poll_workers_without_disk();
            }
            state = self.state.lock();
        }
    }

    fn start_thread(&self, worker: &Arc<Worker>) {
        let own = Arc::clone(worker);
        if self.spawn(worker.assignment().thread_name, move || own.run(Host::OwnThread)).is_err() {
            worker.handle_failed_start();
            self.change_plan(|state| state.queue_poll(worker));
        }
    }

    /// Runs the polls that use no disk on the timer's own thread. They detect a stalled disk, so
    /// they must run even if all pollers are stuck, and no further one can start.
    fn poll_workers_without_disk(&self) {
        loop {
            let Some(worker) = self.state.lock().take_poll_without_disk() else { return };
            worker.run(Host::SharedThread);
        }
    }

    fn add_poller(self: &Arc<Self>) -> io::Result<()> {
        self.state.lock().free_pollers += 1;
        let poller = Arc::clone(self);
        let spawned = self.spawn("cairnlog-idle", move || poller.run_poller());
        spawned.inspect_err(|_| self.state.lock().free_pollers -= 1)
    }

    /// Makes polls. Exits if there are none, unless no other poller is free.
    fn run_poller(&self) {
        let mut state = self.state.lock();
        while state.log_count > 0 {
            if let Some(worker) = state.take_poll() {
                if let Some(backlog) = &mut state.backlog {
                    backlog.poll_count += 1;
                }
                state.free_pollers -= 1;
                drop(state);
                worker.run(Host::SharedThread);
                state = self.state.lock();
                state.free_pollers += 1;
            } else if state.free_pollers > 1 {
                break;
            } else {
                self.wakes_poller.wait(&mut state);
            }
        }
        state.free_pollers -= 1;
    }

    /// Starts a thread that nobody joins. A log waits for its workers instead (WORKER-3).
    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        #[cfg(test)]
        if self.state.lock().refuses_threads {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
    }

    /// From now on, acts like a process that has reached its limit of threads.
    #[cfg(test)]
    pub(super) fn refuse_threads(&self) {
        self.state.lock().refuses_threads = true;
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests;
