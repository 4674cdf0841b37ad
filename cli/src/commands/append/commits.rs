//! Tracks the lines that servers have acknowledged below `quorum`, until they are committed or
//! lost.
//!
//! A task asks the servers once a second, and stops the input if lines are lost. Before it exits,
//! the command waits for the remaining lines: this is the last wait. With `--buffer`, this file
//! also tells the buffer which lines are committed, so that it may drop them.
//!
//! Invariants
//!  LASTWAIT-1. The last wait succeeds only if all lines are committed.
//!             Test: `the_table_of_lost_records_holds` in tests/cluster/lost_records.rs.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_replication::{
    Ack, Appended, Client, ClientConfig, ClientError, ErrorKind, Outcome, Status,
};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::buffer::Buffer;
use super::uncommitted::{Selection, Uncommitted};
use crate::args::{AppendArgs, Cluster};
use crate::commands::connecting;

/// Time between two checks while the input is read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two looks at the leader during the last wait.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);

/// Acknowledged lines that the command must not count as stored.
pub(super) enum Missing {
    Lost {
        loss: Selection,
        remedy: Remedy,
    },
    /// The servers have not said in time whether the lines are committed.
    Unconfirmed {
        lines: Selection,
        remedy: Remedy,
        cause: String,
    },
}

/// How lost lines can be sent again. This selects the advice in the error message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The buffer sends them again. Its line numbers are not those of the input.
    Buffer,
    /// With `--producer`, another run skips the stored lines.
    SameInput,
    /// The user has to send the input again from the first lost line on.
    RestOfInput,
}

impl Missing {
    pub(super) fn records(&self) -> u64 {
        match self {
            Missing::Lost { loss: lines, .. } | Missing::Unconfirmed { lines, .. } => lines.records,
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const LOST: &str = "a failover or a crash of the leader has lost";
        match self {
            Missing::Lost { remedy: Remedy::Buffer, .. } => {
                write!(f, "{LOST} uncommitted lines: sending them again from the buffer")
            }
            Missing::Lost { loss, remedy } => {
                let amount = if loss.is_exact { "" } else { "some or all of " };
                write!(f, "{LOST} {amount}{loss} of the input")?;
                match remedy {
                    Remedy::SameInput => f.write_str(": run the command again with the same input"),
                    _ if loss.is_exact => write!(f, ": resume at line {}", loss.lines.start + 1),
                    _ => Ok(()),
                }
            }
            Missing::Unconfirmed { remedy: Remedy::Buffer, cause, .. } => {
                write!(f, "the last lines are acknowledged, but not committed: {cause}")
            }
            Missing::Unconfirmed { lines, cause, .. } => {
                write!(f, "{lines} of the input may be lost, although acknowledged: {cause}")
            }
        }
    }
}

/// Identifies sent lines when the servers are asked whether those are committed.
#[derive(Clone)]
enum Sent {
    Append(Appended),
    EarlierRun { producer_id: u128, next_sequence: u64 },
}

/// Collects the acknowledgements of the servers, and keeps the batches that may still be lost.
/// Clones share their state.
#[derive(Clone)]
pub(super) struct Commits(Arc<Shared>);

struct Shared {
    uncommitted: Mutex<Uncommitted<Sent>>,
    buffer: Option<Buffer>,
    config: ClientConfig,
    requested_ack: Ack,
    /// Connects when it is first needed. The client that appends would report a slow commit as an
    /// outage.
    client: OnceCell<Client>,
    has_stopped_input: AtomicBool,
}

impl Commits {
    /// Adds the batch that ends before `next_line`.
    pub(super) fn add(&self, next_line: u64, records: u64, appended: Appended) {
        self.change(|uncommitted| {
            if appended.ack >= Ack::Quorum && uncommitted.batches().is_empty() {
                uncommitted.skip_to(next_line);
            } else {
                uncommitted.add(next_line, records, appended.epoch, Sent::Append(appended));
            }
        });
    }

