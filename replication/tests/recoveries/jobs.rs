//! Runs blocking calls of the product, such as a prune, one store request at a time.
//!
//! Each job has a thread, but only one runs at any moment: the simulation allows it a number of
//! requests, and waits until it has used them. So a seed decides how the requests of all jobs
//! interleave, which of them fail, and which writes arrive after their sender has given up.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle, ThreadId};

use cairnlog_backup::{Replaced, Store, StoreError, Version};
use cairnlog_datadir::wall_clock::simulate_time;
use cairnlog_server::sim::random::Random;
use parking_lot::{Condvar, Mutex};

use crate::bucket::{Actor, Bucket, Sender, Write, WriteKind, is_of_unused_log};

/// How the store treats the requests of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weather {
    Calm,
    /// This many requests in a thousand fail.
    Failing {
        per_mille: u64,
    },
    /// All requests fail after this many, as if the job were killed or cut off.
    DownAfter {
        requests: u64,
    },
}

/// What happens to one request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Succeeds,
    IsLost,
    /// The store executes the request, and the sender gets an error.
    LosesResponse,
    /// The sender gets an error, and the store executes the request later.
    ArrivesLate,
}

/// Whose turn it is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// The job may send this many more requests.
    Job {
        requests: u64,
    },
    /// The job waits, and cannot continue before this time.
    Simulation {
        wake_ms: u64,
    },
    Ended,
}

struct LinkState {
    turn: Turn,
    weather: Weather,
    requests: u64,
    random: Random,
}

/// The connection of one job to the store.
pub(crate) struct Link {
    bucket: Arc<Bucket>,
    sender: Sender,
    /// By how much the clock of the job's machine is ahead.
    skew_ms: i64,
    /// The thread that runs the job.
    thread_id: OnceLock<ThreadId>,
    state: Mutex<LinkState>,
    turn_changed: Condvar,
}

impl Link {
    pub(crate) fn new(
        bucket: &Arc<Bucket>,
        sender: Sender,
        skew_ms: i64,
        weather: Weather,
        seed: u64,
    ) -> Link {
        let turn = Turn::Simulation { wake_ms: 0 };
        let state = LinkState { turn, weather, requests: 0, random: Random::new(seed) };
        Link {
            bucket: Arc::clone(bucket),
            sender,
            skew_ms,
            thread_id: OnceLock::new(),
            state: Mutex::new(state),
            turn_changed: Condvar::new(),
        }
    }

    pub(crate) fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Lets the job sleep for at least this long.
    pub(crate) fn sleep_ms(&self, pause_ms: u64) {
        self.hand_over(Turn::Simulation { wake_ms: self.bucket.now_ms() + pause_ms });
        self.await_turn();
    }

    fn hand_over(&self, turn: Turn) {
        self.state.lock().turn = turn;
        self.turn_changed.notify_all();
    }

    fn await_turn(&self) {
        let is_waiting = |state: &mut LinkState| matches!(state.turn, Turn::Simulation { .. });
        self.turn_changed.wait_while(&mut self.state.lock(), is_waiting);
        simulate_time(self.bucket.now_ms().saturating_add_signed(self.skew_ms));
    }

    /// Waits until the job may send a request.
    fn next_fate(&self) -> Fate {
        if self.state.lock().turn == (Turn::Job { requests: 0 }) {
            self.hand_over(Turn::Simulation { wake_ms: 0 });
        }
        self.await_turn();

        let mut state = self.state.lock();
        if let Turn::Job { requests } = &mut state.turn {
            *requests -= 1;
        }
        state.requests += 1;
        let fails = match state.weather {
            Weather::Calm => false,
            Weather::Failing { per_mille } => state.random.per_mille(per_mille),
            Weather::DownAfter { requests } if state.requests > requests + 1 => {
                return Fate::IsLost;
            }
            Weather::DownAfter { requests } => state.requests > requests,
        };
        if !fails {
            return Fate::Succeeds;
        }
        state.random.pick(&[Fate::IsLost, Fate::LosesResponse, Fate::ArrivesLate])
    }

    /// A swap uploads and a restore reads on several threads, whose order no seed decides. So these
    /// requests take no turns, and all have the same fate.
    fn fate_of_parallel_request(&self) -> Fate {
        let state = self.state.lock();
        match state.weather {
            Weather::DownAfter { requests } if state.requests > requests => Fate::IsLost,
            _ => Fate::Succeeds,
        }
    }

