//! Slows appends while background work falls behind them. A backlog is the bytes that wait for
//! parity, packing or compaction, or to be sent to a follower. This file measures the backlogs for
//! [`Backpressure`], delays appends as that decides, and describes both for operators.
//!
//! The backup has no part in this, so a slow store never delays an append.

use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairnlog_engine::replica::JobBacklog;
use cairnlog_engine::streams::StreamAppend;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::admission::backpressure::{Backlog, Backpressure, Work};
use crate::admission::{Append, Content};
use crate::events::{Event, EventKind};
use crate::node::Log;
use crate::ticks;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// A backlog may grow by this much, so that bursts pass.
const TOLERATED_BYTES: u64 = 1 << 30;
/// The same for packing and compaction, while they have to keep the disk from filling.
const TOLERATED_BYTES_ON_SHORT_DISK: u64 = 128 << 20;
/// These amounts are for segments of this length. Jobs work on whole segments, so longer ones need
/// more.
const USUAL_SEGMENT_BYTES: u64 = 64 << 20;

/// The backpressure of one log.
pub(in crate::node) struct Backlogs {
    backpressure: Mutex<Backpressure>,
    /// Whether appends are limited now. While they are not, an append need not take the lock.
    has_limit: AtomicBool,
    began: Instant,
}

impl Backlogs {
    pub(super) fn new() -> Backlogs {
        Backlogs {
            backpressure: Mutex::default(),
            has_limit: AtomicBool::new(false),
            began: Instant::now(),
        }
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Waits until the limit admits an append. One without records never waits.
    pub(super) async fn wait_for(&self, append: &Append<'_>) {
        if self.has_limit.load(Ordering::Relaxed) && has_records(append) {
            let delay_us = self.backpressure.lock().delay_us(self.now_us(), log_bytes(append));
            if delay_us > 0 {
                // Boxed, so that the timer does not enlarge the future of every append.
                Box::pin(sleep(Duration::from_micros(delay_us))).await;
            }
        }
    }
}

fn has_records(append: &Append<'_>) -> bool {
    let Content::Streams(parts) = append.content else { return true };
    parts.iter().any(|part| part.record_count() > 0)
}

/// The bytes that an append adds to the backlogs, which count bundles as they are stored.
fn log_bytes(append: &Append<'_>) -> u64 {
    let saved = append.content.parts().iter().map(StreamAppend::bytes_saved_by_bundles);
    append.bytes.saturating_sub(saved.sum()) as u64
}

/// Samples the backlogs until the log closes.
pub(in crate::node) async fn watch(log: Weak<Log>) {
    loop {
        tokio::time::sleep_until(ticks::next(SAMPLE_INTERVAL)).await;
        let Some(log) = log.upgrade().filter(|log| !log.context.is_shutting_down()) else { return };
        let backlogs = &log.appends.backlogs;
        let was_behind = backlogs.falls_behind_because().is_some();
        backlogs.sample(&log);
        if !was_behind && let Some(reason) = backlogs.falls_behind_because() {
            log.context.event_sink.emit(Event::new(EventKind::Warning).text("reason", reason));
        }
    }
}

impl Backlogs {
    fn sample(&self, log: &Log) {
        let jobs = log.engine().backlogs();
        let config = &log.context.config;
        // `is_risk` means that appends may be slowed for the backlog. They are not if the operator
        // has limited the rate of the job, and so has accepted its backlog.
        let of_job = |work, job: JobBacklog, tolerated_bytes: u64, is_risk: bool| Backlog {
            work,
            waiting_bytes: job.waiting_bytes,
            done_bytes: job.done_bytes,
            tolerated_bytes: tolerated_bytes
                * config.engine.segment_bytes.div_ceil(USUAL_SEGMENT_BYTES),
            is_risk: is_risk && !jobs.is_rate_chosen && log.leads(),
        };
        let mut backlogs = Vec::new();
        if config.engine.scrub_bytes_per_second > 0 {
            backlogs.push(of_job(Work::Parity, jobs.parity, TOLERATED_BYTES, config.engine.parity));
            let tolerated_bytes =
                if jobs.is_space_short { TOLERATED_BYTES_ON_SHORT_DISK } else { TOLERATED_BYTES };
            backlogs.push(of_job(
                Work::Packing,
                jobs.packing,
                tolerated_bytes,
                jobs.is_space_short,
            ));
            if let Some(job) = jobs.compaction {
                backlogs.push(of_job(Work::Compaction, job, TOLERATED_BYTES_ON_SHORT_DISK, true));
            }
        }

        // A new node is a learner until it has caught up, and the log lacks its copy meanwhile.
        let status = log.protocol_status();
        let followers = status.followers.values().filter(|follower| follower.connected);
        let voters = followers.map(|follower| (follower.node_id, follower.behind_bytes));
        let awaited = status.learners_behind_bytes.iter().map(|(id, bytes)| (*id, *bytes));
        let awaited = awaited.filter(|(id, _)| status.awaited.iter().any(|node| node.get() == *id));
        for (node_id, waiting_bytes) in voters.chain(awaited) {
            backlogs.push(Backlog {
                work: Work::CatchUp(node_id),
                waiting_bytes,
                done_bytes: status.end_bytes.saturating_sub(waiting_bytes),
                tolerated_bytes: TOLERATED_BYTES,
                is_risk: config.catch_up_bytes_per_second.is_none(),
            });
        }

        let mut backpressure = self.backpressure.lock();
        backpressure.handle_sample(self.now_us() / 1000, jobs.appended_bytes, &backlogs);
        self.has_limit.store(backpressure.limit_bytes_per_second().is_some(), Ordering::Relaxed);
    }

    /// The bytes of records that clients may append in a second, if a backlog limits that.
    pub(in crate::node) fn append_limit(&self) -> Option<u64> {
        self.backpressure.lock().limit_bytes_per_second()
    }

    /// A message for operators that names the work that does not keep up. `None` if all work does.
    pub(in crate::node) fn falls_behind_because(&self) -> Option<String> {
        let backpressure = self.backpressure.lock();
        let grown: Vec<String> = backpressure.grown().map(describe).collect();
        let effect = match backpressure.limit_bytes_per_second() {
            Some(bytes) => format!("Appends are slowed to {} MiB/s", bytes >> 20),
            None => "Lower the load, or raise any rate that you have set for that work".to_owned(),
        };
        (!grown.is_empty()).then(|| format!("{}. {effect}", grown.join(", and ")))
    }
}

fn describe(backlog: &Backlog) -> String {
    let work = match backlog.work {
        Work::Parity => "parity".to_owned(),
        Work::Packing => "compression".to_owned(),
        Work::Compaction => "compaction".to_owned(),
        Work::CatchUp(node_id) => format!("node {node_id}"),
    };
    format!("{work} does not keep up with the appends ({} MiB behind)", backlog.waiting_bytes >> 20)
}
