//! Reports on standard error that a command waits for servers, and when they are back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_replication::{ClientError, ErrorKind};
use parking_lot::Mutex;

use crate::output::print_message;

/// The part of the time limit before an outage is reported. Leaders change more quickly.
const QUIET_PART: u32 = 10;
const REMIND_INTERVAL: Duration = Duration::from_secs(600);

/// How a command describes the start and the end of an outage.
#[derive(Clone, Copy)]
pub(in crate::commands) struct Wording {
    /// For example "no server has taken lines".
    pub(in crate::commands) began: &'static str,
    /// For example "the servers take lines again".
    pub(in crate::commands) ended: &'static str,
}

/// Clones share their state.
#[derive(Clone)]
pub(in crate::commands) struct OutageReporter {
    wording: Wording,
    quiet: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    since: Option<Instant>,
    reported: Option<Instant>,
}

impl OutageReporter {
    /// `timeout` is the time limit of a request.
    pub(in crate::commands) fn new(wording: Wording, timeout: Duration) -> OutageReporter {
        OutageReporter { wording, quiet: timeout / QUIET_PART, state: Arc::default() }
    }

    /// An attempt has failed.
    pub(in crate::commands) fn note(&self, reason: &str) {
        let mut state = self.state.lock();
        let since = *state.since.get_or_insert_with(Instant::now);
        let due = state.reported.map_or(since + self.quiet, |last| last + REMIND_INTERVAL);
        if Instant::now() >= due {
            state.reported = Some(Instant::now());
            let began = self.wording.began;
            let seconds = since.elapsed().as_secs();
            print_message(format_args!("{began} for {seconds} s, waiting for one: {reason}"));
        }
    }

    /// An attempt of the client has failed.
    pub(in crate::commands) fn note_error(&self, error: &ClientError) {
        match error {
            // The client follows a new leader at once.
            error if matches!(error.kind(), ErrorKind::NotLeader(Some(_))) => {}
            // The reason alone: the client tries again by itself.
            ClientError::Retryable(why) | ClientError::Unknown(why) => self.note(&why.text),
            error => self.note(&error.to_string()),
        }
    }

    /// A request has succeeded.
    pub(in crate::commands) fn end(&self) {
        let State { since, reported } = std::mem::take(&mut *self.state.lock());
        if let (Some(since), Some(_)) = (since, reported) {
            let seconds = since.elapsed().as_secs();
            print_message(format_args!("{}, after {seconds} s", self.wording.ended));
        }
    }
}
