//! Wakes the readers of a stream when the stream has new records, or has ended, and the readers of
//! a prefix when one of its streams has new records.
//!
//! One task examines each committed batch once, however many readers wait. So a waiting reader
//! costs nothing while other streams get records.
//!
//! Invariants
//!  WATCH-1. No reader misses a record that was committed after it began to watch.
//!      Test: `a_watch_is_woken_by_its_stream` in tests/node_streams.rs.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamChange};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::following::STUCK_AFTER;
use super::watched_prefixes::{FirstChange, WatchedPrefixes};
use crate::node::{LocalNode, Log};
use crate::ticks;

/// While this node cannot find the changes in its own replica, it wakes all readers this often.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two rounds while only prefixes are watched, so that a round of a busy log
/// covers many commits.
const PREFIX_PAUSE: Duration = Duration::from_millis(10);

/// The streams of one log that readers watch.
#[derive(Debug)]
pub(crate) struct StreamWatches {
    node: Weak<LocalNode>,
    table: Mutex<WatchTable>,
    /// Notified when a reader begins to watch, and there was none of its kind before.
    first_reader: Notify,
    /// Whether readers wait for the replica of this node.
    has_readers: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct WatchTable {
    /// Wakes the readers of a stream, by the id of the stream.
    notifiers: HashMap<Lsn, Arc<Notify>>,
    /// Maps each name to the id of the newest watched stream with that name. The id of a stream is
    /// the LSN at which it was created.
    ids: HashMap<String, Lsn>,
    prefixes: WatchedPrefixes,
    /// The next record to examine.
    next_lsn: Lsn,
}

impl WatchTable {
    fn has_readers(&self) -> bool {
        !self.notifiers.is_empty() || self.prefixes.has_readers()
    }

    /// Wakes every reader, and continues at `next_lsn` without examining the records before it.
    fn wake_all(&mut self, next_lsn: Lsn) {
        for notifier in self.notifiers.values() {
            notifier.notify_waiters();
        }
        self.prefixes.wake_all(self.next_lsn);
        self.next_lsn = next_lsn;
    }
}

/// Tells one reader of the first new record of a prefix. The reader begins to watch before it scans
/// the log, and needs a new watch after each change.
#[derive(Debug)]
pub(crate) struct PrefixWatch {
    watches: Arc<StreamWatches>,
    prefix: String,
    /// The first record that is examined for this watch.
    start_lsn: Lsn,
    /// `None` only while the watch is dropped.
    first_change: Option<FirstChange>,
}

impl PrefixWatch {
    /// Completes once the prefix may have new records, or the node has stopped.
    pub(crate) async fn changed(&mut self) {
        if let Some(first_change) = &mut self.first_change {
            // The sender is dropped only after it has sent a change.
            let _ = first_change.wait_for(Option::is_some).await;
        }
    }

    /// Advances a reader at `lsn` past the records that this watch has examined and found to be
    /// outside its prefix (WATCHED-PREFIXES-1). Returns the LSN at which the reader continues.
    pub(crate) fn skip_unrelated(&self, lsn: Lsn) -> Lsn {
        let Some(first_change) = &self.first_change else { return lsn };
        if self.start_lsn == Lsn::NONE || lsn < self.start_lsn {
            return lsn;
        }
        // A round reports its changes and advances `next_lsn` under this lock.
        let table = self.watches.table.lock();
        let changed_lsn = *first_change.borrow();
        lsn.max(changed_lsn.unwrap_or(table.next_lsn))
    }
}

impl Drop for PrefixWatch {
    fn drop(&mut self) {
        if let Some(first_change) = self.first_change.take() {
            self.watches.table.lock().prefixes.remove_reader(&self.prefix, first_change);
        }
    }
}

/// Wakes one reader of a stream. [`NodeStreams::watch`](crate::frontend::NodeStreams::watch)
/// returns it.
#[derive(Debug)]
pub struct StreamWatch {
    watches: Arc<StreamWatches>,
    id: Lsn,
    name: String,
    notifier: Arc<Notify>,
}

impl StreamWatch {
    /// Returns a future that completes when the stream has changed after this call: it has new
    /// records, or was closed or deleted. The future may also complete without a change, for
    /// example when the node shuts down.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut notified = Box::pin(Arc::clone(&self.notifier).notified_owned());
        // Changes count from now on, not from the first poll.
        notified.as_mut().enable();
        notified
    }
}

