//! Wakes the readers of a stream when it has new records, or has ended.
//!
//! One task looks at each committed batch once, however many readers wait. So a reader costs
//! nothing while others append.
//!
//! Invariant W1. No reader misses a record that was committed after it began to watch.
//!                                          test `a_watch_is_woken_by_its_stream` in
//!                                          tests/node_streams.rs

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{ReplicaStreams, StreamChange, StreamInfo};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::node::Node;

/// Pause after an error, and before the log is open.
const PAUSE: Duration = Duration::from_millis(200);

/// The streams that readers watch.
#[derive(Debug)]
pub(crate) struct StreamWatches {
    node: Weak<Node>,
    watched: Mutex<Watched>,
    /// Notified when the first reader comes.
    begun: Notify,
    /// Whether there are readers that wait for this node.
    pub(crate) has_readers: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Watched {
    by_id: HashMap<Lsn, Arc<Notify>>,
    ids: HashMap<String, Lsn>,
    /// The next record to look at.
    next_lsn: Lsn,
}

/// Wakes one reader of a stream.
#[derive(Debug)]
pub struct StreamWatch {
    watches: Arc<StreamWatches>,
    id: Lsn,
    name: String,
    changed: Arc<Notify>,
}

impl StreamWatch {
    /// Returns when the stream has changed after this was called.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + use<> {
        let changed = Arc::clone(&self.changed);
        let mut woken = Box::pin(changed.notified_owned());
        // Counts from now on, not from the first poll.
        woken.as_mut().enable();
        woken
    }
}

impl Drop for StreamWatch {
    fn drop(&mut self) {
        let mut watched = self.watches.watched.lock();
        // Under the lock, because other threads drop their clones, too. The last one is in the map.
        drop(std::mem::take(&mut self.changed));
        if watched.by_id.get(&self.id).is_some_and(|changed| Arc::strong_count(changed) == 1) {
            watched.by_id.remove(&self.id);
            if watched.ids.get(&self.name) == Some(&self.id) {
                watched.ids.remove(&self.name);
            }
        }
    }
}

impl StreamWatches {
    pub(crate) fn spawn(node: &Arc<Node>) -> Arc<StreamWatches> {
        let node = Arc::downgrade(node);
        let has_readers = watch::channel(false).0;
        let watched = Mutex::default();
        let begun = Notify::new();
        let watches = Arc::new(StreamWatches { node, watched, begun, has_readers });
        tokio::spawn(run(Arc::downgrade(&watches)));
        watches
    }

    pub(crate) fn watch(self: &Arc<Self>, info: &StreamInfo) -> StreamWatch {
        let mut watched = self.watched.lock();
        if watched.by_id.is_empty() {
            let node = self.node.upgrade();
            let log = node.as_ref().and_then(|node| node.log());
            watched.next_lsn = log.map_or(Lsn::FIRST, |log| log.committed_lsn());
            self.begun.notify_one();
        }
        // A reader of a deleted stream may come later than those of the new one.
        let newest = watched.ids.entry(info.name.clone()).or_insert(info.id);
        *newest = info.id.max(*newest);
        let changed = Arc::clone(watched.by_id.entry(info.id).or_default());
        let id = info.id;
        let name = info.name.clone();
        StreamWatch { watches: Arc::clone(self), id, name, changed }
    }

    fn wake_all(&self) {
        let mut watched = self.watched.lock();
        watched.by_id.values().for_each(|changed| changed.notify_waiters());
        watched.next_lsn = Lsn::NONE;
    }
}

/// Wakes readers until the node stops, and then all of them: each one ends its answer.
async fn run(watches: Weak<StreamWatches>) {
    wake_readers(&watches).await;
    if let Some(watches) = watches.upgrade() {
        watches.wake_all();
    }
}

async fn wake_readers(watches: &Weak<StreamWatches>) {
    while let Some(now) = watches.upgrade() {
        let Some(node) = now.node.upgrade() else { return };
        let mut ending = node.site.ending.subscribe();
        let next_lsn = {
            let watched = now.watched.lock();
            (!watched.by_id.is_empty()).then_some(watched.next_lsn)
        };
        let log = node.log().filter(|log| log.has_streams());
        now.has_readers.send_if_modified(|has| {
            let has_readers = log.is_some() && next_lsn.is_some();
            std::mem::replace(has, has_readers) != has_readers
        });
        let looked = match (log, next_lsn) {
            // Readers look at another node.
            (None, _) => false,
            (Some(_), None) => {
                tokio::select! {
                    () = now.begun.notified() => true,
                    _ = ending.wait_for(|ending| *ending) => return,
                }
            }
            (Some(log), Some(next_lsn)) => {
                let mut progress = log.handle.ack_progress();
                tokio::select! {
                    grown = progress.wait_for(|_| log.committed_lsn() > next_lsn) => {
                        if grown.is_err() {
                            return;
                        }
                    }
                    _ = ending.wait_for(|ending| *ending) => return,
                }
                let looking = Arc::clone(&now);
                let looked = log.with_streams(move |streams| {
                    // Readers see the table as it is after this.
                    streams.follow()?;
                    looking.wake_changed(streams, next_lsn);
                    Ok(())
                });
                looked.await.is_ok()
            }
        };
        if !looked {
            now.wake_all();
            drop((now, node));
            tokio::time::sleep(PAUSE).await;
        }
    }
}

impl StreamWatches {
    /// Wakes the readers of the streams that have changed.
    fn wake_changed(&self, streams: &ReplicaStreams, next_lsn: Lsn) {
        let looked = streams.changes(next_lsn, |change| {
            let watched = self.watched.lock();
            let id = match change {
                StreamChange::Records(id) => Some(id),
                StreamChange::Ended(name) => watched.ids.get(name).copied(),
                StreamChange::Committed { .. } => None,
            };
            if let Some(changed) = id.and_then(|id| watched.by_id.get(&id)) {
                changed.notify_waiters();
            }
        });
        match looked {
            Ok(next_lsn) => self.watched.lock().next_lsn = next_lsn,
            Err(_) => {
                // The records may be gone, so each reader looks itself.
                let next_lsn = streams.committed_lsn();
                self.wake_all();
                self.watched.lock().next_lsn = next_lsn;
            }
        }
    }
}
