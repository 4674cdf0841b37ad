//! Reports on standard error that a command is waiting for unavailable servers, and reports again
//! when they recover.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_replication::{ClientError, ErrorKind};
use parking_lot::Mutex;

use crate::output::print_message;

/// An outage is reported only after a tenth of the request timeout, so that an ordinary leader
/// election goes unreported.
const REPORT_DELAY_DIVISOR: u32 = 10;
/// How often an ongoing outage is reported again.
const REMIND_INTERVAL: Duration = Duration::from_secs(600);

/// How a command describes the start and the end of an outage.
#[derive(Clone, Copy)]
pub(in crate::commands) struct OutageMessages {
    /// For example "no server has accepted appends".
    pub(in crate::commands) on_start: &'static str,
    /// For example "the servers accept appends again".
    pub(in crate::commands) on_end: &'static str,
}

/// Tracks failed attempts, and reports an outage if they persist. Clones share their state.
#[derive(Clone)]
pub(in crate::commands) struct OutageReporter {
    messages: OutageMessages,
    first_report_delay: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    began_at: Option<Instant>,
    reported_at: Option<Instant>,
}

impl OutageReporter {
    /// `timeout` is the time limit of a request.
    pub(in crate::commands) fn new(messages: OutageMessages, timeout: Duration) -> OutageReporter {
        OutageReporter {
            messages,
            first_report_delay: timeout / REPORT_DELAY_DIVISOR,
            state: Arc::default(),
        }
    }

    /// Records a failed attempt, and reports the outage if that is due.
    pub(in crate::commands) fn record_failure(&self, reason: &str) {
        let mut state = self.state.lock();
        let began_at = *state.began_at.get_or_insert_with(Instant::now);
        let due = match state.reported_at {
            Some(reported_at) => reported_at + REMIND_INTERVAL,
            None => began_at + self.first_report_delay,
        };
        if Instant::now() >= due {
            state.reported_at = Some(Instant::now());
            let message = self.messages.on_start;
            let seconds = began_at.elapsed().as_secs();
            print_message(format_args!("{message} for {seconds} s, still retrying: {reason}"));
        }
    }

    /// Records a failed client request, unless `error` is only a redirect.
    pub(in crate::commands) fn record_error(&self, error: &ClientError) {
        match error {
            // A redirect to a known leader is not an outage.
            error if matches!(error.kind(), ErrorKind::NotLeader(Some(_))) => {}
            // Only the reason is printed, without advice, because the client retries by itself.
            ClientError::Retryable(reason) | ClientError::Unknown(reason) => {
                self.record_failure(&reason.text)
            }
            error => self.record_failure(&error.to_string()),
        }
    }

    /// Ends the outage after a successful request. Prints a message only if the outage was
    /// reported.
    pub(in crate::commands) fn end(&self) {
        let State { began_at, reported_at } = std::mem::take(&mut *self.state.lock());
        if let Some(began_at) = began_at
            && reported_at.is_some()
        {
            let seconds = began_at.elapsed().as_secs();
            print_message(format_args!("{}, after an outage of {seconds} s", self.messages.on_end));
        }
    }
}