impl Drop for StreamWatch {
    fn drop(&mut self) {
        let mut table = self.watches.table.lock();
        // Drop this reference while the lock is held. Otherwise two readers that leave at the same
        // time could each see the other's reference, and neither would remove the entry.
        drop(std::mem::take(&mut self.notifier));

        // A count of 1 means that only the table refers to the notifier.
        let notifier = table.notifiers.get(&self.id);
        let was_last_reader = notifier.is_some_and(|notifier| Arc::strong_count(notifier) == 1);
        if was_last_reader {
            table.notifiers.remove(&self.id);
            if table.ids.get(&self.name) == Some(&self.id) {
                table.ids.remove(&self.name);
            }
        }
    }
}

/// How one round of the task has ended.
enum WakeRound {
    /// The readers of all changed streams were woken, if there were any.
    Done,
    /// This node has no replica with streams, cannot read it, or cannot keep it up to date.
    Unavailable,
    NodeEnded,
}

impl StreamWatches {
    /// Creates the table, and starts the task that wakes its readers.
    pub(crate) fn spawn(node: &Arc<LocalNode>) -> Arc<StreamWatches> {
        let watches = Arc::new(StreamWatches {
            node: Arc::downgrade(node),
            table: Mutex::default(),
            first_reader: Notify::new(),
            has_readers: watch::Sender::new(false),
        });
        tokio::spawn(wake_readers(Arc::downgrade(&watches)));
        watches
    }

    /// Subscribes to whether readers wait for the replica of this node.
    pub(crate) fn has_readers(&self) -> watch::Receiver<bool> {
        self.has_readers.subscribe()
    }

    /// Skips the commits that nobody has watched.
    fn skip_unwatched(&self, table: &mut WatchTable) {
        if !table.has_readers() {
            let node = self.node.upgrade();
            table.next_lsn = match node.as_ref().and_then(|node| node.log()) {
                Some(log) => log.committed_lsn(),
                None => Lsn::FIRST,
            };
        }
    }

    pub(crate) fn watch_prefix(self: &Arc<Self>, prefix: &str) -> PrefixWatch {
        let mut table = self.table.lock();
        self.skip_unwatched(&mut table);
        if !table.prefixes.has_readers() {
            self.first_reader.notify_one();
        }
        PrefixWatch {
            watches: Arc::clone(self),
            prefix: prefix.to_owned(),
            start_lsn: table.next_lsn,
            first_change: Some(table.prefixes.add_reader(prefix)),
        }
    }

    pub(crate) fn watch(self: &Arc<Self>, info: &StreamInfo) -> StreamWatch {
        let mut table = self.table.lock();
        self.skip_unwatched(&mut table);
        if table.notifiers.is_empty() {
            self.first_reader.notify_one();
        }
        // Keep the highest id: a reader of a deleted stream may arrive after the readers of a newer
        // stream with the same name.
        let newest_id = table.ids.entry(info.name.clone()).or_insert(info.id);
        *newest_id = info.id.max(*newest_id);

        StreamWatch {
            watches: Arc::clone(self),
            id: info.id,
            name: info.name.clone(),
            notifier: Arc::clone(table.notifiers.entry(info.id).or_default()),
        }
    }

    /// Waits for the next commit, or for the first reader, and wakes the readers that it concerns.
    async fn run_round(self: &Arc<Self>) -> WakeRound {
        let Some(node) = self.node.upgrade() else { return WakeRound::NodeEnded };
        let mut ending = node.context.ending.subscribe();
        let next_lsn = self.next_lsn_if_watched();
        let log = node.log().filter(|log| log.has_streams());

        let has_readers = log.is_some() && next_lsn.is_some();
        // Store the value, and notify the subscribers only if it has changed.
        self.has_readers.send_if_modified(|had| std::mem::replace(had, has_readers) != has_readers);

        let Some(log) = log else { return WakeRound::Unavailable };
        let Some(next_lsn) = next_lsn else {
            return tokio::select! {
                () = self.first_reader.notified() => WakeRound::Done,
                _ = ending.wait_for(|ending| *ending) => WakeRound::NodeEnded,
            };
        };

        if log.cannot_follow() {
            return WakeRound::Unavailable;
        }
        let mut progress = log.ack_progress();
        let has_grown = tokio::select! {
            grown = progress.wait_for(|_| log.committed_lsn() > next_lsn) => grown.is_ok(),
            _ = ending.wait_for(|ending| *ending) => false,
            // The next round checks whether the log is idle, or this replica is stuck.
            () = tokio::time::sleep_until(ticks::next(STUCK_AFTER)) => return WakeRound::Done,
        };
        if !has_grown {
            return WakeRound::NodeEnded;
        }
        let round = self.examine_commits(log, next_lsn).await;
        if self.has_only_prefixes() {
            // The first reader of a stream ends the pause.
            let _ = tokio::time::timeout(PREFIX_PAUSE, self.first_reader.notified()).await;
        }
        round
    }

