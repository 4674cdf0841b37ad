//! Follows the lines that servers have acknowledged below `quorum`, until they are committed or
//! lost.
//!
//! A task asks the servers once a second, and stops the input at a loss. At its end, the command
//! waits for the remaining lines. A buffer learns here which lines it may drop.
//!
//! Invariants
//!  LASTWAIT-1. The last wait succeeds without a commit only if the leader has the lines on disk,
//!             and continues to lead without a majority. It then warns, and a buffer keeps the
//!             lines for its next pass.
//!             Test: `the_table_of_lost_records_holds` in tests/cluster/lost_records.rs.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_replication::internals::ParsedStatus;
use cairnlog_replication::{Ack, Appended, Client, ClientConfig, ClientError, ErrorKind, Outcome};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::OnceCell;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::buffer::Buffer;
use super::uncommitted::{Selection, Uncommitted};
use crate::args::{AppendArgs, Cluster};
use crate::commands::connecting;
use crate::output::print_message;

/// Time between two checks while the input is read.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two looks at the leader during the last wait.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// With automatic failover, a leader without a majority steps down after 20 heartbeats: by default
/// within a second. The status does not tell the kind of failover.
const LONE_LEADER_AFTER: Duration = Duration::from_secs(10);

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

/// How lost lines get into the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The buffer sends them again. Its line numbers are not those of the input.
    Buffer,
    /// With `--producer`, another run skips the stored lines.
    SameInput,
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

/// What the servers are asked about.
#[derive(Clone)]
enum Sent {
    Append(Appended),
    EarlierRun { producer_id: u128, next_sequence: u64 },
}

/// Takes the acknowledgements of the servers. Clones share their state.
#[derive(Clone)]
pub(super) struct Commits(Arc<Shared>);

struct Shared {
    uncommitted: Mutex<Uncommitted<Sent>>,
    buffer: Option<Buffer>,
    config: ClientConfig,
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

    /// Passes the lines before `next_line`, which this run does not send.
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

    /// Whether the servers have only forgotten the producer: no uncommitted line is lost.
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

    /// Returns `true` when the leader continues without a majority. Returns `false` when its
    /// commits have not come closer to the last batch for the time limit.
    async fn watch_leader(&self) -> bool {
        let time_limit = self.0.config.deadline;
        let end_lsn = match self.0.uncommitted.lock().batches().back().map(|last| &last.appended) {
            Some(Sent::Append(last)) => Some(last.lsns.end.get()),
            _ => None,
        };
        let mut deadline = Instant::now() + time_limit;
        let mut commit_lsn = None;
        let mut lone_leader = LoneLeader::default();
        loop {
            sleep(STATUS_INTERVAL).await;
            let status = match timeout_at(deadline, self.leader_status()).await {
                Ok(status) if Instant::now() < deadline => status.unwrap_or_default(),
                _ => return false,
            };
            // Slow followers can be minutes behind a bulk load.
            let is_behind = status.commit_lsn < end_lsn && end_lsn <= status.end_lsn;
            if is_behind && status.commit_lsn > commit_lsn {
                commit_lsn = status.commit_lsn;
                deadline = Instant::now() + time_limit;
            }
            if lone_leader.continues(&status) {
                return true;
            }
        }
    }

    /// The level that the lines of earlier passes must reach before a buffer drops them. It is
    /// `quorum`, unless the leader continues without a majority: no later line could be sent then.
    async fn ack_for_earlier_passes(&self) -> Ack {
        let mut lone_leader = LoneLeader::default();
        while let Some(status) = self.leader_status().await {
            if lone_leader.continues(&status) {
                print_message(
                    "warning: the leader continues without a majority, and the buffer no longer \
                     keeps the lines that it has sent before: uncommitted lines are lost if \
                     another node takes over",
                );
                return Ack::Local;
            }
            if !lacks_majority(&status) {
                break;
            }
            sleep(STATUS_INTERVAL).await;
        }
        Ack::Quorum
    }

    async fn leader_status(&self) -> Option<ParsedStatus> {
        let client = self.client().await.ok()?;
        let mut status = ParsedStatus::from_text(&client.status().await.ok()?);
        if !status.is_leader() {
            let leader = status.leader_address?;
            status = ParsedStatus::from_text(&client.status_of(&leader).await.ok()?);
        }
        status.is_leader().then_some(status)
    }

    /// The last wait (LASTWAIT-1).
    async fn find_missing(&self, remedy: Remedy) -> Option<Missing> {
        let result = tokio::select! {
            biased;
            result = self.wait_for_commit() => result.map_err(|error| error.to_string()),
            is_alone = self.watch_leader() => if is_alone {
                self.find_loss(Ack::Local).await.map_err(|error| error.to_string())
            } else {
                let seconds = self.0.config.deadline.as_secs();
                Err(format!(
                    "no majority of the nodes has confirmed the commit within {seconds} s. Check \
                     the nodes with `cairnlog status`"
                ))
            },
        };
        let lines = self.0.uncommitted.lock().select_all()?;
        match result {
            Ok(Some(loss)) => Some(Missing::Lost { loss, remedy }),
            Err(cause) => Some(Missing::Unconfirmed { lines, remedy, cause }),
            Ok(None) if remedy == Remedy::Buffer => {
                print_message(
                    "warning: the leader continues without a majority, and has not committed the \
                     last lines: they remain in the buffer",
                );
                None
            }
            Ok(None) => {
                print_message(format_args!(
                    "warning: the leader continues without a majority, and has not committed \
                     {lines} of the input: uncommitted lines are lost if another node takes over"
                ));
                None
            }
        }
    }
}

/// Tells a leader that continues without a majority from one that is about to step down.
#[derive(Default)]
struct LoneLeader {
    alone_since: Option<Instant>,
}

impl LoneLeader {
    /// Takes the leader's newest status.
    fn continues(&mut self, status: &ParsedStatus) -> bool {
        self.alone_since =
            lacks_majority(status).then(|| self.alone_since.unwrap_or_else(Instant::now));
        self.alone_since.is_some_and(|since| since.elapsed() >= LONE_LEADER_AFTER)
            || acknowledges_alone(status)
    }
}

/// Whether a leader is connected to too few members to commit.
fn lacks_majority(leader: &ParsedStatus) -> bool {
    let Some(members) = &leader.members else { return false };
    let connected = leader.followers.iter().filter(|follower| {
        follower.connected == Some(true) && follower.node_id.is_some_and(|id| members.contains(&id))
    });
    2 * (1 + connected.count()) <= members.len()
}

/// Whether a leader acknowledges every append from its own disk, because it has no other way. A
/// leader is also degraded while its followers lag, or while it awaits further members.
fn acknowledges_alone(leader: &ParsedStatus) -> bool {
    let is_only_member = leader.members.as_ref().is_some_and(|members| members.len() == 1);
    leader.degraded == Some(true) && (is_only_member || lacks_majority(leader))
}

/// The main thread's side of [`Commits`].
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
            client: OnceCell::new(),
            has_stopped_input: AtomicBool::new(false),
        };
        CommitCheck { runtime, commits: Commits(Arc::new(shared)), remedy, task: None }
    }

    pub(super) fn commits(&self) -> Commits {
        self.commits.clone()
    }

    /// See [`Commits::ack_for_earlier_passes`].
    pub(super) fn ack_for_earlier_passes(&self) -> Ack {
        self.runtime.block_on(self.commits.ack_for_earlier_passes())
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