    fn read(&self, name: &str) -> Result<Arc<dyn Store>, StoreError> {
        // The search for further logs would otherwise get most of the pauses and failures.
        if is_of_unused_log(name) {
            return Ok(self.bucket.store());
        }
        let is_parallel = self.thread_id.get() != Some(&thread::current().id());
        let fate = if is_parallel { self.fate_of_parallel_request() } else { self.next_fate() };
        if fate != Fate::Succeeds {
            return Err(throttled("read", name));
        }
        Ok(self.bucket.store())
    }

    fn write(&self, name: &str, kind: WriteKind) -> Replaced {
        let write = Write { sender: self.sender, name: name.to_owned(), kind };
        let is_swap = matches!(self.sender.actor, Actor::Recovery(_));
        let is_upload = name.contains("segments/") && matches!(write.kind, WriteKind::Put { .. });
        let fate =
            if is_swap && is_upload { self.fate_of_parallel_request() } else { self.next_fate() };
        match fate {
            Fate::Succeeds => return Ok(self.bucket.execute(write)),
            Fate::IsLost => {}
            Fate::LosesResponse => {
                self.bucket.execute(write);
            }
            Fate::ArrivesLate => self.bucket.delay(write),
        }
        Err(throttled("write", name))
    }
}

fn throttled(operation: &'static str, name: &str) -> StoreError {
    StoreError { operation, name: name.to_owned(), reason: "SlowDown: simulated".to_owned() }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.sender.fmt(f)
    }
}

impl Store for Link {
    fn get(&self, name: &str) -> Result<Option<(Vec<u8>, Version)>, StoreError> {
        self.read(name)?.get(name)
    }

    fn head(&self, name: &str) -> Result<Option<(u64, Version)>, StoreError> {
        self.read(name)?.head(name)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>, StoreError> {
        self.read(folder)?.list(folder)
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), StoreError> {
        self.write(name, WriteKind::Put { bytes }).map(drop)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>, version: Option<&Version>) -> Replaced {
        self.write(name, WriteKind::Replace { bytes, version: version.cloned() })
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.write(name, WriteKind::Delete).map(drop)
    }
}

/// A call that has begun, and returns a `T`.
pub(crate) struct Job<T> {
    link: Arc<Link>,
    /// `None` once the result is taken.
    thread: Option<JoinHandle<thread::Result<T>>>,
}

impl<T: Send + 'static> Job<T> {
    /// The work begins with the first [`Job::advance`].
    pub(crate) fn new(link: Link, work: impl FnOnce(Arc<Link>) -> T + Send + 'static) -> Job<T> {
        let link = Arc::new(link);
        let own_link = Arc::clone(&link);
        let thread = thread::spawn(move || {
            own_link.thread_id.set(thread::current().id()).expect("a link has one job");
            own_link.await_turn();
            let result = catch_unwind(AssertUnwindSafe(|| work(Arc::clone(&own_link))));
            own_link.hand_over(Turn::Ended);
            result
        });
        Job { link, thread: Some(thread) }
    }
}

impl<T> Job<T> {
    pub(crate) fn sender(&self) -> Sender {
        self.link.sender
    }

    /// The time before which the job cannot continue.
    pub(crate) fn wake_ms(&self) -> u64 {
        match self.link.state.lock().turn {
            Turn::Simulation { wake_ms } => wake_ms,
            Turn::Job { .. } | Turn::Ended => 0,
        }
    }

    /// Lets the job run until it has sent this many requests, sleeps or ends. Returns its result if
    /// it has ended.
    pub(crate) fn advance(&mut self, requests: u64) -> Option<T> {
        if !self.run(requests) {
            return None;
        }
        let result = self.thread.take()?.join().expect("the thread catches its panic");
        Some(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// Returns whether the job has ended.
    fn run(&self, requests: u64) -> bool {
        self.link.hand_over(Turn::Job { requests });
        let mut state = self.link.state.lock();
        self.link
            .turn_changed
            .wait_while(&mut state, |state| matches!(state.turn, Turn::Job { .. }));
        state.turn == Turn::Ended
    }
}

/// Dropping a job kills it: none of its further requests reaches the store.
impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        if self.thread.is_none() {
            return;
        }
        let mut state = self.link.state.lock();
        state.weather = Weather::DownAfter { requests: 0 };
        state.requests += 1;
        drop(state);
        while !self.run(u64::MAX) {}
    }
}