    fn has_only_prefixes(&self) -> bool {
        let table = self.table.lock();
        table.notifiers.is_empty() && table.prefixes.has_readers()
    }

    /// The next record to examine. `None` if no reader watches.
    fn next_lsn_if_watched(&self) -> Option<Lsn> {
        let table = self.table.lock();
        table.has_readers().then_some(table.next_lsn)
    }

    async fn examine_commits(self: &Arc<Self>, log: &Arc<Log>, from: Lsn) -> WakeRound {
        let watches = Arc::clone(self);
        let examined = log.with_streams(move |streams| {
            // The table of streams must reflect the changes before the readers wake up and consult
            // it.
            streams.follow()?;
            Ok(watches.wake_changed(streams, from))
        });
        examined.await.unwrap_or(WakeRound::Unavailable)
    }

    /// Wakes the readers of the streams that have changed at or after `from`.
    fn wake_changed(&self, streams: &ReplicaStreams, from: Lsn) -> WakeRound {
        let has_prefixes = self.table.lock().prefixes.has_readers();
        let mut grown_ids = HashSet::new();
        let examined = streams.changes(from, |change| {
            if has_prefixes && let StreamChange::Records(id) = change {
                grown_ids.insert(id);
            }
            let table = self.table.lock();
            let id = match change {
                StreamChange::Records(id) => Some(id),
                StreamChange::Ended(name) => table.ids.get(name).copied(),
                StreamChange::Committed { .. } => None,
            };
            if let Some(id) = id
                && let Some(notifier) = table.notifiers.get(&id)
            {
                notifier.notify_waiters();
            }
        });
        let Ok(next_lsn) = examined else {
            // The records may be gone, so each reader checks its streams itself.
            let next_lsn = streams.committed_lsn();
            self.table.lock().wake_all(next_lsn);
            return WakeRound::Done;
        };
        if next_lsn == from {
            // The next batch is committed only in part. Another round at once would spin.
            return WakeRound::Unavailable;
        }

        let names = if has_prefixes { names_of(streams, &grown_ids) } else { None };
        let mut table = self.table.lock();
        match names {
            Some(names) => {
                for name in &names {
                    table.prefixes.wake(name, from);
                }
            }
            // This includes a first reader that has arrived during the round.
            None => table.prefixes.wake_all(from),
        }
        table.next_lsn = next_lsn;
        WakeRound::Done
    }

    /// Wakes every reader, and resets the position up to which commits were examined.
    fn wake_all(&self) {
        self.table.lock().wake_all(Lsn::NONE);
    }
}

/// The names of streams with committed records. `None` if one of them is deleted: on a leader, that
/// may yet be rolled back.
fn names_of(streams: &ReplicaStreams, ids: &HashSet<Lsn>) -> Option<Vec<Arc<str>>> {
    // A stream may have been created since the round began.
    streams.follow().ok()?;
    ids.iter().map(|id| streams.name_of(*id)).collect()
}

/// Wakes readers until the node stops. Then it wakes all of them, so that each ends its response.
async fn wake_readers(weak: Weak<StreamWatches>) {
    while let Some(watches) = weak.upgrade() {
        match watches.run_round().await {
            WakeRound::Done => {}
            WakeRound::Unavailable => {
                // Without local changes to watch, wake the readers periodically, so that they poll
                // another node.
                watches.wake_all();
                drop(watches);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            WakeRound::NodeEnded => {
                watches.wake_all();
                return;
            }
        }
    }
}
