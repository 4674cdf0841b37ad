//! Gives applications and the server access to the reports of a log's background jobs.

use super::Log;
use super::shared::LogShared;
use crate::events::event;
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

impl LogShared {
    /// Emits an event for each job that is overdue or failing. For a replica, its server does that.
    pub(super) fn warn_about_jobs(&self) {
        if self.config.is_replica {
            return;
        }
        for problem in self.jobs.take_warnings().iter().filter_map(JobStatus::problem) {
            event!(WARN, self.disk, "a background job needs attention", problem = problem);
        }
    }
}

impl Jobs {
    /// The place to which the jobs of `log` report.
    #[must_use]
    pub fn of(log: &Log) -> &Jobs {
        &log.shared.jobs
    }
}
