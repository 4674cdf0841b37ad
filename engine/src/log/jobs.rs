//! Gives applications and the server access to the reports of a log's background jobs.

use super::Log;
use crate::jobs::{JobStatus, Jobs};

impl Log {
    /// The background jobs that run for this log, such as retention and the scrub, each with its
    /// last complete round and its last error. A health check should look at
    /// [`JobStatus::problem`]. Never waits for the disk.
    #[must_use]
    pub fn jobs(&self) -> Vec<JobStatus> {
        self.shared.jobs.statuses()
    }
}

impl Jobs {
    /// The place to which the jobs of `log` report.
    #[must_use]
    pub fn of(log: &Log) -> &Jobs {
        &log.shared.jobs
    }
}