    /// Adds the lines before `next_line`, which an earlier run with this `--producer` has sent.
    pub(super) fn add_earlier_run(&self, producer_id: u128, next_line: u64) {
        let sent = Sent::EarlierRun { producer_id, next_sequence: next_line };
        self.change(|uncommitted| uncommitted.add_earlier_run(next_line, sent));
    }

    /// Advances past the lines before `next_line`, which this run does not send.
    pub(super) fn skip_to(&self, next_line: u64) {
        self.change(|uncommitted| uncommitted.skip_to(next_line));
    }

    fn change(&self, change: impl FnOnce(&mut Uncommitted<Sent>)) {
        let mut uncommitted = self.0.uncommitted.lock();
        change(&mut uncommitted);
        if let Some(buffer) = &self.0.buffer {
            buffer.record_sent(uncommitted.first_line());
        }
    }

    /// Whether a failed append may be repeated under a new producer: the servers have forgotten the
    /// old one, and have lost none of its uncommitted lines.
    pub(super) async fn allows_new_producer(&self, error: &ClientError) -> bool {
        error.outcome() == Outcome::Final
            && error.kind() == ErrorKind::UnknownProducer
            && matches!(self.find_loss(Ack::Local).await, Ok(None))
    }

    async fn client(&self) -> Result<&Client, ClientError> {
        self.0.client.get_or_try_init(|| Client::connect(self.0.config.clone())).await
    }

    /// Waits until the batches so far have reached `ack`, or are lost. Returns the lost lines.
    async fn find_loss(&self, ack: Ack) -> Result<Option<Selection>, ClientError> {
        let checked = self.0.uncommitted.lock().clone();
        if checked.batches().is_empty() {
            return Ok(None);
        }
        let client = self.client().await?;
        let mut lost = Vec::new();
        let mut appends = Vec::new();
        for (index, batch) in checked.batches().iter().enumerate() {
            match &batch.appended {
                Sent::Append(appended) => appends.push(appended.clone()),
                Sent::EarlierRun { producer_id, next_sequence } => {
                    if client.next_sequence(*producer_id, ack).await? < *next_sequence {
                        lost.push(index);
                    }
                }
            }
        }
        // An earlier run precedes all appends.
        let first_append = checked.batches().len() - appends.len();
        let lost_appends = client.lost_appends(&appends, ack).await?;
        lost.extend(lost_appends.into_iter().map(|index| first_append + index));
        if ack >= Ack::Quorum {
            self.change(|uncommitted| uncommitted.remove_committed(&checked, &lost));
        }
        Ok(checked.select(&lost))
    }

