//! Emits a warning when a background job of a log is overdue or failing.
//!
//! Threads: a task of its own, because any task that runs a job may be the one that hangs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::replica::Job;

use crate::events::{Event, EventKind};
use crate::node::Log;
use crate::ticks;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// These jobs emit an event at their first failure.
const WITH_OWN_EVENT: [Job; 3] = [Job::Backup, Job::BackupPruning, Job::Compaction];

pub(in crate::node) fn spawn(log: &Arc<Log>) {
    tokio::spawn(run(Arc::downgrade(log)));
}

async fn run(log: Weak<Log>) {
    loop {
        tokio::time::sleep_until(ticks::next(CHECK_INTERVAL)).await;
        let Some(log) = log.upgrade().filter(|log| !log.context.is_shutting_down()) else { return };
        for job in log.jobs().take_warnings() {
            let has_own_event = WITH_OWN_EVENT.map(Job::name).contains(&job.name.as_str());
            if let Some(reason) = job.problem()
                && (job.is_overdue || !has_own_event)
            {
                log.context.event_sink.emit(Event::new(EventKind::Warning).text("reason", reason));
            }
        }
    }
}
