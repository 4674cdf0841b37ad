//! Watches the disks of the voters during a copy, and stops it before one of them is full.
//!
//! A status shows the free space of a moment ago. So the records that were sent since shortly
//! before that moment need space in addition.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use cairnlog_replication::{Client, Status};
use futures_util::future::join_all;
use indicatif::BinaryBytes;
use tokio::time::{sleep, timeout};

use super::space::{VoterDisk, disks_of};
use crate::commands::status::Reached;
use crate::exit::Failure;

/// The voters are asked at least this often, because other clients append too.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two requests while the copy waits.
const WAITING_PAUSE: Duration = Duration::from_millis(200);
/// A status shows the effect of an append after this time. A node measures its disk each second.
const STATUS_DELAY: Duration = Duration::from_secs(2);
/// The copy stops if a disk gains no space for this long.
const PATIENCE: Duration = Duration::from_secs(4);
/// Replaces `PATIENCE` while segments wait for compression, or a follower lags.
const BACKLOG_PATIENCE: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// A voter that does not respond is asked again after this time, so that it does not slow the copy.
const SILENT_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct SpaceWatch<'a> {
    client: &'a Client,
    /// The log of each selected stream. Empty if the copy is too small to be watched.
    logs: Vec<u32>,
    nodes: Vec<WatchedNode>,
    disks: Vec<VoterDisk>,
    asked_at: Instant,
    /// The appends that the statuses may not show yet, oldest first.
    pending: VecDeque<Sent>,
    /// Whether `wait_for_space` has failed.
    has_stopped: bool,
}

struct WatchedNode {
    server: String,
    /// `None` if the node has not responded to the last request.
    status: Option<Status>,
    next_request: Instant,
}

struct Sent {
    log: u32,
    bytes: u64,
    acknowledged_at: Instant,
}

impl<'a> SpaceWatch<'a> {
    pub(super) fn new(client: &'a Client, nodes: Vec<Reached>, logs: Vec<u32>) -> SpaceWatch<'a> {
        let now = Instant::now();
        let disks = disks_of(nodes.iter().map(|node| &node.status));
        let watched = |Reached { server, status }| WatchedNode {
            server,
            status: Some(status),
            next_request: now,
        };
        SpaceWatch {
            client,
            logs,
            nodes: nodes.into_iter().map(watched).collect(),
            disks,
            asked_at: now,
            pending: VecDeque::new(),
            has_stopped: false,
        }
    }

    /// Returns when all voters have space for records of the stream with this index. Fails if a
    /// disk lacks it, and gains none.
    pub(super) async fn wait_for_space(&mut self, index: usize, bytes: u64) -> Result<(), Failure> {
        let Some(&log) = self.logs.get(index) else { return Ok(()) };
        if self.asked_at.elapsed() >= POLL_INTERVAL {
            self.ask().await;
        }
        let mut least_missing_bytes = u64::MAX;
        let mut gained_at = Instant::now();
        while let Some((disk, missing_bytes)) = self.shortest_disk(log, bytes) {
            let patience = if disk.has_backlog() { BACKLOG_PATIENCE } else { PATIENCE };
            if missing_bytes < least_missing_bytes {
                least_missing_bytes = missing_bytes;
                gained_at = Instant::now();
            } else if gained_at.elapsed() >= patience {
                let text = format!(
                    "the copy was stopped before it fills {}, which has {} left for records. {}",
                    disk.describe(),
                    BinaryBytes(disk.usable_bytes),
                    disk.advice()
                );
                self.has_stopped = true;
                return Err(text.into());
            }
            sleep(WAITING_PAUSE).await;
            self.ask().await;
        }
        Ok(())
    }

    /// Notes records that the servers have acknowledged.
    pub(super) fn record_sent(&mut self, index: usize, bytes: u64) {
        if let Some(&log) = self.logs.get(index) {
            self.pending.push_back(Sent { log, bytes, acknowledged_at: Instant::now() });
        }
    }

    /// After a failed copy: whether the watch has stopped it, or a disk lacks space for the next
    /// segment file. May ask the servers.
    pub(super) async fn detect_lack_of_space(&mut self) -> bool {
        if self.has_stopped {
            return true;
        }
        self.ask().await;
        let next_record = self.logs.iter().map(|log| (*log, 1)).collect();
        self.disks.iter().any(|disk| disk.bytes_for_pending(&next_record) > disk.usable_bytes)
    }

    /// The disk that is shortest of space for the pending records and `bytes` more in `log`, with
    /// the missing bytes. `None` if they fit everywhere.
    fn shortest_disk(&self, log: u32, bytes: u64) -> Option<(&VoterDisk, u64)> {
        let mut pending_bytes = BTreeMap::from([(log, bytes)]);
        for sent in &self.pending {
            *pending_bytes.entry(sent.log).or_default() += sent.bytes;
        }
        let missing = self.disks.iter().map(|disk| {
            (disk, disk.bytes_for_pending(&pending_bytes).saturating_sub(disk.usable_bytes))
        });
        missing.filter(|(_, bytes)| *bytes > 0).max_by_key(|(_, bytes)| *bytes)
    }

    async fn ask(&mut self) {
        let now = Instant::now();
        let client = self.client;
        let due = self.nodes.iter_mut().filter(|node| node.next_request <= now);
        join_all(due.map(|node| node.ask(client))).await;
        self.disks = disks_of(self.nodes.iter().filter_map(|node| node.status.as_ref()));
        self.pending.retain(|sent| now.duration_since(sent.acknowledged_at) < STATUS_DELAY);
        self.asked_at = Instant::now();
    }
}

impl WatchedNode {
    async fn ask(&mut self, client: &Client) {
        let response = timeout(STATUS_TIMEOUT, client.status_of(&self.server)).await;
        self.status =
            response.ok().and_then(Result::ok).and_then(|text| Status::from_json(&text).ok());
        if self.status.is_none() {
            self.next_request = Instant::now() + SILENT_PAUSE;
        }
    }
}
