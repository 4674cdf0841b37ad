//! Decides whether `append` keeps retrying while the servers are unavailable, and reports the
//! outage.
//!
//! Invariants
//!  OUTAGE-1. While the input is open, the command waits for servers. After that, the client's own
//!            time limit applies. Test: `a_service_outlives_an_outage` in
//!            tests/commands/terminal.rs.

use std::time::Duration;

use cairnlog_replication::ClientError;

use super::source::Source;
use crate::commands::connecting::outage::{OutageMessages, OutageReporter};

const OUTAGE_MESSAGES: OutageMessages = OutageMessages {
    on_start: "no server has accepted appends",
    on_end: "the servers accept appends again",
};

#[derive(Clone)]
pub(super) struct Outage {
    source: Source,
    reporter: OutageReporter,
}

impl Outage {
    pub(super) fn new(source: Source, timeout: Duration) -> Outage {
        Outage { source, reporter: OutageReporter::new(OUTAGE_MESSAGES, timeout) }
    }

    /// Records an attempt that has failed for `reason`. Returns whether to keep waiting.
    pub(super) fn retry_after_failure(&self, reason: &str) -> bool {
        let is_open = self.source.is_open();
        if is_open {
            self.reporter.record_failure(reason);
        }
        is_open
    }

    /// Records a failed client request. Returns whether to keep waiting.
    pub(super) fn retry_after_error(&self, error: &ClientError) -> bool {
        let is_open = self.source.is_open();
        if is_open {
            self.reporter.record_error(error);
        }
        is_open
    }

    /// Ends an outage, if there is one, because the servers have accepted lines.
    pub(super) fn end(&self) {
        self.reporter.end();
    }
}
