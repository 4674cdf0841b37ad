//! Tracks the health of the replicated states in this process, so that the status of the node shows
//! their failures. A replicated state is a state machine of the embedding program, which
//! `frontend::state` builds from the records of a stream.
//!
//! All states of a process register with log 1, whose status shows them together as one background
//! job.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use cairnlog_engine::replica::{Job, Jobs};
use parking_lot::Mutex;
use tokio::sync::watch;

/// How one state is doing. The node forgets it when the state is dropped.
#[derive(Debug)]
pub(crate) struct StateHealth {
    name: String,
    /// Why the state can no longer be used.
    failure: watch::Sender<Option<String>>,
    has_last_round_failed: AtomicBool,
}

impl StateHealth {
    pub(crate) fn new(name: &str) -> StateHealth {
        StateHealth {
            name: name.to_owned(),
            failure: watch::Sender::new(None),
            has_last_round_failed: AtomicBool::new(false),
        }
    }

    /// Fails the state for good. The first reason is the cause, so it stays.
    pub(crate) fn fail(&self, reason: String) {
        self.failure.send_modify(|failure| {
            failure.get_or_insert(reason);
        });
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Waits until the state has failed, and returns the reason.
    pub(crate) async fn failed(&self) -> String {
        let mut receiver = self.failure.subscribe();
        let failure = receiver.wait_for(Option::is_some).await;
        failure.expect("`self` has the sender").clone().unwrap_or_default()
    }
}

/// The states of a process.
#[derive(Debug, Default)]
pub(crate) struct States {
    healths: Mutex<Vec<Weak<StateHealth>>>,
    has_had_any: AtomicBool,
}

impl States {
    pub(crate) fn register(&self, health: &Arc<StateHealth>) {
        let mut healths = self.healths.lock();
        healths.retain(|other| other.strong_count() > 0);
        healths.push(Arc::downgrade(health));
        self.has_had_any.store(true, Ordering::Relaxed);
    }

    /// Whether the program has started a state, even if it has dropped it since.
    pub(crate) fn has_had_any(&self) -> bool {
        self.has_had_any.load(Ordering::Relaxed)
    }

    fn live(&self) -> Vec<Arc<StateHealth>> {
        self.healths.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Why the node is not ready, if one of its states has failed.
    pub(crate) fn why_not_ready(&self) -> Option<String> {
        self.live().iter().find_map(|health| {
            let reason = health.failure()?;
            Some(format!("the state of stream {:?} has failed: {reason}", health.name))
        })
    }

    /// Reports a round of one state. The job's round is complete only if no state has an error.
    pub(crate) fn record_round(&self, jobs: &Jobs, health: &StateHealth, error: Option<&str>) {
        health.has_last_round_failed.store(error.is_some(), Ordering::Relaxed);
        let has_error =
            |health: &Arc<StateHealth>| health.has_last_round_failed.load(Ordering::Relaxed);
        match error {
            Some(error) => jobs.record_round(Job::ReplicatedState, &Err::<(), _>(error)),
            None if self.live().iter().any(has_error) => jobs.record_progress(Job::ReplicatedState),
            None => jobs.finish_round(Job::ReplicatedState),
        }
    }

    pub(crate) fn end_job_if_none_is_left(&self, jobs: &Jobs) {
        if self.live().is_empty() {
            jobs.turn_off(Job::ReplicatedState);
        }
    }
}