    /// Waits for the commit of the batches so far, without a time limit. Returns the lost lines.
    async fn wait_for_commit(&self) -> Result<Option<Selection>, ClientError> {
        loop {
            match self.find_loss(Ack::Quorum).await {
                Err(error) if error.outcome() != Outcome::Final => sleep(CHECK_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Returns when waiting for the commit of the last batch has become pointless, with the cause.
    async fn watch_leader(&self) -> String {
        let time_limit = self.0.config.deadline;
        let last = match self.0.uncommitted.lock().batches().back().map(|last| &last.appended) {
            Some(Sent::Append(last)) => Some(last.clone()),
            _ => None,
        };
        let end_lsn = last.as_ref().map(|last| last.lsns.end.get());
        let mut deadline = Instant::now() + time_limit;
        let mut commit_lsn = 0;
        loop {
            sleep(STATUS_INTERVAL).await;
            let status = match timeout_at(deadline, self.leader_status(last.as_ref())).await {
                Ok(status) if Instant::now() < deadline => status,
                _ => {
                    let seconds = time_limit.as_secs();
                    return format!(
                        "no majority of the nodes has confirmed the commit within {seconds} s"
                    );
                }
            };
            let Some(status) = status else { continue };
            // Slow followers can be minutes behind a bulk load.
            let is_behind =
                end_lsn.is_some_and(|lsn| status.commit_lsn < lsn && lsn <= status.end_lsn);
            if is_behind && status.commit_lsn > commit_lsn {
                commit_lsn = status.commit_lsn;
                deadline = Instant::now() + time_limit;
            }
            // The leader has waited for a majority, as long as its operator allows.
            if self.0.requested_ack >= Ack::Quorum && status.degraded {
                return "the leader is degraded, and no majority of the nodes has them".to_owned();
            }
        }
    }

    /// The status of the leader of the log that has this append. Each log has its own leader and
    /// its own LSNs. Without an append, the log is that of `--log`.
    async fn leader_status(&self, append: Option<&Appended>) -> Option<Status> {
        let client = self.client().await.ok()?;
        let client = append.map_or_else(|| client.clone(), |append| client.of_append(append));
        let mut status = Status::from_json(&client.status().await.ok()?).ok()?;
        if !status.is_leader() {
            let leader = status.leader_address?;
            status = Status::from_json(&client.status_of(&leader).await.ok()?).ok()?;
        }
        status.is_leader().then_some(status)
    }

    /// Waits until all lines are committed, and returns those that are lost or unconfirmed instead.
    /// This is the last wait (LASTWAIT-1).
    async fn find_missing(&self, remedy: Remedy) -> Option<Missing> {
        let result = tokio::select! {
            biased;
            result = self.wait_for_commit() => result.map_err(|error| error.to_string()),
            cause = self.watch_leader() => {
                Err(format!("{cause}. Check the nodes with `cairnlog status`"))
            }
        };
        match result {
            Ok(loss) => loss.map(|loss| Missing::Lost { loss, remedy }),
            Err(cause) => {
                let lines = self.0.uncommitted.lock().select_all()?;
                Some(Missing::Unconfirmed { lines, remedy, cause })
            }
        }
    }
}

/// Lets the main thread start the periodic check of [`Commits`], and do the last wait.
pub(super) struct CommitCheck<'a> {
    runtime: &'a Runtime,
    commits: Commits,
    remedy: Remedy,
    task: Option<JoinHandle<()>>,
}

impl<'a> CommitCheck<'a> {
    pub(super) fn new(
        runtime: &'a Runtime,
        cluster: &Cluster,
        args: &AppendArgs,
        buffer: Option<Buffer>,
    ) -> CommitCheck<'a> {
        let remedy = match (&buffer, args.producer) {
            (Some(_), _) => Remedy::Buffer,
            (None, Some(_)) => Remedy::SameInput,
            (None, None) => Remedy::RestOfInput,
        };
        let mut config = connecting::client_config(cluster).on_slow_connect(|_| {});
        config.deadline = connecting::deadline_for(&config, args.timeout());
        let shared = Shared {
            uncommitted: Mutex::new(Uncommitted::new()),
            buffer,
            config,
            requested_ack: args.ack.unwrap_or_default(),
            client: OnceCell::new(),
            has_stopped_input: AtomicBool::new(false),
        };
        CommitCheck { runtime, commits: Commits(Arc::new(shared)), remedy, task: None }
    }

    pub(super) fn commits(&self) -> Commits {
        self.commits.clone()
    }

    /// Starts the task. It calls `stop_input` if lines are lost, or the servers cannot tell.
    pub(super) fn start(&mut self, stop_input: impl FnOnce() + Send + 'static) {
        let commits = self.commits();
        self.task = Some(self.runtime.spawn(async move {
            while matches!(commits.wait_for_commit().await, Ok(None)) {
                sleep(CHECK_INTERVAL).await;
            }
            commits.0.has_stopped_input.store(true, Ordering::SeqCst);
            stop_input();
        }));
    }

    pub(super) fn has_stopped_input(&self) -> bool {
        self.commits.0.has_stopped_input.load(Ordering::SeqCst)
    }

    /// Waits for the commit of all batches. Call it when no append is in flight.
    pub(super) fn finish(self) -> Option<Missing> {
        let CommitCheck { runtime, commits, remedy, task } = self;
        runtime.block_on(async {
            if let Some(task) = task {
                task.abort();
                // The task must not move the bookmark of a buffer during the next pass.
                let _ = task.await;
            }
            let missing = commits.find_missing(remedy).await;
            if let Some(client) = commits.0.client.get() {
                client.clone().close().await;
            }
            missing
        })
    }
}
