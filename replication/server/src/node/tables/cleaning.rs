//! Runs the engine's cleaner on a leader. In the streams that keep only the last record of each
//! key, a pass of the cleaner finds the superseded records, and this task appends their removal.
//!
//! Bounds: the logs of a node take turns, so only one pass has memory at a time.
//! Threads: a task, whose steps run in blocking threads.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::replica::Job;
use cairnlog_engine::streams::server::{Cleaner, CleaningStep};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::node::Log;
use crate::node::streams::DueAppend;

/// The longest time for which the task does not notice that it should end.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// A pass is abandoned if its log accepts or commits nothing for this time, so that other logs get
/// their turn.
const STALL_MAX: Duration = Duration::from_secs(60);

/// The task of the cleaner. Dropping this ends it.
#[derive(Default)]
pub(super) struct Cleaning {
    /// Whether any stream keeps only the last record of each key. The retention job in `upkeep`
    /// sets this, so a log without such streams needs no task to find out.
    pub(super) is_needed: Arc<AtomicBool>,
    task: Option<JoinHandle<()>>,
}

impl Cleaning {
    pub(super) fn start_unless_running(&mut self, log: &Arc<Log>) {
        let is_running = self.task.as_ref().is_some_and(|task| !task.is_finished());
        if !is_running && should_run(log, &self.is_needed) {
            self.task = Some(tokio::spawn(run(Arc::clone(log), Arc::clone(&self.is_needed))));
        }
    }
}

impl Drop for Cleaning {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

fn should_run(log: &Log, is_needed: &AtomicBool) -> bool {
    is_needed.load(Ordering::Relaxed) && log.leads() && !log.context.is_shutting_down()
}

/// Steps the cleaner while this node leads and has such streams. Holds the permit of the node for
/// the whole of each pass.
async fn run(log: Arc<Log>, is_needed: Arc<AtomicBool>) {
    let mut permit = None;
    let mut driver = Box::<Driver>::default();
    while should_run(&log, &is_needed) {
        if driver.cleaner.has_pass() && permit.is_none() {
            permit = wait_for_permit(&log).await;
        }
        let stepped = log.run_blocking(move |log| (driver.step(log), driver)).await;
        let Ok((pause, returned)) = stepped else {
            log.jobs().record_error(Job::KeyCleaning, "a step has panicked");
            sleep(SLEEP_MAX).await;
            return;
        };
        driver = returned;
        if !driver.cleaner.has_pass() {
            drop(permit.take());
        }
        if !pause.is_zero() {
            sleep(pause.min(SLEEP_MAX)).await;
        }
    }
    log.jobs().turn_off(Job::KeyCleaning);
}

/// Waits for this log's turn to run a pass. Logs get it in the order in which they have asked.
/// Reports progress meanwhile, so that the job does not look stuck.
async fn wait_for_permit(log: &Log) -> Option<OwnedSemaphorePermit> {
    let mut permit = pin!(log.context.cleaning_permits().acquire_owned());
    loop {
        match timeout(SLEEP_MAX, &mut permit).await {
            Ok(permit) => return permit.ok(),
            Err(_elapsed) => log.jobs().record_progress(Job::KeyCleaning),
        }
    }
}

#[derive(Default)]
struct Driver {
    cleaner: Cleaner,
    /// Since when the pass waits for capacity or for a commit.
    stalled_since: Option<Instant>,
}

impl Driver {
    /// Takes one step, and returns the pause before the next one.
    fn step(&mut self, log: &Log) -> Duration {
        let (Some(streams), Some(epoch)) = (log.streams.get(), log.led()) else { return SLEEP_MAX };
        let stalled_since = self.stalled_since.take().unwrap_or_else(Instant::now);
        // A pass never skips cold records: an old value would outlive its tombstone.
        match with_cold_access(ColdAccess::Wait, || self.cleaner.step(streams)) {
            Ok(CleaningStep::Submit(due)) => match log.append_due(streams, epoch, &due) {
                Ok(DueAppend::Done) => return Duration::ZERO,
                Ok(DueAppend::NoCapacity | DueAppend::NotLeading) => {}
                Err(error) => self.cleaner.abandon(streams, &error),
            },
            Ok(CleaningStep::AwaitCommit) => {}
            Ok(CleaningStep::Pause { ms }) => return Duration::from_millis(ms),
            Ok(CleaningStep::Idle) => return Duration::from_millis(self.cleaner.idle_ms(streams)),
            // The cleaner has reported the error.
            Ok(CleaningStep::Worked | CleaningStep::Done { .. } | CleaningStep::Cancelled)
            | Err(_) => return Duration::ZERO,
        }

        self.stalled_since = Some(stalled_since);
        let stalled = stalled_since.elapsed();
        if stalled > STALL_MAX {
            let reason = "the log commits no records. Check the disk and the other nodes";
            self.cleaner.abandon(streams, &reason);
        }
        Duration::from_millis(1) + stalled / 4
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_client::{
        Ack, Client, ClientConfig, KeyOptions, NewLogs, NewRecord, OptionsChange, StreamAppend,
        StreamSettings,
    };
    use cairnlog_engine::streams::server::StreamUse;

    use super::*;
    use crate::server::handle::tests::log;
    use crate::{Server, ServerConfig};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_logs_of_a_node_take_turns_with_their_passes() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = ServerConfig::new(folder.path().join("log"));
        config.listen = "127.0.0.1:0".parse().unwrap();
        let server = Server::start(config).await.unwrap();
        let client = Client::connect(ClientConfig::new([server.local_addr()])).await.unwrap();
        client.create_stream("a", StreamSettings::default()).await.unwrap();
        let second =
            NewLogs { folder: "b/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
        assert!(client.add_logs(&second).await.unwrap().is_done);

        let permit = wait_for_permit(log(&server)).await.unwrap();
        let streams = server.streams();
        let names = ["a", "b/a"];
        for name in names {
            let mut part = StreamAppend::to(name).creating(StreamSettings::default());
            for _ in 0..1200 {
                part = part.whole(NewRecord::new("value").key("k"));
            }
            streams.append(&[part], Ack::Quorum).await.unwrap();
            let keys = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
            streams.append(&[StreamAppend::to(name).configuring(keys)], Ack::Quorum).await.unwrap();
        }
        // A pass that did not wait would have ended by then.
        sleep(4 * SLEEP_MAX).await;
        for name in names {
            assert_eq!(streams.look(name, StreamUse::Look).await.unwrap().removed_records, 0);
        }

        drop(permit);
        let deadline = Instant::now() + Duration::from_secs(60);
        for name in names {
            while streams.look(name, StreamUse::Look).await.unwrap().kept_records() > 1 {
                assert!(Instant::now() < deadline, "{name} has had no pass");
                sleep(Duration::from_millis(20)).await;
            }
        }
        server.shutdown().await.unwrap();
    }
}
